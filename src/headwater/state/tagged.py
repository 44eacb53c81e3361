"""State values as JSON, without loss.

Values with a JSON type are unchanged: null, booleans, strings, lists, maps, integers up to 53 bits,
and finite floats (``1.0`` stays distinct from ``1``). Every other value is a map with one key that
starts with ``$``:

=================================================  ================================================
``{"$int": "9007199254740993"}``                   an integer that JSON readers would round
``{"$float": "NaN"}``                              ``NaN``, ``Infinity``, ``-Infinity``; a NaN with
                                                   unusual bits has them in hexadecimal,
                                                   ``NaN:7ff8000000000001``
``{"$bytes": "aGk="}``                             bytes, in base64
``{"$datetime": "2026-01-02T03:04:05+01:00"}``     a datetime, naive or with a fixed offset
``{"$datetime": "...+01:00", "zone": "Europe/Berlin", "fold": 1}``  in a zone of the tz database
``{"$datetime": "...+01:00", "name": "CET"}``      a fixed offset with a name
``{"$datetime": "...", "offset_us": 1}``           a fixed offset with a fraction of a second
``{"$date": "2026-01-02"}``                        a date
``{"$uuid": "..."}``, ``{"$decimal": "1.10"}``     a UUID, a Decimal
``{"$tuple": []}``, ``{"$set": []}``, ``{"$frozenset": []}``  a tuple, a set, a frozenset
``{"$timedelta": [1, 30, 0]}``                     days, seconds and microseconds
``{"$time": "09:30:00"}``                          a time; its zone is written as a datetime's
``{"$map": [[1, "a"]]}``                           a map with keys that are not text
``{"$text": ["...", "..."]}``                      text, cut between surrogates that JSON would join
``{"$object": "app:Plan", "fields": {}}``          an object; may have ``unset`` and ``as_json``
=================================================  ================================================

``fold`` is omitted if it is 0. A key of a map that itself starts with ``$`` gets a second ``$``.
"""

from __future__ import annotations

import base64
import math
import re
import struct
from collections.abc import Callable
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from headwater.errors import UndecodableRecord
from headwater.state.values.codec import canonical
from headwater.state.values.conversion import NO_TYPES
from headwater.state.values.objects import StoredObject
from headwater.state.values.scalars import RecordedZone
from headwater.state.values.tags import DAY

_BETWEEN_SURROGATES = re.compile("(?<=[\ud800-\udbff])(?=[\udc00-\udfff])")
"""Matches between a high and a low surrogate, which a JSON reader would join into one character."""
_EXACT_INT_LIMIT = 2**53
"""A JSON reader that uses doubles keeps integers below this exact."""
_ZERO = timedelta(0)
_MICROSECOND = timedelta(microseconds=1)
_USUAL_NAN = struct.pack(">d", math.nan)


def to_tagged(value: Any) -> Any:
    """A state value in a form that ``json.dumps`` writes without loss."""
    value_type = type(value)
    if value is None or value_type is bool or _is_json_text(value):
        return value
    if value_type is int:
        return value if -_EXACT_INT_LIMIT < value < _EXACT_INT_LIMIT else {"$int": str(value)}
    if value_type is float:
        return value if math.isfinite(value) else {"$float": _float_text(value)}
    if value_type is list:
        return [to_tagged(item) for item in value]
    if value_type is dict and all(map(_is_json_text, value)):
        return {_escaped(key): to_tagged(item) for key, item in value.items()}
    return _WRITERS[value_type](value)


def from_tagged(value: Any) -> Any:
    """The inverse of :func:`to_tagged`. Raises :class:`UndecodableRecord` for an unknown tag."""
    # The round trip replaces each recorded time zone by the installed one, if that fits.
    stored, _ = NO_TYPES.store(_read(value))
    return NO_TYPES.load(stored)


def is_tag(value: dict[str, Any]) -> bool:
    """Whether a JSON object, which must not be empty, has the shape of a tagged value.

    The command line uses this to tell tagged JSON from plain JSON whose keys start with ``$``.
    """
    tag, *others = value
    is_shaped = not isinstance(value[tag], dict) and _DETAIL_KEYS.issuperset(others)
    return tag in _READERS and is_shaped


def _read(value: Any) -> Any:
    if isinstance(value, list):
        return [_read(item) for item in value]
    if not isinstance(value, dict):
        return value
    tag = next(iter(value), "")
    if tag.startswith("$") and not tag.startswith("$$"):
        reader = _READERS.get(tag)
        if reader is None:
            raise UndecodableRecord(f"{tag!r} is not the tag of any type")
        try:
            return reader(value)
        except (TypeError, OverflowError) as error:
            raise ValueError(f"not a value for {tag!r}: {error}") from error
    return {_unescaped(key): _read(item) for key, item in value.items()}


def _escaped(key: str) -> str:
    return f"${key}" if key.startswith("$") else key


def _unescaped(key: str) -> str:
    return key[1:] if key.startswith("$$") else key


def _float_text(value: float) -> str:
    if not math.isnan(value):
        return "Infinity" if value > 0 else "-Infinity"
    bits = struct.pack(">d", value)
    return "NaN" if bits == _USUAL_NAN else f"NaN:{bits.hex()}"


def _read_float(text: str) -> float:
    if text.startswith("NaN:"):
        (value,) = struct.unpack(">d", bytes.fromhex(text.removeprefix("NaN:")))
        return float(value)
    return float(text)


def _write_datetime(value: datetime) -> dict[str, Any]:
    zone = value.tzinfo
    fold = {"fold": value.fold} if value.fold else {}
    if isinstance(zone, ZoneInfo | RecordedZone):
        return {"$datetime": value.isoformat(), "zone": zone.key, **fold}
    name: dict[str, Any] = {}
    if isinstance(zone, timezone):
        _, *given_name = zone.__getinitargs__()  # type: ignore[attr-defined]
        if given_name:
            name = {"name": given_name[0]}
        offset = value.utcoffset() or _ZERO
        if offset.microseconds:
            # `fromisoformat` reads +00:00:00.000001 as UTC.
            naive = value.replace(tzinfo=None).isoformat()
            return {"$datetime": naive, "offset_us": offset // _MICROSECOND, **name, **fold}
    return {"$datetime": value.isoformat(), **name, **fold}


def _read_datetime(tagged: dict[str, Any]) -> datetime:
    value = datetime.fromisoformat(tagged["$datetime"])
    if "zone" in tagged:
        value = value.replace(tzinfo=RecordedZone(tagged["zone"], value.utcoffset() or _ZERO))
    elif "name" in tagged or "offset_us" in tagged:
        offset_us = tagged.get("offset_us")
        offset = value.utcoffset() if offset_us is None else offset_us * _MICROSECOND
        if "name" in tagged:
            zone = timezone(offset or _ZERO, tagged["name"])
        else:
            zone = timezone(offset or _ZERO)
        value = value.replace(tzinfo=zone)
    return value.replace(fold=tagged.get("fold", 0))


def _is_json_text(value: Any) -> bool:
    """Whether the value is text that JSON keeps unchanged."""
    return type(value) is str and (value.isascii() or not _BETWEEN_SURROGATES.search(value))


def _write_time(value: time) -> dict[str, Any]:
    tagged = _write_datetime(datetime.combine(DAY, value))
    _, _, time_text = tagged.pop("$datetime").partition("T")
    return {"$time": time_text, **tagged}


def _read_time(tagged: dict[str, Any]) -> time:
    return _read_datetime({**tagged, "$datetime": f"{DAY}T{tagged['$time']}"}).timetz()


def _write_object(value: StoredObject) -> dict[str, Any]:
    tagged = {"$object": value.type_name, "fields": to_tagged(value.fields)}
    if value.unset:
        tagged["unset"] = list(value.unset)
    if value.as_json:
        tagged["as_json"] = list(value.as_json)
    return tagged


def _read_object(tagged: dict[str, Any]) -> StoredObject:
    name = tagged["$object"]
    fields = _read(tagged.get("fields"))
    if type(name) is not str or type(fields) is not dict:
        raise ValueError('an object is written as {"$object": "module:Class", "fields": {...}}')
    unset = tuple(tagged.get("unset", ()))
    as_json = tuple(tagged.get("as_json", ()))
    return StoredObject(name, fields, unset, as_json)


def _elements(value: set[Any] | frozenset[Any]) -> list[Any]:
    # Sorted, so that equal sets have equal JSON.
    return [to_tagged(element) for element in sorted(value, key=_canonical_bytes)]


def _canonical_bytes(value: Any) -> bytes:
    stored, _ = NO_TYPES.store(value)
    return canonical(stored)


_DETAIL_KEYS = frozenset({"zone", "fold", "name", "offset_us", "fields", "unset", "as_json"})
"""The keys that may follow a tag in its map."""

_WRITERS: dict[type, Callable[[Any], Any]] = {
    bytes: lambda value: {"$bytes": base64.b64encode(value).decode()},
    str: lambda value: {"$text": _BETWEEN_SURROGATES.split(value)},
    dict: lambda value: {"$map": [to_tagged(list(pair)) for pair in value.items()]},
    StoredObject: _write_object,
    timedelta: lambda value: {"$timedelta": [value.days, value.seconds, value.microseconds]},
    time: _write_time,
    datetime: _write_datetime,
    date: lambda value: {"$date": value.isoformat()},
    UUID: lambda value: {"$uuid": str(value)},
    Decimal: lambda value: {"$decimal": str(value)},
    tuple: lambda value: {"$tuple": [to_tagged(item) for item in value]},
    set: lambda value: {"$set": _elements(value)},
    frozenset: lambda value: {"$frozenset": _elements(value)},
}

_READERS: dict[str, Callable[[dict[str, Any]], Any]] = {
    "$int": lambda tagged: int(tagged["$int"]),
    "$float": lambda tagged: _read_float(tagged["$float"]),
    "$bytes": lambda tagged: base64.b64decode(tagged["$bytes"]),
    "$text": lambda tagged: "".join(tagged["$text"]),
    "$map": lambda tagged: dict(_read(tagged["$map"])),
    "$object": _read_object,
    "$timedelta": lambda tagged: timedelta(*tagged["$timedelta"]),
    "$time": _read_time,
    "$datetime": _read_datetime,
    "$date": lambda tagged: date.fromisoformat(tagged["$date"]),
    "$uuid": lambda tagged: UUID(tagged["$uuid"]),
    "$decimal": lambda tagged: Decimal(tagged["$decimal"]),
    "$tuple": lambda tagged: tuple(_read(tagged["$tuple"])),
    "$set": lambda tagged: set(_read(tagged["$set"])),
    "$frozenset": lambda tagged: frozenset(_read(tagged["$frozenset"])),
}
