"""What retention and deletion must keep when a step fails, or another process comes between."""

import threading
from contextlib import closing

import pytest
from msgspec.structs import replace

import headwater
from consumers.retention import Retention, RetentionPolicy, erasure_traces, hold, job
from consumers.retention.kafka import RetentionClient
from headwater import Conflict, Unavailable
from headwater.concurrency.clock import wall_ms
from headwater.fleet.clients import FleetProducer, partitions_of
from headwater.fleet.failures.audit import audit, read_audit
from headwater.fleet.records import Escalation, FailureType
from headwater.kafka import clients
from headwater.kafka.produce.writer import Writer
from headwater.kafka.topics.setup import connect_fleet
from headwater.lifecycle import delete
from headwater.recovery.history.checkpoints import find_checkpoint
from streams.snapshots.strategy import ChainLength
from tests.integration.test_no_harm import compact, write
from tests.support.clusters import fresh_config
from tests.support.healing import failure
from tests.support.pruned import live
from tests.support.stage import Stage, compacting

pytestmark = pytest.mark.kafka

TWO_DAYS_MS = 48 * 3_600_000
"""Longer than events are kept, and shorter than checkpoints are."""


@pytest.fixture
def config(headwater_kafka):
    return fresh_config(headwater_kafka, profile="default", partitions=1, lease="30s")


@pytest.fixture
def hw(config):
    with headwater.connect(config) as client:
        yield client


def prune(config, **options):
    with closing(Retention(config, 1, RetentionPolicy(listed=0))) as retention:
        return retention.run(wall_ms() + TWO_DAYS_MS, **options)


def first_event(config):
    with closing(RetentionClient(config)) as broker:
        return broker.offsets.firsts("events", [0])[0]


@pytest.fixture
def checkpoint_id(hw, config):
    """A checkpoint of agent "a", whose newest snapshot does not need the checkpoint's records."""
    write(hw, "a")
    made = hw.checkpoint("a")
    with closing(Stage(config)) as stage, compacting(config, strategy=ChainLength(longest=1)):
        stage.await_end()
        for _ in range(4):
            write(hw, "a", text="later")
            stage.await_end()
    return made.checkpoint_id


def test_a_wrong_state_never_replaces_a_checkpoints_records(hw, config, checkpoint_id, monkeypatch):
    def snapshots():
        """Without those that have a tombstone, which stay readable until the broker compacts."""
        with closing(Stage(config)) as stage:
            return set(live(stage, "snapshots"))

    decode, oldest = hold.decode_checkpoint, min(snapshots())
    with monkeypatch.context() as patch:
        patch.setattr(hold, "decode_checkpoint", lambda v: replace(decode(v), state_hash=bytes(32)))
        done = prune(config)
    assert done.held == 0 and checkpoint_id in [each[1] for each in done.failed]
    assert oldest in snapshots()
    assert prune(config).failed == []
    assert oldest not in snapshots()
    assert hw.at("a", checkpoint_id).state.messages == ["paid"]


def test_a_pass_that_stops_before_its_snapshots_deletes_no_event(
    hw, config, checkpoint_id, monkeypatch
):
    stop = threading.Event()
    monkeypatch.setattr(job, "Holder", lambda *given: stop.set() or hold.Holder(*given))
    done = prune(config, stop=stop)
    assert done.plan.partitions[0].low_water > 0
    assert (done.held, first_event(config)) == (0, 0)
    assert hw.at("a", checkpoint_id).state.messages == ["paid"]


def test_a_later_checkpoint_of_a_version_shares_its_snapshot(hw, config):
    """A second snapshot would have the same key, and compaction would delete the first."""
    write(hw, "a")
    offsets = set()
    for _ in range(2):
        made = hw.checkpoint("a").checkpoint_id
        compact(config)
        assert prune(config).held == 1
        offsets.add(find_checkpoint(hw._recovery, "a", made)[1].offset)
        assert hw.at("a", made).state.messages == ["paid"]
    assert len(offsets) == 1


def test_a_partition_that_a_checkpoint_has_overtaken_keeps_its_events(hw, config, monkeypatch):
    def overtaken(*_):
        raise job.Overtaken("a new checkpoint of an old version")

    write(hw, "a")
    compact(config)
    monkeypatch.setattr(job.Sweeper, "sweep", overtaken)
    done = prune(config)
    assert done.plan.partitions[0].low_water > 0
    assert (done.overtaken, first_event(config)) == ([0], 0)


def test_an_agent_that_changes_between_its_expiry_and_the_claim_stays(hw, config, monkeypatch):
    write(hw, "a")
    compact(config)
    own = delete._FamilyDeletion._own
    monkeypatch.setattr(
        delete._FamilyDeletion, "_own", lambda *a, **k: write(hw, "a") or own(*a, **k)
    )
    with closing(Retention(config.with_(idle_keep="1h"), 1)) as retention:
        assert retention.expire(wall_ms() + TWO_DAYS_MS) == 0
    assert hw.recover("a").state.messages == ["paid", "paid"]


def test_erasing_a_deleted_agent_spares_a_successor_that_comes_between(hw, monkeypatch):
    write(hw, "a")
    hw.delete("a")
    finish = delete._FamilyDeletion.finish
    monkeypatch.setattr(
        delete._FamilyDeletion, "finish", lambda *a: write(hw, "a", text="new") or finish(*a)
    )
    with pytest.raises(Conflict, match="has a successor"):
        hw.delete("a", erase=True)
    assert hw.recover("a").state.messages == ["new"]


def test_erasing_a_parent_spares_a_stranger_with_its_childs_id(hw):
    with hw.agent("parent") as agent, agent.change() as state:
        state.spawn("child", kind="Any")
    hw.delete("child")
    write(hw, "child")
    hw.delete("parent", erase=True)
    assert list(hw.agents()) == ["child"]
    assert hw.recover("child").state.messages == ["paid"]


def remove_traces(config, erased):
    with closing(RetentionClient(config)) as broker:
        return erasure_traces.TraceRemover(config, broker).run(erased, [], wall_ms())


def test_the_audit_is_not_deleted_until_its_copy_is_acknowledged(hw, config, monkeypatch):
    class LosingWriter(Writer):
        def put(self, *_, **__):
            pass

        def settle(self):
            raise Unavailable("an outage")

    def texts():
        return [each.message for each in read_audit(config) if each.actor == "test"]

    with closing(FleetProducer(config)) as sender:
        for name in ("gone", "stays"):
            sender.settle(audit(sender, "test", "agent.restarted", f"agent:{name}", message=name))
    later_ms = wall_ms() + TWO_DAYS_MS
    monkeypatch.setattr(erasure_traces, "wall_ms", lambda: later_ms)
    with monkeypatch.context() as patch:
        patch.setattr(
            erasure_traces, "open_writer", lambda c, *_, **__: LosingWriter(clients.producer(c), 1)
        )
        assert not remove_traces(config, {"gone": later_ms})
    assert texts() == ["gone", "stays"]
    assert remove_traces(config, {"gone": later_ms})
    assert texts() == ["(erased)", "stays"]


def test_an_erasure_keeps_the_failures_of_other_agents_and_of_a_successor(config):
    connect_fleet(config)
    with closing(FleetProducer(config)) as sender:
        for key, name, at in (("own", "a", 10), ("successor", "a", 11), ("other", "b", 10)):
            event = failure(FailureType.TIMEOUT, f"agent:{name}")
            event = replace(event, failure_id=key, first_symptom_at=at)
            same = {n: getattr(event, n) for n in ("failure_id", "type", "severity", "component")}
            sender.put("recovery", key, event, by=event.component)
            late = Escalation(**same, message="", opened_at=20)
            sender.put("escalations", key, late, by=event.component)
    assert remove_traces(config, {"a": 10})
    with closing(RetentionClient(config)) as broker:
        for topic in ("recovery", "escalations"):
            ends = broker.offsets.upper_ends(topic, range(partitions_of(topic))).items()
            newest = {
                m.key(): m.value() for p, end in ends for m in broker.read(topic, p, None, end)
            }
            assert {key for key, value in newest.items() if value} == {b"successor", b"other"}
