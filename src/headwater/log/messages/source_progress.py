"""How far a kind has read one partition of a source.

The log holds this progress as a state without an owner. Its ``data`` has the marks by offset, and
its ``metadata`` has the other fields.

A partition that loses its tail gives the lost offsets to new records. The *marks* describe the
records that were read, so that a new record with an old offset can be recognised.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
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

_EXACT_OFFSETS = 64
"""This many of the newest offsets have a mark each."""
_MARKS_APART = 8
"""An older mark covers up to an eighth as many offsets as lie between it and the exact marks."""

OffsetRanges = tuple[tuple[int, int], ...]
"""Sorted ranges of offsets. Each includes its start and excludes its end."""


def progress_id(kind: str, topic: str, partition: int) -> str:
    """The id of the state that holds a kind's progress in a partition."""
    return prefixed_id(f"{PROGRESS_PREFIX}{partition}:", f"{topic}:{kind}")


def source_of(state_id: str) -> tuple[str, str]:
    """The kind in a :func:`progress_id`, and the partition, as in ``tickets[3]``."""
    partition, _, rest = state_id.removeprefix(PROGRESS_PREFIX).partition(":")
    topic, _, kind = rest.partition(":")
    return kind, f"{topic}[{partition}]"


class RecordMark(NamedTuple):
    """Describes the records after the previous mark, up to and including ``offset``."""

    offset: int
    fingerprint: int | None
    """The timestamp and a short checksum of the record at ``offset``; None if they are unknown."""
    earliest_ms: int | None
    """The lowest timestamp of the records; None if they were skipped without being read."""
    latest_ms: int
    """The highest timestamp of the records, or the time at which they were skipped."""

    @classmethod
    def of(cls, offset: int, at_ms: int, key: bytes | None, value: bytes | None) -> RecordMark:
        """The mark of one record."""
        # Only eight bits, because a longer checksum could confirm a guess of erased content.
        checksum = crc32(value or b"", crc32(key or b"")) & 0xFF
        fingerprint = ((at_ms % (1 << 44)) << 8) | checksum
        return cls(offset, fingerprint, at_ms, at_ms)


class SourceProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The records below ``position`` are finished, except for those in ``waiting``."""

    topic_id: str
    position: int = -1
    """A negative position stands for the partition's oldest record."""
    waiting: OffsetRanges = ()
    reading: int = 0
    """See `SourcePosition`. It is the time of the first read, or of the last reset of the group."""
    reuses: tuple[tuple[int, int], ...] = ()
    """For each reuse of offsets, the first reused offset and the time when it was detected."""
    alert: tuple[int, str] = 0, ""
    """When the last reuse was detected, and the text of its alert."""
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
        marks = sorted([int(offset), *fields] for offset, fields in document["data"].items())
        return msgspec.convert({**document["metadata"], "marks": marks}, cls)

    def ops(self, before: SourceProgress | None) -> list[Op]:
        """The patch that turns the stored progress ``before`` into this one."""
        ops: list[Op] = []
        if before is None:
            ops.append((SET, ("session_id",), "source"))
        old_fields = {} if before is None else asdict(before)
        new_fields = asdict(self)
        old_marks = set(old_fields.get("marks", ()))
        new_marks = set(new_fields.pop("marks"))
        for name, value in new_fields.items():
            if value != old_fields.get(name):
                ops.append((SET, ("metadata", name), _as_lists(value)))
        # Removals come first, because a changed mark is among both the removed and the added ones.
        ops += [(REMOVE, ("data", str(mark.offset))) for mark in sorted(old_marks - new_marks)]
        for offset, *fields in sorted(new_marks - old_marks):
            ops.append((SET, ("data", str(offset)), fields))
        return ops

    @property
    def next_offset(self) -> int:
        """The offset of the first record that is not finished."""
        if not self.waiting:
            return self.position
        start, _ = self.waiting[0]
        return start

    def unfinished_between(self, start: int, end: int) -> int:
        """How many offsets from ``start`` to before ``end`` are not finished."""
        count = max(0, end - max(start, self.position))
        for waiting_start, waiting_end in self.waiting:
            if waiting_start >= end:
                break
            count += max(0, min(end, waiting_end) - max(start, waiting_start))
        return count

    def advanced(
        self, position: int, unfinished: Iterable[int] = (), marks: Sequence[RecordMark] = ()
    ) -> SourceProgress:
        """The progress once all records below ``position`` are finished, except the ``unfinished``.

        ``marks`` describe the records that were read for the first time.
        """
        waiting_ahead = [
            (max(start, position), end) for start, end in self.waiting if end > position
        ]
        waiting_below = [(offset, offset + 1) for offset in unfinished]
        return replace(
            self,
            position=max(position, self.position),
            waiting=_coalesced(waiting_below + waiting_ahead),
            marks=_thinned([*self.marks, *marks]) if marks else self.marks,
        )

    def reset_to(self, offset: int, now_ms: int) -> SourceProgress:
        """The progress at the beginning of a new reading, which starts at ``offset``."""
        waiting = ((offset, self.position),) if offset < self.position else ()
        reading = max(now_ms, self.reading + 1)
        return replace(self, waiting=waiting, reading=reading, reset_from=self.next_offset)

    def first_reused(self, record: RecordMark, intact_until: int) -> int | None:
        """Check whether a record below ``position`` is the one that was read at its offset.

        Returns None if it is, and otherwise the offset from which all records count as new.
        ``intact_until`` is the offset of a mark whose record was found unchanged.
        """
        index = bisect_left(self.marks, record.offset, key=_offset)
        if index == len(self.marks):
            # Only transaction markers and aborted records followed the last mark.
            return record.offset
        mark = self.marks[index]  # the mark that covers the record's offset
        has_fingerprint = record.offset == mark.offset and mark.fingerprint is not None
        differs = has_fingerprint and mark.fingerprint != record.fingerprint
        is_later = record.latest_ms > mark.latest_ms
        if mark.earliest_ms is None:
            # The records were skipped unread. A later timestamp may only mean that a producer's
            # clock was ahead, so it does not count where the partition is known to be intact.
            is_new = differs or (is_later and record.offset > intact_until)
            return record.offset if is_new else None
        if is_later and record.latest_ms > self.marks[-1].latest_ms:
            return record.offset
        is_earlier = record.latest_ms < mark.earliest_ms
        if differs or is_later or is_earlier:
            # The timestamps do not show where the new records begin. Repeating a record does less
            # harm than missing one, so all that the mark covers count as new.
            return self.marks[index - 1].offset + 1 if index else -1
        return None

    def reused_from(self, offset: int, now_ms: int) -> SourceProgress:
        """The progress after the partition has reused its offsets from ``offset`` on.

        It forgets the records that had these offsets, and gets an alert.
        """
        # The time names the reuse in `history_at`, so it must differ from that of the last one.
        last_reuse_ms, _ = self.alert
        reuse_ms = max(now_ms, last_reuse_ms + 1)
        alert = (
            f"has lost its records at offsets {max(0, offset)} to {self.position - 1}"
            "; new records have these offsets, and are delivered"
        )
        index = bisect_left(self.marks, offset, key=_offset)
        marks = self.marks[:index]
        first_unmarked = marks[-1].offset + 1 if marks else 0
        if index < len(self.marks) and offset > first_unmarked:
            # The first dropped mark also covered offsets below the reuse. These keep its times.
            marks += (self.marks[index]._replace(offset=offset - 1, fingerprint=None),)
            alert += (
                f"; offsets {first_unmarked} to {offset - 1} count as old by their timestamps alone"
            )
        waiting = tuple((start, min(end, offset)) for start, end in self.waiting if start < offset)
        earlier_reuses = [(start, at_ms) for start, at_ms in self.reuses if start < offset]
        return replace(
            self,
            position=offset,
            waiting=waiting,
            reuses=(*earlier_reuses, (offset, reuse_ms)),
            alert=(reuse_ms, alert),
            events_id="",
            marks=marks,
        )

    def history_at(self, offset: int) -> str:
        """A name that no other record with this offset in this partition has had.

        It is the topic's id, followed by the time of the last reuse that included the offset.
        """
        for start, reuse_ms in reversed(self.reuses):
            if start <= offset:
                return f"{self.topic_id}:{reuse_ms}"
        return self.topic_id

    def position_of(self, partition: str, offset: int) -> SourcePosition:
        """The position by which an inbox identifies a record of a partition like ``tickets[3]``."""
        return SourcePosition(f"{partition}:{self.history_at(offset)}", offset, self.reading)


def _offset(mark: RecordMark) -> int:
    return mark.offset


def _as_lists(value: object) -> object:
    """A value with its tuples, also nested ones, converted to lists."""
    return [_as_lists(item) for item in value] if isinstance(value, tuple) else value


def _coalesced(ranges: Iterable[tuple[int, int]]) -> OffsetRanges:
    """Sorted ranges, with adjacent ones joined."""
    joined: list[tuple[int, int]] = []
    previous_end = None
    for start, end in ranges:
        if start == previous_end:
            start, _ = joined.pop()
        joined.append((start, end))
        previous_end = end
    return tuple(joined)


def _thinned(marks: Sequence[RecordMark]) -> tuple[RecordMark, ...]:
    """The marks with old neighbours merged, so that their number grows only logarithmically."""
    exact_from = marks[-1].offset - _EXACT_OFFSETS
    kept = list(marks[:2])
    for mark in marks[2:]:
        last = kept[-1]
        merged_span = mark.offset - kept[-2].offset
        is_old_enough = merged_span * _MARKS_APART <= exact_from - mark.offset
        # The times of read and of skipped records mean different things, and cannot be merged.
        if is_old_enough and (last.earliest_ms is None) == (mark.earliest_ms is None):
            earliest_ms = None
            if last.earliest_ms is not None and mark.earliest_ms is not None:
                earliest_ms = min(last.earliest_ms, mark.earliest_ms)
            latest_ms = max(last.latest_ms, mark.latest_ms)
            kept[-1] = RecordMark(mark.offset, mark.fingerprint, earliest_ms, latest_ms)
        else:
            kept.append(mark)
    return tuple(kept)
