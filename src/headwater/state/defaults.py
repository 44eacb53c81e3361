"""The default values of the fields of models, dataclasses, structs and named tuples."""

from __future__ import annotations

import dataclasses
from functools import lru_cache
from typing import Any

import msgspec

from headwater.state.objects import MODELS, family_of

_NO_DEFAULT = object()
_CONTAINERS = list, dict, set, tuple, frozenset


def is_default(cls: type, name: str, value: Any) -> bool:
    """Whether a value equals the default of a class's field, and has its type."""
    default = _defaults_of(cls).get(name, _NO_DEFAULT)
    return type(value) is type(default) and bool(value == default)


@lru_cache(1024)
def _defaults_of(cls: Any) -> dict[str, Any]:
    if family_of(cls) is MODELS:
        return {name: _default_of(field) for name, field in cls.model_fields.items()}
    if issubclass(cls, msgspec.Struct):
        return {each.name: _default_of(each) for each in msgspec.structs.fields(cls)}
    if dataclasses.is_dataclass(cls):
        return {each.name: _default_of(each) for each in dataclasses.fields(cls)}
    return dict(getattr(cls, "_field_defaults", {}))


def _default_of(field: Any) -> Any:
    """Any other factory may count, or open a connection."""
    factory = field.default_factory
    is_data = factory in _CONTAINERS or (isinstance(factory, type) and family_of(factory))
    return factory() if is_data else field.default
