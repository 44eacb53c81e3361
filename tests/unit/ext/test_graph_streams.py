"""A hosted graph's tokens need few changes."""

from langchain_core.language_models import GenericFakeChatModel
from langgraph.graph import START, MessagesState, StateGraph

from headwater.ext.langgraph import HostedGraph, _streaming
from headwater.producer.steps import stream_batches
from headwater.testing import Harness

TEXT = " ".join(map(str, range(50)))


def test_each_model_sends_its_first_token_and_then_the_rest(monkeypatch):
    written, append = [], _streaming._append

    def note(graph, state, draft, text):
        written.append((draft.node, text))
        append(graph, state, draft, text)

    async def ask(state):
        return {"messages": [await GenericFakeChatModel(messages=iter([TEXT])).ainvoke("hi")]}

    class Writer(HostedGraph):
        nodes = StateGraph(MessagesState).add_sequence([("plan", ask), ("write", ask)])
        graph, stream_tokens = nodes.add_edge(START, "plan").compile(), True

    monkeypatch.setattr(stream_batches, "INTERVAL_S", 600)
    monkeypatch.setattr(_streaming, "_append", note)
    with Harness(Writer) as harness:
        harness.start("w", kind=Writer, task={"messages": ["hi"]})
        harness.result("w")
    assert written == [("plan", "0"), ("plan", TEXT[1:]), ("write", "0"), ("write", TEXT[1:])]
