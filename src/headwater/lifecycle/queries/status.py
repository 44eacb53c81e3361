"""Reads what the status of an agent depends on: its log, its route, and its owner's heartbeats."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache, lru_cache, partial
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from headwater.concurrency.clock import suspended_clock
from headwater.errors import AgentNotFound, RetryableError, TerminalError
from headwater.fleet.clients import partition_for, partitions_of
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.processes import HISTORY_S
from headwater.fleet.recent_heartbeats import RecentHeartbeats
from headwater.fleet.records import AgentReport, ProcessRole, Route, RouteStatus
from headwater.fleet.routes.derivation import resting_route
from headwater.fleet.routes.directory import AgentDirectory, RecentRoute
from headwater.fleet.routes.status import (
    STATUSES,
    LifeStatus,
    is_program,
    is_queued,
    life_of,
    needs_state,
    situation_of,
)
from headwater.fleet.routes.table import NO_LABELS, RecordedLabels
from headwater.kafka.consume.overlap import across_partitions, overlap
from headwater.lifecycle.queries.finder import (
    FIRST_BATCH,
    AgentFinder,
    directory_of,
    in_batches,
    resting,
    route_of_life,
)
from headwater.lifecycle.queries.route_lookup import is_whole, may_have_resumed, stands_in
from headwater.log.fold import Head
from headwater.log.lifecycle.entry import LifeEntry
from headwater.log.lifecycle.rules import Situation
from headwater.log.messages.limits import (
    PermitQueue,
    PermitStage,
    QueueEntry,
    agent_share,
    kind_address,
)
from headwater.log.snapshots.encoding import IndexEntry
from headwater.producer.ownership.lease import heartbeat_partition
from headwater.recovery import Failed, Recovery
from headwater.recovery.bulk import agent_lives, look_many, read_head_and_life

T = TypeVar("T")

_HISTORIES_S = 4.0, 16.0, HISTORY_S
"""A node reports its kinds and its busy agents within the first, and all agents within the last."""
_ROUTE_AGE_S = 1.0
_AT_ONCE = 2048
"""The partitions of so many agents are read side by side."""

_partition_of = lru_cache(1024)(heartbeat_partition)
_Live = Callable[[int, float], dict[bytes, NodeProcess]]


class ListedAgent(NamedTuple):
    """An agent with its head at the end of the log. ``owner_gone``: its owner's lease expired."""

    entry: IndexEntry
    status: LifeStatus
    owner_gone: bool
    life: LifeEntry
    route: Route | None
    labels: dict[str, str]
    situation: Situation


class StatusReader:
    """The statuses of agents. Reads only during calls, and only new heartbeats. Thread-safe."""

    def __init__(self, recovery: Recovery, directory: AgentDirectory | None = None) -> None:
        self._recovery = recovery
        self._directory = directory or directory_of(recovery)
        self.finder = AgentFinder(recovery, self._directory)
        numbers = range(partitions_of("heartbeats"))
        self._copies = [RecentHeartbeats(recovery.scans, each) for each in numbers]
        self._brief = [RecentHeartbeats(recovery.scans, each, is_brief=True) for each in numbers]

    def status(self, agent_id: str) -> LifeStatus:
        """See ``Client.status``."""
        return STATUSES[self.situation(agent_id)]

    def situation(self, agent_id: str) -> Situation:
        """An agent's row in the table of a life. Raises :class:`AgentNotFound`."""
        is_distant = self._recovery.is_distant
        reads = self._directory.recent_route, self._head_and_life
        recent, (head, life) = overlap(is_distant, *(partial(read, agent_id) for read in reads))
        if life.outcome and is_whole(self._recovery, agent_id, life):
            return self._situation(head, life, None, None)
        before = head
        (route, head, life), owner = overlap(
            is_distant,
            partial(self._route_and_life, recent, head, life, is_in_order=not is_distant),
            partial(self._owner, head, self._live),
        )
        if head.nonce != before.nonce:
            owner = self._owner(head, self._live)
        situation = self._situation(head, self._completed(agent_id, life, route), route, owner)
        is_by_log = route is not recent.route
        return self._or_queued(situation, route, self._live, self.places, is_by_log=is_by_log)

    def _head_and_life(self, agent_id: str) -> tuple[Head, LifeEntry]:
        head, life = read_head_and_life(self._recovery, agent_id)
        if not head.exists:
            why = "was deleted" if head.deleted else "is not in the log"
            raise AgentNotFound(f"agent {agent_id!r} {why}")
        return head, life

    def _route_and_life(
        self, recent: RecentRoute, head: Head, life: LifeEntry, *, is_in_order: bool
    ) -> tuple[Route | None, Head, LifeEntry]:
        """The route, and the agent as of a later moment: a route that says DONE must not be newer
        than the life. ``is_in_order`` if ``recent`` was read before ``head`` and ``life``.
        """
        route, name = recent.route, head.agent_id
        if not recent.holds_for(head):
            if stands_in(self._recovery, name, life) and not _needs_route(head, life):
                route, is_in_order = route_of_life(head, life), True
            else:
                route, is_in_order = self._directory.route(name), False
        if not is_in_order:
            head, life = self._head_and_life(name)
        return _without_node(head, life, route) if _may_rest(head, route) else route, head, life

    def _completed(self, agent_id: str, life: LifeEntry, route: Route | None) -> LifeEntry:
        """``life``, which was read after ``route``. If it may lack an act, the state decides. An
        agent whose state is damaged has a status, too.
        """
        is_enough = life.has_start or not needs_state(life, route)
        if is_enough and is_whole(self._recovery, agent_id, life):
            return life
        proved = lives_from_states(self._recovery, [agent_id]).get(agent_id)
        return life if proved is None else replace(proved, status=life.status)

    def describe(
        self, head: Head, life: LifeEntry, route: Route | None
    ) -> tuple[Situation, AgentReport | None]:
        """The situation of an agent that has been read, and what its live owner reports."""
        if not life.outcome and _may_rest(head, route):
            route = resting(self._recovery, head.agent_id) or route
        owner = self._owner(head, self._live)
        report = None if owner is None else owner.agents.get(head.agent_id)
        found = self._situation(head, life, route, owner)
        return self._or_queued(found, route, self._live, self.places), report

    def is_owned_by_program(self, head: Head) -> bool:
        """Whether a live process owns the agent that is not a node."""
        return is_program(self._owner(head, self._live))

    def nodes(self) -> list[NodeProcess]:
        """All nodes with a heartbeat in the last minute, without their agents."""
        across_partitions(self._recovery.is_distant, *(each.live for each in self._brief))
        return [node for each in self._brief for node in list(each.table.latest.values())]

    def _owner(self, head: Head, live: _Live) -> NodeProcess | None:
        """The live owner, by as many of its heartbeats as it takes to report this agent."""
        owner = None
        for history_s in _HISTORIES_S if head.owned else ():
            owner = live(_partition_of(head.node_id), history_s).get(head.incarnation)
            if _has_reported(owner, head.agent_id) if owner else history_s * 1000 > head.lease_ms:
                break
        return owner

    def _or_queued(
        self,
        found: Situation,
        route: Route | None,
        live: _Live,
        places: Callable[[str], list[QueueEntry]],
        *,
        is_by_log: bool = False,
    ) -> Situation:
        """Only the nodes know whether a kind is limited. A restored agent keeps its dead owner
        until it has a place, which a route that ``is_by_log`` does not show.
        """
        if route is None or found not in (Situation.PENDING, Situation.DOWN):
            return found
        processes = self._running_kind(route.kind, live, places)
        waits = is_queued(route, processes, lambda r: _lacks_place(r.agent_id, places(r.kind)))
        if waits and is_by_log and found is Situation.DOWN:
            route = self._directory.route(route.agent_id, _ROUTE_AGE_S)
            waits = route is not None and route.pending
        return Situation.QUEUED if waits else found

    def _running_kind(
        self, kind: str, live: _Live, places: Callable[[str], list[QueueEntry]]
    ) -> Iterator[NodeProcess]:
        """Enough live processes to tell whether a kind has a queue."""
        history_s = max(_HISTORIES_S[0], self._recovery.config.timing.lease.total_seconds())
        yield from (found := list(self._heard_within(min(history_s, HISTORY_S), kind, live)))
        if not any(kind in each.kinds for each in found) and places(kind):
            yield from self._heard_within(HISTORY_S, kind, live)  # its nodes may beat rarely

    def _heard_within(self, history_s: float, kind: str, live: _Live) -> Iterator[NodeProcess]:
        """One partition of the heartbeats is usually enough."""
        numbers = sorted(range(len(self._copies)), key=lambda n: not self._copies[n].has_kind(kind))
        first, *others = (partial(live, number, history_s) for number in numbers)
        yield from (found := first().values())
        if all(each.kinds[kind].queued == 0 for each in found if kind in each.kinds):
            for processes in across_partitions(self._recovery.is_distant, *others):
                yield from processes.values()

    def places(self, kind: str) -> list[QueueEntry]:
        """The entries in the queue of a kind with ``max_running``."""
        state_id, key = kind_address(kind)
        try:
            queues = self._recovery.recover_or_empty(state_id).agent.document.get("data", {})
        except TerminalError:  # a status needs neither a key nor a sound state
            return []
        return list(PermitQueue(queues.get(key), 0).entries.values())

    def _situation(
        self, head: Head, life: LifeEntry, route: Route | None, owner: NodeProcess | None
    ) -> Situation:
        return situation_of(head, life, route, owner)

    def having(self, statuses: Collection[LifeStatus], agent_ids: Iterable[str]) -> Iterator[str]:
        """Those of some sorted ids whose agents have one of these statuses."""
        for batch in in_batches(agent_ids):
            found = self.listed(batch, needs_routes=False)
            yield from sorted(each.entry.head.agent_id for each in found if each.status in statuses)

    def in_order(self, agent_ids: Iterable[str], first: int = FIRST_BATCH) -> Iterator[ListedAgent]:
        """:meth:`listed` for sorted ids, in their order. Reads the ``first`` ones at once."""
        for batch in in_batches(agent_ids, first):
            yield from sorted(self.listed(batch), key=lambda each: each.entry.head.agent_id)

    def listed(
        self, agent_ids: Iterable[str] | None = None, *, needs_routes: bool = True
    ) -> Iterator[ListedAgent]:
        """Those of ``agent_ids`` (None: all) that exist, partition by partition. Unless the caller
        ``needs_routes``, these may be derived from the log, and then name no node.
        """
        parts = list(self._recovery.by_partition(agent_ids))
        are_few = agent_ids is not None and sum(len(keys or ()) for _, keys in parts) <= _AT_ONCE
        for group in [parts] if are_few and self._recovery.is_distant else zip(parts):
            read = across_partitions(True, *(partial(self._lives, *each) for each in group))
            live, places = cache(self._live), cache(self.places)
            for is_imported, alike in groupby(read, itemgetter(0)):
                found = [each for _, lives in alike for each in lives]
                yield from self._described(
                    found, live, places, is_imported=is_imported, needs_routes=needs_routes
                )

    def _lives(
        self, partition: int, keys: set[bytes] | None
    ) -> tuple[bool, list[tuple[IndexEntry, LifeEntry]]]:
        is_imported = self.finder.is_imported(partition)
        return is_imported, list(agent_lives(self._recovery, partition, keys))

    def _described(
        self,
        found: list[tuple[IndexEntry, LifeEntry]],
        live: _Live,
        places: Callable[[str], list[QueueEntry]],
        *,
        is_imported: bool = True,
        needs_routes: bool = True,
    ) -> list[ListedAgent]:
        recorded: dict[str, RecordedLabels] = {}
        by_log: dict[str, Route | None] = {}
        unfinished = [(entry.head, life) for entry, life in found if not life.outcome]
        if is_imported and (needs_routes or any(life.damage for _, life in unfinished)):
            routes = self._routes([head for head, _ in unfinished])
        elif is_imported:
            recent = self._recorded([head for head, _ in unfinished], self._directory.recent_route)
            for head, life in unfinished if recent else ():
                if recent[head.agent_id].holds_for(head):
                    continue
                if _needs_route(head, life):
                    by_log[head.agent_id] = self._directory.route(head.agent_id, _ROUTE_AGE_S)
                else:
                    by_log[head.agent_id] = route_of_life(head, life)
            routes = {name: each.route for name, each in recent.items()} | by_log
        else:
            heads = [entry.head for entry, _ in found]
            routes = self._recorded(heads, self._directory.route)
            recorded = self._recorded(heads, self._directory.labels)
        for entry, life in found:
            if life.sleep is not None or routes.get(entry.head.agent_id) is None:
                name = entry.head.agent_id
                routes[name] = _without_node(entry.head, life, routes.get(name))
        doubted = [
            entry.head.agent_id
            for entry, life in found
            if needs_state(life, routes.get(entry.head.agent_id))
        ]
        proved, rows = lives_from_states(self._recovery, doubted), []
        for entry, life in found:  # not lazily: the heartbeats must be as old as the heads
            head, name = entry.head, entry.head.agent_id
            owner = self._owner(head, live)
            newest = replace(proved[name], status=life.status) if name in proved else life
            situation = self._situation(head, newest, routes.get(name), owner)
            situation = self._or_queued(
                situation, routes.get(name), live, places, is_by_log=name in by_log
            )
            status, is_gone = STATUSES[situation], head.owned and owner is None
            labels = recorded.get(name, NO_LABELS).current(life)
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
        if self._recovery.is_distant:
            names = {partition_for("routes", each.agent_id): each.agent_id for each in heads}
            across_partitions(True, *(partial(read, name, 0.0) for name in names.values()))
        return {h.agent_id: read(h.agent_id, suspended_clock() - began_s) for h in heads}

    def _live(self, partition: int, history_s: float) -> dict[bytes, NodeProcess]:
        """The live processes with heartbeats in a partition, by incarnation."""
        return self._copies[partition].live(history_s)


def _may_rest(head: Head, route: Route | None) -> bool:
    return route is None or (route.needs_node and not head.owned)


def _without_node(head: Head, life: LifeEntry, route: Route | None) -> Route | None:
    """``route``, unless the log says that the agent needs no node. One that was restored waits for
    a start, also while it has no route.
    """
    is_halted = life.has_start and life.status in (RouteStatus.DONE, RouteStatus.STOPPED)
    if route is None and is_halted:
        return route_of_life(head, life)
    return resting_route(head, life) or route


def _needs_route(head: Head, life: LifeEntry) -> bool:
    """Only the route of an agent that was given back says what it waits for."""
    route = None if head.owned or head.epoch <= life.born_epoch else route_of_life(head, life)
    return (route is not None and route.pending) or may_have_resumed(head, life)


def _has_reported(owner: NodeProcess, agent_id: str) -> bool:
    is_listed = owner.all_listed or owner.agents.get(agent_id) is not None
    return is_listed or owner.beat.role is not ProcessRole.NODE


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
