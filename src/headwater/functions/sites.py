"""Where in its code a function uses its context. Only the source tells a ``finally`` block, and
what would follow a call that has not returned.
"""

from __future__ import annotations

import ast
import dis
import linecache
import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, lru_cache
from types import CodeType, FrameType
from typing import Any, NamedTuple
from zlib import crc32

UNDO_AHEAD, HANDLER_AHEAD = "an undo", "a handler"
"""For `runs_in`: the lines before a clean-up that undoes them, and before one that may."""
UNDO_LINE_AHEAD = "an undo line"
"""For `runs_in`: the lines of `UNDO_AHEAD` whose clean-up is a ``saga.undo``."""
OWES_FINALLY = "owes finally"
"""For `awaits_in`: a ``try`` statement whose ``finally`` block makes a call."""
_MOST_PARSES = 10
CONTEXT_NAMES = frozenset({"ctx", "context"})
_LIBRARIES = ("asyncio.", "headwater.")
_OPERATIONS = frozenset({"run", "ask", "receive", "sleep"})


class CallSite(NamedTuple):
    """``where`` is file and line. ``in_handler``: an exception is being handled there.
    ``branch`` is the number of its task; the function's own has 0. What it precedes is looked up
    for idempotent calls alone, ``block`` (see :func:`place_in_handler`) for values and clean-up
    calls, and ``code`` (see :func:`code_digests`) for non-idempotent calls, undo calls, calls in
    ``finally``, and a clean-up's calls that may get a UUID.
    """

    where: str
    branch: int = 0
    in_handler: bool = False
    in_finally: bool = False
    catches_cancelled: bool = False
    precedes_undo: bool = False
    precedes_undo_line: bool = False
    precedes_handler: bool = False
    block: str = ""
    code: dict[str, int] | None = None

    @property
    def line(self) -> str:
        """Without the file, whose path may differ between nodes."""
        return self.where.rpartition(":")[2]

    @property
    def in_main(self) -> bool:
        """Whether it runs in the function's own task."""
        return not self.branch

    @property
    def cleans_up(self) -> bool:
        """Whether it makes its call even after a cancellation."""
        return self.in_handler or self.in_finally


def runs_in(frame: FrameType | None, clause: str) -> bool:
    """Whether a user's frame, or a caller of it, is in a clause such as ``finally``."""
    return any(_is_in(each, clause) for each in _users_frames(frame))


def _users_frames(frame: FrameType | None) -> Iterator[FrameType]:
    while frame and not frame.f_globals.get("__name__", "").startswith(_LIBRARIES):
        yield frame
        frame = frame.f_back


def code_digests(frame: FrameType, body: CodeType) -> dict[str, int]:
    """For an agent's function, and each one that has led to a frame. Two results differ at a key
    only after a deploy. Comments and line numbers do not count.
    """
    digests = {"": _digest_of(body)}
    for each in _users_frames(frame):
        if (code := each.f_code).co_name.startswith("<"):
            continue  # a lambda or comprehension is part of the function around it
        namesakes = clauses_of(code.co_filename).get(f"def {code.co_name}", ())
        number = sum(lines[0] < code.co_firstlineno for lines in namesakes)
        name = f"{each.f_globals.get('__name__')}.{code.co_qualname}:{number}"
        digests[f"{crc32(name.encode()):x}"] = _digest_of(code)
    return digests


@lru_cache(maxsize=1024)
def _digest_of(code: CodeType) -> int:
    literals = [each for each in code.co_consts if isinstance(each, str | int | float | tuple)]
    literals += [_digest_of(each) for each in code.co_consts if isinstance(each, CodeType)]
    return crc32(code.co_code + repr((code.co_names, code.co_freevars, literals)).encode())


def place_in_handler(frame: FrameType) -> str:
    """A place in a ``finally`` or ``except`` block, without line numbers; empty outside of one. It
    counts the blocks in their function, and the values in the block or in its helper.
    """
    clause, mark = ("finally", "") if runs_in(frame, "finally") else ("except", "except ")
    owner = next((each for each in _users_frames(frame) if _is_in(each, clause)), None)
    if owner is None:
        return ""
    blocks = _starts_before(owner, clause)
    draws = _starts_before(frame, "value", max(blocks) if frame is owner else 0)
    return f"{mark}{owner.f_code.co_name} {len(blocks)} {frame.f_code.co_name} {len(draws)}"


def _starts_before(frame: FrameType, clause: str, first: int = 0) -> list[int]:
    lines = range(max(first, frame.f_code.co_firstlineno), frame.f_lineno + 1)
    found = clauses_of(frame.f_code.co_filename).get(clause, ())
    return [each[0] for each in found if each[0] in lines]


def awaits_in(task: Any, clause: str, *, if_unknown: bool = True) -> bool:
    """Whether a suspended task is in a clause such as ``except`` or ``finally``. That is unknown
    in the exit of a context manager, or if the source is missing.
    """
    for frame in suspended_frames(task):
        code = frame.f_code
        if not frame.f_globals.get("__name__", "").startswith(_LIBRARIES):
            is_unknown = code.co_name == "__aexit__" or not clauses_of(code.co_filename)
            if (is_unknown and if_unknown) or _is_in(frame, clause):
                return True
    return False


def suspended_frames(task: Any) -> Iterator[FrameType]:
    """The frames of a waiting task's coroutines, the outermost first."""
    work = task.get_coro()
    while frame := getattr(work, "cr_frame", None):
        yield frame
        work = work.cr_await


def _is_in(frame: FrameType, clause: str) -> bool:
    blocks = clauses_of(frame.f_code.co_filename).get(clause, ())
    return any(frame.f_lineno in b and frame.f_code.co_firstlineno not in b for b in blocks)


def has_returned_inside(frame: FrameType, line: int, left_at: int, *, is_helper: bool) -> bool:
    """Whether a finished frame may have returned a failure from within its ``with`` block at a
    line. It left the block at the instruction ``left_at``. A helper's failure may be a constant.
    """
    found = clauses_of(frame.f_code.co_filename)
    if (block := next((each for each in found.get("with", ()) if each[0] == line), None)) is None:
        return True
    is_outside = any(frame.f_lineno in each and each[0] not in block for each in found["exit"])
    may_be_constant = is_helper and _has_returned_constant(frame, block)
    return not is_outside and (may_be_constant or _exits_with_value(frame.f_code, left_at))


def _has_returned_constant(frame: FrameType, block: range) -> bool:
    """None may also come from the function's end. It is a failure only beside other results."""
    found, code = clauses_of(frame.f_code.co_filename), frame.f_code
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
    before, found, _ = names.rpartition("LOAD_CONST LOAD_CONST LOAD_CONST")
    return not found or before.endswith("SWAP ")


@cache
def clauses_of(file: str) -> dict[str, list[range]]:
    """The lines of each such clause, as the file was at the first call. Empty without a source."""
    source = "".join(linecache.getlines(file))
    found: dict[str, list[range]] = defaultdict(list, exit=[])
    try:
        for node in ast.walk(_parse(source)):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                _look_ahead(node.body, set(), found)
            for clause, block in _clauses_in(node):
                found[clause] += [range(block[0].lineno, block[-1].end_lineno + 1)] if block else []
    except SyntaxError:
        return {}
    return found if source else {}


def _parse(source: str) -> ast.Module:
    """Python 3.11 raises SystemError if a thread or a finalizer also parses (gh-106905), as it
    does to log a traceback.
    """
    for _ in range(_MOST_PARSES - 1):
        with suppress(SystemError):
            return ast.parse(source)
    return ast.parse(source)


def _clauses_in(node: ast.AST) -> list[tuple[str, list[Any]]]:
    if isinstance(node, ast.Try | ast.TryStar):
        makes_calls = any(map(_is_operation, _all(ast.Call, node.finalbody)))
        clauses: list[Any] = [("except", node.handlers), ("finally", node.finalbody)]
        clauses += [
            ("except Cancelled", [each])
            for each in node.handlers
            if each.type and re.search(r"\bCancelled\b", ast.unparse(each.type))
        ]
        return [*clauses, (OWES_FINALLY, [node] * makes_calls)]
    if isinstance(node, ast.With | ast.AsyncWith):
        return [("with", [each.context_expr, node]) for each in node.items]
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        return [(f"def {node.name}", [node])]
    if isinstance(node, ast.Return):
        is_constant = isinstance(node.value, ast.Constant | ast.Tuple | ast.UnaryOp | None)
        what = "return None" if ast.unparse(node) in ("return", "return None") else "return value"
        return [("exit", [node]), (what, [node]), ("return constant", [node] * is_constant)]
    if isinstance(node, ast.Call) and _method_of(node) in ("now", "uuid", "random"):
        return [("value", [node])]
    return [("exit", [node])] if isinstance(node, ast.Raise) else []


def _look_ahead(block: list[Any], ahead: set[str], found: dict[str, list[range]]) -> set[str]:
    """Add the lines that come to a clean-up before another call or wait. ``ahead`` describes what
    follows the block: `UNDO_AHEAD`, or `HANDLER_AHEAD` with the variables that the handler uses.
    Returns the same for the block's start.
    """
    for node in reversed(block):
        ahead = set().union(*(_look_ahead(each, ahead, found) for each in _branches_of(node)))
        head = [each for each in ast.iter_child_nodes(node) if isinstance(each, ast.expr)]
        calls = _all(ast.Call, head)
        if "undo" in map(_method_of, calls):
            ahead.add(UNDO_AHEAD)
        if ahead and calls:
            lines = range(node.lineno, max(each.end_lineno or 0 for each in head) + 1)
            results = {e.id for e in _all(ast.Name, head) if isinstance(e.ctx, ast.Store)}
            is_for_effect = isinstance(node, ast.Expr) and _method_of(calls[0]) == "run"
            is_undone = is_for_effect or ahead & {UNDO_AHEAD, *results}
            found.setdefault(UNDO_AHEAD if is_undone else HANDLER_AHEAD, []).append(lines)
            if UNDO_AHEAD in ahead:
                found.setdefault(UNDO_LINE_AHEAD, []).append(lines)
        if any(map(_is_operation, calls)):
            ahead = set()
        if any(map(_is_operation, _all(ast.Call, clean_up := _clean_up_of(node)))):
            ahead |= {HANDLER_AHEAD, *(each.id for each in _all(ast.Name, clean_up))}
    return ahead


def _branches_of(node: Any) -> list[list[Any]]:
    """The blocks of which a statement runs one. An empty one leads to the next statement."""
    if isinstance(node, ast.Try | ast.TryStar):
        return [[*node.body, *node.orelse], *(each.body for each in node.handlers)]
    if isinstance(node, ast.If | ast.For | ast.AsyncFor | ast.While):
        return [node.body, node.orelse]
    if isinstance(node, ast.With | ast.AsyncWith):
        return [node.body]
    if isinstance(node, ast.Return | ast.Raise):
        return []
    return [[], *(each.body for each in getattr(node, "cases", ()))]


def _clean_up_of(node: Any) -> list[Any]:
    """The clauses of a ``try`` that run after a cancellation."""
    handlers = [
        each
        for each in getattr(node, "handlers", ())
        if each.type is None or re.search("Cancelled|BaseException", ast.unparse(each.type))
    ]
    return [*handlers, *getattr(node, "finalbody", ())]


def _is_operation(call: ast.Call) -> bool:
    """Whether it makes a call or waits, as a helper that gets the context probably does."""
    method, given = _method_of(call), (getattr(each, "id", "") for each in call.args)
    return method in _OPERATIONS or (method != "undo" and not CONTEXT_NAMES.isdisjoint(given))


def _method_of(call: ast.Call) -> str:
    return getattr(call.func, "attr", "")


def _all(cls: type[ast.AST], nodes: list[Any]) -> list[Any]:
    return [each for node in nodes for each in ast.walk(node) if isinstance(each, cls)]
