"""The interface of a detector, and its findings."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, NamedTuple, Protocol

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

_GONE_LEASES = 5

Silence = Callable[[NodeProcess, float], float]
"""Given a process and a time: for how many seconds it has certainly sent no heartbeat."""


def since_read(process: NodeProcess, now_s: float) -> float:
    """The `Silence` that assumes undelayed heartbeats: the time since the last one was read."""
    return now_s - process.read_s


def is_gone(process: NodeProcess | None, silent_s: Silence, now_s: float) -> bool:
    """Whether a node is unknown, or has been silent for so long that its last report is stale."""
    return process is None or silent_s(process, now_s) > _GONE_LEASES * process.lease_s


class DedupKey(NamedTuple):
    """What a failure is about. Successive failures share a key, but at most one of them is open."""

    type: FailureType
    component: str
    subject: str


def dedup_key(failure: Finding | FailureEvent) -> DedupKey:
    """The key of a finding, or of a reported failure."""
    return DedupKey(failure.type, failure.component, failure.subject)


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """A failure that a detector sees now.

    ``mark`` distinguishes this failure from earlier ones of the same type, component and subject.
    Take it from the log, without clocks or names of detectors, so that every instance gives the
    failure the same id. The id is readable under encryption, so the mark must contain neither
    content nor a hash of content.
    """

    type: FailureType
    component: str
    mark: tuple[str, ...]
    description: str
    first_symptom_at: int
    """In milliseconds since 1970."""
    context: dict[str, Any] = field(default_factory=dict)
    severity: Severity | None = None
    """None for the default severity of the type."""
    subject: str = ""
    """The affected part of the component."""

    @property
    def failure_id(self) -> str:
        """The id that every instance computes for this failure: 32 hexadecimal digits."""
        parts = (self.type.value, self.component, self.subject, *self.mark)
        return sha256("\0".join(parts).encode()).hexdigest()[:32]

    @property
    def topic(self) -> DedupKey:
        """The type, component and subject, which later failures share. It is no Kafka topic."""
        return dedup_key(self)

    def event(self, now_ms: int, detected_by: str) -> FailureEvent:
        """The record for the recovery topic."""
        context = dict(self.context)
        if self.subject:
            context[SUBJECT] = self.subject
        return FailureEvent(
            failure_id=self.failure_id,
            type=self.type,
            severity=self.severity or DEFAULT_SEVERITY[self.type],
            component=self.component,
            description=self.description,
            context=context,
            first_symptom_at=self.first_symptom_at,
            detected_at=now_ms,
            detected_by=detected_by,
        )


def reporting_partition(component: str, agents_partitions: int) -> int:
    """The heartbeats partition whose owner reports failures of a component.

    For a node it is the partition of its heartbeats. For an agent it follows from the partition of
    its events, so that the instance that audits the agent reports it.
    """
    component_type, _, name = component.partition(":")
    heartbeats_partitions = HEARTBEATS.partitions or 1
    if component_type == "events":
        return int(name) % heartbeats_partitions
    if component_type == "agent":
        return partition_of(name.encode(), agents_partitions) % heartbeats_partitions
    key = name if component_type == "node" else component
    return partition_of(key.encode(), heartbeats_partitions)


class Detector(Protocol):
    """Finds one type of failure. The service passes it heartbeats and metrics, and then asks for
    its findings. Times are in seconds of a monotonic clock.
    """

    @property
    def type(self) -> FailureType:
        """The type of failure."""
        ...

    def findings(self, now_s: float) -> Iterable[Finding]:
        """The failures that exist now."""
        ...

    def is_own(self, event: FailureEvent) -> bool:
        """Whether ``event``, a failure of this detector's type, is one that the detector finds, in
        any instance or release. Only such a failure is passed to :meth:`cleared`.
        """
        ...

    def cleared(self, event: FailureEvent, now_s: float) -> str:
        """Why a reported failure has ended; empty if it has not, or if that is unknown."""
        ...
