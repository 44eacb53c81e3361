"""Where in its code a function uses its context."""

from __future__ import annotations

import ast
import linecache
from functools import cache
from types import FrameType
from typing import NamedTuple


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
    while frame and not frame.f_globals.get("__name__", "").startswith(("asyncio.", "headwater.")):
        code = frame.f_code
        for lines in finally_blocks(code.co_filename):
            if frame.f_lineno in lines and code.co_firstlineno not in lines:
                return True
        frame = frame.f_back
    return False


@cache
def finally_blocks(file: str) -> list[range]:
    """The lines of each such block, as the file was at the first call."""
    source = "".join(linecache.getlines(file))
    try:
        nodes = ast.walk(ast.parse(source if "finally" in source else ""))
    except SyntaxError:
        return []
    blocks = [each.finalbody for each in nodes if isinstance(each, ast.Try | ast.TryStar)]
    return [range(each[0].lineno, (each[-1].end_lineno or 0) + 1) for each in blocks if each]
