"""What a stop leaves of a graph's state, and what a stop that ends nothing leaves alone."""

import asyncio
import operator
import threading
import time
from contextlib import suppress
from typing import Annotated, TypedDict

import pytest
from langchain.agents import AgentState, create_agent
from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.tools import StructuredTool
from langgraph.graph import START, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, interrupt

import headwater
from headwater.ext.langchain import HeadwaterMiddleware
from headwater.ext.langgraph import _stop_gate
from headwater.state.runtime.turn_stop import STOP_TOPIC
from headwater.testing import Harness, crash_at_every_point
from tests.support.hosting import ID, THREAD, data, hosting, outside, shown
from tests.unit.ext import test_stopped_graphs
from tests.unit.ext.test_stopped_graphs import (
    CUT,
    Model,
    agent_of,
    as_effect,
    decide,
    graph_of,
    pay,
    pay_if_approved,
    pay_slowly,
    world,
)

pytestmark = pytest.mark.timeout(120)
host = test_stopped_graphs.host


class Account(AgentState):
    spent: Annotated[int, operator.add]


def spent():
    return outside(world.harness, world.kind).get_state(THREAD).values["spent"]


async def book(n: int):
    """A tool that updates the state."""
    result = ToolMessage(await pay_slowly(n), tool_call_id=f"book{n}")
    return Command(update={"spent": n, "messages": [result]})


async def booking(_):
    await as_effect(pay_slowly, 1)
    return {"spent": 1}


def test_a_command_is_applied_although_its_sibling_asks(host):
    async def tool(n: int):
        return await book(n) if n == 1 else interrupt(n)

    def ask(state):
        return {"messages": [Model(tool="book").invoke(state["messages"])]}

    tools = ToolNode([StructuredTool.from_function(None, tool, "book", "Book.")])
    host(graph_of(ask, tools, state=Account), "1 2")
    assert (world.stopped(), spent()) == (["1 2", "paid 1", CUT], 1)


@pytest.mark.long
@pytest.mark.parametrize("place", ["node", "subgraph", "tool"])
def test_the_update_that_follows_a_payment_survives_a_crash(place, monkeypatch):
    monkeypatch.setattr(_stop_gate, "_GRACE_S", 60)
    graph = graph_of(booking, lambda _: pay(2), state=Account)
    if place == "subgraph":
        graph = graph_of(graph, state=Account)
    elif place == "tool":
        options = {"middleware": [HeadwaterMiddleware()], "state_schema": Account}
        graph = create_agent(Model(tool="book"), [book], **options)
    confirmed = []

    async def deciding(*given):
        confirmed.extend(world.bank * (place == "tool"))  # that result has no update
        await decide(*given)

    kind = hosting(graph, follow_up=True, decide_effects=deciding)

    def scenario(harness):
        confirmed.clear()
        world.begin(harness, kind, "1")
        assert (world.bank, spent()) == ([1], 1 - len(confirmed))
        world.stopped(*["paid 1"] * (place == "subgraph"))

    crash_at_every_point(scenario, kind)


def test_a_parallel_model_does_not_cut_short_a_node_that_has_paid(host, monkeypatch):
    monkeypatch.setattr(_stop_gate, "_GRACE_S", 60)
    paid, asked = asyncio.Event(), asyncio.Event()

    async def paying(_):
        await as_effect(pay, 1)
        paid.set()
        await asked.wait()
        await pay_slowly(2)
        return {"spent": 1}

    async def asking(_):
        await paid.wait()
        await Model().ainvoke("hi")
        asked.set()

    builder = StateGraph(Account).add_node(paying).add_node(asking)
    host(builder.add_edge(START, "paying").add_edge(START, "asking").compile(), "go")
    assert spent() == 1


@pytest.mark.parametrize("on_thread", [False, True])
def test_a_refused_tool_is_not_waited_for_after_its_node_was_barred(host, on_thread):
    class Guard(BaseCallbackHandler):
        raise_error = True

        def on_tool_start(self, *_, **__):
            raise PermissionError

    def node(_):
        with suppress(PermissionError):
            StructuredTool.from_function(pay, description="Pay.", callbacks=[Guard()]).invoke(
                {"n": 1}
            )
        world.stop()
        Model().invoke("hi")

    async def on_loop(state):
        node(state)

    host(graph_of(node if on_thread else on_loop), "go")
    assert world.stopped() == ["go"]


def asking(state):
    interrupt(pay(state["messages"][-1].content))


@pytest.mark.parametrize("payload", [None, -1])
def test_a_stale_stop_does_not_run_an_asking_node_again(host, payload):
    harness = host(graph_of(asking))
    world.say("a")
    harness.send(ID, payload, topic=STOP_TOPIC, run=False)
    harness.wake(ID)
    assert (world.bank, list(shown(harness)), harness.inbox(ID)) == (["a"], ["paid a"], [])


@pytest.mark.parametrize("asks", [False, True])
def test_a_stop_as_the_run_ends_spares_the_queued_input(host, asks):
    def node(state):
        return asking(state) if asks or len(state["messages"]) > 1 else None

    def end_run(self, state, questions):
        if state.step == 0 and not stops:
            stops.append(world.stop())
        super(world.kind, self)._end_run(state, questions)

    stops = []
    harness = host(graph_of(node), _end_run=end_run)
    world.say("a", run=False)
    world.say("b")
    assert (world.bank, list(shown(harness))) == (["a"] * asks + ["b"], ["paid b"])
    assert harness.inbox(ID) == []


def test_a_stopped_turn_is_restored_and_forked(host):
    harness = host(agent_of(pay_if_approved), "1")
    before = harness.hw.get(ID).version
    harness.stop_turn(ID)
    after = harness.hw.get(ID).version
    world.say("hi")
    harness.hw.fork(ID, before, "fork")
    harness.start("fork", kind=world.kind)
    harness.send("fork", False)
    assert world.said("fork") == ["1", "declined", "ok"]
    for version in range(after, before - 1, -1):
        harness.stop(ID)
        harness.hw.restore(ID, version)
        status = harness.state(ID).status
        harness.start(ID, kind=world.kind)
        if status != "interrupted":
            assert (world.said(), harness.state(ID).status) == (["1", CUT], "idle")
        else:
            harness.send(ID, True)
            assert (world.said(), world.bank) == (["1", "paid 1", "ok"], [1])


def test_the_callbacks_of_the_graph_and_of_the_config_are_called(host):
    class Counting(BaseCallbackHandler):
        def on_tool_end(self, *_, **__):
            world.bank.append("seen")

    graph = agent_of(pay).with_config(callbacks=[Counting()])
    host(graph, "1", config=lambda *_: {"callbacks": [Counting()]})
    assert world.bank == [1, "seen", "seen"]


def test_a_stop_keeps_the_messages_that_a_subgraph_has_shown(host):
    harness = host(
        graph_of(graph_of(lambda _: {"messages": [AIMessage("a")]}, agent_of(pay), asking)), "hi"
    )
    assert world.said() == ["hi", "a", "ok"]
    harness.stop_turn(ID)
    assert world.stopped() == ["hi", "a", "ok"]


@pytest.mark.parametrize("name", ["tools", "actions"])
def test_a_model_within_a_tool_streams_as_internal(host, name):
    def tool(n: int):
        """A tool."""
        return Model().invoke("hi").content

    def ask(state):
        return {"messages": [Model(tool="tool").invoke(state["messages"])]}

    def result(*_):
        stream = headwater.current_agent().state.data["stream"]
        return {each["node"]: "internal" in each for each in stream.values()}

    builder = StateGraph(Account).add_sequence([ask, (name, ToolNode([tool])), ("reply", ask)])
    harness = host(builder.add_edge(START, "ask").compile(), "1", stream_tokens=True, result=result)
    assert data(harness)["output"] == {name: True, "reply": False}


def test_parallel_subgraphs_each_get_results_for_their_calls(host):
    def other(n: int):
        return pay_if_approved(n)

    builder = (
        StateGraph(Account).add_node("a", agent_of(pay_if_approved)).add_node("b", agent_of(other))
    )
    harness = host(builder.add_edge(START, "a").add_edge(START, "b").compile(), "1")
    harness.stop_turn(ID)
    messages = world.kind._conversation(harness.hw, ID, world.document())
    assert [each["type"] for each in messages] == ["human", "ai", "tool", "ai", "tool"]


def test_messages_without_a_reducer_are_not_replaced_by_the_results(host):
    class State(TypedDict):
        messages: list

    said = {"messages": [AIMessage("a"), Model().invoke("1")]}
    host(graph_of(lambda _: said, asking, state=State), "hi").stop_turn(ID)
    assert world.stopped() == ["a", CUT]


def test_a_graph_that_asks_nothing_does_not_read_its_inbox(monkeypatch):
    async def step(self, agent):
        with monkeypatch.context() as patch:
            patch.delattr(type(agent.state.inbox), "peek")
            await super(kind, self).step(agent)

    kind = hosting(graph_of(lambda _: None), step=step)
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"messages": ["hi"]})
        assert harness.status(ID) == "done"


@pytest.mark.long
def test_a_withdrawn_call_of_a_subagent_continues_with_its_payment():
    inner = agent_of(pay)

    async def delegate(n: int):
        return (await inner.ainvoke({"messages": [str(n)]}))["messages"][-1].content

    async def deciding(self, agent, effects):
        await decide(self, agent, effects[1:])
        await agent.effect.withdraw(effects[0].key)

    kind = hosting(agent_of(delegate), follow_up=True, decide_effects=deciding)

    def scenario(harness):
        world.begin(harness, kind, "1")
        assert (world.said(), world.bank) == (["1", "ok", "ok"], [1])

    crash_at_every_point(scenario, kind)


def test_a_tool_on_a_thread_ends_although_its_node_has_asked(host):
    stopped = threading.Event()

    def tool(n: int):
        """A tool."""
        world.stop()
        stopped.set()
        time.sleep(0.1)  # the end of the turn would come first
        return pay(n)

    async def in_order(request, call):
        if request.tool_call["args"]["n"] == 2:
            interrupt(await asyncio.to_thread(stopped.wait, 60))
        return await call(request)

    ask = {"messages": [Model(tool="tool").invoke("1 2")]}
    host(graph_of(lambda _: ask, ToolNode([tool], awrap_tool_call=in_order)), "go")
    assert world.stopped() == ["go", "paid 1", CUT]


def test_an_unread_stop_ends_no_wait_of_a_clean_up(host):
    calls = []

    async def on_cancel(self, agent):
        calls.append(agent.agent_id)
        return headwater.Wait(until="1h") if len(calls) == 1 else headwater.Done()

    def ask(_):
        interrupt("sure?")

    harness = host(graph_of(ask), "1", on_cancel=on_cancel)
    assert harness.stop_turn(ID, run=False)
    harness.cancel(ID)
    assert len(calls) == 1
    harness.advance("1h")
    assert (harness.status(ID), len(calls)) == ("cancelled", 2)
