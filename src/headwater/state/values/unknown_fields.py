"""Stored fields that an object's class does not declare, because another version of it does.

An object that was read keeps its unknown fields wherever it goes. A newly built object has none, so
`headwater.state.drafts.dropped_fields` refuses a change in which it might replace an object that
has some.
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from typing import Any, NamedTuple

from headwater.state.values.codec import pack
from headwater.state.values.tags import OBJECT

ObjectForm = tuple[Any, ...]
"""The stored form of an object; see `headwater.state.values.tags`."""
Origins = dict[bytes, bytes]
"""For each object that was read and then stored, the packed form that it was read from, by the
packed form that it was stored in."""

OUTDATED: set[type] = set()
"""The classes that lack a field of some object that this process has read."""

_FIRST_PRUNING = 1024


class _ReadObject(NamedTuple):
    """An object that was rebuilt from its stored form."""

    value: object
    origin: ObjectForm
    hidden: Collection[str]
    """The names of the unknown fields that it cannot hold as attributes, or that have flags."""


class _ReadObjects:
    """Objects by their ids, because many classes allow neither attributes nor weak references."""

    def __init__(self) -> None:
        self.by_id: dict[int, _ReadObject] = {}
        self._prune_at = _FIRST_PRUNING

    def add(self, read: _ReadObject) -> None:
        self.by_id[id(read.value)] = read
        if len(self.by_id) < self._prune_at:
            return
        for key, entry in self.by_id.copy().items():
            if sys.getrefcount(entry.value) <= 2:  # the entry, and the argument of this call
                self.by_id.pop(key, None)
        self._prune_at = 2 * len(self.by_id) + _FIRST_PRUNING


_read = _ReadObjects()


def note_read(value: object, origin: ObjectForm, hidden: Collection[str]) -> None:
    """Note that ``value`` was rebuilt from ``origin``, without the ``hidden`` fields or flags."""
    _read.add(_ReadObject(value, origin, hidden))


def is_noted(value: object) -> bool:
    """Whether this module has a reference to an object."""
    return id(value) in _read.by_id


def with_hidden_fields(value: object, stored: ObjectForm, origins: Origins | None) -> ObjectForm:
    """The stored form of an object, with the unknown fields that it was read with. If the object
    was read, it is added to ``origins``.
    """
    if (read := _read.by_id.get(id(value))) is None:
        return stored
    whole = _merged(read.origin, stored, read.hidden)
    if origins is not None:
        origins[pack(whole)] = pack(read.origin)
    return whole


def _merged(old: ObjectForm, new: ObjectForm, names: Collection[str]) -> ObjectForm:
    """The object ``new``, with the named fields of ``old`` that it lacks, and their flags."""
    fields = _fields(new)
    for name, item in _fields(old).items():
        if name in names:
            fields.setdefault(name, item)
    unset, as_json = (
        (*own, *(name for name in flagged if name in names and name not in own))
        for own, flagged in zip(new[3:], old[3:], strict=True)
    )
    return OBJECT, new[1], tuple(part for pair in fields.items() for part in pair), unset, as_json


def _fields(stored: ObjectForm) -> dict[str, Any]:
    return dict(zip(stored[2][::2], stored[2][1::2], strict=True))
