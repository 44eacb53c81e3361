"""NETWORK_PARTITION: isolates the minority until the partition ends, then compares all states.

While the partition lasts, the nodes of the minority are read-only, and their agents get no
automatic checkpoints. After some time the agents move to the other nodes. Both steps are repeated
whenever they are needed: a node that restarts is writable again, and a node that accepts the agents
may start late.

After the partition, all copies of states are compared with the log, on both sides and in replicas.
A node reloads each copy that differs.

Ownership depends on none of this: an agent is claimed after its owner has released it, or after the
owner's lease has expired.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, NamedTuple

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
from .actions.agent_steps import errors_of_present_agents, live_route, report_of
from .context import RecoveryContext, unanswered
from .strategy import StrategyResult

PATIENCE = timedelta(seconds=30)
"""How long a partition may last before the agents of its minority move."""

_POLL_S = 0.5
# The back-off after a move that failed for some agents.
_FIRST_PAUSE_S = 5.0
_LONGEST_PAUSE_S = 600.0
_ROUTES_S = 5.0
"""How long to wait for the new routes of agents that have moved."""
_REPLY_S = 15.0
_REPLY_PER_AGENT_S = 0.05
_BATCH_BYTES = 250_000
"""Limits the agents in one step, since its record names them."""
_DIFFERING_BYTES = 50_000
"""Limits the differing copies in the record of a node's comparison."""
_ERRORS_SHOWN = 5


@dataclass(slots=True)
class Comparison:
    """The result of comparing the nodes' copies of states with the log."""

    compared: int = 0
    """The number of copies that were compared."""
    busy: int = 0
    """The number of copies that were skipped, because their agents were in a step."""
    differing: list[RecoveryItem] = field(default_factory=list)
    """An item for each copy that differed. It is ``ok`` if reloading has repaired the copy."""
    errors: dict[str, str] = field(default_factory=dict)
    """The error of each node that did not answer, or refused a command."""


class PresentReplies(NamedTuple):
    """The replies to commands, and the error of each present node that did not execute its own."""

    replies: AgentReplies
    errors: dict[str, str]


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
        """Isolate the minority until the partition ends; then reconcile it and make it writable."""
        minority = nodes_of(failure.component)
        # A failed attempt must be repeated after the partition, or the nodes would stay read-only.
        context.must_finish()
        self._isolate(context, minority)
        moved = _moved_from(context, minority)
        comparison = Comparison()
        _reconcile(context, minority, comparison)
        # A node that does not report its states stays read-only.
        compared = [node_id for node_id in minority if node_id not in comparison.errors]
        comparison.errors |= _change_mode(context, THAW, CommandKind.READ_WRITE, compared)
        context.note("checkpoints.resumed", f"for the agents on {', '.join(compared) or 'no node'}")
        # The other nodes have worked all the time, so the minority does not wait for this.
        _reconcile(context, sorted(_present_nodes(context) - set(minority)), comparison)
        for node_id in comparison.errors.keys() & set(minority):
            comparison.errors[node_id] += "; it may still be read-only"
        return _result(context, minority, moved, comparison)

    def _isolate(self, context: RecoveryContext, minority: Sequence[str]) -> None:
        """Freeze the minority's nodes and move their agents, until the partition ends.

        The failure is escalated if agents cannot move, or if the partition lasts for twice the
        patience.
        """
        frozen: set[bytes] = set()
        stranded: dict[str, str] = {}  # the errors of the last move, by agent
        moves = 0
        failed_moves = 0  # in a row
        has_escalated = False
        # The patience counts from the start of the recovery, even if another instance took over.
        elapsed_s = max(0.0, (wall_ms() - context.journal.result.started_at) / 1000)
        move_at_s = suspended_clock() + max(0.0, self._patience_s - elapsed_s)
        escalate_at_s = move_at_s + self._patience_s
        while not context.cleared:
            _freeze(context, minority, frozen)
            needs_person = bool(stranded) or suspended_clock() >= escalate_at_s
            if moves and needs_person and not has_escalated:
                _escalate(context, minority, stranded)
                has_escalated = True
            mover = _mover_of(context, minority)
            step = f"move.{moves + 1}"
            is_due = suspended_clock() >= move_at_s
            if is_due and moves:
                # Each move adds a step to the record, so later ones need an agent that can move.
                is_due = bool(mover.plan(mover.origins)["targets"])
            # A step that another instance has begun is finished, even if it is not due.
            if not is_due and not context.begun(step):
                context.sleep(_POLL_S)
                continue
            stranded = _move(context, mover, step, fitting(sorted(mover.origins), _BATCH_BYTES))
            moves += 1
            move_at_s = suspended_clock()
            if stranded:
                failed_moves += 1
                move_at_s += back_off(failed_moves, _FIRST_PAUSE_S, _LONGEST_PAUSE_S)
            else:
                failed_moves = 0


def _result(
    context: RecoveryContext,
    minority: Sequence[str],
    moved: Sequence[RecoveryItem],
    comparison: Comparison,
) -> StrategyResult:
    """Record the recovery's metrics, and describe its result."""
    unreconciled = [
        f"{item.agent_id} on {item.node_id}: {item.error}"
        for item in comparison.differing
        if not item.ok
    ]
    reconciled = len(comparison.differing) - len(unreconciled)
    context.measure(
        compared=comparison.compared, busy=comparison.busy, reconciled=reconciled, moved=len(moved)
    )
    message = f"{comparison.compared} states compared with the log"
    if comparison.busy:
        message += f" ({comparison.busy} were not: their agents were in a step)"
    message += f", {reconciled} reconciled; "
    message += f"{len(moved)} agents of {', '.join(minority)} moved to other nodes"
    return StrategyResult(
        success=not unreconciled and not comparison.errors,
        message=message,
        error="; ".join([*unreconciled[:_ERRORS_SHOWN], *comparison.errors.values()]),
        items=(*moved, *comparison.differing),
    )


# While the partition lasts.


def _freeze(context: RecoveryContext, minority: Sequence[str], frozen: set[bytes]) -> None:
    """Make the minority's processes read-only, in a recorded step. ``frozen`` has the incarnations
    that are read-only already, and gets the new ones.
    """
    writable: dict[bytes, str] = {}
    for node_id in minority:
        process = context.fleet.process(node_id)
        if process is not None and process.incarnation not in frozen:
            writable[process.incarnation] = process.node_id
    if not writable:
        return
    frozen.update(writable)
    node_ids = sorted(writable.values())
    # The name depends on the incarnations, so a node that restarts gets a step of its own.
    digest = hashlib.sha256(b"".join(sorted(writable))).hexdigest()
    step = f"freeze.{digest[:8]}"
    if not context.begun(step):
        context.note(
            "checkpoints.paused", f"agents on {', '.join(node_ids)} get no automatic checkpoints"
        )
    _change_mode(context, step, CommandKind.READ_ONLY, node_ids)


def _change_mode(
    context: RecoveryContext, name: str, mode: CommandKind, node_ids: Sequence[str]
) -> dict[str, str]:
    """Make nodes read-only or writable, in a recorded step. Returns the errors of present nodes.

    The commands do not expire. A node that is unreachable now executes them in order once it is
    back, so it does not stay read-only.
    """

    def act(detail: dict[str, Any]) -> dict[str, Any]:
        commands = []
        for node_id in detail["nodes"]:
            commands += context.command(node_id, mode, name=name, expires_in_s=None)
        return {**detail, "errors": _ask_present(context, commands, _REPLY_S).errors}

    errors: dict[str, str] = context.step(name, act, lambda: {"nodes": list(node_ids)})["errors"]
    return errors


def _mover_of(context: RecoveryContext, minority: Sequence[str]) -> AgentMover:
    """A mover of the minority's remaining agents to nodes that no partition isolates.

    The agents' owners are live, so the new nodes request them to release the agents. An agent in a
    call that is not idempotent is left for a later move.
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
    """Whether an agent on a present node is in a call that is not idempotent. Only such a call
    keeps a read-only agent in its step.
    """
    report = report_of(context, agent)
    if report is None or report.state is not AgentMode.READ_ONLY:
        return False
    return bool(report.step_started_at) and live_route(context, agent) is not None


def _move(
    context: RecoveryContext, mover: AgentMover, name: str, agents: Sequence[str]
) -> dict[str, str]:
    """Move agents in recorded steps. Returns the errors of the agents that did not move."""
    mover.move(name, agents)
    errors = mover.errors()
    moved = [agent for agent in agents if agent not in errors]
    # An agent whose new route was not read yet would be moved once more.
    context.wait_for(lambda: context.cleared or all(map(mover.elsewhere, moved)), _ROUTES_S)
    return {agent: errors[agent] for agent in agents if agent in errors}


def _moved_from(context: RecoveryContext, minority: Sequence[str]) -> list[RecoveryItem]:
    """The journal's items for the agents that have moved to nodes outside of the minority."""
    moved = []
    for item in context.journal.result.items:
        # An item that is ok and has an error is a copy that an earlier attempt has reconciled.
        is_move = item.ok and not item.error
        if is_move and item.node_id not in WITHOUT_NODE and item.node_id not in minority:
            moved.append(item)
    return moved


def _escalate(
    context: RecoveryContext, minority: Sequence[str], stranded: Mapping[str, str]
) -> None:
    """Notify a person, who has to repair the network, unless the failure is escalated already."""
    if context.fleet.escalation(context.failure.failure_id) is not None:
        return
    message = f"{', '.join(minority)} cannot reach the other nodes, and are read-only; "
    message += f"{len(_moved_from(context, minority))} of their agents moved to other nodes; "
    if stranded:
        message += f"{len(stranded)} could not: {next(iter(stranded.values()))}; "
    context.escalate(message + "repair the network, and the nodes resume by themselves")


# After the partition.


def _reconcile(context: RecoveryContext, node_ids: Iterable[str], comparison: Comparison) -> None:
    """Compare each node's agents and replicas with the log, and make the node reload the copies
    that differ. Adds the results to ``comparison``.
    """
    for node_id in node_ids:
        record = _compare_node(context, node_id)
        comparison.compared += record["compared"]
        comparison.busy += record["busy"]
        comparison.errors |= record["errors"]
        differing: dict[str, str] = record["differing"]
        if not differing:
            continue
        still_differing = _reload(context, node_id, sorted(differing))
        comparison.differing += [
            RecoveryItem(
                agent_id=agent,
                ok=agent not in still_differing,
                node_id=node_id,
                error=still_differing.get(agent, f"reconciled: {difference}"),
            )
            for agent, difference in differing.items()
        ]


def _compare_node(context: RecoveryContext, node_id: str) -> dict[str, Any]:
    """Compare all copies on a node with the log, in a recorded step. Returns the step's record."""

    def act(_: dict[str, Any]) -> dict[str, Any]:
        process = context.fleet.process(node_id)
        agent_count = 0 if process is None else len(process.agents)
        # With a timeout of 0, the node skips the agents that are in the middle of a step.
        commands = context.command(
            node_id, CommandKind.VERIFY, name="compare", arguments={"timeout_s": 0}
        )
        timeout_s = _REPLY_S + _REPLY_PER_AGENT_S * agent_count
        replies, errors = _ask_present(context, commands, timeout_s)
        differing = _differing(context, node_id, replies)
        return {
            "compared": len(replies.ok),
            "busy": len(replies.errors),
            "differing": dict(fitting(differing.items(), _DIFFERING_BYTES)),
            # The node's error counts only if the node has reported no agent at all.
            "errors": {} if replies.details else errors,
        }

    record: dict[str, Any] = context.step(f"compare.{node_id}", act)
    return record


def _reload(context: RecoveryContext, node_id: str, agents: Sequence[str]) -> dict[str, str]:
    """Make a node read copies from the log again, in a recorded step. Returns the error of each
    copy that was not reloaded or still differs.
    """
    timeout_s = _REPLY_S + _REPLY_PER_AGENT_S * len(agents)
    without_kinds = [(agent, "") for agent in agents]

    def ask(command_type: CommandKind) -> AgentReplies:
        commands = context.command(node_id, command_type, without_kinds, name="reconcile")
        return _ask_present(context, commands, timeout_s).replies

    def act(_: dict[str, Any]) -> dict[str, Any]:
        # A copy that the node does not have any more needs no repair.
        not_reloaded = errors_of_present_agents(ask(CommandKind.RESTART))
        differing = _differing(context, node_id, ask(CommandKind.VERIFY))
        return {"left": not_reloaded | differing}

    errors: dict[str, str] = context.step(f"reconcile.{node_id}", act)["left"]
    return errors


def _differing(context: RecoveryContext, node_id: str, replies: AgentReplies) -> dict[str, str]:
    """The copies in a node's replies to VERIFY that differ from the log, and how."""
    differing = {}
    for agent in replies.ok:
        context.check()  # each agent needs a read of the log, so this loop may take long
        copy = replies.details[agent]
        route = context.fleet.route(agent)
        # An owner's copy no longer matters once the agent has moved. A replica is compared
        # wherever the agent runs.
        has_moved = route is not None and route.node_id != node_id
        if not copy["replica"] and has_moved:
            continue
        try:
            expected = context.client.at(agent, int(copy["version"])).state_hash.hex()
        except TerminalError as error:
            differing[agent] = str(error)
            continue
        if copy["state_hash"] != expected:
            noun = "replica" if copy["replica"] else "state"
            differing[agent] = f"its {noun} at version {copy['version']} differs from the log"
    return differing


def _present_nodes(context: RecoveryContext) -> set[str]:
    """The nodes that are expected to reply. The others have stopped, or they have failed and their
    own recoveries move their agents.
    """
    nodes = context.fleet.nodes()
    return {node.node_id for node in nodes if node.present and node.mode is not NodeMode.STOPPED}


def _ask_present(
    context: RecoveryContext, commands: Sequence[Command], timeout_s: float
) -> PresentReplies:
    """Send commands, and wait only for the replies of nodes that are present. Any other node has no
    error in the result, even if it has not replied.

    ``timeout_s`` is no upper bound: :meth:`RecoveryContext.ask` extends it for slow brokers, and
    begins it again as long as nodes report progress.
    """

    def is_awaited(command: Command) -> bool:
        return not context.final(command) and command.node_id in _present_nodes(context)

    replies = context.ask(commands, timeout_s, lambda: not any(map(is_awaited, commands)))
    present = _present_nodes(context)
    errors = {
        command.node_id: unanswered([command], replies)
        for command in commands
        if command.node_id in present
    }
    return PresentReplies(replies, {node_id: error for node_id, error in errors.items() if error})
