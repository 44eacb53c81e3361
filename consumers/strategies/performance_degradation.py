"""PERFORMANCE_DEGRADATION: finds the most likely cause, and acts until a check shows recovery.

The cause follows from the nodes' last heartbeats. A cause that explains more is preferred: slow
brokers, then an overloaded node, then a kind that is slow on every node, then one slow node. A step
may be slow because of what it calls, so a node counts as slow only in comparison with faster nodes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from statistics import median
from typing import Any

from headwater.fleet.failures.slow_brokers import SLOW_BROKER_MS
from headwater.fleet.latency import quantile_ms
from headwater.fleet.nodes import FleetNode
from headwater.fleet.records import (
    AgentReport,
    CommandKind,
    FailureEvent,
    FailureType,
    RecoveryItem,
)

from .actions.load_shedding import ShedPolicy, heaviest, move_away, temporary_limits, throttle
from .context import RecoveryContext, unanswered
from .strategy import StrategyResult

# A node is overloaded from these values on.
_CPU_SHARE = 0.85
_MEMORY_SHARE = 0.9
_LOOP_LAG_MS = 100.0

_SLOW_FACTOR = 2.0
"""A node counts as slow if its steps take this many times the median."""
_CHECK_S = 20.0
"""The time for an action to show an effect. The detector needs three good windows to report it."""
_THROTTLED_RATE = 5.0
"""The steps per second of each throttled agent."""
_SHED_SOME = ShedPolicy(goal=0.5, most=0.34)
_SHED_ALL = ShedPolicy(goal=0.0, most=1.0)
_REPLY_S = 30.0


class DegradationCause(StrEnum):
    """The cause of a degradation."""

    BROKERS = "BROKERS"
    OVERLOADED_NODE = "OVERLOADED_NODE"
    SLOW_NODE = "SLOW_NODE"
    SLOW_KIND = "SLOW_KIND"
    UNKNOWN = "UNKNOWN"


class Action(StrEnum):
    """What a strategy can do about a degradation."""

    MOVE_SOME = "MOVE_SOME"
    MOVE_ALL = "MOVE_ALL"
    THROTTLE = "THROTTLE"
    RESTART = "RESTART"
    WAIT = "WAIT"


ACTIONS: dict[DegradationCause, tuple[Action, ...]] = {
    # Only less load makes brokers faster.
    DegradationCause.BROKERS: (Action.WAIT, Action.THROTTLE),
    DegradationCause.OVERLOADED_NODE: (Action.MOVE_SOME, Action.THROTTLE),
    DegradationCause.SLOW_NODE: (Action.RESTART, Action.MOVE_ALL),
    DegradationCause.SLOW_KIND: (Action.WAIT, Action.THROTTLE),
    # No kind is known to be affected; a slow one has a failure of its own.
    DegradationCause.UNKNOWN: (Action.WAIT,),
}
"""The actions to try for each cause, the mildest first."""
_WORDS: dict[str, str] = {
    DegradationCause.BROKERS: "the brokers are slow",
    DegradationCause.OVERLOADED_NODE: "a node is overloaded",
    DegradationCause.SLOW_NODE: "a node is slower than the others",
    DegradationCause.SLOW_KIND: "the agents' code or a service that it calls is slow",
    DegradationCause.UNKNOWN: "the cause is unknown",
    Action.MOVE_SOME: "moving some agents",
    Action.MOVE_ALL: "moving all slow agents",
    Action.THROTTLE: "throttling",
    Action.RESTART: "restarting the agents",
    Action.WAIT: "waiting",
}
"""How messages describe causes and actions."""
_OF_ONE_KIND = (DegradationCause.SLOW_NODE, DegradationCause.SLOW_KIND)
"""The actions for these causes touch only the slow kind. Other causes affect all of a node's
agents.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class DegradationDiagnosis:
    """The cause, the nodes that it affects, and the evidence."""

    cause: DegradationCause
    nodes: tuple[str, ...]
    evidence: str

    @property
    def actions(self) -> tuple[Action, ...]:
        """The actions to try, in order."""
        return ACTIONS[self.cause]

    def to_detail(self) -> dict[str, Any]:
        """The diagnosis as a step records it."""
        return {"cause": self.cause, "nodes": list(self.nodes), "evidence": self.evidence}

    @classmethod
    def from_detail(cls, detail: Mapping[str, Any]) -> DegradationDiagnosis:
        """The diagnosis in a step's record."""
        return cls(cause=detail["cause"], nodes=tuple(detail["nodes"]), evidence=detail["evidence"])


def diagnose(
    component: str, figure: str, nodes: Sequence[FleetNode], step_ms: dict[str, float]
) -> DegradationDiagnosis:
    """Find why ``figure`` of ``component`` is worse than usual. ``step_ms`` has the known step
    times of the affected kind, by node.
    """
    live = [node for node in nodes if node.alive and node.kinds]
    live.sort(key=lambda node: node.node_id)
    if diagnosis := _diagnose_brokers(figure, live):
        return diagnosis
    component_type, _, name = component.partition(":")
    concerned = live
    if component_type == "node":
        concerned = [node for node in live if node.node_id == name]
    if diagnosis := _diagnose_overload(concerned):
        return diagnosis
    live_ids = _node_ids(live)
    live_step_ms = {node_id: step_ms[node_id] for node_id in live_ids if node_id in step_ms}
    if component_type == "node":
        return _diagnose_node(name, live_ids, live_step_ms)
    if component_type == "kind":
        return _diagnose_kind(live_ids, live_step_ms)
    return DegradationDiagnosis(
        cause=DegradationCause.UNKNOWN, nodes=live_ids, evidence="nothing stands out"
    )


def _diagnose_brokers(figure: str, live: Sequence[FleetNode]) -> DegradationDiagnosis | None:
    """The brokers are the cause if the figure measures them, or if most nodes wait for them."""
    waiting = [node for node in live if _round_trip_ms(node) >= SLOW_BROKER_MS]
    most_nodes_wait = 2 * len(waiting) > len(live)
    if figure not in ("commit_ms", "broker_rtt_ms") and not most_nodes_wait:
        return None
    worst_ms = max(map(_round_trip_ms, live), default=0.0)
    return DegradationDiagnosis(
        cause=DegradationCause.BROKERS,
        nodes=_node_ids(live),
        evidence=f"{len(waiting)} of {len(live)} nodes have slow broker replies, up to "
        f"{worst_ms:.0f} ms",
    )


def _diagnose_overload(nodes: Sequence[FleetNode]) -> DegradationDiagnosis | None:
    overloaded = [node for node in nodes if _describe_overload(node)]
    if not overloaded:
        return None
    return DegradationDiagnosis(
        cause=DegradationCause.OVERLOADED_NODE,
        nodes=_node_ids(overloaded),
        evidence="; ".join(f"on {node.node_id}, {_describe_overload(node)}" for node in overloaded),
    )


def _diagnose_node(
    node_id: str, live_ids: tuple[str, ...], step_ms: Mapping[str, float]
) -> DegradationDiagnosis:
    """Decide whether a node with slow steps is the cause itself, or the kind that it runs."""
    own_ms = step_ms.get(node_id)
    others_ms = [ms for other, ms in step_ms.items() if other != node_id]
    if own_ms is None or not others_ms:
        evidence = "there is no other node to compare with"
        return DegradationDiagnosis(
            cause=DegradationCause.SLOW_KIND, nodes=(node_id,), evidence=evidence
        )
    usual_ms = median(others_ms)
    evidence = f"steps take {own_ms:.0f} ms there and {usual_ms:.0f} ms elsewhere"
    if own_ms < _SLOW_FACTOR * usual_ms:
        return DegradationDiagnosis(
            cause=DegradationCause.SLOW_KIND, nodes=live_ids, evidence=evidence
        )
    return DegradationDiagnosis(
        cause=DegradationCause.SLOW_NODE, nodes=(node_id,), evidence=evidence
    )


def _diagnose_kind(live_ids: tuple[str, ...], step_ms: Mapping[str, float]) -> DegradationDiagnosis:
    """Decide whether a kind with slow steps is the cause itself, or some of its nodes."""
    slow_ids = _outliers(step_ms)
    if not slow_ids:
        evidence = "it is slow on every node"
        return DegradationDiagnosis(
            cause=DegradationCause.SLOW_KIND, nodes=live_ids, evidence=evidence
        )
    evidence = ", ".join(f"steps take {step_ms[node]:.0f} ms on {node}" for node in slow_ids)
    return DegradationDiagnosis(cause=DegradationCause.SLOW_NODE, nodes=slow_ids, evidence=evidence)


def _describe_overload(node: FleetNode) -> str:
    """Which resource of a node is overloaded; empty if none is."""
    resources = node.resources
    if resources is None:
        return ""
    shares = resources.shares()
    if shares.get("cpu", 0.0) >= _CPU_SHARE:
        return f"{resources.cpu:.1f} of {resources.cpu_limit:.1f} cores are in use"
    if resources.loop_lag_ms >= _LOOP_LAG_MS:
        return f"the event loop is {resources.loop_lag_ms:.0f} ms late"
    if shares.get("memory", 0.0) >= _MEMORY_SHARE:
        return f"{shares['memory']:.0%} of the memory is in use"
    return ""


def _round_trip_ms(node: FleetNode) -> float:
    return 0.0 if node.resources is None else node.resources.broker_rtt_ms


def _outliers(step_ms: Mapping[str, float]) -> tuple[str, ...]:
    """The nodes whose steps take much longer than the median of all nodes."""
    if len(step_ms) < 2:
        return ()
    limit_ms = _SLOW_FACTOR * median(step_ms.values())
    return tuple(sorted(node_id for node_id, ms in step_ms.items() if ms > limit_ms))


def _node_ids(nodes: Sequence[FleetNode]) -> tuple[str, ...]:
    return tuple(node.node_id for node in nodes)


class PerformanceDegradationStrategy:
    """Diagnoses the failure, and tries the actions for its cause, the mildest first. After each
    action it waits up to ``check_s`` for the failure to clear.
    """

    name = "performance-degradation"
    priority = 3

    def __init__(self, check_s: float = _CHECK_S) -> None:
        self._check_s = check_s

    def can_handle(self, failure_type: FailureType) -> bool:
        """Handles PERFORMANCE_DEGRADATION."""
        return failure_type is FailureType.PERFORMANCE_DEGRADATION

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """Find the cause, and act on it until the failure clears."""
        record = context.step("diagnose", lambda _: _diagnose_failure(failure, context).to_detail())
        diagnosis = DegradationDiagnosis.from_detail(record)
        message = f"{_WORDS[diagnosis.cause]} ({diagnosis.evidence})"
        context.note(
            "cause.found",
            message,
            cause=diagnosis.cause,
            nodes=list(diagnosis.nodes),
            actions=list(diagnosis.actions),
        )
        tried: list[str] = []
        items: list[RecoveryItem] = []
        with temporary_limits(context):
            for action in diagnosis.actions:
                if _clears_within(context, 0.0):
                    break
                tried.append(_WORDS[action])
                items += _take_action(context, action, diagnosis)
                if _clears_within(context, self._check_s):
                    break
        has_cleared = _clears_within(context, 0.0)
        if tried:
            message += f"; the recovery tried {', then '.join(tried)}"
        else:
            message += "; it ended by itself"
        return StrategyResult(
            success=has_cleared,
            message=message,
            error="" if has_cleared else f"{failure.description}: the problem persists",
            items=tuple(items),
        )


def _diagnose_failure(failure: FailureEvent, context: RecoveryContext) -> DegradationDiagnosis:
    figure, _, _kind = str(failure.context.get("figure", "")).partition(":")
    step_ms = step_times(context, _slow_kind(failure))
    return diagnose(failure.component, figure, context.fleet.nodes(), step_ms)


def _clears_within(context: RecoveryContext, wait_s: float) -> bool:
    """Whether the failure clears in that time. Even without a wait, this raises on a handover."""
    return context.wait_for(lambda: context.cleared, wait_s)


def _take_action(
    context: RecoveryContext, action: Action, diagnosis: DegradationDiagnosis
) -> list[RecoveryItem]:
    """Execute an action. Returns the result for each agent that it tried to move."""
    items: list[RecoveryItem] = []
    kind = _slow_kind(context.failure) if diagnosis.cause in _OF_ONE_KIND else ""
    if action is Action.THROTTLE:
        throttle(context, diagnosis.nodes, _THROTTLED_RATE, kind)
    elif action is Action.RESTART:
        _restart(context, diagnosis.nodes, kind)
    elif action in (Action.MOVE_SOME, Action.MOVE_ALL):
        shed = _SHED_SOME if action is Action.MOVE_SOME else _SHED_ALL
        for node_id in diagnosis.nodes:
            # With a share of 1, the policy alone decides how much of the load moves.
            chosen = heaviest(_agents_on(context, node_id, kind), share=1.0, shed=shed)
            items += move_away(context, f"{action.value.lower()}.{node_id}", node_id, chosen)
    return items


def _restart(context: RecoveryContext, node_ids: Sequence[str], kind: str) -> None:
    """Restart the agents of a kind on these nodes with new sessions, as a recorded step."""

    def act(detail: dict[str, Any]) -> dict[str, Any]:
        commands = []
        for node_id in detail["nodes"]:
            reports = _agents_on(context, node_id, kind)
            agents = sorted((report.agent_id, report.kind) for report in reports)
            if agents:  # a command without agents would restart all of the node's
                commands += context.command(node_id, CommandKind.RESTART, agents, name="restart")
        replies = context.ask(commands, _REPLY_S)
        return {**detail, "problem": unanswered(commands, replies)}

    context.step("restart", act, lambda: {"nodes": list(node_ids)})


def _slow_kind(failure: FailureEvent) -> str:
    """The kind that the failure's component or its figure names; empty if neither does."""
    if failure.component.startswith("kind:"):
        return failure.component.removeprefix("kind:")
    _figure, _, kind = str(failure.context.get("figure", "")).partition(":")
    return kind


def _agents_on(context: RecoveryContext, node_id: str, kind: str) -> list[AgentReport]:
    """A node's agents of a kind, or all of its agents if ``kind`` is empty."""
    process = context.fleet.process(node_id)
    if process is None:
        return []
    return [report for report in process.agents.values() if not kind or report.kind == kind]


def step_times(context: RecoveryContext, kind: str) -> dict[str, float]:
    """The median step time on each node that has agents of a kind now, in milliseconds. It is the
    node's metric, which covers all of its kinds, if there is one. Otherwise it is the kind's
    latency in the heartbeats.
    """
    step_ms = {}
    for node_id, process in context.fleet.processes().items():
        report = process.kinds.get(kind)
        if report is None or not report.agents:
            continue
        metric = context.fleet.metric("step_ms", f"node:{node_id}")
        if metric is not None and metric.count:
            step_ms[node_id] = metric.p50
        elif report.latency:
            histogram = {entry.bucket: entry.count for entry in report.latency}
            step_ms[node_id] = quantile_ms(histogram, 0.5)
    return step_ms
