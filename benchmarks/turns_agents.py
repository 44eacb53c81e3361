"""The benchmark `turns`: the functions for ``headwater node run``, and the client."""

from __future__ import annotations

import asyncio
import time
from uuid import uuid4

import headwater
from benchmarks.engine_app import serve
from headwater import AsyncFunctionContext

_PATIENCE_S = 600


async def double(number: int) -> int:
    """The recorded call. It is not declared idempotent, so its intent is stored too."""
    return 2 * number


@headwater.function
async def child(ctx: AsyncFunctionContext, number: int) -> int:
    """Returns at once."""
    return 2 * number


@headwater.function
async def children(ctx: AsyncFunctionContext, size: int) -> list[int]:
    """Starts all children, and waits for them."""
    return await ctx.gather([await ctx.spawn(child, number) for number in range(size)])


@headwater.function
async def sequential_calls(ctx: AsyncFunctionContext, size: int) -> list[int]:
    """Makes one call after the other."""
    return [await ctx.run(double, number) for number in range(size)]


@headwater.function
async def parallel_calls(ctx: AsyncFunctionContext, size: int) -> list[int]:
    """Makes all calls at once."""
    return await asyncio.gather(*(ctx.run(double, number) for number in range(size)))


class TurnsDriver:
    """Runs and times turns."""

    def __init__(self, hw: headwater.AsyncClient) -> None:
        self._hw = hw

    async def turns(self, kind: str, size: int, count: int) -> float:
        """The seconds that ``count`` agents take, one after the other."""
        began_s = time.monotonic()
        for _ in range(count):
            await self._hw.start(agent_id := uuid4().hex, kind=kind, task=size)
            if await self._hw.result(agent_id, timeout=_PATIENCE_S) != list(range(0, 2 * size, 2)):
                raise RuntimeError(f"{kind} of size {size} returned a wrong result")
        return time.monotonic() - began_s


async def _client() -> None:
    async with headwater.connect() as hw:
        await serve(TurnsDriver(hw))


if __name__ == "__main__":
    asyncio.run(_client())
