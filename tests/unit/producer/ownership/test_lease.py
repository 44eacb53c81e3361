"""The lease's arithmetic, on a clock of the test's own, and its heartbeats, which nothing ends."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from confluent_kafka import KafkaError, KafkaException

from headwater.config import Config
from headwater.fleet.records import Heartbeat, NodeMode
from headwater.producer.ownership.lease import Lease, LeaseClock
from tests.support.processes import eventually


class FakeClock:
    def __init__(self) -> None:
        self.now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def test_lease_time_runs_from_sending() -> None:
    """An acknowledgement that took long leaves less of the lease."""
    clock = FakeClock()
    lease = LeaseClock(3.0, clock)
    assert not lease.holds(lease.term.generation)
    clock.now_s = 102.0
    lease.acknowledged(sent_s=100.0)
    generation = lease.term.generation
    clock.now_s = 102.9
    assert lease.holds(generation)
    clock.now_s = 103.0
    assert not lease.holds(generation)


def test_heartbeats_in_time_keep_one_generation() -> None:
    """As long as the lease never lapses, agents claimed in it stay claimed."""
    clock = FakeClock()
    lease = LeaseClock(3.0, clock)
    lease.acknowledged(100.0)
    generation = lease.term.generation
    for _ in range(20):
        clock.now_s += 1.0
        lease.acknowledged(clock.now_s - 0.1)
        assert lease.holds(generation)


def test_a_late_acknowledgement_does_not_revive_a_lapsed_lease() -> None:
    """Whoever waited the lease out may have decided to claim: a new generation begins."""
    clock = FakeClock()
    lease = LeaseClock(3.0, clock)
    lease.acknowledged(100.0)
    generation = lease.term.generation
    clock.now_s = 103.5
    lease.acknowledged(102.0)
    assert not lease.holds(generation)
    assert lease.holds(lease.term.generation) and lease.term.generation > generation


def test_an_acknowledgement_older_than_a_lease_gives_nothing() -> None:
    """A heartbeat that was sent longer ago than a lease says nothing about now."""
    clock = FakeClock()
    lease = LeaseClock(3.0, clock)
    lease.acknowledged(90.0)
    assert not lease.holds(lease.term.generation)


def test_an_older_acknowledgement_never_shortens_the_lease() -> None:
    """Two heartbeats may be acknowledged at once, in any order."""
    clock = FakeClock()
    lease = LeaseClock(3.0, clock)
    lease.acknowledged(100.0)
    lease.acknowledged(99.0)
    clock.now_s = 102.5
    assert lease.holds(lease.term.generation)


def test_it_is_strained_by_a_slow_answer_and_by_none() -> None:
    """A quarter of the lease is too long for a heartbeat, answered or not."""
    clock = FakeClock()
    lease = Lease(Config(bootstrap_servers="127.0.0.1:1", profile="fast"), clock)
    assert not lease.strained
    lease.round_trip_s = 0.16
    assert lease.strained
    lease.round_trip_s = 0.01
    lease._in_flight_s.append(clock.now_s)
    assert not lease.strained
    clock.now_s += 0.16
    assert lease.strained


class FakeProducer:
    """Acknowledges whatever is small enough."""

    def __init__(self) -> None:
        self.beats: list[Heartbeat] = []
        self._delivered: list[Callable[[KafkaError | None, Any], None]] = []

    def produce(
        self, topic: str, value: bytes, key: bytes, partition: int, delivered: Any = None, *_: Any
    ) -> None:
        """Take a heartbeat, as librdkafka does."""
        if len(value) > 1_000_000:
            raise KafkaException(KafkaError(KafkaError.MSG_SIZE_TOO_LARGE))
        self.beats.append(Heartbeat.decode(value))
        if delivered is not None:
            self._delivered.append(delivered)

    def poll(self, timeout_s: float) -> None:
        """Acknowledge."""
        while self._delivered:
            self._delivered.pop()(None, SimpleNamespace(timestamp=lambda: (1, 0)))

    def flush(self, timeout_s: float) -> None:
        """Nothing is left."""


@pytest.fixture
def lease() -> Lease:
    """A lease whose heartbeats reach no broker."""
    lease = Lease(Config(bootstrap_servers="127.0.0.1:1", profile="fast", node_id="n"))
    lease._producer = FakeProducer()  # type: ignore[assignment]
    return lease


def agent(error: str) -> dict[str, Any]:
    """A report of an agent, as Avro has it."""
    numbers = dict.fromkeys(("epoch", "version", "step", "step_started_at", "restarts"), 0)
    texts = {"agent_id": "a", "kind": "K", "state": "RUNNING", "last_error": error}
    return numbers | texts | {"size_bytes": 0}


@pytest.mark.parametrize("error", ["half of an emoji: \ud83d", "long " * 300_000])
def test_a_heartbeat_that_cannot_be_sent_goes_without_details(lease: Lease, error: str) -> None:
    """It cannot be encoded, or it is too large: the node keeps its agents, and is seen as one."""

    def report(detailed: bool) -> dict[str, Any]:
        return {"mode": "RUNNING"} | ({"agents": [agent(error)]} if detailed else {})

    lease.report = report
    lease.start()
    lease.stop()
    sent: FakeProducer = lease._producer  # type: ignore[assignment]
    *beats, last = sent.beats
    assert beats and all((beat.mode, beat.agents) == (NodeMode.RUNNING, []) for beat in beats)
    assert last.mode is NodeMode.STOPPED


def test_an_announcement_is_in_a_heartbeat_when_the_call_returns(lease: Lease) -> None:
    """Whatever was reported before it is acknowledged then."""
    addresses = ["before"]
    lease.report = lambda _: {"address": addresses[-1]}
    lease.start()
    sent: FakeProducer = lease._producer  # type: ignore[assignment]
    for number in range(5):
        addresses.append(f"agent {number}")
        lease.announce(wait=True)
        assert sent.beats[-1].address == addresses[-1]
    lease.stop()


def test_only_an_orderly_end_has_a_last_heartbeat(lease: Lease) -> None:
    """Otherwise detectors would not report a service that failed."""
    lease.start()
    lease.stop(in_order=False)
    sent: FakeProducer = lease._producer  # type: ignore[assignment]
    assert {beat.mode for beat in sent.beats} == {NodeMode.RUNNING}


@pytest.mark.parametrize("error", [KeyError, MemoryError, SystemExit])
def test_no_exception_ends_the_heartbeats(lease: Lease, error: type[BaseException]) -> None:
    """Whatever goes wrong with one, the next one follows."""
    calls: list[bool] = []

    def report(detailed: bool) -> dict[str, Any]:
        calls.append(detailed)
        if len(calls) <= 4:
            raise error
        return {}

    lease.report = report
    lease.start()
    sent: FakeProducer = lease._producer  # type: ignore[assignment]
    count = len(sent.beats)
    eventually(lambda: len(sent.beats) > count + 2, 10, "more heartbeats")
    lease.stop()


def test_an_outage_is_not_logged_for_each_heartbeat(lease, caplog):
    for _ in range(50):
        lease._beat()
        lease._producer._delivered.pop()(KafkaError(KafkaError._MSG_TIMED_OUT), None)
    assert caplog.text.count("heartbeat not acknowledged") == 1


def test_the_time_to_collect_a_heartbeat_does_not_shorten_its_lease() -> None:
    clock = FakeClock()
    lease = Lease(Config(bootstrap_servers="127.0.0.1:1", lease="3s"), clock)
    producer = lease._producer = FakeProducer()

    def slow_report(_: bool) -> dict[str, Any]:
        clock.now_s += 1.1
        return {}

    lease.report = slow_report
    for _ in range(3):
        lease._beat()
        sent_s = clock.now_s
        clock.now_s += 0.5
        producer.poll(0)
    assert lease.clock.term[:2] == (1, sent_s + 3)


def test_a_heartbeat_is_late_by_the_delays_of_the_process_and_of_the_broker() -> None:
    clock = FakeClock()
    lease = Lease(Config(bootstrap_servers="127.0.0.1:1", profile="fast"), clock)
    producer = lease._producer = FakeProducer()

    def beat(after_s: float, took_s: float) -> float:
        clock.now_s += after_s
        lease._beat()
        clock.now_s += took_s
        producer.poll(0)
        return round(lease.late_s, 3)

    assert beat(60, 0.0) == 0  # the first one renews nothing
    assert beat(0.3, 0.05) == 0.15
    assert beat(0.15, 0.01) == 0.01
    clock.now_s += 0.49
    assert lease.late_s == pytest.approx(0.3)
