"""Which of many values still have a given stored form, decided without converting them.

A loaded value shares its texts, numbers and other immutable parts with its stored form, so most of
the comparison is by identity. It runs one level at a time over all values of one type, which keeps
the loops in C. It errs in one direction only: a value that it cannot judge counts as changed.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain, compress, count, repeat
from operator import attrgetter, is_, is_not, itemgetter, ne
from typing import Any

from headwater.state.values import objects, tags
from headwater.state.values.class_plans import fields_of_all
from headwater.state.values.conversion import Types
from headwater.state.values.scalars import Refused
from headwater.state.values.unknown_fields import OUTDATED_CLASSES, noted_ids

_EXACTLY_EQUAL = frozenset({str, int, bytes})
"""The types whose equal values pack alike. Floats do not: ``0.0 == -0.0``."""

_head_of = itemgetter(slice(2))
_flat_of, _unset_of, _as_json_of = itemgetter(2), itemgetter(3), itemgetter(4)
_names_of, _items_of = itemgetter(slice(0, None, 2)), itemgetter(slice(1, None, 2))
_given_of = attrgetter("model_fields_set")

Column = Sequence[Any]


def changed_indexes(types: Types, values: Column, forms: Column) -> set[int]:
    """The indexes at which storing the value may give other bytes than the form has.

    The surplus items of the longer sequence are ignored.
    """
    indexes = list(_where(map(is_not, values, forms, strict=False)))
    if not indexes:
        return set()
    values, forms = _pick(values, indexes), _pick(forms, indexes)
    value_types = list(map(type, values))
    distinct = set(value_types)
    if len(distinct) == 1:
        return set(_pick(indexes, _changed(types, distinct.pop(), values, forms)))
    changed: set[int] = set()
    for cls in distinct:
        group = list(_where(map(is_, value_types, repeat(cls))))
        found = _changed(types, cls, _pick(values, group), _pick(forms, group))
        changed.update(_pick(indexes, _pick(group, found)))
    return changed


def has_plain_keys(maps: Column) -> bool:
    """Whether each key of these dicts is a text without a tag."""
    keys = list(chain.from_iterable(maps))
    return {str}.issuperset(map(type, keys)) and tags.MARK[0] not in "".join(set(keys))


def is_plain_object(types: Types, cls: type, values: Column) -> bool:
    """Whether these objects of one class are stored with their own fields, and no others."""
    is_named = objects.family_of(cls) is not None and types.accepts(cls)
    if not is_named or cls in OUTDATED_CLASSES:
        return False
    noted = noted_ids()
    return not (noted and any(map(noted.__contains__, map(id, values))))


def _changed(types: Types, cls: type, values: Column, forms: Column) -> Iterable[int]:
    """`changed_indexes` for values of one type."""
    form_type = cls if cls in tags.CONTAINERS or cls in _EXACTLY_EQUAL else tuple
    others = _of_other_type(forms, form_type)
    if not others and cls in tags.CONTAINERS:
        # This also bounds the work by the size of the forms, however large the values have become.
        others = _unequal(map(len, values), map(len, forms))
    if others:
        return _with_rest(others, types, cls, values, forms)
    if cls in _EXACTLY_EQUAL:
        return _unequal(values, forms)
    if cls is list:
        return _changed_items(types, values, forms)
    if cls is tuple:
        return {*_where(map(tags.is_tagged, forms)), *_changed_items(types, values, forms)}
    if cls is dict:
        return _changed_entries(types, values, map(tuple, forms), list(map(dict.values, forms)))
    if cls is set or cls is frozenset:
        return _unequal(map(_identities, values), map(_identities, forms))
    if is_plain_object(types, cls, values):
        return _changed_objects(types, cls, values, forms)
    return range(len(values))


def _changed_objects(types: Types, cls: type, values: Column, forms: Column) -> Iterable[int]:
    head = tags.OBJECT, objects.name_of(cls)
    others = _unequal(map(_head_of, forms), repeat(head))
    others = others or _unequal(map(len, forms), repeat(5))
    if others := others or _of_other_type(map(_flat_of, forms), tuple):
        return _with_rest(others, types, cls, values, forms)
    try:
        fields = fields_of_all(cls, values)
    except Refused:
        return range(len(values))
    flats = list(map(_flat_of, forms))
    items = list(map(_items_of, flats))
    if others := _unequal(map(len, fields), map(len, items)):
        return _with_rest(others, types, cls, values, forms)
    unset: Iterable[tuple[str, ...]] = repeat(())
    if objects.family_of(cls) is objects.MODELS:
        unset = map(objects.unset_names, repeat(cls), map(frozenset, map(_given_of, values)))
    return {
        *_where(map(_as_json_of, forms)),
        *_unequal(unset, map(_unset_of, forms)),
        *_changed_entries(types, fields, map(_names_of, flats), items),
    }


def _changed_entries(
    types: Types, maps: Column, keys: Iterable[tuple[str, ...]], forms: Column
) -> Iterable[int]:
    """The indexes of the dicts that do not have these keys in this order, with these forms."""
    if not has_plain_keys(maps):
        return range(len(maps))
    changed = _changed_items(types, list(map(dict.values, maps)), forms)
    return changed | _unequal(map(tuple, maps), keys)


def _changed_items(types: Types, collections: Column, forms: Column) -> set[int]:
    """The indexes of the collections whose items do not have these forms, which are as many."""
    items, item_forms = list(chain.from_iterable(collections)), list(chain.from_iterable(forms))
    changed = changed_indexes(types, items, item_forms)
    ends = list(accumulate(map(len, forms))) if changed else []
    return {bisect_right(ends, index) for index in changed}


def _with_rest(
    changed: set[int], types: Types, cls: type, values: Column, forms: Column
) -> set[int]:
    """The indexes ``changed``, and those at which the remaining values have changed."""
    rest = [index for index in range(len(values)) if index not in changed]
    found = _changed(types, cls, _pick(values, rest), _pick(forms, rest))
    return changed.union(_pick(rest, found))


def _unequal(one: Iterable[Any], other: Iterable[Any]) -> set[int]:
    return set(_where(map(ne, one, other, strict=False)))


def _of_other_type(forms: Iterable[Any], cls: type) -> set[int]:
    return set(_where(map(is_not, map(type, forms), repeat(cls))))


def _where(flags: Iterable[Any]) -> Iterator[int]:
    return compress(count(), flags)


def _pick(items: Column, indexes: Iterable[int]) -> list[Any]:
    return [items[index] for index in indexes]


def _identities(elements: Iterable[Any]) -> set[int]:
    return set(map(id, elements))
