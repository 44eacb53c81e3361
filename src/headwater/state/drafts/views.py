"""Views of the containers inside a document, which record what is done to them.

A view behaves like the dict, list or set that it shows, which is its *target*. It reads the
document directly, and returns further views for nested containers. A value that the program has
inserted is returned as itself; see `headwater.state.drafts.loans`. Views convert between the stored
forms in the document and the application's values; see `headwater.state.values.conversion`.

An assignment such as ``state.messages = state.messages[-20:]`` makes a container that reuses items
of the one that it replaces. It is the *successor* of that container, and the views of those items
follow them into it.

Every edit adds its undo entry before it changes the document. So a rollback is correct wherever an
exception interrupts the edit.
"""

from __future__ import annotations

import sys
from collections.abc import (
    Callable,
    ItemsView,
    Iterator,
    KeysView,
    MutableMapping,
    ValuesView,
)
from copy import deepcopy
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from typing import Any, NoReturn, Protocol, TypeVar
from uuid import UUID

from headwater.errors import ChangeRejected, PathItem, UnsupportedValue, format_path
from headwater.state.drafts.dropped_fields import DraftObjects
from headwater.state.drafts.loans import Loan, Loans, Place, at, pairs_of
from headwater.state.drafts.operands import dict_from
from headwater.state.model import Document
from headwater.state.patch import REMOVE, SET
from headwater.state.undo import MISSING, REFILL, Undo
from headwater.state.values.codec import MAX_DEPTH, SCALARS, TOO_DEEP, copy_stored
from headwater.state.values.conversion import Proxy, Types, shown_path
from headwater.state.values.equivalents import as_builtin
from headwater.state.values.scalars import Refused
from headwater.state.values.tags import has_tags, is_tagged

READ_ONLY = "this state is read-only; use agent.change() to change it"
ENDED = "this state was used after its change ended; start a new one with agent.change()"
REMOVED = "(removed)"
"""The first item of the path of a container that the change has taken out of the document."""

T = TypeVar("T")

_PLAIN = SCALARS | {datetime, date, UUID, Decimal}
"""Immutable types that a document holds as they are. They need neither a view nor a conversion."""


class _Recorder(Protocol):
    """The members of `headwater.state.drafts.draft.Recorder` that views use; see there for each.

    The recorder creates the views, so importing it here would be a cycle.
    """

    document: Document
    has_gaps: bool
    ops: list[Any]
    popped: dict[int, View]
    refusal: str | None
    types: Types
    undo: Undo
    views: dict[int, View]

    @property
    def loans(self) -> Loans: ...
    @property
    def objects(self) -> DraftObjects: ...

    # Reading
    def shown(self, container: Any) -> Any: ...
    def whole(self, container: Any) -> Any: ...
    def show(self, stored: Any, place: Place, parent: View | None) -> Any: ...
    def value(self, stored: Any) -> Any: ...
    def current(self, stored: Any) -> Any: ...
    def load(self, stored: Any) -> Any: ...
    def watch_copy(self, value: T, place: Place) -> T: ...

    # Tracking the values and views that the program holds
    def lend(self, loan: Loan) -> None: ...
    def release_popped(self, stored: Any) -> Any: ...
    def stands_for(self, value: Any, stored: Any) -> bool: ...
    def successor(self, container: Any) -> Any: ...
    def note_export(self, view: View) -> None: ...
    def for_detached_view(self) -> _Recorder: ...

    # Writing
    def store(self, value: Any, place: Place) -> tuple[Any, bytes]: ...
    def store_entries(
        self, entries: dict[str, Any], path: Place
    ) -> dict[str, tuple[Any, bytes]]: ...
    def put(
        self, parent: View | None, container: Any, place: Place, old: Any, value: Any
    ) -> None: ...
    def ops_between(self, place: Place, old: Any, new: Any) -> list[Any]: ...
    def put_stored(self, container: Any, place: Place, new: Any, packed: bytes) -> None: ...
    def put_patched(
        self, container: Any, place: Place, old: Any, new: Any, ops: list[Any]
    ) -> None: ...
    def note_removal(self, target: dict[str, Any], key: str) -> None: ...
    def note_removed_edit(self) -> None: ...
    def change_members(
        self, path: Place, target: set[Any], removed: set[Any], added: set[Any]
    ) -> None: ...


class View(Proxy):
    """The base class of the views. It tracks where its container is, and whether it may be used."""

    __slots__ = ("_parent", "_path", "_recorder", "_target")
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, recorder: _Recorder, target: Any, path: Place, parent: View | None) -> None:
        self._recorder = recorder
        self._target = target
        """The container in the document. The view follows it by identity when it moves."""
        self._path = path
        """Where the container was last seen. An edit of an enclosing list makes this stale."""
        self._parent = parent
        """The view of the enclosing container; None for a field of the state."""

    def _read(self) -> Any:
        """The container, for reading. Raises `ChangeRejected` if its change has ended."""
        recorder = self._recorder
        return self._target if recorder.refusal is None else recorder.shown(self._target)

    def _stored(self) -> Any:
        recorder = self._recorder
        recorder.note_export(self)
        return recorder.current(recorder.whole(self._target))

    def _detach(self, stored: Any) -> None:
        """Become a read-only view of a copy of ``stored``, which can be read after the change."""
        self._recorder, self._target = self._recorder.for_detached_view(), copy_stored(stored)

    def _value(self) -> Any:
        """The container with the application's values, which the caller must not change."""
        return self._recorder.value(self._target)

    def _plain_copy(self) -> Any:
        """A plain deep copy."""
        self._read()  # raises if the change has ended
        return self._recorder.load(self._target)

    def _searchable_for(self, item: Any) -> Any:
        """The container in which to search for ``item``.

        This is `_value`, but the costly conversion is skipped if no tagged form can equal the item.
        """
        is_plain = item.isascii() if type(item) is str else type(item) in _PLAIN
        if not is_plain:
            return self._value()
        members = self._recorder.types.members
        if members and item in members:  # it may equal a stored enum member
            return self._value()
        return self._read()

    def _writable_path(self) -> Place:
        """The container's current path, for an edit. Raises `ChangeRejected` if none is allowed.

        Methods that may end without an edit call it for that error alone.
        """
        recorder = self._recorder
        if recorder.refusal is not None:
            raise ChangeRejected(recorder.refusal)
        node: Any = recorder.document
        try:  # `at` is inlined for speed
            for step in self._path:
                node = node[step]
        except KeyError, IndexError, TypeError:
            node = None
        return self._path if node is self._target else self._path_after_move()

    def _path_after_move(self) -> Place:
        """The path of a container that is no longer at ``_path``.

        A container that this change has removed can still be edited, because the program may have
        inserted it elsewhere. Its path is then `REMOVED`.
        """
        # A replaced container counts as removed. `_locate` would give its successor's path.
        has_successor = self._recorder.successor(self._target) is not self._target
        if not has_successor:
            place = self._locate()
            if place is not None:
                return place
        if not self._is_of_this_change():
            raise ChangeRejected(
                f"{format_path(shown_path(self._path))} was read in an earlier change, and has "
                "been replaced or removed since; read it again from the state"
            )
        self._recorder.note_removed_edit()
        return (REMOVED,)

    def _locate(self) -> Place | None:
        """Search for the path of the container, or of its successor. None if it was removed."""
        recorder, parent = self._recorder, self._parent
        target = recorder.successor(self._target)
        if at(recorder.document, self._path) is target:
            return self._path
        if parent is None:
            return None
        parent_path = parent._locate()
        if parent_path is None:
            return None
        for key, sibling in pairs_of(recorder.successor(parent._target)):
            if sibling is target:
                self._path = (*parent_path, key)
                return self._path
        return None

    def _is_of_this_change(self) -> bool:
        """Whether the container was in the document at some time during the open change."""
        recorder, parent = self._recorder, self._parent
        is_known = recorder.views.get(id(self._target)) is self
        if parent is None:
            return is_known or at(recorder.document, self._path) is self._target
        return is_known and parent._is_of_this_change()

    def _watch_copy(self, value: T) -> T:
        """Return a copy of a part of the container, and have the session refuse its edits."""
        return self._recorder.watch_copy(value, self._path)

    def _show(self, value: Any, key: PathItem) -> Any:
        """The view or value that the program gets for the item under ``key``."""
        if type(value) in _PLAIN:
            return value
        return self._recorder.show(value, (*self._path, key), self)

    def _pop(self, key: Any, remove: Callable[[], None]) -> Any:
        """Remove the item with this stored key, and return it without views."""
        recorder = self._recorder
        stored = self._target[key]
        if type(stored) in _PLAIN:
            remove()
            return stored
        successor = recorder.successor(self._target)
        was_replaced = successor is not self._target
        # A popped item leaves the document, but this one would stay there, in the successor.
        if was_replaced and any(item is stored for _, item in pairs_of(successor)):
            raise ChangeRejected(
                f"{format_path(shown_path(self._path))} was replaced by a container that holds "
                "this item too; pop it before that assignment"
            )
        remove()
        return recorder.release_popped(stored)

    def __len__(self) -> int:
        return len(self._read())

    def __repr__(self) -> str:
        return repr(self._value())

    def __eq__(self, other: object) -> bool:
        # Comparing the lengths first avoids converting a large container.
        if type(other) is type(self._target) and len(other) != len(self):  # type: ignore[arg-type]
            return False
        return bool(self._value() == value_of(other))

    def __lt__(self, other: Any) -> bool:
        return bool(self._value() < value_of(other))

    def __le__(self, other: Any) -> bool:
        return bool(self._value() <= value_of(other))

    def __gt__(self, other: Any) -> bool:
        return bool(self._value() > value_of(other))

    def __ge__(self, other: Any) -> bool:
        return bool(self._value() >= value_of(other))

    def copy(self) -> Any:
        """In a change, a shallow copy, as of any list or dict. Otherwise a plain deep copy."""
        container_type = type(self._read())
        if self._recorder.refusal is None:
            return container_type(self)
        return self._plain_copy()

    def __copy__(self) -> Any:
        return self.copy()

    def __deepcopy__(self, memo: object) -> Any:
        return self._plain_copy()

    def __reduce__(self) -> tuple[Any, ...]:
        copied = self._plain_copy()
        return type(copied), (copied,)

    @property
    def __pydantic_serializer__(self) -> Any:
        """Pydantic uses this for a value of a type that it does not know, in a model's field."""
        if "pydantic_core" not in sys.modules:  # it is optional
            raise AttributeError("__pydantic_serializer__")
        return _serializer_of_views()


@cache
def _serializer_of_views() -> Any:
    core = sys.modules["pydantic_core"]
    as_plain = core.core_schema.plain_serializer_function_ser_schema(lambda view: view._value())
    return core.SchemaSerializer(core.core_schema.any_schema(serialization=as_plain))


class MapView(View):
    """A dict inside the document."""

    __slots__ = ()

    def _stored_key(self, key: Any) -> str:
        """The stored form of a key, or of an equal one in this map. Raises `UnsupportedValue`."""
        types = self._recorder.types
        target: dict[str, Any] = self._read()
        if type(key) is str and len(key) > types.max_bytes:
            types.check_size(key, self._path)
        stored = key if type(key) is str and key.isascii() else types.store_key(key, self._path)
        # In a dict, a member of a `StrEnum` or `IntEnum` and its value are the same key. But their
        # stored forms differ.
        if types.members and stored not in target:
            builtin = as_builtin(key)
            for equal_key in (builtin, *types.members.get(builtin, ())):
                candidate = types.store_key(equal_key)
                if candidate in target:
                    return candidate
        if isinstance(key, Enum) and stored not in target:
            # The member may have been stored under a former name of its class.
            for candidate in target:
                if types.load_key(candidate) is key:
                    return candidate
        return stored

    def _existing_key(self, key: Any) -> str | None:
        """The stored form of a key, or None if this map does not have it."""
        target = self._read()
        if type(key) is str and key.isascii() and key in target:
            return key
        try:
            stored = self._stored_key(key)
        except UnsupportedValue:
            hash(key)  # an unhashable key raises TypeError, as it does in a dict
            return None
        return stored if stored in target else None

    def __contains__(self, key: object) -> bool:
        return self._existing_key(key) is not None

    def __getitem__(self, key: Any) -> Any:
        target = self._read()
        # The usual case of `_existing_key` is inlined for speed.
        if type(key) is not str or key not in target or not key.isascii():
            stored = self._existing_key(key)
            if stored is None:
                raise KeyError(key)
            key = stored
        value = self._read()[key]  # another thread may have begun a draft since
        return value if type(value) in SCALARS else self._show(value, key)

    def get(self, key: Any, default: Any = None) -> Any:
        """As `dict.get`."""
        stored = self._existing_key(key)
        value = self._read().get(stored, MISSING)
        if value is MISSING:
            return default
        return self._show(value, stored or "")

    def __iter__(self) -> Iterator[Any]:
        return self._loaded_keys(self._read())

    def __reversed__(self) -> Iterator[Any]:
        return self._loaded_keys(reversed(self._read()))

    def _loaded_keys(self, keys: Any) -> Iterator[Any]:
        """The application's keys for these stored keys."""
        load = self._recorder.types.load_key
        if self._recorder.refusal is not None:  # another caller may change the map meanwhile
            keys = tuple(keys)
        return (key if key.isascii() else load(key) for key in keys)

    def keys(self) -> KeysView[Any]:
        """As `dict.keys`."""
        return KeysView(self)

    def values(self) -> ValuesView[Any]:
        """As `dict.values`."""
        return ValuesView(self._entries())

    def items(self) -> ItemsView[Any, Any]:
        """As `dict.items`.

        For a read-only dict inside a list, such as a message, the values are real lists and dicts.
        SDKs pass the fields that they do not know to a JSON encoder, which does not accept views.
        """
        is_read_only = self._recorder.refusal is not None
        if is_read_only and type(self._path[-1]) is int:
            return ItemsView(_read_only_copy(self._plain_copy(), self._watch_copy))
        return ItemsView(self._entries())

    def _entries(self) -> Any:
        """The mapping to iterate. A reader gets a copy, since another caller may remove entries."""
        if self._recorder.refusal is None:
            return self
        target = self._read().copy()
        keys = self._loaded_keys(target)
        values = map(self._show, target.values(), target, strict=False)
        return dict(zip(keys, values, strict=True))

    def __setitem__(self, key: Any, value: Any) -> None:
        path = self._writable_path()
        target, recorder = self._target, self._recorder
        # The usual case of `_stored_key` is inlined for speed.
        if type(key) is not str or not key.isascii() or recorder.types.members:
            key = self._stored_key(key)
        recorder.put(self, target, (*path, key), target.get(key, MISSING), value)

    def __delitem__(self, key: Any) -> None:
        path = self._writable_path()
        target, recorder = self._target, self._recorder
        stored = self._existing_key(key)
        if stored is None:
            raise KeyError(key)
        recorder.note_removal(target, stored)
        del target[stored]
        recorder.ops.append((REMOVE, (*path, stored)))

    def pop(self, key: Any, default: Any = MISSING) -> Any:
        """As `dict.pop`, and a container is returned as a real one, not as a view."""
        self._writable_path()
        stored = self._existing_key(key)
        if stored is None:
            if default is MISSING:
                raise KeyError(key)
            return default
        return self._pop(stored, partial(self.__delitem__, key))

    def popitem(self) -> tuple[Any, Any]:
        """As `dict.popitem`, and a container is returned as a real one, not as a view."""
        self._writable_path()
        for key in reversed(self):
            return key, self.pop(key)
        raise KeyError("popitem(): dictionary is empty")

    def setdefault(self, key: Any, default: Any = None) -> Any:
        """As `dict.setdefault`."""
        self._writable_path()
        if key not in self:
            self[key] = default
        return self[key]

    def update(self, other: Any = (), /, **values: Any) -> None:
        """As `dict.update`. If any value is unsupported, nothing changes."""
        # First: iterating a generator may change the state.
        given = dict_from(other, self._recorder.types, self._path) | values
        path = self._writable_path()
        target, recorder = self._target, self._recorder
        new = {}
        for name, value in given.items():
            key = self._stored_key(name)
            if not recorder.stands_for(value, target.get(key, MISSING)):
                new[key] = value
        # All values are converted before the first one is assigned.
        for key, (copied, packed) in recorder.store_entries(new, path).items():
            place = (*path, key)
            recorder.put_stored(target, place, copied, packed)
            recorder.lend(Loan(new[key], copied, place, self, packed))

    def clear(self) -> None:
        """As `dict.clear`."""
        path = self._writable_path()
        target, recorder = self._target, self._recorder
        if target:
            recorder.undo.append((REFILL, target, target.copy()))
            target.clear()
            recorder.ops.append((SET, path, {}))

    def __or__(self, other: Any) -> dict[str, Any]:
        return dict(self) | dict_from(other, self._recorder.types, self._path)

    def __ror__(self, other: Any) -> dict[str, Any]:
        return dict_from(other, self._recorder.types, self._path) | dict(self)

    def __ior__(self, other: Any) -> MapView:
        self.update(other)
        return self


MutableMapping.register(MapView)

VIEWS: dict[type, type[View]] = {dict: MapView}
"""The view class for each type of container. `sequence_views` adds those of lists and sets."""


def _refuse(*_: Any, **__: Any) -> NoReturn:
    raise ChangeRejected(READ_ONLY)


class _ReadOnlyDict(dict[Any, Any]):
    """A real dict that refuses edits; see `MapView.items`. Its copies are ordinary dicts."""

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse

    def copy(self) -> Any:
        return deepcopy(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


class _ReadOnlyList(list[Any]):
    """A real list that refuses edits; see `MapView.items`. Its copies are ordinary lists."""

    __setitem__ = __delitem__ = __iadd__ = __imul__ = clear = pop = _refuse
    append = extend = insert = remove = reverse = sort = _refuse

    def copy(self) -> Any:
        return deepcopy(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)


def _read_only_copy(value: Any, watch: Callable[[Any], Any]) -> Any:
    """Make all dicts and lists in a value read-only, and watch its other mutable parts."""
    if type(value) is dict:
        return _ReadOnlyDict({key: _read_only_copy(item, watch) for key, item in value.items()})
    if type(value) is list:
        return _ReadOnlyList(_read_only_copy(item, watch) for item in value)
    return value if type(value) in _PLAIN else watch(value)


def is_editable(value: Any, stored: Any) -> bool:
    """Whether the program can edit a value that it has inserted, which is stored as ``stored``.

    Only such a value is lent, so that the end of the change looks for its edits.
    """
    if isinstance(value, View):
        return value._recorder.refusal is None
    if isinstance(value, _NOT_EDITABLE):
        return False
    return type(stored) in VIEWS or not is_frozen(stored)


_NOT_EDITABLE = (Proxy, _ReadOnlyDict, _ReadOnlyList, Enum, str, time, timedelta)
"""Types that allow no edits, although their stored forms may be containers or tagged tuples."""


def value_of(value: Any) -> Any:
    """A view's content as the application's values, for comparisons; any other value unchanged."""
    return value._value() if isinstance(value, View) else value


def unwrap(value: Any) -> Any:
    """The container behind a view, in its stored form; any other value unchanged."""
    return value._read() if isinstance(value, View) else value


def unwrap_deep(value: Any, level: int = 0) -> Any:
    """The value, with every view in it replaced by the view's content.

    Raises `Refused` if the value is nested deeper than a state may be.
    """
    if isinstance(value, View):
        return value._value()
    value_type = type(value)
    if value_type in _PLAIN or value_type is set:
        return value
    if level > MAX_DEPTH:
        raise Refused(TOO_DEEP)
    if value_type is dict:
        return {key: unwrap_deep(item, level + 1) for key, item in value.items()}
    if value_type is list or value_type is tuple:
        return value_type(unwrap_deep(item, level + 1) for item in value)
    return value


def is_frozen(stored: Any) -> bool:
    """Whether a stored value is immutable at every depth, and has no tag to convert.

    The program gets such a value as it is, without a view or a copy.
    """
    if type(stored) is frozenset:
        return not has_tags(stored)
    if type(stored) is tuple:
        return not is_tagged(stored) and all(map(is_frozen, stored))
    return type(stored) in _PLAIN
