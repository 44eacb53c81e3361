"""Observes the fleet during a drill or the demo: failures, recoveries, routes and heartbeats."""

from __future__ import annotations

import time
from collections.abc import Callable

from headwater.config import Config
from headwater.fleet.feed import Feed, decoded
from headwater.fleet.nodes import HeartbeatFeed, NodeProcess
from headwater.fleet.records import (
    FailureEvent,
    FailureType,
    NodeMode,
    ProcessRole,
    RecoveryResult,
    RecoveryStatus,
    StepState,
)
from headwater.fleet.routes import Routes

_STEP_S = 0.02
_ACT_S = 20.0


class FleetObserver:
    """Follows the fleet's topics. For one thread; times are on the monotonic clock."""

    def __init__(self, config: Config) -> None:
        self._pulse = HeartbeatFeed(config)
        self._recovery = Feed(config, "recovery", "end")
        self._outcomes = Feed(config, "outcomes", "end")
        self.routes = Routes(config)
        self.routes.wait()
        self._failures: list[tuple[float, FailureEvent]] = []
        self._cleared: set[str] = set()
        self._results: dict[str, RecoveryResult] = {}
        self._ended_s: dict[str, float] = {}
        self._handlers: dict[str, list[str]] = {}

    def look(self) -> None:
        """Read new records, for a moment."""
        self._pulse.read(_STEP_S)
        self.routes.read(0)
        for message in self._recovery.read(0):
            if (event := decoded(FailureEvent, message)) is None:
                continue
            if event.resolved:
                self._cleared.add(event.failure_id)
            else:
                self._failures.append((time.monotonic(), event))
        for message in self._outcomes.read(0):
            if (result := decoded(RecoveryResult, message)) is not None:
                self._take(result)

    def _take(self, result: RecoveryResult) -> None:
        self._results[result.failure_id] = result
        handlers = self._handlers.setdefault(result.failure_id, [])
        if result.handled_by not in handlers:
            handlers.append(result.handled_by)
        if result.status is RecoveryStatus.RUNNING:
            self._ended_s.pop(result.failure_id, None)
        else:
            self._ended_s.setdefault(result.failure_id, time.monotonic())

    def wait_for(self, true: Callable[[], bool], timeout_s: float) -> bool:
        """Read until a condition is true; whether it became true in time."""
        deadline = time.monotonic() + timeout_s
        while not true():
            if time.monotonic() > deadline:
                return False
            self.look()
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
        return self._results.get(failure_id)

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
        """Close the consumers."""
        for each in (self._pulse, self._recovery, self._outcomes, self.routes):
            each.close()
