"""Finds the new values that a shared state's callback has returned instead of storing them.

A callback may return any result, but many libraries store what such a callback returns. A dict
whose entries stand for fields, and differ from them, would be a lost update. Which entries stand
for fields follows from what the callback has read, so that ``{"n": len(data["tasks"])}`` and a
popped task remain results.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import Enum
from functools import cached_property
from typing import Any

from headwater.errors import ChangeRejected, TooLarge, UnsupportedValue, describe
from headwater.producer.sessions.committed_state import before_draft
from headwater.state.drafts.draft import plain
from headwater.state.drafts.views import MapView
from headwater.state.undo import MISSING
from headwater.state.values.codec import SCALARS
from headwater.state.values.objects import family_of

_MOST_NAMED = 3


class ObservedFields(MapView):
    """The view of the fields that one call of a callback gets. It notes how they are read."""

    __slots__ = ("_is_iterated", "_is_read", "_looked_up", "_undo_start")

    def __init__(self, data: MapView) -> None:
        super().__init__(data._recorder, data._target, data._path, data._parent)
        self._looked_up: dict[Any, Any] = {}
        """The names that were looked up, even missing ones, each with the callback's default."""
        self._is_iterated = False
        self._is_read = False
        self._undo_start = len(data._recorder.undo)
        """Where this callback's edits begin in the undo log."""

    def _read(self) -> Any:
        self._is_read = True
        return super()._read()

    def __contains__(self, key: object) -> bool:
        self._looked_up.setdefault(key, MISSING)
        return super().__contains__(key)

    def __getitem__(self, key: Any) -> Any:
        self._looked_up.setdefault(key, MISSING)
        return super().__getitem__(key)

    def get(self, key: Any, default: Any = None) -> Any:
        """As `dict.get`."""
        self._looked_up[key] = default
        return super().get(key, default)

    def __iter__(self) -> Iterator[Any]:
        self._is_iterated = True
        return super().__iter__()

    def _plain_copy(self) -> Any:
        self._is_iterated = True
        return super()._plain_copy()


def is_from_state(result: object, data: MapView) -> bool:
    """Whether a result is a value of the state itself, and so needs no :func:`check_result`.

    Ask before the draft is written back. That ends its *loans*, the objects that it shares with
    the callback.
    """
    return isinstance(result, MapView) or any(loan.value is result for loan in data._recorder.loans)


def check_result(
    agent_id: str, result: object, given: ObservedFields, data: MapView, edited: Collection[Any]
) -> None:
    """Raise :class:`ChangeRejected` if a callback's result has new values of fields.

    The callback got ``given``, and has changed the fields ``edited`` of ``data`` in place.
    """
    altered: Iterable[Any] = ()
    if isinstance(result, Mapping):
        returned = _ReturnedDict(result, given, data, edited)
        altered = filter(returned.alters, returned.field_names())
    elif not edited:
        altered = _altered_by_object(result, given, data)
    names = ", ".join(sorted(map(describe, altered))[:_MOST_NAMED])
    if names:
        raise ChangeRejected(
            f"shared state {agent_id!r}: the function of update() returned a value that differs "
            f"from the fields in {names}, but a returned value is never stored, and nothing was "
            "written. Change the argument in place, as in data.update(...). If the value is only "
            "a result, return it inside a tuple"
        )


def _altered_by_object(result: Any, given: ObservedFields, data: MapView) -> list[Any]:
    """The fields for which a returned model or dataclass has new values.

    The object stands for a field of the same class that the callback has looked up. Without such a
    field, it stands for the whole state if it has all of the state's fields.
    """
    if isinstance(result, tuple | Enum):  # a tuple is the documented way to return any result
        return []
    family = family_of(result.__class__)
    if family is None:
        return []
    of_same_class = [name for name in given._looked_up if type(data.get(name)) is type(result)]
    if of_same_class:
        is_unchanged = any(_is_same(result, data[name]) for name in of_same_class)
        return [] if is_unchanged else of_same_class
    fields = family.fields(result)
    if not all(name in fields for name in data):
        return []
    return [name for name in data if not _is_same(fields[name], data[name])]


class _ReturnedDict:
    """A callback's result, compared with the fields."""

    def __init__(
        self,
        result: Mapping[Any, Any],
        given: ObservedFields,
        data: MapView,
        edited: Collection[Any],
    ) -> None:
        self._result = result
        self._given = given
        self._data = data
        self._edited = edited

    def field_names(self) -> set[Any]:
        """The fields that the result stands for, whether or not it has a value for them."""
        names = set(self._result)
        if self._stands_for_all():
            return names | set(self._data)
        fields = {name for name in names if name in self._data or name in self._given._looked_up}
        if not self._edited:
            return {name for name in fields if not self._is_default(name)}
        # The callback does edit in place. If its dict has further names, it is an item or a report.
        if fields != names:
            return set()
        return fields - set(self._edited)

    def _is_default(self, name: Any) -> bool:
        """Whether the result has the unedited default that ``get`` returned for a missing field."""
        value = self._result[name]
        if name in self._data or value is not self._given._looked_up[name]:
            return False
        return type(value) in SCALARS or not value  # the callback may have filled a collection

    def _stands_for_all(self) -> bool:
        """Whether the result is a new version of all fields, so that added and omitted names count
        as changes, too.
        """
        result, given, data = self._result, self._given, self._data
        common_names = sum(1 for name in result if name in data)
        if self._edited:
            return given._is_iterated and common_names > 0
        if not given._is_read:  # a result that does not depend on the state answers no query
            return True
        has_read_all = given._is_iterated or not given._looked_up
        has_all_names = 0 < common_names == len(data)
        # If either is empty, no name can show that the two are unrelated.
        is_related = common_names > 0 or not data or not result
        return has_all_names or (has_read_all and is_related)

    def alters(self, name: Any) -> bool:
        """Whether the result's value for a field is neither its current nor its former value."""
        value = self._result.get(name, MISSING)
        if _is_same(value, self._data.get(name, MISSING)):
            return False
        is_former_value = name in self._edited and _is_same(value, self._before.get(name, MISSING))
        return not is_former_value

    @cached_property
    def _before(self) -> dict[Any, Any]:
        """The fields before the callback's edits, which it may return as the former values."""
        recorder = self._data._recorder
        stored = before_draft(self._data._target, recorder.undo[self._given._undo_start :])
        fields: dict[Any, Any] = recorder.types.load(stored)
        return fields


def _is_same(value: Any, field: Any) -> bool:
    if value is MISSING or field is MISSING:
        return value is field
    try:
        value, field = plain(value), plain(field)
    except UnsupportedValue, TooLarge:  # no field has such a value
        return False
    return bool(value == field) or repr(value) == repr(field)  # NaN differs from itself
