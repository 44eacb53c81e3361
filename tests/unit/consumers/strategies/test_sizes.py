"""A node with ten thousand agents fails: every record of its recovery fits into a message."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from consumers.strategies.alerts.escalation import Escalator
from consumers.strategies.context import RecoveryContext
from consumers.strategies.node_failure import NodeFailureStrategy
from consumers.strategies.runs.journal import RecoveryJournal, bounded, bounded_record, first_result
from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.config import Config
from headwater.errors import Unavailable
from headwater.fleet.nodes import FleetNode, NodeProcess
from headwater.fleet.records import (
    AgentResult,
    Command,
    CommandReply,
    Escalation,
    FailureEvent,
    FailureType,
    Heartbeat,
    NodeMode,
    RecoveryItem,
    RecoveryStatus,
    RecoveryStep,
    Route,
    RouteStatus,
    Severity,
    StepState,
)

AGENTS = [f"{number:05d}".ljust(250, "x") for number in range(10_000)]
MESSAGE_BYTES = 1_000_000
DEAD, LIVE = b"d" * 16, b"l" * 16


class FakeFleetView:
    """A fleet whose other nodes start agents, except if the test refuses them."""

    lease_s = 3.0

    def read_to_ends(self, *_):
        return True

    def __init__(self, refused: Callable[[str], bool]) -> None:
        self._refused = refused
        self._routes = {agent: route(agent, "dead", DEAD, 1) for agent in AGENTS}
        self._replies: dict[str, list[CommandReply]] = {}
        beat = Heartbeat(node_id="", incarnation=DEAD, sequence=1, lease_ms=3000, sent_at=0)
        now_s = suspended_clock()
        self._processes = {
            name: NodeProcess(
                name, process, 0, now_s, now_s, msgspec.structs.replace(beat, mode=mode)
            )
            for name, process, mode in (
                ("dead", DEAD, NodeMode.RUNNING),
                ("a", LIVE, NodeMode.RUNNING),
                ("b", LIVE, NodeMode.RUNNING),
            )
        }
        self._processes["dead"].all_listed = True
        self.partitions = 4

    def process(self, node_id: str, incarnation: bytes = b"") -> NodeProcess | None:
        return self._processes.get(node_id)

    def nodes(self) -> list[FleetNode]:
        return [
            FleetNode(node_id=name, mode=NodeMode.RUNNING, lease_s=3.0, kinds=frozenset({"K"}))
            for name in ("a", "b")
        ]

    def route(self, agent: str) -> Route | None:
        return self._routes.get(agent)

    def routes(self, node_id: str) -> list[Route]:
        return [each for each in self._routes.values() if each.node_id == node_id]

    def starting(self, node_id: str, until_s: float) -> dict[str, str]:
        return {}

    def sent_to(self, node_id, since_s, until_s):
        return set()

    def strikes(self) -> dict[str, int]:
        return {}

    def exhausted(self) -> frozenset[str]:
        return frozenset()

    def failed_since(self, node_id: str, since_s: float) -> bool:
        return False

    def replies(self, command_id: str) -> list[CommandReply]:
        return self._replies.get(command_id, [])

    def escalation(self, failure_id: str) -> Escalation | None:
        return None

    def wake(self) -> None:
        """No thread waits."""

    def wait_for(self, true: Callable[[], bool], timeout_s: float) -> bool:
        return true()

    def obey(self, command: Command) -> None:
        """Start agents, like a node."""
        results = []
        for agent in command.agents:
            ok = not self._refused(agent.agent_id)
            if ok:
                self._routes[agent.agent_id] = route(agent.agent_id, command.node_id, LIVE, 2)
            results.append(AgentResult(agent_id=agent.agent_id, ok=ok, error="" if ok else "no"))
        reply = CommandReply(
            command_id=command.command_id, node_id=command.node_id, results=results
        )
        self._replies[command.command_id] = [reply]


def route(agent: str, node_id: str, incarnation: bytes, epoch: int) -> Route:
    """The route of an agent."""
    return Route(
        agent_id=agent, kind="K", node_id=node_id, incarnation=incarnation, epoch=epoch,
        status=RouteStatus.RUNNING,
    )  # fmt: skip


class FakeSender:
    """Accepts records that fit into a message."""

    def __init__(self, fleet: FakeFleetView) -> None:
        self._fleet = fleet
        self.sizes: list[int] = []

    def send(self, topic: str, key: str, record: Any, *, by: str = "") -> None:
        """Accept a record, and execute commands."""
        self.sizes.append(len(record.encode()))
        assert self.sizes[-1] < MESSAGE_BYTES, (topic, self.sizes[-1])
        if isinstance(record, Command):
            self._fleet.obey(record)

    def put(self, topic: str, key: str, record: Any) -> None:
        """Accept a record."""
        self.send(topic, key, record)

    def settle(self, *_: Any) -> None:
        """All records are acknowledged."""


def death() -> FailureEvent:
    """The failure of the node with all these agents."""
    now = wall_ms()
    return FailureEvent(
        failure_id="f" * 32,
        type=FailureType.NODE_FAILURE,
        severity=Severity.HIGH,
        component="node:dead",
        description="silent",
        context={"incarnation": DEAD.hex()},
        first_symptom_at=now,
        detected_at=now,
        detected_by="d",
    )


@pytest.mark.slow
@pytest.mark.parametrize("refusing", [0, 1, 2], ids=["all move", "half move", "none moves"])
def test_every_agent_of_a_large_node_moves(refusing: int) -> None:
    """With ids of 250 characters, also if targets refuse many of them repeatedly."""
    fleet = FakeFleetView(lambda agent: int(agent[:5]) % 2 < refusing)
    sender = FakeSender(fleet)
    shared: Any = SimpleNamespace(
        fleet=fleet,
        sender=sender,
        config=Config(bootstrap_servers="none:1", node_id="h"),
        polled_s=float("inf"),
    )
    failure = death()
    journal = RecoveryJournal(sender, first_result(failure, wall_ms()), node_id="h")  # type: ignore[arg-type]
    told: list[str] = []
    context = RecoveryContext(shared, failure, journal, 1, told.append)
    result = NodeFailureStrategy().recover(failure, context)
    status = RecoveryStatus.SUCCEEDED if result.success else RecoveryStatus.ESCALATED
    journal.finish(status, result.message, result.error)
    Escalator(sender, fleet, [], "h").open(journal, "a person has to act")  # type: ignore[arg-type]
    moved = sum(each.ok for each in result.items)
    assert (len(result.items), moved) == (10_000, 10_000 - refusing * 5_000)
    assert result.success == (refusing == 0)
    counted = journal.result.metrics
    assert (counted["agents"], counted["agents_recovered"]) == (10_000, moved)
    assert max(sender.sizes) > 100_000


def steps(count: int) -> Iterator[RecoveryStep]:
    """Completed steps, each a tenth of the size of a message, and one in progress."""
    for number in range(count):
        state = StepState.BEGUN if number == count - 1 else StepState.DONE
        yield RecoveryStep(
            name=f"1.move.{number}", state=state, began_at=1, detail={"agents": ["x" * 99_000]}
        )


def test_a_large_record_loses_the_details_of_its_oldest_steps() -> None:
    """But not those of the step in progress, nor the failure."""
    result = first_result(death(), 1)
    result = msgspec.structs.replace(result, steps=[*result.steps, *steps(15)])
    record = bounded_record(result)
    assert len(record.encode()) < MESSAGE_BYTES
    assert [step.name for step in record.steps] == [step.name for step in result.steps]
    kept = [step == whole for step, whole in zip(record.steps, result.steps, strict=True)]
    assert kept[0] and kept[-1]
    assert [key for key, _ in itertools.groupby(kept)] == [True, False, True]


def test_a_large_record_keeps_the_small_details_of_its_oldest_steps():
    result = first_result(death(), 1)
    small = RecoveryStep(name="1.throttle", state=StepState.DONE, began_at=1, detail={"nodes": []})
    record = bounded_record(msgspec.structs.replace(result, steps=[small, *steps(15)]))
    assert len(record.encode()) < MESSAGE_BYTES
    assert record.steps[0] == small


def resumed(*earlier: RecoveryStep) -> RecoveryContext:
    """The first attempt on an instance that has read a record with these steps."""
    written = bounded_record(msgspec.structs.replace(first_result(death(), 1), steps=list(earlier)))
    journal = RecoveryJournal(None, written, node_id="h")
    shared = SimpleNamespace(fleet=None, config=None)
    return RecoveryContext(shared, death(), journal, 1, print)


def test_a_step_whose_result_was_left_out_fails_the_attempt_after_a_handover():
    context = resumed(*steps(15))
    with pytest.raises(Unavailable, match=r"'move\.0' has run, but its result was too large"):
        context.step("move.0", pytest.fail)
    assert context.step("move.13", pytest.fail) == {"agents": ["x" * 99_000]}


@pytest.mark.parametrize("name", ["1.throttle", "1.result"])
def test_a_record_keeps_what_later_attempts_read_even_if_it_stays_too_large(name):
    needed = RecoveryStep(name=name, state=StepState.DONE, began_at=1, detail={"nodes": ["n" * 99]})
    begun = msgspec.structs.replace(needed, name="2.a", state=StepState.BEGUN)
    result = msgspec.structs.replace(first_result(death(), 1), steps=[needed, begun])
    assert bounded_record(result, 100) == result


def test_an_outcome_names_failed_agents_first() -> None:
    """As many as fit."""
    items = [RecoveryItem(agent_id=agent, ok=number != 9000) for number, agent in enumerate(AGENTS)]
    named = bounded(items)
    assert not named[0].ok
    assert 400 < len(named) < 1000


def test_an_agent_with_several_copies_counts_once():
    journal = RecoveryJournal(None, first_result(death(), 1), node_id="h")
    copies = [("a", "n1", True), ("a", "n2", True), ("b", "n1", False), ("b", "n2", True)]
    journal.update(items=[RecoveryItem(agent_id=a, node_id=n, ok=ok) for a, n, ok in copies])
    assert journal.result.metrics == {"agents": 2, "agents_recovered": 1}


def test_a_later_attempt_counts_the_agents_that_an_earlier_one_has_moved():
    fleet, failure = FakeFleetView(lambda _: False), death()
    fleet._routes = {"left": route("left", "dead", DEAD, 1)}
    config, sender = Config(bootstrap_servers="none:1", node_id="h"), FakeSender(fleet)
    shared = SimpleNamespace(fleet=fleet, sender=sender, config=config, polled_s=float("inf"))
    journal = RecoveryJournal(sender, first_result(failure, wall_ms()), node_id="h")
    journal.update(items=[RecoveryItem(agent_id="moved", node_id="a", ok=True)])
    context = RecoveryContext(shared, failure, journal, 2, print)
    assert NodeFailureStrategy().recover(failure, context).message.startswith("2 of 2 agents")
