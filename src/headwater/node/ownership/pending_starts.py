"""Claims the agents that have no node yet, as soon as this node has room for them.

Notes:
- The nodes that run a kind divide the partitions evenly among themselves, and share a partition
  where the numbers require it. New, woken and queued agents, including children, go to the node
  that their partition is *assigned* to.
- A node reads only the partitions that it needs. These are its assigned partitions, and the
  partitions of its agents, its warm replicas and the recipients of its messages.
- If the assigned node is *saturated*, other nodes take its new agents. A node is saturated in any
  of these cases:
  - It refuses agents, for example because it is full.
  - It is overloaded and delays new agents.
  - It holds more than 3 * A + 64 agents, where A is the average on the nodes that could take them.
    This can happen when most ids fall into one partition.
- If an agent is still unclaimed after two seconds, any node of its kind may claim and keep it. The
  nodes that lose this race log that the agent "was not started here".
- A drain or a takeover moves agents to the nodes that are running at that moment, so the load is
  uneven right after a deploy. Once the set of nodes has been stable for 30 s, the moved agents
  return to their assigned nodes. They move between steps, so no step is interrupted. Paused,
  failing and throttled agents stay where they are. No other agents move when a node joins.
- Unlike ``hw.start``, the command ``headwater start`` chooses a node itself. If you place an agent
  with ``headwater start`` or ``headwater migrate``, it stays on that node until it sleeps, is
  queued, or the node stops.
"""

from __future__ import annotations

import math
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush
from itertools import takewhile

from msgspec.structs import replace

from headwater.concurrency.clock import back_off, jittered, suspended_clock
from headwater.concurrency.locks import SafeEvent, SafeLock
from headwater.errors import HeadwaterError
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes.derivation import route_without_node
from headwater.node.commands import MOST_AGENTS
from headwater.node.fleet_follower import FleetFollower
from headwater.node.host import AgentHost
from headwater.node.hosted import AgentKind
from headwater.node.limits.loop_threads import room_for_loops
from headwater.node.limits.queue_places import FIRST_CHOICE_S
from headwater.node.ownership.claim_rule import RouteAction, route_action
from headwater.node.ownership.reclaim import claim_patience_s, claim_routed
from headwater.recovery import Recovered
from headwater.state.runtime.lifecycle import start_of

MOST_LABELLED = 100_000
"""A source queues so many agents of a kind with ``max_running_per_label``, of any labels."""

_CHECK_S, _HELD_BACK_S = 0.25, 0.1
_BATCH = 500
_GATHER_S, _GATHER_STEP_S, _ENOUGH = 0.25, 0.02, 64
"""While many steps wait for acknowledgements, starts gather for so long, or until enough have."""
_RESERVED_SHARE = 0.1
"""A node keeps this share of its room from kinds whose steps wait for permits or threads, so that
their backlog does not shut other kinds out.
"""
_CLAIM_S = 0.5
_RETRY_S, _LONGEST_BACK_OFF_S = 2.0, 10.0


@dataclass(slots=True)
class _PendingStart:
    route: Route
    kind: AgentKind
    seen_s: float
    attempts: int = 0
    is_early: bool = False
    """Whether the node has read only the start, and has derived the route for itself."""


@dataclass(slots=True)
class _StartLine:
    """The agents of one kind that need only a node, oldest first. ``others`` were found to be left
    to another node.
    """

    new: OrderedDict[str, _PendingStart] = field(default_factory=OrderedDict)
    own: OrderedDict[str, _PendingStart] = field(default_factory=OrderedDict)
    others: OrderedDict[str, _PendingStart] = field(default_factory=OrderedDict)

    def discard(self, agent_id: str) -> None:
        for part in (self.new, self.own, self.others):
            part.pop(agent_id, None)

    def in_order(self, is_own: Callable[[Route], bool], before_s: float) -> Iterator[_PendingStart]:
        """This node's agents, and then the others that it has seen since ``before_s``."""
        yield from self.own.values()
        while self.new:
            agent_id, each = self.new.popitem(last=False)
            (self.own if is_own(each.route) else self.others)[agent_id] = each
            if agent_id in self.own:
                yield each
        # Last, or nodes that are all behind would compete for the same agents.
        yield from takewhile(lambda each: each.seen_s <= before_s, self.others.values())


def start_gate(
    host: AgentHost, fleet: FleetFollower, kind: AgentKind, most_pending: int, most_queued: int
) -> Callable[[Mapping[str, str]], bool]:
    """A source's back-pressure, for one round. The function says whether to start one more agent
    with these labels. ``most_pending`` agents may wait for a node, and ``most_queued`` for a limit.

    With limits by label, far more may: the next record may be another customer's.
    """
    queue, most = host.places.queues.get(kind.name), most_pending
    if queue is not None:
        most = MOST_LABELLED if kind.max_running_per_label else most_queued
    room = most - sum(map(fleet.count_pending, (kind.name, *kind.former_names)))
    slots = list(host.slots.values()) if len(host.slots) >= most_queued else []
    is_congested = (
        sum(s.stepping and s.kind is kind and s.awaits_limit for s in slots) >= most_queued
    )

    def may_start(labels: Mapping[str, str]) -> bool:
        nonlocal room
        if queue is None or not kind.max_running_per_label:
            may = room > 0 and not is_congested
        else:
            may = room > 0 or (room > -most and queue.count(labels) < most_pending)
        if may:
            room -= 1
        return may

    return may_start


def _is_same(route: Route, derived: Route) -> bool:
    return replace(route, updated_at=derived.updated_at) == derived


class PendingStarts:
    """Claims agents whose route names no node yet. Where several nodes try, the log accepts one.
    Kinds alternate, and an agent of a limited kind is claimed once it has a place.

    ``room`` returns how many more agents the node accepts, and ``admit`` how many of so many it
    may claim now.
    """

    def __init__(
        self,
        host: AgentHost,
        fleet: FleetFollower,
        room: Callable[[], int],
        admit: Callable[[int], int],
    ) -> None:
        self._admit = admit
        self._host = host
        self._fleet = fleet
        self._room = room
        self._known: dict[str, _PendingStart] = {}
        self._lines = OrderedDict((kind.name, _StartLine()) for kind in host.kinds_by_name.values())
        """The kind that was served last comes last."""
        self._retries: list[tuple[float, str]] = []
        self._congested, self._attempted_s = (-math.inf, set[str]()), -math.inf
        self._lock, self._requested = SafeLock(), SafeEvent()
        host.places.on_granted, host.places.on_exempt = self._requested.set, self._exempt

    def take(self, agent_id: str, route: Route | None) -> None:
        """An agent has this route without a node, or no such route any more. Thread-safe."""
        kind = None if route is None else self._host.kinds_by_name.get(route.kind)
        with self._lock:
            early = self._known.get(agent_id)
            if early and early.is_early and route and _is_same(route, early.route):
                early.route, early.is_early = route, False
                return
            if (before := self._known.pop(agent_id, None)) is not None:
                self._lines[before.kind.name].discard(agent_id)
            if route is None or kind is None or route_action(route, kind) is RouteAction.IGNORE:
                self._host.places.withdraw(agent_id)
            else:
                self._known[agent_id] = _PendingStart(route, kind, suspended_clock())
                self._offer(self._known[agent_id])

    def take_start(self, agent_id: str, kind_name: str) -> None:
        """The log has the start of a new agent: if it is this node's, do not wait for its route."""
        fleet, kind = self._fleet, self._host.kinds_by_name.get(kind_name)
        route = route_without_node(agent_id, kind_name, RouteStatus.RUNNING, 0, "")
        if kind is None or route_action(route, kind) is not RouteAction.CLAIM or self._room() <= 0:
            return
        if fleet.assignment().node(agent_id, kind_name) != self._host.client.node_id:
            return
        with self._lock:
            if agent_id not in self._known and fleet.route(agent_id) is None:
                self._known[agent_id] = _PendingStart(route, kind, suspended_clock(), is_early=True)
                self._line_up(self._known[agent_id])
        self.wake()

    def route(self, agent_id: str) -> Route | None:
        """The last route that the node has read or, until its first claim, derived. Thread-safe."""
        start = self._known.get(agent_id)
        early = start.route if start and start.is_early and not start.attempts else None
        return self._fleet.route(agent_id) or early

    def _offer(self, start: _PendingStart) -> None:
        if start.is_early:  # any further attempt needs the route
            del self._known[start.route.agent_id]
        elif not self._host.places.offer(start.route, start.kind):
            self._line_up(start)

    def _exempt(self, route: Route) -> None:
        with self._lock:
            if (start := self._known.get(route.agent_id)) is not None and start.route == route:
                self._line_up(start)
        self.wake()

    def _line_up(self, start: _PendingStart) -> None:
        line = self._lines[start.kind.name]
        line.discard(start.route.agent_id)
        line.new[start.route.agent_id] = start

    def wake(self) -> None:
        """Look at the routes that were taken. Thread-safe."""
        self._requested.set()

    def run(self, stop: threading.Event) -> None:
        """Start agents until the event is set."""
        while not stop.is_set():
            self._requested.wait(_CHECK_S)
            self._requested.clear()
            if self._fleet.heartbeats_read.is_set() and (chosen := self._choose()):
                if self._gathers(chosen):
                    stop.wait(_GATHER_STEP_S)
                    self._requested.set()
                    continue
                if admitted := self._admit(len(chosen)):
                    self._attempted_s = suspended_clock()
                    self._attempt(chosen[:admitted])
                if admitted < len(chosen):
                    stop.wait(_HELD_BACK_S)
                self._requested.set()

    def _gathers(self, chosen: Sequence[_PendingStart]) -> bool:
        """Whether to let begun work go first: agents that start together share their requests."""
        if len(chosen) >= _ENOUGH or suspended_clock() >= self._attempted_s + _GATHER_S:
            return False
        has_place = any(each.kind.name in self._host.places.queues for each in chosen)
        return not has_place and self._host.life.context.publisher.is_crowded

    def room_for(self, kind: AgentKind) -> int:
        """How many more agents of a kind the node accepts now. Thread-safe."""
        if not self._fleet.is_read:
            return 0
        room = self._room_in_slots(kind)
        return min(room, max(0, room_for_loops(self._host))) if kind.is_plain_loop else room

    def _room_in_slots(self, kind: AgentKind) -> int:
        room, most = self._room(), self._host.max_agents or MOST_AGENTS
        reserved = math.ceil(most * _RESERVED_SHARE) if most > 2 else 0
        if room > reserved:
            return room - reserved
        return 0 if room <= 0 or kind.name in self._congested_kinds() else room

    def _congested_kinds(self) -> set[str]:
        """The kinds with a step that waits for a permit or a thread, or that is too new to tell."""
        (found_s, kinds), now_s = self._congested, suspended_clock()
        if now_s >= found_s + _HELD_BACK_S:
            kinds = {
                slot.kind.name
                for slot in list(self._host.slots.values())
                if not slot.waiting
                and (
                    slot.awaits_limit
                    or slot.missed_start(now_s)
                    or (not slot.steps and now_s < slot.active_s + _CHECK_S)
                )
            }
            self._congested = now_s, kinds
        return kinds

    def _choose(self) -> list[_PendingStart]:
        with self._lock:
            while self._retries and self._retries[0][0] <= suspended_clock():
                start = self._known.get(heappop(self._retries)[1])
                if start is not None and start.attempts:  # else it has a new route
                    self._offer(start)
            if not self._known:
                return []
            kinds = [self._host.kinds_by_name[name] for name in self._lines]
            rotation = deque((self.room_for(kind), self._candidates(kind)) for kind in kinds)
            chosen: list[_PendingStart | None] = []
            while rotation:
                room, candidates = entry = rotation.popleft()
                if len(chosen) < min(room, _BATCH):
                    with suppress(StopIteration):
                        chosen.append(next(candidates))
                        rotation.append(entry)
            return list(filter(None, chosen))

    def _candidates(self, kind: AgentKind) -> Iterator[_PendingStart | None]:
        """None keeps room for an agent whose place is on its way."""
        if (queue := self._host.places.queues.get(kind.name)) is not None:
            granted = [self._known.get(route.agent_id) for route in queue.granted()]
            if granted:
                yield from granted
            elif queue.needs_room:
                yield None
        me, assignment = self._host.client.node_id, self._fleet.assignment()

        def is_own(route: Route) -> bool:
            # Heartbeats do not say which nodes know a version.
            chosen = assignment.node(route.agent_id, route.kind)
            return chosen == me or bool(route.needed_version)

        before_s = suspended_clock() - claim_patience_s(self._host, FIRST_CHOICE_S)
        yield from self._lines[kind.name].in_order(is_own, before_s)

    def _attempt(self, chosen: list[_PendingStart]) -> None:
        """Claim agents, and try again later for those whose routes stay as they are."""
        places = self._host.places
        with self._lock:
            current = (each for each in chosen if self._known.get(each.route.agent_id) is each)
            chosen = [each for each in current if places.begin_claim(each.route.agent_id)]
            for each in chosen:
                self._lines[each.kind.name].discard(each.route.agent_id)
                self._lines.move_to_end(each.kind.name)
        try:
            self._start([each for each in chosen if not places.is_barred(each.route.agent_id)])
        finally:
            # The routes that were just written must be read first. One jitter keeps the batch.
            now_s, first_s = suspended_clock(), claim_patience_s(self._host, _RETRY_S)
            share = jittered(1.0)
            self._congested = -math.inf, set()
            with self._lock:
                for each in (e for e in chosen if self._known.get(e.route.agent_id) is e):
                    places.withdraw(each.route.agent_id)
                    each.attempts += 1
                    pause_s = share * back_off(each.attempts, first_s, _LONGEST_BACK_OFF_S)
                    heappush(self._retries, (now_s + pause_s, each.route.agent_id))

    def _start(self, chosen: list[_PendingStart]) -> None:
        host = self._host
        chosen.sort(key=self._order)
        young = self._recover_recent(each.route.agent_id for each in chosen if not each.route.epoch)
        chosen = [each for each in chosen if self._is_valid(each, young.get(each.route.agent_id))]
        routes = {each.route.agent_id: each.route for each in chosen}
        for agent_id in routes.keys() & host.slots.keys():
            host.publish_route(agent_id)
            del routes[agent_id]
        # Only a repeated attempt waits for longer: the steps of all others wait with it.
        is_repeated = any(each.attempts for each in chosen)
        timeout_s = claim_patience_s(host, _CLAIM_S) if is_repeated else _CLAIM_S
        claim_routed(host, routes.values(), "it was started", timeout_s, young)

    def _order(self, start: _PendingStart) -> tuple[int, int]:
        """Async steps begin partition by partition, so that they share requests; others by age."""
        host, route = self._host, start.route
        is_free = start.kind.is_async and start.kind.name not in host.places.queues
        return host.life.recovery.partition_of(route.agent_id) if is_free else -1, route.updated_at

    def _is_valid(self, start: _PendingStart, young: Recovered | None) -> bool:
        """False for an early start that has lost to a rival, or is outdated; it is forgotten."""
        with self._lock:
            if not start.is_early:
                return True
            agent_id, first = start.route.agent_id, young and start_of(young.agent.document)
            route = self._fleet.route(agent_id) or start.route
            if first and first.kind == route.kind and _is_same(route, start.route):
                return True
            if self._known.get(agent_id) is start:
                del self._known[agent_id]
            return False

    def _recover_recent(self, agent_ids: Iterable[str]) -> dict[str, Recovered]:
        """The agents that the follower has, without any claim. If it has missed one, the log
        refuses this node's.
        """
        with suppress(HeadwaterError):
            recovery = self._host.life.recovery
            # The claim reads all snapshots together.
            recover = partial(recovery.recover_recent, reads_snapshots=False)
            found = {name: recover(name) for name in agent_ids}
            # A route can overtake its start. Waiting for the follower saves reading the tail again.
            if late := [each for each in found.values() if each and not each.head.exists]:
                ends = recovery.followed_ends([each.partition for each in late])
                for each, end in zip(late, ends, strict=True):
                    found[each.agent_id] = recover(each.agent_id, end or 0)
            return {
                name: e for name, e in found.items() if e and e.head.exists and not e.head.epoch
            }
        return {}
