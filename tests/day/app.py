"""The functions and the graph, which are deployed after the upgrade."""

import asyncio
from typing import TypedDict

from langgraph.graph import START, StateGraph
from langgraph.types import interrupt

import headwater
from headwater.ext.langgraph import HostedGraph
from headwater.web import Exposed
from tests.day import bank


@headwater.function(sources=[headwater.Source("renewals")])
async def renewal(ctx):
    message = await ctx.receive("renewals")
    await ctx.sleep("20s")
    await ctx.run(bank.book, message.payload, check=bank.find)


@headwater.function
def shipment(ctx, entry):
    ctx.run(bank.book, entry, check=bank.find)


@headwater.function
async def order(ctx, task):
    async with ctx.saga() as saga:
        await ctx.run(bank.book, f"{ctx.agent_id}/charge", check=bank.find)
        saga.undo(bank.book, f"{ctx.agent_id}/refund", check=bank.find)
        if not await ctx.ask("approval", task["number"], answer_type=bool):
            return headwater.Failed("not approved")
    await ctx.gather([await ctx.spawn(shipment, f"{ctx.agent_id}/ship")])
    return task["number"]


class Case(TypedDict):
    number: int


def post(action):
    agent = headwater.current_agent()
    with agent.effect(action, key=f"{agent.agent_id}/{action}") as effect:
        effect.run(bank.book, effect.key)


def reserve(case):
    post("reserve")


def settle(case):
    post("pay" if interrupt(case["number"], response_schema=bool) else "release")


class Claim(HostedGraph):
    graph = StateGraph(Case).add_sequence([reserve, settle]).add_edge(START, "reserve").compile()
    keep_thread = False

    def result(self, output):
        return output["number"]

    async def decide_effects(self, agent, effects):
        for effect in effects:
            if receipt := await asyncio.to_thread(bank.find, effect.key):
                await agent.effect.confirm(effect.key, receipt)
            else:
                await agent.effect.withdraw(effect.key)


SHOWN = ["data.interrupts"]
orders = Exposed(order, task=dict[str, int], answers={"approval": bool}, show=SHOWN)
claims = Exposed(Claim, name="claim", task=dict[str, int], answers={"interrupt": bool}, show=SHOWN)
