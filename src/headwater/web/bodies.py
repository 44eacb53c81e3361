"""The body of a request: read within limits, validated, and converted for the agent."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Any, NamedTuple

import msgspec
from fastapi import Request
from pydantic import PydanticUserError, TypeAdapter, ValidationError
from pydantic_core import SchemaValidator
from starlette.requests import ClientDisconnect

from headwater.errors import ConfigError, UnsupportedValue
from headwater.state.requests import ParsedJson
from headwater.state.values.conversion import Types
from headwater.state.values.objects import classes_in
from headwater.web.declarations import Exposed, WebLimits
from headwater.web.responses import RequestRefused, invalid

_MOST_ERRORS = 100
"""Pydantic takes seconds to list the errors that 1 MB can have, such as unknown keys."""
_USER_DATA = ("default", "metadata", "custom_error_context")
"""The keys of a core schema whose values are not schemas, though they may look like ones."""


class ValidBody(NamedTuple):
    """A body's stored form, the JSON that it came as, and the value that was validated."""

    stored: Any
    given: Any
    value: Any = None

    @property
    def payload(self) -> ParsedJson:
        """For a connection, which need not have named its classes."""
        return ParsedJson(self.stored, self.value, self.given)

    @property
    def digest(self) -> str:
        """The same for each repetition, even if a field's default is random."""
        return sha256(msgspec.json.encode(self.given, order="sorted")).hexdigest()


class BodyType:
    """The declared type of a route's body. One that ``is_optional`` may be empty."""

    def __init__(self, exposed: Exposed, annotation: Any, *, is_optional: bool = False) -> None:
        self.is_optional, self._types = is_optional, Types(getattr(exposed.kind, "types", ()))
        self._classes = classes_in(annotation)
        self._keeps_objects = all(map(self._types.accepts, self._classes))
        what = f"{exposed.name}: {annotation!r} cannot be the type of a body"
        try:
            self.adapter: TypeAdapter[Any] = TypeAdapter(annotation)
            schema = self.adapter.json_schema()
        except PydanticUserError as error:
            advice = "use builtins, dataclasses, Pydantic models or typing_extensions.TypedDict"
            raise ConfigError(f"{what}; {advice} ({error.code})") from error
        self._validator = _fail_fast_validator(self.adapter)
        if '"format": "password"' in json.dumps(schema):
            raise ConfigError(f"{what}: a secret field would be stored as asterisks; use str")

    async def read(self, request: Request, limits: WebLimits) -> ValidBody:
        """Raises `RequestRefused`. Tags such as ``$object`` stay plain keys."""
        text = await read_json(request, limits, limits.body_bytes)
        if not text and self.is_optional:
            text = b"null"
        return self.parse(text, "body")

    def parse(self, text: bytes, *place: str | int) -> ValidBody:
        """The same for JSON at a ``place`` in the request."""
        try:
            given = msgspec.json.decode(text)  # Pydantic would accept NaN
        except (ValueError, RecursionError) as error:
            raise invalid([{"loc": (), "msg": f"not valid JSON ({error})"}], *place) from None
        try:
            value = self._validated(text)
            return ValidBody(self._stored(value, text), given, value)
        except ValidationError as error:
            raise invalid(_problems(error), *place) from None
        except UnsupportedValue as error:
            raise invalid([{"loc": error.path[:8], "msg": "cannot be stored"}]) from None

    def _validated(self, text: bytes) -> Any:
        try:
            return self._validator.validate_json(text, strict=True)
        except ValidationError as error:
            if error.error_count() <= _MOST_ERRORS and not _wants_only_objects(error):
                raise
        value = self._validator.validate_json(text)
        try:  # the strict validation above has stopped before the later items
            self.adapter.validate_json(text, strict=True)
        except ValidationError as error:
            if not _wants_only_objects(error):
                raise
        return value

    def _stored(self, value: Any, text: bytes) -> Any:
        if self._keeps_objects:
            try:
                return self._types.store(value, ("body",))[0]
            except UnsupportedValue:  # such as a URL
                if self._classes:
                    raise
        return self._types.store(self._as_json(value, text), ("body",))[0]

    def _as_json(self, value: Any, text: bytes) -> Any:
        return self.adapter.dump_python(value, mode="json", by_alias=True, round_trip=True)


class AnswerType(BodyType):
    """The question validates its answer again. If that would change it, it is passed on as sent."""

    def _as_json(self, value: Any, text: bytes) -> Any:
        dumped = super()._as_json(value, text)
        with suppress(ValidationError):
            if self.adapter.validate_json(json.dumps(dumped)) == value:
                return dumped
        self._validator.validate_json(text, extra="forbid")
        return json.loads(text)


def _fail_fast_validator(adapter: TypeAdapter[Any]) -> SchemaValidator:
    """A validator that leaves each container at its first invalid item. Otherwise, the errors of
    one megabyte can take 600.
    """
    schema = _failing_fast(adapter.core_schema)
    try:
        return SchemaValidator(schema, _use_prebuilt=False)
    except TypeError:  # Pydantic 2.12 always takes a model's own validator
        return SchemaValidator(schema)


def _failing_fast(schema: Any) -> Any:
    """A copy of a core schema, or of a part of one, with ``fail_fast`` in each container."""
    if type(schema) in (list, tuple):
        return type(schema)(map(_failing_fast, schema))
    if type(schema) is not dict:
        return schema
    if not isinstance(schema.get("type"), str):  # fields or choices, by their names
        return {name: _failing_fast(part) for name, part in schema.items()}
    parts = {key: _failing_fast(part) for key, part in schema.items() if key not in _USER_DATA}
    is_container = not parts.keys().isdisjoint(("items_schema", "keys_schema", "values_schema"))
    return schema | parts | ({"fail_fast": True} if is_container else {})


def _problems(error: ValidationError) -> Iterable[Mapping[str, Any]]:
    if (count := error.error_count()) > _MOST_ERRORS:
        return [{"loc": (), "msg": f"it has {count:,} errors; send fewer items to see them"}]
    return error.errors()


def _wants_only_objects(error: ValidationError) -> bool:
    return all(map(_wants_object, error.errors(include_url=False, include_context=False)))


def _wants_object(error: Mapping[str, Any]) -> bool:
    """Behind a "before" validator, strict Pydantic asks for values that JSON cannot have."""
    name = error["type"].removesuffix("_type")
    if name in ("date", "datetime", "time", "time_delta", "bytes"):
        return isinstance(error["input"], str)
    return name in ("is_instance_of", "dataclass_exact", "tuple", "set", "frozen_set")


def check_size(size_bytes: float, most_bytes: int, place: str = "body") -> None:
    """Raises `RequestRefused`."""
    if size_bytes > most_bytes:
        raise RequestRefused(413, "TooLarge", f"{place}: the limit is {most_bytes:,} bytes")


async def read_json(request: Request, limits: WebLimits, most_bytes: int) -> bytes:
    """Another site's form can send a cookie, but not this media type."""
    media_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if media_type != "application/json":
        detail = "header.Content-Type: it must be application/json, even without a body"
        raise RequestRefused(415, "UnsupportedMediaType", detail)
    body, announced = bytearray(), request.headers.get("content-length", "")
    check_size(float(announced) if announced.isdecimal() else 0, most_bytes)
    try:
        async with asyncio.timeout(limits._seconds("client_timeout")):
            async for chunk in request.stream():
                check_size(len(body) + len(chunk), most_bytes)
                body += chunk
    except TimeoutError, ClientDisconnect:
        raise RequestRefused(408, "RequestTimeout", "body: it did not arrive in time") from None
    return bytes(body)
