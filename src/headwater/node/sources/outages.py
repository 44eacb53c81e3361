"""Whether an error of a source's function is about its record, or about a service that it calls.

HTTP clients are recognised by the names of their modules, so that none has to be installed.

Notes:
- The errors of httpx, requests, urllib, urllib3, aiohttp and the Schema Registry client are
  recognised, even as the cause of another exception.
- The record waits after a failed connection, a timeout or a broken response, and if the JSON of a
  response with status 200 cannot be parsed. After a minute, the alert SourceBlocked fires.
- The record becomes a dead letter for the statuses 400, 404, 409, 410, 413, 414, 415 and 422, and
  if the URL or request cannot be built. It waits for any other status of 400 or above.
- It also waits if a Schema Registry response is a 404 for the path, or lacks the registry's error
  code.
- urllib3 does not raise for an error status. Assign its response to a variable, so that Headwater
  can find it.
- With any other client, raise ``RetryableError``, ``ConnectionError`` or ``TimeoutError`` to make
  the record wait.
"""

from __future__ import annotations

import json
import re
from inspect import getmembers
from traceback import walk_tb
from types import FrameType

from headwater.diagnostics.text import error_text
from headwater.errors import RetryableError

_HTTP_MODULE = re.compile(
    r"(httpx\d?|httpcore\d?|requests|urllib3|urllib\.(error|request)|http\.client|aiohttp)(\.|$)"
)
_OUTAGES = frozenset(
    {
        *("ConnectionError", "TimeoutError", "Timeout", "TransportError", "gaierror", "SSLError"),
        *("OAuthTokenError", "OAuthError", "ImportError", "MemoryError"),
    }
)
_BAD_REQUESTS = frozenset(
    {
        *("ValueError", "InvalidURL", "InvalidJSONError"),
        *("UnsupportedProtocol", "LocalProtocolError", "NonHttpUrlClientError"),
    }
)
"""A client raises these if it cannot make a request from a record's fields."""
_ABOUT_THE_RECORD = (400, 404, 409, 410, 413, 414, 415, 422)
_PAGE = re.compile(r"\s*(<!doctype|<html)", re.IGNORECASE)
_MOST_CAUSES = 10
_LARGEST_SCHEMA_ID = 2**31 - 1


def is_outage(error: BaseException, value: bytes | None) -> bool:
    """Whether an error, or one that caused it, is about a service or this process. ``value`` is
    the record's.
    """
    errors = [error]
    for each in errors:
        if (verdict := _judge(each, value or b"")) is not None:
            return verdict
        causes = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        if len(errors) < _MOST_CAUSES:
            errors += [e for e in (*causes, each.__cause__ or each.__context__) if e is not None]
    return False


def _judge(error: BaseException, value: bytes) -> bool | None:
    """None if it says nothing of a service."""
    names = {cls.__name__ for cls in type(error).__mro__}
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    if isinstance(error, RetryableError) or _forget_empty_schema(frames):
        return True
    if "SchemaRegistryError" in names:
        return _is_registry_down(error, frames)
    if any(_module_of(frame).endswith(".schema_registry_client") for frame in frames):
        return True  # that client reads only the registry's answers, never a record
    if type(error.__cause__).__module__ == "aiohttp.http_exceptions":
        return True  # aiohttp gives an answer that is not HTTP the status 400
    if status := _failed_status(error) or _failed_status(getattr(error, "response", None)):
        return status not in _ABOUT_THE_RECORD
    if _is_of_client(error) and not _is_unreadable(error):
        is_bad_url = "URLError" in names and isinstance(getattr(error, "reason", None), str)
        return "SSLError" in names or not (is_bad_url or names & _BAD_REQUESTS)
    return True if names & _OUTAGES else _judge_answers(error, frames, value)


def _judge_answers(error: BaseException, frames: list[FrameType], value: bytes) -> bool | None:
    """A function may use an answer without checking its status, for which urllib3 never raises."""
    answers = [each for frame in frames for each in _answers_in(frame)]
    if statuses := set(filter(None, map(_failed_status, answers))):
        return not statuses.issubset(_ABOUT_THE_RECORD)
    is_of_nothing = getattr(error, "doc", None) == "" or "'NoneType' object" in error_text(error)
    if is_of_nothing and any(_is_empty(each) for each in answers):
        return True
    return (_is_unreadable(error) and _is_about_answer(error, frames, value)) or None


def _is_registry_down(error: BaseException, frames: list[FrameType]) -> bool:
    status, code = getattr(error, "http_status_code", 0), getattr(error, "error_code", None)
    if status == code == 404:
        # The path is unknown, and not the schema (404xx). No registry has one for too large an id.
        asked = (frame.f_locals.get("schema_id") for frame in frames)
        return not any(type(each) is int and each > _LARGEST_SCHEMA_ID for each in asked)
    return status not in _ABOUT_THE_RECORD or code in (None, -1)  # without a code: a proxy's


def _forget_empty_schema(frames: list[FrameType]) -> bool:
    """The registry's client takes any JSON for a schema, also a gateway's, and caches it for good.
    Returns whether a deserializer had such a one.
    """
    for held in (f.f_locals for f in frames if ".schema_registry." in _module_of(f)):
        if any(getattr(each, "schema_str", "") is None for each in held.values()):
            for _, part in getmembers(held.get("self")):
                if hasattr(part, "clear_caches"):  # a deserializer has no accessor for its client
                    part.clear_caches()
            return True
    return False


def _is_unreadable(error: BaseException) -> bool:
    return type(error).__name__ in ("JSONDecodeError", "UnicodeDecodeError")


def _is_empty(answer: object) -> bool:
    return bool(getattr(answer, "headers", {}).get("Content-Length") == "0")


def _is_about_answer(error: BaseException, frames: list[FrameType], value: bytes) -> bool:
    """Whether the text that could not be parsed is a service's, such as a maintenance page."""
    for frame in frames:
        module = _module_of(frame)
        if (module == "json" or _HTTP_MODULE.match(module)) and _answers_in(frame):
            return True  # answer.json(), or json.load(answer)
    if not isinstance(error, json.JSONDecodeError):
        return False
    answers = [each for frame in frames for each in _answers_in(frame)]
    names = (frame.f_globals.get(name) for frame in frames for name in frame.f_code.co_names)
    page = _PAGE.match(error.doc)
    return bool(page and page[1].encode() not in value and (answers or any(map(_asks, names))))


def _asks(used: object) -> bool:
    """Whether it is a module, a function or an object of an HTTP client."""
    name = str(getattr(used, "__module__", None) or getattr(used, "__name__", ""))
    return name == "urllib" or bool(_HTTP_MODULE.match(name))


def _answers_in(frame: FrameType) -> list[object]:
    held = frame.f_locals.values()
    return [e for e in held if type(e).__name__.endswith("Response") and _is_of_client(e)]


def _failed_status(holder: object) -> int:
    """The HTTP status of an error or an answer, from 400 on; else 0."""
    for name in ("status_code", "status"):
        if isinstance(status := getattr(holder, name, None), int) and 400 <= status < 600:
            return status
    return 0


def _is_of_client(instance: object) -> bool:
    return any(_HTTP_MODULE.match(cls.__module__) for cls in type(instance).__mro__)


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))
