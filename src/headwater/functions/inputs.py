"""The conversion of a task or an answer that came as JSON, as from the command line."""

from __future__ import annotations

from types import UnionType
from typing import Any, Union, get_args, get_origin

import msgspec

from headwater.state.objects import MODELS, classes_in, family_of


def is_json(value: Any) -> bool:
    """Whether JSON can hold a value as it is."""
    if type(value) is dict:
        return all(type(key) is str and is_json(each) for key, each in value.items())
    if type(value) is list:
        return all(map(is_json, value))
    return value is None or type(value) in (str, int, float, bool)


def from_json(value: Any, annotation: Any) -> Any:
    """The value as the first type of a union or tuple that it fits, builtins before classes. Raises
    a ValueError that says why it fits none.
    """
    if get_origin(annotation) in (Union, UnionType):
        annotation = get_args(annotation)
    choices, problems = annotation if isinstance(annotation, tuple) else (annotation,), []
    for each in sorted(choices, key=lambda each: bool(classes_in(each))):
        try:
            return msgspec.convert(value, each, dec_hook=_as_model, str_keys=True)
        except Exception as error:  # noqa: BLE001 - validators are the application's code
            problems.append(str(error))
    raise ValueError("; ".join(problems))


def _as_model(cls: Any, value: Any) -> Any:
    if family_of(cls) is not MODELS:
        raise TypeError(f"JSON cannot be converted to {cls.__name__}")
    try:
        return cls.model_validate_json(msgspec.json.encode(value))
    except ValueError as error:  # Pydantic's own text quotes the input
        found: Any = getattr(error, "errors", list)()
        lines = (f"{'.'.join(map(str, e['loc'])) or cls.__name__}: {e['msg']}" for e in found)
        raise ValueError(", ".join(lines)) from None
