"""The process's lease, which its heartbeats renew. While it holds, no other process may claim this
process's agents.

Lease time runs from *sending* the last acknowledged heartbeat, and an acknowledgement that comes
after the lease has expired does not revive it. A claimer waits a whole lease after *reading* a
heartbeat, and verifies by a record of its own that it missed none. So no other process claims an
agent while its owner holds a lease.

When a lease expires, a new *generation* begins. Agents that were claimed in an older one must be
claimed again, at a new epoch, before an acknowledgement alone counts again. That also fences claims
that were decided while no lease held and have not reached the log yet
(docs/decisions/ownership.md).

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
from headwater.concurrency.locks import SafeEvent, SafeLock
from headwater.concurrency.threads import check_cancelled, together
from headwater.config import Config
from headwater.diagnostics.text import Throttle, error_text
from headwater.errors import HeadwaterError, Unavailable
from headwater.fleet.nodes import FORMAT_HEADER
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

_FORMAT_HEADER = (FORMAT_HEADER, b"%d" % FORMAT)
"""The newest format that this process reads, whatever the cluster's. An upgrade goes by it."""

INCARNATION_BYTES = 16
_STRAINED_SHARE = 0.25
"""The lease is in danger once a heartbeat takes more than this share of it."""
_LINGER_MS = 20
_POLL_S = 0.05
_LONGEST_PAUSE_S = 0.25
"""An owner's waits are short: a wait's clock stops while the machine sleeps, unlike the lease's."""
_ANNOUNCE_SHARE = 0.25
"""An announcement waits up to this share of an interval, so that many new agents in a row do not
cost one heartbeat each.
"""
_WARN_EVERY_S = 60.0
_LAST_HEARTBEAT_S = 1.0
"""How long the end of a process may wait for the acknowledgement of its last heartbeat."""


class LeaseTerm(NamedTuple):
    """The present extent of the lease. It is replaced as a whole, so readers need no lock."""

    generation: int
    """The lease covers only the agents that were claimed in this generation."""
    until_s: float
    """Its end on the lease's clock."""
    until_wall_s: float = math.inf
    """Its end on the wall clock. The lease ends with the first of the two."""
    jumps: int = 0
    """The number of generations that only the wall clock has ended."""


class LeaseClock:
    """The lease's arithmetic, without Kafka."""

    def __init__(self, lease_s: float, clock: Clock = suspended_clock) -> None:
        self._lease_s = lease_s
        self._clock = clock
        self._lock = SafeLock()
        self.term = LeaseTerm(0, float("-inf"))

    def now(self) -> float:
        """Seconds, on the lease's clock."""
        return self._clock()

    def acknowledged(self, sent_s: float, sent_wall_s: float = math.inf) -> None:
        """Renew the lease for a heartbeat that has just been acknowledged. The arguments say when
        it was sent, on the lease's clock and on the wall clock.
        """
        until_s = sent_s + self._lease_s
        until_wall_s = sent_wall_s + self._lease_s
        with self._lock:
            term = self.term
            now_s, now_wall_s = self._clock(), wall_s()
            is_superseded = until_s < term.until_s
            is_too_late = now_s >= until_s or now_wall_s >= until_wall_s
            if is_superseded or is_too_late:
                return
            generation, jumps = term.generation, term.jumps
            if now_s >= term.until_s:
                generation += 1
            elif now_wall_s >= term.until_wall_s:  # only the wall clock has ended the lease
                generation += 1
                jumps += 1
            self.term = LeaseTerm(generation, until_s, until_wall_s, jumps)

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
    """Sends a process's heartbeats from a thread of its own. If the process shuts down cleanly, its
    last heartbeat says so.

    ``properties`` are passed to the producer. With a ``carrier``, the carrier's thread, producer
    and partition are used instead.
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
        """Returns additional fields for each heartbeat, on the heartbeat thread. If its argument is
        False, as after a heartbeat that could not be sent, it returns only the required fields.
        """
        self.headers: Callable[[], Iterable[tuple[str, bytes]]] = lambda: ()
        """Returns additional headers for each heartbeat."""
        self.may_beat: Callable[[], bool] = lambda: True
        """No heartbeat is sent while this returns False. A process that can no longer execute
        commands must not keep its agents.
        """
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
        self._in_flight_s: list[float] = []
        """When each heartbeat was sent that has no delivery report yet."""
        self._acknowledgement = SafeEvent()
        """Set at each acknowledgement. Its waiters clear it, and also poll."""
        self._longest_pause_s = math.inf
        self._interval_share = 1.0
        """The share of an interval between the last heartbeat and the next one."""
        self._acknowledged_s = -math.inf
        """When the newest acknowledged heartbeat was sent."""
        self._renewed_after_s = 0.0
        """How old the lease was when it was last renewed."""
        self._warnings = Throttle(_WARN_EVERY_S)
        self._stop = SafeEvent()
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()  # safe in a signal's handler
        self._start_lock = SafeLock()
        self._thread: threading.Thread | None = None
        self.throttling: Throttling = Throttling()
        # Heartbeats have their own client and client id, so that neither a backlog of changes nor
        # their quota delays them.
        self._client_id = f"headwater-{self.node_id}-lease"
        self._carrier = carrier
        self._producer: clients.LastingProducer
        self._search: LeaderSearch
        if carrier is not None:
            self._producer = carrier._producer
            self._search = carrier._search
            self._partition = carrier._partition
            self._in_flight_s = carrier._in_flight_s
            self.throttling = carrier.throttling
            return
        self._producer = clients.LastingProducer(
            config,
            client_id=self._client_id,
            # A heartbeat that is not delivered within a lease renews nothing.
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
        self._send_within(0.0)

    def _send_within(self, share: float) -> None:
        """Send the next heartbeat at most this share of an interval after the last one."""
        if share < self._interval_share:
            self._interval_share = share
            self._wake.put(None)

    def announce(self, *, wait: bool) -> None:
        """Send the present :attr:`report` within a quarter of an interval. With ``wait``, send it
        at once, and wait for the acknowledgement, but no longer than a lease.
        """
        if not wait:
            self._send_within(_ANNOUNCE_SHARE)
            return
        since_s = self.clock.now()
        until_s = since_s + self.lease_ms / 1000
        self.beat_soon()
        while self._acknowledged_s <= since_s and self.clock.now() < until_s:
            check_cancelled()
            self._acknowledgement.clear()
            self._acknowledgement.wait(0.02)

    def stop(self, *, in_order: bool = True) -> None:
        """Send no more heartbeats, so that the lease expires. With ``in_order``, a last heartbeat
        reports a clean shutdown. Without that one, detectors report a failure.
        """
        self._stop.set()
        self._wake.put(None)
        if self._thread is not None:
            self._thread.join()
        if self._carrier is not None:
            self._carrier.remove(self)
        may_have_sent = self._thread is not None or self._carrier is not None
        if in_order and may_have_sent:
            self._send_last()
        self._producer.flush(0.1)

    def _heartbeat(self, record_type: str, *, detailed: bool = True) -> bytes:
        """An encoded record of the type "BEAT" or "PROBE"."""
        return codec("Heartbeat").encode(self._fields(record_type, detailed=detailed))

    def _fields(self, record_type: str, *, detailed: bool) -> dict[str, Any]:
        reported: Mapping[str, Any] = {}
        if record_type == "BEAT" and self.report is not None:
            reported = self.report(detailed)
        return {
            "node_id": self.node_id,
            "incarnation": self.incarnation,
            "kind": record_type,
            "sequence": self._sequence,
            "lease_ms": self.lease_ms,
            "sent_at": wall_ms(),
            **reported,
        }

    def _run(self) -> None:
        interval_s = self.config.timing.heartbeat.total_seconds()
        last_s = -math.inf
        while not self._stop.is_set():
            try:
                is_due = self.clock.now() >= self._due_s(last_s, interval_s)
                if is_due and self.may_beat():
                    # Reset before the content is collected: a later request for a heartbeat may
                    # be about a change that this one misses.
                    self._interval_share = 1.0
                    last_s = self.clock.now()
                    self._beat()
                left_s = self._due_s(last_s, interval_s) - self.clock.now()
                self._pause(max(0.005, left_s))
                waited_s = self.clock.now() - min(self._in_flight_s, default=math.inf)
                # If the wait is long, this looks for a new leader.
                self._search.waited(self._topic, waited_s)
            except BaseException:
                # No error may end this thread: the process would lose its agents.
                log.exception("a heartbeat failed; trying again")
                last_s = self.clock.now() - interval_s * 3 / 4  # due again after this wait
                self._stop.wait(interval_s / 4)

    def _due_s(self, last_s: float, interval_s: float) -> float:
        """When the heartbeat is due that follows the one at ``last_s``. It may be a little early,
        so that it coincides with the machine's other periodic work.
        """
        due_s = min(last_s + self._interval_share * interval_s, next_in_phase(last_s, interval_s))
        # While a quota mutes the connection, heartbeats would queue up behind each other.
        muted_s = self.throttling.muted_for_s
        return max(due_s, self.clock.now() + muted_s) if muted_s else due_s

    def _pause(self, left_s: float) -> None:
        """Wait for an acknowledgement, or else until the next heartbeat is due."""
        if self._in_flight_s:
            self._producer.poll(min(_POLL_S, left_s))
            return
        self._producer.poll(0)
        with suppress(queue.Empty):
            self._wake.get(timeout=min(self._longest_pause_s, left_s))

    def _beat(self) -> None:
        """Send one heartbeat. If its details cause an error, send it without them."""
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
        """Hand a record to the producer. If it ``renews``, its acknowledgement renews the lease."""
        # The lease counts from here, not from `sent_s`: on a starved node, collecting the content
        # takes up to a second.
        lease_from_s, lease_from_wall_s = self.clock.now(), wall_s()
        sending = Sending.now()

        def delivered(error: KafkaError | None, message: Message) -> None:
            self._in_flight_s.remove(sent_s)
            self._failure = error
            if error is not None:
                self._warn_unacknowledged(error)
                return
            self._broker_clock.take(sending, message)
            self._renewed_after_s = self._age_s()
            if self._broker_clock.was_refused:  # the clocks disagree, so the lease ends now
                self.clock.end()
            elif renews:
                self.clock.acknowledged(lease_from_s, lease_from_wall_s)
            self._acknowledged_s = max(self._acknowledged_s, sent_s)
            self.round_trip_s = self.clock.now() - sent_s
            self._search.answered(self.round_trip_s)
            self._acknowledgement.set()

        self._in_flight_s.append(sent_s)
        try:
            self._producer.produce(
                self._topic,
                value,
                self.node_id.encode(),
                self._partition,
                delivered,
                None,  # on_delivery, another name for the callback
                0,  # timestamp: the present time
                [_FORMAT_HEADER, *self._broker_clock.headers(), *headers],
            )
        except BufferError:
            self._in_flight_s.remove(sent_s)
            log.warning("heartbeat not sent: the send buffer is full")
        except BaseException:
            self._in_flight_s.remove(sent_s)
            raise

    def _warn_unacknowledged(self, error: KafkaError) -> None:
        skipped = self._warnings.allow()
        if skipped is None:
            return
        more = f" ({skipped} more since the last warning)" if skipped else ""
        reason = error.str() + quota_clause()
        log.warning("heartbeat not acknowledged: %s%s", reason, more)

    def _age_s(self) -> float:
        """The time since the newest acknowledged heartbeat was sent; 0 before the first."""
        return 0.0 if self.round_trip_s is None else self.clock.now() - self._acknowledged_s

    def _send_last(self) -> None:
        """Send the heartbeat that reports a clean shutdown."""
        self._sequence += 1
        try:
            last = {**self._fields("BEAT", detailed=False), "mode": NodeMode.STOPPED.value}
            value = codec("Heartbeat").encode(last)
            self._producer.produce(self._topic, value, self.node_id.encode(), self._partition)
            self._producer.flush(_LAST_HEARTBEAT_S)
        except (BufferError, KafkaException) as error:
            log.warning("the last heartbeat was not sent: %s", error)


class HeartbeatCarrier(Heartbeats):
    """Sends the heartbeats of one process's services in one request, and none of its own.

    An owner of agents cannot use a carrier: claimers derive the partition of its heartbeats from
    its name.
    """

    def __init__(self, config: Config, **properties: Any) -> None:
        super().__init__(config, linger_ms=_LINGER_MS, **properties)
        self._services: list[Heartbeats] = []
        self._services_lock = SafeLock()

    def add(self, service: Heartbeats) -> None:
        """Begin to send a service's heartbeats, the first one at once."""
        with self._services_lock:
            self._services.append(service)
        self.begin()
        self.beat_soon()

    def remove(self, service: Heartbeats) -> None:
        """Stop sending a service's heartbeats. None is sent after this call returns."""
        with self._services_lock, suppress(ValueError):
            self._services.remove(service)

    def _beat(self) -> None:
        with self._services_lock:
            for service in self._services:
                if service.may_beat():
                    service._beat()
        self._producer.flush(_POLL_S)


class Lease(Heartbeats):
    """Keeps the lease by heartbeats; also sends claims and probes."""

    def __init__(self, config: Config, clock: Clock = suspended_clock) -> None:
        super().__init__(config, clock)
        self._longest_pause_s = _LONGEST_PAUSE_S
        # Claims linger until all are handed over, so that each partition needs only one request.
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

        Returns the lease's generation. Raises :class:`Unavailable` if no heartbeat was acknowledged
        in time, and :class:`WrongClock` if the clock is too far off the broker's.
        """
        if self._thread is None and round_trips_of(self.config).is_distant:
            # A producer that has connected meanwhile would look its topic up only a second later.
            together(partial(self._search.ask, self._topic), self.doubt_leaders)
        self.begin()
        deadline_s = self.clock.now() + self.config.send_timeout.total_seconds()
        while not self.clock.holds(self.clock.term.generation):
            check_cancelled()
            self._check_rights()
            if self._broker_clock.was_refused:
                self._clock_guard.check()
            left_s = deadline_s - self.clock.now()
            if left_s <= 0:
                raise Unavailable(
                    "no heartbeat was acknowledged in "
                    f"{self.config.send_timeout.total_seconds():g} s{quota_clause()}; try again"
                )
            self._acknowledgement.clear()
            self._acknowledgement.wait(min(left_s, 0.05))
        self._clock_guard.check()
        return self.clock.term.generation

    def _check_rights(self) -> None:
        """Raise if the login has never been allowed to write a heartbeat."""
        was_ever_acknowledged = self.round_trip_s is not None
        failure = self._failure
        if was_ever_acknowledged or failure is None:
            return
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
        # A copy of the list, since the heartbeat thread changes it.
        longest_wait_s = self.clock.now() - min(tuple(self._in_flight_s), default=math.inf)
        slowest_s = max(longest_wait_s, self.round_trip_s or 0.0)
        return slowest_s > self.lease_ms / 1000 * _STRAINED_SHARE

    @property
    def late_s(self) -> float:
        """How late the last heartbeat was acknowledged, or how far the next one is overdue,
        whichever is more. This includes the delays of both this process and the brokers.
        """
        interval_s = self.config.timing.heartbeat.total_seconds()
        return max(0.0, max(self._renewed_after_s, self._age_s()) - interval_s)

    def stop(self, *, in_order: bool = True) -> None:
        """As :meth:`Heartbeats.stop`; also waits up to 0.1 s for claims that are in flight."""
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
        """Write claims, given as (partition, key, value), all at once. Waits for their delivery
        reports, and returns the offset or the error of each. The releases of unused claims are sent
        this way too.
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
        """Write records, given as (partition, key, value), and wait for their delivery reports."""
        doing = f"writing to {topic}"
        reports = []
        with mapped(doing):
            for partition, key, value in records:
                report = DeliveryReport(doing)
                reports.append(report)
                self._claims.produce(topic, value, key, partition, report)
        began_s = self.clock.now()
        while not all(report.done for report in reports):
            check_cancelled()
            still_queued = self._claims.flush(0.01)
            if not still_queued:
                # No further report will come. One is missing if a signal's exception interrupted
                # its callback.
                break
            self._claims_search.waited(topic, self.clock.now() - began_s)
        self._claims_search.answered(self.clock.now() - began_s)
        for report in reports:
            if not report.done:
                report.fail(to_headwater(KafkaError(KafkaError._TIMED_OUT), doing))
        return reports


def heartbeat_partition(node_id: str) -> int:
    """The partition of the heartbeats topic that holds a node's heartbeats."""
    return partition_of(node_id.encode(), HEARTBEATS.partitions or 1)
