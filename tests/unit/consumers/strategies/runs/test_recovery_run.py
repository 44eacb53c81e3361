"""What a recovery does about a failure that ends while the strategy is at work."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from consumers.strategies import StrategyResult
from consumers.strategies.actions.agent_mover import AgentMover, Origin
from consumers.strategies.actions.load_shedding import move_away
from consumers.strategies.alerts.escalation import Escalator
from consumers.strategies.context import RecoveryContext
from consumers.strategies.runs.journal import RecoveryJournal, first_result
from consumers.strategies.runs.recovery_run import RecoveryRun, RetryPolicy
from headwater.concurrency.clock import suspended_clock
from headwater.config import Config
from headwater.errors import Unavailable
from headwater.fleet.nodes import FleetNode
from headwater.fleet.records import (
    AgentResult,
    CommandReply,
    FailureEvent,
    FailureType,
    NodeMode,
    RecoveryResult,
    RecoveryStatus,
    RecoveryStep,
    Route,
    RouteStatus,
    Severity,
    StepState,
)

FAILURE = FailureEvent(
    failure_id="f" * 32,
    type=FailureType.NETWORK_PARTITION,
    severity=Severity.HIGH,
    component="partition:a",
    description="a cannot be reached",
    first_symptom_at=1,
    detected_at=1,
    detected_by="d",
)


class Freezing:
    """Makes a change that it undoes once the failure has cleared; fails ``failures`` times."""

    name, priority = "freezing", 1

    def __init__(self, failures: int, *, must_finish: bool) -> None:
        self.failures, self.must_finish = failures, must_finish
        self.attempts = 0

    def can_handle(self, failure_type: FailureType) -> bool:
        return True

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        self.attempts += 1
        if self.must_finish:
            context.must_finish()
        context.step("freeze", lambda _: {})
        if self.attempts <= self.failures:
            raise Unavailable("the brokers did not answer")
        return StrategyResult(success=context.cleared, message="writable again", again=False)


def shared_with(**fleet: Any) -> Any:
    """What recoveries share, with a fleet in which nothing has to be waited for."""

    def wait_for(true: Callable[[], bool], timeout_s: float) -> bool:
        return true()

    usual = {"wait_for": wait_for, "wake": lambda: None, "escalation": lambda _: None}
    usual |= {"route": lambda _: None, "process": lambda *_: None}
    return SimpleNamespace(
        fleet=SimpleNamespace(partitions=0, **usual | fleet),
        sender=SimpleNamespace(
            send=lambda *_, **__: None, put=lambda *_, **__: None, settle=lambda *_: None
        ),
        config=Config(bootstrap_servers="none:1", node_id="h"),
        polled_s=float("inf"),
    )


def run_of(strategy: Freezing, result: RecoveryResult, *, resumed: bool) -> RecoveryRun:
    """A recovery with this strategy."""
    shared = shared_with()
    journal = RecoveryJournal(shared.sender, result, node_id="h")
    escalator = Escalator(shared.sender, shared.fleet, [], "h")
    return RecoveryRun(
        shared, journal, strategy, escalator, RetryPolicy(attempts=3), resumed=resumed
    )


def ended(run: RecoveryRun) -> RecoveryResult:
    """The record of a recovery that runs to its end."""
    run.start()
    run.join(10)
    assert run.ended
    return run.journal.result


@pytest.mark.parametrize(
    ("must_finish", "status", "attempts"),
    [(True, RecoveryStatus.SUCCEEDED, 2), (False, RecoveryStatus.SKIPPED, 1)],
)
def test_what_a_strategy_changed_is_undone_though_the_failure_has_cleared(
    must_finish: bool, status: RecoveryStatus, attempts: int
) -> None:
    """Other recoveries end with the failure."""
    strategy = Freezing(1, must_finish=must_finish)
    run = run_of(strategy, first_result(FAILURE, 1), resumed=False)
    recover = strategy.recover

    def clears_meanwhile(failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        context.clear()
        return recover(failure, context)

    strategy.recover = clears_meanwhile  # type: ignore[method-assign]
    assert ended(run).status is status
    assert strategy.attempts == attempts


def test_a_recovery_that_must_finish_keeps_its_back_off_after_the_failure_has_cleared():
    run = run_of(Freezing(2, must_finish=True), first_result(FAILURE, 1), resumed=False)
    waits_s = []
    run.context.fleet.wait_for = lambda true, timeout_s: true() or waits_s.append(timeout_s)
    run.context.must_finish()
    run.context.clear()
    assert ended(run).status is RecoveryStatus.SUCCEEDED
    assert len(waits_s) == 2


def test_a_healing_attempt_is_repeated_though_the_failure_has_cleared():
    strategy = Freezing(1, must_finish=False)
    run = run_of(strategy, first_result(FAILURE, 1), resumed=False)
    outcomes = iter([False, True])

    def heal(failure, context):
        context.clear()
        return StrategyResult(success=next(outcomes), message="thawing", healing=True)

    strategy.recover = heal
    assert ended(run).status is RecoveryStatus.SUCCEEDED


def test_an_escalated_change_is_undone_once_the_failure_clears() -> None:
    """Another instance may do it, from the record alone."""
    escalated = ended(
        run_of(Freezing(9, must_finish=True), first_result(FAILURE, 1), resumed=False)
    )
    assert (escalated.status, escalated.attempt) == (RecoveryStatus.ESCALATED, 3)
    strategy = Freezing(1, must_finish=True)
    run = run_of(strategy, RecoveryResult.decode(escalated.encode()), resumed=True)
    run.end_cleared()
    assert ended(run).status is RecoveryStatus.SUCCEEDED
    assert strategy.attempts == 2


@pytest.mark.parametrize("known", [False, True])
def test_an_agent_whose_new_node_failed_is_left_to_a_recovery_that_knows_it(known: bool) -> None:
    """The recovery of that node may have looked for its agents before the agent was sent there."""
    route = Route(agent_id="x", kind="K", node_id="a", epoch=5, status=RouteStatus.RUNNING)
    other = msgspec.structs.replace(
        first_result(FAILURE, 1), type=FailureType.NODE_FAILURE, component="node:b"
    )
    found = {"agents": {"x": ["K", 5]} if known else {}}
    step = RecoveryStep(name="found", state=StepState.DONE, began_at=1, detail=found)
    node = FleetNode(node_id="b", mode=NodeMode.RUNNING, lease_s=3.0, kinds=frozenset({"K"}))
    shared = shared_with(
        route=lambda _: route, process=lambda _: None, nodes=lambda: [node], exhausted=frozenset,
        failed_since=lambda *_: True, replies=lambda _: [], lease_s=3.0, strikes=dict,
        outcomes=lambda: [msgspec.structs.replace(other, steps=[step])],
    )  # fmt: skip
    journal = RecoveryJournal(shared.sender, first_result(FAILURE, 1), node_id="h")
    context = RecoveryContext(shared, FAILURE, journal, 1, lambda _: None)
    mover = AgentMover(context, {"x": Origin("K", 5)}, excluded={"a"})
    done = mover.move("move", ["x"])
    assert mover.moved == ({"x"} if known else set())
    assert done["in_vain"] == ({} if known else {"b": ["x"]})


def test_an_agent_that_its_isolated_node_claims_again_has_not_moved() -> None:
    """It does so to release the agent, if its session had ended."""
    route = Route(agent_id="x", kind="K", node_id="a", epoch=5, status=RouteStatus.RUNNING)
    routes = {"x": route}
    process = SimpleNamespace(incarnation=b"", read_s=suspended_clock(), lease_s=3.0)
    shared = shared_with(route=routes.get, process=lambda _: process)
    journal = RecoveryJournal(shared.sender, first_result(FAILURE, 1), node_id="h")
    context = RecoveryContext(shared, FAILURE, journal, 1, lambda _: None)
    mover = AgentMover(context, {"x": Origin("K", 4)}, excluded={"a"}, claim="steal")
    assert mover.elsewhere("x") == ""
    routes["x"] = msgspec.structs.replace(route, node_id="b", epoch=6)
    assert mover.elsewhere("x") == "b"
    routes["x"] = route
    context.clear()
    assert mover.elsewhere("x") == "", "the request to release it is still under way"
    waiting = AgentMover(context, {"x": Origin("K", 5)}, excluded={"a"})
    assert waiting.elsewhere("x") == "a", "nobody asks a node that is back to release it"


@pytest.mark.parametrize(("sequence", "place"), [(5, ""), (6, "a")])
def test_a_heartbeat_from_before_a_failure_does_not_show_that_its_node_is_back(sequence, place):
    route = Route(agent_id="x", kind="K", node_id="a", epoch=2, status=RouteStatus.RUNNING)
    beat = SimpleNamespace(sequence=sequence)
    process = SimpleNamespace(incarnation=b"a", read_s=suspended_clock(), lease_s=600, beat=beat)
    shared = shared_with(route=lambda _: route, process=lambda _: process)
    failure = msgspec.structs.replace(FAILURE, context={"incarnation": b"a".hex(), "sequence": 5})
    journal = RecoveryJournal(shared.sender, first_result(failure, 1), node_id="h")
    context = RecoveryContext(shared, failure, journal, 1, lambda _: None)
    assert AgentMover(context, {"x": Origin("K", 1)}, excluded={"a"}).elsewhere("x") == place


@pytest.mark.parametrize("how", ["move", "move_one_by_one", "move_away"])
@pytest.mark.parametrize(
    ("error", "tried", "place"),
    [("the node is full: it has 1 agents", "bcdefg", "g"), ("it is quarantined: why", "b", "")],
)
def test_an_agent_is_offered_to_each_node_until_one_has_room(how, error, tried, place):
    route = Route(agent_id="x", kind="K", node_id="a", epoch=5)
    nodes = [
        FleetNode(node_id=name, mode=NodeMode.RUNNING, lease_s=3.0, kinds=frozenset("K"))
        for name in "bcdefgh"
    ]
    sent = {}

    def target(command):
        return command.arguments.get("target", command.node_id)

    def replies(command_id):
        ok = target(sent[command_id]) == "g"
        result = AgentResult(agent_id="x", ok=ok, error="" if ok else error)
        return [CommandReply(command_id=command_id, node_id="n", results=[result])]

    shared = shared_with(
        route=lambda _: route, routes=lambda _: [route], process=lambda _: None, lease_s=3.0,
        nodes=lambda: nodes, exhausted=frozenset, failed_since=lambda *_: False, replies=replies,
        strikes=dict,
    )  # fmt: skip
    journal = RecoveryJournal(shared.sender, first_result(FAILURE, 1), node_id="h")
    context = RecoveryContext(shared, FAILURE, journal, 1, lambda _: None)
    context.send = lambda *commands: sent.update({each.command_id: each for each in commands})
    if how == "move_away":
        (item,) = move_away(context, "shed", "a", ["x"])
    else:
        mover = AgentMover(context, {"x": Origin("K", 5)}, excluded={"a"})
        getattr(mover, how)("move", ["x"])
        (item,) = mover.items
    assert "".join(map(target, sent.values())) == tried
    assert (item.node_id if item.ok else "", item.error) == (place, "" if place else error)
    assert all(each.arguments["epochs"] == {"x": 5} for each in sent.values())
