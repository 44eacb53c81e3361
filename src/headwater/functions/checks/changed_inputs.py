"""Notices a call that changes its arguments, ``ctx.data`` or ``ctx.messages``.

A rerun skips the call, and would miss that change. So the call's record gets a reason in place of
its result, and the agent is paused.
"""

from __future__ import annotations

import sys
from operator import is_
from types import CellType
from typing import Any
from uuid import UUID

from headwater.functions.calls.identity import digests_of
from headwater.functions.calls.planned import PlannedCall
from headwater.functions.copies import TurnCopies
from headwater.functions.replay import Replay
from headwater.producer.effects.call_inputs import digest_of

_IMMUTABLE = frozenset({str, int, float, bool, bytes, type(None), UUID})
_MESSAGES = ("langchain_core.messages", "BaseMessage"), ("pydantic_ai.messages", "ModelRequest")
"""The classes in whose objects their frameworks fill in ids and times."""
_DEEPEST = 3


class InputWatch:
    """Begins just before its call."""

    def __init__(self, call: PlannedCall, replay: Replay, copies: TurnCopies) -> None:
        self._replay, self._copies, self._resumptions = replay, copies, replay.resumptions
        self._items = {name: _outline_of(each) for name, each in copies.in_use().items()}
        self._data_digest = ""
        self._cells = [(each, _content_of(each)) for each in call.cells]
        watched = [*call.inputs, *call.variables]
        given = [each for each in watched if type(each) not in _IMMUTABLE]
        self._lists = [(each, _outline_of(each)) for each in given if call.is_model]
        self._inputs = watched if given and not call.is_model else []
        self._before = call.note.arguments, call.note.essence
        inputs = _without_messages(self._inputs, _message_classes(), _DEEPEST)
        may_be_later = call.is_undo or replay.branches.is_parallel  # than the call's note
        if inputs and (may_be_later or call.variables or inputs is not self._inputs):
            self._before = digests_of(inputs)

    def note_use(self, name: str) -> None:
        """The call is about to read or set ``ctx.data`` or ``ctx.messages``."""
        value = getattr(self._copies, name)
        self._items.setdefault(name, _outline_of(value))
        if name == "data" and not self._data_digest:
            self._data_digest = digest_of(value)

    def changed(self) -> str:
        """After the call: what it has changed. That is unknown if other tasks have continued."""
        if self._replay.resumptions != self._resumptions:
            return ""
        copies = self._copies.in_use()
        for name, items in self._items.items():
            if not _has_items(copies[name], items):
                return f"ctx.{name}"
        if self._data_digest and digest_of(copies["data"]) != self._data_digest:
            return "ctx.data"
        is_same = all(_has_items(*each) for each in self._lists) and self._has_same_inputs()
        is_same = is_same and all(_still_holds(*each) for each in self._cells)
        return "" if is_same else "an argument or captured variable"

    def _has_same_inputs(self) -> bool:
        inputs, (exact, essence) = self._inputs, self._before
        inputs = _without_messages(inputs, _message_classes(), _DEEPEST)
        return not inputs or digest_of(*inputs) == exact or digests_of(inputs)[1] == essence


def _content_of(cell: CellType) -> object:
    try:
        return cell.cell_contents
    except ValueError:  # not assigned yet
        return None


def _still_holds(cell: CellType, before: object) -> bool:
    now = _content_of(cell)
    return now is before or (
        type(now) is type(before) and type(now) in _IMMUTABLE and now == before
    )


def _outline_of(value: object) -> list[object]:
    """Its items, and those of its first and last item. Comparing these costs far less than
    encoding a long conversation.
    """
    items = _items_of(value)
    return [*items, *_items_of(items[0]), *_items_of(items[-1])] if items else []


def _items_of(value: object) -> list[object]:
    if isinstance(value, dict):
        return [*value, *value.values()]
    return list(value) if isinstance(value, list) else []


def _has_items(value: object, items: list[object]) -> bool:
    now = _outline_of(value)
    return len(now) == len(items) and all(map(is_, now, items, strict=False))


def _message_classes() -> tuple[type, ...]:
    found = (getattr(sys.modules.get(module), name, None) for module, name in _MESSAGES)
    return tuple(filter(None, found))


def _without_messages(value: Any, classes: tuple[type, ...], depth: int) -> Any:
    """With the id of each message in its place. Returns the same object if it has none."""
    if isinstance(value, classes):
        return id(value)
    if not (classes and depth and type(value) in (list, tuple, dict)):
        return value
    items = _items_of(value) if type(value) is dict else value
    replaced = [_without_messages(each, classes, depth - 1) for each in items]
    return value if all(map(is_, replaced, items, strict=False)) else replaced
