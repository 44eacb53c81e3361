"""Opens an escalation for each condition that lasts, and resolves it when the condition has ended.

Every instance observes all conditions, but handles only those whose components are in its
partitions. A condition that cannot be observed does not count as ended. A process's ``conditions``
are None while it does not know them, and empty if it knows that none holds.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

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
from .feed_lag import FEED_LAG, LaggingFeeds
from .overdue import OverdueWatch
from .unread_sources import SOURCE_UNREAD, UnreadSources

ConditionKey = tuple[str, str]
"""The name of an alert, and a component."""

LOOK_S = 1.0
_LASTS_S = 5.0
"""How long a condition must last before its alert fires, and be over before the alert resolves."""
_CRASHES = 3
_CRASHES_S = 300.0
"""A service is in a crash loop after `_CRASHES` crashes within this time."""
_STEADY_S = 60.0
"""By this time a new process counts as steady, and a dead one's partitions have a new owner."""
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
"""For each of these alerts, the roles of the processes whose heartbeats report its condition."""
_ALWAYS_OBSERVED = ("MessageSetAside", "StateTooNew", "DrillFailed", "DrillOverdue", "TopicLost")
"""Routes are always known, and no instance starts without the topics."""


class AlertWatch:
    """Observes conditions, and escalates them. ``is_mine`` says whether this instance handles a
    component.
    """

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
        """Since when each change has been due without a break, by failure id and new status."""
        self._unwritten: deque[Escalation] = deque()
        """The changes that are decided, and not written yet. One stays here if its write fails."""
        self._lag_due_s = math.inf
        """When to measure the lag of events next; infinite while this instance need not."""
        self._lag = 0
        self._no_retention_s = math.inf
        """Since when no retention service has been running; infinite while one runs."""
        self._guard = guard_of(config)
        self.overdue = OverdueWatch(config, fleet)
        self.sources = UnreadSources(config)
        self.feeds = LaggingFeeds(config)

    def tend(self, now_s: float) -> None:
        """Observe once, and write the changes that have been due for long enough."""
        self._write()
        self._live, self._silent = self._fleet.live_and_silent()
        due = {}
        if self._live_of(ProcessRole.STRATEGIES):
            for change in self._changes(now_s):
                if self._is_mine(change.component):
                    due[change.failure_id, change.status] = change
        else:
            # This instance does not even receive its own heartbeats, so it can observe nothing.
            self.overdue.forget()
            self._no_retention_s = math.inf
        self._due_since_s = {key: self._due_since_s.get(key, now_s) for key in due}
        for key, escalation in due.items():
            if now_s - self._due_since_s[key] >= _LASTS_S:
                del self._due_since_s[key]
                self._unwritten.append(escalation)
        self._write()

    def _write(self) -> None:
        """Write the decided changes, in order. An escalated failure belongs to its recovery, so
        only the failure's end is reported, and the recovery then closes the escalation.
        """
        while self._unwritten:
            escalation = self._unwritten[0]
            if condition_name(escalation):
                self._escalator.publish(escalation)
            else:
                self._escalator.end_failure(escalation.failure_id)
            self._unwritten.popleft()

    def _changes(self, now_s: float) -> Iterator[Escalation]:
        """Yield an open escalation for each new condition, and a resolved one for each end."""
        escalations = self._fleet.escalations()
        now_ms = wall_ms()
        last = _last_of_conditions(escalations)
        open_ = {key: escalation for key, escalation in last.items() if _is_open(escalation)}
        observed = self._observe(open_, now_s)
        for key, condition in observed.items():
            if key not in open_:
                # The new id derives from the last one, so all instances choose the same id.
                mark = last[key].failure_id if key in last else self._config.prefix
                yield escalation_of(condition, mark, now_ms, self._by)
        # For these alerts, the watch that observes them says whether its view is complete.
        is_observable = self.overdue.known(self._live_of(ProcessRole.NODE))
        is_observable[SOURCE_UNREAD] = self.sources.is_known
        is_observable[FEED_LAG] = self.feeds.is_known
        for escalation in filter(_is_open, escalations):
            name = condition_name(escalation)
            key = name, escalation.component
            if key not in observed and is_observable.get(name, self._has_ended(key, now_s)):
                yield resolved(escalation, now_ms, self._by)

    def _observe(
        self, open_: Collection[ConditionKey], now_s: float
    ) -> dict[ConditionKey, Condition]:
        """The conditions that hold now. ``open_`` are the conditions whose alerts are firing."""
        fleet = self._fleet
        conditions = [
            *observed_conditions(self._live, fleet.route, fleet.route_conditions(), open_),
            *self._crash_loops(now_s),
            *self._lost_topics(),
            *self._uncompacted(now_s),
            *self._missing_retention(now_s),
            *self.overdue.conditions(self._live, open_, now_s),
            *self.sources.conditions(self._live, open_),
            *self.feeds.conditions,
        ]
        return {(condition.name, condition.component): condition for condition in conditions}

    def _live_of(self, role: ProcessRole) -> list[NodeProcess]:
        return [process for process in self._live if process.beat.role is role]

    def _has_ended(self, key: ConditionKey, now_s: float) -> bool:
        """Whether a condition that is not observed has ended, rather than become unobservable."""
        name, component = key
        component_type, _, subject = component.partition(":")
        if not name:
            # This is an escalated failure, not a condition. An application may decide unknown
            # effects itself, and the agent then works again.
            agent_id = agent_with_effects(component)
            return agent_id is not None and self._is_working(agent_id, or_else=[RouteStatus.DONE])
        if name in _REPORTERS:
            return self._is_ruled_out(key, _REPORTERS[name], now_s)
        if name == "ServiceCrashLooping":
            return self._runs_steadily(ProcessRole(subject.upper()), after_s=-math.inf)
        if name == "ServiceStalled":
            return all(
                process.conditions is not None
                for process in self._live
                if process_component(process.beat.role, process.node_id) == component
            )
        if name in _ALWAYS_OBSERVED:
            return True
        # This alert is shared by many agents of a kind. One of them may be overlooked until every
        # node has listed all of its agents.
        if component_type == "kind":
            nodes = self._live_of(ProcessRole.NODE)
            return bool(nodes) and all(node.all_listed for node in nodes)
        return self._has_ended_for_agent(name, subject)

    def _has_ended_for_agent(self, name: str, agent_id: str) -> bool:
        """Whether the condition of a single agent is known to be over, so that its alert may
        resolve. A missing route or report proves nothing. Any alert without a rule here stays open.
        """
        if name == "AgentPaused":
            is_paused = is_paused_by_node(self._fleet.route(agent_id))
            # `is_unknown` means that the route is missing although the agent may exist.
            return not is_paused and not self._fleet.is_unknown(agent_id)
        if name == "AgentFailing":
            return self._is_working(agent_id, or_else=set(RouteStatus) - {RouteStatus.RUNNING})
        return False

    def _is_ruled_out(
        self, key: ConditionKey, roles: Collection[ProcessRole], now_s: float
    ) -> bool:
        """Whether the processes that could report a condition know that it does not hold."""
        for process in self._silent:
            # If a reporter has just died, its successor may not have found the condition yet.
            if now_s - process.read_s < _STEADY_S and _reports(process, key):
                return False
        reporters = [process for process in self._live if process.beat.role in roles]
        return bool(reporters) and all(process.conditions is not None for process in reporters)

    def _is_working(self, agent_id: str, or_else: Iterable[RouteStatus]) -> bool:
        """Whether a live node reports that the agent's last step has succeeded. Also true if the
        log shows that the agent is deleted, or if it has one of the statuses ``or_else``.
        """
        route = self._fleet.route(agent_id)
        if route is None or route.status in or_else:
            return not self._fleet.is_unknown(agent_id)
        if route.status is not RouteStatus.RUNNING:
            return False
        reports = (node.agents.get(agent_id) for node in self._live_of(ProcessRole.NODE))
        return any(report is not None and report.step and not report.restarts for report in reports)

    def _runs_steadily(self, role: ProcessRole, after_s: float) -> bool:
        """Whether a live process that appeared at ``after_s`` or later has run for `_STEADY_S`."""
        return any(
            after_s <= process.first_s <= process.read_s - _STEADY_S
            for process in self._live_of(role)
        )

    def _crash_loops(self, now_s: float) -> Iterator[Condition]:
        """A condition for each service that keeps crashing, unless a process that started after the
        last crash runs steadily. A clean shutdown removes a process, so a silent one has crashed.
        """
        for role in SERVICES:
            crashes = 0
            last_s = now_s - _CRASHES_S
            dead = [process for process in self._silent if process.beat.role is role]
            for process in sorted(dead, key=lambda process: process.read_s):
                # The first crash must be recent. A further one counts only if its process started
                # after the last crash, because several processes may be lost with one machine.
                compared_s = process.first_s if crashes else process.read_s
                if compared_s >= last_s:
                    crashes += 1
                    last_s = process.read_s
            if crashes >= _CRASHES and not self._runs_steadily(role, last_s):
                message = f"`headwater {SERVICES[role]}` crashed {crashes} times in five minutes"
                yield Condition("ServiceCrashLooping", f"service:{role.lower()}", message)

    def _lost_topics(self) -> Iterator[Condition]:
        if names := ", ".join(sorted(self._guard.missing)):
            yield Condition("TopicLost", "fleet", f"the brokers no longer have {names}")

    def _uncompacted(self, now_s: float) -> Iterator[Condition]:
        """Compactors report their own lag. It is measured here only while none runs, and only until
        some is found: without a compactor it cannot shrink.
        """
        if self._live_of(ProcessRole.COMPACTOR) or not self._is_mine("fleet"):
            self._lag = 0
            self._lag_due_s = math.inf
            return
        config = self._config
        next_s = now_s + config.max_compactor_lag.total_seconds()
        self._lag_due_s = min(self._lag_due_s, next_s)
        if not self._lag and now_s >= self._lag_due_s:
            self._lag_due_s = next_s
            states = partition_states(config, connect_topics(config))
            self._lag = sum(state.lag for state in states)
        if self._lag:
            message = f"no compactor runs, and {self._lag} or more events are not in snapshots"
            yield Condition("CompactorLag", "fleet", message)

    def _missing_retention(self, now_s: float) -> Iterator[Condition]:
        """Report an hour without retention, even if no agent may be due to expire.

        Only retention knows the keep times, and erasures need the service even without any keep
        time.
        """
        if self._live_of(ProcessRole.RETENTION):
            self._no_retention_s = math.inf
        else:
            self._no_retention_s = min(self._no_retention_s, now_s)
        if now_s - self._no_retention_s > EXPIRY_OVERDUE_S:
            message = "retention has not run for an hour: no agent expires, and erased data stays"
            yield Condition("ExpiryOverdue", "fleet", message)


def alerts_metric(alerts: Sequence[Alert]) -> MetricFamily:
    """The numbers of firing alerts, with one series for each name. The alerts of drills have
    separate series, which exist only while they fire.
    """
    real = Counter(alert.name for alert in alerts if not alert.drill)
    drilled = Counter(alert.name for alert in alerts) - real
    samples = [("", {"alert": name}, real[name]) for name in RULES]
    samples += [("", {"alert": name, **DRILL_LABEL}, count) for name, count in drilled.items()]
    return MetricFamily("alerts", "gauge", "Alerts that fire.", samples)


def _is_open(escalation: Escalation) -> bool:
    return escalation.status is not EscalationStatus.RESOLVED


def _reports(process: NodeProcess, key: ConditionKey) -> bool:
    conditions = process.conditions or ()
    return any((condition.name, condition.component) == key for condition in conditions)


def _last_of_conditions(escalations: Iterable[Escalation]) -> dict[ConditionKey, Escalation]:
    """The newest open escalation of each condition, or its newest one if none is open."""
    last = {}
    for escalation in sorted(escalations, key=lambda one: (_is_open(one), one.opened_at)):
        if name := condition_name(escalation):
            last[name, escalation.component] = escalation
    return last
