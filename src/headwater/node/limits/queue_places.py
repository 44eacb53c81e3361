"""A node's queues of limited kinds: which agents join them, and which node asks for a place."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from functools import partial

from headwater.concurrency.clock import Clock, wall_ms
from headwater.concurrency.locks import SafeEvent, SafeLock
from headwater.errors import HeadwaterError
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes.assignment import Assignment
from headwater.kafka.health.round_trips import round_trips_of
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.log.lifecycle.causes import COMMANDED, is_cause
from headwater.log.lifecycle.entry import NO_LIFE, LifeEntry
from headwater.node.hosted import AgentKind
from headwater.node.limits.kind_queue import KindQueue, PlaceWaiter, RunningPlace
from headwater.node.ownership.claim_rule import RouteAction, route_action
from headwater.node.steps.agent_slot import AgentSlot
from headwater.node.wiring import HostWiring
from headwater.producer.ownership.claim import CLAIM_TRIPS
from headwater.recovery.bulk import agent_lives

log = logging.getLogger("headwater.node")

FIRST_CHOICE_S = 2.0
"""For this long, an agent is left to the node that its partition is assigned to."""

_CHECK_S, _RETRY_S = 0.25, 1.0
_PASSED_OVER_S = 30.0
"""For this long, nothing is left to a node that has not asked in time. It may be full."""
_COMMAND_S = 10.0
_READ_AT_ONCE = 5000


class QueuePlaces:
    """The `KindQueue` of each limited kind. Thread-safe."""

    def __init__(
        self, life: Lifecycle, kinds: Mapping[str, AgentKind], clock: Clock, wiring: HostWiring
    ) -> None:
        self._life, self._clock, self._wiring = life, clock, wiring
        self.changed, self._has_unread = SafeEvent(), SafeEvent()
        self.queues = {
            kind.name: KindQueue(kind, life.context.permits, clock, self.changed.set)
            for kind in kinds.values()
            if kind.max_running or kind.max_running_per_label
        }
        self._lock = SafeLock()
        self._routed: dict[str, tuple[KindQueue, PlaceWaiter]] = {}
        self._passed_over: dict[tuple[str, str | None], float] = {}
        self.now_ms: Callable[[], int] = wall_ms
        self.is_barred = wiring.bars_claim
        self.on_granted: Callable[[], object] = lambda: None
        self.on_exempt: Callable[[Route], object] = lambda _: None
        """Called with a route that was offered, and turns out to need no place."""

    # Agents without a node.

    def offer(self, route: Route, kind: AgentKind) -> bool:
        """Queue an agent by its route, in place of an earlier one. False if it needs no place."""
        queue, name = self.queues.get(kind.name), route.agent_id
        with self._lock:
            before = self.withdraw(name)
            if queue is None or route_action(route, kind) is not RouteAction.QUEUE:
                return False
            waiter = PlaceWaiter(name, self._due_ms(route), self._clock(), self.on_granted, route)
            if before is not None and before.route and before.route.epoch == route.epoch:
                waiter.due_ms, waiter.seen_s = before.due_ms, before.seen_s
            # Without a claim, it has neither finished nor been cancelled.
            waiter.is_read = not (route.epoch or kind.max_running_per_label)
            self._routed[name] = queue, waiter
            queue.add(waiter)
            return True

    def _due_ms(self, route: Route) -> int:
        return min(route.updated_at, self.now_ms())  # its writer's clock may be far ahead

    def withdraw(self, agent_id: str, route: Route | None = None) -> PlaceWaiter | None:
        """Undo :meth:`offer`, for any route or only for this one."""
        with self._lock:
            queue, waiter = self._routed.get(agent_id, (None, None))
            if queue is None or waiter is None or route not in (None, waiter.route):
                return None
            del self._routed[agent_id]
            queue.remove(waiter)
            return waiter

    def begin_claim(self, agent_id: str) -> bool:
        """Whether an agent may be claimed. Its place is kept until its claim or withdrawal."""
        found = self._routed.get(agent_id)
        return found is None or found[0].use(found[1])

    def relabel(self, agent_id: str, slot: AgentSlot | None) -> None:
        """An agent's labels have changed. A place that it has stays as it is."""
        if slot is not None and (run := slot.run) is not None and run.place is not None:
            run.place.labelled = None
        with self._lock:
            queue, waiter = self._routed.get(agent_id, (None, None))
            if queue is not None and waiter is not None and waiter.route and not waiter.may_run:
                self.offer(waiter.route, queue.kind)

    # Agents on this node.

    def attach(
        self, slot: AgentSlot, route: Route | None, wake: Callable[[], object]
    ) -> RunningPlace | None:
        """The place for a new run, if its kind has any. ``route`` is the last one that was read."""
        route = None if slot.was_claimed else route
        if route is not None:
            slot.arrive_by(route)
        if (queue := self.queues.get(slot.kind.name)) is None:
            return None
        place = RunningPlace(queue, slot.agent_id, partial(self.proceed, slot, wake), self.now_ms)
        with self._lock:
            its_queue, waiter = self._routed.get(slot.agent_id, (None, None))
            if its_queue is queue and waiter is not None and queue.use(waiter):
                del self._routed[slot.agent_id]
                place.waiter = place.labelled = None if waiter.is_exempt else waiter
        if route is not None and route.status is RouteStatus.RUNNING:
            # One that is taken over has queued before, and must not wait for the backlog again.
            place.due_ms = 0 if route.node_id else self._due_ms(route)
            if is_cause(route.cause, COMMANDED):
                place.stays_until_s = self._clock() + _COMMAND_S
        return place

    def proceed(self, slot: AgentSlot, then: Callable[[], object]) -> None:
        """End a wait for a place or a permit. An agent that crashes each node right after its wait
        would never be quarantined if the last heartbeat still reported that wait.
        """
        self._wiring.announce(slot, then) if slot.end_reported_wait() else then()

    # The work.

    def run(
        self,
        room: Callable[[AgentKind], int],
        assignment: Callable[[], Assignment],
        stop: threading.Event,
    ) -> None:
        """Serve the queues until the event is set."""
        while not stop.is_set():
            self.changed.wait(_CHECK_S)
            self.serve(room, assignment)

    def serve(
        self, room: Callable[[AgentKind], int], assignment: Callable[[], Assignment] | None = None
    ) -> None:
        """Ask for places. ``room`` returns how many more agents of a kind the node accepts.
        Without an ``assignment``, it is the only node.
        """
        self.changed.clear()
        now_s = self._clock()
        self._passed_over = {key: s for key, s in self._passed_over.items() if s > now_s}
        for queue in self.queues.values():
            if queue.unread(1):
                self._has_unread.set()
            kind = queue.kind.name
            avoided = {node for its, node in self._passed_over if node and its == kind}
            is_mine = partial(self._is_mine, kind, assignment, avoided)
            queue.serve(room(queue.kind), is_mine, self.is_barred)

    def _is_mine(
        self,
        kind: str,
        assignment: Callable[[], Assignment] | None,
        avoided: set[str],
        waiter: PlaceWaiter,
    ) -> bool:
        config, now_s = self._life.context.config, self._clock()
        chosen = assignment().node(waiter.agent_id, kind, avoided) if assignment else None
        if chosen in (None, config.node_id):
            return True
        patience_s = round_trips_of(config).patience_s(FIRST_CHOICE_S, CLAIM_TRIPS)
        if is_late := now_s - waiter.unlisted_s >= patience_s:
            self._passed_over[kind, chosen] = now_s + _PASSED_OVER_S
        return is_late

    def run_reads(self, stop: threading.Event) -> None:
        """Read the lives of new waiters until the event is set."""
        while not stop.is_set():
            if self._has_unread.wait(_CHECK_S):
                self._has_unread.clear()
                if not self.read_lives():
                    stop.wait(_RETRY_S)

    def read_lives(self) -> bool:
        """Find the labels of new waiters, and whether they need a place. False after an error."""
        while queues := [each for each in self.queues.values() if each.unread(1)]:
            if False in [self._read_next(each) for each in queues]:
                return False
        return True

    def _read_next(self, queue: KindQueue) -> bool:
        waiters = queue.unread(_READ_AT_ONCE)
        lives = self._lives([each.agent_id for each in waiters])
        found = {w: _labels(w, lives[w.agent_id]) for w in waiters if w.agent_id in lives}
        queue.take_labels(found)
        for waiter in (each for each in found if each.is_exempt):
            if waiter.route is None:
                waiter.notify()
            elif self.withdraw(waiter.agent_id, waiter.route):
                self.on_exempt(waiter.route)
        return len(found) == len(waiters)

    def _lives(self, agent_ids: list[str]) -> dict[str, LifeEntry]:
        recovery, lives = self._life.recovery, dict[str, LifeEntry]()
        for partition, keys in recovery.by_partition(agent_ids):
            try:
                read = agent_lives(recovery, partition, keys, missing_ok=True)
                found = {entry.head.agent_id: life for entry, life in read}
            except HeadwaterError as error:
                log.warning("the labels of queued agents are read later: %s", error)
            else:
                lives |= dict.fromkeys(map(bytes.decode, keys or ()), NO_LIFE) | found
        return lives


def _labels(waiter: PlaceWaiter, life: LifeEntry) -> Mapping[str, str] | None:
    """None for an agent without a node whose steps only end it."""
    return None if waiter.route and (life.is_cancelled or life.outcome) else life.labels
