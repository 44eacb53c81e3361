"""Readers of the index's pages, which locate records by key, and of its lists of agents.

:mod:`headwater.log.snapshots.index_pages` and :mod:`headwater.log.snapshots.index_lists` define the
formats, and the terms *root*, *run* and *row*. A page or record that is gone raises
:class:`PagesOutdated`; it never means "no such agent".
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import chain, islice, pairwise
from typing import NamedTuple

from confluent_kafka import Message

from headwater.concurrency.locks import SafeLock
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

# The backward search for a position covers this many offsets at first, and grows by this factor.
_FIRST_LOOK, _LOOK_GROWTH = 8, 8
_CACHED_PAGES, _CACHED_LIST_PAGES = 128, 32
_MOST_AT_ONCE = 16
_KEPT_ROWS = 4096
"""How many rows are kept of each run that would fill more than half of the page cache. A batch of
agents asks for the same keys at each of its steps.
"""
_NEAR_OFFSETS = 16
"""Two records count as close together if their offsets differ by at most this."""


class PagesOutdated(Exception):
    """A record that a root leads to is gone, since a newer one has replaced it."""


def pointer_in(position: Message) -> RootPointer | None:
    """What a position record says about the pages; None if its compactor writes none."""
    with suppress(KeyError, TypeError, ValueError):
        return decode_pointer(dict(raw_headers(position) or ())[ROOT_HEADER])
    return None


def find_tail(index: TopicReader, partition: int, first: int, end: int) -> int | None:
    """The offset from which a look-up has to read a partition: that of its current root, or
    ``first`` if it has no position record or is too small for a root.

    Returns None if the last commit was made by a compactor that writes no pages, or if the root is
    before ``first``.
    """
    start = max(first, end - _FIRST_LOOK)
    newest = chain.from_iterable(index_records(index, partition, start, end))
    older = index.scan_back(partition, first, start, _FIRST_LOOK * _LOOK_GROWTH, _LOOK_GROWTH)
    for part in chain([newest], older):
        positions = [record for record in part if record.key() == POSITION_KEY]
        if not positions:
            continue
        pointer = pointer_in(positions[-1])
        if pointer is None:
            return None
        if pointer.offset == NO_ROOT:
            return first
        return pointer.offset if pointer.offset >= first else None
    return first


def _rows_in(page: bytes) -> Rows:
    try:
        return decode_rows(page)
    except UndecodableRecord as error:
        raise PagesOutdated from error


def _places(level: int, run: PageRun, numbers: Iterable[int]) -> dict[int, Hashable]:
    """The places in the cache of a run's pages with these numbers, by offset. A run's ``level`` is
    its index among the runs of the root.
    """
    return {run.first + number: (level, number) for number in numbers}


class _CachedPage(NamedTuple):
    offset: int
    value: bytes


class _PageCache:
    """The ``most`` recently stored pages, by *place*, such as a level and a page number. A newer
    page replaces the one at its place. Thread-safe.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self._pages: OrderedDict[Hashable, _CachedPage] = OrderedDict()
        self._lock = SafeLock()

    def get(self, places: Mapping[int, Hashable]) -> dict[int, bytes]:
        """The cached pages by offset. ``places`` has the place of each wanted offset."""
        pages = {}
        with self._lock:
            for offset, place in places.items():
                cached = self._pages.get(place)
                if cached is not None and cached.offset == offset:
                    pages[offset] = cached.value
        return pages

    def put(self, place: Hashable, offset: int, page: bytes) -> None:
        with self._lock:
            self._pages[place] = _CachedPage(offset, page)
            self._pages.move_to_end(place)
            if len(self._pages) > self._most:
                self._pages.popitem(last=False)


class PageReader:
    """Finds the records and rows that a root covers, in one partition of the index.

    It keeps the ``cached`` most recent pages, and ``kept_rows`` rows of each large run. ``near`` is
    the pool for many records that lie close together. Its methods raise :class:`PagesOutdated`.
    Thread-safe.
    """

    def __init__(
        self,
        readers: ReaderPool,
        partition: int,
        cached: int = _CACHED_PAGES,
        near: ReaderPool | None = None,
        kept_rows: int = _KEPT_ROWS,
    ) -> None:
        self._readers = readers
        self._index = readers.topic("index")
        self._near = (near or readers).topic("index")
        self._cached_pages = cached
        self._kept_rows = max(kept_rows, 1)  # the slice [-0:] would keep all
        self._rows: dict[int, tuple[PageRun, dict[bytes, int | None]]] = {}
        """For each level, a run and the results of its last large look-ups: an offset by key hash,
        or None where the run has no row.
        """
        self._partition = partition
        self._pages = _PageCache(cached)
        self._list_pages = _PageCache(min(cached // 4, _CACHED_LIST_PAGES))
        self.remember = self._pages.put
        """Caches a page that the caller has written: ``remember((level, number), offset, page)``.
        """

    def values(self, root: PageRoot, keys: Collection[bytes]) -> dict[bytes, bytes]:
        """The newest value of each key. Unknown and deleted keys are left out."""
        wanted = {key: at for key, at in self.offsets(root, keys).items() if at != REMOVED}
        if not wanted:
            return {}
        offsets = set(wanted.values())
        batches = self._topic_for(offsets).pick(self._partition, offsets)
        records = chain.from_iterable(batches)
        values = {record.key() or b"": record.value() or b"" for record in records}
        if values.keys() != wanted.keys():
            raise PagesOutdated
        return values

    def offsets(self, root: PageRoot, keys: Collection[bytes]) -> dict[bytes, int]:
        """The offset of each key's newest record, or ``REMOVED``. Unknown keys are left out."""
        unresolved = {key: key_hash(key) for key in keys}
        offsets = {}
        if len(keys) <= _MOST_AT_ONCE and self._readers.is_distant:
            self._read_ahead(root, unresolved.values())
        # Runs are newest first, so the first row of a key is the one that counts.
        for level, run in enumerate(root.runs):
            if not run.rows:
                continue
            rows = self._rows_of(level, run, unresolved.values())
            for key, hashed in list(unresolved.items()):
                if (offset := rows[hashed]) is not None:
                    offsets[key] = offset
                    del unresolved[key]
        return offsets

    def _read_ahead(self, root: PageRoot, hashes: Collection[bytes]) -> None:
        """Cache the pages of all runs at once. That saves round trips, although the older pages are
        not needed if a newer run has the row.
        """
        reads = []
        for level, run in enumerate(root.runs):
            if not run.rows:
                continue
            places = _places(level, run, (page_number(hashed, run.bits) for hashed in hashes))
            if len(self._pages.get(places)) < len(places):
                reads.append(partial(self._read_cached, self._pages, places))
        with suppress(PagesOutdated):  # the look-up raises it, if it needs that page
            overlap(True, *reads)

    def _rows_of(
        self, level: int, run: PageRun, hashes: Collection[bytes]
    ) -> Mapping[bytes, int | None]:
        """The offset that a run has for each key hash; None where it has no row."""
        kept_run, kept = self._rows.get(level, (None, {}))
        if kept_run != run:
            kept = {}
        numbers = {hashed: page_number(hashed, run.bits) for hashed in hashes if hashed not in kept}
        pages = self._read_cached(self._pages, _places(level, run, numbers.values()))
        rows = {
            hashed: offset_in(pages[run.first + number], hashed)
            for hashed, number in numbers.items()
        }
        outgrows_cache = 2 * len(run.offsets) > self._cached_pages
        if len(rows) > _MOST_AT_ONCE and outgrows_cache:
            newest_rows = [*kept.items(), *rows.items()][-self._kept_rows :]
            self._rows[level] = run, dict(newest_rows)
        return rows | {hashed: kept[hashed] for hashed in hashes if hashed in kept}

    def _topic_for(self, offsets: Collection[int]) -> TopicReader:
        """The reader with larger fetches if many of the offsets are close together."""
        gaps = (later - earlier for earlier, later in pairwise(sorted(offsets)))
        close = sum(1 for gap in gaps if gap <= _NEAR_OFFSETS)
        return self._near if close > max(_MOST_AT_ONCE, len(offsets) / 2) else self._index

    def each(self, offsets: Sequence[int]) -> Iterator[tuple[int, bytes]]:
        """Yield the offset and value of any number of pages, without caching them."""
        for start in range(0, len(offsets), _CACHED_PAGES):
            yield from self._read(set(offsets[start : start + _CACHED_PAGES])).items()

    def find_rows(self, run: ListRun, rows: Collection[bytes]) -> Rows:
        """Look up scattered rows in a run of the lists. Rows that it lacks are left out.

        This descends the run's tree, and reads all needed pages of one height together.
        """
        found: Rows = {}
        # The rows to look for under each page of the next height, by the page's offset.
        below = {run.top: list(rows)} if run.rows and rows else {}
        for height in range(run.height, -1, -1):
            wanted, below = below, {}
            for offset, value in self.each(sorted(wanted)):
                page = _rows_in(value)
                if height == 0:
                    found |= {row: page[row] for row in wanted[offset] if row in page}
                    continue
                first_rows = list(page)  # an inner page maps each child's first row to its offset
                for row in wanted[offset]:
                    child = bisect_right(first_rows, row) - 1
                    if child >= 0:
                        below.setdefault(page[first_rows[child]], []).append(row)
        return found

    def rows(self, run: ListRun, start: bytes = b"") -> Iterator[tuple[bytes, int]]:
        """The rows of a run from ``start`` on. The more the caller takes, the further this reads
        ahead.
        """
        return self._rows_under([run.top] if run.rows else [], run.height, start)

    def rows_of_each(
        self, runs: Sequence[ListRun], start: bytes
    ) -> Sequence[Iterator[tuple[bytes, int]]]:
        """:meth:`rows` of several runs, whose first pages are read at once."""
        rows = [self.rows(run, start) for run in runs if run.rows]
        if len(rows) > 1 and self._readers.is_distant:
            return overlap(True, *(partial(begun, run_rows) for run_rows in rows))
        return rows

    def _rows_under(
        self, offsets: list[int], height: int, start: bytes
    ) -> Iterator[tuple[bytes, int]]:
        """Yield the rows from ``start`` on that are under the pages at ``offsets``."""
        taken = 0
        while taken < len(offsets):
            # Portions have 1, 2, 4, ... pages, so a caller that wants few rows causes few reads.
            portion = offsets[taken : taken + min(taken + 1, _MOST_AT_ONCE)]
            pages = self._read_cached(self._list_pages, {offset: offset for offset in portion})
            for offset in portion:
                page = _rows_in(pages[offset])
                if height:
                    first_child = max(bisect_right(list(page), start) - 1, 0)
                    children = list(page.values())[first_child:]
                    yield from self._rows_under(children, height - 1, start)
                else:
                    yield from islice(page.items(), bisect_left(list(page), start), None)
            taken += len(portion)

    def _read_cached(self, cache: _PageCache, places: Mapping[int, Hashable]) -> dict[int, bytes]:
        pages = cache.get(places)
        pages |= self._read(places.keys() - pages.keys())
        for offset, page in pages.items():
            cache.put(places[offset], offset, page)
        return pages

    def _read(self, offsets: set[int]) -> dict[int, bytes]:
        if not offsets:
            return {}
        pages = self._topic_for(offsets).pick_values(self._partition, offsets)
        if len(pages) < len(offsets):
            raise PagesOutdated
        return pages


@dataclass(frozen=True)
class IndexLists:
    """The lists of one partition as of a commit: the runs of a root, and the ``changes`` since."""

    pages: PageReader
    root: PageRoot = field(default_factory=PageRoot)
    changes: Rows = field(default_factory=dict)
    has_waits: bool = False
    """Whether the lists have all waiting agents, as in `RootPointer`. Only readers set it."""

    @cached_property
    def _sorted(self) -> list[tuple[bytes, int]]:
        return sorted(self.changes.items())

    def merged(self, levels: int, start: bytes = b"") -> Iterator[tuple[bytes, int]]:
        """The rows from ``start`` on of the changes and the ``levels`` newest runs, merged into one
        run.
        """
        runs: list[Iterable[tuple[bytes, int]]] = [
            islice(self._sorted, bisect_left(self._sorted, (start,)), None),
            *self.pages.rows_of_each(self.root.lists[:levels], start),
        ]
        return merged_rows(*reversed(runs))

    def rows(self, prefix: bytes, start: bytes = b"", limit: int | None = None) -> list[bytes]:
        """The first ``limit`` rows with a prefix, from ``start`` on. Raises `PagesOutdated`."""
        merged = self.merged(len(self.root.lists), max(prefix, start))

        def present() -> Iterator[bytes]:
            for row, change in merged:
                if not row.startswith(prefix):
                    return
                if change != GONE:
                    yield row

        return list(islice(present(), limit))

    def lacking(self, rows: Collection[bytes]) -> set[bytes]:
        """The subset of ``rows`` that the lists do not have. Raises `PagesOutdated`."""
        found = {row: self.changes[row] for row in rows if row in self.changes}
        for run in self.root.lists:  # newest first, so the first answer for a row counts
            found |= self.pages.find_rows(run, [row for row in rows if row not in found])
        return {row for row in rows if found.get(row, GONE) == GONE}

    def counts(self) -> dict[bytes, int]:
        """The numbers of agents by the value of their `LifeStage`, such as asleep or done."""
        return counted(self.root.counts, self.changes)
