"""Follows all of the fleet's topics in its own thread, for tests of nodes."""

from __future__ import annotations

import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from headwater import Config
from headwater.fleet.clients import FleetConsumer, decoded
from headwater.fleet.nodes import HeartbeatFeed, NodeProcess
from headwater.fleet.records import (
    AgentMode,
    AuditRecord,
    FailureEvent,
    FailureType,
    NodeMode,
    RecoveryResult,
    RecoveryStatus,
    Route,
)
from headwater.fleet.routes.table import RouteTable

_ENDED = frozenset(RecoveryStatus) - {RecoveryStatus.RUNNING}
# A failure that nobody had to do anything about.
_PASSED = "failure.resolved"


class Sight:
    """What was read so far. Thread-safe."""

    def __init__(self, config: Config) -> None:
        self.failures: list[tuple[float, FailureEvent]] = []
        self.outcomes: dict[str, RecoveryResult] = {}
        self.audit: defaultdict[str, list[AuditRecord]] = defaultdict(list)
        self.routes = RouteTable()
        self.lock = threading.Lock()
        self._pulse = HeartbeatFeed(config)
        self._feeds = {
            name: FleetConsumer(config, name)
            for name in ("recovery", "outcomes", "audit", "routes")
        }
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="sight", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        takers: dict[str, Callable[[Any, Any], None]] = {
            "recovery": self._failure,
            "outcomes": self._outcome,
            "audit": self._audit,
            "routes": self._route,
        }
        while not self._stop.is_set():
            beats = self._pulse.read(0.02)
            with self.lock:
                for name, feed in self._feeds.items():
                    for message in feed.read(0):
                        takers[name](message.key(), message)
            if not beats:
                time.sleep(0.005)

    def _failure(self, _: Any, message: Any) -> None:
        if (event := decoded(FailureEvent, message)) is not None:
            self.failures.append((time.monotonic(), event))

    def _outcome(self, _: Any, message: Any) -> None:
        if (result := decoded(RecoveryResult, message)) is not None:
            self.outcomes[result.failure_id] = result

    def _audit(self, _: Any, message: Any) -> None:
        if (record := decoded(AuditRecord, message)) is not None:
            self.audit[record.failure_id].append(record)

    def _route(self, key: Any, message: Any) -> None:
        self.routes.take((key or b"").decode(), decoded(Route, message))

    def close(self) -> None:
        """Stop the thread."""
        self._stop.set()
        self._thread.join()
        self._pulse.close()
        for feed in self._feeds.values():
            feed.close()

    # What can be asked.

    @property
    def lives(self) -> dict[str, NodeProcess]:
        """The last process that sent heartbeats under each node id."""
        return self._pulse.latest

    def living(self) -> dict[str, NodeProcess]:
        """The nodes whose leases may still hold."""
        now = self._pulse._clock()
        processes = list(self._pulse.latest.values())
        return {
            process.node_id: process
            for process in processes
            if process.mode is not NodeMode.STOPPED and now - process.read_s < process.lease_s
        }

    def seen(
        self, type_: FailureType | None = None, component: str = "", since_s: float = 0.0
    ) -> list[FailureEvent]:
        """The failures reported after ``since_s`` (monotonic), optionally of one type or
        component.
        """
        with self.lock:
            return [
                event
                for at_s, event in self.failures
                if not event.resolved
                and at_s >= since_s
                and type_ in (None, event.type)
                and component in ("", event.component)
            ]

    def audited(self, component: str) -> list[AuditRecord]:
        """The audit records of a component, in order."""
        with self.lock:
            records = [r for each in self.audit.values() for r in each if r.component == component]
        return sorted(records, key=lambda record: record.at)

    def holders(self, agent_id: str) -> list[tuple[str, int]]:
        """Node and epoch of each live node that reports the agent as its own."""
        return [
            (process.node_id, report.epoch)
            for process in self.living().values()
            if (report := process.agents.get(agent_id)) is not None
            and report.epoch > 0
            and report.state not in (AgentMode.GONE, AgentMode.DONE)
        ]

    def rewritten(self) -> dict[str, int]:
        """How often each agent's state was written again in full because a snapshot was damaged."""
        layers = ("log", "replica", "backup")
        with self.lock:
            done = [
                outcome.component.removeprefix("agent:")
                for outcome in self.outcomes.values()
                for step in outcome.steps
                if step.name.endswith(".restore") and step.detail.get("layer") in layers
            ]
        return dict(Counter(done))

    def steps_begun(self, failure_ids: Iterable[str]) -> set[tuple[str, str]]:
        """The steps of these failures' recoveries, without the numbers of their attempts."""
        with self.lock:
            return {
                (each, step.name.partition(".")[2])
                for each in self.outcomes.keys() & set(failure_ids)
                for step in self.outcomes[each].steps
            }

    def unfinished(self, apart_from: str = "", *, slow: bool = True) -> list[str]:
        """For each failure, what is missing in the audit: its detection, its actions or its
        outcome. Leaves out one component and, unless ``slow``, degradations.
        """
        left_out = () if slow else (FailureType.PERFORMANCE_DEGRADATION,)
        with self.lock:
            events = (event for _, event in self.failures if event.type not in left_out)
            ids = {e.failure_id: e for e in events if e.component != apart_from}
            return [wrong for each in ids.values() if (wrong := self._missing(each))]

    def _missing(self, failure: FailureEvent) -> str:
        said = {record.action for record in self.audit[failure.failure_id]}
        what = f"{failure.type} of {failure.component} ({failure.failure_id[:8]})"
        if "failure.detected" not in said:
            return f"{what}: no detection in the audit"
        outcome = self.outcomes.get(failure.failure_id)
        if outcome is None:
            return "" if _PASSED in said else f"{what}: nobody did anything about it"
        if outcome.status not in _ENDED:
            return f"{what}: no outcome; its last step: {outcome.steps[-1:]}"
        if "recovery.begun" not in said and outcome.status is not RecoveryStatus.SKIPPED:
            return f"{what}: no begin of its recovery in the audit, only {sorted(said)}"
        if not any(action.startswith("recovery.finished") for action in said):
            return f"{what}: no end of its recovery in the audit, only {sorted(said)}"
        return ""


@contextmanager
def sight_of(config: Config) -> Iterator[Sight]:
    """Follow the fleet's topics for the length of the block."""
    sight = Sight(config)
    try:
        yield sight
    finally:
        sight.close()
