"""Finds the agents that wait for a compactor: to be woken, or to have an act completed.

It reads the due rows of the index. Where the compactor stands still, it also folds the events
after its position, each once, by the compactor's own `LifeTable`. It writes nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress
from functools import cached_property
from itertools import islice

from confluent_kafka import Message

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.errors import TerminalError, UndecodableRecord, Unprovable, UnsupportedFormat
from headwater.fleet.failures.overdue import DueAgent
from headwater.fleet.records import RouteStatus
from headwater.fleet.routes.table import RouteTable
from headwater.kafka.consume.transaction_outcomes import raw_headers
from headwater.kafka.offsets import offset_of
from headwater.log.fold import PATCHING, Admission, Head, admit, advance, genesis
from headwater.log.lifecycle.entry import LIFE_HEADER, LIFE_KEY, SLEEPER_KEY, Duty
from headwater.log.lifecycle.rules import Situation
from headwater.log.messages.inboxes import inbox_id, is_inbox
from headwater.log.records import parse
from headwater.log.snapshots.full_and_incremental import POSITION_KEY
from headwater.log.snapshots.index_lists import (
    ADDED,
    DUE,
    OWING,
    AgentFacts,
    LifeStage,
    due_prefix,
    key_in,
    rows_of,
    stage_prefix,
)
from headwater.log.snapshots.life_table import LifeTable
from headwater.recovery import Recovery
from headwater.recovery.pages import IndexLists, PageReader, PagesOutdated

MOST_AGENTS = 100_000
"""So many agents and inboxes are kept in all partitions together, about 1 KB each."""

_MOST_ROWS, _MOST_EVENTS, _BATCH = 1000, 20_000, 500
"""Of one partition in one look."""
_ROUTED = stage_prefix(LifeStage.ROUTED)
_BLOCKING = frozenset({Duty.SPAWN, Duty.REPORT, Duty.REOPEN})
"""Until one of these is done, the agent or a relative of it cannot take its next step."""
_CANCELLATIONS = "headwater.cancellation"
"""In place of a kind, for a request to cancel several agents."""


class LivesAhead:
    """The lives of some agents of a partition, ahead of the index at ``position``."""

    older = None

    def __init__(self, recovery: Recovery, partition: int, position: int) -> None:
        self.position = self._next_offset = position
        self._end = 0
        self._recovery, self._partition = recovery, partition
        self._values: dict[bytes, bytes] = {}
        self._heads: dict[bytes, Head] = {}
        self._woken_ms: dict[bytes, int] = {}
        self._unfinished: dict[bytes, None] = {}
        self._next_rows: dict[bytes, bytes] = {}
        self._lives = LifeTable(recovery.partitions, self, self._head_of)

    def load(self, agents: Collection[bytes]) -> None:
        """See `LifeIndex`. An inbox brings its sleeping agent along."""
        room = max(MOST_AGENTS // self._recovery.partitions - len(self._heads), 0)
        if not (new := [key for key in dict.fromkeys(agents) if key not in self._heads][:room]):
            return
        sleepers = [SLEEPER_KEY + key for key in new if is_inbox(key)]
        index = self._recovery.index_of(self._partition, [*new, *sleepers], lives=True)
        named = {key: index.others[key] for key in sleepers if key in index.others}
        # First: if this read fails, the inboxes do not count as loaded.
        self.load([key for key in set(named.values()).difference(new) if not is_inbox(key)])
        for key in new:
            self._heads[key] = genesis(key.decode(errors="replace"))
            with suppress(UndecodableRecord):  # the audit reports it
                self._heads[key] = entry.head if (entry := index.entry(key)) else self._heads[key]
            if key in index.lives:
                self.put(LIFE_KEY, key, index.lives[key])
        self._values |= named

    def get(self, prefix: bytes, agent: bytes) -> bytes:
        """See `LifeIndex`."""
        return self._values.get(prefix + agent, b"")

    def peek(self, prefix: bytes, agents: Collection[bytes]) -> list[bytes]:
        """See `LifeIndex`."""
        return [self.get(prefix, each) for each in agents]

    def put(self, prefix: bytes, agent: bytes, value: bytes) -> None:
        """See `LifeIndex`."""
        self._values[prefix + agent] = value
        if prefix == LIFE_KEY and agent in self._heads:
            self._unfinished[agent] = None

    def _head_of(self, key: bytes) -> Head | None:
        self.load([key])
        return self._heads.get(key)

    @cached_property
    def derived_lists(self) -> IndexLists:
        """The rows that matter here, for a new or restored index that has no complete lists."""
        index, facts = self._recovery.index(self._partition), AgentFacts(exists=True)
        rows = (row for key in index.lives for row in rows_of(key, facts, index.life(key)))
        changes = {row: ADDED for row in rows if row.startswith((DUE, OWING, _ROUTED))}
        return IndexLists(PageReader(self._recovery.points, self._partition), changes=changes)

    def load_rows(self, lists: IndexLists, prefix: bytes, wanted: Callable[[bytes], bool]) -> None:
        """Load the agents of the next rows with a prefix. Due rows end at the first unwanted."""
        start = self._next_rows.get(prefix, prefix)
        if prefix == DUE and not any(map(wanted, lists.rows(prefix, start, 1))):
            return
        rows = lists.rows(prefix, start, _MOST_ROWS)
        self.load([key_in(row) for row in rows if wanted(row)])
        if passed := [row for row in rows if prefix != DUE or wanted(row)]:
            self._next_rows[prefix] = passed[-1] + b"\0"

    def advance(self) -> bool:
        """Fold the new events and a part of the backlog; whether none is left."""
        recovery, number = self._recovery, self._partition
        end = recovery.events_end(number)
        arrived, self._end = max(0, end - (self._end or end)), end
        until = min(end, self._next_offset + _MOST_EVENTS + arrived)
        events = recovery.events(number, None, self._next_offset, until)
        while self._next_offset < until and (batch := list(islice(events, _BATCH))):
            self.load(list(self._needed(batch)))
            for message in batch:
                with suppress(UndecodableRecord, UnsupportedFormat, SystemError):
                    self._take(message)
                self._next_offset = offset_of(message) + 1
        self._next_offset = max(self._next_offset, until)
        return until == end

    def _needed(self, events: Iterable[Message]) -> Iterator[bytes]:
        for key in dict.fromkeys(each.key() or b"!" for each in events):
            if not key.startswith(b"!"):
                if not is_inbox(key):
                    yield inbox_id(key.decode(errors="replace"), self._recovery.partitions).encode()
                yield key

    def _take(self, message: Message) -> None:
        if (head := self._heads.get(key := message.key() or b"")) is None:
            return
        change, lives = parse(key, message.value(), self._recovery.skips), self._lives
        if admit(head, change) is Admission.ADMITTED:
            patch, after = b"", advance(head, change)
            if change.kind in PATCHING:
                with suppress(Unprovable):
                    patch = self._recovery.joined(head, change, offset_of(message)).patch
            lives.take(head, after, change, patch)
            self._heads[key] = after
        elif note := dict(raw_headers(message) or ()).get(LIFE_HEADER):
            lives.take_note(head, change, note)
        self._woken_ms.update((woken, message.timestamp()[1]) for woken, _ in lives.woken)
        lives.woken.clear()
        lives.changed.clear()

    def due(self, now_ms: int) -> Iterator[DueAgent]:
        """The agents that should have a route, or owe what another one waits for."""
        for key in list(self._unfinished):
            head, life = self._heads[key], self._lives.get(key)
            since_ms: int | None = max(head.updated_at, self._woken_ms.get(key, 0))
            if life.cancel is not None:
                name, kind = head.agent_id, life.kind or _CANCELLATIONS
                yield DueAgent(name, kind, Situation.SLEEPING, life.cancel.id, is_held=True)
                continue
            if _BLOCKING.isdisjoint(life.owed):
                if life.is_finished or life.status != RouteStatus.RUNNING:
                    since_ms = None
                elif life.sleep is not None and (since_ms := life.sleep.due_at or 0) > now_ms:
                    continue
            if since_ms and head.exists and life.kind:
                yield DueAgent(head.agent_id, life.kind, Situation.SLEEPING, head.epoch, since_ms)
            else:
                del self._unfinished[key]


class UnwokenAgents:
    """Looks at the partitions, again and again. For one thread."""

    def __init__(self, recovery: Recovery, is_routed: Callable[[str], bool]) -> None:
        self._recovery, self._is_routed = recovery, is_routed
        self._ahead: dict[int, tuple[object, LivesAhead]] = {}

    def look(self, partition: int, now_ms: int, *, has_compactor: bool) -> list[DueAgent] | None:
        """May include agents that have routes. None while events are left for the next look. Raises
        Headwater's errors, and :class:`PagesOutdated`.
        """
        recovery = self._recovery
        lists, position = recovery.lists(partition) or (None, None)
        if position is None:
            position = recovery.lookup(partition, POSITION_KEY)[1]
        commit = position, lists and (lists.root, lists.changes)  # a wake moves no position
        known, ahead = self._ahead.get(partition, (None, None))
        stands_still = not has_compactor or (ahead is not None and ahead.position == position)
        if ahead is None or known != commit:
            ahead = LivesAhead(recovery, partition, position)
            self._ahead[partition] = commit, ahead
        if lists is None and not has_compactor:
            lists = ahead.derived_lists
        if lists is not None:
            ahead.load_rows(lists, DUE, lambda row: row < due_prefix(now_ms))
            if stands_still:
                ahead.load_rows(lists, OWING, lambda _: True)
                ahead.load_rows(lists, _ROUTED, self._lacks_route)
        return None if stands_still and not ahead.advance() else list(ahead.due(now_ms))

    def _lacks_route(self, row: bytes) -> bool:
        return not self._is_routed(key_in(row).decode(errors="replace"))


def read_unwoken(config: Config, partitions: int, routes: RouteTable) -> list[DueAgent]:
    """One look while no compactor runs. Leaves out damaged partitions, and very long tails."""
    found: list[DueAgent] = []
    with closing(Recovery(config, partitions)) as recovery:
        unwoken = UnwokenAgents(recovery, routes.needs_node)
        for number in range(partitions):
            with suppress(TerminalError, PagesOutdated):
                found += unwoken.look(number, wall_ms(), has_compactor=False) or ()
    return found
