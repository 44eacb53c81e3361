"""TIMEOUT: a step that does not end, or an agent that makes no progress.

First, its node restarts the agent from its last state. If that does not help, the node releases the
agent, and another one starts it. No agent is taken from a node whose lease holds; a node that
cannot execute commands loses its lease.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from headwater.concurrency.clock import back_off
from headwater.fleet.components import agent_of
from headwater.fleet.records import (
    AgentReport,
    CommandKind,
    FailureEvent,
    FailureType,
    RecoveryItem,
    Route,
)

from ..detectors.timeout import RESTARTS
from .actions.agent_mover import WITHOUT_NODE, AgentMover, Origin
from .actions.agent_steps import (
    is_done,
    live_route,
    needs_node,
    report_of,
    send_command,
    start,
    stop,
)
from .context import RecoveryContext
from .strategy import StrategyResult

_LEAST_WAIT_S = 5.0
"""The least time that a restarted agent gets to complete a step, however short its deadline."""
_LONG_WAIT_S = 120.0
"""During a longer wait, the recovery does not count against the limit of running recoveries."""
_FIRST_BACK_OFF_S = 2.0
_LONGEST_BACK_OFF_S = 60.0


class TimeoutStrategy:
    """Restarts the agent on its node, then on another one, with a growing delay."""

    name = "timeout"
    priority = 2

    def can_handle(self, failure_type: FailureType) -> bool:
        """Handles TIMEOUT."""
        return failure_type is FailureType.TIMEOUT

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """Restart the agent, or move it if a restart does not help."""
        agent = agent_of(failure.component)
        route = live_route(context, agent)
        if route is None:
            if not needs_node(context, agent) or _is_pending(context, agent):
                return _needs_no_restart(agent)
            # The agent's node has failed, and that failure's recovery moves the agent.
            return StrategyResult(
                success=False,
                message=f"the node of {agent} is silent",
                error="it cannot restart the agent",
                after_s=back_off_s(context.attempt),
            )
        # Progress is measured from this position. The failure's epoch overrides the route's.
        stuck_at = {"epoch": route.epoch, **_reported_position(failure)}
        if _is_unstuck(context, agent, stuck_at):
            return StrategyResult(success=True, message=f"{agent} resumed by itself")
        # If the agent was restarted before, further restarts on the same node do not help.
        was_restarted = context.journal.begun_before(context.attempt, "restart")
        if failure.subject != RESTARTS and not was_restarted:
            reply = send_command(context, "restart", CommandKind.RESTART, agent, route.node_id)
            if reply.get("absent"):
                # The agent may have finished in a call that the node waited for.
                context.wait_for(lambda: _is_unstuck(context, agent, stuck_at), _LEAST_WAIT_S)
            if reply["ok"]:
                return _await_progress(context, agent, route.node_id, stuck_at)
        return _move(context, agent, route, stuck_at)


def back_off_s(attempt: int) -> float:
    """How long to wait after an attempt."""
    return back_off(attempt, _FIRST_BACK_OFF_S, _LONGEST_BACK_OFF_S)


def _move(
    context: RecoveryContext, agent: str, route: Route, stuck_at: Mapping[str, Any]
) -> StrategyResult:
    """Stop the agent, and start it on a node where it has not timed out."""
    if is_done(context, agent) or _is_pending(context, agent):
        return _needs_no_restart(agent)
    excluded = _nodes_to_avoid(context, route.node_id)
    mover = AgentMover(context, {agent: Origin.of(route)}, excluded=excluded)
    if not context.begun("stop"):
        # Stop the agent only if another node would take it. A stop that has begun is finished.
        refusals = mover.plan([agent])["refused"]
        if refusals:
            # The agent stays on its node, which restarts it after a back-off.
            return _no_other_node(context, agent, reason=next(iter(refusals)))
    context.note("owner.passed_over", f"{agent} is moved away from {route.node_id}")
    origin = stop(context, agent)
    item = start(context, agent, origin, excluded=excluded)
    if not item.ok:
        # The agent's node will claim it again, as an orphan.
        return _no_other_node(context, agent, reason=item.error)
    if item.node_id in WITHOUT_NODE:
        return _needs_no_restart(agent)
    return _await_progress(context, agent, item.node_id, stuck_at)


def _await_progress(
    context: RecoveryContext, agent: str, node_id: str, stuck_at: Mapping[str, Any]
) -> StrategyResult:
    """Give a restarted agent its step's deadline and three leases to make progress."""
    deadline_ms = stuck_at.get("deadline_ms") or _kind_deadline_ms(context, agent, node_id)
    deadline_s = float(deadline_ms) / 1000
    wait_s = max(context.patience_s(_LEAST_WAIT_S), deadline_s + 3 * context.lease_s)
    wait = context.wait_for if wait_s <= _LONG_WAIT_S else context.wait_for_person
    wait(lambda: _is_unstuck(context, agent, stuck_at), wait_s)
    has_resumed = _is_unstuck(context, agent, stuck_at)
    if has_resumed:
        message = f"{agent} resumed on {node_id}"
        error = ""
    else:
        message = f"{agent} was restarted on {node_id}"
        error = f"it completed no step in {wait_s:.0f} s"
    return StrategyResult(
        success=has_resumed,
        message=message,
        error=error,
        items=(RecoveryItem(agent_id=agent, ok=has_resumed, node_id=node_id, error=error),),
        after_s=back_off_s(context.attempt),
    )


def _no_other_node(context: RecoveryContext, agent: str, reason: str) -> StrategyResult:
    return StrategyResult(
        success=False,
        message=f"no other node accepts {agent}",
        error=reason,
        items=(RecoveryItem(agent_id=agent, ok=False, error=reason),),
        after_s=back_off_s(context.attempt),
    )


def _needs_no_restart(agent: str) -> StrategyResult:
    return StrategyResult(success=True, message=f"{agent} has left its node, and needs no restart")


def _is_unstuck(context: RecoveryContext, agent: str, stuck_at: Mapping[str, Any]) -> bool:
    """Whether the failure has cleared, or the agent has left its node or has made progress."""
    return (
        context.cleared
        or is_done(context, agent)
        or _is_pending(context, agent)
        or _has_progressed(report_of(context, agent), stuck_at)
    )


def _has_progressed(report: AgentReport | None, stuck_at: Mapping[str, Any]) -> bool:
    """Whether an agent has completed a step or changed its state since ``stuck_at``."""
    if report is None:
        return False
    if report.epoch > int(stuck_at.get("epoch", 0)):
        return report.step > 0  # the agent was started again, so its steps count from 0
    if report.step > int(stuck_at.get("step", 0)):
        return True
    return report.version > int(stuck_at.get("version", 0))


def _is_pending(context: RecoveryContext, agent: str) -> bool:
    """Whether the agent is queued, or was woken, and so is in no step on any node."""
    route = context.fleet.route(agent)
    return route is not None and route.pending


def _kind_deadline_ms(context: RecoveryContext, agent: str, node_id: str) -> int:
    """The deadline of a step that the node reports for the agent's kind; 0 if it is unknown."""
    route = context.fleet.route(agent)
    process = context.fleet.process(node_id)
    if route is None or process is None:
        return 0
    kind = process.kinds.get(route.kind)
    return 0 if kind is None else kind.deadline_ms


def _reported_position(failure: FailureEvent) -> dict[str, Any]:
    """Where the agent was stuck, and its step's deadline, as far as the detector reported them."""
    names = ("epoch", "step", "version", "deadline_ms")
    return {name: failure.context[name] for name in names if name in failure.context}


def _nodes_to_avoid(context: RecoveryContext, node_id: str) -> set[str]:
    """The agent's present node, and the nodes where this recovery has restarted or stopped it."""
    steps = context.journal.result.steps
    earlier = {str(step.detail["node_id"]) for step in steps if step.detail.get("node_id")}
    return {node_id} | earlier
