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
from headwater.fleet.records import CommandKind, FailureEvent, FailureType, RecoveryItem

from ..detectors.timeout import RESTARTS
from .actions.agent_mover import WITHOUT_NODE, AgentMover, Origin
from .actions.agent_steps import (
    is_done,
    made_progress,
    needs_node,
    report_of,
    running,
    send_command,
    start,
    stop,
)
from .context import RecoveryContext
from .strategy import StrategyResult

# A restarted agent must complete a step within its deadline and some more time.
_LEAST_S = 5.0
_LONG_S = 120.0
"""During a longer wait, the recovery leaves its place to others."""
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
        """Restart the agent; then move it."""
        agent = agent_of(failure.component)
        route = running(context, agent)
        if route is None and (not needs_node(context, agent) or _awaits_turn(context, agent)):
            return _no_node(agent)
        if route is None:
            # Its node has failed, and that failure's recovery moves the agent.
            return StrategyResult(
                success=False,
                message=f"the node of {agent} is silent",
                error="it cannot restart the agent",
                after_s=back_off_s(context.attempt),
            )
        before = {"epoch": route.epoch, **_known(failure)}
        if self._over(context, agent, before):
            return StrategyResult(success=True, message=f"{agent} resumed by itself")
        # Further restarts on the same node do not help.
        was_restarted = context.journal.begun_before(context.attempt, "restart")
        in_vain = failure.subject == RESTARTS or was_restarted
        place = ""
        if not in_vain:
            result = send_command(context, "restart", CommandKind.RESTART, agent, route.node_id)
            if result.get("absent"):  # it may have finished in a call that the node waited for
                context.wait_for(lambda: self._over(context, agent, before), _LEAST_S)
            place = route.node_id if result["ok"] else ""
            in_vain = not result["ok"]
        if in_vain and (is_done(context, agent) or _awaits_turn(context, agent)):
            return _no_node(agent)
        if in_vain:
            avoided = _avoid(context, route.node_id)
            others = AgentMover(context, {agent: Origin.of(route)}, excluded=avoided)
            if not context.begun("stop") and (refused := others.plan([agent])["refused"]):
                # It stays on its node, which restarts it after a back-off.
                return self._back(context, agent, next(iter(refused)))
            context.note("owner.passed_over", f"{agent} is moved away from {route.node_id}")
            item = start(context, agent, stop(context, agent), excluded=avoided)
            if not item.ok:  # its node will claim it again, as an orphan
                return self._back(context, agent, item.error)
            if (place := item.node_id) in WITHOUT_NODE:
                return _no_node(agent)
        return self._result(context, agent, place, before)

    def _back(self, context: RecoveryContext, agent: str, why: str) -> StrategyResult:
        return StrategyResult(
            success=False,
            message=f"no other node accepts {agent}",
            error=why,
            items=(RecoveryItem(agent_id=agent, ok=False, error=why),),
            after_s=back_off_s(context.attempt),
        )

    def _result(
        self, context: RecoveryContext, agent: str, place: str, before: Mapping[str, Any]
    ) -> StrategyResult:
        deadline_s = float(before.get("deadline_ms") or _deadline_ms(context, agent, place)) / 1000
        wait_s = max(context.patience_s(_LEAST_S), deadline_s + 3 * context.lease_s)
        wait = context.wait_for if wait_s <= _LONG_S else context.wait_for_person
        wait(lambda: self._over(context, agent, before), wait_s)
        over = self._over(context, agent, before)
        error = "" if over else f"it completed no step in {wait_s:.0f} s"
        return StrategyResult(
            success=over,
            message=f"{agent} {'resumed on' if over else 'was restarted on'} {place}",
            error=error,
            items=(RecoveryItem(agent_id=agent, ok=over, node_id=place, error=error),),
            after_s=back_off_s(context.attempt),
        )

    @staticmethod
    def _over(context: RecoveryContext, agent: str, before: Mapping[str, Any]) -> bool:
        return (
            context.cleared
            or is_done(context, agent)
            or _awaits_turn(context, agent)
            or made_progress(report_of(context, agent), before)
        )


def _deadline_ms(context: RecoveryContext, agent: str, node_id: str) -> int:
    route, process = context.fleet.route(agent), context.fleet.process(node_id)
    kind = process.kinds.get(route.kind) if route is not None and process is not None else None
    return 0 if kind is None else kind.deadline_ms


def _awaits_turn(context: RecoveryContext, agent: str) -> bool:
    """Whether the agent is queued, or was woken, and so is in no step on any node."""
    route = context.fleet.route(agent)
    return route is not None and route.pending


def _no_node(agent: str) -> StrategyResult:
    return StrategyResult(success=True, message=f"{agent} has left its node, and needs no restart")


def back_off_s(attempt: int) -> float:
    """How long to wait after an attempt."""
    return back_off(attempt, _FIRST_BACK_OFF_S, _LONGEST_BACK_OFF_S)


def _known(failure: FailureEvent) -> dict[str, Any]:
    names = ("epoch", "step", "version", "deadline_ms")
    return {name: failure.context[name] for name in names if name in failure.context}


def _avoid(context: RecoveryContext, node_id: str) -> set[str]:
    """The nodes on which the agent timed out before."""
    steps = context.journal.result.steps
    return {node_id} | {str(s.detail["node_id"]) for s in steps if s.detail.get("node_id")}
