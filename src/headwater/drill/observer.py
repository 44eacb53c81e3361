"""Observes the fleet during a drill or the demo: failures, recoveries, routes and heartbeats."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from headwater.concurrency.locks import SafeEvent
from headwater.config import Config
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import (
    FailureEvent,
    FailureType,
    NodeMode,
    ProcessRole,
    RecoveryResult,
    RecoveryStatus,
    StepState,
)
from headwater.fleet.tables import TableUpdate, TopicTables

_STEP_S = 0.02
_ACT_S = 20.0


class DrillStopped(Exception):
    """A drill was asked to stop. It has no result."""


class FleetObserver:
    """Follows the fleet's topics. For one thread; times are on the monotonic clock.

    Once ``stop`` is set, its waits raise :class:`DrillStopped`.
    """

    def __init__(self, config: Config, stop: threading.Event | None = None) -> None:
        self._stop = stop or SafeEvent()
        self._failures: list[tuple[float, FailureEvent]] = []
        self._cleared: set[str] = set()
        self._ended_s: dict[str, float] = {}
        self._handlers: dict[str, list[str]] = {}
        self._tables = TopicTables({"recovery": self._take_failure, "outcomes": self._take_outcome})
        self._pulse, self.routes = self._tables.nodes, self._tables.routes
        self._tables.follow(
            config,
            {"heartbeats": "end", "recovery": "end", "outcomes": "end", "routes": "beginning"},
        )
        try:
            self._tables.catch_up()
        except BaseException:
            self.close()
            raise

    def look(self) -> None:
        """Read new records, for a moment."""
        self._tables.read(_STEP_S)

    def _take_failure(self, update: TableUpdate) -> None:
        event: FailureEvent | None = update.record
        if event is None:
            self._failures = [each for each in self._failures if each[1].failure_id != update.key]
        elif event.resolved:
            self._cleared.add(event.failure_id)
        else:
            self._failures.append((time.monotonic(), event))

    def _take_outcome(self, update: TableUpdate) -> None:
        if (result := update.record) is None:
            return
        handlers = self._handlers.setdefault(result.failure_id, [])
        if result.handled_by not in handlers:
            handlers.append(result.handled_by)
        if result.status is RecoveryStatus.RUNNING:
            self._ended_s.pop(result.failure_id, None)
        else:
            self._ended_s.setdefault(result.failure_id, time.monotonic())

    def check_stop(self) -> None:
        """Raise :class:`DrillStopped` if ``stop`` is set."""
        if self._stop.is_set():
            raise DrillStopped

    def wait_for(
        self,
        true: Callable[[], bool],
        timeout_s: float,
        progress: Callable[[], object] = lambda: None,
    ) -> bool:
        """Read until a condition is true; whether it became true in time. The timeout begins again
        if the value of ``progress`` has changed, so that must not change for ever.
        """

        def is_true() -> bool:
            self.check_stop()
            return true()

        before = progress()
        while not self._tables.wait_for(is_true, timeout_s):
            if (now := progress()) == before:
                return False
            before = now
        return True

    def node(self, node_id: str) -> NodeProcess | None:
        """A node's latest process."""
        return self._pulse.latest.get(node_id)

    def nodes(self) -> list[str]:
        """The nodes that have sent heartbeats."""
        return list(self._pulse.latest)

    def runs(self, node_id: str, kind: str) -> bool:
        """Whether a node is running and supports a kind."""
        node = self.node(node_id)
        return node is not None and node.mode is NodeMode.RUNNING and kind in node.kinds

    def serves(self, role: ProcessRole) -> bool:
        """Whether an instance of a service has sent a heartbeat."""
        return any(process.beat.role is role for process in self._pulse.others.values())

    def failures(self) -> list[FailureEvent]:
        """The reported failures in order, each once."""
        return list({event.failure_id: event for _, event in self._failures}.values())

    def has_cleared(self, event: FailureEvent) -> bool:
        """Whether a detector has reported the end of a failure."""
        return event.failure_id in self._cleared

    def failure(self, type_: FailureType, component: str) -> tuple[float, FailureEvent] | None:
        """The first failure of this type and component, and when it was read."""
        return next(
            (
                (at_s, event)
                for at_s, event in self._failures
                if event.type is type_ and event.component == component
            ),
            None,
        )

    def result(self, failure_id: str) -> RecoveryResult | None:
        """The state of a failure's recovery."""
        return self._tables.outcomes.get(failure_id)

    def steps(self, failure_id: str) -> int:
        """How many steps the recovery of a failure has begun."""
        result = self.result(failure_id)
        return 0 if result is None else len(result.steps)

    def await_first_step(self, failure_id: str) -> None:
        """Wait for the first completed step of a recovery, for a limited time."""

        def acted() -> bool:
            result = self.result(failure_id)
            return result is not None and any(s.state is StepState.DONE for s in result.steps[1:])

        self.wait_for(acted, _ACT_S)

    def handlers(self, failure_id: str) -> list[str]:
        """The instances that have worked on a recovery, in order."""
        return self._handlers.get(failure_id, [])

    def ended_s(self, failure_id: str) -> float | None:
        """When the end of a recovery was read; None before that."""
        return self._ended_s.get(failure_id)

    def close(self) -> None:
        """Close the consumer."""
        self._tables.close()
