"""One consumer for a connection: it follows the partitions of events that have subscriptions.

It only sorts records by key into a bounded buffer, and waits for no subscriber. A subscription is a
position in that buffer; what the buffer lacks, its subscriber reads from the brokers itself.
"""

from __future__ import annotations

import itertools
import logging
import threading
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from math import inf
from typing import Any
from weakref import ref

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.locks import SafeEvent, SafeLock
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.config import Config
from headwater.errors import HeadwaterError, RetryableError, SessionClosed, UndecodableRecord
from headwater.kafka import clients
from headwater.kafka.consume.reader import BATCH, OUT_OF_RANGE, read_batch
from headwater.kafka.consume.transaction_outcomes import HEADER as TRANSACTION_HEADER
from headwater.kafka.consume.transaction_outcomes import headers_of
from headwater.kafka.errors import is_retryable, mapped, to_headwater
from headwater.kafka.health.leaders import LeaderSearch
from headwater.kafka.health.round_trips import round_trips_of
from headwater.kafka.offsets import offset_of, watermarks
from headwater.kafka.topics.guard import guard_of
from headwater.log.causal_past import PAST_HEADER, CausalPast, decode_past
from headwater.log.lifecycle.entry import START_HEADER
from headwater.log.records import StateChange, parse

log = logging.getLogger("headwater.follower")

Notify = Callable[[], object]

_QUIET = clients.FOLLOWING_UNDECIDED | {
    # A leader that was replaced, and does not know, answers each fetch: with nothing.
    "topic.metadata.refresh.interval.ms": 10_000,
}
_PROMPT = _QUIET | {
    # A partition that is added waits for the fetch before it.
    "fetch.wait.max.ms": 100,
    # The client fetches no more while so many records are not taken; see `_pause`.
    "queued.min.messages": 8,
    "fetch.queue.backoff.ms": 4,
}
_RELAXED = _QUIET | {"fetch.min.bytes": 1 << 20, "fetch.wait.max.ms": 1000}
_QUIET_S = 10.0
"""After so long without a record or a new partition, brokers hold each fetch for longer."""
_CROWD, _CROWDED_S, _PAUSE_S = 4, 0.2, 0.025
"""After a batch with `_CROWD` keys, fetches are `_PAUSE_S` apart for `_CROWDED_S`."""

_BUFFER_BYTES = 16 << 20
_RECENT_BYTES, _RECENT_S = 4 << 20, 60.0
_BEHIND_BYTES = 512 << 10
_PARSED_BYTES = 4096
_OVERHEAD_BYTES = 400
_POLL_S = 0.05
_ASK_S = 0.25
_AGAIN_S = 1.0
_LATE_S = 0.1
# The offset of a transaction's marker shows only when a fetch comes back empty, which takes long.
_LATE_AFTER_TRANSACTION_S, _TRANSACTION_S = 0.002, 2.0
# How long a partition is followed without being used: a quiet one costs next to nothing.
_LINGER_S, _BUSY_LINGER_S = 30.0, 5.0
_DOING = "following events"


@dataclass(slots=True, eq=False)
class _KeyBuffer:
    """All records of one key from offset ``since`` to the position of their partition."""

    since: int
    records: deque[Message] = field(default_factory=deque)
    subscriptions: dict[int, ref[Subscription]] = field(default_factory=dict)
    parsed: tuple[bytes | None, StateChange] | None = None

    def subscribers(self) -> list[Subscription]:
        return [each for weak in self.subscriptions.values() if (each := weak()) is not None]

    def move(self, empty_until: int, since: int) -> None:
        """Begin at ``since``. Subscribers may skip to ``empty_until``: the key has none before."""
        for each in self.subscribers():
            if max(each.next_offset, each.empty_until) >= self.since:
                each.empty_until = empty_until
        self.since = since


@dataclass(slots=True, eq=False)
class _FollowedPartition:
    """``position`` is after all that was read; ``past`` is what those records depend on."""

    number: int
    position: int
    used_s: float
    buffers: dict[bytes, _KeyBuffer] = field(default_factory=dict)
    past: CausalPast = field(default_factory=CausalPast)
    tracks_past: bool = False
    recent: list[Message] = field(default_factory=list)
    """The last records of all keys, from ``recent_since`` on: a subscription begins where a
    recovery has ended, a moment ago.
    """
    recent_by_key: dict[bytes | None, list[Message]] = field(default_factory=dict)
    recent_since: int = 0
    aged: int = 0
    """How many of the oldest recent records the next :meth:`forget_aged` drops."""
    is_assigned: bool = False
    is_prompt: bool = False
    """Whether waiting for the consumer is likely to be faster than a read of one's own."""
    markers_until_s: float = -inf
    breaks: int = 0
    waiting: list[tuple[int, threading.Lock]] = field(default_factory=list)

    def forget_aged(self) -> None:
        if self.aged:
            self.recent_since = offset_of(self.recent[self.aged - 1]) + 1
            del self.recent[: self.aged]
            kept = ((key, self.recent_of(key, self.recent_since)) for key in self.recent_by_key)
            self.recent_by_key = {key: records for key, records in kept if records}
        self.aged = len(self.recent)

    def recent_of(self, key: bytes | None, start: int) -> list[Message]:
        records = self.recent_by_key.get(key, [])
        return records[bisect_left(records, start, key=offset_of) :]

    def wake(self) -> None:
        waiting, self.waiting = self.waiting, []
        for until, waiter in waiting:
            if until <= self.position or not self.is_prompt:
                waiter.release()
            else:
                self.waiting.append((until, waiter))


class Subscription:
    """A position in the records of one key, for one thread at a time. The subscriber moves
    ``next_offset``. It ends when it is closed or dropped.
    """

    def __init__(
        self,
        follower: EventFollower,
        partition: _FollowedPartition,
        key: bytes,
        start: int,
        notify: Notify | None,
    ) -> None:
        self._follower, self._partition = follower, partition
        self._buffer = partition.buffers[key]
        self._breaks = partition.breaks
        self.next_offset = self.empty_until = start
        self.notify = notify
        # Ending takes no lock, because destructors do it.
        ended, number = follower.ended, next(follower.numbers)
        self._end: Callable[[object], None] = lambda _: ended.append((partition, key, number))
        self._buffer.subscriptions[number] = ref(self, self._end)

    @property
    def position(self) -> int:
        """The offset up to which the follower has read the partition."""
        return self._partition.position

    @property
    def buffered_since(self) -> int:
        """The offset below which the subscriber has to read records itself."""
        return self._buffer.since

    @property
    def is_broken(self) -> bool:
        """Whether the follower has failed, or the log has not continued where it was read."""
        return self._breaks != self._partition.breaks or self._follower.failure is not None

    @property
    def past(self) -> CausalPast:
        """What the partition's records up to :attr:`position` depend on, after :meth:`add_past`."""
        return self._partition.past

    def add_past(self, past: CausalPast) -> None:
        """Add to :attr:`past` what headers do not say. They are decoded only from then on."""
        partition = self._partition
        with self._follower.lock:
            if not partition.tracks_past:
                partition.past = CausalPast({}, suspended_clock(), frozenset({partition.number}))
            partition.past, partition.tracks_past = partition.past.merged(past), True

    def peek(self) -> Message | None:
        """The next record, if it is buffered. Moves past offsets that have no record of the key."""
        with self._follower.lock:
            start = self.next_offset = max(self.next_offset, self.empty_until)
            buffer = self._buffer
            records = buffer.records
            if start < buffer.since:
                return None
            if not records or offset_of(records[-1]) < start:
                self.next_offset = max(start, self._partition.position)
                return None
            found = records[bisect_left(records, start, key=offset_of)]
            self.next_offset = offset_of(found)
            return found

    def parse(self, message: Message, skips: Collection[bytes]) -> StateChange:
        """Decode a record of the key; a small one only once for all subscribers."""
        buffer, value = self._buffer, message.value()
        known = buffer.parsed
        if known is None or known[0] != value or skips:
            known = value, parse(message.key(), value, skips)
            is_kept = len(message) <= _PARSED_BYTES and buffer is not _NOTHING_BUFFERED
            buffer.parsed = known if is_kept else None
        return known[1]

    def wait(self, until: int, timeout_s: float = inf) -> bool:
        """Wait briefly for the follower to reach an offset. False: read up to there yourself."""
        return self._follower.wait(self._partition, until, timeout_s)

    def close(self) -> None:
        """End the subscription."""
        self.notify = None
        # Another thread may still be reading, and the buffer will lack later records.
        self._buffer = _NOTHING_BUFFERED
        self._end(None)


_NOTHING_BUFFERED = _KeyBuffer(1 << 63)


class EventFollower:
    """Has a thread and a consumer while there are subscriptions. Thread-safe.

    ``failure`` is why it cannot read at present, unless that is only an outage.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self._topic = config.topic("events")
        self._guard = guard_of(config)
        self._round_trips = round_trips_of(config)
        self.lock = SafeLock()
        self.numbers = itertools.count()
        self.ended: deque[tuple[_FollowedPartition, bytes, int]] = deque()
        self.failure: HeadwaterError | None = None
        self.on_start: Callable[[str, str], object] = lambda *_: None
        """Called with the id and the kind of each start that it reads. It must not block."""
        self._starts: list[tuple[bytes, bytes]] = []
        self._partitions: dict[int, _FollowedPartition] = {}
        self._arrivals: deque[tuple[_KeyBuffer, int, int]] = deque()
        """Buffer, offset and size of each buffered record, oldest first."""
        self._size_bytes = self._recent_bytes = 0
        self._tuning = _RELAXED
        self._has_news = self._doubts_leaders = False
        self._sweep_s = self._aged_s = self._active_s = self._crowded_until_s = -inf
        self._awaited = SafeEvent()
        self._loops = LoopThreads()

    def subscribe(
        self,
        partition: int,
        key: bytes,
        start: int,
        notify: Notify | None = None,
        *,
        relaxed: bool = False,
    ) -> Subscription:
        """Follow a key from offset ``start`` on.

        ``notify`` is called, on any thread, when there may be something to read or a failure. It
        must not block. While all subscriptions are ``relaxed``, records come up to a second late,
        for less work.
        """
        with self.lock:
            self._has_news = True
            followed = self._partitions.get(partition)
            if not relaxed and (self._tuning is _RELAXED or not (followed and followed.is_prompt)):
                self._tuning, self._active_s = _PROMPT, time.monotonic()
            if followed is None:
                followed = _FollowedPartition(partition, start, time.monotonic())
                followed.recent_since = start
                self._partitions[partition] = followed
            if key not in followed.buffers:
                followed.buffers[key] = self._new_buffer(followed, key, start)
            made = Subscription(self, followed, key, start, notify)
            # A new consumer continues at the positions, so a restart loses no record.
            self._loops.on_demand("follower", self._run, Restart(self._fail, _AGAIN_S), self.lock)
        if notify and (made.peek() is not None or start < made.buffered_since or self.failure):
            notify()
        return made

    def position(self, partition: int) -> int:
        """The offset up to which a partition was read; 0 if it is not followed."""
        followed = self._partitions.get(partition)
        return 0 if followed is None else followed.position

    def wait(self, partition: _FollowedPartition, until: int, timeout_s: float = inf) -> bool:
        """See :meth:`Subscription.wait`."""
        waiter = threading.Lock()
        waiter.acquire()
        with self.lock:
            if partition.position >= until or not partition.is_prompt:
                return partition.position >= until
            partition.waiting.append((until, waiter))
        self._awaited.set()
        if time.monotonic() < partition.markers_until_s:
            waiter.acquire(timeout=_LATE_AFTER_TRANSACTION_S)
        elif not self._arrives(partition, waiter, timeout_s):
            partition.is_prompt = False
            self.doubt_leaders()
        return partition.position >= until

    def _arrives(
        self, partition: _FollowedPartition, waiter: threading.Lock, timeout_s: float
    ) -> bool:
        """Wait while the partition's position moves, or a fetch may still be under way."""
        deadline_s = time.monotonic() + timeout_s
        while True:
            before, left_s = partition.position, deadline_s - time.monotonic()
            patience_s = self._round_trips.patience_s(_LATE_S, trips=2)
            if waiter.acquire(timeout=max(0.0, min(left_s, patience_s))):
                return True
            if partition.position == before or left_s <= patience_s:
                return False

    def recent_since(self, partition: int) -> int | None:
        """The offset from which :meth:`recent` has a partition's records; None if it has none."""
        followed = self._partitions.get(partition)
        return followed.recent_since if followed is not None and followed.is_prompt else None

    def recent(
        self, partition: int, keys: Collection[bytes], start: int, until: int = 0
    ) -> tuple[list[Message], int] | None:
        """The records of some keys from ``start`` on, as far as they were read and at least those
        below ``until``, and the offset after them. None if the caller has to read them itself.
        """
        followed, until = self._partitions.get(partition), max(start, until)
        if followed is None or start < followed.recent_since or not self.wait(followed, until):
            return None
        with self.lock:
            if not (
                followed.is_prompt and followed.recent_since <= start <= until <= followed.position
            ):
                return None
            followed.used_s, end = time.monotonic(), followed.position
            records = [each for key in keys for each in followed.recent_of(key, start)]
        return sorted(records, key=offset_of), end

    def check(self) -> None:
        """Raise ``failure``, if there is one."""
        if (failure := self.failure) is not None:
            raise failure.with_traceback(None)

    def doubt_leaders(self) -> None:
        """Look up partition leaders again, because they may have moved."""
        self._doubts_leaders = True

    def close(self) -> None:
        """Disconnect, and notify all subscribers."""
        self._loops.stop(None)
        self._fail(SessionClosed("this connection was closed"))

    def _new_buffer(self, partition: _FollowedPartition, key: bytes, start: int) -> _KeyBuffer:
        buffer = _KeyBuffer(min(max(start, partition.recent_since), partition.position))
        for message in partition.recent_of(key, start):
            self._keep(buffer, message)
        return buffer

    def _keep(self, buffer: _KeyBuffer, message: Message) -> None:
        size_bytes = len(message) + _OVERHEAD_BYTES
        self._arrivals.append((buffer, offset_of(message), size_bytes))
        self._size_bytes += size_bytes
        buffer.records.append(message)

    # What follows is the follower's own thread.

    def _run(self, stop: threading.Event) -> None:
        while self._is_needed():
            tuning = self._tuning
            try:
                with closing(clients.consumer(self._config, tuning)) as consumer:
                    self._follow(consumer, tuning)
            except HeadwaterError as error:
                if str(error) != str(self.failure):
                    log.warning("not following events for now: %s", error)
                self._fail(None if isinstance(error, RetryableError) else error)
                stop.wait(_AGAIN_S)

    def _follow(self, consumer: Consumer, tuning: dict[str, Any]) -> None:
        """Read until another consumer is needed, or none."""
        stranded = clients.stranded_check(self._config)
        search = clients.leader_search(self._config, consumer)
        self._begin(consumer, search)
        while tuning is self._tuning and self._is_needed():
            if not self._step(consumer, search) and stranded.finds(consumer):
                return
            self._pause()

    def _pause(self) -> None:
        """Let the records of many agents gather, unless a thread waits for one: a fetch costs
        about the same for one record as for a hundred.
        """
        now_s = time.monotonic()
        with self.lock:
            is_crowded = now_s < self._crowded_until_s
            if self._tuning is not _RELAXED and (is_crowded or now_s > self._active_s + _QUIET_S):
                self._tuning = _PROMPT if is_crowded else _QUIET
            if not is_crowded or any(each.waiting for each in self._partitions.values()):
                return
            self._awaited.clear()
        self._awaited.wait(_PAUSE_S)

    def _is_needed(self) -> bool:
        with self.lock:
            if self._loops.stopping.is_set():
                return False
            self._remove_ended()
            if not self._partitions:
                self._tuning, self.failure = _RELAXED, None
            return bool(self._partitions)

    def _remove_ended(self) -> None:
        while self.ended:
            partition, key, number = self.ended.popleft()
            buffer = partition.buffers.get(key)
            if buffer and buffer.subscriptions.pop(number, None) and not buffer.subscriptions:
                del partition.buffers[key]
                buffer.records.clear()
                buffer.parsed = None
                partition.used_s = time.monotonic()

    def _begin(self, consumer: Consumer, search: LeaderSearch) -> None:
        with self.lock:
            self._has_news = True
            for partition in self._partitions.values():
                partition.is_assigned = False
        # A topic that is assigned before it was ever asked for is looked up only a second later.
        with suppress(KafkaException):
            search.known.look_up(consumer, self._topic, search.known.patience_s(_ASK_S))

    def _step(self, consumer: Consumer, search: LeaderSearch) -> bool:
        """Read once; whether anything came."""
        if self._guard.failure is not None:
            self._guard.check()
        if self._doubts_leaders:
            self._doubts_leaders = False
            search.ask(self._topic)
        if self._has_news:
            self._assign(consumer)
        if time.monotonic() >= self._sweep_s:
            self._sweep(consumer)
        if messages := read_batch(consumer, _POLL_S, _DOING):
            self._gauge(messages)
            for number, error in self._receive(messages):
                if error.code() in OUT_OF_RANGE:
                    self._reposition(consumer, search, number)
                elif not is_retryable(error):
                    raise to_headwater(error, _DOING)
        return bool(messages)

    def _gauge(self, messages: Sequence[Message]) -> None:
        if keys := {each.key() for each in messages} - {None}:
            self._active_s = time.monotonic()
        if len(messages) >= BATCH or sum(map(len, messages)) >= _BEHIND_BYTES:
            self._crowded_until_s = -inf  # a pause would let it fall behind
        elif len(keys) >= _CROWD:
            self._crowded_until_s = self._active_s + _CROWDED_S

    def _assign(self, consumer: Consumer) -> None:
        with self.lock:
            self._has_news = False
            new = [each for each in self._partitions.values() if not each.is_assigned]
        for each in new:
            each.is_assigned = True
        if new:
            with mapped(_DOING):
                consumer.incremental_assign([self._place(each) for each in new])

    def _place(self, partition: _FollowedPartition) -> TopicPartition:
        return TopicPartition(self._topic, partition.number, partition.position)

    def _sweep(self, consumer: Consumer) -> None:
        """Forget recent records, and leave partitions that are not used."""
        now_s, left = time.monotonic(), []
        is_full, age_s = self._recent_bytes > _RECENT_BYTES, now_s - self._aged_s
        linger_s = _BUSY_LINGER_S if is_full and age_s < _LINGER_S / 2 else _LINGER_S
        self._sweep_s = now_s + _LINGER_S / 2
        if ages := is_full or age_s >= _RECENT_S:
            self._aged_s, self._recent_bytes = now_s, 0
        with self.lock:
            for each in list(self._partitions.values()):
                if ages:
                    each.forget_aged()
                if not each.buffers and now_s - each.used_s > linger_s:
                    del self._partitions[each.number]
                    if each.is_assigned:
                        left.append(self._place(each))
            if ages and not is_full:  # at a higher rate, the buffers reach their limit in minutes
                self._drop_read()
        if left:
            with mapped(_DOING):
                consumer.incremental_unassign(left)

    def _drop_read(self) -> None:
        """Drop the buffered records that are not recent, and that all subscribers have read."""
        for partition in self._partitions.values():
            for buffer in (each for each in partition.buffers.values() if each.records):
                until = min(
                    [partition.recent_since, *(s.next_offset for s in buffer.subscribers())]
                )
                while buffer.records and offset_of(buffer.records[0]) < until:
                    buffer.since = offset_of(buffer.records.popleft()) + 1
        self._arrivals = deque(
            (buffer, offset, size_bytes)
            for buffer, offset, size_bytes in self._arrivals
            if buffer.records and offset >= buffer.since
        )
        self._size_bytes = sum(size_bytes for *_, size_bytes in self._arrivals)

    def _receive(self, messages: Iterable[Message]) -> list[tuple[int, KafkaError]]:
        """Take in records and ends of partitions; returns the errors among them, by partition."""
        errors = []
        changed: dict[_KeyBuffer, None] = {}
        moved: dict[_FollowedPartition, None] = {}
        with self.lock:
            for message in messages:
                number, error = message.partition() or 0, message.error()
                partition = self._partitions.get(number)
                if error is not None and error.code() != KafkaError._PARTITION_EOF:
                    errors.append((number, error))
                elif partition is not None and partition.is_assigned:
                    moved[partition] = self.failure = None
                    if error is not None:
                        partition.position = max(partition.position, offset_of(message))
                    elif buffer := self._take(partition, message):
                        changed[buffer] = None
            self._make_room()
            for partition in moved:
                partition.is_prompt = self._tuning is not _RELAXED
                partition.wake()
        if changed:
            self._notify(changed)
        starts, self._starts = self._starts, []
        for key, kind in starts:
            self.on_start(key.decode(errors="replace"), kind.decode(errors="replace"))
        return errors

    def _take(self, partition: _FollowedPartition, message: Message) -> _KeyBuffer | None:
        offset, headers = offset_of(message), headers_of(message)
        if offset < partition.position:
            return None
        if partition.tracks_past and isinstance(value := headers.get(PAST_HEADER), bytes):
            with suppress(UndecodableRecord):
                past = decode_past(value, suspended_clock(), {partition.number: offset + 1})
                partition.past = partition.past.merged(past)
        if isinstance(kind := headers.get(START_HEADER), bytes):
            self._starts.append((message.key() or b"", kind))
        if TRANSACTION_HEADER in headers:
            partition.markers_until_s = time.monotonic() + _TRANSACTION_S
        partition.position = offset + 1
        partition.recent.append(message)
        partition.recent_by_key.setdefault(message.key(), []).append(message)
        self._recent_bytes += len(message) + _OVERHEAD_BYTES
        buffer = partition.buffers.get(message.key() or b"")
        if buffer is not None:
            self._keep(buffer, message)
        return buffer

    def _make_room(self) -> None:
        while self._size_bytes > _BUFFER_BYTES:
            buffer, offset, size_bytes = self._arrivals.popleft()
            self._size_bytes -= size_bytes
            if buffer.records and offset_of(buffer.records[0]) == offset:
                buffer.records.popleft()
                buffer.move(offset, offset + 1)
        if self._recent_bytes > _RECENT_BYTES:
            self._sweep_s = -inf

    def _reposition(self, consumer: Consumer, search: LeaderSearch, number: int) -> None:
        """The leader does not have the next record: it was deleted, or the log ends earlier."""
        partition = self._partitions.get(number)
        if partition is None or not partition.is_assigned:
            return
        self._guard.doubt()
        self._guard.check()
        search.ask(self._topic)
        before, ends = partition.position, None
        with suppress(KafkaException):
            ends = watermarks(consumer, self._place(partition), search.known.patience_s(_ASK_S, 2))
        with mapped(_DOING):
            consumer.incremental_unassign([self._place(partition)])
        with self.lock:
            partition.is_assigned, partition.is_prompt, self._has_news = False, False, True
            partition.wake()
            partition.breaks += 1
            position = min(max(before, ends[0]), ends[1]) if ends else before
            partition.position = partition.recent_since = position
            partition.recent, partition.recent_by_key, partition.aged = [], {}, 0
            buffers = list(partition.buffers.values())
            for buffer in buffers:
                empty_until = offset_of(buffer.records[0]) if buffer.records else before
                buffer.move(min(empty_until, position), position)
                buffer.records.clear()
        self._notify(buffers)

    def _fail(self, failure: HeadwaterError | None) -> None:
        with self.lock:
            self.failure = failure
            for partition in self._partitions.values():
                partition.is_prompt = False
                partition.wake()
            buffers = [each for p in self._partitions.values() for each in p.buffers.values()]
        self._notify(buffers)

    def _notify(self, buffers: Iterable[_KeyBuffer]) -> None:
        with self.lock:
            calls = [each.notify for buffer in buffers for each in buffer.subscribers()]
        for call in filter(None, calls):
            try:
                call()
            except Exception:  # the other subscribers need this thread
                log.exception("a subscriber was not notified")
