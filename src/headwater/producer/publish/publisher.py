"""The process's producer of events: bounded memory, back-pressure, prompt acknowledgements."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from confluent_kafka import KafkaError, KafkaException, Message

from headwater.concurrency.locks import SafeEvent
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
"""The errors of :meth:`Publisher.send` after which the record was certainly not sent."""

_BARRIER_KEY = READERS.encode()
_STEP_S = 0.01
_PACING_PAUSE_S, _OVER_QUOTA_PAUSE_S = 0.001, 0.02
_CROWD = 4
"""If more tasks than this wait for acknowledgements, one larger request serves them better."""
_CROWD_S = 0.04
"""How long the publisher stays crowded after many tasks have resumed."""
_LINGER_MS = 20
"""Records linger only while no caller waits for them, or while the publisher is crowded."""


class Publisher:
    """Sends records to the events topic. Thread-safe.

    A thread that waits for an acknowledgement flushes the producer itself, in :meth:`wait`. The
    publisher's own thread takes the other delivery reports: for tasks, and for records that no
    caller waits for. Large records are held back while a quota slows the ``heartbeats``.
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
        self._busy = SafeEvent()
        """Set while records may be in flight. The publisher's thread sleeps while it is clear."""
        self._hurry = SafeEvent()
        """Wakes the publisher's thread when a task begins to wait."""
        self._stop = SafeEvent()
        # These two are sets, because adding and removing is atomic. A count that an exception left
        # one too high would keep this publisher from reporting deliveries.
        self._waiting: set[object] = set()
        """One entry for each thread in :meth:`wait`."""
        self.hurried: set[object] = set()
        """One entry for each waiting task, which cannot call :meth:`wait`. While there is any, the
        publisher's thread takes the delivery reports, and flushes unless it is crowded.
        """
        self._flushing: threading.Lock | None = None
        """Locked until the flush in progress has ended."""
        self._sleeping: set[threading.Lock] = set()
        """For each thread that sleeps while another one flushes, the lock that wakes it."""
        self._sent_count = 0
        self._crowded_until_s = 0.0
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
        """Queue a record. ``delivered`` gets its delivery report.

        While the send buffer is full, this blocks, and raises :class:`Unavailable` after
        ``Config.send_timeout``. It also blocks, without a time limit, while the pacer holds a large
        record back. Without ``block``, it raises BufferError in both cases.

        After one of the errors in :data:`NOT_SENT`, the record was not sent. After any other
        exception, as from a signal, it may have been.
        """
        if key != _BARRIER_KEY:  # a barrier belongs to a read, and changes no agent
            self._clock.check(block)
        if len(value) >= PACED_BYTES:
            delivered = self._wait_for_pacer(len(value), delivered, block=block)
        if self._guard.failure is not None:  # inlined for speed
            self._guard.check()
        client = self._producer.client
        try:  # positional arguments, since this is the path of every change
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
            self.send(partition, key, value, delivered, block, headers)  # with the new client
            return
        self._sent_count += 1
        if self._sent_count % 64 == 0:  # a caller that never waits takes delivery reports, too
            self._producer.poll(0)
        if not self._busy.is_set():
            self._busy.set()

    def audit(self, record: AuditRecord, on_report: Callable[[], object] = lambda: None) -> None:
        """Send an audit record without waiting; if it is lost, that is only logged.

        ``on_report`` is called at the delivery report, and never if the producer refuses it.
        """
        report = partial(_log_audit_report, on_report)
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

    def _wait_for_pacer(self, size: int, delivered: Delivered, *, block: bool) -> Delivered:
        """Wait until the pacer admits a large record, and return the callback to send it with."""
        while (report := self._pacer.admit(size, delivered)) is None:
            if not block:
                raise BufferError
            check_cancelled()
            is_over_quota = self._pacer.throttling.is_recent
            self._flush()
            self._hand_over()
            if self._stop.wait(_OVER_QUOTA_PAUSE_S if is_over_quota else _PACING_PAUSE_S):
                raise Unavailable(f"the connection was closed{quota_clause()}; nothing was sent")
        return report

    def check_rights(self) -> None:
        """After a record has failed: raise if the reason is that the login may not write."""
        self._producer.check_rights()

    def _send_when_possible(
        self,
        partition: int,
        key: bytes,
        value: bytes,
        delivered: Delivered,
        headers: Headers | None,
    ) -> None:
        """Retry a record for which the send buffer had no room, up to the timeout."""
        deadline_s = time.monotonic() + self._timeout_s
        while time.monotonic() < deadline_s:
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

    def wait(
        self, done: Callable[[], bool], timeout_s: float, record: PendingRecord | None = None
    ) -> bool:
        """Flush the producer until ``done()``, which is called again after each flush.

        A caller that waits for one ``record`` names it, and is woken by that record's report.
        Returns False after the timeout. It returns False sooner if nothing is in flight any more:
        a signal's exception can destroy a delivery report, which then never comes.
        """
        started_s = time.monotonic()
        deadline_s = started_s + timeout_s
        waiter = object()
        has_waited = False
        wake = None if record is None else _wake_at_report(record)
        try:
            self._waiting.add(waiter)
            while not done():
                check_cancelled()
                now_s = time.monotonic()
                has_waited = True
                if now_s >= deadline_s:
                    return False
                has_slept = record and wake and self._sleep_during_flushes(record, wake)
                if not has_slept and not self._flush():
                    return done()
                # A long wait suggests a new leader, unless a quota explains it.
                if not self._pacer.throttling.muted_for_s:
                    self._search.waited(self._topic, now_s - started_s)
        finally:
            self._waiting.discard(waiter)
            self._hand_over()
            if has_waited:
                self._search.answered(time.monotonic() - started_s)
        return True

    def _sleep_during_flushes(self, record: PendingRecord, wake: threading.Lock) -> bool:
        """While another thread flushes, sleep until the record's report or this thread's turn.

        A flush ends only when all records have their reports, or after its timeout. Waiting for
        that would delay this thread for the records of others, and wake all threads each time.
        False if no thread flushes, or if one flush has outlasted the sleep and may have hung.
        """
        flush = self._flushing
        if flush is None:
            return False
        try:
            self._sleeping.add(wake)
            if self._flushing is not None and not record.wait_is_over():
                wake.acquire(timeout=2 * _STEP_S)
        finally:
            self._sleeping.discard(wake)
        return record.wait_is_over() or self._flushing is not flush

    def _hand_over(self) -> None:
        """This thread has stopped flushing. Unless another one has begun, wake one for that."""
        if self._sleeping and self._flushing is None:
            for wake in tuple(self._sleeping)[:1]:
                _release(wake)

    def _flush(self) -> bool:
        """Flush, or wait for the thread that is flushing. False if nothing is in flight any more.

        Only one thread flushes at a time. If several were in librdkafka's flush, one would take the
        delivery reports, and the others would sleep until their timeout.
        """
        other = self._flushing
        if other is not None and other.acquire(timeout=2 * _STEP_S):
            other.release()
            if self._flushing is not other:  # else a signal's exception has left that lock behind
                return True
        own = threading.Lock()  # serves as an event: releasing it wakes the waiting threads
        own.acquire()
        try:
            self._flushing = own
            return self._producer.flush(_STEP_S) > 0
        finally:
            self._flushing = None
            own.release()

    async def wait_async(self, pending: PendingRecord, timeout_s: float) -> None:
        """:meth:`wait` for a task: return once ``pending.wait_is_over()``, or after the timeout."""
        wake = asyncio.Event()
        pending.notify = partial(waker().wake, wake)
        loop = asyncio.get_running_loop()
        # An empty context: a cancelled timer keeps its context, and the caller's holds the session.
        timeout = loop.call_later(timeout_s, wake.set, context=contextvars.Context())
        # The flush comes after the other ready tasks have run, so their records share the request.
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
        """Have the publisher's thread send the record at once, and take its delivery report."""
        self.hurried.add(pending)
        if not self._hurry.is_set():
            self._hurry.set()

    def close(self, timeout_s: float) -> int:
        """Wait for what is in flight; returns how many records are still undelivered."""
        deadline_s = time.monotonic() + timeout_s
        try:
            while undelivered := self._producer.flush(_STEP_S):
                if time.monotonic() > deadline_s or is_cancelled():
                    break
        finally:
            self._stop.set()
            self._busy.set()
            self._thread.join()
        return undelivered

    def disconnect(self) -> None:
        """After :meth:`close`: give up what is undelivered, and the connections."""
        self._producer.close()

    def _run(self) -> None:
        while not self._stop.is_set():
            self._busy.wait()
            try:
                self._serve()
            except Exception:  # from a report's callback; other records need this thread
                log.exception("a delivery report was not handled")

    def _serve(self) -> None:
        """One round of the publisher's thread."""
        if self.hurried and self.is_crowded:
            # Brokers take a request of many records about as fast as one of a single record.
            self._producer.poll(_STEP_S / 2)
        elif self.hurried:
            self._producer.flush(_STEP_S)
        else:
            self._hurry.wait(_STEP_S)
            self._hurry.clear()
            # A thread in flush() would sleep until its timeout if this one took its report.
            if not self._waiting:
                self._producer.poll(0)
        if not len(self._producer):
            self._busy.clear()
            if len(self._producer):  # a record was sent just before the clear()
                self._busy.set()


def _wake_at_report(record: PendingRecord) -> threading.Lock | None:
    """A lock that the record's report releases. None if the record already notifies another."""
    if record.notify is not None:
        return None
    wake = threading.Lock()
    wake.acquire()
    record.notify = partial(_release, wake)
    return wake


def _release(lock: threading.Lock) -> None:
    with suppress(RuntimeError):  # it was released already
        lock.release()


def _log_audit_report(
    on_report: Callable[[], object], error: KafkaError | None, message: Message
) -> None:
    on_report()
    if error is not None:
        about = (message.key() or b"").decode(errors="replace")
        log.warning("audit record about %s not written: %s", about, error.str())
