"""Views of the containers inside a document, which record what is done to them.

A view behaves like the dict, list or set that it shows. It reads the document itself, and hands out
further views for containers; a change goes into the document at once, and into the recorder as one
operation. A value that the program has inserted is shown as itself; see
`headwater.state.drafts.loans`. Views convert between the stored forms in the document and the
application's values; see `headwater.state.values.conversion`.
"""

from __future__ import annotations

from collections.abc import (
    Callable,
    ItemsView,
    Iterable,
    Iterator,
    KeysView,
    MutableMapping,
    ValuesView,
)
from copy import deepcopy
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Any, NoReturn, Protocol, TypeVar
from uuid import UUID

from headwater.errors import ChangeRejected, PathItem, UnsupportedValue, format_path
from headwater.state.drafts.dropped_fields import DraftObjects
from headwater.state.drafts.loans import Loan, Loans, Place, at, pairs_of
from headwater.state.model import Document
from headwater.state.patch import MISSING, REFILL, REMOVE, SET, Undo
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


class _Recorder(Protocol):
    """What views may use of the change that they belong to.

    `headwater.state.drafts.draft.Recorder` implements and documents these members. It creates the
    views, so they cannot import it.
    """

    document: Document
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

    def shown(self, container: Any) -> Any: ...
    def whole(self, container: Any) -> Any: ...
    def show(self, stored: Any, place: Place, parent: View | None) -> Any: ...
    def watched(self, value: T, place: Place) -> T: ...
    def keep(self, loan: Loan) -> None: ...
    def keep_items(
        self, parent: View, first: Place, items: list[Any], copies: list[Any]
    ) -> None: ...
    def take_out(self, stored: Any) -> Any: ...
    def stands_for(self, value: Any, stored: Any) -> bool: ...
    def successor(self, container: Any) -> Any: ...
    def note_removed_edit(self) -> None: ...
    def ended(self) -> _Recorder: ...
    def note_export(self, view: View) -> None: ...
    def value(self, stored: Any) -> Any: ...
    def current(self, stored: Any) -> Any: ...
    def load(self, stored: Any) -> Any: ...
    def note_removal(self, target: dict[str, Any], key: str) -> None: ...
    def take(self, value: Any, place: Place) -> tuple[Any, bytes]: ...
    def take_entries(
        self, entries: dict[str, Any], path: Place
    ) -> dict[str, tuple[Any, bytes]]: ...
    def listed(self, values: Iterable[Any], path: Place) -> list[Any]: ...
    def take_items(self, items: list[Any], path: Place, index: int) -> tuple[list[Any], bytes]: ...
    def put(
        self, parent: View | None, container: Any, place: Place, old: Any, value: Any
    ) -> None: ...
    def put_taken(
        self, container: Any, place: Place, old: Any, copied: Any, packed: bytes
    ) -> None: ...
    def put_patched(
        self, container: Any, place: Place, old: Any, new: Any, ops: list[Any]
    ) -> None: ...
    def record_set(self, path: Place, target: set[Any]) -> None: ...
    def refill_set(self, path: Place, target: set[Any], own: set[Any], packed: bytes) -> None: ...


class View(Proxy):
    """Base class of the views: their path, and whether they may still be used."""

    __slots__ = ("_parent", "_path", "_recorder", "_target")
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, recorder: _Recorder, target: Any, path: Place, parent: View | None) -> None:
        self._recorder = recorder
        self._target = target
        self._path = path
        self._parent = parent

    def _read(self) -> Any:
        """The container itself, as long as it may be read."""
        recorder = self._recorder
        return self._target if recorder.refusal is None else recorder.shown(self._target)

    def _stored(self) -> Any:
        recorder = self._recorder
        recorder.note_export(self)
        return recorder.current(recorder.whole(self._target))

    def _outlast(self, stored: Any) -> None:
        """Become a read-only view of a copy of ``stored``, which can be read after the change."""
        self._recorder, self._target = self._recorder.ended(), copy_stored(stored)

    def _value(self) -> Any:
        """The container with the application's values, which the caller must not change."""
        return self._recorder.value(self._target)

    def _plain_copy(self) -> Any:
        """A plain deep copy."""
        self._read()
        return self._recorder.load(self._target)

    def _searched_for(self, item: Any) -> Any:
        """As `_value`, without its cost if no tagged form can equal ``item``."""
        is_plain = item.isascii() if type(item) is str else type(item) in _PLAIN
        if is_plain and not (self._recorder.types.members and item in self._recorder.types.members):
            return self._read()
        return self._value()

    def _place(self) -> Place:
        """Where the container stands now, as long as it may be changed."""
        recorder = self._recorder
        if recorder.refusal is not None:
            raise ChangeRejected(recorder.refusal)
        node: Any = recorder.document
        try:
            for item in self._path:
                node = node[item]
        except KeyError, IndexError, TypeError:
            node = None
        return self._path if node is self._target else self._find()

    def _find(self) -> Place:
        """The place of a container that has moved. One that the change has removed can still be
        edited, since the program may have inserted it elsewhere.
        """
        has_successor = self._recorder.successor(self._target) is not self._target
        if not has_successor and (place := self._locate()) is not None:
            return place
        if not self._is_of_this_change():
            raise ChangeRejected(
                f"{format_path(shown_path(self._path))} was read in an earlier change, and has "
                "been replaced or removed since; read it again from the state"
            )
        self._recorder.note_removed_edit()
        return (REMOVED,)

    def _locate(self) -> Place | None:
        """Where the container stands, or the one that has taken over its items; None if removed."""
        recorder, parent = self._recorder, self._parent
        target = recorder.successor(self._target)
        if at(recorder.document, self._path) is target:
            return self._path
        if parent is None or (path := parent._locate()) is None:
            return None
        for key, sibling in pairs_of(recorder.successor(parent._target)):
            if sibling is target:
                self._path = (*path, key)
                return self._path
        return None

    def _is_of_this_change(self) -> bool:
        """Whether the container was in the document at some time during the open change."""
        recorder, parent = self._recorder, self._parent
        is_known = recorder.views.get(id(self._target)) is self
        if parent is None:
            return is_known or at(recorder.document, self._path) is self._target
        return is_known and parent._is_of_this_change()

    def _watched(self, value: T) -> T:
        """A copy of a part of the container, whose edits the session refuses."""
        return self._recorder.watched(value, self._path)

    def _show(self, value: Any, key: PathItem) -> Any:
        """What a reader gets for one of the container's values."""
        if type(value) in _PLAIN:
            return value
        return self._recorder.show(value, (*self._path, key), self)

    def _pop(self, key: Any, remove: Callable[[], None]) -> Any:
        """Remove the item with this stored key, and return it without views."""
        recorder, stored = self._recorder, self._target[key]
        if type(stored) in _PLAIN:
            remove()
            return stored
        successor = recorder.successor(self._target)
        if successor is not self._target and any(e is stored for _, e in pairs_of(successor)):
            raise ChangeRejected(
                f"{format_path(shown_path(self._path))} was replaced by a container that holds "
                "this item too; pop it before that assignment"
            )
        remove()
        return recorder.take_out(stored)

    def __len__(self) -> int:
        return len(self._read())

    def __repr__(self) -> str:
        return repr(self._value())

    def __eq__(self, other: object) -> bool:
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
        kind = type(self._read())
        return kind(self) if self._recorder.refusal is None else self._plain_copy()

    def __copy__(self) -> Any:
        return self.copy()

    def __deepcopy__(self, memo: object) -> Any:
        return self._plain_copy()

    def __reduce__(self) -> tuple[Any, ...]:
        copied = self._plain_copy()
        return type(copied), (copied,)


class MapView(View):
    """A dict inside the document."""

    __slots__ = ()

    def _key(self, key: Any) -> str:
        """The stored form of a key, or of an equal one in this map. Raises `UnsupportedValue`."""
        types, target = self._recorder.types, self._read()
        stored = key if type(key) is str and key.isascii() else types.store_key(key, self._path)
        if types.members and stored not in target:
            builtin = as_builtin(key)
            for equal in (builtin, *types.members.get(builtin, ())):
                if (other := types.store_key(equal)) in target:
                    return other
        if isinstance(key, Enum) and stored not in target:  # its class may have had another name
            return next((other for other in target if types.load_key(other) is key), stored)
        return stored

    def _existing(self, key: Any) -> str | None:
        """The stored form of a key that this map has."""
        target = self._read()
        if type(key) is str and key.isascii() and key in target:
            return key
        try:
            stored = self._key(key)
        except UnsupportedValue:
            hash(key)  # TypeError, as from a dict
            return None
        return stored if stored in target else None

    def __contains__(self, key: object) -> bool:
        return self._existing(key) is not None

    def __getitem__(self, key: Any) -> Any:
        target = self._read()
        if type(key) is not str or key not in target or not key.isascii():
            if (stored := self._existing(key)) is None:
                raise KeyError(key)
            key = stored
        value = self._read()[key]  # another thread may have begun a draft since
        return value if type(value) in SCALARS else self._show(value, key)

    def get(self, key: Any, default: Any = None) -> Any:
        """As `dict.get`."""
        stored = self._existing(key)
        value = self._read().get(stored, MISSING)
        return default if value is MISSING else self._show(value, stored or "")

    def __iter__(self) -> Iterator[Any]:
        return self._loaded(self._read())

    def __reversed__(self) -> Iterator[Any]:
        return self._loaded(reversed(self._read()))

    def _loaded(self, keys: Any) -> Iterator[Any]:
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

        A read-only item of a list, such as a message, gives real lists and dicts: SDKs hand the
        fields that they do not know to a JSON encoder, which takes no views.
        """
        if self._recorder.refusal is not None and type(self._path[-1]) is int:
            return ItemsView(_read_only_copy(self._plain_copy(), self._watched))
        return ItemsView(self._entries())

    def _entries(self) -> Any:
        """For a reader a copy of the entries, of which another caller may remove some."""
        if self._recorder.refusal is None:
            return self
        target = self._read().copy()
        return dict(
            zip(
                self._loaded(target),
                map(self._show, target.values(), target, strict=False),
                strict=True,
            )
        )

    def __setitem__(self, key: Any, value: Any) -> None:
        path, target, recorder = self._place(), self._target, self._recorder
        if type(key) is not str or not key.isascii() or recorder.types.members:
            key = self._key(key)
        recorder.put(self, target, (*path, key), target.get(key, MISSING), value)

    def __delitem__(self, key: Any) -> None:
        path, target, recorder = self._place(), self._target, self._recorder
        if (stored := self._existing(key)) is None:
            raise KeyError(key)
        recorder.note_removal(target, stored)
        del target[stored]
        recorder.ops.append((REMOVE, (*path, stored)))

    def pop(self, key: Any, default: Any = MISSING) -> Any:
        """As `dict.pop`; a container comes as a real one."""
        self._place()
        if (stored := self._existing(key)) is None:
            if default is MISSING:
                raise KeyError(key)
            return default
        return self._pop(stored, partial(self.__delitem__, key))

    def popitem(self) -> tuple[Any, Any]:
        """As `dict.popitem`; a container comes as a real one."""
        self._place()
        for key in reversed(self):
            return key, self.pop(key)
        raise KeyError("popitem(): dictionary is empty")

    def setdefault(self, key: Any, default: Any = None) -> Any:
        """As `dict.setdefault`."""
        self._place()
        if key not in self:
            self[key] = default
        return self[key]

    def update(self, other: Any = (), /, **values: Any) -> None:
        """As `dict.update`; where one value is unsupported, nothing changes."""
        given = dict(other, **values)  # first: iterating a generator may change the state
        path, target, recorder = self._place(), self._target, self._recorder
        new = {}
        for name, value in given.items():
            key = self._key(name)
            if not recorder.stands_for(value, target.get(key, MISSING)):
                new[key] = value
        for key, (copied, packed) in recorder.take_entries(new, path).items():
            place, old = (*path, key), target.get(key, MISSING)
            recorder.put_taken(target, place, old, copied, packed)
            recorder.keep(Loan(new[key], copied, place, self, packed))

    def clear(self) -> None:
        """As `dict.clear`."""
        path, target, recorder = self._place(), self._target, self._recorder
        if target:
            recorder.undo.append((REFILL, target, target.copy()))
            target.clear()
            recorder.ops.append((SET, path, {}))

    def __or__(self, other: Any) -> dict[str, Any]:
        return dict(self) | dict(other)

    def __ror__(self, other: Any) -> dict[str, Any]:
        return dict(other) | dict(self)

    def __ior__(self, other: Any) -> MapView:
        self.update(other)
        return self


MutableMapping.register(MapView)

VIEWS: dict[type, type[View]] = {dict: MapView}
"""The view for each type of container; list and set register theirs."""


def _refuse(*_: Any, **__: Any) -> NoReturn:
    raise ChangeRejected(READ_ONLY)


class _ReadOnlyDict(dict[Any, Any]):
    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse

    def copy(self) -> Any:
        return deepcopy(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


class _ReadOnlyList(list[Any]):
    __setitem__ = __delitem__ = __iadd__ = __imul__ = clear = pop = _refuse
    append = extend = insert = remove = reverse = sort = _refuse

    def copy(self) -> Any:
        return deepcopy(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)


def _read_only_copy(value: Any, watched: Callable[[Any], Any]) -> Any:
    if type(value) is dict:
        return _ReadOnlyDict({key: _read_only_copy(item, watched) for key, item in value.items()})
    if type(value) is list:
        return _ReadOnlyList(_read_only_copy(item, watched) for item in value)
    return value if type(value) in _PLAIN else watched(value)


def is_editable(value: Any, stored: Any) -> bool:
    """Whether the program can edit a value that it has inserted, which is stored as ``stored``."""
    if isinstance(value, View):
        return value._recorder.refusal is None
    if isinstance(value, _NOT_EDITABLE):
        return False
    return type(stored) in VIEWS or not is_frozen(stored)


_NOT_EDITABLE = (Proxy, _ReadOnlyDict, _ReadOnlyList, Enum, str, time, timedelta)


def value_of(value: Any) -> Any:
    """What a view shows, for comparisons; any other value unchanged."""
    return value._value() if isinstance(value, View) else value


def unwrap(value: Any) -> Any:
    """The container behind a view, in its stored form; any other value unchanged."""
    return value._read() if isinstance(value, View) else value


def unwrap_deep(value: Any, level: int = 0) -> Any:
    """The value with every view in it replaced by what it shows.

    Raises `Refused` where it is nested deeper than any state.
    """
    if isinstance(value, View):
        return value._value()
    kind = type(value)
    if kind in _PLAIN or kind is set:
        return value
    if level > MAX_DEPTH:
        raise Refused(TOO_DEEP)
    if kind is dict:
        return {key: unwrap_deep(item, level + 1) for key, item in value.items()}
    if kind is list or kind is tuple:
        return kind(unwrap_deep(item, level + 1) for item in value)
    return value


def is_frozen(stored: Any) -> bool:
    """Whether a stored value, and all that it holds, cannot change and has no tag."""
    if type(stored) is frozenset:
        return not has_tags(stored)
    if type(stored) is tuple:
        return not is_tagged(stored) and all(map(is_frozen, stored))
    return type(stored) in _PLAIN
