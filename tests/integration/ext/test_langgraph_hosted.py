import asyncio
import contextvars
import operator
import runpy
import threading
from contextlib import contextmanager
from functools import reduce
from typing import Annotated

import pytest
from langchain.agents import create_agent
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.errors import InvalidUpdateError
from langgraph.func import entrypoint
from langgraph.graph import START, MessagesState, StateGraph, add_messages
from langgraph.types import interrupt
from pydantic import BaseModel

import headwater
from examples.mock_chat_model import MockChatModel
from headwater.ext.langchain import HeadwaterMiddleware
from headwater.ext.langgraph import HeadwaterSaver, HostedGraph
from headwater.node.hosted import kind_of, load_kinds
from headwater.node.node import Node, NodeSettings
from tests.support.answers import answer_open
from tests.support.clusters import fresh_config
from tests.support.graphs import CHANNELS, chat, on, said
from tests.support.hosting import hosting, line
from tests.support.nodes import nodes_on
from tests.support.processes import ROOT, environment, eventually

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(300)]


def ask(state):
    return {"messages": [interrupt("name?"), str(interrupt("age?", response_schema=int))]}


def graph_of(node):
    return StateGraph(MessagesState).add_node("node", node).add_edge(START, "node")


class Form(HostedGraph):
    graph = graph_of(graph_of(ask).compile()).compile()


class Chat(HostedGraph):
    graph, follow_up = chat(HeadwaterSaver(on_conflict="refuse")), True


paying, may_pay = threading.Event(), threading.Event()


def pay(invoice: int):
    """Pay an invoice."""
    paying.set()
    return "paid" if may_pay.wait(100) else "late"


class Hanging(MockChatModel):
    async def _agenerate(self, messages, *_, **__):
        if len(messages) > 1:
            await asyncio.Event().wait()
        return self._generate(messages)


class Stoppable(HostedGraph):
    graph = create_agent(Hanging(), [pay], middleware=[HeadwaterMiddleware()])
    follow_up = stream_tokens = True


class Endless(HostedGraph):
    graph = graph_of(lambda _: {}).add_edge("node", "node").compile()

    def config(self, agent):
        return {"recursion_limit": 3}


@pytest.fixture(scope="module")
def config(headwater_kafka):
    """With a long lease: a lapse in a tool call would leave an unknown effect."""
    return fresh_config(headwater_kafka, profile="default", lease="30s", partitions=1)


@pytest.fixture(scope="module")
def node(hw, config):
    kinds = load_kinds([__name__, "examples.langgraph_hosted"])
    node = Node(config.with_(node_id="node"), kinds, NodeSettings(replicas=0))
    node.start()
    yield
    node.drain("the tests have ended")


def await_data(hw, name, condition):
    eventually(lambda: condition(hw.get(name).state.data), 100, f"{name} gets there", 0.1)
    return hw.get(name).state.data


def asks(question):
    return lambda data: [each["value"] for each in data.get("interrupts", ())] == [question]


def contents(output):
    return [message["content"] for message in output["messages"]]


def step(hw, name, kind):
    """One step as a node makes it, in a new session."""
    hosted = kind()
    hosted.hw = hw
    with hw.agent(name) as agent:
        asyncio.run(hosted.step(headwater.AsyncSession(agent)))


def begin(hw, name):
    with hw.agent(name) as agent, agent.change() as state:
        state.task = {"messages": ["hi"]}


def test_each_answer_reaches_its_own_question(hw, node):
    hw.start("form", kind=Form, task={"messages": ["hi"]})
    first = await_data(hw, "form", asks("name?"))["interrupts"][0]["id"]
    hw.send("form", "river", topic=first)
    await_data(hw, "form", asks("age?"))
    for topic in (first, ""):
        with pytest.raises(headwater.errors.AnswerRefused):
            hw.send("form", 99, topic=topic)
    with pytest.raises(headwater.errors.AnswerRefused, match="must be a number"):
        answer_open(hw, "form", "not a number")
    answer_open(hw, "form", 7)
    assert contents(hw.result("form", timeout=100)) == ["hi", "river", "7"]


def test_follow_ups_run_in_order_until_the_thread_is_deleted(hw, node):
    hw.start("chat", kind=Chat)
    for word in ("one", "two"):
        hw.send("chat", {"messages": [word]}, topic="input")
    data = await_data(hw, "chat", lambda data: "owt" in str(data.get("output")))
    assert contents(data["output"]) == ["one", "eno", "two", "owt"]
    HeadwaterSaver(hw).delete_thread("chat")
    assert not {"chat", "langgraph/chat"} & set(hw.agents())


@pytest.mark.parametrize("channel", CHANNELS)
@pytest.mark.long
def test_a_bad_follow_up_is_refused_and_the_next_one_runs(hw, channel, monkeypatch):
    converting = DeltaChannel(lambda old, writes: reduce(add_messages, writes, old))
    monkeypatch.setitem(CHANNELS, "delta", converting)

    class Patient(HostedGraph):
        graph, follow_up = chat(None, channel), True

    name = f"patient-{channel}"
    begin(hw, name)
    step(hw, name, Patient)
    for bad in ("text", {"messages": [5]}, {"messages": [{"content": "no role"}]}):
        hw.send(name, bad, topic="input")
        step(hw, name, Patient)
        assert "cannot take its input" in hw.recover(name).state.data["refused"]
    hw.send(name, {"messages": ["on"]}, topic="input")
    step(hw, name, Patient)
    assert "refused" not in hw.recover(name).state.data
    assert said(chat(HeadwaterSaver(hw), channel), on(name)) == ["hi", "ih", "on", "no"]


class Order(BaseModel):
    count: int
    notes: Annotated[list[str], operator.add] = []


@pytest.mark.parametrize("bad", [{"notes": "no list"}, {"count": "many"}], ids=["reducer", "field"])
@pytest.mark.long
def test_an_input_that_does_not_fit_the_state_leaves_the_thread_usable(hw, bad):
    builder = StateGraph(Order).add_node("node", lambda order: {"count": order.count + 1})

    class Counting(HostedGraph):
        graph, follow_up = builder.add_edge(START, "node").compile(), True

    name, refused = f"unfit-{min(bad)}", []
    with hw.agent(name) as agent, agent.change() as state:
        state.status = "idle"
    for given in ({"count": 1}, bad, {"notes": ["on"]}):
        hw.send(name, given, topic="input")
        step(hw, name, Counting)
        refused.append("refused" in hw.recover(name).state.data)
    assert refused == [False, True, False]
    assert hw.recover(name).state.data["output"] == {"count": 3, "notes": ["on"]}


def test_a_bad_task_fails_the_agent_but_a_bad_update_of_a_node_is_retried(hw, node):
    class Faulty(HostedGraph):
        graph = graph_of(lambda _: "text").compile()

    hw.start("bad-task", kind=Form, task="text")
    with pytest.raises(headwater.AgentFailed, match="cannot take its input"):
        hw.result("bad-task", timeout=100)
    begin(hw, "faulty")
    with pytest.raises(InvalidUpdateError):
        step(hw, "faulty", Faulty)


def test_the_recursion_limit_fails_the_agent(hw, node):
    hw.start("endless", kind=Endless, task={"messages": []})
    with pytest.raises(headwater.AgentFailed, match="Recursion limit"):
        hw.result("endless", timeout=100)


@pytest.mark.parametrize("api", ["graph", "functional"])
def test_a_repeated_step_gives_the_graph_no_input_or_answer_twice(hw, api):
    class Steady(HostedGraph):
        graph = Form.graph if api == "graph" else entrypoint()(ask)

        def result(self, output):
            return [getattr(message, "content", message) for message in output["messages"]]

    class Crashing(Steady):
        def _conclude(self, state, output):
            raise ConnectionError

    begin(hw, api)
    for answer in (None, "5", 7):
        if answer is not None:
            answer_open(hw, api, answer)
        with pytest.raises(ConnectionError):
            step(hw, api, Crashing)
        step(hw, api, Steady)
    assert hw.result(api, timeout=10) == ["hi"] * (api == "graph") + ["5", "7"]


def test_a_run_that_lost_its_agent_cannot_write_to_the_thread(hw, other):
    taken_over = threading.Event()

    def lose_the_agent(_):
        if not taken_over.is_set():
            taken_over.set()
            headwater.current_agent().release()
            contextvars.Context().run(step, other, "zombie", Suspended)  # not as a subgraph

    class Suspended(HostedGraph):
        graph = chat(None, during=lose_the_agent)

    begin(hw, "zombie")
    with pytest.raises(headwater.Fenced, match="newer run"):
        step(hw, "zombie", Suspended)
    saver = HeadwaterSaver(hw)
    assert said(chat(saver), on("zombie")) == ["hi", "ih"]
    assert len(list(saver.list(on("zombie")))) == 3


def test_graphs_that_cannot_be_recovered_are_refused():
    builder = graph_of(ask)
    stopping = graph_of(builder.compile(interrupt_before=["node"])).compile()
    for graph in (builder, builder.compile(InMemorySaver()), stopping):
        with pytest.raises(headwater.ConfigError, match=r"Wrong\.graph"):
            type("Wrong", (HostedGraph,), {"graph": graph})


@pytest.mark.long
def test_the_example(node, config, monkeypatch, capsys):
    for name, value in environment(config).items():
        monkeypatch.setenv(name, value)
    runpy.run_path(str(ROOT / "examples/langgraph_hosted.py"), run_name="__main__")
    assert capsys.readouterr().out == "2 invoices are paid.\n"


@pytest.mark.long
def test_killed_in_a_tool_call_it_continues_on_another_node(headwater_kafka, tmp_path):
    config, calls = fresh_config(headwater_kafka, profile="default"), tmp_path / "calls"
    with nodes_on(config, tmp_path) as fleet, headwater.connect(config) as hw:
        fleet.detector()
        fleet.healer()
        nodes = [fleet.node(n, "tests.support.killed_graphs", CALLS=str(calls)) for n in "ab"]
        fleet.await_nodes("a", "b")
        hw.start("payer", kind="KilledPayer", task={"messages": ["Pay 1. Pay 2. Pay 3."]})
        assert contents(hw.result("payer", timeout=200))[-1] == "3 invoices are paid."
        assert sum(node.running for node in nodes) == 1
    assert calls.read_text().split() == ["model", "1", "model", "2", "model", "3", "model"]


@pytest.mark.long
def test_a_rollback_continues_a_graph_whose_node_was_renamed(headwater_kafka):
    config = fresh_config(headwater_kafka, profile="default", lease="30s", partitions=1)

    @contextmanager
    def release(name):
        kind = kind_of(hosting(line(**{name: lambda _: {"said": interrupt("ok?")}})))
        node = Node(config.with_(node_id="node"), {kind.name: kind}, NodeSettings(replicas=0))
        node.start()
        try:
            yield
        finally:
            node.drain("a deploy")

    with headwater.connect(config) as hw:
        hw.start("order", kind="Desk", task={"number": 17})
        with release("ask"):
            await_data(hw, "order", asks("ok?"))
        with release("ask_manager"):
            hw.send("order", "yes")
            with pytest.raises(headwater.AgentFailed, match=r"paused: .*no node 'ask'"):
                hw.result("order", timeout=100)
        with release("ask"):
            eventually(lambda: hw.get("order").state.status == "done", 100, "it continues", 0.1)
            assert hw.result("order", timeout=100) == {"said": "yes"}


def test_a_stop_lets_a_payment_finish_and_interrupts_a_model(hw, node):
    def conversation():
        messages = Stoppable._conversation(hw, "stop", hw.recover("stop").agent.document)
        return [each["content"] for each in messages if each["content"]]

    hw.start("stop", kind=Stoppable, task={"messages": ["Pay 17."]})
    assert paying.wait(100)
    assert hw.stop_turn("stop")
    may_pay.set()
    await_data(hw, "stop", lambda data: data.get("turn_stopped"))
    hw.send("stop", {"messages": ["Well?"]}, topic="input")
    eventually(lambda: "Well?" in conversation(), 100, "the next turn begins", 0.1)
    assert hw.stop_turn("stop")
    await_data(hw, "stop", lambda data: data.get("turn_stopped"))
    assert (conversation(), hw.inbox("stop")) == (["Pay 17.", "paid", "Well?"], [])
