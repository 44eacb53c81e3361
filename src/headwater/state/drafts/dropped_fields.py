"""The refusal of a change that may drop unknown fields; see `values/unknown_fields.py`.

Nothing shows whether a new object was built from another, as by ``dataclasses.replace``. So one
change cannot both remove an object that has unknown fields, and add one of its class without them.
An object that was read, edited and stored again counts as neither removed nor added.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

from headwater.errors import ChangeRejected
from headwater.state.patch import REFILL, UNSPLICE, Undo
from headwater.state.runtime.entries import OWN_PREFIX, is_reserved
from headwater.state.values.codec import pack
from headwater.state.values.conversion import Types
from headwater.state.values.objects import declared_fields
from headwater.state.values.tags import CONTAINERS, OBJECT
from headwater.state.values.unknown_fields import OUTDATED, ObjectForm, Origins


class DraftObjects:
    """The objects that one draft stores and removes. Its undo log shows the removals."""

    __slots__ = ("_added", "_successors", "origins")

    def __init__(self) -> None:
        self.origins: Origins = {}
        self._added: dict[int, ObjectForm] = {}
        """By their ids."""
        self._successors: dict[int, Any] = {}
        """By the id of a replaced list or dict, the one that has taken over some of its items."""

    def note_added(self, stored: Any) -> None:
        """Note the objects in a value that goes into the document."""
        self._added |= {id(each): each for each in _objects_in(stored, {})}

    def note_successor(self, old: Any, new: Any) -> None:
        """Note that ``new`` has replaced the list or dict ``old``, which the undo log holds."""
        self._successors[id(old)] = new

    def check(self, undo: Undo, ops: list[Any], types: Types) -> None:
        """Raise :class:`ChangeRejected` if the draft may drop an unknown field."""
        if not self._added:
            return
        entries = {
            id(entry): entry  # several operations may share one
            for entry, op in zip(undo, ops, strict=True)
            if op is None or not is_reserved(op[1])
        }
        values = list(map(_removed_by, entries.values()))
        removed = {id(each): each for each in _objects_in(values, self._successors)}
        # An object that the draft has stored and removed again counts as neither.
        before = [each for key, each in removed.items() if key not in self._added]
        after = [each for key, each in self._added.items() if key not in removed]
        _check(before, after, self.origins, types)


def check_replacement(old: Any, new: Any, origins: Origins, types: Types) -> None:
    """Raise :class:`ChangeRejected` if storing ``new`` for ``old`` may drop an unknown field."""
    if OUTDATED:
        _check(_objects_in(old, {}), _objects_in(new, {}), origins, types)


def _check(
    before: Iterable[ObjectForm], after: Iterable[ObjectForm], origins: Origins, types: Types
) -> None:
    """Apply the rule to a change that takes out the objects ``before``, and stores ``after``."""
    old = [(pack(each), each) for each in before if types.class_for(each[1]) in OUTDATED]
    removed = Counter(packed for packed, _ in old)
    added: dict[Any, set[frozenset[str]]] = {}  # by class, the field names of each added object
    for each in after:
        if (cls := types.class_for(each[1])) not in OUTDATED:
            continue
        packed = pack(each)
        if removed[origin := origins.get(packed, packed)]:
            removed[origin] -= 1
        elif removed[packed]:
            removed[packed] -= 1
        else:
            added.setdefault(cls, set()).add(frozenset(each[2][::2]))
    for packed, each in old:
        if removed[packed] and (cls := types.class_for(each[1])) in added:
            unknown = set(each[2][::2]) - declared_fields(cls)
            if dropped := unknown.difference(frozenset.intersection(*added[cls])):
                raise _refusal(cls, dropped)


def _refusal(cls: Any, dropped: set[str]) -> ChangeRejected:
    name, fields = cls.__name__, ", ".join(map(repr, sorted(dropped)))
    return ChangeRejected(
        f"this change removes a {name} whose stored fields include {fields}, which the class does "
        f"not declare, and adds a {name} without that data, so it might be lost. Nothing was "
        "written. Deploy a class that declares every stored field, or edit the object in place. If "
        "the two objects are unrelated, remove and add them in separate changes or turns. To drop "
        "a field for good, rebuild its objects with their constructor in a migration"
    )


def _objects_in(stored: Any, successors: dict[int, Any]) -> Iterator[ObjectForm]:
    """The program's objects in a stored value, at any depth, unless a successor holds them."""
    waiting = [stored]
    while waiting:
        part = waiting.pop()
        if type(part) not in CONTAINERS:
            continue
        if type(part) is tuple and len(part) == 5 and part[0] == OBJECT:
            yield part
        if id(part) in successors:
            waiting += _missing_from(successors[id(part)], _items(part))
        else:
            waiting += _items(part)


def _removed_by(entry: tuple[Any, ...]) -> list[Any]:
    """The stored values that the operation of an undo entry has taken out of their container."""
    kind, container, *rest = entry
    if kind == REFILL:
        return _missing_from(container, _items(rest[0]))
    if kind != UNSPLICE:
        return [rest[1]]
    _, _, old, size = rest
    # Sorting replaces a whole list by its own items.
    return _missing_from(container, old) if old and len(old) == size else list(old)


def _items(container: Any) -> Iterable[Any]:
    if type(container) is dict:
        return [item for key, item in container.items() if not str(key).startswith(OWN_PREFIX)]
    items: Iterable[Any] = container
    return items


def _missing_from(container: Any, items: Iterable[Any]) -> list[Any]:
    held = set(map(id, _items(container)))
    return [item for item in items if id(item) not in held]
