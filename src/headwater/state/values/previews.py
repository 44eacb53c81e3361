"""Values of states as text of a bounded size, however large the value. Pure."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from headwater.state.values.conversion import NO_TYPES
from headwater.state.values.objects import StoredObject
from headwater.state.values.tags import CONTAINERS, is_tagged

CUT = "…"
LINE_LENGTH, KEY_LENGTH = 72, 100


def opened(value: Any) -> Any:
    """A value whose outermost part is not in its stored form; of an object, its fields."""
    value = loaded(value)
    return value.fields if isinstance(value, StoredObject) else value


def loaded(value: Any) -> Any:
    """Like `opened`, but an object stays one."""
    return NO_TYPES.load(value) if type(value) is tuple and is_tagged(value) else value


def clipped(text: str, limit: int) -> str:
    """The beginning of a text."""
    return text if len(text) <= limit else text[:limit] + CUT


def preview(value: Any, limit: int = 2000, indent: str | None = "") -> str:
    """The beginning of a value in a notation like JSON; in one line if ``indent`` is None."""
    text = ""
    for piece in _pieces(value, limit, indent):
        text += piece
        if len(text) > limit:
            break
    return clipped(text, limit)


def _pieces(value: Any, limit: int, indent: str | None) -> Iterator[str]:
    value = opened(value)
    if type(value) not in CONTAINERS:
        yield _scalar(value, limit)
        return
    if indent is not None and len(line := preview(value, LINE_LENGTH, None)) <= LINE_LENGTH:
        yield line
        return
    inner, is_map = None if indent is None else indent + "  ", type(value) is dict
    yield "{" if is_map else "["
    for number, item in enumerate(value):
        if inner is None:
            yield ", " if number else ""
        else:
            yield f",\n{inner}" if number else f"\n{inner}"
        if is_map:
            yield f"{key_preview(item)}: "
        yield from _pieces(value[item] if is_map else item, limit, inner)
    yield ("" if indent is None else f"\n{indent}") + ("}" if is_map else "]")


def _scalar(value: Any, limit: int) -> str:
    if isinstance(value, str | bytes):
        value = value[: limit + 1]
    if isinstance(value, int) and value.bit_length() > 4096:
        return f"an integer of {value.bit_length():,} bits"
    if isinstance(value, str | int | float | None):
        return json.dumps(value, ensure_ascii=False)
    return str(value)


def key_preview(key: Any) -> str:
    """The `preview` of a map's key."""
    return preview(NO_TYPES.load_key(key) if type(key) is str else key, KEY_LENGTH, None)
