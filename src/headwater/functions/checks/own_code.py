"""Whether the running line is a function's own code, which every rerun of its turn repeats.

That is the function, its helpers and its tasks. It is not its calls, a library, or what a library
or the interpreter calls back, such as a field's ``default_factory``, a log filter or a finalizer.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from types import CodeType, FrameType, FunctionType, MethodType
from typing import Any, NoReturn, TypeVar
from weakref import WeakKeyDictionary, ref

from headwater.functions.checks.profiling import CallWatch, WatchedSteps
from headwater.producer.effects.blocks import running_call

T = TypeVar("T")

_PASSING_ON = frozenset({"asyncio", "anyio", "contextlib"})
"""These only run the code that they are given."""
_STEPPING = asyncio.Handle._run.__code__, CallWatch.run.__code__

_running: ContextVar[OwnCode | None] = ContextVar("headwater_own_code", default=None)


class OwnCode:
    """For one run. ``refuse`` gets the text of an error, and unwinds the function."""

    def __init__(self, body: Any, context: object, refuse: Callable[[str], NoReturn]) -> None:
        self._body, self._context, self.refuse = body, context, refuse
        inner = inspect.unwrap(body)
        self._code, self._package = inner.__code__, str(inner.__module__).partition(".")[0]
        self._file: str = self._code.co_filename
        self._task_lines: WeakKeyDictionary[object, str] = WeakKeyDictionary()
        """For each task that this code has started, the line that did so."""
        self.watch: CallWatch | None = None
        """Sees this code, if the clock is refused."""

    @staticmethod
    def running() -> OwnCode | None:
        """Of the function in whose context the caller runs; None within a call."""
        return None if running_call.get() else _running.get()

    def call(self, *arguments: Any) -> Any:
        """Call a plain function."""
        _running.set(self)
        return self.watch.run(self._enter, arguments) if self.watch else self._enter(arguments)

    def call_async(self, *arguments: Any) -> Any:
        """Call an async function."""
        _running.set(self)
        return self._watched(self._enter_async(arguments))

    def _enter(self, arguments: tuple[Any, ...]) -> Any:
        return self._body(*arguments)

    async def _enter_async(self, arguments: tuple[Any, ...]) -> Any:
        return await self._body(*arguments)

    def _watched(self, work: Any) -> Any:
        return work if self.watch is None else WatchedSteps(self.watch, work)

    def start_task(self, start: Callable[[Any], T], work: Any, frame: FrameType | None) -> T:
        """The code of ``frame`` starts a task. A library's task may come to the user's code."""
        starter = next((e for e in stack_of(frame) if package_of(e) not in _PASSING_ON), None)
        is_own = starter is not None and self.has_frame(starter)
        if starter and not is_own and package_of(starter) == "headwater":
            return start(work)
        task = start(self._watched(work))
        if is_own and (line := self.line_of(starter)):
            self._task_lines[task] = line
        return task

    def line_of(self, frame: FrameType | None) -> str | None:
        """The user's innermost file and line, if the function's own code has led to this frame."""
        line, callee = None, None
        for each in stack_of(frame):
            if is_entry(each):
                return line or f"{self._code.co_filename}:{self._code.co_firstlineno}"
            if is_stepping(each):
                started_at = self._task_lines.get(asyncio.current_task() or self)
                return started_at and (line or started_at)
            if self.has_frame(each):
                if _interrupts(each):
                    return None
                line, callee = line or f"{each.f_code.co_filename}:{each.f_lineno}", each
                if any(value is self._context for value in each.f_locals.values()):
                    return line  # also under a library's decorator, or in a task that it starts
            elif package_of(each) == "headwater" or (callee and _calls_back(each, callee)):
                return None
        return None

    def has_frame(self, frame: FrameType) -> bool:
        """Whether a frame runs the user's code, and not a library's."""
        return self._is_users(frame.f_code, frame.f_globals)

    def has_function(self, value: object) -> bool:
        """Whether a value is an async function or method of the user's."""
        function = value.__func__ if type(value) is MethodType else value
        if type(function) is not FunctionType or not _is_async(function.__code__):
            return False
        return self._is_users(function.__code__, function.__globals__)

    def _is_users(self, code: CodeType, names: dict[str, Any]) -> bool:
        file, module = code.co_filename, str(names.get("__name__"))
        if file.startswith("<"):  # generated, like a dataclass's __init__, unless by `python -c`
            return file == self._file and code.co_name != "__init__"
        if (package := module.partition(".")[0]) == "headwater":
            return file == self._file
        return package == self._package or not _is_installed(file, module)


def stack_of(frame: FrameType | None) -> Iterator[FrameType]:
    """A frame and all its callers."""
    while frame:
        yield frame
        frame = frame.f_back


def is_entry(frame: FrameType) -> bool:
    """Whether the frame calls a function's body."""
    return frame.f_code in (OwnCode._enter.__code__, OwnCode._enter_async.__code__)


def is_stepping(frame: FrameType) -> bool:
    """Whether the frame calls a task's step or a callback, so that its callers are unrelated."""
    return frame.f_code in _STEPPING


def package_of(frame: FrameType) -> str:
    """The top-level package of a frame's code."""
    return str(frame.f_globals.get("__name__")).partition(".")[0]


@cache
def _is_installed(file: str, module: str) -> bool:
    """``pip install --target`` uses any directory, and leaves its ``.dist-info`` there."""
    path = Path(file)
    if module.partition(".")[0] in sys.stdlib_module_names:
        return True
    if not {"site-packages", "dist-packages"}.isdisjoint(path.parts):
        return True
    depth = module.count(".")
    if path.stem == "__init__":  # a package's file is one folder deeper
        depth += 1
    return any(any(root.glob("*.dist-info")) for root in path.parents[depth : depth + 1])


def _is_async(code: CodeType) -> bool:
    return bool(code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR))


def _calls_back(library: FrameType, callee: FrameType) -> bool:
    """A library that awaits the user's code only wraps it, as a decorator does."""
    return package_of(library) not in _PASSING_ON and not _is_async(callee.f_code)


def _interrupts(frame: FrameType) -> bool:
    """Whether the collector or a signal has called this, and not the frame before it."""
    code = frame.f_code
    if code.co_name == "__del__" or isinstance(sys.exception(), GeneratorExit):
        return True
    arguments = map(frame.f_locals.get, code.co_varnames[: code.co_argcount])
    return any(each is frame.f_back or _is_dead_reference(each) for each in arguments)


def _is_dead_reference(value: Any) -> bool:
    return issubclass(type(value), ref) and value() is None
