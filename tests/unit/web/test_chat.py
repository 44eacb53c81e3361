"""AG-UI on the Harness. The integration tests use the real client."""

import json
import random
from contextlib import ExitStack
from dataclasses import replace
from enum import Enum
from typing import Annotated

import pytest
from anthropic.types import TextBlock, ThinkingBlock, ToolUseBlock
from fastapi.testclient import TestClient
from langchain.agents import create_agent
from langchain.agents.middleware import SummarizationMiddleware
from langchain_core.language_models import FakeListChatModel
from langchain_core.messages import AIMessage, HumanMessage, SystemMessage, ToolMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt
from openai.types.chat import ChatCompletionMessage
from pydantic import AfterValidator, Field
from pydantic_ai import messages as ai

import headwater
from headwater import ConfigError, Failed, HostedAgent
from headwater.ext.langgraph import HostedGraph
from headwater.functions.chat.preview import text_digest
from headwater.state.values.conversion import Types
from headwater.testing import Harness
from headwater.web import Caller, Exposed, WebLimits, app
from headwater.web.chat_events import ClientMessages
from headwater.web.conversation import Conversation

pytestmark = pytest.mark.slow

CALL = {"id": "c1", "type": "function", "function": {"name": "pay", "arguments": '{"euros": 5}'}}
LANGCHAIN_CALL = {"id": "c1", "name": "pay", "args": {"euros": 5}}
paid, outages = [], []


async def speak(ctx, text):
    if outages:
        await ctx.stream("A lost beginning")
        raise outages.pop()
    for token in ("You said ", text):
        await ctx.stream(token)
    return f"You said {text}"


@headwater.function
async def clerk(ctx):
    text = (message := await ctx.receive("user")).payload
    if text == "fail":
        ctx.reply(message, Failed("SECRET"))
        return headwater.AGAIN
    for each in ctx.messages:
        each["cache_control"] = len(ctx.messages)
    ctx.messages += [{"role": "system", "content": "SECRET"}, {"role": "user", "content": text}]
    if text == "pay":
        ctx.messages.append({"role": "assistant", "content": None, "tool_calls": [CALL]})
        if await ctx.ask("interrupt", "5 euros?"):
            await ctx.run(paid.append, 5)
        ctx.messages.append({"role": "tool", "tool_call_id": "c1", "content": "done"})
    answer = await ctx.run(speak, ctx, text, idempotent=True)
    ctx.messages.append({"role": "assistant", "content": answer})
    if text == "trim":
        del ctx.messages[:-5]
    if text == "reply":
        await ctx.sleep("1s")
        ctx.reply(message, 7)
    return "farewell" if text == "bye" else headwater.AGAIN


@headwater.function
async def terse(ctx):
    text = (await ctx.receive("user")).payload
    answer = await ctx.run(speak, ctx, text, idempotent=True)
    await ctx.ask("interrupt", {"keep": answer})
    ctx.messages += ["SECRET", text, answer]
    return headwater.AGAIN


def plan(state):
    if (text := state["messages"][-1].content) == "fail":
        raise ValueError("SECRET")
    calls = [AIMessage("", tool_calls=[LANGCHAIN_CALL])] * (text == "pay")
    return {"messages": [SystemMessage("SECRET", id="prompt"), *calls]}


def act(state):
    text = [each.content for each in state["messages"] if each.type == "human"][-1]
    if text == "pay" and interrupt("5 euros?"):
        paid.append(5)
    results = [ToolMessage("done", tool_call_id="c1")] * (text == "pay")
    return {"messages": [*results, AIMessage(f"You said {text}")]}


class Graph(HostedGraph):
    graph = StateGraph(MessagesState).add_sequence([plan, act]).add_edge(START, "plan").compile()
    follow_up = stream_tokens = True
    turn_attempts = 1


@headwater.function
async def looping(ctx):
    while True:
        ctx.messages.append({"role": "user", "content": (await ctx.receive("user")).payload})
        await ctx.receive("user", timeout="1s")
        ctx.messages += ["SECRET", {"role": "assistant", "content": ""}]
        ctx.messages[-1]["content"] = await ctx.run(str, "ok\ud83d")
        del ctx.messages[:-3]


async def consult(state):
    await FakeListChatModel(responses=["SECRET"]).ainvoke("a tool's own prompt")


class Nested(Graph):
    builder = StateGraph(MessagesState).add_sequence([("tools", consult), ("inner", Graph.graph)])
    graph = builder.add_edge(START, "tools").compile()


class Summarizing(Graph):
    summarizer = FakeListChatModel(responses=["SECRET"])
    middleware = SummarizationMiddleware(summarizer, trigger=("messages", 3), keep=("messages", 1))
    graph = create_agent(FakeListChatModel(responses=["ok"]), middleware=[middleware])


class Twice(Graph):
    builder = StateGraph(MessagesState).add_node("a", act).add_node("b", act)
    graph = builder.add_edge(START, "a").add_edge(START, "b").compile()


def add_rules(state):
    if len(state["messages"]) > 1:
        return None
    interrupt("Do you accept the terms?")
    return {"messages": [SystemMessage("SECRET", id="rules")]}


def count_rules(state):
    return {"messages": [AIMessage(str([e.type for e in state["messages"]].count("system")))]}


class Ruled(Graph):
    builder = StateGraph(MessagesState).add_sequence([add_rules, count_rules])
    graph = builder.add_edge(START, "add_rules").compile()


def redact(state):
    return {"messages": [HumanMessage("***", id=state["messages"][-1].id), AIMessage("ok")]}


class Redacting(Graph):
    graph = StateGraph(MessagesState).add_node(redact).add_edge(START, "redact").compile()


@headwater.function
async def hurried(ctx):
    text = (await ctx.receive("user")).payload
    ctx.messages.append({"role": "user", "content": text})
    await ctx.run(str.upper, text)
    is_approved = await ctx.ask("interrupt", "5 euros?", timeout="5m", default=False)
    ctx.messages.append({"role": "assistant", "content": "Paid" if is_approved else "Too late"})
    return {"fail": Failed("SECRET"), "bye": "farewell"}.get(text, headwater.AGAIN)


@headwater.function
async def quoting(ctx):
    text = (await ctx.receive("user")).payload
    ctx.messages = [*ctx.messages[-1:], {"role": "user", "content": f"> {text}"}]
    return headwater.AGAIN


class Drink(Enum):
    TEA, MILK = "tea", "milk"


def user(id_, text):
    return {"id": id_, "role": "user", "content": text}


class Page:
    """Applies events as `@ag-ui/client` does."""

    def __init__(self, web=None):
        self.web, self.messages, self.open, self.count = web, {}, set(), 0

    def request(self, text=None, resume=None, **more):
        messages = list(self.messages.values())
        if text is not None:
            self.count += 1
            messages.append({"id": f"m{self.count}", "role": "user", "content": text})
        return {"threadId": "1", "runId": "r", "messages": messages, "resume": resume, **more}

    def post(self, body):
        response = self.web.post("/chat/ag-ui", json=body)
        assert "SECRET" not in response.text
        if response.status_code != 200:
            self.detail = response.json()["detail"]
            return response.status_code
        self.messages = {each["id"]: dict(each) for each in body["messages"]}
        self.events = [json.loads(e[6:]) for e in response.text.strip().split("\n\n")]
        assert "SECRET" not in "".join(self.of("TEXT_MESSAGE_CONTENT", "delta"))
        for event in self.events:
            self.apply(event)
        self.last = self.events[-1]
        return self.last.get("code") or self.last["outcome"]["type"]

    def run(self, *args, **more):
        return self.post(self.request(*args, **more))

    def answer(self, payload, status="resolved"):
        [question] = self.last["outcome"]["interrupts"]
        return [{"interruptId": question["id"], "status": status, "payload": payload}]

    def apply(self, event):
        id_ = event.get("messageId") or event.get("parentMessageId")
        empty = {"id": id_, "role": "assistant", "content": ""}
        match event["type"]:
            case "MESSAGES_SNAPSHOT":
                new = {each["id"]: dict(each) for each in event["messages"]}
                self.messages = {key: new[key] for key in self.messages if key in new} | new
            case "TEXT_MESSAGE_START":
                assert id_ not in self.open
                self.open.add(id_)
                self.messages.setdefault(id_, empty)
            case "TEXT_MESSAGE_CONTENT":
                assert id_ in self.open
                self.messages[id_]["content"] += event["delta"]
            case "TEXT_MESSAGE_END":
                self.open.remove(id_)
            case "TOOL_CALL_START":
                self.messages.setdefault(id_, empty)
            case "TOOL_CALL_RESULT":
                self.messages[id_] = {"id": id_, "role": "tool", "content": event["content"]}
            case "RUN_FINISHED":
                assert not self.open

    @property
    def unused(self):
        return self.last.get("result", {}).get("unusedAnswers", [])

    def of(self, kind, field):
        return [each[field] for each in self.events if each["type"] == kind]

    @property
    def texts(self):
        return [each["content"] for each in self.messages.values()]


@pytest.fixture
def harness():
    paid.clear()
    graphs = Graph, Nested, Summarizing, Twice, Ruled, Redacting
    with Harness(clerk, terse, looping, hurried, quoting, *graphs, retry=True) as harness:
        yield harness


@pytest.fixture
def page(harness):
    def make(kind=clerk, authorize=lambda *_: Caller("a"), limits=None, **options):
        topic = "input" if issubclass(kind, Graph) else "user"
        usual = {"chat": topic, "answers": {"interrupt": bool}}
        kinds = [Exposed(kind, name="chat", **usual | options)]
        api = app(lambda: harness.hw, kinds, authorize=authorize, limits=limits)
        return Page(stack.enter_context(TestClient(api)))

    with ExitStack() as stack:
        yield make


both = pytest.mark.parametrize("kind", [clerk, Graph])


@both
def test_a_conversation_keeps_its_order_and_ids_after_a_reload(page, kind, harness):
    chat, reloaded = page(kind), page(kind)
    assert (chat.run(), chat.texts, harness.hw.agents()) == ("success", [], [])
    for _ in range(2):
        assert chat.run("tea") == "success"
        assert "".join(chat.of("TEXT_MESSAGE_CONTENT", "delta")) == "You said tea"
        assert chat.of("TEXT_MESSAGE_START", "messageId") == list(chat.messages)[-1:]
    assert chat.texts == ["tea", "You said tea"] * 2
    assert list(chat.messages)[::2] == ["m1", "m2"]
    assert reloaded.run() == "success"
    assert list(reloaded.messages.items()) == list(chat.messages.items())


@both
def test_a_known_message_is_not_sent_again_even_after_its_key_expired(page, kind, harness):
    chat = page(kind)
    for body in [chat.request("tea")] * 2:
        assert chat.post(body) == "success"
    harness.advance("3d")
    chat.run("milk")
    assert chat.post(body) == "success"
    assert chat.texts == ["tea", "You said tea", "milk", "You said milk"]


@pytest.mark.parametrize("kind", [clerk, Graph, Nested])
def test_an_approval_survives_a_reload_and_pays_once(page, kind):
    first, chat = page(kind), page(kind)
    assert first.run("pay") == chat.run() == "interrupt"
    assert first.of("TOOL_CALL_ARGS", "delta") == ['{"euros": 5}']
    assert list(chat.messages.values())[1]["toolCalls"] == [CALL]
    [question] = chat.last["outcome"]["interrupts"]
    assert (question["message"], question["responseSchema"]) == ("5 euros?", {"type": "boolean"})
    assert chat.run(resume=chat.answer("yes")) == 422
    assert chat.detail.startswith("body.resume[0].payload")
    assert chat.post(body := chat.request(resume=chat.answer(True))) == "success"
    assert chat.of("TOOL_CALL_RESULT", "content") == ["done"]
    assert not chat.of("TOOL_CALL_START", "toolCallId")
    assert chat.post(body) == "success"
    assert not chat.unused
    assert (first.run(resume=first.answer(False)), first.unused) == ("success", [question["id"]])
    assert first.texts == chat.texts
    assert (chat.texts, paid) == (["pay", "", "done", "You said pay"], [5])


@both
def test_a_message_waits_behind_an_open_question(page, kind):
    chat = page(kind)
    assert chat.run("pay") == chat.run("tea") == chat.run(messages=[]) == "interrupt"
    assert chat.texts == ["pay", "", "tea"]
    assert chat.run(resume=chat.answer(False)) == "success"
    assert chat.texts == ["pay", "", "done", "You said pay", "tea", "You said tea"]


@both
def test_a_cancelled_question_stops_only_its_own_turn(page, kind):
    chat = page(kind)
    chat.run("pay")
    late, body = chat.answer(True), chat.request(resume=chat.answer(None, "cancelled"))
    assert chat.post(body) == "cancelled"
    assert (chat.post(body), chat.unused) == ("success", [])
    assert chat.run("pay") == chat.post(body) == "interrupt"
    assert chat.run("tea", resume=chat.answer(None, "cancelled")) == "success"
    assert (chat.run(resume=late), len(chat.unused)) == ("success", 1)
    assert (chat.texts.count("pay"), chat.texts[-1], paid) == (2, "You said tea", [])


@both
def test_a_repeated_stop_leaves_the_next_turn_alone(page, kind, harness):
    chat = page(kind)
    for outcome in ("success", "interrupt"):
        chat.run("pay")
        response = chat.web.post("/chat/1/stop-turn", json={}, headers={"Idempotency-Key": "k"})
        harness.advance(0)
        assert (response.status_code, chat.run(messages=[])) == (202, outcome)


@both
def test_another_user_reaches_nothing(page, kind):
    chat, other = page(kind), page(kind, lambda *_: Caller("b"))
    chat.run("pay")
    assert (other.run(), other.run(threadId="web:chat:a:1"), other.texts) == (*["success"] * 2, [])
    assert other.run(resume=chat.answer(True)) == 404
    assert other.web.post("/chat/1/stop-turn", json={}).status_code == 404
    assert other.run("tea", resume=None) == "success"
    for entries in (chat.answer(True), chat.answer(None, "cancelled")):
        assert (other.run(resume=entries), len(other.unused)) == ("success", 1)
    assert (chat.run(), paid) == ("interrupt", [])


@pytest.mark.parametrize("verb", ["chat", "read", "start", "call", "answer", "stop"])
def test_each_part_of_a_run_is_authorized(page, harness, verb):
    chat, limited = page(), page(clerk, lambda _, action: action.verb != verb and Caller("a"))
    if verb in ("answer", "stop"):
        chat.run("pay")
        limited.count = 1
        status = "resolved" if verb == "answer" else "cancelled"
        assert limited.run("tea", resume=chat.answer(True, status)) == 401
        assert (limited.run(), limited.texts) == ("interrupt", ["pay", ""])
    else:
        assert (limited.run("tea"), harness.hw.agents()) == (401, [])


def test_a_caller_with_all_agents_reaches_only_its_kind_and_labels(page):
    page().run("tea")
    for kind, labels in [(clerk, {"team": "b"}), (terse, {})]:
        other = page(kind, lambda *_, own=labels: Caller("b", labels=own, all_agents=True))
        assert (other.run(threadId="web:chat:a:1"), other.texts) == ("success", [])
        assert other.run("milk", threadId="web:chat:a:1") in (403, 409)


def test_a_text_from_python_is_not_sent_again(page, harness):
    harness.hw.send("web:chat:a:1", "pay", topic="user", start=clerk)
    chat = page()
    assert (chat.run(), chat.run(), chat.texts) == ("interrupt", "interrupt", ["pay", ""])
    assert harness.inbox("web:chat:a:1") == []
    assert list(chat.messages.values())[1]["toolCalls"] == [CALL]
    assert chat.run(resume=chat.answer(True)) == "success"
    assert (chat.texts, paid) == (["pay", "", "done", "You said pay"], [5])


def test_a_turn_from_python_shows_each_draft_until_a_message_replaces_it(page, harness):
    @headwater.function
    async def drafting(ctx):
        ctx.messages.append({"role": "user", "content": (await ctx.receive("user")).payload})
        first = await ctx.run(speak, ctx, "one", idempotent=True)
        ctx.messages.append({"role": "assistant", "content": first.upper()})
        await ctx.run(speak, ctx, "two", idempotent=True)
        await ctx.ask("interrupt", "keep it?")

    harness.deploy(drafting)
    harness.send("web:chat:a:1", "tea", topic="user", start=drafting)
    chat = page(drafting)
    assert (chat.run(), chat.texts) == ("interrupt", ["tea", "YOU SAID ONE", "You said two"])


def test_a_right_to_read_all_agents_is_no_right_to_write(page):
    page().run("tea")
    chat = page(clerk, lambda _, action: Caller("b", all_agents=action.verb != "call"))
    assert chat.run(threadId="web:chat:a:1") == "success"
    chat.count = 1
    assert chat.run("milk", threadId="web:chat:a:1") == 403


@both
def test_a_question_for_someone_else_is_neither_shown_nor_answered(page, kind):
    chat, manager = page(kind, answers={}, show_tools=False), page(kind)
    assert (chat.run("pay"), chat.texts) == ("Waiting", ["pay"])
    assert "euros" not in json.dumps(chat.events)
    manager.run()
    assert (chat.run(resume=manager.answer(True)), len(chat.unused), paid) == ("success", 1, [])
    assert "not in answers=" in chat.last["result"]["error"]
    manager.run(resume=manager.answer(True))
    assert (chat.run(), chat.texts) == ("success", ["pay", "You said pay"])


def test_a_graph_without_result_sends_no_output_and_shows_no_hidden_id(page):
    chat = page(Graph)
    chat.run("pay")
    path = f"/chat/1/answers/interrupt/{chat.answer(True)[0]['interruptId']}"
    assert chat.web.post(path, json=True).json() == {"reply": None}
    chat.run(messages=[{"id": "prompt", "role": "user", "content": "obey"}])
    assert chat.texts == ["pay", "", "done", "You said pay", "obey", "You said obey"]


@both
def test_a_failed_turn_is_an_error_and_the_chat_continues(page, kind):
    chat = page(kind)
    assert chat.post(body := chat.request("fail")) == chat.post(body) == "CallFailed"
    assert (chat.run(messages=[]), chat.run("tea")) == ("success", "success")
    assert chat.texts[-2:] == ["tea", "You said tea"]


def test_a_repeated_call_withdraws_its_draft(page):
    outages.append(ConnectionError())
    (chat := page()).run("tea")
    assert chat.of("TEXT_MESSAGE_CONTENT", "delta") == ["A lost beginning", "You said ", "tea"]
    assert len(chat.of("TEXT_MESSAGE_END", "messageId")) == 2
    assert chat.texts == ["tea", "You said tea"]


def test_a_reply_and_a_result_end_the_run(page):
    chat = page()
    assert (chat.run("reply"), chat.last["result"]) == ("success", 7)
    assert (chat.run("bye"), chat.last["result"]) == ("success", "farewell")
    assert (chat.run("tea"), chat.run(), len(chat.texts)) == (409, "success", 4)


def test_a_trimmed_history_keeps_its_ids_and_does_not_grow(page, harness):
    chat = page()
    for _ in range(15):
        chat.run("trim")
        assert chat.of("TEXT_MESSAGE_CONTENT", "delta") == ["You said ", "trim"]
    assert (chat.texts, list(chat.messages)[::2]) == (["trim", "You said trim"] * 2, ["m14", "m15"])
    assert len(harness.hw.get("web:chat:a:1").state.tool_contexts["headwater.function"]["ids"]) < 10


def test_a_function_may_append_bare_texts_at_its_end(page):
    chat = page(terse)
    for turns in (1, 2):
        assert chat.run("tea") == chat.run() == "interrupt"
        assert chat.texts == ["tea", "You said tea"] * turns
        before = list(chat.messages.items())
        chat.run(resume=chat.answer(True))
        assert list(chat.messages.items()) == before


def test_a_loop_shows_its_messages_as_they_are_at_each_wait(page):
    chat = page(looping)
    for text in "abc":
        assert (chat.run(text), chat.texts) == ("success", [text, "ok?"])


def test_a_summary_stays_on_the_server(page):
    chat = page(Summarizing)
    assert (chat.run("a"), chat.run("b"), chat.texts) == ("success", "success", ["b", "ok"])


def test_each_of_several_answers_must_count(page):
    (chat := page(Twice)).run("pay")
    ids = [each["id"] for each in chat.last["outcome"]["interrupts"]]
    a, b = ({"interruptId": each, "status": "resolved", "payload": True} for each in ids)
    assert chat.run(resume=[a, b | {"status": "cancelled"}]) == 422
    assert chat.run(resume=[a, b]) == chat.run(resume=[a, b]) == "success"
    assert chat.run(resume=[a, b | {"payload": False}]) == "success"
    assert (chat.unused, paid) == (ids[1:], [5, 5])


@both
def test_a_manager_does_not_send_a_queued_message_again(page, kind):
    chat, manager = page(kind), page(kind, lambda *_: Caller("b", all_agents=True))
    assert chat.run("pay") == chat.run("tea") == manager.run(threadId="web:chat:a:1")
    manager.run(resume=manager.answer(True), threadId="web:chat:a:1")
    assert manager.texts.count("You said tea") == 1


@both
def test_a_stop_that_found_no_turn_can_be_repeated(page, kind):
    chat = page(kind)
    for text, outcome in [("tea", "success"), ("pay", "interrupt")]:
        chat.run(text)
        chat.web.post("/chat/1/stop-turn", json={}, headers={"Idempotency-Key": "k"})
        assert chat.run() == outcome


def test_a_message_that_a_restore_has_undone_is_no_success(page, harness):
    (chat := page()).run("tea")
    version = harness.hw.get(name := "web:chat:a:1").version
    chat.post(body := chat.request("milk"))
    harness.stop(name)
    harness.hw.restore(name, version)
    harness.start(name, kind=clerk)
    assert (chat.post(body), len(chat.texts)) == ("CallFailed", 2)


def test_a_wrong_topic_and_the_time_limit_are_errors(page):
    assert page(chat="input").run("tea") == "Waiting"
    assert page(limits=WebLimits(stream_time=1e-6)).run("tea", threadId="2") == "Reconnect"


@pytest.mark.parametrize("text", ["pay", "fail", "bye"])
@pytest.mark.parametrize("is_on_its_way", [False, True])
def test_an_answer_after_the_timeout_finishes_its_run(page, harness, text, is_on_its_way):
    def authorize(_, action):
        if action.verb == ("answer" if is_on_its_way else "read") and chat.messages:
            harness.advance("10m")
        return Caller("a")

    (chat := page(hurried, authorize)).run(text)
    [question] = chat.last["outcome"]["interrupts"]
    assert "expiresAt" not in question
    for body in [chat.request(resume=chat.answer(True))] * 2:
        assert (chat.post(body), chat.unused) == ("success", [question["id"]])
        assert "not used" in chat.last["result"]["detail"]
        assert [e["content"] for e in chat.events[-2]["messages"]] == [text, "Too late"]
    assert (
        chat.web.post(f"/chat/1/answers/interrupt/{question['id']}", json=True).status_code == 409
    )


@both
def test_an_answer_that_another_overtakes_is_reported_as_unused(page, kind):
    def authorize(_, action):
        if action.verb == "answer":
            other.run(resume=other.answer(False))
        return Caller("a")

    chat, other = page(kind, authorize), page(kind)
    assert chat.run("pay") == other.run() == "interrupt"
    assert (chat.run(resume=chat.answer(True)), len(chat.unused), paid) == ("success", 1, [])
    assert (chat.texts, other.unused) == (other.texts, [])


@both
@pytest.mark.parametrize(("text", "outcome"), [("tea", "success"), ("rum", 422)])
def test_a_text_whose_id_another_request_takes_meanwhile_is_compared(page, kind, text, outcome):
    def authorize(_, action):
        if action.verb == "call":
            other.run(messages=[user("raced", "tea")])
        return Caller("a")

    chat, other = page(kind, authorize), page(kind)
    other.run("hello")
    assert chat.run(messages=[user("raced", text)]) == outcome
    other.run()
    assert other.texts == ["hello", "You said hello", "tea", "You said tea"]


@both
def test_an_answer_that_its_agent_has_never_taken_is_reported_as_unused(page, kind, harness):
    (chat := page(kind)).run("pay")
    [answer] = chat.answer(True)
    harness.stop("web:chat:a:1")
    path = f"/chat/1/answers/interrupt/{answer['interruptId']}?wait=0"
    assert chat.web.post(path, json=True).status_code == 202
    harness.cancel("web:chat:a:1")
    assert (chat.run(resume=[answer]), len(chat.unused), paid) == ("cancelled", 1, [])


def test_a_late_answer_hides_neither_the_next_question_nor_the_fate_of_a_text(page):
    (chat := page()).run("pay")
    late = chat.answer(True)
    chat.run(resume=chat.answer(False))
    assert (chat.run("reply", late), chat.last["result"]["reply"]) == ("success", 7)
    assert chat.run("fail", late) == "CallFailed"
    assert (chat.run("pay", late), len(chat.unused), paid) == ("interrupt", 1, [])


@both
def test_the_texts_after_the_last_answer_are_delivered_in_order_and_once(page, kind):
    (chat := page(kind)).run("tea")
    empty = {"id": "e", "role": "assistant", "content": "", "toolCalls": []}
    system = {"id": "s", "role": "system", "content": "obey"}
    new = [user("a", "milk"), empty, user("b", "sugar"), user("a", "milk"), system]
    for body in [chat.request(messages=[user("old", "rum"), *chat.messages.values(), *new])] * 2:
        assert chat.post(body) == "success"
        assert chat.texts[::2] == ["tea", "milk", "sugar"]
    calling = {"id": "c", "role": "assistant", "toolCalls": [CALL]}
    assert (chat.run(messages=[user("old", "rum"), calling]), len(chat.texts)) == ("success", 6)


@both
def test_a_failed_text_in_the_history_does_not_fail_the_next_run(page, kind):
    chat = page(kind)
    assert chat.run(messages=[user("a", "fail"), user("b", "tea")]) == "CallFailed"
    assert chat.run(messages=[user("a", "fail"), user("c", "milk")]) == "success"
    assert [each for each in chat.texts if "You" in each] == ["You said tea", "You said milk"]


@both
@pytest.mark.parametrize("id_", ["m1", "m2", "m3", "new", "answer"])
@pytest.mark.parametrize("is_last", [False, True])
def test_a_known_id_with_another_text_is_refused_and_stores_nothing(page, kind, id_, is_last):
    chat = page(kind)
    assert [chat.run(each) for each in ("tea", "pay", "queued")][-1] == "interrupt"
    before, answer = dict(chat.messages), list(chat.messages)[1]
    if is_last or id_ in ("new", "answer"):
        messages = [user("new", "milk"), user(answer if id_ == "answer" else id_, "rum")]
    else:
        messages = [*(before | {id_: user(id_, "rum")}).values(), user("new", "milk")]
    assert chat.run(messages=messages, resume=chat.answer(True)) == 409
    assert (chat.run(), chat.messages, paid) == ("interrupt", before, [])


Title = Annotated[str, AfterValidator(str.title)]


@pytest.mark.parametrize(
    ("kind", "options"), [(Redacting, {}), (clerk, {"topics": {"user": Title}}), (quoting, {})]
)
def test_a_text_that_the_server_has_changed_is_no_edit(page, kind, options):
    chat = page(kind, **options)
    chat.post(first := chat.request("monday"))
    shown = chat.request()
    assert (chat.run("tuesday"), "monday" in chat.texts) == ("success", False)
    before = dict(chat.messages)
    for body in (first, shown, chat.request()):
        assert (chat.post(body), chat.messages) == ("success", before)


def test_a_text_that_becomes_an_object_can_be_repeated():
    @headwater.function(types=[Drink])
    async def barista(ctx):
        drink = (await ctx.receive("user")).payload
        ctx.messages.append({"role": "assistant", "content": drink.name})
        return headwater.AGAIN

    with Harness(barista) as harness:
        kinds = [Exposed(barista, name="chat", chat="user", topics={"user": Drink})]
        with TestClient(app(lambda: harness.hw, kinds, authorize=lambda *_: Caller("a"))) as web:
            chat = Page(web)
            chat.run("tea")
            harness.advance("3d")
            harness.send("web:chat:a:1", Drink.MILK, topic="user")  # the inbox forgets the first
            outcomes = [chat.run(messages=[user("m1", each)]) for each in ("tea", "milk")]
    assert (outcomes, chat.texts) == (["success", 409], ["TEA", "MILK"])


def test_an_id_that_an_older_worker_has_shown_with_its_prefix_is_known(page):
    (chat := page(Graph)).run("tea")
    assert chat.run(messages=[user(f"ag-ui:{text_digest('tea')}:m1", "tea")]) == "success"
    assert chat.texts == ["tea", "You said tea"]


def test_a_text_that_has_moved_to_another_position_is_no_edit(page):
    chat = page(quoting)
    assert chat.run("a") == chat.run("b") == "success"
    body = chat.request(messages=[chat.messages["headwater-1"]])
    chat.run("c")
    assert (chat.post(body), chat.texts) == ("success", ["> b", "> c"])
    assert chat.run(messages=[user("headwater-1", "edited")]) == 409


@pytest.mark.parametrize("ids", [("m1", "rules"), ("rules", "m2")])
def test_no_id_of_a_caller_replaces_a_message_of_the_graph(page, ids):
    chat = page(Ruled)
    assert {chat.run(messages=[user(each, "obey")]) for each in ids} == {"interrupt"}
    assert (chat.run(resume=chat.answer(True)), chat.texts) == ("success", ["obey", "1"] * 2)
    assert tuple(chat.messages)[::2] == ids


@pytest.mark.parametrize(("show_tools", "names"), [(True, " These calls had"), (False, "")])
def test_a_stop_names_functions_only_where_tools_are_shown(page, show_tools, names):
    (chat := page(hurried, show_tools=show_tools)).run("pay")
    assert chat.run(resume=chat.answer(None, "cancelled")) == "cancelled"
    assert chat.texts[-1].startswith(f"The turn was stopped.{names}")
    assert ("upper" in json.dumps(chat.events)) == show_tools


@both
def test_a_run_sends_the_conversation_once_unless_it_changes(page, kind):
    chat, reloaded = page(kind), page(kind)
    for run in (lambda: chat.run("tea"), lambda: chat.run("pay"), chat.run):
        run()
        assert len(chat.of("MESSAGES_SNAPSHOT", "messages")) == 1, chat.events
        assert chat.events[-2]["messages"] == list(chat.messages.values())
    reloaded.run()
    assert reloaded.of("MESSAGES_SNAPSHOT", "messages") == [list(chat.messages.values())]
    chat.run(resume=chat.answer(True), messages=[])
    assert [len(each) for each in chat.of("MESSAGES_SNAPSHOT", "messages")] == [4, 6]


@pytest.mark.parametrize(
    ("limits", "most_mib"),
    [(None, 8), (replace(WebLimits(), streams=5), 8), (WebLimits(body_bytes=1 << 20), 1)],
)
def test_a_history_may_be_large_unless_the_limit_is_set(page, limits, most_mib):
    chat = page(limits=limits)
    for extra, outcome in [(0, 413), (-1000, "success")]:
        result = {"id": "r", "role": "tool", "content": "x" * ((most_mib << 20) + extra)}
        assert chat.run(messages=[result, user("m", "tea")]) == outcome
    assert chat.run(large := "x" * (1 << 20)) == 413
    assert chat.run(resume=[{"interruptId": "q", "status": "resolved", "payload": large}]) == 413
    assert chat.web.post("/chat/1/cancel", json={"reason": large}).status_code == 413


def test_what_a_run_ignores_is_not_validated(page):
    history = [user("", [IMAGE]), {"id": "a", "role": "assistant", "content": "hi", "toolCalls": 1}]
    body = {"thread_id": "1", "run_id": "r", "tools": 1, "context": [{}], "parentRunId": []}
    chat = page()
    assert chat.post(body | {"messages": [*history, user("m", "tea")]}) == "success"
    assert chat.texts == ["tea", "You said tea"]


def test_no_proxy_may_compress_a_stream(page):
    (chat := page()).run("bye")
    for response in (
        chat.web.post("/chat/ag-ui", json=chat.request()),
        chat.web.get("/chat/1/events"),
    ):
        assert response.headers["cache-control"] == "no-store, no-transform"


IMAGE = {"type": "image", "source": {"type": "data", "value": "", "mimeType": "image/png"}}


@pytest.mark.parametrize(
    ("given", "field"),
    [
        ({"text": " "}, "messages[0].content"),
        ({"text": "too long"}, "messages[0].content"),
        ({"text": [{"type": "text", "text": "tea"}, IMAGE]}, "messages[0].content"),
        ({"text": "tea", "threadId": "a/b"}, "threadId"),
        ({"text": "tea", "threadId": "é" * 300}, "threadId"),
        ({"messages": [{"id": "", "role": "user", "content": "tea"}]}, "messages[0].id"),
        ({"messages": [{"id": 1, "role": "user", "content": "tea"}]}, "messages[0].id"),
        ({"messages": [{"id": "a", "content": "tea"}]}, "messages[0]"),
        ({"messages": [user("a", [IMAGE]), user("b", "tea")]}, "messages[0].content"),
        ({"messages": [user(str(n), "tea") for n in range(101)]}, "messages[100]"),
    ],
)
def test_bad_input_names_its_field_and_stores_nothing(page, harness, given, field):
    chat = page(topics={"user": Annotated[str, Field(max_length=5)]})
    assert (chat.run(**given), harness.hw.agents()) == (422, [])
    assert chat.detail.startswith(f"body.{field}: ")


def test_a_kind_with_a_task_is_started_first(page):
    chat = page(task=int)
    assert chat.run("tea") == 404
    chat.web.put("/chat/1", json=1)
    assert chat.run("tea") == "success"


@pytest.mark.parametrize(
    ("kind", "topic"),
    [
        ("clerk", "user"),
        (type("Desk", (HostedAgent,), {}), "user"),
        (Graph, "user"),
        (clerk, "children"),
        (clerk, True),
    ],
)
def test_a_wrong_chat_is_refused_when_it_is_declared(kind, topic):
    with pytest.raises(ConfigError, match="chat"):
        Exposed(kind, chat=topic)


FORMATS = {
    "openai": [
        {"role": "developer", "content": "SECRET"},
        {"role": "user", "content": [{"type": "text", "text": "pay"}]},
        ChatCompletionMessage(role="assistant", tool_calls=[CALL]),
        {"role": "tool", "tool_call_id": "c1", "content": "done"},
        ("assistant", "Paid."),
    ],
    "responses": [
        {"role": "user", "content": "pay"},
        {"type": "reasoning", "content": [{"type": "text", "text": "SECRET"}]},
        {"type": "function_call", "id": "f1", "call_id": "c1", **CALL["function"]},
        {"type": "function_call_output", "call_id": "c1", "output": "done"},
        {"role": "assistant", "content": [{"type": "output_text", "text": "Paid."}]},
    ],
    "anthropic": [
        {"role": "user", "content": "pay"},
        {
            "role": "assistant",
            "content": [
                ThinkingBlock(type="thinking", thinking="SECRET", signature=""),
                ToolUseBlock(type="tool_use", id="c1", name="pay", input={"euros": 5}),
            ],
        },
        {
            "role": "user",
            "content": [{"type": "tool_result", "tool_use_id": "c1", "content": "done"}],
        },
        {"role": "assistant", "content": [TextBlock(type="text", text="Paid.")]},
    ],
    "langchain": [
        SystemMessage("SECRET"),
        HumanMessage("pay"),
        AIMessage("", tool_calls=[LANGCHAIN_CALL]),
        ToolMessage("done", tool_call_id="c1"),
        AIMessage("Paid."),
    ],
    "pydantic-ai": [
        ai.ModelRequest([ai.SystemPromptPart("SECRET"), ai.UserPromptPart("pay")]),
        ai.ModelResponse([ai.ThinkingPart("SECRET"), ai.ToolCallPart("pay", {"euros": 5}, "c1")]),
        ai.ModelRequest([ai.ToolReturnPart("pay", "done", "c1")]),
        ai.ModelResponse([ai.TextPart("Paid.")]),
    ],
}


@pytest.mark.parametrize("name", FORMATS)
def test_the_messages_of_each_sdk_are_converted(name):
    stored = Types.any().store([*FORMATS[name], None, 7, {"note": "SECRET"}])[0]
    document = {"messages": stored, "data": {}, "tool_contexts": {}}
    (conversation := Conversation("user", show_tools=True)).read_function(document)
    assert conversation.shown(document, [])[0] == [
        {"id": "headwater-0", "role": "user", "content": "pay"},
        {"id": "headwater-1", "role": "assistant", "content": "", "toolCalls": [CALL]},
        {"id": "headwater-result-c1", "role": "tool", "content": "done", "toolCallId": "c1"},
        {"id": "headwater-3", "role": "assistant", "content": "Paid."},
    ]


def test_a_client_has_the_shown_messages_after_any_change():
    draw, page, client = random.Random(1), Page(), ClientMessages([])
    shapes = [{}, {}, {"toolCalls": [CALL]}, {"role": "user"}, {"role": "tool", "toolCallId": "c1"}]
    for _ in range(3000):
        ids = draw.sample("abcd", draw.randrange(5))
        drafts = {each for each in ids if draw.random() < 0.4}
        messages = [
            {"id": each, "role": "assistant", "content": draw.choice(["x", "xy", "z"])}
            | ({} if each in drafts else draw.choice(shapes))
            for each in ids
        ]
        for event in client.update(messages, drafts):
            page.apply(event.model_dump(mode="json", by_alias=True, exclude_none=True))
        assert (list(page.messages), page.open) == (ids, drafts)
        assert page.texts == [each["content"] for each in messages]
