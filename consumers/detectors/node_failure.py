"""NODE_FAILURE: a process whose heartbeats have stopped: a node, a client or a service.

A process has failed once its silence is *proved* to be longer than all of these (a canary that was
sent later was read, see :class:`~.health.Canary`):
- the limit of phi-accrual (:mod:`.phi`) for the regularity of its heartbeats, at most 2.5 leases;
- its lease and a quarter of an interval, since no other process may claim its agents before;
- slightly more than its longest recent gap.

These times are extended while the detector itself is slow, and after the brokers delayed records. A
node's process that was replaced by a new one without draining has also failed, without further
proof. A client or a service whose last heartbeat says that it stopped has not failed.

Nodes that have routes but never sent a heartbeat since the detector started have failed, too,
perhaps while no detector ran; and so have clients that owned agents. Pure; times are in seconds.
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

from .detector import Finding, Topic
from .health import Canary, LocalHealth
from .phi import THRESHOLD, HeartbeatIntervals

_BEATS_A_LEASE = 3
_LONGEST_LEASES = 2.5
_WORSE = 1.3
_LEFT_BYTES = 50_000
_CRASH_KEPT_S = 600.0
_CHECK_DRAINED_S = 2.0
_NAMED = 5

ProcessKey = str | bytes
"""Identifies a monitored process: a node by its id, any other process by its incarnation, since
several may have one name.
"""


@dataclass(slots=True)
class MonitoredProcess:
    """A process and its heartbeats. ``away_s`` is the total time for which the detector had been
    suspended when the last heartbeat arrived. ``client`` has the agents of a client.
    """

    partition: int
    intervals: HeartbeatIntervals
    beat: Heartbeat
    lease_s: float
    away_s: float
    client: NodeProcess | None

    @property
    def key(self) -> ProcessKey:
        """Its key."""
        return _key(self.beat)


class Crash(NamedTuple):
    """A node's process that was replaced without draining, and when that was seen."""

    finding: Finding
    at_s: float


def _key(beat: Heartbeat) -> ProcessKey:
    return beat.node_id if beat.role is ProcessRole.NODE else beat.incarnation


class NodeFailureDetector:
    """Finds processes that have gone silent, and nodes that crashed and restarted.

    ``canaries`` are those of the partitions, ``health`` is the detector's own. ``has_work`` says
    whether a node's process (by node id and incarnation; None for any) still has agents that no
    other node has claimed, ``has_left`` whether a failed client still owns agents. ``table`` has
    all processes.
    """

    type = FailureType.NODE_FAILURE

    def __init__(
        self,
        canaries: Mapping[int, Canary],
        health: LocalHealth,
        has_work: Callable[[str, str | None], bool],
        threshold: float = THRESHOLD,
        *,
        has_left: Callable[[FailureEvent], bool] = lambda _: True,
        table: NodeTable | None = None,
    ) -> None:
        self._canaries = canaries
        self._health = health
        self._has_work = has_work
        self._has_left = has_left
        self._threshold = threshold
        self._table = table or NodeTable()
        self._processes: dict[ProcessKey, MonitoredProcess] = {}
        # When to check each process again: one entry for each, replaced when it is due, so that a
        # heartbeat does not change the heap. The number distinguishes equal times.
        self._heap: list[tuple[float, int, MonitoredProcess]] = []
        self._entries = count()
        self._suspects: set[ProcessKey] = set()
        self._drained: dict[ProcessKey, MonitoredProcess] = {}
        """Silent nodes that seem to have left no agent. A route to one may yet be read."""
        self._away_s = self._drained_due_s = 0.0
        self._crashed: dict[ProcessKey, Crash] = {}
        self.failed: dict[ProcessKey, Finding] = {}
        self.found = 0

    def __len__(self) -> int:
        return len(self._processes)

    def take(self, beat: Heartbeat, partition: int, now_s: float) -> None:
        """Handle a heartbeat of a process that was not replaced."""
        key = _key(beat)
        if beat.mode is NodeMode.STOPPED and beat.role is not ProcessRole.NODE:
            self.forget(key)
            return
        process = self._processes.get(key)
        if process is None or process.beat.incarnation != beat.incarnation:
            self.forget(key)
            if process is not None and process.beat.mode not in LEAVING:
                self._crashed[key] = Crash(self._crash(process, beat, now_s), now_s)
                self.found += 1
            lease_s = beat.lease_ms / 1000
            intervals = HeartbeatIntervals(lease_s / _BEATS_A_LEASE, now_s)
            self._processes[key] = process = MonitoredProcess(
                partition,
                intervals,
                beat,
                lease_s,
                self._away_s,
                self._table.others.get(beat.incarnation),
            )
            self._check_later(process, now_s + lease_s)
            return
        if key in self.failed or key in self._suspects:
            self._check_later(process, now_s + process.lease_s)
        self.failed.pop(key, None)
        self._suspects.discard(key)
        process.beat = beat
        held_up = self._canaries[partition].allowance_s(now_s) > 0 or self._away_s > process.away_s
        process.intervals.beat(now_s, learn=not held_up)
        process.away_s = self._away_s

    def ignore_suspension(self, late_s: float) -> None:
        """Do not count this time as silence, since the detector was suspended."""
        self._away_s += late_s
        for canary in self._canaries.values():
            canary.forget(late_s)

    def _check_later(self, process: MonitoredProcess, at_s: float) -> None:
        heapq.heappush(self._heap, (at_s, next(self._entries), process))

    def forget(self, key: ProcessKey) -> None:
        """Stop monitoring a process."""
        self._processes.pop(key, None)
        self._drained.pop(key, None)
        self._suspects.discard(key)
        self.failed.pop(key, None)

    def forget_silent(self, since_s: float) -> None:
        """Stop monitoring clients and services without a heartbeat since then."""
        for key, process in tuple(self._processes.items()):
            if process.beat.role is not ProcessRole.NODE and process.intervals.last_s < since_s:
                self.forget(key)

    def patience_s(self, process: MonitoredProcess, now_s: float) -> float:
        """How long a process may be silent."""
        intervals, lease_s = process.intervals, process.lease_s
        usual_s = max(
            min(intervals.patience_s(self._threshold), _LONGEST_LEASES * lease_s),
            lease_s * (1 + 1 / (4 * _BEATS_A_LEASE)),
            min(_WORSE * intervals.worst_s, _LONGEST_LEASES * lease_s),
        )
        allowance_s = self._canaries[process.partition].allowance_s(now_s)
        return usual_s * self._health.stretch + allowance_s

    def _due_s(self, process: MonitoredProcess, now_s: float) -> float:
        away_s = self._away_s - process.away_s
        return process.intervals.last_s + away_s + self.patience_s(process, now_s)

    def next_s(self) -> float:
        """When the next process must be checked."""
        return self._heap[0][0] if self._heap else float("inf")

    def check(self, now_s: float) -> set[int]:
        """Find the processes that have failed. Returns the partitions that need a canary, to prove
        the silence of others.
        """
        while self._heap and self._heap[0][0] <= now_s:
            process = heapq.heappop(self._heap)[-1]
            if self._processes.get(process.key) is not process:
                continue
            due_s = self._due_s(process, now_s)
            if due_s <= now_s:
                self._suspects.add(process.key)
            else:
                self._check_later(process, due_s)
        self._check_drained(now_s)
        wanted = set()
        for key in tuple(self._suspects):
            partition = self._judge(self._processes[key], now_s)
            if partition is not None:
                wanted.add(partition)
        return wanted

    def _check_drained(self, now_s: float) -> None:
        if now_s >= self._drained_due_s:
            self._drained_due_s = now_s + _CHECK_DRAINED_S
            for key, process in tuple(self._drained.items()):
                if self._has_work(process.beat.node_id, None):
                    self._processes[key] = self._drained.pop(key)
                    self._suspects.add(key)

    def _judge(self, process: MonitoredProcess, now_s: float) -> int | None:
        canary, due_s = self._canaries[process.partition], self._due_s(process, now_s)
        if due_s > now_s:
            return None
        if canary.proven_s < due_s:
            return None if canary.sent_s >= due_s else process.partition
        key, beat = process.key, process.beat
        self._suspects.discard(key)
        # It may have drained before it claimed the agents of the node's previous process.
        if beat.mode in LEAVING and not self._has_work(beat.node_id, None):
            self.forget(key)
            if beat.role is ProcessRole.NODE:
                self._drained[key] = process
        else:
            self.failed[key] = self._finding(process, now_s)
            # The crash was reported before; a later report would count as a new failure.
            self._crashed.pop(key, None)
            self.found += 1
        return None

    def _crash(self, process: MonitoredProcess, successor: Heartbeat, now_s: float) -> Finding:
        signal = successor.predecessor_killed_by
        how = f"was killed by {signal}" if signal else "ended unexpectedly"
        return self._finding(process, now_s, f"restarted; its previous process {how}")

    def _finding(self, process: MonitoredProcess, now_s: float, what: str = "") -> Finding:
        return process_failure(
            process.beat,
            now_s - process.intervals.last_s,
            what,
            process.client,  # the table forgets one that has been silent for long
            allowed_ms=round(self.patience_s(process, now_s) * 1000),
            phi=round(min(process.intervals.phi(now_s), 1e6), 1),
            stretch=self._health.stretch,
        )

    def findings(self, now_s: float) -> Iterator[Finding]:
        """Silent nodes, and the previous processes of nodes that crashed and restarted."""
        # Older crashes were reported before, and the node may have failed again since.
        self._crashed = {k: c for k, c in self._crashed.items() if now_s - c.at_s < _CRASH_KEPT_S}
        yield from self.failed.values()
        yield from (crash.finding for crash in self._crashed.values())

    def is_own(self, event: FailureEvent) -> bool:
        """Whether it is about the heartbeats of a process."""
        incarnation = event.context.get("incarnation")
        return incarnation is not None and event.subject in ("", incarnation)

    def cleared(self, event: FailureEvent, now_s: float) -> str:
        """Why a reported failure has ended; empty if it has not, or if that is unknown."""
        role, name = role_of(event.component), event.component.partition(":")[2]
        if role is ProcessRole.NODE:
            return self._node_cleared(event, name)
        process = self._processes.get(bytes.fromhex(str(event.context["incarnation"])))
        if process is not None and process.beat.sequence > int(event.context["sequence"]):
            return f"{process.beat.role.lower()} {name} sends heartbeats again"
        if role is ProcessRole.CLIENT:
            if "owned" not in event.context:
                return "it owned no agents"
            return "" if self._has_left(event) else "it owns no agents any more"
        others = self._table.instances(role, now_s) if role else ()
        return f"{event.component.partition(':')[0]} {others[0].node_id} runs" if others else ""

    def _node_cleared(self, event: FailureEvent, node_id: str) -> str:
        node = self._processes.get(node_id)
        if node is None:
            return ""
        # Even if the new process has failed, too: that is another failure.
        failed = str(event.context.get("incarnation", ""))
        if node.beat.incarnation.hex() != failed:
            crash = self._crashed.get(node_id)
            later = self.failed.get(node_id) or (crash and crash.finding)
            if later is not None and later.context["incarnation"] != failed:
                return f"node {node_id} restarted, and failed again"
            # The new process does not claim agents that may have caused the crash.
            waiting = self._has_work(node_id, failed)
            return "" if waiting else f"node {node_id} restarted"
        if node.beat.sequence > int(event.context.get("sequence", -1)):
            return f"node {node_id} sends heartbeats again"
        return ""


def process_failure(
    beat: Heartbeat,
    silent_s: float,
    what: str = "",
    client: NodeProcess | None = None,
    **context: Any,
) -> Finding:
    """The failure of a process whose last heartbeat was ``beat``; ``client`` has the agents that a
    client owned.
    """
    left = {} if client is None else {a: r.kind for a, r in sorted(client.agents.items())}
    if left:
        context["owned"] = dict(fitting(left.items(), _LEFT_BYTES))
    silent_ms = round(silent_s * 1000)
    what = what or f"has sent no heartbeat for {silent_ms} ms"
    return Finding(
        type=FailureType.NODE_FAILURE,
        component=process_component(beat.role, beat.node_id),
        subject="" if beat.role is ProcessRole.NODE else beat.incarnation.hex(),
        mark=(beat.incarnation.hex(), str(beat.sequence)),
        description=f"{beat.role.lower()} {beat.node_id} {what}{_named(left)}",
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


def _named(left: Collection[str]) -> str:
    """The agents that a failed client left, for the description of its failure."""
    if not left:
        return ""
    more = f" and {len(left) - _NAMED} more" if len(left) > _NAMED else ""
    return f"; it owned {', '.join(list(left)[:_NAMED])}{more}"


def lost_clients(clients: Iterable[NodeProcess], lease_s: float) -> Iterator[Finding]:
    """A finding for each of these processes that is a detector or owned agents when it fell
    silent, and has a lease of less than ``lease_s``. No heartbeat of theirs was read since.
    """
    for client in clients:
        if (client.agents or client.beat.role is ProcessRole.DETECTOR) and client.lease_s < lease_s:
            silent_s = (wall_ms() - client.beat.sent_at) / 1000
            yield process_failure(client.beat, silent_s, client=client)


def unseen_nodes(
    routes: RouteTable,
    seen: Collection[str],
    last: Callable[[Topic], FailureEvent | None],
    lease_s: float,
) -> Iterator[Finding]:
    """A finding for each node that has routes, is not in ``seen``, and has a lease of less than
    ``lease_s``.

    ``last`` returns the last failure of a topic. Its id is part of the new one's mark, since there
    is no heartbeat to distinguish them.
    """
    for node_id in sorted(routes.nodes() - set(seen)):
        waiting = routes.missing_from(node_id, {})
        if waiting and max(r.lease_ms for r in waiting) < lease_s * 1000:
            yield _finding(node_id, waiting, last)


def is_later_failure(unseen: Finding, event: FailureEvent) -> bool:
    """Whether an unseen node has claimed agents since an open failure. The recovery of that one may
    have ended, so these agents need a failure of their own.
    """
    if unseen.component != event.component or unseen.first_symptom_at <= event.first_symptom_at:
        return False
    has_restarted = unseen.context["incarnation"] != event.context.get("incarnation")
    return has_restarted or unseen.first_symptom_at > event.detected_at


def _finding(
    node_id: str,
    waiting: list[Route],
    last: Callable[[Topic], FailureEvent | None],
) -> Finding:
    newest = max(waiting, key=lambda route: (route.updated_at, route.agent_id))
    component = node_component(node_id)
    before = last((FailureType.NODE_FAILURE, component, ""))
    incarnation = newest.incarnation.hex()
    return Finding(
        type=FailureType.NODE_FAILURE,
        component=component,
        mark=(incarnation, "unseen", before.failure_id if before is not None else ""),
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
