"""Values of states as trees and differences, of a bounded size however large the value. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from headwater.diagnostics.text import counted, size
from headwater.errors import PointNotFound
from headwater.state.values.objects import StoredObject
from headwater.state.values.previews import (
    CUT,
    KEY_LENGTH,
    LINE_LENGTH,
    clipped,
    key_preview,
    loaded,
    opened,
    preview,
)
from headwater.state.values.tags import CONTAINERS

Steps = tuple[str | int, ...]
"""The way to a value: short keys, and positions for anything else."""

_LEAF = 300
_BRANCHES = 50
_DEPTH = 6


def differing(old: Any, new: Any) -> tuple[str, str]:
    """Previews of two values; of texts, from just before their first difference."""
    if type(old) is type(new) is str:
        start = 0
        for step in (4096, 1):
            while start + step <= len(old) and new.startswith(old[start : start + step], start):
                start += step
        if start > _LEAF:
            old, new = CUT + old[start - LINE_LENGTH :], CUT + new[start - LINE_LENGTH :]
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
        elif type(item) is str and 0 < len(item) <= KEY_LENGTH and item.isprintable():
            yield item, item, container[item]
        else:
            yield number, key_preview(item), container[item]


def branches(
    container: Any, steps: Steps, start: int, stop: int, nodes: int = 1500, depth: int = _DEPTH
) -> list[TreeNode]:
    """Some items of a container, as trees of at most so many ``nodes`` together."""
    items = [(step, name, loaded(value)) for step, name, value in _items(container, start, stop)]
    filled = sum(type(inner := opened(v)) in CONTAINERS and bool(inner) for _, _, v in items)
    share = (nodes - len(items)) // max(1, filled) if depth else 0
    return [_node(name, (*steps, step), value, share, depth) for step, name, value in items]


def _node(name: str, steps: Steps, value: Any, nodes: int, depth: int) -> TreeNode:
    node = TreeNode(name=name, steps=steps, type=type(value).__name__, text="")
    if isinstance(value, StoredObject):
        node.type, value = (
            clipped(str(value.type_name).rpartition(":")[2], KEY_LENGTH),
            value.fields,
        )
    if type(value) in CONTAINERS and value:
        node.is_branch, node.text = True, preview(value, LINE_LENGTH, None)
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
