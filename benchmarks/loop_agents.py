"""The benchmark `loop`: the functions for ``headwater node run``, and the client."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from contextvars import Context
from typing import Any
from uuid import uuid4

import headwater
from benchmarks.engine_app import serve
from benchmarks.loop_load import CALLS_PER_WAIT, PATIENCE_S, WAIT_S, ask_model, check_size
from headwater import AsyncFunctionContext

_TOKENS_PER_S = 50
_TICK_S = 0.001
_RERUNS = 10

_runs: Counter[str] = Counter()
_run_s: defaultdict[str, list[float]] = defaultdict(list)
_blocks_s: list[float] = []
_watchers: list[asyncio.Task[None]] = []


@headwater.function
async def tool_loop(ctx: AsyncFunctionContext, task: dict[str, Any]) -> list[int]:
    """Returns the length of its conversation, and how often it was rerun."""
    _runs[ctx.agent_id] += 1
    for number in range(1, task["calls"] + 1):
        ctx.messages.append(await ctx.model(ask_model, ctx.messages))
        if task["waits"] and number % CALLS_PER_WAIT == 0:
            await ctx.sleep(f"{WAIT_S}s")
    return [sum(len(each["content"]) for each in ctx.messages), _runs.pop(ctx.agent_id) - 1]


@headwater.function
async def timed_reruns(ctx: AsyncFunctionContext, calls: int) -> float:
    """Returns the seconds of CPU time that its fastest rerun took."""
    began_s = time.thread_time()
    for _ in range(calls):
        ctx.messages.append(await ctx.model(ask_model, ctx.messages))
    _run_s[ctx.agent_id].append(time.thread_time() - began_s)
    for _ in range(_RERUNS):
        await ctx.sleep(f"{WAIT_S}s")
    return min(_run_s.pop(ctx.agent_id)[1:])


async def _watch() -> None:
    while True:
        began_s = time.monotonic()
        await asyncio.sleep(_TICK_S)
        _blocks_s.append(time.monotonic() - began_s - _TICK_S)


@headwater.function
async def watcher(ctx: AsyncFunctionContext, is_on: bool) -> float:
    """Starts or ends a task on the node's event loop. Returns how late that has been at most."""
    if is_on:
        _blocks_s.clear()
        _watchers.append(asyncio.create_task(_watch(), context=Context()))
    else:
        _watchers.pop().cancel()
    return max(_blocks_s, default=0.0)


@headwater.function
async def streamer(ctx: AsyncFunctionContext, task: dict[str, Any]) -> None:
    """A model that produces tokens at an even rate, and may stream them."""

    async def write() -> None:
        began_s = time.monotonic()
        for number in range(task["seconds"] * _TOKENS_PER_S):
            await asyncio.sleep(began_s + number / _TOKENS_PER_S - time.monotonic())
            if task["streams"]:
                await ctx.stream("token ")

    await ctx.model(write)


class LoopDriver:
    """Runs turns."""

    def __init__(self, hw: headwater.AsyncClient) -> None:
        self._hw = hw

    async def result(self, kind: str, task: Any, agent_id: str = "") -> Any:
        """Of a new agent."""
        await self._hw.start(agent_id := agent_id or uuid4().hex, kind=kind, task=task)
        return await self._hw.result(agent_id, timeout=PATIENCE_S)

    async def turns(self, count: int, calls: int, waits: bool) -> int:
        """Run turns side by side. Returns the most reruns that one had."""
        task = {"calls": calls, "waits": waits}
        results = await asyncio.gather(*(self.result("tool_loop", task) for _ in range(count)))
        for size, _ in results:
            check_size(size, calls)
        return max(reruns for _, reruns in results)

    async def stream(self, seconds: int, streams: bool) -> int:
        """The number of changes of an agent, each of which is one record."""
        task, agent_id = {"seconds": seconds, "streams": streams}, uuid4().hex
        await self.result("streamer", task, agent_id)
        return (await self._hw.get(agent_id)).version


async def _client() -> None:
    async with headwater.connect() as hw:
        await serve(LoopDriver(hw))


if __name__ == "__main__":
    asyncio.run(_client())
