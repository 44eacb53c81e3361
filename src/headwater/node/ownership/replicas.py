"""Warm replicas of other nodes' agents, kept up to date so that a takeover reads only a short tail.

Each agent has one replica, on the standby of its partition
(:mod:`headwater.fleet.routes.assignment`).

Notes:
- A *warm replica* is an in-memory copy of another node's agent and its inbox, which a node keeps up
  to date from the log. In a takeover, the node claims these agents first, and has to read only the
  end of their logs.
- ``--replicas`` and ``--replica-memory`` limit the number and stored size of a node's replicas.
  They take several times that size in memory.
- Each agent has one replica. It is on the partition's *standby*, the node that gets the agent if
  its current node fails. If no other node runs the kind, a node of another kind keeps the replica.
  When the standby changes, the new one waits three seconds before it loads replicas, so that
  takeovers come first.
- Replicas are also a source for recoveries. If the log can no longer verify an agent's state, the
  node with the replica claims the agent and writes the state back. It does so only if the replica's
  chain hash matches the log.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from math import inf

from headwater.client import Client
from headwater.client.internals import lifecycle_of
from headwater.concurrency.clock import back_off, suspended_clock
from headwater.concurrency.locks import SafeLock
from headwater.errors import HeadwaterError
from headwater.fleet.records import Route
from headwater.fleet.routes.assignment import Assignment
from headwater.node.fleet_follower import FleetFollower
from headwater.recovery import Recovered
from headwater.recovery.followers.replicas import StandbyAgents

log = logging.getLogger("headwater.node")

_CHOOSE_S = 1.0
_BATCH = 250
# After a node failure, takeovers come first, and the agents may move again.
_SETTLE_S = 3.0
# How long to skip a replica that was read and not kept, as there was no room.
_FULL_S = 60.0


class WarmReplicas:
    """Keeps up to ``limit`` replicas of ``limit_bytes`` in total. It reads no new ones while the
    node ``is_taking_over`` agents.
    """

    def __init__(
        self,
        client: Client,
        fleet: FleetFollower,
        limit: int,
        limit_bytes: int,
        is_taking_over: Callable[[], bool],
    ) -> None:
        self._client = client
        self._recovery = lifecycle_of(client).recovery
        self._fleet = fleet
        self._limit = limit
        self._replica = StandbyAgents(self._recovery, limit_bytes)
        self._lock = SafeLock()
        self._wanted_since: dict[str, float] = {}
        self._failures: dict[str, int] = {}
        self._roster: dict[str, frozenset[str]] | None = None
        self._standing_by: dict[str, Route] = {}
        self._changed: set[str] = set()
        self._is_taking_over = is_taking_over

    def rerouted(self, agent_id: str) -> None:
        """An agent has a new route to a node. Thread-safe."""
        if self._limit > 0:
            self._changed.add(agent_id)

    def __len__(self) -> int:
        return len(self._replica)

    def agent_ids(self) -> list[str]:
        """The agents that have a replica here."""
        return self._replica.agent_ids()

    def get(self, agent_id: str) -> Recovered | None:
        """A copy of a replica."""
        return self._replica.copy(agent_id)

    def take(self, agent_ids: Iterable[str]) -> Mapping[str, Recovered]:
        """Remove the replicas of these agents, and return them with their inboxes."""
        taken = self._replica.take(agent_ids)
        with self._lock:
            # Those that this node should still have are read again at once.
            self._wanted_since |= dict.fromkeys(taken.keys() & self._wanted_since.keys(), -inf)
        return taken

    def run(self, stop: threading.Event) -> None:
        """Keep the replicas that this node should have until the event is set."""
        try:
            while self._limit > 0 and not stop.wait(_CHOOSE_S):
                self._choose()
        finally:
            self._replica.close()

    def _choose(self) -> None:
        wanted, now_s = self._wanted(), suspended_clock()
        kept = set(self._replica.agent_ids())
        self._replica.take(kept.difference(wanted))
        with self._lock:
            since = {agent: self._wanted_since.get(agent, now_s) for agent in wanted}
            missing = [
                a for a, at_s in since.items() if a not in kept and now_s - at_s >= _SETTLE_S
            ]
            missing = [] if missing and self._is_taking_over() else missing[:_BATCH]
            self._wanted_since = since | dict.fromkeys(missing, now_s + _FULL_S)
        self._failures = {a: n for a, n in self._failures.items() if a in since and a not in kept}
        if missing:
            self._read(missing, now_s)

    def _read(self, agent_ids: list[str], now_s: float) -> None:
        """Make replicas of these agents; failed ones are retried later."""
        left = set(agent_ids)
        try:
            for found in self._replica.load(agent_ids):
                if isinstance(found, Recovered):
                    left.discard(found.agent_id)
                else:
                    log.debug("no replica of agent %s: %s", found.agent_id, found.error)
        except HeadwaterError as error:
            log.warning("no new replicas of %d agents for now: %s", len(left), error)
        with self._lock:
            for agent_id in left & self._wanted_since.keys():
                failures = self._failures[agent_id] = self._failures.get(agent_id, 0) + 1
                pause_s = back_off(failures, _SETTLE_S, _FULL_S)
                self._wanted_since[agent_id] = now_s + pause_s - _SETTLE_S

    def _wanted(self) -> list[str]:
        """The agents whose replica this node should keep. While the nodes stay the same, it visits
        only these, and agents with a new route.
        """
        fleet, standbys = self._fleet, self._fleet.standbys()
        changed = {self._changed.pop() for _ in range(len(self._changed))}
        if (roster := standbys.roster) != self._roster:
            self._roster = roster
            changed.update(route.agent_id for route in fleet.routes())
        changed.update(a for a, route in self._standing_by.items() if fleet.route(a) is not route)
        for agent_id in sorted(changed):
            if (route := fleet.route(agent_id)) is not None and self._stands_by(route, standbys):
                self._standing_by[agent_id] = route
            else:
                self._standing_by.pop(agent_id, None)
        return list(islice(self._standing_by, self._limit))

    def _stands_by(self, route: Route, standbys: Assignment) -> bool:
        me = self._client.node_id
        if route.node_id in (me, "") or not route.needs_node:
            return False
        return standbys.standby(route.agent_id, route.kind, route.node_id) == me
