"""The fleet's topics as tables in memory, from which pages are made without a read."""

from __future__ import annotations

import dataclasses
from collections import Counter

from msgspec.structs import replace

from headwater.concurrency.clock import wall_ms
from headwater.fleet.failures.alerts import Alert, current_alerts, firing
from headwater.fleet.failures.drills import (
    RUNNING,
    SHADOW_KIND,
    DrillVerdict,
    is_of_drill,
    verdicts_in,
)
from headwater.fleet.failures.endings import ENDED
from headwater.fleet.failures.incidents import INCIDENT_TOPICS, Incident, join_incidents
from headwater.fleet.metrics import MetricSummary
from headwater.fleet.processes import HISTORY_S, ProcessView, process_views
from headwater.fleet.records import ProcessRole, RecoveryResult
from headwater.fleet.routes.table import DRILLS
from headwater.fleet.tables import TableUpdate, TopicTables

_ITEMS_KEPT = 50


class FleetTables(TopicTables):
    """Processes, routes, incidents and metrics. One thread writes, any may read.

    ``as_of`` is when Kafka last answered, in ms since 1970: its outage is not the nodes' silence.
    """

    def __init__(self) -> None:
        on = dict.fromkeys(INCIDENT_TOPICS, self._take_incident)
        super().__init__(on | {"routes": self._take_route})
        self.as_of = wall_ms()
        self.routed: Counter[str] = Counter()
        """How many agents should run on each node, without a drill's shadows."""
        self._kinds: set[str] = set()
        self._pending: Counter[str] = Counter()
        self._incidents: list[Incident] | None = None

    def _take_route(self, update: TableUpdate) -> None:
        if update.key.startswith(DRILLS):
            self._incidents = None
        for each, change in ((update.before, -1), (self.routes.get(update.key), 1)):
            if each is not None and each.kind != SHADOW_KIND:
                self._kinds.add(each.kind)
                self.routed[each.node_id] += change * each.needs_node
                self._pending[each.kind] += change * each.pending

    def _take_incident(self, update: TableUpdate) -> None:
        if isinstance(record := update.record, RecoveryResult):
            failed_first = sorted(record.items, key=lambda item: item.ok)
            self.outcomes[update.key] = replace(record, steps=[], items=failed_first[:_ITEMS_KEPT])
        self._incidents = None

    def incidents(self) -> list[Incident]:
        """All incidents, newest first."""
        with self.lock:
            if self._incidents is None:
                found = join_incidents(self.failures, self.outcomes, self.escalations)
                self._incidents = _with_verdicts(found, self.drills())
            return self._incidents

    def alerts(self) -> dict[str, Alert]:
        """The alerts that fire, by the ids of their incidents."""
        with self.lock:
            return {a.failure_id: a for a in firing(self.escalations.values())}

    def drills(self) -> list[DrillVerdict]:
        """The running and the recent drills, newest first."""
        return verdicts_in(self.routes, self.as_of)

    def is_of_drill(self, component: str) -> bool:
        """Whether a component consists only of a drill's agents or nodes, as far as known now."""
        return is_of_drill(component, self.routes.get, self.nodes.latest.get)

    def unescalated(self) -> list[Alert]:
        """The alerts that routes show, and that no strategy has escalated yet."""
        with self.lock:
            escalations = self.escalations.values()
            alerts = current_alerts(escalations, (), (), self.routes, max_overdue=None)
        return [a for a in alerts if not (a.failure_id or self.is_of_drill(a.component))]

    def processes(self) -> list[ProcessView]:
        """The processes with a recent heartbeat, and silent nodes that agents are routed to."""
        with self.lock:
            views = process_views(self.nodes, self.as_of)
            routed = {name for name, count in self.routed.items() if name and count}
        views = [each for each in views if (each.silent_ms or 0) <= HISTORY_S * 1000]
        silent = routed - {each.node_id for each in views if each.role is ProcessRole.NODE}
        return [*views, *map(ProcessView, sorted(silent))]

    def kinds(self) -> list[str]:
        """The kinds that routes have had."""
        with self.lock:
            return sorted(filter(None, self._kinds))

    def unhosted(self) -> Counter[str]:
        """The kinds that no live node runs, and how many started agents wait for each."""
        nodes = [e.process for e in self.processes() if e.role is ProcessRole.NODE and e.is_live]
        hosted = {kind for each in nodes if each for kind in each.kinds}
        with self.lock:
            return Counter({k: n for k, n in self._pending.items() if n and k not in hosted})

    def metrics(self, component: str) -> tuple[list[MetricSummary], list[MetricSummary]]:
        """The last minute of every component, and the recent windows of one."""
        with self.lock:
            return self.metric_windows.latest(self.as_of), self.metric_windows.series(component)


def _with_verdicts(incidents: list[Incident], drills: list[DrillVerdict]) -> list[Incident]:
    """A drill names the failures that it has measured only when it ends."""
    results = {each: drill.result for drill in drills for each in drill.failure_ids}
    running_since = [drill.started_at for drill in drills if drill.result == RUNNING]
    found = []
    for incident in incidents:
        verdict = results.get(incident.failure_id, "")
        if not verdict and incident.is_of_drill:
            is_running = any(at <= incident.detected_at for at in running_since)
            verdict = RUNNING if is_running else ENDED
        found.append(dataclasses.replace(incident, verdict=verdict) if verdict else incident)
    return found
