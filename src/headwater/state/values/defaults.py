"""The default values of the fields of models, dataclasses, structs and named tuples."""

from __future__ import annotations

import dataclasses
from datetime import date
from functools import lru_cache
from typing import Any
from uuid import UUID

import msgspec

from headwater.state.values.objects import MODELS, family_of

_NO_DEFAULT = object()
_CONTAINERS = list, dict, set, tuple, frozenset
_GENERATED_TYPES = str, bytes, int, float, UUID, date
"""The types of the ids and times that factories generate."""


def is_default(cls: type, name: str, value: Any) -> bool:
    """Whether a value equals the default of a class's field, and has its type."""
    default = _defaults_of(cls).get(name, _NO_DEFAULT)
    return type(value) is type(default) and bool(value == default)


def is_generated(cls: type, name: str, value: Any) -> bool:
    """Whether a field's ``default_factory`` may have generated this value, as an id or a time.

    Such a value differs when a function runs again, so the checks of that rerun ignore it.
    """
    if name in _generated_fields(cls) and isinstance(value, _GENERATED_TYPES):
        return True
    return is_stamp(cls, name, value)


def is_stamp(cls: type, name: str, value: Any) -> bool:
    """Whether the field is the id of a new LangChain message, or the time of a Pydantic AI one.

    It differs when a function runs again, so `essence_of` leaves it out of a call's arguments.
    """
    if cls.__module__.startswith("langchain_core.messages."):
        return name == "id" and isinstance(value, str) and value.startswith("lc_")
    is_time = cls.__module__ == "pydantic_ai.messages" and isinstance(value, date)
    return is_time and name in _generated_fields(cls)


def _fields_of(cls: Any) -> dict[str, Any]:
    if family_of(cls) is MODELS:
        return dict(cls.model_fields)
    if issubclass(cls, msgspec.Struct):
        return {field.name: field for field in msgspec.structs.fields(cls)}
    if dataclasses.is_dataclass(cls):
        return {field.name: field for field in dataclasses.fields(cls)}
    return {}


@lru_cache(1024)
def _defaults_of(cls: Any) -> dict[str, Any]:
    defaults = {name: _default_of(field) for name, field in _fields_of(cls).items()}
    return defaults or dict(getattr(cls, "_field_defaults", {}))  # or those of a named tuple


@lru_cache(1024)
def _generated_fields(cls: Any) -> frozenset[str]:
    """The fields whose factory is a function. A class as the factory, such as ``Decimal``, always
    gives the same value.
    """
    factories = {name: field.default_factory for name, field in _fields_of(cls).items()}
    return frozenset(
        name
        for name, factory in factories.items()
        if callable(factory) and not isinstance(factory, type)
    )


def _default_of(field: Any) -> Any:
    """A field's default. Its factory is called only if that is a container type or a storable
    class. Any other factory may have side effects, such as counting or opening a connection.
    """
    factory = field.default_factory
    if factory in _CONTAINERS:
        return factory()
    if isinstance(factory, type) and family_of(factory):
        return factory()
    return field.default
