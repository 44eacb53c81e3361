"""A client's access to the routes topic: where agents run, and their labels.

An agent's labels are a Route of their own (`LABELS`), so that every release can read the topic and
every backup holds them.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import msgspec

from headwater.clock import suspended_clock, wall_ms
from headwater.config import Config
from headwater.errors import AuthenticationFailed
from headwater.fleet.feed import Sender, decoded, partition_for, partitions_of
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes import LABELS, SET_ASIDE, RouteTable
from headwater.kafka import clients
from headwater.kafka.reader import ReaderPool
from headwater.kafka.topics import connect_fleet, partition_counts

_TOPIC = "routes"
_STALE_S = 3600.0
"""A copy that is older is read from the beginning: brokers remove tombstones after a day."""
_NO_LEASE_MS = 2**31 - 1
"""Detectors of format 2 report a route's node as failed only after its lease."""


@dataclass(slots=True)
class DirectoryTable:
    """Routes and labels by agent id. Pure."""

    routes: RouteTable = field(default_factory=RouteTable)
    labels: dict[str, dict[str, str]] = field(default_factory=dict)

    def take(self, key: str, route: Route | None) -> None:
        """Apply a record, or a tombstone for None."""
        if not key.startswith(LABELS) or key.startswith(SET_ASIDE):
            self.routes.take(key, route)
        elif route is None:
            self.labels.pop(key.removeprefix(LABELS), None)
        else:
            self.labels[key.removeprefix(LABELS)] = msgspec.json.decode(route.reason)


@dataclass(slots=True)
class _PartitionCopy(DirectoryTable):
    position: int = 0
    read_s: float = -math.inf
    lock: threading.RLock = field(default_factory=threading.RLock)


class AgentDirectory:
    """Routes and labels. Each call reads what was written since the last one. Thread-safe."""

    def __init__(self, config: Config, readers: ReaderPool) -> None:
        self._config = config
        self._readers = readers
        self._copies = [_PartitionCopy() for _ in range(partitions_of(_TOPIC))]
        self._exists = False
        self._sender: Sender | None = None
        self._lock = threading.Lock()

    def route(self, agent_id: str, max_age_s: float = 0.0) -> Route | None:
        """An agent's route, as of ``max_age_s`` ago or later."""
        copy = self._read(partition_for(_TOPIC, agent_id), max_age_s)
        with copy.lock:
            return copy.routes.get(agent_id)

    def labels(self, agent_id: str) -> dict[str, str]:
        """An agent's labels."""
        copy = self._read(partition_for(_TOPIC, LABELS + agent_id))
        with copy.lock:
            return dict(copy.labels.get(agent_id, ()))

    def find(self, wanted: Mapping[str, str | None]) -> dict[str, dict[str, str]]:
        """The labels of the agents that have all of these, sorted by id; None matches any value."""
        names = set(wanted)
        values = {name: value for name, value in wanted.items() if value is not None}.items()
        found = []
        for copy in map(self._read, range(len(self._copies))):
            with copy.lock:
                found += [
                    (agent_id, dict(labels))
                    for agent_id, labels in copy.labels.items()
                    if values <= labels.items() and names <= labels.keys()
                ]
        return dict(sorted(found))

    def of_kind(self, kinds: Collection[str]) -> list[str]:
        """The agents of these kinds that have not finished, sorted."""
        found: list[Route] = []
        for copy in map(self._read, range(len(self._copies))):
            with copy.lock:
                found += (route for route in copy.routes.all() if route.kind in kinds)
        return sorted(route.agent_id for route in found if route.status is not RouteStatus.DONE)

    def set_aside(self) -> list[str]:
        """The agents that are listed for a message that is set aside, sorted."""
        found: list[str] = []
        for copy in map(self._read, range(len(self._copies))):
            with copy.lock:
                found += copy.routes.set_aside
        return sorted(found)

    def mark_set_aside(self, agent_id: str, kind: str) -> None:
        """List an agent for a message that is set aside."""
        key = SET_ASIDE + agent_id
        self._put(key, route_without_node(key, kind, RouteStatus.STOPPED, 0, "{}"))

    def unmark_set_aside(self, agent_id: str) -> None:
        """Undo :meth:`mark_set_aside`."""
        copy = self._read(partition_for(_TOPIC, key := SET_ASIDE + agent_id))
        with copy.lock:
            is_marked = agent_id in copy.routes.set_aside
        if is_marked:
            self._put(key, None)

    def set_labels(self, agent_id: str, labels: Mapping[str, str]) -> None:
        """Replace an agent's labels."""
        if labels != self.labels(agent_id):
            key, text = LABELS + agent_id, msgspec.json.encode(labels).decode()
            self._put(
                key, route_without_node(key, "", RouteStatus.STOPPED, 0, text) if labels else None
            )

    def set_status(
        self, agent_id: str, kind: str, status: RouteStatus, epoch: int, reason: str = ""
    ) -> None:
        """Write a route without a node. Any claim after ``epoch`` supersedes it."""
        self._put(agent_id, route_without_node(agent_id, kind, status, epoch, reason))

    def forget(self, agent_id: str) -> None:
        """Remove the route and the labels of a deleted agent."""
        self.set_labels(agent_id, {})
        route = self.route(agent_id)
        try:
            if route is not None:
                self._put(agent_id, None)
        except AuthenticationFailed:
            # Rights that predate start() suffice to delete: no node claims a deleted agent.
            if route is not None and not route.node_id:
                raise

    def close(self) -> None:
        """Close the producer."""
        if self._sender is not None:
            self._sender.disconnect()

    def _put(self, key: str, route: Route | None) -> None:
        with self._lock:
            if self._sender is None:
                if not self._has_topic():
                    connect_fleet(self._config)
                sender = Sender(self._config)
                sender.warm(_TOPIC)
                self._sender, self._exists = sender, True
        self._sender.put(_TOPIC, key, route)

    def _has_topic(self) -> bool:
        if not self._exists:
            config = self._config
            self._exists |= config.topic(_TOPIC) in partition_counts(clients.admin(config), config)
        return self._exists

    def _read(self, partition: int, max_age_s: float = 0.0) -> _PartitionCopy:
        copy, since_s = self._copies[partition], suspended_clock() - max_age_s
        with copy.lock:
            now_s = suspended_clock()
            # Callers that waited for the lock share a read that began after their calls.
            if copy.read_s > since_s or not self._has_topic():
                return copy
            if now_s - copy.read_s > _STALE_S:
                copy.routes, copy.labels, copy.position = RouteTable(), {}, 0
            self._read_to_end(partition, copy)
            copy.read_s = now_s
        return copy

    def _read_to_end(self, partition: int, copy: _PartitionCopy) -> None:
        topic = self._config.topic(_TOPIC)
        with self._readers.lend() as reader:
            first, end = reader.range(topic, partition)
            if (start := max(first, copy.position)) >= end:
                return
            for _, messages, _ in reader.scan_many(topic, {partition: (start, end)}):
                for message in messages:
                    route = decoded(Route, message)
                    if route is not None or message.value() is None:
                        copy.take((message.key() or b"").decode(errors="replace"), route)
                    copy.position = (message.offset() or 0) + 1
        copy.position = end


def route_without_node(key: str, kind: str, status: RouteStatus, epoch: int, reason: str) -> Route:
    """A route that any claim after ``epoch`` supersedes."""
    return Route(
        agent_id=key,
        kind=kind,
        node_id="",
        epoch=epoch,
        status=status,
        reason=reason,
        updated_at=wall_ms(),
        lease_ms=_NO_LEASE_MS,
    )
