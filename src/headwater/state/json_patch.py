"""Patches in the form of JSON Patch (RFC 6902), for states as :mod:`.tagged` writes them.

One operation is added: ``text`` appends its value to the string at its path. A map is an object
even if it has keys that are not text, so that paths lead into it: the key 1 is ``$int:1``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from headwater.errors import PathItem
from headwater.state.model import Document
from headwater.state.patch import APPEND, REMOVE, SET, SPLICE, Op
from headwater.state.tagged import to_tagged
from headwater.state.values.conversion import NO_TYPES
from headwater.state.values.tags import MARK


def json_patch(ops: Iterable[Op]) -> list[dict[str, Any]]:
    """The operations of a patch that has applied."""
    return [each for op in ops for each in _converted(op)]


def replacing(document: Document) -> list[dict[str, Any]]:
    """The patch that turns anything into ``document``."""
    return [_operation("replace", "", document)]


def _converted(op: Op) -> Iterator[dict[str, Any]]:
    code, path = op[0], "".join(map(_segment, op[1]))
    if code == SET:
        yield _operation("replace" if isinstance(op[1][-1], int) else "add", path, op[2])
    elif code == REMOVE:
        yield {"op": "remove", "path": path}
    elif code == APPEND:
        yield _operation("add", f"{path}/-", op[2])
    elif code == SPLICE:
        index, count, values = op[2:]
        yield from ({"op": "remove", "path": f"{path}/{index}"} for _ in range(count))
        yield from (_operation("add", f"{path}/{n}", v) for n, v in enumerate(values, index))
    else:
        yield _operation("text", path, op[2])


def _operation(name: str, path: str, value: Any) -> dict[str, Any]:
    return {"op": name, "path": path, "value": json_value(value)}


def json_value(stored: Any) -> Any:
    """A stored value as a patch has it."""
    if type(stored) is dict:
        return {_key(key): json_value(each) for key, each in stored.items()}
    if type(stored) is list:
        return [json_value(each) for each in stored]
    return to_tagged(NO_TYPES.load(stored))


def _key(stored: str) -> str:
    return f"${stored.removeprefix(MARK)}" if stored.startswith(("$", MARK)) else stored


def _segment(item: PathItem) -> str:
    return "/" + _key(str(item)).replace("~", "~0").replace("/", "~1")
