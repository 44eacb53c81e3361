"""Runs that overlap on a LangGraph thread, and workers with wrong clocks."""

import asyncio
import operator
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Annotated, TypedDict

import pytest
from langchain_core.messages import HumanMessage
from langgraph.checkpoint.base import id as checkpoint_ids
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt

from headwater import ConfigError, Conflict
from headwater.ext.langgraph import HeadwaterSaver
from headwater.testing import Harness
from tests.support.graphs import CHANNELS, chat, on, said, say, text

THREAD = on("thread")
DURABILITIES = ["sync", "async", "exit"]


@pytest.fixture
def hw():
    with Harness() as harness:
        yield harness.hw


def meanwhile(call):
    """For a graph node: makes ``call`` the first time, outside of the running graph's context."""
    calls = [call]

    def during(*_):
        if calls:
            with ThreadPoolExecutor() as pool:
                pool.submit(calls.pop()).result()

    return during


def single(state, node, saver):
    return StateGraph(state).add_node("node", node).add_edge(START, "node").compile(saver)


@pytest.mark.parametrize("durability", DURABILITIES)
@pytest.mark.parametrize("channel", CHANNELS)
@pytest.mark.parametrize("earlier", [[], ["ab", "ba"]], ids=["new", "continued"])
def test_an_overtaken_run_is_refused_and_changes_nothing_more(hw, channel, durability, earlier):
    other, seen = chat(HeadwaterSaver(hw), channel), []
    if earlier:
        say(other, THREAD, "ab")
    slow = chat(
        HeadwaterSaver(hw), channel, meanwhile(lambda: seen.extend(say(other, THREAD, "x")))
    )
    with pytest.raises(Conflict):
        say(slow, THREAD, "slow", durability=durability)
    assert "wols" not in said(other, THREAD)
    if durability != "async":  # there, the two runs race for their first checkpoints
        assert said(other, THREAD) == seen == [*earlier, *seen[len(earlier) : -2], "x", "x"]


def test_every_async_run_that_returns_is_in_the_thread(hw):
    graph = chat(HeadwaterSaver(hw))

    async def overlap():
        runs = (graph.ainvoke({"messages": [f"run {n}"]}, THREAD) for n in range(5))
        return await asyncio.gather(*runs, return_exceptions=True)

    ends = asyncio.run(overlap())
    returned = [f"run {n}" for n, end in enumerate(ends) if not isinstance(end, Conflict)]
    assert returned
    assert {*returned, *(each[::-1] for each in returned)} <= set(said(graph, THREAD))


@pytest.mark.parametrize("rival", ["update", "edit"])
def test_a_run_does_not_hide_an_update_or_an_edited_message(hw, rival):
    other = chat(saver := HeadwaterSaver(hw))
    say(other, THREAD, "ab")
    start = other.get_state(THREAD).config
    rivals = {
        "update": lambda: other.update_state(THREAD, {"messages": ["x"]}, as_node="answer"),
        "edit": lambda: say(other, start, "x"),
    }
    with pytest.raises(Conflict):
        say(chat(saver, during=meanwhile(rivals[rival])), THREAD, "slow", durability="sync")
    assert said(other, THREAD)[-2:] == {"update": ["slow", "x"], "edit": ["x", "x"]}[rival]


@pytest.mark.parametrize("is_new", [True, False])
def test_an_overtaken_update_is_refused(hw, is_new):
    class State(TypedDict):
        words: Annotated[list, lambda old, new: (new == ["late"] and overtake()) or old + new]

    graph = single(State, lambda _: {}, HeadwaterSaver(hw))
    overtake = meanwhile(lambda: graph.invoke({"words": ["run"]}, THREAD))
    if not is_new:
        graph.invoke({"words": []}, THREAD)
    with pytest.raises(Conflict):
        graph.update_state(THREAD, {"words": ["late"]}, as_node="node")
    assert graph.get_state(THREAD).values == {"words": ["run"]}


@pytest.mark.parametrize("channel", CHANNELS)
def test_runs_that_name_a_checkpoint_branch_side_by_side(hw, channel):
    other, seen = chat(saver := HeadwaterSaver(hw), channel), []
    say(other, THREAD, "ab")
    start = other.get_state(THREAD).config
    slow = chat(saver, channel, meanwhile(lambda: seen.extend(say(other, start, "xy"))))
    assert say(slow, start, "cd", durability="sync") == ["ab", "ba", "cd", "dc"]
    assert seen == ["ab", "ba", "xy", "yx"]
    assert other.get_state(start).config == start


class Words(TypedDict):
    words: Annotated[list, operator.add]


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("asks_again", [False, True])
def test_of_two_answers_to_one_question_the_second_is_refused(hw, is_nested, asks_again):
    def ask(_):
        answers = [interrupt("first?")]
        overtake()
        return {"words": [*answers, interrupt("second?")] if asks_again else answers}

    graph = single(Words, single(Words, ask, None) if is_nested else ask, HeadwaterSaver(hw))
    overtake = meanwhile(lambda: graph.invoke(Command(resume="quick"), THREAD))
    graph.invoke({"words": []}, THREAD)
    with pytest.raises(Conflict):
        graph.invoke(Command(resume="slow"), THREAD)
    if asks_again:
        graph.invoke(Command(resume="last"), THREAD)
    assert graph.get_state(THREAD).values["words"] == ["quick", "last"][: 1 + asks_again]


def test_a_delta_channel_has_the_writes_of_the_run_that_returned(hw, monkeypatch):
    """The first run has stored its task's writes, but not its checkpoint."""

    class State(TypedDict):
        messages: Annotated[list, CHANNELS["delta"]]

    def ask(_):
        answer = interrupt("?")
        overtake()
        return {"messages": [HumanMessage(answer)]}

    def die_before_checkpoint():
        monkeypatch.setattr(dying := HeadwaterSaver(hw), "put", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            single(State, ask, dying).invoke(Command(resume="first"), THREAD)

    graph, overtake = single(State, ask, HeadwaterSaver(hw)), meanwhile(die_before_checkpoint)
    graph.invoke({"messages": [HumanMessage("hi")]}, THREAD)
    with pytest.raises(Conflict):
        graph.invoke(Command(resume="second"), THREAD)
    graph.invoke(None, THREAD)
    assert said(graph, THREAD) == ["hi", "first"]


def test_a_refused_run_does_not_replace_a_subgraphs_memory(hw):
    class Outer(TypedDict):
        word: str
        memory: list

    inner = single(Words, lambda _: overtake(), True)
    graph = single(
        Outer,
        lambda state: {"memory": inner.invoke({"words": [state["word"]]})["words"]},
        HeadwaterSaver(hw),
    )
    overtake = meanwhile(lambda: graph.invoke({"word": "quick"}, THREAD))
    with pytest.raises(Conflict):
        graph.invoke({"word": "slow"}, THREAD, durability="exit")
    assert graph.invoke({"word": "next"}, THREAD)["memory"] == ["quick", "next"]


def test_a_replay_returns_a_subgraph_to_its_earlier_memory(hw):
    inner = single(Words, lambda _: {"words": ["x"]}, True)
    graph = single(
        Words, lambda _: {"words": [len(inner.invoke({"words": []})["words"])]}, HeadwaterSaver(hw)
    )
    for _ in range(3):
        graph.invoke({"words": []}, THREAD)
    third, second, first = (each for each in graph.get_state_history(THREAD) if "node" in each.next)
    assert graph.invoke(None, third.config) == {"words": [1, 2, 3]}
    assert graph.invoke(None, second.config) == {"words": [1, 2]}
    assert graph.invoke(None, first.config) == {"words": [1]}


@contextmanager
def worker(hw, offset_s):
    """A saver as in a new process, whose clock is off by ``offset_s``."""
    with pytest.MonkeyPatch.context() as patch:
        clock = SimpleNamespace(time_ns=lambda: time.time_ns() + offset_s * 10**9)
        patch.setattr(checkpoint_ids, "time", clock)
        patch.setattr(checkpoint_ids, "_last_v6_timestamp", None)
        yield HeadwaterSaver(hw)


@pytest.mark.parametrize("offset_s", [-120, 365 * 86_400])
@pytest.mark.parametrize("channel", CHANNELS)
def test_a_wrong_clock_loses_no_turn_and_keeps_the_order(offset_s, channel):
    words = [text(n, 3000) for n in range(4)]
    with Harness(max_state_bytes=128 << 10) as harness:
        hw = harness.hw
        with worker(hw, 0) as saver:
            say(chat(saver, channel), THREAD, words[0])
        with worker(hw, offset_s) as saver:
            asyncio.run(
                chat(saver, channel).ainvoke({"messages": [HumanMessage(words[1])]}, THREAD)
            )
        with worker(hw, -abs(offset_s)) as saver:
            update = {"messages": [HumanMessage(words[2]), HumanMessage("noted")]}
            chat(saver, channel).update_state(THREAD, update, as_node="answer")
        with worker(hw, 0) as saver:
            graph = chat(saver, channel)
            assert say(graph, THREAD, words[3])[::2] == words
            history = list(graph.get_state_history(THREAD))
            assert [each.metadata["step"] for each in history] == list(range(8, -2, -1))
            saver.copy_thread("thread", "copy")
            saver.prune(["thread"])
            assert said(graph, THREAD)[::2] == said(graph, on("copy"))[::2] == words
        with worker(hw, -abs(offset_s)) as saver:
            say(chat(saver, channel), on("copy", checkpoint_id=id_of(history[-3])), "branch")
            assert said(graph, on("copy"))[::2] == [words[0], "branch"]


def id_of(snapshot):
    return snapshot.config["configurable"]["checkpoint_id"]


def test_a_subgraph_keeps_its_memory_and_its_question_under_a_slow_clock(hw):
    def graph(saver):
        inner = single(Words, lambda _: {"words": [interrupt("?")]}, True)
        return single(Words, lambda _: {"words": [inner.invoke({"words": []})["words"]]}, saver)

    inputs = [{"words": []}, Command(resume="a"), {"words": []}, Command(resume="b")]
    for n, given in enumerate(inputs):
        with worker(hw, -120 * n) as saver:
            output = graph(saver).invoke(given, THREAD)
    assert output == {"words": [["a"], ["a", "b"]]}


def test_a_slow_clock_is_refused_if_langgraph_does_not_count_on(hw, monkeypatch):
    monkeypatch.setattr("headwater.ext.langgraph._saver.follow_ids", lambda _: None)
    say(chat(HeadwaterSaver(hw)), THREAD, "ab")
    with worker(hw, -120) as saver, pytest.raises(ConfigError, match="clock"):
        say(chat(saver), THREAD, "lost")
