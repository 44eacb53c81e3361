"""A profile function for a function's own tasks or thread, beside any other profiler.

It slows the code down that it sees, so it is removed during calls, and between a task's steps.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine, Generator
from types import FrameType
from typing import Any, TypeVar

T = TypeVar("T")


class CallWatch:
    """Reports each call of a built-in function with one of these ``names``, before it is made."""

    def __init__(self, names: frozenset[str], report: Callable[[FrameType, Any], None]) -> None:
        self._names, self._report = names, report
        self._former: Any = None

    def run(self, call: Callable[..., T], *args: Any) -> T:
        """Watch this thread during a call."""
        if sys.getprofile() == self._see:  # an eager task begins within the step of its parent
            return call(*args)
        self.begin()
        try:
            return call(*args)
        finally:
            self.end()

    def begin(self) -> None:
        """A profiler in C cannot be restored, so it stays."""
        self._former = sys.getprofile()
        if self._former is None or callable(self._former):
            sys.setprofile(self._see)

    def end(self) -> None:
        """An exception of ``report`` has removed the hook. A profiler that began since stays."""
        if sys.getprofile() in (None, self._see):
            sys.setprofile(self._former)

    def _see(self, frame: FrameType, event: str, called: Any) -> None:
        if event == "c_call" and called.__name__ in self._names:
            self._report(frame, called)
        if callable(self._former):
            self._former(frame, event, called)


async def unwatched[T](work: Coroutine[Any, Any, T]) -> T:
    """Make a call of a plain function. ``work`` never yields."""
    if not isinstance(watch := getattr(sys.getprofile(), "__self__", None), CallWatch):
        return await work
    watch.end()
    try:
        return await work
    finally:
        watch.begin()


class WatchedSteps(Coroutine[Any, Any, Any], Generator[Any, Any, Any]):
    """Stands for a coroutine, with all its attributes, and watches each of its steps."""

    def __init__(self, watch: CallWatch, work: Coroutine[Any, Any, Any]) -> None:
        self._watch, self._work = watch, work

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)

    def __await__(self) -> Generator[Any, Any, Any]:
        return self

    def send(self, value: Any) -> Any:
        """See `Coroutine`."""
        return self._watch.run(self._work.send, value)

    def throw(self, *error: Any) -> Any:
        """See `Coroutine`."""
        return self._watch.run(self._work.throw, *error)

    def close(self) -> None:
        """See `Coroutine`."""
        self._work.close()
