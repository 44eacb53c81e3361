"""The process's producer of events: bounded memory, back-pressure, prompt acknowledgements."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import threading
import time
from collections.abc import Callable
from functools import partial

from confluent_kafka import KafkaError, KafkaException, Message

from headwater.concurrency.threads import CallCancelled, check_cancelled, is_cancelled, waker
from headwater.config import Config
from headwater.errors import HeadwaterError, Unavailable
from headwater.fleet.records import AuditRecord
from headwater.kafka import clients
from headwater.kafka.errors import mapped, to_headwater
from headwater.kafka.headers import with_headers
from headwater.kafka.health.broker_clock import ClockGuard
from headwater.kafka.health.quotas import Throttling, quota_clause
from headwater.kafka.topics.guard import guard_of
from headwater.log.records import READERS
from headwater.producer.consistency.causality import Delivered, Headers
from headwater.producer.publish.pacer import PACED_BYTES, Pacer
from headwater.producer.publish.pending import PendingRecord

log = logging.getLogger("headwater.publisher")

NOT_SENT = (BufferError, HeadwaterError, CallCancelled)

_BARRIERS = READERS.encode()
_STEP_S = 0.01
_TURN_S, _LIMITED_TURN_S = 0.001, 0.02
_CROWD, _CROWD_S = 4, 0.04
# Only where no caller waits, or so many that one request serves them better: see `hurried`.
_LINGER_MS = 20


class Publisher:
    """Sends records of the events topic. Safe for use by several threads. Large records wait
    while a quota slows the ``heartbeats``.
    """

    def __init__(self, config: Config, heartbeats: Throttling | None = None) -> None:
        self._topic = config.topic("events")
        self._guard = guard_of(config)
        self._audit_topic = config.topic("audit")
        self._operations_topic = config.topic("operations")
        self._timeout_s = config.send_timeout.total_seconds()
        self._pacer = Pacer(heartbeats or Throttling(), config.timing.lease_ms / 1000)
        self._producer = clients.LastingProducer(
            config, linger_ms=_LINGER_MS, throttle_cb=self._pacer.throttling
        )
        self._search = clients.leader_search(config, self._producer)
        self._clock = ClockGuard(config, self._producer)
        self._busy = threading.Event()
        self._hurry = threading.Event()
        self._stop = threading.Event()
        # Sets, because adding and removing is atomic: a count that an exception left one too high
        # would keep this publisher from reporting deliveries.
        self._waiting: set[object] = set()
        self.hurried: set[object] = set()
        """While this holds anything, records are sent at once instead of lingering for company, and
        the publisher's own thread reports deliveries: for tasks, which cannot call :meth:`wait`.
        """
        self._flushing: threading.Lock | None = None
        """Locked until the flush in progress has ended."""
        self._sent, self._crowded_until_s = 0, 0.0
        self._thread = threading.Thread(target=self._run, name="headwater-publisher", daemon=True)
        self._thread.start()

    @property
    def is_crowded(self) -> bool:
        """Whether so many tasks wait for acknowledgements, or just did, that records linger."""
        return len(self.hurried) > _CROWD or time.monotonic() < self._crowded_until_s

    def connect(self) -> None:
        """Look up the leaders now, so that the first record need not wait for that."""
        self._search.ask(self._topic)
        self._clock.connect()

    def check_clock(self, block: bool = True) -> int:
        """See :meth:`ClockGuard.check`. :meth:`send` checks again."""
        return self._clock.check(block)

    def send(
        self,
        partition: int,
        key: bytes,
        value: bytes,
        delivered: Delivered,
        block: bool = True,
        headers: Headers | None = None,
    ) -> None:
        """Queue a record. While too much waits for the brokers it blocks, or without ``block``
        raises BufferError; raises :class:`Unavailable` when that lasts ``Config.send_timeout``.
        It waits in the same way, but without a limit, for its turn under a broker's quota.

        Where it raises one of :data:`NOT_SENT`, the record was not sent. After any other exception,
        as from a signal, it may have been.
        """
        if key != _BARRIERS:  # they belong to reads, and change no agent
            self._clock.check(block)
        if len(value) >= PACED_BYTES:
            delivered = self._take_turn(len(value), delivered, block=block)
        if self._guard.failure is not None:
            self._guard.check()
        client = self._producer.client
        try:
            if headers:
                record = self._topic, value, key, partition, delivered, None, 0, headers
                with_headers(client.produce, *record)
            else:
                client.produce(self._topic, value, key, partition, delivered)
        except BufferError:
            if not block:
                raise
            self._send_when_possible(partition, key, value, delivered, headers)
        except KafkaException as error:
            if not self._producer.replace(client, error):
                raise to_headwater(error.args[0], "sending a change") from error
            self.send(partition, key, value, delivered, block, headers)
            return
        self._sent += 1
        if not self._sent & 63:
            self._producer.poll(0)
        if not self._busy.is_set():
            self._busy.set()

    def audit(self, record: AuditRecord, on_report: Callable[[], object] = lambda: None) -> None:
        """Send an audit record without waiting; if it is lost, that is only logged."""
        report = partial(_logged, on_report)
        try:
            self._producer.produce(
                self._audit_topic, record.encode(), record.component.encode(), 0, report
            )
        except (BufferError, KafkaException) as error:
            log.warning("%s %s: not in the audit: %s", record.component, record.action, error)
        self._busy.set()

    def record_operation(self, key: bytes, value: bytes, delivered: Delivered) -> None:
        """Send a record of the operations topic without waiting; changes come first if the buffer
        is full.
        """
        try:
            self._producer.produce(self._operations_topic, value, key, 0, delivered)
        except (BufferError, KafkaException) as error:
            log.debug("an operation was not recorded: %s", error)
        self._busy.set()

    def _take_turn(self, size: int, delivered: Delivered, *, block: bool) -> Delivered:
        while (report := self._pacer.admit(size, delivered)) is None:
            if not block:
                raise BufferError
            check_cancelled()
            is_over_quota = self._pacer.throttling.is_recent
            self._flush()
            if self._stop.wait(_LIMITED_TURN_S if is_over_quota else _TURN_S):
                raise Unavailable(f"the connection was closed{quota_clause()}; nothing was sent")
        return report

    def check_rights(self) -> None:
        """After a record has failed: raise if that is because the login may write nothing."""
        self._producer.check_rights()

    def _send_when_possible(
        self,
        partition: int,
        key: bytes,
        value: bytes,
        delivered: Delivered,
        headers: Headers | None,
    ) -> None:
        deadline = time.monotonic() + self._timeout_s
        while time.monotonic() < deadline:
            check_cancelled()
            self._producer.poll(_STEP_S)
            try:
                with mapped("sending a change"):
                    record = self._topic, value, key, partition, delivered, None, 0, headers
                    with_headers(self._producer.produce, *record)
            except BufferError:
                continue
            return
        raise Unavailable(
            f"the brokers have taken nothing for {self._timeout_s:g} s and the send buffer is "
            f"full{quota_clause()}; nothing was sent: try again"
        )

    def wait(self, done: Callable[[], bool], timeout_s: float) -> bool:
        """Send without lingering until ``done()``, which is asked after deliveries were reported.

        False when that takes longer than the timeout, or cannot come true any more because every
        delivery was reported: an exception from a signal can take a report's place.
        """
        started = time.monotonic()
        deadline = started + timeout_s
        caller, now = object(), None
        try:
            self._waiting.add(caller)
            while not done():
                check_cancelled()
                now = time.monotonic()
                if now >= deadline:
                    return False
                if not self._flush():
                    return done()
                if not self._pacer.throttling.muted_for_s:  # a quota is no sign of a new leader
                    self._search.waited(self._topic, now - started)
        finally:
            self._waiting.discard(caller)
            if now is not None:
                self._search.answered(time.monotonic() - started)
        return True

    def _flush(self) -> bool:
        """Flush, or wait for the thread that does; False if nothing is in flight any more.

        Of several threads in librdkafka's flush one takes the reports; the others time out.
        """
        other = self._flushing
        if other is not None and other.acquire(timeout=2 * _STEP_S):
            other.release()
            if self._flushing is not other:  # else a signal's exception has left it behind
                return True
        own = threading.Lock()
        with own:
            try:
                self._flushing = own
                return self._producer.flush(_STEP_S) > 0
            finally:
                self._flushing = None

    async def wait_async(self, pending: PendingRecord, timeout_s: float) -> None:
        """:meth:`wait` for a task, until the wait for a record is over."""
        wake = asyncio.Event()
        pending.notify = partial(waker().wake, wake)
        loop = asyncio.get_running_loop()
        # A cancelled timer keeps its context, and the caller's would have its session.
        timeout = loop.call_later(timeout_s, wake.set, context=contextvars.Context())
        # After the other tasks that are ready, whose records then share the request.
        hurry = loop.call_soon(self._hurry_for, pending)
        try:
            if not pending.wait_is_over():
                await wake.wait()
        finally:
            timeout.cancel()
            hurry.cancel()
            if len(self.hurried) > 2 * _CROWD:  # they resume together, and soon wait again
                self._crowded_until_s = time.monotonic() + _CROWD_S
            self.hurried.discard(pending)

    def _hurry_for(self, pending: PendingRecord) -> None:
        self.hurried.add(pending)
        if not self._hurry.is_set():
            self._hurry.set()

    def close(self, timeout_s: float) -> int:
        """Wait for what is in flight; returns how many records are still undelivered."""
        deadline = time.monotonic() + timeout_s
        try:
            while left := self._producer.flush(_STEP_S):
                if time.monotonic() > deadline or is_cancelled():
                    break
        finally:
            self._stop.set()
            self._busy.set()
            self._thread.join()
        return left

    def disconnect(self) -> None:
        """After :meth:`close`: give up what is undelivered, and the connections."""
        self._producer.close()

    def _run(self) -> None:
        # A thread that waits in flush() sleeps on where this one takes its delivery report. So this
        # one serves only records without a waiting thread, and `hurried` tasks.
        while not self._stop.is_set():
            self._busy.wait()
            try:
                self._serve()
            except Exception:  # a report's callback; the others need this thread
                log.exception("a delivery report was not handled")

    def _serve(self) -> None:
        if self.hurried and self.is_crowded:
            # Brokers take a request of many records about as fast as one of a single record.
            self._producer.poll(_STEP_S / 2)
        elif self.hurried:
            self._producer.flush(_STEP_S)
        else:
            self._hurry.wait(_STEP_S)
            self._hurry.clear()
            if not self._waiting:
                self._producer.poll(0)
        if not len(self._producer):
            self._busy.clear()
            if len(self._producer):  # sent since it was looked at
                self._busy.set()


def _logged(on_report: Callable[[], object], error: KafkaError | None, message: Message) -> None:
    on_report()
    if error is not None:
        about = (message.key() or b"").decode(errors="replace")
        log.warning("audit record about %s not written: %s", about, error.str())
