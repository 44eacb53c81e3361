"""The exception of a failed call as text, so that a repeated step can raise it again.

Only JSON's values are kept, and no code is imported or called to rebuild them. An SDK's request,
which has the credentials, is never stored.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from headwater.diagnostics.text import clean_text
from headwater.errors import TooLarge
from headwater.state.values.conversion import NO_TYPES
from headwater.state.values.objects import subclasses_of
from headwater.state.values.stored_names import RENAMED_ERRORS, stored_module

# Lengths are in characters of JSON.
_LARGEST_VALUE = 4 << 10
_LARGEST_ERROR = 32 << 10
_LARGEST_BRIEF_ERROR = 512
_SUMMARY_LENGTH = 200
"""How much is kept of the text of an error that is too large."""
_MOST_CAUSES = 3
_SECRET = frozenset({"api-key", "authorization", "cookie", "set-cookie", "x-api-key"})
_NOT_JSON = object()


class _Headers(dict[str, str]):
    """Headers whose names are looked up in any case. The stored names must be in lower case."""

    def __getitem__(self, name: str) -> str:
        return super().__getitem__(name.lower())

    def __contains__(self, name: object) -> bool:
        return super().__contains__(str(name).lower())

    def get(self, name: str, default: Any = None) -> Any:
        return super().get(name.lower(), default)


@dataclass(frozen=True, slots=True)
class RecordedResponse:
    """Stands in for the HTTP response in an exception of httpx, requests or a model's SDK."""

    status_code: int
    headers: _Headers
    text: str

    def json(self) -> Any:
        """The body."""
        return json.loads(self.text)


def dump_error(error: Exception, *, is_brief: bool = False) -> str | None:
    """An exception as JSON text; None if the exception's own code raises.

    If the text is too long, it has only the class and the beginning of the message. ``is_brief``
    lowers that limit.
    """
    longest = _LARGEST_BRIEF_ERROR if is_brief else _LARGEST_ERROR
    with suppress(Exception):
        text = json.dumps(_fields(error, _MOST_CAUSES))
        if len(text) <= longest:
            return text
        args = [clean_text(str(error), _SUMMARY_LENGTH)]
        return json.dumps({"classes": _lineage(type(error)), "attributes": {}, "args": args})
    return None


def is_alike(first: BaseException | None, second: BaseException) -> bool:
    """Whether two exceptions have the same class and HTTP status.

    An idempotent fallback that fails like the idempotent call before it does not count as acting on
    that failure, so a step that keeps failing makes both calls again.
    """
    return type(first) is type(second) and _status_of(first) == _status_of(second)


def _status_of(error: BaseException | None) -> object:
    return getattr(getattr(error, "response", None), "status_code", None)


def _fields(error: BaseException, depth: int) -> dict[str, Any]:
    """An exception as JSON values, with a chain of up to ``depth`` causes."""
    attributes = {name: _as_json(value) for name, value in vars(error).items()}
    fields: dict[str, Any] = {
        "classes": _lineage(type(error)),
        "attributes": {name: value for name, value in attributes.items() if value is not _NOT_JSON},
        "args": [_as_argument(argument) for argument in error.args],
    }
    if isinstance(error, BaseExceptionGroup):
        fields["args"] = [error.message]
        fields["group"] = [_fields(member, depth) for member in error.exceptions]
    if isinstance(error, OSError) and isinstance(error.filename, str):
        fields["attributes"]["filename"] = error.filename
    if error.__cause__ is not None and depth > 0:
        fields["cause"] = _fields(error.__cause__, depth - 1)
    if type(_status_of(error)) is int:
        fields["response"] = _response_fields(getattr(error, "response", None))
    return fields


def _as_json(value: Any) -> Any:
    """A copy of a small JSON value, without credentials; `_NOT_JSON` for any other value."""
    with suppress(TypeError, ValueError, RecursionError, TooLarge):
        NO_TYPES.limited(_LARGEST_ERROR).check_size(value)  # before a huge value is encoded
        text = json.dumps(value)
        if len(text) <= _LARGEST_VALUE:
            return json.loads(text, object_hook=_without_secrets)
    return _NOT_JSON


def _as_argument(value: Any) -> Any:
    """An exception's argument as a JSON value, or else as text."""
    copy = _as_json(value)
    return clean_text(str(value)) if copy is _NOT_JSON else copy


def _without_secrets(mapping: Any) -> dict[str, Any]:
    return {name: value for name, value in mapping.items() if not is_secret(name)}


def is_secret(name: str) -> bool:
    """Whether a header of this name has credentials."""
    return name.lower() in _SECRET


def _response_fields(response: Any) -> list[Any]:
    """The status, headers and text of an HTTP response."""
    text = ""
    with suppress(Exception):  # a streamed body that was not read
        text = response.text[:_LARGEST_VALUE]
    headers = _without_secrets(getattr(response, "headers", {}))
    return [response.status_code, {name.lower(): str(headers[name]) for name in headers}, text]


def _lineage(cls: type) -> list[str]:
    """The stored names of a class and its bases. The bases are needed because an SDK may make
    several classes of one name.
    """
    return [f"{stored_module(named)}:{named.__qualname__}" for named in (cls, *cls.__bases__)]


def load_error(
    text: str, *, or_any: bool = False, base: type[Exception] | None = None
) -> Exception | None:
    """Rebuild a stored error. Returns None if its class is not loaded, or needs its constructor.

    With ``or_any``, it returns a plain ``Exception`` instead, which ``except Exception`` catches.
    The class ``base`` stands in for a stored one that is not among its subclasses.
    """
    fields = json.loads(text)
    with suppress(Exception):
        return _rebuilt(fields, base)
    return Exception(fields["classes"][0], *fields["args"]) if or_any else None


def _rebuilt(fields: dict[str, Any], base: type[Exception] | None = None) -> Exception:
    """The inverse of `_fields`. Raises if the class is not loaded, and there is no ``base``."""
    candidates = subclasses_of(base or Exception)
    lineage = [RENAMED_ERRORS.get(name, name) for name in fields["classes"]]
    matches = [cls for cls in candidates if _lineage(cls) == lineage]
    # A class that is defined in a function exists once for each call, so take the last.
    cls = base if base and not matches else matches[-1]
    args = fields["args"]
    if "group" in fields:
        args = [*args, [_rebuilt(member) for member in fields["group"]]]
    # The nearest built-in class initialises the exception, so its own constructor does not run.
    builtin = next(parent for parent in cls.__mro__ if parent.__module__ == "builtins")
    error: Exception = builtin.__new__(cls, *args)
    builtin.__init__(error, *args)  # type: ignore[misc]
    for name, value in fields["attributes"].items():
        object.__setattr__(error, name, value)
    if "response" in fields:
        status_code, headers, text = fields["response"]
        vars(error)["response"] = RecordedResponse(status_code, _Headers(headers), text)
    if "cause" in fields:
        with suppress(Exception):
            error.__cause__ = _rebuilt(fields["cause"])
    return error


def causes_of(error: BaseException, *, is_strict: bool = False) -> Iterator[BaseException]:
    """An exception, its explicit causes, and the members of its groups.

    Unless ``is_strict``, an AttributeError leads to its context instead of its cause. A handler may
    have raised it because a rebuilt exception lacks an attribute.
    """
    seen: set[int] = set()
    stack = [error]
    while stack:
        current = stack.pop()
        if id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        if isinstance(current, BaseExceptionGroup):
            stack.extend(current.exceptions)
        follows_context = isinstance(current, AttributeError) and not is_strict
        cause = current.__context__ if follows_context else current.__cause__
        if cause is not None:
            stack.append(cause)
