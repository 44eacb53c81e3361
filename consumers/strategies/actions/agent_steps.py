"""Recovery steps about a single agent, such as a stop or a start, and queries about it."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from headwater.errors import AgentNotFound, Unavailable
from headwater.fleet.commands import AgentReplies, epochs_of
from headwater.fleet.records import AgentReport, CommandKind, RecoveryItem, Route, RouteStatus
from headwater.fleet.routes.assignment import Assignment

from ..context import RecoveryContext
from .agent_mover import AgentMover, Origin

_REPLY_S = 15.0
_START_ROUNDS = 3


# Steps.


def send_command(
    context: RecoveryContext,
    name: str,
    command_type: CommandKind,
    agent: str,
    node_id: str,
    arguments: Mapping[str, Any] | None = None,
    timeout_s: float = _REPLY_S,
) -> dict[str, Any]:
    """Send a node a command about an agent, as the recorded step ``name``.

    Returns the step's record. It has ``ok`` and ``error``, and if the node has reported the agent,
    also ``epoch``, ``version`` and further details.
    """

    def act(detail: dict[str, Any]) -> dict[str, Any]:
        commands = context.command(
            detail["node_id"],
            command_type,
            [(agent, kind_of(context, agent))],
            name=name,
            arguments=arguments,
            epochs=detail.get("epochs"),
        )
        replies = context.ask(commands, timeout_s)
        return {
            **detail,
            **replies.details.get(agent, {}),
            "ok": agent in replies.ok,
            "error": replies.errors.get(agent, ""),
        }

    # The recorded epoch keeps a repeated command from reaching a new agent that reuses the id.
    epochs = epochs_of([context.fleet.route(agent)])
    record: dict[str, Any] = context.step(
        name, act, lambda: {"node_id": node_id, "command": command_type.value, "epochs": epochs}
    )
    return record


def stop(context: RecoveryContext, agent: str) -> Origin | None:
    """Make an agent's node release it, so that it can be repaired. This is a recorded step.

    Returns the origin to pass to :func:`start`, or None if the agent need not be started again.
    Raises :class:`Unavailable` if the node does not release the agent.
    """
    route = context.fleet.route(agent)

    def locate() -> dict[str, Any]:
        """The node to stop the agent on, and the kind to start it with. Either may be empty."""
        live = live_route(context, agent)
        if live is not None:
            return {"node_id": live.node_id, "kind": live.kind, "epoch": live.epoch}
        kind = ""
        # A pending route keeps its place in the queue, and nodes take it up by themselves.
        if route is not None and route.needs_node and not route.pending:
            kind = route.kind
        return {"node_id": "", "kind": kind, "epoch": 0}

    def act(detail: dict[str, Any]) -> dict[str, Any]:
        if not detail["node_id"]:
            return detail
        commands = context.command(
            detail["node_id"],
            CommandKind.STOP,
            [(agent, detail["kind"])],
            name="stop",
            # With `handover` the route stays as it is, and does not become STOPPED.
            arguments={"handover": True, "grace_s": 1.0},
            epochs={agent: detail["epoch"]},
        )
        replies = context.ask(commands, _REPLY_S)
        reported = replies.details.get(agent, {})
        # A previous attempt may have stopped the agent: the route stays until the next claim.
        is_stopped = agent in replies.ok or reported.get("absent", False)
        if not is_stopped and live_route(context, agent) is not None:
            raise Unavailable(f"agent {agent!r} was not stopped: {replies.errors.get(agent)}")
        # To release an interrupted agent, its node claims it again, which raises the epoch.
        return {**detail, "epoch": max(detail["epoch"], reported.get("epoch", 0))}

    record = context.step("stop", act, locate)
    return Origin(record["kind"], record["epoch"]) if record["kind"] else None


def start(
    context: RecoveryContext, agent: str, origin: Origin | None, *, excluded: Collection[str] = ()
) -> RecoveryItem:
    """Start an agent on the best node, in recorded steps. ``origin`` comes from :func:`stop`."""
    if origin is None:
        return RecoveryItem(agent_id=agent, ok=True)
    mover = AgentMover(context, {agent: origin}, excluded=excluded)
    for round_number in range(1, _START_ROUNDS + 1):
        mover.move(f"start.{round_number}", [agent])
        if mover.has_moved(agent):
            break
    return mover.items[0]


def keep_stopped(context: RecoveryContext, agent: str, reason: str) -> RecoveryItem:
    """Instead of :func:`start`, see to it that no node runs the agent until a person starts it."""

    def act(_detail: dict[str, Any]) -> None:
        with suppress(AgentNotFound):  # it is deleted, or only programs open it
            context.client.stop(agent, reason=reason)

    context.step("keep-stopped", act)
    return RecoveryItem(agent_id=agent, ok=True)


# Queries.


def live_route(context: RecoveryContext, agent: str) -> Route | None:
    """The agent's route if the agent should run and its node is present, or else None. A node is
    *present* until its failure is reported, or it has been silent for three leases.
    """
    route = context.fleet.route(agent)
    if route is None or not route.needs_node:
        return None
    present = {node.node_id for node in context.fleet.nodes() if node.present}
    return route if route.node_id in present else None


def kind_of(context: RecoveryContext, agent: str) -> str:
    """The kind that the agent's route names; empty if it has no route."""
    route = context.fleet.route(agent)
    return "" if route is None else route.kind


def report_of(context: RecoveryContext, agent: str) -> AgentReport | None:
    """What the heartbeats of the agent's node last reported about the agent."""
    route = context.fleet.route(agent)
    if route is None:
        return None
    process = context.fleet.process(route.node_id)
    return None if process is None else process.agents.get(agent)


def needs_node(context: RecoveryContext, agent: str) -> bool:
    """Whether some node should run the agent. Without a route that is assumed, unless the log shows
    that the agent does not exist.
    """
    route = context.fleet.route(agent)
    return context.fleet.is_unknown(agent) if route is None else route.needs_node


def is_done(context: RecoveryContext, agent: str) -> bool:
    """Whether the agent sleeps, has finished, or was stopped or deleted."""
    route = context.fleet.route(agent)
    if route is None:
        # A missing route means a deletion only if the log confirms it.
        return not context.fleet.is_unknown(agent)
    return route.status in (RouteStatus.DONE, RouteStatus.STOPPED)


def replica_nodes(context: RecoveryContext, agent: str) -> list[str]:
    """The nodes that may have a warm replica of an agent. Its standby comes first, if alive. That
    is the node that would take the agent over. Heartbeats only count replicas, so all present nodes
    that have any follow.
    """
    route = context.fleet.route(agent)
    nodes = context.fleet.nodes()
    if route is None:
        return []
    standbys = Assignment.of_standbys(nodes, context.fleet.partitions)
    standby = standbys.standby(agent, route.kind, route.node_id)
    candidates = []
    if standby and any(node.node_id == standby and node.alive for node in nodes):
        candidates.append(standby)
    for node in nodes:
        has_replicas = node.resources and node.resources.replicas
        if node.present and has_replicas:
            candidates.append(node.node_id)
    return list(dict.fromkeys(candidates))


def errors_of_present_agents(replies: AgentReplies) -> dict[str, str]:
    """The errors by agent, except for agents that the node has reported as absent."""
    return {
        agent: error
        for agent, error in replies.errors.items()
        if "absent" not in replies.details.get(agent, ())
    }
