"""What a node knows of the fleet: the other nodes' heartbeats, and all routes."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from dataclasses import dataclass, replace

from headwater.concurrency.clock import PolledTimeout, suspended_clock
from headwater.concurrency.locks import SafeEvent
from headwater.config import Config
from headwater.errors import TopicMismatch, Unavailable
from headwater.fleet.clients import decoded, shared_consumer
from headwater.fleet.nodes import FleetNode, HeartbeatFeed, NodeProcess, NodeTable
from headwater.fleet.records import LEAVING, Heartbeat, NodeMode, ProcessRole, Route, RouteStatus
from headwater.fleet.routes.assignment import Assignment
from headwater.fleet.routes.placement import is_crowded
from headwater.fleet.routes.table import Routes
from headwater.producer.ownership.heartbeats import HeartbeatTracker

_READ_S = 0.2
"""The client divides a longer wait into parts of this length."""
_HISTORY_S = 5.0
_ASSIGNED_S = 0.25
"""How long a silent node may stay in the assignment after its lease."""
# After this silence a node is not probed any more.
_FORGET_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RouteListeners:
    """What a node does about new routes. They are called on the thread that reads them."""

    on_pending: Callable[[str, Route | None], None]
    on_labels: Callable[[str], None] | None
    """These two are as in `Routes`."""
    on_outdated: Callable[[str], None]
    """Gets an agent whose route was overwritten by an older one, or was lost with the topic."""
    on_derived: Callable[[Route], None]
    """Gets each new route without a node."""
    on_hosted: Callable[[str], None]
    """Gets each agent that has a new route to a node, unless that ends its run."""
    on_late: Callable[[str], None]
    """Gets an agent whose route by this process may have followed its deletion."""


class FleetFollower:
    """Follows heartbeats and routes. Any thread may query it.

    ``incarnation`` and ``kinds`` are those of this process. ``heartbeats_read`` and ``routes_read``
    are set once recent heartbeats and all routes were read.
    """

    def __init__(self, config: Config, incarnation: bytes, partitions: int = 1) -> None:
        self.kinds, self._partitions = frozenset[str](), partitions
        self._assignment = -math.inf, NodeTable(), 0, Assignment((), partitions)
        self._config = config
        self._node_id = config.node_id
        self._incarnation = incarnation
        self.consumer = shared_consumer(config)
        """Of heartbeats, routes and commands. The node starts and closes it."""
        self._crashed: NodeProcess | None = None
        self._nodes = NodeTable()
        self._routes: Routes | None = None
        self.heartbeats = HeartbeatTracker()
        self.heartbeats_read = SafeEvent()
        self.routes_read = SafeEvent()

    @property
    def is_read(self) -> bool:
        """Whether recent heartbeats and all routes were read."""
        return self.routes_read.is_set() and self.heartbeats_read.is_set()

    def await_read(self, stop: threading.Event, limit_s: float = math.inf) -> bool:
        """Wait for :attr:`is_read`, up to ``limit_s`` for each topic; False if it has not come."""
        for has_read in (self.routes_read, self.heartbeats_read):
            limit = PolledTimeout(limit_s)
            while not has_read.wait(_READ_S):
                if stop.is_set() or limit.has_expired():
                    return False
        return True

    def follow_heartbeats(self, stop: threading.Event) -> None:
        """Read heartbeats until the event is set."""
        lease_s = self._config.timing.lease.total_seconds()
        feed = HeartbeatFeed(self._config, history_s=max(_HISTORY_S, lease_s))
        feed.share(self.consumer)
        feed.detailed = self._node_id
        try:
            self.heartbeats.start()
            while not stop.is_set():
                self.heartbeats.take(feed.read(_READ_S), feed.positions)
                self._nodes = feed
                if not self.heartbeats_read.is_set() and feed.caught_up:
                    self._crashed = self._find_crashed(feed)
                    feed.detailed = ""  # only the agents of the previous process matter
                    self.heartbeats_read.set()
        finally:
            feed.close()

    def follow_routes(self, listeners: RouteListeners, stop: threading.Event) -> None:
        """Read routes until the event is set."""
        try:
            routes, generation = Routes(self._config), 0
        except TopicMismatch as error:
            raise Unavailable(f"waiting for the routes: {error}") from error
        try:
            routes.wait()
            self._adopt(routes, listeners)
            self.routes_read.set()
            routes.share(self.consumer)
            while not stop.is_set():
                for route in routes.read(0.25):
                    if not route.node_id:
                        listeners.on_derived(route)
                    elif route.needs_node:
                        listeners.on_hosted(route.agent_id)
                for route in routes.first:
                    if route.incarnation == self._incarnation:
                        listeners.on_late(route.agent_id)
                if generation != routes.generation:
                    generation = routes.generation
                    routes.outdated += (route.agent_id for route in self.own_routes())
                while routes.outdated:
                    listeners.on_outdated(routes.outdated.pop())
        finally:
            routes.close()

    def _adopt(self, routes: Routes, listeners: RouteListeners) -> None:
        before, self._routes = self._routes, routes
        for route in before.pending() if before is not None else ():
            listeners.on_pending(route.agent_id, None)
        for route in sorted(routes.pending(), key=lambda each: each.updated_at):
            listeners.on_pending(route.agent_id, route)
        for route in routes.active():
            listeners.on_hosted(route.agent_id)
        routes.on_pending, routes.on_labels = listeners.on_pending, listeners.on_labels

    # This node.

    def _find_crashed(self, nodes: NodeTable) -> NodeProcess | None:
        """The previous process of this node, if it ended recently without draining."""
        for process in (nodes.latest.get(self._node_id), nodes.previous.get(self._node_id)):
            if process is not None and process.incarnation != self._incarnation:
                return None if process.mode in LEAVING else process
        return None

    @property
    def follows_crash(self) -> bool:
        """Whether the previous process of this node crashed recently."""
        return self._crashed is not None

    def may_have_caused_crash(self, route: Route) -> bool:
        """Whether an agent may have crashed the previous process: it had not completed a step
        there, as far as the last heartbeats say.
        """
        if self._crashed is None or route.status is RouteStatus.PAUSED:
            return False
        report = self._crashed.agents.get(route.agent_id)
        if report is None:  # a large node may not have listed it yet
            return self._crashed.all_listed
        return report.step == 0

    def own_routes(self) -> list[Route]:
        """The routes to this node."""
        return [] if self._routes is None else self._routes.on(self._node_id)

    def own_partitions(self) -> frozenset[int]:
        """The partitions of which this node is assigned all or a part; none before heartbeats were
        read.
        """
        if not self.heartbeats_read.is_set():
            return frozenset()
        return self.assignment().partitions_of(self._node_id, self.kinds)

    def is_crowded(self, agents: int) -> bool:
        """Whether so many agents are far more than the nodes have that could take new ones."""
        if not is_crowded(agents, 0):
            return False
        now_s = suspended_clock()
        counts = [
            each.beat.hosted or 0
            for each in self.peers()
            if each.beat.saturated is False
            and now_s - each.read_s <= each.lease_s
            and self.kinds <= each.kinds.keys()
        ]
        return bool(counts) and is_crowded(agents, sum(counts) / len(counts))

    def _own_status(self) -> FleetNode:
        """It is saturated once its heartbeat says so, which is when the others act on that."""
        process = self.peer(self._node_id)
        return FleetNode(
            node_id=self._node_id,
            mode=NodeMode.RUNNING,
            lease_s=math.inf,
            kinds=self.kinds,
            saturated=process is not None and bool(process.beat.saturated),
        )

    # All nodes.

    def assignment(self) -> Assignment:
        """The assignment among this node and the live ones that accept agents."""
        (until_s, table, changes, known), now_s = self._assignment, suspended_clock()
        if now_s >= until_s or table is not self._nodes or changes != table.changes:
            table = self._nodes
            changes = table.changes
            peers = (p for p in self.peer_statuses() if p.alive and p.mode is NodeMode.RUNNING)
            known = Assignment([self._own_status(), *peers], self._partitions)
            self._assignment = now_s + _ASSIGNED_S, table, changes, known
        return known

    def standbys(self) -> Assignment:
        """The assignment that decides where warm replicas are kept."""
        return Assignment.of_standbys([self._own_status(), *self.peer_statuses()], self._partitions)

    def running(self) -> list[ProcessRole]:
        """The role of each running process; none before heartbeats were read."""
        nodes, since_s = self._nodes, suspended_clock() - _HISTORY_S
        return [
            each.beat.role
            for each in (*nodes.latest.values(), *nodes.others.values())
            if self.heartbeats_read.is_set()
            and each.mode is not NodeMode.STOPPED
            and each.read_s + each.lease_s >= since_s
        ]

    def route(self, agent_id: str) -> Route | None:
        """The last known route of an agent."""
        return self._routes.get(agent_id) if self._routes is not None else None

    def count_pending(self, kind: str) -> int:
        """How many agents of a kind have no node, without those that wait for a newer one."""
        return 0 if self._routes is None else self._routes.pending_counts[kind]

    def pending_kinds(self) -> set[str]:
        """The kinds for which :meth:`count_pending` is not 0."""
        counts = {} if self._routes is None else dict(self._routes.pending_counts)
        return {kind for kind, count in counts.items() if count}

    def holds(self) -> dict[str, Route]:
        """See `RouteTable`."""
        return {} if self._routes is None else self._routes.holds

    def has_read(self, partition: int, end: int) -> bool:
        """See `Routes`."""
        return self._routes is not None and self._routes.has_read(partition, end)

    def routes(self) -> list[Route]:
        """The routes of the agents that nodes run."""
        return [] if self._routes is None else self._routes.active()

    def peer(self, node_id: str) -> NodeProcess | None:
        """The latest process of a node."""
        return self._nodes.latest.get(node_id)

    def peers(self) -> list[NodeProcess]:
        """The other nodes with a heartbeat in the last minute."""
        now_s = suspended_clock()
        return [
            process
            for process in list(self._nodes.latest.values())
            if process.node_id != self._node_id
            and process.mode is not NodeMode.STOPPED
            and now_s - process.read_s < _FORGET_S
        ]

    def peer_statuses(self) -> list[FleetNode]:
        """The present status of each peer, without its load."""
        now_s = suspended_clock()
        return [FleetNode.of(process, now_s) for process in self.peers()]

    def peer_details(self, node_id: str | None = None) -> list[FleetNode]:
        """The status of each peer, or of one, with its load. That decodes a whole heartbeat."""
        return [_with_load(each) for each in self.peers() if node_id in (None, each.node_id)]


def _with_load(process: NodeProcess) -> FleetNode:
    status, message = FleetNode.of(process, suspended_clock()), process.undecoded
    if message is None or (beat := decoded(Heartbeat, message)) is None:
        return status
    return replace(status, agents=process.beat.hosted or 0, resources=beat.resources)
