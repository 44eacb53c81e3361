"""Summarises what a patch changes, for display and for snapshot strategies."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from headwater.errors import PathItem, format_path
from headwater.state.patch import APPEND, EDIT, REMOVE, REWRITE, SET, SPLICE, Op
from headwater.state.values.codec import heaviest, pack
from headwater.state.values.conversion import NO_TYPES, Types, shown_path


@dataclass(frozen=True, slots=True, kw_only=True)
class Changes:
    """What a patch changes.

    Places are named down to two levels, such as ``status``, ``data.plan`` or ``messages[3]``. Each
    is listed once, as changed or as removed, according to its last operation. Messages that were
    added to ``messages`` without replacing any are in ``new_messages``, and that field is among the
    changed ones too. ``change_count`` is the number of operations.
    """

    changed_fields: tuple[str, ...] = ()
    removed_fields: tuple[str, ...] = ()
    new_messages: Sequence[Any] = ()
    changed_metadata: tuple[str, ...] = ()
    change_count: int = 0

    @property
    def is_empty(self) -> bool:
        """Whether the patch does nothing."""
        return self.change_count == 0

    @property
    def description(self) -> str:
        """A summary in one line."""
        if self.is_empty:
            return "no changes"
        parts = []
        if self.changed_fields:
            parts.append(f"changed {_first_names(self.changed_fields)}")
        if self.removed_fields:
            parts.append(f"removed {_first_names(self.removed_fields)}")
        if count := len(self.new_messages):
            noun = "message" if count == 1 else "messages"
            parts.append(f"{count} new {noun}")
        return "; ".join(parts) or "no applicable changes"


def describe(ops: Sequence[Op], types: Types = NO_TYPES) -> Changes:
    """Summarise decoded operations.

    A malformed operation counts in ``change_count``, and is otherwise ignored.
    """
    # These dicts serve as ordered sets.
    changed: dict[str, None] = {}
    removed: dict[str, None] = {}
    metadata: dict[str, None] = {}
    messages: list[Any] = []
    for op in ops:
        place = _place(op)
        if place is None:
            continue
        code, path = op[:2]
        name = format_path(place)
        # Removing something deeper only changes the place that is named.
        if code == REMOVE and len(place) == len(path):
            changed.pop(name, None)
            removed[name] = None
        else:
            removed.pop(name, None)
            changed[name] = None
        if place[0] == "metadata" and len(place) > 1:
            metadata[str(place[1])] = None
        if list(path) == ["messages"]:
            messages += _added(op)
    return Changes(
        changed_fields=tuple(changed),
        removed_fields=tuple(removed),
        new_messages=tuple(map(types.load, messages)),
        changed_metadata=tuple(metadata),
        change_count=len(ops),
    )


def heaviest_change(ops: Sequence[Op]) -> tuple[PathItem, ...]:
    """The path of the largest value in a valid patch, to name it if the patch is too large."""
    with_values = [op for op in ops if len(op) > 2]
    if not with_values:
        return ()
    largest = max(with_values, key=lambda op: len(pack(op[-1])))
    code, path, *operands = largest
    inner_path = heaviest(operands[-1]) if code < EDIT else ()
    if code == SPLICE and inner_path:
        # Turn the position among the new values into an index of the state's list.
        start = operands[0]
        offset, *rest = inner_path
        inner_path = (start + offset, *rest)
    return shown_path((*path, *inner_path))


def _place(op: Any) -> tuple[PathItem, ...] | None:
    """The first two steps of an operation's path; None if the operation is malformed."""
    if type(op) is not tuple or len(op) < 2:
        return None
    code, path = op[:2]
    if type(code) is not int or not SET <= code <= REWRITE:
        return None
    if type(path) not in (list, tuple) or not path or type(path[0]) is not str:
        return None
    if len(path) > 1:
        step = path[1]
        is_index = type(step) is int and 0 <= step < 2**63
        if type(step) is not str and not is_index:
            return None
    return shown_path(path[:2])


def _added(op: Op) -> list[Any]:
    """The items that an operation on the list ``messages`` adds without replacing any."""
    code, _, *operands = op
    if code == APPEND and len(operands) == 1:
        return operands
    if code == SPLICE and len(operands) == 3:
        _, count, values = operands
        removes_nothing = type(count) is int and count == 0
        if removes_nothing and type(values) is list:
            return list(values)
    return []


def _first_names(names: tuple[str, ...], limit: int = 5) -> str:
    listed = ", ".join(names[:limit])
    omitted = len(names) - limit
    return f"{listed} and {omitted} more" if omitted > 0 else listed
