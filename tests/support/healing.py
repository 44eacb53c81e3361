"""An instance of the strategies in this process, and failures for it."""

from __future__ import annotations

import contextlib
import secrets
import threading
from collections.abc import Iterator
from typing import Any

from consumers.strategies import RecoveryService, ServiceSettings, Strategy
from consumers.strategies.runs.recovery_run import RetryPolicy
from headwater import Config
from headwater.concurrency.clock import wall_ms
from headwater.fleet.clients import FleetConsumer, FleetProducer, decoded
from headwater.fleet.failures.audit import read_audit
from headwater.fleet.records import (
    DEFAULT_SEVERITY,
    FailureEvent,
    FailureType,
    RecoveryResult,
    RecoveryStatus,
)
from headwater.kafka.topics.setup import connect_fleet
from tests.support.clusters import Kafka, fresh_config
from tests.support.processes import eventually
from tests.support.scripted import ScriptedNode

QUICK = RetryPolicy(attempts=2, first_s=0.05)


def fleet_topics(kafka: Kafka, **settings) -> Config:
    """Settings of new topics, those of nodes and failures included."""
    made = fresh_config(kafka, **settings)
    connect_fleet(made)
    return made


@contextlib.contextmanager
def healing(config: Config, *strategies: Strategy, **settings: Any) -> Iterator[RecoveryService]:
    """Run an instance in its own thread."""
    handler, stop = (
        RecoveryService(config, strategies, ServiceSettings(**settings)),
        threading.Event(),
    )
    thread = threading.Thread(target=handler.run, args=(stop,))
    thread.start()
    try:
        eventually(lambda: handler.ready.is_set() or not thread.is_alive(), 20, "it is ready")
        yield handler
    finally:
        stop.set()
        thread.join()


def failure(type_: FailureType, component: str, **context: Any) -> FailureEvent:
    """A failure, as a detector reports it."""
    now = wall_ms()
    return FailureEvent(
        failure_id=secrets.token_hex(16),
        type=type_,
        severity=DEFAULT_SEVERITY[type_],
        component=component,
        description=f"{type_} of {component}, for a test",
        context=context,
        first_symptom_at=now,
        detected_at=now,
        detected_by="test",
    )


def death(node: ScriptedNode) -> FailureEvent:
    """The failure of a scripted node."""
    return failure(
        FailureType.NODE_FAILURE, f"node:{node.node_id}", incarnation=node.incarnation.hex()
    )


class Detector:
    """Reports failures, and reads their outcomes."""

    def __init__(self, config: Config) -> None:
        self._sender = FleetProducer(config)
        self._feed = FleetConsumer(config, "outcomes")
        self.outcomes: dict[str, RecoveryResult] = {}

    def report(self, *failures: FailureEvent) -> None:
        """Write failures, in order."""
        sents = [self._sender.send("recovery", f.failure_id, f, by=f.component) for f in failures]
        self._sender.settle(*sents)

    def clears(self, reported: FailureEvent) -> None:
        """Report the end of a failure."""
        fields = {**reported.to_record(), "resolved": True, "resolved_at": wall_ms()}
        self.report(FailureEvent.from_record(fields))

    def status(self, failure_id: str) -> RecoveryStatus | None:
        """The state of a recovery."""
        for message in self._feed.read(0.02):
            result = decoded(RecoveryResult, message)
            if result is not None:
                self.outcomes[result.failure_id] = result
        found = self.outcomes.get(failure_id)
        return None if found is None else found.status

    def ended(self, reported: FailureEvent, timeout_s: float = 30.0) -> RecoveryResult:
        """Wait for the end of a recovery, and return its outcome."""
        ids = reported.failure_id
        eventually(
            lambda: self.status(ids) not in (None, RecoveryStatus.RUNNING),
            timeout_s,
            f"{reported.type} of {reported.component} ends",
            0.0,
        )
        return self.outcomes[ids]

    def close(self) -> None:
        """Close the connections."""
        self._sender.close()
        self._feed.close()


def actions(config: Config, reported: FailureEvent, awaited: str = "") -> list[str]:
    """The actions in the audit of a failure, once ``awaited`` is among them."""
    if awaited:
        eventually(lambda: awaited in actions(config, reported), 60, f"{awaited} is audited")
    return [r.action for r in read_audit(config) if r.failure_id == reported.failure_id]
