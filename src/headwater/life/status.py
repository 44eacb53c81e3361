"""Reads what the status of an agent depends on: its log, its route, and its owner's heartbeats."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache
from typing import NamedTuple, TypeVar

from headwater.agent.lease import heartbeat_partition
from headwater.clock import suspended_clock, wall_ms
from headwater.errors import RetryableError, TerminalError, Unprovable
from headwater.fleet.deriving import resting_route
from headwater.fleet.directory import AgentDirectory
from headwater.fleet.feed import partitions_of
from headwater.fleet.nodes import NodeProcess, NodeTable
from headwater.fleet.processes import HISTORY_S, process_views
from headwater.fleet.records import AgentReport, Route
from headwater.fleet.status import (
    STATUSES,
    LifeStatus,
    is_queued,
    life_of,
    needs_state,
    situation_of,
)
from headwater.life.selecting import FIRST_BATCH, AgentFinder, directory_of, in_batches, resting
from headwater.log.fold import Head
from headwater.log.limits import PermitQueue, PermitStage, QueueEntry, agent_share, kind_address
from headwater.log.lives import LifeEntry
from headwater.log.rules import Situation
from headwater.log.snapshots import IndexEntry
from headwater.recovery import Failed, Recovery
from headwater.recovery.bulk import agent_lives, look_many

T = TypeVar("T")


class ListedAgent(NamedTuple):
    """An agent with its head at the end of the log. ``owner_gone``: its owner's lease expired."""

    entry: IndexEntry
    status: LifeStatus
    owner_gone: bool
    life: LifeEntry
    route: Route | None
    labels: dict[str, str]
    situation: Situation


@dataclass(slots=True)
class _HeartbeatCopy:
    """One partition of the heartbeats, as of ``read_s``."""

    table: NodeTable = field(default_factory=NodeTable)
    position: int = 0
    read_s: float = -math.inf
    lock: threading.Lock = field(default_factory=threading.Lock)


class StatusReader:
    """The statuses of agents. Reads only during calls, and only new heartbeats. Thread-safe."""

    def __init__(self, recovery: Recovery, directory: AgentDirectory | None = None) -> None:
        self._recovery = recovery
        self._directory = directory or directory_of(recovery)
        self.finder = AgentFinder(recovery, self._directory)
        self._copies = [_HeartbeatCopy() for _ in range(partitions_of("heartbeats"))]

    def status(self, agent_id: str) -> LifeStatus:
        """See ``Client.status``."""
        return STATUSES[self.situation(agent_id)]

    def situation(self, agent_id: str) -> Situation:
        """An agent's row in the table of a life. Raises :class:`AgentNotFound`."""
        # Before the state, so that a route that says DONE is not newer than it.
        route = self._directory.route(agent_id)
        try:
            found = self._recovery.recover(agent_id)
        except Unprovable:  # a damaged agent has a status, too
            for each in self.listed([agent_id]):
                return self.describe(each.entry.head, each.life, each.route)[0]
            raise
        return self.describe(found.head, life_of(found.agent.document), route)[0]

    def describe(
        self, head: Head, life: LifeEntry, route: Route | None
    ) -> tuple[Situation, AgentReport | None]:
        """The situation of an agent that has been read, and what its live owner reports."""
        if not life.outcome and (route is None or (route.needs_node and not head.owned)):
            route = resting(self._recovery, head.agent_id) or route
        live = self._live(heartbeat_partition(head.node_id)) if head.owned else {}
        owner = live.get(head.incarnation)
        report = None if owner is None else owner.agents.get(head.agent_id)
        found = self._situation(head, life, route, owner)
        return self._or_queued(found, route, self._live, self.places), report

    def _or_queued(
        self,
        found: Situation,
        route: Route | None,
        live: Callable[[int], dict[bytes, NodeProcess]],
        places: Callable[[str], list[QueueEntry]],
    ) -> Situation:
        """Only the nodes know whether a kind is limited. A restored agent keeps its dead owner
        until it has a place.
        """
        if found not in (Situation.PENDING, Situation.DOWN):
            return found
        processes = (each for number in range(len(self._copies)) for each in live(number).values())
        waits = is_queued(route, processes, lambda r: _lacks_place(r.agent_id, places(r.kind)))
        return Situation.QUEUED if waits else found

    def places(self, kind: str) -> list[QueueEntry]:
        """The entries in the queue of a kind with ``max_running``."""
        state_id, key = kind_address(kind)
        try:
            queues = self._recovery.look(state_id).agent.document.get("data", {})
        except TerminalError:  # a status needs neither a key nor a sound state
            return []
        return list(PermitQueue(queues.get(key), 0).entries.values())

    def _situation(
        self, head: Head, life: LifeEntry, route: Route | None, owner: NodeProcess | None
    ) -> Situation:
        return situation_of(head, life, route, owner)

    def having(self, statuses: Collection[LifeStatus], agent_ids: Iterable[str]) -> Iterator[str]:
        """Those of some sorted ids whose agents have one of these statuses."""
        return (e.entry.head.agent_id for e in self.in_order(agent_ids) if e.status in statuses)

    def in_order(self, agent_ids: Iterable[str], first: int = FIRST_BATCH) -> Iterator[ListedAgent]:
        """:meth:`listed` for sorted ids, in their order. Reads the ``first`` ones at once."""
        for batch in in_batches(agent_ids, first):
            yield from sorted(self.listed(batch), key=lambda each: each.entry.head.agent_id)

    def listed(self, agent_ids: Iterable[str] | None = None) -> Iterator[ListedAgent]:
        """Those of ``agent_ids`` (None: all) that exist, partition by partition."""
        for partition, keys in self._recovery.by_partition(agent_ids):
            is_imported = self.finder.is_imported(partition)
            found = list(agent_lives(self._recovery, partition, keys))
            live, places = cache(self._live), cache(self.places)
            yield from self._described(found, live, places, is_imported=is_imported)

    def _described(
        self,
        found: list[tuple[IndexEntry, LifeEntry]],
        live: Callable[[int], dict[bytes, NodeProcess]],
        places: Callable[[str], list[QueueEntry]],
        *,
        is_imported: bool = True,
    ) -> list[ListedAgent]:
        if is_imported:
            routes, recorded = (
                self._routes([e.head for e, life in found if not life.outcome]),
                {},
            )
        else:
            heads = [entry.head for entry, _ in found]
            routes = self._recorded(heads, self._directory.route)
            recorded = self._recorded(heads, self._directory.labels)
        for entry, life in found:
            if life.sleep is not None or routes.get(entry.head.agent_id) is None:
                name = entry.head.agent_id
                routes[name] = resting_route(entry.head, life) or routes.get(name)
        doubted = [
            entry.head.agent_id
            for entry, life in found
            if needs_state(life, routes.get(entry.head.agent_id))
        ]
        proved, rows = lives_from_states(self._recovery, doubted), []
        owners_of = cache(lambda node_id: live(heartbeat_partition(node_id)))
        for entry, life in found:  # not lazily: the heartbeats must be as old as the heads
            head, name = entry.head, entry.head.agent_id
            owners = owners_of(head.node_id) if head.owned else {}
            owner = owners.get(head.incarnation)
            situation = self._situation(head, proved.get(name, life), routes.get(name), owner)
            situation = self._or_queued(situation, routes.get(name), live, places)
            status, is_gone = STATUSES[situation], head.owned and owner is None
            labels = recorded.get(name) or life.labels
            rows.append(
                ListedAgent(entry, status, is_gone, life, routes.get(name), labels, situation)
            )
        return rows

    def _routes(self, heads: list[Head]) -> dict[str, Route | None]:
        return self._recorded(heads, self._directory.route)

    def _recorded(self, heads: list[Head], read: Callable[[str, float], T]) -> dict[str, T]:
        """Reads each partition of ``routes`` once at most."""
        if not heads or not self._directory._has_topic():
            return {}
        began_s = suspended_clock()
        return {h.agent_id: read(h.agent_id, suspended_clock() - began_s) for h in heads}

    def _live(self, partition: int) -> dict[bytes, NodeProcess]:
        """The live processes with heartbeats in a partition, by incarnation."""
        copy, topic = self._copies[partition], self._recovery.scans.topic("heartbeats")
        with copy.lock:
            # How long reading takes does not count as silence.
            now_ms, now_s = wall_ms(), suspended_clock()
            first, end = topic.range(partition)
            if now_s - copy.read_s > HISTORY_S or not first <= copy.position <= end:
                start = topic.first_after(partition, now_ms - round(HISTORY_S * 1000))
                copy.table, copy.position = NodeTable(), end if start is None else min(start, end)
            for message in topic.scan(partition, copy.position, end):
                copy.table.take_message(message, now_s)
            copy.position, copy.read_s = end, now_s
            views = process_views(copy.table, now_ms)
            return {v.process.incarnation: v.process for v in views if v.process and v.is_live}


def _lacks_place(agent_id: str, entries: list[QueueEntry]) -> bool:
    """By its own entries in its kind's queue; until it has one, by those of the others."""
    share = agent_share(agent_id)
    if own := [each for each in entries if share in each.shares]:
        return all(each.stage is PermitStage.WAITING for each in own)
    return any(
        each.stage is PermitStage.WAITING or each.allowance.concurrency <= len(entries)
        for each in entries
    )


def lives_from_states(recovery: Recovery, agent_ids: Iterable[str]) -> dict[str, LifeEntry]:
    """The lives of these agents, without those whose states are damaged."""
    lives = {}
    for found in look_many(recovery, agent_ids):
        if not isinstance(found, Failed):
            lives[found.agent_id] = life_of(found.agent.document)
        elif isinstance(found.error, RetryableError):
            raise found.error
    return lives
