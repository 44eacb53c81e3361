"""The process's lease, kept by heartbeats: how long others must leave its agents alone.

Lease time runs from *sending* the last acknowledged heartbeat, and an acknowledgement that comes
after the lease has expired does not revive it. A claimer waits a whole lease after *reading* a
heartbeat, and proves by a record of its own that it missed none: so no other process claims an
agent while its owner holds a lease. When a lease expires, a new *generation* begins: agents that
were claimed in an older one must be claimed again, at a new epoch, before an acknowledgement alone
counts again. That also fences claims that were decided during the gap and have not reached the log
yet (docs/decisions/ownership.md).

For its owner, a lease also ends when it has run out by the wall clock, since the machine may have
been paused. A claimer never reads the wall clock (docs/decisions/ownership.md).

A process whose clock is too far off the broker's gives its lease up, and sends probes in place of
heartbeats until the clocks agree. So other processes can take its agents over.
"""

from __future__ import annotations

import logging
import math
import queue
import secrets
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from confluent_kafka import KafkaError, KafkaException, Message

from headwater.concurrency.clock import Clock, next_in_phase, suspended_clock, wall_ms, wall_s
from headwater.concurrency.threads import check_cancelled, together
from headwater.config import Config
from headwater.diagnostics.text import Throttle, error_text
from headwater.errors import HeadwaterError, Unavailable
from headwater.fleet.records import NodeMode
from headwater.kafka import clients
from headwater.kafka.errors import mapped, to_headwater
from headwater.kafka.health.broker_clock import ClockGuard, Sending, broker_clock
from headwater.kafka.health.leaders import LeaderSearch
from headwater.kafka.health.quotas import Throttling, quota_clause
from headwater.kafka.health.round_trips import round_trips_of
from headwater.kafka.produce.delivery import DeliveryReport
from headwater.kafka.topics.setup import HEARTBEATS
from headwater.log.chain import partition_of
from headwater.wire import FORMAT, codec
from headwater.wire.added_fields import added_headers

log = logging.getLogger("headwater.lease")

_FORMAT_HEADER = ("format", b"%d" % FORMAT)
"""The newest format that this process reads. 0.12.0 takes a service or node without this header
for one of format 2, and then refuses to start agents.
"""

INCARNATION_BYTES = 16
_STRAIN = 0.25
_LINGER_MS = 20
_POLL_S = 0.05
_LONGEST_PAUSE_S = 0.25
"""The clock of a wait stands still while the machine sleeps; the lease's does not."""
_SOON = 0.25
"""A share of the interval: heartbeats for many new agents in a row are not worth their cost."""
_WARN_EVERY_S = 60.0
_LAST_S = 1.0
"""How long the end of a process may wait for the acknowledgement of its last heartbeat."""


class Term(NamedTuple):
    """What the lease allows: agents claimed in ``generation``, until ``until_s``, and by the wall
    clock until ``until_wall_s``. ``jumps`` counts the generations that only the wall clock ended.
    """

    generation: int
    until_s: float
    until_wall_s: float = math.inf
    jumps: int = 0


class LeaseClock:
    """The lease's arithmetic, without Kafka."""

    def __init__(self, lease_s: float, clock: Clock = suspended_clock) -> None:
        self._lease_s = lease_s
        self._clock = clock
        self._lock = threading.Lock()
        self.term = Term(0, float("-inf"))

    def now(self) -> float:
        """Seconds, on the lease's clock."""
        return self._clock()

    def acknowledged(self, sent_s: float, sent_wall_s: float = math.inf) -> None:
        """A heartbeat was acknowledged now that was sent at these times of the two clocks."""
        until_s, until_wall_s = sent_s + self._lease_s, sent_wall_s + self._lease_s
        with self._lock:
            term, now_s, now_wall_s = self.term, self._clock(), wall_s()
            if until_s < term.until_s or now_s >= until_s or now_wall_s >= until_wall_s:
                return
            has_expired = now_s >= term.until_s
            has_jumped = not has_expired and now_wall_s >= term.until_wall_s
            generation = term.generation + (has_expired or has_jumped)
            self.term = Term(generation, until_s, until_wall_s, term.jumps + has_jumped)

    def end(self) -> None:
        """Let the lease expire now."""
        with self._lock:
            self.term = self.term._replace(until_s=min(self.term.until_s, self._clock()))

    def holds(self, generation: int) -> bool:
        """Whether the lease has held from when ``generation`` began until now."""
        term = self.term
        return (
            term.generation == generation
            and self._clock() < term.until_s
            and wall_s() < term.until_wall_s
        )


class Heartbeats:
    """Sends a process's heartbeats from a thread of its own. Where the process ends in order, the
    last one says so. ``properties`` are for its producer. With a ``carrier``, it uses that one's
    thread, producer and partition.
    """

    def __init__(
        self,
        config: Config,
        clock: Clock = suspended_clock,
        *,
        carrier: HeartbeatCarrier | None = None,
        **properties: Any,
    ) -> None:
        self.config = config
        self.node_id = config.node_id
        self.report: Callable[[bool], Mapping[str, Any]] | None = None
        """Returns additional fields for each heartbeat; called by the heartbeat's thread. With
        False, after a heartbeat that could not be sent, only the required ones.
        """
        self.headers: Callable[[], Iterable[tuple[str, bytes]]] = lambda: ()
        """Returns additional headers for each heartbeat."""
        self.may_beat: Callable[[], bool] = lambda: True
        """A process that cannot obey any more must not keep its agents: it stops beating."""
        self.round_trip_s: float | None = None
        """How long the last acknowledged heartbeat took."""
        self.incarnation = secrets.token_bytes(INCARNATION_BYTES)
        self.lease_ms = config.timing.lease_ms
        self.clock = LeaseClock(self.lease_ms / 1000, clock)
        self._broker_clock = broker_clock(config)
        self._topic = config.topic("heartbeats")
        self._partition: int = heartbeat_partition(self.node_id)
        self._sequence = 0
        self._failure: KafkaError | None = None
        """Why the last heartbeat was not acknowledged."""
        self._waiting: list[float] = []
        self._first = threading.Event()
        self._longest_pause_s = math.inf
        self._share = 1.0
        """The share of an interval between the last heartbeat and the next one."""
        self._acknowledged_s = -math.inf
        self._renewed_after_s = 0.0
        """How old the lease was when it was last renewed."""
        self._warnings = Throttle(_WARN_EVERY_S)
        self._stop = threading.Event()
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()  # safe in a signal's handler
        self._start_lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self.throttling: Throttling = Throttling()
        # Its own client and client id: neither a backlog of changes nor their quota must hold a
        # heartbeat up. One that is not delivered within a lease is worth nothing.
        self._client_id = f"headwater-{self.node_id}-lease"
        self._carrier = carrier
        self._producer: clients.LastingProducer
        self._search: LeaderSearch
        if carrier is not None:
            self._producer, self._search = carrier._producer, carrier._search
            self._partition, self._waiting = carrier._partition, carrier._waiting
            self.throttling = carrier.throttling
            return
        self._producer = clients.LastingProducer(
            config,
            client_id=self._client_id,
            message_timeout_ms=max(self.lease_ms, 1000),
            throttle_cb=self.throttling,
            **{"linger_ms": 0} | properties,
        )
        self._search = clients.leader_search(config, self._producer)

    def begin(self) -> None:
        """Start the heartbeats if they are not running."""
        if self._carrier is not None:
            self._carrier.add(self)
            return
        with self._start_lock:
            if self._thread is None:
                self._thread = threading.Thread(
                    target=self._run, name="headwater-heartbeat", daemon=True
                )
                self._thread.start()

    def beat_soon(self) -> None:
        """Send the next heartbeat at once, because other processes wait for its content."""
        self._hasten(0.0)

    def _hasten(self, share: float) -> None:
        if share < self._share:
            self._share = share
            self._wake.put(None)

    def announce(self, *, wait: bool) -> None:
        """Send what :attr:`report` says now within a quarter of an interval. With ``wait``, send it
        at once, and wait until it is acknowledged; for a lease at most.
        """
        if not wait:
            self._hasten(_SOON)
            return
        since_s = self.clock.now()
        until_s = since_s + self.lease_ms / 1000
        self.beat_soon()
        while self._acknowledged_s <= since_s and self.clock.now() < until_s:
            check_cancelled()
            self._first.clear()
            self._first.wait(0.02)

    def stop(self, *, in_order: bool = True) -> None:
        """Send no more heartbeats; the lease then expires. The last one says that the process ended
        ``in_order``; without it, detectors report a failure.
        """
        self._stop.set()
        self._wake.put(None)
        if self._thread is not None:
            self._thread.join()
        if self._carrier is not None:
            self._carrier.remove(self)
        if in_order and (self._thread or self._carrier):
            self._send_last()
        self._producer.flush(0.1)

    def _heartbeat(self, kind: str, *, detailed: bool = True) -> bytes:
        return codec("Heartbeat").encode(self._fields(kind, detailed=detailed))

    def _fields(self, kind: str, *, detailed: bool) -> dict[str, Any]:
        said = self.report(detailed) if kind == "BEAT" and self.report is not None else {}
        return {
            "node_id": self.node_id,
            "incarnation": self.incarnation,
            "kind": kind,
            "sequence": self._sequence,
            "lease_ms": self.lease_ms,
            "sent_at": wall_ms(),
            **said,
        }

    def _run(self) -> None:
        interval_s = self.config.timing.heartbeat.total_seconds()
        last_s = -math.inf
        while not self._stop.is_set():
            try:
                if self.clock.now() >= self._due_s(last_s, interval_s) and self.may_beat():
                    # First: what changes after this call may not be in this heartbeat.
                    self._share = 1.0
                    last_s = self.clock.now()
                    self._beat()
                left_s = self._due_s(last_s, interval_s) - self.clock.now()
                self._pause(max(0.005, left_s))
                waited_s = self.clock.now() - min(self._waiting, default=math.inf)
                self._search.waited(self._topic, waited_s)
            except BaseException:
                # No error may end this thread: the process would lose its agents.
                log.exception("a heartbeat failed; trying again")
                last_s = self.clock.now() - interval_s * 3 / 4
                self._stop.wait(interval_s / 4)

    def _due_s(self, last_s: float, interval_s: float) -> float:
        due_s = min(last_s + self._share * interval_s, next_in_phase(last_s, interval_s))
        # On a muted connection heartbeats would queue up, and each would wait for all before it.
        muted_s = self.throttling.muted_for_s
        return max(due_s, self.clock.now() + muted_s) if muted_s else due_s

    def _pause(self, left_s: float) -> None:
        """Wait for an acknowledgement, or else until the next heartbeat is due."""
        if self._waiting:
            self._producer.poll(min(_POLL_S, left_s))
            return
        self._producer.poll(0)
        with suppress(queue.Empty):
            self._wake.get(timeout=min(self._longest_pause_s, left_s))

    def _beat(self) -> None:
        self._sequence += 1
        sent_s = self.clock.now()
        try:
            fields = self._fields("BEAT", detailed=True)
            headers = (*added_headers("Heartbeat", fields), *self.headers())
            self._send_beat(codec("Heartbeat").encode(fields), sent_s, *headers)
        except Exception as error:  # noqa: BLE001 - it is logged, without a trace a second
            log.error(
                "heartbeat sent without details, which could not be collected: %s",
                error_text(error),
            )
            self._send_beat(self._heartbeat("BEAT", detailed=False), sent_s)

    def _send_beat(
        self, value: bytes, sent_s: float, *headers: tuple[str, bytes], renews: bool = True
    ) -> None:
        # On a starved node, collecting the content takes up to a second. The lease begins after it.
        lease_from, sending = (self.clock.now(), wall_s()), Sending.now()

        def delivered(error: KafkaError | None, message: Message) -> None:
            self._waiting.remove(sent_s)
            self._failure = error
            if error is not None:
                if (skipped := self._warnings.allow()) is not None:
                    more = f" ({skipped} more since the last warning)" if skipped else ""
                    why = error.str() + quota_clause()
                    log.warning("heartbeat not acknowledged: %s%s", why, more)
                return
            self._broker_clock.take(sending, message)
            self._renewed_after_s = self._age_s()
            if self._broker_clock.was_refused:
                self.clock.end()
            elif renews:
                self.clock.acknowledged(*lease_from)
            self._acknowledged_s = max(self._acknowledged_s, sent_s)
            self.round_trip_s = self.clock.now() - sent_s
            self._search.answered(self.round_trip_s)
            self._first.set()

        self._waiting.append(sent_s)
        try:
            self._producer.produce(
                self._topic,
                value,
                self.node_id.encode(),
                self._partition,
                delivered,
                None,
                0,
                [_FORMAT_HEADER, *self._broker_clock.headers(), *headers],
            )
        except BufferError:
            self._waiting.remove(sent_s)
            log.warning("heartbeat not sent: the send buffer is full")
        except BaseException:
            self._waiting.remove(sent_s)
            raise

    def _age_s(self) -> float:
        """The time since the newest acknowledged heartbeat was sent; 0 before the first."""
        return 0.0 if self.round_trip_s is None else self.clock.now() - self._acknowledged_s

    def _send_last(self) -> None:
        self._sequence += 1
        try:
            last = {**self._fields("BEAT", detailed=False), "mode": NodeMode.STOPPED.value}
            value = codec("Heartbeat").encode(last)
            self._producer.produce(self._topic, value, self.node_id.encode(), self._partition)
            self._producer.flush(_LAST_S)
        except (BufferError, KafkaException) as error:
            log.warning("the last heartbeat was not sent: %s", error)


class HeartbeatCarrier(Heartbeats):
    """Sends the heartbeats of one process's services in one request, and none of its own. Not for
    owners of agents: claimers find their partition by their name.
    """

    def __init__(self, config: Config, **properties: Any) -> None:
        super().__init__(config, linger_ms=_LINGER_MS, **properties)
        self._services: list[Heartbeats] = []
        self._sending = threading.Lock()

    def add(self, service: Heartbeats) -> None:
        """Send its heartbeats, the first one at once."""
        with self._sending:
            self._services.append(service)
        self.begin()
        self.beat_soon()

    def remove(self, service: Heartbeats) -> None:
        """Send none of its heartbeats after this call."""
        with self._sending, suppress(ValueError):
            self._services.remove(service)

    def _beat(self) -> None:
        with self._sending:
            for service in self._services:
                if service.may_beat():
                    service._beat()
        self._producer.flush(_POLL_S)


class Lease(Heartbeats):
    """Keeps the lease by heartbeats; also sends claims and probes."""

    def __init__(self, config: Config, clock: Clock = suspended_clock) -> None:
        super().__init__(config, clock)
        self._longest_pause_s = _LONGEST_PAUSE_S
        # Many go as few requests, one for each partition: they linger until all are handed over.
        self._claims = clients.LastingProducer(
            config, client_id=self._client_id, linger_ms=_LINGER_MS
        )
        self._claims_search = clients.leader_search(config, self._claims)
        self._clock_guard = ClockGuard(config, self._claims)

    def _beat(self) -> None:
        if self._broker_clock.skew.is_refused:
            self._send_beat(self._heartbeat("PROBE"), self.clock.now(), renews=False)
        else:
            super()._beat()

    def start(self) -> int:
        """Start the heartbeats if they are not running, and wait until the lease holds.

        Returns its generation; raises :class:`Unavailable` if none was acknowledged in time, and
        :class:`WrongClock`.
        """
        if self._thread is None and round_trips_of(self.config).is_distant:
            # A producer that has connected meanwhile would look its topic up only a second later.
            together(partial(self._search.ask, self._topic), self.doubt_leaders)
        self.begin()
        deadline = self.clock.now() + self.config.send_timeout.total_seconds()
        while not self.clock.holds(self.clock.term.generation):
            check_cancelled()
            self._check_rights()
            if self._broker_clock.was_refused:
                self._clock_guard.check()
            left = deadline - self.clock.now()
            if left <= 0:
                raise Unavailable(
                    "no heartbeat was acknowledged in "
                    f"{self.config.send_timeout.total_seconds():g} s{quota_clause()}; try again"
                )
            self._first.clear()
            self._first.wait(min(left, 0.05))
        self._clock_guard.check()
        return self.clock.term.generation

    def _check_rights(self) -> None:
        """Raise if the login has never been allowed to write a heartbeat."""
        if self.round_trip_s is None and (failure := self._failure) is not None:
            self._producer.check_rights()
            if failure.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                raise to_headwater(failure, f"writing to {self._topic}")

    def holds(self, generation: int) -> bool:
        """Whether agents claimed in ``generation`` are still this process's alone."""
        return self.clock.holds(generation)

    @property
    def strained(self) -> bool:
        """Whether heartbeats take so long that the lease is in danger: background work that loads
        the brokers or this process should wait.
        """
        slowest_s = self.clock.now() - min(tuple(self._waiting), default=math.inf)
        return max(slowest_s, self.round_trip_s or 0.0) > self.lease_ms / 1000 * _STRAIN

    @property
    def late_s(self) -> float:
        """How long after it was due the last heartbeat was acknowledged, or the next is overdue. It
        includes the delays of this process and those of the brokers.
        """
        interval_s = self.config.timing.heartbeat.total_seconds()
        return max(0.0, max(self._renewed_after_s, self._age_s()) - interval_s)

    def stop(self, *, in_order: bool = True) -> None:
        """As :meth:`Heartbeats.stop`; also ends claims that are in flight."""
        super().stop(in_order=in_order)
        self._claims.flush(0.1)

    def close(self) -> None:
        """Stop, and disconnect."""
        try:
            self.stop()
        finally:
            self._producer.close()
            self._claims.close()

    def doubt_leaders(self) -> None:
        """Partitions may have new leaders: look them up before claims are sent."""
        self._claims_search.ask(self.config.topic("events"))

    def prepare_takeover(self) -> None:
        """Look up the leaders for probes and claims in advance."""
        self._claims_search.ask(self._topic)
        self.doubt_leaders()

    def send_claim(self, partition: int, key: bytes, value: bytes) -> int:
        """Write a claim and return its offset once it is acknowledged."""
        self._clock_guard.check()
        return self._send(self.config.topic("events"), partition, key, value)

    def send_claims(self, claims: Iterable[tuple[int, bytes, bytes]]) -> list[int | HeadwaterError]:
        """Write claims, as (partition, key, value), in one flight; for each its offset once it is
        acknowledged, or its error.
        """
        self._clock_guard.check()
        reports = self._send_all(self.config.topic("events"), claims)
        return [report.error or report.offset for report in reports]

    def send_probe(self, partition: int) -> int:
        """Write a probe to a heartbeats partition and return its offset."""
        return self._send(self._topic, partition, self.node_id.encode(), self._heartbeat("PROBE"))

    def _send(self, topic: str, partition: int, key: bytes, value: bytes) -> int:
        (report,) = self._send_all(topic, [(partition, key, value)])
        if report.error is not None:
            raise report.error
        return report.offset

    def _send_all(
        self, topic: str, records: Iterable[tuple[int, bytes, bytes]]
    ) -> list[DeliveryReport]:
        doing, reports = f"writing to {topic}", []
        with mapped(doing):
            for partition, key, value in records:
                reports.append(report := DeliveryReport(doing))
                self._claims.produce(topic, value, key, partition, report)
        began_s = self.clock.now()
        while not all(report.done for report in reports):
            check_cancelled()
            if not self._claims.flush(0.01):
                break  # all were reported; an exception from a signal can take a report's place
            self._claims_search.waited(topic, self.clock.now() - began_s)
        self._claims_search.answered(self.clock.now() - began_s)
        for report in reports:
            if not report.done:
                report.fail(to_headwater(KafkaError(KafkaError._TIMED_OUT), doing))
        return reports


def heartbeat_partition(node_id: str) -> int:
    """The partition of the heartbeats topic that holds a node's."""
    return partition_of(node_id.encode(), HEARTBEATS.partitions or 1)
