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
_DRAWN = str, bytes, int, float, UUID, date


def is_default(cls: type, name: str, value: Any) -> bool:
    """Whether a value equals the default of a class's field, and has its type."""
    default = _defaults_of(cls).get(name, _NO_DEFAULT)
    return type(value) is type(default) and bool(value == default)


def is_generated(cls: type, name: str, value: Any) -> bool:
    """Whether a field's ``default_factory`` may have drawn this value, as for an id or a time."""
    return (name in _generated_in(cls) and isinstance(value, _DRAWN)) or is_stamp(cls, name, value)


def is_stamp(cls: type, name: str, value: Any) -> bool:
    """Whether it is the id of a new LangChain message, or the time of a Pydantic AI one."""
    if cls.__module__.startswith("langchain_core.messages."):
        return name == "id" and isinstance(value, str) and value.startswith("lc_")
    is_time = cls.__module__ == "pydantic_ai.messages" and isinstance(value, date)
    return is_time and name in _generated_in(cls)


def _fields_of(cls: Any) -> dict[str, Any]:
    if family_of(cls) is MODELS:
        return dict(cls.model_fields)
    if issubclass(cls, msgspec.Struct):
        return {each.name: each for each in msgspec.structs.fields(cls)}
    if dataclasses.is_dataclass(cls):
        return {each.name: each for each in dataclasses.fields(cls)}
    return {}


@lru_cache(1024)
def _defaults_of(cls: Any) -> dict[str, Any]:
    defaults = {name: _default_of(field) for name, field in _fields_of(cls).items()}
    return defaults or dict(getattr(cls, "_field_defaults", {}))


@lru_cache(1024)
def _generated_in(cls: Any) -> frozenset[str]:
    """A class as the factory, such as ``Decimal``, always gives the same value."""
    factories = {name: field.default_factory for name, field in _fields_of(cls).items()}
    return frozenset(
        name for name, each in factories.items() if callable(each) and not isinstance(each, type)
    )


def _default_of(field: Any) -> Any:
    """Any other factory may count, or open a connection."""
    factory = field.default_factory
    is_data = factory in _CONTAINERS or (isinstance(factory, type) and family_of(factory))
    return factory() if is_data else field.default
