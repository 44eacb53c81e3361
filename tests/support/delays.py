"""Ways to hold up a function's task, which cannot use asyncio's timers."""

import asyncio
from contextvars import Context


async def forever():
    await asyncio.Event().wait()


async def held_up(seconds):
    """Wait for something that the turn does not record, as for a thread or a library's I/O."""
    if not seconds:
        await asyncio.sleep(0)
        return
    timer = call_later(seconds, (is_over := asyncio.Event()).set)
    try:
        await is_over.wait()
    finally:
        timer.cancel()


def call_later(seconds, callback):
    """A timer of the test itself."""
    return Context().run(asyncio.get_running_loop().call_later, seconds, callback)
