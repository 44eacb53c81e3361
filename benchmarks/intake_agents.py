"""Headwater in the benchmark `intake`: the kinds for ``headwater node run``."""

from __future__ import annotations

import asyncio
import time

import headwater
from benchmarks.intake_load import CALL_S, PERMITS, RESULTS, TICKETS, classify, note_call

_model = headwater.Limit("model", concurrency=PERMITS)


class Ticket(headwater.HostedAgent):
    """Makes one recorded call for each record, and finishes when it has no more."""

    sources = (headwater.Source(TICKETS),)

    async def step(self, agent: headwater.AsyncSession) -> object:
        """One record."""
        if not (unread := agent.state.inbox.peek(limit=1)):
            return headwater.Wait(topics=[TICKETS])
        async with agent.effect("classify", idempotent=True) as effect:
            answer = await effect.run(classify, unread[0].payload)
        async with agent.change() as state:
            state.inbox.take(limit=1)
            state.step += 1
            if not len(state.inbox):
                state.then(headwater.Done(answer))
        return None


@headwater.function(sources=[headwater.Source("silent")])
async def silent(ctx: headwater.AsyncFunctionContext) -> object:
    """A turn for each record, without a call."""
    note_call((await ctx.receive("silent")).payload["id"], time.monotonic())
    return headwater.AGAIN


@headwater.function(sources=[headwater.Source("producing")])
async def producing(ctx: headwater.AsyncFunctionContext) -> object:
    """The same turn, which also writes the record's text to a topic."""
    ticket = (await ctx.receive("producing")).payload
    await ctx.produce(RESULTS, ticket["text"])
    note_call(ticket["id"], time.monotonic())
    return headwater.AGAIN


class Limited(headwater.HostedAgent):
    """Makes one slow call within a limit for each record."""

    sources = (headwater.Source("Limited"),)

    async def step(self, agent: headwater.AsyncSession) -> object:
        """One record."""
        if not (unread := agent.state.inbox.peek(limit=1)):
            return headwater.Wait(topics=["Limited"])
        async with _model:
            began_s = time.monotonic()
            await asyncio.sleep(CALL_S)
            note_call(unread[0].payload["id"], began_s)
        async with agent.change() as state:
            state.inbox.take(limit=1)
        return None


class ShortBacklog(headwater.HostedAgent):
    """Its model does not answer while the benchmark runs."""

    sources = (headwater.Source("ShortBacklog"),)
    deadline = "1h"

    async def step(self, agent: headwater.AsyncSession) -> None:
        """Holds its place on the node."""
        await asyncio.sleep(1800)


class LongBacklog(ShortBacklog):
    """The same, on another topic."""

    sources = (headwater.Source("LongBacklog"),)
