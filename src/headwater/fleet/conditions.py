"""Conditions: what needs a person for as long as it lasts, and no strategy can repair.

A service or node reports its conditions in a header of its heartbeats. Without the header they are
unknown: the service is starting.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from headwater.diagnostics.text import clean_text

_HEADER = "alerts"
_MOST = 100


class Condition(NamedTuple):
    """The name of an alert, the component that it is about, and what was observed."""

    name: str
    component: str
    message: str


_decoder = msgspec.json.Decoder(tuple[Condition, ...])


def condition_headers(conditions: Sequence[Condition] | None) -> list[tuple[str, bytes]]:
    """The headers of a heartbeat that reports these conditions; None if they are unknown."""
    if conditions is None:
        return []
    listed = [[clean_text(text) for text in each] for each in conditions[:_MOST]]
    return [(_HEADER, msgspec.json.encode(listed))]


def conditions_in(headers: Any) -> tuple[Condition, ...] | None:
    """The inverse of :func:`condition_headers`."""
    value = dict(headers or ()).get(_HEADER)
    try:
        return None if value is None else _decoder.decode(value)
    except ValueError:
        return None
