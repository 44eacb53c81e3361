"""RESOURCE_EXHAUSTION: moves the heaviest agents away from a node before it fails."""

from __future__ import annotations

from functools import partial

from headwater.fleet.records import FailureEvent, FailureType, RecoveryItem

from .actions.load_shedding import ShedPolicy, heaviest, move_away, temporary_limits, throttle
from .context import RecoveryContext
from .strategy import StrategyResult

_ROUNDS = 4
_CHECK_S = 10.0
"""How long to wait after a round, because the effect of a move shows only in later heartbeats."""
_ENOUGH_BELOW = 0.8
"""A node has enough of a resource again when it uses less than this share."""
_PREDICTED_SHARE = 0.9
"""The least share that is assumed for a resource that is predicted to fill up."""
_THROTTLED_RATE = 1.0
"""The steps per second of each agent, if moving agents has not helped."""
_THROTTLED_S = 60.0


class ResourceExhaustionStrategy:
    """Moves the node's heaviest agents to other nodes until it has enough resources again. If no
    node accepts them, their steps are throttled.

    Until the recovery ends, the node gets no new agents; see
    :meth:`~.fleet_view.FleetView.exhausted`.
    """

    name = "resource-exhaustion"
    priority = 2

    def __init__(self, shed: ShedPolicy | None = None, *, check_s: float = _CHECK_S) -> None:
        self._shed = shed or ShedPolicy()
        self._check_s = check_s

    def can_handle(self, failure_type: FailureType) -> bool:
        """Handles RESOURCE_EXHAUSTION."""
        return failure_type is FailureType.RESOURCE_EXHAUSTION

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """Move agents away in rounds, and throttle the node if that does not suffice."""
        with temporary_limits(context):
            return self._relieve(failure, context)

    def _relieve(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        node_id = failure.component.removeprefix("node:")
        resource = str(failure.context.get("resource", "memory"))
        context.note("node.closed", f"node {node_id} receives no agents while it lacks {resource}")
        is_relieved = partial(_has_enough, context, node_id, resource, failure)
        results: dict[str, RecoveryItem] = {}
        # Agents in a call that is not idempotent. The node moves them after the call, but may be
        # full before then, so later rounds choose other agents.
        in_calls: set[str] = set()
        for round_number in range(1, _ROUNDS + 1):
            if is_relieved():
                return _relieved_result(node_id, resource, results)
            process = context.fleet.process(node_id)
            share = share_of(context, node_id, resource, failure)
            if _is_prediction(failure):
                # The present share may still be too low for any agent to be chosen.
                share = max(share, _PREDICTED_SHARE)
            reports = process.agents.values() if process else ()
            candidates = (report for report in reports if report.agent_id not in in_calls)
            chosen = heaviest(candidates, share, self._shed)
            step = f"shed.{round_number}"
            # A step that another instance has begun is finished even if no agent is chosen now.
            if not chosen and not context.begun(step):
                break
            items = move_away(context, step, node_id, chosen, waits=False)
            in_calls |= set(chosen) - {item.agent_id for item in items}
            results |= {item.agent_id: item for item in items}
            if items and not any(item.ok for item in items):
                break  # every move has failed
            context.wait_for(is_relieved, self._check_s)
        return self._slow_down(context, node_id, resource, failure, results)

    @staticmethod
    def _slow_down(
        context: RecoveryContext,
        node_id: str,
        resource: str,
        failure: FailureEvent,
        results: dict[str, RecoveryItem],
    ) -> StrategyResult:
        """Throttle the node as the last resort. ``results`` are the moves so far, by agent."""
        is_relieved = partial(_has_enough, context, node_id, resource, failure)
        error = throttle(context, [node_id], _THROTTLED_RATE)
        context.wait_for(is_relieved, _THROTTLED_S)
        if is_relieved():
            return _relieved_result(node_id, resource, results)
        # Report why the throttling failed, or else why a move failed, or else the share in use.
        if not error:
            error = next((item.error for item in results.values() if not item.ok), "")
        if not error:
            error = f"{resource} is at {share_of(context, node_id, resource, failure):.0%}"
        return StrategyResult(
            success=False,
            message=f"node {node_id} still lacks {resource}; slowing it down did not help",
            error=error,
            items=tuple(results.values()),
        )


def _relieved_result(
    node_id: str, resource: str, results: dict[str, RecoveryItem]
) -> StrategyResult:
    moved = [item for item in results.values() if item.ok]
    return StrategyResult(
        success=True,
        message=f"node {node_id} has enough {resource} again; {len(moved)} agents were moved",
        items=tuple(results.values()),
    )


def _is_prediction(failure: FailureEvent) -> bool:
    """Whether the failure is a prediction that the resource will be full soon."""
    return failure.context.get("full_in_s") is not None


def _has_enough(
    context: RecoveryContext, node_id: str, resource: str, failure: FailureEvent
) -> bool:
    """Whether the node has enough of the resource again, or is gone."""
    if context.cleared or context.fleet.process(node_id) is None:
        return True
    if _is_prediction(failure):
        return False  # only the detector can withdraw its prediction
    return share_of(context, node_id, resource, failure) < _ENOUGH_BELOW


def share_of(context: RecoveryContext, node_id: str, resource: str, failure: FailureEvent) -> float:
    """The share of the resource in use, from the last heartbeat, or else from the failure."""
    process = context.fleet.process(node_id)
    if process is None:
        return 0.0  # the node has failed, which is another failure
    reported = None if process.resources is None else process.resources.shares().get(resource)
    if reported is None:
        return float(failure.context.get("share", 1.0))
    return reported
