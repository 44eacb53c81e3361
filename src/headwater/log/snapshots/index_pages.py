"""Pages: where an index partition has the newest record of each key, so that a look-up reads few.

A *row* is 16 bytes of a key's SHA-256 and an offset. A *run* is sorted rows, cut into pages by the
first bits of their hashes. The *root* lists the runs, newest first, and covers every record before
it. Each position record names the root's offset in a header. Readers that know nothing of this
ignore these records, whose keys begin with ``!``.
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
"""The root is usually among so many of the last offsets of an index partition."""
ROOT_KEY, ROOT_HEADER = b"!pages", "pages"
NO_ROOT = -1
"""In the header: the partition is small, and has no root yet."""
REMOVED = 2**48 - 1
"""The offset in the row of a key whose newest record is a tombstone."""

ROWS_A_PAGE = 256
_HASH_BYTES, _ROW_BYTES = 16, 22
_PREFIXES = (LIFE_KEY, POLICY_KEY, SLEEPER_KEY, *DELETION_KEYS.values())


class RootPointer(NamedTuple):
    """The header of a position record: the root's offset, and how many ``commits`` have changed
    the lists since. ``is_complete``: the life entries have all that only ``routes`` had.
    ``has_waits``: they also have all waits. A compactor before 0.10.0 does not pass that on.
    """

    offset: int
    commits: int
    is_complete: bool
    has_waits: bool = False


def encode_pointer(pointer: RootPointer) -> bytes:
    """The value of the header."""
    level = 0
    if pointer.is_complete:
        level = 2 if pointer.has_waits else 1
    return b"%d %d %d" % (pointer.offset, pointer.commits, level)


def decode_pointer(value: bytes) -> RootPointer:
    """Raises `ValueError`."""
    offset, commits, level = map(int, value.split())
    return RootPointer(offset, commits, bool(level), level > 1)


class PageRun(msgspec.Struct, frozen=True, array_like=True):
    """``2 ** bits`` pages at consecutive offsets from ``first`` on; none without ``rows``."""

    first: int = 0
    bits: int = 0
    rows: int = 0

    @property
    def offsets(self) -> range:
        """Those of its pages."""
        return range(self.first, self.first + (2**self.bits if self.rows else 0))


class PageRoot(msgspec.Struct, frozen=True):
    """``skips`` are operators' encoded decisions to skip events. ``lists`` are the runs of
    :mod:`headwater.log.snapshots.index_lists`, newest first; ``counts`` the numbers of their agents
    by stage.
    """

    runs: tuple[PageRun, ...] = ()
    skips: tuple[bytes, ...] = ()
    lists: tuple[ListRun, ...] = ()
    counts: dict[bytes, int] = {}


def encode_root(root: PageRoot) -> bytes:
    """The value of the root's record."""
    return msgspec.msgpack.encode(root)


def decode_root(value: bytes) -> PageRoot:
    """Raises :class:`UndecodableRecord`."""
    try:
        return msgspec.msgpack.decode(shallow(value), type=PageRoot)
    except msgspec.DecodeError as error:
        raise UndecodableRecord(f"undecodable root of the index's pages: {error}") from error


def is_paged(key: bytes) -> bool:
    """Whether pages have this key: that of an agent's entry, or of another record about it."""
    return not key.startswith(b"!") or key.startswith(_PREFIXES)


def key_hash(key: bytes) -> bytes:
    """Long enough never to collide: a collision would hide an agent. The keys of one agent differ
    in the last bits, and so share a page.
    """
    if key.startswith(b"!"):
        for number, prefix in enumerate(_PREFIXES, 1):
            if key.startswith(prefix):
                hashed = sha256(key.removeprefix(prefix)).digest()
                return hashed[: _HASH_BYTES - 1] + bytes([hashed[_HASH_BYTES - 1] ^ number])
    return sha256(key).digest()[:_HASH_BYTES]


def page_key(level: int, number: int) -> bytes:
    """Keys are used again, so that the brokers' compaction removes old pages."""
    return b"!page/%d/%d" % (level, number)


def page_number(hashed: bytes, bits: int) -> int:
    """Which of ``2 ** bits`` pages has the row."""
    return int.from_bytes(hashed[:4], "big") >> (32 - bits)


def offset_in(page: bytes, hashed: bytes) -> int | None:
    """The offset in a key's row, if the page has one."""
    at = page.find(hashed)
    while at > 0 and at % _ROW_BYTES:
        at = page.find(hashed, at + 1)
    return None if at < 0 else int.from_bytes(page[at + _HASH_BYTES : at + _ROW_BYTES], "big")


def rows_of(offsets: Mapping[bytes, int]) -> bytes:
    """The sorted rows of keys with these offsets."""
    size = _ROW_BYTES - _HASH_BYTES
    return b"".join(sorted(key_hash(key) + at.to_bytes(size, "big") for key, at in offsets.items()))


def count_rows(rows: bytes) -> int:
    """How many there are."""
    return len(rows) // _ROW_BYTES


def merged(newer: bytes, older: bytes) -> bytes:
    """The sorted rows of both, with the newer one of each key. Works on a part at a time, so that
    it takes little more memory than the rows themselves.
    """
    bits = (count_rows(newer) + count_rows(older) >> 14).bit_length()
    parts = []
    for new, old in zip(cut(newer, bits), cut(older, bits), strict=True):
        by_hash = {row[:_HASH_BYTES]: row for row in (*_each(old), *_each(new))}
        parts.append(b"".join(sorted(by_hash.values())))
    return b"".join(parts)


def cut(rows: bytes, bits: int) -> Iterator[bytes]:
    """Sorted rows as ``2 ** bits`` pages."""
    start, count = 0, count_rows(rows)
    for number in range(1, 2**bits + 1):
        low, high = start, count
        while low < high:
            middle = (low + high) // 2
            at = middle * _ROW_BYTES
            low, high = (
                (middle + 1, high)
                if page_number(rows[at : at + 4], bits) < number
                else (low, middle)
            )
        yield rows[start * _ROW_BYTES : low * _ROW_BYTES]
        start = low


def _each(rows: bytes) -> Iterable[bytes]:
    return [rows[at : at + _ROW_BYTES] for at in range(0, len(rows), _ROW_BYTES)]
