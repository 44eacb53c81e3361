"""Runs a drill on a real node of this machine."""

from __future__ import annotations

import json
import signal
import socket
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from headwater.client import Client
from headwater.concurrency.clock import wall_ms
from headwater.drill.faults import IntermittentStop
from headwater.drill.model import NODE_FAILURE, TYPES, DrillReport, DrillTargets, judge
from headwater.drill.observer import FleetObserver
from headwater.drill.shadow_drill import milliseconds, new_drill_id, patience_s
from headwater.errors import DrillNotHeld
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import AgentReport, RecoveryStatus, RouteStatus
from headwater.local_machine.process import Identity, began_at
from headwater.recovery import Recovered

_ASK_S = 2.0
_HEAR_LEASES = 2
_GOOD = (RecoveryStatus.SUCCEEDED, RecoveryStatus.SKIPPED)


@dataclass(frozen=True, slots=True, kw_only=True)
class TargetNode:
    """A node on this machine, its process, and its agents."""

    node_id: str
    incarnation: bytes
    lease_ms: int
    process: Identity
    agents: tuple[str, ...]


def find_victim(client: Client, node_id: str) -> TargetNode:
    """Find a node's process and agents. Raises :class:`DrillNotHeld` if the node is not live, does
    not run on this machine, or has no agents.
    """
    observer = FleetObserver(client.config)
    try:
        leases_ms = [route.lease_ms for route in observer.routes.on(node_id)]
        observer.wait_for(
            lambda: observer.node(node_id) is not None,
            _HEAR_LEASES * max([client.config.timing.lease_ms, *leases_ms]) / 1000,
        )
        node = observer.node(node_id)
        if node is None:
            raise DrillNotHeld(
                f"node {node_id} sends no heartbeats; `headwater nodes` lists the nodes"
            )
        agents = tuple(
            route.agent_id
            for route in observer.routes.on(node_id)
            if route.status is RouteStatus.RUNNING
        )
        if not agents:
            raise DrillNotHeld(f"node {node_id} runs no agent; there is nothing to recover")
        return TargetNode(
            node_id=node_id,
            incarnation=node.incarnation,
            lease_ms=node.beat.lease_ms,
            process=_process(node),
            agents=agents,
        )
    finally:
        observer.close()


def _process(node: NodeProcess) -> Identity:
    """The process that answers at a node's address, if it runs on this machine."""
    host = node.address.rpartition(":")[0]
    try:
        with socket.socket() as probe:
            probe.bind((host, 0))
        with urllib.request.urlopen(f"http://{node.address}/health", timeout=_ASK_S) as answer:
            state = json.load(answer)
    except (OSError, ValueError, urllib.error.URLError) as error:
        raise DrillNotHeld(
            f"node {node.node_id} ({node.address or 'no address'}) does not run on this machine, "
            f"or does not answer; hold the drill where it runs ({error})"
        ) from error
    began = began_at(int(state["pid"])) if state.get("node_id") == node.node_id else None
    if began is None:
        raise DrillNotHeld(f"no process of this machine is node {node.node_id}; hold it there")
    return Identity(pid=int(state["pid"]), began=began)


def hold_on_node(
    client: Client,
    kind: str,
    victim: TargetNode,
    targets: DrillTargets,
    stop: threading.Event,
    *,
    advance: Callable[[str], None] = lambda text: None,
    on_begin: Callable[[DrillReport], None] = lambda report: None,
) -> DrillReport:
    """Run a drill on a real node: SIGKILL, or repeated suspension.

    Repeated steps are not counted, because the steps of its agents are not known. After ``stop``
    is set, it resumes a suspended node, and raises :class:`DrillStopped`. ``on_begin`` gets the
    report before the node is harmed.
    """
    report = DrillReport(
        drill_id=new_drill_id(),
        kind=kind,
        shadow=False,
        node_id=victim.node_id,
        agents=len(victim.agents),
        started_at=wall_ms(),
        targets=targets,
    )
    on_begin(report)
    observer = FleetObserver(client.config, stop)
    stutter: IntermittentStop | None = None
    try:
        advance(f"reading {len(victim.agents)} agents")
        before = _versions(client, victim)
        observer.check_stop()
        advance("bringing the failure about")
        if kind == NODE_FAILURE:
            victim.process.signal(signal.SIGKILL)
        else:
            stutter = IntermittentStop(victim.process, victim.lease_ms / 1000)
        report = _measure(observer, victim, report, before, stutter)
    finally:
        if stutter is not None:
            stutter.end()
        observer.close()
    after = _versions(client, victim)
    lost = sum(max(0, version - after.get(agent, 0)) for agent, version in before.items())
    changes = sum(max(0, after.get(agent, 0) - version) for agent, version in before.items())
    report = replace(report, lost=lost, changes=changes)
    return replace(report, problems=judge(report))


def _versions(client: Client, victim: TargetNode) -> dict[str, int]:
    found = client.recover_many(victim.agents)
    return {each.agent_id: each.version for each in found if isinstance(each, Recovered)}


def _measure(
    observer: FleetObserver,
    victim: TargetNode,
    report: DrillReport,
    before: Mapping[str, int],
    stutter: IntermittentStop | None,
) -> DrillReport:
    began_s, targets = time.monotonic(), report.targets
    type_, component = TYPES[report.kind], f"node:{victim.node_id}"
    observer.wait_for(
        lambda: observer.failure(type_, component) is not None, patience_s(targets.detect_ms)
    )
    seen = observer.failure(type_, component)
    if seen is None:
        return report
    at_s, failure = seen
    report = replace(
        report, detected_ms=milliseconds(at_s - began_s), failure_ids=(failure.failure_id,)
    )
    if stutter is not None:
        # The strategy cannot resume a suspended process.
        observer.await_first_step(failure.failure_id)
        stutter.end()
    # A supervisor may have restarted the node.
    killed = victim.incarnation if report.kind == NODE_FAILURE else b""

    def recovered() -> bool:
        if report.kind != NODE_FAILURE:
            result = observer.result(failure.failure_id)
            if result is None or result.status not in _GOOD:
                return False
        reports = _reports(observer, victim, killed)
        return all(
            agent in reports and reports[agent].version > version
            for agent, version in before.items()
        )

    if observer.wait_for(recovered, patience_s(targets.recover_ms)):
        report = replace(report, recovered_ms=milliseconds(time.monotonic() - began_s))
    return report


def _reports(observer: FleetObserver, victim: TargetNode, killed: bytes) -> dict[str, AgentReport]:
    """The agents' states from the nodes that own them now, without the process that was killed."""
    found: dict[str, AgentReport] = {}
    for agent in victim.agents:
        route = observer.routes.get(agent)
        node = None if route is None else observer.node(route.node_id)
        if node is not None and node.incarnation != killed and agent in node.agents:
            found[agent] = node.agents[agent]
    return found
