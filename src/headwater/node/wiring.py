"""What a host needs from the node around it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from headwater.fleet.records import Route
from headwater.node.steps.agent_slot import AgentSlot, StepChecks
from headwater.recovery import Recovered


@dataclass(frozen=True, slots=True, kw_only=True)
class HostWiring(StepChecks):
    """No field has a default, since a missing one would disable a safety check in silence."""

    bars_claim: Callable[[str], bool]
    """Whether a cancellation or deletion holds an agent that has no node."""
    announce: Callable[[AgentSlot, Callable[[], object]], object]
    """Makes a call once a heartbeat has reported the slot."""
    route: Callable[[str], Route | None]
    """The last route of an agent that the node has read."""
    replicas: Callable[[Iterable[str]], Mapping[str, Recovered]]
    """Takes the warm replicas of agents that are about to be claimed."""
    on_lost: Callable[[AgentSlot], None]
    """Called with an agent that the log says this process no longer owns."""
