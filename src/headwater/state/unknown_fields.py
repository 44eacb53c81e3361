"""Stored fields that an object's class does not declare, because another version of it does.

Code never removes a field that it does not know. An object that was read keeps such fields, and
passes them on to an object of its class that takes its place, as one from ``dataclasses.replace``.
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from itertools import zip_longest
from typing import Any, NamedTuple

from headwater.state.tags import OBJECT
from headwater.state.values import pack

_FIRST_PRUNING = 1024


class _Notes:
    """A note for each of some objects that allow neither attributes nor weak references."""

    def __init__(self) -> None:
        self.by_id: dict[int, tuple[object, Any]] = {}
        self._prune_at = _FIRST_PRUNING

    def get(self, subject: object) -> Any:
        return self.by_id.get(id(subject), (None, None))[1]

    def put(self, subject: object, note: Any) -> None:
        self.by_id[id(subject)] = subject, note
        if len(self.by_id) < self._prune_at:
            return
        for key, entry in self.by_id.copy().items():
            if sys.getrefcount(entry[0]) <= 2:  # the entry, and the argument of this call
                self.by_id.pop(key, None)
        self._prune_at = 2 * len(self.by_id) + _FIRST_PRUNING


class _UnknownFields(NamedTuple):
    """Those of one object that was read."""

    hidden: tuple[Any, ...]
    """The stored form of those that the object cannot hold as attributes, or that have flags."""
    inherited: set[str]
    """The names that an object in its place gets."""


_of_objects = _Notes()
"""The `_UnknownFields` of objects."""
_of_stored = _Notes()
"""`_UnknownFields.inherited`, for the tuple of fields of each stored object that was read."""


def note_unknown_fields(
    value: object, stored: tuple[Any, ...], inherited: Collection[str], hidden: Collection[str]
) -> None:
    """Note that ``value`` was rebuilt from ``stored``. It lacks the ``hidden`` fields, or their
    flags. An object that replaces it gets the ``inherited`` ones.
    """
    if not (inherited or hidden):
        return
    if (names := _of_stored.get(stored[2])) is None:
        _of_stored.put(stored[2], names := set(inherited))
    lacking = _merged(stored, (OBJECT, stored[1], (), (), ()), hidden)
    _of_objects.put(value, _UnknownFields(lacking, names))


def has_unknown_fields() -> bool:
    """Whether this process has read any unknown field."""
    return bool(_of_stored.by_id)


def is_noted(value: object) -> bool:
    """Whether this module has a reference to an object."""
    return id(value) in _of_objects.by_id


def with_hidden_fields(value: object, stored: tuple[Any, ...]) -> tuple[Any, ...]:
    """The stored form of an object, with the unknown fields that it was read with."""
    if (unknown := _of_objects.get(value)) is None:
        return stored
    whole = _merged(unknown.hidden, stored, unknown.hidden[2][::2])
    unknown.inherited.intersection_update(whole[2][::2])  # without attributes that it has deleted
    return whole


def keep_unknown_fields(old: Any, new: Any) -> Any:
    """The stored value ``new``, whose objects have the unknown fields of those that they replace in
    ``old``. It is ``new`` itself if that adds nothing.
    """
    kind = type(new)
    if not _of_stored.by_id or kind is not type(old):
        return new
    if kind is dict:
        kept = {key: keep_unknown_fields(old.get(key), item) for key, item in new.items()}
        return new if all(kept[key] is new[key] for key in new) else kept
    if kind is tuple and new[:1] == (OBJECT,):
        return _in_object(old, new) if old[:2] == new[:2] else new
    if kind in (list, tuple) and has_same_positions(old, new):
        items = [*map(keep_unknown_fields, old, new), *new[len(old) :]]
        return new if all(a is b for a, b in zip(items, new, strict=True)) else kind(items)
    return new


def has_same_positions(old: Any, new: Any) -> bool:
    """Whether each item of ``new`` replaces the one at its index: none was removed or has moved."""
    if len(new) < len(old):
        return False
    before, after = list(map(pack, old)), list(map(pack, new))
    differing = [pair for pair in zip_longest(before, after) if pair[0] != pair[1]]
    return {gone for gone, _ in differing}.isdisjoint(added for _, added in differing)


def _in_object(old: tuple[Any, ...], new: tuple[Any, ...]) -> tuple[Any, ...]:
    fields = _fields(new)
    if (kept := keep_unknown_fields(_fields(old), fields)) is not fields:
        new = (*new[:2], _flat(kept), *new[3:])
    lacking = set(_of_stored.get(old[2]) or ()).difference(fields)
    return _merged(old, new, lacking) if lacking else new


def _merged(old: tuple[Any, ...], new: tuple[Any, ...], names: Collection[str]) -> tuple[Any, ...]:
    """The object ``new``, with the named fields of ``old`` that it lacks, and their flags."""
    fields = _fields(new)
    for name, item in _fields(old).items():
        if name in names:
            fields.setdefault(name, item)
    unset, as_json = (
        (*own, *(name for name in flagged if name in names and name not in own))
        for own, flagged in zip(new[3:], old[3:], strict=True)
    )
    return OBJECT, new[1], _flat(fields), unset, as_json


def _fields(stored: tuple[Any, ...]) -> dict[str, Any]:
    return dict(zip(stored[2][::2], stored[2][1::2], strict=True))


def _flat(fields: dict[str, Any]) -> tuple[Any, ...]:
    return tuple(part for pair in fields.items() for part in pair)
