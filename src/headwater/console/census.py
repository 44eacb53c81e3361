"""The numbers of agents by status, and the agents behind each number.

Notes:
- "failed" includes cancelled agents. Schedules and a drill's shadows are not counted.
- Each count is followed by a pause of ten times its CPU time, up to ten seconds. Counts and lists
  can lag behind an agent's own page by that much.
- Counts include events that the compactor has yet to commit. If a partition has more than 20,000 of
  them, the page warns that agents may be missing.
- An agent that fell asleep during its cancellation before the console connected counts as waiting
  until a list examines it.
- Before the compactor's first commit and during some upgrades, counts and lists read whole
  partitions of the index.
"""

from __future__ import annotations

import heapq
import threading
import time
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache
from itertools import islice
from typing import NamedTuple

from headwater.console.partition_copy import AT_WORK, HeadAndLife, PartitionCopy
from headwater.console.tables import FleetTables
from headwater.fleet.failures.drills import SHADOW_KIND
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import AgentReport, Route
from headwater.fleet.routes.status import LifeStatus
from headwater.lifecycle.queries.finder import Selection, listed_ids
from headwater.lifecycle.queries.status import ListedAgent, StatusReader
from headwater.log.fold import Head
from headwater.log.lifecycle.entry import LifeEntry
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.index_lists import LifeStage
from headwater.recovery import Recovery
from headwater.recovery.pages import IndexLists, PagesOutdated
from headwater.state.ids import is_built_in

_RESTING = {
    LifeStage.ASLEEP: LifeStatus.WAITING,
    LifeStage.DONE: LifeStatus.DONE,
    LifeStage.FAILED: LifeStatus.FAILED,
    LifeStage.IDLE: LifeStatus.IDLE,
}
_AT_ONCE, _YIELD_S = 200, 0.0005
"""A count pauses so often: each read of a page would otherwise wait 5 ms for Python's lock."""


class FollowedStatuses(StatusReader):
    """Takes routes and heartbeats from the console's tables, so that they are read only once."""

    def __init__(self, recovery: Recovery, tables: FleetTables) -> None:
        super().__init__(recovery)
        self._tables = tables

    def report(self, head: Head) -> AgentReport | None:
        """What an agent's live owner reports."""
        process = self._live(0).get(head.incarnation) if head.owned else None
        return process.agents.get(head.agent_id) if process else None

    def _routes(self, heads: list[Head]) -> dict[str, Route | None]:
        return {head.agent_id: self._tables.routes.get(head.agent_id) for head in heads}

    def _live(self, partition: int, history_s: float = 0.0) -> dict[bytes, NodeProcess]:
        views = self._tables.processes()
        return {v.process.incarnation: v.process for v in views if v.process and v.is_live}


class _PartitionCount(NamedTuple):
    """``statuses`` has the tracked agents, and ``ids`` the same ones by status, sorted."""

    lists: IndexLists | None
    statuses: dict[str, LifeStatus]
    ids: dict[LifeStatus, list[str]]
    counts: Counter[LifeStatus]
    asleep: int


class AgentCensus(FollowedStatuses):
    """Counts and lists agents as of the last :meth:`update`, which one thread calls. Partitions
    without lists are read as by any other reader.
    """

    def __init__(self, recovery: Recovery, tables: FleetTables) -> None:
        super().__init__(recovery, tables)
        self._copies_of_index = [PartitionCopy(recovery, n) for n in range(recovery.partitions)]
        self._parts: dict[int, _PartitionCount] = {}

    def update(self, stop: threading.Event) -> None:
        """Count again. The cost follows the agents at work and the new records."""
        places = cache(self.places)
        for number, copy in enumerate(self._copies_of_index):
            if stop.is_set():
                return
            copy.update(self._recovery.events_end(number))
            tracked, resting = copy.tracked()
            if copy.lists is None:
                agents = super().listed(self.finder.by_partition(Selection())[number])
            else:
                live = cache(self._live)
                parts = (self._described(_entries(p), live, places) for p in _paced(tracked))
                agents = (each for part in parts for each in part)
            self._parts[number] = _counted(copy.lists, agents, resting)

    @property
    def counts(self) -> Counter[LifeStatus]:
        """Without schedules and shadows. As in filters, "failed" includes "cancelled"."""
        return sum((each.counts for each in self._parts.values()), Counter())

    @property
    def asleep(self) -> int:
        """How many of them sleep."""
        return sum(each.asleep for each in self._parts.values())

    @property
    def unread_events(self) -> int:
        """How many events the counts lack, because the compactor is far behind."""
        return sum(each.unread_events for each in self._copies_of_index)

    def first_ids(
        self, selection: Selection, statuses: Collection[LifeStatus], after: str, most: int
    ) -> list[str]:
        """Of a selection, without the agents that are known to have none of some ``statuses``."""
        if LifeStatus.WAITING not in statuses and self.asleep >= most:
            # The few that may sleep during a cancellation would hide those that are known.
            selection = replace(selection, stages=set(selection.stages) - {LifeStage.ASLEEP})
        parts = self.finder.by_partition(selection, after)
        with suppress(PagesOutdated):
            for number, part in self._parts.items():
                if part.lists is not None:
                    parts[number] = self._ids(number, part, selection, statuses, after)
            return list(islice(heapq.merge(*parts), most))
        return list(islice(self.finder.sorted(selection, after), most))

    def _ids(
        self,
        number: int,
        part: _PartitionCount,
        selection: Selection,
        statuses: Collection[LifeStatus],
        after: str,
    ) -> Iterator[str]:
        assert part.lists is not None
        if not statuses:
            return listed_ids(part.lists, selection, after)
        runs = [part.ids.get(status, []) for status in statuses]
        names = heapq.merge(*(islice(run, bisect_right(run, after), None) for run in runs))
        tracked: Iterable[str] = filter(selection.has_id, names)
        if selection.labels or selection.kinds:
            read, wanted = self._copies_of_index[number].agents, replace(selection, stages=())
            tracked = (n for n in tracked for each in read([n.encode()]) if wanted.matches(*each))
        stages = set(selection.stages).difference(AT_WORK)
        resting = listed_ids(part.lists, replace(selection, stages=stages), after) if stages else ()
        return heapq.merge(tracked, (name for name in resting if name not in part.statuses))

    def listed(
        self, agent_ids: Iterable[str] | None = None, *, needs_routes: bool = True
    ) -> Iterator[ListedAgent]:
        """Each with the status under which it is counted. Their entries have only the head."""
        live = cache(self._live)
        for number, keys in self._recovery.by_partition(agent_ids or ()):
            part, found = self._parts[number], None
            if part.lists is not None:
                with suppress(PagesOutdated):
                    found = self._copies_of_index[number].agents(keys or ())
            if found is None:
                yield from super().listed(map(bytes.decode, keys or ()))
                continue
            for each in self._described(_entries(found), live, lambda _: []):
                yield each._replace(status=part.statuses.get(each.entry.head.agent_id, each.status))


def is_shadow(agent: ListedAgent) -> bool:
    """Whether it is a drill's copy of an agent. Its kind decides, and not its id."""
    return SHADOW_KIND in (agent.life.kind, agent.route and agent.route.kind)


def _entries(agents: list[HeadAndLife]) -> list[tuple[IndexEntry, LifeEntry]]:
    return [(IndexEntry(head, b"", ()), life) for head, life in agents]


def _paced(agents: list[HeadAndLife]) -> Iterator[list[HeadAndLife]]:
    for start in range(0, len(agents), _AT_ONCE):
        time.sleep(_YIELD_S)
        yield agents[start : start + _AT_ONCE]


def _counted(
    lists: IndexLists | None, agents: Iterable[ListedAgent], resting: Counter[LifeStage]
) -> _PartitionCount:
    counts = Counter({status: resting[stage] for stage, status in _RESTING.items()})
    statuses, ids, asleep = {}, defaultdict(list), resting[LifeStage.ASLEEP]
    for each in agents:
        name, status = each.entry.head.agent_id, each.status
        if lists is not None:
            statuses[name] = status
            ids[status].append(name)
        if not (is_built_in(name) or is_shadow(each)):
            counts[LifeStatus.FAILED if status is LifeStatus.CANCELLED else status] += 1
            if each.life.sleep is not None:
                asleep += 1
    return _PartitionCount(lists, statuses, {k: sorted(v) for k, v in ids.items()}, counts, asleep)
