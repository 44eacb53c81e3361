"""Stored fields that an object's class does not declare, because another version of it does.

An object that was read keeps its unknown fields wherever it goes. A newly built object has none, so
`headwater.state.drafts.dropped_fields` refuses a change in which it might replace an object that
has some.
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from itertools import chain
from typing import Any, NamedTuple

from headwater.state.values.codec import pack
from headwater.state.values.tags import OBJECT

ObjectForm = tuple[Any, ...]
"""The stored form of an object; see `headwater.state.values.tags`."""
Origins = dict[bytes, bytes]
"""For each object that was read and then stored again, maps its new packed form to its old one.
That tells an edited object from a new one.
"""

OUTDATED_CLASSES: set[type] = set()
"""The classes for which this process has read an object with an unknown field."""

_FIRST_PRUNING = 1024
"""The number of entries at which `_ReadObjects` first looks for unused ones."""


class _ReadObject(NamedTuple):
    """An object that was rebuilt from its stored form."""

    value: object
    origin: ObjectForm
    hidden: Collection[str]
    """The unknown fields that must be restored from ``origin`` when it is stored: it cannot hold
    them as attributes, or they are flagged as JSON."""


class _ReadObjects:
    """The objects that were read, by id: many classes allow no attributes or weak references."""

    def __init__(self) -> None:
        self.by_id: dict[int, _ReadObject] = {}
        self._prune_at = _FIRST_PRUNING

    def add(self, read: _ReadObject) -> None:
        self.by_id[id(read.value)] = read
        if len(self.by_id) < self._prune_at:
            return
        # Forget the objects that the program has dropped.
        for key, entry in self.by_id.copy().items():
            if sys.getrefcount(entry.value) <= 2:  # the entry, and the argument of this call
                self.by_id.pop(key, None)
        self._prune_at = 2 * len(self.by_id) + _FIRST_PRUNING


_read = _ReadObjects()


def note_read(value: object, origin: ObjectForm, hidden: Collection[str]) -> None:
    """Note that ``value`` was rebuilt from ``origin``, without the ``hidden`` fields or flags."""
    _read.add(_ReadObject(value, origin, hidden))


def noted_ids() -> Collection[int]:
    """The ids of the objects that may have unknown fields which they do not hold themselves.

    This module has a reference to each. A caller that counts references, to learn if the program
    still holds an object, deducts it.
    """
    return _read.by_id


def with_hidden_fields(value: object, stored: ObjectForm, origins: Origins | None) -> ObjectForm:
    """The stored form of an object, with the unknown fields that it was read with. If the object
    was read, it is added to ``origins``.
    """
    read = _read.by_id.get(id(value))
    if read is None:
        return stored
    whole = _merged(read.origin, stored, read.hidden)
    if origins is not None:
        origins[pack(whole)] = pack(read.origin)
    return whole


def _merged(old: ObjectForm, new: ObjectForm, names: Collection[str]) -> ObjectForm:
    """The object ``new``, with the named fields of ``old`` that it lacks, and their flags."""
    _, _, old_flat, old_unset, old_as_json = old
    _, class_name, new_flat, new_unset, new_as_json = new
    fields = _as_dict(new_flat)
    for name, item in _as_dict(old_flat).items():
        if name in names:
            fields.setdefault(name, item)

    def merged_flags(own: Collection[str], former: Collection[str]) -> tuple[str, ...]:
        inherited = [name for name in former if name in names and name not in own]
        return (*own, *inherited)

    flat = tuple(chain.from_iterable(fields.items()))
    unset = merged_flags(new_unset, old_unset)
    as_json = merged_flags(new_as_json, old_as_json)
    return OBJECT, class_name, flat, unset, as_json


def _as_dict(flat: tuple[Any, ...]) -> dict[str, Any]:
    """The fields of a tuple that alternates names and values."""
    return dict(zip(flat[::2], flat[1::2], strict=True))
