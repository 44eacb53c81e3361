"""The new stored form of a value that was stored before, and may have been edited since.

It packs to the same bytes as the result of `Types.store`, but only the edited parts are converted.
Every other part is the very object of the old form, so a diff of the two can skip it. No part of
the old form is used twice, and the old form is not changed.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import compress, islice, repeat
from operator import is_, is_not
from typing import Any

from headwater.errors import PathItem, TooLarge, UnsupportedValue
from headwater.state.values import objects, tags
from headwater.state.values.class_plans import fields_of_all, keeps_fields_in_dict
from headwater.state.values.codec import pack
from headwater.state.values.conversion import MOST_BYTES, Types
from headwater.state.values.scalars import Refused
from headwater.state.values.unchanged import changed_indexes, has_plain_keys, is_plain_object
from headwater.state.values.unknown_fields import OUTDATED_CLASSES, Origins

_MOST_ADDED_ITEMS = 10_000
"""A collection that has grown by more is stored anew, because `Types.store` measures it first."""
_NEW = object()
"""In place of the old form of an item that has none."""


def revised(
    types: Types, old: Any, value: Any, path: Sequence[PathItem], origins: Origins | None = None
) -> Any:
    """The stored form of a value at ``path`` that had the form ``old``.

    Raises as `Types.store`, except that only the edited parts count towards the size limit.
    """
    # A part that cannot be stored alone is left to `store`. It names the place in its error, or
    # stores the enclosing field of a model as JSON.
    with suppress(UnsupportedValue, TooLarge, Refused):
        return _Reviser(types, origins).revise(value, old, len(path))
    return types.store(value, path, origins)[0]


def is_edit(types: Types, new: Any, old: Any, *, was_loaded: bool) -> bool:
    """Whether the form ``new`` has an edit that ``old`` lacks.

    If its class has changed, even an unedited object has another form than the one from which it
    ``was_loaded``. That is no edit, because merely reading an object must not rewrite it.
    """
    if new is old:
        return False
    if type(new) is list and type(old) is list and len(new) != len(old):
        return True
    if (items := _paired_items(types, new, old)) is not None:
        pairs = compress(zip(*items, strict=True), map(is_not, *items, strict=True))
        return any(is_edit(types, *pair, was_loaded=was_loaded) for pair in pairs)
    packed = pack(new)
    if packed == pack(old):
        return False
    if was_loaded:
        with suppress(UnsupportedValue):  # a new default, which the program has replaced
            return packed != types.store(types.load(old))[1]
    return True


def _paired_items(types: Types, new: Any, old: Any) -> tuple[Any, Any] | None:
    """The items of two forms, if nothing else differs and loading keeps each item as it is."""
    if type(new) is not type(old):
        return None
    if type(new) is list:
        return new, old
    if type(new) is dict and list(new) == list(old) and has_plain_keys([old]):
        return new.values(), old.values()
    if not (_is_object(new) and _is_object(old)):
        return None
    (_, name, flat, unset, _), (_, old_name, old_flat, old_unset, _) = new, old
    if (name, flat[::2], unset, len(flat)) != (old_name, old_flat[::2], old_unset, len(old_flat)):
        return None
    cls = types.class_for(name)
    return (flat, old_flat) if cls is not None and keeps_fields_in_dict(cls) else None


class _Reviser:
    """Revises one value. A ``level`` is the number of containers around a form."""

    def __init__(self, types: Types, origins: Origins | None) -> None:
        self._types = types
        self._origins = origins
        self._bytes_left = min(types.max_bytes, MOST_BYTES)

    def revise(self, value: Any, old: Any, level: int) -> Any:
        """The form of a value. It is ``old`` itself if the value is known to be unchanged."""
        if value is old:
            return old
        cls = type(value)
        is_collection = cls is type(old) and cls in (list, dict, tuple)
        if is_collection and len(value) <= len(old) + _MOST_ADDED_ITEMS:
            if cls is dict:
                return self._dict(value, old, level)
            if cls is list or not tags.is_tagged(old):
                new = self._sequence(value, old, level)
                looks_tagged = cls is tuple and tags.is_tagged(new)
                return (tags.LITERAL, *new) if looks_tagged else new
        elif _is_object(old) and is_plain_object(self._types, cls, [value]):
            (fields,) = fields_of_all(cls, [value])
            if tuple(fields) == old[2][::2] and has_plain_keys([fields]):
                return self._object(value, fields, old, level)
        return self._whole(value, old, level)

    def _whole(self, value: Any, old: Any, level: int) -> Any:
        new, packed = self._store(value, level)
        # `drafts/dropped_fields.py` tells the objects of outdated classes apart by identity.
        may_share = not OUTDATED_CLASSES or type(old) not in tags.CONTAINERS
        return old if may_share and packed == pack(old) else new

    def _store(self, value: Any, level: int) -> tuple[Any, bytes]:
        # Only the length of the path matters, since `revised` discards the errors.
        stored, packed = self._types.store(value, (0,) * level, self._origins)
        self._bytes_left -= len(packed)
        if self._bytes_left < 0:
            raise Refused("too large")
        return stored, packed

    def _object(self, value: Any, fields: dict[str, Any], old: Any, level: int) -> Any:
        """Revise an object whose fields have the same names as before."""
        _, old_name, old_flat, old_unset, _ = old
        flat = list(old_flat)
        flat[1::2] = map(self.revise, list(fields.values()), old_flat[1::2], repeat(level + 2))
        cls: type = type(value)
        name = objects.name_of(cls)
        unset = objects.unset_fields(value) if objects.family_of(cls) is objects.MODELS else ()
        if (name, unset) == (old_name, old_unset) and _are_same(flat, old_flat):
            return old
        return tags.OBJECT, name, tuple(flat), unset, ()

    def _dict(self, value: dict[Any, Any], old: dict[str, Any], level: int) -> Any:
        keys = [
            key if type(key) is str and key.isascii() else self._types.store_key(key)
            for key in value
        ]
        if len(set(keys)) < len(keys):
            raise Refused("two keys have one stored form")
        sources = [old.get(key, _NEW) for key in keys]
        forms = self._items(list(value.values()), sources, level)
        if keys == list(old) and _are_same(forms, sources):
            return old
        self._store([key for key in keys if key not in old], level)  # they count, too
        return dict(zip(keys, forms, strict=True))

    def _sequence(self, items: Sequence[Any], old: Sequence[Any], level: int) -> Any:
        changed = sorted(changed_indexes(self._types, items, old))
        if not changed and len(items) == len(old):
            return old
        common = min(len(items), len(old))
        places = [*changed, *range(common, len(items))]
        spare = {index: old[index] for index in (*changed, *range(common, len(old)))}
        values = [items[index] for index in places]
        revised_forms = self._items(values, _sources(values, places, spare), level)
        forms = [*old[:common], *[_NEW] * (len(items) - common)]
        for index, form in zip(places, revised_forms, strict=True):
            forms[index] = form
        return old if _are_same(forms, old) else type(old)(forms)  # type: ignore[call-arg]

    def _items(self, values: list[Any], sources: list[Any], level: int) -> list[Any]:
        """The forms of the items of a container at ``level``, given their old forms."""
        forms, added = list(sources), []
        for index in changed_indexes(self._types, values, sources):
            if type(sources[index]) in tags.CONTAINERS:
                forms[index] = self.revise(values[index], sources[index], level + 1)
            else:
                added.append(index)
        if added:
            stored, _ = self._store([values[index] for index in added], level)
            for index, form in zip(added, stored, strict=True):
                forms[index] = form
        return forms


def _sources(values: list[Any], places: list[int], spare: dict[int, Any]) -> list[Any]:
    """For the changed items at ``places``, the ``spare`` forms that they probably had.

    An item that has moved is recognised by its immutable parts. Any other one gets the form at its
    own index. A wrong guess only costs time.
    """
    moved: dict[int, Any] = {}
    if spare and (len(spare) > 1 or len(values) > 1):
        by_parts: dict[tuple[int, ...], list[int]] = {}
        for index, form in reversed(spare.items()):
            if parts := _immutable_parts(form[2][1::2] if _is_object(form) else form):
                by_parts.setdefault(parts, []).append(index)
        for place, value in zip(places, values, strict=True):
            cls: type = type(value)
            family = objects.family_of(cls)
            if indexes := by_parts.get(_immutable_parts(family.fields(value) if family else value)):
                moved[place] = spare.pop(indexes.pop())
    return [moved[place] if place in moved else spare.get(place, _NEW) for place in places]


def _immutable_parts(container: Any) -> tuple[int, ...]:
    """The ids of the immutable values among the first items of a dict, list or tuple."""
    if type(container) not in (dict, list, tuple):
        return ()
    items = container.values() if type(container) is dict else container
    return tuple([id(item) for item in islice(items, 16) if type(item) in tags.ATOMS])


def _is_object(form: Any) -> bool:
    """Whether it is the form of an object that has no field as JSON."""
    return tags.is_object(form) and form[4] == ()


def _are_same(one: Sequence[Any], other: Sequence[Any]) -> bool:
    return len(one) == len(other) and all(map(is_, one, other, strict=True))
