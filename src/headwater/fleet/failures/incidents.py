"""Incidents: each failure with its recovery, its escalation and its timeline."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from headwater.config import Config
from headwater.errors import PointNotFound
from headwater.fleet.failures.endings import ENDING, ending_of
from headwater.fleet.failures.reports import is_report, shown_description, shown_type
from headwater.fleet.records import (
    AuditRecord,
    Escalation,
    EscalationStatus,
    FailureEvent,
    RecoveryResult,
    RecoveryStatus,
)

WAITING = "WAITING"
"""Status of a failure that no strategy has handled yet."""
CLEARED = "CLEARED"
"""Status of a failure that ended before a strategy handled it."""

INCIDENT_TOPICS = ("recovery", "outcomes", "escalations")
FINISHED = frozenset({RecoveryStatus.SUCCEEDED, RecoveryStatus.SKIPPED})


@dataclass(frozen=True, slots=True, kw_only=True)
class Incident:
    """A failure with its recovery and escalation. ``failure`` or ``outcome`` may be missing: each
    is read from its own topic, which may have expired. The alert of a condition has neither.
    ``verdict`` is that of the drill that has caused it, if the reader knows it.
    """

    failure_id: str
    failure: FailureEvent | None = None
    outcome: RecoveryResult | None = None
    escalation: Escalation | None = None
    verdict: str = ""

    @property
    def _known(self) -> FailureEvent | RecoveryResult | Escalation:
        known = self.failure or self.outcome or self.escalation
        assert known is not None
        return known

    @property
    def type(self) -> str:
        """The failure type, or REPORTED for a user's report."""
        return shown_type(self._known)

    @property
    def severity(self) -> str:
        """The severity."""
        return self._known.severity.value

    @property
    def component(self) -> str:
        """The component that failed, such as ``node:a``."""
        return self._known.component

    @property
    def description(self) -> str:
        """One sentence."""
        known = self._known
        return shown_description(known) if isinstance(known, FailureEvent) else known.message

    @property
    def first_symptom_at(self) -> int:
        """When the failure began, in milliseconds since 1970."""
        if self.failure is not None:
            return self.failure.first_symptom_at
        return self.detected_at

    @property
    def detected_at(self) -> int:
        """When the failure was detected, in milliseconds since 1970."""
        known = self._known
        if isinstance(known, FailureEvent):
            return known.detected_at
        return known.opened_at if isinstance(known, Escalation) else known.started_at

    @property
    def cleared(self) -> bool:
        """Whether the detectors no longer see the failure."""
        return self.failure is not None and self.failure.resolved

    @property
    def status(self) -> str:
        """The status of the recovery."""
        if self.outcome is not None:
            return self.outcome.status.value
        if isinstance(known := self._known, Escalation):
            over = known.status is EscalationStatus.RESOLVED
            return CLEARED if over else RecoveryStatus.ESCALATED.value
        return CLEARED if self.cleared else WAITING

    @property
    def needs_person(self) -> bool:
        """Whether it is escalated and not acknowledged."""
        return self.escalation is not None and self.escalation.status is EscalationStatus.OPEN

    @property
    def advice(self) -> str:
        """Why it is escalated, and what a person does about it."""
        if self.escalation is not None:
            from headwater.fleet.failures.alerts import Alert

            alert = Alert.of(self.escalation)
            if alert.name != "Escalation" or self._known is self.escalation:
                return f"{alert.advice} Run `{alert.command}`"
        see = "see `headwater incident ID`"
        if self.status in FINISHED:
            return f"reported for review: {see}, then close it with `headwater acknowledge ID`"
        if self.status == RecoveryStatus.RUNNING:
            return f"automatic recovery is still running: {see}"
        if is_report(self._known):
            return f"your detector reported it: {see}, repair it, then `headwater resolve ID`"
        return f"automatic recovery failed: {see}, repair it, then `headwater resolve ID`"

    @property
    def stage(self) -> str:
        """The status for the operator: of the escalation if it is open, else of the recovery."""
        if self.needs_person:
            return "ESCALATED"
        if self.escalation is not None and self.escalation.status is EscalationStatus.ACKNOWLEDGED:
            return "ACKNOWLEDGED"
        return self.status

    @property
    def open(self) -> bool:
        """Whether automation or a person still has to act."""
        if self.escalation is not None and self.escalation.status is not EscalationStatus.RESOLVED:
            return True
        return self.status != CLEARED and self.status not in FINISHED

    @property
    def ending(self) -> str:
        """The word for a closed incident, as recorded when it closed."""
        if self.escalation is not None and self.escalation.ending:
            return self.escalation.ending
        if self.failure is not None and ENDING in self.failure.context:
            return str(self.failure.context[ENDING])
        return ending_of(self._known, None)

    @property
    def is_of_drill(self) -> bool:
        """Whether it concerns only a drill's own agents or processes, and so harms nothing."""
        from headwater.fleet.failures.drills import is_marked

        if self.escalation is not None and self.escalation.drill:
            return True
        return self.failure is not None and is_marked(self.failure)


def read_incidents(config: Config) -> list[Incident]:
    """All incidents in the log, newest first."""
    from headwater.concurrency.threads import together
    from headwater.fleet.tables import read_tables  # `--help` does not load Kafka's client

    reads = (partial(read_tables, config, {topic: "beginning"}) for topic in INCIDENT_TOPICS)
    of = dict(zip(INCIDENT_TOPICS, together(*reads), strict=True))
    return join_incidents(
        of["recovery"].failures, of["outcomes"].outcomes, of["escalations"].escalations
    )


def join_incidents(
    failures: Mapping[str, FailureEvent],
    outcomes: Mapping[str, RecoveryResult],
    escalations: Mapping[str, Escalation],
) -> list[Incident]:
    """The incidents of the newest records by failure id, newest first."""
    found = [
        Incident(
            failure_id=each,
            failure=failures.get(each),
            outcome=outcomes.get(each),
            escalation=escalations.get(each),
        )
        for each in failures.keys() | outcomes.keys() | escalations.keys()
    ]
    return sorted(found, key=lambda i: (i.detected_at, i.failure_id), reverse=True)


def find(incidents: Iterable[Incident], prefix: str) -> Incident:
    """The incident whose id starts with ``prefix``. Raises :class:`PointNotFound` if there is none,
    or more than one.
    """
    found = [each for each in incidents if each.failure_id.startswith(prefix)]
    if not found:
        raise PointNotFound(f"no failure has an id that starts with {prefix!r}")
    if len(found) > 1:
        ids = ", ".join(each.failure_id[:16] for each in found[:5])
        raise PointNotFound(f"{len(found)} failures have ids that start with {prefix!r}: {ids}")
    return found[0]


@dataclass(frozen=True, slots=True, kw_only=True)
class TimelineEntry:
    """One line of an incident's timeline; ``after_ms`` counts from the first symptom."""

    at: int
    after_ms: int
    actor: str
    action: str
    message: str
    detail: dict[str, Any]
    reason: str = ""


def timeline(incident: Incident, records: Iterable[AuditRecord]) -> list[TimelineEntry]:
    """The first symptom, and the audit records of the failure in log order.

    Duplicates are left out: a strategy that restarts may write a record again.
    """
    start = incident.first_symptom_at
    found = [
        TimelineEntry(
            at=start,
            after_ms=0,
            actor="",
            action="first.symptom",
            message="",  # the record of its detection has the description
            detail={} if incident.failure is None else incident.failure.context,
        )
    ]
    seen: set[tuple[str, int, str, str]] = set()
    for each in records:
        key = (each.actor, each.at, each.action, each.message)
        if each.failure_id == incident.failure_id and key not in seen:
            seen.add(key)
            found.append(
                TimelineEntry(
                    at=each.at,
                    after_ms=each.at - start,
                    actor=each.actor,
                    action=each.action,
                    message=each.message,
                    detail=each.detail,
                    reason=each.reason,
                )
            )
    return found
