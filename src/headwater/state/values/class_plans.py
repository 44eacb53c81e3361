"""Shortcuts for the usual object, which has exactly the fields that its class declares.

What they need to know of a class is worked out once. Each gives the same result as the general
function of the class's family in `headwater.state.values.objects`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from inspect import getattr_static, isabstract, isdatadescriptor
from operator import attrgetter, countOf
from typing import Any

from headwater.state.values import objects
from headwater.state.values.objects import Fields, family_of, field_names

Builder = Callable[[Fields], Any]
"""Builds an object, which may keep the dict of its fields."""

_extra_of = attrgetter("__pydantic_extra__")
_new = object.__new__
_set = object.__setattr__


def fields_of_all(cls: Any, values: Sequence[Any]) -> list[Fields]:
    """The fields of each of these objects of one class. The caller must not change them.

    Raises `Refused` as the family's ``fields`` does.
    """
    family = family_of(cls)
    assert family is not None
    if keeps_fields_in_dict(cls):
        attributes: list[Any] = list(map(vars, values))
        are_declared = countOf(map(tuple, attributes), field_names(cls)) == len(values)
        if are_declared and not (family is objects.MODELS and any(map(_extra_of, values))):
            return attributes
    return list(map(family.fields, values))


@lru_cache(4096)
def keeps_fields_in_dict(cls: Any) -> bool:
    """Whether each field of the class's objects is simply an entry of their ``__dict__``."""
    family = family_of(cls)
    if family is objects.MODELS:
        return objects.cached_properties(cls).isdisjoint(field_names(cls))
    if family is not objects.DATACLASSES or not cls.__dictoffset__:
        return False
    is_ordinary = cls.__new__ is _new and cls.__getattribute__ is object.__getattribute__
    members = (getattr_static(cls, name, None) for name in field_names(cls))
    return is_ordinary and not any(map(isdatadescriptor, members))


@lru_cache(4096)
def builder_of(cls: Any, names: tuple[str, ...], unset: tuple[str, ...]) -> Builder | None:
    """The builder for objects that are stored with these fields, none of them as JSON.

    None if they need the general one: for defaults, unknown fields or a hook.
    """
    family = None if cls is None else family_of(cls)
    if family is None or names != field_names(cls) or isabstract(cls):
        return None
    if family is objects.MODELS:
        return _model_builder(cls, set(names).difference(unset))
    if family is objects.DATACLASSES:
        return _dataclass_builder(cls)
    if family is objects.STRUCTS:
        return None if hasattr(cls, "__post_init__") else lambda fields: cls(**fields)
    if family is objects.ENUMS:
        return lambda fields: cls(fields["value"])
    return lambda fields: cls._make(fields.values())


def _model_builder(cls: Any, given: set[str]) -> Builder | None:
    if cls.__pydantic_post_init__ or cls.__new__ is not _new:
        return None
    has_slots = not cls.__pydantic_root_model__
    takes_extra = objects.takes_extra_fields(cls)

    def setter(name: str) -> Any:
        """Calling a slot's descriptor takes half the time of ``object.__setattr__``."""
        slot: Any = getattr_static(cls, name, None)
        return (
            slot.__set__
            if hasattr(slot, "__set__")
            else lambda value, item: _set(value, name, item)
        )

    set_fields, set_given = setter("__dict__"), setter("__pydantic_fields_set__")
    set_extra, set_private = setter("__pydantic_extra__"), setter("__pydantic_private__")

    def build(fields: Fields) -> Any:
        value = _new(cls)
        set_fields(value, fields)
        set_given(value, given.copy())
        if has_slots:
            set_extra(value, {} if takes_extra else None)
            set_private(value, None)
        return value

    return build


def _dataclass_builder(cls: Any) -> Builder:
    def with_dict(fields: Fields) -> Any:
        value = _new(cls)
        _set(value, "__dict__", fields)
        return value

    def field_by_field(fields: Fields) -> Any:
        value = cls.__new__(cls)
        for name, item in fields.items():
            _set(value, name, item)
        return value

    return with_dict if keeps_fields_in_dict(cls) else field_by_field
