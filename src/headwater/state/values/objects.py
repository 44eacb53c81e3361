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
from itertools import chain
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
    # In a child of `multiprocessing`, the script's module is called `__mp_main__`.
    module = "__main__" if cls.__module__ == "__mp_main__" else stored_module(cls)
    return f"{module}:{cls.__qualname__}"


def not_named(type_name: str) -> str:
    """The error message for a class that the application did not name. It shows the line to add."""
    qualname = type_name.partition(":")[2].partition("[")[0]
    class_name = qualname.rpartition("<locals>.")[2]
    if class_name == "FailedChild" and type_name.startswith("headwater."):
        return "ctx.gather() has returned a Failed for this child; store its `reason` instead"
    return (
        f"type {type_name.replace(':', '.')} is not named; add it: "
        f"headwater.connect(types=[{class_name}]), "
        f"or `types = [{class_name}]` in a HostedAgent or function"
    )


class ClassFamily(NamedTuple):
    """How the objects of one family of classes are taken apart and rebuilt."""

    fields: Callable[[Any], Fields]
    build: Callable[[Any, StoredObject], Any]


@lru_cache(4096)
def family_of(cls: type) -> ClassFamily | None:
    """The family of a class; None if its objects cannot be stored as objects."""
    if issubclass(cls, Enum):
        return ENUMS
    if issubclass(cls, msgspec.Struct):
        return STRUCTS
    if dataclasses.is_dataclass(cls):
        return DATACLASSES
    if issubclass(cls, tuple) and hasattr(cls, "_field_defaults"):
        return _NAMED_TUPLES
    # Pydantic is optional, and an application that has models has imported it already.
    pydantic = sys.modules.get("pydantic")
    is_model = pydantic is not None and issubclass(cls, pydantic.BaseModel)
    # Models of Pydantic 1 lack this method, and are not supported.
    return MODELS if is_model and hasattr(cls, "model_construct") else None


def classes_in(annotation: Any) -> list[type]:
    """The storable classes in an annotation, and in the annotations of their fields."""
    seen: dict[int, Any] = {}  # by id, because not every annotation is hashable
    waiting = [annotation]
    while waiting:
        part = waiting.pop()
        if id(part) not in seen:
            seen[id(part)] = part
            waiting += _mentioned(part)
    return [part for part in seen.values() if isinstance(part, type) and family_of(part)]


def subclasses_of(cls: Any) -> Iterator[Any]:
    """A class, and all its subclasses that are loaded."""
    yield cls
    for subclass in cls.__subclasses__():
        yield from subclasses_of(subclass)


def _mentioned(annotation: Any) -> Iterable[Any]:
    """The annotations that are directly inside an annotation, or in the fields of a class."""
    origin = get_origin(annotation)
    if origin is Literal:
        return map(type, get_args(annotation))
    if hasattr(annotation, "__metadata__"):  # Annotated[T, ...]
        return get_args(annotation)[:1]
    if origin is not None:
        return origin, *get_args(annotation)
    if not isinstance(annotation, type):  # an alias, a NewType or a type variable
        return [getattr(annotation, name, None) for name in _UNDERLYING_TYPE_ATTRIBUTES]
    family = family_of(annotation)
    if family is MODELS:
        return _model_annotations(annotation)
    if family or issubclass(annotation, dict):  # a TypedDict is a subclass of dict
        return _annotations(annotation)
    return ()


_UNDERLYING_TYPE_ATTRIBUTES = ("__value__", "__supertype__", "__bound__")


def _annotations(cls: type) -> Iterator[Any]:
    """The resolved annotations of a class and its bases.

    Each is resolved by itself, because some may use names that are imported only for type checkers.
    """
    for base in cls.__mro__:
        with suppress(NameError):
            for name, hint in getattr(base, "__annotations__", {}).items():
                holder = type("One", (), {"__annotations__": {name: hint}})
                module_names = getattr(sys.modules.get(base.__module__), "__dict__", {})
                with suppress(NameError, AttributeError, TypeError):
                    yield get_type_hints(holder, dict(vars(base)), module_names)[name]


def _model_annotations(cls: Any) -> list[Any]:
    if cls is sys.modules["pydantic"].BaseModel:
        return []
    if not getattr(cls, "__pydantic_fields_complete__", False):  # it has forward references
        cls.model_rebuild(raise_errors=False)
    annotations = [field.annotation for field in cls.model_fields.values()]
    # The origin of `Box[int]` is `Box`. It is None for a model without type arguments.
    return [cls.__pydantic_generic_metadata__["origin"], *annotations]


@lru_cache(4096)
def declared_fields(cls: Any) -> frozenset[str]:
    """The `field_names` as a set."""
    return frozenset(field_names(cls))


@lru_cache(4096)
def field_names(cls: Any) -> tuple[str, ...]:
    """The names of the fields that a storable class declares, in their order."""
    family = family_of(cls)
    if family is MODELS:
        return tuple(cls.model_fields)
    if family is DATACLASSES:
        return tuple(field.name for field in dataclasses.fields(cls))
    if family is STRUCTS:
        return tuple(cls.__struct_fields__)
    if family is _NAMED_TUPLES:
        return tuple(cls._fields)
    return ("value",)  # an enum


def takes_extra_fields(cls: Any) -> bool:
    """Whether it is a Pydantic model in which any object may have fields of its own."""
    return family_of(cls) is MODELS and cls.model_config.get("extra") == "allow"


def _attributes(value: Any, private_prefix: str) -> Fields:
    """The attributes of an instance, except cached properties and names with ``private_prefix``.

    They include the fields that another version of the class has stored, so a rewrite keeps those.
    """
    cached = cached_properties(value.__class__)
    return {
        name: item
        for name, item in getattr(value, "__dict__", {}).items()
        if name not in cached and not name.startswith(private_prefix)
    }


@lru_cache(4096)
def cached_properties(cls: type) -> frozenset[str]:
    """The names under which a class caches values in its objects."""
    members = chain.from_iterable(vars(base).items() for base in cls.__mro__)
    return frozenset(name for name, member in members if isinstance(member, cached_property))


def _undeclared(cls: type, fields: Fields) -> Fields:
    """The stored fields that may become attributes, because they hide no member of the class."""
    return {name: item for name, item in fields.items() if not hasattr(cls, name)}


def _missing_field_error(name: str) -> ValueError:
    return ValueError(f"field {name!r} is not stored and has no default")


def _dataclass_fields(value: Any) -> Fields:
    if isinstance(value, dict | list | set) and value:
        raise Refused("a dataclass that is also a container would lose its items; use a field")
    names = field_names(value.__class__)
    declared = {name: getattr(value, name) for name in names if hasattr(value, name)}
    return declared | _attributes(value, "__")


def _build_dataclass(cls: Any, stored: StoredObject) -> Any:
    value = cls.__new__(cls)  # neither `__init__` nor `__post_init__` runs
    fields = dict(stored.fields)
    for field in dataclasses.fields(cls):
        if field.name in fields:
            object.__setattr__(value, field.name, fields.pop(field.name))
        elif field.default is not dataclasses.MISSING:
            object.__setattr__(value, field.name, field.default)
        elif field.default_factory is not dataclasses.MISSING:
            object.__setattr__(value, field.name, field.default_factory())
        elif field.init:
            raise _missing_field_error(field.name)
    getattr(value, "__dict__", {}).update(_undeclared(cls, fields))
    return value


def _struct_fields(value: Any) -> Fields:
    fields = msgspec.structs.asdict(value)
    return {name: item for name, item in fields.items() if item is not msgspec.UNSET}


def _build_struct(cls: Any, stored: StoredObject) -> Any:
    fields = {name: item for name, item in stored.fields.items() if name in cls.__struct_fields__}
    if not hasattr(cls, "__post_init__"):
        return cls(**fields)
    # `__post_init__` cannot be skipped. So it runs on copies, and its changes are overwritten.
    value = cls(**deepcopy(fields))
    for name, item in fields.items():
        msgspec.structs.force_setattr(value, name, item)
    return value


def _build_named_tuple(cls: Any, stored: StoredObject) -> Any:
    fields = cls._field_defaults | stored.fields
    for name in cls._fields:
        if name not in fields:
            raise _missing_field_error(name)
    return cls._make(fields[name] for name in cls._fields)


def _model_fields(value: Any) -> Fields:
    return _attributes(value, "_") | (value.__pydantic_extra__ or {})


def unset_fields(model: Any) -> tuple[str, ...]:
    """The fields of a Pydantic model that were not given; SDKs do not send them."""
    cls: type = type(model)
    return unset_names(cls, frozenset(model.model_fields_set))


@lru_cache(4096)
def unset_names(cls: Any, given: frozenset[str]) -> tuple[str, ...]:
    """The `unset_fields` of a model whose ``model_fields_set`` is ``given``."""
    return tuple(name for name in field_names(cls) if name not in given)


def _build_model(cls: Any, stored: StoredObject) -> Any:
    """Set the attributes that Pydantic's constructor would set, without validating anything."""
    declared = _declared_values(cls, stored)
    undeclared = {name: item for name, item in stored.fields.items() if name not in declared}
    extra = undeclared if takes_extra_fields(cls) else None
    held = {*declared, *(extra or ())}
    fields_set = (stored.fields.keys() - stored.unset) & held

    value = cls.__new__(cls)
    object.__setattr__(value, "__pydantic_fields_set__", set(fields_set))
    if not cls.__pydantic_root_model__:
        object.__setattr__(value, "__pydantic_extra__", extra)
        object.__setattr__(value, "__pydantic_private__", None)
    if cls.__pydantic_post_init__:
        # The hook must run, because it sets the private attributes. It gets copies of the fields,
        # and its changes to them are overwritten.
        object.__setattr__(value, "__dict__", deepcopy(declared))
        value.model_post_init(None)
        object.__setattr__(value, "__pydantic_fields_set__", fields_set)
    unknown = {} if extra else _undeclared(cls, undeclared)
    vars(value).update(declared, **unknown)
    return value


def _declared_values(cls: Any, stored: StoredObject) -> Fields:
    """The values of a model's declared fields. A field that was not stored gets its default."""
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
        elif name not in stored.unset:  # a required field that the original lacked stays missing
            values[name] = _placeholder(cls, name)
    return values


def _placeholder(cls: Any, name: str) -> Any:
    """The value for a missing required field. The SDKs' models supply None, and others raise."""
    with suppress(KeyError, AttributeError):
        return vars(cls.model_construct())[name]
    raise _missing_field_error(name)


def field_as_json(model: Any, name: str) -> str | None:
    """The JSON text of a model's field, for a type such as HttpUrl or Path. None if reading that
    text back would not give an equal value.
    """
    with suppress(Exception):  # serializers and validators are the application's code
        adapter = _adapter(model.__class__, name)
        value = getattr(model, name)
        text: str = adapter.dump_json(value, warnings=False).decode()
        if adapter.validate_json(text) == value:
            return text
    return None


@lru_cache(1024)
def _adapter(cls: Any, name: str) -> Any:
    return sys.modules["pydantic"].TypeAdapter(cls.model_fields[name].annotation)


MODELS = ClassFamily(_model_fields, _build_model)
DATACLASSES = ClassFamily(_dataclass_fields, _build_dataclass)
STRUCTS = ClassFamily(_struct_fields, _build_struct)
_NAMED_TUPLES = ClassFamily(lambda value: value._asdict(), _build_named_tuple)
ENUMS = ClassFamily(
    lambda member: {"value": member.value}, lambda cls, stored: cls(stored.fields["value"])
)
