"""Estimates of packed sizes, made without copying: a value may be larger than memory."""

from __future__ import annotations

from operator import countOf, length_hint
from typing import Any

from headwater.state.values.codec import MAX_DEPTH, SCALARS
from headwater.state.values.tags import MARK

FIXED_SIZE = frozenset({type(None), bool, int, float})
_FEW = 12
"""Up to this many items, a loop is faster than several passes in C."""
_PIECE = 1 << 20


def flat_size(value: Any) -> int:
    """About the size of a dict or list of scalars, counting characters for bytes.

    Negative if it holds anything else, has a key that needs a tag, or has over a million items.
    """
    size = len(value)
    if size > _FEW:
        return _size_of_many(value, size) if size <= _PIECE else -1
    if type(value) is dict:
        for key in value:
            if type(key) is not str or MARK in key:
                return -1
            size += len(key)
        value = value.values()
    for item in value:
        kind = type(item)
        if kind is str or kind is bytes:
            size += len(item)
        elif kind not in FIXED_SIZE:
            return -1
    return size


def _size_of_many(value: Any, count: int) -> int:
    size = 3 * count
    if type(value) is dict:
        if countOf(map(type, value), str) < count or MARK in (keys := "".join(value)):
            return -1
        size, value = size + len(keys), value.values()
    first = type(next(iter(value)))
    if first in SCALARS and countOf(map(type, value), first) == count:
        return size if first in FIXED_SIZE else size + sum(map(len, value))
    return size + sum(map(length_hint, value)) if SCALARS.issuperset(map(type, value)) else -1


def room_after(value: Any, room: int, level: int, toll: int = 0) -> int:
    """What is left of ``room`` after nested dicts and lists, counted as by `flat_size`.

    Negative if they do not fit, or hold anything but scalars, lists, and dicts with ordinary keys.
    Each container and each 8 items of a long one also cost ``toll``, which bounds the time.
    """
    count = len(value)
    if level >= MAX_DEPTH or room < count:
        return -1
    if count > _FEW:
        room -= toll * (count // 8)
        if (size := _size_of_many(value, count) if room >= 0 else 0) >= 0:
            return room - size
    if type(value) is dict:
        for key in value:
            if type(key) is not str or MARK in key:
                return -1
            room -= len(key)
        value = value.values()
    for item in value:
        kind = type(item)
        if kind is dict or kind is list:
            if (room := room_after(item, room, level + 1, toll)) < 0:
                break
        elif kind is str or kind is bytes:
            room -= len(item)
        elif kind not in FIXED_SIZE:
            return -1
    return room - count - toll


def measure_text(text: str) -> tuple[int, bool]:
    """The bytes of a text in UTF-8, and whether it has lone surrogates."""
    size, surrogates = 0, False
    for start in range(0, len(text), _PIECE):
        piece = text[start : start + _PIECE]
        try:
            size += len(piece.encode())
        except UnicodeEncodeError:
            size, surrogates = size + len(piece.encode(errors="surrogatepass")), True
    return size, surrogates
