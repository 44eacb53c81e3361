"""The life of :mod:`benchmarks.lives_agents`, written as a loop."""

from __future__ import annotations

import asyncio
from typing import Any

import headwater
from benchmarks.lives_agents import run_client
from benchmarks.lives_load import call_model, digest


@headwater.loop
async def five_rounds(agent: headwater.AsyncSession, task: dict[str, Any]) -> None:
    """Calls the model five times, and then waits for a message."""
    while agent.state.step < task["turns"]:
        async with agent.effect("model", idempotent=True) as effect:
            reply = await effect.run(call_model, agent.agent_id, agent.state.step)
        async with agent.change() as state:
            state.messages.append(reply)
            state.step += 1
    await agent.wait_for_message("user")
    # One change takes the message and stores the result, so a crash cannot separate them.
    async with agent.change() as state:
        (message,) = state.inbox.take("user", limit=1)
        state.then(headwater.Done(digest(task["text"], state.messages, message.payload)))


@headwater.loop
async def five_slow_rounds(agent: headwater.AsyncSession, task: dict[str, Any]) -> None:
    """The same, as the kind for slow calls."""
    await five_rounds.body(agent, task)


if __name__ == "__main__":
    asyncio.run(run_client(five_rounds, five_slow_rounds))
