"""A restore writes only the difference, unless its readers or its state need the whole."""

from __future__ import annotations

import random
from contextlib import closing

import pytest

import headwater
from headwater import Client, Config
from headwater.errors import Unprovable
from headwater.lifecycle import restore
from headwater.log.fold import resets
from headwater.log.records import StateChange, parse
from headwater.state.patch import REMOVE, SET, decode_patch, encode_patch
from headwater.state.runtime.entries import RUNTIME, runtime_of
from headwater.wire import PREVIOUS_FORMAT
from tests.support import damage
from tests.support.clusters import Kafka, fresh_config
from tests.support.rivals import encoder, inject
from tests.support.stage import Stage, compacting

pytestmark = pytest.mark.kafka

BLOB = random.Random(1).randbytes(100_000)


@pytest.fixture
def config(headwater_kafka: Kafka) -> Config:
    return fresh_config(headwater_kafka, partitions=1)


@pytest.fixture
def stage(config: Config, hw: Client):
    made = Stage(config)
    yield made
    made.close()


@pytest.fixture
def hw(config: Config):
    """The agent "a", with a large first version and a small second one."""
    with headwater.connect(config) as client:
        with client.agent("a") as agent:
            with agent.change() as state:
                state.data.update(first=1, blob=BLOB)
            with agent.change() as state:
                state.messages.append("a wrong turn")
                del state.data["first"]
        yield client


def last_restore(stage: Stage) -> StateChange:
    changes = [parse(event.key(), event.value()) for event in stage.read("events")]
    return [change for change in changes if change.kind == "RESTORE"][-1]


def snapshot_bytes(stage: Stage) -> int:
    return sum(len(record.value() or b"") for record in stage.read("snapshots"))


@pytest.mark.quick
def test_the_event_and_the_snapshots_have_only_the_difference(config, hw, stage):
    first, second = hw.at("a", 1).state, hw.at("a", 2).state
    with compacting(config):
        stage.await_end()
        before = snapshot_bytes(stage)
        assert hw.restore("a", 1).size_bytes < 500
        with closing(hw.watch("a", after=2)) as updates:
            assert next(updates).reset
        assert hw.recover("a").state == first
        stage.await_end()
    assert snapshot_bytes(stage) - before < 2000
    assert last_restore(stage).fold == 4  # at which 0.12.0 raises

    found = hw.recover("a")
    assert (found.tail_records, found.state, list(found.state.data)) == (
        0,
        first,
        ["first", "blob"],
    )
    assert [hw.at("a", version).state for version in (1, 2, 3)] == [first, second, first]
    hw.undo_restore("a")
    assert hw.recover("a").state == second


def test_a_difference_in_parts_applies_to_the_present_state(config, hw, stage):
    with hw.agent("a") as agent:
        with agent.change() as state:
            state.data.update(kept=bytes(2_000_000), dropped=b"\1" * 1_000_000)
        with agent.change() as state:
            del state.data["dropped"]
        assert 1_000_000 < agent.restore(3).size_bytes < 1_001_000
    expected = hw.at("a", 3).state_hash
    assert hw.recover("a").state_hash == expected
    with compacting(config):
        stage.await_end()
    assert hw.recover("a").state_hash == expected


def test_a_difference_does_not_prove_a_state_whose_past_is_lost(config, hw, stage):
    with compacting(config):
        stage.await_end()
    end = stage.end(0)
    hw.restore("a", 1)
    damage.delete_events(config, 0, end)
    keys = [record.key() for record in stage.read("snapshots")]
    damage.spoil_snapshots(config, 0, keys, lambda _: None)
    with pytest.raises(Unprovable):
        hw.recover("a")
    with compacting(config):
        stage.await_end()
    with pytest.raises(Unprovable):
        hw.recover("a")


def test_a_cluster_of_the_previous_format_gets_the_whole_state(hw, stage, monkeypatch):
    monkeypatch.setattr(restore, "data_format", lambda _: PREVIOUS_FORMAT)
    assert hw.restore("a", 1).size_bytes > len(BLOB)
    assert last_restore(stage).fold == 3


def test_a_deleted_agent_gets_the_whole_state(hw, stage):
    hw.delete("a")
    hw.restore("a", 1)
    assert resets(last_restore(stage))


def test_a_restore_ends_the_count_of_changes_that_did_not_apply(config, hw):
    head = hw.recover("a").head
    patch = encode_patch([(REMOVE, ("data", "missing"))])
    writer = encoder(head, epoch=head.epoch, nonce=None)
    inject(config, 1, "a", writer.record("CHANGE", head.hash, head.sequence + 1, patch, 1))
    assert hw.recover("a").inapplicable == 1
    hw.restore("a", 1)
    assert hw.recover("a").inapplicable == 0


def test_a_state_with_damaged_snapshots_is_written_whole(config, hw, stage):
    with compacting(config):
        stage.await_end()
    keys = [record.key() for record in stage.read("snapshots")]
    damage.spoil_snapshots(config, 0, keys, damage.flipped)
    hw.restore("a", 1)
    assert resets(last_restore(stage))


def test_a_difference_has_all_runtime_entries_for_the_life_entry(hw, stage):
    hw.start("b", kind="some-kind")
    hw.stop("b")
    with hw.agent("b") as agent:
        with agent.change() as state:
            state.step = 5
        agent.restore(agent.version - 1)
    runtime = runtime_of(hw.recover("b").agent.document)
    assert "start" in runtime
    assert decode_patch(last_restore(stage).patch)[-1] == (SET, ["tool_contexts", RUNTIME], runtime)
