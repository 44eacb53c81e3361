"""Estimates of packed sizes, made without copying: a value may be larger than memory."""

from __future__ import annotations

from operator import countOf, length_hint
from typing import Any

from headwater.state.values.codec import MAX_DEPTH, SCALARS
from headwater.state.values.tags import MARK

FIXED_SIZE = frozenset({type(None), bool, int, float})
"""The scalars that the estimates count as a constant."""
_FEW = 12
"""Up to this many items, a loop is faster than several passes in C."""
_MOST_FLAT_ITEMS = 1 << 20
_CHUNK_CHARACTERS = 1 << 20


def flat_size(value: Any) -> int:
    """The approximate size of a dict or list of scalars. A character counts as one byte.

    It is negative if the value holds anything else, has a key that needs a tag, or has over a
    million items.
    """
    size = len(value)
    if size > _FEW:
        return _size_of_many(value, size) if size <= _MOST_FLAT_ITEMS else -1
    if type(value) is dict:
        for key in value:
            if type(key) is not str or MARK in key:
                return -1
            size += len(key)
        value = value.values()
    for item in value:
        item_type = type(item)
        if item_type is str or item_type is bytes:
            size += len(item)
        elif item_type not in FIXED_SIZE:
            return -1
    return size


def _size_of_many(value: Any, count: int) -> int:
    """`flat_size` for a container of ``count`` items, using only loops that run in C."""
    size = 3 * count
    if type(value) is dict:
        if countOf(map(type, value), str) < count:
            return -1
        keys = "".join(value)
        if MARK in keys:
            return -1
        size += len(keys)
        value = value.values()
    first_type = type(next(iter(value)))
    if first_type in SCALARS and countOf(map(type, value), first_type) == count:
        return size if first_type in FIXED_SIZE else size + sum(map(len, value))
    if SCALARS.issuperset(map(type, value)):
        return size + sum(map(length_hint, value))  # the length of text and bytes, else 0
    return -1


def room_after(value: Any, room: int, level: int, container_cost: int = 0) -> int:
    """``room`` minus the size of nested dicts and lists, which is counted as in `flat_size`.

    The result is negative if they do not fit, or hold anything but scalars, lists, and dicts with
    ordinary keys. Each container, and every 8 items of a long one, also use up ``container_cost``.
    That bounds the time for a value with very many small parts.
    """
    count = len(value)
    if level >= MAX_DEPTH or room < count:
        return -1
    if count > _FEW:
        room -= container_cost * (count // 8)
        size = _size_of_many(value, count) if room >= 0 else 0  # without room, skip the work
        if size >= 0:  # the container holds only scalars, or there is no room anyway
            return room - size
    # The loops of `flat_size` are repeated here for speed.
    if type(value) is dict:
        for key in value:
            if type(key) is not str or MARK in key:
                return -1
            room -= len(key)
        value = value.values()
    for item in value:
        item_type = type(item)
        if item_type is dict or item_type is list:
            room = room_after(item, room, level + 1, container_cost)
            if room < 0:
                break
        elif item_type is str or item_type is bytes:
            room -= len(item)
        elif item_type not in FIXED_SIZE:
            return -1
    return room - count - container_cost


def measure_text(text: str) -> tuple[int, bool]:
    """The size of a text in UTF-8, and whether it has lone surrogates."""
    size = 0
    has_surrogates = False
    # In chunks, so that a huge text is never copied whole.
    for start in range(0, len(text), _CHUNK_CHARACTERS):
        chunk = text[start : start + _CHUNK_CHARACTERS]
        try:
            size += len(chunk.encode())
        except UnicodeEncodeError:
            size += len(chunk.encode(errors="surrogatepass"))
            has_surrogates = True
    return size, has_surrogates
