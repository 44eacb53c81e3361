import asyncio
import itertools
import os
import random
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Annotated, TypedDict

import pytest
from langchain_core.messages import HumanMessage
from langgraph.channels import DeltaChannel
from langgraph.checkpoint.base import BaseCheckpointSaver, TranscriptConflictError, empty_checkpoint
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.types import _TranscriptEntry, _TranscriptWrite
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command

import headwater
from headwater.ext.graph_threads.history import ThreadHistory
from headwater.ext.graph_threads.store import StoredThread
from headwater.ext.langgraph import HeadwaterSaver, acopy_threads, copy_threads
from tests.support.clusters import fresh_config
from tests.support.graphs import (
    AES,
    CHANNELS,
    SERDE,
    chat,
    everything,
    extend,
    history,
    observed,
    on,
    put,
    said,
    say,
    text,
)

pytestmark = pytest.mark.kafka

SEED = int(os.environ.get("HEADWATER_SEED", "1"))
LONG = pytest.mark.long


@pytest.fixture(scope="module")
def small(hw, config):
    """A connection whose threads fill a page within a few turns."""
    with headwater.connect(config.with_(max_state_bytes=128 << 10)) as client:
        yield client


@pytest.fixture(scope="module")
def readable(headwater_kafka):
    """Topics without encrypted threads, for calls that read every thread."""
    with headwater.connect(fresh_config(headwater_kafka, partitions=1)) as client:
        yield client


@pytest.fixture
def name():
    return uuid.uuid4().hex


def pages(hw):
    return {each for each in hw.agents() if each.startswith("langgraph-page/")}


def blocks(hw, name):
    return b"".join(hw.recover(f"langgraph/{name}").state.data["blocks"])


@contextmanager
def held_run(make, config):
    """A run that waits in its node until the block ends; yields its future."""
    entered, proceed = threading.Event(), threading.Event()
    graph = make(lambda _: (entered.set(), proceed.wait(100)))
    with ThreadPoolExecutor() as pool:
        run = pool.submit(say, graph, config, "slow", durability="sync")
        try:
            assert entered.wait(60)
            yield run
        finally:
            proceed.set()


def test_every_conformance_test_runs_and_passes(readable):
    @checkpointer_test(name="HeadwaterSaver")
    async def factory():
        yield HeadwaterSaver(readable)

    results = asyncio.run(validate(factory)).results.values()
    assert [failure for result in results for failure in result.failures] == []
    assert all(result.detected and not result.tests_skipped for result in results)
    assert sum(result.tests_passed for result in results) >= 81


def act(graph, config, n, seed):
    """One random use of a thread; the same seed makes the same choices with any saver."""
    rng, state = random.Random(seed), graph.get_state(config)
    durability = rng.choice(["sync", "async", "exit"])
    what = rng.choice(["run", "run", "run", "replay", "fork", "update", "copy"]) if n else "run"
    if what != "run":
        recent = graph.get_state_history(config, limit=8)
        # Step -2 is an empty anchor that durability="exit" stores; no saver can run from it.
        config = rng.choice([each for each in recent if each.metadata["step"] > -2]).config
    if what == "update":
        message = HumanMessage(text(-n), id=f"u{n}")
        update = {"n": n, "notes": [f"edit {n}"], "transcript": [message], "messages": [message]}
        graph.update_state(config, update, as_node="part")
    elif what == "copy":
        graph.update_state(config, None, as_node="__copy__")
    elif what == "replay":
        graph.invoke(None, config, durability=durability)
    elif what == "run" and state.interrupts:
        graph.invoke(Command(resume=f"yes {n}"), config, durability=durability)
    else:
        asyncio.run(graph.ainvoke({"n": n}, config, durability=durability))


@pytest.mark.parametrize("case", range(20))
@pytest.mark.long
def test_two_alternating_savers_behave_like_the_one_in_memory(small, name, case):
    options = {"serde": AES} if case % 2 else {"serde": SERDE, "on_conflict": "fork"}
    ours = [everything(HeadwaterSaver(small, **options)) for _ in range(2)]
    theirs, config, before = everything(InMemorySaver(serde=SERDE)), on(name), pages(small)
    for n in range(24):
        for graph in (theirs, ours[n // 2 % 2]):
            act(graph, config, n, f"{SEED if case > 1 else 1} {case} {n}")
        expected = observed(theirs.get_state(config, subgraphs=True))
        assert observed(ours[0].get_state(config, subgraphs=True)) == expected
    assert pages(small) - before
    saver = HeadwaterSaver(small, **options)
    saver.copy_thread(name, f"{name}-copy")
    expected_history = history(theirs, config)
    assert history(ours[1], config) == expected_history
    assert history(ours[1], on(f"{name}-copy")) == expected_history
    saver.prune([name])
    assert observed(ours[0].get_state(config, subgraphs=True)) == expected


@pytest.mark.long
def test_transcript_writes_are_refused_like_in_memory(hw, name):
    rng, savers = random.Random(SEED), (InMemorySaver(), HeadwaterSaver(hw))
    parents = [(on(name, checkpoint_ns=""), "t", 0)]

    def outcome(saver, *arguments):
        try:
            config = saver.put(*arguments)
        except (ValueError, TranscriptConflictError) as error:
            return type(error)
        assert saver.put(*arguments) == config
        ref = saver.get(config)["channel_values"]["log"]
        return config, saver.get_transcript(config=config, ref=ref)

    for n in range(120):
        parent, id_, head = rng.choice(parents)
        base, count = rng.choice([head, head, head, 0, head + 1]), rng.randrange(3)
        entries = [_TranscriptEntry(base + k + 1, f"{n}.{k}", k) for k in range(count)]
        write = _TranscriptWrite(id_, base, base + count + (rng.random() < 0.1), entries)
        if rng.random() < 0.3:
            write = write._replace(transcript_id=f"t{n}", parent_transcript_id=id_, fork_seq=base)
        versions = {"log": n}
        made = empty_checkpoint() | {"channel_values": {"log": write}, "channel_versions": versions}
        expected, found = (outcome(saver, parent, made, {}, versions) for saver in savers)
        assert found == expected
        if isinstance(found, tuple):
            parents.append((found[0], write.transcript_id, write.head))


@pytest.mark.parametrize("serde", [SERDE, AES], ids=["plain", "encrypted"])
def test_inputs_writes_values_and_subgraphs_are_stored_as_deltas(hw, name, serde):
    class State(TypedDict):
        files: dict

    def edit(state):
        return {"files": state["files"] | {"50": uuid.uuid4().hex}}

    inner = StateGraph(State).add_node(edit).add_edge(START, "edit").compile()
    outer = StateGraph(State).add_node("inner", inner).add_edge(START, "inner")
    graph = outer.compile(HeadwaterSaver(hw, serde=serde))
    state = {"files": {str(n): text(n) for n in range(200)}}
    for _ in range(10):
        state = graph.invoke(state, on(name))
    assert outer.compile(HeadwaterSaver(hw, serde=serde)).get_state(on(name)).values == state
    assert len(blocks(hw, name)) < 250_000
    assert (text(7).encode() in blocks(hw, name)) == (serde is SERDE)


def test_an_encrypted_thread_is_not_read_without_its_key_but_can_be_deleted(hw, name):
    say(chat(HeadwaterSaver(hw)), on(name), "before")
    assert len(say(chat(HeadwaterSaver(hw, serde=AES)), on(name), "secret")) == 4
    with pytest.raises(headwater.ConfigError, match="encrypted"):
        HeadwaterSaver(hw).get_tuple(on(name))
    HeadwaterSaver(hw).delete_thread(name)
    assert HeadwaterSaver(hw).get_tuple(on(name)) is None


@LONG
@pytest.mark.parametrize("size", [2000, 1_000_000])
@pytest.mark.timeout(600)
def test_200_rewrites_exceed_one_state_and_all_stay_readable(headwater_kafka, size):
    config = fresh_config(headwater_kafka, max_state_bytes=64 * size)
    with headwater.connect(config) as hw:
        saver, at = HeadwaterSaver(hw), [on("t")]
        for n in range(200):
            at.append(put(saver, at[-1], value=random.Random(n).randbytes(size)))
        reader = HeadwaterSaver(hw)
        for n, saved in zip(reversed(range(200)), reader.list(on("t")), strict=True):
            assert saved.checkpoint["channel_values"]["value"] == random.Random(n).randbytes(size)
        assert [s.config for s in reader.list(on("t"), before=at[50], limit=2)] == [at[49], at[48]]
        reader.put_writes(at[3], [("value", "late")], "task")
        assert saver.get_tuple(at[3]).pending_writes == [("task", "value", "late")]
        saver.delete_thread("t")
        assert list(hw.agents()) == []


@pytest.mark.long
def test_a_delta_channel_may_have_more_writes_than_fit_into_a_state(small, name):
    graph = chat(HeadwaterSaver(small), "delta")
    for n in range(10):
        expected = say(graph, on(name), text(n, 10_000))
    assert len(expected) == 20
    graph.checkpointer.prune([name])
    assert said(chat(HeadwaterSaver(small), "delta"), on(name)) == expected


@pytest.mark.long
def test_writers_that_race_for_pages_lose_nothing(small, name):
    before = pages(small)

    def write(writer):
        saver, at = HeadwaterSaver(small), on(name)
        for n in range(12):
            at = put(saver, at, value=text(writer * 12 + n, 3000))

    with ThreadPoolExecutor() as pool:
        list(pool.map(write, range(3)))
    saver = HeadwaterSaver(small)
    found = [saved.checkpoint["channel_values"]["value"] for saved in saver.list(on(name))]
    assert sorted(found) == sorted(text(n, 3000) for n in range(36))
    reading = saver.list(on(name))
    next(reading)
    HeadwaterSaver(small).prune(name)
    assert len(list(reading)) <= 35
    assert pages(small) == before


def test_the_winner_of_a_race_erases_the_other_page_after_its_write(small, name, monkeypatch):
    """Erasures are slow. A writer that waits for them loses its races until its time is up."""
    before, stored, values = pages(small), [], (text(n, 3000) for n in itertools.count())
    write_page, erase = StoredThread._write_page, StoredThread._erase
    loser, at, written = HeadwaterSaver(small), on(name), 0

    def lose(thread, *page):
        monkeypatch.setattr(StoredThread, "_write_page", write_page)
        is_written = write_page(thread, *page)
        put(HeadwaterSaver(small), at, value="the winner's")
        return is_written

    def erase_beside_a_writer(thread, page):
        if not stored:
            third = HeadwaterSaver(small)
            stored.extend(
                each.checkpoint["channel_values"]["value"] for each in third.list(on(name))
            )
            put(third, at, value="meanwhile")
        return erase(thread, page)

    monkeypatch.setattr(StoredThread, "_write_page", lose)
    monkeypatch.setattr(StoredThread, "_erase", erase_beside_a_writer)
    while not stored:
        at, written = put(loser, at, value=next(values)), written + 1
    assert "the winner's" in stored
    assert small.recover(f"langgraph/{name}").state.data["loose"] == []
    assert len(pages(small) - before) == 1
    assert len(list(loser.list(on(name)))) == written + 2


def test_a_page_of_an_interrupted_writer_is_erased_with_its_thread(small, name, monkeypatch):
    def stop(*_):
        raise KeyboardInterrupt

    before, saver, at = pages(small), HeadwaterSaver(small), on(name)
    monkeypatch.setattr(ThreadHistory, "after_paging", stop)
    with pytest.raises(KeyboardInterrupt):
        for n in range(20):
            at = put(saver, at, value=text(n, 3000))
    assert pages(small) - before
    assert saver.get_tuple(on(name)).config == at
    saver.delete_thread(name)
    assert pages(small) == before


@pytest.mark.parametrize("channel", ["plain", "transcript"])
def test_concurrent_runs_fork(hw, other, name, channel):
    first, second = (HeadwaterSaver(each, on_conflict="fork") for each in (hw, other))
    graph = chat(second, channel)
    with held_run(lambda wait: chat(first, channel, wait), on(name)) as run:
        say(graph, on(name), "fast")
        fast = graph.get_state(on(name)).config
    assert run.result() == said(graph, on(name)) == ["slow", "wols"]
    assert said(graph, fast) == ["slow", "fast", "tsaf"]


def test_the_run_that_saves_second_is_refused(hw, other, name):
    first, second = HeadwaterSaver(hw), HeadwaterSaver(other)
    with held_run(lambda wait: chat(first, during=wait), on(name)) as run:
        say(chat(second), on(name), "fast")
    assert isinstance(run.exception(), headwater.Conflict)
    assert said(chat(first), on(name)) == ["slow", "fast", "tsaf"]


@pytest.mark.parametrize("subgraph", [False, True])
@pytest.mark.long
def test_a_run_does_not_revive_a_deleted_thread(hw, other, name, subgraph):
    saver = HeadwaterSaver(hw, labels=["user"])

    def make(wait):
        def node(state):
            wait(None)
            return chat(None).invoke(state) if subgraph else state

        return StateGraph(MessagesState).add_node(node).add_edge(START, "node").compile(saver)

    with held_run(make, on(name, user=name)) as run:
        last = saver.get_tuple(on(name)).config
        HeadwaterSaver(other).delete_thread(name)
    assert isinstance(run.exception(), headwater.PointNotFound)
    HeadwaterSaver(other).put_writes(last, [("messages", "late")], "task")
    assert name not in saver.threads() + saver.threads({"user": name})
    with pytest.raises((headwater.AgentNotFound, headwater.PointNotFound)):
        hw.at(f"langgraph/{name}", 1)
    assert say(make(lambda _: None), on(name), "new")[0] == "new"


def test_writes_may_precede_their_checkpoint_or_follow_that_of_another_saver(hw, other, name):
    first, second, checkpoint = HeadwaterSaver(hw), HeadwaterSaver(other), empty_checkpoint()
    config = on(name, checkpoint_id=checkpoint["id"])
    assert second.get_tuple(config) is None
    first.put_writes(config, [("c", "early")], "a", "2")
    first.put(on(name), checkpoint, {}, {})
    second.put_writes(config, [("c", "elsewhere")], "b", "1")
    assert first.get_tuple(config).pending_writes == [("b", "c", "elsewhere"), ("a", "c", "early")]


@pytest.mark.parametrize("then", ["input", "update", "sync", "exit"])
def test_the_input_of_a_failed_run_counts_only_if_that_run_is_continued(hw, name, then):
    failing = []

    def add(old, new):
        if failing:
            raise failing.pop()
        return old + new

    class State(TypedDict):
        messages: Annotated[list, CHANNELS["delta"]]
        plain: Annotated[list, add]

    def given(word):
        return {"messages": [HumanMessage(word)], "plain": [word]}

    builder = StateGraph(State).add_node("node", lambda _: {}).add_edge(START, "node")
    graph = builder.compile(HeadwaterSaver(hw))
    graph.invoke(given("first"), on(name))
    failing.append(ConnectionError)
    with pytest.raises(ConnectionError):
        graph.invoke(given("failed"), on(name))
    if then == "update":
        graph.update_state(on(name), given("next"), as_node="node")
    elif then == "input":
        graph.invoke(given("next"), on(name))
    else:
        output = graph.invoke(None, on(name), durability=then)
        assert graph.get_state(on(name)).values == output
    assert said(graph, on(name)) == graph.get_state(on(name)).values["plain"]


@pytest.mark.parametrize("channel", CHANNELS)
def test_deleting_runs_and_pruning_keep_the_state_of_what_stays(readable, name, channel):
    saver = HeadwaterSaver(readable, compress=False)
    graph = chat(saver, channel)
    for word in ("one", "two", "three", "canary"):
        say(graph, on(name) | {"metadata": {"run_id": name + word}}, word)
    saver.delete_for_runs([f"{name}two", f"{name}canary"])
    assert len(list(saver.list(on(name)))) == 6
    assert b"canary" not in blocks(readable, name)
    assert len(list(saver.list(None, filter={"run_id": f"{name}one"}))) == 3
    saver.prune([name])
    assert len(list(saver.list(on(name)))) == 1
    graph = chat(HeadwaterSaver(readable), channel)
    assert say(graph, on(name), "four")[::2] == ["one", "two", "three", "four"]


class ServerWrapper(BaseCheckpointSaver):
    """Like the Agent Server's: delta channels are rebuilt by walking the parents."""

    def __init__(self, inner):
        super().__init__(serde=inner.serde)
        for method in ("get_tuple", "list", "put", "put_writes", "get_next_version"):
            setattr(self, method, getattr(inner, method))


@pytest.mark.parametrize("snapshot_frequency", [3, 1000])
@pytest.mark.parametrize("wrap", [ServerWrapper, lambda saver: saver], ids=["wrapped", "bare"])
@pytest.mark.long
def test_a_delta_channel_stays_whole_without_its_ancestors(
    readable, name, wrap, snapshot_frequency
):
    class State(TypedDict):
        messages: Annotated[list, DeltaChannel(extend, snapshot_frequency=snapshot_frequency)]

    saver, words = HeadwaterSaver(readable), []
    builder = StateGraph(State).add_node("node", lambda _: {}).add_edge(START, "node")
    graph = builder.compile(wrap(saver))
    for n in range(8):
        words.append(str(n))
        assert say(graph, on(name) | {"metadata": {"run_id": f"{name}{n}"}}, str(n)) == words
        if n in (1, 3):
            saver.delete_for_runs([f"{name}{n - 1}"])
        elif n in (4, 7):
            saver.prune([name])
        assert said(graph, on(name)) == words
    (kept,) = graph.get_state_history(on(name))
    assert kept.parent_config is None
    deleted = graph.get_state(on(name)).parent_config
    with pytest.raises(headwater.PointNotFound, match="deleted by prune"):
        graph.invoke(None, deleted)
    with pytest.raises(headwater.PointNotFound, match="deleted by prune"):
        graph.update_state(deleted, {"messages": []}, as_node="node")
    assert said(graph, graph.update_state(kept.config, None, as_node="__copy__")) == words


def test_threads_move_in_with_their_history_and_continue(hw, readable, name):
    source = InMemorySaver(serde=SERDE)
    first, second = (
        HeadwaterSaver(hw, serde=AES, labels="user"),
        HeadwaterSaver(readable, serde=SERDE),
    )
    for n in (2, 6, 7):
        everything(source).invoke({"n": n}, on(name, user=name))
        assert copy_threads(source, first) == [name]
    assert history(everything(first), on(name)) == history(everything(source), on(name))
    assert first.threads({"user": name}) == [name]
    first.prune([name])
    assert len(list(first.list(on(name)))) == 2  # of the root graph, and of the waiting subgraph
    assert asyncio.run(acopy_threads(first, second, [name, "unknown"])) == [name]
    ends = [everything(s).invoke(Command(resume="yes"), on(name)) for s in (source, first, second)]
    assert ends[0] == ends[1] == ends[2]


def test_threads_of_any_name_are_listed_by_label_and_survive_eviction(hw):
    saver, user = HeadwaterSaver(hw, labels=["user"], cache_bytes=0), uuid.uuid4()
    graph, names = chat(saver), ["a\0b", "long" * 500, 17, uuid.uuid4()]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda each: say(graph, on(each, user=user), "one"), names))
    assert all(len(say(graph, on(each), "two")) == 4 for each in names)
    say(graph, on("another's", user="another"), "one")
    assert saver.threads({"user": user}) == sorted(map(str, names))
    assert len(saver._store._cached) == 1


def test_refused_input_leaves_the_thread_usable(small, name):
    saver = HeadwaterSaver(small)
    at = put(saver, on(name), value=1)
    with pytest.raises(headwater.TooLarge):
        put(saver, at, value=text(1, 200_000))
    with pytest.raises(ValueError):
        saver.put_writes(at, [(17, "no channel's name")], "task")
    with pytest.raises(ValueError, match="keep_latest"):
        saver.prune([name], strategy="latest")
    with pytest.raises(headwater.ConfigError, match="thread_id"):
        saver.get_tuple({})
    with pytest.raises(headwater.ConfigError, match="on_conflict"):
        HeadwaterSaver(small, on_conflict="reject")
    put(saver, at, value=2)
    found = HeadwaterSaver(small).list(on(name))
    assert [saved.checkpoint["channel_values"]["value"] for saved in found] == [2, 1]
