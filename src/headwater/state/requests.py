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
        """Whether both are of one request. Classes count if both have any, so that ``Approve(7)``
        is no repetition of ``Reject(7)``.
        """
        if self.typed and other.typed:
            return not _split(self.typed).isdisjoint(_split(other.typed))
        return not _split(self.plain).isdisjoint(_split(other.plain))

    def union(self, other: RequestDigests) -> RequestDigests:
        """Digests that match what either matches."""
        plain, typed = (_split(own) | _split(its) for own, its in zip(self, other, strict=True))
        return RequestDigests(b"".join(sorted(plain)), b"".join(sorted(typed)))


class ParsedJson(Stored):
    """The stored form of the ``value`` that a validation has made of the JSON ``given``. The same
    JSON is the same request, even if a validator or a default makes another value each time.
    """

    __slots__ = ("given", "value")

    def __init__(self, stored: Any, value: Any, given: Any) -> None:
        super().__init__(stored)
        self.value, self.given = value, given


class _JsonForm(NamedTuple):
    """One way to write a value as JSON."""

    names_classes: bool = False
    omits_defaults: bool = False
    is_by_value: bool = False
    """Decimals become numbers, and times lose their zone: as ``==`` compares them."""
    dump_options: Mapping[str, bool] | None = None
    """If set, models and structs write themselves, and a model does so with these options."""


_WHOLE = _JsonForm()
_LEAST = _JsonForm(omits_defaults=True, is_by_value=True)
_OTHER_PLAIN_FORMS = (
    _LEAST,
    _JsonForm(dump_options={}),
    _JsonForm(dump_options={"by_alias": True}),
    _JsonForm(omits_defaults=True, dump_options={"by_alias": True, "exclude_unset": True}),
)
_TYPED_FORMS = _WHOLE._replace(names_classes=True), _LEAST._replace(names_classes=True)


def request_digests(value: Any, types: Types, topic: str = "") -> RequestDigests:
    """The digests of a task, or of a message with its topic. ``types`` must be able to store it."""
    given = []
    if isinstance(value, ParsedJson):
        value, given = value.value, [_JsonWriter(_WHOLE, types).write(value.given)]
    whole = _JsonWriter(_WHOLE, types)
    plain, typed = [whole.write(value), *given], []
    if not whole.is_json:
        plain += (_JsonWriter(form, types).write(value) for form in _OTHER_PLAIN_FORMS)
    if whole.has_objects:
        typed = [*given, *(_JsonWriter(form, types).write(value) for form in _TYPED_FORMS)]
    return RequestDigests(_joined(topic, plain), _joined(topic, typed))


def _joined(topic: str, forms: Iterable[Any]) -> bytes:
    digests = {sha256(_encode([topic, each]).encode()).digest()[:_DIGEST_BYTES] for each in forms}
    return b"".join(sorted(digests))


def _split(joined: bytes) -> set[bytes]:
    return {joined[at : at + _DIGEST_BYTES] for at in range(0, len(joined), _DIGEST_BYTES)}


class _JsonWriter:
    """Converts one value to a form, and notes what it has met."""

    def __init__(self, form: _JsonForm, types: Types) -> None:
        self._form, self._types = form, types
        self.is_json = True
        """Whether all forms of the value are the same."""
        self.has_objects = False

    def write(self, value: Any) -> Any:
        """The value as builtins that JSON has."""
        kind = type(value)
        if kind is str or kind is bool or value is None:
            return value
        if kind is dict:
            return {self._key(key): self.write(item) for key, item in value.items()}
        if kind is list or kind is tuple:
            return [self.write(item) for item in value]
        if kind is int:
            return hex(value) if is_huge_number(value) else value
        if kind is float:
            return int(value) if value.is_integer() else value
        return self._other(value)

    def _other(self, value: Any) -> Any:
        if isinstance(value, Proxy):
            return self.write(self._types.load(value._stored()))
        if isinstance(value, Enum):
            return self.write(value.value)
        self.is_json = False
        if type(value) is StoredObject or family_of(value.__class__):
            return self._object(value)
        if type(builtin := as_builtin(value)) is not type(value):
            return self.write(builtin)
        return self._beyond_json(value)

    def _key(self, key: Any) -> str:
        if type(key) is str:
            return key
        written = self.write(key)
        return written if type(written) is str else _encode(written)

    def _beyond_json(self, value: Any) -> Any:
        form = self._form
        is_dumped = form.dump_options is not None
        if isinstance(value, set | frozenset):
            items = self.write(list(value))
            return items if is_dumped else sorted(items, key=_encode)
        if isinstance(value, Decimal) and form.is_by_value:
            return self._number(value)
        if isinstance(value, datetime) and value.utcoffset() is not None and form.is_by_value:
            return f"{tags.TIME}{value - _EPOCH}"
        if isinstance(value, datetime | time) and not is_dumped:
            return value.isoformat()
        try:
            return msgspec.to_builtins(value)
        except TypeError:  # such as a URL or a path, in a model's field
            return str(value)

    def _number(self, value: Decimal) -> Any:
        """As the int or float that has its digits, if there is one."""
        if value.is_finite() and isfinite(near := float(value)) and Decimal(repr(near)) == value:
            return self.write(near)
        return str(value)

    def _object(self, value: Any) -> Any:
        self.has_objects = True
        if (options := self._form.dump_options) is not None:
            with suppress(Exception):  # serializers are the application's code
                if isinstance(value, msgspec.Struct) and not self._form.omits_defaults:
                    return self.write(msgspec.to_builtins(value))
                if family_of(value.__class__) is MODELS:
                    return self.write(value.model_dump(mode="json", warnings=False, **options))
        if self._form.names_classes:
            return {tags.OBJECT: [_class_name(value), self._fields(value)]}
        return self.write(tuple(value)) if isinstance(value, tuple) else self._fields(value)

    def _fields(self, value: Any) -> dict[str, Any]:
        if type(value) is StoredObject:
            fields, unset = value.fields, value.unset
        else:
            family = family_of(value.__class__)
            assert family is not None
            fields, unset = family.fields(value), unset_fields(value) if family is MODELS else ()
        written: dict[str, Any] = self.write(fields)
        if self._form.omits_defaults:
            for name, item in fields.items():
                # A factory has filled it, as with a new id. But the program may have edited a
                # container in place, which a model does not note.
                is_filled = name in unset and not _has_items(written[name])
                if is_filled or _has_default(value, name, item):
                    del written[name]
        return written


def _has_items(written: Any) -> bool:
    """Whether it is a container or an object that is not empty."""
    if isinstance(written, dict) and tags.OBJECT in written:
        written = written[tags.OBJECT][1]
    return isinstance(written, dict | list) and bool(written)


def _has_default(owner: Any, name: str, value: Any) -> bool:
    with suppress(Exception):  # `==` and factories are the application's code
        return is_default(type(owner), name, value)
    return False


def _class_name(value: Any) -> str:
    """Without its module, which differs between a script and its import."""
    name = value.type_name if type(value) is StoredObject else type(value).__qualname__
    return str(name).partition("[")[0].rpartition(":")[2].rpartition(".")[2]
