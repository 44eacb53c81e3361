"""TIMEOUT: a step that does not end, repeated timeouts, or an agent without progress.

Nodes abandon steps at their deadline. This detector finds what a node did not or could not do: a
step that continues long after its deadline; an agent whose steps timed out several times in a row,
so that further restarts do not help; and a version that has not changed for much longer than usual.
Steps are measured by the node's own clock. Pure.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from headwater.fleet.components import agent_component
from headwater.fleet.failures.slow_brokers import SLOW_BROKER_MS
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import (
    AgentMode,
    AgentReport,
    FailureEvent,
    FailureType,
    RouteStatus,
)
from headwater.fleet.routes.table import RouteTable
from headwater.log.lifecycle.causes import QUEUED, TIMEOUT, is_cause

from .broker_delay import BrokerDelay
from .detector import Finding, Silence, since_read
from .resource_exhaustion import is_gone

STEP, RESTARTS, VERSION = "step", "restarts", "version"

_RESTARTS = 2
_GRACE_LEASES = 1.0
_LATE_BEATS = 2
_STALL_MS = 60_000
_STALL_TIMES = 30
_PACE = 20
_TRIPS = 30
"""A slow Kafka explains the timeouts of steps whose deadline is at most so many round trips."""
_AT_WORK = frozenset({AgentMode.RUNNING, AgentMode.BACKING_OFF})
_NOT_TO_RUN = frozenset({RouteStatus.STOPPED, RouteStatus.QUARANTINED, RouteStatus.DONE})


@dataclass(slots=True)
class VersionPace:
    """The times between an agent's recent changes, by its node's clock. ``seen_s`` is when the last
    change was read: a node's clock may jump, so a standstill must show on both clocks.
    """

    epoch: int
    version: int
    since_ms: int
    seen_s: float
    gaps_ms: deque[int] = field(default_factory=lambda: deque(maxlen=_PACE))

    def take(self, report: AgentReport, now_ms: int, read_s: float) -> None:
        """Add the agent's state at ``now_ms``, read at ``read_s``."""
        if report.epoch != self.epoch or report.version != self.version:
            self.seen_s = read_s
        if report.epoch != self.epoch or report.state is not AgentMode.RUNNING:
            # The agent did not run here: measure its pace again.
            self.epoch, self.version, self.since_ms = report.epoch, report.version, now_ms
            self.gaps_ms.clear()
        elif report.version != self.version:
            self.gaps_ms.append(now_ms - self.since_ms)
            self.version, self.since_ms = report.version, now_ms

    def stalled_ms(self, now_ms: int, read_s: float) -> int:
        """How long the version has not changed, if that is far longer than usual; else 0."""
        if len(self.gaps_ms) < _PACE or (read_s - self.seen_s) * 1000 <= _STALL_MS:
            return 0
        still_ms = now_ms - self.since_ms
        return still_ms if still_ms > max(_STALL_MS, _STALL_TIMES * max(self.gaps_ms)) else 0


class TimeoutDetector:
    """Finds agents that make no progress."""

    type = FailureType.TIMEOUT

    def __init__(
        self,
        processes: Mapping[str, NodeProcess],
        routes: RouteTable,
        silent_s: Silence = since_read,
        brokers: BrokerDelay | None = None,
    ) -> None:
        self._brokers = brokers or BrokerDelay()
        self._processes = processes
        self._silent_s = silent_s
        self._routes = routes
        self._paces: dict[str, dict[str, VersionPace]] = {}
        # For each node: the late steps, and in how many heartbeats they were late.
        self._late: dict[str, dict[tuple[str, int], int]] = {}

    def take(self, process: NodeProcess) -> None:
        """Handle a complete heartbeat."""
        before = self._paces.get(process.node_id, {})
        paces = self._paces[process.node_id] = {}
        now_ms = process.beat.sent_at
        for agent_id, report in process.busy.items():
            pace = before.get(agent_id) or VersionPace(
                report.epoch, report.version, now_ms, process.read_s
            )
            pace.take(report, now_ms, process.read_s)
            paces[agent_id] = pace
        self._count_late_steps(process)

    def _count_late_steps(self, process: NodeProcess) -> None:
        """Count late steps: one that is late only once was delayed with its whole node."""
        before, counts = self._late.get(process.node_id, {}), {}
        late = [each for each in process.busy.values() if _late_ms(process, each) > 0]
        listed = {each.agent_id for each in process.beat.agents} if late else set()
        for report in late:
            # Agents that this heartbeat does not list keep their count.
            step = report.agent_id, report.step_started_at
            counts[step] = before.get(step, 0) + (report.agent_id in listed)
        self._late[process.node_id] = counts

    def findings(self, now_s: float) -> Iterator[Finding]:
        """The agents that make no progress."""
        for node_id, process in self._processes.items():
            if is_gone(process, self._silent_s, now_s):
                self._paces.pop(node_id, None)
                self._late.pop(node_id, None)
                continue
            paces, late = self._paces.get(node_id, {}), self._late.get(node_id, {})
            for agent_id, report in process.busy.items():
                found = _again(process, report, self._brokers.ms)
                if late.get((agent_id, report.step_started_at), 0) >= _LATE_BEATS:
                    found = _overdue(process, report)
                if found is None and (pace := paces.get(agent_id)) is not None:
                    found = _stalled(process, report, pace)
                if found is not None:
                    yield found

    def is_own(self, event: FailureEvent) -> bool:
        """Whether it is about the steps of an agent on a node."""
        return event.subject in (STEP, RESTARTS, VERSION) and "epoch" in event.context

    def cleared(self, event: FailureEvent, now_s: float) -> str:
        """Why a failure has ended: the agent made progress, has a new owner, or should not run any
        more.
        """
        agent_id = event.component.partition(":")[2]
        route = self._routes.get(agent_id)
        if route is not None and route.status in _NOT_TO_RUN:
            return f"agent {agent_id} should no longer run ({route.status.value})"
        report = self._report(agent_id, now_s)
        if report is None:
            # Finished and sleeping agents have no route.
            is_resting = route is None or is_cause(route.cause, QUEUED)
            return f"no node runs agent {agent_id}" if is_resting else ""
        return _why_over(event, report)

    def _report(self, agent_id: str, now_s: float) -> AgentReport | None:
        found = None
        for process in self._processes.values():
            report = process.agents.get(agent_id)
            newer = report is not None and (found is None or report.epoch > found.epoch)
            if newer and not is_gone(process, self._silent_s, now_s):
                found = report
        return found


def _why_over(event: FailureEvent, report: AgentReport) -> str:
    context, agent_id = event.context, report.agent_id
    if report.state is AgentMode.DONE:
        return f"agent {agent_id} is done"
    elsewhere = report.epoch > int(context["epoch"])
    if event.subject == RESTARTS:
        # Its node claims it again each time: only a completed step ends the failure.
        came_on = report.restarts == 0 and (elsewhere or report.step > int(context["step"]))
        return f"agent {agent_id} completes steps again" if came_on else ""
    if elsewhere:
        return f"agent {agent_id} was claimed again"
    if event.subject == STEP and report.step_started_at != int(context["step_started_at"]):
        return f"the step of agent {agent_id} ended"
    if event.subject == VERSION and report.version != int(context["version"]):
        return f"agent {agent_id} changes again"
    return ""


def _late_ms(process: NodeProcess, report: AgentReport) -> int:
    """How long after its deadline a step is in progress, if that exceeds the grace time; else 0."""
    kind = process.kinds.get(report.kind)
    if kind is None or not kind.deadline_ms or not report.step_started_at:
        return 0
    late_ms = process.beat.sent_at - report.step_started_at - kind.deadline_ms
    return late_ms if late_ms > _GRACE_LEASES * process.beat.lease_ms else 0


def _overdue(process: NodeProcess, report: AgentReport) -> Finding:
    deadline_ms = process.kinds[report.kind].deadline_ms
    late_ms = process.beat.sent_at - report.step_started_at - deadline_ms
    return _finding(
        process,
        report,
        STEP,
        (str(report.epoch), str(report.step)),
        f"a step of agent {report.agent_id} is still running {late_ms} ms after its deadline",
        report.step_started_at + deadline_ms,
        {"step_started_at": report.step_started_at, "deadline_ms": deadline_ms},
    )


def _again(process: NodeProcess, report: AgentReport, brokers_ms: float) -> Finding | None:
    if (
        report.restarts < _RESTARTS
        or report.state not in _AT_WORK
        or not is_cause(report.cause, TIMEOUT)
    ):
        return None
    kind = process.kinds.get(report.kind)
    if kind and brokers_ms >= max(SLOW_BROKER_MS, kind.deadline_ms / _TRIPS):
        return None  # they would time out on any node
    return _finding(
        process,
        report,
        RESTARTS,
        (process.incarnation.hex(), str(report.step), str(report.version)),
        f"the steps of agent {report.agent_id} time out repeatedly: {report.last_error}",
        process.beat.sent_at,
        {"restarts": report.restarts, "error": report.last_error},
    )


def _stalled(process: NodeProcess, report: AgentReport, pace: VersionPace) -> Finding | None:
    still_ms = pace.stalled_ms(process.beat.sent_at, process.read_s)
    if not still_ms or report.state is not AgentMode.RUNNING:
        return None
    return _finding(
        process,
        report,
        VERSION,
        (str(report.epoch), str(report.version)),
        f"agent {report.agent_id} has been at version {report.version} for {still_ms} ms, "
        f"over {_STALL_TIMES} times its longest recent pause",
        pace.since_ms,
        {"still_ms": still_ms},
    )


def _finding(
    process: NodeProcess,
    report: AgentReport,
    subject: str,
    mark: tuple[str, ...],
    description: str,
    first_symptom_at: int,
    more: dict[str, Any],
) -> Finding:
    return Finding(
        type=FailureType.TIMEOUT,
        component=agent_component(report.agent_id),
        subject=subject,
        mark=mark,
        description=description,
        first_symptom_at=first_symptom_at,
        context={
            "agent_id": report.agent_id,
            "kind": report.kind,
            "node_id": process.node_id,
            "epoch": report.epoch,
            "version": report.version,
            "step": report.step,
            "restarts": report.restarts,
        }
        | more,
    )
