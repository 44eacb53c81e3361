"""The interface of a detector, and its findings."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, Protocol

from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import (
    DEFAULT_SEVERITY,
    SUBJECT,
    FailureEvent,
    FailureType,
    Severity,
)
from headwater.kafka.topics.setup import HEARTBEATS
from headwater.log.chain import partition_of

Topic = tuple[FailureType, str, str]
"""Type, component and subject of a failure. At most one failure of each topic is open."""


Silence = Callable[[NodeProcess, float], float]
"""For how many seconds a process had certainly sent no heartbeat at a time."""


def since_read(process: NodeProcess, now_s: float) -> float:
    """The time since its last heartbeat was read, for heartbeats that are never delayed."""
    return now_s - process.read_s


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """A failure that a detector sees now.

    ``mark`` distinguishes this failure from earlier ones of the same topic. It comes from the log,
    without clocks or names of detectors, so every instance gives the failure the same id. The id is
    readable under encryption, so the mark has neither content nor a hash of content.
    ``subject`` is the affected part of the component. ``first_symptom_at`` is in milliseconds since
    1970.
    """

    type: FailureType
    component: str
    mark: tuple[str, ...]
    description: str
    first_symptom_at: int
    context: dict[str, Any] = field(default_factory=dict)
    severity: Severity | None = None
    subject: str = ""

    @property
    def failure_id(self) -> str:
        """32 hexadecimal digits."""
        parts = (self.type.value, self.component, self.subject, *self.mark)
        return sha256("\0".join(parts).encode()).hexdigest()[:32]

    @property
    def topic(self) -> Topic:
        """The topic, which later failures share."""
        return self.type, self.component, self.subject

    def event(self, now_ms: int, detected_by: str) -> FailureEvent:
        """The record for the recovery topic."""
        return FailureEvent(
            failure_id=self.failure_id,
            type=self.type,
            severity=self.severity or DEFAULT_SEVERITY[self.type],
            component=self.component,
            description=self.description,
            context=self.context | ({SUBJECT: self.subject} if self.subject else {}),
            first_symptom_at=self.first_symptom_at,
            detected_at=now_ms,
            detected_by=detected_by,
        )


def topic_of(event: FailureEvent) -> Topic:
    """The topic of a failure record."""
    return event.type, event.component, event.subject


def reporting_partition(component: str, agents_partitions: int) -> int:
    """The heartbeats partition whose owner reports failures of a component.

    For a node it is the partition of its heartbeats. For an agent it follows from the partition of
    its events, so that the instance that audits the agent reports it.
    """
    kind, _, name = component.partition(":")
    places = HEARTBEATS.partitions or 1
    if kind == "events":
        return int(name) % places
    if kind == "agent":
        return partition_of(name.encode(), agents_partitions) % places
    return partition_of((name if kind == "node" else component).encode(), places)


class Detector(Protocol):
    """Finds one type of failure. The service passes it heartbeats and metrics before; times are in
    seconds of a monotonic clock.
    """

    @property
    def type(self) -> FailureType:
        """The type of failure."""
        ...

    def findings(self, now_s: float) -> Iterable[Finding]:
        """The failures that exist now."""
        ...

    def is_own(self, event: FailureEvent) -> bool:
        """Whether a failure of its type is one that it finds, in any instance or release. Only such
        a failure is passed to :meth:`cleared`.
        """
        ...

    def cleared(self, event: FailureEvent, now_s: float) -> str:
        """Why a reported failure has ended; empty if it has not, or if that is unknown."""
        ...
