"""Values of states as text of a bounded size, however large the value. Pure."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from headwater.state.values.conversion import NO_TYPES
from headwater.state.values.objects import StoredObject
from headwater.state.values.tags import CONTAINERS, is_tagged

CUT = "…"
"""Marks the end of a text that was shortened."""
LINE_LENGTH = 72
"""A container that fits in this many characters is shown on one line."""
KEY_LENGTH = 100


def opened(value: Any) -> Any:
    """Like `loaded`, but an object is replaced by the dict of its fields."""
    value = loaded(value)
    return value.fields if isinstance(value, StoredObject) else value


def loaded(value: Any) -> Any:
    """The value of a tagged stored form, such as an object or a time; any other value unchanged."""
    return NO_TYPES.load(value) if type(value) is tuple and is_tagged(value) else value


def clipped(text: str, limit: int) -> str:
    """The first ``limit`` characters of a text, followed by `CUT` if there are more."""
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
    """The text of a value in pieces, so that the caller can stop before all of it is formatted."""
    value = opened(value)
    if type(value) not in CONTAINERS:
        yield _scalar(value, limit)
        return

    if indent is None:
        inner_indent = None
        before_first, between, after_last = "", ", ", ""
    else:
        line = preview(value, LINE_LENGTH, None)
        if len(line) <= LINE_LENGTH:
            yield line
            return
        inner_indent = indent + "  "
        before_first, between, after_last = f"\n{inner_indent}", f",\n{inner_indent}", f"\n{indent}"

    is_map = type(value) is dict
    opening, closing = ("{", "}") if is_map else ("[", "]")
    yield opening
    for index, item in enumerate(value):
        yield before_first if index == 0 else between
        if is_map:
            yield f"{key_preview(item)}: "
            item = value[item]
        yield from _pieces(item, limit, inner_indent)
    yield after_last + closing


def _scalar(value: Any, limit: int) -> str:
    if isinstance(value, str | bytes):
        value = value[: limit + 1]  # one more, so that `preview` still sees that it is too long
    if isinstance(value, int) and value.bit_length() > 4096:
        return f"an integer of {value.bit_length():,} bits"
    if isinstance(value, str | int | float | None):
        return json.dumps(value, ensure_ascii=False)
    return str(value)


def key_preview(key: Any) -> str:
    """The `preview` of a map's key."""
    return preview(NO_TYPES.load_key(key) if type(key) is str else key, KEY_LENGTH, None)
