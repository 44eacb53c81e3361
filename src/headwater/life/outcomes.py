"""Whether and how a watched agent has ended, by the rules of a wait for its result."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

from headwater.agent.steps import is_asked_again
from headwater.fleet.status import STATUSES, life_of, situation_of
from headwater.life.lifecycle import Lifecycle
from headwater.life.selecting import glanced_life, route_of_life
from headwater.log.fold import Agent
from headwater.log.rules import RULES, LifeEvent, Reaction, situation_in
from headwater.recovery.bulk import noted_agent
from headwater.state.life import outcome_of
from headwater.state.tagged import to_tagged
from headwater.state.types import NO_TYPES, Types


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchOutcome:
    """How a watched agent ended. ``status`` is "done", "failed", "cancelled" or "deleted"; or
    "paused" or "quarantined" if its failures need a person. ``error`` says why it has no result.
    """

    status: str
    error: str | None = None
    _stored: Any = field(default=None, repr=False)
    _types: Types = field(default=NO_TYPES, repr=False, compare=False)

    @property
    def value(self) -> Any:
        """The value of its :class:`Done`."""
        return self._types.load(self._stored)

    def to_json(self) -> str:
        """``status``, ``value`` and ``error`` as one line of JSON."""
        values = {"status": self.status, "value": to_tagged(self._stored), "error": self.error}
        return json.dumps(values, separators=(",", ":"))


DELETED = WatchOutcome(status="deleted", error="it was deleted")


def outcome_at(lifecycle: Lifecycle, agent: Agent, until: int) -> WatchOutcome | None:
    """The outcome of an agent that has the records below ``until``, unless more work follows."""
    recovery, agent_id, document = lifecycle.recovery, agent.head.agent_id, agent.document
    if (stored := outcome_of(document)) is not None:
        if is_asked_again(lifecycle.context, agent_id, document, until):
            return None
        status, types = STATUSES[situation_in(document)].value, recovery.types
        return WatchOutcome(status=status, error=stored.error, _stored=stored.value, _types=types)
    head, life = glanced_life(recovery, agent_id, until) or noted_agent(recovery, agent_id)
    if head.version != agent.head.version or (route := route_of_life(head, life)) is None:
        return None
    situation = situation_of(head, life_of(document), route, None)
    reaction, status = RULES[situation, LifeEvent.RESULT], STATUSES[situation].value
    if reaction is Reaction.RAISE:
        return WatchOutcome(status=status, error=f"it is {status}: {route.reason}")
    return WatchOutcome(status=status) if reaction is Reaction.RETURN else None
