"""`headwater upgrade` on installations that the release of format 1 wrote."""

import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest

import headwater
from headwater.concurrency.clock import wall_ms
from headwater.diagnostics import crash_points
from headwater.errors import Conflict, CorruptData, Fenced, Unprovable, UnsupportedFormat
from headwater.fleet.failures.audit import read_audit
from headwater.fleet.records import RecoveryResult
from headwater.kafka import clients
from headwater.kafka.topics.layout import read_layout
from headwater.log.messages.dead_letters import decode_letter
from headwater.recovery.replay import history
from headwater.upgrade import cluster, events
from headwater.upgrade.cluster import cluster_format, rehearse_upgrade, upgrade_cluster
from headwater.upgrade.lock import UpgradeLock
from headwater.upgrade.topic_set import TopicSet
from headwater.wire import FORMAT, codec
from tests.support.outage import failing_call
from tests.support.stored import assert_verified, assert_whole, command, installed
from tools.write_fixture import (
    compacting,
    dump_topics,
    moment,
    prune,
    read_fixture,
    rendered,
    say,
)

pytestmark = pytest.mark.kafka

DATA = "events snapshots index checkpoints"


@pytest.fixture(autouse=True)
def short_wait(monkeypatch):
    monkeypatch.setattr(cluster, "QUIET_S", 0.3)


@pytest.fixture
def stored():
    return read_fixture(1)["whole"]


@pytest.fixture
def old(headwater_kafka, stored):
    return installed(headwater_kafka, stored["topics"])


def values_of(config, name):
    partitions = dump_topics(config, name)[name]["partitions"]
    return [record[3] for each in partitions for record in each["records"] if record[3]]


def produce(config, name, value):
    producer = clients.producer(config)
    producer.produce(config.topic(name), value, b"late", 0)
    assert not producer.flush(30)


def drop_snapshots(stored, agent_id):
    for each in stored["topics"]["snapshots"]["partitions"]:
        each["records"] = [r for r in each["records"] if not r[2].startswith(agent_id + b"\0")]


def assert_refused(config):
    refused = pytest.raises(UnsupportedFormat, match=r"format 1.*`headwater upgrade`")
    with refused, headwater.connect(config):
        pass


def test_an_upgrade_keeps_states_past_checkpoints_routes_and_audit(headwater_kafka, stored):
    stored["topics"]["events"]["settings"]["segment.ms"] = "123456789"
    old = installed(headwater_kafka, stored["topics"])
    for create_topics in (False, True):
        assert_refused(old.with_(create_topics=create_topics))
    rehearsed = rehearse_upgrade(old)
    assert (cluster_format(old), len(read_layout(old))) == (1, 1)

    assert upgrade_cluster(old) == rehearsed

    assert (cluster_format(old), rehearsed.damaged) == (FORMAT, [])
    assert_whole(old.with_(create_topics=False), stored)
    middle = read_fixture(1)["middle"]
    with headwater.connect(old) as hw:
        assert hw.at("chat", moment(middle["ms"])).version == middle["chat"]
        assert hw.locate("chat").kind == "talker"
        kinds = [each.change.kind for each in history(hw._recovery, "chat") if each.change]
    assert kinds.count("RESTORE") == 2
    assert "for the fixture" in [each.reason for each in read_audit(old)]
    assert [RecoveryResult.decode(v).status for v in values_of(old, "outcomes")] == ["ESCALATED"]
    assert [decode_letter(v).value_size for v in values_of(old, "dead-letters")] == [20, 20]
    assert TopicSet(old).shape("events").settings == stored["topics"]["events"]["settings"]
    assert not [name for name in TopicSet(old).existing() if "upgrade" in name]
    assert upgrade_cluster(old) is None


@pytest.mark.long
def test_a_pruned_installation_continues_after_an_interrupted_upgrade(headwater_kafka):
    stored = read_fixture(1)["pruned"]
    assert all(each["first"] for each in stored["topics"]["events"]["partitions"])
    assert "deleted at 3" in stored["observed"] and "deleted at 1" not in stored["observed"]
    old = installed(headwater_kafka, stored["topics"])

    def interrupt(text):
        if text == f"writing {old.topic('index')}":
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        upgrade_cluster(old, advance=interrupt)
    assert_refused(old)
    upgrade_cluster(old)

    assert_whole(old, stored)
    with headwater.connect(old) as hw:
        with compacting(old):
            for agent_id in stored["hashes"]:
                say(hw, agent_id, 1)
        prune(old, wall_ms())
        assert_verified(hw)
        for agent_id in stored["hashes"]:
            version, state = stored["observed"][agent_id]
            found = hw.recover(agent_id)
            assert (found.version, rendered(found.state.data)) == (version + 1, state["'data'"])


@pytest.mark.long
@pytest.mark.parametrize(
    "place", ["deleted:1", "filled:2", "closed", "committed", "deleted:2", "filled:9", "done"]
)
def test_an_upgrade_continues_after_sigkill(old, stored, place):
    killed = command(old, "upgrade", "--yes", crash_at=f"upgrade.{place}")
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    again = command(old, "upgrade", "--yes")
    assert again.returncode == 0, again.stderr
    assert_whole(old, stored)
    assert not [name for name in TopicSet(old).existing() if "upgrade" in name]


@pytest.mark.long
@pytest.mark.parametrize(
    ("call", "number"), [("read", 1), ("fill", 1), ("fill", 9), ("delete", 1), ("recreate", 1)]
)
def test_an_upgrade_continues_after_an_outage(old, stored, call, number):
    with failing_call(number, {TopicSet: call}, lasting=True) as failed:
        upgrade_cluster(old)
    assert failed
    upgrade_cluster(old)
    assert_whole(old, stored)


@pytest.mark.long
def test_the_command_changes_nothing_without_consent(old):
    assert "`headwater upgrade`" in command(old, "show", "chat").stderr
    assert "10 agents" in command(old, "upgrade", "--dry-run").stderr
    assert command(old, "upgrade").returncode == 2
    assert len(read_layout(old)) == 1


@pytest.mark.long
def test_a_state_that_would_differ_stops_the_upgrade_before_it_removes_anything(old, monkeypatch):
    before, whole_patch = dump_topics(old, DATA), events.whole_patch

    def faulty(document):
        return whole_patch(document | {"step": 99} if "nested" in document["data"] else document)

    monkeypatch.setattr(events, "whole_patch", faulty)
    with pytest.raises(CorruptData, match="'values' would have another state"):
        upgrade_cluster(old)
    assert dump_topics(old, DATA) == before


def test_heartbeats_stop_the_upgrade(old, monkeypatch):
    acquire = UpgradeLock.acquire

    def acquire_beside_a_node(lock):
        produce(old, "heartbeats", b"beat")
        acquire(lock)

    monkeypatch.setattr(UpgradeLock, "acquire", acquire_beside_a_node)
    with pytest.raises(Conflict, match=r"still running.*heartbeats"):
        upgrade_cluster(old)


@pytest.mark.long
def test_a_running_service_stops_the_upgrade(old):
    settings = {"group_id": old.topic("compactor"), "auto_offset_reset": "earliest"}
    with closing(clients.consumer(old, {}, **settings)) as member:
        member.subscribe([old.topic("events")])
        assert member.poll(60) is not None
        with pytest.raises(Conflict, match=r"still running.*compactor"):
            upgrade_cluster(old)


@pytest.mark.long
def test_a_write_at_the_last_moment_stops_the_upgrade_and_is_kept(old, monkeypatch):
    def write(place):
        if place == "upgrade.closed":
            produce(old, "events", b"late")

    monkeypatch.setattr(crash_points, "hook", write)
    with pytest.raises(Conflict, match="events changed"):
        upgrade_cluster(old)
    assert b"late" in values_of(old, "events")
    assert codec("Layout").decode(read_layout(old)[0].value())["partitions"] == 2


@pytest.mark.long
def test_the_open_transaction_of_a_killed_compactor_does_not_count(old, stored):
    killed = clients.producer(old, transactional_id=old.topic("compactor-0"))
    killed.init_transactions(60)
    killed.begin_transaction()
    killed.produce(old.topic("index"), b"uncommitted", b"!partition", 0)
    assert not killed.flush(30)
    upgrade_cluster(old)
    assert_whole(old, stored)


def test_only_one_upgrade_holds_the_lock(headwater_kafka, stored, monkeypatch):
    old = installed(headwater_kafka, {"layout": stored["topics"]["layout"]})
    with closing(UpgradeLock(old, 0)) as first, closing(UpgradeLock(old, 0)) as second:
        first.acquire()
        with monkeypatch.context() as patch:
            waiting = SimpleNamespace(sleep=lambda _: first.renew(), monotonic=time.monotonic)
            patch.setattr("headwater.upgrade.lock.time", waiting)
            with pytest.raises(Conflict, match="another `headwater upgrade` is running"):
                second.acquire()
        first.check()
        second.acquire()
        with pytest.raises(Fenced):
            first.check()
        second.set_layout(b"second", 1)
        with pytest.raises(Fenced):
            first.set_layout(b"first", 1)
    assert read_layout(old)[0].value() == b"second"


@pytest.mark.long
def test_two_upgrades_at_once(old, stored):
    with ThreadPoolExecutor() as pool:
        runs = list(pool.map(lambda _: command(old, "upgrade", "--yes"), range(2)))
    failures = [run.stderr for run in runs if run.returncode]
    assert len(failures) < 2 and all("another `headwater upgrade`" in text for text in failures)
    assert_whole(old, stored)


@pytest.mark.long
def test_a_fork_whose_source_is_lost_is_reported_and_never_empty(headwater_kafka, stored):
    drop_snapshots(stored, b"large")
    old = installed(headwater_kafka, stored["topics"])
    with pytest.raises(Unprovable, match=r"\('large-fork'\).*--partial"):
        upgrade_cluster(old)
    assert upgrade_cluster(old, partial=True).unprovable == {"large-fork"}
    with headwater.connect(old) as hw:
        with pytest.raises(Unprovable):
            hw.recover("large-fork")
        for agent_id in stored["hashes"].keys() - {"large-fork"}:
            assert rendered(hw.recover(agent_id).state) == stored["observed"][agent_id][1]


@pytest.mark.long
def test_uncompacted_checkpoints_are_counted(headwater_kafka, stored):
    for name in ("index", "checkpoints"):
        for each in stored["topics"][name]["partitions"]:
            each["records"] = []
    old = installed(headwater_kafka, stored["topics"])
    result = upgrade_cluster(old)
    with headwater.connect(old) as hw:
        listed = sum(
            len(hw.checkpoints(agent_id)) for agent_id in {*result.states, "source", "deleted"}
        )
    assert result.records["checkpoints"] == listed > 0
