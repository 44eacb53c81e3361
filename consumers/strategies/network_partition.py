"""NETWORK_PARTITION: isolates the minority until the partition ends, then compares all states.

While the partition lasts, the nodes of the minority are read-only and their agents get no automatic
checkpoints. After some time the agents move to the other nodes. Both are repeated as long as there
is something to do: a node may restart, and is writable again, or a node for the agents may start.
Afterwards all copies of states, on both sides and in replicas, are compared with the log, and nodes
read those again that differ.

Ownership depends on none of this: an agent is claimed after its owner has released it, or after the
owner's lease has expired.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from headwater.concurrency.clock import back_off, suspended_clock, wall_ms
from headwater.errors import TerminalError
from headwater.fleet.commands import AgentReplies
from headwater.fleet.components import THAW, nodes_of
from headwater.fleet.records import (
    AgentMode,
    Command,
    CommandKind,
    FailureEvent,
    FailureType,
    NodeMode,
    RecoveryItem,
)
from headwater.fleet.sizes import fitting

from .actions.agent_mover import WITHOUT_NODE, AgentMover, Origin
from .actions.agent_steps import report_of, running
from .context import RecoveryContext, unanswered
from .strategy import StrategyResult

PATIENCE = timedelta(seconds=30)
"""How long a partition may last before the agents of its minority move."""

_LOOK_S = 0.5
# After a move that failed for some agents.
_PAUSE_S, _LONGEST_PAUSE_S = 5.0, 600.0
_ROUTES_S = 5.0
_ANSWER_S = 15.0
_ANSWER_FOR_EACH_S = 0.05
# Limits the agents in one step, since its record names them.
_WAVE_BYTES = 250_000
_DIFFERENT_BYTES = 50_000


@dataclass(slots=True)
class Comparison:
    """The comparison of copies with the log: how many were compared, and how many were not because
    their agents were in a step; an item for each that differed; the errors of nodes without answer.
    """

    compared: int = 0
    busy: int = 0
    differing: list[RecoveryItem] = field(default_factory=list)
    errors: dict[str, str] = field(default_factory=dict)


class NetworkPartitionStrategy:
    """Isolates the minority, moves its agents after ``patience``, and reconciles all states once
    the partition has ended.
    """

    name = "network-partition"
    priority = 2

    def __init__(self, patience: timedelta = PATIENCE) -> None:
        self._patience_s = patience.total_seconds()

    def can_handle(self, failure_type: FailureType) -> bool:
        """Handles NETWORK_PARTITION."""
        return failure_type is FailureType.NETWORK_PARTITION

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """Isolate, reconcile, resume."""
        minority = nodes_of(failure.component)
        context.must_finish()  # or its nodes would stay read-only
        self._isolate(context, minority)
        moved = moved_from(context, minority)
        found = Comparison()
        compare(context, minority, found)
        # A node that does not report its states stays read-only.
        compared = [node_id for node_id in minority if node_id not in found.errors]
        found.errors |= change_mode(context, THAW, CommandKind.READ_WRITE, compared)
        context.note("checkpoints.resumed", f"for the agents on {', '.join(compared) or 'no node'}")
        # The other nodes have worked all the time, so the minority does not wait for this.
        compare(context, sorted(present_nodes(context) - set(minority)), found)
        for node_id in found.errors.keys() & set(minority):
            found.errors[node_id] += "; it may still be read-only"
        left = [f"{i.agent_id} on {i.node_id}: {i.error}" for i in found.differing if not i.ok]
        reconciled = len(found.differing) - len(left)
        context.measure(
            compared=found.compared, busy=found.busy, reconciled=reconciled, moved=len(moved)
        )
        return StrategyResult(
            success=not (left or found.errors),
            message=f"{found.compared} states compared with the log"
            + (f" ({found.busy} were not: their agents were in a step)" if found.busy else "")
            + f", {reconciled} reconciled; {len(moved)} agents of {', '.join(minority)} moved to "
            "other nodes",
            error="; ".join([*left[:5], *found.errors.values()]),
            items=(*moved, *found.differing),
        )

    def _isolate(self, context: RecoveryContext, minority: Sequence[str]) -> None:
        """Steps until the partition ends: freeze nodes, and move agents. A person is notified if
        agents cannot move, or if the partition then lasts as long again.
        """
        frozen: set[bytes] = set()
        left: dict[str, str] = {}
        turn, failures, notified = 1, 0, False
        # An instance that takes over does not wait from the beginning.
        lasts_s = max(0.0, (wall_ms() - context.journal.result.started_at) / 1000)
        move_s = suspended_clock() + max(0.0, self._patience_s - lasts_s)
        notify_s = move_s + self._patience_s
        while not context.cleared:
            freeze(context, minority, frozen)
            if not notified and turn > 1 and (left or suspended_clock() >= notify_s):
                escalate(context, minority, left)
                notified = True
            mover, name = mover_of(context, minority), f"move.{turn}"
            due = suspended_clock() >= move_s
            if due and turn > 1:
                due = bool(mover.plan(mover.origins)["targets"])
            # Another instance may have begun the step: then it is finished first.
            if not (due or context.begun(name)):
                context.sleep(_LOOK_S)
                continue
            left = move(context, mover, name, fitting(sorted(mover.origins), _WAVE_BYTES))
            turn += 1
            failures = failures + 1 if left else 0
            pause_s = back_off(failures, _PAUSE_S, _LONGEST_PAUSE_S)
            move_s = suspended_clock() + (pause_s if left else 0.0)


# While the partition lasts.


def freeze(context: RecoveryContext, minority: Sequence[str], frozen: set[bytes]) -> None:
    """A step: make the nodes read-only whose present process is not in ``frozen``, and add it."""
    processes = [context.fleet.process(node_id) for node_id in minority]
    new = {p.incarnation: p.node_id for p in processes if p and p.incarnation not in frozen}
    if new:
        frozen.update(new)
        names = sorted(new.values())
        step = f"freeze.{hashlib.sha256(b''.join(sorted(new))).hexdigest()[:8]}"
        if not context.begun(step):
            context.note(
                "checkpoints.paused", f"agents on {', '.join(names)} get no automatic checkpoints"
            )
        change_mode(context, step, CommandKind.READ_ONLY, names)


def change_mode(
    context: RecoveryContext, name: str, kind: CommandKind, node_ids: Sequence[str]
) -> dict[str, str]:
    """A step: make nodes read-only or writable. Returns the errors, see :func:`ask_present`. A node
    that cannot be reached now does both when it is back, in this order.
    """

    def act(detail: dict[str, Any]) -> dict[str, Any]:
        commands = [
            command
            for node_id in detail["nodes"]
            for command in context.command(node_id, kind, name=name, expires_in_s=None)
        ]
        return {**detail, "errors": ask_present(context, commands, _ANSWER_S)[1]}

    errors: dict[str, str] = context.step(name, act, lambda: {"nodes": list(node_ids)})["errors"]
    return errors


def mover_of(context: RecoveryContext, minority: Sequence[str]) -> AgentMover:
    """Moves the agents that the minority still has to nodes that no partition isolates. Their
    owners are live, so the new nodes request them to release the agents. An agent in a call that is
    not idempotent is left for a later move.
    """
    routes = [route for node_id in minority for route in context.fleet.routes(node_id)]
    routes = [route for route in routes if not _is_in_call(context, route.agent_id)]
    return AgentMover(
        context,
        {route.agent_id: Origin.of(route) for route in routes if route.needs_node},
        excluded=context.fleet.isolated().union(minority),
        claim="steal",
    )


def _is_in_call(context: RecoveryContext, agent: str) -> bool:
    """Only such a call keeps a read-only agent in its step."""
    report = report_of(context, agent)
    is_spared = (
        report is not None and report.state is AgentMode.READ_ONLY and report.step_started_at
    )
    return bool(is_spared) and running(context, agent) is not None


def move(
    context: RecoveryContext, mover: AgentMover, name: str, agents: Sequence[str]
) -> dict[str, str]:
    """A step: move agents. Returns the errors of agents that did not move."""
    mover.move(name, agents)
    errors = mover.errors()
    moved = [agent for agent in agents if agent not in errors]
    # An agent whose new route was not read yet would be moved once more.
    context.wait_for(lambda: context.cleared or all(map(mover.elsewhere, moved)), _ROUTES_S)
    return {agent: errors[agent] for agent in agents if agent in errors}


def moved_from(context: RecoveryContext, minority: Sequence[str]) -> list[RecoveryItem]:
    """The agents that have moved to other nodes."""
    items = (i for i in context.journal.result.items if i.node_id not in WITHOUT_NODE)
    return [i for i in items if i.ok and not i.error and i.node_id not in minority]


def escalate(context: RecoveryContext, minority: Sequence[str], left: Mapping[str, str]) -> None:
    """Notify a person, who has to repair the network."""
    if context.fleet.escalation(context.failure.failure_id) is not None:
        return
    message = f"{', '.join(minority)} cannot reach the other nodes, and are read-only; "
    message += f"{len(moved_from(context, minority))} of their agents moved to other nodes; "
    if left:
        message += f"{len(left)} could not: {next(iter(left.values()))}; "
    context.escalate(message + "repair the network, and the nodes resume by themselves")


# After the partition.


def compare(context: RecoveryContext, node_ids: Iterable[str], found: Comparison) -> None:
    """Steps for each node: compare its agents and replicas with the log, and have it read those
    again that differ. Adds the results to ``found``.
    """
    for node_id in node_ids:
        done = _compare_node(context, node_id)
        found.compared += done["compared"]
        found.busy += done["busy"]
        found.errors |= done["errors"]
        differing: dict[str, str] = done["differing"]
        left = _read_again(context, node_id, sorted(differing)) if differing else {}
        found.differing += [
            RecoveryItem(
                agent_id=agent,
                ok=agent not in left,
                node_id=node_id,
                error=left.get(agent, f"reconciled: {why}"),
            )
            for agent, why in differing.items()
        ]


def _compare_node(context: RecoveryContext, node_id: str) -> dict[str, Any]:
    """A step: compare all copies on a node with the log."""

    def act(_: dict[str, Any]) -> dict[str, Any]:
        process = context.fleet.process(node_id)
        count = 0 if process is None else len(process.agents)
        # Agents in the middle of a step are skipped.
        commands = context.command(
            node_id, CommandKind.VERIFY, name="compare", arguments={"timeout_s": 0}
        )
        timeout_s = _ANSWER_S + _ANSWER_FOR_EACH_S * count
        answers, errors = ask_present(context, commands, timeout_s)
        differing = _differing(context, node_id, answers)
        return {
            "compared": len(answers.ok),
            "busy": len(answers.errors),
            "differing": dict(fitting(differing.items(), _DIFFERENT_BYTES)),
            "errors": errors if not answers.details else {},
        }

    done: dict[str, Any] = context.step(f"compare.{node_id}", act)
    return done


def _read_again(context: RecoveryContext, node_id: str, agents: Sequence[str]) -> dict[str, str]:
    """A step: have a node read copies from the log again. Returns the copies that still differ."""

    def act(_: dict[str, Any]) -> dict[str, Any]:
        timeout_s = _ANSWER_S + _ANSWER_FOR_EACH_S * len(agents)

        def ask(kind: CommandKind) -> AgentReplies:
            commands = context.command(node_id, kind, [(a, "") for a in agents], name="reconcile")
            return ask_present(context, commands, timeout_s)[0]

        answers = ask(CommandKind.RESTART)
        # A copy that the node no longer has needs nothing.
        left = {
            a: e for a, e in answers.errors.items() if "absent" not in answers.details.get(a, ())
        }
        return {"left": left | _differing(context, node_id, ask(CommandKind.VERIFY))}

    left: dict[str, str] = context.step(f"reconcile.{node_id}", act)["left"]
    return left


def _differing(context: RecoveryContext, node_id: str, answers: AgentReplies) -> dict[str, str]:
    """The copies on a node that differ from the log, and how."""
    found = {}
    for agent in answers.ok:
        context.check()
        said, route = answers.details[agent], context.fleet.route(agent)
        if not said["replica"] and route is not None and route.node_id != node_id:
            continue  # it has moved
        try:
            expected = context.client.at(agent, int(said["version"])).state_hash.hex()
        except TerminalError as error:
            found[agent] = str(error)
        else:
            if said["state_hash"] != expected:
                copy = "replica" if said["replica"] else "state"
                found[agent] = f"its {copy} at version {said['version']} differs from the log"
    return found


def present_nodes(context: RecoveryContext) -> set[str]:
    """The nodes that are expected to reply. Others have failed, and their agents are moved."""
    nodes = context.fleet.nodes()
    return {n.node_id for n in nodes if n.present and n.mode is not NodeMode.STOPPED}


def ask_present(
    context: RecoveryContext, commands: Sequence[Command], timeout_s: float
) -> tuple[AgentReplies, dict[str, str]]:
    """Send commands, and wait for the replies of those nodes that are present. Returns the replies
    by agent, and the errors of present nodes.
    """

    def missing(command: Command) -> bool:
        return not context.final(command) and command.node_id in present_nodes(context)

    replies = context.ask(commands, timeout_s, lambda: not any(map(missing, commands)))
    present = present_nodes(context)
    errors = {c.node_id: unanswered([c], replies) for c in commands if c.node_id in present}
    return replies, {n: error for n, error in errors.items() if error}
