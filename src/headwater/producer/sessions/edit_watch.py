"""Edits that no change stores, of values that have been in an agent's state.

A view refuses such an edit at once. A model, a dataclass or an inserted dict is a real object, so
the session compares each of them with how it was, for as long as the program holds it.

A value that the state has returned must not be edited. One that the program has only inserted is
its own between changes, but an edit within a later block is meant for the state.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from functools import lru_cache
from typing import Any

from headwater.concurrency.threads import current_caller
from headwater.errors import ChangeRejected, format_path
from headwater.state.drafts.loans import Place, entries_of
from headwater.state.values.codec import SCALARS
from headwater.state.values.conversion import shown_path
from headwater.state.values.objects import StoredObject, family_of
from headwater.state.values.unknown_fields import is_noted

_PARTS_PER_CHANGE = 200
"""How many held parts a change compares again, on average. With more of them, some changes skip
the comparison, so that the cost of a change does not follow what the program holds."""
_FIRST_PRUNING = 10_000


@dataclass(slots=True)
class _WatchedPart:
    """An object or collection within a returned value."""

    value: Any
    contents: list[Any]
    """What it held when it was returned or last stored."""
    place: Place
    reader: int
    """The id of the thread or task that read or inserted it."""
    is_own: bool
    """Whether the program has inserted it, and never read it from the state."""

    def references(self) -> int:
        """How many references the value has, without this one and that of the call that counts."""
        return sys.getrefcount(self.value) - 2 - int(is_noted(self.value))

    def is_edited(self) -> bool:
        try:
            return _contents(self.value) != self.contents
        except TypeError, ValueError, ChangeRejected:  # a new item, as an array or an ended view
            return True


_Parts = dict[int, _WatchedPart]
"""By the ids of their values."""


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
        self._new: list[int] = []
        """The parts that no change has compared yet."""
        self._own: list[int] = []
        """The program's own parts that the open change compares."""
        self._compares_all = False
        """Whether the open change compares all parts, and not only the new ones."""
        self._budget = 0
        """How many parts the next change may compare."""
        self._prune_at = _FIRST_PRUNING

    def add(self, value: Any, place: Place) -> None:
        """Watch a value that the state has returned."""
        if len(self.parts) >= self._prune_at:  # the program reads much, and changes nothing
            self._prune(keep={*_edited(self.parts.copy()), *self._own})
        self._note(value, place, is_own=False)

    def _note(self, value: Any, place: Place, *, is_own: bool) -> None:
        """Note how a value is now. An own value leaves the parts that were read as they were."""
        reader = id(current_caller())
        for part, contents in _parts(value):
            known = self.parts.get(id(part))
            if not is_own or known is None or known.is_own:
                self.parts[id(part)] = _WatchedPart(part, contents, place, reader, is_own)
                self._new.append(id(part))

    def note_inserted(self, value: Any, place: Place) -> None:
        """A change has stored a value. If the program still holds it, the next one watches it."""
        self.inserted.append(([value], place))
        self.accept(value)

    def accept(self, value: Any) -> None:
        """Accept the edits so far of whatever is watched within a value that is being stored."""
        if not self.parts:
            return
        for part, _ in _parts(value):
            watched = self.parts.get(id(part))
            if watched is not None and watched.is_edited():
                self._note(part, watched.place, is_own=watched.is_own)

    def begin_change(self) -> None:
        """Choose the parts that a change compares, and note how the program's own ones are now."""
        inserted, self.inserted = self.inserted, []
        for values, place in inserted:
            for value in _held(values):
                self._note(value, place, is_own=True)
        self._budget += _PARTS_PER_CHANGE + len(self._new)
        self._compares_all = self._budget >= len(self.parts)
        if self._compares_all:
            self._budget = 0
        caller = id(current_caller())
        compared = self._compared().items()
        own = {key: each for key, each in compared if each.is_own and each.reader == caller}
        for watched in own.values():
            if watched.is_edited():
                self._note(watched.value, watched.place, is_own=True)
        self._own = list(own)

    def _compared(self) -> _Parts:
        return self.parts.copy() if self._compares_all else self._entries(self._new)

    def _entries(self, keys: Iterable[int]) -> _Parts:
        return {key: each for key in keys if (each := self.parts.get(key)) is not None}

    def check_change(self) -> None:
        """At the end of a change, raise :class:`ChangeRejected` for an edit that it has not stored.
        Another thread or task may still be about to assign what it has edited.
        """
        edited = {key: each for key, each in self._entries(self._own).items() if each.is_edited()}
        edited |= _edited(self._compared())
        dropped = self._prune(keep=edited) if self._compares_all else set[int]()
        self._new, self._own, self._compares_all = [], [], False
        caller = id(current_caller())
        self._refuse([e for key, e in edited.items() if key in dropped or e.reader == caller])

    def check_all(self) -> None:
        """At the end of a step or a session, raise :class:`ChangeRejected` for any edit."""
        if self.parts:
            edited = _edited(self.parts.copy())
            self._prune(keep=edited)
            self._refuse(list(edited.values()))

    def forget_edits(self) -> None:
        """Ignore the edits so far: their step has failed before it could assign them."""
        for key in _edited(self.parts.copy()):
            self.parts.pop(key, None)

    def _refuse(self, edited: list[_WatchedPart]) -> None:
        """Report the edits once, so that the session stays usable."""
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
        """Stop watching the parts that the program can no longer reach, except for ``keep``, and
        return the ids of all of them.
        """
        dropped = _unreachable(self.parts.copy())
        for key in dropped.difference(keep):
            self.parts.pop(key, None)
        self._new = [key for key in self._new if key in self.parts]
        self._prune_at = 2 * len(self.parts) + _FIRST_PRUNING
        return dropped


def _edited(parts: _Parts) -> _Parts:
    """The edited ones, without the program's own."""
    return {key: each for key, each in parts.items() if not each.is_own and each.is_edited()}


def _unreachable(parts: _Parts) -> set[int]:
    """The ids of the parts that the program has dropped.

    Weak references would not do: lists and many classes allow none, and a part must be compared
    once more after the program has dropped it. So this counts references, as Python's own collector
    does.
    """
    children = {key: [n for n in map(id, parts[key].contents) if n in parts] for key in parts}
    # Each link is two references: one from the parent, and one from its copy in `contents`.
    links = Counter(child for each in children.values() for child in each)
    held = [key for key in parts if parts[key].references() > 2 * links[key]]
    dropped = set(parts).difference(held)
    while held:
        reached = dropped.intersection(children[held.pop()])
        dropped -= reached
        held += reached
    return dropped


def _held(values: list[Any]) -> Iterator[Any]:
    """The outermost parts within ``values`` that the program still holds. It empties the list, so
    that each other part is freed before its contents are counted.
    """
    while values:
        if sys.getrefcount(values[-1]) > 2:  # the list, and the argument of this call
            yield values.pop()
        elif _is_part(values[-1]):
            values += filter(_is_part, _contents(values.pop()))
        else:
            values.pop()


def _is_part(value: Any) -> bool:
    kind: type = type(value)
    return _lister_of(kind) is not None


def _parts(value: Any) -> Iterator[tuple[Any, list[Any]]]:
    """The objects and collections in a value, itself included, each with what it holds."""
    waiting, seen = [value], set[int]()
    while waiting:
        part = waiting.pop()
        kind: type = type(part)
        if (read := _lister_of(kind)) is not None and id(part) not in seen:
            seen.add(id(part))
            yield part, (contents := read(part))
            waiting += [each for each in contents if type(each) not in SCALARS]


def _contents(part: Any) -> list[Any]:
    kind: type = type(part)
    read = _lister_of(kind)
    assert read is not None
    return read(part)


@lru_cache(4096)
def _lister_of(kind: Any) -> Callable[[Any], list[Any]] | None:
    """What lists the contents of a value of this class; None if it has none to edit."""
    if issubclass(kind, Enum):
        return None
    if issubclass(kind, dict):
        return entries_of
    if issubclass(kind, list | set | tuple | frozenset):
        return list
    if kind is StoredObject:
        return lambda value: [value.fields]
    family = family_of(kind)
    return None if family is None else lambda value: entries_of(family.fields(value))
