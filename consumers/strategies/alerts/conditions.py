"""Opens an escalation for each condition that lasts, and resolves it when that has ended.

Every instance observes all conditions, and handles those of the components in its partitions.
A condition that cannot be observed has not ended.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.fleet.components import SERVICES, agent_with_effects, process_component
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.alerts import (
    DRILL_LABEL,
    EXPIRY_OVERDUE_S,
    RULES,
    Alert,
    condition_name,
    escalation_of,
    is_paused_by_node,
    observed_conditions,
    resolved,
)
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import Escalation, EscalationStatus, ProcessRole, RouteStatus
from headwater.kafka.topics.guard import guard_of
from headwater.kafka.topics.setup import connect_topics
from headwater.process.endpoint import MetricFamily
from headwater.recovery.partition_states import partition_states

from ..fleet_view import FleetView
from .escalation import Escalator
from .overdue import OverdueWatch
from .unread_sources import SOURCE_UNREAD, UnreadSources

ConditionKey = tuple[str, str]
"""The name of an alert, and a component."""

LOOK_S = 1.0
_LASTS_S = 5.0
"""For how long a condition must last before its alert fires, and be over before that resolves."""
_CRASHES = 3
_CRASHES_S = 300.0
_STEADY_S = 60.0
"""After so long a new process counts as steady, and a dead one's partitions have a new owner."""
_REPORTERS = {
    "BrokersSlow": {ProcessRole.STRATEGIES},
    "CompactorLag": {ProcessRole.COMPACTOR},
    "PartitionParked": {ProcessRole.COMPACTOR},
    "ReconcilerFailing": {ProcessRole.COMPACTOR},
    "BackupFailing": {ProcessRole.BACKUP},
    "BackupExpiring": {ProcessRole.BACKUP, ProcessRole.RETENTION},
    "AuditOverdue": {ProcessRole.DETECTOR},
    "BackupStale": {ProcessRole.RETENTION},
    "ExpiryOverdue": {ProcessRole.RETENTION},
    "ScheduleBlocked": {ProcessRole.NODE},
    "SourceDeadLetters": {ProcessRole.NODE},
    "SourceBlocked": {ProcessRole.NODE},
    "SourceRewound": {ProcessRole.NODE},
}


class AlertWatch:
    """``is_mine`` says whether this instance handles a component."""

    def __init__(
        self, config: Config, fleet: FleetView, escalator: Escalator, is_mine: Callable[[str], bool]
    ) -> None:
        self._config = config
        self._fleet = fleet
        self._escalator = escalator
        self._is_mine = is_mine
        self._by = f"strategy:{config.node_id}"
        self._live: list[NodeProcess] = []
        self._silent: list[NodeProcess] = []
        self._due_since_s: dict[tuple[str, EscalationStatus], float] = {}
        self._unwritten: deque[Escalation] = deque()
        self._lag_due_s = self._no_retention_s = math.inf
        self._lag = 0
        self._guard = guard_of(config)
        self.overdue = OverdueWatch(config, fleet)
        self.sources = UnreadSources(config)

    def tend(self, now_s: float) -> None:
        """Observe once, and write the changes that have been due for long enough."""
        self._write()
        self._live, self._silent = self._fleet.live_and_silent()
        # Without even its own heartbeats, this instance knows nothing.
        if not (observes := bool(self._instances(ProcessRole.STRATEGIES))):
            self.overdue.forget()
            self._no_retention_s = math.inf
        changes = self._changes(now_s) if observes else ()
        due = {(e.failure_id, e.status): e for e in changes if self._is_mine(e.component)}
        self._due_since_s = {key: self._due_since_s.get(key, now_s) for key in due}
        for key, escalation in due.items():
            if now_s - self._due_since_s[key] >= _LASTS_S:
                del self._due_since_s[key]
                self._unwritten.append(escalation)
        self._write()

    def _write(self) -> None:
        while self._unwritten:
            if condition_name(self._unwritten[0]):
                self._escalator.publish(self._unwritten[0])
            else:
                self._escalator.end_failure(self._unwritten[0].failure_id)
            self._unwritten.popleft()

    def _changes(self, now_s: float) -> Iterator[Escalation]:
        escalations, now_ms = self._fleet.escalations(), wall_ms()
        last = _last_of_conditions(escalations)
        open_ = {key: each for key, each in last.items() if _is_open(each)}
        observed = {
            each[:2]: each
            for each in (
                *observed_conditions(
                    self._live, self._fleet.route, self._fleet.route_conditions(), open_
                ),
                *self._crash_loops(now_s),
                *self._lost_topics(),
                *self._uncompacted(now_s),
                *self._missing_retention(now_s),
                *self.overdue.conditions(self._live, open_, now_s),
                *self.sources.conditions(self._live, open_),
            )
        }
        for key, condition in observed.items():
            if key not in open_:
                mark = last[key].failure_id if key in last else self._config.prefix
                yield escalation_of(condition, mark, now_ms, self._by)
        known = self.overdue.known(self._instances(ProcessRole.NODE))
        known[SOURCE_UNREAD] = self.sources.is_known
        for each in filter(_is_open, escalations):
            key = condition_name(each), each.component
            if key not in observed and known.get(key[0], self._has_ended(key, now_s)):
                yield resolved(each, now_ms, self._by)

    def _instances(self, role: ProcessRole) -> list[NodeProcess]:
        return [each for each in self._live if each.beat.role is role]

    def _has_ended(self, key: ConditionKey, now_s: float) -> bool:
        name, component = key
        kind, _, subject = component.partition(":")
        if not name:
            # An application may decide effects itself; the agent then works again.
            agent_id = agent_with_effects(component)
            return agent_id is not None and self._works(agent_id, or_else=[RouteStatus.DONE])
        if name in _REPORTERS:
            reporters = [each for each in self._live if each.beat.role in _REPORTERS[name]]
            return self._is_denied(key, reporters, now_s)
        if name == "ServiceCrashLooping":
            return self._runs_steadily(ProcessRole(subject.upper()), -math.inf)
        if name == "ServiceStalled":
            same = [p for p in self._live if process_component(p.beat.role, p.node_id) == component]
            return all(each.conditions is not None for each in same)
        if name in ("MessageSetAside", "StateTooNew", "DrillFailed", "DrillOverdue", "TopicLost"):
            return True  # routes are always known, and no instance starts without the topics
        if kind == "kind":
            nodes = self._instances(ProcessRole.NODE)
            return bool(nodes) and all(each.all_listed for each in nodes)
        if name == "AgentPaused":
            return not (
                is_paused_by_node(self._fleet.route(subject)) or self._fleet.is_unknown(subject)
            )
        idle = set(RouteStatus) - {RouteStatus.RUNNING}
        return name == "AgentFailing" and self._works(subject, or_else=idle)

    def _is_denied(self, key: ConditionKey, live: Sequence[NodeProcess], now_s: float) -> bool:
        """Whether the services that could report a condition know that it does not hold."""
        lately = (each for each in self._silent if now_s - each.read_s < _STEADY_S)
        if any(key == found[:2] for each in lately for found in each.conditions or ()):
            return False
        return bool(live) and all(each.conditions is not None for each in live)

    def _works(self, agent_id: str, or_else: Iterable[RouteStatus]) -> bool:
        """Whether an agent's last step has succeeded, or it is deleted or has such a status."""
        route = self._fleet.route(agent_id)
        if route is None or route.status in or_else:
            return not self._fleet.is_unknown(agent_id)
        reports = (each.agents.get(agent_id) for each in self._instances(ProcessRole.NODE))
        stepped = any(each is not None and each.step and not each.restarts for each in reports)
        return stepped and route.status is RouteStatus.RUNNING

    def _runs_steadily(self, role: ProcessRole, after_s: float) -> bool:
        return any(
            after_s <= each.first_s <= each.read_s - _STEADY_S for each in self._instances(role)
        )

    def _crash_loops(self, now_s: float) -> Iterator[Condition]:
        for role in SERVICES:
            # Only processes that followed each other: several may be lost with one machine.
            crashes, last_s = 0, now_s - _CRASHES_S
            for each in sorted(self._silent, key=lambda each: each.read_s):
                if each.beat.role is role and (each.first_s if crashes else each.read_s) >= last_s:
                    crashes, last_s = crashes + 1, each.read_s
            if crashes >= _CRASHES and not self._runs_steadily(role, last_s):
                message = f"`headwater {SERVICES[role]}` crashed {crashes} times in five minutes"
                yield Condition("ServiceCrashLooping", f"service:{role.lower()}", message)

    def _lost_topics(self) -> Iterator[Condition]:
        if names := ", ".join(sorted(self._guard.missing)):
            yield Condition("TopicLost", "fleet", f"the brokers no longer have {names}")

    def _uncompacted(self, now_s: float) -> Iterator[Condition]:
        """Compactors report their own lag. It is measured here only while none runs."""
        if self._instances(ProcessRole.COMPACTOR) or not self._is_mine("fleet"):
            self._lag, self._lag_due_s = 0, math.inf
            return
        config = self._config
        next_s = now_s + config.max_compactor_lag.total_seconds()
        self._lag_due_s = min(self._lag_due_s, next_s)
        if not self._lag and now_s >= self._lag_due_s:
            self._lag_due_s = next_s
            self._lag = sum(each.lag for each in partition_states(config, connect_topics(config)))
        if self._lag:
            message = f"no compactor runs, and {self._lag} or more events are not in snapshots"
            yield Condition("CompactorLag", "fleet", message)

    def _missing_retention(self, now_s: float) -> Iterator[Condition]:
        """Only retention knows the keep times, and erasures need it even without any."""
        runs = self._instances(ProcessRole.RETENTION)
        self._no_retention_s = math.inf if runs else min(self._no_retention_s, now_s)
        if now_s - self._no_retention_s > EXPIRY_OVERDUE_S:
            message = "retention has not run for an hour: no agent expires, and erased data stays"
            yield Condition("ExpiryOverdue", "fleet", message)


def alerts_metric(alerts: Sequence[Alert]) -> MetricFamily:
    """One series for each name. The alerts of drills have separate ones, while they fire."""
    real = Counter(each.name for each in alerts if not each.drill)
    drilled = Counter(each.name for each in alerts) - real
    samples = [("", {"alert": name}, real[name]) for name in RULES]
    samples += [("", {"alert": name, **DRILL_LABEL}, count) for name, count in drilled.items()]
    return MetricFamily("alerts", "gauge", "Alerts that fire.", samples)


def _is_open(escalation: Escalation) -> bool:
    return escalation.status is not EscalationStatus.RESOLVED


def _last_of_conditions(escalations: Iterable[Escalation]) -> dict[ConditionKey, Escalation]:
    ordered = sorted(escalations, key=lambda each: (_is_open(each), each.opened_at))
    return {(name, each.component): each for each in ordered if (name := condition_name(each))}
