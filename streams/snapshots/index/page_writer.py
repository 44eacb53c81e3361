"""Writes the pages and lists of an index partition, within the compactor's transactions."""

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
"""From so many offsets after the root on, a commit writes a new one."""
MOST_ROWS = (4096, 32_768, 262_144)
MOST_LISTED = (1024, 8192, 65_536, 524_288)
"""Rows of each run but the last. A fuller one is merged into the next."""
LIST_PAGE_BYTES = 8192
_CHANGES_BYTES = 128 << 10
"""A root is also due after so many bytes of changes to the lists, which each look-up reads."""
_PAGES_A_BATCH = 4
"""A fetch returns a whole batch of the producer."""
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
    """Continues the pages and ``lists`` of a root at the offset ``at``, after which ``commits``
    have changed the lists. ``fresh`` has the offsets of the records since then. Void after a
    transaction that was not committed.
    """

    def __init__(
        self, lists: IndexLists, at: int, commits: int, fresh: Mapping[bytes, int]
    ) -> None:
        self.lists = lists
        """As of the last update."""
        self.at, self.commits = at, commits
        self._skips = set(lists.root.skips)
        self._fresh = {key: offset for key, offset in fresh.items() if index_pages.is_paged(key)}
        self._newest = max((each for each in fresh.values() if each != REMOVED), default=at)
        self._changes: Rows = {}
        self._changes_bytes = sum(map(len, lists.changes))
        self._first_run: bytes | None = None
        self.unsettled = 0
        """How many records were sent, and not noted yet."""

    def note(self, key: bytes, value: bytes | None, offset: int) -> None:
        """A record was written."""
        self._newest, self.unsettled = max(self._newest, offset), self.unsettled - 1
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
        """After the records of a commit: write its changes of the lists, or a root if one is due;
        whether it was. Raises :class:`PagesOutdated`.
        """
        changes, self._changes = self._changes, {}
        if changes:
            index_lists.apply_changes(since_root := dict(self.lists.changes), changes)
            self.lists = IndexLists(self.lists.pages, self.lists.root, since_root)
            self._changes_bytes += sum(map(len, changes))
        is_long = self._newest + self.unsettled - self.at > TAIL
        if is_due or is_long or self._changes_bytes > _CHANGES_BYTES:
            output.settle()
            self._write_root(output)
            return True
        if changes:
            key = CHANGES_KEY + b"%d" % self.commits
            output.put_page(key, index_lists.encode_rows(changes), lambda _: None)
            self.commits += 1
        return False

    def _write_root(self, output: PageOutput) -> None:
        skips, counts = tuple(sorted(self._skips)), self.lists.counts()
        root = PageRoot(self._merge_pages(output), skips, self._merge_lists(output), counts)
        written: list[int] = []
        output.put_page(ROOT_KEY, index_pages.encode_root(root), written.append)
        output.settle()
        self.lists = IndexLists(self.lists.pages, root)
        self.at, self.commits, self._fresh, self._changes_bytes = written[0], 0, {}, 0

    def _merge_pages(self, output: PageOutput) -> tuple[PageRun, ...]:
        runs = [*self.lists.root.runs, *[PageRun()] * (len(MOST_ROWS) + 1)][: len(MOST_ROWS) + 1]
        rows, level = index_pages.rows_of(self._fresh), 0
        while True:
            known = self._first_run if level == 0 else None
            rows = index_pages.merged(
                rows, _read_run(output, runs[level]) if known is None else known
            )
            if level == len(MOST_ROWS) or index_pages.count_rows(rows) <= MOST_ROWS[level]:
                break
            runs[level], level = PageRun(), level + 1
        runs[level] = self._write_run(output, level, rows)
        self._first_run = b"" if level else rows
        return tuple(runs)

    def _write_run(self, output: PageOutput, level: int, rows: bytes) -> PageRun:
        """Again, if a record of another writer has come between the pages."""
        size = index_pages.count_rows(rows)
        bits = (size // index_pages.ROWS_A_PAGE).bit_length()
        for _ in range(_ATTEMPTS if size else 0):
            keyed = (
                (page_key(level, n), page) for n, page in enumerate(index_pages.cut(rows, bits))
            )
            offsets = _write_pages(output, keyed)
            if offsets[-1] - offsets[0] == len(offsets) - 1:
                for number, page in enumerate(index_pages.cut(rows, bits)):
                    self.lists.pages.remember((level, number), offsets[number], page)
                return PageRun(offsets[0], bits, size)
        if size:
            raise Unavailable("another process keeps writing between the index's pages")
        return PageRun()

    def _merge_lists(self, output: PageOutput) -> tuple[ListRun, ...]:
        runs, size = list(self.lists.root.lists), len(self.lists.changes)
        if not size:
            return tuple(runs)
        runs += [ListRun()] * (len(MOST_LISTED) + 1 - len(runs))
        for level, run in enumerate(runs):
            size += run.rows
            if level == len(runs) - 1 or size <= MOST_LISTED[level]:
                break
        rows = self.lists.merged(level + 1)
        if not any(run.rows for run in runs[level + 1 :]):
            rows = ((row, index_lists.ADDED) for row, change in rows if change != GONE)
        return (*[ListRun()] * level, _write_tree(output, level, rows), *runs[level + 1 :])


def _read_run(output: PageOutput, run: PageRun) -> bytes:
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
    keys = (index_lists.list_key(level, number) for number in count())
    children, size = _write_layer(output, keys, rows)
    height = 0
    while len(children) > 1:
        children, height = _write_layer(output, keys, children)[0], height + 1
    return ListRun(children[0][1], height, size) if size else ListRun()


def _write_layer(
    output: PageOutput, keys: Iterator[bytes], rows: Iterable[tuple[bytes, int]]
) -> tuple[list[tuple[bytes, int]], int]:
    """Returns the first row and the offset of each page, and the number of rows."""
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
    page: Rows = {}
    size_bytes = 0
    for row, value in rows:
        page[row], size_bytes = value, size_bytes + len(row)
        if size_bytes >= LIST_PAGE_BYTES and len(page) > 1:
            yield page
            page, size_bytes = {}, 0
    if page:
        yield page
