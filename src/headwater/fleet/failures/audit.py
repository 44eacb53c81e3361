"""The audit: detections, decisions, actions and their results, in order."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Any

from confluent_kafka import Message

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.fleet.clients import FleetConsumer, FleetProducer, decoded
from headwater.fleet.components import agent_named
from headwater.fleet.failures.reports import shown_description, shown_type
from headwater.fleet.records import AuditRecord, FailureEvent
from headwater.kafka.produce.delivery import DeliveryReport
from headwater.kafka.topics.rewritten import in_first_order, is_copy

_POLL_S = 0.5


def audit_record(
    actor: str,
    action: str,
    component: str,
    *,
    failure_id: str = "",
    message: str = "",
    detail: Mapping[str, Any] | None = None,
    reason: str = "",
) -> AuditRecord:
    """An audit record with the present time."""
    return AuditRecord(
        at=wall_ms(),
        actor=actor,
        action=action,
        component=component,
        failure_id=failure_id,
        message=message,
        detail=dict(detail or {}),
        reason=reason,
    )


def failure_record(actor: str, event: FailureEvent, message: str) -> AuditRecord:
    """The audit record of a failure's detection, or of its end."""
    return audit_record(
        actor,
        "failure.resolved" if event.resolved else "failure.detected",
        event.component,
        failure_id=event.failure_id,
        message=message,
        detail=event.context | {"type": shown_type(event), "severity": event.severity.value},
    )


def report_audit(actor: str, report: FailureEvent) -> AuditRecord:
    """The audit record of a user's report, or of its end."""
    message = "the report was cleared" if report.resolved else shown_description(report)
    return failure_record(actor, report, message)


def audit(
    sender: FleetProducer, actor: str, action: str, component: str, **fields: Any
) -> DeliveryReport:
    """Send an :func:`audit_record` without waiting for its acknowledgement."""
    record = audit_record(actor, action, component, **fields)
    return sender.send("audit", record.failure_id or component, record)


def read_audit(
    config: Config, since_ms: int | None = None, *, follow: bool = False
) -> Iterator[AuditRecord]:
    """The audit records until now, oldest first, optionally from ``since_ms`` (since 1970) on.
    With ``follow`` also those to come, without end.
    """
    feed = FleetConsumer(config, "audit", "beginning" if since_ms is None else since_ms)
    try:
        for message in chain(in_first_order(feed.read_all()), _to_come(feed) if follow else ()):
            record = decoded(AuditRecord, message)
            if record is not None and not (is_copy(message) and record.at < (since_ms or 0)):
                yield record
    finally:
        feed.close()


def _to_come(feed: FleetConsumer) -> Iterator[Message]:
    while True:
        yield from (message for message in feed.read(_POLL_S) if not is_copy(message))


def is_about_agent(record: AuditRecord, agent_id: str) -> bool:
    """Whether a record is about an agent, or names it among others in its details."""
    return agent_named(record.component) == agent_id or _names(record.detail, agent_id)


def _names(value: Any, agent_id: str) -> bool:
    if isinstance(value, Mapping):
        return agent_id in value or any(_names(each, agent_id) for each in value.values())
    if isinstance(value, list):
        return any(_names(each, agent_id) for each in value)
    return bool(value == agent_id)
