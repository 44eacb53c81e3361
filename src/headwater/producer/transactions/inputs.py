"""The input of a transaction: which messages a consumer may still commit.

Kafka only checks that the consumer is a current member of its group, not that it still has the
partition, nor that no other member has consumed the message meanwhile.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from itertools import pairwise

from confluent_kafka import Consumer, Message, TopicPartition

from headwater.errors import ChangeRejected, InputRevoked
from headwater.kafka.errors import mapped, to_headwater
from headwater.kafka.offsets import offset_of

InputPartition = tuple[int, str, int]
"""The identity of a consumer, a topic and a partition."""

_MOST_GAPS = 10_000
_MOST_REFUSALS = 25


class InputGaps:
    """Offsets that a consumer's commits have passed without consuming them, as when threads finish
    messages out of order. No other member receives these, so each can still be consumed once.
    Thread-safe.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._gaps: deque[tuple[InputPartition, range]] = deque(maxlen=_MOST_GAPS)
        self._refusals: deque[object] = deque(maxlen=_MOST_GAPS)

    def count_refusal(self, message: object) -> int:
        """Note that a message was refused; returns how often that has happened lately."""
        with self._lock:
            self._refusals.append(message)
            return self._refusals.count(message)

    def has(self, place: InputPartition, offset: int) -> bool:
        """Whether the offset was passed, and not consumed since."""
        with self._lock:
            return any(offset in gap and at == place for at, gap in reversed(self._gaps))

    def consumed(self, place: InputPartition, committed: int, offsets: Collection[int]) -> None:
        """``offsets`` were consumed when the group was at ``committed``."""
        with self._lock:
            spans = [range(committed, max(offsets))]
            for at, gap in list(self._gaps) if min(offsets) < committed else ():
                if at == place and any(offset in gap for offset in offsets):
                    self._gaps.remove((at, gap))
                    spans.append(gap)
            self._gaps.extend((place, gap) for span in spans for gap in _without(span, offsets))


def _without(span: range, offsets: Collection[int]) -> Iterator[range]:
    edges = [span.start - 1, *sorted(each for each in offsets if each in span), span.stop]
    return filter(None, (range(before + 1, after) for before, after in pairwise(edges)))


class TransactionInput:
    """The messages of one consumer that a transaction consumes."""

    def __init__(self, consumer: Consumer, gaps: InputGaps) -> None:
        self.consumer = consumer
        self.offsets: dict[InputPartition, set[int]] = {}
        self._gaps = gaps
        self._committed: dict[InputPartition, int] = {}

    def add(self, message: Message) -> None:
        """Consume this message, too."""
        place = id(self.consumer), message.topic() or "", message.partition() or 0
        self.offsets.setdefault(place, set()).add(offset_of(message))

    def validate(self, timeout_s: float) -> tuple[list[TopicPartition], object]:
        """The offsets to commit, and the group's metadata. Raises :class:`InputRevoked`."""
        with mapped("checking the input of a transaction"):
            # First: Kafka refuses this metadata after any rebalance that the checks do not see.
            group = self.consumer.consumer_group_metadata()
            assigned = [p for p in self.consumer.assignment() if self._place(p) in self.offsets]
            positions = self._by_place(self.consumer.position(assigned))
            found = self.consumer.committed(assigned, timeout_s) if assigned else []
        self._committed = self._by_place(found)
        if refused := sorted(self._refused(positions)):
            topic, partition, offset = refused[0]
            if self._gaps.count_refusal((id(self.consumer), *refused[0])) > _MOST_REFUSALS:
                # Not a Conflict: a program that retries each of those would never end.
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
        ends = {p: max(self._committed[p], max(each) + 1) for p, each in self.offsets.items()}
        return [TopicPartition(*place[1:], end) for place, end in ends.items()], group

    def _by_place(self, found: list[TopicPartition]) -> dict[InputPartition, int]:
        for each in found:
            if each.error is not None:
                raise to_headwater(each.error, f"reading the group's offsets in {each.topic}")
        return {self._place(each): max(0, each.offset) for each in found}

    def _place(self, partition: TopicPartition) -> InputPartition:
        return id(self.consumer), partition.topic, partition.partition

    def _refused(self, positions: Mapping[InputPartition, int]) -> Iterator[tuple[str, int, int]]:
        for place, offsets in self.offsets.items():
            # What lies beyond the position is from an earlier assignment, and will come again.
            unconsumed = range(self._committed.get(place, 0), positions.get(place, 0))
            for offset in offsets:
                if not (
                    offset in unconsumed or (place in positions and self._gaps.has(place, offset))
                ):
                    yield place[1], place[2], offset

    def conclude(self) -> None:
        """The transaction was committed."""
        while self._committed:
            place, committed = self._committed.popitem()
            self._gaps.consumed(place, committed, self.offsets[place])
