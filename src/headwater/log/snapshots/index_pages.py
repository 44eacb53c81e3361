"""Pages: a directory of each key's newest record in an index partition, so look-ups read little.

A *row* is 16 bytes of a key's SHA-256, followed by an offset. A *run* is a sorted sequence of rows,
cut into pages by the first bits of their hashes. The *root* lists the runs, newest first, and
covers every record before it. Each position record names the root's offset in a header.

The keys of pages and roots begin with ``!``, so readers that do not use pages ignore them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from hashlib import sha256
from typing import NamedTuple

import msgspec

from headwater.errors import UndecodableRecord
from headwater.log.checkpoints import POLICY_KEY
from headwater.log.lifecycle.deletions import DELETION_KEYS
from headwater.log.lifecycle.entry import LIFE_KEY, SLEEPER_KEY
from headwater.log.snapshots.index_lists import ListRun
from headwater.state.values.codec import shallow

USUAL_TAIL = 1024
"""The root is usually within this many offsets of the end of an index partition."""
ROOT_KEY, ROOT_HEADER = b"!pages", "pages"
NO_ROOT = -1
"""The root's offset in the header while the partition is small, and has no root yet."""
REMOVED = 2**48 - 1
"""The offset in the row of a key whose newest record is a tombstone."""

ROWS_A_PAGE = 256
_HASH_BYTES = 16
"""Long enough never to collide. A collision would hide an agent."""
_OFFSET_BYTES = 6
_ROW_BYTES = _HASH_BYTES + _OFFSET_BYTES
_ROWS_A_MERGE = 1 << 14
"""About the most rows that :func:`merged` handles at once."""
_PREFIXES = (LIFE_KEY, POLICY_KEY, SLEEPER_KEY, *DELETION_KEYS.values())
"""The prefixes of the other keys of an agent. Stored hashes depend on their order."""

# The last number in the header of a position record. Each level includes the one before.
_INCOMPLETE, _COMPLETE, _WITH_WAITS = range(3)


class RootPointer(NamedTuple):
    """The header of a position record."""

    offset: int
    """The root's offset, or `NO_ROOT`."""
    commits: int
    """The number of commits that have changed the lists since that root."""
    is_complete: bool
    """Whether the life entries have all the information that only ``routes`` used to have."""
    has_waits: bool = False
    """Whether they also have all waits. A compactor before 0.10.0 does not preserve this flag."""


def encode_pointer(pointer: RootPointer) -> bytes:
    """The value of the header."""
    level = _INCOMPLETE
    if pointer.is_complete:
        level = _WITH_WAITS if pointer.has_waits else _COMPLETE
    return b"%d %d %d" % (pointer.offset, pointer.commits, level)


def decode_pointer(value: bytes) -> RootPointer:
    """Decode the value of the header. Raises `ValueError`."""
    offset, commits, level = map(int, value.split())
    return RootPointer(
        offset, commits, is_complete=level != _INCOMPLETE, has_waits=level >= _WITH_WAITS
    )


class PageRun(msgspec.Struct, frozen=True, array_like=True):
    """The location of one run: ``2 ** bits`` pages at consecutive offsets from ``first`` on.

    A run without ``rows`` has no pages.
    """

    first: int = 0
    bits: int = 0
    rows: int = 0

    @property
    def offsets(self) -> range:
        """The offsets of its pages."""
        pages = 2**self.bits if self.rows else 0
        return range(self.first, self.first + pages)


class PageRoot(msgspec.Struct, frozen=True):
    """The record from which a reader finds all pages and lists of an index partition."""

    runs: tuple[PageRun, ...] = ()
    """The runs of pages, newest first."""
    skips: tuple[bytes, ...] = ()
    """Operators' decisions to skip events, encoded."""
    lists: tuple[ListRun, ...] = ()
    """The runs of :mod:`headwater.log.snapshots.index_lists`, newest first."""
    counts: dict[bytes, int] = {}
    """The numbers of agents in these lists, by stage."""


def encode_root(root: PageRoot) -> bytes:
    """The value of the root's record."""
    return msgspec.msgpack.encode(root)


def decode_root(value: bytes) -> PageRoot:
    """Decode the root's record. Raises :class:`UndecodableRecord`."""
    try:
        return msgspec.msgpack.decode(shallow(value), type=PageRoot)
    except msgspec.DecodeError as error:
        raise UndecodableRecord(f"undecodable root of the index's pages: {error}") from error


def is_paged(key: bytes) -> bool:
    """Whether pages cover this key: an agent's id, or the key of another record about an agent."""
    return not key.startswith(b"!") or key.startswith(_PREFIXES)


def key_hash(key: bytes) -> bytes:
    """The hash in a key's row. All keys of one agent differ only in the last byte of their hashes,
    and so share a page.
    """
    if key.startswith(b"!"):
        for number, prefix in enumerate(_PREFIXES, 1):
            if key.startswith(prefix):
                hashed = sha256(key.removeprefix(prefix)).digest()
                last_byte = hashed[_HASH_BYTES - 1] ^ number
                return hashed[: _HASH_BYTES - 1] + bytes([last_byte])
    return sha256(key).digest()[:_HASH_BYTES]


def page_key(level: int, number: int) -> bytes:
    """The key of a page. Keys are used again, so that the brokers' compaction removes old pages."""
    return b"!page/%d/%d" % (level, number)


def page_number(hashed: bytes, bits: int) -> int:
    """Which of ``2 ** bits`` pages has the row with this hash."""
    return int.from_bytes(hashed[:4], "big") >> (32 - bits)


def offset_in(page: bytes, hashed: bytes) -> int | None:
    """The offset in a key's row, if the page has one."""
    at = page.find(hashed)
    while at > 0 and at % _ROW_BYTES:  # a match counts only at the beginning of a row
        at = page.find(hashed, at + 1)
    if at < 0:
        return None
    return int.from_bytes(page[at + _HASH_BYTES : at + _ROW_BYTES], "big")


def rows_of(offsets: Mapping[bytes, int]) -> bytes:
    """The sorted rows of keys with these offsets."""
    rows = (
        key_hash(key) + offset.to_bytes(_OFFSET_BYTES, "big") for key, offset in offsets.items()
    )
    return b"".join(sorted(rows))


def count_rows(rows: bytes) -> int:
    """The number of rows in these bytes."""
    return len(rows) // _ROW_BYTES


def merged(newer: bytes, older: bytes) -> bytes:
    """Merge two sorted sequences of rows. For a key that is in both, the newer row wins.

    This works on one range of hashes at a time, so it takes little more memory than the rows.
    """
    total_rows = count_rows(newer) + count_rows(older)
    bits = (total_rows // _ROWS_A_MERGE).bit_length()
    parts = []
    for new, old in zip(cut(newer, bits), cut(older, bits), strict=True):
        by_hash = {row[:_HASH_BYTES]: row for row in (*_split_rows(old), *_split_rows(new))}
        parts.append(b"".join(sorted(by_hash.values())))
    return b"".join(parts)


def cut(rows: bytes, bits: int) -> Iterator[bytes]:
    """Cut sorted rows into ``2 ** bits`` pages."""
    count = count_rows(rows)
    start = 0
    for next_page in range(1, 2**bits + 1):
        # A binary search for the first row that belongs to the next page, or to a later one.
        low, high = start, count
        while low < high:
            middle = (low + high) // 2
            at = middle * _ROW_BYTES
            if page_number(rows[at : at + 4], bits) < next_page:
                low = middle + 1
            else:
                high = middle
        yield rows[start * _ROW_BYTES : low * _ROW_BYTES]
        start = low


def _split_rows(rows: bytes) -> Iterable[bytes]:
    return [rows[at : at + _ROW_BYTES] for at in range(0, len(rows), _ROW_BYTES)]
