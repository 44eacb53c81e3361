"""Reads at each consistency level, on a real broker."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
from confluent_kafka import Message

import headwater
from headwater import BOUNDED, CAUSAL, STRONG, WEAK, AgentNotFound, Client, Config
from headwater.errors import ChangeRejected, ConfigError, TooStale, Unavailable
from headwater.kafka.consume import follower
from headwater.kafka.consume.reader import read_batch
from headwater.log.records import READERS
from tests.support.processes import eventually
from tests.support.sessions import append

pytestmark = pytest.mark.kafka

SECOND = timedelta(seconds=1)


@pytest.fixture(scope="module")
def reader(config: Config) -> Iterator[Client]:
    """A connection that reads what another one writes."""
    with headwater.connect(config.with_(node_id="reader")) as client:
        yield client


def await_replica(reader: Client, agent_id: str) -> None:
    """Wait until the connection follows an agent, so that reads need no recovery."""

    def is_followed() -> bool:
        if agent_id in reader._reads.replica.agent_ids():
            return True
        reader.get(agent_id, level=WEAK)
        return False

    eventually(is_followed, 10, f"{agent_id} has a replica")


def test_a_strong_read_includes_every_acknowledged_change(hw: Client, reader: Client) -> None:
    """The first one, which recovers the agent, and those from the replica."""
    with hw.agent("strong") as agent:
        for number in range(1, 11):
            append(agent, number)
            found = reader.get("strong", level=STRONG)
            assert found.state.messages == list(range(1, number + 1))
            assert found.version == number
        await_replica(reader, "strong")
        for number in range(11, 31):
            append(agent, number)
            assert reader.get("strong", level=STRONG).version == number


def test_a_state_that_was_read_does_not_change(hw: Client, reader: Client) -> None:
    """Not even while the replica goes on, and nobody can change it."""
    with hw.agent("still") as agent:
        append(agent, [1])
        await_replica(reader, "still")
        first = reader.get("still", level=STRONG)
        with agent.change() as state:
            state.messages[0].append(2)
        second = reader.get("still", level=STRONG)
        assert first.state.messages == [[1]]
        assert second.state.messages == [[1, 2]]
        with pytest.raises(ChangeRejected):
            second.state.messages.append(3)
        second.copy().messages.append(3)
        assert reader.get("still", level=STRONG).state.messages == [[1, 2]]


def test_a_causal_read_includes_what_a_change_depends_on(hw: Client, config: Config) -> None:
    """Read by its writer, in another partition, though the reader has never met that agent's
    writer, and follows both agents.
    """
    with (
        headwater.connect(config.with_(node_id="middle")) as middle,
        headwater.connect(config.with_(node_id="last")) as last,
        hw.agent("cause") as cause,
        middle.agent("effect") as effect,
    ):
        append(cause, 0)
        append(effect, 0)
        for name in ("cause", "effect"):
            await_replica(middle, name)
            await_replica(last, name)
        for number in range(1, 11):
            append(cause, number)
            while middle.get("cause", level=CAUSAL).version <= number:
                pass
            append(effect, number)
            while last.get("effect", level=CAUSAL).version <= number:
                pass
            assert last.get("cause", level=CAUSAL).version > number


def test_a_causal_read_shows_no_half_of_a_transaction(
    hw: Client, reader: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Who has seen one of its changes waits for the other, whose partition is behind here."""
    partition_of = reader._reads._recovery.partition_of
    one = "whole"
    other = next(
        n for n in map("whole-{}".format, range(99)) if partition_of(n) != partition_of(one)
    )

    sessions = [hw.open(name) for name in (one, other)]

    def change(value: int) -> None:
        with hw.transaction() as tx:
            for session in sessions:
                tx.change(session).data["value"] = value

    def value_of(name: str, **options: Any) -> object:
        return reader.get(name, **options).state.data["value"]

    change(1)
    for name in (one, other):
        await_replica(reader, name)
    for session in sessions:  # from here on, changes need not say what their process has recovered
        append(session, 1)
    for name in (one, other):
        reader.get(name, level=STRONG)
    released, kept = threading.Event(), list[Message]()

    def held_back(*given: Any) -> list[Message]:
        batch = [*kept, *read_batch(*given)]
        late = () if released.is_set() else (partition_of(other),)
        kept[:] = [message for message in batch if message.partition() in late]
        return [message for message in batch if message.partition() not in late]

    monkeypatch.setattr(follower, "read_batch", held_back)
    time.sleep(0.2)  # the call before that one returns
    change(2)
    eventually(lambda: value_of(one, level=WEAK) == 2, 10, "the first change is there")
    assert value_of(other, level=WEAK) == 1
    assert value_of(other, level=CAUSAL, timeout=30) == 2
    released.set()
    for session in sessions:
        session.release()


def test_a_token_carries_what_was_seen_to_another_process(hw: Client, reader: Client) -> None:
    """Also that of a connection, which includes its changes."""
    with hw.agent("told") as agent:
        append(agent, 1)
        await_replica(reader, "told")
        for number in range(2, 12):
            append(agent, number)
            assert reader.get("told", after=hw.token).version == number
        assert reader.get("told", after=hw.get("told").token).version == 11
    with pytest.raises(ConfigError, match="not a token"):
        reader.get("told", after="nonsense")


def test_a_bounded_read_says_how_old_it_is(hw: Client, reader: Client) -> None:
    """It appends no barrier while a recent one answers for it."""
    with hw.agent("bounded") as agent:
        append(agent, 1)
        await_replica(reader, "bounded")
        ages = [reader.get("bounded", max_staleness=SECOND).staleness for _ in range(200)]
        assert all(isinstance(age, timedelta) and age <= SECOND for age in ages)
        partition = hw._recovery.partition_of("bounded")
        start, end = hw._recovery.events_range(partition)
        barriers = list(hw._recovery.events(partition, {READERS.encode()}, start, end))
        assert len(barriers) < 10
        append(agent, 2)
        time.sleep(0.3)
        found = reader.get("bounded", max_staleness=timedelta(seconds=0.25))
        assert found.version == 2


def test_a_bound_of_versions(hw: Client, reader: Client) -> None:
    """At most so many are missing; with 0, none."""
    with hw.agent("counted") as agent:
        append(agent, 0)
        await_replica(reader, "counted")
        for number in range(2, 12):
            append(agent, number)
            found = reader.get("counted", max_staleness=2)
            assert found.level is BOUNDED and isinstance(found.staleness, int)
            assert number - found.version <= found.staleness <= 2
            assert reader.get("counted", max_staleness=0).version == number


def test_a_weak_read_waits_for_nothing(hw: Client, reader: Client) -> None:
    """It gives what the process has."""
    with hw.agent("weak") as agent:
        append(agent, 1)
        await_replica(reader, "weak")
        assert reader.get("weak", level=WEAK).version == 1


def test_a_deleted_agent_is_gone_for_strong_readers(hw: Client, reader: Client) -> None:
    """And one that was never there as well."""
    with hw.agent("gone") as agent:
        append(agent, 1)
    await_replica(reader, "gone")
    hw.delete("gone")
    for name in ("gone", "never"):
        with pytest.raises(AgentNotFound):
            reader.get(name, level=STRONG)


def test_a_read_that_cannot_keep_its_promise_in_time_returns_nothing(
    hw: Client, reader: Client
) -> None:
    """Each way to fail has its error."""
    with hw.agent("late") as agent:
        append(agent, 1)
    await_replica(reader, "late")
    with pytest.raises(Unavailable, match="did not acknowledge"):
        reader.get("late", level=STRONG, timeout=timedelta(0))
    beyond = hw._context.causality.past.after_barrier(
        hw._recovery.partition_of("late"), 1_000_000, float("inf")
    )
    with (
        headwater.connect(reader.config.with_(node_id="misled")) as other,
        pytest.raises(TooStale),
    ):
        await_replica(other, "late")
        other.get("late", after=beyond.token, timeout=timedelta(seconds=0.2))
    with pytest.raises(TooStale):
        reader.get("late", max_staleness=timedelta(microseconds=1), timeout=SECOND / 5)


def test_options_that_contradict_each_other(hw: Client) -> None:
    """A level's own options imply it."""
    with pytest.raises(ConfigError, match="BOUNDED"):
        hw.get("any", level=STRONG, max_staleness=SECOND)


def test_a_connection_has_a_default_level(hw: Client, config: Config) -> None:
    """For reads and for changes."""
    with hw.agent("default") as agent:
        append(agent, 1)
    with headwater.connect(config.with_(node_id="d", level=STRONG)) as client:
        assert client.get("default").level is STRONG
        assert client.get("default", level=WEAK).level is WEAK


def test_strong_reads_of_many_threads_all_succeed(hw):
    with hw.agent("crowded") as agent, agent.change() as state:
        state.step += 1
    with ThreadPoolExecutor(16) as threads:
        found = threads.map(lambda _: hw.get("crowded", level=STRONG, timeout=30), range(800))
        assert {each.version for each in found} == {1}
