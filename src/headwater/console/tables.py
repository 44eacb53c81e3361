"""The fleet's topics as tables in memory, from which pages are made without a read."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Sequence
from typing import Any

from confluent_kafka import Message
from msgspec.structs import replace

from headwater.clock import suspended_clock, wall_ms
from headwater.fleet.alerts import Alert, current_alerts, firing
from headwater.fleet.directory import DirectoryTable
from headwater.fleet.feed import decoded
from headwater.fleet.incidents import Incident, join_incidents
from headwater.fleet.metrics import MetricSummary, MetricTable
from headwater.fleet.nodes import NodeTable, ReceivedHeartbeat
from headwater.fleet.processes import HISTORY_S, ProcessView, process_views
from headwater.fleet.records import (
    Escalation,
    FailureEvent,
    Heartbeat,
    ProcessRole,
    RecoveryResult,
    Route,
)

_INCIDENT_RECORDS = {
    "recovery": FailureEvent,
    "outcomes": RecoveryResult,
    "escalations": Escalation,
}
_ITEMS_KEPT = 50


class FleetTables:
    """Processes, routes, labels, incidents and metrics. One thread writes, any may read.

    ``as_of`` is when Kafka last answered, in ms since 1970: its outage is not the nodes' silence.
    """

    def __init__(self) -> None:
        self.as_of = wall_ms()
        self.directory = DirectoryTable()
        self.routed: Counter[str] = Counter()
        """How many agents should run on each node."""
        self._kinds: set[str] = set()
        self._pending: Counter[str] = Counter()
        self._nodes = NodeTable()
        self._metrics = MetricTable()
        self._records: dict[str, dict[str, Any]] = {topic: {} for topic in _INCIDENT_RECORDS}
        self._incidents: list[Incident] | None = None
        self._lock = threading.Lock()

    def take(self, topic: str, messages: Sequence[Message]) -> None:
        """Apply new records of a topic."""
        with self._lock:
            if topic == "metrics":
                self._metrics.take_messages(messages)
                return
            for message in messages:
                key = (message.key() or b"").decode(errors="replace")
                if topic == "heartbeats":
                    self._take_heartbeat(message)
                elif topic == "routes":
                    self._take_route(key, message)
                else:
                    self._take_incident(topic, key, message)

    def _take_heartbeat(self, message: Message) -> None:
        if (beat := decoded(Heartbeat, message)) is not None:
            self._nodes.take(
                ReceivedHeartbeat(
                    record=beat,
                    partition=message.partition() or 0,
                    offset=message.offset() or 0,
                    read_s=suspended_clock(),
                )
            )

    def _take_route(self, key: str, message: Message) -> None:
        route = decoded(Route, message)
        if route is None and message.value() is not None:
            return
        before = self.directory.routes.get(key)
        self.directory.take(key, route)
        for each, change in ((before, -1), (self.directory.routes.get(key), 1)):
            if each is not None:
                self._kinds.add(each.kind)
                self.routed[each.node_id] += change * each.needs_node
                self._pending[each.kind] += change * each.pending

    def _take_incident(self, topic: str, key: str, message: Message) -> None:
        record = decoded(_INCIDENT_RECORDS[topic], message)
        if isinstance(record, RecoveryResult):
            failed_first = sorted(record.items, key=lambda item: item.ok)
            record = replace(record, steps=[], items=failed_first[:_ITEMS_KEPT])
        if record is not None:
            self._records[topic][record.failure_id] = record
        elif message.value() is None:
            self._records[topic].pop(key, None)
        self._incidents = None

    def incidents(self) -> list[Incident]:
        """All incidents, newest first."""
        with self._lock:
            if self._incidents is None:
                self._incidents = join_incidents(*self._records.values())
            return self._incidents

    def alerts(self) -> dict[str, Alert]:
        """The alerts that fire, by the ids of their incidents."""
        with self._lock:
            return {a.failure_id: a for a in firing(self._records["escalations"].values())}

    def unescalated(self) -> list[Alert]:
        """The alerts that routes show, and that no strategy has escalated yet."""
        with self._lock:
            escalations = self._records["escalations"].values()
            alerts = current_alerts(escalations, (), (), self.directory.routes)
        return [each for each in alerts if not each.failure_id]

    def processes(self) -> list[ProcessView]:
        """The processes with a recent heartbeat, and silent nodes that agents are routed to."""
        with self._lock:
            views = process_views(self._nodes, self.as_of)
            routed = {name for name, count in self.routed.items() if name and count}
        views = [each for each in views if (each.silent_ms or 0) <= HISTORY_S * 1000]
        silent = routed - {each.node_id for each in views if each.role is ProcessRole.NODE}
        return [*views, *map(ProcessView, sorted(silent))]

    def kinds(self) -> list[str]:
        """The kinds of hosted agents."""
        with self._lock:
            return sorted(filter(None, self._kinds))

    def unhosted(self) -> Counter[str]:
        """The kinds that no live node runs, and how many started agents wait for each."""
        nodes = [e.process for e in self.processes() if e.role is ProcessRole.NODE and e.is_live]
        hosted = {kind for each in nodes if each for kind in each.kinds}
        with self._lock:
            return Counter({k: n for k, n in self._pending.items() if n and k not in hosted})

    def metrics(self, component: str) -> tuple[list[MetricSummary], list[MetricSummary]]:
        """The last minute of every component, and the recent windows of one."""
        with self._lock:
            return self._metrics.latest(self.as_of), self._metrics.series(component)
