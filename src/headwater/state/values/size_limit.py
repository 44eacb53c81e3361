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
"""A lower bound of the packed size of each type that needs no measuring."""
_INT_BYTES = (1,) * 8 + (2,) + (3,) * 8 + (5,) * 16 + (9,) * 32
"""The packed size of a positive integer, indexed by its bit length."""
_FEW = 16
"""A list or set with more items is measured in batches of `_BATCH` items."""
_BATCH = 8192
_SMALL_BYTES = 4096
_MOST_SMALL_PARTS = 1 << 14
"""Once this many sizes are remembered, those of up to `_SMALL_BYTES` are not, to bound memory."""
_BEING_MEASURED = -1
"""The size of a part whose measurement is in progress. Meeting that part again is a cycle."""

Opener = Callable[[Any], tuple[int, Any]]
"""Returns the size of an object's tag, and the builtin that holds the object's content. For any
other value, it returns 0 and the value itself, or the content of a view, or the text of a Decimal.
"""


class Oversized(Refused):
    """A value is over the limit. ``size_bytes`` is the size that was counted until then."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__("too large")
        self.size_bytes = size_bytes


def note_place(error: Refused, key: Any, bytes_before: int) -> None:
    """Add an item's key to the path of an error. ``bytes_before`` were counted before that item.

    The path of `Oversized` should name the part with most of the bytes. So it is cleared if the
    item has at most half of them.
    """
    if type(error) is Oversized and bytes_before * 2 >= error.size_bytes:
        error.path.clear()
    else:
        error.path.append(key if type(key) is int else str(key))


class ValueMeasure:
    """Counts a lower bound of the packed size of a value. An unsupported part counts as a byte."""

    def __init__(self, max_bytes: int, opener: Opener) -> None:
        self.size_bytes = 0
        self._max_bytes = max_bytes
        self._open = opener
        self._sizes: dict[int, tuple[int, Any]] = {}
        """By the id of a part: its size, and the part itself, which keeps that id in use."""

    def add(self, value: Any, level: int) -> None:
        """Count a value that stands ``level`` containers deep. Raises `Refused`."""
        value_type = type(value)
        if value_type is str and value.isascii():
            self.size_bytes += len(value) + 1
        elif value_type is int:
            self.size_bytes += _int_bytes(value.bit_length())
        elif value_type in _LEAST_BYTES:
            self.size_bytes += _LEAST_BYTES[value_type]
        elif id(value) not in self._sizes:
            self._add_new(value, level)
        else:
            known_bytes, _ = self._sizes[id(value)]
            if known_bytes == _BEING_MEASURED:
                raise Refused(TOO_DEEP)
            self.size_bytes += known_bytes
        if self.size_bytes > self._max_bytes:
            raise Oversized(self.size_bytes)

    def _add_new(self, value: Any, level: int) -> None:
        """Count a part whose size is not known yet, and remember that size."""
        before = self.size_bytes
        sizes = self._sizes
        sizes[id(value)] = _BEING_MEASURED, value
        content = value
        if type(value) not in _CONTAINERS:
            tag_bytes, content = self._open(value)
            self.size_bytes += tag_bytes
        if isinstance(content, _CONTAINERS):
            self._add_container(content, level + 1)
        elif isinstance(content, str) and len(content) <= self._max_bytes:
            text_bytes, _ = measure_text(content)
            self.size_bytes += text_bytes + 1
        elif isinstance(content, str | bytes):  # such text is too long whatever its encoding
            self.size_bytes += len(content) + 1
        else:
            self.size_bytes += 1
        size_bytes = self.size_bytes - before
        if size_bytes > _SMALL_BYTES or len(sizes) < _MOST_SMALL_PARTS:
            sizes[id(value)] = size_bytes, value
        else:
            del sizes[id(value)]

    def _add_container(self, value: Any, level: int) -> None:
        if level > MAX_DEPTH:
            raise Refused(TOO_DEEP)
        self.size_bytes += 1
        count = len(value)
        if count + self.size_bytes > self._max_bytes:  # each item takes at least a byte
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
        """Count the items from the index ``start`` on. There may be millions, so the loops run in
        C.
        """
        first_type = type(items[0])
        count = len(items)
        if all(map(is_, items, repeat(items[0]))):
            self._add_repeated(start, items[0], count, level)
        elif first_type is float and countOf(map(type, items), float) == count:
            self.size_bytes += 9 * count
        elif first_type is int and countOf(map(type, items), int) == count:
            lengths = Counter(map(int.bit_length, items))
            self.size_bytes += sum(_int_bytes(bits) * times for bits, times in lengths.items())
        else:
            # Measure each distinct item once. A `Counter` lists them in the order of their first
            # occurrences, so the search for the next one continues from the last.
            identities = list(map(id, items))
            index = 0
            for identity, times in Counter(identities).items():
                index = identities.index(identity, index)
                self._add_repeated(start + index, items[index], times, level)

    def _add_repeated(self, index: int, item: Any, times: int, level: int) -> None:
        before = self.size_bytes
        self._add_items([(index, item)], level)
        self.size_bytes += (self.size_bytes - before) * (times - 1)


def _int_bytes(bits: int) -> int:
    return _INT_BYTES[bits] if bits <= 64 else bits // 8
