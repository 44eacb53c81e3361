"""An answer counts only for the question that its sender can have seen."""

import enum
from dataclasses import dataclass
from typing import Literal

import pytest
from pydantic import BaseModel, field_validator

import headwater
from headwater import AnswerRefused, CallFailed
from headwater.state.runtime import asked_questions
from headwater.testing import Harness
from tests.support.answers import answer_open, open_question

NEEDS_ID = "only an agent's first question"


@pytest.fixture
def invoices(function):
    @function(kind="invoices")
    async def invoices(ctx, names):
        return [
            await ctx.ask(each, each, answer_type=bool, timeout="1h", default=None)
            for each in names
        ]

    return invoices


def test_a_late_answer_by_name_is_refused_and_the_id_works(invoices):
    with Harness(invoices) as h:
        h.start("a", kind=invoices, task=["pay", "pay"])
        h.advance("61m")
        with pytest.raises(AnswerRefused, match=NEEDS_ID):
            h.send("a", True, topic="pay")
        with pytest.raises(CallFailed, match=NEEDS_ID):
            h.hw.call("a", True, topic="pay")
        answer_open(h, "a", False)
        assert h.result("a") == [None, False]


def test_a_repeated_answer_by_name_does_not_reach_the_next_question(invoices):
    with Harness(invoices) as h:
        h.start("a", kind=invoices, task=["pay", "pay"])
        h.send("a", True, topic="pay", run=False)
        h.send("a", True, topic="pay")
        h.advance("2h")
        assert h.result("a") == [True, None]


def test_an_answer_by_name_must_fit_its_question(invoices):
    with Harness(invoices) as h:
        h.start("a", kind=invoices, task=["pay"])
        with pytest.raises(AnswerRefused, match="must be a boolean"):
            h.send("a", "yes", topic="pay")
        h.send("a", True, topic="pay")
        assert h.result("a") == [True]


def test_each_name_answers_its_first_question(invoices):
    with Harness(invoices) as h:
        h.start("a", kind=invoices, task=["pay", "ship"])
        h.send("a", True, topic="pay")
        h.send("a", False, topic="ship")
        assert h.result("a") == [True, False]


def test_a_name_stays_used_after_a_restore(invoices):
    with Harness(invoices) as h:
        h.start("a", kind=invoices, task=["pay"])
        h.send("a", True, topic="pay")
        h.hw.restore("a", 1)
        h.start("a", kind=invoices)
        with pytest.raises(CallFailed, match=NEEDS_ID):
            h.hw.call("a", True, topic="pay")
        answer_open(h, "a", False)
        assert h.result("a") == [False]


def test_a_name_past_the_limit_answers_nothing(invoices, monkeypatch):
    monkeypatch.setattr(asked_questions, "MOST_NAMES", 1)
    with Harness(invoices) as h:
        h.start("a", kind=invoices, task=["pay", "ship"])
        h.send("a", True, topic="pay")
        with pytest.raises(CallFailed, match=NEEDS_ID):
            h.hw.call("a", True, topic="ship")
        answer_open(h, "a", False)
        assert h.result("a") == [True, False]


def test_a_send_to_a_closed_question_is_refused_unless_it_is_a_repetition(invoices):
    with Harness(invoices) as h:
        h.start("a", kind=invoices, task=["pay", "pay"])
        id_ = open_question(h, "a")["id"]
        sent = h.send("a", True, topic=id_, key="click")
        assert h.send("a", True, topic=id_, key="click") == sent
        with pytest.raises(AnswerRefused, match="not being asked"):
            h.send("a", True, topic=id_)


def test_a_send_needs_no_node_to_see_a_timeout(invoices):
    with Harness(invoices) as h:
        h.start("a", kind=invoices, task=["pay"])
        h.pause("a")
        h.advance("2h")
        with pytest.raises(AnswerRefused, match="timed out"):
            answer_open(h, "a", True)


class Size(enum.Enum):
    SMALL = "small"


@dataclass
class Limit:
    cents: int
    reasons: list[str]


class Review(BaseModel):
    verdict: Literal["yes", "no"]
    cents: int = 0
    tags: list[str] = []

    @field_validator("tags", mode="before")
    @classmethod
    def split(cls, value):
        return value.split() if isinstance(value, str) else value


@pytest.mark.parametrize(
    ("answer_type", "wrong", "problem", "given", "expected"),
    [
        (bool, "no", "answer must be a boolean", False, False),
        (str | None, 7, "a string or null", None, None),
        (float, "1", "a number", 2, 2.0),
        (Size, "huge", '"small"', "small", Size.SMALL),
        (Limit, {"cents": 1}, "answer.reasons is missing", Limit(1, []), Limit(1, [])),
        (
            Limit,
            {"cents": 1, "reasons": [2]},
            r"reasons\[0\]",
            {"cents": 1, "reasons": []},
            Limit(1, []),
        ),
        (
            Review,
            {"verdict": "maybe"},
            "answer.verdict",
            {"verdict": "no", "cents": "7"},
            Review(verdict="no", cents=7),
        ),
        (
            Review,
            [],
            "an object",
            {"verdict": "no", "tags": "a b"},
            Review(verdict="no", tags=["a", "b"]),
        ),
    ],
)
def test_a_send_refuses_only_what_the_agent_would(answer_type, wrong, problem, given, expected):
    @headwater.function
    async def asking(ctx):
        return await ctx.ask("what", "?", answer_type=answer_type) == expected

    with Harness(asking, types=[Size, Limit, Review]) as h:
        h.start("a", kind=asking)
        with pytest.raises(AnswerRefused, match=problem):
            answer_open(h, "a", wrong)
        answer_open(h, "a", given)
        assert h.result("a") is True
