"""The refusal of a change that may drop unknown fields; see `values/unknown_fields.py`.

There is no way to tell whether a new object was built from another, as by ``dataclasses.replace``.
So one change cannot both remove an object that has unknown fields, and add one of its class without
them. An object that was read, edited and stored again counts as neither removed nor added.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

from headwater.errors import ChangeRejected
from headwater.state.runtime.entries import OWN_PREFIX, is_reserved
from headwater.state.undo import REFILL, UNMEMBERS, UNSPLICE, Undo
from headwater.state.values.codec import pack
from headwater.state.values.conversion import Types
from headwater.state.values.objects import declared_fields
from headwater.state.values.tags import CONTAINERS, OBJECT
from headwater.state.values.unknown_fields import OUTDATED_CLASSES, ObjectForm, Origins


class DraftObjects:
    """The objects that one draft stores and removes. Its undo log shows the removals."""

    __slots__ = ("_added", "_successors", "origins")

    def __init__(self) -> None:
        self.origins: Origins = {}
        self._added: dict[int, ObjectForm] = {}
        """The objects that the draft has stored, by the ids of their stored forms."""
        self._successors: dict[int, Any] = {}
        """By the id of a replaced list or dict, the replacement that reuses some of its items."""

    def note_added(self, stored: Any) -> None:
        """Note the objects in a value that goes into the document."""
        self._added |= {id(form): form for form in _objects_in(stored, {})}

    def note_successor(self, old: Any, new: Any) -> None:
        """Note that ``new`` has replaced the list or dict ``old``, which the undo log holds."""
        self._successors[id(old)] = new

    def check(self, undo: Undo, ops: list[Any], types: Types) -> None:
        """Raise :class:`ChangeRejected` if the draft may drop an unknown field."""
        if not self._added:
            return
        # Headwater's own entries are exempt. None is a step that can be undone, but is not in the
        # patch. It has no path, so it always counts.
        entries = {
            id(entry): entry  # several operations may share one
            for entry, op in zip(undo, ops, strict=True)
            if op is None or not is_reserved(op[1])
        }
        removed_values = list(map(_removed_by, entries.values()))
        removed = {id(form): form for form in _objects_in(removed_values, self._successors)}
        # An object that the draft has stored and removed again counts as neither.
        before = [form for key, form in removed.items() if key not in self._added]
        after = [form for key, form in self._added.items() if key not in removed]
        _check(before, after, self.origins, types)


def check_replacement(old: Any, new: Any, origins: Origins, types: Types) -> None:
    """Raise :class:`ChangeRejected` if storing ``new`` for ``old`` may drop an unknown field."""
    if OUTDATED_CLASSES:
        _check(_objects_in(old, {}), _objects_in(new, {}), origins, types)


def _check(
    before: Iterable[ObjectForm], after: Iterable[ObjectForm], origins: Origins, types: Types
) -> None:
    """Apply the rule to a change that removes the objects ``before``, and stores ``after``.

    Only outdated classes count: those of which this process has read an object with an unknown
    field. ``origins`` leads from an edited object to the form in which it was read.
    """
    # `form[1]` is the class name. It is inlined for speed, since this may visit a whole state.
    old = [(pack(form), form) for form in before if types.class_for(form[1]) in OUTDATED_CLASSES]
    removed = Counter(packed for packed, _ in old)

    # An object that is stored again cancels one removal. Any other object is new.
    added: dict[Any, set[frozenset[str]]] = {}  # by class, the field names of each new object
    for form in after:
        cls = types.class_for(form[1])
        if cls not in OUTDATED_CLASSES:
            continue
        packed = pack(form)
        origin = origins.get(packed, packed)
        if removed[origin]:
            removed[origin] -= 1
        elif removed[packed]:
            removed[packed] -= 1
        else:
            added.setdefault(cls, set()).add(_field_names(form))

    # Every new object must have the unknown fields of every removed object of its class.
    for packed, form in old:
        if not removed[packed]:
            continue
        cls = types.class_for(form[1])
        if cls in added:
            unknown = _field_names(form) - declared_fields(cls)
            dropped = unknown - frozenset.intersection(*added[cls])
            if dropped:
                raise _refusal(cls, dropped)


def _field_names(form: ObjectForm) -> frozenset[str]:
    _, _, names_and_values, *_ = form
    return frozenset(names_and_values[::2])


def _refusal(cls: Any, dropped: frozenset[str]) -> ChangeRejected:
    name = cls.__name__
    fields = ", ".join(map(repr, sorted(dropped)))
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
        is_object = type(part) is tuple and len(part) == 5 and part[0] == OBJECT
        if is_object:
            yield part
        if id(part) in successors:
            waiting += _missing_from(successors[id(part)], _items(part))
        else:
            waiting += _items(part)


def _removed_by(entry: tuple[Any, ...]) -> list[Any]:
    """The stored values that the operation of an undo entry has removed from their container."""
    code, container, *rest = entry
    if code == REFILL:
        (old_content,) = rest
        return _missing_from(container, _items(old_content))
    if code == UNMEMBERS:
        removed, _ = rest
        return list(removed)
    if code == UNSPLICE:
        _, count, old_items, _ = rest
        # Sorting or filtering replaces items by some of themselves, which is no removal.
        return _missing_from(container, old_items) if count and old_items else list(old_items)
    _, old_value, *_ = rest  # UNSET or REINSERT
    return [old_value]


def _items(container: Any) -> Iterable[Any]:
    """The items of a container, or the values of a dict without Headwater's own entries."""
    if type(container) is dict:
        return [item for key, item in container.items() if not str(key).startswith(OWN_PREFIX)]
    items: Iterable[Any] = container
    return items


def _missing_from(container: Any, items: Iterable[Any]) -> list[Any]:
    """The ``items`` that the container does not hold, compared by identity."""
    held = set(map(id, _items(container)))
    return [item for item in items if id(item) not in held]
