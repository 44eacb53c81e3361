"""Rewrites the offsets in records that are restored from a backup, because they get new ones.

Snapshots refer to each other, and the index to them, by offset. This replaces only those numbers in
the encoded bytes, in a tenth of the time of decoding and encoding; a test verifies that the results
are equal. Records of older schemas are decoded.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from headwater.errors import CorruptData
from headwater.log.checkpoints import decode_state, encode_state
from headwater.log.records import encode_long
from headwater.log.snapshots import encoding
from headwater.wire import Record, codec

Place = Callable[[int], int | None]
"""Returns the new offset of a record of the same partition, or None if it was deleted."""


class Lost(CorruptData):
    """An index entry that refers to a snapshot which is not in the backup."""


class Relocation:
    """Rewrites the records of one partition.

    ``events_start``, above 0, is the start of the new, empty partition of events. All events that
    the snapshots include are before it. It is None if the events keep their offsets. ``hole`` is an
    offset of snapshots without a record, to which references to deleted records are changed.
    """

    def __init__(self, place: Place, events_start: int | None, hole: int) -> None:
        self._place = place
        self._events_start = events_start
        self._hole = hole
        # Below the start of events, so that a replay recognises that later ones were deleted.
        self._behind_snapshot = None if events_start is None else events_start - 1
        self._events = b"" if events_start is None else encode_long(events_start - 1)

    def snapshot(self, value: bytes) -> bytes:
        """Rewrite a record of snapshots, but not a chunk."""
        try:
            return self._spliced_snapshot(value)
        except LookupError, ValueError:
            return self.snapshot_slowly(value)

    def entry(self, value: bytes) -> bytes:
        """Rewrite an index entry. Raises :class:`Lost` if a snapshot of its chain is missing."""
        try:
            return self._spliced_entry(value)
        except LookupError, ValueError:
            return self.entry_slowly(value)

    def state(self, value: bytes) -> bytes | None:
        """Rewrite the reference to a checkpoint's snapshot; None if that was deleted."""
        state = decode_state(value)
        offset = self._place(state.offset)
        return (
            None if offset is None else encode_state(msgspec.structs.replace(state, offset=offset))
        )

    def position(self, partition: int, value: bytes | None, written_at: int) -> bytes:
        """The compactor's position at the start of the new partition of events. ``value`` is the
        record in the backup, if there is one.
        """
        before = dict.fromkeys(("repeats", "stale", "conflicts", "dead_letters"), 0)
        record = before if value is None else codec("Position").decode(value)
        return codec("Position").encode(
            {
                "node_id": "",
                **record,
                "partition": partition,
                "next_offset": self._events_start,
                "updated_at": written_at,
                "skips": 0,  # a backup has none
            }
        )

    def snapshot_slowly(self, value: bytes) -> bytes:
        """Like :meth:`snapshot`, by decoding it."""
        schema = encoding.snapshot_codec(value)
        record = schema.decode(value)
        if self._behind_snapshot is not None:
            record["events_offset"] = self._behind_snapshot
        record["chunks"] = [self._moved(each) for each in record["chunks"]]
        self._move(record["previous"])
        return schema.encode(record)

    def entry_slowly(self, value: bytes) -> bytes:
        """Like :meth:`entry`, by decoding it."""
        record = codec("SnapshotIndex").decode(value)
        for pointer in record["snapshots"]:
            pointer["offset"] = self._kept(pointer["offset"])
        return codec("SnapshotIndex").encode(record)

    def _moved(self, offset: int) -> int:
        found = self._place(offset)
        return self._hole if found is None else found

    def _kept(self, offset: int) -> int:
        found = self._place(offset)
        if found is None:
            raise Lost(f"the snapshot at offset {offset} is not in the backup", "pointer")
        return found

    def _move(self, pointers: list[Record]) -> None:
        for pointer in pointers:
            pointer["offset"] = self._moved(pointer["offset"])

    def _spliced_snapshot(self, value: bytes) -> bytes:
        begin, rest, at = encoding.offsets_in_snapshot(value)
        events = self._events or value[begin:rest]
        if value[at : at + 2] == b"\0\0":  # neither chunks nor a chain before
            return b"".join((value[:begin], events, value[rest:]))
        chunks, after = encoding.moved_chunks(value, at, self._moved)
        previous, end = encoding.moved_pointers(value, after, self._moved)
        return b"".join((value[:begin], events, value[rest:at], chunks, previous, value[end:]))

    def _spliced_entry(self, value: bytes) -> bytes:
        begin = encoding.offsets_in_entry(value)
        pointers, end = encoding.moved_pointers(value, begin, self._kept)
        return b"".join((value[:begin], pointers, value[end:]))


def pointed_to(value: bytes) -> int:
    """The highest snapshots offset in an index entry; -1 if it has none."""
    try:
        return max(encoding.entry_offsets(value), default=-1)
    except LookupError, ValueError:
        record = codec("SnapshotIndex").decode(value)
        return max((p["offset"] for p in record["snapshots"]), default=-1)
