"""A node frees the states of its finished agents."""

import asyncio
import gc

import pytest
from langchain.agents import create_agent
from langchain_core.language_models import FakeListChatModel

import headwater
from headwater.ext.langchain import HeadwaterMiddleware
from headwater.ext.langgraph import HostedGraph
from headwater.producer.sessions.session import Session
from tests.support.clusters import fresh_config
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka


@headwater.function
def plain(ctx, task):
    ctx.run(len, task)
    ctx.receive(timeout="1h")


@headwater.function
async def parallel(ctx, task):
    await asyncio.gather(ctx.run(len, task), ctx.run(str, task))
    await ctx.receive(timeout="1h")


class Stepper(headwater.HostedAgent):
    async def step(self, agent):
        async with agent.effect("count") as effect:
            await effect.run(asyncio.sleep, 0)
        return headwater.Done()


class Graph(HostedGraph):
    graph = create_agent(FakeListChatModel(responses=["hi"]), middleware=[HeadwaterMiddleware()])


@pytest.mark.parametrize("kind", [plain, parallel, Stepper, Graph])
def test_the_sessions_of_finished_agents_are_freed(headwater_kafka, kind):
    names = [f"freed-{kind.__name__}-{number}" for number in range(12)]

    def kept():
        gc.collect()
        return {e.agent_id for e in gc.get_objects() if type(e) is Session} & set(names)

    with headwater.host(kind, config=fresh_config(headwater_kafka, profile="default")) as hw:
        for name in names:
            hw.start(name, kind=kind, task={"messages": ["hello"]})
            if kind in (plain, parallel):
                hw.send(name, None)
            hw.result(name, timeout=60)
        # An idle thread or timer may still have the context of its last step.
        eventually(lambda: len(kept()) <= 3, 20, lambda: f"{kept()} are freed", 0.5)
