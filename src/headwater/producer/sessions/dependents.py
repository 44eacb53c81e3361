"""The threads and tasks that wait for the running one.

asyncio's graph of waits leaves out threads, so this follows the callbacks of futures and reads the
stacks of threads. It sees ``await``, ``gather``, ``wait``, ``wait_for``, ``shield``, task
groups, ``to_thread``, executors and ``join``. Other waits, as on an event or a queue, are not
found; a turn's timeout ends those.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from types import FrameType

from headwater.concurrency.threads import Caller, newest_frame

_FUTURES = (asyncio.Future, concurrent.futures.Future)
_THREAD_WAITS = ("join", "result", "exception", "wait", "as_completed", "result_iterator")


class Dependents:
    """The callers that cannot continue before ``caller``, which is running, does. ``blocks``:
    whether it blocks its thread, and so every task of that thread's event loop.
    """

    def __init__(self, caller: Caller, *, blocks: bool) -> None:
        self._blocked_loop = asyncio._get_running_loop() if blocks else None
        self._found: dict[int, object] = {}
        left: list[object] = [caller, threading.current_thread(), *_own_work()]
        while left:
            each = left.pop()
            if id(each) not in self._found:
                self._found[id(each)] = each
                left += _woken_by(each)

    def __contains__(self, caller: Caller) -> bool:
        if id(caller) in self._found:
            return True
        if isinstance(caller, threading.Thread):
            return any(id(each) in self._found for each in _blocked_on(caller))
        return caller.get_loop() is self._blocked_loop


def _woken_by(future: object) -> Iterator[object]:
    """The futures and tasks that asyncio completes or wakes when ``future`` is done."""
    callbacks = [callback for callback, _ in getattr(future, "_callbacks", None) or ()]
    for callback in (*callbacks, *getattr(future, "_done_callbacks", ())):
        for each in _referents(callback):
            if isinstance(each, asyncio.TaskGroup):  # which waits only at the end of its block
                each = getattr(each, "_on_completed_fut", None)
            if isinstance(each, _FUTURES) and not each.done():
                yield each


def _referents(callback: object) -> Iterator[object]:
    """What a callback of asyncio's own is bound to."""
    yield getattr(callback, "__self__", None)
    function = callback.func if isinstance(callback, partial) else callback
    if (getattr(function, "__module__", None) or "").startswith("asyncio."):
        yield from getattr(callback, "args", ())
        for cell in getattr(function, "__closure__", None) or ():
            with suppress(ValueError):  # an empty cell
                yield cell.cell_contents


def _own_work() -> Iterator[object]:
    """The future of the executor's job that this thread runs, if any."""
    for frame in _frames(sys._getframe(), "concurrent.futures.thread"):
        if frame.f_code.co_qualname == "_WorkItem.run":
            yield getattr(frame.f_locals.get("self"), "future", None)


def _blocked_on(thread: threading.Thread) -> Iterator[object]:
    """The futures and threads that ``thread`` waits for."""
    for frame in _frames(newest_frame(thread), "threading", "concurrent.futures._base"):
        names = frame.f_locals if frame.f_code.co_name in _THREAD_WAITS else {}
        yield from filter(None, [names.get("self")])
        if isinstance(several := names.get("fs"), set | list):
            yield from tuple(several)


def _frames(frame: FrameType | None, *modules: str) -> Iterator[FrameType]:
    """The frames of a stack that run code of these modules."""
    while frame is not None:
        if frame.f_globals.get("__name__") in modules:
            yield frame
        frame = frame.f_back
