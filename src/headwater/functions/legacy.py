"""The two guesses on which programs of release 0.11.0 rely. This module gains no further case.

Such a program calls its model with ``ctx.run``, and may end a saga with another value than the
``Failed`` that ends its turn.
"""

from __future__ import annotations

import ast
import dis
import logging
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import cache, partial
from types import CodeType, FrameType
from typing import Any

from headwater.functions.sites import parse_source

log = logging.getLogger("headwater.node")

# Models.


def gets_conversation(call: partial[Any], messages: Iterable[object]) -> bool:
    """Whether an argument is a list that has a ``role`` dict, or one of these ``messages``."""
    lists = (each for each in (*call.args, *call.keywords.values()) if isinstance(each, list))
    items = [item for each in lists for item in each]
    if any(isinstance(each, dict) and "role" in each for each in items):
        return True
    return not set(map(id, items)).isdisjoint(map(id, messages))


def gets_only(call: partial[Any], user_text: str) -> bool:
    """Whether a call gets nothing but the user's text, or a way to stream. A call without any
    argument has captured what it needs, which may be a payment's key.
    """
    given = [*call.args, *call.keywords.values()]
    others = (each for each in given if not _may_stream(each))
    return bool(given) and all(type(each) is str and each == user_text for each in others)


def _may_stream(value: object) -> bool:
    with suppress(Exception):  # a user's `__getattr__` may raise anything
        return callable(value) or hasattr(value, "stream")
    return False


# Failures.


def has_returned_inside(frame: FrameType, line: int, left_at: int, *, is_helper: bool) -> bool:
    """Whether a finished frame may have returned a failure from within its ``with`` block at a
    line. It left the block at the instruction ``left_at``. A helper's failure may be a constant.
    """
    found = _statements_of(file := frame.f_code.co_filename)
    if (block := next((each for each in found["with"] if each[0] == line), None)) is None:
        text = "%s:%d has no `with`, so its saga keeps its calls although the turn has failed"
        log.warning(text, file, line)
        return False
    is_outside = any(frame.f_lineno in each and each[0] not in block for each in found["exit"])
    may_be_constant = is_helper and _has_returned_constant(frame, block)
    return not is_outside and (may_be_constant or _exits_with_value(frame.f_code, left_at))


def _has_returned_constant(frame: FrameType, block: range) -> bool:
    """None may also come from the function's end. It is a failure only beside other results."""
    found, code = _statements_of(frame.f_code.co_filename), frame.f_code
    earlier = (each for each in dis.get_instructions(code) if each.offset <= frame.f_lasti)
    *_, last = (each for each in earlier if each.opname != "RETURN_VALUE")
    if last.argrepr != "None":
        return any(each[0] in block for each in found["return constant"])
    lines = {line for *_, line in code.co_lines()}
    has_result = any(each[0] in lines for each in found["return value"])
    return has_result and any(each[0] in block for each in found["return None"])


def _exits_with_value(code: CodeType, offset: int) -> bool:
    """Each way out of a ``with`` has its own call of ``__exit__(None, None, None)``. Before it, a
    ``return`` swaps its value out of the way. True for bytecode of an unknown form.
    """
    earlier = (each for each in dis.get_instructions(code) if each.offset < offset)
    names = " ".join(each.opname for each in earlier if each.opname != "EXTENDED_ARG")
    names = names.replace("LOAD_COMMON_CONSTANT", "LOAD_CONST")  # Python 3.15 loads None so
    before, found, _ = names.rpartition("LOAD_CONST LOAD_CONST LOAD_CONST")
    return not found or before.endswith("SWAP ")


def read_source(file: str) -> None:
    """Read a file now, before a deploy replaces it."""
    _statements_of(file)


@cache
def _statements_of(file: str) -> defaultdict[str, list[range]]:
    """The lines of each ``with``, ``raise`` and ``return``."""
    found: defaultdict[str, list[range]] = defaultdict(list)
    for node in ast.walk(parse_source(file)):
        if isinstance(node, ast.With | ast.AsyncWith):
            found["with"] += [_lines(each.context_expr, node) for each in node.items]
        if isinstance(node, ast.Return | ast.Raise):
            found["exit"].append(_lines(node, node))
        if isinstance(node, ast.Return):
            is_none = ast.unparse(node) in ("return", "return None")
            found["return None" if is_none else "return value"].append(_lines(node, node))
            if isinstance(node.value, ast.Constant | ast.Tuple | ast.UnaryOp | None):
                found["return constant"].append(_lines(node, node))
    return found


def _lines(first: Any, last: Any) -> range:
    return range(first.lineno, last.end_lineno + 1)
