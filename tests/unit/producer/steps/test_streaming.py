"""Tokens cost bytes in proportion to their number, also those of a hosted graph."""

import asyncio

from langchain_core.language_models import GenericFakeChatModel
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from headwater import AsyncSession, current_agent
from headwater.ext.langgraph import HostedGraph
from headwater.log.records import parse
from headwater.producer.steps import stream_batches
from headwater.state.json_patch import json_patch
from headwater.state.patch import decode_patch
from headwater.testing import Harness, crash_at_every_point


def patches(harness, agent_id="a"):
    """What a watch yields of each change, and the bytes of its record."""
    for record in harness._cluster.records:
        if record.key() == agent_id.encode():
            change = parse(record.key(), record.value())
            if change.kind == "CHANGE":
                yield json_patch(decode_patch(change.patch)), len(record.value())


def streamed(harness):
    """The texts, as a watcher would put them together; and the number of pieces."""
    texts, pieces = {}, 0
    for each in (op for patch, _ in patches(harness) for op in patch):
        if each["path"] == "/data/stream" and each["op"] == "add":
            texts = {}
        elif each["path"].startswith("/data/stream/") and each["path"].endswith("/text"):
            texts[each["path"]] = (
                texts.get(each["path"], "") * (each["op"] == "text") + each["value"]
            )
            pieces += 1
    return sorted(texts.values()), pieces


def saying(text):
    async def node(state):
        model = GenericFakeChatModel(messages=iter([text]))
        return {"messages": [await model.ainvoke("hi")]}

    return node


def hosted(*nodes, streams=True):
    """A kind whose nodes run in parallel."""
    builder = StateGraph(MessagesState)
    for number, node in enumerate(nodes):
        builder.add_node(f"n{number}", node).add_edge(START, f"n{number}")
    return type("Chat", (HostedGraph,), {"graph": builder.compile(), "stream_tokens": streams})


def start(harness):
    harness.start("a", kind="Chat", task={"messages": ["hi"]})


def test_a_short_text_is_an_addition_only_while_it_keeps_growing():
    def program(agent):
        for text in ("pending", "pending approval", "a", "ab", "abc", "abcd", "x", "xy"):
            with agent.change() as state:
                state.data["text"] = text

    with Harness() as harness:
        harness.call("a", program)
        sent = [patch[0]["value"] for patch, _ in patches(harness)]
        assert sent == ["pending", "pending approval", "a", "ab", "c", "d", "x", "xy"]


def test_a_graph_streams_in_proportion_to_its_tokens(monkeypatch):
    monkeypatch.setattr(stream_batches, "INTERVAL_S", 0)  # as if the tokens came slowly

    def cost(words):
        text = " ".join(["wörd"] * words)
        with Harness(hosted(saying(text))) as harness:
            start(harness)
            assert streamed(harness) == ([text], 2 * words - 1)
            assert harness.result("a")["messages"][-1]["content"] == text
            assert "stream" not in harness.state("a").data
            return sum(size_bytes for _, size_bytes in patches(harness))

    assert cost(200) < 4.2 * cost(50)


def test_parallel_nodes_and_subgraphs_stream_apart_and_only_on_request():
    def nodes():
        def asking(state):
            interrupt("sure?")

        inner = StateGraph(MessagesState).add_sequence([("say", saying("c d e")), asking])
        quiet = GenericFakeChatModel(messages=iter(["secret"]), tags=["nostream"])
        return (
            saying("a b"),
            inner.add_edge(START, "say").compile(),
            lambda _: quiet.invoke("hi") and {},
        )

    for streams, texts in ((True, ["a b", "c d e"]), (False, [])):
        with Harness(hosted(*nodes(), streams=streams)) as harness:
            start(harness)
            assert streamed(harness)[0] == texts
            assert [each["value"] for each in harness.state("a").data["interrupts"]] == ["sure?"]
            harness.send("a", "yes")
            assert len(harness.result("a")["messages"]) == 3


def test_a_repeated_step_drops_the_half_answer():
    def scenario(harness):
        start(harness)
        assert streamed(harness)[0] in (["a b"], [])
        assert [each["content"] for each in harness.result("a")["messages"]] == ["hi", "a b"]

    assert crash_at_every_point(scenario, hosted(saying("a b"))) > 10


def test_a_token_does_not_commit_the_effects_before_it():
    unused = []

    async def paying(state):
        agent = AsyncSession(current_agent())
        unused.append([each.name for each in current_agent().effect.unused()])
        async with agent.effect("pay") as effect:
            await effect.run(asyncio.sleep, 0)
        version = agent.version
        await saying("a b")(state)
        while agent.version == version:  # noqa: ASYNC110 - until a token
            await asyncio.sleep(0)
        raise KeyError

    with Harness(hosted(paying), retry=True) as harness:
        start(harness)
        harness.advance(1)
        assert unused == [[], ["pay"]]
