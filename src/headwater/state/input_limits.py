"""The limits on arguments that may be huge or endless, checked before anything is copied."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sized
from itertools import islice
from typing import Any

from headwater.errors import ConfigError

MOST_CHARACTERS = 1_000_000
"""The longest id, name, key or moment. Most of them have a lower limit of their own."""
MOST_ITEMS = 1_000_000
"""The most items that are read from an iterable without a length."""


def check_length(text: str, name: str, most: int = MOST_CHARACTERS) -> str:
    """Return the text, or raise a :class:`ConfigError` that does not quote it."""
    if len(text) > most:
        raise ConfigError(f"{name} has {len(text):,} characters; the limit is {most:,}")
    return text


def as_list(
    values: Iterable[Any], name: str, convert: Callable[[Any], Any] | None = None
) -> list[Any]:
    """The items of an argument, each converted as it is read. Raises :class:`ConfigError`."""
    items = values if convert is None else map(convert, values)
    if not isinstance(values, range) and isinstance(values, Sized):
        return list(items)
    read = list(islice(items, MOST_ITEMS + 1))
    if len(read) > MOST_ITEMS:
        raise ConfigError(too_many_items(name))
    return read


def too_many_items(name: str) -> str:
    """The message for an iterable that is over `MOST_ITEMS`."""
    return f"{name}: the iterator has over {MOST_ITEMS:,} items; if it is finite, pass a list"
