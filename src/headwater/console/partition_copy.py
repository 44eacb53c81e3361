"""A copy of what the index and the tail say about one partition's agents at work."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import islice

from confluent_kafka import Message

from headwater.concurrency.locks import SafeLock
from headwater.errors import UndecodableRecord
from headwater.fleet.failures.drills import SHADOW_KIND
from headwater.lifecycle.queries.finder import in_batches
from headwater.log.fold import Head, genesis
from headwater.log.lifecycle.entry import LIFE_KEY, LifeEntry, life_in
from headwater.log.messages.inboxes import is_inbox
from headwater.log.snapshots.full_and_incremental import decode_entry
from headwater.log.snapshots.index_lists import (
    EXISTING,
    AgentFacts,
    LifeStage,
    apply_changes,
    changes_between,
    key_in,
    rows_of,
    stage_of,
    stage_prefix,
)
from headwater.recovery import Recovery
from headwater.recovery.bulk import next_life
from headwater.recovery.index import IndexTail
from headwater.recovery.pages import IndexLists, PageReader, PagesOutdated, find_tail
from headwater.state.ids import SCHEDULE_KIND, is_built_in

AT_WORK = LifeStage.ROUTED, LifeStage.OWNED
"""The stages at which a status also depends on routes and heartbeats."""

_RESTING_KEPT = 12_000
"""So many other agents are kept after a read, in all partitions together."""
_EVENTS_AT_ONCE = 20_000

HeadAndLife = tuple[Head, LifeEntry]


class PartitionCopy:
    """Reads each agent at work once, and then only new records. One thread calls :meth:`update`;
    any may call :meth:`agents`.
    """

    def __init__(self, recovery: Recovery, partition: int) -> None:
        self._recovery, self._partition = recovery, partition
        self._lock = SafeLock()
        self._begin_again()

    def _begin_again(self) -> None:
        self.lists: IndexLists | None = None
        """With the changes of the tail; None if the partition has no complete lists."""
        self.unread_events = 0
        self._index: IndexTail | None = None
        self._index_offset = self._events_offset = 0
        self._tracked: dict[bytes, HeadAndLife] = {}
        self._resting: dict[bytes, HeadAndLife] = {}
        """Both are as of the last commit that was read."""
        self._unknown: set[bytes] | None = None
        """The agents that may have to be tracked; None until the lists have named them."""
        self._recent: dict[bytes, HeadAndLife] = {}
        """The agents with events in the tail, after those."""
        self._is_folded = False

    def update(self, events_end: int) -> None:
        """Read what is new. After an error, the next call continues."""
        with self._lock:
            for _ in range(2):
                with suppress(PagesOutdated):
                    if (lists := self._read_index()) is None:
                        break
                    self._read_unknown(lists)
                    self._fold(lists, events_end)
                    self._trim()
                    return
            self._begin_again()

    def agents(self, keys: Collection[bytes]) -> list[HeadAndLife]:
        """The existing agents, as of the last update. Raises :class:`PagesOutdated`."""
        found = {key: each for key in keys if (each := self._recent.get(key) or self._held(key))}
        if missing := [key for key in keys if key not in found]:
            with self._lock:
                found |= self._committed(missing)
        return [each for each in found.values() if each[0].exists]

    def tracked(self) -> tuple[list[HeadAndLife], Counter[LifeStage]]:
        """The agents whose stage does not say how to count them, and the numbers of the others."""
        with self._lock:
            found = [each for key, each in self._tracked.items() if key not in self._recent]
        found += filter(_is_tracked, self._recent.values())
        counts = self.lists.counts() if self.lists else {}
        others = Counter({LifeStage(value): count for value, count in counts.items()})
        return found, others - Counter(stage_of(life, is_owned=h.owned) for h, life in found)

    def _read_index(self) -> IndexLists | None:
        recovery, topic = self._recovery, self._recovery.scans.topic("index")
        first, end = topic.range(self._partition)
        if self._index is None or not first <= self._index_offset <= end:
            self._begin_again()
            if (start := find_tail(topic, self._partition, first, end)) is None:
                return None
            pages = PageReader(recovery.points, self._partition)
            self._index = IndexTail(pages, recovery.skips, 0, is_whole=start == first)
            self._index_offset = start
        # All or none of them, so that the copy is always that of a commit.
        messages = list(topic.scan(self._partition, self._index_offset, end))
        self._index.take(messages)
        self._take(messages)
        self._index_offset, pointer = end, self._index.index.pointer
        return self._index.lists() if pointer and pointer.is_complete else None

    def _take(self, messages: list[Message]) -> None:
        self._is_folded &= not messages
        if self._unknown is None:
            return
        for name, value in {each.key() or b"": each.value() for each in messages}.items():
            if not _is_agent(key := name.removeprefix(LIFE_KEY)):
                continue
            if (held := self._held(key)) is None:
                self._unknown.add(key)
            elif key == name:
                self._hold(key, (_head_in(key, value), held[1]))
            else:
                self._hold(key, (held[0], life_in(value or b"")))

    def _read_unknown(self, lists: IndexLists) -> None:
        if self._unknown is None:
            shadows = (stage_prefix(stage, SHADOW_KIND) for stage in LifeStage)
            prefixes = *map(stage_prefix, AT_WORK), EXISTING + SCHEDULE_KIND.encode(), *shadows
            self._unknown = {key_in(row) for prefix in prefixes for row in lists.rows(prefix)}
        self._committed(self._unknown)
        self._unknown = set()

    def _fold(self, lists: IndexLists, end: int) -> None:
        """Apply the tail to its agents and to the lists, as the next commit will."""
        assert self._index is not None
        start, recent = self._index.index.next_offset, {}
        if self._is_folded and self.lists is not None:
            if end <= self._events_offset:
                return
            start, recent, lists = self._events_offset, dict(self._recent), self.lists
        until, changes = max(start, min(end, start + _EVENTS_AT_ONCE)), dict(lists.changes)
        for batch in in_batches(self._recovery.events(self._partition, None, start, until), 512):
            events = [(key, each) for each in batch if _is_agent(key := each.key() or b"")]
            recent |= self._committed({key for key, _ in events if key not in recent})
            before = {key: recent[key] for key, _ in events}
            for key, event in events:
                recent[key] = next_life(self._recovery, *recent[key], event)
            for key, was in before.items():
                apply_changes(changes, changes_between(_rows(key, was), _rows(key, recent[key])))
        self._recent, self.lists = recent, IndexLists(lists.pages, lists.root, changes)
        self._events_offset, self._is_folded, self.unread_events = until, True, max(0, end - until)

    def _committed(self, keys: Iterable[bytes]) -> dict[bytes, HeadAndLife]:
        if self._index is None:
            raise PagesOutdated
        found = {key: self._held(key) for key in keys}
        missing = [key for key, each in found.items() if each is None]
        read = self._index.begin_lookup(missing, lives=True).finish()
        for key in missing:
            found[key] = agent = (
                _head_in(key, read.entries.get(key)),
                life_in(read.lives.get(key, b"")),
            )
            self._hold(key, agent)
        return {key: each for key, each in found.items() if each}

    def _held(self, key: bytes) -> HeadAndLife | None:
        return self._tracked.get(key) or self._resting.get(key)

    def _hold(self, key: bytes, agent: HeadAndLife) -> None:
        is_tracked = _is_tracked(agent)
        (self._tracked if is_tracked else self._resting)[key] = agent
        (self._resting if is_tracked else self._tracked).pop(key, None)

    def _trim(self) -> None:
        excess = len(self._resting) - _RESTING_KEPT // self._recovery.partitions
        for key in list(islice(self._resting, max(0, excess))):
            del self._resting[key]


def _is_agent(key: bytes) -> bool:
    return not (key.startswith(b"!") or is_inbox(key))


def _is_tracked(agent: HeadAndLife) -> bool:
    head, life = agent
    is_cancelling = life.is_cancelled and not life.outcome
    is_at_work = stage_of(life, is_owned=head.owned) in AT_WORK
    is_uncounted = is_built_in(head.agent_id) or life.kind == SHADOW_KIND
    return head.exists and (is_at_work or is_cancelling or is_uncounted)


def _rows(key: bytes, agent: HeadAndLife) -> set[bytes]:
    head, life = agent
    return rows_of(key, AgentFacts(head.exists, head.owned), life)


def _head_in(key: bytes, value: bytes | None) -> Head:
    """One damaged entry must not end the counts; the detectors report it."""
    if value is not None:
        with suppress(UndecodableRecord):
            return decode_entry(value).head
    return genesis(key.decode(errors="replace"))
