"""Reads of partitions: a record at an offset, or a range to the end of the log."""

from __future__ import annotations

import logging
import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import chain, count, groupby
from typing import Literal, NamedTuple, TypeVar, cast

from confluent_kafka import (
    OFFSET_BEGINNING,
    OFFSET_END,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    TopicPartition,
)

from headwater.concurrency.clock import back_off, jittered
from headwater.concurrency.threads import check_cancelled, pause
from headwater.config import Config
from headwater.errors import RetryableError, TopicMismatch, Unavailable, Unprovable
from headwater.kafka.errors import is_retryable, mapped, to_headwater
from headwater.kafka.health.leaders import LeaderSearch
from headwater.kafka.health.quotas import quota_clause
from headwater.kafka.health.round_trips import REQUEST_TIMEOUT_S, round_trips_of
from headwater.kafka.health.stranded import StrandedCheck
from headwater.kafka.offsets import offset_of, watermarks

log = logging.getLogger("headwater.reader")

T = TypeVar("T")

SpanStart = Literal["beginning", "end"] | int
"""A number is a time, in milliseconds since 1970."""

BATCH = 2000
_LOOK_S = 0.05
# A leader that is gone is asked for so long, plus some round trips, before another is sought.
_FIRST_ASK_S = 0.35
_AGAIN_S, _LONGEST_AGAIN_S = 0.02, 0.25
_BUSY_S = 1.0
"""After this time, a read without a stop asks the leader for the partition's end."""
# Between an agent's records of two transactions lie their markers, and a record of others.
NEAR = 4
_WORTH_A_SEEK = 16
""":meth:`Scanner.pick` seeks only to skip more offsets than this."""
# For so long after a topic was made there are brokers that have not heard of it.
_NEW_TOPIC_S = 15.0


MISSING = frozenset({KafkaError._AUTO_OFFSET_RESET, KafkaError.OFFSET_OUT_OF_RANGE})
"""The errors of a leader that does not have the next record."""
OUT_OF_RANGE = MISSING | {KafkaError._LOG_TRUNCATION}
"""Errors after which a consumer fetches a partition only if it is assigned anew."""


class LogEndsEarlier(Unavailable):
    """The log of a partition's leader ends before an offset that was given out. Another leader may
    have it: one that was replaced, and does not know that yet, has an old end of the log.
    """

    def __init__(self, found: str) -> None:
        super().__init__(
            f"{found}; try again. If this lasts, brokers have lost records: look for an unclean "
            "leader election"
        )


class PartitionBatch(NamedTuple):
    """Records of one partition, in order."""

    partition: int
    records: list[Message]
    is_last: bool


class Scanner:
    """One consumer, assigned by hand to what is read. Not for use by two threads."""

    def __init__(
        self, config: Config, connect: Callable[[], Consumer], stranded: StrandedCheck
    ) -> None:
        self._connect = connect
        self._consumer = connect()
        self._trips = round_trips_of(config)
        self._search = LeaderSearch(self._consumer, self._trips)
        self._stranded = stranded
        self._timeout_s = config.read_timeout.total_seconds()
        self._retries = math.inf if config.retries is None else config.retries
        self._positions: dict[int, int] = {}
        """The next offset of each partition that is assigned now."""
        self._retried: set[int] = set()
        """The partitions that this read has assigned a second time; see :meth:`_fetch_again`."""
        self._asked: set[str] = set()
        """The topics whose leaders were looked up."""
        self.fetched_s = -math.inf
        """When its last scan ended. A fetch may still be in flight then, which delays the next
        scan by a round trip. So a pool of distant readers prefers one that has been idle so long.
        """

    def _on_read(self, topic: str) -> None:
        """Called before each read."""

    def _on_ends(self, topic: str, ends: Mapping[int, int]) -> None:
        """Called with the end offsets that leaders report, by partition."""

    def _on_short_log(self, topic: str) -> None:
        """Called if a log ends before the start of a scan without ``until``."""

    def shorten_timeout(self, timeout_s: float) -> None:
        """Wait no longer than this for an answer, also in the present read. Thread-safe."""
        self._timeout_s = min(self._timeout_s, timeout_s)

    def doubt_leaders(self) -> None:
        """Ask for the leaders of each topic before it is read again: they may have moved."""
        self._asked.clear()

    def scan(
        self, topic: str, partition: int, start: int | None, until: int | None = None
    ) -> Generator[list[Message]]:
        """Batches of the records at ``start`` (None: the earliest) and after, in order.

        The first batch is empty: from then on the client fetches, whatever the caller does. An
        empty range has no batch at all. Ends after the record before offset ``until``, and waits
        for the log to grow that far. Where that is None, it ends with the batch that reaches the
        last stable offset as the leader tells it, and that batch may have later records.

        Raises :class:`Unprovable` where records at ``start`` were deleted,
        :class:`LogEndsEarlier` where the leader does not have them yet, and :class:`Unavailable`
        when the broker does not answer in ``Config.read_timeout``, or a record's key is missing.
        """
        if until is not None and start is not None and start >= until:
            return
        where = f"reading {topic}[{partition}] from {start if start is not None else 'the start'}"
        stop = until
        if start is None or until is None or topic not in self._asked:
            # Asking is quick; a logical start can take librdkafka half a second, and the end of
            # a partition shows only once a fetch comes back empty.
            first, end = self.range(topic, partition)
            start = first if start is None else start
            stop = end if until is None else until
            if start > end and until is None:
                self._on_short_log(topic)
            if start >= stop:
                return
        assert stop is not None
        # A fetch returns whole batches of the producer, so there may be more than is wanted.
        most = BATCH if until is None else min(BATCH, stop - start)
        with self._assigned(topic, {partition: start}, where):
            yield []
            stops, is_open = {partition: stop}, until is None
            for batch in self._read(topic, stops, where, batch_size=most, may_overshoot=is_open):
                yield batch.records

    def scan_many(
        self,
        topic: str,
        spans: Mapping[int, tuple[int, int | None]],
        straggling_s: float = math.inf,
    ) -> Generator[PartitionBatch]:
        """Batches of several partitions that are read side by side, as they come: the partition,
        records, and whether that was all of it. ``spans`` has for each partition the offset to
        begin at and the one to end before; None for the end of what its leader gives: after a
        failover that can be less than another leader gave. Raises what :meth:`scan` does.

        Once a partition is complete, it ends early if the others are silent for ``straggling_s``.
        """
        where = f"reading {topic}{sorted(spans)}"
        self._know_leaders(topic)
        left = dict(spans)
        for partition, (start, stop) in spans.items():
            if stop is not None and start >= stop:
                del left[partition]
                yield PartitionBatch(partition, [], True)
        stops = {p: stop for p, (_, stop) in left.items()}
        with self._assigned(topic, {p: start for p, (start, _) in left.items()}, where):
            yield from self._read(topic, stops, where, straggling_s=straggling_s)

    @contextmanager
    def _assigned(self, topic: str, starts: Mapping[int, int], where: str) -> Iterator[None]:
        self._on_read(topic)
        self._positions, self._retried = dict(starts), set()
        with mapped(where):
            self._consumer.assign([TopicPartition(topic, p, at) for p, at in starts.items()])
        try:
            yield
        finally:
            self.fetched_s = time.monotonic()
            if self._positions:
                self._consumer.unassign()

    def _read(
        self,
        topic: str,
        stops: Mapping[int, int | None],
        where: str,
        *,
        batch_size: int = BATCH,
        may_overshoot: bool = False,
        straggling_s: float = math.inf,
    ) -> Iterator[PartitionBatch]:
        """Read the assigned partitions, each to before its offset in ``stops``, or to its end.

        If it ``may_overshoot``, a partition's last batch keeps the records that came with it
        beyond the stop. ``straggling_s`` is as in :meth:`scan_many`.
        """
        left = dict(stops)
        began_s = heard_s = time.monotonic()
        check_keys = getattr(self._consumer, "check_keys", None)  # with encryption
        while left:
            has_completed_one = len(left) < len(stops)
            if has_completed_one and time.monotonic() - heard_s > straggling_s:
                return
            if check_keys is not None:
                check_keys(topic, left)
            batches, ends = self._next(topic, where, batch_size)
            now_s = time.monotonic()
            if batches:
                self._search.answered(now_s - heard_s)
            elif not ends:
                self._on_silence(topic, where, now_s - heard_s)
            if None in left.values() and now_s > began_s + _BUSY_S:
                # It grows as fast as it is read, and no fetch comes back empty.
                left |= {p: self.range(topic, p)[1] for p in left if left[p] is None}
            yield from self._deliver(topic, batches, left, where, may_overshoot)
            # Markers of transactions have offsets, too, and are never returned.
            for partition in [p for p in ends if p in left and ends[p] >= (left[p] or 0)]:
                self._leave(topic, partition, left, where)
                yield PartitionBatch(partition, [], True)
            if batches:
                # Only now: the time that the caller has spent on them is no silence.
                heard_s = time.monotonic()

    def _deliver(
        self,
        topic: str,
        batches: Mapping[int, list[Message]],
        left: dict[int, int | None],
        where: str,
        may_overshoot: bool,
    ) -> Iterator[PartitionBatch]:
        """Yield the batches, and remove from ``left`` the partitions that reach their stops."""
        for partition, batch in batches.items():
            if partition not in left:
                continue  # it was fetched before the partition was complete
            stop = left[partition]
            if stop is None or offset_of(batch[-1]) < stop - 1:
                yield PartitionBatch(partition, batch, False)
                continue
            self._leave(topic, partition, left, where)
            wanted = batch if may_overshoot else [m for m in batch if offset_of(m) < stop]
            yield PartitionBatch(partition, wanted, True)

    def _on_silence(self, topic: str, where: str, seconds: float) -> None:
        """After ``seconds`` without a record: look for another leader, or raise at the timeout."""
        self._search.waited(topic, seconds)
        self._check_stranded(where)
        if seconds > self._timeout_s:
            raise Unavailable(
                f"{where}: no answer in {self._timeout_s:g} s{quota_clause()}; try again"
            )

    def _check_stranded(self, where: str) -> None:
        """Replace the consumer, and raise, if it has lost all brokers although a new client reaches
        them. librdkafka does not always recover from that.
        """
        if self._stranded.finds(self._consumer):
            old, self._consumer = self._consumer, self._connect()
            self._search = LeaderSearch(self._consumer, self._trips)
            self._asked.clear()
            old.close()
            raise Unavailable(f"{where}: the connection was lost, and is made anew; try again")

    def _leave(self, topic: str, partition: int, left: dict[int, int | None], where: str) -> None:
        """Unassign a complete partition, which the client would otherwise keep fetching."""
        del left[partition]
        with mapped(where):
            if left:
                self._consumer.incremental_unassign([TopicPartition(topic, partition)])
            else:
                self._consumer.unassign()
        del self._positions[partition]

    def get(self, topic: str, partition: int, offset: int) -> Message | None:
        """The record at ``offset``, or None where there is none (compacted, deleted, or past the
        end).
        """
        try:
            for batch in self.scan(topic, partition, offset, offset + 1):
                for message in batch:
                    if message.offset() == offset:
                        return message
        except (Unprovable, LogEndsEarlier) as error:
            log.debug("no such record: %s", error)
        return None

    def get_strict(self, topic: str, partition: int, offset: int) -> Message | None:
        """Like :meth:`get`, but raises what :meth:`scan` does if the record was deleted, or if the
        leader's log ends before it.
        """
        batches = list(self.scan(topic, partition, offset, offset + 1))
        return next((m for batch in batches for m in batch if m.offset() == offset), None)

    def first_after(self, topic: str, partition: int, time_ms: int) -> int | None:
        """Offset of the earliest record with a timestamp after ``time_ms`` (ms since 1970), or
        None if there is none. If records are deleted by request, use :meth:`first_kept_after`.
        """
        asked = TopicPartition(topic, partition, _search_time(time_ms))
        (found,) = self._ask_leader(
            f"looking for a time in {topic}[{partition}]",
            asked,
            lambda timeout_s: self._consumer.offsets_for_times([asked], timeout=timeout_s),
        )
        return found.offset if found.offset >= 0 else None

    def first_kept_after(self, topic: str, partition: int, time_ms: int) -> int | None:
        """:meth:`first_after` for a topic whose oldest records may have been deleted by request.

        A broker searches only the first segment that has a later record. If the later records of
        that segment are all deleted, it finds nothing, whatever other segments hold (KAFKA-6662).
        An offset that it does find is right. So this searches for the time of a record near the
        end, and reads on from there: few records, unless timestamps are far out of order.
        """
        if (found := self.first_after(topic, partition, time_ms)) is not None:
            return found
        first, end = self.range(topic, partition)
        # If the log begins at offset 0, nothing was deleted, and the broker was right.
        recent_ms = self._recent_time(topic, partition, first, end) if first else None
        if recent_ms is None:
            return None
        start = self.first_after(topic, partition, min(recent_ms - 1, time_ms)) or first
        with closing(self.scan(topic, partition, start, end)) as batches:
            for index, record in enumerate(chain.from_iterable(batches)):
                if record.timestamp()[1] > time_ms:
                    return offset_of(record) if index else start
        return None

    def _recent_time(self, topic: str, partition: int, first: int, end: int) -> int | None:
        """The timestamp of a record near ``end``, or None if there is no record from ``first``."""
        start, width = end, NEAR
        while start > first:
            start = max(first, end - width)
            with closing(self.scan(topic, partition, start, end)) as batches:
                if batch := next(filter(None, batches), None):
                    return max(each.timestamp()[1] for each in batch)
            width *= 16  # there were only markers, or aborted or compacted records
        return None

    def get_many(
        self, topic: str, partition: int, offsets: Iterable[int], gap: int = NEAR
    ) -> dict[int, bytes]:
        """The values of the records at ``offsets``, without those that do not exist.

        Reads records that are at most ``gap`` apart in one go: each start costs a millisecond.
        """
        found: dict[int, bytes] = {}
        for run in runs(offsets, gap):
            wanted = frozenset(run)
            try:
                for batch in self.scan(topic, partition, run[0], run[-1] + 1):
                    for message in batch:
                        offset = offset_of(message)
                        if offset in wanted:
                            found[offset] = message.value() or b""
            except Unprovable, LogEndsEarlier:  # this is about the first one; others may exist
                each = {offset: self.get(topic, partition, offset) for offset in run}
                found.update({at: m.value() or b"" for at, m in each.items() if m is not None})
        return found

    def pick(self, topic: str, partition: int, offsets: Iterable[int]) -> Iterator[list[Message]]:
        """Batches of those records at ``offsets`` that exist, in order. The first one is empty.

        For records that may have been written together. A fetch brings whole batches of the
        producer, so this reads forwards, and seeks only beyond what has arrived or is under way.
        """
        wanted = frozenset(offsets)
        left, fetched = deque(sorted(wanted)), _WORTH_A_SEEK
        while left:
            start, last = left[0], list[Message]()
            try:
                with closing(self.scan(topic, partition, start, left[-1] + 1)) as batches:
                    for batch in batches:
                        end = offset_of(batch[-1]) + 1 if batch else start
                        _drop_below(left, end)
                        found = [each for each in batch if each.offset() in wanted]
                        fetched = max(fetched, len(batch))
                        # Seek if the client has no more records at hand, and the next offset is
                        # further away than the largest batch so far.
                        if left and 0 < len(batch) < BATCH and left[0] - end > fetched:
                            last = found
                            break
                        yield found
                    else:
                        return
                yield last
            except Unprovable:
                _drop_below(left, max(start + 1, self.range(topic, partition)[0]))
            except LogEndsEarlier:
                return

    def get_many_strict(
        self, topic: str, partition: int, offsets: Collection[int], gap: int = NEAR
    ) -> dict[int, bytes]:
        """Like :meth:`get_many`, but raises what :meth:`scan` does if a record is missing that was
        not deleted.
        """
        found = self.get_many(topic, partition, offsets, gap)
        for offset in set(offsets) - found.keys():
            with suppress(Unprovable):  # it was deleted
                message = self.get_strict(topic, partition, offset)
                if message is not None:
                    found[offset] = message.value() or b""
        return found

    def range(self, topic: str, partition: int) -> tuple[int, int]:
        """The earliest offset and the last stable one, as the partition's leader tells them."""
        asked = TopicPartition(topic, partition)
        first, end = self._ask_leader(
            f"asking for the ends of {topic}[{partition}]",
            asked,
            lambda timeout_s: watermarks(self._consumer, asked, timeout_s),
            requests=2,
        )
        self._on_ends(topic, {partition: end})
        return first, end

    def end(self, topic: str, partition: int) -> int:
        """The second offset of :meth:`range`, by one request instead of two."""
        asked = TopicPartition(topic, partition, OFFSET_END)

        def call(timeout_s: float) -> int:
            (found,) = self._consumer.offsets_for_times([asked], timeout=timeout_s)
            if found.error is not None or found.offset < 0:
                raise KafkaException(found.error or KafkaError(KafkaError.LEADER_NOT_AVAILABLE))
            return found.offset

        end = self._ask_leader(f"asking for the end of {topic}[{partition}]", asked, call)
        self._on_ends(topic, {partition: end})
        return end

    def reported_ends(self, topic: str, partitions: Collection[int]) -> dict[int, int]:
        """:meth:`end` of several partitions, by one request to each leader. It asks once, and
        leaves out those without an answer.
        """
        ends = self._told(topic, partitions, OFFSET_END)
        self._on_ends(topic, ends)
        return ends

    def told_firsts(self, topic: str, partitions: Collection[int]) -> dict[int, int]:
        """:meth:`reported_ends` for the earliest offsets."""
        return self._told(topic, partitions, OFFSET_BEGINNING)

    def spans(
        self, topic: str, partitions: Collection[int], start: SpanStart, *, is_pruned: bool = False
    ) -> dict[int, tuple[int, int]]:
        """For each partition the offset of ``start``, and the end: two requests to each leader.
        Partitions without an answer are asked singly, which searches for their leaders. In a topic
        that ``is_pruned``, a time is found by :meth:`first_kept_after`.
        """
        told = self.reported_ends(topic, partitions)
        ends = {p: told[p] if p in told else self.end(topic, p) for p in partitions}
        if start == "end":
            return {p: (end, end) for p, end in ends.items()}
        # After the ends: a record that is written in between must not be skipped.
        if start == "beginning":
            told = self.told_firsts(topic, partitions)
            return {p: (told[p] if p in told else self.range(topic, p)[0], ends[p]) for p in ends}
        told = {} if is_pruned else self._told(topic, partitions, _search_time(start))
        search, spans = self.first_kept_after if is_pruned else self.first_after, {}
        for p, end in ends.items():
            first = told[p] if p in told else search(topic, p, start)
            spans[p] = end if first is None or first == OFFSET_END else first, end
        return spans

    def connect(self, topics: Sequence[str], partitions: int) -> None:
        """Look topics up, and connect to the leaders of the first, so that no read waits for it."""
        for topic in topics:
            check_cancelled()
            if not self._look_for_leaders(topic, 0, self._timeout_s):
                if self._search.known.leader(topic, 0) is None:  # no answer, or no leader
                    return
                self._asked.add(topic)
        if len({self._search.known.leader(topics[0], p) for p in range(partitions)}) > 1:
            self.told_firsts(topics[0], range(partitions))  # only to connect to each leader

    def _told(self, topic: str, partitions: Collection[int], which: int) -> dict[int, int]:
        """By partition, the offset for ``which``: `OFFSET_BEGINNING`, `OFFSET_END` or a time in ms.
        It asks once, and leaves out the partitions without an answer.

        For a time that no record has, the offset is `OFFSET_END`.
        """
        asked = [TopicPartition(topic, number, which) for number in partitions]
        self._know_leaders(topic)
        try:
            patience_s = self._search.known.patience_s(_FIRST_ASK_S)
            found = self._consumer.offsets_for_times(asked, timeout=patience_s)
        except KafkaException:
            self._look_for_leaders(topic, 0, self._timeout_s)  # answered behind a slow request
            return {}
        is_time = which >= 0
        least = OFFSET_END if is_time else 0
        # A partition without an answer may keep what was asked.
        answered = [each for each in found if not each.error and each.offset != which]
        return {each.partition: each.offset for each in answered if each.offset >= least}

    def replicas(self, topic: str, partition: int) -> int | None:
        """How many brokers have a copy of a partition; None if no broker says."""
        with suppress(KafkaException, KeyError):
            found = self._consumer.list_topics(topic, timeout=self._timeout_s).topics[topic]
            return len(found.partitions[partition].replicas)
        return None

    def _ask_leader(
        self,
        where: str,
        asked: TopicPartition,
        call: Callable[[float], T | None],
        requests: int = 1,
    ) -> T:
        """What ``call`` returns, given a timeout; made again while no leader answers.

        Before that it asks for leaders. If the leader is only slow, the answer comes behind that
        to the call, so no request is repeated while it is under way.
        """
        began_s = time.monotonic()
        self._know_leaders(asked.topic)
        for attempt in count(1):
            found = self._attempt(asked, call, requests, attempt, began_s + self._timeout_s)
            if not isinstance(found, KafkaError):
                return found
            self._check_stranded(where)
            deadline = began_s + self._timeout_s  # it may have been shortened meanwhile
            left = deadline - time.monotonic()
            missing = self._look_for_leaders(asked.topic, asked.partition, left)
            fault = to_headwater(found, where)
            if isinstance(fault, TopicMismatch) and not missing:
                # The client does not tell a partition without a leader from one that is unknown.
                fault = Unavailable(f"{where}: the partition has no leader; try again")
            may_be_new = isinstance(fault, TopicMismatch) and self._timeout_s - left < _NEW_TOPIC_S
            may_retry = isinstance(fault, RetryableError) and attempt <= self._retries
            if time.monotonic() >= deadline or not (may_be_new or may_retry):
                break
            pause(jittered(back_off(attempt, _AGAIN_S, _LONGEST_AGAIN_S)))
        raise fault

    def _attempt(
        self,
        asked: TopicPartition,
        call: Callable[[float], T | None],
        requests: int,
        attempt: int,
        deadline: float,
    ) -> T | KafkaError:
        """Make the call once, with a timeout that doubles with each ``attempt``. ``requests`` is
        the number of requests that it makes. An error is returned, and not raised.
        """
        known, began_s = self._search.known, time.monotonic()
        leader = known.leader(asked.topic, asked.partition)
        patience_s = known.patience_s(_FIRST_ASK_S, requests, leader)
        longest_s = known.longest_wait_s(_FIRST_ASK_S, deadline - began_s)
        try:
            found = call(back_off(attempt, patience_s, longest_s))
        except KafkaException as error:
            cause: KafkaError = error.args[0]
            return cause
        if found is None:
            return KafkaError(KafkaError._TIMED_OUT)
        known.answered(leader, time.monotonic() - began_s, requests)
        return found

    def _know_leaders(self, topic: str) -> None:
        # A topic that is assigned before it was ever asked for is looked up only a second later.
        if topic not in self._asked:
            self._asked.add(topic)
            self._look_for_leaders(topic, 0, self._timeout_s)

    def _look_for_leaders(self, topic: str, partition: int, left_s: float) -> bool:
        """Update what the client knows of leaders; whether a broker says that there is no such
        partition.
        """
        # The client asks the leader that it knows, however dead that is, and does not look for
        # another one by itself.
        timeout_s = self._search.known.longest_wait_s(_FIRST_ASK_S, min(left_s, REQUEST_TIMEOUT_S))
        try:
            found = self._search.known.look_up(self._consumer, topic, timeout_s)
        except KafkaException as error:
            log.debug("no metadata: %s", error)
            return False
        return partition not in found.partitions

    def close(self) -> None:
        """Give the connections back."""
        self._stranded.reset()
        self._consumer.close()

    def _next(
        self, topic: str, where: str, most: int
    ) -> tuple[dict[int, list[Message]], dict[int, int]]:
        """Records, and ends that were reached, by partition."""
        found = read_batch(self._consumer, _LOOK_S, where, most)
        ends: dict[int, int] = {}
        missing: set[int] = set()
        failed = [message for message in found if message.error() is not None]
        for message in failed:
            error = cast(KafkaError, message.error())
            if error.code() == KafkaError._PARTITION_EOF:
                ends[message.partition() or 0] = offset_of(message)
            elif error.code() in MISSING:
                if message.topic() == topic:
                    missing.add(message.partition() or 0)
            elif not is_retryable(error):
                raise to_headwater(error, where)
        if failed:
            found = [message for message in found if message.error() is None]
        batches: defaultdict[int, list[Message]] = defaultdict(list)
        # Partitions alternate rarely, so this takes a third of a loop's time.
        for partition, batch in groupby(found, Message.partition):
            batches[partition or 0] += batch
        for partition in batches.keys() & self._positions.keys():
            self._positions[partition] = offset_of(batches[partition][-1]) + 1
        for partition in missing & self._positions.keys():
            self._fetch_again(topic, partition, where)
        return batches, ends

    def _fetch_again(self, topic: str, partition: int, where: str) -> None:
        """After an error of `MISSING`: raise if the next record is missing, and otherwise assign
        the partition anew, once for each read. librdkafka keeps that error when the assignment
        changes, so it may be about an earlier read.
        """
        position, (first, end) = self._positions[partition], self.range(topic, partition)
        if position < first:
            raise Unprovable(f"{where}: records below offset {first} were deleted")
        if position > end or partition in self._retried:
            raise LogEndsEarlier(f"{where}: the log of the partition's leader ends at offset {end}")
        self._retried.add(partition)
        with mapped(where):
            self._consumer.incremental_unassign([TopicPartition(topic, partition)])
            self._consumer.incremental_assign([TopicPartition(topic, partition, position)])


def read_batch(
    consumer: Consumer, timeout_s: float, doing: str, most: int = BATCH
) -> list[Message]:
    """Up to ``most`` messages that a consumer has, waiting up to ``timeout_s`` for the first. Ends
    of partitions and errors are among them.
    """
    with mapped(doing):
        first = consumer.poll(timeout_s)
        if first is None:
            return []
        # consume(n, t) waits for n records or the whole of t, so it only drains.
        return [first, *consumer.consume(most - 1, 0)] if most > 1 else [first]


def _search_time(after_ms: int) -> int:
    """A broker's search includes the time that is asked, and negative times have other meanings."""
    return max(after_ms + 1, 0)


def _drop_below(offsets: deque[int], end: int) -> None:
    while offsets and offsets[0] < end:
        offsets.popleft()


def runs(offsets: Iterable[int], gap: int) -> Iterator[list[int]]:
    """Offsets in order, in runs within which none is more than ``gap`` after the one before."""
    run: list[int] = []
    for offset in sorted(set(offsets)):
        if run and offset - run[-1] > gap:
            yield run
            run = []
        run.append(offset)
    if run:
        yield run
