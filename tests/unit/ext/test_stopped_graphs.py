"""Stopping a turn of a hosted graph, and reading its conversation."""

import asyncio
import json
import operator
import threading
from contextlib import suppress
from typing import Annotated, Any, TypedDict

import pytest
from langchain.agents import create_agent
from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult
from langchain_core.tools import StructuredTool
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import RetryPolicy, interrupt

import headwater
from headwater.ext.langchain import HeadwaterMiddleware
from headwater.ext.langgraph import HeadwaterSaver, _stop_gate
from headwater.state.runtime.turn_stop import STOP_TOPIC, TurnPlace, was_stopped
from headwater.testing import Harness, crash_at_every_point
from tests.support.answers import answer_open
from tests.support.graphs import AES, CHANNELS, chat, text
from tests.support.hosting import ID, THREAD, answer, data, hosting, shown, unused

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

CUT = "The turn was stopped before this call returned a result."


class World:
    """The bank, the user, and the current harness."""

    def begin(self, harness, kind, said=None):
        self.harness, self.kind, self.bank = harness, kind, []
        harness.start(ID, kind=kind)
        if said:
            self.say(said)

    def say(self, said, to=ID, **options):
        message = {"role": "user", "content": said}
        self.harness.send(to, {"messages": [message]}, topic="input", **options)

    def stop(self):
        self.harness.hw.stop_turn(ID, key="once")

    async def hang(self):
        self.stop()
        await asyncio.Event().wait()

    def document(self, name=ID):
        return self.harness.hw.recover(name).agent.document

    def said(self, name=ID):
        messages = self.kind._conversation(self.harness.hw, name, self.document(name))
        calls = [call["id"] for each in messages for call in each.get("tool_calls", ())]
        results = [each["tool_call_id"] for each in messages if "tool_call_id" in each]
        assert sorted(calls) == sorted(results) or self.harness.state(name).status != "idle"
        return [each["content"] for each in messages if each["content"]]

    def report(self):
        saver = HeadwaterSaver(self.harness.hw)
        values = self.kind.graph.copy({"checkpointer": saver}).get_state(THREAD).values
        messages = (values or {}).get("messages", ())
        found = (m for m in messages if getattr(m, "name", "") == "finished_before_stop")
        return [each for message in found for each in json.loads(message.content)]

    def stopped(self, *reported):
        """The conversation of a chat that was stopped, whose model also gets these results."""
        assert [each["result"] for each in self.report()] == list(reported)
        assert was_stopped(self.document())
        assert (self.harness.state(ID).status, self.harness.inbox(ID)) == ("idle", [])
        assert not {"stream", "failed"} & data(self.harness).keys()
        return self.said()


world = World()


@pytest.fixture(autouse=True)
def _no_grace(monkeypatch):
    monkeypatch.setattr(_stop_gate, "_GRACE_S", 0)


@pytest.fixture
def host():
    def begin(graph, said=None, settings=None, **options):
        kind = hosting(graph, **{"follow_up": True, "deadline": "30s"} | options)
        world.begin(Harness(kind, **settings or {}), kind, said)
        return world.harness

    yield begin
    world.harness.close()


class Model(BaseChatModel):
    """Calls ``tool`` for each number in the user's message. Hangs after the text ``hangs_at``."""

    tool: str = "pay"
    hangs_at: str = "hang"
    on_thread: Any = None
    _llm_type = "scripted"

    def bind_tools(self, tools, **options):
        return self

    def _generate(self, messages, *_, **__):
        if self.on_thread:
            self.on_thread()
        words = messages[-1].content.split() if messages[-1].type == "human" else []
        calls = [
            {"name": self.tool, "args": {"n": int(n)}, "id": f"{self.tool}{n}"}
            for n in filter(str.isdigit, words)
        ]
        reply = AIMessage("" if calls else "ok", tool_calls=calls)
        return ChatResult(generations=[ChatGeneration(message=reply)])

    async def _agenerate(self, messages, *_, **__):
        if messages[-1].content == self.hangs_at:
            await world.hang()
        return self._generate(messages)


def agent_of(tool, recorded=True, **model):
    tool.__doc__ = "A tool."
    middleware = [HeadwaterMiddleware()] * recorded
    return create_agent(Model(tool=tool.__name__, **model), [tool], middleware=middleware)


def graph_of(*nodes, state=MessagesState, **options):
    builder, last = StateGraph(state), START
    for n, node in enumerate(nodes):
        builder.add_node(f"n{n}", node, **options).add_edge(last, last := f"n{n}")
    return builder.compile()


def pay(n: int):
    world.bank.append(n)
    return f"paid {n}"


async def pay_slowly(n: int):
    world.stop()
    await asyncio.sleep(0.03)  # a cancellation would come first
    return pay(n)


def pay_on_thread(n: int):
    return asyncio.run(pay_slowly(n))


def pay_if_approved(n: int):
    return pay(n) if interrupt(n, response_schema=bool) else "declined"


async def as_effect(call, n, **options):
    agent = headwater.AsyncSession(headwater.current_agent())
    async with agent.effect("pay", key=f"pay-{n}", **options) as effect:
        return await effect.run(call, n)


async def decide(self, agent, effects):
    for each in effects:
        if world.bank:
            await agent.effect.confirm(each.key, "paid 1")
        else:
            await agent.effect.withdraw(each.key)


@pytest.mark.parametrize("streams", [False, True])
def test_a_hanging_model_is_interrupted_and_the_chat_continues(host, streams):
    harness = host(agent_of(pay), stream_tokens=streams)
    with pytest.raises(headwater.TurnStopped):
        harness.hw.call(ID, {"messages": ["hang"]}, topic="input")
    assert world.stopped() == ["hang"]
    world.say("1")
    assert world.said() == ["hang", "1", "paid 1", "ok"]
    assert not was_stopped(world.document())


@pytest.mark.parametrize("recorded", [False, True])
@pytest.mark.parametrize("tool", [pay_slowly, pay_on_thread])
def test_a_tool_that_has_begun_ends(host, tool, recorded, caplog):
    host(agent_of(tool, recorded), "1")
    assert (world.stopped(), world.bank) == (["1", "paid 1"], [1])
    assert "callback" not in caplog.text


def test_a_payment_that_the_conversation_has_is_not_reported_again(host):
    async def tool(n: int):
        return await as_effect(pay, n)

    host(agent_of(tool, hangs_at="paid 1")).advance("1h")
    world.say("1")
    assert world.stopped() == ["1", "paid 1"]


def test_a_tool_ends_although_its_sibling_is_barred(host):
    begun = asyncio.Event()

    async def tool(n: int):
        """A tool."""
        begun.set()
        return await pay_slowly(n)

    async def in_order(request, call):
        if request.tool_call["args"]["n"] == 2:
            await begun.wait()
        return await call(request)

    def ask(state):
        return {"messages": [Model(tool="tool").invoke(state["messages"])]}

    host(graph_of(ask, ToolNode([tool], awrap_tool_call=in_order)), "1 2")
    assert (world.stopped(), world.bank) == (["1 2", "paid 1", CUT], [1])


@pytest.mark.parametrize("idempotent", [False, True])
@pytest.mark.parametrize("place", ["node", "task", "subgraph"])
def test_an_effect_ends_and_the_next_does_not_begin(host, place, idempotent):
    async def twice(_):
        await as_effect(pay_slowly, 1, idempotent=idempotent)
        await as_effect(pay, 2, idempotent=idempotent)

    async def calling(_):
        await task(twice)(0)

    host(graph_of({"node": twice, "task": calling, "subgraph": graph_of(twice)}[place]), "go")
    assert (world.stopped("paid 1"), world.bank) == (["go"], [1])


def test_a_node_that_has_paid_returns_its_update(host, monkeypatch):
    monkeypatch.setattr(_stop_gate, "_GRACE_S", 60)

    async def nested(n):
        world.stop()
        return await as_effect(pay_slowly, n + 1)

    async def node(_):
        result = await as_effect(nested, 1)
        await asyncio.sleep(0.03)
        return {"messages": [AIMessage(result)]}

    host(graph_of(node, lambda _: world.bank.append(3)), "go")
    assert (world.stopped(), world.bank) == (["go", "paid 2"], [2])


def test_a_tool_that_a_callback_has_refused_is_not_waited_for(host):
    class Guard(BaseCallbackHandler):
        raise_error = True

        def on_tool_start(self, *_, **__):
            raise PermissionError

    async def refused(_):
        tool = StructuredTool.from_function(pay, description="Pay.", callbacks=[Guard()])
        with suppress(PermissionError):
            await tool.ainvoke({"n": 1})

    async def model(_):
        await world.hang()

    host(graph_of(refused, model), "go")
    assert (world.stopped(), world.bank) == (["go"], [])


def test_a_tool_may_ask_a_model_after_the_stop(host):
    def tool(n: int):
        return f"{pay_on_thread(n)} {Model().invoke('hi').content}"

    host(agent_of(tool), "1")
    assert world.stopped() == ["1", "paid 1 ok"]


@pytest.mark.long
def test_a_tool_that_hangs_until_the_deadline_does_not_fail_a_stopped_turn(host):
    async def tool(n: int):
        await world.hang()

    graph = agent_of(tool, recorded=False)
    host(graph, "1", {"retry": True}, turn_attempts=1, _turn_limit_s=lambda _: 2).advance("1m")
    assert world.stopped() == ["1", CUT]


def test_a_stream_on_a_thread_ends_at_its_next_token(host):
    idle, ended = threading.Event(), threading.Event()

    class Streaming(Model):
        def _stream(self, *_, **__):
            for token in "abc":
                world.bank.append(token)
                yield ChatGenerationChunk(message=AIMessageChunk(token))
                world.stop()
                idle.wait(60)

    def node(_):
        try:
            return {"messages": [Streaming().invoke("hi")]}
        finally:
            ended.set()

    host(graph_of(node), "hi", stream_tokens=True)
    idle.set()
    assert ended.wait(60)
    assert (world.stopped(), world.bank) == (["hi"], ["a", "b"])


def delegating(recorded, is_effect):
    inner = agent_of(pay, recorded, hangs_at="paid 1")

    async def delegate(n: int):
        return (await inner.ainvoke({"messages": [str(n)]}))["messages"][-1].content

    return agent_of(delegate, is_effect)


@pytest.mark.parametrize("recorded", [False, True])
def test_a_subagent_is_interrupted_and_its_payment_reported(host, recorded):
    host(delegating(recorded, recorded), "1")
    assert world.stopped("paid 1") == ["1", CUT]
    assert world.report() == [{"name": "pay", "args": {"n": 1}, "result": "paid 1"}]


@pytest.mark.parametrize("is_langchain", [False, True])
def test_a_model_on_a_thread_does_nothing_in_the_next_turn(host, is_langchain):
    next_turn, ended = threading.Event(), threading.Event()

    def block():
        world.stop()
        next_turn.wait(60)

    def node(state):
        if len(state["messages"]) > 1:
            next_turn.set()
            ended.wait(60)
            return {}
        try:
            if is_langchain:
                pay(Model(on_thread=block).invoke("hi"))
            block()
            with headwater.current_agent().effect("pay") as effect:
                return {"messages": [effect.run(pay, 1)]}
        finally:
            ended.set()

    host(graph_of(node), "first", stream_tokens=True)
    assert world.stopped() == ["first"]
    world.say("second")
    assert (world.said(), world.bank) == (["first", "second"], [])


@pytest.mark.parametrize("is_older", [False, True])
def test_a_stop_closes_all_questions_and_refuses_later_answers(host, is_older):
    harness = host(agent_of(pay_if_approved), "1 2 3")
    answer(harness, "1", True)
    ids = shown(harness)

    def forget(agent):
        with agent.change() as state:
            del state.data["turn_start"], state.data["questions"]

    if is_older:
        harness.call(ID, forget)
    harness.advance("1h")
    harness.stop_turn(ID, run=False)
    harness.send(ID, True, topic=ids["2"], run=False)
    answer_open(harness, ID, True)
    with pytest.raises(headwater.CallFailed, match="no longer asked"):
        harness.hw.call(ID, True, topic=ids["3"])
    assert world.stopped() == ["1 2 3", "paid 1", CUT, CUT]
    harness.send(ID, True)
    world.say("4")
    assert (list(shown(harness)), world.bank, len(unused(harness))) == (["4"], [1], 4)


def test_a_stop_hits_its_turn_after_that_has_asked(host):
    harness = host(agent_of(pay_if_approved), "1")
    harness.hw._stop_turn(ID, None, 0)
    harness.advance(0)
    assert world.stopped() == ["1", CUT]


@pytest.mark.parametrize("channel", ["plain", "transcript"])
def test_two_stops_end_one_unread_turn_and_keep_its_message(host, channel):
    harness = host(chat(HeadwaterSaver(on_conflict="refuse"), channel))
    world.say("ab", run=False)
    world.say("cd", run=False)
    harness.stop_turn(ID, run=False)
    harness.stop_turn(ID)
    assert (world.said(), harness.inbox(ID)) == (["ab", "cd", "dc"], [])


def test_stale_stops_are_taken_and_end_nothing(host):
    harness = host(agent_of(pay_if_approved), "hi")
    harness.send(ID, 1, topic=STOP_TOPIC)
    assert harness.inbox(ID) == []
    harness.send(ID, 1, topic=STOP_TOPIC)
    world.say("1")
    step = harness.state(ID).step
    harness.hw._stop_turn(ID, None, TurnPlace(0, 1))
    harness.advance("1s")
    assert (harness.state(ID).step, harness.inbox(ID)) == (step, [])  # the graph has not run
    answer(harness, "1", True)
    assert (world.said()[2:], harness.inbox(ID)) == (["1", "paid 1", "ok"], [])


def test_a_stop_in_the_first_edge_keeps_the_message(host):
    async def route(_):
        await world.hang()

    builder = StateGraph(MessagesState).add_node("pay", pay).add_conditional_edges(START, route)
    host(builder.compile(), "hi")
    assert world.stopped() == ["hi"]


def test_a_malformed_input_that_is_stopped_leaves_the_chat_usable(host):
    harness = host(chat(None), "ab")
    harness.send(ID, {"messages": [{"no": "role"}]}, topic="input", run=False)
    harness.stop_turn(ID)
    assert world.stopped() == ["ab", "ba"]
    world.say("cd")
    assert world.said() == ["ab", "ba", "cd", "dc"]


def test_a_graph_of_plain_dicts_gets_dicts(host):
    class State(TypedDict):
        messages: Annotated[list, operator.add]

    call = {"id": "1", "type": "function", "function": {"name": "pay", "arguments": "{}"}}
    asking = {"messages": [{"role": "assistant", "content": None, "tool_calls": [call]}]}
    harness = host(graph_of(lambda _: asking, lambda _: interrupt(1), state=State), "hi")
    harness.stop_turn(ID)
    assert world.stopped() == ["hi", CUT]
    assert world.kind._conversation(harness.hw, ID, world.document())[-1]["role"] == "tool"


@pytest.mark.parametrize("in_graph", [False, True])
def test_a_stop_ends_the_retries(host, in_graph):
    def node(_):
        world.bank.append(in_graph and world.stop())
        raise ConnectionError

    policy = RetryPolicy(initial_interval=600) if in_graph else None
    host(graph_of(node, retry_policy=policy), "hi", {"retry": True}).stop_turn(ID)
    assert (world.stopped(), len(world.bank)) == (["hi"], 1)


def test_a_stop_after_a_failed_turn_closes_both(host):
    def broken(n: int):
        raise ConnectionError

    harness = host(agent_of(broken, recorded=False), "1", turn_attempts=1)
    world.say("hi", run=False)
    harness.stop_turn(ID)
    assert world.stopped() == ["1", CUT.replace("was stopped", "failed"), "hi"]


def test_an_unknown_effect_is_decided_before_the_turn_ends(host):
    async def tool(n: int):
        await pay_slowly(n)
        raise ConnectionError

    with pytest.raises(headwater.EffectUnknown):
        host(agent_of(tool), "1")
    world.kind.decide_effects = decide
    world.harness.advance(0)
    assert (world.stopped(), world.bank) == (["1", "paid 1"], [1])


def test_a_graph_without_follow_up_ignores_a_stop():
    kind = hosting(agent_of(pay_slowly))
    with Harness(kind) as world.harness:
        world.bank = []
        world.harness.start(ID, kind=kind, task={"messages": ["1"]})
        assert world.harness.result(ID)["messages"][-1]["content"] == "ok"


def test_an_entrypoint_within_a_step_of_a_subclass_is_stopped(host):
    @entrypoint()
    async def graph(given):
        return await world.hang() if given["messages"][0]["content"] == "hang" else "ok"

    async def step(self, agent):
        result = await super(world.kind, self).step(agent)
        if agent.state.data.get("turn_stopped"):
            await as_effect(pay, 1)
        return result

    harness = host(graph, "hang", step=step)
    assert (world.stopped(), world.bank) == ([], [1])
    world.say("hi")
    assert data(harness)["output"] == "ok"


@pytest.mark.parametrize(
    "case", ["unread", *(pytest.param(e, marks=pytest.mark.long) for e in ("tool", "sub", "asks"))]
)
def test_a_stop_survives_a_crash_at_every_point(case):
    tool = pay_if_approved if case == "asks" else pay_slowly
    graph = delegating(True, False) if case == "sub" else agent_of(tool)
    kind = hosting(graph, follow_up=True, decide_effects=decide)

    def scenario(harness):
        world.begin(harness, kind)
        world.say("1", run=case != "unread")
        harness.stop_turn(ID)
        said = world.stopped(*["paid 1"] * (case == "sub"))
        assert world.bank == [1] * (case in ("tool", "sub"))
        assert said == {"unread": ["1"], "tool": ["1", "paid 1"]}.get(case, ["1", CUT])

    crash_at_every_point(scenario, kind)


@pytest.mark.long
@pytest.mark.parametrize("channel", ["delta", "transcript"])
def test_a_repeated_stop_appends_each_message_once(channel):
    class State(TypedDict):
        messages: Annotated[list, CHANNELS[channel]]

    def ask(_):
        return {"messages": [Model().invoke("1")]}

    kind = hosting(graph_of(ask, lambda _: interrupt(1), state=State), follow_up=True)

    def scenario(harness):
        world.begin(harness, kind)
        for said in "abc":
            world.say(said, run=said == "b")
            harness.stop_turn(ID)
        assert world.stopped() == ["a", "b", CUT, "c"]

    crash_at_every_point(scenario, kind)


def test_a_question_has_its_schema_only_if_it_was_given_one(host):
    harness = host(graph_of(lambda _: [interrupt(1, response_schema=bool), interrupt(2)]), "hi")
    assert data(harness)["interrupts"][0]["response_schema"] == {"type": "boolean"}
    harness.send(ID, True)
    assert data(harness)["interrupts"][0].keys() == {"id", "value"}


@pytest.mark.parametrize("channel", CHANNELS)
def test_the_conversation_is_read_from_encrypted_pages_without_a_write(host, channel):
    class State(TypedDict):
        messages: Annotated[list, CHANNELS[channel]]

    graph = graph_of(lambda _: {"messages": [AIMessage("ok")]}, state=State)
    graph.checkpointer = HeadwaterSaver(serde=AES)
    harness = host(graph, None, {"max_state_bytes": 1 << 20}, result=lambda *_: None)
    expected = []
    for n in range(24):
        records = len(harness._cluster.records)
        assert (world.said(), len(harness._cluster.records)) == (expected, records)
        world.say(text(n, 8000), run=False)
        harness.stop_turn(ID) if n % 3 == 0 else harness.advance(0)
        expected += [text(n, 8000), "ok"][: 1 + bool(n % 3)]
    assert len(harness.agents()) > 2 or channel == "plain"


def test_the_conversation_leaves_out_a_bad_update(host):
    with suppress(ValueError):
        host(graph_of(lambda _: {"messages": [{"no": "role"}]}), "hi")
    assert world.said() == ["hi"]
    world.harness.stop_turn(ID)
    assert world.stopped() == ["hi"]


def test_the_conversation_and_a_stop_follow_a_fork_and_a_restore(host):
    harness = host(agent_of(pay_if_approved), "1 2")
    answer(harness, "1", True)
    asking = harness.hw.get(ID).version
    answer(harness, "2", False)
    harness.hw.fork(ID, harness.hw.get(ID).version, "idle")
    assert world.said("idle") == ["1 2", "paid 1", "declined", "ok"]
    harness.hw.fork(ID, asking, "fork")
    harness.hw.fork(ID, asking, "anew", later_effects=False)
    harness.stop(ID)
    harness.hw.restore(ID, asking)
    for name, last in (("anew", CUT), ("fork", "declined"), (ID, "declined")):
        assert world.said(name) == ["1 2", "paid 1"]
        harness.start(name, kind=world.kind, run=False)
        harness.stop_turn(name)
        assert world.said(name) == ["1 2", "paid 1", last]


def test_a_payment_that_a_sibling_question_has_left_running_finishes(host):
    may_end = threading.Event()

    async def refund(n: int):
        if n == 2:
            interrupt("And this one?")
        await asyncio.to_thread(may_end.wait, 30)
        await asyncio.sleep(0.3)  # the turn would be closed first
        return pay(n)

    async def model(state):
        return {"messages": [await Model(tool="refund").ainvoke(state["messages"])]}

    refund.__doc__ = "A tool."
    host(graph_of(model, ToolNode([refund])), "1 2")
    may_end.set()
    world.stop()
    assert (world.stopped(), world.bank) == (["1 2", "paid 1", CUT], [1])


def test_decide_effects_gets_a_payment_whose_reply_is_lost_at_the_stop(host):
    async def lose_reply(n: int):
        raise ConnectionError(await pay_slowly(n))

    async def decide_effects(self, agent, effects):
        await agent.effect.confirm(effects[0].key, "found")

    host(agent_of(lose_reply), "1", decide_effects=decide_effects)
    assert (world.stopped(), world.bank) == (["1", "found"], [1])


def test_each_message_that_is_sent_and_stopped_stays_unanswered(host):
    harness = host(agent_of(pay_if_approved), "1")
    harness.pause(ID)
    harness.stop_turn(ID)
    for each in "23":
        world.say(each)
        assert all(harness.stop_turn(ID) for _ in "ab")
    world.say("4")
    harness.resume(ID)
    answer(harness, "4", True)
    assert (world.said()[-5:], harness.inbox(ID)) == (["2", "3", "4", "paid 4", "ok"], [])
