"""How an incident has ended. Pure.

An incident about an agent also closes when the agent gives up. The process that closes it records
which it was, because what happens to the agent afterwards says nothing about the incident.
"""

from __future__ import annotations

from headwater.fleet.components import agent_named
from headwater.fleet.records import (
    Escalation,
    FailureEvent,
    FailureType,
    RecoveryResult,
    Route,
    RouteStatus,
)
from headwater.log.lifecycle.rules import Situation

ENDING = "ending"
"""The field of a cleared failure's context with its ending."""
RESOLVED, ENDED = "resolved", "ended"

_UNRESOLVED = {
    Situation.EXHAUSTED: "out of attempts",
    Situation.FAILED: "failed or cancelled",  # a route does not say which
    Situation.QUARANTINED: "quarantined",
}

IncidentRecord = FailureEvent | RecoveryResult | Escalation


def is_about_steps(record: IncidentRecord) -> bool:
    """Whether it says that the steps of agents fail or take too long."""
    from headwater.fleet.failures.alerts import condition_name  # `--help` loads no Kafka client

    if isinstance(record, Escalation) and (alert := condition_name(record)):
        return alert in ("AgentFailing", "AgentPaused")
    return record.type is FailureType.TIMEOUT and agent_named(record.component) is not None


def ending_of(record: IncidentRecord, route: Route | None) -> str:
    """The word for an incident that closes while its agent has this route. One about steps is
    resolved only if the agent runs or has a result.
    """
    if route is not None and route.situation in _UNRESOLVED:
        return _UNRESOLVED[route.situation]
    works = route is not None and route.status in (RouteStatus.RUNNING, RouteStatus.DONE)
    return ENDED if is_about_steps(record) and not works else RESOLVED
