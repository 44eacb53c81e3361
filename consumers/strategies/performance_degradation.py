"""PERFORMANCE_DEGRADATION: finds the most likely cause, and acts until a check shows recovery.

The cause follows from the nodes' last heartbeats. One that explains more is preferred: slow
brokers, then an overloaded node, then a kind that is slow on every node, then one slow node. A
step may be slow because of what it calls, so a node counts as slow only beside faster ones.
"""

from __future__ import annotations

from collections.abc import Sequence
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

from .actions.agent_mover import ShedPolicy, heaviest, move_away, temporary_limits, throttle
from .context import RecoveryContext, unanswered
from .strategy import StrategyResult

_CPU = 0.85
_LAG_MS = 100.0
_MEMORY = 0.9
# A node counts as slow if its steps take this many times the median.
_FACTOR = 2.0


class Cause(StrEnum):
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


ACTIONS: dict[Cause, tuple[Action, ...]] = {
    # Only less load makes brokers faster.
    Cause.BROKERS: (Action.WAIT, Action.THROTTLE),
    Cause.OVERLOADED_NODE: (Action.MOVE_SOME, Action.THROTTLE),
    Cause.SLOW_NODE: (Action.RESTART, Action.MOVE_ALL),
    Cause.SLOW_KIND: (Action.WAIT, Action.THROTTLE),
    # No kind is known to be affected; a slow one has a failure of its own.
    Cause.UNKNOWN: (Action.WAIT,),
}
_WORDS: dict[str, str] = {
    Cause.BROKERS: "the brokers are slow",
    Cause.OVERLOADED_NODE: "a node is overloaded",
    Cause.SLOW_NODE: "a node is slower than the others",
    Cause.SLOW_KIND: "the agents' code or a service that it calls is slow",
    Cause.UNKNOWN: "the cause is unknown",
    Action.MOVE_SOME: "moving some agents",
    Action.MOVE_ALL: "moving all slow agents",
    Action.THROTTLE: "throttling",
    Action.RESTART: "restarting the agents",
    Action.WAIT: "waiting",
}
_OF_ONE_KIND = (Cause.SLOW_NODE, Cause.SLOW_KIND)
"""Their actions touch only the slow kind. The other causes affect all agents of their nodes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DegradationDiagnosis:
    """The cause, the nodes that it affects, and the evidence."""

    cause: Cause
    nodes: tuple[str, ...]
    evidence: str

    @property
    def actions(self) -> tuple[Action, ...]:
        """The actions to try, in order."""
        return ACTIONS[self.cause]


def diagnose(
    component: str, figure: str, nodes: Sequence[FleetNode], step_ms: dict[str, float]
) -> DegradationDiagnosis:
    """Find why ``figure`` of ``component`` is worse than usual. ``step_ms`` are the known step
    times of the affected kind on each node.
    """
    live = sorted((n for n in nodes if n.alive and n.kinds), key=lambda n: n.node_id)
    sort, _, name = component.partition(":")
    slow_brokers = [n for n in live if _rtt(n) >= SLOW_BROKER_MS]
    if figure in ("commit_ms", "broker_rtt_ms") or 2 * len(slow_brokers) > max(1, len(live)):
        worst = max(map(_rtt, live), default=0.0)
        return DegradationDiagnosis(
            cause=Cause.BROKERS,
            nodes=tuple(n.node_id for n in live),
            evidence=f"{len(slow_brokers)} of {len(live)} nodes have slow broker replies, up to "
            f"{worst:.0f} ms",
        )
    concerned = [n for n in live if n.node_id == name] if sort == "node" else live
    busy = [(n, why) for n in concerned if (why := overload(n))]
    if busy:
        return DegradationDiagnosis(
            cause=Cause.OVERLOADED_NODE,
            nodes=tuple(n.node_id for n, _ in busy),
            evidence="; ".join(f"on {n.node_id}, {why}" for n, why in busy),
        )
    step_ms = {n.node_id: step_ms[n.node_id] for n in live if n.node_id in step_ms}
    if sort == "node":
        others = [ms for node, ms in step_ms.items() if node != name]
        if not others or (mine := step_ms.get(name)) is None:
            evidence = "there is no other node to compare with"
            return DegradationDiagnosis(cause=Cause.SLOW_KIND, nodes=(name,), evidence=evidence)
        evidence = f"steps take {mine:.0f} ms there and {median(others):.0f} ms elsewhere"
        if mine < _FACTOR * median(others):
            return DegradationDiagnosis(
                cause=Cause.SLOW_KIND, nodes=_names(live), evidence=evidence
            )
        return DegradationDiagnosis(cause=Cause.SLOW_NODE, nodes=(name,), evidence=evidence)
    if sort == "kind":
        apart = _outliers(step_ms)
        if apart:
            evidence = ", ".join(f"steps take {step_ms[n]:.0f} ms on {n}" for n in apart)
            return DegradationDiagnosis(cause=Cause.SLOW_NODE, nodes=apart, evidence=evidence)
        evidence = "it is slow on every node"
        return DegradationDiagnosis(cause=Cause.SLOW_KIND, nodes=_names(live), evidence=evidence)
    return DegradationDiagnosis(
        cause=Cause.UNKNOWN, nodes=_names(live), evidence="nothing stands out"
    )


def overload(node: FleetNode) -> str:
    """Which resource of a node is overloaded; empty if none is."""
    r = node.resources
    if r is None:
        return ""
    shares = r.shares()
    if shares.get("cpu", 0.0) >= _CPU:
        return f"{r.cpu:.1f} of {r.cpu_limit:.1f} cores are in use"
    if r.loop_lag_ms >= _LAG_MS:
        return f"the event loop is {r.loop_lag_ms:.0f} ms late"
    if shares.get("memory", 0.0) >= _MEMORY:
        return f"{shares['memory']:.0%} of the memory is in use"
    return ""


def _rtt(node: FleetNode) -> float:
    return 0.0 if node.resources is None else node.resources.broker_rtt_ms


def _outliers(step_ms: dict[str, float]) -> tuple[str, ...]:
    if len(step_ms) < 2:
        return ()
    usual = median(step_ms.values())
    return tuple(sorted(n for n, ms in step_ms.items() if ms > _FACTOR * usual))


def _names(nodes: Sequence[FleetNode]) -> tuple[str, ...]:
    return tuple(n.node_id for n in nodes)


# The detector reports the end of the failure after three good windows.
_CHECK_S = 20.0
_THROTTLED = 5.0
_SOME = ShedPolicy(goal=0.5, most=0.34)
_ALL = ShedPolicy(goal=0.0, most=1.0)
_ANSWER_S = 30.0


class PerformanceDegradationStrategy:
    """Diagnoses the failure, and tries the actions for its cause, the mildest first, each with a
    check.
    """

    name = "performance-degradation"
    priority = 3

    def __init__(self, check_s: float = _CHECK_S) -> None:
        self._check_s = check_s

    def can_handle(self, failure_type: FailureType) -> bool:
        """Handles PERFORMANCE_DEGRADATION."""
        return failure_type is FailureType.PERFORMANCE_DEGRADATION

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """Diagnose, act, check."""
        found = context.step("diagnose", lambda _: as_detail(self._diagnose(failure, context)))
        diagnosis = DegradationDiagnosis(
            cause=found["cause"], nodes=tuple(found["nodes"]), evidence=found["evidence"]
        )
        said = f"{_WORDS[diagnosis.cause]} ({diagnosis.evidence})"
        context.note(
            "cause.found",
            said,
            cause=diagnosis.cause,
            nodes=list(diagnosis.nodes),
            actions=list(diagnosis.actions),
        )
        tried: list[str] = []
        items: list[RecoveryItem] = []
        with temporary_limits(context):
            for action in diagnosis.actions:
                if self._over(context, 0.0):
                    break
                tried.append(_WORDS[action])
                items += self._act(context, action, diagnosis)
                if self._over(context, self._check_s):
                    break
        over = self._over(context, 0.0)
        said += f"; the recovery tried {', then '.join(tried)}" if tried else "; it ended by itself"
        return StrategyResult(
            success=over,
            message=said,
            error="" if over else f"{failure.description}: the problem persists",
            items=tuple(items),
        )

    def _diagnose(self, failure: FailureEvent, context: RecoveryContext) -> DegradationDiagnosis:
        figure = str(failure.context.get("figure", "")).partition(":")[0]
        step_ms = step_times(context, _slow_kind(failure))
        return diagnose(failure.component, figure, context.fleet.nodes(), step_ms)

    def _over(self, context: RecoveryContext, wait_s: float) -> bool:
        return context.wait_for(lambda: context.cleared, wait_s)

    def _act(
        self, context: RecoveryContext, action: Action, diagnosis: DegradationDiagnosis
    ) -> list[RecoveryItem]:
        items: list[RecoveryItem] = []
        name = action.value.lower()
        kind = _slow_kind(context.failure) if diagnosis.cause in _OF_ONE_KIND else ""
        if action is Action.THROTTLE:
            throttle(context, diagnosis.nodes, _THROTTLED, kind)
        elif action is Action.RESTART:
            self._restart(context, diagnosis, kind)
        elif action in (Action.MOVE_SOME, Action.MOVE_ALL):
            shed = _SOME if action is Action.MOVE_SOME else _ALL
            for node_id in diagnosis.nodes:
                chosen = heaviest(_agents_on(context, node_id, kind), 1.0, shed)
                items += move_away(context, f"{name}.{node_id}", node_id, chosen)
        return items

    @staticmethod
    def _restart(context: RecoveryContext, diagnosis: DegradationDiagnosis, kind: str) -> None:
        """Restart the agents of a kind on the nodes, with new sessions."""

        def act(detail: dict[str, Any]) -> dict[str, Any]:
            commands = [
                command
                for node_id in detail["nodes"]
                if (
                    agents := sorted(
                        (a.agent_id, a.kind) for a in _agents_on(context, node_id, kind)
                    )
                )
                for command in context.command(node_id, CommandKind.RESTART, agents, name="restart")
            ]
            return {**detail, "problem": unanswered(commands, context.ask(commands, _ANSWER_S))}

        context.step("restart", act, lambda: {"nodes": list(diagnosis.nodes)})


def _slow_kind(failure: FailureEvent) -> str:
    if failure.component.startswith("kind:"):
        return failure.component.removeprefix("kind:")
    return str(failure.context.get("figure", "")).partition(":")[2]


def _agents_on(context: RecoveryContext, node_id: str, kind: str) -> list[AgentReport]:
    """A node's agents of a kind; without a kind, all."""
    process = context.fleet.process(node_id)
    return [a for a in (process.agents.values() if process else ()) if kind in ("", a.kind)]


def step_times(context: RecoveryContext, kind: str) -> dict[str, float]:
    """The median step time of a kind on each node that has such agents now, in milliseconds, from
    the metrics or else from the heartbeats.
    """
    found = {}
    for node_id, process in context.fleet.processes().items():
        report = process.kinds.get(kind)
        if report is None or not report.agents:
            continue
        metric = context.fleet.metric("step_ms", f"node:{node_id}")
        if metric is not None and metric.count:
            found[node_id] = metric.p50
        elif report.latency:
            found[node_id] = quantile_ms({each.bucket: each.count for each in report.latency}, 0.5)
    return found


def as_detail(diagnosis: DegradationDiagnosis) -> dict[str, Any]:
    """A diagnosis, as a step records it."""
    return {
        "cause": diagnosis.cause,
        "nodes": list(diagnosis.nodes),
        "evidence": diagnosis.evidence,
    }
