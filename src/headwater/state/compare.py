"""The differences between two states, by path."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from headwater.errors import PathItem, format_path
from headwater.state.change_summary import Changes, describe
from headwater.state.diff import diff, diff_values
from headwater.state.model import FIELDS, Document
from headwater.state.patch import APPEND, REMOVE, SET, SPLICE, Op
from headwater.state.runtime.entries import is_reserved
from headwater.state.values import tags
from headwater.state.values.conversion import NO_TYPES, Types, shown_path

Kind = Literal["added", "removed", "changed"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """One difference. ``old`` is None for an addition, ``new`` for a removal.

    If text was appended, ``grown`` is the appended part.
    """

    path: tuple[PathItem, ...]
    kind: Kind
    old: Any = None
    new: Any = None
    grown: str | None = None

    @property
    def name(self) -> str:
        """The path as ``data.plan[3]``."""
        return format_path(self.path)


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    """The differences between two states; falsy if there are none.

    ``before`` and ``after`` are the versions. List indexes refer to the old state, those of
    additions to the new one.
    """

    before: int
    after: int
    places: tuple[Place, ...]
    changes: Changes = field(default_factory=Changes)

    def __bool__(self) -> bool:
        return bool(self.places)

    @property
    def new_messages(self) -> tuple[Any, ...]:
        """The messages that were added anywhere in the list, unless they replace others."""
        return tuple(self.changes.new_messages)

    @property
    def description(self) -> str:
        """A summary in one line."""
        return self.changes.description


def compare(
    old: Document, new: Document, *, before: int = 0, after: int = 0, types: Types = NO_TYPES
) -> Difference:
    """The differences from ``old`` to ``new``. The values in the result are copies.

    Two objects of one class are compared field by field, which does not need the class.
    """
    ops = diff(old, new, ordered=False)
    # Sorted, because `diff` goes through a list from its end to its start.
    places = sorted((_loaded(place, types) for place in _deepest(old, ops)), key=_order)
    changes = describe(_with_messages_in_order(ops), types)
    return Difference(before=before, after=after, places=tuple(places), changes=changes)


def without_records(document: Document) -> Document:
    """A state without Headwater's own records in ``tool_contexts``, such as those of effects. It
    shares its values with ``document``.
    """
    contexts = document["tool_contexts"]
    kept = {key: item for key, item in contexts.items() if not is_reserved(("tool_contexts", key))}
    return {**document, "tool_contexts": kept}


def _with_messages_in_order(ops: Sequence[Op]) -> list[Op]:
    """The operations, of which those on the list of messages swap places to follow that list."""
    in_order = iter(sorted(filter(_is_on_messages, ops), key=_position))
    return [next(in_order) if _is_on_messages(op) else op for op in ops]


def _is_on_messages(op: Op) -> bool:
    return list(op[1]) == ["messages"]


def _position(op: Op) -> float:
    """Where in the old list an operation of `diff` adds its items."""
    code, _, *operands = op
    return int(operands[0]) if code == SPLICE else math.inf


class _Shift(NamedTuple):
    """A splice at the index ``start`` of the old list moves the items after it by ``distance``."""

    start: int
    distance: int


def _loaded(place: Place, types: Types) -> Place:
    """The place with the application's keys and values instead of their stored forms."""
    old, new = types.load(place.old), types.load(place.new)
    return replace(place, path=shown_path(place.path), old=old, new=new)


def _order(place: Place) -> tuple[Any, ...]:
    """Sort by field, then by path. At the same path, an addition comes last."""
    # The leading number keeps indexes from being compared with keys.
    steps = [(0, step, "") if type(step) is int else (1, 0, step) for step in place.path]
    return FIELDS.index(str(place.path[0])), steps, place.kind == "added"


def _deepest(old: Any, ops: Sequence[Op]) -> Iterator[Place]:
    """Like :func:`_places`, but a changed object is replaced by the differences in its fields."""
    for place in _places(old, ops):
        # Objects with equal fields can still differ, as in which fields of a model were set.
        yield from list(_inside(place)) or [place]


def _inside(place: Place) -> Iterator[Place]:
    if (opened := _opened(place.old, place.new)) is not None:
        old, new = opened
        for inner in _deepest(old, diff_values((), old, new, ordered=False)):
            yield replace(inner, path=(*place.path, *inner.path))


def _opened(old: Any, new: Any) -> tuple[Any, Any] | None:
    """The fields of two objects of one class, or the items of two tuples that hold objects. None
    for other values, which are compared whole.
    """
    if _is_object(old) and _is_object(new):
        before, after = (dict(zip(each[2][::2], each[2][1::2], strict=True)) for each in (old, new))
        # An enum member is stored as an object with the one field `value`.
        is_member = before.keys() == {"value"} and not _is_container(before["value"])
        return None if old[1] != new[1] or is_member else (before, after)
    are_tuples = all(type(each) is tuple and not tags.is_tagged(each) for each in (old, new))
    return (list(old), list(new)) if are_tuples and any(map(_is_object, old + new)) else None


def _is_object(value: Any) -> bool:
    """Whether a stored value is a well-formed object; see :mod:`headwater.state.values.tags`."""
    if not tags.is_object(value):
        return False
    _, class_name, flat, _, _ = value
    return all(type(name) is str for name in (class_name, *flat[::2]))


def _is_container(value: Any) -> bool:
    return type(value) in (dict, list) or _is_object(value)


def _places(old: Any, ops: Sequence[Op]) -> Iterator[Place]:
    """The differences that the operations of `diff` stand for, with values in stored form."""
    # The operations use the old list's indexes, but an addition is reported with its new index.
    shifts: dict[tuple[PathItem, ...], list[_Shift]] = {}
    for code, path, *operands in ops:
        if code == SPLICE:
            index, count, values = operands
            shifts.setdefault(tuple(path), []).append(_Shift(index, len(values) - count))

    for op in ops:
        code, path, *operands = op
        path = tuple(path)
        if code == SPLICE:
            yield from _spliced(old, op, shifts[path])
        elif code == REMOVE:
            yield Place(path=path, kind="removed", old=_at(old, path))
        elif code == APPEND:
            (value,) = operands
            moved = sum(shift.distance for shift in shifts.get(path, ()))
            index = len(_at(old, path)) + moved
            yield Place(path=(*path, index), kind="added", new=value)
        else:
            (value,) = operands
            yield from _assigned(old, path, value, is_text=code != SET)


def _spliced(old: Any, op: Op, shifts: Sequence[_Shift]) -> Iterator[Place]:
    """Old and new items are paired as changes. The surplus ones are removals or additions."""
    _, path, start, count, values = op
    items = _at(old, path)
    paired = min(count, len(values))
    for offset in range(count):
        index = start + offset
        if offset < paired:
            yield Place(path=(*path, index), kind="changed", old=items[index], new=values[offset])
        else:
            yield Place(path=(*path, index), kind="removed", old=items[index])
    moved = sum(shift.distance for shift in shifts if shift.start < start)
    for index, value in enumerate(values[paired:], start + moved + paired):
        yield Place(path=(*path, index), kind="added", new=value)


def _assigned(
    old: Any, path: tuple[PathItem, ...], value: Any, *, is_text: bool
) -> Iterator[Place]:
    """The differences of a SET of ``value``, or of a TEXT that appends it."""
    try:
        former = _at(old, path)
    except KeyError:
        yield Place(path=path, kind="added", new=value)
        return
    if is_text:
        yield Place(path=path, kind="changed", old=former, new=former + value, grown=value)
    elif type(former) is dict and type(value) is dict:
        # `diff` replaces a whole dict only if the two have no key in common.
        for key, item in former.items():
            yield Place(path=(*path, key), kind="removed", old=item)
        for key, item in value.items():
            yield Place(path=(*path, key), kind="added", new=item)
    else:
        yield Place(path=path, kind="changed", old=former, new=value)


def _at(document: Any, path: Sequence[PathItem]) -> Any:
    value = document
    for step in path:
        value = value[step]
    return value
