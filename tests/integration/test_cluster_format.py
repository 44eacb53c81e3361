"""How a cluster gets format 5, and keeps it. `test_forgotten_release` runs 0.12.0 against it."""

from contextlib import closing

import pytest
from click.testing import CliRunner

import headwater
from headwater.backup.archive import Archive
from headwater.cli import cli
from headwater.cli.setup.doctor import diagnose
from headwater.fleet.records import ProcessRole
from headwater.kafka import clients
from headwater.kafka.topics import data_format as known
from headwater.kafka.topics.acls import OPERATOR
from headwater.kafka.topics.data_format import data_format
from headwater.kafka.topics.guard import guard_of
from headwater.kafka.topics.layout import mark_upgraded, read_layout, recorded_format
from headwater.kafka.topics.setup import accept_topics, connect_topics
from headwater.process.program import heartbeats_of
from headwater.producer.ownership import lease
from headwater.testing import Harness
from headwater.tiers import open_tier
from streams.rebuild import rebuild
from tests.support.clusters import fresh_config
from tests.support.earlier import earlier_cluster
from tests.support.processes import environment, eventually
from tests.support.restoring import backing_up, once, restored
from tools.write_fixture import say

pytestmark = pytest.mark.kafka


@pytest.fixture
def older(headwater_kafka):
    return earlier_cluster(headwater_kafka, partitions=1)


def upgrade(config, *options):
    return CliRunner().invoke(cli, ["upgrade", *options], env=environment(config))


def stored_format(config):
    return recorded_format(read_layout(config))


def finding(config):
    return next(each for each in diagnose(config, OPERATOR) if each.check == "format")


def backup_format(url):
    with open_tier(url) as tier:
        return Archive(tier).manifest().format


def test_a_new_cluster_and_a_harness_have_format_5_and_an_unknown_one_4(hw):
    assert (data_format(hw.config), data_format(hw.config.with_(prefix="other."))) == (5, 4)
    with closing(Harness()) as harness:
        assert data_format(harness.config) == 5


def test_an_upgrade_adds_one_record_which_running_writers_notice(older, monkeypatch):
    monkeypatch.setattr(known, "_VALID_S", 0.2)
    connect_topics(older)
    noted = known._known.copy()
    assert "would raise" in upgrade(older, "--dry-run").stderr
    assert upgrade(older).exit_code == 2
    assert (stored_format(older), data_format(older)) == (4, 4)

    assert upgrade(older, "--yes").exit_code == 0
    monkeypatch.setattr(known, "_known", noted)  # as in a process that connected before
    eventually(lambda: data_format(older) == 5, 10, "the upgrade is noticed")
    assert "nothing to upgrade" in upgrade(older, "--yes").stderr
    connect_topics(older)
    assert (stored_format(older), len(read_layout(older))) == (5, 2)

    guard_of(older).failure = "the topics were replaced, perhaps by older ones"
    assert data_format(older) == 4


def test_an_upgrade_refuses_while_an_older_service_or_program_runs(older, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(lease, "_FORMAT_HEADER", ("format", b"4"))
        with (
            heartbeats_of(older.with_(node_id="c"), ProcessRole.COMPACTOR) as heartbeats,
            headwater.connect(older, node_id="program") as hw,
            hw.agent("a"),
        ):
            heartbeats.announce(wait=True)
            for option in ("--dry-run", "--yes"):
                refused = upgrade(older, option)
                assert refused.exit_code and "client 'program', compactor 'c'" in refused.stderr
    assert stored_format(older) == 4
    with headwater.connect(older) as hw, hw.agent("a"):
        assert upgrade(older, "--yes").exit_code == 0


@pytest.mark.long
def test_doctor_says_when_the_upgrade_is_due_and_names_a_forgotten_process(older, monkeypatch):
    due = finding(older)
    assert due.level == "warning" and "run `headwater upgrade`" in due.advice
    mark_upgraded(older)
    assert finding(older).level == "ok"
    monkeypatch.setattr(lease, "_FORMAT_HEADER", ("format", b"4"))
    with headwater.connect(older) as hw, hw.agent("a"):
        found = finding(older)
    assert (found.level, found.details["outdated"]) == ("problem", ["client 'here'"])


def test_a_running_backup_and_a_restore_carry_the_format(headwater_kafka, older, tmp_path):
    def restored_format(config):
        restored(config, url)
        return stored_format(config)

    once(older, url := str(tmp_path))
    assert backup_format(url) == 4
    assert restored_format(fresh_config(headwater_kafka, partitions=1)) == 4
    with backing_up(older, url) as stats:
        eventually(lambda: stats().partitions, 30, "the backup runs")
        mark_upgraded(older)
        eventually(lambda: backup_format(url) == 5, 30, "the backup notes the upgrade")
    assert restored_format(earlier_cluster(headwater_kafka, partitions=1)) == 5


@pytest.mark.long
@pytest.mark.parametrize("number", [4, 5])
def test_a_rebuild_keeps_the_format(older, number):
    with headwater.connect(older) as hw:
        say(hw, "a", 2)
    if number == 5:
        mark_upgraded(older)
    assert rebuild(older).replaced
    assert stored_format(older) == number


@pytest.mark.long
def test_accepting_topics_without_their_layout_does_not_upgrade_them(older):
    with headwater.connect(older) as hw:
        say(hw, "a", 2)
    admin, layout = clients.admin(older), older.topic("layout")
    admin.delete_topics([layout])[layout].result()
    eventually(lambda: layout not in admin.list_topics(timeout=10).topics, 30, "it is deleted")
    assert accept_topics(older)
    assert stored_format(older) == 4
