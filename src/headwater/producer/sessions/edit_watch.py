"""Detects edits that no change stores, of values that have been in an agent's state.

A view refuses such an edit at once. A model, a dataclass or an inserted dict is a real object and
cannot. So the session remembers its contents, and compares them for as long as the program holds
the object.

A value that the state has returned must not be edited. A value that the program has only inserted
is the program's *own*: it may be edited between changes, but an edit within a later block is
assumed to be meant for the state.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from functools import lru_cache
from itertools import chain, compress, repeat
from operator import attrgetter, is_, not_
from typing import Any

from headwater.concurrency.threads import current_caller
from headwater.errors import ChangeRejected, format_path
from headwater.state.drafts.loans import Loan, Place, entries_of
from headwater.state.values.class_plans import fields_of_all
from headwater.state.values.conversion import shown_path
from headwater.state.values.objects import StoredObject, family_of
from headwater.state.values.unknown_fields import noted_ids

_PARTS_PER_CHANGE = 200
"""How many held parts a change compares again, on average. With more of them, some changes skip
the comparison, so that the cost of a change does not follow what the program holds."""
_PRUNED_PER_CHANGE = 10
"""For how many held parts a change counts the references again, on average. That takes longer than
a comparison, and a dropped part that stays a while is only compared in vain."""
_FIRST_PRUNING = 10_000
"""With this many watched parts, dropped ones are removed without waiting for a change."""
_INCOMPARABLE = (TypeError, ValueError, ChangeRejected)
"""The errors from a new item that cannot be compared."""


@dataclass(slots=True)
class _WatchedPart:
    """An object or collection within a returned value."""

    value: Any
    contents: list[Any]
    """What the value held when it was returned or last stored."""
    place: Place
    reader: int
    """The id of the thread or task that read or inserted it."""
    is_own: bool
    """Whether the program has inserted it, and never read it from the state."""

    def is_edited(self) -> bool:
        try:
            return _contents(self.value) != self.contents
        except _INCOMPARABLE:
            return True


_Parts = dict[int, _WatchedPart]
"""Watched parts, by the ids of their values."""

_value_of, _old_contents_of = attrgetter("value"), attrgetter("contents")


class SessionEditWatch:
    """The values that one session's state has returned or stored.

    Any thread may call `add`. There is no lock, which a signal's exception could leave held, so
    each method works on its own copy of the entries that it needs.
    """

    def __init__(self, agent_id: str) -> None:
        self._agent_id = agent_id
        self.parts: _Parts = {}
        self.inserted: list[tuple[list[Any], Place]] = []
        """What the last change has inserted: each value, alone in a list, with its place."""
        self._uncompared: list[int] = []
        """The parts that no change has compared yet."""
        self._own_compared: list[int] = []
        """The program's own parts that the open change compares."""
        self._compares_all = False
        """Whether the open change compares all parts, and not only the new ones."""
        self._budget = 0
        """How many parts the next change may compare."""
        self._pruning_budget = 0
        """For how many parts the next change may count the references."""
        self._prune_at = _FIRST_PRUNING

    def add(self, value: Any, place: Place) -> None:
        """Watch a value that the state has returned."""
        if len(self.parts) >= self._prune_at:  # the program reads much, and changes nothing
            self._prune(keep={*_edited_parts(self.parts.copy()), *self._own_compared})
        self._watch_parts(value, place, is_own=False)

    def add_lent(self, loan: Loan) -> None:
        """Watch what the program still holds of a lent value. It cannot edit the rest any more."""
        if held := _held_parts(loan):
            self.add(held, loan.place)

    def _watch_parts(self, value: Any, place: Place, *, is_own: bool) -> None:
        """Remember the current contents of all parts of a value.

        A part that was read from the state does not become the program's own by being inserted.
        """
        reader = id(current_caller())
        for part, contents in _walk_parts(value):
            key = id(part)
            if not is_own or (known := self.parts.get(key)) is None or known.is_own:
                self.parts[key] = _WatchedPart(part, contents, place, reader, is_own)
                self._uncompared.append(key)

    def note_inserted(self, value: Any, place: Place) -> None:
        """Note a value that a change has stored. If the program keeps it, it will be watched."""
        self.inserted.append(([value], place))
        self.accept(value)

    def accept(self, value: Any) -> None:
        """Accept the edits so far of all watched parts of a value that is being stored."""
        if not self.parts:
            return
        for part, _ in _walk_parts(value):
            watched = self.parts.get(id(part))
            if watched is not None and watched.is_edited():
                self._watch_parts(part, watched.place, is_own=watched.is_own)

    def begin_change(self) -> None:
        """Choose the parts that a change compares, and accept earlier edits of the own ones."""
        inserted, self.inserted = self.inserted, []
        for values, place in inserted:
            for value in _still_held(values):
                self._watch_parts(value, place, is_own=True)
        # Each change adds to the budget, and all parts are compared once it covers them.
        self._budget += _PARTS_PER_CHANGE + len(self._uncompared)
        self._pruning_budget += _PRUNED_PER_CHANGE + len(self._uncompared)
        self._compares_all = self._budget >= len(self.parts)
        if self._compares_all:
            self._budget = 0
        caller = id(current_caller())
        parts = self._parts_to_compare()
        own = {key: part for key, part in parts.items() if part.is_own and part.reader == caller}
        for part in own.values():
            if part.is_edited():  # between changes, which is allowed
                self._watch_parts(part.value, part.place, is_own=True)
        self._own_compared = list(own)

    def _parts_to_compare(self) -> _Parts:
        return self.parts.copy() if self._compares_all else self._entries(self._uncompared)

    def _entries(self, keys: Iterable[int]) -> _Parts:
        """The parts with these ids that are still watched."""
        return {key: part for key in keys if (part := self.parts.get(key)) is not None}

    def check_change(self) -> None:
        """At the end of a change, raise :class:`ChangeRejected` for an edit that is not stored."""
        own = self._entries(self._own_compared)
        edited = {key: part for key, part in own.items() if part.is_edited()}
        edited |= _edited_parts(self._parts_to_compare())
        needs_pruning = bool(edited) or self._pruning_budget >= len(self.parts)
        dropped = self._prune(keep=edited) if self._compares_all and needs_pruning else set[int]()
        self._uncompared, self._own_compared, self._compares_all = [], [], False
        # Another thread or task that still holds an edited value may be about to assign it.
        caller = id(current_caller())
        lost = [part for key, part in edited.items() if key in dropped or part.reader == caller]
        self._refuse(lost)

    def check_all(self) -> None:
        """At the end of a step or a session, raise :class:`ChangeRejected` for an edit of any value
        that the state has returned. The program's own values are not compared.
        """
        if self.parts:
            edited = _edited_parts(self.parts.copy())
            self._prune(keep=edited)
            self._refuse(list(edited.values()))

    def forget_edits(self) -> None:
        """Ignore the edits so far: their step has failed before it could assign them."""
        for key in _edited_parts(self.parts.copy()):
            self.parts.pop(key, None)

    def _refuse(self, edited: list[_WatchedPart]) -> None:
        """Raise for the edits, if any. Each is reported once, so that the session stays usable."""
        if not edited:
            return
        for watched in edited:
            watched.contents = _contents(watched.value)
        place = format_path(shown_path(edited[0].place))
        raise ChangeRejected(
            f"agent {self._agent_id!r}: a value from {place} was edited outside of the change that "
            "read or inserted it, and that edit is not stored. Read it again in the change that "
            "edits it, or assign it in that change. For a copy of your own, use headwater.plain()"
        )

    def _prune(self, keep: Iterable[int]) -> set[int]:
        """Stop watching the parts that the program has dropped, except for ``keep``.

        Returns the ids of all dropped parts, including the kept ones.
        """
        dropped = _unreachable(self.parts.copy())
        for key in dropped.difference(keep):
            self.parts.pop(key, None)
        self._uncompared = [key for key in self._uncompared if key in self.parts]
        self._pruning_budget = 0
        self._prune_at = 2 * len(self.parts) + _FIRST_PRUNING
        return dropped


def _edited_parts(parts: _Parts) -> _Parts:
    """The edited parts, without the program's own."""
    read = [part for part in parts.values() if not part.is_own]
    types = [type(part.value) for part in read]
    edited: _Parts = {}
    for cls in set(types):
        group = list(compress(read, map(is_, types, repeat(cls))))
        with suppress(*_INCOMPARABLE):  # the usual case, for the whole group at once
            contents = _contents_of_all(cls, list(map(_value_of, group)))
            if contents == list(map(_old_contents_of, group)):
                continue
        edited |= {id(part.value): part for part in group if part.is_edited()}
    return {key: edited[key] for key in parts if key in edited} if edited else edited


def _unreachable(parts: _Parts) -> set[int]:
    """The ids of the parts that the program has dropped.

    Weak references would not do: lists and many classes allow none, and a part must be compared
    once more after the program has dropped it. So this counts references, as Python's own collector
    does.
    """
    items = chain.from_iterable(map(_old_contents_of, parts.values()))
    links = Counter(filter(parts.__contains__, map(id, items)))
    noted = noted_ids()
    # Each link is two references: one from the parent, and one from its copy in `contents`. Two
    # more are the watched part and the argument of `getrefcount`. Any further one is the program's.
    counts = map(sys.getrefcount, map(_value_of, parts.values()))
    held = {
        key
        for key, count in zip(parts, counts, strict=True)
        if count > 2 * links.get(key, 0) + 2 + (key in noted)
    }
    dropped = parts.keys() - held
    # The program can also reach all that a held part contains.
    while held and dropped:
        items = chain.from_iterable([parts[key].contents for key in held])
        held = dropped.intersection(map(id, items))
        dropped -= held
    return dropped


def _held_parts(loan: Loan) -> list[Any]:
    """The outermost parts of a lent value to which anything but their parent refers."""
    held: list[Any] = []
    level = [loan.value]
    while level:
        # The parent or the loan, the list `level`, and the argument of `getrefcount`.
        is_held = [count > 3 for count in map(sys.getrefcount, level)]
        if any(is_held):
            held += compress(level, is_held)
            level = list(compress(level, map(not_, is_held)))
        level = _parts_inside(level)
    return held


def _parts_inside(parts: list[Any]) -> list[Any]:
    """The parts that are directly inside these parts."""
    items: list[Any] = []
    for cls, group in _parts_by_type(parts):
        if _lister_of(cls) is _field_entries:
            items += chain.from_iterable(map(dict.values, fields_of_all(cls, group)))
        else:
            items += chain.from_iterable(_contents_of_all(cls, group))
    return list(chain.from_iterable(group for _, group in _parts_by_type(items)))


def _parts_by_type(values: list[Any]) -> Iterator[tuple[type, list[Any]]]:
    """Those of the values that are parts. Handling a type at a time keeps the loops in C."""
    types = list(map(type, values))
    for cls in filter(_lister_of, set(types)):
        yield cls, list(compress(values, map(is_, types, repeat(cls))))


def _still_held(values: list[Any]) -> Iterator[Any]:
    """The outermost parts within ``values`` that the program still holds.

    This empties the list, so that any other part is freed before the references to its contents are
    counted.
    """
    while values:
        if sys.getrefcount(values[-1]) > 2:  # the list, and the argument of this call
            yield values.pop()
        elif _is_part(values[-1]):
            values += filter(_is_part, _contents(values.pop()))
        else:
            values.pop()


def _is_part(value: Any) -> bool:
    value_type: type = type(value)
    return _lister_of(value_type) is not None


def _walk_parts(value: Any) -> Iterator[tuple[Any, list[Any]]]:
    """The objects and collections in a value, itself included, each with its contents."""
    level = [value]
    seen: set[int] = set()
    while level:
        items: list[Any] = []
        for cls, group in _parts_by_type(level):
            new = {id(part): part for part in group if id(part) not in seen}
            seen.update(new)
            contents = _contents_of_all(cls, list(new.values()))
            yield from zip(new.values(), contents, strict=True)
            items += chain.from_iterable(contents)
        level = items


def _contents_of_all(cls: type, parts: list[Any]) -> list[list[Any]]:
    """The contents of each of these parts of one type."""
    list_contents = _lister_of(cls)
    assert list_contents is not None
    if list_contents is _field_entries:
        return [[*fields, *fields.values()] for fields in fields_of_all(cls, parts)]
    return list(map(list_contents, parts))


def _contents(part: Any) -> list[Any]:
    part_type: type = type(part)
    list_contents = _lister_of(part_type)
    assert list_contents is not None
    return list_contents(part)


@lru_cache(4096)
def _lister_of(value_type: Any) -> Callable[[Any], list[Any]] | None:
    """The function that lists the contents of a value of this type; None if such a value is not
    watched. A tuple cannot be edited, but is listed because its items may be.
    """
    if issubclass(value_type, Enum):
        return None
    if issubclass(value_type, dict):
        return entries_of
    if issubclass(value_type, list | set | tuple | frozenset):
        return list
    if value_type is StoredObject:
        return lambda value: [value.fields]
    return None if family_of(value_type) is None else _field_entries


def _field_entries(value: Any) -> list[Any]:
    return entries_of(fields_of_all(type(value), [value])[0])
