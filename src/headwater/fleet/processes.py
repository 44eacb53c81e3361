"""Nodes, clients and services as operators see them, by the heartbeats of the last minute."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.threads import wait_until
from headwater.errors import OutdatedService
from headwater.fleet.records import AgentReport, NodeMode, ProcessRole, Route, RouteStatus
from headwater.wire import FORMAT

if TYPE_CHECKING:  # `--help` does not load Kafka's client
    from headwater.config import Config
    from headwater.fleet.nodes import NodeProcess, NodeTable

HISTORY_S = 60.0
_LOOKS_PER_LEASE = 3
"""A lease has at least three heartbeats, so the first look finds a running process's next one."""


@dataclass(slots=True)
class ProcessView:
    """A node, client or service: its process, if that sent a heartbeat in the last minute, and the
    routes to the node.
    """

    node_id: str
    role: ProcessRole = ProcessRole.NODE
    process: NodeProcess | None = None
    silent_ms: int | None = None
    """Time since the last heartbeat; None without one in the last minute."""
    routes: list[Route] = field(default_factory=list)

    @property
    def has_left(self) -> bool:
        """Whether it is known only from the routes of agents that have finished or were stopped."""
        ended = RouteStatus.DONE, RouteStatus.STOPPED
        return self.process is None and all(route.status in ended for route in self.routes)

    @property
    def is_live(self) -> bool:
        """Whether its lease holds, by its last heartbeat."""
        process, silent_ms = self.process, self.silent_ms
        if process is None or silent_ms is None or process.mode is NodeMode.STOPPED:
            return False
        return silent_ms <= process.beat.lease_ms

    @property
    def mode(self) -> str:
        """The mode in its last heartbeat, or "silent"."""
        if self.process is not None and (self.is_live or self.process.mode is NodeMode.STOPPED):
            return self.process.mode.value
        return "silent"

    def agents(self) -> list[AgentReport]:
        """Its agents. A dead node's are those that no other node has taken over; it may have
        started some of them after its last heartbeat.
        """
        known = {} if self.process is None else self.process.agents
        agents = list(known.values())
        if not self.is_live and self.role is ProcessRole.NODE:
            agents = [
                known.get(route.agent_id)
                or AgentReport(agent_id=route.agent_id, kind=route.kind, epoch=route.epoch)
                for route in self.routes
                if route.agent_id in known or route.needs_node
            ]
        return sorted(agents, key=lambda agent: agent.agent_id)

    def state_of(self, agent: AgentReport) -> str:
        """An agent's state, or "DOWN" if the process is not live."""
        return agent.state.value if self.is_live else "DOWN"


def read_processes(config: Config) -> list[ProcessView]:
    """All processes with a heartbeat in the last minute, but for clients and services that have
    stopped.
    """
    from headwater.fleet.tables import read_tables

    # Heartbeats are read up to this moment: how long reading takes does not count as silence.
    now = wall_ms()
    tables = read_tables(config, {"heartbeats": now - round(HISTORY_S * 1000)})
    return process_views(tables.nodes, now)


def process_views(table: NodeTable, now: int) -> list[ProcessView]:
    """The processes of a table by name, at ``now`` (milliseconds since 1970)."""
    processes = sorted((*table.latest.values(), *table.others.values()), key=lambda p: p.node_id)
    return [ProcessView(p.node_id, p.beat.role, p, max(0, now - p.beat.sent_at)) for p in processes]


def read_nodes(
    config: Config, processes: list[ProcessView] | None = None
) -> dict[str, ProcessView]:
    """All nodes by id, from the heartbeats of the last minute and the routes."""
    from headwater.fleet.routes.table import read_routes

    processes = read_processes(config) if processes is None else processes
    found = {view.node_id: view for view in processes if view.role is ProcessRole.NODE}
    routes = read_routes(config)
    for node_id in routes.nodes():
        found.setdefault(node_id, ProcessView(node_id)).routes = routes.on(node_id)
    return dict(sorted(found.items()))


def outdated_processes(processes: list[ProcessView]) -> list[str]:
    """The role and name of each live process whose release cannot read the newest format."""
    return sorted({f"{p.beat.role.value.lower()} {p.node_id!r}" for p in _outdated(processes)})


def _outdated(processes: list[ProcessView]) -> list[NodeProcess]:
    return [p.process for p in processes if p.is_live and p.process and p.process.format < FORMAT]


def check_no_outdated(config: Config) -> None:
    """Raise :class:`OutdatedService` while a live process cannot read the newest format.

    Such a process may just have been killed. So this waits for its next heartbeat, or else until
    its lease has expired, but for at most `HISTORY_S`.
    """
    processes = read_processes(config)

    def last_beats() -> set[tuple[bytes, int]]:
        return {(each.incarnation, each.beat.sent_at) for each in _outdated(processes)}

    def is_decided() -> bool:
        nonlocal processes
        processes = read_processes(config)
        return not last_beats() or not last_beats() <= first_beats

    if first_beats := last_beats():
        # Each look reads a minute of heartbeats, so their number must not grow with the lease.
        lease_s = max(each.beat.lease_ms for each in _outdated(processes)) / 1000
        wait_until(is_decided, lease_s / _LOOKS_PER_LEASE, HISTORY_S)
    if outdated := outdated_processes(processes):
        raise OutdatedService(
            f"these processes run a release that cannot read format {FORMAT}: "
            f"{', '.join(outdated)}; upgrade or stop them, and try again. A killed one counts "
            "until its lease has expired. Nothing was changed"
        )


def live_by_role(processes: list[ProcessView]) -> dict[ProcessRole, list[str]]:
    """The names of the live processes of each role; once, though a restart leaves two leases."""
    return {
        role: sorted({p.node_id for p in processes if p.role is role and p.is_live})
        for role in ProcessRole
    }
