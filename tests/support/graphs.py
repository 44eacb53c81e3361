"""LangGraph graphs for the tests of the saver, and what an application can observe of them."""

import base64
import operator
import random
from typing import Annotated, TypedDict

from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, StateGraph, add_messages
from langgraph.types import Send, interrupt
from pydantic import BaseModel


class Plan(BaseModel):
    goal: str
    steps: list[int]


SERDE = JsonPlusSerializer(allowed_msgpack_modules=[(__name__, "Plan")])
AES = EncryptedSerializer.from_pycryptodome_aes(SERDE, key=bytes(16))


def text(seed, size=1000):
    return base64.b64encode(random.Random(seed).randbytes(size * 3 // 4)).decode()


def on(thread_id, **more):
    return {"configurable": {"thread_id": thread_id, **more}}


def extend(value, writes):
    return [*value, *(item for write in writes for item in write)]


CHANNELS = {"plain": add_messages, "delta": DeltaChannel(extend), "transcript": TranscriptChannel}


def chat(saver, channel="plain", during=lambda said: None):
    """Answers each message with its reverse."""

    def answer(state):
        during(said := state["messages"][-1].content)
        return {"messages": [AIMessage(said[::-1])]}

    class State(TypedDict):
        messages: Annotated[list, CHANNELS[channel]]

    return StateGraph(State).add_node(answer).add_edge(START, "answer").compile(saver)


def say(graph, config, content, **options):
    output = graph.invoke({"messages": [HumanMessage(content)]}, config, **options)
    return [message.content for message in output["messages"]]


def said(graph, config):
    return [message.content for message in graph.get_state(config).values.get("messages", [])]


def put(saver, config, **values):
    versions = dict.fromkeys(values, saver.get_next_version(None, None))
    checkpoint = empty_checkpoint() | {"channel_values": values, "channel_versions": versions}
    return saver.put(config, checkpoint, {}, versions)


class Everything(TypedDict):
    n: int
    messages: Annotated[list, add_messages]
    transcript: Annotated[list, TranscriptChannel]
    notes: Annotated[list, DeltaChannel(extend, snapshot_frequency=7)]
    parts: Annotated[list, operator.add]
    plan: Plan
    answer: str


class Review(TypedDict):
    n: int
    plan: Plan
    answer: str


def everything(saver):
    """Every kind of channel, parallel branches, and a subgraph that interrupts if ``n`` is odd."""

    def plan(state):
        n, transcript = state["n"], state["transcript"]
        removed = [RemoveMessage(transcript[0].id)] if transcript and n % 3 == 0 else []
        message = AIMessage(text(n), id=f"m{n}")
        return {
            "plan": Plan(goal=text(0), steps=[n, len(state["notes"])]),
            "messages": [message],
            "transcript": [*removed, message],
            "notes": [f"plan {n}"],
        }

    def part(number):
        return {"parts": [number], "notes": [f"part {number}"]}

    def ask(state):
        return {"answer": interrupt(state["plan"].steps) if state["n"] % 2 else "unasked"}

    graph = StateGraph(Everything).add_node(plan).add_node(part).add_edge(START, "plan")
    graph.add_node("review", StateGraph(Review).add_node(ask).add_edge(START, "ask").compile())
    graph.add_conditional_edges("plan", lambda s: [Send("part", s["n"] + k) for k in range(2)])
    return graph.add_edge("plan", "review").compile(saver)


def observed(snapshot):
    """A ``StateSnapshot`` without its random ids."""
    tasks = [
        (
            task.name,
            task.result,
            [each.value for each in task.interrupts],
            observed(task.state) if isinstance(task.state, tuple) else None,
        )
        for task in snapshot.tasks
    ]
    metadata = {k: v for k, v in (snapshot.metadata or {}).items() if k != "parents"}
    return snapshot.values, snapshot.next, metadata, tasks


def history(graph, config):
    """Each checkpoint, and the position of its parent."""
    snapshots = list(graph.get_state_history(config))
    configs = [snapshot.config for snapshot in snapshots]
    return [(observed(s), s.parent_config and configs.index(s.parent_config)) for s in snapshots]
