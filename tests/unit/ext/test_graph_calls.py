"""A hosted graph's run answers the call that gave it its input or answer."""

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from headwater import AgentFailed, CallFailed
from headwater.ext.langgraph import HostedGraph
from headwater.state.runtime.entries import RUNTIME
from headwater.testing import Harness, crash_at_every_point


def model(state):
    text = state["messages"][-1].content
    if text == "fail":
        raise ValueError("no model")
    if text == "ask":
        text = f"approved: {interrupt('sure?', response_schema=bool)}"
    return {"messages": [("assistant", text * 1000 if text == "long" else text.upper())]}


class Once(HostedGraph):
    graph = StateGraph(MessagesState).add_node(model).add_edge(START, "model").compile()

    def result(self, output):
        return output["messages"][-1].content


class Chat(Once):
    follow_up, turn_attempts = True, 1


def say(harness, text):
    return harness.hw.call("chat", {"messages": [text]}, topic="input", key=text)


@pytest.fixture
def harness():
    with Harness(Chat, Once, max_message_bytes=2000) as harness:
        harness.start("chat", kind=Chat)
        yield harness


@pytest.mark.slow
def test_turns_and_answers_get_their_replies_wherever_the_node_dies():
    def scenario(harness):
        harness.start("chat", kind=Chat)
        [question] = say(harness, "ask")["__interrupt__"]
        assert question["value"] == "sure?"
        assert harness.hw.call("chat", True, topic=question["id"]) == "APPROVED: TRUE"
        assert say(harness, "ask") == {"__interrupt__": [question]}

    assert crash_at_every_point(scenario, Chat) > 10


@pytest.mark.parametrize(
    ("text", "reason"), [("fail", "no model"), (7, "cannot take"), ("long", "max_message_bytes")]
)
def test_a_turn_without_a_reply_raises_and_the_chat_continues(harness, text, reason):
    with pytest.raises(CallFailed, match=reason):
        say(harness, text)
    assert say(harness, "hello") == "HELLO"


def test_a_malformed_answer_and_a_late_one_raise(harness):
    [question] = say(harness, "ask")["__interrupt__"]
    with pytest.raises(CallFailed, match="bool"):
        harness.hw.call("chat", "perhaps", topic=question["id"])
    assert harness.hw.call("chat", False) == "APPROVED: FALSE"
    with pytest.raises(CallFailed, match="answered before"):
        harness.hw.call("chat", True, topic=question["id"])


def test_the_last_answer_gets_the_outcome(harness):
    harness.start("case", kind=Once, task={"messages": ["ask"]})
    assert harness.hw.call("case", True) == harness.result("case") == "APPROVED: TRUE"
    harness.start("bad", kind=Once, task=7, run=False)
    with pytest.raises(AgentFailed):
        harness.hw.call("bad", True)


def test_a_sent_input_stores_no_reply(harness):
    harness.send("chat", {"messages": ["hello"]}, topic="input", key="k")
    assert not {"replies", "deferred"} & harness.state("chat").tool_contexts[RUNTIME].keys()
