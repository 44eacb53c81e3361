"""A thread's history: immutable pages, and a head segment that takes all writes. No I/O.

The newest segment that has a checkpoint has all of it, with its writes and transcripts. The head
always has the latest checkpoint of the root graph, so an ordinary turn reads no page.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from msgspec import Struct, structs

from headwater import ConfigError, UnsupportedFormat
from headwater.ext.graph_threads.segment import (
    ChannelPast,
    CheckpointEntry,
    CheckpointInfo,
    CheckpointKey,
    HistorySegment,
    Serialized,
    TaskWrite,
    TranscriptRow,
    WholeCheckpoint,
)
from headwater.state.runtime.belongings import LAYOUT_KEY

LAYOUT = 1
"""In ``state.data`` of threads and pages."""

type Located = tuple[HistorySegment, CheckpointEntry]

_PAGE_BYTES = 2 << 20
_PAGES_IN_MEMORY = 3


def blocks_of(data: Mapping[str, Any]) -> Sequence[bytes]:
    """The blocks in ``state.data`` of a thread or page; none in an empty state."""
    if not data:
        return ()
    if (layout := data.get(LAYOUT_KEY)) is None:
        raise ConfigError("an agent that is not a LangGraph thread has this thread's id")
    if layout != LAYOUT:
        raise UnsupportedFormat(
            f"the thread has layout {layout}, and this release reads {LAYOUT}; upgrade Headwater"
        )
    blocks: Sequence[bytes] = data["blocks"]
    return blocks


class PageSummary(Struct, array_like=True, frozen=True):
    """What the head knows of a page, so that a lookup reads only pages that can answer it."""

    agent_id: str
    after: str
    """The highest checkpoint id of the pages before it."""
    first: str
    last: str
    marks: bytes
    """CRC-32 of each namespace, each transcript id, and each checkpoint id up to ``after``."""

    def may_have(self, name: str) -> bool:
        """False if ``name`` is certainly not among its marks."""
        return _mark(name) in self.marks


def _mark(name: str) -> bytes:
    return zlib.crc32(name.encode()).to_bytes(4)


class ThreadHistory:
    """All checkpoints of a thread. ``load`` reads a page; ``limit_bytes`` bounds one segment."""

    def __init__(
        self,
        head: HistorySegment,
        pages: Sequence[PageSummary],
        load: Callable[[str], HistorySegment],
        limit_bytes: int,
        carried_bytes: int = 0,
    ) -> None:
        self.head, self.pages, self.carried_bytes = head, pages, carried_bytes
        self._load, self._limit_bytes = load, limit_bytes
        self._loaded: dict[str, HistorySegment] = {}

    @property
    def weight(self) -> int:
        """About the bytes of the segments in memory."""
        return self.head.weight + sum(page.weight for page in self._loaded.values())

    def _page(self, page: PageSummary) -> HistorySegment:
        segment = self._loaded.pop(page.agent_id, None) or self._load(page.agent_id)
        self._loaded[page.agent_id] = segment
        if len(self._loaded) > _PAGES_IN_MEMORY:
            del self._loaded[next(iter(self._loaded))]
        return segment

    def _segments(self, wanted: Callable[[PageSummary], bool]) -> Iterator[HistorySegment]:
        yield self.head
        yield from map(self._page, filter(wanted, reversed(self.pages)))

    def find(self, ns: str, id_: str | None) -> Located | None:
        """A checkpoint, in the segment that has all of it."""
        if id_ is None:
            return None
        for segment in self._segments(lambda p: p.after < id_ <= p.last or p.may_have(id_)):
            if (entry := segment.checkpoints.get((ns, id_))) is not None:
                return segment, entry
        return None

    def whole(self, ns: str, id_: str | None) -> WholeCheckpoint | None:
        """A checkpoint with its content."""
        found = self.find(ns, id_)
        return None if found is None else found[0].whole(found[1])

    def latest(self, ns: str) -> str | None:
        """The highest checkpoint id of a namespace."""
        best = self.head.latest.get(ns, "")
        for page in reversed(self.pages) if ns else ():
            if page.last > best and page.may_have(ns):
                best = max(best, self._page(page).latest.get(ns, ""))
        return best or None

    @property
    def highest_id(self) -> str:
        """The highest checkpoint id of all namespaces; empty if there is none."""
        return max([self.head.highest_id, *(page.last for page in self.pages)])

    def child(self, ns: str, id_: str) -> CheckpointInfo | None:
        """A checkpoint that has this one as its parent."""
        for segment in self._segments(lambda page: page.last > id_ and page.may_have(ns)):
            if (ns, id_) in segment.children:
                return segment.children[ns, id_]
        return None

    def transcript(self, ns: str, id_: str) -> list[TranscriptRow] | None:
        """All rows of a transcript."""
        for segment in self._segments(lambda page: page.may_have(id_)):
            if (ns, id_) in segment.transcripts:
                return segment.transcripts[ns, id_]
        return None

    def newest_first(self, ns: str | None = None, until: str = "") -> Iterator[CheckpointKey]:
        """The checkpoints of one namespace or all, by falling id from ``until`` on. Reads a page
        only when it gets there.
        """
        pages = [page for page in self.pages if ns is None or page.may_have(ns)]
        pages = [page for page in pages if not until or page.first <= until]
        pages.sort(key=lambda page: page.last)
        segment, waiting = self.head, set[tuple[str, str]]()
        while True:
            waiting.update((i, n) for n, i in segment.checkpoints if ns in (None, n))
            ready = {key for key in waiting if not pages or key[0] > pages[-1].last}
            waiting -= ready
            yield from ((n, i) for i, n in sorted(ready, reverse=True) if not until or i <= until)
            if not pages:
                return
            segment = self._page(pages.pop())

    def past(
        self, key: CheckpointKey, channels: Iterable[str], budget_bytes: float = math.inf
    ) -> dict[str, ChannelPast]:
        """What a checkpoint's delta channels are rebuilt from. Leaves out those that are not
        complete when ``budget_bytes`` are used up.
        """
        writes: dict[str, list[tuple[str, Serialized]]] = {name: [] for name in channels}
        seeds: dict[str, Serialized | None] = {}
        left, found = set(writes), self.find(*key)
        while found and left:
            segment, entry = found
            ended: dict[str, Serialized | None] = {}
            if entry.info.key != key:
                for _, task, _, name, number in reversed(segment.writes(entry.info.key)):
                    if name in left:
                        writes[name].append((task, segment.value(number)))
                        budget_bytes -= segment.size_of([number])
                ended = {n: segment.value(entry.values[n]) for n in left if n in entry.values}
            for name in left - entry.values.keys() if entry.inherited is not None else ():
                if name in (entry.inherited or ()):
                    ended[name], earlier = segment.inherited(entry, name)
                    writes[name] += reversed(earlier)
                    budget_bytes -= sum(len(value[1]) for _, value in earlier)
                elif name not in entry.info.derived:
                    ended[name] = None
            budget_bytes -= sum(len(seed[1]) for seed in ended.values() if seed)
            if budget_bytes < 0:
                return {name: (seed, writes[name][::-1]) for name, seed in seeds.items()}
            seeds |= ended
            left -= ended.keys()
            found = self.find(key[0], entry.info.parent) if left else None
        return {name: (seeds.get(name), rows[::-1]) for name, rows in writes.items()}

    # Writing.

    def add(self, whole: WholeCheckpoint) -> None:
        """Add a checkpoint, or replace one and keep its writes."""
        if (stored := self.whole(*whole.info.key)) is not None:
            inherited = stored.inherited if whole.inherited is None else whole.inherited
            whole = replace(whole, writes=stored.writes + whole.writes, inherited=inherited)
        self._add_to_head(whole)

    def _add_to_head(self, whole: WholeCheckpoint) -> None:
        transcripts = {
            id_: max(self.transcript(whole.info.ns, id_) or [], rows, key=len)
            for id_, rows in whole.transcripts.items()
        }
        self.head.add(replace(whole, transcripts=transcripts))

    def add_writes(self, key: CheckpointKey, writes: list[TaskWrite]) -> bool:
        """Add writes to a checkpoint; False if there is none."""
        if key not in self.head.checkpoints:
            if (whole := self.whole(*key)) is None:
                return False
            self._add_to_head(whole)
        self.head.add_writes(key, writes)
        return True

    @property
    def is_full(self) -> bool:
        """Whether the head should become a page. It waits for a multiple of what the next head
        starts with, so that these copies stay a fraction of all that is written.
        """
        head, page_bytes = self.head, min(_PAGE_BYTES, self._limit_bytes // 16)
        if head.weight < self.carried_bytes + page_bytes:
            return False
        latest = head.checkpoints.get(("", head.latest.get("", "")))
        live = max(self.carried_bytes, head.size_of(latest.values.values()) if latest else 0)
        return head.weight > min(page_bytes + 4 * live, self._limit_bytes // 2)

    def after_paging(self, agent_id: str) -> ThreadHistory:
        """The same history, with this head as the page ``agent_id``."""
        head, after = self.head, max((page.last for page in self.pages), default="")
        names = {*head.latest, *(id_ for _, id_ in head.transcripts)}
        names.update(id_ for _, id_ in head.checkpoints if id_ <= after)
        marks = b"".join(sorted(map(_mark, names)))
        following = self.emptied()
        ids = [id_ for _, id_ in head.checkpoints]
        page = PageSummary(agent_id, after, min(ids), max(ids), marks)
        following.pages, following._loaded = [*self.pages, page], {agent_id: head}
        if (whole := self.whole("", self.latest(""))) is not None:
            if whole.info.parent is not None:
                whole.inherited = self._small_past(whole.info)
            following._add_to_head(whole)
        following.carried_bytes = following.head.weight
        return following

    def _small_past(self, info: CheckpointInfo) -> dict[str, ChannelPast]:
        return self.past(info.key, info.derived, self._limit_bytes // 8)

    # Deleting.

    def emptied(self) -> ThreadHistory:
        """A history with the same settings and no checkpoints."""
        return ThreadHistory(HistorySegment(self.head.codec), (), self._load, self._limit_bytes)

    def infos(self, ns: str | None = None, until: str = "") -> Iterator[CheckpointInfo]:
        """The checkpoints of :meth:`newest_first`."""
        return (found[1].info for key in self.newest_first(ns, until) if (found := self.find(*key)))

    def current(self) -> set[CheckpointKey]:
        """The checkpoints from which the thread can continue: the latest of each namespace, except
        for subgraph calls that are over. Also their ancestors, as far as the past of delta channels
        is too large to be inherited.
        """
        root, seen, kept = self.latest("") or "", set[str](), set[CheckpointKey]()
        for info in self.infos():
            is_over = ":" in info.ns and info.root is not None and info.root < root
            if info.ns not in seen and not is_over:
                kept.update(self._needed_for(info))
            seen.add(info.ns)
        return kept

    def _needed_for(self, info: CheckpointInfo) -> Iterator[CheckpointKey]:
        yield info.key
        left = set(info.derived) - self._small_past(info).keys()
        while left and (found := self.find(info.ns, info.parent)):
            info = found[1].info
            yield info.key
            left.intersection_update(info.derived)

    def only(self, kept: Collection[CheckpointKey]) -> Iterator[WholeCheckpoint]:
        """These checkpoints, oldest first. Those that lose their parent inherit from it."""
        for ns, id_ in sorted(kept, key=lambda key: key[::-1]):
            if (whole := self.whole(ns, id_)) is not None:
                if whole.info.parent is not None and (ns, whole.info.parent) not in kept:
                    whole.inherited = self.past((ns, id_), whole.info.derived)
                    whole.info = structs.replace(whole.info, parent=None)
                yield whole
