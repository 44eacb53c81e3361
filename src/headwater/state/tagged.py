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

_INSIDE_PAIR = re.compile("(?<=[\ud800-\udbff])(?=[\udc00-\udfff])")
_EXACT = 2**53
_ZERO = timedelta(0)
_MICROSECOND = timedelta(microseconds=1)
_USUAL_NAN = struct.pack(">d", math.nan)


def to_tagged(value: Any) -> Any:
    """A state value in a form that ``json.dumps`` writes without loss."""
    kind = type(value)
    if value is None or kind is bool or _is_json_text(value):
        return value
    if kind is int:
        return value if -_EXACT < value < _EXACT else {"$int": str(value)}
    if kind is float:
        return value if math.isfinite(value) else {"$float": _float_text(value)}
    if kind is list:
        return [to_tagged(each) for each in value]
    if kind is dict and all(map(_is_json_text, value)):
        return {_escaped(key): to_tagged(each) for key, each in value.items()}
    return _WRITERS[kind](value)


def from_tagged(value: Any) -> Any:
    """The inverse of :func:`to_tagged`. Raises :class:`UndecodableRecord` for an unknown tag."""
    # The copy has the time zones that are installed here.
    return NO_TYPES.load(NO_TYPES.store(_read(value))[0])


def is_tag(value: dict[str, Any]) -> bool:
    """Whether an object has the shape of a tagged value."""
    tag, *others = value
    is_shaped = not isinstance(value[tag], dict) and _DETAILS.issuperset(others)
    return tag in _READERS and is_shaped


def _read(value: Any) -> Any:
    if isinstance(value, list):
        return [_read(each) for each in value]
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
    return {_unescaped(key): _read(each) for key, each in value.items()}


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
        (value,) = struct.unpack(">d", bytes.fromhex(text[4:]))
        return float(value)
    return float(text)


def _write_datetime(value: datetime) -> dict[str, Any]:
    zone = value.tzinfo
    fold = {"fold": value.fold} if value.fold else {}
    if isinstance(zone, ZoneInfo | RecordedZone):
        return {"$datetime": value.isoformat(), "zone": zone.key, **fold}
    name: dict[str, Any] = {}
    if isinstance(zone, timezone):
        _, *given = zone.__getinitargs__()  # type: ignore[attr-defined]
        name = {"name": given[0]} if given else {}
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
        given = tagged.get("offset_us")
        offset = value.utcoffset() if given is None else given * _MICROSECOND
        name = [tagged["name"]] if "name" in tagged else []
        value = value.replace(tzinfo=timezone(offset or _ZERO, *name))
    return value.replace(fold=tagged.get("fold", 0))


def _is_json_text(value: Any) -> bool:
    return type(value) is str and (value.isascii() or not _INSIDE_PAIR.search(value))


def _write_time(value: time) -> dict[str, Any]:
    tagged = _write_datetime(datetime.combine(DAY, value))
    return {"$time": tagged.pop("$datetime").partition("T")[2], **tagged}


def _read_time(tagged: dict[str, Any]) -> time:
    return _read_datetime({**tagged, "$datetime": f"{DAY}T{tagged['$time']}"}).timetz()


def _write_object(value: StoredObject) -> dict[str, Any]:
    notes = {"unset": value.unset, "as_json": value.as_json}
    given = {name: list(names) for name, names in notes.items() if names}
    return {"$object": value.type_name, "fields": to_tagged(value.fields), **given}


def _read_object(tagged: dict[str, Any]) -> StoredObject:
    name, fields = tagged["$object"], _read(tagged.get("fields"))
    if type(name) is not str or type(fields) is not dict:
        raise ValueError('an object is written as {"$object": "module:Class", "fields": {...}}')
    unset, as_json = (tuple(tagged.get(note, ())) for note in ("unset", "as_json"))
    return StoredObject(name, fields, unset, as_json)


def _elements(value: set[Any] | frozenset[Any]) -> list[Any]:
    # Sorted, so that equal sets have equal JSON.
    return [
        to_tagged(each)
        for each in sorted(value, key=lambda each: canonical(NO_TYPES.store(each)[0]))
    ]


_DETAILS = frozenset({"zone", "fold", "name", "offset_us", "fields", "unset", "as_json"})

_WRITERS: dict[type, Callable[[Any], Any]] = {
    bytes: lambda value: {"$bytes": base64.b64encode(value).decode()},
    str: lambda value: {"$text": _INSIDE_PAIR.split(value)},
    dict: lambda value: {"$map": [to_tagged(list(pair)) for pair in value.items()]},
    StoredObject: _write_object,
    timedelta: lambda value: {"$timedelta": [value.days, value.seconds, value.microseconds]},
    time: _write_time,
    datetime: _write_datetime,
    date: lambda value: {"$date": value.isoformat()},
    UUID: lambda value: {"$uuid": str(value)},
    Decimal: lambda value: {"$decimal": str(value)},
    tuple: lambda value: {"$tuple": [to_tagged(each) for each in value]},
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
