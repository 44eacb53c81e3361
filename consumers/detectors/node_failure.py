"""NODE_FAILURE: a process whose heartbeats have stopped: a node, a client or a service.

A process has failed once its silence is verified: the detector has read back a canary that it sent
after the heartbeat was due (:class:`~.health.Canary`). The silence must be longer than all of:

- the limit of phi-accrual (:mod:`.phi`) for the regularity of its heartbeats, at most 2.5 leases;
- its lease and a quarter of an interval, since no other process may claim its agents before;
- 1.3 times the longest recent gap between two of its heartbeats, also at most 2.5 leases.

These times are extended while the detector itself is slow, and after the brokers delayed records.

Three cases have their own rules:

- A node's process that was replaced by a new one without draining has failed, without a canary.
- A client or a service whose last heartbeat says that it stopped has not failed.
- A node with routes, or a client with agents, has failed if it has sent no heartbeat since the
  detector started. It may have died while no detector ran.

Pure; times are in seconds.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import count
from typing import Any, NamedTuple

from headwater.concurrency.clock import wall_ms
from headwater.fleet.components import node_component, process_component, role_of
from headwater.fleet.nodes import NodeProcess, NodeTable
from headwater.fleet.records import (
    LEAVING,
    FailureEvent,
    FailureType,
    Heartbeat,
    NodeMode,
    ProcessRole,
    Route,
)
from headwater.fleet.routes.table import RouteTable
from headwater.fleet.sizes import fitting

from .detector import DedupKey, Finding
from .health import Canary, LocalHealth
from .phi import THRESHOLD, HeartbeatIntervals

_BEATS_A_LEASE = 3
_LONGEST_LEASES = 2.5
"""However irregular its heartbeats are, they earn a process at most this many leases of silence.
The extensions for a slow detector and for slow brokers come on top.
"""
_WORST_GAP_FACTOR = 1.3
_OWNED_BYTES = 50_000
"""The room for a client's agents in the record of its failure."""
_CRASH_KEPT_S = 600.0
_CHECK_DRAINED_S = 2.0
_NAMED_AGENTS = 5
"""The description of a client's failure names at most this many agents."""

ProcessKey = str | bytes
"""Identifies a monitored process: a node by its id, any other process by its incarnation, since
several may have one name.
"""


@dataclass(slots=True)
class MonitoredProcess:
    """A process and its heartbeats."""

    partition: int
    intervals: HeartbeatIntervals
    beat: Heartbeat
    """Its last heartbeat."""
    lease_s: float
    suspended_s: float
    """The total time for which the detector had been suspended when ``beat`` arrived."""
    client: NodeProcess | None
    """Unless it is a node: its entry in the `NodeTable`, which lists a client's agents. It is kept
    here because the table forgets a client that has been silent for long.
    """

    @property
    def key(self) -> ProcessKey:
        """The key under which it is monitored."""
        return _key(self.beat)


class NodeCrash(NamedTuple):
    """A node's process that was replaced without draining, and when that was seen."""

    finding: Finding
    at_s: float


def _key(beat: Heartbeat) -> ProcessKey:
    return beat.node_id if beat.role is ProcessRole.NODE else beat.incarnation


class NodeFailureDetector:
    """Finds processes that have gone silent, and nodes that crashed and restarted.

    - ``canaries`` are by partition of heartbeats, and ``health`` is the detector's own.
    - ``has_work(node_id, incarnation)`` says whether a node's process still has agents that no
      other node has claimed. The incarnation None stands for any process of the node.
    - ``owns_agents(failure)`` says whether a failed client still owns agents.
    - ``table`` has all processes.
    """

    type = FailureType.NODE_FAILURE

    def __init__(
        self,
        canaries: Mapping[int, Canary],
        health: LocalHealth,
        has_work: Callable[[str, str | None], bool],
        threshold: float = THRESHOLD,
        *,
        owns_agents: Callable[[FailureEvent], bool] = lambda _: True,
        table: NodeTable | None = None,
    ) -> None:
        self._canaries = canaries
        self._health = health
        self._has_work = has_work
        self._owns_agents = owns_agents
        self._threshold = threshold
        self._table = table or NodeTable()
        self._processes: dict[ProcessKey, MonitoredProcess] = {}
        self._heap: list[tuple[float, int, MonitoredProcess]] = []
        """When to check each process again: the time, a tie-breaker and the process. An entry is
        replaced only when it is due, so that a regular heartbeat does not change the heap. Suspects
        and failed processes have no entry.
        """
        self._tie_breakers = count()
        self._suspects: set[ProcessKey] = set()
        """Overdue processes whose silence no canary has verified yet. All are in ``_processes``."""
        self._drained: dict[ProcessKey, MonitoredProcess] = {}
        """Silent nodes that seem to have left no agent. A route to one may yet be read."""
        self._drained_due_s = 0.0
        self._suspended_s = 0.0
        """The total time for which the detector has been suspended."""
        self._crashed: dict[ProcessKey, NodeCrash] = {}
        self.failed: dict[ProcessKey, Finding] = {}
        """The processes whose silence is verified."""
        self.failure_count = 0
        """Grows with each failure that is found, so that the service can report it at once."""

    def __len__(self) -> int:
        return len(self._processes)

    def take(self, beat: Heartbeat, partition: int, now_s: float) -> None:
        """Handle a heartbeat of a process that was not replaced. A new incarnation under the id of
        a node means a restart, which is a crash unless the previous process was shutting down.
        """
        key = _key(beat)
        if beat.mode is NodeMode.STOPPED and beat.role is not ProcessRole.NODE:
            self.forget(key)
            return
        process = self._processes.get(key)
        if process is None or process.beat.incarnation != beat.incarnation:
            self.forget(key)
            if process is not None and process.beat.mode not in LEAVING:
                self._crashed[key] = NodeCrash(self._crash_finding(process, beat, now_s), now_s)
                self.failure_count += 1
            self._monitor(beat, partition, now_s)
            return
        if key in self.failed or key in self._suspects:  # it has no entry in the heap
            self._check_later(process, now_s + process.lease_s)
        self.failed.pop(key, None)
        self._suspects.discard(key)
        process.beat = beat
        # An interval that the brokers or the detector stretched says nothing about the process.
        brokers_were_slow = self._canaries[partition].allowance_s(now_s) > 0
        was_suspended = self._suspended_s > process.suspended_s
        process.intervals.beat(now_s, learn=not (brokers_were_slow or was_suspended))
        process.suspended_s = self._suspended_s

    def _monitor(self, beat: Heartbeat, partition: int, now_s: float) -> None:
        """Begin to monitor the process that sent this heartbeat."""
        lease_s = beat.lease_ms / 1000
        process = MonitoredProcess(
            partition=partition,
            intervals=HeartbeatIntervals(lease_s / _BEATS_A_LEASE, now_s),
            beat=beat,
            lease_s=lease_s,
            suspended_s=self._suspended_s,
            client=self._table.others.get(beat.incarnation),
        )
        self._processes[process.key] = process
        self._check_later(process, now_s + lease_s)

    def ignore_suspension(self, late_s: float) -> None:
        """Do not count this time as silence, since the detector was suspended."""
        self._suspended_s += late_s
        for canary in self._canaries.values():
            canary.forget(late_s)

    def _check_later(self, process: MonitoredProcess, at_s: float) -> None:
        heapq.heappush(self._heap, (at_s, next(self._tie_breakers), process))

    def forget(self, key: ProcessKey) -> None:
        """Stop monitoring a process."""
        self._processes.pop(key, None)
        self._drained.pop(key, None)
        self._suspects.discard(key)
        self.failed.pop(key, None)

    def forget_silent(self, since_s: float) -> None:
        """Stop monitoring clients and services without a heartbeat since then. Nodes are left to
        :meth:`forget`.
        """
        for key, process in tuple(self._processes.items()):
            if process.beat.role is not ProcessRole.NODE and process.intervals.last_s < since_s:
                self.forget(key)

    def patience_s(self, process: MonitoredProcess, now_s: float) -> float:
        """How long a process may be silent, by the rules at the top of this module."""
        longest_s = _LONGEST_LEASES * process.lease_s
        by_phi_s = min(process.intervals.patience_s(self._threshold), longest_s)
        by_lease_s = process.lease_s * (1 + 1 / (4 * _BEATS_A_LEASE))
        by_worst_gap_s = min(_WORST_GAP_FACTOR * process.intervals.worst_s, longest_s)
        usual_s = max(by_phi_s, by_lease_s, by_worst_gap_s)
        allowance_s = self._canaries[process.partition].allowance_s(now_s)
        return usual_s * self._health.stretch + allowance_s

    def _deadline_s(self, process: MonitoredProcess, now_s: float) -> float:
        """The time by which the next heartbeat of a process must arrive."""
        suspended_since_beat_s = self._suspended_s - process.suspended_s
        return process.intervals.last_s + suspended_since_beat_s + self.patience_s(process, now_s)

    def next_s(self) -> float:
        """When the next process must be checked."""
        if not self._heap:
            return float("inf")
        at_s, _, _ = self._heap[0]
        return at_s

    def check(self, now_s: float) -> set[int]:
        """Find the processes that have failed. Returns the partitions that need a canary, to verify
        the silence of the remaining suspects.
        """
        self._suspect_overdue(now_s)
        self._suspect_drained(now_s)
        need_canary = set()
        for key in tuple(self._suspects):
            process = self._processes[key]
            canary = self._canaries[process.partition]
            deadline_s = self._deadline_s(process, now_s)
            if deadline_s > now_s:
                continue  # it has been given more time since it became a suspect
            if canary.verified_until_s >= deadline_s:
                self._handle_verified_silence(process, now_s)
            elif canary.sent_s < deadline_s:
                need_canary.add(process.partition)
        return need_canary

    def _suspect_overdue(self, now_s: float) -> None:
        while self._heap and self.next_s() <= now_s:
            _, _, process = heapq.heappop(self._heap)
            if self._processes.get(process.key) is not process:
                continue  # forgotten or replaced
            deadline_s = self._deadline_s(process, now_s)
            if deadline_s <= now_s:
                self._suspects.add(process.key)
            else:
                self._check_later(process, deadline_s)

    def _suspect_drained(self, now_s: float) -> None:
        """Suspect the drained nodes again that turn out to have agents."""
        if now_s < self._drained_due_s:
            return
        self._drained_due_s = now_s + _CHECK_DRAINED_S
        for key, process in tuple(self._drained.items()):
            if self._has_work(process.beat.node_id, None):
                self._processes[key] = self._drained.pop(key)
                self._suspects.add(key)

    def _handle_verified_silence(self, process: MonitoredProcess, now_s: float) -> None:
        """Count a silent process as failed, unless it was shutting down and left no agents."""
        key, beat = process.key, process.beat
        self._suspects.discard(key)
        # The agents of any incarnation count: the node may have drained before it claimed those of
        # its previous process.
        if beat.mode in LEAVING and not self._has_work(beat.node_id, None):
            self.forget(key)
            if beat.role is ProcessRole.NODE:
                self._drained[key] = process
            return
        self.failed[key] = self._finding(process, now_s)
        # An earlier crash is already reported; a later report would count as a new failure.
        self._crashed.pop(key, None)
        self.failure_count += 1

    def _crash_finding(
        self, process: MonitoredProcess, successor: Heartbeat, now_s: float
    ) -> Finding:
        signal = successor.predecessor_killed_by
        how = f"was killed by {signal}" if signal else "ended unexpectedly"
        return self._finding(process, now_s, f"restarted; its previous process {how}")

    def _finding(self, process: MonitoredProcess, now_s: float, what: str = "") -> Finding:
        return process_failure(
            process.beat,
            silent_s=now_s - process.intervals.last_s,
            what=what,
            client=process.client,
            allowed_ms=round(self.patience_s(process, now_s) * 1000),
            phi=round(min(process.intervals.phi(now_s), 1e6), 1),
            stretch=self._health.stretch,
        )

    def findings(self, now_s: float) -> Iterator[Finding]:
        """Silent processes, and the previous processes of nodes that crashed and restarted."""
        # Older crashes were reported before, and the node may have failed again since.
        self._crashed = {
            key: crash for key, crash in self._crashed.items() if now_s - crash.at_s < _CRASH_KEPT_S
        }
        yield from self.failed.values()
        yield from (crash.finding for crash in self._crashed.values())

    def is_own(self, event: FailureEvent) -> bool:
        """Whether the failure is about the heartbeats of a process."""
        incarnation = event.context.get("incarnation")
        return incarnation is not None and event.subject in ("", incarnation)

    def cleared(self, event: FailureEvent, now_s: float) -> str:
        """Why a reported failure has ended; empty if it has not, or if that is unknown."""
        role = role_of(event.component)
        component_type, _, name = event.component.partition(":")
        if role is ProcessRole.NODE:
            return self._node_cleared(event, name)
        incarnation = bytes.fromhex(str(event.context["incarnation"]))
        process = self._processes.get(incarnation)
        if process is not None and process.beat.sequence > int(event.context["sequence"]):
            return f"{process.beat.role.lower()} {name} sends heartbeats again"
        if role is ProcessRole.CLIENT:
            if "owned" not in event.context:
                return "it owned no agents"
            return "" if self._owns_agents(event) else "it owns no agents any more"
        # The failure of a service ends as soon as any instance of that service runs.
        others = self._table.instances(role, now_s) if role else ()
        return f"{component_type} {others[0].node_id} runs" if others else ""

    def _node_cleared(self, event: FailureEvent, node_id: str) -> str:
        """Why a node's failure has ended: the failed process sends heartbeats again, or a new one
        has replaced it and the failed one has no agents left. A further failure ends it, too.
        """
        node = self._processes.get(node_id)
        if node is None:
            return ""
        failed_incarnation = str(event.context.get("incarnation", ""))
        if node.beat.incarnation.hex() == failed_incarnation:
            has_resumed = node.beat.sequence > int(event.context.get("sequence", -1))
            return f"node {node_id} sends heartbeats again" if has_resumed else ""
        # If the new process has failed too, that is another failure, and this one ends.
        latest = self._latest_failure(node_id)
        if latest is not None and latest.context["incarnation"] != failed_incarnation:
            return f"node {node_id} restarted, and failed again"
        # The new process does not claim agents that may have caused the crash.
        if self._has_work(node_id, failed_incarnation):
            return ""
        return f"node {node_id} restarted"

    def _latest_failure(self, node_id: str) -> Finding | None:
        """The silence of a node's present process, or else the crash of its previous one."""
        if node_id in self.failed:
            return self.failed[node_id]
        crash = self._crashed.get(node_id)
        return None if crash is None else crash.finding


def process_failure(
    beat: Heartbeat,
    silent_s: float,
    what: str = "",
    client: NodeProcess | None = None,
    **context: Any,
) -> Finding:
    """The failure of a process whose last heartbeat was ``beat``. ``what`` describes what happened,
    if that was not silence. ``client`` has the agents that a client owned.
    """
    owned: dict[str, str] = {}
    if client is not None:
        owned = {agent_id: report.kind for agent_id, report in sorted(client.agents.items())}
    if owned:
        context["owned"] = dict(fitting(owned.items(), _OWNED_BYTES))
    silent_ms = round(silent_s * 1000)
    what = what or f"has sent no heartbeat for {silent_ms} ms"
    return Finding(
        type=FailureType.NODE_FAILURE,
        component=process_component(beat.role, beat.node_id),
        subject="" if beat.role is ProcessRole.NODE else beat.incarnation.hex(),
        mark=(beat.incarnation.hex(), str(beat.sequence)),
        description=f"{beat.role.lower()} {beat.node_id} {what}{_describe_owned(owned)}",
        first_symptom_at=beat.sent_at,
        context={
            "node_id": beat.node_id,
            "incarnation": beat.incarnation.hex(),
            "sequence": beat.sequence,
            "last_beat_at": beat.sent_at,
            "silent_ms": silent_ms,
            "mode": beat.mode.value,
            "address": beat.address,
            **context,
        },
    )


def _describe_owned(agent_ids: Collection[str]) -> str:
    """The agents that a failed client owned, for the description of its failure."""
    if not agent_ids:
        return ""
    named = ", ".join(list(agent_ids)[:_NAMED_AGENTS])
    unnamed = len(agent_ids) - _NAMED_AGENTS
    more = f" and {unnamed} more" if unnamed > 0 else ""
    return f"; it owned {named}{more}"


def lost_clients(clients: Iterable[NodeProcess], lease_s: float) -> Iterator[Finding]:
    """Findings for processes that fell silent before the detector started. Only detectors and
    owners of agents are reported, and only if their lease is shorter than ``lease_s``: the caller
    has not verified enough silence for a longer one.
    """
    for client in clients:
        is_reported = bool(client.agents) or client.beat.role is ProcessRole.DETECTOR
        if is_reported and client.lease_s < lease_s:
            silent_s = (wall_ms() - client.beat.sent_at) / 1000
            yield process_failure(client.beat, silent_s, client=client)


def unseen_nodes(
    routes: RouteTable,
    seen: Collection[str],
    last_failure: Callable[[DedupKey], FailureEvent | None],
    lease_s: float,
) -> Iterator[Finding]:
    """A finding for each node that has routes, and is not among the nodes ``seen`` in heartbeats.
    ``lease_s`` is as in :func:`lost_clients`. ``last_failure`` returns the last failure with a key.
    """
    for node_id in sorted(routes.nodes() - set(seen)):
        # With no agent given as hosted, these are all agents that the node should have.
        waiting = routes.missing_from(node_id, {})
        if waiting and max(route.lease_ms for route in waiting) < lease_s * 1000:
            yield _unseen_node_finding(node_id, waiting, last_failure)


def is_later_failure(unseen: Finding, event: FailureEvent) -> bool:
    """Whether an unseen node has claimed agents since its open failure ``event``. The recovery of
    that failure may have ended, so these agents need a failure of their own.
    """
    if unseen.component != event.component or unseen.first_symptom_at <= event.first_symptom_at:
        return False
    has_restarted = unseen.context["incarnation"] != event.context.get("incarnation")
    return has_restarted or unseen.first_symptom_at > event.detected_at


def _unseen_node_finding(
    node_id: str,
    waiting: list[Route],
    last_failure: Callable[[DedupKey], FailureEvent | None],
) -> Finding:
    newest = max(waiting, key=lambda route: (route.updated_at, route.agent_id))
    component = node_component(node_id)
    # There is no heartbeat to tell this failure from the previous one, so the mark has that id.
    previous = last_failure(DedupKey(FailureType.NODE_FAILURE, component, subject=""))
    previous_id = "" if previous is None else previous.failure_id
    incarnation = newest.incarnation.hex()
    return Finding(
        type=FailureType.NODE_FAILURE,
        component=component,
        mark=(incarnation, "unseen", previous_id),
        description=f"node {node_id} has {len(waiting)} agents, but sends no heartbeats",
        first_symptom_at=newest.updated_at,
        context={
            "node_id": node_id,
            "incarnation": incarnation,
            "sequence": -1,
            "last_beat_at": 0,
            "agents": len(waiting),
            "address": newest.address,
        },
    )
