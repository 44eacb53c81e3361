"""The format of a segment.

::

    "HWBK" | version (1) | block with the contents | blocks with values ...
    block: compressed size (4) | uncompressed size (4) | CRC-32 of the compressed bytes (4) | lz4

All numbers are big-endian. The contents list each record with its key and the size of its value,
and the number of records in each block of values. So keys can be read without values, and values of
one agent without most others. No value extends over two blocks.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec

from headwater.backup.names import Offsets
from headwater.errors import CorruptData, UnsupportedFormat
from headwater.wire.lz4_formats import compress_block, decompress_block

INDEX, SNAPSHOTS, CHECKPOINTS = range(3)
TOPICS = ("index", "snapshots", "checkpoints")
"""The topics by number, in the order of the fields of :class:`~.names.Offsets`."""

_MAGIC = b"HWBK"
_VERSION = 1
_BLOCK = struct.Struct(">III")
_BLOCK_BYTES = 1 << 20
# The limit for the declared size of a block, which may be corrupt. Values of tiers are smaller.
_MOST_BYTES = 256 << 20
_TOMBSTONE = -1


class Item(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record without its value, which has ``size`` bytes; -1 for a tombstone.

    ``offset`` and ``timestamp`` (ms since 1970) are those of the cluster that it was copied from.
    """

    topic: int
    offset: int
    timestamp: int
    key: bytes
    size: int

    @property
    def is_tombstone(self) -> bool:
        """Whether it deletes its key."""
        return self.size == _TOMBSTONE


class Kept(msgspec.Struct, frozen=True, gc=False):
    """A record of a topic. ``value`` is None for a tombstone."""

    topic: int
    offset: int
    timestamp: int
    key: bytes
    value: bytes | None

    @property
    def weight(self) -> int:
        """The approximate size that it adds to a segment before compression."""
        return 32 + len(self.key) + len(self.value or b"")


class _Contents(msgspec.Struct, frozen=True):
    partition: int
    first: Offsets
    after: Offsets
    blocks: list[int]
    items: list[Item]
    has_lives: bool = False
    is_continued: bool = False


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Contents).decode


def encode_segment(
    partition: int,
    first: Offsets,
    after: Offsets,
    records: Sequence[Kept],
    *,
    is_continued: bool = False,
) -> bytes:
    """Encode a segment."""
    items, counts, blocks = [], [], []
    values: list[bytes] = []
    size = 0
    for r in records:
        length = _TOMBSTONE if r.value is None else len(r.value)
        items.append(Item(r.topic, r.offset, r.timestamp, r.key, length))
        values.append(r.value or b"")
        size += len(values[-1])
        if size >= _BLOCK_BYTES:
            counts.append(len(values))
            blocks.append(_block(b"".join(values)))
            values, size = [], 0
    if values:
        counts.append(len(values))
        blocks.append(_block(b"".join(values)))
    contents = _Contents(partition, first, after, counts, items, True, is_continued)
    head = _MAGIC + bytes([_VERSION]) + _block(_encode(contents))
    return b"".join([head, *blocks])


def _block(data: bytes) -> bytes:
    stored = compress_block(data)
    return _BLOCK.pack(len(stored), len(data), zlib.crc32(stored)) + stored


class Segment:
    """A segment with decoded contents. Values are decompressed when they are read.

    Without ``has_lives`` it is of format 3 or earlier, whose backups pass over life entries. If it
    ``is_continued``, the next one has further records of the same copy.
    """

    __slots__ = (
        "_blocks", "_counts", "_data", "after", "first", "has_lives", "is_continued", "items",
        "partition",
    )  # fmt: skip

    def __init__(self, data: bytes, contents: _Contents, blocks: list[int]) -> None:
        self.partition = contents.partition
        self.first, self.after = contents.first, contents.after
        self.items = contents.items
        self.has_lives, self.is_continued = contents.has_lives, contents.is_continued
        self._data, self._counts, self._blocks = data, contents.blocks, blocks

    @property
    def size_bytes(self) -> int:
        """Size on the tier."""
        return len(self._data)

    def values(
        self, wanted: Callable[[int], object] | None = None
    ) -> Iterator[tuple[Item, bytes | None]]:
        """Records with their values, in order. ``wanted`` selects records by their number.

        Raises :class:`CorruptData` if a checksum does not match.
        """
        number = 0
        for count, at in zip(self._counts, self._blocks, strict=True):
            numbers = range(number, number + count)
            number += count
            if wanted is not None and not any(map(wanted, numbers)):
                continue
            data, place = _open_block(self._data, at)[0], 0
            items = self.items
            if sum(max(0, items[n].size) for n in numbers) != len(data):
                raise _corrupt("contents", "sizes of values differ from the contents")
            for n in numbers:
                item = items[n]
                end = place + max(0, item.size)
                if wanted is None or wanted(n):
                    yield item, None if item.is_tombstone else data[place:end]
                place = end

    def records(self) -> Iterable[Kept]:
        """All records."""
        return (
            Kept(item.topic, item.offset, item.timestamp, item.key, value)
            for item, value in self.values()
        )


def open_segment(data: bytes) -> Segment:
    """Decode the contents of a segment.

    Raises :class:`CorruptData`, and :class:`UnsupportedFormat` if a newer release wrote it.
    """
    if data[:4] != _MAGIC or len(data) < 5:
        raise _corrupt("header", "wrong file signature")
    if data[4] > _VERSION:
        raise UnsupportedFormat(
            f"segment of a backup in format {data[4]}, but this release reads format {_VERSION}: "
            "upgrade headwater"
        )
    contents, at = _contents(data)
    if sum(contents.blocks) != len(contents.items):
        raise _corrupt("contents", "number of records differs from the contents")
    blocks = []
    for _ in contents.blocks:
        blocks.append(at)
        at = _end_of(data, at)
    if at != len(data):
        raise _corrupt("length", f"{len(data) - at} unexpected bytes at the end")
    return Segment(data, contents, blocks)


def read_items(data: bytes) -> list[Item]:
    """The records of a segment without their values, which may be damaged. Raises
    :class:`CorruptData`.
    """
    return _contents(data)[0].items


def _contents(data: bytes) -> tuple[_Contents, int]:
    head, at = _open_block(data, 5)
    try:
        return _decode(head), at
    except msgspec.DecodeError as error:
        raise _corrupt("contents", f"undecodable contents: {error}") from error


def _end_of(data: bytes, at: int) -> int:
    start = at + _BLOCK.size
    if start > len(data):
        raise _corrupt("length", "truncated")
    end = start + int.from_bytes(data[at : at + 4], "big")
    if end > len(data):
        raise _corrupt("length", "truncated")
    return end


def _open_block(data: bytes, at: int) -> tuple[bytes, int]:
    end = _end_of(data, at)
    _, size, crc = _BLOCK.unpack_from(data, at)
    stored = data[at + _BLOCK.size : end]
    if zlib.crc32(stored) != crc:
        raise _corrupt("checksum", "checksum of a block does not match")
    if size > _MOST_BYTES:
        raise _corrupt("size", f"a block declares {size:,} bytes; the limit is {_MOST_BYTES:,}")
    try:
        found = decompress_block(stored, size)
    except ValueError as error:
        raise _corrupt("block", str(error)) from error
    if len(found) != size:
        raise _corrupt("size", f"a block has {len(found):,} bytes, but declares {size:,}")
    return found, end


def _corrupt(check: str, what: str) -> CorruptData:
    return CorruptData(f"corrupt segment of a backup: {what}", check)
