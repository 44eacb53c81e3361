"""The MessagePack extensions for the scalar types that MessagePack lacks.

A payload is language-neutral: text in the type's usual notation, or plain big-endian bytes. The
extension codes and payloads are listed in `headwater.state.values.codec`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from decimal import Context, Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
from msgspec.msgpack import Ext

BIG_INT, TUPLE, SET, FROZENSET, DATETIME, DATE, UUID_, DECIMAL = range(1, 9)

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode
_MICROSECOND = timedelta(microseconds=1)
_ZERO = timedelta(0)
# str(Decimal) follows the thread's context (capitals); the bytes must not.
_DECIMAL_TEXT = Context(capitals=1).to_sci_string
_match_naive_or_utc = re.compile(
    rb"\x93\xba(\d{4}-\d\d-\d\dT(?:[01]\d|2[0-3]):\d\d:\d\d\.\d{6})\x00(?:\xc0|(\x00))"
).fullmatch
"""The payload of the usual datetime: ``[text, 0, nil]`` or ``[text, 0, 0]``."""
_decode_uuid = msgspec.msgpack.Decoder(UUID).decode


class Refused(Exception):
    """A value is unsupported. Each enclosing container appends its key, so ``path`` is reversed."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason
        self.path: list[str | int] = []


class RecordedZone(tzinfo):
    """An IANA zone at the offset that it had when the datetime was written.

    It replaces a ``ZoneInfo`` if this machine's tz database lacks the zone, or gives another
    offset. Inside a set it always does, because every machine must agree on which elements are
    equal. It packs to the same bytes as the ``ZoneInfo`` did.
    """

    def __init__(self, key: str, offset: timedelta) -> None:
        self.key = key
        self.offset = offset

    def __repr__(self) -> str:
        return f"RecordedZone(key={self.key!r}, offset={self.offset!r})"

    def __eq__(self, other: object) -> bool:
        if type(other) is not RecordedZone:
            return NotImplemented
        return (other.key, other.offset) == (self.key, self.offset)

    def __hash__(self) -> int:
        return hash((self.key, self.offset))

    def __reduce__(self) -> tuple[Any, ...]:
        return RecordedZone, (self.key, self.offset)

    def utcoffset(self, when: datetime | None, /) -> timedelta:
        """The recorded offset."""
        return self.offset

    def dst(self, when: datetime | None, /) -> None:
        """Always None, because daylight saving time is not recorded."""

    def tzname(self, when: datetime | None, /) -> str:
        """The zone's key."""
        return self.key

    def fromutc(self, when: datetime, /) -> datetime:
        """The local time for a UTC time. The inherited method would fail without ``dst()``."""
        return when + self.offset


def check_text(text: str) -> str:
    """Return the text, or raise `Refused` if it has no UTF-8 form."""
    if not text.isascii():
        try:
            text.encode()
        except UnicodeEncodeError as error:
            raise Refused(f"text with a lone surrogate at {error.start}") from None
    return text


def _pack_zone(value: datetime, zone: tzinfo) -> Any:
    if zone is UTC:
        return 0
    zone_type = type(zone)
    if zone_type is timezone:
        # Only this tells whether the zone was given a name; `tzname` would make one up.
        offset, *name = zone.__getinitargs__()  # type: ignore[attr-defined]
        microseconds = offset // _MICROSECOND
        return [microseconds, check_text(name[0])] if name else microseconds
    if zone_type is ZoneInfo or zone_type is RecordedZone:
        key: str | None = zone.key  # type: ignore[attr-defined]
        if key is None:
            raise Refused("a datetime whose ZoneInfo has no key")
        return [check_text(key), (value.utcoffset() or _ZERO) // _MICROSECOND]
    type_name = f"{zone_type.__module__}.{zone_type.__qualname__}"
    raise Refused(f"a datetime with a time zone of type {type_name}, not timezone or ZoneInfo")


def _pack_datetime(value: datetime) -> Ext:
    zone = None if value.tzinfo is None else _pack_zone(value, value.tzinfo)
    return Ext(DATETIME, _encode([_datetime_text(value), value.fold, zone]))


def _datetime_text(value: datetime) -> str:
    """The ISO text with microseconds, and without the offset."""
    if value.tzinfo is None or value.tzinfo is UTC:
        # msgspec is ten times as fast as `isoformat`, but leaves out a fraction of zero.
        text: str = msgspec.to_builtins(value).removesuffix("Z")
        if len(text) == 26:
            return text
        if len(text) == 19:
            return text + ".000000"
    return value.replace(tzinfo=None).isoformat(timespec="microseconds")


def unpack_element_datetime(data: bytes) -> datetime:
    """Unpack a datetime for a set. An IANA zone stays a `RecordedZone`, even if it is installed."""
    if usual := _match_naive_or_utc(data):  # this takes a third of the time
        text, is_utc = usual.groups()
        return datetime.fromisoformat(text.decode() + "Z" if is_utc else text.decode())
    text, fold, zone = _decode(data)
    value = datetime.fromisoformat(text)
    # `fromisoformat` accepts more forms with each release of Python. But all readers must agree on
    # whether a change is valid, so only the form that `_pack_datetime` writes is accepted.
    if value.isoformat(timespec="microseconds") != text or value.tzinfo is not None:
        raise ValueError("not the text of a datetime")
    return value.replace(tzinfo=_unpack_zone(zone), fold=fold)


def _unpack_zone(zone: Any) -> tzinfo | None:
    if zone is None:
        return None
    if type(zone) is int:
        return timezone(timedelta(microseconds=zone))
    first, second = zone
    if type(first) is int and type(second) is str:  # [offset, name]
        return timezone(timedelta(microseconds=first), second)
    if type(first) is str and type(second) is int:  # [key, offset]
        # `timezone` validates the offset: it refuses a day or more.
        offset = timezone(timedelta(microseconds=second)).utcoffset(None)
        return RecordedZone(first, offset)
    raise ValueError("not a time zone")


def _unpack_datetime(data: bytes) -> datetime:
    value = unpack_element_datetime(data)
    return in_installed_zone(value) if type(value.tzinfo) is RecordedZone else value


def in_installed_zone(value: datetime) -> datetime:
    """``value`` with the `ZoneInfo` of its recorded zone, if that gives it the same offset."""
    recorded = value.tzinfo
    assert type(recorded) is RecordedZone
    try:
        installed = value.replace(tzinfo=ZoneInfo(recorded.key))
    except MemoryError, RecursionError:
        raise
    except Exception:  # noqa: BLE001 - a missing zone, or whatever a broken database raises
        return value
    return installed if installed.utcoffset() == recorded.offset else value


def _unpack_uuid(data: bytes) -> UUID:
    if len(data) != 16:
        raise ValueError("not the bytes of a UUID")
    return _decode_uuid(b"\xc4\x10" + data)  # as `bin 8`; the constructor is five times slower


def _unpack_date(data: bytes) -> date:
    text = data.decode("ascii")
    value = date.fromisoformat(text)
    if value.isoformat() != text:
        raise ValueError("not the text of a date")
    return value


def _unpack_decimal(data: bytes) -> Decimal:
    text = data.decode("ascii")
    value = Decimal(text)
    # Where the caller's context does not trap it, bad text gives a NaN instead of an error.
    if _DECIMAL_TEXT(value) != text:
        raise ValueError("not the text of a decimal number")
    return value


def pack_big_int(value: int) -> Ext:
    """An integer outside 64 bits as minimal two's complement."""
    magnitude = value if value >= 0 else ~value
    size = magnitude.bit_length() // 8 + 1  # with room for the sign bit
    return Ext(BIG_INT, value.to_bytes(size, "big", signed=True))


PACKERS: dict[type, Callable[[Any], Ext]] = {
    datetime: _pack_datetime,
    date: lambda value: Ext(DATE, value.isoformat().encode()),
    UUID: lambda value: Ext(UUID_, value.bytes),
    Decimal: lambda value: Ext(DECIMAL, _DECIMAL_TEXT(value).encode()),
}

UNPACKERS: dict[int, Callable[[bytes], Any]] = {
    BIG_INT: lambda data: int.from_bytes(data, "big", signed=True),
    DATETIME: _unpack_datetime,
    DATE: _unpack_date,
    UUID_: _unpack_uuid,
    DECIMAL: _unpack_decimal,
}
