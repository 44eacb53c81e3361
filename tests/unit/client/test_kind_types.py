"""A session that is opened with a kind knows that kind's classes, as its node does."""

from dataclasses import dataclass

import headwater
from headwater.testing import Harness


@dataclass
class Plan:
    goal: str


@dataclass
class Note:
    text: str


@headwater.loop(types=[Plan])
def planner(agent, task):
    return agent.state.data["plan"].goal


def test_a_session_stores_and_reads_the_classes_of_its_kind_and_its_connection() -> None:
    with Harness(types=[Note]) as harness:
        with harness.hw.agent("a", kind=planner) as agent, agent.change() as state:
            state.data.update(plan=Plan("map"), note=Note("soon"))
        with harness.hw.agent("a", kind=planner) as agent:
            expected = {"plan": Plan("map"), "note": Note("soon")}
            assert agent.state.data == agent.copy().data == agent.recovered.state.data == expected
            with agent.effect("plan", key="plan-2") as effect:
                assert effect.run(Plan, "sail") == Plan("sail")


def test_other_sessions_of_the_connection_do_not_get_them() -> None:
    with Harness() as harness:
        with harness.hw.agent("a", kind=planner) as agent, agent.change() as state:
            state.data["plan"] = Plan("map")
        with harness.hw.agent("a") as agent:
            assert type(agent.state.data["plan"]) is headwater.StoredObject
