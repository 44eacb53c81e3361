"""Readers that notice replaced topics, and pools that share them between threads."""

from __future__ import annotations

import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, TypeVar
from weakref import WeakSet

from confluent_kafka import Message

from headwater.concurrency.locks import SafeLock
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.concurrency.threads import check_cancelled, together
from headwater.config import Config
from headwater.errors import HeadwaterError, Unavailable
from headwater.kafka.clients import consumer, flush_log, stranded_check
from headwater.kafka.consume.overlap import STRAGGLING_S, current_lockstep
from headwater.kafka.consume.queued_reads import QueuedReads
from headwater.kafka.consume.scanner import (
    BATCH,
    MISSING,
    NEAR,
    OUT_OF_RANGE,
    LogEndsEarlier,
    Scanner,
    SpanStart,
    read_batch,
    runs,
)
from headwater.kafka.health.round_trips import round_trips_of
from headwater.kafka.offsets import offset_of
from headwater.kafka.topics.guard import SeenEnds, TopicGuard, guard_of

__all__ = [
    "BATCH",
    "MISSING",
    "NEAR",
    "OUT_OF_RANGE",
    "LogEndsEarlier",
    "Reader",
    "ReaderPool",
    "TopicReader",
    "read_batch",
    "runs",
]

T = TypeVar("T")
_Spans = Mapping[int, tuple[int, int]]
_Read = Callable[["TopicReader", "Reader", Any], dict[int, T]]

_USUAL_READERS, _MOST_READERS = 3, 16
_STALLED_S, _CLOSED_S = 0.2, 3.0
_READ_TRIPS = 8
"""The requests of a short read by a new reader, connecting included."""
# A new reader costs several connections, so the usual ones outlast the pauses of steady work.
_SPARE_IDLE_S, _USUAL_IDLE_S = 2.0, 60.0
_SHARED_OFFSETS, _SHARED_BYTES = 4096, 32 << 20
"""The longest span in a shared fetch, and the memory for all of them."""
_SHARED_GAP = 64
_QUEUED_RECORDS, _QUEUED_BYTES = 64, 1 << 20
"""A queued read that picks more records, or scans more bytes, is made alone."""


class Reader(Scanner):
    """A scanner with a consumer for ``config``. It raises once ``guard`` finds a topic replaced."""

    def __init__(
        self, config: Config, tuning: dict[str, Any], guard: TopicGuard | None = None
    ) -> None:
        self._guard = guard or TopicGuard(config, {})
        self._ends: SeenEnds = {}
        super().__init__(config, partial(consumer, config, tuning), stranded_check(config))

    def _on_read(self, topic: str) -> None:
        if topic in self._guard.ids:
            self._guard.check()

    def _on_ends(self, topic: str, ends: Mapping[int, int]) -> None:
        self._guard.saw_ends(self._ends, topic, ends)

    def _on_short_log(self, topic: str) -> None:
        if topic in self._guard.ids:
            self._guard.doubt()


class _PoolSlot:
    """A place in a pool. The pool holds it weakly, so an exception cannot leak it."""

    reader: Reader | None = None
    borrower: int | None = None
    doubts = 0
    returned_s = 0.0

    def close(self) -> None:
        if self.reader is not None:
            self.reader.close()


class ReaderPool:
    """Readers that are lent out, so that threads share connections without sharing a consumer.

    Callers queue for three readers. While none comes back, as when their partitions have no leader,
    more are made, up to 16. A thread that has one never queues for another. Idle readers are
    closed, all but ``kept``.
    """

    def __init__(
        self, config: Config, tuning: dict[str, Any], guard: TopicGuard | None = None
    ) -> None:
        self.guard = guard or guard_of(config)
        self.guard.attach(self)
        self.kept = 0
        self.queued = QueuedReads(config.read_timeout.total_seconds())
        self._config = config
        self._tuning = tuning
        self._trips = round_trips_of(config)
        self._lock = SafeLock()  # a generator's destructor may return a reader
        self._slots: WeakSet[_PoolSlot] = WeakSet()
        self._idle: deque[_PoolSlot] = deque()
        self._waiting: deque[queue.SimpleQueue[_PoolSlot]] = deque()
        self._moved_s = 0.0
        self._doubts = 0
        self._refuses_reads = False
        self._loops = LoopThreads()

    @property
    def config(self) -> Config:
        """The settings of its readers."""
        return self._config

    @property
    def is_distant(self) -> bool:
        """Whether reads should overlap; see :mod:`headwater.kafka.consume.overlap`."""
        return self._trips.is_distant

    def shares(self) -> bool:
        """Whether this thread would have to queue for a distant Kafka."""
        if not self.is_distant:
            return False
        with self._lock:
            return not (self._idle or self._may_add())

    def _may_add(self) -> bool:
        me = threading.get_ident()
        return len(self._slots) < _USUAL_READERS or any(s.borrower == me for s in self._slots)

    def connect(self, count: int, names: Sequence[str], partitions: int) -> None:
        """Open so many readers for these topics side by side, and keep them."""

        def connect() -> None:
            with self.lend() as reader:
                reader.connect(list(map(self._config.topic, names)), partitions)

        self.kept = count
        together(*[connect] * count)

    def tune(self, tuning: dict[str, Any]) -> None:
        """Override properties of the readers that it makes from now on."""
        self._tuning = {**self._tuning, **tuning}

    def topic(self, name: str) -> TopicReader:
        """The topic of this name, without the prefix, as these readers see it."""
        return TopicReader(self._config.topic(name), self)

    @contextmanager
    def lend(self) -> Iterator[Reader]:
        """A reader for the length of the block. Raises :class:`Unavailable` if none is free
        within ``Config.read_timeout``.
        """
        slot = self._take()
        try:
            if self._refuses_reads:
                raise Unavailable("this connection was closed, and the brokers did not answer")
            known, slot.doubts, slot.borrower = slot.doubts, self._doubts, threading.get_ident()
            if slot.reader is None:
                slot.reader = Reader(self._config, self._tuning, self.guard)
            elif known < slot.doubts:
                slot.reader.doubt_leaders()
            if self._loops.stopping.is_set():
                self._hurry(slot)
            yield slot.reader
        except Unavailable as error:
            # Otherwise the callers that are queued behind this one would each time out in turn.
            if self._loops.stopping.is_set() and not isinstance(error, LogEndsEarlier):
                self._refuses_reads = True
            raise
        finally:
            self._give_back(slot)

    def doubt_leaders(self) -> None:
        """Have each reader ask for leaders before it reads again: they may have moved."""
        self._doubts += 1

    def close(self) -> None:
        """Close the readers that are idle now, and the others as they come back."""
        with self._lock:
            self._loops.stopping.set()
            idle, self._idle = self._idle, deque()
            self._slots -= set(idle)
            for slot in list(self._slots):  # a borrower may discard its slot without the lock
                self._hurry(slot)
        for slot in idle:
            slot.close()
        self.guard.detach(self)
        self._loops.stop(None)

    def _hurry(self, slot: _PoolSlot) -> None:
        """A read that gets no answer must not keep its thread and client long after the close."""
        if slot.reader is not None:
            slot.reader.shorten_timeout(self._trips.patience_s(_CLOSED_S, _READ_TRIPS))

    def _take(self) -> _PoolSlot:
        with self._lock:
            if self._idle:
                return self._take_idle()
            if self._may_add():
                return self._add()
            handover: queue.SimpleQueue[_PoolSlot] = queue.SimpleQueue()
            self._waiting.append(handover)
        try:
            return self._await(handover)
        finally:
            with self._lock, suppress(ValueError):
                self._waiting.remove(handover)
            if not handover.empty():
                self._give_back(handover.get())

    def _take_idle(self) -> _PoolSlot:
        """The last one used, so that the others can be closed; if possible, without a fetch."""
        if len(self._idle) == 1 or not (self.is_distant and (trip := self._trips.slowest())):
            return self._idle.pop()
        free_s = time.monotonic() - trip.seconds
        slot = min(
            reversed(self._idle), key=lambda s: max(free_s, s.reader.fetched_s) if s.reader else inf
        )
        self._idle.remove(slot)
        return slot

    def _await(self, handover: queue.SimpleQueue[_PoolSlot]) -> _PoolSlot:
        began_s, timeout_s = time.monotonic(), self._config.read_timeout.total_seconds()
        while True:
            with suppress(queue.Empty):
                return handover.get(timeout=_STALLED_S)
            check_cancelled()
            patience_s = self._trips.patience_s(_STALLED_S, _READ_TRIPS)
            with self._lock:
                stalled_s = time.monotonic() - max(began_s, self._moved_s)
                if stalled_s >= patience_s and len(self._slots) < _MOST_READERS:
                    return self._add()
            if time.monotonic() - began_s > timeout_s:
                raise Unavailable(
                    f"all readers of this connection were busy for {timeout_s:g} s; try again"
                )

    def _add(self) -> _PoolSlot:
        self._slots.add(slot := _PoolSlot())
        self._moved_s = time.monotonic()
        return slot

    def _give_back(self, slot: _PoolSlot) -> None:
        with self._lock:
            slot.borrower = None
            slot.returned_s = self._moved_s = time.monotonic()
            if self._waiting:
                self._waiting.popleft().put(slot)
                return
            if not self._loops.stopping.is_set():
                self._idle.append(slot)
                if len(self._slots) > self.kept:
                    with suppress(RuntimeError):  # the program is ending, and starts no thread
                        self._loops.on_demand("pool", self._sweep, Restart(), self._lock)
                return
            self._slots.discard(slot)  # an error's traceback may keep it, and others would queue
        slot.close()
        flush_log()  # its last lines came after its owner's flush

    def _sweep(self, stop: threading.Event) -> None:
        while len(self._slots) > self.kept and not stop.wait(_SPARE_IDLE_S / 2):
            while (slot := self._expired()) is not None:
                slot.close()

    def _expired(self) -> _PoolSlot | None:
        with self._lock:
            if not self._idle or len(self._slots) <= self.kept:
                return None
            limit_s = _SPARE_IDLE_S if len(self._slots) > _USUAL_READERS else _USUAL_IDLE_S
            if time.monotonic() - self._idle[0].returned_s < limit_s:
                return None
            self._slots.discard(slot := self._idle.popleft())
            return slot


@dataclass(frozen=True, slots=True)
class TopicReader:
    """The reads of :class:`Reader` for one topic. Thread-safe: each call borrows a reader, and a
    scan keeps it until it ends or is closed. Within a
    :class:`~headwater.kafka.consume.overlap.Lockstep`, or while they queue for a distant Kafka,
    short reads share requests. One that gets no answer from them is made alone.
    """

    name: str
    _pool: ReaderPool

    def range(self, partition: int) -> tuple[int, int]:
        """See :meth:`Reader.range`."""
        if lockstep := current_lockstep():
            asks = TopicReader.told_firsts, TopicReader.reported_ends
            first, end = lockstep.run(
                [partial(lockstep.share, a, self, partition, 0) for a in asks]
            )
            if first is not None and end is not None:
                return min(first, end), end
        elif found := self._if_queued(TopicReader._read_ranges, partition):
            return found
        with self._pool.lend() as reader:
            return reader.range(self.name, partition)

    def end(self, partition: int) -> int:
        """See :meth:`Reader.end`."""
        if lockstep := current_lockstep():
            end = lockstep.share(TopicReader.reported_ends, self, partition, 0)
        else:
            end = self._if_queued(TopicReader._read_ends, partition)
        if end is not None:
            return end
        with self._pool.lend() as reader:
            return reader.end(self.name, partition)

    def spans(self, partitions: Collection[int], start: SpanStart) -> dict[int, tuple[int, int]]:
        """See :meth:`Reader.spans`."""
        with self._pool.lend() as reader:
            return reader.spans(self.name, partitions, start)

    def first_after(self, partition: int, time_ms: int) -> int | None:
        """See :meth:`Reader.first_after`."""
        with self._pool.lend() as reader:
            return reader.first_after(self.name, partition, time_ms)

    def first_kept_after(self, partition: int, time_ms: int) -> int | None:
        """See :meth:`Reader.first_kept_after`."""
        with self._pool.lend() as reader:
            return reader.first_kept_after(self.name, partition, time_ms)

    def get(self, partition: int, offset: int) -> Message | None:
        """See :meth:`Reader.get`."""
        with self._pool.lend() as reader:
            return reader.get(self.name, partition, offset)

    def get_many(
        self, partition: int, offsets: Collection[int], gap: int = NEAR, *, strict: bool = False
    ) -> dict[int, bytes]:
        """See :meth:`Reader.get_many`, and with ``strict`` :meth:`Reader.get_many_strict`."""
        with self._pool.lend() as reader:
            read = reader.get_many_strict if strict else reader.get_many
            return read(self.name, partition, offsets, gap)

    def pick(self, partition: int, offsets: Collection[int]) -> Iterator[list[Message]]:
        """See :meth:`Reader.pick`."""
        left = set(offsets)
        may_share = current_lockstep() or (len(left) <= _QUEUED_RECORDS and self._pool.shares())
        for run in runs(left, _SHARED_GAP) if may_share else ():
            if (batch := self._shared(partition, run[0], run[-1] + 1)) is None:
                break
            yield [each for each in batch if each.offset() in left]
            left.difference_update(run)
        if left:
            with self._pool.lend() as reader:
                yield from reader.pick(self.name, partition, left)

    def pick_values(self, partition: int, offsets: Collection[int]) -> dict[int, bytes]:
        """The values of :meth:`pick` by offset."""
        batches = self.pick(partition, offsets)
        return {offset_of(each): each.value() or b"" for batch in batches for each in batch}

    def batches(
        self, partition: int, start: int | None = None, until: int | None = None
    ) -> Generator[list[Message]]:
        """See :meth:`Reader.scan`."""
        stop = until
        if start is not None and until is None:
            end = self._if_queued(TopicReader._read_ends, partition)
            stop = end if end is not None and end >= start else None  # a scan reports a short log
        if start is not None and stop is not None:
            if start >= stop:
                return
            if (batch := self._shared(partition, start, stop)) is not None:
                yield batch
                return
        with self._pool.lend() as reader:
            yield from reader.scan(self.name, partition, start, until)

    def scan(
        self, partition: int, start: int | None = None, until: int | None = None
    ) -> Generator[Message]:
        """The records of :meth:`batches`, one by one."""
        for batch in self.batches(partition, start, until):
            yield from batch

    def scan_back(
        self, partition: int, first: int, end: int, size: int, growth: int
    ) -> Iterator[Iterator[Message]]:
        """Scans of the parts of a range, the newest part first. That has ``size`` offsets, and each
        further one ``growth`` times as many.
        """
        while end > first:
            start = max(first, end - size)
            yield self.scan(partition, start, end)
            end, size = start, size * growth

    def scan_many(
        self, spans: Mapping[int, tuple[int, int | None]]
    ) -> Iterator[tuple[int, list[Message], bool]]:
        """See :meth:`Reader.scan_many`."""
        with self._pool.lend() as reader:
            yield from reader.scan_many(self.name, spans)

    def _shared(self, partition: int, start: int, until: int) -> list[Message] | None:
        if until - start > _SHARED_OFFSETS:
            return None
        if lockstep := current_lockstep():
            batch = lockstep.share(TopicReader._whole_spans, self, partition, (start, until))
        else:
            batch = self._if_queued(TopicReader._read_short_spans, partition, (start, until))
        return batch and batch.copy()

    def told_firsts(self, partitions: Collection[int]) -> dict[int, int]:
        """See :meth:`Scanner.told_firsts`."""
        return self._ask(TopicReader._read_firsts, dict.fromkeys(partitions))

    def reported_ends(self, partitions: Collection[int]) -> dict[int, int]:
        """See :meth:`Scanner.reported_ends`."""
        return self._ask(TopicReader._read_ends, dict.fromkeys(partitions))

    def _whole_spans(self, spans: _Spans) -> dict[int, list[Message]]:
        return self._ask(TopicReader._read_spans, spans)

    def _if_queued(self, read: _Read[T], partition: int, asked: object = None) -> T | None:
        """None if the caller has to read alone."""
        return self._ask(read, {partition: asked}).get(partition) if self._pool.shares() else None

    def _ask(self, read: _Read[T], asked: Mapping[int, Any]) -> dict[int, T]:
        if (pool := self._pool).shares():
            kind = read, pool._doubts
            return pool.queued.share(pool.lend, partial(read, self), kind, self.name, asked)
        with pool.lend() as reader:
            return read(self, reader, asked)

    def _read_firsts(self, reader: Reader, partitions: Collection[int]) -> dict[int, int]:
        return reader.told_firsts(self.name, partitions)

    def _read_ends(self, reader: Reader, partitions: Collection[int]) -> dict[int, int]:
        return reader.reported_ends(self.name, partitions)

    def _read_ranges(self, reader: Reader, asked: Collection[int]) -> dict[int, tuple[int, int]]:
        if len(asked) == 1:  # in one round trip
            return {p: reader.range(self.name, p) for p in asked}
        firsts = reader.told_firsts(self.name, asked)
        ends = firsts and reader.reported_ends(self.name, firsts)
        return {p: (min(firsts[p], end), end) for p, end in ends.items()}

    def _read_short_spans(self, reader: Reader, spans: _Spans) -> dict[int, list[Message]]:
        """Gives up early, since the caller of a scan may need only its first records."""
        return self._read_spans(reader, spans, min(len(spans) * _QUEUED_BYTES, _SHARED_BYTES))

    def _read_spans(
        self, reader: Reader, spans: _Spans, most_bytes: int = _SHARED_BYTES
    ) -> dict[int, list[Message]]:
        """A partition that is silent or has an error is left to its own read, so that it holds up
        no other. If all are silent, each gets that error.
        """
        read: dict[int, list[Message]] = {partition: [] for partition in spans}
        whole, size_bytes = dict[int, list[Message]](), 0
        patience_s = self._pool._trips.patience_s(STRAGGLING_S, trips=2)
        try:
            with closing(reader.scan_many(self.name, spans, patience_s)) as parts:
                for partition, batch, is_whole in parts:
                    read[partition] += batch
                    if is_whole:
                        whole[partition] = read[partition]
                    if (size_bytes := size_bytes + sum(map(len, batch))) > most_bytes:
                        break
        except HeadwaterError as error:
            if type(error) is Unavailable and not whole:
                raise
        return whole
