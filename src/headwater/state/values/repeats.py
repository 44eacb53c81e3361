"""A limit on how much a value grows when the parts that it repeats are written out.

It is for values whose size has no limit, or is known only after a framework's serializer has run.
A value without repeats always passes. Cycles and deep nesting are left to the serializer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import chain
from typing import Any

from headwater.errors import TooLarge

_MOST_BYTES = 1 << 30
"""The memory that repeats may add to a copy. It allows more items than the largest state has."""
_ITEM_BYTES = 12
"""The memory that is counted for each item of a container."""
_SHORT_TEXT = 256
"""A shorter text is not tracked, so it never counts as a repeat by itself."""
_FEW_ITEMS = 16
_NUMBERS = frozenset({int, float, bool, type(None)})
_CONTAINERS = (list, tuple, set, frozenset, deque)


def check_repeats(value: Any, opened: Callable[[Any], Any], stored_bytes: int = 0) -> None:
    """Raise `TooLarge` if repeated parts add more than 1 GiB to a copy of the value.

    With ``stored_bytes``, the limit is instead that many bytes added to any serialized form.
    ``opened`` returns the fields of an object, and any other value unchanged.
    """
    with suppress(RecursionError):
        _RepeatCount(opened, stored_bytes).size_of([value])


class _RepeatCount:
    """Walks one value, and sums the sizes of the parts that it meets more than once."""

    def __init__(self, opened: Callable[[Any], Any], stored_bytes: int) -> None:
        self._opened = opened
        if stored_bytes:
            self._limit_bytes = stored_bytes
            self._item_bytes = 1  # the least that any serializer needs
        else:
            self._limit_bytes = _MOST_BYTES
            self._item_bytes = _ITEM_BYTES
        self._repeated_bytes = 0
        self._sizes: dict[int, int] = {}
        """The size of each part that was met, by its id."""
        self._parts: list[Any] = []
        """Those parts. Holding them keeps their ids from being reused."""

    def size_of(self, value: Any) -> int:
        """The size of a value with its repeats written out. Raises `TooLarge`."""
        items: Iterable[Any]
        if isinstance(value, _CONTAINERS):
            size = len(value) * self._item_bytes
            if len(value) > _FEW_ITEMS and _NUMBERS.issuperset(map(type, value)):
                return size
            items = value
        elif isinstance(value, dict):
            size = 2 * len(value) * self._item_bytes
            items = chain(value, value.values())
        else:
            return len(value) if isinstance(value, str | bytes | bytearray) else 0

        # This loop runs for each item, so it is inlined for speed.
        sizes = self._sizes
        for item in items:
            item_type = type(item)
            if item_type is str and len(item) < _SHORT_TEXT:
                size += len(item)
                continue
            if item_type in _NUMBERS:
                continue
            is_builtin = item_type is dict or item_type is list
            if is_builtin and not item:
                continue
            identity = id(item)
            if identity in sizes:
                self._repeated_bytes += sizes[identity]
                if self._repeated_bytes > self._limit_bytes:
                    what = "what a value repeats, as far as it was measured,"
                    # The exception being handled may quote the value, as an interrupt does.
                    raise TooLarge(what, self._repeated_bytes, self._limit_bytes) from None
            else:
                self._parts.append(item)
                sizes[identity] = 0  # a cycle back to this item adds nothing
                sizes[identity] = self.size_of(item if is_builtin else self._opened(item))
            size += sizes[identity]
        return size
