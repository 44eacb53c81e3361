"""Refuses asyncio's timers in a function's own code.

A rerun gets its recorded results at once, so a timeout or a race would end differently there.
"""

from __future__ import annotations

import asyncio
import math
import sys
from collections.abc import Callable
from functools import partial
from itertools import dropwhile, takewhile
from types import FrameType
from typing import Any

from headwater.functions.checks.own_code import OwnCode, is_entry, is_stepping, package_of, stack_of

_TIMER_PACKAGES = frozenset(
    {"asyncio", "anyio", "async_timeout", "contextlib", "stamina", "tenacity"}
)
"""These set timers for their callers, and never for themselves."""
_ADVICE = (
    "a function cannot use asyncio's timers outside its calls, since a rerun gets its recorded "
    "results at once. Put the timeout, retry or sleep inside the function that you pass to "
    "ctx.run() or ctx.read(). To wait, write `await ctx.sleep(...)`, or pass timeout= to "
    "ctx.receive(), ctx.ask() or ctx.gather(). If turns are already past this line, add a wait "
    "only under ctx.since()"
)


def refuse_timers(loop: asyncio.AbstractEventLoop) -> None:
    """Check each timer of this loop from now on. In uvloop, neither method is the other's base."""
    if "call_at" not in vars(loop):
        for name in ("call_at", "call_later"):
            setattr(loop, name, partial(_set_timer, getattr(loop, name)))


def _set_timer(set_timer: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    code = OwnCode.running()
    # `anyio.sleep_forever` sets a timer that never fires.
    if code and args[:1] != (math.inf,) and (line := _line_of_timer(code, sys._getframe(1))):
        code.refuse(f"{line}: {_ADVICE}")
    return set_timer(*args, **options)


def _line_of_timer(code: OwnCode, caller: FrameType) -> str | None:
    """None if the timer is Headwater's, or a library's own."""
    frames = takewhile(lambda each: not is_stepping(each), stack_of(caller))
    setter = next(dropwhile(lambda each: package_of(each) in _TIMER_PACKAGES, frames), None)
    if setter is None or code.has_frame(setter) or is_entry(setter):
        return code.line_of(caller)
    is_awaited = setter is not caller  # unlike a callback that a library schedules
    return code.line_of(caller) if is_awaited and _wraps_helper(code, setter) else None


def _wraps_helper(code: OwnCode, frame: FrameType) -> bool:
    """Whether a library was given one of the user's async functions, as a retry decorator is."""
    for each in stack_of(frame):
        if code.has_frame(each) or package_of(each) in ("asyncio", "headwater"):
            break
        if any(map(code.has_function, each.f_locals.values())):
            return True
    return False
