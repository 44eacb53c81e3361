"""Values of states as text and as trees, each of a bounded size however large the value. Pure."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from headwater.errors import PointNotFound
from headwater.state.objects import StoredObject
from headwater.state.tags import CONTAINERS, is_tagged
from headwater.state.types import NO_TYPES
from headwater.text import counted, size

Steps = tuple[str | int, ...]
"""The way to a value: short keys, and positions for anything else."""

CUT = "…"
_LINE = 72
_LEAF = 300
_KEY = 100
_BRANCHES = 50
_DEPTH = 6


def opened(value: Any) -> Any:
    """A value whose outermost part is not in its stored form; of an object, its fields."""
    value = _loaded(value)
    return value.fields if isinstance(value, StoredObject) else value


def _loaded(value: Any) -> Any:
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
    if indent is not None and len(line := preview(value, _LINE, None)) <= _LINE:
        yield line
        return
    inner, is_map = None if indent is None else indent + "  ", type(value) is dict
    yield "{" if is_map else "["
    for number, item in enumerate(value):
        yield ("," if number else "") + (" " * bool(number) if inner is None else f"\n{inner}")
        if is_map:
            yield f"{preview(_key(item), _KEY, None)}: "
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


def _key(key: Any) -> Any:
    return NO_TYPES.load_key(key) if type(key) is str else key


def differing(old: Any, new: Any) -> tuple[str, str]:
    """Previews of two values; of texts, from just before their first difference."""
    if type(old) is type(new) is str:
        start = 0
        for step in (4096, 1):
            while start + step <= len(old) and new.startswith(old[start : start + step], start):
                start += step
        if start > _LEAF:
            old, new = CUT + old[start - _LINE :], CUT + new[start - _LINE :]
    return preview(old), preview(new)


@dataclass(slots=True, kw_only=True)
class TreeNode:
    """A value in a tree. It is ``partial`` if the tree lacks some of it."""

    name: str
    steps: Steps
    type: str
    text: str
    is_branch: bool = False
    partial: bool = False
    children: list[TreeNode] = field(default_factory=list)


def descend(value: Any, steps: Sequence[Any]) -> tuple[Any, list[str]]:
    """The value at the end of a way, and the names along it. Raises :class:`PointNotFound`."""
    names = []
    for step in steps:
        value = opened(value)
        if type(value) is dict and type(step) is str and step in value:
            name, value = step, value[step]
        elif type(value) in CONTAINERS and type(step) is int and 0 <= step < len(value):
            _, name, value = next(_items(value, step, step + 1))
        else:
            raise PointNotFound(f"this version of the state has nothing at {preview(steps)}")
        names.append(name)
    return opened(value), names


def _items(container: Any, start: int, stop: int) -> Iterator[tuple[str | int, str, Any]]:
    for number, item in enumerate(islice(container, start, stop), start):
        if type(container) is not dict:
            yield number, str(number), item
        elif type(item) is str and 0 < len(item) <= _KEY and item.isprintable():
            yield item, item, container[item]
        else:
            yield number, preview(_key(item), _KEY, None), container[item]


def branches(
    container: Any, steps: Steps, start: int, stop: int, nodes: int = 1500, depth: int = _DEPTH
) -> list[TreeNode]:
    """Some items of a container, as trees of at most so many ``nodes`` together."""
    items = [(step, name, _loaded(value)) for step, name, value in _items(container, start, stop)]
    filled = sum(type(inner := opened(v)) in CONTAINERS and bool(inner) for _, _, v in items)
    share = (nodes - len(items)) // max(1, filled) if depth else 0
    return [_node(name, (*steps, step), value, share, depth) for step, name, value in items]


def _node(name: str, steps: Steps, value: Any, nodes: int, depth: int) -> TreeNode:
    node = TreeNode(name=name, steps=steps, type=type(value).__name__, text="")
    if isinstance(value, StoredObject):
        node.type, value = clipped(str(value.type_name).rpartition(":")[2], _KEY), value.fields
    if type(value) in CONTAINERS and value:
        node.is_branch, node.text = True, preview(value, _LINE, None)
        node.type += f", {counted(len(value), 'item')}"
        node.children = branches(value, steps, 0, min(nodes, _BRANCHES), nodes, depth - 1)
        node.partial = len(node.children) < len(value)
        return node
    node.text = preview(value, _LEAF)
    if isinstance(value, str | bytes) and len(node.text) > _LEAF:
        node.partial = True
        node.type += (
            f", {len(value):,} characters" if type(value) is str else f", {size(len(value))}"
        )
    return node
