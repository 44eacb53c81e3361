"""Relieves a live node: migrates its heaviest agents to other nodes, or throttles their steps."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from headwater.fleet.commands import AgentReplies, awaits_calls, epochs_of
from headwater.fleet.records import AgentMode, AgentReport, Command, CommandKind, RecoveryItem
from headwater.fleet.sizes import pieces
from headwater.log.lifecycle.causes import ERROR, NO_ROOM, is_cause, parse_refusal

from ..context import HandedOver, RecoveryContext, unanswered
from ..runs.journal import THROTTLE
from .agent_mover import AgentMover, Origin, Origins, placement_steps, planned_agents
from .agent_steps import errors_of_present_agents, kind_of

_BASE_BYTES = 64 << 10
"""An agent's memory in addition to its state: session, task, buffers."""
_REPLY_S = 30.0


# Choosing agents.


@dataclass(frozen=True, slots=True, kw_only=True)
class ShedPolicy:
    """How much load a node gives away."""

    goal: float = 0.7
    """The share of the resource that the node should use afterwards."""
    most: float = 0.5
    """The largest fraction of the node's agents that moves at a time."""


def weight_of(agent: AgentReport) -> int:
    """The approximate memory of an agent, in bytes."""
    return agent.size_bytes + _BASE_BYTES


def heaviest(
    agents: Iterable[AgentReport], share: float, shed: ShedPolicy | None = None
) -> list[str]:
    """The agents that a node should give away, heaviest first, while it uses ``share`` of a
    resource.

    The use of the resource is assumed to be proportional to the agents' weight. If ``share`` is
    above the goal and any agent can move, at least one is chosen.
    """
    shed = shed or ShedPolicy()
    movable = [agent for agent in agents if agent.state not in (AgentMode.DONE, AgentMode.GONE)]
    movable.sort(key=lambda agent: (-weight_of(agent), agent.agent_id))
    if not movable or share <= shed.goal:
        return []
    excess_bytes = sum(map(weight_of, movable)) * (share - shed.goal) / share
    most_agents = max(1, int(len(movable) * shed.most))
    chosen: list[str] = []
    chosen_bytes = 0
    for agent in movable[:most_agents]:
        chosen.append(agent.agent_id)
        chosen_bytes += weight_of(agent)
        if chosen_bytes >= excess_bytes:
            break
    return chosen


# Migrating agents.


def move_away(
    context: RecoveryContext, name: str, node_id: str, agents: Sequence[str], *, waits: bool = True
) -> list[RecoveryItem]:
    """Migrate agents from a live node to others, in recorded steps. An agent that gets no new node
    stays. Returns the result for each agent, unless it has left the node by itself.

    If an agent is in a call that is not idempotent, the node migrates it after that call. With
    ``waits=False`` this function returns before then, and has no result for such an agent.
    """
    # The first step runs even without agents, since another instance may have begun it.
    batches = pieces(agents) if agents else [[]]
    items: list[RecoveryItem] = []
    for number, batch in enumerate(batches):
        step = f"{name}.{number}" if number else name
        items += _move_batch_away(context, step, node_id, batch, waits=waits)
    return items


def _move_batch_away(
    context: RecoveryContext, name: str, node_id: str, agents: Sequence[str], *, waits: bool
) -> list[RecoveryItem]:
    """Migrate agents in one step, and try other nodes for the ones that a full node refuses."""
    origins = _origins_on(context, node_id, set(agents))
    epochs = epochs_of(map(context.fleet.route, origins))
    mover = AgentMover(context, origins, excluded={node_id})

    def migrate(step: str, plan: dict[str, Any]) -> dict[str, Any]:
        commands = []
        for target, planned in sorted(plan["targets"].items()):
            commands += context.command(
                node_id,
                CommandKind.MIGRATE,
                [(agent, kind_of(context, agent)) for agent in planned],
                name=step,
                arguments={"target": target},
                epochs=epochs,
            )
        replies = _ask_to_migrate(context, commands, waits=waits)
        target_of = {
            agent.agent_id: command.arguments["target"]
            for command in commands
            for agent in command.agents
        }
        # If one of these agents is placed again, it goes to a node that it has not tried.
        for agent, target in target_of.items():
            mover.exclude(agent, target)
        return _migration_record(target_of, plan["refused"], replies)

    items: dict[str, RecoveryItem] = {}
    remaining = list(origins)
    for step in placement_steps(name):
        record = context.step(step, partial(migrate, step), partial(mover.plan, remaining))
        no_room = _refused_for_room(record)
        items |= _migration_items(record, node_id, no_room)
        retry = (agent for agent in record["errors"] if agent in origins and agent in no_room)
        remaining = planned_agents(mover.plan(retry))
        if not remaining:
            break
    earlier = [item for item in context.journal.result.items if item.agent_id not in items]
    context.journal.update(items=[*earlier, *items.values()])
    return list(items.values())


def _origins_on(context: RecoveryContext, node_id: str, agents: Collection[str]) -> Origins:
    """The origins of the given agents, as far as the node still has them."""
    return {
        route.agent_id: Origin.of(route)
        for route in context.fleet.routes(node_id)
        if route.agent_id in agents and route.needs_node
    }


def _ask_to_migrate(
    context: RecoveryContext, commands: list[Command], *, waits: bool
) -> AgentReplies:
    """Send MIGRATE commands, and wait for the replies. See :func:`move_away` for ``waits``."""

    def is_settled(command: Command) -> bool:
        if context.final(command):
            return True
        # The node has finished, except for agents in a call that is not idempotent.
        return not waits and awaits_calls(context.fleet.replies(command.command_id))

    replies = context.ask(commands, _REPLY_S, lambda: all(map(is_settled, commands)))
    if waits:
        return replies
    for command in commands:
        received = replies[command.command_id]
        if received and not received[-1].final:
            # The node is still executing the command, so its unreported agents have not failed.
            unreported = {agent.agent_id for agent in command.agents} - replies.details.keys()
            for agent in unreported:
                del replies.errors[agent]
    return replies


def _migration_record(
    target_of: Mapping[str, str], refused: Mapping[str, Sequence[str]], replies: AgentReplies
) -> dict[str, Any]:
    """The record of a step that migrated agents. ``refused`` has the unplaced agents by reason."""
    unplaced = {agent: reason for reason, agents in refused.items() for agent in agents}
    return {
        "moved": {agent: target for agent, target in target_of.items() if agent in replies.ok},
        "errors": errors_of_present_agents(replies) | unplaced,
        "no_room": [agent for agent, cause in replies.causes.items() if is_cause(cause, NO_ROOM)],
    }


def _refused_for_room(record: Mapping[str, Any]) -> set[str]:
    """The agents that a step could not migrate because their target nodes had no room."""
    if "no_room" in record:
        return set(record["no_room"])
    # A step that an older release recorded has only the texts of the errors.
    return {agent for agent, error in record["errors"].items() if parse_refusal(error) == NO_ROOM}


def _migration_items(
    record: Mapping[str, Any], node_id: str, no_room: Collection[str]
) -> dict[str, RecoveryItem]:
    """The result for each agent in the record of a migration from ``node_id``."""
    items = {
        agent: RecoveryItem(agent_id=agent, ok=True, node_id=target)
        for agent, target in record["moved"].items()
    }
    for agent, error in record["errors"].items():
        cause = NO_ROOM if agent in no_room else ERROR
        items[agent] = RecoveryItem(
            agent_id=agent, ok=False, node_id=node_id, error=error, cause=cause
        )
    return items


# Throttling agents.


def throttle(context: RecoveryContext, node_ids: Sequence[str], rate: float, kind: str = "") -> str:
    """Limit the steps per second of each agent on these nodes, or only of the agents of ``kind``.

    This is a recorded step. Call it within :func:`temporary_limits`. Returns the errors of the
    nodes that did not set the limit.
    """

    def act(detail: dict[str, Any]) -> dict[str, Any]:
        arguments = {"rate": rate, "kind": detail.get("kind", "")}
        commands = []
        for node_id in detail["nodes"]:
            commands += context.command(
                node_id, CommandKind.THROTTLE, name=THROTTLE, arguments=arguments
            )
        replies = context.ask(commands, _REPLY_S)
        return {**detail, "problem": unanswered(commands, replies)}

    record = context.step(
        THROTTLE, act, lambda: {"nodes": list(node_ids), "rate": rate, "kind": kind}
    )
    return str(record["problem"])


@contextmanager
def temporary_limits(context: RecoveryContext) -> Iterator[None]:
    """Remove the limits that :func:`throttle` has set, however the block ends. The exception is a
    handover: then the instance that continues the recovery removes them.
    """
    try:
        yield
    except HandedOver:
        raise
    except BaseException:
        _remove_limits(context)
        raise
    _remove_limits(context)


def _remove_limits(context: RecoveryContext) -> None:
    """Remove the limits of all recorded throttle steps, without waiting for replies. The commands
    do not expire, and are sent even if the recovery is superseded, so that no limit stays.
    """
    # This covers all attempts, because one that failed may have left its limits in place.
    limits: set[tuple[str, str]] = set()
    for step in context.journal.result.steps:
        if step.name.endswith(f".{THROTTLE}"):
            kind = step.detail.get("kind", "")
            limits.update((node_id, kind) for node_id in step.detail["nodes"])
    if not limits:
        return
    commands = []
    for node_id, kind in sorted(limits):
        commands += context.command(
            node_id,
            CommandKind.THROTTLE,
            name=f"unthrottle{kind}",
            arguments={"rate": 0.0, "kind": kind},  # a rate of 0 removes the limit
            expires_in_s=None,
        )
    context.send_last(*commands)
