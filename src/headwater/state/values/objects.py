"""Pydantic models, dataclasses, structs, named tuples and enums: taken apart, and rebuilt.

An object is rebuilt with the values that it had. It is not validated again: an SDK's response may
lack required fields, and a validator that converts a value would convert it twice.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from copy import deepcopy
from enum import Enum
from functools import cached_property, lru_cache
from typing import Any, Literal, NamedTuple, get_args, get_origin, get_type_hints

import msgspec

from headwater.state.values.scalars import Refused
from headwater.state.values.stored_names import stored_module

Fields = dict[str, Any]


@dataclasses.dataclass(frozen=True, slots=True, repr=False)
class StoredObject:
    """An object whose class this connection did not name, or whose fields no longer fit the class.

    It can be compared, copied and stored again without loss. Of a Pydantic model, ``unset`` names
    the fields that were not given, and ``as_json`` those that are stored in their JSON form.
    ``problem`` says why a named class could not be used.

    Notes:
    - Services and commands need none of your classes. ``headwater show --json`` prints an object as
      ``{"$object": "shop:Plan", "fields": {...}}``.
    - Reading an object never rewrites it. If a field's type has changed, it keeps its stored value.
      A new field gets its default, and the SDKs' models get None for a missing field.
    - Stored fields that a class does not declare stay, so older code preserves what newer code
      wrote. One change cannot both remove an object that has such fields, and add one of its class
      without them, as from ``dataclasses.replace``. That raises ``ChangeRejected``.
    - A Pydantic model keeps its extra fields, missing fields and ``model_fields_set``. Private
      attributes are not stored. They are initialised again, and ``model_post_init`` runs.
    - A class in a script is the same class whether you run the script or import it as a top-level
      module. A kind's ``types`` apply to its whole node.
    """

    type_name: str
    fields: Fields = dataclasses.field(hash=False)
    unset: tuple[str, ...] = ()
    as_json: tuple[str, ...] = ()
    problem: str = dataclasses.field(default="", compare=False)

    def __repr__(self) -> str:
        return f"StoredObject({self.type_name!r}, {self.fields!r})"

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name in self.__slots__:
            raise AttributeError(name)
        reason = self.problem or not_named(self.type_name)
        raise AttributeError(f"cannot read {name!r}: {reason}. The stored values are in .fields")


def name_of(cls: type) -> str:
    """The name under which a class's objects are stored: ``module:Class``."""
    module = "__main__" if cls.__module__ == "__mp_main__" else stored_module(cls)
    return f"{module}:{cls.__qualname__}"


def not_named(type_name: str) -> str:
    """The message for a class that the application did not name, with the line to add."""
    short = type_name.partition(":")[2].partition("[")[0].rpartition("<locals>.")[2]
    if short == "FailedChild" and type_name.startswith("headwater."):
        return "ctx.gather() has returned a Failed for this child; store its `reason` instead"
    return (
        f"type {type_name.replace(':', '.')} is not named; add it: "
        f"headwater.connect(types=[{short}]), or `types = [{short}]` in a HostedAgent or function"
    )


class ClassFamily(NamedTuple):
    """How the objects of one family of classes are taken apart and rebuilt."""

    fields: Callable[[Any], Fields]
    build: Callable[[Any, StoredObject], Any]


@lru_cache(4096)
def family_of(cls: type) -> ClassFamily | None:
    """The family of a class; None if its objects cannot be stored as objects."""
    if issubclass(cls, Enum):
        return _ENUMS
    if issubclass(cls, msgspec.Struct):
        return _STRUCTS
    if dataclasses.is_dataclass(cls):
        return _DATACLASSES
    if issubclass(cls, tuple) and hasattr(cls, "_field_defaults"):
        return _NAMED_TUPLES
    # An application that has models has imported Pydantic.
    pydantic = sys.modules.get("pydantic")
    is_model = pydantic is not None and issubclass(cls, pydantic.BaseModel)
    return MODELS if is_model and hasattr(cls, "model_construct") else None


def classes_in(annotation: Any) -> list[type]:
    """The storable classes in an annotation, and in the annotations of their fields."""
    seen: dict[int, Any] = {}
    waiting = [annotation]
    while waiting:
        each = waiting.pop()
        if id(each) not in seen:
            seen[id(each)] = each
            waiting += _mentioned(each)
    return [each for each in seen.values() if isinstance(each, type) and family_of(each)]


def subclasses_of(cls: Any) -> Iterator[Any]:
    """A class, and all its subclasses that are loaded."""
    yield cls
    for each in cls.__subclasses__():
        yield from subclasses_of(each)


def _mentioned(annotation: Any) -> Iterable[Any]:
    origin = get_origin(annotation)
    if origin is Literal:
        return map(type, get_args(annotation))
    if hasattr(annotation, "__metadata__"):
        return get_args(annotation)[:1]
    if origin is not None:
        return origin, *get_args(annotation)
    if not isinstance(annotation, type):  # an alias, a NewType or a type variable
        return [getattr(annotation, name, None) for name in _STANDS_FOR]
    family = family_of(annotation)
    if family is MODELS:
        return _model_annotations(annotation)
    return _annotations(annotation) if family or issubclass(annotation, dict) else ()


_STANDS_FOR = ("__value__", "__supertype__", "__bound__")


def _annotations(cls: type) -> Iterator[Any]:
    """One by one, since some may name what is imported for type checkers alone."""
    for base in cls.__mro__:
        with suppress(NameError):
            for name, hint in getattr(base, "__annotations__", {}).items():
                one = type("One", (), {"__annotations__": {name: hint}})
                module = getattr(sys.modules.get(base.__module__), "__dict__", {})
                with suppress(NameError, AttributeError, TypeError):
                    yield get_type_hints(one, dict(vars(base)), module)[name]


def _model_annotations(cls: Any) -> list[Any]:
    if cls is sys.modules["pydantic"].BaseModel:
        return []
    if not getattr(cls, "__pydantic_fields_complete__", False):  # it has forward references
        cls.model_rebuild(raise_errors=False)
    annotations = [field.annotation for field in cls.model_fields.values()]
    return [cls.__pydantic_generic_metadata__["origin"], *annotations]


@lru_cache(4096)
def declared_fields(cls: Any) -> frozenset[str]:
    """The names of the fields that a storable class declares."""
    family = family_of(cls)
    if family is MODELS:
        return frozenset(cls.model_fields)
    if family is _DATACLASSES:
        return frozenset(field.name for field in dataclasses.fields(cls))
    if family is _STRUCTS:
        return frozenset(cls.__struct_fields__)
    return frozenset(cls._fields if family is _NAMED_TUPLES else ["value"])


def takes_extra_fields(cls: Any) -> bool:
    """Whether it is a Pydantic model in which any object may have fields of its own."""
    return family_of(cls) is MODELS and cls.model_config.get("extra") == "allow"


def _attributes(value: Any, private: str) -> Fields:
    """The instance's attributes, without cached properties and names that begin with ``private``.

    These include fields that another version of the class stored, which so survive a rewrite.
    """
    cached = _cached_properties(value.__class__)
    return {
        name: item
        for name, item in getattr(value, "__dict__", {}).items()
        if name not in cached and not name.startswith(private)
    }


@lru_cache(4096)
def _cached_properties(cls: type) -> frozenset[str]:
    members = (pair for base in cls.__mro__ for pair in vars(base).items())
    return frozenset(name for name, member in members if isinstance(member, cached_property))


def _undeclared(cls: type, fields: Fields) -> Fields:
    """Stored fields that may become attributes: none that would hide a member of the class."""
    return {name: item for name, item in fields.items() if not hasattr(cls, name)}


def _missing(name: str) -> ValueError:
    return ValueError(f"field {name!r} is not stored and has no default")


def _dataclass_fields(value: Any) -> Fields:
    if isinstance(value, dict | list | set) and value:
        raise Refused("a dataclass that is also a container would lose its items; use a field")
    names = [field.name for field in dataclasses.fields(value)]
    declared = {name: getattr(value, name) for name in names if hasattr(value, name)}
    return declared | _attributes(value, "__")


def _build_dataclass(cls: Any, stored: StoredObject) -> Any:
    value, fields = cls.__new__(cls), dict(stored.fields)
    for field in dataclasses.fields(cls):
        if field.name in fields:
            object.__setattr__(value, field.name, fields.pop(field.name))
        elif field.default is not dataclasses.MISSING:
            object.__setattr__(value, field.name, field.default)
        elif field.default_factory is not dataclasses.MISSING:
            object.__setattr__(value, field.name, field.default_factory())
        elif field.init:
            raise _missing(field.name)
    getattr(value, "__dict__", {}).update(_undeclared(cls, fields))
    return value


def _struct_fields(value: Any) -> Fields:
    fields = msgspec.structs.asdict(value)
    return {name: item for name, item in fields.items() if item is not msgspec.UNSET}


def _build_struct(cls: Any, stored: StoredObject) -> Any:
    fields = {name: item for name, item in stored.fields.items() if name in cls.__struct_fields__}
    if not hasattr(cls, "__post_init__"):
        return cls(**fields)
    value = cls(**deepcopy(fields))  # the hook cannot be skipped; its changes are undone
    for name, item in fields.items():
        msgspec.structs.force_setattr(value, name, item)
    return value


def _build_named_tuple(cls: Any, stored: StoredObject) -> Any:
    fields = cls._field_defaults | stored.fields
    for name in cls._fields:
        if name not in fields:
            raise _missing(name)
    return cls._make(fields[name] for name in cls._fields)


def _model_fields(value: Any) -> Fields:
    return _attributes(value, "_") | (value.__pydantic_extra__ or {})


def unset_fields(model: Any) -> tuple[str, ...]:
    """The fields of a Pydantic model that were not given; SDKs do not send them."""
    given = model.model_fields_set
    return tuple(name for name in type(model).model_fields if name not in given)


def _build_model(cls: Any, stored: StoredObject) -> Any:
    declared = _declared_values(cls, stored)
    others = {name: item for name, item in stored.fields.items() if name not in declared}
    extra = others if takes_extra_fields(cls) else None
    given = (stored.fields.keys() - stored.unset) & {*declared, *(extra or ())}
    value = cls.__new__(cls)
    object.__setattr__(value, "__pydantic_fields_set__", set(given))
    if not cls.__pydantic_root_model__:
        object.__setattr__(value, "__pydantic_extra__", extra)
        object.__setattr__(value, "__pydantic_private__", None)
    if cls.__pydantic_post_init__:  # it sets private attributes; its changes to fields are undone
        object.__setattr__(value, "__dict__", deepcopy(declared))
        value.model_post_init(None)
        object.__setattr__(value, "__pydantic_fields_set__", given)
    vars(value).update(declared, **({} if extra else _undeclared(cls, others)))
    return value


def _declared_values(cls: Any, stored: StoredObject) -> Fields:
    values: Fields = {}
    for name, field in cls.model_fields.items():
        if name in stored.as_json:
            values[name] = _adapter(cls, name).validate_json(stored.fields[name])
        elif name in stored.fields:
            values[name] = stored.fields[name]
        elif not field.is_required():
            takes_data = getattr(field, "default_factory_takes_validated_data", False)
            data = {"validated_data": values} if takes_data else {}
            values[name] = field.get_default(call_default_factory=True, **data)
        elif name not in stored.unset:
            values[name] = _placeholder(cls, name)
    return values


def _placeholder(cls: Any, name: str) -> Any:
    """The value of a missing required field: SDKs' models have one, None."""
    with suppress(KeyError, AttributeError):
        return vars(cls.model_construct())[name]
    raise _missing(name)


def field_as_json(model: Any, name: str) -> str | None:
    """A model's field of a type such as HttpUrl or Path; None unless it can be read back equal."""
    with suppress(Exception):  # serializers and validators are the application's code
        adapter, value = _adapter(model.__class__, name), getattr(model, name)
        text: str = adapter.dump_json(value, warnings=False).decode()
        if adapter.validate_json(text) == value:
            return text
    return None


@lru_cache(1024)
def _adapter(cls: Any, name: str) -> Any:
    return sys.modules["pydantic"].TypeAdapter(cls.model_fields[name].annotation)


MODELS = ClassFamily(_model_fields, _build_model)
_DATACLASSES = ClassFamily(_dataclass_fields, _build_dataclass)
_STRUCTS = ClassFamily(_struct_fields, _build_struct)
_NAMED_TUPLES = ClassFamily(lambda value: value._asdict(), _build_named_tuple)
_ENUMS = ClassFamily(
    lambda member: {"value": member.value}, lambda cls, stored: cls(stored.fields["value"])
)
