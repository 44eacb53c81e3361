"""Converts the exception of a refused call to its record, and back."""

from __future__ import annotations

import sys
from contextlib import suppress
from enum import Enum
from typing import Any, NoReturn

from headwater.diagnostics.text import error_text
from headwater.errors import AttemptsExhausted, CodeMismatch, TooLarge, UnsupportedValue
from headwater.functions.calls.planned import PlannedCall
from headwater.producer.effects.call_errors import dump_error, is_secret, load_error
from headwater.state.runtime.journal import REFUSAL
from headwater.state.values.conversion import Stored, Types

_LARGEST_ATTRIBUTE = 1 << 20


def dump_refusal(call: PlannedCall, error: Exception) -> dict[str, Any]:
    """The result that stands for an exception in the call's ``raises``."""
    declared = next(each for each in _classes_of(call) if isinstance(error, each))
    record = {REFUSAL: declared.__name__, "text": error_text(error), "error": dump_error(error)}
    types = _types_of(call)
    if _is_validation_error(error):
        return record | {"lines": _dump_lines(types, error)}
    kept = {name: _stored(types, value) for name, value in _attributes_of(error).items()}
    return record | {
        "attributes": {name: value for name, value in kept.items() if value is not None},
        "lost": [name for name in vars(error) if kept[name] is None],
    }


def load_refusal(call: PlannedCall, record: dict[str, Any]) -> Exception | None:
    """None if the call's ``raises`` no longer has its class."""
    classes, types = _classes_of(call), _types_of(call)
    # By name, since its class may have moved to another module, or be defined anew in each run.
    named = [each for each in classes if each.__name__ == record[REFUSAL]]
    if "lines" in record:
        error: Exception | None = _load_lines(*types.load(record["lines"]))
    else:
        text = record["error"] or dump_error(Exception()) or ""
        error = load_error(text, base=named[0] if len(named) == 1 else None)
    if not isinstance(error, classes):
        return None
    for name, stored in record.get("attributes", {}).items():
        with suppress(CodeMismatch):  # its class is gone, so it counts as lost
            object.__setattr__(error, name, types.strict().load(stored))
    _hide_defaults(error, record.get("lost", ()))
    return error


def _attributes_of(error: Exception) -> dict[str, Any]:
    state: Any = object.__getstate__(error)  # a pair if it has slots
    return {"args": error.args, **vars(error), **(state[1] if type(state) is tuple else {})}


def _classes_of(call: PlannedCall) -> tuple[type[Exception], ...]:
    return AttemptsExhausted, *call.raises


def _types_of(call: PlannedCall) -> Types:
    """No annotation names an exception's enums, and finding a member runs no code."""
    return call.types.including(Enum, subclasses=True).limited(_LARGEST_ATTRIBUTE)


def _stored(types: Types, value: Any) -> Stored | None:
    with suppress(UnsupportedValue, TooLarge):
        return Stored(_without_secrets(types.store(value)[0]))
    return None


def _without_secrets(stored: Any) -> Any:
    if type(stored) is dict:
        return {key: _without_secrets(item) for key, item in stored.items() if not is_secret(key)}
    return type(stored)(map(_without_secrets, stored)) if type(stored) in (list, tuple) else stored


def _hide_defaults(error: Exception, lost: list[str]) -> None:
    """A default in the exception's class must not pass for the value of a lost attribute."""
    cls = type(error)
    if hidden := [name for name in lost if hasattr(cls, name) and name not in vars(error)]:
        members = {name: _missing(name) for name in hidden} | {"__module__": cls.__module__}
        object.__setattr__(error, "__class__", type(cls.__name__, (cls,), members))


def _missing(name: str) -> property:
    def read(error: Exception) -> NoReturn:
        raise AttributeError(f"{name!r} was not recorded", name=name, obj=error)

    return property(read)


# Pydantic's `ValidationError` has no attributes, and only its own factory can make one.


def _is_validation_error(error: Exception) -> bool:
    return type(error) is getattr(sys.modules.get("pydantic_core"), "ValidationError", None)


def _dump_lines(types: Types, error: Any) -> list[Any]:
    """Its title, its errors, and whether its model hides their inputs."""

    def kept(value: Any) -> Any:
        return _stored(types, value) or str(value)

    hides_input = "input_type=" not in str(error)
    lines = error.errors(include_url=False)
    for line in lines:
        line["input"] = None if hides_input else kept(line["input"])
        if "ctx" in line:
            line["ctx"] = {name: kept(value) for name, value in line["ctx"].items()}
    return [error.title, lines, hides_input]


def _load_lines(title: str, lines: list[Any], hides_input: bool) -> Exception:
    from pydantic_core import PydanticCustomError, ValidationError

    def detail(line: Any) -> Any:
        with suppress(KeyError, TypeError):  # a type of the application's own
            if ValidationError.from_exception_data("", [line]).errors()[0]["msg"] == line["msg"]:
                return line
        return line | {"type": PydanticCustomError(line["type"], line["msg"], line.get("ctx"))}

    details = [*map(detail, lines)]
    return ValidationError.from_exception_data(title, details, hide_input=hides_input)
