"""Reads the pages and lists of the index. A page or record that is gone never means "no such
agent".
"""

from __future__ import annotations

import threading
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import chain, islice, pairwise, takewhile

from confluent_kafka import Message

from headwater.errors import UndecodableRecord
from headwater.kafka.consume.overlap import begun, overlap
from headwater.kafka.consume.reader import ReaderPool, TopicReader
from headwater.kafka.consume.transaction_outcomes import raw_headers
from headwater.kafka.topics.positions import index_records
from headwater.log.snapshots.full_and_incremental import POSITION_KEY
from headwater.log.snapshots.index_lists import (
    GONE,
    ListRun,
    Rows,
    counted,
    decode_rows,
    merged_rows,
)
from headwater.log.snapshots.index_pages import (
    NO_ROOT,
    REMOVED,
    ROOT_HEADER,
    PageRoot,
    PageRun,
    RootPointer,
    decode_pointer,
    key_hash,
    offset_in,
    page_number,
)

_FIRST_LOOK, _FURTHER = 8, 8
_CACHED_PAGES, _CACHED_LIST_PAGES = 128, 32
_MOST_AT_ONCE = 16
_KEPT_ROWS = 4096
"""Of each run that outgrows the cached pages: a wave asks for the same keys at each step."""
_NEAR_OFFSETS = 16


class PagesOutdated(Exception):
    """A record that a root leads to is gone, since a newer one has replaced it."""


def pointer_in(position: Message) -> RootPointer | None:
    """What a position record says about the pages; None if its compactor writes none."""
    with suppress(KeyError, TypeError, ValueError):
        return decode_pointer(dict(raw_headers(position) or ())[ROOT_HEADER])
    return None


def find_tail(index: TopicReader, partition: int, first: int, end: int) -> int | None:
    """The offset of the root, or ``first`` if a small partition has none. None if the last commit
    was made by a compactor that writes no pages.
    """
    start = max(first, end - _FIRST_LOOK)
    newest = chain.from_iterable(index_records(index, partition, start, end))
    older = index.scan_back(partition, first, start, _FIRST_LOOK * _FURTHER, _FURTHER)
    for part in chain([newest], older):
        if positions := [m for m in part if m.key() == POSITION_KEY]:
            if (pointer := pointer_in(positions[-1])) is None:
                return None
            offset = pointer.offset
            return first if offset == NO_ROOT else offset if offset >= first else None
    return first


def _rows_in(page: bytes) -> Rows:
    try:
        return decode_rows(page)
    except UndecodableRecord as error:
        raise PagesOutdated from error


class _PageCache:
    """The most recent pages, each with its offset, by their places. Thread-safe."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._pages: OrderedDict[Hashable, tuple[int, bytes]] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, places: Mapping[int, Hashable]) -> dict[int, bytes]:
        with self._lock:
            held = ((offset, self._pages.get(place)) for offset, place in places.items())
            return {offset: each[1] for offset, each in held if each and each[0] == offset}

    def put(self, place: Hashable, offset: int, page: bytes) -> None:
        with self._lock:
            self._pages[place] = offset, page
            self._pages.move_to_end(place)
            if len(self._pages) > self._most:
                self._pages.popitem(last=False)


class PageReader:
    """Finds records and rows below the root of one partition, and keeps the ``cached`` most recent
    pages. ``near`` reads many records that lie close together. ``kept_rows`` is as `_KEPT_ROWS`.

    Its calls raise :class:`PagesOutdated`. Thread-safe.
    """

    def __init__(
        self,
        readers: ReaderPool,
        partition: int,
        cached: int = _CACHED_PAGES,
        near: ReaderPool | None = None,
        kept_rows: int = _KEPT_ROWS,
    ) -> None:
        self._index, self._near = readers.topic("index"), (near or readers).topic("index")
        self._readers, self._cached_pages, self._kept_rows = readers, cached, max(kept_rows, 1)
        self._rows: dict[int, tuple[PageRun, dict[bytes, int | None]]] = {}
        """By level: a run, and what it has for the hashes that were last asked for together."""
        self._partition = partition
        self._pages = _PageCache(cached)
        self._list_pages = _PageCache(min(cached // 4, _CACHED_LIST_PAGES))
        self.remember = self._pages.put
        """Takes a page's level and number, its offset and its value."""

    def values(self, root: PageRoot, keys: Collection[bytes]) -> dict[bytes, bytes]:
        """The newest values of those keys that have one."""
        wanted = {key: at for key, at in self.offsets(root, keys).items() if at != REMOVED}
        offsets = set(wanted.values())
        batches = self._topic_for(offsets).pick(self._partition, offsets) if wanted else ()
        found = {each.key() or b"": each.value() or b"" for batch in batches for each in batch}
        if found.keys() != wanted.keys():
            raise PagesOutdated
        return found

    def offsets(self, root: PageRoot, keys: Collection[bytes]) -> dict[bytes, int]:
        """The offsets in the rows of those keys that have one."""
        left, offsets = {key: key_hash(key) for key in keys}, {}
        if len(keys) <= _MOST_AT_ONCE and self._readers.is_distant:
            self._read_ahead(root, left.values())
        for level, run in (each for each in enumerate(root.runs) if each[1].rows):
            rows = self._rows_of(level, run, left.values())
            for key, each in list(left.items()):
                if (offset := rows[each]) is not None:
                    offsets[key] = offset
                    del left[key]
        return offsets

    def _read_ahead(self, root: PageRoot, hashes: Collection[bytes]) -> None:
        """The pages of all runs at once, although a newer run may have the row."""
        reads = []
        for level, run in enumerate(root.runs):
            numbers = (page_number(each, run.bits) for each in hashes)
            places = {run.first + n: (level, n) for n in numbers if run.rows}
            if len(self._pages.get(places)) < len(places):
                reads.append(partial(self._cached, self._pages, places))
        with suppress(PagesOutdated):
            overlap(True, *reads)

    def _rows_of(
        self, level: int, run: PageRun, hashes: Collection[bytes]
    ) -> Mapping[bytes, int | None]:
        kept_run, kept = self._rows.get(level, (None, {}))
        kept = kept if kept_run == run else {}
        numbers = {each: page_number(each, run.bits) for each in hashes if each not in kept}
        pages = self._cached(self._pages, {run.first + n: (level, n) for n in numbers.values()})
        rows = {each: offset_in(pages[run.first + n], each) for each, n in numbers.items()}
        if len(rows) > _MOST_AT_ONCE and 2 * len(run.offsets) > self._cached_pages:
            self._rows[level] = run, dict([*kept.items(), *rows.items()][-self._kept_rows :])
        return rows | {each: kept[each] for each in hashes if each in kept}

    def _topic_for(self, offsets: Collection[int]) -> TopicReader:
        close = sum(b - a <= _NEAR_OFFSETS for a, b in pairwise(sorted(offsets)))
        return self._near if close > max(_MOST_AT_ONCE, len(offsets) / 2) else self._index

    def each(self, offsets: Sequence[int]) -> Iterator[tuple[int, bytes]]:
        """Offset and value of any number of pages, which are not kept."""
        for start in range(0, len(offsets), _CACHED_PAGES):
            yield from self._read(set(offsets[start : start + _CACHED_PAGES])).items()

    def find_rows(self, run: ListRun, rows: Collection[bytes]) -> Rows:
        """What a run has of some scattered rows. Reads the pages of each height together."""
        found: Rows = {}
        below = {run.top: list(rows)} if run.rows and rows else {}
        for height in range(run.height, -1, -1):
            wanted, below = below, {}
            for offset, value in self.each(sorted(wanted)):
                firsts = list(page := _rows_in(value))
                for row in wanted[offset]:
                    if height and (after := bisect_right(firsts, row)):
                        below.setdefault(page[firsts[after - 1]], []).append(row)
                    elif not height and row in page:
                        found[row] = page[row]
        return found

    def rows(self, run: ListRun, start: bytes = b"") -> Iterator[tuple[bytes, int]]:
        """The rows of a run from ``start`` on. Reads further ahead the more are taken."""
        return self._below([run.top] if run.rows else [], run.height, start)

    def rows_of_each(
        self, runs: Sequence[ListRun], start: bytes
    ) -> Sequence[Iterator[tuple[bytes, int]]]:
        """:meth:`rows` of several runs, whose first pages are read at once."""
        rows = [self.rows(run, start) for run in runs if run.rows]
        if len(rows) > 1 and self._readers.is_distant:
            return overlap(True, *(partial(begun, each) for each in rows))
        return rows

    def _below(self, offsets: list[int], height: int, start: bytes) -> Iterator[tuple[bytes, int]]:
        taken = 0
        while portion := offsets[taken : taken + min(taken + 1, _MOST_AT_ONCE)]:
            found = self._cached(self._list_pages, dict(zip(portion, portion, strict=True)))
            for offset in portion:
                page = _rows_in(found[offset])
                if height:
                    first = max(bisect_right(list(page), start) - 1, 0)
                    yield from self._below(list(page.values())[first:], height - 1, start)
                else:
                    yield from islice(page.items(), bisect_left(list(page), start), None)
            taken += len(portion)

    def _cached(self, cache: _PageCache, places: Mapping[int, Hashable]) -> dict[int, bytes]:
        found = cache.get(places)
        found |= self._read(places.keys() - found.keys())
        for offset, page in found.items():
            cache.put(places[offset], offset, page)
        return found

    def _read(self, offsets: set[int]) -> dict[int, bytes]:
        if not offsets:
            return {}
        found = self._topic_for(offsets).pick_values(self._partition, offsets)
        if len(found) < len(offsets):
            raise PagesOutdated
        return found


@dataclass(frozen=True)
class IndexLists:
    """The lists of one partition as of a commit: the runs of a root, and the ``changes`` since."""

    pages: PageReader
    root: PageRoot = field(default_factory=PageRoot)
    changes: Rows = field(default_factory=dict)
    has_waits: bool = False
    """As in `RootPointer`; only readers set it."""

    @cached_property
    def _sorted(self) -> list[tuple[bytes, int]]:
        return sorted(self.changes.items())

    def merged(self, levels: int, start: bytes = b"") -> Iterator[tuple[bytes, int]]:
        """The changes and so many of the newest runs as one run, from ``start`` on."""
        runs: list[Iterable[tuple[bytes, int]]] = [
            islice(self._sorted, bisect_left(self._sorted, (start,)), None),
            *self.pages.rows_of_each(self.root.lists[:levels], start),
        ]
        return merged_rows(*reversed(runs))

    def rows(self, prefix: bytes, start: bytes = b"", limit: int | None = None) -> list[bytes]:
        """The first rows with a prefix that are not below ``start``. Raises `PagesOutdated`."""
        found = self.merged(len(self.root.lists), max(prefix, start))
        within = takewhile(lambda each: each[0].startswith(prefix), found)
        return list(islice((row for row, change in within if change != GONE), limit))

    def lacking(self, rows: Collection[bytes]) -> set[bytes]:
        """Those of some rows that the lists do not have. Raises `PagesOutdated`."""
        found = {row: self.changes[row] for row in rows if row in self.changes}
        for run in self.root.lists:
            found |= self.pages.find_rows(run, [row for row in rows if row not in found])
        return {row for row in rows if found.get(row, GONE) == GONE}

    def counts(self) -> dict[bytes, int]:
        """The numbers of agents by the value of their stage."""
        return counted(self.root.counts, self.changes)
