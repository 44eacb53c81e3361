"""What the console says about a question, and about the answers that were refused."""

import threading
from dataclasses import dataclass
from enum import Enum

import pytest

import headwater
from headwater.console.waits import wait_data, wait_text
from headwater.log.lifecycle.waits import INTERRUPT, QUESTION
from headwater.testing import Harness


class Size(Enum):
    SMALL = "s"
    LARGE = "l"


def shown(harness):
    return wait_data(harness.hw.recover("a").agent.document)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ("any value", [], "")),
        ({"answer_type": Size, "default": 1}, ("Size", ['"s"', '"l"'], "")),
        ({"answer_type": int | None, "timeout": "1h"}, ("int | None", [], "null")),
        ({"timeout": "1h", "default": threading.Lock()}, ("any value", [], "a lock")),
    ],
)
def test_a_question_has_its_type_its_choices_and_its_default(options, expected):
    @headwater.function
    def asking(ctx):
        ctx.ask("size", **options)

    with Harness(asking) as harness:
        harness.start("a", kind=asking)
        (question,) = shown(harness)["questions"]
    assert (question.type, question.choices, question.asked.default) == expected


@dataclass
class Order:
    count: int

    def __post_init__(self):  # only the agent can check this, so `send` accepts any count
        if self.count < 1:
            raise ValueError("order at least one")


def test_the_timeline_has_the_reason_for_each_refused_answer():
    @headwater.function
    def asking(ctx):
        return ctx.ask("count", answer_type=Order).count

    with Harness(asking) as harness:
        harness.start("a", kind=asking)
        for _ in range(5):
            harness.send("a", {"count": 0}, topic="count")
        assert "order at least one" in shown(harness)["refusal"]
        harness.send("a", {"count": 5}, topic="count")
        messages = [each for each in harness.timeline("a") if each.kind == "message"]
    assert [each.title for each in messages] == ["refused message"] * 5 + ["message"]


@pytest.mark.parametrize(
    ("names", "text"),
    [
        (("*",), "any message"),
        (("a", f"{QUESTION}1"), "a"),
        (("a", f"{QUESTION}1", INTERRUPT), "an answer on a"),
        (("", "0" * 32, INTERRUPT), "an answer"),
        (("",), "a message"),
        (None, ""),
    ],
)
def test_a_list_names_a_wait_without_the_ids_of_questions(names, text):
    assert wait_text(names) == text
