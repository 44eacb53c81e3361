"""A producer whose delivery reports without an error prove that the records are stored.

A broker accepts any first sequence number from a producer that it does not know. If it refuses one
batch and accepts the next, librdkafka reports both as delivered: the first without an offset, and
not in the log. See docs/decisions/kafka.md.
"""

from __future__ import annotations

import math
import time
import weakref
from collections import deque
from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any, NamedTuple, cast

from confluent_kafka import KafkaError, KafkaException, Message
from confluent_kafka.cimpl import Producer

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.locks import SafeLock
from headwater.errors import HeadwaterError
from headwater.kafka.errors import CLOSED, NO_OFFSET, ResentEnd
from headwater.kafka.headers import with_headers
from headwater.kafka.health.resent_commits import EndTxnLog

_IDLE_S = 60.0
"""Brokers forget an idle producer after `producer.id.expiration.ms`, by default a day."""
_FLUSH_S = 0.19
"""A longer flush continues after a fatal error, and runs callbacks with that exception set. Their
reports are then lost, and so may be the exception."""
_OF_ONE_RECORD = (KafkaError.MSG_SIZE_TOO_LARGE, KafkaError._RETRY)

OnDelivery = Callable[[KafkaError | None, Message], object]


class _ReportCheck:
    """Checks the reports of one partition's records, until one of them has no offset."""

    __slots__ = ("invented", "known_until_s")

    def __init__(self) -> None:
        self.known_until_s = -math.inf
        """Until then the partition's brokers know the producer, and refuse a gap."""
        self.invented = -1
        """The offset that librdkafka may invent next: it numbers a batch upwards from -1."""

    def report(self, to: OnDelivery | None, error: KafkaError | None, message: Message) -> None:
        error = self.error_of(error, message)
        if to is not None:
            to(error, message)

    def error_of(self, error: KafkaError | None, message: Message) -> KafkaError | None:
        if error is not None:
            return error
        offset = message.offset()
        if offset is None or offset <= self.invented:
            self.invented = max(self.invented, 0 if offset is None else offset + 1)
            self.known_until_s = -math.inf
            return NO_OFFSET
        if self.invented < 0:
            self.known_until_s = suspended_clock() + _IDLE_S
        return None


class _HeldRecord(NamedTuple):
    topic: str
    value: Any
    key: Any
    partition: int
    to: OnDelivery | None
    timestamp: int
    headers: Any
    size_bytes: int
    held_s: float


class _Lane:
    """The records of one partition that wait for the report of a first one, the probe."""

    __slots__ = ("check", "held", "probe")

    def __init__(self) -> None:
        self.check = _ReportCheck()
        self.held: deque[_HeldRecord] = deque()
        self.probe: weakref.ref[Any] | None = None
        """The probe's callback. Weak, because a signal's exception can take the report's place."""

    @property
    def is_probing(self) -> bool:
        return self.probe is not None and self.probe() is not None

    def current_check(self) -> _ReportCheck:
        """Records that are sent after a report without an offset are in other batches."""
        if self.check.invented >= 0:
            self.check = _ReportCheck()
        return self.check


class ClosedProducer:
    """In place of a producer that was closed, for threads that still call it."""

    def produce(self, *_: object, **__: object) -> None:
        """Refuse the call."""
        raise KafkaException(CLOSED)

    def poll(self, *_: object) -> int:
        """Do nothing."""
        return 0

    begin_transaction = list_topics = produce
    close = flush = purge = __len__ = poll


class CheckedProducer:
    """librdkafka's producer, with two differences. Safe for use by several threads.

    A report without a true offset is a retryable error: as after a timeout, the record may be
    stored or not. Outside of transactions, a partition's records are held until a first one has an
    offset, and ``poll`` or ``flush`` sends them; a transaction is aborted after an error instead.
    """

    def __init__(
        self, client: Producer, properties: dict[str, Any], ends: EndTxnLog | None = None
    ) -> None:
        self.client = client
        self._ends = ends
        self._holds = "transactional.id" not in properties
        self._timeout_s = float(properties["message.timeout.ms"]) / 1000 or math.inf
        self._max_bytes = int(properties["queue.buffering.max.kbytes"]) * 1024
        self._lock = SafeLock()
        self._lanes: dict[tuple[str, int], _Lane] = {}
        self._holding: dict[_Lane, int] = {}
        """The lanes that hold records, and the bytes that each has taken since it was empty."""
        self._failed: deque[tuple[_HeldRecord, KafkaError]] = deque()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.client, name)

    def __len__(self) -> int:
        if not (self._holding or self._failed):
            return len(self.client)
        with self._lock:
            held = sum(len(lane.held) for lane in self._holding)
            return held + len(self._failed) + len(self.client)

    def __bool__(self) -> bool:
        return True

    def produce(
        self,
        topic: str,
        value: Any = None,
        key: Any = None,
        partition: int = -1,
        callback: OnDelivery | None = None,
        on_delivery: OnDelivery | None = None,
        timestamp: int = 0,
        headers: Any = None,
    ) -> None:
        """As that of librdkafka's producer."""
        to = on_delivery if callback is None else callback
        lane = self._lanes.get((topic, partition))
        if lane is None:
            lane = self._lanes.setdefault((topic, partition), _Lane())
        if not self._holds or (not lane.held and suspended_clock() < lane.check.known_until_s):
            report = partial(lane.current_check().report, to)
            self.client.produce(topic, value, key, partition, report, None, timestamp, headers)
            return
        size, copied = len(value or b"") + len(key or b""), copy(headers)
        record = _HeldRecord(
            topic, value, key, partition, to, timestamp, copied, size, time.monotonic()
        )
        with self._lock:
            if not (lane.held or lane.is_probing):
                self._send(lane, record)
            elif sum(self._holding.values()) + size > self._max_bytes:
                raise BufferError("Local: Queue full")
            else:
                self._holding[lane] = self._holding.get(lane, 0) + size
                lane.held.append(record)

    def _send(self, lane: _Lane, record: _HeldRecord) -> None:
        check = lane.current_check()
        is_known = suspended_clock() < check.known_until_s
        report: OnDelivery = partial(check.report, record.to)
        if not is_known:
            report = partial(self._probed, lane, check, record.to)
        arguments: tuple[Any, ...] = (*record[:4], report, None, record.timestamp, record.headers)
        if record.headers:
            with_headers(self.client.produce, *arguments)
        else:
            self.client.produce(*arguments)
        if not is_known:
            lane.probe = weakref.ref(report)

    def _probed(
        self,
        lane: _Lane,
        check: _ReportCheck,
        to: OnDelivery | None,
        error: KafkaError | None,
        message: Message,
    ) -> None:
        with self._lock:
            error, lane.probe = check.error_of(error, message), None
            if error is not None and error.code() not in _OF_ONE_RECORD:
                has_timed_out = error.code() == KafkaError._MSG_TIMED_OUT
                before_s = time.monotonic() - self._timeout_s if has_timed_out else math.inf
                self._fail(lane, error, before_s)
        if to is not None:
            to(error, message)
        self._tend()

    def _fail(self, lane: _Lane, error: KafkaError, before_s: float = math.inf) -> None:
        while lane.held and lane.held[0].held_s <= before_s:
            self._failed.append((lane.held[0], error))
            lane.held.popleft()

    def _release(self, lane: _Lane) -> None:
        """Send held records, as far as the lane and the client's buffer allow."""
        while lane.held and not lane.is_probing:
            record = lane.held[0]  # it stays until it is sent, so that none overtakes it
            try:
                self._send(lane, record)
            except BufferError:
                return
            except KafkaException as refusal:
                error = refusal.args[0]
                is_fatal = error.code() == KafkaError._FATAL  # as librdkafka reports its own queue
                self._failed.append((record, _purged() if is_fatal else error))
            except HeadwaterError as refusal:  # from encryption
                self._failed.append((record, KafkaError(KafkaError._FAIL, str(refusal))))
            lane.held.popleft()
        if not lane.held:
            self._holding.pop(lane, None)

    def _tend(self) -> int:
        """Send what may be sent, and report the held records that failed; how many those were."""
        if self._holding:
            with self._lock:
                for lane in list(self._holding):
                    self._release(lane)
        count = 0
        while self._failed:
            try:
                record, error = self._failed.popleft()
            except IndexError:  # another thread has taken it
                break
            count += 1
            if record.to is not None:
                place = {"topic": record.topic, "partition": record.partition, "key": record.key}
                record.to(error, Message(**place, value=record.value, error=error))
        return count

    def abort_transaction(self, timeout: float = -1) -> None:
        """As that of librdkafka's producer. After a timeout it disconnects, because the client's
        ``close`` would wait for the same abort, without a time limit.
        """
        try:
            self.client.abort_transaction(timeout)
        except KafkaException as error:
            if error.args[0].code() == KafkaError._TIMED_OUT:
                self.client = cast("Producer", ClosedProducer())
            raise

    def begin_transaction(self) -> None:
        """As that of librdkafka's producer, unless the end of an earlier one may still arrive."""
        self.client.begin_transaction()
        self.client.poll(0)  # takes the log lines
        if self._ends is not None and self._ends.was_unanswered:
            raise ResentEnd(
                "the end of the last transaction was sent twice, so its producer begins no "
                "other; the call can be made again"
            )

    def poll(self, timeout: float = -1) -> int:
        """As that of librdkafka's producer."""
        reported = self._tend()
        return reported + self.client.poll(0 if reported else timeout)

    def flush(self, timeout: float = -1) -> int:
        """As that of librdkafka's producer."""
        left_s = timeout if timeout >= 0 else math.inf
        deadline_s = time.monotonic() + left_s
        while True:
            self._tend()
            left = self.client.flush(min(left_s, _FLUSH_S))
            if not (self._holding or self._failed or (left and left_s > _FLUSH_S)):
                return left
            if (left_s := deadline_s - time.monotonic()) <= 0:
                return len(self)

    def purge(self, in_queue: bool = True, in_flight: bool = True, blocking: bool = True) -> None:
        """As that of librdkafka's producer."""
        if in_queue:
            with self._lock:
                for lane in self._holding:
                    self._fail(lane, _purged())
                self._holding.clear()
        self.client.purge(in_queue, in_flight, blocking)


def _purged() -> KafkaError:
    return KafkaError(KafkaError._PURGE_QUEUE)
