"""The life of :mod:`benchmarks.lives_agents`, written as a function."""

from __future__ import annotations

import asyncio
from typing import Any

import headwater
from benchmarks.lives_agents import run_client
from benchmarks.lives_load import call_model, digest


@headwater.function
async def five_calls(ctx: headwater.AsyncFunctionContext, task: dict[str, Any]) -> str:
    """Calls the model five times, and then waits for a message."""
    return await _life(ctx, task)


@headwater.function
async def five_slow_calls(ctx: headwater.AsyncFunctionContext, task: dict[str, Any]) -> str:
    """The same, as the kind for slow calls."""
    return await _life(ctx, task)


async def _life(ctx: headwater.AsyncFunctionContext, task: dict[str, Any]) -> str:
    for turn in range(task["turns"]):
        ctx.messages.append(await ctx.model(call_model, ctx.agent_id, turn))
    message = await ctx.receive("user")
    return digest(task["text"], ctx.messages, message.payload)


if __name__ == "__main__":
    asyncio.run(run_client(five_calls, five_slow_calls))
