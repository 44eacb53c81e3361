"""Writes the pages and lists of an index partition, within the compactor's transactions.

*Pages* map the hashes of keys to the offsets of their newest records. *Lists* are sorted ids of
agents by stage, label or due time. Both consist of *rows*, in a few sorted *runs* of growing size,
newest first. The *root* is the record that locates all runs. Readers scan the records after it, so
a new root keeps their look-ups short.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import count
from typing import Protocol

from headwater.errors import Unavailable
from headwater.log.skips import SKIP_KEY
from headwater.log.snapshots import index_lists, index_pages
from headwater.log.snapshots.index_lists import CHANGES_KEY, GONE, ListRun, Rows
from headwater.log.snapshots.index_pages import REMOVED, ROOT_KEY, PageRoot, PageRun, page_key
from headwater.recovery.pages import IndexLists, PagesOutdated

TAIL = 768
"""A commit writes a new root if more offsets than this follow the last root."""
MOST_ROWS = (4096, 32_768, 262_144)
"""The most rows in each run of pages but the last. A fuller run is merged into the next."""
MOST_LISTED = (1024, 8192, 65_536, 524_288)
"""The same for the runs of the lists."""
LIST_PAGE_BYTES = 8192
_CHANGES_BYTES = 128 << 10
"""A root is also due after so many bytes of changes to the lists, which each look-up reads."""
_PAGES_A_BATCH = 4
"""Batches are kept small, because a fetch of one page returns the producer's whole batch."""
_ATTEMPTS = 3


class PageOutput(Protocol):
    """The index partition, within a transaction."""

    def put_page(self, key: bytes, value: bytes, written: Callable[[int], None]) -> None:
        """Write a record. ``written`` is called with its offset, at the latest by `settle`."""

    def settle(self) -> None:
        """Wait until everything so far is written."""

    def read_pages(self, offsets: range) -> list[bytes]:
        """The committed values at these offsets, without those that do not exist."""


class PageWriter:
    """Continues the pages and lists of the root at ``root_offset``.

    ``fresh`` has the offsets of the records since that root, by key. After a transaction that was
    not committed, the writer must be replaced.
    """

    def __init__(
        self, lists: IndexLists, root_offset: int, commits: int, fresh: Mapping[bytes, int]
    ) -> None:
        self.lists = lists
        """The lists as of the last update."""
        self.root_offset = root_offset
        self.commits = commits
        """How many commits have changed the lists since the root."""
        self._skips = set(lists.root.skips)
        self._fresh = {key: offset for key, offset in fresh.items() if index_pages.is_paged(key)}
        """The offsets of the records that the pages lack, by key; ``REMOVED`` for a tombstone."""
        written = (offset for offset in fresh.values() if offset != REMOVED)
        self._newest_offset = max(written, default=root_offset)
        self._changes: Rows = {}
        """The changes of the lists for the next update."""
        self._changes_bytes = sum(map(len, lists.changes))
        self._first_run: bytes | None = None
        """The rows of the first run, so that the next root need not read them. None if unknown."""
        self.unsettled = 0
        """How many records were sent, and not noted yet. The caller adds one for each record that
        it will pass to :meth:`note_written`.
        """

    def note_written(self, key: bytes, value: bytes | None, offset: int) -> None:
        """Note that a record was written at ``offset``."""
        self._newest_offset = max(self._newest_offset, offset)
        self.unsettled -= 1
        if index_pages.is_paged(key):
            self._fresh[key] = offset if value else REMOVED
        elif value and key.startswith(SKIP_KEY):
            self._skips.add(value)

    def add_skips(self, values: Iterable[bytes]) -> None:
        """Keep these decisions to skip an event in the next root."""
        self._skips.update(values)

    def change_rows(self, changes: Rows) -> None:
        """Add changes of the lists to the next update."""
        index_lists.apply_changes(self._changes, changes)

    def update(self, output: PageOutput, *, is_due: bool = False) -> bool:
        """Write a commit's changes of the lists, or a new root if one is due. Call this after the
        commit's other records.

        Returns whether a root was written, after which the pages have all records of the commit.
        Raises :class:`PagesOutdated`.
        """
        changes, self._changes = self._changes, {}
        if changes:
            since_root = dict(self.lists.changes)  # a copy: other threads read the committed lists
            index_lists.apply_changes(since_root, changes)
            self.lists = IndexLists(self.lists.pages, self.lists.root, since_root)
            self._changes_bytes += sum(map(len, changes))
        tail_length = self._newest_offset + self.unsettled - self.root_offset
        if is_due or tail_length > TAIL or self._changes_bytes > _CHANGES_BYTES:
            output.settle()
            self._write_root(output)
            return True
        if changes:
            key = CHANGES_KEY + b"%d" % self.commits
            output.put_page(key, index_lists.encode_rows(changes), lambda _: None)
            self.commits += 1
        return False

    def _write_root(self, output: PageOutput) -> None:
        skips = tuple(sorted(self._skips))
        counts = self.lists.counts()
        page_runs = self._merge_pages(output)
        list_runs = self._merge_lists(output)
        root = PageRoot(runs=page_runs, skips=skips, lists=list_runs, counts=counts)
        written: list[int] = []
        output.put_page(ROOT_KEY, index_pages.encode_root(root), written.append)
        output.settle()
        self.lists = IndexLists(self.lists.pages, root)
        self.root_offset = written[0]
        self.commits = 0
        self._fresh = {}
        self._changes_bytes = 0

    def _merge_pages(self, output: PageOutput) -> tuple[PageRun, ...]:
        """Merge the fresh records, and the newest runs, into the first run with room."""
        last_level = len(MOST_ROWS)
        runs = list(self.lists.root.runs[: last_level + 1])
        runs += [PageRun()] * (last_level + 1 - len(runs))
        rows = index_pages.rows_of(self._fresh)
        level = 0
        while True:
            if level == 0 and self._first_run is not None:
                stored = self._first_run
            else:
                stored = _read_run(output, runs[level])
            rows = index_pages.merged(rows, stored)
            if level == last_level or index_pages.count_rows(rows) <= MOST_ROWS[level]:
                break
            runs[level] = PageRun()
            level += 1
        runs[level] = self._write_run(output, level, rows)
        self._first_run = rows if level == 0 else b""
        return tuple(runs)

    def _write_run(self, output: PageOutput, level: int, rows: bytes) -> PageRun:
        """Write the pages of a run. They must be at consecutive offsets, so they are written again
        if another writer's record has come between them.
        """
        size = index_pages.count_rows(rows)
        if not size:
            return PageRun()
        bits = (size // index_pages.ROWS_A_PAGE).bit_length()
        for _ in range(_ATTEMPTS):
            pages = enumerate(index_pages.cut(rows, bits))
            keyed = ((page_key(level, number), page) for number, page in pages)
            offsets = _write_pages(output, keyed)
            is_consecutive = offsets[-1] - offsets[0] == len(offsets) - 1
            if is_consecutive:
                for number, page in enumerate(index_pages.cut(rows, bits)):
                    self.lists.pages.remember((level, number), offsets[number], page)
                return PageRun(first=offsets[0], bits=bits, rows=size)
        raise Unavailable("another process keeps writing between the index's pages")

    def _merge_lists(self, output: PageOutput) -> tuple[ListRun, ...]:
        """Merge the changes since the root, and the newest runs, into the first run with room."""
        runs = list(self.lists.root.lists)
        size = len(self.lists.changes)
        if not size:
            return tuple(runs)
        runs += [ListRun()] * (len(MOST_LISTED) + 1 - len(runs))
        for level, run in enumerate(runs):
            size += run.rows
            if level == len(runs) - 1 or size <= MOST_LISTED[level]:
                break
        rows = self.lists.merged(level + 1)
        older_runs = runs[level + 1 :]
        if not any(run.rows for run in older_runs):
            # No older run has a row that a removal would have to hide.
            rows = ((row, index_lists.ADDED) for row, change in rows if change != GONE)
        emptied_runs = [ListRun()] * level
        return (*emptied_runs, _write_tree(output, level, rows), *older_runs)


def _read_run(output: PageOutput, run: PageRun) -> bytes:
    """The rows of a run. Raises :class:`PagesOutdated` if some of its pages are gone."""
    rows = b"".join(output.read_pages(run.offsets)) if run.rows else b""
    if index_pages.count_rows(rows) != run.rows:
        raise PagesOutdated
    return rows


def _write_pages(output: PageOutput, keyed: Iterable[tuple[bytes, bytes]]) -> list[int]:
    offsets: list[int] = []
    for number, (key, page) in enumerate(keyed, 1):
        output.put_page(key, page, offsets.append)
        if number % _PAGES_A_BATCH == 0:
            output.settle()
    output.settle()
    return offsets


def _write_tree(output: PageOutput, level: int, rows: Iterable[tuple[bytes, int]]) -> ListRun:
    """Write a run of the lists as a tree, from its leaves up to a single top page."""
    keys = (index_lists.list_key(level, number) for number in count())
    children, size = _write_layer(output, keys, rows)
    if not size:
        return ListRun()
    height = 0
    while len(children) > 1:
        children, _ = _write_layer(output, keys, children)
        height += 1
    _, top_offset = children[0]
    return ListRun(top=top_offset, height=height, rows=size)


def _write_layer(
    output: PageOutput, keys: Iterator[bytes], rows: Iterable[tuple[bytes, int]]
) -> tuple[list[tuple[bytes, int]], int]:
    """Write one layer of a tree. Returns each page's first row and offset, and the row count."""
    firsts: list[bytes] = []
    sizes: list[int] = []

    def keyed() -> Iterator[tuple[bytes, bytes]]:
        for page in _cut(rows):
            firsts.append(next(iter(page)))
            sizes.append(len(page))
            yield next(keys), index_lists.encode_rows(page)

    offsets = _write_pages(output, keyed())
    return list(zip(firsts, offsets, strict=True)), sum(sizes)


def _cut(rows: Iterable[tuple[bytes, int]]) -> Iterator[Rows]:
    """Split rows into pages."""
    page: Rows = {}
    size_bytes = 0
    for row, value in rows:
        page[row] = value
        size_bytes += len(row)
        # With a single row in each page, the layers of a tree would never become smaller.
        if size_bytes >= LIST_PAGE_BYTES and len(page) > 1:
            yield page
            page = {}
            size_bytes = 0
    if page:
        yield page
