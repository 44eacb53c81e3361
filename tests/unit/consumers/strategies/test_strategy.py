"""The choice of a strategy, the queue of failures, and notifications."""

from __future__ import annotations

from datetime import UTC, datetime
from importlib.metadata import EntryPoint, EntryPoints
from typing import Any

import msgspec
import pytest

from consumers.strategies.alerts.escalation import attempts_of
from consumers.strategies.alerts.notifiers import WebhookNotifier, alert
from consumers.strategies.app import built_in
from consumers.strategies.data_inconsistency import DataInconsistencyStrategy
from consumers.strategies.runs.journal import failure_of, first_result
from consumers.strategies.runs.recovery_partition import FailureQueue
from consumers.strategies.strategy import StrategyResult, check_names, choose, user_strategies
from headwater.errors import ConfigError
from headwater.fleet.records import (
    Escalation,
    EscalationStatus,
    FailureEvent,
    FailureType,
    RecoveryResult,
    RecoveryStep,
    Severity,
    StepState,
)


def failure(number: int, component: str = "node:a") -> FailureEvent:
    """A failure."""
    return FailureEvent(
        failure_id=f"failure-{number}",
        type=FailureType.NODE_FAILURE,
        severity=Severity.HIGH,
        component=component,
        description="it is silent",
        context={"incarnation": "00"},
        first_symptom_at=1,
        detected_at=2,
        detected_by="d",
    )


class UserStrategy:
    """A user's strategy for failed nodes, with priority over Headwater's."""

    name = "mine"
    priority = 1

    def can_handle(self, failure_type: FailureType) -> bool:
        return failure_type is FailureType.NODE_FAILURE

    def recover(self, failure: FailureEvent, context: object) -> StrategyResult:
        return StrategyResult(success=True, message="done")


def test_there_is_a_strategy_for_each_type_of_failure() -> None:
    names = [choose(built_in(), each) for each in FailureType]
    assert None not in names and len({id(each) for each in names}) == len(FailureType)


def test_the_strategy_with_the_smallest_priority_is_used() -> None:
    found = choose([*built_in(), UserStrategy()], FailureType.NODE_FAILURE)
    assert found is not None and found.name == "mine"
    found = choose([*built_in(), UserStrategy()], FailureType.TIMEOUT)
    assert found is not None and found.name == "timeout"
    assert choose([UserStrategy()], FailureType.TIMEOUT) is None
    with pytest.raises(ConfigError, match="mine"):
        check_names([UserStrategy(), UserStrategy()])


def test_contradictions_between_clients_are_left_to_a_person() -> None:
    """The log is right, so the agent is not stopped and rebuilt."""
    event = msgspec.structs.replace(failure(1, "agent:a"), context={"subject": "operations"})
    unused: Any = None
    result = DataInconsistencyStrategy().recover(event, unused)
    assert (result.success, result.again, result.message) == (False, False, event.description)


@pytest.fixture
def points(monkeypatch: pytest.MonkeyPatch) -> list[EntryPoint]:
    """The entry points of installed packages."""
    offered: list[EntryPoint] = []
    monkeypatch.setattr("importlib.metadata.entry_points", lambda group: EntryPoints(offered))
    return offered


def test_user_strategies_are_loaded_from_entry_points(points: list[EntryPoint]) -> None:
    """One that cannot be loaded is an error."""
    points.append(EntryPoint("mine", f"{__name__}:UserStrategy", "x"))
    assert [each.name for each in user_strategies()] == ["mine"]
    points.append(EntryPoint("none", "collections:OrderedDict", "x"))
    with pytest.raises(ConfigError, match="OrderedDict"):
        user_strategies()
    points[-1] = EntryPoint("gone", "no_such_module:Thing", "x")
    with pytest.raises(ConfigError, match="no_such_module"):
        user_strategies()


def test_failures_wait_in_order_for_each_component() -> None:
    """The queue knows from which offset another instance must read."""

    def held(_: FailureEvent) -> bool:
        return False

    queues = FailureQueue()
    for number, component in enumerate(["node:a", "node:b", "node:a"]):
        queues.add(failure(number, component), 10 + number)
    heads = [queued.failure.failure_id for _, queued in queues.heads((), held)]
    assert heads == ["failure-0", "failure-1"]
    assert [w.component for w, _ in queues.heads({"node:a"}, held)] == ["node:b"]
    assert queues.next_offset(13) == 10
    first = queues.find("failure-0")
    assert first is not None
    queues.take(first)
    heads = [queued.failure.failure_id for _, queued in queues.heads((), held)]
    assert sorted(heads) == ["failure-1", "failure-2"]
    assert queues.next_offset(13) == 10
    queues.release("failure-0")
    assert queues.next_offset(13) == 11
    queues.hold(5, "failure-9")
    assert queues.next_offset(13) == 5


def test_the_record_of_a_recovery_includes_the_failure() -> None:
    """Another instance needs nothing else to continue."""
    assert failure_of(first_result(failure(1), 3)) == failure(1)


def test_an_escalation_lists_all_attempts() -> None:
    """With their steps and results."""
    result = RecoveryResult(
        failure_id="f",
        type=FailureType.TIMEOUT,
        severity=Severity.MEDIUM,
        component="agent:a",
        started_at=1,
        steps=[
            RecoveryStep(name=name, state=state, began_at=1, detail=detail)
            for name, state, detail in (
                ("received", StepState.DONE, {}),
                ("1.restart", StepState.FAILED, {"node_id": "n"}),
                ("1.result", StepState.DONE, {"success": False, "error": "no"}),
                ("2.move", StepState.BEGUN, {}),
            )
        ],
    )
    first, second = attempts_of(result)
    assert (first["attempt"], first["error"]) == (1, "no")
    assert [s["name"] for s in first["steps"]] == ["1.restart"]
    assert [s["name"] for s in second["steps"]] == ["2.move"]


def test_an_alert_has_alertmanagers_format() -> None:
    """The labels stay the same; it ends when the escalation is resolved."""
    escalation = Escalation(
        failure_id="f",
        type=FailureType.NODE_FAILURE,
        severity=Severity.HIGH,
        component="node:a",
        message="start a node",
        tried=[{}, {}],
        opened_at=1_000,
    )
    now = datetime(2026, 1, 2, tzinfo=UTC)
    told = alert(escalation, now)
    assert told["labels"] == {
        "alertname": "HeadwaterEscalation",
        "failure_id": "f",
        "type": "NODE_FAILURE",
        "severity": "high",
        "component": "node:a",
    }
    assert told["startsAt"] == "1970-01-01T00:00:01+00:00"
    assert datetime.fromisoformat(told["endsAt"]) > now
    over = Escalation(
        **{**{f: getattr(escalation, f) for f in escalation.__struct_fields__},
           "status": EscalationStatus.RESOLVED}
    )  # fmt: skip
    assert alert(over, now)["endsAt"] == now.isoformat()
    assert alert(over, now)["labels"] == told["labels"]


def test_a_webhooks_password_is_not_in_its_name() -> None:
    """An invalid URL is refused."""
    assert WebhookNotifier("http://me:secret@host:9093").name == "webhook http://host:9093"
    with pytest.raises(ConfigError):
        WebhookNotifier("host:9093")


@pytest.mark.parametrize(
    ("priority", "chosen"), [(10, "mine"), (99, "mine"), (101, "node-failure")]
)
def test_a_strategy_below_100_replaces_the_built_in_one(priority, chosen):
    mine = type("Mine", (UserStrategy,), {"priority": priority})()
    assert choose([*built_in(), mine], FailureType.NODE_FAILURE).name == chosen


def test_recoveries_of_equal_severity_start_by_priority():
    queues = FailureQueue()
    types = "PERFORMANCE_DEGRADATION", "TIMEOUT", "STATE_CORRUPTION", "NODE_FAILURE"
    for number, name in enumerate(types):
        event = msgspec.structs.replace(failure(number, f"node:{number}"), type=FailureType(name))
        queues.add(event, number)
    waiting = sorted(dict(queues.heads((), lambda _: False, built_in())), key=lambda w: w.rank)
    assert [(each.number, each.priority) for each in waiting] == [(2, 1), (3, 1), (1, 2), (0, 3)]
