"""Which agents a node claims on its own, without a command.

- Agents that it has, but whose step failed or whose lease expired: after their back-off.
- Agents that a previous process of the node had: at start.
- Orphaned agents, which have a route to this node and no owner. An interrupted move leaves such
  agents, because a move releases the agent first, and its route changes with the next claim only.

Agents of a failed node are moved by the strategy for NODE_FAILURE
(``consumers/strategies/node_failure.py``). Where both claim an agent, the log accepts one claim.
"""

from __future__ import annotations

import logging
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable
from operator import attrgetter

from headwater.agent.claim import CLAIM_TRIPS
from headwater.clock import Clock, PolledTimeout, suspended_clock
from headwater.errors import HeadwaterError
from headwater.fleet.records import NodeMode, Route, RouteStatus
from headwater.kafka.round_trips import round_trips_of
from headwater.log.fold import Head
from headwater.node.agent_slot import AgentSlot
from headwater.node.fleet import FleetFollower
from headwater.node.host import RECLAIM_TIMEOUT_S, AgentHost, Pauses
from headwater.text import Content

log = logging.getLogger("headwater.node")

ORPHANED_AFTER_S = 30.0
"""An agent without an owner may be in the middle of a move for this long."""

_CHECK_ORPHANS_S = 5.0
_CHECK_SLOTS_S, _CHECK_EACH_S = 0.1, 50e-6
_START_S = 15.0
_RETURNED_S = 0.5


class Reclaimer:
    """Claims the node's own agents again, after a failed step or an expired lease. ``admit``
    returns how many of so many it may claim now.
    """

    def __init__(self, host: AgentHost, admit: Callable[[int], int]) -> None:
        self._host = host
        self._admit = admit
        self._lost: dict[str, str] = {}
        """The agents that were not claimed again since the lease was restored, and why."""
        self._wake = threading.Event()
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

    def check(self) -> None:
        """Claim as many of the due agents as are admitted, the longest waiting first."""
        now_s, fenced_ms, slots = suspended_clock(), self._fenced_ms, self._host.slots
        due = [s for s in list(slots.values()) if s.run is None and s.needs_claim(now_s)]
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


class OrphanClaimer:
    """Claims agents that have a route to this node and no owner; ``read_head`` reads an agent's
    owner from the log.
    """

    def __init__(
        self,
        host: AgentHost,
        fleet: FleetFollower,
        read_head: Callable[[str], Head],
        node_id: str,
        clock: Clock = suspended_clock,
    ) -> None:
        self._host = host
        self._fleet = fleet
        self._read_head = read_head
        self._node_id = node_id
        self._clock = clock
        self._missing_since: dict[tuple[str, int], float] = {}

    def claim_at_start(self, stop: threading.Event) -> None:
        """Claim the agents of the node's previous process, except those that may have crashed it:
        the strategy for NODE_FAILURE counts their crashes.
        """
        fleet = self._fleet
        for has_read in (fleet.routes_read, fleet.heartbeats_read):
            limit = PolledTimeout(_START_S)
            while not has_read.wait(0.1):
                if stop.is_set():
                    return
                if limit.has_expired():
                    log.warning(
                        "routes or heartbeats were not read in %.0f s; the node's agents start in "
                        "%.0f s",
                        _START_S, ORPHANED_AFTER_S,
                    )  # fmt: skip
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
        now_s = self._clock()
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
        if route is not None and ours and not self._read_head(slot.agent_id).owned:
            paused = {slot.agent_id: (slot.pause_reason, slot.pause_cause)} if slot.paused else {}
            self.claim([route], "it was orphaned", paused, RECLAIM_TIMEOUT_S)

    def claim_returned(self, routes: Iterable[Route]) -> None:
        """Claim agents that a program had stolen."""
        timeout_s = round_trips_of(self._host.client.config).patience_s(_RETURNED_S, CLAIM_TRIPS)
        self.claim(routes, "a program released it", timeout_s=timeout_s)

    def _is_orphaned(self, agent_id: str) -> bool:
        try:
            head = self._read_head(agent_id)
        except HeadwaterError as error:
            log.warning("agent %s has no owner, and cannot be recovered: %s", agent_id, error)
            return False
        # If the log names this node as the owner, that was a previous process, or a release of this
        # one that never arrived.
        if head.owned and head.node_id != self._node_id:
            self._host.on_stolen(agent_id, 0)  # that process may have died
            return False
        return not head.deleted

    def claim(
        self,
        routes: Iterable[Route],
        reason: str,
        paused: Pauses | None = None,
        timeout_s: float = _START_S,
    ) -> None:
        """Claim agents by their routes; a paused one stays paused."""
        wanted, not_running = {}, dict(paused or {})
        lacking: defaultdict[str, list[str]] = defaultdict(list)
        for route in (each for each in routes if each.needs_node):
            if (kind := self._host.kinds_by_name.get(route.kind)) is None:
                lacking[route.kind].append(route.agent_id)
                continue
            wanted[route.agent_id] = kind
            if route.status is RouteStatus.PAUSED:
                not_running.setdefault(route.agent_id, (route.reason, route.cause))
        for name, agent_ids in lacking.items():
            log.warning(
                "%d agents are not run, because this node lacks their kind %r: %s; add its class, "
                "or name it in the former_kinds of another",
                len(agent_ids), name, ", ".join(agent_ids[:5]),
            )  # fmt: skip
        for each in self._host.claim(
            wanted, timeout_s, paused=not_running, reason=reason, routed_first=True
        ):
            if each.error:
                log.info("agent %s was not claimed: %s", each.agent_id, Content(each.error))
            if each.owned:
                self._host.on_stolen(each.agent_id, 0)
