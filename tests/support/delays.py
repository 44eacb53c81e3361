"""Ways to hold up a function's task, which cannot use asyncio's timers."""

import asyncio
from contextvars import Context


async def held_up(seconds):
    """Wait for something that the turn does not record, as for a thread or a library's I/O."""
    if not seconds:
        await asyncio.sleep(0)
        return
    is_over = asyncio.get_running_loop().create_future()
    timer = call_later(seconds, lambda: is_over.done() or is_over.set_result(None))
    is_over.add_done_callback(lambda _: timer.cancel())
    await is_over


def call_later(seconds, callback):
    """A timer of the test itself."""
    return Context().run(asyncio.get_running_loop().call_later, seconds, callback)
