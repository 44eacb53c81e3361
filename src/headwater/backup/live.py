"""Finds the live records of a backup: the newest of each key, unless it is a tombstone."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from headwater.backup.archive import Archive
from headwater.backup.format import INDEX, SNAPSHOTS, Item
from headwater.backup.names import SegmentName, stranded
from headwater.errors import CorruptData
from headwater.log.lifecycle.entry import LIFE_KEY


@dataclass(slots=True)
class Picked:
    """A segment with a byte for each record, which is 0 for superseded ones."""

    name: SegmentName
    counts: bytearray

    def wanted(self, number: int) -> int:
        """Whether a record is live."""
        return self.counts[number]


class LiveSelection:
    """Finds the live records of segments, which are added in order from the first one on."""

    def __init__(self) -> None:
        self.segments: list[Picked] = []
        self._newest: tuple[dict[bytes, tuple[int, int]], ...] = ({}, {}, {})
        self._last = [-1, -1, -1]

    def take(self, name: SegmentName, items: Sequence[Item]) -> None:
        """Add the next segment."""
        segment = len(self.segments)
        picked = Picked(name, bytearray(len(items)))
        self.segments.append(picked)
        newest, last = self._newest, self._last
        for number, item in enumerate(items):
            topic, key = item.topic, item.key
            if item.offset <= last[topic]:
                raise CorruptData(f"the records in {name.key} are not in order", "order")
            last[topic] = item.offset
            before = newest[topic].get(key)
            if before is not None:
                self.segments[before[0]].counts[before[1]] = 0
            if item.is_tombstone:
                newest[topic].pop(key, None)
                continue
            newest[topic][key] = segment, number
            picked.counts[number] = 1


@dataclass(slots=True)
class NewOffsets:
    """The new offsets of one partition's snapshots: the live ones get consecutive offsets from
    ``base`` on.

    A superseded record is mapped to the newer one with its key, which replaces it in a compacted
    topic.
    """

    base: int = 0
    offsets: array[int] = field(default_factory=lambda: array("q"))
    replaced: dict[int, int] = field(default_factory=dict)

    def find(self, offset: int) -> int | None:
        """The new offset of a record; None if it was deleted."""
        offset = self.replaced.get(offset, offset)
        at = bisect_left(self.offsets, offset)
        if at < len(self.offsets) and self.offsets[at] == offset:
            return self.base + at
        return None


@dataclass(slots=True)
class Live:
    """The live records of one partition of a backup, with their number by topic and size.

    ``missed`` are the records of damaged parts, and with ``is_loss_known`` there are no others.
    ``behind`` are the keys of the index whose newest record is among them.
    """

    partition: int
    segments: list[Picked]
    places: NewOffsets
    records: list[int]
    size_bytes: int = 0
    damaged: list[str] = field(default_factory=list)
    behind: set[bytes] = field(default_factory=set)
    missed: list[Item] = field(default_factory=list)
    is_loss_known: bool = True
    has_lives: bool = False

    @property
    def agents(self) -> int:
        """Number of agents, deleted ones included."""
        return self.records[INDEX]


def live(archive: Archive, partition: int, *, damaged: bool = False) -> Live:
    """Find the live records of a partition. Reads only the keys in its segments.

    Raises :class:`CorruptData` for a corrupt or missing segment. With ``damaged``, lists them in
    the result and continues.
    """
    selection = LiveSelection()
    found = Live(partition, selection.segments, NewOffsets(), [0, 0, 0])
    unused: list[SegmentName] = []
    if gap := archive.gap(partition):
        if not damaged:
            raise CorruptData(gap, "gap")
        found.damaged.append(gap)
        found.is_loss_known = False
        unused += stranded(archive.all(partition))
    contents: list[Sequence[Item]] = []
    for name in archive.chain(partition):
        try:
            items = archive.read(name).items
        except CorruptData as error:
            if not damaged:
                raise
            found.damaged.append(f"{name.key}: {error}")
            unused.append(name)
            continue
        selection.take(name, items)
        contents.append(items)
    _sum_up(found, contents)
    if unused:
        _note_losses(found, contents, map(archive.salvage, unused))
    return found


def _note_losses(
    found: Live, contents: Sequence[Sequence[Item]], unused: Iterable[Sequence[Item] | None]
) -> None:
    newest = {i.key: i.offset for items in contents for i in items if i.topic == INDEX}
    for listed in unused:
        found.is_loss_known &= listed is not None
        found.missed += listed or ()
        found.behind.update(
            i.key for i in listed or () if i.topic == INDEX and i.offset > newest.get(i.key, -1)
        )


def _sum_up(found: Live, contents: Sequence[Sequence[Item]]) -> None:
    latest: dict[bytes, int] = {}
    places = found.places
    for picked, items in zip(found.segments, contents, strict=True):
        for item, counts in zip(items, picked.counts, strict=True):
            if counts:
                if not item.key.startswith(b"!"):
                    found.records[item.topic] += 1
                found.has_lives |= item.key.startswith(LIFE_KEY)
                found.size_bytes += len(item.key) + item.size
                if item.topic == SNAPSHOTS:
                    places.offsets.append(item.offset)
                    latest[item.key] = item.offset
    for picked, items in zip(found.segments, contents, strict=True):
        for item, counts in zip(items, picked.counts, strict=True):
            if not counts and item.topic == SNAPSHOTS and item.key in latest:
                places.replaced[item.offset] = latest[item.key]


def values(
    archive: Archive, picked: Iterable[Picked], topics: Collection[int]
) -> Iterator[tuple[Item, bytes | None]]:
    """The live records of some topics, with their values."""
    for each in picked:
        segment = archive.read(each.name)
        wanted = bytearray(
            c and i.topic in topics for c, i in zip(each.counts, segment.items, strict=True)
        )
        if any(wanted):
            yield from segment.values(wanted.__getitem__)
