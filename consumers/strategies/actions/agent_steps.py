"""Recovery steps about a single agent: stop it, start it, or send its node a command."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from headwater.errors import Unavailable
from headwater.fleet.commands import epochs_of
from headwater.fleet.records import AgentReport, CommandKind, RecoveryItem, Route, RouteStatus
from headwater.fleet.routes.assignment import Assignment

from ..context import RecoveryContext
from .agent_mover import AgentMover, Origin

_ANSWER_S = 15.0


def running(context: RecoveryContext, agent: str) -> Route | None:
    """The agent's route, if the agent should run and its node is present; else None."""
    route = context.fleet.route(agent)
    if route is None or not route.needs_node:
        return None
    present = {node.node_id for node in context.fleet.nodes() if node.present}
    return route if route.node_id in present else None


def report_of(context: RecoveryContext, agent: str) -> AgentReport | None:
    """The agent's state in its node's last heartbeat."""
    route = context.fleet.route(agent)
    process = None if route is None else context.fleet.process(route.node_id)
    return None if process is None else process.agents.get(agent)


def send_command(
    context: RecoveryContext,
    name: str,
    kind: CommandKind,
    agent: str,
    node_id: str,
    arguments: Mapping[str, Any] | None = None,
    timeout_s: float = _ANSWER_S,
) -> dict[str, Any]:
    """A step: send a node a command about an agent. Returns the result: ``ok``, ``error``,
    ``epoch``, ``version`` and further details.
    """

    def act(detail: dict[str, Any]) -> dict[str, Any]:
        route = context.fleet.route(agent)
        sort = "" if route is None else route.kind
        commands = context.command(
            detail["node_id"],
            kind,
            [(agent, sort)],
            name=name,
            arguments=arguments,
            epochs=detail.get("epochs"),
        )
        answers = context.ask(commands, timeout_s)
        return {
            **detail,
            **answers.details.get(agent, {}),
            "ok": agent in answers.ok,
            "error": answers.errors.get(agent, ""),
        }

    epochs = epochs_of([context.fleet.route(agent)])
    result: dict[str, Any] = context.step(
        name, act, lambda: {"node_id": node_id, "command": kind.value, "epochs": epochs}
    )
    return result


def stop(context: RecoveryContext, agent: str) -> Origin | None:
    """A step: have an agent's node release it, so that it can be repaired. Returns where it ran, or
    None if no node ran it. Raises :class:`Unavailable` if the node does not release it.
    """
    route = context.fleet.route(agent)

    def act(detail: dict[str, Any]) -> dict[str, Any]:
        if not detail["node_id"]:
            return detail
        commands = context.command(
            detail["node_id"],
            CommandKind.STOP,
            [(agent, detail["kind"])],
            name="stop",
            arguments={"handover": True, "grace_s": 1.0},
            epochs={agent: detail["epoch"]},
        )
        answers = context.ask(commands, _ANSWER_S)
        # A previous attempt may have stopped it: the route stays until the next claim.
        stopped = agent in answers.ok or answers.details.get(agent, {}).get("absent", False)
        if not stopped and running(context, agent) is not None:
            raise Unavailable(f"agent {agent!r} was not stopped: {answers.errors.get(agent)}")
        # To release an interrupted agent, its node has claimed it again.
        epoch = answers.details.get(agent, {}).get("epoch", 0)
        return {**detail, "epoch": max(detail["epoch"], epoch)}

    def detail() -> dict[str, Any]:
        found = running(context, agent)
        if found is None:
            # A pending route keeps its place in the queue, and nodes take it up by themselves.
            to_run = route is not None and route.needs_node and not route.pending
            return {"node_id": "", "kind": route.kind if route and to_run else "", "epoch": 0}
        return {"node_id": found.node_id, "kind": found.kind, "epoch": found.epoch}

    done = context.step("stop", act, detail)
    return Origin(done["kind"], done["epoch"]) if done["kind"] else None


def replica_nodes(context: RecoveryContext, agent: str) -> list[str]:
    """The nodes that may have a warm replica of an agent, the likeliest first."""
    route, nodes = context.fleet.route(agent), context.fleet.nodes()
    if route is None:
        return []
    standbys = Assignment.of_standbys(nodes, context.fleet.partitions)
    likely = standbys.standby(agent, route.kind, route.node_id)
    likely = likely if any(n.node_id == likely and n.alive for n in nodes) else None
    others = [n.node_id for n in nodes if n.present and n.resources and n.resources.replicas]
    return list(dict.fromkeys([likely, *others] if likely else others))


def start(
    context: RecoveryContext, agent: str, place: Origin | None, *, excluded: Collection[str] = ()
) -> RecoveryItem:
    """A step: start an agent that was stopped, on the best node."""
    if place is None:
        return RecoveryItem(agent_id=agent, ok=True)
    mover = AgentMover(context, {agent: place}, excluded=excluded)
    for turn in (1, 2, 3):
        mover.move(f"start.{turn}", [agent])
        if mover.has_moved(agent):
            break
    return mover.items[0]


def made_progress(report: AgentReport | None, before: Mapping[str, Any]) -> bool:
    """Whether an agent has completed a step or changed its state since ``before``, which has its
    epoch, step and version.
    """
    if report is None:
        return False
    if report.epoch > int(before.get("epoch", 0)):
        return report.step > 0
    return report.step > int(before.get("step", 0)) or report.version > int(
        before.get("version", 0)
    )


def needs_node(context: RecoveryContext, agent: str) -> bool:
    """Whether some node should run the agent."""
    route = context.fleet.route(agent)
    return context.fleet.is_unknown(agent) if route is None else route.needs_node


def is_done(context: RecoveryContext, agent: str) -> bool:
    """Whether the agent's work is finished, or the agent was stopped."""
    route = context.fleet.route(agent)
    if route is None:
        return not context.fleet.is_unknown(agent)
    return route.status in (RouteStatus.DONE, RouteStatus.STOPPED)
