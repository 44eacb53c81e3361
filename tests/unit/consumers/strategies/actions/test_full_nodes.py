"""The agents of a failed node wait for as long as the other nodes are full."""

from itertools import count

import pytest

from consumers.strategies.actions import agent_mover
from consumers.strategies.context import HandedOver, RecoveryContext
from consumers.strategies.node_failure import NodeFailureStrategy
from consumers.strategies.runs.journal import FOUND, RecoveryJournal, first_result
from headwater.fleet.nodes import FleetNode
from headwater.fleet.records import (
    AgentResult,
    CommandReply,
    FailureEvent,
    FailureType,
    NodeMode,
    Route,
    Severity,
)
from tests.unit.consumers.strategies.runs.test_recovery_run import shared_with

FULL = "the node is full: it has 2 agents"
FAILURE = FailureEvent(
    failure_id="f" * 32, type=FailureType.NODE_FAILURE, severity=Severity.HIGH, component="node:a",
    description="a is silent", first_symptom_at=1, detected_at=1, detected_by="d",
)  # fmt: skip


@pytest.fixture(autouse=True)
def ticking(monkeypatch):
    monkeypatch.setattr(agent_mover, "wall_ms", count().__next__)


class Fleet:
    """Node a has failed with two agents. Node b answers its n-th command with ``error(n)``."""

    def __init__(self, error, trial=()):
        routes = {each: Route(agent_id=each, kind="K", node_id="a", epoch=5) for each in "xy"}
        node = FleetNode(node_id="b", mode=NodeMode.RUNNING, lease_s=3.0, kinds=frozenset("K"))
        self.error, self.replies, self.escalations, self.nodes = error, {}, [], [node]
        self.shared = shared_with(
            route=routes.get, routes=lambda _: routes.values(), process=lambda *_: None,
            nodes=lambda: self.nodes, exhausted=frozenset, failed_since=lambda *_: False,
            replies=self.replies.get, strikes=dict, starting=lambda *_: {}, lease_s=3.0,
            read_to_ends=lambda *_: True,
        )  # fmt: skip
        self.journal = RecoveryJournal(self.shared.sender, first_result(FAILURE, 1), node_id="h")
        self.journal.note(FOUND, {"agents": {}, "quarantined": [], "trial": list(trial)})

    def send(self, *commands):
        for command in commands:
            assert command.command_id not in self.replies
            why = self.error(len(self.replies))
            said = [AgentResult(agent_id=a.agent_id, ok=not why, error=why) for a in command.agents]
            reply = CommandReply(command_id=command.command_id, node_id="b", results=said)
            self.replies[command.command_id] = [reply]

    def recover(self):
        tell = self.escalations.append
        self.context = RecoveryContext(self.shared, FAILURE, self.journal, 1, tell)
        self.context.send = self.send
        return NodeFailureStrategy().recover(FAILURE, self.context)


@pytest.mark.parametrize("trial", ["", "x", "xy"])
@pytest.mark.parametrize(("refusals", "escalations"), [(2, 0), (200, 1)])
def test_agents_resume_once_there_is_room(trial, refusals, escalations):
    fleet = Fleet(lambda n: FULL * (n < refusals), trial)
    result = fleet.recover()
    assert (result.success, result.message) == (True, "2 of 2 agents of a resumed")
    assert len(fleet.escalations) == escalations
    assert len(fleet.journal.result.steps) <= 5
    assert {len(reply.results) for (reply,) in fleet.replies.values()} == {1 if trial else 2}


def test_other_instances_continue_the_wait():
    def error(n):
        if n in (3, 6, 9):
            fleet.context.hand_over()
        return FULL * (n < 20)

    fleet = Fleet(error)
    for _ in range(3):
        with pytest.raises(HandedOver):
            fleet.recover()
    assert fleet.recover().success


def test_the_wait_outlasts_a_time_without_nodes():
    fleet, looks = Fleet(lambda n: FULL * (n < 3)), count()
    fleet.shared.fleet.nodes = lambda: fleet.nodes * (len(fleet.replies) < 3 or next(looks) > 50)
    assert fleet.recover().success


def test_another_error_ends_the_wait():
    result = Fleet(lambda n: FULL if n < 5 else "its state is damaged").recover()
    assert (result.success, result.error) == (False, "its state is damaged")


def test_the_wait_ends_when_the_failure_clears():
    fleet = Fleet(lambda n: (n == 5 and fleet.context.clear()) or FULL)
    assert not fleet.recover().success
    assert len(fleet.replies) == 6
