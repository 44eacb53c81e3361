"""Which agents ``waiting_for`` selects, and how life entries follow waits."""

import asyncio

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt
from msgspec.structs import replace

from headwater import AsyncClient, ConfigError
from headwater.ext.langgraph import HeadwaterSaver, HostedGraph
from headwater.testing import Harness
from tests.support.answers import answer_open
from tests.support.awaiting import Awaiting


@pytest.fixture
def harness():
    with Harness(Awaiting) as harness:
        for name, topics in {"b": ["x", "y"], "a": "x", "any": "*", "bare": "", "z": None}.items():
            harness.start(name, kind=Awaiting, task=topics, labels={"user": name})
        yield harness


@pytest.mark.parametrize("waited", [0, "1d"])
def test_it_combines_with_the_other_filters(harness, waited):
    async def listed(topics, **filters):
        return [e async for e in AsyncClient(harness.hw).agents(waiting_for=topics, **filters)]

    harness.advance(waited)
    for topics, filters, wanted in [
        ("x", {}, ["a", "b"]),
        (["y", "*", ""], {}, ["any", "b", "bare"]),
        ("interrupt", {}, []),
        ("x", {"labels": {"user": "b"}, "status": "waiting"}, ["b"]),
        ("x", {"kind": "Other"}, []),
        ("x", {"status": "done"}, []),
        ("x", {"limit": 1}, ["a"]),
        ("x", {"after": "a"}, ["b"]),
    ]:
        assert harness.agents(waiting_for=topics, **filters) == wanted
        assert asyncio.run(listed(topics, **filters)) == wanted


@pytest.mark.parametrize("act", ["stop", "pause", "cancel"])
def test_an_agent_that_would_not_take_the_message_is_left_out(harness, act):
    getattr(harness, act)("a")
    assert harness.agents(waiting_for="x") == ["b"]


@pytest.mark.parametrize("topics", [[], 1, b"x", ["x", None]])
def test_bad_topics_are_refused(harness, topics):
    with pytest.raises(ConfigError, match="topic"):
        harness.agents(waiting_for=topics)


def test_a_graph_is_listed_while_it_has_an_open_question():
    def ask(state):
        return {"messages": [interrupt("first?"), interrupt("second?")]}

    class Asking(HostedGraph):
        builder = StateGraph(MessagesState).add_node(ask).add_edge(START, "ask")
        graph, follow_up = builder.compile(HeadwaterSaver()), True

    with Harness(Asking) as harness:
        harness.start("chat", kind=Asking, task={"messages": []})
        for _ in range(2):
            assert harness.agents(waiting_for="interrupt") == ["chat"]
            answer_open(harness, "chat", "yes")
        assert harness.agents(waiting_for="interrupt") == []
        assert harness.agents(waiting_for="input") == ["chat"]


def test_a_wait_from_an_older_state_never_replaces_a_newer_one(harness):
    lives, version = harness._cluster.lives, harness.hw.get("a").version
    lives.adopt_waits({b"a": (("read",), version), b"b": (("read",), version - 1)})
    assert [each.waits_for for each in lives.peek([b"a", b"b"])] == [("read",), None]
    for read, wanted in [(("read",), ("later",)), (("between",), None)]:
        before = lives.get(b"a")
        lives.propose(b"a", before, replace(before, waits_for=read, reason=read[0]), 0)
        lives.set_wait(b"a", ("later",))
        lives.adopt_proposed(0)
        assert lives.get(b"a") == replace(before, waits_for=wanted, reason=read[0])
