"""Refuses a value that would expand without bounds in a framework's serializer."""

from __future__ import annotations

import dataclasses
from functools import lru_cache
from typing import Any

from headwater.state.runtime.ledger import MAX_RESULT_BYTES
from headwater.state.values.repeats import check_repeats


def bounded[T](value: T) -> T:
    """The value itself. Raises :class:`~headwater.TooLarge` as `check_repeats` does."""
    check_repeats(value, _opened)
    return value


def bounded_result[T](value: T) -> T:
    """:func:`bounded` for the result of an effect."""
    check_repeats(value, _opened, MAX_RESULT_BYTES)
    return value


def _opened(value: Any) -> Any:
    names = _written_fields(value.__class__)
    return [getattr(value, name, None) for name in names] if names else value


@lru_cache(4096)
def _written_fields(cls: Any) -> tuple[str, ...]:
    """Without the fields that the class hides or converts, or that warn when they are read."""
    if dataclasses.is_dataclass(cls):
        return tuple(each.name for each in dataclasses.fields(cls) if each.repr)
    if (own := getattr(cls, "__pydantic_decorators__", None)) and not own.model_serializers:
        converted = {name for each in own.field_serializers.values() for name in each.info.fields}
        shown = {name for name, f in cls.model_fields.items() if not (f.exclude or f.deprecated)}
        return () if "*" in converted else (*shown - converted, "__pydantic_extra__")
    return ("arg",) if (cls.__module__, cls.__name__) == ("langgraph.types", "Send") else ()
