"""Names of the segments of a backup, and the choice of those that are used.

A backup is a series of segments for each partition. A segment covers a range of offsets in the
partition's three topics, index, snapshots and checkpoints, and its name has this range. It begins
where the segment before it ends. So the names alone show where to continue, saving a segment twice
has no effect, and segments never change.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from typing import NamedTuple

import msgspec

from headwater.errors import CorruptData, UnsupportedFormat
from headwater.wire import check_not_newer

ROOT = "backup"
MANIFEST_KEY = f"{ROOT}/manifest"
FORMAT_VERSION = 1

_NAME = re.compile(
    rf"{ROOT}/p(\d{{4,}})/(\d+)\.(\d+)\.(\d+)-(\d+)\.(\d+)\.(\d+)-g(\d+)\.seg", re.ASCII
)


class Offsets(NamedTuple):
    """A position in the three topics of a partition: all records below these offsets."""

    indexed: int = 0
    snapshots: int = 0
    checkpoints: int = 0


START = Offsets()


class SegmentName(NamedTuple):
    """The name of a segment. ``generation`` counts the merges of its content."""

    partition: int
    first: Offsets
    after: Offsets
    generation: int = 0
    size_bytes: int = 0

    @property
    def key(self) -> str:
        """Its key on the tier."""
        return (
            f"{folder(self.partition)}{_place(self.first)}-{_place(self.after)}"
            f"-g{self.generation:04}.seg"
        )


def folder(partition: int) -> str:
    """The prefix of the keys of a partition's segments."""
    return f"{ROOT}/p{partition:04}/"


def _place(offsets: Offsets) -> str:
    return ".".join(f"{each:015}" for each in offsets)


def parse_name(key: str, size_bytes: int = 0) -> SegmentName | None:
    """Parse a key; None if it is not a segment's."""
    found = _NAME.fullmatch(key)
    if found is None:
        return None
    partition, *offsets, generation = map(int, found.groups())
    first, after = Offsets(*offsets[:3]), Offsets(*offsets[3:])
    if first == after or any(a > b for a, b in zip(first, after, strict=True)):
        return None
    return SegmentName(partition, first, after, generation, size_bytes)


_Ways = dict[Offsets, tuple[int, int, SegmentName | None]]


def chain(names: Iterable[SegmentName]) -> list[SegmentName]:
    """The segments to use: as few as possible that lead from the start to the furthest offsets.

    The records of all others are in these, too. They remain from interrupted merges, or from two
    instances that copied the same partition for a while.
    """
    ways = _ways(names)
    found: list[SegmentName] = []
    last = ways[_furthest(ways)][2]
    while last is not None:
        found.append(last)
        last = ways[last.first][2]
    return found[::-1]


def stranded(names: Collection[SegmentName]) -> list[SegmentName]:
    """Segments after a gap, which cannot be used because one before them is missing."""
    ways = _ways(names)
    end = _furthest(ways)
    return [n for n in names if n.first not in ways and is_behind(end, n.after)]


def up_to(names: Iterable[SegmentName], reach: Offsets) -> list[SegmentName]:
    """The segments that end at ``reach`` or before."""
    return [name for name in names if not is_behind(reach, name.after)]


def is_behind(one: Offsets, other: Offsets) -> bool:
    """Whether ``one`` is before ``other`` in any topic."""
    return any(a < b for a, b in zip(one, other, strict=True))


def _ways(names: Iterable[SegmentName]) -> _Ways:
    """The shortest path from the start to each reachable position: the number of segments, and the
    last one.
    """
    # In this order, segments that lead to a position precede those that begin there.
    ways: _Ways = {START: (0, 0, None)}
    for name in sorted(names, key=lambda n: (n.first, n.after, n.generation)):
        before = ways.get(name.first)
        if before is None:
            continue
        way = before[0] + 1, -name.generation, name
        known = ways.get(name.after)
        if known is None or way[:2] < known[:2]:
            ways[name.after] = way
    return ways


def _furthest(ways: _Ways) -> Offsets:
    return max(ways, key=lambda offsets: (sum(offsets), offsets))


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The identity of the topics in a backup. ``created_at`` is their time of creation (ms since
    1970), which distinguishes them from later topics with the same names. ``version`` is that of
    the segments, ``format`` that of the records in them; formats 1 and 2 did not note it.
    """

    partitions: int
    prefix: str
    cluster_id: str
    created_at: int
    version: int = FORMAT_VERSION
    format: int | None = None


def encode_manifest(manifest: Manifest) -> bytes:
    """Encode the value for :data:`MANIFEST_KEY`."""
    return msgspec.json.encode(manifest)


def decode_manifest(value: bytes) -> Manifest:
    """Raises :class:`CorruptData`, and :class:`UnsupportedFormat` if a newer release wrote it."""
    try:
        version = msgspec.json.decode(value, type=_Version).version
        if version > FORMAT_VERSION:
            raise UnsupportedFormat(
                f"backup in format {version}, but this release reads format {FORMAT_VERSION}: "
                "upgrade headwater"
            )
        manifest = msgspec.json.decode(value, type=Manifest)
    except msgspec.DecodeError as error:
        raise CorruptData(f"undecodable manifest of the backup: {error}", "manifest") from error
    check_not_newer("backup", manifest.format or 0)
    return manifest


class _Version(msgspec.Struct):
    version: int
