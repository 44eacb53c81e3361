"""RESOURCE_EXHAUSTION: moves the heaviest agents away from a node before it fails."""

from __future__ import annotations

from headwater.fleet.records import FailureEvent, FailureType, RecoveryItem

from .actions.agent_mover import ShedPolicy, heaviest, move_away, temporary_limits, throttle
from .context import RecoveryContext
from .strategy import StrategyResult

_ROUNDS = 4
# The effect of a move shows in later heartbeats.
_CHECK_S = 10.0
_OVER = 0.8
_FILLING = 0.9
# Steps per second of each agent, if no other node accepts agents.
_THROTTLED = 1.0
_THROTTLED_S = 60.0


class ResourceExhaustionStrategy:
    """Moves the node's heaviest agents to other nodes until it has enough resources again. If no
    node accepts them, their steps are throttled. Until the recovery ends, the node gets no new
    agents (:meth:`~.fleet_view.FleetView.exhausted`).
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
        """Move agents, check, and repeat."""
        with temporary_limits(context):
            return self._relieve(failure, context)

    def _relieve(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        node_id = failure.component.removeprefix("node:")
        resource = str(failure.context.get("resource", "memory"))
        context.note("node.closed", f"node {node_id} receives no agents while it lacks {resource}")
        moved: dict[str, RecoveryItem] = {}
        in_calls: set[str] = set()  # the node moves these later, and may be full before
        for turn in range(1, _ROUNDS + 1):
            if is_well(context, node_id, resource, failure):
                return self._well(node_id, resource, moved)
            process = context.fleet.process(node_id)
            share = share_of(context, node_id, resource, failure)
            if is_filling(failure):
                # The present share is still low: the prediction counts.
                share = max(share, _FILLING)
            reports = process.agents.values() if process else ()
            chosen = heaviest((a for a in reports if a.agent_id not in in_calls), share, self._shed)
            name = f"shed.{turn}"
            if not chosen and not context.begun(name):
                break
            items = move_away(context, name, node_id, chosen, waits=False)
            in_calls |= set(chosen) - {item.agent_id for item in items}
            moved |= {item.agent_id: item for item in items}
            if items and not any(item.ok for item in items):
                break
            context.wait_for(lambda: is_well(context, node_id, resource, failure), self._check_s)
        return self._slow_down(context, node_id, resource, failure, moved)

    def _well(self, node_id: str, resource: str, moved: dict[str, RecoveryItem]) -> StrategyResult:
        went = sum(item.ok for item in moved.values())
        return StrategyResult(
            success=True,
            message=f"node {node_id} has enough {resource} again; {went} agents were moved",
            items=tuple(moved.values()),
        )

    def _slow_down(
        self,
        context: RecoveryContext,
        node_id: str,
        resource: str,
        failure: FailureEvent,
        moved: dict[str, RecoveryItem],
    ) -> StrategyResult:
        def well() -> bool:
            return is_well(context, node_id, resource, failure)

        problem = throttle(context, [node_id], _THROTTLED)
        context.wait_for(well, _THROTTLED_S)
        if well():
            return self._well(node_id, resource, moved)
        return StrategyResult(
            success=False,
            message=f"node {node_id} still lacks {resource}; slowing it down did not help",
            error=problem
            or next((i.error for i in moved.values() if not i.ok), "")
            or f"{resource} is at {share_of(context, node_id, resource, failure):.0%}",
            items=tuple(moved.values()),
        )


def is_filling(failure: FailureEvent) -> bool:
    """Whether the failure is a prediction that the resource will be full soon."""
    return failure.context.get("full_in_s") is not None


def is_well(context: RecoveryContext, node_id: str, resource: str, failure: FailureEvent) -> bool:
    """Whether the node has enough of the resource again. For a prediction, the detector decides."""
    if context.cleared or context.fleet.process(node_id) is None:
        return True
    return not is_filling(failure) and share_of(context, node_id, resource, failure) < _OVER


def share_of(context: RecoveryContext, node_id: str, resource: str, failure: FailureEvent) -> float:
    """The share of the resource in use, from the last heartbeat, or else from the failure."""
    process = context.fleet.process(node_id)
    if process is None:
        return 0.0  # the node has failed, which is another failure
    found = None if process.resources is None else process.resources.shares().get(resource)
    return float(failure.context.get("share", 1.0)) if found is None else found
