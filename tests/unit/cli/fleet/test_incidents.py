"""Incidents and their timelines, built from the records of several topics."""

from __future__ import annotations

import msgspec
import pytest

from headwater.cli.fleet.failures import _incident_fields, incident_json
from headwater.errors import PointNotFound
from headwater.fleet.failures.incidents import Incident, find, timeline
from headwater.fleet.records import (
    AuditRecord,
    Escalation,
    EscalationStatus,
    FailureEvent,
    FailureType,
    RecoveryItem,
    RecoveryResult,
    RecoveryStatus,
    Severity,
)

FAILURE = FailureEvent(
    failure_id="abc1",
    type=FailureType.NODE_FAILURE,
    severity=Severity.HIGH,
    component="node:a",
    description="it is silent",
    first_symptom_at=1_000,
    detected_at=1_600,
    detected_by="d",
)


def outcome(status: RecoveryStatus) -> RecoveryResult:
    """The recovery of the failure."""
    return RecoveryResult(
        failure_id="abc1",
        type=FailureType.NODE_FAILURE,
        severity=Severity.HIGH,
        component="node:a",
        strategy="node-failure",
        status=status,
        started_at=1_700,
    )


def escalation(status: EscalationStatus) -> Escalation:
    """The escalation of the failure."""
    return Escalation(
        failure_id="abc1",
        type=FailureType.NODE_FAILURE,
        severity=Severity.HIGH,
        component="node:a",
        message="start a node",
        status=status,
        opened_at=1_800,
    )


@pytest.mark.parametrize(
    ("incident", "status", "is_open"),
    [
        (Incident(failure_id="abc1", failure=FAILURE), "WAITING", True),
        (
            Incident(
                failure_id="abc1",
                failure=FailureEvent.from_record({**FAILURE.to_record(), "resolved": True}),
            ),
            "CLEARED",
            False,
        ),
        (Incident(failure_id="abc1", outcome=outcome(RecoveryStatus.RUNNING)), "RUNNING", True),
        (Incident(failure_id="abc1", outcome=outcome(RecoveryStatus.SKIPPED)), "SKIPPED", False),
        (
            Incident(
                failure_id="abc1",
                outcome=outcome(RecoveryStatus.SUCCEEDED),
                escalation=escalation(EscalationStatus.ACKNOWLEDGED),
            ),
            "SUCCEEDED",
            True,
        ),
        (
            Incident(
                failure_id="abc1",
                outcome=outcome(RecoveryStatus.SUCCEEDED),
                escalation=escalation(EscalationStatus.RESOLVED),
            ),
            "SUCCEEDED",
            False,
        ),
    ],
)
def test_an_incident_is_open_while_recovery_or_escalation_is(
    incident: Incident, status: str, is_open: bool
) -> None:
    """It is closed once the recovery has finished and the escalation is resolved."""
    assert (incident.status, incident.open) == (status, is_open)
    shown = incident_json(incident)
    assert (shown["component"], shown["type"]) == ("node:a", "NODE_FAILURE")


def record(at: int, action: str, failure_id: str = "abc1") -> AuditRecord:
    """An audit record."""
    return AuditRecord(
        at=at, actor="strategy:s", action=action, component="node:a", failure_id=failure_id
    )


def test_a_timeline_starts_with_the_first_symptom_and_follows_the_log() -> None:
    """In log order, whatever the writers' clocks say; other failures are left out."""
    incident = Incident(failure_id="abc1", failure=FAILURE)
    records = [
        record(1_600, "failure.detected"),
        record(1_700, "recovery.begun"),
        record(1_700, "recovery.begun"),
        record(1_650, "recovery.begun", "other"),
        record(1_690, "step.begun"),
    ]
    found = timeline(incident, records)
    assert [(m.action, m.after_ms) for m in found] == [
        ("first.symptom", 0),
        ("failure.detected", 600),
        ("recovery.begun", 700),
        ("step.begun", 690),
    ]


def test_an_incident_is_found_by_the_start_of_its_id() -> None:
    """If exactly one id matches."""
    some = [Incident(failure_id=name, failure=FAILURE) for name in ("abc1", "abd2")]
    assert find(some, "abc").failure_id == "abc1"
    with pytest.raises(PointNotFound, match="2 failures"):
        find(some, "ab")
    with pytest.raises(PointNotFound, match="no failure"):
        find(some, "x")


def test_all_agents_of_a_recovery_are_counted() -> None:
    """The record of a large node's recovery has room for the items of some only."""
    result = msgspec.structs.replace(
        outcome(RecoveryStatus.SUCCEEDED),
        items=[RecoveryItem(agent_id=name, ok=True, node_id="b") for name in "aaaaaa"],
        metrics={"agents": 10_000.0, "agents_recovered": 9_999.0},
    )
    shown = dict(_incident_fields(Incident(failure_id="abc1", outcome=result)))
    assert (
        shown["agents"] == "9,999 of 10,000 recovered, a on b, a on b, a on b, a on b, a on b, ..."
    )


@pytest.mark.parametrize(("status", "failed"), [("SUCCEEDED", False), ("ESCALATED", True)])
def test_only_a_failed_recovery_is_called_failed(status, failed):
    opened = escalation(EscalationStatus.OPEN)
    found = Incident(failure_id="abc1", outcome=outcome(RecoveryStatus(status)), escalation=opened)
    assert ("failed" in found.advice, "acknowledge" in found.advice) == (failed, not failed)
    assert ("next" in dict(_incident_fields(found))) is not failed


@pytest.mark.parametrize(
    ("kind", "component", "command"),
    [
        (FailureType.DATA_INCONSISTENCY, "effects:pay-1", "`headwater effects --agent=pay-1`"),
        (FailureType.NODE_FAILURE, "compactor:a", "`headwater compact`"),
    ],
)
def test_the_advice_for_a_failure_is_that_of_its_alert(kind, component, command):
    opened = escalation(EscalationStatus.OPEN)
    opened = msgspec.structs.replace(opened, type=kind, component=component)
    found = Incident(
        failure_id="abc1", outcome=outcome(RecoveryStatus.ESCALATED), escalation=opened
    )
    assert found.advice.endswith(command)
