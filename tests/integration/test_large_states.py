"""States far beyond one message: stored in chunks, with every broker's default limits."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest

import headwater
from consumers.detectors.audit.replay import replay
from headwater import Config
from headwater.kafka import clients
from headwater.kafka.offsets import delete_before
from headwater.log.large_patches import decode_large
from headwater.log.records import parse
from headwater.producer.publish import large_patches
from headwater.producer.publish.large_patches import LONGEST_S
from headwater.recovery.rehearse import Rehearsed
from headwater.recovery.replay import history
from headwater.recovery.verify import Verified, verify
from tests.support.clusters import Kafka, fresh_config
from tests.support.processes import programs
from tests.support.stage import Stage, compacting

pytestmark = pytest.mark.kafka

PIECE = 800_000
LIMIT = 1_048_588
"""What a broker takes as one message by default."""


@pytest.fixture
def config(headwater_kafka: Kafka) -> Config:
    """Topics of this test alone."""
    return fresh_config(headwater_kafka, partitions=1)


@pytest.mark.parametrize(
    "pieces", [8, pytest.param(78, marks=[pytest.mark.long, pytest.mark.timeout(400)])]
)
def test_a_large_state_comes_back(config: Config, pieces: int) -> None:
    """Written by one change, snapshot, kept, forked, restored and recovered, in records below the
    limit.
    """
    dice = random.Random(7)
    stage = Stage(config)
    with headwater.connect(config) as hw, compacting(config):
        with hw.agent("large", session="s-1") as agent:
            with agent.change() as state:
                state.status = "growing"
                for number in range(pieces):
                    state.data[f"piece-{number:03d}"] = dice.randbytes(PIECE)
            assert agent.version == 1
            kept = agent.checkpoint("manual", "whole")
            whole = agent.copy()
            with agent.change() as state:
                state.data["piece-000"] = b""
        stage.await_end()
        found = hw.recover("large")
        assert found.tail_records == 0
        assert found.state.data["piece-000"] == b""
        assert hw.at("large", kept.checkpoint_id).state == whole
        fork = hw.fork("large", kept.checkpoint_id, "twin")
        assert fork.state.data == whole.data
        restored = hw.restore("large", kept.checkpoint_id)
        assert restored.changed
        stage.await_end()
        assert hw.recover("large").state == whole
        for verified in verify(hw._recovery):
            assert isinstance(verified, Verified) and verified.ok, verified
    records = [*stage.read("snapshots"), *stage.read("events")]
    assert max(len(m.value() or b"") + len(m.key() or b"") for m in records) < LIMIT
    chunks = [m for m in records if (m.key() or b"").rsplit(b"\0", 1)[-1].isdigit()]
    assert len(chunks) > 2
    stage.close()


@pytest.mark.long
def test_a_large_restore_is_made_whole_or_not_at_all(config: Config, tmp_path: Path) -> None:
    """The process that restores dies before it has named the parts, and the compactor while it
    commits the restore that follows.
    """
    stage = Stage(config)
    with headwater.connect(config) as hw, programs(config, tmp_path) as started:
        with hw.agent("large", session="s-1") as agent:
            with agent.change() as state:
                state.status, state.data["text"] = "full", "some text " * 2_000_000
            with agent.change() as state:
                state.status, state.data["text"] = "empty", ""
        command = ["restore", "large", "1", "--yes"]
        crash = {"HEADWATER_CRASH_AT": "session.parts_written:1"}
        started.start("dies", "headwater", command, **crash).await_crash()
        assert hw.recover("large").state.status == "empty"
        assert hw.restore("large", 1).size_bytes > 20_000_000
        crash = {"HEADWATER_CRASH_AT": "compactor.large_written:1"}
        started.compactor("first", **crash).await_crash()
        assert len(hw.recover("large").state.data["text"]) == 20_000_000
        started.compactor("second")
        stage.await_end()
        found = hw.recover("large")
        assert (found.version, found.tail_records, found.state.status) == (3, 0, "full")
        assert hw.at("large", 2).state.data["text"] == ""
    stage.close()


def test_every_kind_of_session_makes_large_changes(config: Config) -> None:
    """Without a claim, without waiting, and on the event loop; others follow, and conflicts are
    noticed.
    """

    async def change() -> None:
        async with headwater.connect(config) as hw, hw.agent("a", session="s") as agent:
            async with agent.change() as state:
                state.data["async"] = "x" * 2_000_000
            assert agent.version == 1

    asyncio.run(asyncio.wait_for(change(), 60))
    with headwater.connect(config) as hw:
        one, other = (hw.open("a", claim=None) for _ in range(2))
        with one.change() as state:
            state.data["unclaimed"] = "x" * 2_000_000
        with pytest.raises(headwater.Conflict), other.change() as state:
            state.data["late"] = "x" * 2_000_000
        assert sorted(other.state.data) == ["async", "unclaimed"]
        with hw.agent("a", session="s") as agent:
            for number in range(3):
                with agent.change(level=headwater.WEAK) as state:
                    state.data[f"burst-{number}"] = "x" * 1_000_000
        found = hw.recover("a")
        assert (found.version, len(found.state.data)) == (5, 5)


@pytest.mark.long
def test_a_log_that_begins_with_a_large_change_can_be_replayed(config: Config) -> None:
    """Retention keeps its record, and not all of its parts: snapshots hold what it changed."""
    stage = Stage(config)
    with headwater.connect(config) as hw, compacting(config):
        with hw.agent("old", session="s") as agent:
            with agent.change() as state:
                state.data["text"] = "x" * 2_000_000
            stage.await_end()
            for step in (1, 2, 3):
                with agent.change() as state:
                    state.step = step
        stage.await_end()
        kinds = [parse(m.key(), m.value()).kind for m in stage.read("events")]
        delete_before(
            clients.admin(config), config.topic("events"), {0: kinds.index("PART") + 1}, 30
        )
        (verified,) = verify(hw._recovery)
        assert isinstance(verified, Verified) and verified.ok, verified
        assert verified.version == 4
        outcomes = [entry.outcome for entry in history(hw._recovery, "old")]
        assert outcomes[-4:] == ["admitted"] * 4
        assert replay(hw._recovery, 0, {"old": {4}})["old"].error == ""
        (rehearsed,) = hw.rehearse(["old"], lambda state, event: event.apply(state))
        assert isinstance(rehearsed, Rehearsed) and rehearsed.same and rehearsed.version == 4
    stage.close()


def test_a_writer_that_was_suspended_writes_the_parts_again(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Retention may have deleted the first ones by then."""
    times = iter([0.0, LONGEST_S, 0.0, 1.0])
    monkeypatch.setattr(large_patches, "suspended_clock", lambda: next(times))
    stage = Stage(config)
    with headwater.connect(config) as hw, hw.agent("slept", session="s") as agent:
        with agent.change() as state:
            state.data["text"] = "x" * 1_000_000
        changes = [parse(m.key(), m.value()) for m in stage.read("events")]
        parts = [n for n, change in enumerate(changes) if change.kind == "PART"]
        named = decode_large(changes[-1].patch, len(changes))
        assert named is not None and len(parts) == 4
        assert list(named.parts) == parts[2:]
    stage.close()
