"""Calls on a whole state read, hash and write it no more often than they must."""

from __future__ import annotations

import random
from collections import Counter

import pytest

import headwater
from headwater.log.snapshots import chunks, full_and_incremental
from headwater.recovery import Recovery
from headwater.recovery.history import time_travel
from tests.support.clusters import Kafka, fresh_config
from tests.support.stage import Stage, compacting

pytestmark = [pytest.mark.kafka, pytest.mark.quick]

BLOB = random.Random(1).randbytes(1_000_000)


@pytest.fixture(scope="module")
def hw(headwater_kafka: Kafka):
    """The agent "a", with a full snapshot of version 1, and a checkpoint of version 2 of 3."""
    config = fresh_config(headwater_kafka, partitions=1)
    with headwater.connect(config) as client:
        stage = Stage(config)
        with compacting(config), client.agent("a") as agent:
            with agent.change() as state:
                state.data["blob"] = BLOB
            stage.await_end()
            with agent.change() as state:
                state.step = 2
            agent.checkpoint("manual", "second")
            with agent.change() as state:
                state.step = 3
            stage.await_end()
        stage.close()
        yield client


@pytest.fixture
def work(monkeypatch) -> Counter[str]:
    """Counts the reads of full snapshots and of parts, and the hashes of states."""
    counts: Counter[str] = Counter()

    def count(owner, name, what):
        original = getattr(owner, name)

        def counting(*args):
            counts[what] += 1
            return original(*args)

        monkeypatch.setattr(owner, name, counting)

    count(chunks, "_fetch_payload", "snapshots")
    count(Recovery, "read_events", "parts")
    count(time_travel, "state_hash", "hashes")
    count(full_and_incremental, "state_hash", "hashes")
    return counts


def test_a_diff_reads_the_snapshot_once_and_keeps_it_for_no_later_call(hw, work):
    assert [place.name for place in hw.diff("a", 2, 3).places] == ["step"]
    assert work == {"snapshots": 1}
    hw.get("a")
    assert work == {"snapshots": 2}


def test_a_fork_reads_the_snapshot_once_and_does_not_read_its_copy_back(hw, work):
    fork = hw.fork("a", 2, "fork")
    assert work == {"snapshots": 1}
    stored = hw.recover("fork")
    assert (fork.head, fork.state, fork.next_offset) == (
        stored.head,
        stored.state,
        stored.next_offset,
    )


def test_an_export_and_an_import_read_the_snapshot_once_each(hw, work):
    kept = next(each for each in hw.checkpoints("a") if each.label == "second")
    file = hw.export_checkpoint("a", kept.checkpoint_id)
    assert work == {"snapshots": 1, "hashes": 1}
    imported = hw.import_checkpoint(file, "imported")
    assert work == {"snapshots": 2, "hashes": 1}
    stored = hw.recover("imported")
    assert (imported.head, imported.state) == (stored.head, stored.state)


def test_a_restore_reads_the_snapshot_once(hw, work):
    assert hw.restore("a", 2).changed
    assert work["snapshots"] == 1


def test_only_the_first_transaction_recovers_a_large_agent(hw, work):
    def add_step():
        with hw.transaction() as tx:
            tx.change("a").step += 1

    before = hw.get("a").state.step
    add_step()
    work.clear()
    add_step()
    with pytest.raises(KeyError), hw.transaction() as tx:
        tx.change("a").step += 100
        raise KeyError
    add_step()
    assert not work

    with headwater.connect(hw.config) as other, other.agent("a") as agent, agent.change() as state:
        state.step += 10
    add_step()
    assert hw.get("a").state.step == before + 14
