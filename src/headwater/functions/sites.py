"""Where in its code a function uses its context."""

from __future__ import annotations

import ast
import linecache
from functools import cache
from types import FrameType
from typing import Any, NamedTuple

_LIBRARIES = ("asyncio.", "headwater.")


class CallSite(NamedTuple):
    """``where`` is file and line. ``in_handler``: an exception is being handled there.
    ``in_main``: the code runs in the function's own task.
    """

    where: str
    in_main: bool = True
    in_handler: bool = False
    in_finally: bool = False

    @property
    def cleans_up(self) -> bool:
        """Whether it makes its call even after a cancellation."""
        return self.in_handler or self.in_finally


def is_in_finally(frame: FrameType | None) -> bool:
    """Whether a frame of the user's code, or a caller of it, is in a ``finally`` block. Without an
    exception, only the source tells.
    """
    while frame and not frame.f_globals.get("__name__", "").startswith(_LIBRARIES):
        if _is_in(frame, "finally"):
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


@cache
def clauses_of(file: str) -> dict[str, list[range]]:
    """The lines of each such clause, as the file was at the first call. Empty without a source."""
    source = "".join(linecache.getlines(file))
    try:
        nodes = ast.walk(ast.parse(source if "try" in source else ""))
    except SyntaxError:
        return {}
    found: dict[str, list[range]] = {"except": [], "finally": []} if source else {}
    for node in (each for each in nodes if isinstance(each, ast.Try | ast.TryStar)):
        for clause, block in (("except", node.handlers), ("finally", node.finalbody)):
            if block:
                found[clause].append(range(block[0].lineno, (block[-1].end_lineno or 0) + 1))
    return found
