"""A value that repeats its parts without bounds never reaches a framework's serializer."""

import pickle
from typing import Any

import pydantic
import pytest
from langchain_core.messages import ToolMessage
from langgraph.func import task
from langgraph.types import Command, Send, interrupt

import headwater
from headwater import TooLarge
from headwater.ext._bounded import bounded
from headwater.ext._serialized import dump
from headwater.ext.langgraph import HeadwaterSaver
from headwater.testing import Harness
from tests.support.hosting import ID, THREAD, hosting, line

REFUSAL = "what a value repeats"


def doubled(times=40):
    part = [0]
    for _ in range(times):
        part = [part, part]
    return part


@pytest.mark.parametrize(
    "make",
    [
        doubled,
        lambda: doubled(200),
        lambda: ["x" * 10**6] * 10**5,
        lambda: [{"x" * 10**6: 1}] * 10**5,
        lambda: [[0.5] * 10**5] * 10**5,
        lambda: ToolMessage("", tool_call_id="1", artifact=doubled()),
        lambda: Command(goto=Send("node", doubled())),
    ],
)
def test_a_channel_is_refused_and_its_thread_continues(make):
    graph = line(work=lambda given: {"value": make() if given["huge"] else 1})
    with Harness(hosting(graph)) as harness:
        saved = graph.copy({"checkpointer": HeadwaterSaver(harness.hw)})
        with pytest.raises(TooLarge, match=REFUSAL):
            saved.invoke({"huge": True}, THREAD)
        assert saved.invoke({"huge": False}, THREAD) == {"value": 1}


@pytest.mark.parametrize("use", [lambda v: v, interrupt, lambda v: task(lambda _: 1)(v).result()])
def test_a_hosted_graph_reports_the_limit(use):
    kind = hosting(line(work=lambda _: {"value": use(doubled())}))
    with Harness(kind) as harness, pytest.raises(headwater.HeadwaterError, match=REFUSAL):
        harness.start(ID, kind=kind, task={"n": 1})
        harness.result(ID)


async def pydantic_ai_tool():
    from pydantic_ai import Agent

    from headwater.ext.pydantic_ai import HeadwaterDurability

    await Agent("test", name="a", tools=[doubled], capabilities=[HeadwaterDurability()]).run("go")


async def openai_tool():
    from agents import function_tool
    from agents.tool_context import ToolContext

    from headwater.ext.openai_agents import durable_tool

    context = ToolContext(None, tool_name="doubled", tool_call_id="1", tool_arguments="{}")
    await durable_tool(function_tool(doubled, strict_mode=False)).on_invoke_tool(context, "{}")


@pytest.mark.parametrize("call", [pydantic_ai_tool, openai_tool])
def test_the_result_of_a_tool_is_refused(call):
    class Caller(headwater.HostedAgent):
        async def step(self, agent):
            await call()

    with Harness(Caller) as harness, pytest.raises(TooLarge, match=f"limit of {16 << 20:,}"):
        harness.start("a", kind=Caller)


def test_what_a_serializer_does_not_expand_passes():
    class Chunk(pydantic.BaseModel):
        hidden: Any = pydantic.Field(exclude=True)
        counted: Any

        @pydantic.field_serializer("counted")
        def count(self, value):
            return len(value)

    class Pickling:
        def dumps_typed(self, value):
            return "pickle", pickle.dumps(value)

    cycle = [Chunk(hidden=doubled(), counted=doubled()), ["x" * 10**6] * 200]
    cycle += [cycle, cycle]
    assert len(bounded(cycle)) == 4
    assert len(dump(Pickling(), doubled())[1]) < 1000
