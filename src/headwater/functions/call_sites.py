"""Where in its code a function uses its context.

The source answers three questions: which ``try`` statement or clause a line is in, whether a clause
names `Cancelled`, and whether a ``return`` or ``yield`` is inside a ``with`` statement.
"""

from __future__ import annotations

import ast
import asyncio
import linecache
import logging
import re
import sys
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from enum import Enum, auto
from functools import cache, lru_cache
from types import FrameType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from headwater.concurrency.threads import current_caller
from headwater.functions.checks.own_code import OwnCode

log = logging.getLogger("headwater.node")

_LIBRARIES = ("asyncio.", "headwater.")
_is_exit = re.compile(r"(?!_(Async)?GeneratorContextManager\.).*\b__a?exit__").fullmatch
"""``contextmanager`` only resumes a generator there, whose own clauses count."""
_FUNCTIONS = ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda


class Clause(Enum):
    """A part of the source that a line may be in."""

    TRY_WITH_FINALLY = auto()
    EXCEPT = auto()
    EXCEPT_CANCELLED = auto()
    FINALLY = auto()
    WITH_WITHOUT_RETURN = auto()
    WITH_RETURN = auto()
    RETURN_OR_RAISE = auto()


class Surroundings(NamedTuple):
    """The clean-up code around a line, including that around the start of its task (rule 5)."""

    error: BaseException | None = None
    """The exception that is being handled."""
    clauses: frozenset[Clause] = frozenset()
    starters: tuple[object, ...] = ()
    """The task that has started the running one, and those before it. Only in `started_in`."""

    @property
    def cleans_up(self) -> bool:
        """Whether the line is clean-up code."""
        return self.error is not None or Clause.FINALLY in self.clauses


class CallSite(NamedTuple):
    """``where`` is file and line. ``branch`` is the number of its task; the function's own has 0.
    ``in_handler``: an exception is being handled there, or it is an undo call.
    """

    where: str
    branch: int = 0
    in_handler: bool = False
    in_finally: bool = False
    catches_cancelled: bool = False

    @property
    def in_main(self) -> bool:
        """Whether it runs in the function's own task."""
        return not self.branch

    @property
    def cleans_up(self) -> bool:
        """Whether it makes its call even after a cancellation."""
        return self.in_handler or self.in_finally


started_in: ContextVar[Surroundings | None] = ContextVar("headwater_started_in", default=None)
"""Of the line that has started this task; None outside of a function."""
outer_error: ContextVar[BaseException | None] = ContextVar("headwater_outer_error", default=None)
"""What the caller of the whole step is handling, as a test may."""
_clean_up_tasks: WeakKeyDictionary[object, set[asyncio.Task[Any]]] = WeakKeyDictionary()
"""For each task, the unfinished tasks that its clean-up code has started."""


def surroundings_of(frame: FrameType | None) -> Surroundings:
    """For a frame of the running code."""
    inherited, error = started_in.get() or Surroundings(), sys.exception()
    if error is None or error is outer_error.get():
        error = inherited.error
    return Surroundings(error, inherited.clauses.union(*map(_clauses_at, users_frames(frame))))


def task_and_starters() -> tuple[object, ...]:
    """The running task, and the tasks of its function that have led to its start."""
    return *(started_in.get() or Surroundings()).starters, current_caller()


class TaskStarts:
    """A task factory that sets `started_in`. asyncio has no other hook at the start of a task."""

    def __init__(self, factory: Callable[..., Any] | None) -> None:
        self._factory = factory or _new_task

    @classmethod
    def install(cls, loop: asyncio.AbstractEventLoop) -> None:
        """Wrap the loop's own factory."""
        if not isinstance(factory := loop.get_task_factory(), cls):
            loop.set_task_factory(cls(factory))

    def __call__(self, loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> Any:
        """The new task copies the context as it is during this call."""
        if started_in.get() is None:
            return self._factory(loop, work, **options)

        def start(each: Any) -> Any:
            return self._factory(loop, each, **options)

        frame: FrameType | None = sys._getframe(1)
        while frame and _module_of(frame).startswith("asyncio."):
            frame = frame.f_back
        around = surroundings_of(frame)
        token = started_in.set(around._replace(starters=task_and_starters()))
        code = OwnCode.running()
        try:
            task = code.start_task(start, work, frame) if code else start(work)
        finally:
            started_in.reset(token)
        if around.cleans_up:
            started = _clean_up_tasks.setdefault(current_caller(), set())
            started.add(task)
            task.add_done_callback(started.discard)
        return task


def clean_up_tasks_of(task: object) -> list[asyncio.Task[Any]]:
    """The unfinished tasks that this one has started in clean-up code."""
    return list(_clean_up_tasks.get(task, ()))


def _new_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    return asyncio.Task(work, loop=loop, **options)


def users_frames(frame: FrameType | None) -> Iterator[FrameType]:
    """A frame and its callers, up to the start of its function or task."""
    while frame and not _module_of(frame).startswith(_LIBRARIES):
        yield frame
        frame = frame.f_back


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _clauses_at(frame: FrameType) -> frozenset[Clause]:
    code = frame.f_code
    return _clauses_around(code.co_filename, code.co_qualname, code.co_firstlineno, frame.f_lineno)


@lru_cache(4096)
def _clauses_around(file: str, function: str, first_line: int, line: int) -> frozenset[Clause]:
    """Only those within the function. An ``__exit__`` or ``__aexit__`` counts as ``finally``."""
    found = {
        clause
        for clause, blocks in clauses_of(file).items()
        if any(line in each and first_line not in each for each in blocks)
    }
    if _is_exit(function):
        found.add(Clause.FINALLY)
    return frozenset(found)


def block_around(frame: FrameType) -> str:
    """Names the ``finally`` or ``except`` block around a line by its number in its function, which
    a deploy keeps when it moves lines.
    """
    for clause, mark in (Clause.FINALLY, ""), (Clause.EXCEPT, "except "):
        for owner in users_frames(frame):
            if clause in _clauses_at(owner):
                code = owner.f_code
                lines = range(code.co_firstlineno, owner.f_lineno + 1)
                number = sum(each[0] in lines for each in clauses_of(code.co_filename)[clause])
                return f"{mark}{code.co_name} {number} "
    return "no block "


def may_return(file: str, line: int) -> bool:
    """False only if a ``with`` begins at this line, and has no ``return`` or ``yield``."""
    return all(each[0] != line for each in clauses_of(file)[Clause.WITH_WITHOUT_RETURN])


def has_exited_outside(frame: FrameType, line: int) -> bool:
    """Whether a finished frame has returned or raised outside of its ``with`` block at a line."""
    clauses = clauses_of(frame.f_code.co_filename)
    blocks = [each for each in clauses[Clause.WITH_RETURN] if each[0] == line]
    exits = (each[0] for each in clauses[Clause.RETURN_OR_RAISE] if frame.f_lineno in each)
    return any(each not in block for each in exits for block in blocks)


def awaits_in(task: Any, clause: Clause) -> bool:
    """Whether a suspended task is in such a clause."""
    frames = (e for e in suspended_frames(task) if not _module_of(e).startswith(_LIBRARIES))
    return any(clause in _clauses_at(each) for each in frames)


def suspended_frames(task: Any) -> Iterator[FrameType]:
    """The frames of a waiting task's coroutines, the outermost first."""
    work = task.get_coro()
    while frame := getattr(work, "cr_frame", None):
        yield frame
        work = work.cr_await


@cache
def clauses_of(file: str) -> dict[Clause, list[range]]:
    """The lines of each clause, as the file was at the first call."""
    found: dict[Clause, list[range]] = {each: [] for each in Clause}
    if not (tree := parse_source(file)).body:
        text = "%s has no source; a cancellation may skip the calls in its `finally` blocks"
        log.warning(text, file)
    for node in ast.walk(tree):
        for clause, block in _clauses_in(node):
            found[clause].append(range(block[0].lineno, block[-1].end_lineno + 1))
    return found


def parse_source(file: str) -> ast.Module:
    """Empty without a source."""
    try:
        return ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:
        return ast.Module([], [])


def _clauses_in(node: ast.AST) -> Iterator[tuple[Clause, list[Any]]]:
    if isinstance(node, ast.Try | ast.TryStar):
        if node.handlers:
            yield Clause.EXCEPT, node.handlers
        if node.finalbody:
            yield Clause.FINALLY, node.finalbody
            yield Clause.TRY_WITH_FINALLY, [node]
    elif isinstance(node, ast.ExceptHandler):
        if node.type and re.search(r"\bCancelled\b", ast.unparse(node.type)):
            yield Clause.EXCEPT_CANCELLED, [node]
    elif isinstance(node, ast.With | ast.AsyncWith):
        clause = Clause.WITH_RETURN if _has_return(node) else Clause.WITH_WITHOUT_RETURN
        for item in node.items:
            yield clause, [item.context_expr, node]
    elif isinstance(node, ast.Return | ast.Raise):
        yield Clause.RETURN_OR_RAISE, [node]


def _has_return(node: ast.AST) -> bool:
    """That of a local function does not leave the block."""
    own = (each for each in ast.iter_child_nodes(node) if not isinstance(each, _FUNCTIONS))
    return isinstance(node, ast.Return | ast.Yield | ast.YieldFrom) or any(map(_has_return, own))
