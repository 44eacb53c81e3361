"""Writes the pages of an index partition, within the compactor's transactions."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Protocol

from headwater.errors import Unavailable, UndecodableRecord
from headwater.log import pages
from headwater.log.pages import NO_ROOT, REMOVED, ROOT_KEY, PageRoot, PageRun, page_key

TAIL = 768
"""From so many offsets after the root on, a commit writes a new one."""
MOST_ROWS = (4096, 32_768, 262_144)
"""Of each run but the last. A fuller one is merged into the next."""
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
    """Continues the pages of a partition whose newest records, by key, are at ``offsets``; builds
    them anew if they are not whole. Void after a transaction that was not committed.
    """

    def __init__(
        self, offsets: Mapping[bytes, int], values: Mapping[bytes, bytes], skips: Iterable[bytes]
    ) -> None:
        self._skips = tuple(skips)
        self._runs = [PageRun()] * (len(MOST_ROWS) + 1)
        self._root = NO_ROOT
        with suppress(KeyError, UndecodableRecord):
            runs = pages.decode_root(values[ROOT_KEY]).runs
            if len(runs) == len(self._runs) and _is_whole(runs, offsets):
                self._runs, self._root = list(runs), offsets[ROOT_KEY]
        self._fresh = {
            key: at if values[key] else REMOVED
            for key, at in offsets.items()
            if at > self._root and pages.is_paged(key)
        }
        self._newest = max(offsets.values(), default=0)
        self._is_broken = self._root == NO_ROOT and ROOT_KEY in offsets
        self._first_run: bytes | None = None
        self.unsettled = 0
        """How many records were sent, and not noted yet."""

    def note(self, key: bytes, is_tombstone: bool, offset: int) -> None:
        """A record was written."""
        self._newest, self.unsettled = max(self._newest, offset), self.unsettled - 1
        if pages.is_paged(key):
            self._fresh[key] = REMOVED if is_tombstone else offset

    def update(self, output: PageOutput) -> int:
        """Write a root if one is due, after the records of a commit; the offset of the newest."""
        if self._newest + self.unsettled - self._root > TAIL or self._is_broken:
            output.settle()
            self._write(output)
        return self._root

    def _write(self, output: PageOutput) -> None:
        rows, level = pages.rows_of(self._fresh), 0
        while True:
            rows = pages.merged(rows, self._rows(output, level))
            if level == len(MOST_ROWS) or pages.count_rows(rows) <= MOST_ROWS[level]:
                break
            self._runs[level], level = PageRun(), level + 1
        self._runs[level] = _write_run(output, level, rows)
        self._first_run = b"" if level else rows
        written: list[int] = []
        root = PageRoot(tuple(self._runs), self._skips)
        output.put_page(ROOT_KEY, pages.encode_root(root), written.append)
        output.settle()
        self._root, self._fresh, self._is_broken = written[0], {}, False

    def _rows(self, output: PageOutput, level: int) -> bytes:
        if level == 0 and self._first_run is not None:
            return self._first_run
        run = self._runs[level]
        rows = b"".join(output.read_pages(run.offsets)) if run.rows else b""
        if pages.count_rows(rows) != run.rows:
            raise Unavailable(f"run {level} of the index's pages cannot be read whole")
        return rows


def _is_whole(runs: Iterable[PageRun], offsets: Mapping[bytes, int]) -> bool:
    return all(
        offsets.get(page_key(level, number)) == offset
        for level, run in enumerate(runs)
        for number, offset in enumerate(run.offsets)
    )


def _write_run(output: PageOutput, level: int, rows: bytes) -> PageRun:
    """Again, if a record of another writer has come between the pages."""
    count = pages.count_rows(rows)
    bits = (count // pages.ROWS_A_PAGE).bit_length()
    for _ in range(_ATTEMPTS if count else 0):
        offsets: list[int] = []
        for number, page in enumerate(pages.cut(rows, bits)):
            output.put_page(page_key(level, number), page, offsets.append)
            if number % _PAGES_A_BATCH == _PAGES_A_BATCH - 1:
                output.settle()
        output.settle()
        if offsets[-1] - offsets[0] == len(offsets) - 1:
            return PageRun(offsets[0], bits, count)
    if count:
        raise Unavailable("another process keeps writing between the index's pages")
    return PageRun()
