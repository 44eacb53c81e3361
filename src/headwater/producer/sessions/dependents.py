"""Finds the threads and tasks that wait for the running one, so that a mutex can detect deadlocks.

asyncio's graph of waits leaves out threads, so this module follows the callbacks of futures and
reads the stacks of threads. It sees ``await``, ``gather``, ``wait``, ``wait_for``, ``shield``, task
groups, ``to_thread``, executors and ``join``. It misses other waits, as on an event or a queue; the
mutex's timeout ends those.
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
"""The functions of `threading` and `concurrent.futures` in which a thread waits for others."""


class Dependents:
    """The callers that cannot continue until ``caller``, the running one, does.

    ``blocks`` says whether it blocks its thread, and so every task of that thread's event loop.
    """

    def __init__(self, caller: Caller, *, blocks: bool) -> None:
        self._blocked_loop = asyncio._get_running_loop() if blocks else None
        self._stalled: dict[int, object] = {}
        """The threads, tasks and futures that cannot finish before ``caller``, by their ids."""
        to_visit: list[object] = [caller, threading.current_thread(), *_current_executor_job()]
        while to_visit:
            stalled = to_visit.pop()
            if id(stalled) not in self._stalled:
                self._stalled[id(stalled)] = stalled
                to_visit += _woken_by(stalled)

    def __contains__(self, caller: Caller) -> bool:
        if id(caller) in self._stalled:
            return True
        if isinstance(caller, threading.Thread):
            return any(id(awaited) in self._stalled for awaited in _blocked_on(caller))
        return caller.get_loop() is self._blocked_loop


def _woken_by(future: object) -> Iterator[object]:
    """The futures and tasks that asyncio completes or wakes when ``future`` is done."""
    # asyncio keeps pairs of a callback and its context; concurrent.futures keeps plain callbacks.
    callbacks = [callback for callback, _ in getattr(future, "_callbacks", None) or ()]
    for callback in (*callbacks, *getattr(future, "_done_callbacks", ())):
        for referent in _referents(callback):
            if isinstance(referent, asyncio.TaskGroup):  # it waits only at the end of its block
                referent = getattr(referent, "_on_completed_fut", None)
            if isinstance(referent, _FUTURES) and not referent.done():
                yield referent


def _referents(callback: object) -> Iterator[object]:
    """The object that a callback is bound to. For asyncio's own callbacks, also their arguments and
    the variables of their closures.
    """
    yield getattr(callback, "__self__", None)
    function = callback.func if isinstance(callback, partial) else callback
    if (getattr(function, "__module__", None) or "").startswith("asyncio."):
        yield from getattr(callback, "args", ())
        for cell in getattr(function, "__closure__", None) or ():
            with suppress(ValueError):  # an empty cell
                yield cell.cell_contents


def _current_executor_job() -> Iterator[object]:
    """The future of the executor's job that this thread runs, if any."""
    for frame in _frames(sys._getframe(), "concurrent.futures.thread"):
        if frame.f_code.co_qualname == "_WorkItem.run":
            yield getattr(frame.f_locals.get("self"), "future", None)


def _blocked_on(thread: threading.Thread) -> Iterator[object]:
    """The futures and threads that ``thread`` waits for."""
    for frame in _frames(newest_frame(thread), "threading", "concurrent.futures._base"):
        if frame.f_code.co_name not in _THREAD_WAITS:
            continue
        variables = frame.f_locals
        if awaited := variables.get("self"):  # a method, such as Thread.join or Future.result
            yield awaited
        futures = variables.get("fs")  # the parameter of wait() and as_completed()
        if isinstance(futures, set | list):
            yield from tuple(futures)


def _frames(frame: FrameType | None, *modules: str) -> Iterator[FrameType]:
    """The frames of a stack that run code of these modules."""
    while frame is not None:
        if frame.f_globals.get("__name__") in modules:
            yield frame
        frame = frame.f_back
