"""Values that are stored as an equal builtin: subclasses, numpy's scalars, foreign time zones."""

from __future__ import annotations

import sys
from collections.abc import Callable
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from headwater.state.values.scalars import RecordedZone, Refused


def as_builtin(value: Any) -> Any:
    """The builtin that equals ``value``; ``value`` itself if it is one, or if there is none.

    Raises `Refused` if the builtin would lose precision.
    """
    kind = type(value)
    if kind in _BASES or kind is bool:
        return value
    for base, convert in _BASES.items():
        if isinstance(value, base):
            return convert(value)
    numpy = sys.modules.get("numpy")
    if numpy is None or not isinstance(value, numpy.generic):
        return value
    item = value.item()
    if value.dtype.kind in "Mm" and not isinstance(item, date | timedelta):
        return _exact(value, value.astype(f"{value.dtype.kind}8[us]")).item()
    return _exact(value, float(value)) if isinstance(item, numpy.floating) else item


def in_known_zone[Clock: (datetime, time)](value: Clock) -> Clock:
    """``value``, with a fixed offset in place of a time zone that cannot be stored."""
    zone = value.tzinfo
    if zone is None or type(zone) in (timezone, RecordedZone):
        return value
    if type(zone) is ZoneInfo and zone.key is not None:
        return value
    offset = value.utcoffset()
    if offset is None:
        return value.replace(tzinfo=None)
    try:
        name = value.tzname()
    except NotImplementedError:
        name = None
    return value.replace(tzinfo=timezone(offset, str(name)) if name else timezone(offset))


def _exact(value: Any, builtin: Any) -> Any:
    if value != builtin:
        raise Refused(f"no builtin type holds this {type(value).__name__} exactly; round it")
    return builtin


def _time(value: Any) -> time:
    parts = value.hour, value.minute, value.second, value.microsecond
    return time(*parts, value.tzinfo, fold=value.fold)


# By the base's own methods: `str()` of an enum member may be its name.
_BASES: dict[type, Callable[[Any], Any]] = {
    str: str.__str__,
    int: int.__int__,
    float: float.__float__,
    bytes: bytes.__bytes__,
    dict: lambda value: dict(value.items()),
    list: list,
    tuple: tuple,
    set: set,
    frozenset: frozenset,
    datetime: lambda value: _exact(value, datetime.combine(value, datetime.timetz(value))),
    date: lambda value: date(value.year, value.month, value.day),
    time: _time,
    timedelta: lambda value: _exact(value, timedelta.__pos__(value)),
    Decimal: Decimal,
    UUID: lambda value: UUID(int=value.int),
}
