"""Which agents a node claims on its own, without a command.

- Agents that it has, but whose step failed or whose lease expired: after their back-off.
- Agents that a previous process of the node had: at start.
- Orphaned agents, which have a route to this node and no owner. An interrupted move leaves such
  agents, because a move releases the agent first, and its route changes with the next claim only.
- Agents that a program has stolen from the node: as soon as it has released them.

Agents of a failed node are moved by the strategy for NODE_FAILURE
(``consumers/strategies/node_failure.py``). Where both claim an agent, the log accepts one claim.

Notes:
- An agent's route records which node should run it. A restarted node claims the agents that are
  still routed to it. Paused agents stay paused.
- After a recent crash, the node skips agents that had not completed a step, because one of them may
  have caused the crash. ``headwater heal`` starts these agents and counts their crashes. If
  ``heal`` is not running, the node claims them later as orphans. After a crash, the node also
  refuses START commands that were issued before it started.
- An interrupted move can leave an agent with a route to a node but no owner. The node claims such
  an agent after 30 s. If a program has taken an agent with ``claim="steal"``, the node checks four
  times a second whether it can take the agent back.
"""

from __future__ import annotations

import logging
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from operator import attrgetter
from types import MappingProxyType

from headwater.concurrency.locks import SafeEvent
from headwater.diagnostics.text import Content
from headwater.errors import HeadwaterError
from headwater.fleet.records import NodeMode, Route
from headwater.kafka.health.round_trips import round_trips_of
from headwater.log.fold import Head
from headwater.node.fleet_follower import FleetFollower
from headwater.node.host import RECLAIM_TIMEOUT_S, AgentHost
from headwater.node.ownership.claim_rule import Pauses, RouteAction, route_action
from headwater.node.steps.agent_slot import AgentSlot
from headwater.producer.ownership.claim import CLAIM_TRIPS
from headwater.recovery import Recovered

log = logging.getLogger("headwater.node")

ORPHANED_AFTER_S = 30.0
"""An agent without an owner may be in the middle of a move for this long."""

_CHECK_ORPHANS_S = 5.0
_CHECK_SLOTS_S, _CHECK_EACH_S = 0.1, 50e-6
_START_S = 15.0
_CHECK_STOLEN_S, _RETURNED_S = 0.25, 0.5
_UNCLAIMED_S = 5.0
"""How long an agent that was released for a program waits for that program's claim."""


class Reclaimer:
    """Claims the node's own agents again, after a failed step or an expired lease. ``admit``
    returns how many of so many it may claim now.
    """

    def __init__(self, host: AgentHost, admit: Callable[[int], int]) -> None:
        self._host = host
        self._admit = admit
        self._lost: dict[str, str] = {}
        """The agents that were not claimed again since the lease was restored, and why."""
        self._wake = SafeEvent()
        self._fenced_ms: int | None = None

    def wake(self) -> None:
        """Check the agents now."""
        self._wake.set()

    def lease_restored(self, fenced_ms: int) -> None:
        """Claim all agents, after the node was fenced for this long."""
        self._fenced_ms = fenced_ms
        self._wake.set()

    def run(self, stop: threading.Event) -> None:
        """Check the agents until the event is set; a failed claim is repeated after a back-off."""
        while not stop.is_set():
            self._wake.wait(max(_CHECK_SLOTS_S, _CHECK_EACH_S * len(self._host.slots)))
            self._wake.clear()
            if not self._host.fenced:
                self.check()

    def check(self, among: Iterable[AgentSlot] | None = None) -> None:
        """Claim as many of the due agents as are admitted, the longest waiting first."""
        now_s, fenced_ms, slots = self._host.clock(), self._fenced_ms, self._host.slots
        among = list(slots.values()) if among is None else among
        due = [s for s in among if s.run is None and s.claim_in_s(now_s) <= 0]
        chosen = sorted(due, key=attrgetter("next_claim_s"))[: self._admit(len(due))]
        results = list(self._host.reclaim(chosen)) if chosen else []
        for each in results:
            log.debug("agent %s: %s", each.agent_id, Content(each.error or "claimed again"))
        if results:
            claimed = sum(each.slot is not None for each in results)
            log.info("claimed %d of %d agents again", claimed, len(results))
        if fenced_ms is not None:
            self._lost |= {r.agent_id: r.error for r in results if r.agent_id not in slots}
            if len(chosen) == len(due):
                self._audit(fenced_ms)

    def _audit(self, fenced_ms: int) -> None:
        slots, lost, self._lost = self._host.slots, self._lost, {}
        if self._fenced_ms == fenced_ms:  # else the lease has expired again meanwhile
            self._fenced_ms = None
        self._host.outbox.audit(
            "node.resumed",
            message=f"the lease holds again; the node has {len(slots)} agents and lost {len(lost)}",
            fenced_ms=fenced_ms,
            agents=len(slots),
            lost=dict(list(lost.items())[:100]),
        )


@dataclass(slots=True)
class _Theft:
    epoch: int
    since_s: float
    read: Recovered | None = None


class OrphanClaimer:
    """Claims agents that have a route to this node and no owner. One that another process owns is
    followed until it is free.
    """

    def __init__(self, host: AgentHost, fleet: FleetFollower) -> None:
        self._host, self._fleet, self._node_id = host, fleet, host.client.node_id
        self._added: deque[tuple[str, _Theft]] = deque()
        self._stolen: dict[str, _Theft] = {}
        self._missing_since: dict[tuple[str, int], float] = {}

    def claim_at_start(self, stop: threading.Event) -> None:
        """Claim the agents of the node's previous process, except those that may have crashed it:
        the strategy for NODE_FAILURE counts their crashes.
        """
        fleet = self._fleet
        if not fleet.await_read(stop, _START_S):
            late = "routes or heartbeats were not read in %.0f s; the node's agents start in %.0f s"
            if not stop.is_set():
                log.warning(late, _START_S, ORPHANED_AFTER_S)
            return
        routes = [route for route in fleet.own_routes() if route.moves_on_failure]
        suspects = {r.agent_id for r in routes if fleet.may_have_caused_crash(r)}
        if suspects:
            log.warning(
                "%d agents may have crashed the previous process and are not started now: %s; the "
                "strategies start them, or this node in %.0f s",
                len(suspects), ", ".join(sorted(suspects)[:5]), ORPHANED_AFTER_S,
            )  # fmt: skip
        self.claim((r for r in routes if r.agent_id not in suspects), "its node restarted")

    def run(self, stop: threading.Event) -> None:
        """Check for orphaned agents until the event is set."""
        while not stop.wait(_CHECK_ORPHANS_S):
            self.check()

    def check(self) -> None:
        """Claim the agents that have been missing for long, unless another process owns them."""
        now_s = self._host.clock()
        missing = {
            (route.agent_id, route.epoch): route
            for route in self._fleet.own_routes()
            if route.agent_id not in self._host.slots and route.needs_node
        }
        self._missing_since = {key: self._missing_since.get(key, now_s) for key in missing}
        late = [
            missing[key]
            for key, since_s in self._missing_since.items()
            if now_s - since_s >= ORPHANED_AFTER_S
        ]
        orphans = [route for route in late if self._is_orphaned(route.agent_id)]
        for route in late:
            # Check those again after as long that have an owner, or cannot be claimed now.
            self._missing_since[route.agent_id, route.epoch] = now_s
        if orphans and self._host.mode is NodeMode.RUNNING:
            names = ", ".join(route.agent_id for route in orphans[:5])
            log.warning("claiming %d orphaned agents: %s", len(orphans), names)
            self.claim(orphans, "it was orphaned")

    def claim_lost(self, slot: AgentSlot) -> None:
        """Claim an agent that the log says this process no longer owns, if no other process does:
        its release was in doubt, and took effect.
        """
        route = self._fleet.route(slot.agent_id)
        ours = route is not None and route.node_id == self._node_id and route.needs_node
        if route is not None and ours and not self._head_of(slot.agent_id).owned:
            # The node may not have read the route with its own pause yet.
            paused = {slot.agent_id: (slot.pause_reason, slot.pause_cause)} if slot.paused else {}
            self.claim([route], "it was orphaned", RECLAIM_TIMEOUT_S, paused)

    def _head_of(self, agent_id: str) -> Head:
        return self._host.life.recovery.recover_or_empty(agent_id).head

    def _is_orphaned(self, agent_id: str) -> bool:
        try:
            head = self._head_of(agent_id)
        except HeadwaterError as error:
            log.warning("agent %s has no owner, and cannot be recovered: %s", agent_id, error)
            return False
        # If the log names this node as the owner, that was a previous process, or a release of this
        # one that never arrived.
        if head.owned and head.node_id != self._node_id:
            self.follow(agent_id, 0)  # that process may have died
            return False
        return not head.deleted

    def claim(
        self,
        routes: Iterable[Route],
        reason: str,
        timeout_s: float = _START_S,
        paused: Pauses = MappingProxyType({}),
    ) -> None:
        """See :func:`claim_routed`. The agents that another process owns are followed."""
        for agent_id in claim_routed(self._host, routes, reason, timeout_s, paused=paused):
            self.follow(agent_id, 0)

    # Agents that other processes own.

    def follow(self, agent_id: str, epoch: int) -> None:
        """Claim an agent that this node had in ``epoch`` once it is free again. Thread-safe."""
        self._added.append((agent_id, _Theft(epoch, self._host.clock())))

    def run_stolen(self, stop: threading.Event) -> None:
        """Check the followed agents until the event is set. It needs a thread of its own, since the
        claim of an orphan may wait for a lease.
        """
        while not stop.wait(_CHECK_STOLEN_S):
            while self._added:
                self._stolen.update([self._added.popleft()])
            if self._host.mode is NodeMode.RUNNING:
                free = [route for name in list(self._stolen) if (route := self._if_free(name))]
                self.claim(free, "a program released it", claim_patience_s(self._host, _RETURNED_S))

    def _if_free(self, agent_id: str) -> Route | None:
        """The route of an agent to claim now. One that needs no further check is forgotten."""
        theft = self._stolen.pop(agent_id)
        route, now_s = self._fleet.route(agent_id), self._host.clock()
        if route is None or not route.needs_node or agent_id in self._host.slots:
            return None
        if route.node_id != self._node_id and route.epoch >= theft.epoch:
            return None
        try:
            recovery, read = self._host.life.recovery, theft.read
            theft.read = (
                recovery.recover_or_empty(agent_id) if read is None else recovery.advance(read)
            )
        except HeadwaterError as error:
            log.warning("agent %s is left to the check for orphans: %s", agent_id, error)
            return None
        if (head := theft.read.head).deleted:
            return None
        if head.owned:
            free = now_s - self._fleet.heartbeats.last_s(head.incarnation) > head.lease_ms / 1000
        else:
            has_given_up = now_s - theft.since_s > claim_patience_s(self._host, _UNCLAIMED_S)
            free = head.epoch > theft.epoch or has_given_up
        if not free:
            self._stolen[agent_id] = theft
        return route if free else None


def claim_patience_s(host: AgentHost, least_s: float) -> float:
    """How long to allow for a claim: ``least_s``, or more if the brokers are slow."""
    return round_trips_of(host.client.config).patience_s(least_s, CLAIM_TRIPS)


def claim_routed(
    host: AgentHost,
    routes: Iterable[Route],
    reason: str,
    timeout_s: float,
    young: Mapping[str, Recovered] = MappingProxyType({}),
    paused: Pauses = MappingProxyType({}),
) -> list[str]:
    """Claim agents by their routes. These may be outdated, so a route's pause is read after the
    claim. ``young`` and ``paused`` are as in :meth:`AgentHost.claim`. Returns the agents that
    another process owns.
    """
    wanted = {}
    lacking: defaultdict[str, list[str]] = defaultdict(list)
    for route in routes:
        if (kind := host.kinds_by_name.get(route.kind)) is None:
            lacking[route.kind].append(route.agent_id)
        elif route_action(route, kind) is not RouteAction.IGNORE:
            wanted[route.agent_id] = kind
    for name, agent_ids in lacking.items():
        log.warning(
            "%d agents are not run, because this node lacks their kind %r: %s; add its class, "
            "or name it in the former_kinds of another",
            len(agent_ids), name, ", ".join(agent_ids[:5]),
        )  # fmt: skip
    claims = host.claim(
        wanted, timeout_s, paused=paused, reason=reason, routed_first=True, young=young
    )
    failed = [each for each in claims if each.error]
    for each in failed:
        log.info("agent %s was not claimed: %s", each.agent_id, Content(each.error))
    return [each.agent_id for each in failed if each.owned]
