"""The conversion between an application's values and the stored forms that documents hold.

Only classes that the application named are instantiated, and nothing is imported. The stored forms
are listed in `headwater.state.values.tags`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import chain
from typing import Any, get_origin
from uuid import UUID

import msgspec

from headwater.errors import (
    CodeMismatch,
    ConfigError,
    PathItem,
    TooLarge,
    UndecodableRecord,
    UnsupportedValue,
    format_path,
)
from headwater.state.input_limits import as_list
from headwater.state.values import objects, tags
from headwater.state.values.class_plans import builder_of
from headwater.state.values.codec import MAX_DEPTH, SCALARS, TOO_DEEP, copy_and_pack, pack, unpack
from headwater.state.values.equivalents import as_builtin, in_known_zone
from headwater.state.values.objects import (
    StoredObject,
    classes_in,
    family_of,
    name_of,
    subclasses_of,
)
from headwater.state.values.repeats import check_repeats
from headwater.state.values.scalars import RecordedZone, Refused
from headwater.state.values.size_limit import Oversized, ValueMeasure, note_place
from headwater.state.values.sizes import FIXED_SIZE, flat_size, measure_text, room_after
from headwater.state.values.tags import ATOMS
from headwater.state.values.unknown_fields import (
    OUTDATED_CLASSES,
    ObjectForm,
    Origins,
    note_read,
    with_hidden_fields,
)

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode
_KEY_TYPES = (str, int, Enum, UUID, StoredObject)
_MALFORMED = (ValueError, TypeError, AttributeError, OverflowError, UndecodableRecord)
"""The errors from loading a tagged tuple or key whose parts are not what the tag requires."""
MOST_BYTES = 96 << 20
"""More than any state or change may have."""
# Measuring a value is a separate pass. These bounds are so high that ordinary values skip it.
_UNMEASURED_ITEMS = 20_000
"""The most items that `_ValueWriter` converts before the value is measured."""
_UNMEASURED_CONTAINERS = 200_000
"""About the most containers that `room_after` visits before it gives up."""
_SHORT_LIST = 16


class Proxy:
    """The base class of objects that represent a part of a document, such as views."""

    __slots__ = ()

    def _stored(self) -> Any:
        """The stored form, which the caller must not change."""
        raise NotImplementedError


class Stored(Proxy):
    """A value that is in its stored form already, and is assigned as it is."""

    __slots__ = ("_value",)

    def __init__(self, value: Any) -> None:
        self._value = value

    def _stored(self) -> Any:
        return self._value


class Types:
    """The classes that an application named, with those in the annotations of their fields.

    An item of ``named`` is a class, an annotation such as a union, or a mapping from former names
    (``"module:Class"``) to classes. No value above ``max_bytes`` is stored. Thread-safe.
    """

    def __init__(self, named: Iterable[Any] = (), *, max_bytes: int = sys.maxsize) -> None:
        if isinstance(named, str | type) or not isinstance(named, Iterable):
            raise ConfigError("types must be a list of classes, as in types=[Plan]")
        self._set_limit(max_bytes, "a value")
        self.members: dict[Any, tuple[Enum, ...]] = {}
        """The members of the named str and int enums, by the builtin value that they equal. Views
        need it for look-ups, because a member and its value have different stored forms."""
        self._classes: dict[str, type] = {}
        """By their stored names. A renamed class also has an entry under each former name."""
        self._accepts_any = False
        self._accepts_subclasses = False
        self._is_strict = False
        items = [named] if isinstance(named, Mapping) else as_list(named, "types")
        for item in items:
            self._add_named(item)

    @classmethod
    def any(cls) -> Types:
        """Types that accept the class of every object that they store. They are not thread-safe."""
        types = cls()
        types._accepts_any = True
        return types

    def limited(self, max_bytes: int, what: str = "a value") -> Types:
        """A copy with another size limit. Its `TooLarge` errors call the value ``what``."""
        types = copy(self)
        types._set_limit(max_bytes, what)
        return types

    def strict(self) -> Types:
        """A copy whose `load` raises `CodeMismatch` instead of returning a `StoredObject`."""
        return _strict_copy(self)

    def _set_limit(self, max_bytes: int, what: str) -> None:
        self.max_bytes = max_bytes
        self._limit_subject = what
        self._safe_size = min(max_bytes, MOST_BYTES) // 4
        """The number of characters that certainly fit: one has at most 4 bytes in UTF-8."""
        self._container_cost = self._safe_size // _UNMEASURED_CONTAINERS
        """What `room_after` deducts for each container, so that it gives up on very many."""

    def including(self, annotation: Any, *, subclasses: bool = False) -> Types:
        """A copy that also names the classes in ``annotation``.

        With ``subclasses``, naming a class also names its loaded subclasses. Raises `ConfigError`
        if values of the annotation cannot be stored.
        """
        try:
            return _cached_including(self, annotation, subclasses)
        except TypeError:  # not hashable
            return self._including(annotation, subclasses)

    def _including(self, annotation: Any, subclasses: bool) -> Types:
        _check_annotation(annotation)
        types = self._extensible_copy()
        types._accepts_subclasses = subclasses
        for cls in classes_in(annotation):
            types._add(cls)
        return types

    def naming(self, named: Iterable[Any]) -> Types:
        """A copy that also names these items, which are as for the constructor."""
        types = self._extensible_copy()
        for item in named:
            types._add_named(item)
        return types

    def _extensible_copy(self) -> Types:
        types = copy(self)
        types._classes = dict(self._classes)
        types.members = dict(self.members)
        return types

    def _add_named(self, item: Any) -> None:
        """Add one item of the constructor's ``named``."""
        if isinstance(item, Mapping):
            for former, cls in item.items():
                is_valid = ":" in str(former) and isinstance(cls, type) and family_of(cls)
                if not is_valid:
                    raise ConfigError('types: give a former name as {"module:Class": NewClass}')
                self._add_named(cls)
                self._classes[former] = cls
            return
        _check_annotation(item)
        for cls in classes_in(item):
            if self._classes.get(name_of(cls), cls) is not cls:
                raise ConfigError(f"types: two classes have the name {name_of(cls)}; rename one")
            self._add(cls)

    def _add(self, cls: type) -> None:
        if self._classes.get(name_of(cls)) is cls:
            return
        self._classes[name_of(cls)] = cls
        if issubclass(cls, Enum) and issubclass(cls, str | int):
            for member in cls:
                builtin = as_builtin(member)
                self.members[builtin] = (*self.members.get(builtin, ()), member)

    def accepts(self, cls: type) -> bool:
        """Whether objects of this class are stored with their class.

        `Types.any` also names the class here, so that it can load the object again.
        """
        if self._accepts_any:
            self._add(cls)
        name = name_of(cls)
        # Naming a generic model, `Box`, also names `Box[int]`.
        if name in self._classes or name.partition("[")[0] in self._classes:
            return True
        if not self._accepts_subclasses:
            return False
        return any(name_of(base) in self._classes for base in cls.__mro__)

    def _add_subclass(self, name: str) -> None:
        """Add the loaded subclass of a named class that has this stored name.

        If several have that name, as classes defined in a function do, the newest one wins.
        """
        qualname = name.partition("[")[0].partition(":")[2]
        loaded = chain.from_iterable(map(subclasses_of, list(self._classes.values())))
        matches = [subclass for subclass in loaded if subclass.__qualname__ == qualname]
        for subclass in matches:
            for cls in classes_in(subclass):
                self._add(cls)

    def class_for(self, name: str) -> type | None:
        """The named class whose objects are stored under this name."""
        named = self._classes.get(name) or self._classes.get(name.partition("[")[0])
        if named is not None:
            return named
        # A script's classes are in `__main__` when it runs, and in a top-level module when it is
        # imported. Objects that were stored in one way must be readable in the other.
        module, _, qualname = name.partition(":")
        if module != "__main__":
            if module != _script_module():
                return None
            return self._classes.get(f"__main__:{qualname}")
        same_name = {cls for cls in list(self._classes.values()) if cls.__qualname__ == qualname}
        top_level = {cls for cls in same_name if "." not in cls.__module__}
        return top_level.pop() if len(top_level) == 1 else None

    def store(
        self, value: Any, path: Sequence[PathItem] = (), origins: Origins | None = None
    ) -> tuple[Any, bytes]:
        """The stored form of a value, which shares nothing mutable with it, and its bytes.

        Raises `UnsupportedValue`, or `TooLarge` before anything large is copied. Both errors name
        the place, given that the value is at ``path``. Objects that were read from a state are
        added to ``origins``; see `headwater.state.values.unknown_fields`.
        """
        # The fast path, inlined for speed: builtins that need no conversion, and certainly fit.
        value_type = type(value)
        try:
            if value_type is dict or value_type is list:
                if 0 <= flat_size(value) <= self._safe_size and len(path) < MAX_DEPTH:
                    copied = value.copy()
                    return copied, _encode(copied)
                if room_after(value, self._safe_size, len(path), self._container_cost) >= 0:
                    packed = _encode(value)
                    return _decode(packed), packed
            elif value_type in FIXED_SIZE or (
                value_type in SCALARS and len(value) <= self._safe_size  # text or bytes
            ):
                return value, _encode(value)
        except OverflowError, UnicodeEncodeError:  # a large int, a lone surrogate
            pass

        # Convert the value, unless it turns out to have many items.
        self._check_repeats(value)
        try:
            return self._write(_ValueWriter(self, _UNMEASURED_ITEMS, origins), value, path)
        except _ManyItems:
            pass

        # Check its size without copying it, and only then convert all of it.
        self._convert(self.new_measure().add, value, path)
        if value_type in (dict, list) and room_after(value, sys.maxsize, len(path)) >= 0:
            with suppress(OverflowError, UnicodeEncodeError):
                packed = _encode(value)
                return _decode(packed), packed
        return self._write(_ValueWriter(self, origins=origins), value, path)

    def check_size(self, value: Any, path: Sequence[PathItem] = ()) -> None:
        """Raise `TooLarge` as `store` does, and `UnsupportedValue` for nesting that is too deep.
        It copies nothing, and does not look into objects of classes that are not named.
        """
        is_container = type(value) in (dict, list)
        if is_container and room_after(value, self._safe_size, 0, self._container_cost) >= 0:
            return
        self._check_repeats(value)
        self._convert(self.new_measure().add, value, path)

    def _check_repeats(self, value: Any) -> None:
        """Without a size limit, only the growth from repeated parts is bounded."""
        if self.max_bytes == sys.maxsize:
            check_repeats(value, lambda part: self._open(part)[1])

    def new_measure(self) -> ValueMeasure:
        """A counter that measures one value against the limit."""
        return ValueMeasure(self.max_bytes, self._open)

    def _open(self, value: Any) -> tuple[int, Any]:
        """The `Opener` of these types: the bytes of an object's tag, and its content."""
        if isinstance(value, Proxy):
            return 0, value._stored()
        cls = value.__class__
        if cls is StoredObject:
            return len(tags.OBJECT) + len(value.type_name), value.fields
        family = family_of(cls)
        if family is not None and self.accepts(cls):
            with suppress(Refused):  # `_ValueWriter` refuses it, or stores it as JSON
                return len(tags.OBJECT) + len(name_of(cls)), family.fields(value)
        if cls is Decimal:
            return 0, str(value)
        return 0, value

    def _write(
        self, writer: _ValueWriter, value: Any, path: Sequence[PathItem]
    ) -> tuple[Any, bytes]:
        stored = self._convert(writer.write, value, path)
        if writer.needs_copy:
            return copy_and_pack(stored, path)
        return stored, pack(stored, path)

    def store_key(self, key: Any, path: Sequence[PathItem] = ()) -> str:
        """The stored form of a key of the map at ``path``. Raises as `store`."""
        stored: str = self._convert(_ValueWriter(self).key, key, path)
        return stored

    def _convert(self, write: Callable[..., Any], value: Any, path: Sequence[PathItem]) -> Any:
        """Call ``write``, and turn its internal errors into public ones that name the place."""
        try:
            return write(value, len(path))
        except Oversized as error:
            where = shown_path((*path, *reversed(error.path)))
            what = f"{self._limit_subject}, as far as it was measured,"
            raise TooLarge(what, error.size_bytes, self.max_bytes, where) from None
        except Refused as error:
            where = shown_path((*path, *reversed(error.path)))
            message = f"{format_path(where)} cannot be stored: {error.reason}"
            raise UnsupportedValue(message, where) from None

    def load(self, stored: Any) -> Any:
        """The value of a stored form, which shares nothing mutable with it.

        An object that cannot be rebuilt is a `StoredObject`; a malformed tag is left as it is.
        """
        stored_type = type(stored)
        if stored_type not in tags.CONTAINERS:
            return stored
        if stored_type is dict:
            # ASCII keys and atoms need no loading. Both tests are inlined for speed.
            return {
                key if type(key) is not str or key.isascii() else self.load_key(key): (
                    item if type(item) in ATOMS else self.load(item)
                )
                for key, item in stored.items()
            }
        if stored_type is tuple and stored:
            try:
                if stored[0] == tags.OBJECT:
                    return self._load_object(stored)
                if tags.is_tag(stored[0]):
                    return self._load_tagged(*stored)
            except _MALFORMED:
                pass
        if ATOMS.issuperset(map(type, stored)):
            return stored_type(stored)
        try:
            return stored_type(map(self.load, stored))
        except TypeError:  # the class of a set's elements is no longer hashable
            return stored_type(map(NO_TYPES.load, stored))

    def load_key(self, key: str) -> Any:
        """The key that has this stored form."""
        try:
            if key.startswith(tags.INT_KEY):
                return int(key.removeprefix(tags.INT_KEY))
            if key.startswith(tags.PACKED_KEY):
                loaded = self.load(unpack(bytes.fromhex(key.removeprefix(tags.PACKED_KEY))))
                hash(loaded)  # its class may no longer be hashable
                return loaded
        except _MALFORMED:
            pass
        return key

    def _load_tagged(self, tag: str, *parts: Any) -> Any:
        if tag == tags.LITERAL:
            return tuple(map(self.load, parts))
        if tag == tags.TIMEDELTA:
            return timedelta(*parts)
        (part,) = parts
        if tag == tags.TIME:
            return part.timetz()
        if tag == tags.SURROGATES:
            return part.decode(errors="surrogatepass")
        raise ValueError("unknown tag")

    def _load_object(self, form: ObjectForm) -> Any:
        """Rebuild an object from its stored form."""
        _, name, flat, unset, as_json = form  # `flat` alternates names and values
        cls = self._classes.get(name) or self.class_for(name)
        if cls is None and self._accepts_subclasses:
            self._add_subclass(name)  # before loading the fields, since this names their classes
            cls = self.class_for(name)
        names, unset = flat[::2], tuple(unset)
        build = None if as_json else builder_of(cls, names, unset)
        if build is None or len(flat) % 2:
            return self._load_irregular(cls, form)
        fields = {}
        items = iter(flat)
        for key in items:
            item = next(items)
            fields[key] = item if type(item) in ATOMS else self.load(item)
        try:
            value = build(fields)
        except Exception as error:  # noqa: BLE001 - an enum may have lost the member
            return self._unbuilt(StoredObject(name, fields, unset), error)
        if cls in OUTDATED_CLASSES:  # see `_load_irregular`
            note_read(value, form, ())
        return value

    def _unbuilt(self, stored: StoredObject, error: Exception | None = None) -> StoredObject:
        """What `load` returns for an object whose class is not named, or has raised ``error``."""
        if isinstance(error, MemoryError | RecursionError):
            raise error
        name = stored.type_name
        if error is not None:
            problem = f"the stored {name} does not fit its class ({error}); migrate the state"
            stored = replace(stored, problem=problem)
        if self._is_strict:
            raise CodeMismatch(stored.problem or f"the class {name} is not named")
        return stored

    def _load_irregular(self, cls: type | None, form: ObjectForm) -> Any:
        """Rebuild an object for which there is no `builder_of` its class."""
        _, name, flat, unset, as_json = form
        fields = self.load(dict(zip(flat[::2], flat[1::2], strict=True)))
        stored = StoredObject(name, fields, tuple(unset), tuple(as_json))
        if cls is None or (family := family_of(cls)) is None:
            return self._unbuilt(stored)
        try:
            value = family.build(cls, stored)
        except Exception as error:  # noqa: BLE001 - defaults and hooks are the application's code
            return self._unbuilt(stored, error)
        # A class is outdated once any of its objects was read with an unknown field. Its other
        # objects are then noted too. Otherwise, one that is edited and stored again would count as
        # new, and `drafts/dropped_fields.py` could refuse the change.
        if cls in OUTDATED_CLASSES or not fields.keys() <= objects.declared_fields(cls):
            _note_unknown_fields(value, form, family.fields(value))
        return value


def _note_unknown_fields(value: Any, stored: ObjectForm, attributes: Collection[str]) -> None:
    """Remember the stored fields that an object's class does not declare, so that storing the
    object again keeps them. ``attributes`` names the fields that the object itself holds.

    It also marks the class as outdated, except for a model that allows extra fields: there, an
    undeclared field is no sign of another version of the class.
    """
    cls: type = type(value)
    _, _, flat, _, as_json = stored
    declared = objects.declared_fields(cls)
    unknown = [name for name in flat[::2] if name not in declared]
    hidden = [name for name in unknown if name in as_json or name not in attributes]
    if not objects.takes_extra_fields(cls):
        OUTDATED_CLASSES.add(cls)
    if hidden or cls in OUTDATED_CLASSES:
        note_read(value, stored, hidden)


NO_TYPES = Types()
_cached_including = lru_cache(256)(Types._including)


def _script_module() -> str:
    """The module name that the running script has when it is imported."""
    main = sys.modules["__main__"]
    if (spec := getattr(main, "__spec__", None)) is not None:
        return str(spec.name)
    path: str = getattr(main, "__file__", "")
    file_name = path.replace("\\", "/").rpartition("/")[2]
    return file_name.removesuffix(".py")


def _check_annotation(annotation: Any) -> None:
    """Raise `ConfigError` unless it is a storable class or a construct of `typing`."""
    if isinstance(annotation, type):
        if annotation in (Any, object) or family_of(annotation):
            return
        if issubclass(annotation, (*_WRITERS, *FIXED_SIZE)):
            return
    elif annotation is None or get_origin(annotation) or _is_alias(annotation):
        return
    what = name_of(annotation) if isinstance(annotation, type) else f"a {type(annotation).__name__}"
    raise ConfigError(
        f"{what} cannot be named in types or as result_type: it is not the class of a Pydantic 2 "
        "model, a dataclass, a msgspec struct, a named tuple or an enum"
    )


def _is_alias(annotation: Any) -> bool:
    """Whether it is an object of `typing` that is no class, such as an alias or a NewType."""
    return type(annotation).__module__ in ("typing", "typing_extensions")


def shown_path(path: Iterable[PathItem]) -> tuple[PathItem, ...]:
    """A path in a document with its keys as the application wrote them, for messages."""
    return tuple(_shown_key(str(item)) if tags.is_tag(item) else item for item in path)


def _shown_key(stored: str) -> PathItem:
    key = NO_TYPES.load_key(stored)
    if type(key) is StoredObject:
        key = key.fields.get("value")  # an enum member
    if type(key) is int:
        return key
    return str(key).encode(errors="backslashreplace").decode()  # escapes lone surrogates


class _ManyItems(Exception):
    """A value has so many items that it must be measured before it is copied."""


class _ValueWriter:
    """Converts one value to its stored form, and counts its bytes on the way.

    Raises `_ManyItems` before it converts more than ``most_items`` items.
    """

    __slots__ = ("_is_verbatim", "_items_left", "_origins", "_size_bytes", "_types", "needs_copy")

    def __init__(
        self, types: Types, most_items: int = sys.maxsize, origins: Origins | None = None
    ) -> None:
        self._types = types
        self._origins = origins
        self._items_left = most_items
        self._size_bytes = 0
        """A lower bound of the packed size so far, so a value that fits is never refused."""
        self._is_verbatim = False
        """Whether the current part is in its stored form already."""
        self.needs_copy = False
        """Whether the caller must copy the result: it shares a list with the value, or decoding
        may give it other time zones."""

    def write(self, value: Any, level: int) -> Any:
        """The stored form of a value that stands ``level`` containers deep. Raises `Refused`."""
        value_type = type(value)
        if value_type is str and value.isascii():
            self._size_bytes += len(value) + 1
        elif value_type in FIXED_SIZE:
            if value_type is float:
                self._size_bytes += 9
            elif value is None:
                self._size_bytes += 1
            else:
                self._size_bytes += 1 + value.bit_length() // 8
        elif level > MAX_DEPTH:
            raise Refused(TOO_DEEP)
        else:
            self._size_bytes += 1
            value = _WRITERS.get(value_type, _ValueWriter._other)(self, value, level)
        if self._size_bytes > self._types.max_bytes:
            raise Oversized(self._size_bytes)
        return value

    def key(self, key: Any, level: int) -> str:
        """The stored form of a key. Raises `Refused`."""
        if type(key) is str and key.isascii():
            self._size_bytes += len(key)
            return key
        builtin = as_builtin(key)
        # A bool is also an int, and a datetime also a date. Neither may be a key.
        is_key_type = isinstance(builtin, _KEY_TYPES) or type(builtin) is date
        if type(builtin) is bool or not is_key_type:
            name = type(key).__name__
            raise Refused(f"a map with a key of type {name}, not str, int, UUID, date or an enum")
        stored = self.write(key, level)
        if type(stored) is str and (self._is_verbatim or not tags.is_tag(stored)):
            return stored
        if type(stored) is int and stored.bit_length() <= 64:
            return f"{tags.INT_KEY}{stored}"
        return tags.PACKED_KEY + pack(stored).hex()

    def _item(self, key: PathItem, value: Any, level: int) -> Any:
        """`write` for an item of a container. It adds the item's key to the path of an error."""
        before = self._size_bytes
        try:
            return self.write(value, level + 1)
        except Refused as error:
            note_place(error, key, before)
            raise

    def _count_items(self, items: int) -> None:
        self._items_left -= items
        if self._items_left < 0:
            raise _ManyItems

    def _dict(self, value: dict[Any, Any], level: int) -> dict[str, Any]:
        self._count_items(len(value))
        stored = {}
        for key, item in value.items():
            name = self.key(key, level)
            stored[name] = self._item(name, item, level)
        return stored

    def _list(self, value: Any, level: int) -> list[Any]:
        if len(value) > _SHORT_LIST:
            # A long list of numbers is checked in C, so its items count only as a fraction.
            self._count_items(len(value) // _SHORT_LIST)
            size = _size_of_numbers(value)
            if size:
                self._size_bytes += size
                self.needs_copy = True
                return value  # type: ignore[no-any-return]
        self._count_items(len(value))
        return [self._item(index, item, level) for index, item in enumerate(value)]

    def _tuple(self, value: tuple[Any, ...], level: int) -> tuple[Any, ...]:
        stored = tuple(self._list(value, level))
        if tags.is_tagged(stored) and not self._is_verbatim:
            return (tags.LITERAL, *stored)  # the application's tuple only looks like a tagged one
        return stored

    def _set(self, value: Any, level: int) -> Any:
        self.needs_copy = True
        self._count_items(len(value))
        elements = [self.write(element, level + 1) for element in value]
        with suppress(TypeError):  # a stored form that holds a list or dict is not hashable
            stored = type(value)(elements)
            if len(stored) == len(value):
                return stored
        raise Refused("a set of objects that have equal fields, or mutable ones; use a list")

    def _text(self, value: str, level: int) -> Any:
        size, has_surrogates = measure_text(value)
        self._size_bytes += size
        # Text over the limit is not copied, since `write` is about to refuse it.
        if has_surrogates and self._size_bytes <= self._types.max_bytes:
            return tags.SURROGATES, value.encode(errors="surrogatepass")
        return value

    def _bytes(self, value: bytes, level: int) -> bytes:
        self._size_bytes += len(value)
        return value

    def _datetime(self, value: datetime, level: int) -> datetime:
        self._size_bytes += 26  # the length of its ISO text
        # Copying decodes it, which restores the `ZoneInfo` if this machine has the zone.
        if type(value.tzinfo) is RecordedZone:
            self.needs_copy = True
        return in_known_zone(value)

    def _time(self, value: time, level: int) -> tuple[Any, ...]:
        on_fixed_day = datetime.combine(tags.DAY, in_known_zone(value))
        return tags.TIME, self._datetime(on_fixed_day, level)

    def _timedelta(self, value: timedelta, level: int) -> tuple[Any, ...]:
        self._size_bytes += len(tags.TIMEDELTA)
        return tags.TIMEDELTA, value.days, value.seconds, value.microseconds

    def _unchanged(self, value: Any, level: int) -> Any:
        # 10 is the length of a date's text, and less than the 16 bytes of a UUID.
        self._size_bytes += len(str(value)) if type(value) is Decimal else 10
        return value

    def _other(self, value: Any, level: int) -> Any:
        """Write a view, an object of a named class, or a value that has a builtin equivalent."""
        self._size_bytes -= 1  # `write` has counted a byte, which the replacement includes
        if isinstance(value, Proxy):
            return self._proxy(value, level)
        cls = value.__class__
        family = family_of(cls)
        if family is not None and self._types.accepts(cls):
            if family is objects.MODELS:
                stored = self._model(value, level)
            else:
                stored = self._object(StoredObject(name_of(cls), family.fields(value)), level)
            return with_hidden_fields(value, stored, self._origins)
        if isinstance(value, str | bytes) and len(value) > self._types.max_bytes:
            raise Oversized(len(value))  # before `as_builtin` copies it
        builtin = as_builtin(value)
        if type(builtin) is not type(value):
            return self.write(builtin, level)
        if family is not None:
            raise Refused(objects.not_named(name_of(cls)))
        name = name_of(cls).removeprefix("builtins:").replace(":", ".")
        advice = "call .tolist()" if hasattr(cls, "tolist") else "convert it to a builtin type"
        raise Refused(f"type {name} is not supported; {advice}")

    def _proxy(self, value: Proxy, level: int) -> Any:
        was_verbatim = self._is_verbatim
        self._is_verbatim = True
        try:
            return self.write(value._stored(), level)
        finally:
            self._is_verbatim = was_verbatim

    def _object(self, value: StoredObject, level: int) -> tuple[Any, ...]:
        fields = self._dict(value.fields, level + 1)
        return self._tagged(value.type_name, fields, value.unset, value.as_json)

    def _model(self, model: Any, level: int) -> tuple[Any, ...]:
        """Write a Pydantic model. A field of an unsupported type falls back to its JSON form."""
        fields: dict[str, Any] = {}
        as_json = []
        given = objects.MODELS.fields(model)
        self._count_items(len(given))
        for name, item in given.items():
            key = self.key(name, level)
            try:
                fields[key] = self._item(key, item, level + 1)
            except Refused as error:
                if type(error) is Oversized or error.reason == TOO_DEEP:
                    raise
                # Measure the field first, because Pydantic's serializer has no limit.
                self._types.new_measure().add({key: item}, level)
                text = objects.field_as_json(model, name)
                if text is None:
                    raise
                fields[key] = self._item(key, text, level)
                as_json.append(name)
        return self._tagged(name_of(type(model)), fields, objects.unset_fields(model), as_json)

    def _tagged(
        self, name: str, fields: dict[str, Any], unset: Sequence[str], as_json: Sequence[str]
    ) -> tuple[Any, ...]:
        self._size_bytes += len(tags.OBJECT) + len(name)
        flat = tuple(chain(*fields.items()))
        return tags.OBJECT, name, flat, tuple(unset), tuple(as_json)


def _size_of_numbers(items: Sequence[Any]) -> int:
    """A lower bound of the packed size of a list of only floats or only ints; otherwise 0."""
    item_types = set(map(type, items))
    if item_types == {int}:
        return max(len(items), sum(map(int.bit_length, items)) // 8)
    return 9 * len(items) if item_types == {float} else 0


_WRITERS: dict[type, Callable[[_ValueWriter, Any, int], Any]] = {
    dict: _ValueWriter._dict,
    list: _ValueWriter._list,
    tuple: _ValueWriter._tuple,
    set: _ValueWriter._set,
    frozenset: _ValueWriter._set,
    str: _ValueWriter._text,
    bytes: _ValueWriter._bytes,
    datetime: _ValueWriter._datetime,
    time: _ValueWriter._time,
    timedelta: _ValueWriter._timedelta,
    date: _ValueWriter._unchanged,
    UUID: _ValueWriter._unchanged,
    Decimal: _ValueWriter._unchanged,
    StoredObject: _ValueWriter._object,
}


@lru_cache(1024)
def _strict_copy(given: Types) -> Types:
    """`Types.strict`. It is cached, because a rerun of a function needs it for each call."""
    types = copy(given)
    types._is_strict = True
    return types
