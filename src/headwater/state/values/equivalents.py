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
    value_type = type(value)
    if value_type in _BASES or value_type is bool:
        return value
    for base, convert in _BASES.items():
        if isinstance(value, base):
            return convert(value)
    numpy = sys.modules.get("numpy")
    if numpy is None or not isinstance(value, numpy.generic):
        return value
    item = value.item()
    is_temporal = value.dtype.kind in "Mm"  # datetime64 or timedelta64
    if is_temporal and not isinstance(item, date | timedelta):
        # `item()` returns an int for a unit that Python lacks, such as nanoseconds.
        in_microseconds = value.astype(f"{value.dtype.kind}8[us]")
        return _exact(value, in_microseconds).item()
    if isinstance(item, numpy.floating):  # a long double, which `item()` does not convert
        return _exact(value, float(value))
    return item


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
    fixed_zone = timezone(offset, str(name)) if name else timezone(offset)
    return value.replace(tzinfo=fixed_zone)


def _exact(value: Any, builtin: Any) -> Any:
    """Return ``builtin``, or raise `Refused` if converting ``value`` to it has lost precision."""
    if value != builtin:
        raise Refused(f"no builtin type holds this {type(value).__name__} exactly; round it")
    return builtin


def _time(value: Any) -> time:
    parts = value.hour, value.minute, value.second, value.microsecond
    return time(*parts, value.tzinfo, fold=value.fold)


# The conversions use the base class's own methods, because a subclass may override them: `str()` of
# an enum member may be its name. `datetime` precedes `date`, since it is a subclass of `date`.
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
