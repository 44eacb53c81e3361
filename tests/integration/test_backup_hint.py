"""`doctor` and `up` on an empty cluster name a backup, with a command that works."""

import re
import shlex

import pytest
from click.testing import CliRunner

import headwater
from headwater.cli import cli
from tests.integration.test_no_harm import compact, write
from tests.support.clusters import fresh_config
from tests.support.processes import environment, eventually, programs
from tests.support.restoring import command, once

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(180)]


def hint(output):
    found = re.search(r"`headwater (restore-cluster --from [^`]+)`", output)
    return found and shlex.split(found[1])


def doctor(config):
    return hint(CliRunner().invoke(cli, ["doctor", "--json"], env=environment(config)).output)


@pytest.mark.long
def test_the_hint_is_shown_until_it_is_followed(config, hw, headwater_kafka, tmp_path, monkeypatch):
    place = str(tmp_path / "the backup")
    write(hw, "order")
    compact(config)
    once(config, place)
    empty = fresh_config(headwater_kafka, partitions=hw.partitions)
    monkeypatch.setenv("HEADWATER_BACKUP", place)
    words = doctor(empty)
    assert words == ["restore-cluster", "--from", place]
    with programs(empty, tmp_path) as started:
        up = started.start("up", "headwater", ["up", "--compactors", "0", "--backup", place])
        eventually(lambda: not up.running or "export " in up.tail(99), 90, "it runs")
        up.end()
        assert hint(up.tail(99)) == words
    assert doctor(empty) == words
    command(empty, *words, "--yes")
    assert doctor(empty) is None
    with headwater.connect(empty) as restored:
        assert restored.recover("order").state.messages == ["paid"]
