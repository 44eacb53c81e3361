"""A hosted graph's answer counts only for the question that its sender can have seen."""

from datetime import date
from typing import Literal

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt
from pydantic import BaseModel

from headwater import AnswerRefused
from headwater.ext.langgraph import HostedGraph
from headwater.state.answer_schemas import misfit, schema_of_published
from headwater.testing import Harness
from tests.support.answers import answer_open, open_question


def asking(cents):
    def node(state):
        return {"messages": [f"{cents} {interrupt({'refund': cents}, response_schema=bool)}"]}

    return node


class Refunds(HostedGraph):
    graph = (
        StateGraph(MessagesState)
        .add_sequence([("small", asking(5)), ("large", asking(5000))])
        .add_edge(START, "small")
        .compile()
    )

    def result(self, values):
        return [each.content for each in values["messages"][1:]]


@pytest.fixture
def h():
    with Harness(Refunds) as harness:
        harness.start("a", kind=Refunds, task={"messages": ["ticket 17"]})
        yield harness


def test_an_answer_without_a_name_reaches_only_the_first_question(h):
    h.send("a", True, run=False)
    h.send("a", True)
    assert open_question(h, "a")["value"] == {"refund": 5000}
    assert "first question" in h.state("a").data["refused"]
    with pytest.raises(AnswerRefused, match="first question"):
        h.send("a", True)
    answer_open(h, "a", False)
    assert h.result("a") == ["5 True", "5000 False"]


def test_a_send_refuses_a_misfit_and_a_closed_question(h):
    first = open_question(h, "a")["id"]
    with pytest.raises(AnswerRefused, match="must be a boolean"):
        answer_open(h, "a", "perhaps")
    answer_open(h, "a", "no")
    with pytest.raises(AnswerRefused, match="not being asked"):
        h.send("a", True, topic=first)
    answer_open(h, "a", True)
    assert h.result("a") == ["5 False", "5000 True"]


def test_a_restored_question_takes_a_corrected_answer(h):
    asking_version = h.hw.get("a").version
    answer_open(h, "a", True)
    h.hw.restore("a", asking_version)
    h.start("a", kind=Refunds)
    answer_open(h, "a", False)
    answer_open(h, "a", False)
    assert h.result("a") == ["5 False", "5000 False"]


class Line(BaseModel):
    cents: int
    due: date | None = None


class Review(BaseModel):
    verdict: Literal["yes", "no"]
    lines: list[Line] = []


@pytest.mark.parametrize(
    ("answer", "problem"),
    [
        ({"verdict": "yes", "lines": [{"cents": "7", "due": 0}], "other": 1}, None),
        ({"verdict": "maybe"}, 'answer.verdict must be "yes" or "no"'),
        ({"verdict": "no", "lines": [{}]}, "answer.lines[0].cents is missing"),
        ("yes", "answer must be an object"),
    ],
)
def test_a_published_schema_admits_pydantics_conversions(answer, problem):
    assert misfit(schema_of_published(Review.model_json_schema()), answer) == problem


@pytest.mark.parametrize("published", [None, True, {"$ref": "other.json"}, {"type": ["string"]}])
def test_a_schema_that_is_not_understood_admits_everything(published):
    assert misfit(schema_of_published(published), 7) is None
