"""Reads the pages of the index. A page or record that is gone never means "no such agent"."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Collection
from contextlib import suppress

from headwater.kafka.outcomes import raw_headers
from headwater.kafka.reader import Reader, ReaderPool
from headwater.log.pages import (
    NO_ROOT,
    REMOVED,
    ROOT_HEADER,
    PageRoot,
    key_hash,
    offset_in,
    page_number,
)
from headwater.log.snapshots import POSITION_KEY

_FIRST_LOOK, _FURTHER = 8, 8
_CACHED_PAGES = 128
_GAP = 8


class PagesOutdated(Exception):
    """A record that a root leads to is gone, since a newer one has replaced it."""


def find_tail(reader: Reader, topic: str, partition: int, first: int, end: int) -> int | None:
    """The offset of the root, or ``first`` if a small partition has none. None if the last commit
    was made by a compactor that writes no pages.
    """
    size = _FIRST_LOOK
    while end > first:
        start = max(first, end - size)
        batches = reader.scan(topic, partition, start, end)
        if positions := [m for batch in batches for m in batch if m.key() == POSITION_KEY]:
            with suppress(KeyError, TypeError, ValueError):
                offset = int(dict(raw_headers(positions[-1]) or ())[ROOT_HEADER])
                return first if offset == NO_ROOT else offset if offset >= first else None
            return None
        end, size = start, size * _FURTHER
    return first


class PageReader:
    """Finds records below the root of one partition, and keeps recent pages. Thread-safe."""

    def __init__(self, readers: ReaderPool, topic: str, partition: int) -> None:
        self._readers = readers
        self._topic = topic
        self._partition = partition
        self._pages: OrderedDict[int, bytes] = OrderedDict()
        self._lock = threading.Lock()

    def values(self, root: PageRoot, keys: Collection[bytes]) -> dict[bytes, bytes]:
        """The newest values of those keys that have one. Raises :class:`PagesOutdated`."""
        left, offsets = {key: key_hash(key) for key in keys}, {}
        for run in (each for each in root.runs if each.rows):
            places = {key: run.first + page_number(each, run.bits) for key, each in left.items()}
            found = self._read_pages(set(places.values()))
            for key, place in places.items():
                if (offset := offset_in(found[place], left[key])) is not None:
                    offsets[key] = offset
                    del left[key]
        values = self._read(set(offsets.values()) - {REMOVED})
        return {key: values[offset] for key, offset in offsets.items() if offset != REMOVED}

    def _read_pages(self, offsets: set[int]) -> dict[int, bytes]:
        with self._lock:
            found = {each: self._pages[each] for each in offsets if each in self._pages}
        found |= self._read(offsets - found.keys())
        with self._lock:
            for offset, page in found.items():
                self._pages[offset] = page
                self._pages.move_to_end(offset)
            while len(self._pages) > _CACHED_PAGES:
                self._pages.popitem(last=False)
        return found

    def _read(self, offsets: set[int]) -> dict[int, bytes]:
        if not offsets:
            return {}
        with self._readers.lend() as reader:
            found = reader.get_many(self._topic, self._partition, sorted(offsets), _GAP)
        if len(found) < len(offsets):
            raise PagesOutdated
        return found
