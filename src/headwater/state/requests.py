"""Digests that tell whether a task or a message repeats the request that first used its id or key.

Equal data counts as equal, as JSON or as its class. An object has several JSON forms, such as those
with and without its defaults, so a request has a digest for each. The digests are stored data: a
form may be added, but must never change.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, time
from decimal import Decimal
from enum import Enum
from hashlib import sha256
from math import isfinite
from typing import Any, NamedTuple

import msgspec

from headwater.errors import is_huge_number
from headwater.state.values import tags
from headwater.state.values.conversion import Proxy, Stored, Types
from headwater.state.values.defaults import is_default
from headwater.state.values.equivalents import as_builtin
from headwater.state.values.objects import MODELS, StoredObject, family_of, unset_fields

_DIGEST_BYTES = 8
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_encode = json.JSONEncoder(sort_keys=True, check_circular=False, separators=(",", ":")).encode


class RequestDigests(NamedTuple):
    """The joined digests of a request's JSON forms: ``plain`` ones, and ``typed`` ones that also
    name the class of each object. ``typed`` is empty if the request has no objects.
    """

    plain: bytes
    typed: bytes = b""

    def matches(self, other: RequestDigests) -> bool:
        """Whether both are digests of the same request. If both requests have objects, their
        classes count, so ``Approve(7)`` does not repeat ``Reject(7)``.
        """
        if self.typed and other.typed:
            return not _split(self.typed).isdisjoint(_split(other.typed))
        return not _split(self.plain).isdisjoint(_split(other.plain))

    def union(self, other: RequestDigests) -> RequestDigests:
        """Digests that match every request that one of the two matches."""
        plain = _split(self.plain) | _split(other.plain)
        typed = _split(self.typed) | _split(other.typed)
        return RequestDigests(b"".join(sorted(plain)), b"".join(sorted(typed)))


class ParsedJson(Stored):
    """The stored form of ``value``, which a validation has made from the JSON ``given``.

    The same JSON is the same request, even if a validator or a default makes another value each
    time.
    """

    __slots__ = ("given", "value")

    def __init__(self, stored: Any, value: Any, given: Any) -> None:
        super().__init__(stored)
        self.value = value
        self.given = given


class _JsonForm(NamedTuple):
    """One way to write a value as JSON."""

    names_classes: bool = False
    omits_defaults: bool = False
    is_by_value: bool = False
    """Whether values that ``==`` finds equal are written alike: a Decimal as a number, and an aware
    datetime without its zone."""
    dump_options: Mapping[str, bool] | None = None
    """If set, models and structs use their own serializers, and a model gets these options."""


_WHOLE = _JsonForm()
_MINIMAL = _JsonForm(omits_defaults=True, is_by_value=True)
_OTHER_PLAIN_FORMS = (
    _MINIMAL,
    _JsonForm(dump_options={}),
    _JsonForm(dump_options={"by_alias": True}),
    _JsonForm(omits_defaults=True, dump_options={"by_alias": True, "exclude_unset": True}),
)
_TYPED_FORMS = _WHOLE._replace(names_classes=True), _MINIMAL._replace(names_classes=True)


def request_digests(value: Any, types: Types, topic: str = "") -> RequestDigests:
    """The digests of a task, or of a message with its topic. ``types`` must be able to store it."""
    raw_forms = []  # the JSON from which the value was parsed, if there is any
    if isinstance(value, ParsedJson):
        raw_forms.append(_JsonWriter(_WHOLE, types).write(value.given))
        value = value.value

    # Writing the first form shows which further forms can differ from it.
    writer = _JsonWriter(_WHOLE, types)
    plain = [writer.write(value), *raw_forms]
    if not writer.is_json:
        plain += [_JsonWriter(form, types).write(value) for form in _OTHER_PLAIN_FORMS]
    typed = []
    if writer.has_objects:
        typed = raw_forms + [_JsonWriter(form, types).write(value) for form in _TYPED_FORMS]
    return RequestDigests(_joined_digests(topic, plain), _joined_digests(topic, typed))


def _joined_digests(topic: str, forms: Iterable[Any]) -> bytes:
    """The distinct digests of the JSON forms, sorted and concatenated."""
    digests = {sha256(_encode([topic, form]).encode()).digest()[:_DIGEST_BYTES] for form in forms}
    return b"".join(sorted(digests))


def _split(joined: bytes) -> set[bytes]:
    starts = range(0, len(joined), _DIGEST_BYTES)
    return {joined[start : start + _DIGEST_BYTES] for start in starts}


class _JsonWriter:
    """Converts one value to one JSON form, and notes whether it is plain JSON or has objects."""

    def __init__(self, form: _JsonForm, types: Types) -> None:
        self._form = form
        self._types = types
        self.is_json = True
        """Whether everything written so far is plain JSON, so that all forms are the same."""
        self.has_objects = False

    def write(self, value: Any) -> Any:
        """The value, made only of JSON's types."""
        value_type = type(value)
        if value_type is str or value_type is bool or value is None:
            return value
        if value_type is dict:
            return {self._key(key): self.write(item) for key, item in value.items()}
        if value_type is list or value_type is tuple:
            return [self.write(item) for item in value]
        if value_type is int:
            # Python may refuse to write such a number in decimal.
            return hex(value) if is_huge_number(value) else value
        if value_type is float:
            return int(value) if value.is_integer() else value  # 1.0 is the same request as 1
        return self._other(value)

    def _other(self, value: Any) -> Any:
        if isinstance(value, Proxy):
            return self.write(self._types.load(value._stored()))
        if isinstance(value, Enum):
            return self.write(value.value)
        self.is_json = False
        if type(value) is StoredObject or family_of(value.__class__):
            return self._object(value)
        builtin = as_builtin(value)
        if type(builtin) is not type(value):
            return self.write(builtin)
        return self._beyond_json(value)

    def _key(self, key: Any) -> str:
        if type(key) is str:
            return key
        written = self.write(key)
        return written if type(written) is str else _encode(written)

    def _beyond_json(self, value: Any) -> Any:
        """Write a value that has no JSON type and is no object, such as a set or a datetime."""
        form = self._form
        is_dumped = form.dump_options is not None
        if isinstance(value, set | frozenset):
            items = self.write(list(value))
            return items if is_dumped else sorted(items, key=_encode)
        if form.is_by_value:
            if isinstance(value, Decimal):
                return self._number(value)
            if isinstance(value, datetime) and value.utcoffset() is not None:
                return f"{tags.TIME}{value - _EPOCH}"
        if isinstance(value, datetime | time) and not is_dumped:
            return value.isoformat()
        try:
            return msgspec.to_builtins(value)
        except TypeError:  # such as a URL or a path, in a model's field
            return str(value)

    def _number(self, value: Decimal) -> Any:
        """The int or float that has the same digits as a Decimal, or else its text."""
        if value.is_finite():
            nearest = float(value)
            if isfinite(nearest) and Decimal(repr(nearest)) == value:
                return self.write(nearest)
        return str(value)

    def _object(self, value: Any) -> Any:
        self.has_objects = True
        options = self._form.dump_options
        if options is not None:
            with suppress(Exception):  # serializers are the application's code
                if isinstance(value, msgspec.Struct) and not self._form.omits_defaults:
                    return self.write(msgspec.to_builtins(value))
                if family_of(value.__class__) is MODELS:
                    return self.write(value.model_dump(mode="json", warnings=False, **options))
        if self._form.names_classes:
            return {tags.OBJECT: [_class_name(value), self._fields(value)]}
        if isinstance(value, tuple):  # in JSON, a named tuple is an array
            return self.write(tuple(value))
        return self._fields(value)

    def _fields(self, value: Any) -> dict[str, Any]:
        if type(value) is StoredObject:
            fields, unset = value.fields, value.unset
        else:
            family = family_of(value.__class__)
            assert family is not None
            fields = family.fields(value)
            unset = unset_fields(value) if family is MODELS else ()
        written: dict[str, Any] = self.write(fields)
        if self._form.omits_defaults:
            for name, item in fields.items():
                # An unset field has its value from a factory, as a new id does. But a model does
                # not notice an edit in place, so a container that has items is kept.
                is_filled = name in unset and not _has_items(written[name])
                if is_filled or _has_default(value, name, item):
                    del written[name]
        return written


def _has_items(written: Any) -> bool:
    """Whether it is a container or an object that is not empty."""
    if isinstance(written, dict) and tags.OBJECT in written:
        written = written[tags.OBJECT][1]  # [class name, fields]
    return isinstance(written, dict | list) and bool(written)


def _has_default(owner: Any, name: str, value: Any) -> bool:
    with suppress(Exception):  # `==` and factories are the application's code
        return is_default(type(owner), name, value)
    return False


def _class_name(value: Any) -> str:
    """An object's class name without the module, which differs between a script and its import."""
    name = value.type_name if type(value) is StoredObject else type(value).__qualname__
    without_parameters = str(name).partition("[")[0]
    qualname = without_parameters.rpartition(":")[2]
    return qualname.rpartition(".")[2]
