"""Reads an application's topic in a consumer group, from the progress that the log holds.

The group shares the partitions. Its offsets follow the progress, for Kafka's tools. They apply only
if an operator has reset them, or if an earlier release stored its progress only there.
"""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    TopicPartition,
)
from msgspec.structs import replace

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.errors import TopicMismatch, Unavailable
from headwater.kafka import clients
from headwater.kafka.consume.reader import OUT_OF_RANGE, TopicReader
from headwater.kafka.consume.transaction_outcomes import header_pairs
from headwater.kafka.errors import is_retryable, mapped, to_headwater
from headwater.kafka.groups.membership import GroupMember
from headwater.kafka.groups.source_history import (
    check_unchanged,
    intact_part,
    last_mark,
    mark_of,
    skipped_to,
)
from headwater.kafka.offsets import offset_of, watermarks
from headwater.kafka.topics.acls import source_group
from headwater.kafka.topics.identity import ask_ids, id_by_full_name, told_ids
from headwater.log.messages.dead_letters import Header
from headwater.log.messages.inboxes import SourcePosition
from headwater.log.messages.source_progress import RecordMark, SourceProgress

log = logging.getLogger("headwater.kafka")

_TUNING = clients.FOLLOWING | {"fetch.message.max.bytes": 256 << 10, "fetch.queue.backoff.ms": 100}
_BATCH, _MOST_FETCHED = 500, 5000
_BACKLOG = 2000
"""With more unread offsets, an anchor costs less than reading the records again."""
_HELD_RECORDS, _HELD_BYTES = 200, 1 << 20
"""A partition is full with so much that is not finished, until it has less than half."""
_IDLE_CHECK_S = 30.0
_FRESH_S = 60.0
"""For so long an assignment without a record is used again after the group has expelled it."""
_ENDS_S, _ENDS_TIMEOUT_S = 5.0, 1.0


class RawRecord(NamedTuple):
    """A record as Kafka has it. ``timestamp_ms`` is -1 if it has none."""

    topic: str
    partition: int
    offset: int
    key: bytes | None = None
    value: bytes | None = None
    headers: tuple[Header, ...] = ()
    timestamp_ms: int = -1

    @property
    def place(self) -> str:
        """As in ``tickets[3]@1234``."""
        return f"{self.topic}[{self.partition}]@{self.offset}"


class ProgressStore(Protocol):
    """Where one kind keeps its progress in a topic."""

    def load(self, kind: str, numbers: Collection[int]) -> dict[int, SourceProgress | None]:
        """The progress of this kind, or of a former one, in some partitions."""

    def save(self, progress: Mapping[int, SourceProgress]) -> None:
        """Store what has changed. Raises if another member has stored any since it was loaded."""


@dataclass(slots=True, eq=False)
class SourcePartition:
    """One assignment of a partition. Offsets are negative while they are unknown."""

    topic: str
    number: int
    progress: SourceProgress
    position: int
    """After the last record that was read. It may be below that of ``progress``."""
    committed: int = -1
    end: int = -1
    unfinished: dict[int, int] = field(default_factory=dict)
    """The sizes of records by offset, in order. The caller removes each when it is finished."""
    fetched: deque[Message] = field(default_factory=deque)
    """Checked records from ``position`` on. The partition is paused while it has any."""
    marks: list[RecordMark] = field(default_factory=list)
    """Those that ``progress`` does not have yet."""
    last: RecordMark | None = None
    """Of the record before ``position``."""
    anchor: RecordMark | None = None
    """Of a record ahead, read before those below it were fetched. While it stays, so do they."""
    intact_until: int = -1
    shortfall: tuple[int, str] = 0, ""
    """An alert, if the partition ended before the progress when it was assigned."""
    is_reset: bool = False
    """The group has an offset that a person has set."""
    fresh_until_s: float = field(default_factory=lambda: time.monotonic() + _FRESH_S)
    is_full: bool = False
    is_paused: bool = False
    is_revoked: bool = False
    has_gap: bool = False

    @property
    def next_offset(self) -> int:
        """Where a successor has to begin."""
        return self.progress.next_offset

    @property
    def is_fresh(self) -> bool:
        """See `_FRESH_S`."""
        return time.monotonic() < self.fresh_until_s

    @property
    def may_read(self) -> bool:
        """A replay waits for its first commit, or a successor would begin it once more."""
        return not (self.is_full or self.is_reset)

    @property
    def alert(self) -> tuple[int, str]:
        """When the partition was last found to have lost records, and what happened."""
        is_short = self.position < self.progress.position
        at_ms, what = max(self.progress.alert, self.shortfall if is_short else (0, ""))
        return at_ms, f"{self.topic}[{self.number}] {what}"

    def position_of(self, offset: int) -> SourcePosition:
        """By which an inbox knows a record, and takes no other one for it."""
        return self.progress.position_of(f"{self.topic}[{self.number}]", offset)

    def advance(self) -> SourceProgress:
        """Bring ``progress`` up to date."""
        self.progress = self.progress.advanced(self.position, self.unfinished, self.marks)
        self.marks = []
        return self.progress


class SourceConsumer:
    """Reads for the first of ``kinds``. A partition that it has never read begins where the others
    ended, or else at ``since_ms``. For one thread. After an error, use a new one.
    """

    def __init__(
        self,
        config: Config,
        reader: TopicReader,
        kinds: Sequence[str],
        since_ms: int,
        store: ProgressStore,
    ) -> None:
        topic, events = reader.name, config.topic("events")
        self._config, self._topic, self._kinds, self._since_ms = config, topic, kinds, since_ms
        self._reader, self._store = reader, store
        self._group = source_group(config, kinds[0], topic)
        self._timeout_s = config.read_timeout.total_seconds()
        self._admin = clients.LastingAdmin(config)
        if (found := id_by_full_name(self._admin.client, config, topic)) is None:
            raise TopicMismatch(f"the topic {topic} does not exist; create it")
        self._topic_id = found
        self._events_id = told_ids(ask_ids(self._admin.client, config, [events]))[events] or ""
        self.partitions: dict[int, SourcePartition] = {}
        self._lost: dict[int, SourcePartition] = {}
        self.gaps: list[tuple[RawRecord, int]] = []
        """Ranges that Kafka deleted before they were read: the first record, and the length."""
        self._checked_s = self._idle_s = self._ends_s = time.monotonic()
        self._member = GroupMember(
            config,
            self._group,
            topic,
            _TUNING,
            on_assign=self._assign,
            on_revoke=self._revoke,
            on_lost=self._lose,
        )

    @property
    def joined(self) -> bool:
        """Whether the group has admitted it."""
        return self._member.joined

    def read(self, timeout_s: float) -> list[tuple[SourcePartition, RawRecord]]:
        """The next records, each of which is ``unfinished`` now. Call :meth:`commit` before they
        are delivered, so that no inbox has an offset without a mark.
        """
        with mapped(f"reading {self._topic}"):
            messages = self._fetch(timeout_s)
            batch = self._next_batch(messages)
            for each in self.partitions.values():
                self._set_paused(each, bool(each.fetched) or each.is_full)
            self._check_history(messages)
            if messages or time.monotonic() - self._checked_s > _IDLE_CHECK_S:
                self._check_topic()
            return [found for message in batch if (found := self._take(message))]

    def _fetch(self, timeout_s: float) -> list[Message]:
        before, most = dict(self.partitions), _BATCH
        for each in before.values():
            sizes = each.unfinished.values()
            share = max(len(sizes) / _HELD_RECORDS, sum(sizes) / _HELD_BYTES)
            each.is_full = share >= (0.5 if each.is_full else 1)
            if not (each.is_full or each.fetched):
                self._set_paused(each, False)
            elif each.may_read or not each.is_paused:
                # A pause may follow, which drops all that the client has fetched.
                timeout_s, most = 0, _MOST_FETCHED
        messages = self._member.read(timeout_s, most)
        if messages and any(self.partitions.get(n, old) is not old for n, old in before.items()):
            # Records of the former assignment would overtake earlier ones that are read again.
            raise Unavailable(f"partitions of {self._topic} were revoked and assigned at once")
        return messages

    def _next_batch(self, messages: Sequence[Message]) -> list[Message]:
        """Add to what was fetched, and take from the partitions in turn."""
        batch: list[Message] = []
        for message in messages:
            partition = self._partition_of(message)
            (batch if partition is None else partition.fetched).append(message)
        for each in [each for each in self.partitions.values() if each.may_read]:
            if (count := min(len(each.fetched), _BATCH - len(batch))) > 0:
                batch += [each.fetched.popleft() for _ in range(count)]
                each.fresh_until_s = -math.inf
                self.partitions[each.number] = self.partitions.pop(each.number)
        return batch

    def _partition_of(self, message: Message) -> SourcePartition | None:
        return None if (number := message.partition()) is None else self.partitions.get(number)

    def commit(self) -> None:
        """Store the progress, and then the group's offsets. Sends nothing if neither has moved."""
        partitions = self.partitions.values()
        for each in partitions:
            if 0 <= each.committed == each.next_offset:
                each.progress = replace(each.progress, events_id=self._events_id)
        self._store.save({each.number: each.advance() for each in partitions})
        self._commit_offsets()
        if any(each.is_reset and not each.is_fresh for each in partitions):
            raise Unavailable(f"group {self._group} was reset, and cannot be committed")
        if any(each.has_gap and not each.unfinished for each in partitions):
            raise Unavailable(f"{self._topic} is read again, after records that were deleted")

    def _commit_offsets(self) -> None:
        """What fails is sent again with the next call."""
        partitions = self.partitions.values()
        moved = {p: p.next_offset for p in partitions if 0 <= p.next_offset != p.committed}
        places = [
            TopicPartition(self._topic, partition.number, offset, self._topic_id)
            for partition, offset in moved.items()
        ]
        try:
            answers = self._member.commit(offsets=places) if places else []
        except KafkaException as error:
            log.warning("group %s: offsets were not committed: %s", self._group, error)
            return
        failed = {each.partition for each in answers if each.error}
        for partition, offset in moved.items():
            if partition.number not in failed:
                partition.committed, partition.is_reset = offset, False

    def lags(self) -> dict[int, int]:
        """For each partition, the offsets between its first unfinished record and its end."""
        now_s = time.monotonic()
        if is_due := now_s - self._ends_s > _ENDS_S:
            self._ends_s = now_s
        for partition in self.partitions.values():
            # Only a fetch updates the client's cache.
            self._known_end(partition, is_cached=not (is_due and partition.is_paused))
        known = (p for p in self.partitions.values() if 0 <= p.next_offset <= p.end)
        return {each.number: each.end - each.next_offset for each in known}

    def _known_end(self, partition: SourcePartition, *, is_cached: bool = True) -> int:
        with suppress(KafkaException):
            ends: tuple[int, int] | None = self._consumer.get_watermark_offsets(
                TopicPartition(self._topic, partition.number), _ENDS_TIMEOUT_S, is_cached
            )
            partition.end = max(partition.end, partition.position, ends[1] if ends else -1)
        return partition.end

    def close(self) -> None:
        """Leave the group."""
        self._member.close()
        self._admin.close()

    @property
    def _consumer(self) -> Consumer:
        return self._member.consumer

    def _places(self, numbers: Iterable[int]) -> list[TopicPartition]:
        return [TopicPartition(self._topic, number) for number in numbers]

    def _check_topic(self) -> None:
        """After a read, so that no record of a new topic counts as a repeat of the old one's."""
        if id_by_full_name(self._admin.client, self._config, self._topic) != self._topic_id:
            raise Unavailable(f"the topic {self._topic} was deleted")
        self._checked_s = time.monotonic()

    def _check_history(self, messages: Sequence[Message]) -> None:
        """Raise unless the records continue the log that was read before them."""
        read: dict[SourcePartition, list[Message]] = {each: [] for each in self._idle()}
        for message in messages:
            partition = None if message.error() else self._partition_of(message)
            if partition is not None and offset_of(message) >= partition.position:
                read.setdefault(partition, []).append(message)
        check_unchanged(self._reader, {p.number: self._to_check(p, read[p]) for p in read})

    def _idle(self) -> list[SourcePartition]:
        """Those that are due for a check: a tail that regrows to its old end yields no record."""
        if time.monotonic() - self._idle_s < _IDLE_CHECK_S:
            return []
        self._idle_s = time.monotonic()
        if not (idle := [p for p in self.partitions.values() if p.last and not p.is_paused]):
            return []
        # One without a leader would hold up the others.
        found = self._admin.client.list_topics(self._topic, self._timeout_s).topics[self._topic]
        led = {number for number, each in found.partitions.items() if each.leader >= 0}
        return [each for each in idle if each.number in led]

    def _to_check(self, partition: SourcePartition, read: Sequence[Message]) -> list[RecordMark]:
        """The marks of the records that have to be read again."""
        number, position = partition.number, offset_of(read[-1]) + 1 if read else partition.position
        if partition.anchor and position <= partition.anchor.offset + 1:
            return [partition.anchor]
        if read and self._known_end(partition) - position > _BACKLOG:
            self._set_paused(partition, True)  # drops what was fetched before the anchor
            partition.anchor = last_mark(self._reader, number, position, self._reader.end(number))
        return [*filter(None, [partition.last]), *map(mark_of, read)]

    def _note_reuse(self, partition: SourcePartition, offset: int) -> None:
        partition.progress = partition.advance().reused_from(offset, wall_ms())
        log.warning("%s", partition.alert[1])
        if offset < partition.position:
            self._store.save({partition.number: partition.progress})
            raise Unavailable(f"{self._topic} is read again, where its new records may begin")

    def _take(self, message: Message) -> tuple[SourcePartition, RawRecord] | None:
        partition, error = self._partition_of(message), message.error()
        if error is not None:
            self._take_error(partition, message, error)
            return None
        if partition is None or (offset := offset_of(message)) < partition.position:
            return None
        mark = mark_of(message)
        if offset < partition.progress.position:
            reused = partition.progress.first_reused(mark, partition.intact_until)
            if reused is not None:
                self._note_reuse(partition, reused)
        partition.position, partition.last = offset + 1, mark
        if offset >= partition.progress.position:
            partition.marks.append(mark)
        elif not partition.progress.unfinished_between(offset, offset + 1):
            return None
        partition.unfinished[offset] = len(message)
        return partition, RawRecord(
            *(self._topic, partition.number, offset, message.key(), message.value()),
            *(header_pairs(message), message.timestamp()[1]),
        )

    def _take_error(
        self, partition: SourcePartition | None, at: Message, error: KafkaError
    ) -> None:
        if error.code() == KafkaError._PARTITION_EOF:
            if partition is not None:  # the markers of transactions have offsets, too
                partition.position = max(partition.position, offset_of(at))
        elif error.code() in OUT_OF_RANGE and partition is not None:
            self._skip_gap(partition)
        elif is_retryable(error) or error.code() == KafkaError._MAX_POLL_EXCEEDED:
            log.warning("reading %s: %s", self._topic, error.str())
        else:
            raise to_headwater(error, f"reading {self._topic}")

    def _skip_gap(self, partition: SourcePartition) -> None:
        """The client reads no more of it. A new one does, once the gap is committed."""
        first, end = self._watermarks(self._consumer, partition.number)
        if not 0 <= partition.position < first:
            raise Unavailable(
                f"{self._topic}[{partition.number}] has the offsets {first} to {end}, but group "
                f"{self._group} is at {partition.position}"
            )
        if count := partition.progress.unfinished_between(partition.position, first):
            self.gaps.append((RawRecord(self._topic, partition.number, partition.position), count))
        partition.position, partition.has_gap = first, True

    def _watermarks(self, consumer: Consumer, number: int) -> tuple[int, int]:
        place = TopicPartition(self._topic, number)
        if not (found := watermarks(consumer, place, self._timeout_s)):
            raise Unavailable(f"the offsets of {self._topic}[{number}] are unknown")
        return found

    def _set_paused(self, partition: SourcePartition, is_paused: bool) -> None:
        if is_paused != partition.is_paused:
            switch = self._consumer.pause if is_paused else self._consumer.resume
            switch(self._places([partition.number]))
            partition.is_paused = is_paused

    def _assign(self, consumer: Consumer, places: list[TopicPartition]) -> None:
        numbers = [place.partition for place in places]
        opened = {n: p for n in numbers if (p := self._lost.pop(n, None)) and p.is_fresh}
        for each in opened.values():
            each.is_revoked = False
        if others := [number for number in numbers if number not in opened]:
            opened |= self._open_all(consumer, others)
        starts = {n: OFFSET_BEGINNING if p.position < 0 else p.position for n, p in opened.items()}
        consumer.incremental_assign([TopicPartition(self._topic, n, starts[n]) for n in numbers])
        self.partitions |= opened
        log.info("group %s: has partitions %s", self._group, sorted(self.partitions))

    def _open_all(self, consumer: Consumer, numbers: list[int]) -> dict[int, SourcePartition]:
        # The progress first: a member that stalls in between cannot store an outdated reset.
        stored = self._store.load(self._kinds[0], numbers)
        offsets = self._committed(consumer, numbers)
        known = self._continued(stored, offsets)
        known |= self._of_former_kinds([n for n in numbers if n not in known])
        for n, at in self._first_offsets(consumer, [n for n in numbers if n not in known]).items():
            new = SourceProgress(topic_id=self._topic_id, reading=wall_ms())
            known[n] = skipped_to(self._reader, n, new, at, wall_ms())
        return {n: self._open(n, known[n], stored[n], offsets.get(n)) for n in numbers}

    def _open(
        self,
        number: int,
        progress: SourceProgress,
        stored: SourceProgress | None,
        committed: TopicPartition | None,
    ) -> SourcePartition:
        if stored is not None and stored.topic_id != self._topic_id:
            what = "was deleted and created again; the new topic's records are delivered"
            # The same reading, since a broker that lags may report the former id.
            progress = replace(progress, alert=(wall_ms(), what), reading=stored.reading)
        partition = SourcePartition(self._topic, number, progress, progress.next_offset)
        if committed is not None:
            partition.is_reset = not committed.metadata
            partition.committed = -1 if partition.is_reset else committed.offset
        if progress.position > 0:
            self._return_to_intact(partition)
        return partition

    def _return_to_intact(self, partition: SourcePartition) -> None:
        """Read again all that may have been replaced. A short log alone changes no progress: a
        deposed leader has one, too.
        """
        progress = partition.progress
        try:
            mark, start, end = intact_part(self._reader, partition.number, progress.marks)
        except Unavailable as error:  # others need not wait: its first read is checked anyway
            log.warning("%s", error)
            mark, end = next(reversed(progress.marks), None), progress.position
            start = end if mark is None else mark.offset + 1
        partition.intact_until = -1 if mark is None else mark.offset
        if start <= partition.position:
            partition.position, partition.last = start, mark
        if end < progress.position:
            what = f"ends at offset {end}, but was read up to {progress.position}"
            partition.shortfall = wall_ms(), f"{what}; its new records will be delivered"

    def _continued(
        self, stored: Mapping[int, SourceProgress | None], offsets: Mapping[int, TopicPartition]
    ) -> dict[int, SourceProgress]:
        """Where the partitions continue that have a progress or a committed offset."""
        known = {n: p for n, p in stored.items() if p is not None and p.topic_id == self._topic_id}
        for number, committed in offsets.items():
            progress = known.get(number, SourceProgress(topic_id=self._topic_id))
            is_applied = committed.offset == progress.applied_reset and not progress.events_id
            if not (committed.metadata or is_applied):
                progress = progress.reset_to(committed.offset, wall_ms())
            elif number in known and progress.events_id != (self._events_id or None):
                continue  # the offset is from before a restore, or a reuse of offsets
            known[number] = skipped_to(self._reader, number, progress, committed.offset, wall_ms())
        return known

    def _of_former_kinds(self, numbers: list[int]) -> dict[int, SourceProgress]:
        found: list[tuple[int, SourceProgress]] = []
        for kind in self._kinds[1:] if numbers else ():
            group = source_group(self._config, kind, self._topic)
            stored = self._store.load(kind, numbers)
            with closing(clients.consumer(self._config, {}, group_id=group)) as former:
                found += self._continued(stored, self._committed(former, numbers)).items()
        return dict(sorted(found, key=lambda each: each[1].next_offset))

    def _committed(self, consumer: Consumer, numbers: list[int]) -> dict[int, TopicPartition]:
        """Without offsets of a deleted topic. An offset that a person has set has no metadata."""
        found = consumer.committed(self._places(numbers), self._timeout_s) if numbers else []
        for each in found:
            if each.error:
                raise KafkaException(each.error)
        valid = (each for each in found if (each.metadata or self._topic_id) == self._topic_id)
        return {each.partition: each for each in valid if each.offset >= 0}

    def _first_offsets(self, consumer: Consumer, numbers: list[int]) -> dict[int, int]:
        starts = dict.fromkeys(numbers, OFFSET_BEGINNING)
        if self._since_ms and numbers:
            # The ends first: a record that arrives between the two questions must not be skipped.
            ends = {number: self._watermarks(consumer, number)[1] for number in numbers}
            times = [TopicPartition(self._topic, number, self._since_ms) for number in numbers]
            for each in consumer.offsets_for_times(times, self._timeout_s):
                if each.error:
                    raise KafkaException(each.error)
                found: int | None = each.offset
                if each.offset < 0:
                    found = self._reader.first_kept_after(each.partition, self._since_ms - 1)
                starts[each.partition] = ends[each.partition] if found is None else found
        return starts

    def _lose(self, consumer: Consumer, places: list[TopicPartition]) -> None:
        """Opening a partition takes many requests, during which a process that stalls often would
        be expelled each time. An outdated progress is as harmless as that of a stalled member.
        """
        self._lost |= {number: each for number, each in self.partitions.items() if each.is_fresh}
        self._revoke(consumer, places)

    def _revoke(self, consumer: Consumer, places: list[TopicPartition]) -> None:
        for place in places:
            if (partition := self.partitions.pop(place.partition, None)) is not None:
                partition.is_revoked = True
                partition.fetched.clear()
                if partition.is_paused:  # the client would remember that
                    consumer.resume([place])
                    partition.is_paused = False
        consumer.incremental_unassign(places)
