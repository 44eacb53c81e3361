"""Views of the containers inside a document, which record what is done to them.

A view behaves like the dict, list or set that it shows. It reads the document itself, and hands out
further views for containers; a change goes into the document at once, and into the recorder as one
operation. What is assigned is copied: changing the assigned object afterwards changes nothing here.
What is taken out (``pop``) comes as a plain copy. Views convert between the stored forms in the
document and the application's values; see `headwater.state.types`.
"""

from __future__ import annotations

from collections.abc import (
    ItemsView,
    Iterator,
    KeysView,
    MutableMapping,
    ValuesView,
)
from copy import deepcopy
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from typing import TYPE_CHECKING, Any, NoReturn
from uuid import UUID

from headwater.errors import ChangeRejected, PathItem, UnsupportedValue, format_path
from headwater.state.equivalents import as_builtin
from headwater.state.loans import Place
from headwater.state.patch import MISSING, REFILL, REMOVE, SET
from headwater.state.special import Refused
from headwater.state.tags import has_tags, is_tagged
from headwater.state.types import Proxy, shown_path
from headwater.state.values import MAX_DEPTH, SCALARS, TOO_DEEP

if TYPE_CHECKING:
    from headwater.state.draft import Recorder

READ_ONLY = "this state is read-only; use agent.change() to change it"

_PLAIN = SCALARS | {datetime, date, UUID, Decimal}


class View(Proxy):
    """Base class of the views: their path, and whether they may still be used."""

    __slots__ = ("_parent", "_path", "_recorder", "_target")
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, recorder: Recorder, target: Any, path: Place, parent: View | None) -> None:
        self._recorder = recorder
        self._target = target
        self._path = path
        self._parent = parent

    def _read(self) -> Any:
        """The container itself, as long as it may be read."""
        recorder = self._recorder
        return self._target if recorder.refusal is None else recorder.shown(self._target)

    def _stored(self) -> Any:
        return self._recorder.current(self._recorder.whole(self._target))

    def _value(self) -> Any:
        """The container with the application's values, which the caller must not change."""
        target = self._recorder.whole(self._target)
        return self.copy() if has_tags(target) else target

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
        except (KeyError, IndexError, TypeError):
            node = None
        return self._path if node is self._target else self._find()

    def _find(self) -> Place:
        """The new place of a container that moved inside its parent, as items of lists do."""
        parent = self._parent
        if parent is not None:
            path, siblings = parent._place(), parent._target
            pairs = siblings.items() if type(siblings) is dict else enumerate(siblings)
            for key, sibling in pairs:
                if sibling is self._target:
                    self._path = (*path, key)
                    return self._path
        raise ChangeRejected(
            f"{format_path(shown_path(self._path))} was replaced or removed after it was read "
            "here; read it again from the state"
        )

    def _show(self, value: Any, key: PathItem) -> Any:
        """What a reader gets for a value: a view, or the value itself if it is immutable."""
        kind = type(value)
        if kind in _PLAIN:
            return value
        view = VIEWS.get(kind)
        if view is not None:
            return view(self._recorder, value, (*self._path, key), self)
        return value if _frozen(value) else self._recorder.lend(value, (*self._path, key))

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
        """A plain deep copy."""
        self._read()
        return self._recorder.load(self._target)

    __copy__ = copy

    def __deepcopy__(self, memo: object) -> Any:
        return self.copy()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self._target), (self.copy(),)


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
            return ItemsView(_read_only_copy(self.copy()))
        return ItemsView(self._entries())

    def _entries(self) -> Any:
        """For a reader a copy of the entries, of which another caller may remove some."""
        if self._recorder.refusal is None:
            return self
        target = self._read().copy()
        return dict(
            zip(self._loaded(target), map(self._show, target.values(), target), strict=True)
        )

    def __setitem__(self, key: Any, value: Any) -> None:
        path, target, recorder = self._place(), self._target, self._recorder
        if type(key) is not str or not key.isascii() or recorder.types.members:
            key = self._key(key)
        recorder.put(target, key, (*path, key), target.get(key, MISSING), value)

    def __delitem__(self, key: Any) -> None:
        path, target, recorder = self._place(), self._target, self._recorder
        if (stored := self._existing(key)) is None:
            raise KeyError(key)
        recorder.note_removal(target, stored)
        del target[stored]
        recorder.ops.append((REMOVE, (*path, stored)))

    def pop(self, key: Any, default: Any = MISSING) -> Any:
        """As `dict.pop`; a container comes as a plain copy."""
        self._place()
        if (stored := self._existing(key)) is None:
            if default is MISSING:
                raise KeyError(key)
            return default
        value = self._recorder.load(self._target[stored])
        del self[key]
        return value

    def popitem(self) -> tuple[Any, Any]:
        """As `dict.popitem`; a container comes as a plain copy."""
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
            if recorder.origin(value) is not target.get(key, MISSING):
                new[key] = value
        for key, (copied, packed) in recorder.take_entries(new, path).items():
            recorder.put_taken(target, key, (*path, key), target.get(key, MISSING), copied, packed)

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


def _read_only_copy(value: Any) -> Any:
    if type(value) is dict:
        return _ReadOnlyDict({key: _read_only_copy(item) for key, item in value.items()})
    return _ReadOnlyList(map(_read_only_copy, value)) if type(value) is list else value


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


def _frozen(value: Any) -> bool:
    """Whether a tuple or frozenset, and all that it holds, cannot change and has no tag."""
    if type(value) is frozenset:
        return not has_tags(value)
    if type(value) is not tuple or is_tagged(value):
        return False
    return all(type(item) in _PLAIN or _frozen(item) for item in value)
