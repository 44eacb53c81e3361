"""Ends a pass of the backup with a moment: see :mod:`headwater.backup.moment`.

The segments are listed before the cut is taken, so they have nothing from above it.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

from confluent_kafka import Message

from headwater.backup.archive import Archive, end_of
from headwater.backup.format import INDEX, Kept
from headwater.backup.moment import (
    FOLDER,
    BackupMoment,
    PartitionCut,
    TailName,
    gaps,
    kept_event,
    save_moment,
    save_tail,
    tail_names,
    tail_start,
)
from headwater.backup.names import START, Offsets, SegmentName
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import Unavailable, UndecodableRecord, UnsupportedFormat
from headwater.kafka.offsets import offset_of
from headwater.log.fold import PATCHING
from headwater.log.large_patches import decode_large
from headwater.log.records import READERS, parse

from .cut import find_cut
from .source_cluster import SourceCluster

log = logging.getLogger("headwater.backup")

_IN_PARTS = b"\xa5parts"

Copied = Mapping[int, Sequence[SegmentName] | None]
"""The partitions that a pass has brought up to date, with their segments if it has listed them."""


class MomentTaker:
    """Takes the moments of all partitions. Not thread-safe."""

    def __init__(self, source: SourceCluster, archive: Archive, file_bytes: int) -> None:
        self.complete_at = 0.0
        """The moment includes all that was acknowledged before this ``time.monotonic()``."""
        self.events = [0] * source.partitions
        """How many events of each partition it has copied."""
        self._source = source
        self._archive = archive
        self._file_bytes = file_bytes
        self._last: BackupMoment | None = None
        self._places: dict[int, tuple[Offsets, tuple[Offsets, int]]] = {}

    def take(self, copied: Copied, *, compare: bool = True) -> bool:
        """Save a moment; without ``compare`` only if the last one is outdated or has a tail.
        Returns whether the backup's moment is current.
        """
        source, asked_s = self._source, time.monotonic()
        if not compare and self._is_current():
            self.complete_at = asked_s
            return True
        source.check_position.afresh(range(source.partitions))  # the last moment is worth more
        places = [place for p in range(source.partitions) if (place := self._place(p, copied))]
        if len(places) < source.partitions:
            return False
        firsts = source.first_events()
        for p, (reach, position) in enumerate(places):
            if p not in copied and reach == START and self._has_index(p):
                return False  # its first copy is under way; the tail would be the whole log
            if position < firsts[p]:
                self._give_up(p)
                return False
        cut = find_cut(source)
        cuts = (
            PartitionCut(reach=reach, position=position, end=end, dropped=tuple(dropped))
            for (reach, position), end, dropped in zip(places, *cut, strict=True)
        )
        self._save(BackupMoment(tuple(cuts)))
        self.complete_at = asked_s
        return True

    def _is_current(self) -> bool:
        cuts = self._last.cuts if self._last else ()
        is_compacted = bool(cuts) and all(cut.position == cut.end for cut in cuts)
        return is_compacted and self._source.event_ends() == [cut.end for cut in cuts]

    def _place(self, partition: int, copied: Copied) -> tuple[Offsets, int] | None:
        """Where the last whole copy of a partition ends, and the compactor's position there. None
        while it lacks life entries.
        """
        if (names := copied.get(partition)) is None:
            names = self._archive.chain(partition)
        known = self._places.get(partition)
        if known is None or known[0] != end_of(names):
            whole = list(names)
            while whole and self._archive.read(whole[-1]).is_continued:
                whole.pop()
            if whole and not self._archive.read(whole[-1]).has_lives:
                return None
            place = end_of(whole), self._archive.position_in(whole)
            known = self._places[partition] = end_of(names), place
        return known[1]

    def _has_index(self, partition: int) -> bool:
        end = self._source.end(INDEX, partition)
        return any(True for _ in self._source.read(INDEX, partition, 0, end))

    def _give_up(self, partition: int) -> None:
        """An old moment would hold back restores, merges and erasures."""
        log.warning(
            "events[%d]: records were deleted that the backup has in no snapshot; until it has, "
            "its partitions are not from one moment", partition,
        )  # fmt: skip
        self._last = None
        keys = [entry.key for entry in self._archive.tier.list(FOLDER)]
        for key in (*keys, *(name.key for name in tail_names(self._archive))):
            self._archive.tier.delete(key)

    def _save(self, moment: BackupMoment) -> None:
        if any(cut.end < cut.position for cut in moment.cuts):
            raise Unavailable("the log ends before the compactor's position; trying again")
        there, needed = tail_names(self._archive), set[TailName]()
        firsts = self._source.first_events()
        cuts = dict(enumerate(moment.cuts))
        own = {p: [name for name in there if name.partition == p] for p in cuts}
        with self._source.reading({"events": {p: _lacking(cuts[p], own[p]) for p in cuts}}):
            for p, cut in cuts.items():
                needed.update(self._copy_tail(p, firsts[p], cut, own[p]))
        crash_point("backup.before_moment")
        save_moment(self._archive, moment)
        crash_point("backup.after_moment")
        for name in there:
            if name not in needed:
                self._archive.tier.delete(name.key)
        self._last = moment

    def _copy_tail(
        self, p: int, first: int, cut: PartitionCut, there: Sequence[TailName]
    ) -> list[TailName]:
        """Copy the events that the files ``there`` lack, and return the files to keep. One that
        begins too early is replaced, because it may have records of an erased agent.
        """
        start = -1
        names = [name for name in there if name.after > cut.position]
        while start != (start := max(first, tail_start(names, cut.position))):
            names = [name for name in {*there, *names} if name.first >= start]
            for span in list(gaps(names, start, cut.end)):
                names += self._copy(p, *span)
        return names

    def _copy(self, partition: int, first: int, end: int) -> list[TailName]:
        names: list[TailName] = []
        events: list[Kept] = []
        size_bytes, needs = 0, end

        def save(after: int) -> None:
            start = names[-1].after if names else first
            names.append(TailName(partition, start, after, min(needs, after)))
            save_tail(self._archive, names[-1], events)
            self.events[partition] += len(events)

        for message in self._source.events(partition, first, end):
            if message.key() == READERS.encode():
                continue
            if size_bytes >= self._file_bytes:
                save(offset_of(message))
                events, size_bytes, needs = [], 0, end
            events.append(kept_event(message))
            size_bytes += events[-1].weight
            needs = min([needs, *_parts_of(message)])
        save(end)
        return names


def _lacking(cut: PartitionCut, there: Sequence[TailName]) -> tuple[int, int]:
    """From the first event of a tail that is in no file to keep, to the tail's end."""
    kept = [name for name in there if name.first >= cut.position]
    return min((start for start, _ in gaps(kept, cut.position, cut.end)), default=cut.end), cut.end


def _parts_of(message: Message) -> Sequence[int]:
    """The offsets of the parts that an event refers to."""
    if _IN_PARTS in (message.value() or b""):
        with suppress(UndecodableRecord, UnsupportedFormat):
            change = parse(message.key(), message.value())
            large = decode_large(change.patch, offset_of(message))
            if large is not None and change.kind in PATCHING:
                return large.parts
    return ()
