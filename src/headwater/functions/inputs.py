"""The conversion of a task or an answer that came as JSON, as from the command line."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import UnionType
from typing import Any, Union, get_args, get_origin

import msgspec

from headwater.errors import ConfigError
from headwater.state.values.objects import MODELS, classes_in, family_of


def is_json(value: Any) -> bool:
    """Whether JSON can hold a value as it is."""
    if type(value) is dict:
        return all(type(key) is str and is_json(each) for key, each in value.items())
    if type(value) is list:
        return all(map(is_json, value))
    return value is None or type(value) in (str, int, float, bool)


def converted_task(task: Any, annotation: Any) -> Any:
    """A task that came as JSON, with its annotated classes; None if it needs no conversion."""
    if task is None or not is_json(task):
        return None
    try:
        converted = from_json(task, annotation)
    except ValueError as problem:
        raise ConfigError(f"the task does not fit its annotation: {problem}") from None
    return None if is_json(converted) else converted


def from_json(value: Any, annotation: Any) -> Any:
    """Convert a value, or raise a ValueError that says why it does not fit. Of a union or tuple of
    types, it prefers builtins, and then the class that keeps the most keys.
    """
    if get_origin(annotation) in (Union, UnionType):
        annotation = get_args(annotation)
    choices, fitting, problems = annotation if type(annotation) is tuple else (annotation,), [], []
    for each in sorted(choices, key=lambda each: bool(classes_in(each))):
        try:
            fitting.append(_convert(value, each))
        except Exception as error:  # noqa: BLE001 - validators are the application's code
            problems.append(str(error))
    if not fitting:
        raise ValueError("; ".join(problems))
    keys = value if type(value) is dict and type(fitting[0]) is not dict else ()
    return min(fitting, key=lambda each: sum(not hasattr(each, key) for key in keys))


def _convert(value: Any, annotation: Any) -> Any:
    """Lists and maps are taken apart here, since msgspec refuses most unions of classes."""
    origin, parts = get_origin(annotation), get_args(annotation)
    if parts and type(value) is list and origin in (list, Sequence):
        return [from_json(each, parts[0]) for each in value]
    if parts[:1] == (str,) and type(value) is dict and origin in (dict, Mapping):
        return {key: from_json(each, parts[1]) for key, each in value.items()}
    return msgspec.convert(value, annotation, dec_hook=_as_model, str_keys=True)


def _as_model(cls: Any, value: Any) -> Any:
    if family_of(cls) is not MODELS:
        raise TypeError(f"JSON cannot be converted to {cls.__name__}")
    try:
        return cls.model_validate_json(msgspec.json.encode(value))
    except ValueError as error:  # Pydantic's own text quotes the input
        found: Any = error.errors() if hasattr(error, "errors") else ()
        lines = (f"{'.'.join(map(str, e['loc'])) or cls.__name__}: {e['msg']}" for e in found)
        raise ValueError(", ".join(lines)) from None
