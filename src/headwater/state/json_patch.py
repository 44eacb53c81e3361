"""Patches in the form of JSON Patch (RFC 6902), for states as :mod:`.tagged` writes them.

One operation is added: ``text`` appends its value to the string at its path. A map is an object
even if it has keys that are not text, so that paths lead into it: the key 1 is ``$int:1``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

from headwater.errors import PathItem
from headwater.state.model import Document
from headwater.state.patch import APPEND, REMOVE, SET, SPLICE, Op
from headwater.state.tagged import to_tagged
from headwater.state.values.conversion import NO_TYPES
from headwater.state.values.tags import MARK

_ESCAPED = ("$", MARK)


def json_patch(ops: Iterable[Op]) -> list[dict[str, Any]]:
    """The JSON Patch for operations of format 4, which must have applied successfully."""
    return list(chain.from_iterable(map(_converted, ops)))


def replacing(document: Document) -> list[dict[str, Any]]:
    """The patch that turns anything into ``document``."""
    return [_operation("replace", "", document)]


def _converted(op: Op) -> Iterator[dict[str, Any]]:
    code, path, *operands = op
    pointer = "".join(map(_segment, path))
    if code == SET:
        # At a list's index, "add" would insert. Under a key, it both adds and replaces.
        name = "replace" if isinstance(path[-1], int) else "add"
        yield _operation(name, pointer, operands[0])
    elif code == REMOVE:
        yield {"op": "remove", "path": pointer}
    elif code == APPEND:
        yield _operation("add", f"{pointer}/-", operands[0])
    elif code == SPLICE:
        start, count, values = operands
        for _ in range(count):  # each removal moves the next item to the same index
            yield {"op": "remove", "path": f"{pointer}/{start}"}
        for index, value in enumerate(values, start):
            yield _operation("add", f"{pointer}/{index}", value)
    else:
        yield _operation("text", pointer, operands[0])


def _operation(name: str, path: str, value: Any) -> dict[str, Any]:
    return {"op": name, "path": path, "value": json_value(value)}


def json_value(stored: Any) -> Any:
    """The JSON for a stored value, in the form that these patches use."""
    if type(stored) is dict:
        converted = {}
        for key, item in stored.items():
            # A feed converts whole states, so plain keys and texts are spared their calls.
            name = _key(key) if key.startswith(_ESCAPED) else key
            converted[name] = item if type(item) is str and item.isascii() else json_value(item)
        return converted
    if type(stored) is str and stored.isascii():
        return stored
    if type(stored) is list:
        return [json_value(item) for item in stored]
    return to_tagged(NO_TYPES.load(stored))


def _key(stored: str) -> str:
    """The JSON key for a stored key. A tag becomes ``$``, and a leading ``$`` is doubled."""
    if stored.startswith(_ESCAPED):
        return f"${stored.removeprefix(MARK)}"
    return stored


def _segment(item: PathItem) -> str:
    """One step of a JSON Pointer (RFC 6901), with its escapes."""
    return "/" + _key(str(item)).replace("~", "~0").replace("/", "~1")
