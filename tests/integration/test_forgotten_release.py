"""A process of 0.12.0 that `headwater upgrade` has missed raises, and harms nothing."""

import json
import os
import shutil
import signal
import subprocess
import sys
from subprocess import PIPE

import pytest

import headwater
from headwater.fleet.failures.incidents import read_incidents
from headwater.kafka.topics import binding
from headwater.kafka.topics.layout import mark_upgraded
from headwater.log.large_patches import PART_BYTES
from headwater.wire import codec
from tests.support import forgotten
from tests.support.clusters import fresh_config
from tests.support.earlier import LAST_RELEASE, earlier_cluster, releases
from tests.support.fleet import await_compacted
from tests.support.formats import folds
from tests.support.processes import environment, programs
from tests.support.stage import compacting
from tests.support.stored import assert_verified
from tools.write_fixture import dump_topics, hashes

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(300)]


@pytest.fixture
def old(tmp_path):
    shutil.copy(forgotten.__file__, tmp_path)
    return releases(LAST_RELEASE, tmp_path)[0]


@pytest.fixture
def hw(headwater_kafka, monkeypatch):
    """Writes format 5 without the mark, so that 0.12.0 is as if it had connected before that."""
    monkeypatch.setattr(binding, "writable_format", lambda _: 5)
    with headwater.connect(earlier_cluster(headwater_kafka, partitions=1)) as hw:
        yield hw


def begin(hw, *names):
    for name in names:
        with hw.agent(name) as agent, agent.change() as state:
            state.data.update(tags=set(range(100)), ballast=os.urandom(50_000))


def add_tag(hw, name, padding_bytes=0, **options):
    with hw.agent(name, **options) as agent, agent.change() as state:
        state.data["tags"].add("new")
        state.data["padding"] = os.urandom(padding_bytes)
    assert folds(hw, name) == [3, 4]


def compact(hw):
    with compacting(hw.config):
        await_compacted(hw.config, 1)


def values_in(config, topic):
    return [each[3] for each in dump_topics(config, topic)[topic]["partitions"][0]["records"]]


def add_increment(hw, name):
    begin(hw, name)
    compact(hw)
    add_tag(hw, name)
    compact(hw)
    header = codec("Snapshot.fold4").header
    assert any(each.startswith(header) for each in values_in(hw.config, "snapshots"))


def test_a_reader_and_an_owner_raise(hw, old):
    begin(hw, "owned", "shared", "tail", "parts")
    add_increment(hw, "increment")
    line, env = [sys.executable, "-m", "forgotten"], environment(hw.config) | old
    with subprocess.Popen(line, env=env, stdin=PIPE, stdout=PIPE, text=True) as program:
        assert program.stdout.readline() == "ready\n"
        program.send_signal(signal.SIGSTOP)  # so that its lease expires
        try:
            add_tag(hw, "owned")
        finally:
            program.send_signal(signal.SIGCONT)
        add_tag(hw, "shared", claim=None)
        add_tag(hw, "tail")
        add_tag(hw, "parts", PART_BYTES)
        found = json.loads(program.communicate("increment tail parts owned\n", 120)[0])
    assert found == dict.fromkeys(found, "UnsupportedFormat")


def test_services_neither_repair_nor_skip_nor_delete(hw, old, tmp_path):
    config = hw.config
    begin(hw, "tail")
    add_increment(hw, "increment")
    with hw.agent("increment") as agent, agent.change() as state:
        state.data["ballast"] = os.urandom(500_000)  # due for a full snapshot
    add_tag(hw, "tail")
    before = hashes(hw), values_in(config, "snapshots")

    services = [["detect", "--audit-after", "1s"], ["heal"], ["retain"], ["compact"]]
    with programs(config, tmp_path) as started:
        running = [started.start(words[0], "headwater", words, **old) for words in services]
        running[-1].await_logged("upgrade headwater")
        running[0].await_logged("upgrade headwater")  # its audit has met the records
        running[2].await_logged("upgrade headwater")
        repairs = [["repair", name, "--yes"] for name in ("increment", "tail")]
        for number, words in enumerate([["prune", "--yes"], ["verify"], *repairs]):
            done = started.start(f"command-{number}", "headwater", words, **old)
            assert done.wait() and "upgrade headwater" in done.tail(), done.tail()

    assert hashes(hw) == before[0]
    assert set(before[1]) <= set(values_in(config, "snapshots"))
    assert not values_in(config, "dead-letters")
    failures = [each.failure for each in read_incidents(config) if each.failure]
    assert "STATE_CORRUPTION" not in {each.type for each in failures}
    compact(hw)
    assert_verified(hw)
    assert all("new" in hw.get(name).state.data["tags"] for name in ("increment", "tail"))


@pytest.mark.parametrize("is_new", [True, False])
def test_a_connect_is_refused(headwater_kafka, old, is_new):
    config = (fresh_config if is_new else earlier_cluster)(headwater_kafka, partitions=1)
    with headwater.connect(config):
        mark_upgraded(config)
    line = [sys.executable, "-c", "import headwater; headwater.connect().open()"]
    done = subprocess.run(line, env=environment(config) | old, stderr=PIPE, text=True, check=False)
    assert done.returncode and "upgrade headwater" in done.stderr.splitlines()[-1]
