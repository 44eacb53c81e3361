"""Reads the iterables that methods of views take, and refuses one that may be endless."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import Any

from headwater.errors import TooLarge, format_path
from headwater.state.drafts.loans import Place
from headwater.state.input_limits import MOST_ITEMS, too_many_items
from headwater.state.values.conversion import Proxy, Types, shown_path
from headwater.state.values.scalars import Refused
from headwater.state.values.sizes import room_after

_IN_MEMORY = (list, tuple, set, frozenset, dict, Proxy)
_FIRST_BATCH, _LARGEST_BATCH = 8, 256
"""Items are measured in batches. The first ones are small, because each item may be huge."""
_SMALL_BATCH_BYTES = 1 << 20


def list_from(values: Iterable[Any], types: Types, path: Place, count: int = 0) -> list[Any]:
    """The values as a list, which must not be changed. ``count`` is their number, if the caller
    knows it. Raises `TooLarge`.
    """
    if isinstance(values, _IN_MEMORY):
        return values if type(values) is list else list(values)
    items: list[Any] = []
    _read_into(items, values, types, path, count)
    return items


def dict_from(entries: Any, types: Types, path: Place) -> dict[Any, Any]:
    """A mapping, or pairs of a key and a value, as a new dict. Raises `TooLarge`."""
    if hasattr(entries, "keys") or isinstance(entries, _IN_MEMORY):
        return dict(entries)
    items: dict[Any, Any] = {}
    _read_into(items, entries, types, path)
    return items


def _read_into(items: Any, values: Any, types: Types, path: Place, count: int = 0) -> None:
    """Fill a list or a dict, up to the size limit. Of an iterable whose length is unknown, at most
    `MOST_ITEMS` are read: small items need far more memory than their stored form.
    """
    with suppress(TypeError, OverflowError):
        count = len(values)
    most = max(count, MOST_ITEMS) if count <= types.max_bytes else MOST_ITEMS
    add = items.update if type(items) is dict else items.extend
    remaining, wanted = iter(values), _FIRST_BATCH
    read, unchecked_room = 0, types.max_bytes // 2
    while len(batch := list(islice(remaining, wanted))) == wanted:
        add(part := type(items)(batch))
        unchecked_room -= _estimated_size(part, types)
        if unchecked_room < 0:  # estimates may be too low, so the checks begin early
            types.check_size(items, path)
            unchecked_room = types.max_bytes // 4
        read += wanted
        if read > most:
            raise _endless(types, path)
        wanted = min(2 * wanted, _LARGEST_BATCH)
    if read + len(batch) > most:
        raise _endless(types, path)
    add(batch)


def _estimated_size(part: Any, types: Types) -> int:
    if (room := room_after(part, _SMALL_BATCH_BYTES, 0)) >= 0:  # faster, for plain values
        return _SMALL_BATCH_BYTES - room
    measure = types.new_measure()
    try:
        measure.add(part, 0)
    except Refused:
        return types.max_bytes  # `check_size` then says why
    return measure.size_bytes


def _endless(types: Types, path: Place) -> TooLarge:
    error = TooLarge("an iterator", types.max_bytes + 1, types.max_bytes, shown_path(path))
    error.args = (too_many_items(format_path(error.path)),)
    return error
