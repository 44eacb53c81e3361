"""Restores and forks of hosted graphs."""

import asyncio
import itertools
import secrets
from functools import reduce

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import before_agent
from langgraph.channels.delta import DeltaChannel
from langgraph.graph import START, MessagesState, StateGraph, add_messages
from langgraph.types import interrupt

import headwater
from examples.mock_chat_model import MockChatModel
from headwater import CodeMismatch
from headwater.ext.graph_threads.store import StoredThread
from headwater.ext.langchain import HeadwaterMiddleware
from headwater.ext.langgraph import HeadwaterSaver
from headwater.recovery.history.thread_marks import MARK, ThreadMark
from headwater.state.runtime.belongings import attached_to
from tests.support.answers import answer_open
from tests.support.clusters import fresh_config
from tests.support.graphs import CHANNELS, chat, on, said
from tests.support.hosting import hosting

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(300)]

calls = []


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, lease="30s", partitions=1, max_state_bytes=128 << 10)


@pytest.fixture(autouse=True)
def _no_calls():
    calls.clear()


def sequence(**nodes):
    builder = StateGraph(MessagesState).add_sequence(list(nodes.items()))
    return builder.add_edge(START, next(iter(nodes))).compile()


FLAT = sequence(
    work=lambda _: calls.append("work"),
    two=lambda _: {"messages": [interrupt("a?"), interrupt("b?")]},
    one=lambda _: {"messages": [interrupt("c?")]},
)
NESTED = sequence(inner=FLAT)


class Run:
    """An agent whose steps the test makes, each in a new session."""

    def __init__(self, hw, kind, task=None):
        self.hw, self.kind, self.id = hw, kind, secrets.token_hex(4)
        self.thread = f"langgraph/{self.id}"
        if task is not None:
            hw.start(self.id, kind=kind, task={"messages": [task]})

    def step(self):
        hosted = self.kind()
        hosted.hw = self.hw
        with self.hw.agent(self.id) as agent:
            asyncio.run(hosted.step(headwater.AsyncSession(agent)))
        return agent.version

    def answer(self, *answers):
        return [(answer_open(self.hw, self.id, each), self.step())[1] for each in answers]

    def say(self, text):
        self.hw.send(self.id, {"messages": [text]}, topic="input")
        return self.step()

    def restore(self, version):
        self.hw.restore(self.id, version)

    def fork(self, version=None, **options):
        fork = Run(self.hw, self.kind)
        self.hw.fork(self.id, version or self.hw.recover(self.id).version, fork.id, **options)
        return fork

    def result(self):
        return [each["content"] for each in self.hw.result(self.id, timeout=5)["messages"]]


@pytest.mark.parametrize("graph", [pytest.param(FLAT, marks=pytest.mark.long), NESTED])
def test_a_graph_continues_from_each_question_that_it_is_restored_to(hw, graph):
    run = Run(hw, hosting(graph), "hi")
    asked = [run.step(), *run.answer(*"abc")]
    for n in (1, 0, 2):
        run.restore(asked[n])
        run.answer(*"ABC"[n:])
        assert run.result() == ["hi", *"abc"[:n], *"ABC"[n:]]
    assert calls == ["work"]
    run.restore(1)
    run.step()
    run.answer(*"xyz")
    assert run.result() == ["hi", *"xyz"]


@pytest.mark.long
@pytest.mark.parametrize("channel", CHANNELS)
@pytest.mark.parametrize("size", [2, 2000])
def test_a_chat_follows_a_restore_and_its_undoing(hw, channel, size, monkeypatch):
    monkeypatch.setitem(CHANNELS, "delta", DeltaChannel(lambda a, b: reduce(add_messages, b, a)))
    graph = chat(HeadwaterSaver(hw, on_conflict="refuse"), channel)
    run = Run(hw, hosting(graph, follow_up=True, result=lambda *_: None), "hi")
    words = [secrets.token_hex(size) for _ in range(6)]
    turns = [run.step(), *map(run.say, words)]
    run.restore(turns[2])
    run.say("other")
    assert said(graph, on(run.id))[::2] == ["hi", *words[:2], "other"]
    hw.undo_restore(run.id)
    run.say("last")
    assert said(graph, on(run.id))[::2] == ["hi", *words, "last"]
    assert attached_to(run.thread, hw.recover(run.thread).agent.document) or size == 2
    if size > 2:
        graph.checkpointer.delete_for_runs([hw.recover(run.id).state.data["run_id"]])
        run.restore(turns[-1])
        with pytest.raises(CodeMismatch, match="pruned"):
            run.say("late")


def test_the_thread_follows_a_state_that_a_repair_has_put_back(hw):
    run = Run(hw, hosting(FLAT), "hi")
    asked = [run.step(), *run.answer(*"abc")]
    with hw.agent(run.id) as agent:
        agent._put(hw.at(run.id, asked[2]).agent.document)
    run.answer("C")
    assert run.result() == ["hi", *"abC"]


def test_a_thread_that_is_restored_alone_stays_so_and_an_idle_fork_continues_it(hw):
    graph = chat(HeadwaterSaver(hw))
    run = Run(hw, hosting(graph, follow_up=True), "one")
    run.step()
    early = hw.recover(run.thread).version
    run.say("two")
    hw.restore(run.thread, early)
    run.say("three")
    assert said(graph, on(run.id))[::2] == ["one", "three"]
    (fork := run.fork()).say("new")
    assert said(graph, on(fork.id))[::2] == ["one", "three", "new"]


@pytest.mark.parametrize("answers", ["a", pytest.param("abc", marks=pytest.mark.long)])
def test_a_version_that_names_no_checkpoint_pauses_until_its_thread_is_restored(
    hw, monkeypatch, answers
):
    run, fence = Run(hw, hosting(FLAT), "hi"), StoredThread.fence
    with monkeypatch.context() as older:
        older.setattr(StoredThread, "fence", lambda self, host, _: fence(self, host))
        run.step()
        with hw.agent(run.id) as agent, agent.change() as state:
            del state.data[MARK]
        early = hw.recover(run.thread).version
        run.answer(*answers)
    run.restore(agent.version)
    with pytest.raises(CodeMismatch, match="does not name its checkpoint"):
        run.answer("A")
    hw.restore(run.thread, early)
    run.step()
    run.answer(*"BC")
    assert run.result() == ["hi", *"ABC"]


def test_a_thread_whose_past_is_no_longer_kept_pauses_its_agent(hw):
    thread = {"tool_contexts": {"headwater.runtime": {}}}
    thread["tool_contexts"]["headwater.runtime"]["graph_work"] = {
        "life": "l",
        "work": "c",
        "after": 3,
    }
    with pytest.raises(CodeMismatch, match="retention"):
        ThreadMark("t", "l", "b", "a").find(hw.at, "langgraph/t", thread)


@pytest.mark.long
@pytest.mark.parametrize("forks", [False, True])
def test_a_crash_before_any_write_changes_nothing(hw, monkeypatch, forks):
    origin = Run(hw, hosting(NESTED), "hi")
    asked = [origin.step(), *origin.answer(*"abc")]

    def crashing(write, count):
        def call(*args, **options):
            if next(count) >= 0:
                raise ConnectionError
            return write(*args, **options)

        return call

    for point in itertools.count():
        run = origin.fork(asked[2]) if forks else origin
        if not forks:
            run.restore(asked[2])
        count, has_crashed = itertools.count(-point), False
        with monkeypatch.context() as patch:
            for owner, name in ((StoredThread, "_change"), (headwater.AsyncSession, "change")):
                patch.setattr(owner, name, crashing(getattr(owner, name), count))
            try:
                run.answer(str(point))
            except ConnectionError:
                has_crashed = True
        if has_crashed:
            run.step()
        assert (run.result(), calls) == (["hi", "a", "b", str(point)], ["work"])
        if not has_crashed:
            break
    assert point > (3 if forks else 4)  # a fork has its thread already


def test_forks_continue_from_their_version_without_repeating_work(hw):
    run = Run(hw, hosting(NESTED), "hi")
    asked = [run.step(), *run.answer(*"abc")]
    (fork := run.fork(asked[1])).answer("B")
    (second := fork.fork().fork()).answer("C")
    (finished := run.fork()).step()
    assert (second.result(), finished.result()) == (["hi", *"aBC"], ["hi", *"abc"])
    assert calls == ["work"]
    orphan = run.fork(asked[0])
    hw.delete(run.id, erase=True)
    orphan.answer(*"ABC")
    assert orphan.result() == ["hi", *"ABC"]
    fork.answer("z")
    assert fork.result() == ["hi", *"aBz"]


def pay(invoice: int) -> str:
    """Pay an invoice."""
    calls.append(invoice)
    return "paid"


@before_agent
def approve(state, runtime):
    interrupt("Begin?")


def payer(*middleware):
    return hosting(
        create_agent(MockChatModel(), [pay], middleware=[*middleware, HeadwaterMiddleware()])
    )


def test_a_rewound_graph_does_not_call_its_tools_again(hw):
    run = Run(hw, payer(approve), "Pay invoices 17 and 18.")
    asked = run.step()
    run.answer("yes")
    first = run.result()
    run.restore(asked)
    for each in (run, run.fork(asked)):
        each.answer("yes")
        assert (each.result(), sorted(calls)) == (first, [17, 18])
        messages = hw.result(each.id)["messages"]
        ids = {call["id"] for m in messages for call in m.get("tool_calls", ())}
        assert ids == {m["tool_call_id"] for m in messages if m["type"] == "tool"}


@pytest.mark.parametrize("names_thread", [True, False])
def test_the_fork_of_a_cancelled_graph_does_not_call_its_tools_again(hw, names_thread):
    kind = payer()
    run = Run(hw, type("Desk", (kind,), {"result": lambda *_: 1 / 0}), "Pay 17.")
    with pytest.raises(ZeroDivisionError):
        run.step()
    hw.cancel(run.id)
    fork = run.fork()
    fork.kind = kind
    if not names_thread:
        with hw.agent(fork.id) as agent, agent.change() as state:
            del state.data[MARK]
        hw.delete(fork.thread)
        with pytest.raises(CodeMismatch, match="copy_thread"):
            fork.step()
        HeadwaterSaver(hw).copy_thread(run.id, fork.id)
    fork.step()
    assert (fork.result()[-1], calls) == ("1 invoices are paid.", [17])
