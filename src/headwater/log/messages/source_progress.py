"""How far a kind has read one partition of a source. The log holds it as a state without an owner,
with the marks in ``data`` by offset, and the other fields in ``metadata``.

A partition that loses its tail gives the same offsets to new records. The marks describe the
records that were read, so that those can be told from their successors.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import NamedTuple
from zlib import crc32

import msgspec
from msgspec.structs import asdict, replace

from headwater.log.messages.inboxes import INBOX_PREFIX, SourcePosition
from headwater.state.ids import prefixed_id
from headwater.state.model import Document
from headwater.state.patch import REMOVE, SET, Op

PROGRESS_PREFIX = f"{INBOX_PREFIX}source:"
"""Every release hides ids with the prefix of inboxes, and lets none of them expire."""

_EXACT_OFFSETS, _MARKS_APART = 64, 8
"""The newest offsets have a mark each. Older marks cover up to an eighth of their distance."""

OffsetRanges = tuple[tuple[int, int], ...]
"""In order, each from its first offset to before its second."""


def progress_id(kind: str, topic: str, partition: int) -> str:
    """The id of the state."""
    return prefixed_id(f"{PROGRESS_PREFIX}{partition}:", f"{topic}:{kind}")


def source_of(state_id: str) -> tuple[str, str]:
    """The kind in a :func:`progress_id`, and the partition, as in ``tickets[3]``."""
    partition, _, rest = state_id.removeprefix(PROGRESS_PREFIX).partition(":")
    topic, _, kind = rest.partition(":")
    return kind, f"{topic}[{partition}]"


class RecordMark(NamedTuple):
    """The fingerprint of a record, and the range of the timestamps after the previous mark. If
    those records were passed over unread, `earliest_ms` is null and `latest_ms` is when.
    """

    offset: int
    fingerprint: int | None
    earliest_ms: int | None
    latest_ms: int

    @classmethod
    def of(cls, offset: int, at_ms: int, key: bytes | None, value: bytes | None) -> RecordMark:
        """The mark of one record. A longer checksum could confirm a guess of erased content."""
        checksum = crc32(value or b"", crc32(key or b"")) & 0xFF
        return cls(offset, (at_ms % (1 << 44)) << 8 | checksum, at_ms, at_ms)


class SourceProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The records below ``position`` are finished, except for those in ``waiting``."""

    topic_id: str
    position: int = -1
    """Negative for the partition's oldest record."""
    waiting: OffsetRanges = ()
    reading: int = 0
    """See `SourcePosition`. It is the time of the first read, or of the last reset of the group."""
    reuses: tuple[tuple[int, int], ...] = ()
    """The offsets from which the partition has used offsets again, each with when that was seen."""
    alert: tuple[int, str] = 0, ""
    """When the last reuse was seen, and what happened."""
    events_id: str = ""
    """The id of the topic ``events``, once the group's offset has been set from this progress."""
    marks: tuple[RecordMark, ...] = ()
    reset_from: int = -1
    """`next_offset` before the last reset of the group, for a rebuild that lacks earlier events."""
    applied_reset: int = -1
    """The offset of a reset that a rebuild has included. It counts until ``events_id`` is set."""

    @classmethod
    def of(cls, document: Document) -> SourceProgress | None:
        """The progress in a state; None if that is empty."""
        if "topic_id" not in document["metadata"]:
            return None
        marks = sorted([int(offset), *rest] for offset, rest in document["data"].items())
        return msgspec.convert({**document["metadata"], "marks": marks}, cls)

    def ops(self, before: SourceProgress | None) -> list[Op]:
        """The patch that leads to it."""
        old, new = asdict(before) if before else {}, asdict(self)
        old_marks, marks = set(old.get("marks", ())), set(new.pop("marks"))
        ops: list[Op] = [] if before else [(SET, ("session_id",), "source")]
        ops += [(SET, ("metadata", k), _listed(v)) for k, v in new.items() if v != old.get(k)]
        ops += [(REMOVE, ("data", str(each.offset))) for each in sorted(old_marks - marks)]
        return ops + [(SET, ("data", str(at)), rest) for at, *rest in sorted(marks - old_marks)]

    @property
    def next_offset(self) -> int:
        """That of the first record that is not finished."""
        return self.waiting[0][0] if self.waiting else self.position

    def unfinished_between(self, start: int, end: int) -> int:
        """How many offsets of a range are not finished."""
        ranges = (*takewhile(lambda each: each[0] < end, self.waiting), (self.position, end))
        return sum(max(0, min(end, after) - max(start, first)) for first, after in ranges)

    def advanced(
        self, position: int, unfinished: Iterable[int] = (), marks: Sequence[RecordMark] = ()
    ) -> SourceProgress:
        """With all records below a position finished but some, and with the marks of new ones."""
        ahead = [(max(first, position), after) for first, after in self.waiting if after > position]
        return replace(
            self,
            position=max(position, self.position),
            waiting=_joined([*((offset, offset + 1) for offset in unfinished), *ahead]),
            marks=_thinned([*self.marks, *marks]) if marks else self.marks,
        )

    def reset_to(self, offset: int, now_ms: int) -> SourceProgress:
        """A new reading, of the records from an offset on."""
        waiting = ((offset, self.position),) if offset < self.position else ()
        reading = max(now_ms, self.reading + 1)
        return replace(self, waiting=waiting, reading=reading, reset_from=self.next_offset)

    def first_reused(self, record: RecordMark, intact_until: int) -> int | None:
        """If a record below ``position`` is not the one that was read there: the offset from which
        all count as new. ``intact_until`` is that of a mark whose record was found unchanged.
        """
        if (index := bisect_left(self.marks, record.offset, key=_offset)) == len(self.marks):
            return record.offset  # only markers and aborted records followed the last mark
        mark = self.marks[index]
        differs = record.offset == mark.offset and mark.fingerprint not in (
            None,
            record.fingerprint,
        )
        is_later = record.latest_ms > mark.latest_ms
        if mark.earliest_ms is None:  # a producer's clock may have been ahead
            return record.offset if differs or (is_later and record.offset > intact_until) else None
        if is_later and record.latest_ms > self.marks[-1].latest_ms:
            return record.offset
        if differs or is_later or record.latest_ms < mark.earliest_ms:
            # Timestamps do not say where the new records begin, and to repeat is the lesser harm.
            return self.marks[index - 1].offset + 1 if index else -1
        return None

    def reused_from(self, offset: int, now_ms: int) -> SourceProgress:
        """Without what it knew of the records from an offset on."""
        index = bisect_left(self.marks, offset, key=_offset)
        marks, now_ms = self.marks[:index], max(now_ms, self.alert[0] + 1)
        what = f"has lost its records at offsets {max(0, offset)} to {self.position - 1}"
        what += "; new records have these offsets, and are delivered"
        if index < len(self.marks) and offset > (first := marks[-1].offset + 1 if marks else 0):
            marks += (self.marks[index]._replace(offset=offset - 1, fingerprint=None),)
            what += f"; offsets {first} to {offset - 1} count as old by their timestamps alone"
        return replace(
            self,
            position=offset,
            waiting=tuple((at, min(after, offset)) for at, after in self.waiting if at < offset),
            reuses=(*(each for each in self.reuses if each[0] < offset), (offset, now_ms)),
            alert=(now_ms, what),
            events_id="",
            marks=marks,
        )

    def history_at(self, offset: int) -> str:
        """A name that no other record with this offset in this partition has had."""
        seen = next((f":{at}" for first, at in reversed(self.reuses) if first <= offset), "")
        return self.topic_id + seen

    def position_of(self, partition: str, offset: int) -> SourcePosition:
        """By which an inbox knows a record of a partition such as ``tickets[3]``."""
        return SourcePosition(f"{partition}:{self.history_at(offset)}", offset, self.reading)


def _offset(mark: RecordMark) -> int:
    return mark.offset


def _listed(value: object) -> object:
    return [_listed(each) for each in value] if isinstance(value, tuple) else value


def _joined(ranges: Iterable[tuple[int, int]]) -> OffsetRanges:
    joined: list[tuple[int, int]] = []
    for first, after in ranges:
        joined.append((joined.pop()[0] if joined and joined[-1][1] == first else first, after))
    return tuple(joined)


def _thinned(marks: Sequence[RecordMark]) -> tuple[RecordMark, ...]:
    kept, exact_from = list(marks[:2]), marks[-1].offset - _EXACT_OFFSETS
    for mark in marks[2:]:
        last, is_near = kept[-1], False
        if (mark.offset - kept[-2].offset) * _MARKS_APART <= exact_from - mark.offset:
            is_near = (last.earliest_ms is None) == (mark.earliest_ms is None)
        if is_near:
            known = (each.earliest_ms for each in (last, mark) if each.earliest_ms is not None)
            times = min(known, default=None), max(last.latest_ms, mark.latest_ms)
            kept[-1] = RecordMark(mark.offset, mark.fingerprint, *times)
        else:
            kept.append(mark)
    return tuple(kept)
