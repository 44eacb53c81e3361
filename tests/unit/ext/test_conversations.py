"""An agent's own conversation is deleted with it, and its forks get copies."""

import asyncio
import contextvars
from datetime import timedelta
from itertools import count

import pytest
from langchain.agents import create_agent
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt
from pydantic_ai import ModelRequest, UserPromptPart
from pydantic_ai.conversation import Conversation

import headwater
from examples.mock_chat_model import MockChatModel
from headwater import AgentExists, ConfigError, Done, HostedAgent, PointNotFound, Wait
from headwater.ext.langchain import HeadwaterMiddleware
from headwater.ext.langgraph import HeadwaterSaver, HostedGraph
from headwater.ext.openai_agents import HeadwaterSession
from headwater.ext.pydantic_ai import HeadwaterConversationStore
from headwater.producer.sessions.session import Session
from headwater.testing import Harness, crash_at_every_point
from tests.support.answers import answer_open
from tests.support.graphs import AES, chat, history, on, said, say, text

pytestmark = pytest.mark.slow

SMALL = {"max_state_bytes": 128 << 10}
"""Threads fill a page within a few turns of `LONG_WORDS`."""
LONG_WORDS = [text(n, 3000) for n in range(5)]


class Thread:
    prefix = "langgraph/"

    def __init__(self, hw):
        self.graph = chat(HeadwaterSaver(hw, labels=["user"]))

    async def add(self, name, word):
        await self.graph.ainvoke({"messages": [word]}, on(name, user="ada"))

    def words(self, name):
        return said(self.graph, on(name))[::2]

    def of_user(self):
        return self.graph.checkpointer.threads({"user": "ada"})


class BlockingThread(Thread):
    async def add(self, name, word):
        self.graph.invoke({"messages": [word]}, on(name, user="ada"))


class LangChainThread(Thread):
    def __init__(self, hw):
        middleware = [HeadwaterMiddleware()]
        self.graph = create_agent(
            MockChatModel(), middleware=middleware, checkpointer=HeadwaterSaver(hw)
        )

    async def add(self, name, word):
        await self.graph.ainvoke({"messages": [word]}, on(name), durability="sync")


class SdkSession:
    prefix, durable = "openai-agents/", False

    def __init__(self, hw):
        self.hw = hw

    async def add(self, name, word):
        await HeadwaterSession(name, self.hw, durable=self.durable).add_items([{"content": word}])

    def words(self, name):
        items = asyncio.run(HeadwaterSession(name, self.hw).get_items())
        return [each["content"] for each in items]


class DurableSdkSession(SdkSession):
    durable = True


class Record:
    prefix = "pydantic-ai/"

    def __init__(self, hw):
        self.store = HeadwaterConversationStore(hw)

    async def add(self, name, word):
        found = await self.store.load(name) or Conversation(conversation_id=name)
        found.messages.append(ModelRequest([UserPromptPart(word)]))
        await self.store.save(found, scope="ada")

    def words(self, name):
        found = asyncio.run(self.store.load(name))
        return [each.parts[0].content for each in found.messages] if found else []

    def of_user(self):
        return sorted(e.conversation_id for e in asyncio.run(self.store.read_records(scope="ada")))


STORES = [Thread, SdkSession, Record]
ADAPTERS = [*STORES, BlockingThread, LangChainThread, DurableSdkSession]


@pytest.fixture
def hw():
    with Harness(**SMALL) as harness:
        yield harness.hw


def talk(hw, store, agent_id, word):
    """One turn in a program's own block; returns the agent's version after it."""
    with hw.agent(agent_id) as agent:
        asyncio.run(store.add(agent_id, word))
        with agent.change() as state:
            state.step += 1
    return agent.version


def kinds(stores):
    async def add(name):
        await stores[0].add(name, "private")

    @headwater.function
    async def visit(ctx, name):
        await ctx.run(add, name, idempotent=True)

    class Visitor(HostedAgent):
        async def step(self, agent):
            await add(agent.state.task)
            return Done(None)

    return {"function": visit, "class": Visitor}


# Deletion.


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("caller", ["function", "class", "block"])
@pytest.mark.parametrize("end", ["delete", "erase", "expire"])
def test_an_agents_own_conversation_ends_with_it(adapter, caller, end):
    hosted = kinds(stores := [])
    with Harness(*hosted.values(), finished_keep="1d", idle_keep="1d") as harness:
        stores.append(store := adapter(harness.hw))
        if caller == "block":
            talk(harness.hw, store, "a", "private")
        else:
            harness.start("a", kind=hosted[caller], task="a")
            harness.result("a")
        assert store.words("a") == ["private"]
        assert harness.hw.recover("a").agent.document["tool_contexts"]["headwater.runtime"][
            "attached"
        ] == {f"{store.prefix}a": False}
        if end == "expire":
            harness.advance(timedelta(days=2))
        else:
            harness.hw.delete("a", erase=end == "erase")
        assert (store.words("a"), harness.agents()) == ([], [])


@pytest.mark.parametrize("adapter", STORES)
def test_a_conversation_that_may_be_shared_stays(hw, adapter):
    store = adapter(hw)
    asyncio.run(store.add("a", "a namesake's"))
    with hw.agent("a") as agent:
        asyncio.run(store.add("team", "shared"))
        assert store.words("a") == ["a namesake's"]
        assert agent.version == 0
    hw.delete("a", erase=True)
    assert (store.words("a"), store.words("team")) == (["a namesake's"], ["shared"])


@pytest.mark.parametrize("adapter", STORES)
def test_a_program_can_keep_its_conversation(hw, adapter):
    store = adapter(hw)
    with hw.agent("a") as agent, agent.change() as state:
        state.attach(f"{store.prefix}a", keep=True)
    talk(hw, store, "a", "kept")
    hw.delete("a")
    assert store.words("a") == ["kept"]


@pytest.mark.parametrize("adapter", [*STORES, BlockingThread])
@pytest.mark.parametrize("within", ["another agent's block", "a change"])
def test_a_conversation_is_attached_from_within(hw, adapter, within):
    store = adapter(hw)
    with hw.agent("a") as agent, agent.change() if within == "a change" else hw.agent("lock"):
        asyncio.run(store.add("a", "private"))
    hw.delete("a")
    assert store.words("a") == []


@pytest.mark.parametrize("adapter", STORES)
def test_a_conversation_is_attached_from_within_an_async_change(hw, adapter):
    async def program(agent):
        async with headwater.AsyncSession(agent).change():
            await adapter(hw).add("a", "private")

    with hw.agent("a") as agent:
        asyncio.run(program(agent))
    hw.delete("a")
    assert list(hw.agents()) == []


@pytest.mark.parametrize("adapter", STORES)
def test_a_deleted_agent_cannot_write_its_conversation_again(hw, adapter):
    store = adapter(hw)
    talk(hw, store, "a", "private")
    with hw.agent("a") as agent:
        agent.delete(erase=True)
        with pytest.raises(headwater.SessionClosed):
            asyncio.run(store.add("a", "late"))
    assert list(hw.agents()) == []


def test_a_task_that_outlives_its_block_can_still_write(hw):
    with hw.agent("a"):
        context = contextvars.copy_context()
    context.run(asyncio.run, SdkSession(hw).add("a", "later"))
    assert SdkSession(hw).words("a") == ["later"]


def test_no_crash_leaves_a_conversation_behind():
    visit = kinds(stores := [])["function"]

    def scenario(harness):
        stores[:] = [DurableSdkSession(harness.hw)]
        harness.start("a", kind=visit, task="a")
        harness.result("a")
        assert stores[0].words("a") == ["private"]
        harness.hw.delete("a")
        assert harness.agents() == []

    assert crash_at_every_point(scenario, visit) > 5


def test_a_class_with_its_own_thread_is_still_no_chat():
    class Waiter(HostedAgent):
        async def step(self, agent):
            await Thread(self.hw).add(agent.agent_id, "hello")
            return Wait(topics=["go"])

    with Harness(Waiter) as harness:
        harness.start("a", kind=Waiter)
        with pytest.raises(ConfigError, match="not a chat"):
            harness.hw.stop_turn("a")


class Chat(HostedGraph):
    graph, follow_up = chat(HeadwaterSaver(serde=AES)), True

    def result(self, output):
        return len(output["messages"])


def turn(harness, agent_id, word):
    """All that the user has said, after one more turn."""
    harness.start(agent_id, kind=Chat)
    harness.send(agent_id, {"messages": [word]}, topic="input")
    return said(chat(HeadwaterSaver(harness.hw, serde=AES)), on(agent_id))[::2]


def ask_twice(_):
    return {"messages": [interrupt("first?"), interrupt("second?")]}


class Asking(HostedGraph):
    graph = StateGraph(MessagesState).add_node(ask_twice).add_edge(START, "ask_twice").compile()

    def result(self, output):
        return [each.content for each in output["messages"]]


def finish(harness, agent_id, *answers):
    harness.start(agent_id, kind=Asking)
    for each in answers:
        answer_open(harness, agent_id, each)
    return harness.result(agent_id)


@pytest.mark.parametrize("expires", [False, True])
def test_a_hosted_graphs_thread_ends_with_it(expires):
    with Harness(Asking, finished_keep="1d") as harness:
        harness.start("a", kind=Asking, task={"messages": ["private"]})
        finish(harness, "a", "1", "2")
        harness.advance(timedelta(days=2)) if expires else harness.hw.delete("a")
        assert harness.agents() == []


# Forks.


def copy_of(hw, how, agent_id, new_id):
    if how == "fork":
        return hw.fork(agent_id, hw.recover(agent_id).version, new_id)
    return hw.import_checkpoint(exported(hw, agent_id), new_id)


def exported(hw, agent_id):
    return hw.export_checkpoint(agent_id, hw.checkpoint(agent_id).checkpoint_id)


@pytest.mark.parametrize("adapter", STORES)
def test_a_fork_has_its_own_copy_of_the_conversation(hw, adapter):
    store = adapter(hw)
    for word in LONG_WORDS:
        talk(hw, store, "a", word)
    assert copy_of(hw, "fork", "a", "b").version == 1
    copy_of(hw, "fork", "b", "c")
    talk(hw, store, "b", "more")
    assert store.words("a") == LONG_WORDS
    hw.delete("a", erase=True)
    assert (store.words("b"), store.words("c")) == ([*LONG_WORDS, "more"], LONG_WORDS)
    assert adapter is SdkSession or store.of_user() == ["b", "c"]
    for name in "bc":
        hw.delete(name)
    assert list(hw.agents()) == []


@pytest.mark.parametrize("adapter", STORES)
def test_a_fork_of_a_past_version_needs_its_conversation_first(hw, adapter):
    store = adapter(hw)
    version, source = talk(hw, store, "a", "one"), hw.recover(f"{store.prefix}a")
    talk(hw, store, "a", "two")
    with pytest.raises(PointNotFound, match=f"first put the conversation .* '{store.prefix}b'"):
        hw.fork("a", version, "b")
    hw.fork(source.agent_id, source.version, f"{store.prefix}b")
    hw.fork("a", version, "b")
    talk(hw, store, "b", "other")
    assert (store.words("a"), store.words("b")) == (["one", "two"], ["one", "other"])


def test_a_deleted_agent_is_forked_with_its_conversation(hw):
    store = Thread(hw)
    versions = [talk(hw, store, "a", word) for word in LONG_WORDS]
    expected = history(store.graph, on("a"))
    hw.delete("a")
    hw.fork("a", versions[-1], "b")
    assert history(store.graph, on("b")) == expected


def test_a_fork_that_returns_under_its_own_id_continues_its_kept_conversation(hw):
    store = Thread(hw)
    with hw.agent("a") as agent, agent.change() as state:
        state.attach("langgraph/a", keep=True)
    for word in LONG_WORDS:
        talk(hw, store, "a", word)
    copy_of(hw, "fork", "a", "b")
    hw.delete("b")
    hw.fork("b", 1, "b")
    assert store.words("b") == LONG_WORDS


@pytest.mark.parametrize("target", ["b", "a"])
def test_a_missing_thread_is_not_copied(hw, target):
    saver = HeadwaterSaver(hw)
    with pytest.raises(headwater.AgentNotFound, match="thread 'a' has no checkpoints"):
        saver.copy_thread("a", target)
    assert list(hw.agents()) == []


def test_a_forked_thread_has_its_own_pages(hw):
    graph = chat(HeadwaterSaver(hw, serde=AES))
    for word in LONG_WORDS:
        say(graph, on("a"), word)
    expected = history(graph, on("a"))
    copy_of(hw, "fork", "langgraph/a", "langgraph/b")
    graph.checkpointer.delete_thread("a")
    assert len(list(hw.agents())) > 1
    assert history(chat(HeadwaterSaver(hw, serde=AES)), on("b")) == expected
    graph.checkpointer.prune(["b"])
    assert list(hw.agents()) == ["langgraph/b"]


def test_a_fork_whose_pages_are_gone_is_refused_and_leaves_nothing(hw):
    store = Thread(hw)
    for word in LONG_WORDS:
        asyncio.run(store.add("a", word))
    version, page = hw.recover("langgraph/a").version, min(hw.agents())
    with pytest.raises(ConfigError, match="only a part"):
        copy_of(hw, "fork", page, "langgraph/b")
    store.graph.checkpointer.prune(["a"])
    with pytest.raises(PointNotFound, match="pruned"):
        hw.fork("langgraph/a", version, "langgraph/b")
    assert (list(hw.agents()), store.of_user()) == (["langgraph/a"], ["a"])


@pytest.mark.parametrize("adapter", [Thread, Record])
def test_a_conversation_is_not_forked_to_an_id_that_its_adapter_cannot_find(hw, adapter):
    asyncio.run(adapter(hw).add("a", "one"))
    with pytest.raises(ConfigError, match=f"{adapter.prefix}NAME"):
        copy_of(hw, "fork", f"{adapter.prefix}a", "b")


def test_an_interrupted_fork_can_be_repeated_after_a_deletion(hw, monkeypatch):
    store, put = Thread(hw), Session._put
    for word in LONG_WORDS:
        version = talk(hw, store, "a", word)
    before, expected = set(hw.agents()), history(store.graph, on("a"))
    for point in count():
        left = count(point, -1)

        def dying(*arguments, left=left, **options):
            if next(left) == 0:
                raise KeyboardInterrupt
            return put(*arguments, **options)

        monkeypatch.setattr(Session, "_put", dying)
        try:
            hw.fork("a", version, "b")
            break
        except KeyboardInterrupt:
            hw.delete("b")
        hw.fork("a", version, "b")
        assert history(store.graph, on("b")) == expected
        hw.delete("b")
        assert set(hw.agents()) == before
    assert point > 3


def test_a_fork_of_an_idle_chat_continues_its_conversation():
    with Harness(Chat, **SMALL) as harness:
        hw, versions = harness.hw, []
        for word in LONG_WORDS:
            turn(harness, "a", word)
            versions.append(hw.recover("a").version)
        hw.fork("a", versions[3], "b")
        hw.delete("a", erase=True)
        assert turn(harness, "b", "new") == [*LONG_WORDS[:4], "new"]
        hw.fork("b", 1, "c")
        assert turn(harness, "c", "other") == [*LONG_WORDS[:4], "other"]
        hw.stop("b")
        hw.restore("b", 1)
        assert turn(harness, "b", "again") == [*LONG_WORDS[:4], "again"]


def test_a_fork_of_a_waiting_graph_does_not_depend_on_its_origin():
    with Harness(Asking) as harness:
        hw = harness.hw
        harness.start("a", kind=Asking, task={"messages": ["hi"]})
        harness.send("a", "1")
        version = hw.recover("a").version
        answer_open(harness, "a", "2")
        hw.fork("a", version, "b")
        hw.delete("a", erase=True)
        assert finish(harness, "b", "x") == ["hi", "1", "x"]
        hw.restore("b", 1)
        assert finish(harness, "b", "y") == ["hi", "1", "y"]


def test_a_fork_of_an_older_release_copies_its_thread_when_it_first_runs(monkeypatch):
    monkeypatch.setattr("headwater.client.conversations.ConversationCopier.plan", lambda *_: [])
    with Harness(Asking) as harness:
        harness.start("a", kind=Asking, task={"messages": ["hi"]})
        harness.send("a", "1")
        copy_of(harness.hw, "fork", "a", "b")
        assert "langgraph/b" not in harness.agents()
        assert finish(harness, "b", "x") == ["hi", "1", "x"]


@pytest.mark.parametrize("name", ["a", "fork"])
def test_an_edit_that_a_rewind_would_drop_is_refused(name):
    with Harness(Chat) as harness:
        hw, graph = harness.hw, chat(HeadwaterSaver(harness.hw, serde=AES))

        def edit():
            graph.update_state(on(name), {"messages": ["edit", "noted"]}, as_node="answer")

        turn(harness, "a", "one")
        version = hw.recover("a").version
        if name == "fork":
            version = hw.fork("a", version, name).version
        turn(harness, name, "undone")
        hw.stop(name)
        hw.restore(name, version)
        with pytest.raises(headwater.Conflict, match="let the agent run first"):
            edit()
        turn(harness, name, "two")
        edit()
        assert turn(harness, name, "three") == ["one", "two", "edit", "three"]


def test_a_fork_of_a_graph_is_refused_without_its_thread_or_onto_anothers():
    class Keeping(Asking):
        keep_thread = True

    with Harness(Asking, Keeping) as harness:
        hw = harness.hw
        for name, kind in (("a", Asking), ("b", Keeping)):
            harness.start(name, kind=kind, task={"messages": ["hi"]})
            hw.stop(name)
        hw.delete("b")
        with pytest.raises(AgentExists, match="earlier hosted graph"):
            copy_of(hw, "fork", "a", "b")
        hw.delete("langgraph/a")
        with pytest.raises(PointNotFound, match="pruned or deleted"):
            copy_of(hw, "fork", "a", "c")
        assert harness.agents() == ["a", "langgraph/b"]
