"""One partition of the recovery topic: what starts when, and what comes while a recovery ends."""

from __future__ import annotations

import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from consumers.strategies import StrategyResult
from consumers.strategies.alerts.escalation import Escalator
from consumers.strategies.context import RecoveryContext
from consumers.strategies.performance_degradation import PerformanceDegradationStrategy
from consumers.strategies.runs.admission import RecoveryAdmission, RecoveryLimits
from consumers.strategies.runs.journal import first_result
from consumers.strategies.runs.recovery_partition import FailureQueue, RecoveryPartition, RunFactory
from consumers.strategies.runs.recovery_run import RetryPolicy
from consumers.strategies.strategy import Strategy
from headwater.concurrency.clock import suspended_clock
from headwater.config import Config
from headwater.fleet.clients import partitions_of
from headwater.fleet.failures.reports import STORED_TYPE, cleared
from headwater.fleet.nodes import FleetNode
from headwater.fleet.records import (
    Command,
    CommandReply,
    Escalation,
    EscalationStatus,
    FailureEvent,
    FailureType,
    NodeMode,
    RecoveryResult,
    RecoveryStatus,
    Resources,
    Severity,
)
from headwater.log.chain import partition_of
from tests.support.processes import eventually

NODE = "node:x"
NUMBER = partition_of(NODE.encode(), partitions_of("recovery"))


def failure(
    name: str, of: FailureType, severity: Severity = Severity.HIGH, **context: Any
) -> FailureEvent:
    """A failure of the node."""
    return FailureEvent(
        failure_id=name, type=of, severity=severity, component=NODE, description="",
        context=context, first_symptom_at=1, detected_at=1, detected_by="d",
    )  # fmt: skip


class Scripted:
    """Handles every failure: runs ``work``, and succeeds unless that returns False."""

    name, priority = "scripted", 1

    def __init__(self, work: Callable[[FailureEvent, RecoveryContext], object]) -> None:
        self._work = work
        self.handled: list[str] = []

    def can_handle(self, _: FailureType) -> bool:
        return True

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        self.handled.append(failure.failure_id)
        success = self._work(failure, context) is not False
        return StrategyResult(success=success, message="done", again=False)


class Notifier:
    """Does something while it notifies of an open escalation."""

    name, repeats = "n", False
    act: Callable[[], None] = staticmethod(lambda: None)

    def notify(self, escalation: Escalation) -> None:
        if escalation.status is EscalationStatus.OPEN:
            self.act()


class Stage:
    """A partition with a fleet in memory."""

    def __init__(self) -> None:
        self.outcomes: dict[str, RecoveryResult] = {}
        self.escalations: dict[str, Escalation] = {}
        self.commands: list[Command] = []
        self.notifier = Notifier()
        resources = Resources(
            cpu=0.1, cpu_limit=2, memory_bytes=1, memory_limit_bytes=100, disk_free_bytes=1,
            disk_total_bytes=2, open_files=1, open_files_limit=10, loop_lag_ms=0, broker_rtt_ms=500,
        )  # fmt: skip
        nodes = [
            FleetNode(
                node_id=name, mode=NodeMode.RUNNING, lease_s=3, kinds=frozenset("K"),
                resources=resources,
            )
            for name in ("x", "a")
        ]  # fmt: skip
        self.shared: Any = SimpleNamespace(
            fleet=SimpleNamespace(
                outcomes=lambda _=None: list(self.outcomes.values()), outcome=self.outcomes.get,
                escalation=self.escalations.get, outcomes_read=lambda _: 0,
                escalations=lambda: list(self.escalations.values()),
                wait_for=self._wait_for, wake=lambda: None, nodes=lambda: nodes,
                processes=dict, process=lambda *_: None, replies=self._replies, lease_s=3.0,
                route=lambda _: None,
            ),
            sender=SimpleNamespace(send=self._send, put=self._send, settle=lambda *_: None),
            config=Config(bootstrap_servers="none:1", node_id="h"),
            polled_s=float("inf"),
        )  # fmt: skip

    @staticmethod
    def _wait_for(true: Callable[[], bool], timeout_s: float) -> bool:
        end_s = time.monotonic() + timeout_s
        while not (found := true()) and time.monotonic() < end_s:
            time.sleep(0.005)
        return found

    def _replies(self, command_id: str) -> list[CommandReply]:
        return [CommandReply(command_id=command_id, node_id="x")]

    def _send(self, topic: str, key: str, record: Any, **_: Any) -> None:
        if topic == "outcomes":
            self.outcomes[key] = RecoveryResult.decode(record.encode())
        elif topic == "escalations" and record is not None:
            self.escalations[key] = record
        elif topic == "commands":
            self.commands.append(record)

    def partition(self, strategy: Strategy) -> RecoveryPartition:
        """A partition whose earlier outcomes were read."""
        escalator = Escalator(self.shared.sender, self.shared.fleet, [self.notifier], "h")
        making = RunFactory(
            shared=self.shared, strategies=[strategy], escalator=escalator, patience=RetryPolicy()
        )
        admission = RecoveryAdmission(RecoveryLimits(), suspended_clock())
        made = RecoveryPartition(NUMBER, making, admission, 0)
        made.tend([])
        return made

    def resolve(self, partition: RecoveryPartition, name: str) -> None:
        """A person resolves an escalation."""
        found = msgspec.structs.replace(
            self.escalations[name], status=EscalationStatus.RESOLVED, by="user:me"
        )
        self.escalations[name] = found
        partition.on_escalation(found)


@pytest.fixture
def stage() -> Stage:
    """An empty fleet."""
    return Stage()


def until(partition: RecoveryPartition, true: Callable[[], bool]) -> None:
    """Tend the partition until something is true."""
    eventually(lambda: true() or partition.tend([]), 10, "the expected state", step_s=0.005)


def test_the_failure_of_a_node_comes_before_others_that_wait(stage: Stage) -> None:
    """And is not held by what a person is working on."""
    ends: list[int] = []
    strategy = Scripted(lambda f, c: f.failure_id != "first" or c.wait_for(lambda: bool(ends), 9))
    partition = stage.partition(strategy)
    partition.take(failure("first", FailureType.RESOURCE_EXHAUSTION), 1)
    until(partition, lambda: strategy.handled == ["first"])
    partition.take(failure("slow", FailureType.PERFORMANCE_DEGRADATION), 2)
    partition.take(failure("death", FailureType.NODE_FAILURE), 3)
    ends.append(1)
    until(partition, lambda: len(strategy.handled) == 3)
    assert strategy.handled == ["first", "death", "slow"]

    steps = failure("steps", FailureType.PERFORMANCE_DEGRADATION)
    stage.outcomes["steps"] = msgspec.structs.replace(
        first_result(steps, 1), status=RecoveryStatus.ESCALATED
    )
    stage.escalations["steps"] = Escalation(
        failure_id="steps", type=steps.type, severity=steps.severity, component=NODE, message=""
    )
    partition.take(failure("pace", FailureType.PERFORMANCE_DEGRADATION), 4)
    partition.take(failure("again", FailureType.NODE_FAILURE), 5)
    until(partition, lambda: "again" in strategy.handled)
    assert "pace" not in strategy.handled


@pytest.mark.parametrize("when", ["later", "after a stall", "while it is escalated"])
def test_a_person_who_resolves_an_escalation_starts_the_recovery_again(
    stage: Stage, when: str
) -> None:
    """Whatever the service is doing at that moment."""
    strategy = Scripted(lambda *_: False)
    partition = stage.partition(strategy)
    if when == "while it is escalated":
        stage.notifier.act = lambda: (
            stage.resolve(partition, "f") if len(strategy.handled) == 1 else None
        )
    partition.take(failure("f", FailureType.TIMEOUT), 1)
    if when != "while it is escalated":
        until(partition, lambda: not partition.runs and "f" in stage.escalations)
        if when == "after a stall":
            partition.await_outcomes(0)
        stage.resolve(partition, "f")
    until(partition, lambda: strategy.handled == ["f", "f"])


def test_a_failure_that_clears_while_it_is_escalated_is_closed(stage: Stage) -> None:
    """Else later failures of the component would wait for a person."""
    strategy = Scripted(lambda *_: False)
    partition = stage.partition(strategy)
    found = failure("f", FailureType.TIMEOUT)
    stage.notifier.act = lambda: partition.take(msgspec.structs.replace(found, resolved=True), 2)
    partition.take(found, 1)
    until(partition, lambda: bool(stage.outcomes) and not partition.runs)
    assert stage.outcomes["f"].status is RecoveryStatus.SKIPPED
    assert stage.escalations["f"].status is EscalationStatus.RESOLVED


def test_a_failure_that_comes_back_worse_is_handled_again(stage: Stage) -> None:
    """The detector still has it open, under the same id."""
    strategy = Scripted(lambda *_: None)
    partition = stage.partition(strategy)
    found = failure("f", FailureType.RESOURCE_EXHAUSTION)
    partition.take(found, 1)
    until(partition, lambda: strategy.handled == ["f"] and not partition.runs)
    partition.take(found, 2)
    partition.take(msgspec.structs.replace(found, severity=Severity.CRITICAL), 3)
    until(partition, lambda: strategy.handled == ["f", "f"] and not partition.runs)


@pytest.mark.parametrize("end", ["the node fails", "another instance continues"])
def test_limits_are_removed_however_the_recovery_ends(stage: Stage, end: str) -> None:
    """Brokers that were slow had all nodes slowed down."""

    def rates() -> list[float]:
        return [command.arguments["rate"] for command in stage.commands]

    slow = failure("slow", FailureType.PERFORMANCE_DEGRADATION, figure="commit_ms", limit=1)
    strategy = PerformanceDegradationStrategy(check_s=0.3)
    partition = stage.partition(strategy)
    partition.take(slow, 1)
    until(partition, lambda: len(rates()) == 2)
    if end == "the node fails":
        partition.take(failure("death", FailureType.NODE_FAILURE), 2)
    else:
        partition.close(1)
        assert 0.0 not in rates()
        partition = stage.partition(strategy)
        partition.take(msgspec.structs.replace(slow, resolved=True), 2)
    until(partition, lambda: rates()[2:] == [0.0, 0.0])


def report(name: str, subject: str, strategy: str = "scripted") -> FailureEvent:
    """A user's report about the agent "a"."""
    made = failure(name, STORED_TYPE, Severity.MEDIUM, subject=subject, strategy=strategy)
    return msgspec.structs.replace(made, component="report:a", description="it repeats itself")


@pytest.mark.parametrize(
    ("named", "why"),
    [("", "names no strategy"), ("nudge", "no strategy of yours called 'nudge'")],
)
def test_a_report_goes_only_to_the_strategy_that_it_names(
    stage: Stage, named: str, why: str
) -> None:
    strategy = Scripted(lambda *_: True)
    partition = stage.partition(strategy)
    partition.take(report("r", "repeats", named), 1)
    until(partition, lambda: partition.is_idle)
    message = stage.escalations["r"].message
    assert message.startswith("agent a, repeats: it repeats itself") and why in message
    assert strategy.handled == []


def test_no_built_in_strategy_handles_a_report(stage: Stage) -> None:
    """Not by its name, and not if an older release has recorded it."""
    built_in = PerformanceDegradationStrategy()
    begun = first_result(report("r", "repeats", built_in.name), 1)
    stage.outcomes["r"] = msgspec.structs.replace(begun, strategy=built_in.name)
    partition = stage.partition(built_in)
    until(partition, lambda: partition.is_idle)
    assert "no strategy of yours" in stage.escalations["r"].message


def test_an_escalated_report_holds_back_only_its_own_subject(stage: Stage) -> None:
    strategy = Scripted(lambda f, _: f.failure_id != "first")
    partition = stage.partition(strategy)
    partition.number = partition_of(b"report:a", partitions_of("recovery"))
    stuck = msgspec.structs.replace(failure("stuck", FailureType.TIMEOUT), component="agent:a")
    partition.take(report("first", "repeats"), 0)
    until(partition, lambda: partition.is_idle)
    for offset, each in enumerate([report("same", "repeats"), report("other", "cost"), stuck], 1):
        partition.take(each, offset)
    until(partition, lambda: partition.waiting == 1 and not partition.runs)
    assert sorted(strategy.handled) == ["first", "other", "stuck"]

    partition.take(cleared(report("same", "repeats"), 2), 4)
    partition.read = 5
    assert (partition.waiting, partition.next_offset) == (0, 5)
    stage.resolve(partition, "first")
    until(partition, lambda: partition.is_idle)
    assert (stage.outcomes["first"].status, len(strategy.handled)) == (RecoveryStatus.SKIPPED, 3)


def test_a_cleared_report_is_not_escalated_by_a_strategy_that_gives_up(stage: Stage) -> None:
    strategy = Scripted(lambda _, c: not c.wait_for(lambda: c.cleared, 9))
    partition = stage.partition(strategy)
    partition.take(report("r", "repeats"), 1)
    until(partition, lambda: bool(strategy.handled))
    partition.take(cleared(report("r", "repeats"), 2), 2)
    until(partition, lambda: partition.is_idle)
    assert (stage.outcomes["r"].status, stage.escalations) == (RecoveryStatus.SKIPPED, {})


def test_reports_wait_behind_other_failures_of_their_severity() -> None:
    queue = FailureQueue()
    queue.add(report("r", "repeats"), 1)
    queue.add(failure("stuck", FailureType.TIMEOUT, Severity.MEDIUM), 2)
    heads = sorted(queue.heads((), lambda _: False), key=lambda head: head[0].rank)
    assert [queued.failure.failure_id for _, queued in heads] == ["stuck", "r"]
