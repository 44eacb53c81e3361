"""Whether a value exceeds a limit, decided without copying it.

A value that holds the same part many times can be small in memory and of any size when it is
stored. So a part is measured once, and counted as often as it occurs.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from datetime import date, datetime, time, timedelta
from itertools import islice, repeat
from operator import countOf, is_
from typing import Any
from uuid import UUID

from headwater.state.values.codec import MAX_DEPTH, TOO_DEEP
from headwater.state.values.scalars import Refused
from headwater.state.values.sizes import measure_text

_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_LEAST_BYTES = {
    type(None): 1, bool: 1, float: 9, datetime: 27, time: 27, timedelta: 4, date: 11, UUID: 11,
}  # fmt: skip
_INT_BYTES = (1,) * 8 + (2,) + (3,) * 8 + (5,) * 16 + (9,) * 32
"""By the bits of a positive integer."""
_BATCH, _FEW = 8192, 16
_MOST_SMALL_PARTS, _SMALL_BYTES = 1 << 14, 4096
_BEING_MEASURED = -1

Opener = Callable[[Any], tuple[int, Any]]
"""For an object: the bytes of its tag, and the builtin that is stored for it, else the object."""


class Oversized(Refused):
    """A value over the limit, of which ``size_bytes`` were counted."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__("too large")
        self.size_bytes = size_bytes


def note_place(error: Refused, key: Any, bytes_before: int) -> None:
    """Add a key to an error's path. That of `Oversized` names the part with most of the bytes."""
    if type(error) is Oversized and bytes_before * 2 >= error.size_bytes:
        error.path.clear()
    else:
        error.path.append(key if type(key) is int else str(key))


class ValueMeasure:
    """Counts at most the packed bytes of one value. What cannot be stored counts as one byte."""

    def __init__(self, max_bytes: int, opened: Opener) -> None:
        self.size_bytes = 0
        self._max_bytes, self._opened = max_bytes, opened
        self._known: dict[int, tuple[int, Any]] = {}
        """Sizes by identity, with the parts, so that no other object gets the same identity."""

    def add(self, value: Any, level: int) -> None:
        """Count a value that stands ``level`` containers deep. Raises `Refused`."""
        kind = type(value)
        if kind is str and value.isascii():
            self.size_bytes += len(value) + 1
        elif kind is int:
            self.size_bytes += _int_bytes(value.bit_length())
        elif kind in _LEAST_BYTES:
            self.size_bytes += _LEAST_BYTES[kind]
        elif (known := self._known.get(id(value))) is None:
            self._add_new(value, level)
        elif known[0] == _BEING_MEASURED:
            raise Refused(TOO_DEEP)
        else:
            self.size_bytes += known[0]
        if self.size_bytes > self._max_bytes:
            raise Oversized(self.size_bytes)

    def _add_new(self, value: Any, level: int) -> None:
        before, known, content = self.size_bytes, self._known, value
        known[id(value)] = _BEING_MEASURED, value
        if type(value) not in _CONTAINERS:
            tag_bytes, content = self._opened(value)
            self.size_bytes += tag_bytes
        if isinstance(content, _CONTAINERS):
            self._add_container(content, level + 1)
        elif isinstance(content, str) and len(content) <= self._max_bytes:
            self.size_bytes += measure_text(content)[0] + 1
        else:
            self.size_bytes += len(content) + 1 if isinstance(content, str | bytes) else 1
        size_bytes = self.size_bytes - before
        if size_bytes > _SMALL_BYTES or len(known) < _MOST_SMALL_PARTS:
            known[id(value)] = size_bytes, value
        else:
            del known[id(value)]

    def _add_container(self, value: Any, level: int) -> None:
        if level > MAX_DEPTH:
            raise Refused(TOO_DEEP)
        self.size_bytes += 1
        if (count := len(value)) + self.size_bytes > self._max_bytes:
            raise Oversized(count + self.size_bytes)
        if isinstance(value, dict):
            for key in value:
                self.size_bytes += len(key) + 1 if type(key) is str else 1
            self._add_items(value.items(), level)
        elif count <= _FEW:
            self._add_items(enumerate(value), level)
        else:
            items = iter(value)
            for start in range(0, count, _BATCH):
                self._add_batch(list(islice(items, _BATCH)), start, level)
                if self.size_bytes > self._max_bytes:
                    raise Oversized(self.size_bytes)

    def _add_items(self, items: Iterable[tuple[Any, Any]], level: int) -> None:
        for key, item in items:
            before = self.size_bytes
            try:
                self.add(item, level)
            except Refused as error:
                note_place(error, key, before)
                raise

    def _add_batch(self, items: Sequence[Any], start: int, level: int) -> None:
        """Millions of items need loops that run in C."""
        kind, count = type(items[0]), len(items)
        if all(map(is_, items, repeat(items[0]))):
            self._add_repeated(start, items[0], count, level)
        elif kind is float and countOf(map(type, items), float) == count:
            self.size_bytes += 9 * count
        elif kind is int and countOf(map(type, items), int) == count:
            lengths = Counter(map(int.bit_length, items))
            self.size_bytes += sum(_int_bytes(bits) * times for bits, times in lengths.items())
        else:
            identities, index = list(map(id, items)), 0
            for identity, times in Counter(identities).items():
                index = identities.index(identity, index)
                self._add_repeated(start + index, items[index], times, level)

    def _add_repeated(self, index: int, item: Any, times: int, level: int) -> None:
        before = self.size_bytes
        self._add_items([(index, item)], level)
        self.size_bytes += (self.size_bytes - before) * (times - 1)


def _int_bytes(bits: int) -> int:
    return _INT_BYTES[bits] if bits <= 64 else bits // 8
