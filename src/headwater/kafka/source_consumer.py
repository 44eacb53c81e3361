"""Reads an application's topic in a consumer group, and commits only finished records."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    TopicPartition,
)

from headwater.config import Config
from headwater.errors import TopicMismatch, Unavailable
from headwater.kafka import clients
from headwater.kafka.errors import is_retryable, mapped, to_headwater
from headwater.kafka.identity import id_by_full_name
from headwater.kafka.membership import GroupMember
from headwater.kafka.offsets import offset_of, watermarks
from headwater.kafka.outcomes import header_pairs
from headwater.log.deadletters import Header

log = logging.getLogger("headwater.kafka")

_TUNING = clients.FOLLOWING | {"fetch.message.max.bytes": 256 << 10, "fetch.queue.backoff.ms": 100}
_BATCH = 500
_HELD_RECORDS, _HELD_BYTES = 200, 1 << 20
"""A partition is paused with so much that is not finished, and resumed with less than half."""
_IDLE_CHECK_S = 30.0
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


@dataclass(slots=True, eq=False)
class SourcePartition:
    """One assignment of a partition. Offsets are negative while they are unknown."""

    number: int
    stream: str
    """Its name, which no partition of another topic with the same name has."""
    position: int
    """After the last record that was read."""
    committed: int
    end: int = -1
    unfinished: dict[int, int] = field(default_factory=dict)
    """The sizes of records by offset, in order. The caller removes each when it is finished."""
    is_paused: bool = False
    is_revoked: bool = False
    has_gap: bool = False

    @property
    def next_offset(self) -> int:
        """Where a successor has to begin."""
        return next(iter(self.unfinished), self.position)


class SourceConsumer:
    """A member of the first of ``groups``. A partition without a committed offset begins at that
    of the other groups, or else at ``since_ms``. For one thread. After an error, use a new one.
    """

    def __init__(self, config: Config, topic: str, groups: Sequence[str], since_ms: int) -> None:
        self._config, self._topic, self._groups, self._since_ms = config, topic, groups, since_ms
        self._timeout_s = config.read_timeout.total_seconds()
        self._admin = clients.admin(config)
        if (found := id_by_full_name(self._admin, config, topic)) is None:
            raise TopicMismatch(f"the topic {topic} does not exist; create it")
        self._topic_id = found
        self.partitions: dict[int, SourcePartition] = {}
        self.gaps: list[tuple[RawRecord, int]] = []
        """Ranges that Kafka deleted before they were read: the first record, and the length."""
        self._checked_s = self._ends_s = time.monotonic()
        self._member = GroupMember(
            config,
            groups[0],
            topic,
            _TUNING,
            on_assign=self._assign,
            on_revoke=self._revoke,
            on_lost=self._revoke,
        )

    @property
    def joined(self) -> bool:
        """Whether the group has admitted it."""
        return self._member.joined

    def read(self, timeout_s: float) -> list[tuple[SourcePartition, RawRecord]]:
        """The next records, each of which is ``unfinished`` now."""
        with mapped(f"reading {self._topic}"):
            self._pause_and_resume()
        before = dict(self.partitions)
        messages = self._member.read(timeout_s, _BATCH)
        if any(self.partitions.get(number, old) is not old for number, old in before.items()):
            # Records of the former assignment would overtake earlier ones that are read again.
            raise Unavailable(f"partitions of {self._topic} were revoked and assigned at once")
        if messages or time.monotonic() - self._checked_s > _IDLE_CHECK_S:
            self._check_topic()
        with mapped(f"reading {self._topic}"):
            return [found for message in messages if (found := self._take(message))]

    def commit(self) -> None:
        """Store where each partition continues. What fails is sent again with the next call."""
        moved = {p: p.next_offset for p in self.partitions.values() if p.next_offset > p.committed}
        places = [
            TopicPartition(self._topic, partition.number, offset, self._topic_id)
            for partition, offset in moved.items()
        ]
        try:
            answers = self._consumer.commit(offsets=places, asynchronous=False) if places else []
        except KafkaException as error:
            log.warning("group %s: offsets were not committed: %s", self._groups[0], error)
            return
        failed = {each.partition for each in answers or () if each.error}
        for partition, offset in moved.items():
            partition.committed = partition.committed if partition.number in failed else offset
        if any(p.has_gap and p.committed == p.position for p in self.partitions.values()):
            raise Unavailable(f"{self._topic} is read again, after records that were deleted")

    def lags(self) -> dict[int, int]:
        """For each partition, the offsets between its first unfinished record and its end."""
        now_s = time.monotonic()
        if is_due := now_s - self._ends_s > _ENDS_S:
            self._ends_s = now_s
        for partition in self.partitions.values():
            # Only a fetch updates the client's cache.
            is_cached = not (is_due and partition.is_paused)
            with suppress(KafkaException):
                ends: tuple[int, int] | None = self._consumer.get_watermark_offsets(
                    TopicPartition(self._topic, partition.number), _ENDS_TIMEOUT_S, is_cached
                )
                partition.end = max(partition.end, partition.position, ends[1] if ends else -1)
        known = (p for p in self.partitions.values() if 0 <= p.next_offset <= p.end)
        return {each.number: each.end - each.next_offset for each in known}

    def close(self) -> None:
        """Leave the group."""
        self._member.close()

    @property
    def _consumer(self) -> Consumer:
        return self._member.consumer

    def _places(self, numbers: Iterable[int]) -> list[TopicPartition]:
        return [TopicPartition(self._topic, number) for number in numbers]

    def _check_topic(self) -> None:
        """After a read, so that no record of a new topic counts as a repeat of the old one's."""
        if id_by_full_name(self._admin, self._config, self._topic) != self._topic_id:
            raise Unavailable(f"the topic {self._topic} was deleted")
        self._checked_s = time.monotonic()

    def _take(self, message: Message) -> tuple[SourcePartition, RawRecord] | None:
        number, error = message.partition(), message.error()
        partition = None if number is None else self.partitions.get(number)
        if error is not None:
            self._take_error(partition, message, error)
            return None
        if partition is None or (offset := offset_of(message)) < partition.position:
            return None
        partition.position, partition.unfinished[offset] = offset + 1, len(message)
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
        elif error.code() == KafkaError._AUTO_OFFSET_RESET and partition is not None:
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
                f"{self._groups[0]} is at {partition.position}"
            )
        lost = RawRecord(self._topic, partition.number, partition.position)
        self.gaps.append((lost, first - partition.position))
        partition.position, partition.has_gap = first, True

    def _watermarks(self, consumer: Consumer, number: int) -> tuple[int, int]:
        place = TopicPartition(self._topic, number)
        if not (found := watermarks(consumer, place, self._timeout_s)):
            raise Unavailable(f"the offsets of {self._topic}[{number}] are unknown")
        return found

    def _pause_and_resume(self) -> None:
        for partition in self.partitions.values():
            sizes = partition.unfinished.values()
            share = max(len(sizes) / _HELD_RECORDS, sum(sizes) / _HELD_BYTES)
            if (is_full := share >= (0.5 if partition.is_paused else 1)) != partition.is_paused:
                switch = self._consumer.pause if is_full else self._consumer.resume
                switch(self._places([partition.number]))
                partition.is_paused = is_full

    def _assign(self, consumer: Consumer, places: list[TopicPartition]) -> None:
        numbers = [place.partition for place in places]
        own = self._committed(consumer, numbers)
        starts = self._first_offsets(consumer, [n for n in numbers if n not in own]) | own
        consumer.incremental_assign([TopicPartition(self._topic, n, starts[n]) for n in numbers])
        for number in numbers:
            stream = f"{self._topic}[{number}]:{self._topic_id}"
            self.partitions[number] = SourcePartition(
                number, stream, max(-1, starts[number]), own.get(number, -1)
            )
        log.info("group %s: has partitions %s", self._groups[0], sorted(self.partitions))

    def _committed(self, consumer: Consumer, numbers: list[int]) -> dict[int, int]:
        """Without offsets of a deleted topic. An offset that a person has set has no metadata."""
        found = consumer.committed(self._places(numbers), self._timeout_s) if numbers else []
        for each in found:
            if each.error:
                raise KafkaException(each.error)
        valid = (each for each in found if (each.metadata or self._topic_id) == self._topic_id)
        return {each.partition: each.offset for each in valid if each.offset >= 0}

    def _first_offsets(self, consumer: Consumer, numbers: list[int]) -> dict[int, int]:
        starts = dict.fromkeys(numbers, OFFSET_BEGINNING)
        if self._since_ms and numbers:
            # The ends first: a record that arrives between the two questions must not be skipped.
            ends = {number: self._watermarks(consumer, number)[1] for number in numbers}
            times = [TopicPartition(self._topic, number, self._since_ms) for number in numbers]
            for each in consumer.offsets_for_times(times, self._timeout_s):
                if each.error:
                    raise KafkaException(each.error)
                starts[each.partition] = each.offset if each.offset >= 0 else ends[each.partition]
        for group in self._groups[1:] if numbers else ():
            with closing(clients.consumer(self._config, {}, group_id=group)) as former:
                for number, offset in self._committed(former, numbers).items():
                    starts[number] = max(starts[number], offset)
        return starts

    def _revoke(self, consumer: Consumer, places: list[TopicPartition]) -> None:
        for place in places:
            if (partition := self.partitions.pop(place.partition, None)) is not None:
                partition.is_revoked = True
                if partition.is_paused:  # the client would remember that
                    consumer.resume([place])
        consumer.incremental_unassign(places)
