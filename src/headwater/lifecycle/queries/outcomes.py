"""Whether and how an agent has ended: the one rule of ``result``, ``call`` and ``watch``."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes.status import STATUSES, life_of, situation_of
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.lifecycle.queries.finder import glanced_life, route_of_life
from headwater.lifecycle.queries.route_lookup import stands_in
from headwater.log.fold import Head
from headwater.log.lifecycle.rules import RULES, LifeEvent, Reaction, situation_in
from headwater.producer.steps.cycle import reopening_message_id
from headwater.recovery import Recovered
from headwater.recovery.bulk import read_head_and_life
from headwater.state.model import Document
from headwater.state.runtime.lifecycle import outcome_of
from headwater.state.tagged import to_tagged
from headwater.state.values.conversion import NO_TYPES, Types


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
        value = to_tagged(NO_TYPES.load(self._stored))
        values = {"status": self.status, "value": value, "error": self.error}
        return json.dumps(values, separators=(",", ":"))


DELETED = WatchOutcome(status="deleted", error="it was deleted")


STATUS_KINDS = frozenset({"BARRIER", "RESTORE", "RELEASE", "DELETE"})
"""After these records, a waiter reads the status again. A pause or a quarantine is not in the
state, but in a note: a BARRIER, which may also precede the owner's last change and its release.
"""


def outcome_at(lifecycle: Lifecycle, found: Recovered, until: int) -> WatchOutcome | None:
    """The outcome of an agent that has the records below ``until``, unless more work follows."""
    if outcome_of(document := found.agent.document) is not None:
        return stored_outcome(lifecycle, found.agent_id, document, until)
    head, route = read_status(lifecycle, found.agent_id, until)
    return outcome_by_status(lifecycle, found, route) if head.version == found.version else None


def stored_outcome(
    lifecycle: Lifecycle, agent_id: str, document: Document, until: int | None
) -> WatchOutcome | None:
    """The outcome in a state, unless a message below the offset ``until`` reopens the agent."""
    if (stored := outcome_of(document)) is None:
        return None
    if until is not None and reopening_message_id(lifecycle.context, agent_id, document, until):
        return None
    status, types = STATUSES[situation_in(document)].value, lifecycle.recovery.types
    return WatchOutcome(status=status, error=stored.error, _stored=stored.value, _types=types)


def read_status(
    lifecycle: Lifecycle, agent_id: str, until: int | None = None
) -> tuple[Head, Route | None]:
    """An agent's head, and its route as the log has it. With ``until``, it needs no request if the
    connection has followed the records below that offset.
    """
    recovery = lifecycle.recovery
    glanced = None if until is None else glanced_life(recovery, agent_id, until)
    head, life = glanced or read_head_and_life(recovery, agent_id)
    if not life.kind:  # a release of format 3 has noted no start, or there was none
        recent = lifecycle.directory.recent_route(agent_id)
        is_known = recent.holds_for(head) or stands_in(recovery, agent_id, life)
        return head, recent.route if is_known else lifecycle.directory.route(agent_id)
    return head, route_of_life(head, life)


def may_have_ended(route: Route | None) -> bool:
    """False if :func:`outcome_by_status` is None for any state, which then need not be read."""
    return route is not None and (route.given_up or route.status is RouteStatus.DONE)


def outcome_by_status(
    lifecycle: Lifecycle, found: Recovered, route: Route | None
) -> WatchOutcome | None:
    """The outcome of an agent whose state has none: it needs a person, or was never started."""
    situation = situation_of(found.head, life_of(found.agent.document), route, None)
    reaction, status = RULES[situation, LifeEvent.RESULT], STATUSES[situation].value
    if route is None or reaction is Reaction.WAIT or not lifecycle.lives.is_routed(found, route):
        return None
    error = f"it is {status}: {route.reason}" if reaction is Reaction.RAISE else None
    return WatchOutcome(status=status, error=error)
