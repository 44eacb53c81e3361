"""Where in its code a function uses its context. Only the source tells a ``finally`` block."""

from __future__ import annotations

import ast
import linecache
from functools import cache
from types import FrameType
from typing import Any, NamedTuple

_LIBRARIES = ("asyncio.", "headwater.")


class CallSite(NamedTuple):
    """``where`` is file and line. ``in_handler``: an exception is being handled there.
    ``branch`` numbers the tasks by their first use of the context; the function's own has 0.
    """

    where: str
    branch: int = 0
    in_handler: bool = False
    in_finally: bool = False

    @property
    def in_main(self) -> bool:
        """Whether it runs in the function's own task."""
        return not self.branch

    @property
    def cleans_up(self) -> bool:
        """Whether it makes its call even after a cancellation."""
        return self.in_handler or self.in_finally


def runs_in(frame: FrameType | None, clause: str) -> bool:
    """Whether a user's frame, or a caller of it, is in an ``except`` or ``finally`` clause."""
    while frame and not frame.f_globals.get("__name__", "").startswith(_LIBRARIES):
        if _is_in(frame, clause):
            return True
        frame = frame.f_back
    return False


def awaits_in(task: Any, clause: str) -> bool:
    """Whether a suspended task is in an ``except`` or ``finally`` clause. It may be in either in
    the exit of a context manager, or if the source is missing.
    """
    work = task.get_coro()
    while frame := getattr(work, "cr_frame", None):
        code, work = frame.f_code, work.cr_await
        if not frame.f_globals.get("__name__", "").startswith(_LIBRARIES):
            is_unknown = code.co_name == "__aexit__" or not clauses_of(code.co_filename)
            if is_unknown or _is_in(frame, clause):
                return True
    return False


def _is_in(frame: FrameType, clause: str) -> bool:
    blocks = clauses_of(frame.f_code.co_filename).get(clause, ())
    return any(frame.f_lineno in b and frame.f_code.co_firstlineno not in b for b in blocks)


def has_returned_inside(frame: FrameType, line: int) -> bool:
    """Whether a finished frame may have returned from within its ``with`` block at a line."""
    found = clauses_of(frame.f_code.co_filename)
    if (block := next((each for each in found.get("with", ()) if each[0] == line), None)) is None:
        return True
    is_outside = any(frame.f_lineno in each and each[0] not in block for each in found["exit"])
    return not is_outside and any(each[0] in block for each in found["exit"])


@cache
def clauses_of(file: str) -> dict[str, list[range]]:
    """The lines of each such clause, as the file was at the first call. Empty without a source."""
    source = "".join(linecache.getlines(file))
    found: dict[str, list[range]] = {"except": [], "finally": [], "with": [], "exit": []}
    try:
        for node in ast.walk(ast.parse(source)):
            for clause, block in _clauses_in(node):
                found[clause] += [range(block[0].lineno, block[-1].end_lineno + 1)] if block else []
    except SyntaxError:
        return {}
    return found if source else {}


def _clauses_in(node: ast.AST) -> list[tuple[str, list[Any]]]:
    if isinstance(node, ast.Try | ast.TryStar):
        return [("except", node.handlers), ("finally", node.finalbody)]
    if isinstance(node, ast.With | ast.AsyncWith):
        return [("with", [each.context_expr, node]) for each in node.items]
    return [("exit", [node])] if isinstance(node, ast.Return | ast.Raise) else []
