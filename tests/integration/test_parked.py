"""Partitions at which the compactor stops, and how an operator lets their agents continue."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

import headwater
from headwater.cli import cli
from headwater.cli.setup import doctor
from headwater.errors import UndecodableRecord
from headwater.kafka import clients
from streams.snapshots import Compactor, Timing
from streams.snapshots.store import take_over_and_write
from tests.support.clusters import Kafka, fresh_config
from tests.support.processes import await_logged, environment, eventually
from tests.support.restoring import command
from tests.support.sessions import append
from tests.support.stage import PATIENCE_S, Stage, compacting

pytestmark = pytest.mark.kafka

QUICK = Timing(commit_s=0.05, parked_s=0.1, fenced_s=0.1)


@pytest.fixture
def stage(headwater_kafka: Kafka) -> Iterator[Stage]:
    """One partition of agents."""
    made = Stage(fresh_config(headwater_kafka, partitions=1))
    yield made
    made.close()


def await_parked(compactor: Compactor) -> None:
    """Wait until the compactor has stopped at the only partition."""
    eventually(
        lambda: any(each.parked for each in compactor.stats().partitions.values()),
        PATIENCE_S,
        "the partition is parked",
    )


def test_an_unreadable_index_entry_is_replaced(
    stage: Stage, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By what snapshots and events prove: no change of the agent is lost."""
    with compacting(stage.config, timing=QUICK):
        stage.say("a", "1")
        stage.await_end()
    producer = clients.producer(stage.config)
    producer.produce(stage.config.topic("index"), b"broken", b"a", 0)
    producer.flush(30)
    with compacting(stage.config, timing=QUICK) as compactor, headwater.connect(stage.config) as hw:
        stage.say("a", "2")
        await_parked(compactor)
        await_logged(caplog, "headwater repair a")
        with pytest.raises(UndecodableRecord, match="headwater repair a"):
            hw.recover("a")
        monkeypatch.setattr(doctor, "_PROGRESS_S", (0.1,))
        advice = CliRunner().invoke(cli, ["doctor"], env=environment(stage.config)).output
        assert "events[0] is parked at offset" in advice and "`headwater repair a`" in advice
        assert not command(stage.config, "repair", "a", "--dry-run")["index_entry_replaced"]
        assert command(stage.config, "repair", "a", "--yes", "--reason", "a test")[
            "index_entry_replaced"
        ]
        stage.await_end()
        assert hw.recover("a").state.messages == ["1", "2"]
    stage.check()


@pytest.mark.long
def test_a_command_that_is_slower_than_the_compactor_gets_its_turn(stage):
    attempts = []

    def write_slowly(store, _):
        attempts.append(store)
        for _ in range(20):
            stage.say("a", "more")
            time.sleep(0.1)
        store.put_dead_letter(b"decision")

    with compacting(stage.config, timing=Timing(commit_s=0.05, fenced_s=0.5)):
        stage.say("a", "1")
        stage.await_end()
        take_over_and_write(stage.config, 0, write_slowly)
        stage.await_end()
    assert len(attempts) > 1


@pytest.mark.long
def test_agents_continue_in_new_topics_where_events_were_deleted(
    stage: Stage, tmp_path: Path
) -> None:
    """What the compactor had not read is lost; the states of the last snapshots are not."""
    config, copy = stage.config, str(tmp_path)
    with headwater.connect(config) as hw:
        with compacting(config, timing=QUICK), hw.agent("a") as agent:
            append(agent, "kept")
            stage.await_end()
            position = stage.position(0)
        with hw.agent("a") as agent:
            append(agent, "deleted")
        first = stage.delete_events()
    with compacting(config, timing=QUICK) as compactor:
        await_parked(compactor)
        advice = CliRunner().invoke(cli, ["doctor"], env=environment(config)).output
        assert f"offset {first - 1} were deleted" in advice
        assert "headwater restore-cluster" in advice
        assert stage.position(0) >= position
    command(config, "backup", "once", "--to", copy)
    there = config.with_(prefix=f"new-{config.prefix}")
    command(there, "restore-cluster", "--from", copy, "--yes")
    with headwater.connect(there) as hw, compacting(there), hw.agent("a") as agent:
        append(agent, "next")
        assert hw.recover("a").state.messages == ["kept", "next"]
