"""TIMEOUT: a step that does not end, repeated timeouts, or an agent without progress.

Nodes abandon steps at their deadline. This detector finds the cases that a node cannot solve:

- a step that continues long after its deadline;
- an agent whose steps timed out several times in a row, so that further restarts do not help;
- a version that has not changed for much longer than usual, apart from the step in progress.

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
from .detector import Finding, Silence, is_gone, since_read

# The subjects of the three cases above.
STEP = "step"
RESTARTS = "restarts"
VERSION = "version"

_GRACE_LEASES = 1.0
"""A step is late once it still runs this many leases after its deadline."""
_LATE_BEATS = 2
"""A step must be late in this many heartbeats. One that is late only once was delayed with its
whole node.
"""

_TIMEOUTS_IN_A_ROW = 2
_ROUND_TRIPS_A_DEADLINE = 30
"""A slow Kafka explains the timeouts of steps whose deadline is at most this many round trips."""

_PACE_CHANGES = 20
"""An agent's usual pace is known after this many changes."""
# A version has stalled after this time, and after this multiple of the longest recent gap
# between two changes.
_STALL_MS = 60_000
_STALL_FACTOR = 30

_ACTIVE_MODES = frozenset({AgentMode.RUNNING, AgentMode.BACKING_OFF})
_SHOULD_NOT_RUN = frozenset({RouteStatus.STOPPED, RouteStatus.QUARANTINED, RouteStatus.DONE})


@dataclass(slots=True)
class VersionPace:
    """The times between an agent's recent changes, by its node's clock."""

    epoch: int
    version: int
    since_ms: int
    """Since when the agent has been running at ``version``, by the node's clock."""
    seen_s: float
    """When the last change was read, by the detector's clock. A node's clock may jump, so a
    standstill must show on both clocks.
    """
    gaps_ms: deque[int] = field(default_factory=lambda: deque(maxlen=_PACE_CHANGES))

    def take(self, report: AgentReport, now_ms: int, read_s: float) -> None:
        """Add the agent's state at ``now_ms``, read at ``read_s``."""
        was_claimed_again = report.epoch != self.epoch
        has_changed = report.version != self.version
        if was_claimed_again or has_changed:
            self.seen_s = read_s
        if was_claimed_again or report.state is not AgentMode.RUNNING:
            # The agent has not run here all the time: measure its pace again.
            self.epoch = report.epoch
            self.version = report.version
            self.since_ms = now_ms
            self.gaps_ms.clear()
        elif has_changed:
            self.gaps_ms.append(now_ms - self.since_ms)
            self.version = report.version
            self.since_ms = now_ms

    def stalled_ms(self, now_ms: int, read_s: float) -> int:
        """How long the version has not changed, if that is far longer than usual; else 0."""
        if len(self.gaps_ms) < _PACE_CHANGES:
            return 0
        if (read_s - self.seen_s) * 1000 <= _STALL_MS:
            return 0
        unchanged_ms = now_ms - self.since_ms
        limit_ms = max(_STALL_MS, _STALL_FACTOR * max(self.gaps_ms))
        return unchanged_ms if unchanged_ms > limit_ms else 0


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
        """By node id, and then by agent id."""
        self._late_beats: dict[str, dict[tuple[str, int], int]] = {}
        """In how many heartbeats a step was late. By node id, and then by the agent's id and the
        step's start.
        """

    def take(self, process: NodeProcess) -> None:
        """Handle a complete heartbeat. Only its *busy* agents are monitored, which excludes those
        that wait without a failed step.
        """
        # A new table each time, so that agents that are no longer busy are dropped.
        previous = self._paces.get(process.node_id, {})
        paces = self._paces[process.node_id] = {}
        now_ms = process.beat.sent_at
        for agent_id, report in process.busy.items():
            pace = previous.get(agent_id)
            if pace is None:
                pace = VersionPace(
                    report.epoch, report.version, since_ms=now_ms, seen_s=process.read_s
                )
            pace.take(report, now_ms, process.read_s)
            paces[agent_id] = pace
        self._count_late_steps(process)

    def _count_late_steps(self, process: NodeProcess) -> None:
        previous = self._late_beats.get(process.node_id, {})
        late = [report for report in process.busy.values() if _late_ms(process, report) > 0]
        listed = {report.agent_id for report in process.beat.agents} if late else set()
        late_beats = {}
        for report in late:
            step = report.agent_id, report.step_started_at
            late_beats[step] = previous.get(step, 0)
            # A large node lists its agents over several heartbeats. The others keep their count.
            if report.agent_id in listed:
                late_beats[step] += 1
        self._late_beats[process.node_id] = late_beats

    def findings(self, now_s: float) -> Iterator[Finding]:
        """The agents that make no progress, each with the first of the three cases that applies."""
        for node_id, process in self._processes.items():
            if is_gone(process, self._silent_s, now_s):
                self._paces.pop(node_id, None)
                self._late_beats.pop(node_id, None)
                continue
            paces = self._paces.get(node_id, {})
            late_beats = self._late_beats.get(node_id, {})
            for agent_id, report in process.busy.items():
                if late_beats.get((agent_id, report.step_started_at), 0) >= _LATE_BEATS:
                    yield _overdue_step(process, report)
                    continue
                finding = _repeated_timeouts(process, report, self._brokers.ms)
                if finding is None and agent_id in paces:
                    finding = _stalled_version(process, report, paces[agent_id])
                if finding is not None:
                    yield finding

    def is_own(self, event: FailureEvent) -> bool:
        """Whether the failure is about the steps of an agent on a node."""
        return event.subject in (STEP, RESTARTS, VERSION) and "epoch" in event.context

    def cleared(self, event: FailureEvent, now_s: float) -> str:
        """Why a failure has ended: the agent made progress, has a new owner, or should not run any
        more.
        """
        _, _, agent_id = event.component.partition(":")
        route = self._routes.get(agent_id)
        if route is not None and route.status in _SHOULD_NOT_RUN:
            return f"agent {agent_id} should no longer run ({route.status.value})"
        report = self._newest_report(agent_id, now_s)
        if report is None:
            # Finished and sleeping agents have no route.
            needs_no_node = route is None or is_cause(route.cause, QUEUED)
            return f"no node runs agent {agent_id}" if needs_no_node else ""
        return _why_cleared(event, report)

    def _newest_report(self, agent_id: str, now_s: float) -> AgentReport | None:
        """The report of an agent with the highest epoch, from the nodes that are not gone."""
        newest = None
        for process in self._processes.values():
            report = process.agents.get(agent_id)
            if report is None:
                continue
            is_newer = newest is None or report.epoch > newest.epoch
            if is_newer and not is_gone(process, self._silent_s, now_s):
                newest = report
        return newest


def _why_cleared(event: FailureEvent, report: AgentReport) -> str:
    """The progress that an agent's report shows since its failure; empty if there is none."""
    context = event.context
    agent_id = report.agent_id
    if report.state is AgentMode.DONE:
        return f"agent {agent_id} is done"
    was_claimed_again = report.epoch > int(context["epoch"])
    if event.subject == RESTARTS:
        # Its node claims it again at each restart: only a completed step ends the failure.
        if report.restarts != 0:
            return ""
        has_advanced = was_claimed_again or report.step > int(context["step"])
        return f"agent {agent_id} completes steps again" if has_advanced else ""
    if was_claimed_again:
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


def _overdue_step(process: NodeProcess, report: AgentReport) -> Finding:
    deadline_ms = process.kinds[report.kind].deadline_ms
    late_ms = process.beat.sent_at - report.step_started_at - deadline_ms
    return _finding(
        process,
        report,
        subject=STEP,
        mark=(str(report.epoch), str(report.step)),
        description=f"a step of agent {report.agent_id} is still running {late_ms} ms "
        "after its deadline",
        first_symptom_at=report.step_started_at + deadline_ms,
        details={"step_started_at": report.step_started_at, "deadline_ms": deadline_ms},
    )


def _repeated_timeouts(
    process: NodeProcess, report: AgentReport, brokers_ms: float
) -> Finding | None:
    """The finding for an agent whose steps failed several times in a row, the last one by a
    timeout. ``restarts`` counts these steps. ``brokers_ms`` is the round trip to Kafka.
    """
    if report.restarts < _TIMEOUTS_IN_A_ROW or report.state not in _ACTIVE_MODES:
        return None
    if not is_cause(report.cause, TIMEOUT):
        return None
    kind = process.kinds.get(report.kind)
    if kind and brokers_ms >= max(SLOW_BROKER_MS, kind.deadline_ms / _ROUND_TRIPS_A_DEADLINE):
        return None  # Kafka is so slow that the steps would time out on any node
    return _finding(
        process,
        report,
        subject=RESTARTS,
        mark=(process.incarnation.hex(), str(report.step), str(report.version)),
        description=f"the steps of agent {report.agent_id} time out repeatedly: "
        f"{report.last_error}",
        first_symptom_at=process.beat.sent_at,
        details={"restarts": report.restarts, "error": report.last_error},
    )


def _stalled_version(
    process: NodeProcess, report: AgentReport, pace: VersionPace
) -> Finding | None:
    # The step in progress does not count, since its own deadline limits it.
    stalled_ms = pace.stalled_ms(report.step_started_at or process.beat.sent_at, process.read_s)
    if not stalled_ms or report.state is not AgentMode.RUNNING:
        return None
    return _finding(
        process,
        report,
        subject=VERSION,
        mark=(str(report.epoch), str(report.version)),
        description=f"agent {report.agent_id} has been at version {report.version} "
        f"for {stalled_ms} ms, over {_STALL_FACTOR} times its longest recent pause",
        first_symptom_at=pace.since_ms,
        details={"still_ms": stalled_ms},
    )


def _finding(
    process: NodeProcess,
    report: AgentReport,
    *,
    subject: str,
    mark: tuple[str, ...],
    description: str,
    first_symptom_at: int,
    details: dict[str, Any],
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
            **details,
        },
    )
