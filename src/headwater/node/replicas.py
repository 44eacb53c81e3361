"""Warm replicas of other nodes' agents, kept up to date so that a takeover reads only a short tail.

Each agent has one replica: every node computes its place from the live nodes, without coordination
(:func:`headwater.fleet.placement.replica_node`).
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Mapping
from math import inf

from headwater.client import Client
from headwater.client.hosting import lifecycle_of
from headwater.clock import suspended_clock
from headwater.errors import HeadwaterError
from headwater.fleet.placement import replica_node
from headwater.node.fleet import FleetFollower
from headwater.recovery import Recovered
from headwater.recovery.follower import StandbyAgents

log = logging.getLogger("headwater.node")

_CHOOSE_S = 1.0
_BATCH = 250
# After a node failure, takeovers come first, and the agents may move again.
_SETTLE_S = 3.0
# How long to skip a replica that was read and not kept, as there was no room.
_FULL_S = 60.0


class WarmReplicas:
    """Keeps up to ``limit`` replicas of ``limit_bytes`` in total."""

    def __init__(self, client: Client, fleet: FleetFollower, limit: int, limit_bytes: int) -> None:
        self._client = client
        self._recovery = lifecycle_of(client).recovery
        self._fleet = fleet
        self._limit = limit
        self._replica = StandbyAgents(self._recovery, limit_bytes)
        self._lock = threading.Lock()
        self._wanted_since: dict[str, float] = {}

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
            missing = missing[:_BATCH]
            self._wanted_since = since | dict.fromkeys(missing, now_s + _FULL_S)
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
            self._wanted_since |= dict.fromkeys(left & self._wanted_since.keys(), now_s)

    def _wanted(self) -> list[str]:
        """The agents whose replica this node should keep."""
        me = self._client.node_id
        nodes = {peer.node_id for peer in self._fleet.peer_statuses() if peer.alive} | {me}
        wanted: list[str] = []
        for route in self._fleet.routes():
            if route.node_id in (me, "") or not route.needs_node:
                continue
            if replica_node(route.agent_id, nodes - {route.node_id}) == me:
                wanted.append(route.agent_id)
                if len(wanted) >= self._limit:
                    break
        return wanted
