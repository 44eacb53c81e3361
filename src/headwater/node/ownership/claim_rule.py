"""The rule by which a node or a Harness decides whether to claim an agent, and a claim's result.

`AgentHost.claim` then makes the claim, unless the node has begun to drain.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto

from headwater.fleet.records import Route
from headwater.log.lifecycle.causes import (
    COMMANDED,
    ERROR,
    OTHER_CODE,
    UNKNOWN_EFFECT,
    Cause,
    is_cause,
)
from headwater.node.hosted import AgentKind
from headwater.node.steps.agent_slot import AgentSlot

Pauses = Mapping[str, tuple[str, Cause | None]]
"""The reason and the cause of each paused agent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimResult:
    """The result of claiming one agent: its slot, or an error."""

    agent_id: str
    slot: AgentSlot | None = None
    error: str = ""
    cause: Cause = ERROR
    unprovable: bool = False
    """Whether the error is that nothing verifies the agent's state."""
    owned: bool = False
    """Whether the error is that another process has the agent."""


def is_lasting(cause: Cause | None) -> bool:
    """Whether a pause with this cause outlasts a move. The new node may have the code that the
    agent waits for, and its next step repeats the stop for an unknown effect.
    """
    return not (is_cause(cause, OTHER_CODE) or is_cause(cause, UNKNOWN_EFFECT))


class RouteAction(Enum):
    """What a node does about an agent that it does not have."""

    CLAIM = auto()
    QUEUE = auto()
    """Claim it once it has a place within ``max_running`` or ``max_running_per_label``."""
    IGNORE = auto()


def route_action(route: Route, kind: AgentKind | None) -> RouteAction:
    """The action for a route. ``kind`` is the node's class for it, or None if it has none."""
    if kind is None or not route.needs_node or route.needed_version > (kind.state_version or 1):
        return RouteAction.IGNORE
    # A command, or an upgrade that has waited for this code, must not wait for the backlog too.
    is_urgent = route.needed_version or is_cause(route.cause, COMMANDED)
    if (kind.max_running or kind.max_running_per_label) and route.pending and not is_urgent:
        return RouteAction.QUEUE
    return RouteAction.CLAIM
