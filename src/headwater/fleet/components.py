"""Components that failures name: ``agent:ID``, ``events:PARTITION``, ``partition:ID,ID`` (nodes),
``backup:ADDRESS``, ``source:KIND/TOPIC``, ``feed:TOPIC``, an agent's ``effects:ID`` and
``report:ID``, and processes by role, as ``node:ID``, ``client:NAME`` and ``compactor:NAME``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

from headwater.errors import TerminalError
from headwater.fleet.records import (
    UNDER_WAY,
    FailureType,
    ProcessRole,
    RecoveryResult,
    StepState,
)

SERVICES: Mapping[ProcessRole, str] = {
    ProcessRole.COMPACTOR: "compact",
    ProcessRole.RETENTION: "retain",
    ProcessRole.DETECTOR: "detect",
    ProcessRole.STRATEGIES: "heal",
    ProcessRole.BACKUP: "backup run",
    ProcessRole.INSIGHTS: "insights",
}
"""The services, with the command of ``headwater`` that starts each."""

THAW = "thaw"
"""The step of a recovery that makes isolated nodes writable again."""


class NotAnAgent(TerminalError):
    """A component is not an agent, so recovering one agent does not resolve its failure."""


def process_component(role: ProcessRole, name: str) -> str:
    """The component of a process."""
    return f"{role.lower()}:{name}"


def role_of(component: str) -> ProcessRole | None:
    """The role of the process that a component names; None if it is not a process."""
    with suppress(ValueError):
        return ProcessRole(component.partition(":")[0].upper())
    return None


def node_component(node_id: str) -> str:
    """The component of a node."""
    return process_component(ProcessRole.NODE, node_id)


def agent_component(agent_id: str) -> str:
    """The component of an agent."""
    return f"agent:{agent_id}"


def kind_component(kind: str) -> str:
    """The component of all agents of a kind."""
    return f"kind:{kind}"


def events_component(partition: int) -> str:
    """The component of a partition of the events topic."""
    return f"events:{partition}"


def partition_component(node_ids: Iterable[str]) -> str:
    """The component of a network partition, by the nodes of its minority."""
    return f"partition:{','.join(sorted(node_ids))}"


def backup_component(address: str) -> str:
    """The component of a backup."""
    return f"backup:{address}"


def source_component(kind: str, topic: str) -> str:
    """The component of a kind's source."""
    return f"source:{kind}/{topic}"


def feed_component(topic: str) -> str:
    """The component of a feed."""
    return f"feed:{topic}"


def effects_component(agent_id: str) -> str:
    """The component of an agent's effects."""
    return f"effects:{agent_id}"


def agent_with_effects(component: str) -> str | None:
    """The agent whose effects a component names; None for any other component."""
    kind, _, agent_id = component.partition(":")
    return agent_id if kind == "effects" else None


def report_component(agent_id: str) -> str:
    """The component of the failures that users report about an agent."""
    return f"report:{agent_id}"


def reported_agent(component: str) -> str | None:
    """The agent whose reports a component names; None for any other component."""
    kind, _, agent_id = component.partition(":")
    return agent_id if kind == "report" else None


def agent_named(component: str) -> str | None:
    """The agent that a component names, or whose effects or reports it does; else None."""
    kind, _, agent_id = component.partition(":")
    return agent_id if kind in ("agent", "effects", "report") else None


def components_of(agent_id: str) -> tuple[str, ...]:
    """The components for which :func:`agent_named` returns this agent."""
    return agent_component(agent_id), effects_component(agent_id), report_component(agent_id)


def nodes_of(component: str) -> list[str]:
    """The nodes that a component names; empty for one that is neither a node nor a partition."""
    kind, _, names = component.partition(":")
    if kind == "node":
        return [names]
    return names.split(",") if kind == "partition" else []


def isolated_nodes(result: RecoveryResult) -> list[str]:
    """The nodes that a recovery isolates: the minority of a network partition, from when they are
    read-only until they are writable again.
    """
    if result.type is not FailureType.NETWORK_PARTITION or result.status not in UNDER_WAY:
        return []
    done = {step.name.partition(".")[2] for step in result.steps if step.state is StepState.DONE}
    return [] if THAW in done else nodes_of(result.component)


def agent_of(component: str) -> str:
    """The agent that a component names. Raises :class:`NotAnAgent`."""
    kind, _, agent_id = component.partition(":")
    if kind != "agent":
        raise NotAnAgent(f"{component} is not an agent; it needs a manual repair")
    return agent_id
