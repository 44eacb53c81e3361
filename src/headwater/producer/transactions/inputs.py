"""The input of a transaction: which messages a consumer may still commit.

Kafka only checks that the consumer is a current member of its group. It does not check that the
consumer still has the partition, or that no other member has consumed the message meanwhile.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator, Mapping
from itertools import pairwise
from typing import NoReturn

from confluent_kafka import Consumer, Message, TopicPartition

from headwater.concurrency.locks import SafeLock
from headwater.errors import ChangeRejected, InputRevoked
from headwater.kafka.errors import mapped, to_headwater
from headwater.kafka.offsets import offset_of

InputPartition = tuple[int, str, int]
"""The ``id()`` of a consumer, a topic, and a partition. One is made for each consumed message."""

_MOST_GAPS = 10_000
_MOST_REFUSALS = 25


class InputGaps:
    """Offsets that a consumer's commits have passed without consuming them, as happens when threads
    finish messages out of order. No other member receives these offsets, so each can still be
    consumed once. Thread-safe.
    """

    def __init__(self) -> None:
        self._lock = SafeLock()
        self._gaps: deque[tuple[InputPartition, range]] = deque(maxlen=_MOST_GAPS)
        """The newest gaps, each with its partition."""
        self._refusals: deque[object] = deque(maxlen=_MOST_GAPS)
        """The messages that were refused most recently, once for each refusal."""

    def count_refusal(self, message: object) -> int:
        """Note that a message was refused; returns how often that has happened lately."""
        with self._lock:
            self._refusals.append(message)
            return self._refusals.count(message)

    def has(self, input_partition: InputPartition, offset: int) -> bool:
        """Whether a commit has passed the offset, and it was not consumed since."""
        with self._lock:
            return any(
                offset in gap and gap_partition == input_partition
                for gap_partition, gap in reversed(self._gaps)
            )

    def consumed(
        self, input_partition: InputPartition, committed: int, offsets: Collection[int]
    ) -> None:
        """Note that ``offsets`` were consumed while the group's offset was ``committed``."""
        with self._lock:
            # The range that this commit passes, and each earlier gap from which it consumes.
            spans = [range(committed, max(offsets))]
            if min(offsets) < committed:
                for gap_partition, gap in list(self._gaps):
                    if gap_partition != input_partition:
                        continue
                    if any(offset in gap for offset in offsets):
                        self._gaps.remove((gap_partition, gap))
                        spans.append(gap)
            for span in spans:
                self._gaps.extend((input_partition, gap) for gap in _split_around(span, offsets))


def _split_around(span: range, offsets: Collection[int]) -> Iterator[range]:
    """The non-empty ranges that are left of ``span`` without ``offsets``."""
    inside = sorted(offset for offset in offsets if offset in span)
    for before, after in pairwise([span.start - 1, *inside, span.stop]):
        if before + 1 < after:
            yield range(before + 1, after)


class TransactionInput:
    """The messages of one consumer that a transaction consumes."""

    def __init__(self, consumer: Consumer, gaps: InputGaps) -> None:
        self.consumer = consumer
        self.offsets: dict[InputPartition, set[int]] = {}
        self._gaps = gaps
        self._committed: dict[InputPartition, int] = {}
        """The group's offsets as :meth:`validate` has read them."""

    def add(self, message: Message) -> None:
        """Consume this message, too."""
        input_partition = id(self.consumer), message.topic() or "", message.partition() or 0
        self.offsets.setdefault(input_partition, set()).add(offset_of(message))

    def validate(self, timeout_s: float) -> tuple[list[TopicPartition], object]:
        """The offsets to commit, and the group's metadata. Raises :class:`InputRevoked`."""
        with mapped("checking the input of a transaction"):
            # The metadata is taken first. Kafka then refuses it after any rebalance that comes too
            # late for the checks below.
            group = self.consumer.consumer_group_metadata()
            assigned = [
                partition
                for partition in self.consumer.assignment()
                if self._key_of(partition) in self.offsets
            ]
            positions = self._offsets_by_partition(self.consumer.position(assigned))
            committed = self.consumer.committed(assigned, timeout_s) if assigned else []
        self._committed = self._offsets_by_partition(committed)
        if refused := sorted(self._refused(positions)):
            self._raise_refusal(refused)
        to_commit = []
        for input_partition, offsets in self.offsets.items():
            _, topic, partition = input_partition
            # A message from a gap must not move the group back.
            end = max(self._committed[input_partition], max(offsets) + 1)
            to_commit.append(TopicPartition(topic, partition, end))
        return to_commit, group

    def _raise_refusal(self, refused: list[tuple[str, int, int]]) -> NoReturn:
        topic, partition, offset = refused[0]
        refusals = self._gaps.count_refusal((id(self.consumer), topic, partition, offset))
        if refusals > _MOST_REFUSALS:
            # This is no Conflict, since a program that retries every Conflict would never end.
            raise ChangeRejected(
                f"{topic}[{partition}]@{offset} was refused {_MOST_REFUSALS} times, and a "
                "retry cannot succeed: drop the message on InputRevoked. To consume it again "
                "on purpose, move the group back with consumer.commit(offsets=...)"
            )
        raise InputRevoked(
            f"{topic}[{partition}]@{offset}: the partition was revoked from this consumer, or "
            "its group has consumed the message already; the transaction changed nothing: "
            "drop the message and poll again",
            refused,
        )

    def _offsets_by_partition(self, answers: list[TopicPartition]) -> dict[InputPartition, int]:
        for answer in answers:
            if answer.error is not None:
                raise to_headwater(answer.error, f"reading the group's offsets in {answer.topic}")
        # librdkafka reports a missing offset as a negative one.
        return {self._key_of(answer): max(0, answer.offset) for answer in answers}

    def _key_of(self, partition: TopicPartition) -> InputPartition:
        return id(self.consumer), partition.topic, partition.partition

    def _refused(self, positions: Mapping[InputPartition, int]) -> Iterator[tuple[str, int, int]]:
        """The topic, partition and offset of each message that must not be committed. ``positions``
        has the consumer's position in each partition that is still assigned to it.
        """
        for input_partition, offsets in self.offsets.items():
            _, topic, partition = input_partition
            is_assigned = input_partition in positions
            # A message beyond the position is from an earlier assignment, and will come again.
            unconsumed = range(
                self._committed.get(input_partition, 0), positions.get(input_partition, 0)
            )
            for offset in offsets:
                if offset in unconsumed:
                    continue
                if is_assigned and self._gaps.has(input_partition, offset):
                    continue
                yield topic, partition, offset

    def conclude(self) -> None:
        """After the commit: update the gaps. A repeated call skips the partitions that are done."""
        while self._committed:
            input_partition, committed = self._committed.popitem()
            self._gaps.consumed(input_partition, committed, self.offsets[input_partition])
