"""Headwater in the benchmark `intake`: the kinds for ``headwater node run``."""

from __future__ import annotations

import asyncio
import time

import headwater
from benchmarks.intake_load import CALL_S, PERMITS, TICKETS, classify, note_call

_model = headwater.Limit("model", concurrency=PERMITS)


class Ticket(headwater.HostedAgent):
    """Makes one recorded call for its record, and finishes."""

    sources = (headwater.Source(TICKETS),)

    async def step(self, agent: headwater.AsyncSession) -> object:
        """The whole life."""
        if not (unread := agent.state.inbox.peek(limit=1)):
            return headwater.Wait(topics=[TICKETS])
        async with agent.effect("classify", idempotent=True) as effect:
            answer = await effect.run(classify, unread[0].payload)
        async with agent.change() as state:
            state.inbox.take(limit=1)
            state.then(headwater.Done(answer))
        return None


class Limited(headwater.HostedAgent):
    """Makes one slow call within a limit, and finishes."""

    sources = (headwater.Source("Limited"),)

    async def step(self, agent: headwater.AsyncSession) -> object:
        """The whole life."""
        if not len(agent.state.inbox):
            return headwater.Wait(topics=["Limited"])
        async with _model:
            began_s = time.monotonic()
            await asyncio.sleep(CALL_S)
            note_call(agent.agent_id, began_s)
        async with agent.change() as state:
            state.inbox.take()
            state.then(headwater.Done(None))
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
