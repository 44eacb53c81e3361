"""A limit on how much a value grows when the parts that it repeats are written out.

It is for values whose size has no limit, or is known only after a framework's serializer has run.
A value without repeats always passes. Cycles and deep nesting are left to the serializer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from typing import Any

from headwater.errors import TooLarge

_MOST_BYTES, _ITEM_BYTES = 1 << 30, 12
"""Of memory. That allows more items than the largest state can have."""
_SHORT, _FEW = 256, 16
_NUMBERS = frozenset({int, float, bool, type(None)})
_CONTAINERS = (list, tuple, set, frozenset, deque)


def check_repeats(value: Any, opened: Callable[[Any], Any], stored_bytes: int = 0) -> None:
    """Raise `TooLarge` if repeats add more than 1 GiB to a copy, or more than ``stored_bytes`` to
    any serialized form. ``opened`` returns the fields of an object, or else the object.
    """
    with suppress(RecursionError):
        _RepeatCount(opened, stored_bytes).size_of([value])


class _RepeatCount:
    def __init__(self, opened: Callable[[Any], Any], stored_bytes: int) -> None:
        self._opened, self._added_bytes = opened, 0
        self._limit, self._item = (stored_bytes, 1) if stored_bytes else (_MOST_BYTES, _ITEM_BYTES)
        self._sizes: dict[int, int] = {}
        self._kept: list[Any] = []
        """So that no other object gets an identity in `_sizes`."""

    def size_of(self, value: Any) -> int:
        if isinstance(value, _CONTAINERS):
            size = len(value) * self._item
            if len(value) > _FEW and _NUMBERS.issuperset(map(type, value)):
                return size
        elif isinstance(value, dict):
            size, value = 2 * len(value) * self._item, chain(value, value.values())
        else:
            return len(value) if isinstance(value, str | bytes | bytearray) else 0
        sizes = self._sizes
        for item in value:
            kind = type(item)
            if kind is str and len(item) < _SHORT:
                size += len(item)
            elif kind in _NUMBERS or ((is_builtin := kind is dict or kind is list) and not item):
                continue
            elif (identity := id(item)) in sizes:
                size += sizes[identity]
                self._added_bytes += sizes[identity]
                if self._added_bytes > self._limit:
                    what = "what a value repeats, as far as it was measured,"
                    # The exception being handled may quote the value, as an interrupt does.
                    raise TooLarge(what, self._added_bytes, self._limit) from None
            else:
                self._kept.append(item)
                sizes[identity] = 0  # for a cycle
                sizes[identity] = self.size_of(item if is_builtin else self._opened(item))
                size += sizes[identity]
        return size
