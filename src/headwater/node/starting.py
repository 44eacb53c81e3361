"""Claims agents for a node as soon as they are free: new ones, and those that a program stole."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice

from headwater.agent.claim import CLAIM_TRIPS
from headwater.clock import back_off, jittered, suspended_clock
from headwater.errors import HeadwaterError
from headwater.fleet.placement import starting_node
from headwater.fleet.records import NodeMode, Route, RouteStatus
from headwater.kafka.round_trips import round_trips_of
from headwater.node.fleet import FleetFollower
from headwater.node.host import AgentHost
from headwater.recovery import Recovered
from headwater.text import Content

log = logging.getLogger("headwater.node")

_CHECK_S, _HELD_BACK_S = 0.25, 0.1
_BATCH = 500
_FIRST_CHOICE_S = 2.0
"""For this long, an agent is left to the node that the hash of its id selects."""
_CLAIM_S = 0.5
_RETRY_S, _LONGEST_BACK_OFF_S = 2.0, 10.0
_UNCLAIMED_S = 5.0
"""A program that has not claimed an agent so long after its release has given up."""


@dataclass(slots=True)
class _PendingStart:
    route: Route
    seen_s: float
    retry_s: float = 0.0
    attempts: int = 0


def _patience_s(host: AgentHost, least_s: float) -> float:
    return round_trips_of(host.client.config).patience_s(least_s, CLAIM_TRIPS)


class PendingStarts:
    """Claims agents whose route names no node yet. Where several nodes try, the log accepts one.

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

    def run(self, stop: threading.Event) -> None:
        """Start agents until the event is set."""
        while not stop.is_set():
            self._fleet.start_requested.wait(_CHECK_S)
            self._fleet.start_requested.clear()
            if self._fleet.heartbeats_read.is_set() and (chosen := self._choose()):
                if admitted := self._admit(len(chosen)):
                    self._start(chosen[:admitted])
                if admitted < len(chosen):
                    stop.wait(_HELD_BACK_S)
                self._fleet.start_requested.set()

    def _choose(self) -> list[_PendingStart]:
        now_s, before, me = suspended_clock(), self._known, self._host.client.node_id
        self._known = {}
        for route in self._fleet.pending_routes():
            kind = self._host.kinds_by_name.get(route.kind)
            if kind is not None and route.needed_version <= (kind.state_version or 1):
                known = before.get(route.agent_id)
                fresh = known is None or known.route is not route
                self._known[route.agent_id] = (
                    _PendingStart(route, now_s) if fresh else before[route.agent_id]
                )
        if not self._known or (room := min(self._room(), _BATCH)) <= 0:
            return []
        peers, left_s = self._fleet.peer_statuses(), _patience_s(self._host, _FIRST_CHOICE_S)
        due = {name: each for name, each in self._known.items() if now_s >= each.retry_s}
        own = (
            agent_id
            for agent_id, each in due.items()
            if each.route.needed_version  # heartbeats do not say which nodes know it
            or starting_node(agent_id, each.route.kind, me, peers) == me
        )
        chosen = [due.pop(agent_id) for agent_id in list(islice(own, room))]
        # Last, or nodes that are all behind would compete for the same agents.
        return (chosen + [each for each in due.values() if now_s - each.seen_s >= left_s])[:room]

    def _start(self, chosen: list[_PendingStart]) -> None:
        host = self._host
        kinds = {each.route.agent_id: host.kinds_by_name[each.route.kind] for each in chosen}
        for agent_id in kinds.keys() & host.slots.keys():
            host.publish_route(agent_id)
            del kinds[agent_id]
        routes = (each.route for each in chosen)
        paused = {r.agent_id: (r.reason, r.cause) for r in routes if r.status is RouteStatus.PAUSED}
        why = "it was started"
        young = self._glance(each.route.agent_id for each in chosen if not each.route.epoch)
        # Only a repeated attempt waits for longer: the steps of all others wait with it.
        timeout_s = _patience_s(host, _CLAIM_S) if any(e.attempts for e in chosen) else _CLAIM_S
        for result in host.claim(
            kinds, timeout_s, paused=paused, reason=why, routed_first=True, young=young
        ):
            if result.error:
                log.info(
                    "agent %s was not started here: %s", result.agent_id, Content(result.error)
                )
        # The routes that were just written must be read first. One jitter keeps the batch together.
        now_s, first_s, share = suspended_clock(), _patience_s(host, _RETRY_S), jittered(1.0)
        for each in chosen:
            each.attempts += 1
            each.retry_s = now_s + share * back_off(each.attempts, first_s, _LONGEST_BACK_OFF_S)

    def _glance(self, agent_ids: Iterable[str]) -> dict[str, Recovered]:
        """The agents that the follower has, without any claim. If it has missed one, the log
        refuses this node's.
        """
        with suppress(HeadwaterError):
            found = filter(None, map(self._host.life.recovery.glance, agent_ids))
            return {
                each.agent_id: each for each in found if each.head.exists and not each.head.epoch
            }
        return {}


@dataclass(slots=True)
class _Theft:
    epoch: int
    since_s: float
    read: Recovered | None = None


class StolenAgents:
    """Follows this node's agents while programs own them, and then has them claimed again."""

    def __init__(
        self, host: AgentHost, fleet: FleetFollower, claim: Callable[[Iterable[Route]], None]
    ) -> None:
        self._host = host
        self._fleet = fleet
        self._claim = claim
        self._added: list[tuple[str, _Theft]] = []
        self._stolen: dict[str, _Theft] = {}

    def add(self, agent_id: str, epoch: int) -> None:
        """Follow an agent that this node had in ``epoch``. Thread-safe."""
        self._added.append((agent_id, _Theft(epoch, suspended_clock())))

    def run(self, stop: threading.Event) -> None:
        """Check the agents until the event is set."""
        while not stop.wait(_CHECK_S):
            while self._added:
                self._stolen.update([self._added.pop(0)])
            if self._host.mode is NodeMode.RUNNING:
                free = [route for name in list(self._stolen) if (route := self._if_free(name))]
                self._claim(free)

    def _if_free(self, agent_id: str) -> Route | None:
        """The route of an agent to claim now. One that needs no further check is forgotten."""
        route, theft = self._fleet.route(agent_id), self._stolen.pop(agent_id)
        client, now_s = self._host.client, suspended_clock()
        if route is None or not route.needs_node or agent_id in self._host.slots:
            return None
        if route.node_id != client.node_id and route.epoch >= theft.epoch:
            return None
        try:
            recovery, read = self._host.life.recovery, theft.read
            theft.read = recovery.look(agent_id) if read is None else recovery.advance(read)
        except HeadwaterError as error:
            log.warning("agent %s is left to the check for orphans: %s", agent_id, error)
            return None
        if (head := theft.read.head).deleted:
            return None
        if head.owned:
            free = now_s - self._fleet.heartbeats.last_s(head.incarnation) > head.lease_ms / 1000
        else:
            has_given_up = now_s - theft.since_s > _patience_s(self._host, _UNCLAIMED_S)
            free = head.epoch > theft.epoch or has_given_up
        if not free:
            self._stolen[agent_id] = theft
        return route if free else None
