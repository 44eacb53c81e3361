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
from headwater.state.values.stored_names import stored_module

_LARGEST_VALUE, _LARGEST_ERROR = 4 << 10, 32 << 10
_BRIEF_ERROR, _BRIEF_TEXT = 512, 200
_DEEPEST = 3
_SECRET = frozenset({"api-key", "authorization", "cookie", "set-cookie", "x-api-key"})


class _Headers(dict[str, str]):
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
    """Only its class and the beginning of its text if it ``is_brief``, or is too large. None if its
    own code raises.
    """
    with suppress(Exception):
        if len(text := json.dumps(_fields(error, _DEEPEST))) <= (
            _BRIEF_ERROR if is_brief else _LARGEST_ERROR
        ):
            return text
        args = [clean_text(str(error), _BRIEF_TEXT)]
        return json.dumps({"classes": _lineage(type(error)), "attributes": {}, "args": args})
    return None


def is_alike(first: BaseException | None, second: BaseException) -> bool:
    """Whether two exceptions have the same class and HTTP status."""
    return type(first) is type(second) and _status_of(first) == _status_of(second)


def _status_of(error: BaseException | None) -> object:
    return getattr(getattr(error, "response", None), "status_code", None)


def _fields(error: BaseException, depth: int) -> dict[str, Any]:
    attributes = {name: _kept(value) for name, value in vars(error).items()}
    fields: dict[str, Any] = {
        "classes": _lineage(type(error)),
        "attributes": {name: kept[0] for name, kept in attributes.items() if kept},
        "args": [(_kept(each) or [clean_text(str(each))])[0] for each in error.args],
    }
    if isinstance(error, BaseExceptionGroup):
        fields.update(args=[error.message], group=[_fields(e, depth) for e in error.exceptions])
    if isinstance(error, OSError) and isinstance(error.filename, str):
        fields["attributes"]["filename"] = error.filename
    if error.__cause__ is not None and depth:
        fields["cause"] = _fields(error.__cause__, depth - 1)
    if type(_status_of(error)) is int:
        fields["response"] = _response_fields(getattr(error, "response", None))
    return fields


def _kept(value: Any) -> list[Any]:
    """The value in a list, which is empty if it is no small JSON value."""
    with suppress(TypeError, ValueError, RecursionError, TooLarge):
        NO_TYPES.limited(_LARGEST_ERROR).check_size(value)
        if len(text := json.dumps(value)) <= _LARGEST_VALUE:
            return [json.loads(text, object_hook=_without_secrets)]
    return []


def _without_secrets(mapping: Any) -> dict[str, Any]:
    return {name: value for name, value in mapping.items() if not is_secret(name)}


def is_secret(name: str) -> bool:
    """Whether a header of this name has credentials."""
    return name.lower() in _SECRET


def _response_fields(response: Any) -> list[Any]:
    text = ""
    with suppress(Exception):  # a streamed body that was not read
        text = response.text[:_LARGEST_VALUE]
    headers = _without_secrets(getattr(response, "headers", {}))
    return [response.status_code, {name.lower(): str(headers[name]) for name in headers}, text]


def _lineage(cls: type) -> list[str]:
    """With the bases, since an SDK may make several classes of one name."""
    return [f"{stored_module(each)}:{each.__qualname__}" for each in (cls, *cls.__bases__)]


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
    # The last: a class that is defined in a function exists once for each call.
    found = [e for e in subclasses_of(base or Exception) if _lineage(e) == fields["classes"]]
    cls = base if base and not found else found[-1]
    args = fields["args"]
    if "group" in fields:
        args = [*args, [_rebuilt(each) for each in fields["group"]]]
    builtin = next(each for each in cls.__mro__ if each.__module__ == "builtins")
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
    """An exception, its explicit causes, and the members of its groups. Unless ``is_strict``, the
    context of an AttributeError counts too, since a rebuilt exception may lack an attribute.
    """
    seen, todo = set(), [error]
    while todo:
        if id(each := todo.pop()) not in seen:
            seen.add(id(each))
            yield each
            todo += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
            has_misread = isinstance(each, AttributeError) and not is_strict
            cause = each.__context__ if has_misread else each.__cause__
            todo += [] if cause is None else [cause]
