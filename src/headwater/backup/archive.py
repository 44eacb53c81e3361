"""A backup on a storage tier: reads and writes its segments."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from operator import itemgetter

from headwater.backup.format import (
    INDEX,
    Item,
    Kept,
    Segment,
    encode_segment,
    open_segment,
    read_items,
)
from headwater.backup.names import (
    MANIFEST_KEY,
    ROOT,
    START,
    Manifest,
    Offsets,
    SegmentName,
    chain,
    decode_manifest,
    encode_manifest,
    folder,
    is_behind,
    parse_name,
    stranded,
)
from headwater.concurrency.clock import wall_ms
from headwater.concurrency.locks import SafeLock
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import CorruptData, KeyNotFound, PointNotFound, Unavailable
from headwater.log.snapshots.full_and_incremental import POSITION_KEY
from headwater.tiers import Tier
from headwater.wire import codec

_OUTDATED = f"{ROOT}/outdated/"


class Archive:
    """One backup. Thread-safe. Caches up to ``cache_bytes`` of segments."""

    def __init__(self, tier: Tier, cache_bytes: int = 0) -> None:
        self.tier = tier
        self._cache_bytes = cache_bytes
        self._cached: dict[str, Segment] = {}
        self._lock = SafeLock()

    def manifest(self) -> Manifest:
        """The identity of the backup. Raises :class:`PointNotFound` if there is no backup."""
        try:
            return decode_manifest(self.tier.load(MANIFEST_KEY))
        except KeyNotFound as error:
            raise PointNotFound(f"there is no backup: {error}") from error

    def begin(self, manifest: Manifest) -> Manifest:
        """The manifest of the backup. If there is no backup, begin one with ``manifest``."""
        try:
            return self.manifest()
        except PointNotFound:
            self.tier.save(MANIFEST_KEY, encode_manifest(manifest))
            return manifest

    def mark_outdated(self) -> None:
        """Note that a rebuild has replaced the tables, so that the backup gets no more changes."""
        self.tier.save(self._outdated_key(), b"rebuild")

    def is_outdated(self) -> bool:
        """Whether it has that mark."""
        key = self._outdated_key()
        return any(entry.key == key for entry in self.tier.list(_OUTDATED))

    def _outdated_key(self) -> str:
        return f"{_OUTDATED}{self.manifest().created_at}"

    def all(self, partition: int) -> list[SegmentName]:
        """Every segment of a partition, superseded ones included."""
        found = (parse_name(e.key, e.size_bytes) for e in self.tier.list(folder(partition)))
        return [name for name in found if name is not None]

    def chain(self, partition: int) -> list[SegmentName]:
        """The segments that together are the backup of a partition, oldest first."""
        return chain(self.all(partition))

    def gap(self, partition: int) -> str | None:
        """A description of missing segments between others; None if none is missing."""
        beyond = stranded(self.all(partition))
        if not beyond:
            return None
        return (
            f"partition {partition}: segments before {min(beyond).key} are missing, so "
            f"{len(beyond)} segments from there on cannot be used"
        )

    def reach(self, partition: int) -> Offsets:
        """The offsets up to which the backup of a partition is complete."""
        return end_of(self.chain(partition))

    def write(
        self,
        partition: int,
        first: Offsets,
        after: Offsets,
        records: Sequence[Kept],
        generation: int = 0,
        *,
        is_continued: bool = False,
    ) -> SegmentName:
        """Save a segment atomically."""
        data = encode_segment(partition, first, after, records, is_continued=is_continued)
        name = SegmentName(partition, first, after, generation, len(data))
        self.tier.save(name.key, data)
        return name

    def rewrite(self, name: SegmentName, segment: Segment, records: Sequence[Kept]) -> None:
        """Replace a segment by one with the same offsets and other records."""
        # Even generations stay even: they mark a merge of all segments.
        generation = name.generation + 2 if name.generation else 1
        self.write(*name[:3], records, generation, is_continued=segment.is_continued)
        crash_point("backup.erased")
        self.replace([name])

    def read(self, name: SegmentName) -> Segment:
        """Read a segment. Raises :class:`CorruptData`, and :class:`Unavailable` if it was merged
        with others since it was listed.
        """
        with self._lock:
            cached = self._cached.get(name.key)
        if cached is not None:
            return cached
        segment = self._load(name)
        with self._lock:
            self._cached[name.key] = segment
            while sum(s.size_bytes for s in self._cached.values()) > self._cache_bytes:
                del self._cached[next(iter(self._cached))]
        return segment

    def salvage(self, name: SegmentName) -> Sequence[Item] | None:
        """The list of a damaged segment's records, if that part of it is intact."""
        with suppress(CorruptData, KeyNotFound):
            return read_items(self.tier.load_unchecked(name.key))
        return None

    def _load(self, name: SegmentName) -> Segment:
        try:
            segment = open_segment(self.tier.load(name.key))
        except KeyNotFound as error:
            raise Unavailable(
                f"the backup was changed while it was read; try again: {error}"
            ) from error
        if (segment.partition, segment.first, segment.after) != name[:3]:
            raise CorruptData(f"{name.key} has the content of another segment", "name")
        return segment

    def delete(self, names: Iterable[SegmentName]) -> None:
        """Remove segments."""
        for name in names:
            self.tier.delete(name.key)

    def replace(self, names: Sequence[SegmentName]) -> None:
        """Remove segments whose records are in newer ones. Raises :class:`Unavailable` if the tier
        does not list those, or if another instance has deleted them as superseded.
        """
        if not names:
            return
        gone, partition = set(names), names[0].partition
        left = chain([name for name in self.all(partition) if name not in gone])
        if is_behind(end_of(left), end_of(names)):
            raise Unavailable(
                f"partition {partition}: merged segments of the backup are not there; trying again"
            )
        self.delete(names)

    def position(self, partition: int) -> int:
        """The compactor's position in the backup, which includes all events below it."""
        return self.position_in(self.chain(partition))

    def position_in(self, names: Sequence[SegmentName]) -> int:
        """The same at the end of a chain of segments."""
        for name in reversed(names):
            for value in _positions(self.read(name)):
                return int(codec("Position").decode(value)["next_offset"])
        return 0


def _positions(segment: Segment) -> Iterator[bytes]:
    items = segment.items
    last = max(
        (n for n, i in enumerate(items) if i.topic == INDEX and i.key == POSITION_KEY), default=-1
    )
    return (value for _, value in segment.values(lambda n: n == last) if value is not None)


def end_of(names: Sequence[SegmentName]) -> Offsets:
    """The offsets at which a chain of segments ends."""
    return names[-1].after if names else START


SEGMENT_BYTES = 16 << 20


def append(
    archive: Archive, partition: int, records: Iterable[tuple[int, bytes, bytes | None]]
) -> None:
    """Add records, given by topic, key and value, at the next offsets of their topics."""
    first, now_ms = archive.reach(partition), wall_ms()
    builder = Builder(archive, partition, first)
    for topic, group in groupby(sorted(records, key=itemgetter(0)), itemgetter(0)):
        for offset, (_, key, value) in enumerate(group, first[topic]):
            builder.add(Kept(topic, offset, now_ms, key, value), value)
        builder.reached(topic, offset + 1)
    builder.finish()


class Builder:
    """Writes records as segments of limited size.

    Add the records topic by topic, in the order of their offsets.
    """

    def __init__(
        self,
        archive: Archive,
        partition: int,
        first: Offsets,
        segment_bytes: int = SEGMENT_BYTES,
        generation: int = 0,
    ) -> None:
        self.written: list[SegmentName] = []
        self.records = 0
        self.reach = first
        self._archive = archive
        self._partition = partition
        self._segment_bytes = segment_bytes
        self._generation = generation
        self._first = first
        self._pending: list[Kept] = []
        self._size = 0

    def add(self, item: Item | Kept, value: bytes | None) -> None:
        """Add a record."""
        if self._pending and self._size >= self._segment_bytes:
            self.reached(self._pending[-1].topic, self._pending[-1].offset + 1)
            self._save(is_continued=True)
        kept = Kept(item.topic, item.offset, item.timestamp, item.key, value)
        self._pending.append(kept)
        self._size += kept.weight

    def reached(self, topic: int, offset: int) -> None:
        """Note that all records of a topic below ``offset`` were added."""
        offsets = list(self.reach)
        offsets[topic] = max(offsets[topic], offset)
        self.reach = Offsets(*offsets)

    def finish(self, *, empty: bool = True) -> None:
        """Save the remaining records. With ``empty`` also save offsets that were reached without
        any.
        """
        if self._pending or (empty and self.reach != self._first):
            self._save()

    def _save(self, *, is_continued: bool = False) -> None:
        crash_point("backup.before_save")
        place = self._partition, self._first, self.reach
        self.written.append(
            self._archive.write(*place, self._pending, self._generation, is_continued=is_continued)
        )
        crash_point("backup.after_save")
        self.records += len(self._pending)
        self._first, self._pending, self._size = self.reach, [], 0
