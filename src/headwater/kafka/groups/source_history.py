"""Checks that an application's topic still has the records that were read from it.

A consumer does not notice a lost tail if the partition has grown past its position again, unless
the leader epochs differ. After a return to a disk image they need not.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from confluent_kafka import Message

from headwater.errors import Unavailable, Unprovable
from headwater.kafka.consume.reader import TopicReader
from headwater.kafka.offsets import offset_of
from headwater.log.messages.source_progress import RecordMark, SourceProgress

_FIRST_LOOK, _FURTHER = 4, 8
_SAME_AFTER_LOSS = 3
"""So many marks in a row must match: with equal timestamps, one in 256 does so by chance."""


class IntactPart(NamedTuple):
    """The newest ``mark`` whose record a partition still has, the first offset that it has after
    that, and its ``end``.
    """

    mark: RecordMark | None
    next_offset: int
    end: int


def mark_of(message: Message) -> RecordMark:
    """The mark of one record."""
    return RecordMark.of(offset_of(message), message.timestamp()[1], message.key(), message.value())


def intact_part(topic: TopicReader, number: int, marks: Sequence[RecordMark]) -> IntactPart:
    """Usually by reading one record. A missing one proves no loss: the topic may be compacted."""
    first, end = topic.range(number)
    same, needed = list[RecordMark](), 1
    for mark in reversed(marks):
        found = topic.get(number, mark.offset) if first <= mark.offset < end else None
        if found is None or mark.fingerprint is None:
            continue
        if mark_of(found).fingerprint == mark.fingerprint:
            same.append(mark)
        else:
            same, needed = [], _SAME_AFTER_LOSS
        if len(same) == needed:
            break
    return IntactPart(same[0], same[0].offset + 1, end) if same else IntactPart(None, first, end)


def last_mark(topic: TopicReader, number: int, start: int, end: int) -> RecordMark | None:
    """That of the last record in a range of offsets."""
    parts = topic.scan_back(number, start, end, _FIRST_LOOK, _FURTHER)
    return next((mark_of(found[-1]) for found in map(list, parts) if found), None)


def skipped_to(
    topic: TopicReader, number: int, progress: SourceProgress, offset: int, now_ms: int
) -> SourceProgress:
    """A progress with all below an offset finished, and a mark for what it has not read of that."""
    if offset <= max(0, progress.position):
        return progress.advanced(offset)
    mark, (first, end) = RecordMark(offset - 1, None, None, now_ms), topic.range(number)
    if offset <= end and (last := last_mark(topic, number, max(first, progress.position), offset)):
        mark = last._replace(earliest_ms=None, latest_ms=max(now_ms, last.latest_ms))
    return progress.advanced(offset, marks=[mark])


def check_unchanged(topic: TopicReader, read: Mapping[int, Sequence[RecordMark]]) -> None:
    """Read the consecutive records of some partitions again, side by side. Raises
    :class:`Unavailable` if they differ.
    """
    try:
        _compare(topic, read)
    except Unprovable:  # retention has deleted some
        firsts = {number: topic.range(number)[0] for number in read}
        _compare(topic, {n: [m for m in read[n] if m.offset >= firsts[n]] for n in read})


def _compare(topic: TopicReader, read: Mapping[int, Sequence[RecordMark]]) -> None:
    spans = {n: (marks[0].offset, marks[-1].offset + 1) for n, marks in read.items() if marks}
    found: dict[int, list[RecordMark]] = {number: [] for number in spans}
    for number, batch, _ in topic.scan_many(spans) if spans else ():
        found[number] += map(mark_of, batch)
    for number, marks in found.items():
        if [each[:2] for each in marks] != [each[:2] for each in read[number]]:
            raise Unavailable(f"{topic.name}[{number}] no longer has records that were read")
