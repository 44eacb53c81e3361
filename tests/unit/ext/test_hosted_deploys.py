"""A graph that does not fit its thread is paused, and a failed turn does not end a chat."""

import asyncio
import operator
from typing import Annotated, TypedDict

import pytest
from langchain.agents import create_agent
from langchain_core.messages import HumanMessage
from langgraph.func import entrypoint, task
from langgraph.graph import START, StateGraph
from langgraph.types import Command, Send, interrupt
from pydantic import BaseModel

from examples.mock_chat_model import MockChatModel
from headwater import AgentFailed, EffectUnknown, TooLarge, Unavailable, current_agent
from headwater.ext.langgraph import HeadwaterSaver
from headwater.testing import Harness, crash_at_every_point
from tests.support.answers import answer_open
from tests.support.graphs import CHANNELS, chat, said
from tests.support.hosting import ID, THREAD, data, hosting, line, outside, unused

pytestmark = pytest.mark.slow


class Trail(TypedDict):
    ran: Annotated[list, operator.add]


def graph_of(*edges, stop, deferred=(), **nodes):
    """Each node notes its first letter; those that begin with "ask" call ``stop``."""

    def node(name):
        return lambda _: {"ran": [stop() if name.startswith("ask") else name[0]]}

    builder = StateGraph(Trail)
    names = {n for a, b in edges for n in (*([a] if isinstance(a, str) else a), b)} - {START}
    for name in names:
        builder.add_node(name, nodes.get(name) or node(name), defer=name in deferred)
    for start, end in edges:
        builder.add_edge(start, end)
    return builder.compile()


def renamed(name, stop):
    return graph_of((START, name), (name, "pay"), stop=stop)


def in_subgraph(name, stop):
    return graph_of((START, "inner"), ("inner", "end"), stop=stop, inner=renamed(name, stop))


def in_caught_subgraph(name, stop):
    graphs = [renamed(name, stop)]

    def call(state):
        try:
            return graphs[0].invoke(state)
        except Exception as error:
            if "does not fit" not in str(error):
                raise
            return {"ran": ["caught"]}

    return graph_of((START, "inner"), ("inner", "end"), stop=stop, inner=call)


def sent(name, stop):
    builder = StateGraph(Trail).add_node(name, lambda _: {"ran": [stop()]})
    return builder.add_conditional_edges(START, lambda _: [Send(name, {})]).compile()


def after_a_sibling(name, stop):
    later = f"later-{name}"
    return graph_of((START, "ask"), (START, "other"), ("other", later), stop=stop)


def deferred(name, stop):
    edges = (START, "b"), ("b", "c"), ("c", "ask"), ("b", last := f"last-{name}")
    return graph_of(*edges, stop=stop, deferred=[last])


def newly_deferred(name, stop):
    return graph_of((START, "ask"), stop=stop, deferred=["ask"] * (name != "ask"))


def no_longer_deferred(name, stop):
    edges = (START, "b"), ("b", "c"), ("c", "ask"), ("b", "pay")
    return graph_of(*edges, stop=stop, deferred=["pay"] * (name == "ask"), pay=lambda _: {})


def deferred_join(name, stop):
    edges = (START, "b"), (START, "c"), ("c", "ask"), (["b", "ask"], "pay")
    return graph_of(*edges, stop=stop, deferred=["pay"] * (name != "ask"))


def other_join(name, stop):
    edges = (START, "b"), (START, "c"), ("c", "ask"), (["b", "ask"], f"pay-{name}")
    return graph_of(*edges, stop=stop)


def new_join(name, stop):
    last = ("ask", "pay") if name == "ask" else (["b", "ask"], "pay")
    return graph_of((START, "b"), (START, "c"), ("c", "ask"), last, stop=stop)


def new_join_of_a_sibling(name, stop):
    last = ("ask", "pay") if name == "ask" else (["b", "ask"], "pay")
    return graph_of((START, "b"), (START, "ask"), last, stop=stop)


def functional(name, stop):
    def flow(_):
        return {"ran": [task(name="pay")(lambda: "p")().result(), stop()]}

    flow.__name__ = name
    return entrypoint()(flow)


SIBLINGS = [after_a_sibling, new_join_of_a_sibling]
DEPLOYS = [
    renamed,
    in_subgraph,
    in_caught_subgraph,
    sent,
    deferred,
    newly_deferred,
    no_longer_deferred,
    deferred_join,
    other_join,
    new_join,
    functional,
]


def undisturbed(make):
    return make("ask", lambda: "yes").invoke({"ran": []})


def assert_paused_until_the_rollback(harness, kind, old):
    harness.advance("1h")
    with pytest.raises(AgentFailed, match=r"paused: .*does not fit its thread: .*(ask|pay)"):
        harness.result(ID)
    kind.graph = old
    harness.crash()
    harness.advance(0)


@pytest.mark.parametrize(
    ("make", "follow_up"), [(renamed, True), *((each, False) for each in DEPLOYS + SIBLINGS)]
)
def test_a_deploy_while_it_waits_pauses_it_and_a_rollback_has_the_answer(make, follow_up):
    old, new = (make(name, lambda: interrupt("ok?")) for name in ("ask", "ask_manager"))
    kind = hosting(old, follow_up=follow_up)
    with Harness(kind, retry=True) as harness:
        harness.start(ID, kind=kind, task={"ran": []})
        kind.graph = new
        harness.send(ID, "yes")
        assert_paused_until_the_rollback(harness, kind, old)
        assert (data(harness)["output"] if follow_up else harness.result(ID)) == undisturbed(make)


@pytest.mark.parametrize("make", DEPLOYS)
def test_a_deploy_in_the_middle_of_a_run_pauses_it(make):
    kind = hosting(make("ask", lambda: 1 / 0))
    with Harness(kind, retry=True) as harness:
        harness.start(ID, kind=kind, task={"ran": []})
        kind.graph = make("ask_manager", lambda: "wrong")
        assert_paused_until_the_rollback(harness, kind, make("ask", lambda: "yes"))
        assert harness.result(ID) == undisturbed(make)


@pytest.mark.long
@pytest.mark.parametrize("make", DEPLOYS + SIBLINGS)
def test_the_same_code_always_fits(make):
    kind = hosting(make("ask_manager", lambda: interrupt("ok?")))

    def scenario(harness):
        harness.start(ID, kind=kind, task={"ran": []})
        harness.send(ID, "yes")
        assert (harness.result(ID), unused(harness)) == (undisturbed(make), [])

    crash_at_every_point(scenario, kind)


def test_nodes_that_are_not_due_may_be_renamed():
    def make(first, last):
        return graph_of((START, first), (first, "ask"), ("ask", last), stop=lambda: interrupt("?"))

    kind = hosting(make("a", "b"))
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"ran": []})
        kind.graph = make("c", "d")
        harness.send(ID, "yes")
        assert harness.result(ID) == {"ran": ["a", "yes", "d"]}


def test_update_state_moves_a_thread_to_the_new_node():
    old, new = (renamed(name, lambda: interrupt("ok?")) for name in ("ask", "ask_manager"))
    kind = hosting(old)
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"ran": []})
        kind.graph = new
        outside(harness, kind).update_state(THREAD, {"ran": []}, as_node=START)
        harness.send(ID, "for the old node")
        answer_open(harness, ID, "yes")
        assert (harness.result(ID), unused(harness)) == (
            {"ran": ["yes", "p"]},
            ["for the old node"],
        )


@pytest.mark.parametrize("is_woken", [False, True])
def test_a_lost_thread_pauses_its_agent(is_woken):
    kind = hosting(line(ask=lambda _: interrupt("ok?")))
    with Harness(kind, retry=True) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        harness.hw.delete(f"langgraph/{ID}")
        if is_woken:
            harness.wake(ID)
        else:
            harness.send(ID, "yes")
        harness.advance("1h")
        with pytest.raises(AgentFailed, match=r"paused: .*has lost the checkpoint"):
            harness.result(ID)
        assert data(harness)["interrupts"] if is_woken else data(harness)["answer"][1] == "yes"


def reached_by_goto():
    builder = StateGraph(Trail).add_node("route", lambda _: Command(goto="ask"))
    builder.add_node("ask", lambda _: {"ran": [interrupt("ok?")]})
    return builder.add_edge(START, "route").compile()


@pytest.mark.parametrize("updates", [1, 2])
def test_a_question_that_update_state_has_dropped_is_no_success(updates):
    kind = hosting(reached_by_goto())
    with Harness(kind, retry=True) as harness:
        harness.start(ID, kind=kind, task={"ran": []})
        for _ in range(updates):
            outside(harness, kind).update_state(THREAD, {"ran": []})
        harness.send(ID, "yes")
        harness.advance("1h")
        with pytest.raises(AgentFailed, match=r"paused: .*has dropped 'ask'"):
            harness.result(ID)
        outside(harness, kind).update_state(THREAD, Command(goto="ask"), as_node="route")
        harness.crash()
        harness.advance(0)
        assert harness.result(ID) == {"ran": ["yes"]}


def test_a_dropped_question_fails_its_turn():
    kind = hosting(reached_by_goto(), follow_up=True)
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"ran": []})
        outside(harness, kind).update_state(THREAD, {"ran": []})
        harness.wake(ID)
        assert "has dropped 'ask'" in data(harness)["failed"]
        harness.send(ID, {"ran": []}, topic="input")
        answer_open(harness, ID, "yes")
        assert data(harness)["output"] == {"ran": ["yes"]}


def test_an_update_as_the_waiting_node_finishes_the_graph():
    kind = hosting(reached_by_goto())
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"ran": []})
        outside(harness, kind).update_state(THREAD, {"ran": ["by hand"]}, as_node="ask")
        harness.wake(ID)
        assert harness.result(ID) == {"ran": ["by hand"]}


def test_a_graph_that_stops_without_a_question_is_not_done():
    inner = StateGraph(Trail).add_node("pay", lambda _: {}).add_edge(START, "pay")
    kind = hosting(line(call=lambda _: inner.compile(interrupt_before="*").invoke({"ran": []})))
    with Harness(kind, retry=True) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        harness.advance("1h")
        with pytest.raises(AgentFailed, match=r"paused: .*interrupt_before"):
            harness.result(ID)


def test_a_node_whose_edge_has_raised_is_not_finished():
    routes = ["pay"]
    builder = StateGraph(Trail).add_edge(START, "check")
    builder.add_node("check", lambda _: {"ran": ["check"]}).add_node(
        "pay", lambda _: {"ran": ["pay"]}
    )
    kind = hosting(builder.add_conditional_edges("check", lambda _: routes[1]).compile())
    with Harness(kind, retry=True) as harness:
        harness.start(ID, kind=kind, task={"ran": []})
        routes *= 2
        harness.advance("1h")
        assert harness.result(ID) == {"ran": ["check", "pay"]}


# Failed turns.


def say(harness, *words):
    for word in words:
        harness.send(ID, {"messages": [HumanMessage(word).model_dump()]}, topic="input")
        harness.advance("1h")


def raising(error):
    def during(word):
        if word == "bad":
            raise error

    return during


@pytest.mark.parametrize("channel", ["plain", "transcript"])
@pytest.mark.parametrize("before", [[], ["hi"]], ids=["first", "later"])
@pytest.mark.parametrize("is_swept", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_turn_that_always_raises_is_undone(channel, before, is_swept):
    graph = chat(HeadwaterSaver(on_conflict="refuse"), channel, raising(ValueError("no model")))
    kind = hosting(graph, follow_up=True, max_attempts=2)

    def scenario(harness):
        harness.start(ID, kind=kind)
        say(harness, *before, "bad")
        assert (harness.state(ID).status, data(harness)["failed"]) == (
            "idle",
            "ValueError: no model",
        )
        say(harness, "on")
        assert said(outside(harness, kind), THREAD) == [*["hi", "ih"] * len(before), "on", "no"]
        assert "failed" not in data(harness)

    if is_swept:
        crash_at_every_point(scenario, kind, retry=True)
    else:
        with Harness(kind, retry=True) as harness:
            scenario(harness)


def test_a_turn_is_repeated_before_it_fails():
    errors = [ValueError()] * 4

    def during(_):
        if errors:
            raise errors.pop()

    kind = hosting(chat(None, during=during), follow_up=True)
    with Harness(kind, retry=True) as harness:
        harness.start(ID, kind=kind)
        say(harness, "hi")
        assert said(outside(harness, kind), THREAD) == ["hi", "ih"]


class Count(BaseModel):
    word: str = ""
    number: int = 0
    ran: Annotated[list, CHANNELS["delta"]] = []


@pytest.mark.parametrize("bad", ["loop", "reducer", "field", "no dict", "too large"])
def test_a_failed_turn_keeps_its_finished_work_and_the_next_one_runs(bad):
    def work(state):
        if state.word == "too large":
            raise TooLarge("a result", 2, 1, ())
        return {"reducer": {"ran": 5}, "field": {"number": "x"}, "no dict": 5}.get(state.word, {})

    builder = StateGraph(Count).add_node("pay", lambda state: {"ran": [state.word]}).add_node(work)
    builder.add_node("end", lambda _: {}).add_edge(START, "pay").add_edge("pay", "work")
    builder.add_edge("work", "end")
    builder.add_conditional_edges("end", lambda state: ["work"] * (state.word == "loop"))
    kind = hosting(builder.compile(), follow_up=True, config=lambda *_: {"recursion_limit": 8})
    with Harness(kind, retry=True) as harness:
        harness.start(ID, kind=kind, task={"word": bad})
        harness.advance("1h")
        assert data(harness)["failed"]
        harness.send(ID, {"word": "on"}, topic="input")
        assert data(harness)["output"] == {"word": "on", "ran": [bad, "on"]}


@pytest.mark.parametrize(("bad", "error"), [(0, "ZeroDivisionError"), (None, "UnsupportedValue")])
def test_an_error_in_result_fails_the_turn(bad, error):
    def result(self, output):
        return object() if output["n"] is None else 1 / output["n"]

    kind = hosting(line(echo=lambda state: state), follow_up=True, result=result)
    with Harness(kind, retry=True) as harness:
        harness.start(ID, kind=kind, task={"n": bad})
        harness.advance("1h")
        assert data(harness)["failed"].startswith(error)
        harness.send(ID, {"n": 2}, topic="input")
        assert data(harness)["output"] == 0.5


def test_a_turn_that_hangs_fails():
    async def hang(_):
        await asyncio.Event().wait()

    kind = hosting(line(hang=hang), follow_up=True, turn_attempts=1, _turn_limit_s=lambda _: 0.05)
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        assert data(harness)["failed"].startswith("TimeoutError")


def test_each_tool_call_of_a_failed_turn_has_a_result():
    async def pay(invoice: int) -> str:
        """Pay an invoice."""
        if invoice == 2:
            await paid.wait()
            raise ConnectionError
        paid.set()
        return "paid"

    paid = asyncio.Event()
    kind = hosting(create_agent(MockChatModel(), [pay]), follow_up=True)
    with Harness(kind, retry=True) as harness:
        harness.start(ID, kind=kind, task={"messages": ["Pay 1 and 2."]})
        harness.advance("1h")
        say(harness, "Well?")
        results = [m for m in data(harness)["output"]["messages"] if m["type"] == "tool"]
        assert [each["status"] for each in results] == ["success", "error"]


def test_an_outage_is_no_failed_turn():
    wrapped = RuntimeError()
    wrapped.__cause__ = Unavailable("no broker")
    kind = hosting(chat(None, during=raising(wrapped)), follow_up=True, max_attempts=None)
    with Harness(kind, retry=True) as harness:
        harness.start(ID, kind=kind, task={"messages": ["bad"]})
        harness.advance("5m")
        assert len(harness.errors) > kind.turn_attempts
        kind.graph = chat(None)
        harness.advance("5m")
        assert said(outside(harness, kind), THREAD) == ["bad", "dab"]


@pytest.mark.parametrize("attempts", [1, 5])
def test_an_unknown_effect_stops_a_chat(attempts):
    def pay(_):
        with current_agent().effect("pay", key="17") as effect:
            effect.run(lambda: 1 / 0)

    kind = hosting(chat(None, during=pay), follow_up=True, turn_attempts=attempts)
    with Harness(kind, retry=True) as harness:
        harness.start(ID, kind=kind)
        say(harness, "pay", "on")
        assert isinstance(harness.errors[-1], EffectUnknown)
        assert (harness.state(ID).status, len(harness.inbox(ID))) == ("running", 1)
