"""The failure that asks a person to decide an agent's unknown effects.

Its component is not an agent, so that the strategies escalate it instead of repairing the agent.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256

from msgspec.structs import replace

from headwater.fleet.components import effects_component
from headwater.fleet.records import DEFAULT_SEVERITY, FailureEvent, FailureType, Route, RouteStatus
from headwater.log.fold import Head
from headwater.log.lifecycle.causes import UNKNOWN_EFFECT, is_cause
from headwater.state.runtime.ledger import (
    CLEAN_UP,
    RecordedEffect,
    advice_after_restore,
    divergence_of,
)
from headwater.state.runtime.started_calls import NO_TOKEN

UNKNOWN, STARTED, FINISHED = "UNKNOWN", "STARTED", "FINISHED"


def effect_status(effect: RecordedEffect, head: Head) -> str:
    """FINISHED; STARTED while the owner that began it may be making the call, and for a
    function's start; else UNKNOWN.
    """
    if not effect.undecided:
        return FINISHED
    if effect.token == NO_TOKEN:
        return STARTED
    return STARTED if head.owned and head.epoch == effect.epoch and not effect.unused else UNKNOWN


def unknown_effects_failure(
    agent_id: str, effects: Sequence[RecordedEffect], now_ms: int, detected_by: str
) -> FailureEvent:
    """The report. The same effects give the same failure id, whichever node reports them."""
    component, type_ = effects_component(agent_id), FailureType.DATA_INCONSISTENCY
    # Not their keys: a failure's id stays readable under encryption, and would confirm a guess.
    marks = (component, *(f"{each.epoch}\0{each.version}" for each in effects))
    if any(each.key == CLEAN_UP for each in effects):  # it may share the token of an undo call
        marks += (CLEAN_UP,)
    listed = ", ".join(f"{each.name} ({each.key!r})" for each in effects[:5])
    more = f" and {len(effects) - 5} more" if len(effects) > 5 else ""
    reason = f"it is not known whether these effects took place: {listed}{more}"
    if diverged := [each for each in effects if each.unused]:
        reason = divergence_of(diverged[0]) + (f"; {reason}" if len(effects) > 1 else "")
    return FailureEvent(
        failure_id=sha256("\0".join(marks).encode(errors="replace")).hexdigest()[:32],
        type=type_,
        severity=DEFAULT_SEVERITY[type_],
        component=component,
        description=(
            f"agent {agent_id} is stopped, because {reason}; decide them with `headwater effects`, "
            f"then start the agent{advice_after_restore(effects)}"
        ),
        context={"effects": [each.key for each in effects[:50]]},
        first_symptom_at=min((each.began_at for each in effects), default=now_ms),
        detected_at=now_ms,
        detected_by=detected_by,
    )


def is_stopped_for_effects(route: Route) -> bool:
    """Whether a node has stopped the agent until its effects are decided."""
    return route.status is RouteStatus.STOPPED and is_cause(route.cause, UNKNOWN_EFFECT)


def restored_failure(route: Route) -> FailureEvent | None:
    """The report for a restored agent that is stopped for its effects. A backup has no failures."""
    if not is_stopped_for_effects(route):
        return None
    failure = unknown_effects_failure(route.agent_id, (), route.updated_at, "restore")
    return replace(failure, description=f"agent {route.agent_id} is stopped: {route.reason}")
