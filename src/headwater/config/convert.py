"""Values as people write them: one conversion for arguments, variables and files.

Each ``as_...`` function takes a value and the name of its setting or argument, and raises a
:class:`ConfigError` that starts with this name.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from numbers import Integral, Real
from os import PathLike
from uuid import UUID

from headwater.config.durations import parse_duration
from headwater.config.levels import Level
from headwater.errors import ConfigError, describe, is_huge_number
from headwater.state.input_limits import MOST_CHARACTERS, check_length

DurationLike = timedelta | float | str
"""A duration, a number of seconds, or text such as ``"1h30m"``."""
LevelLike = Level | str
"""A level, or its name in any case."""
SizeLike = int | str
"""A number of bytes, or text such as ``"64 MiB"``."""


_SIZE = re.compile(r"(\d{1,18}(?:\.\d+)?)\s*(?:([kmgt])(i)?)?(?:b|bytes?)?")
_SWITCHES = {
    **dict.fromkeys(("true", "yes", "y", "on", "1"), True),
    **dict.fromkeys(("false", "no", "n", "off", "0"), False),
}
_LONGEST_MOMENT = 1024
"""The id of a snapshot may begin with that of its agent."""
_VERSION = re.compile(r"[vV]?(\d{1,19})")
_AGO = re.compile(r"-(?P<minus>[\d.].*)|(?P<ago>.*\S)\s+ago", re.IGNORECASE)
_DATE = re.compile(r"\d+[-/.]\d+[-/.]\d+|\d{8}[T ]|\d{4}-?W\d\d|\d+:\d\d")
_UTC = re.compile(r" ?(?:UTC|GMT|Z)$")
_BEFORE_OFFSET = re.compile(r" ?(?:UTC|GMT)?(?=[+-]\d\d(?::?\d\d)?$)")


def _refused(name: str, value: object, expected: str) -> ConfigError:
    return ConfigError(f"{name}: cannot use {describe(value)}; expected {expected}")


def _word(value: object) -> str:
    """Text or a number in lower case; empty for any other type, and for a huge one."""
    if isinstance(value, str) and len(value) > MOST_CHARACTERS:
        return ""
    is_word = isinstance(value, str | Real) and not is_huge_number(value)
    return str(value).strip().lower() if is_word else ""


def check_names(given: Iterable[str], known: Collection[str], what: str) -> None:
    """Raise :class:`ConfigError` unless all names are known."""
    if unknown := sorted(str(name) for name in given if name not in known):
        raise ConfigError(f"unknown {what} {', '.join(unknown)}; there are {', '.join(known)}")


def as_level(value: object, name: str = "level") -> Level:
    """The member of :class:`Level`, which can be compared with ``is``."""
    if isinstance(value, Level):
        return value
    return Level(as_choice(value, name, Level.__members__))


def as_choice[Choice: str](value: object, name: str, choices: Collection[Choice]) -> Choice:
    """The one of ``choices`` that ``value`` spells, in any case."""
    word = _word(value)
    for choice in choices:
        if choice.lower() == word:
            return choice
    raise _refused(name, value, f"one of {', '.join(choices)}")


def as_duration(value: object, name: str) -> timedelta:
    """A duration; a number means seconds. Only a :class:`timedelta` may be negative."""
    if isinstance(value, timedelta):
        return value
    if not isinstance(value, str | Real) or is_huge_number(value):
        raise _refused(name, value, "a timedelta, seconds, or text such as 30s")
    try:
        return parse_duration(str(value))
    except ConfigError as error:
        raise ConfigError(f"{name}: {error}") from None


def as_count(value: object, name: str) -> int:
    """A whole number."""
    try:
        return int(_word(value).removesuffix(".0"))
    except ValueError:
        raise _refused(name, value, "a whole number") from None


def as_size(value: object, name: str) -> int:
    """A number of bytes: ``KiB`` and ``Ki`` are 1,024 of them, ``kB`` and ``k`` 1,000."""
    with suppress(ConfigError):
        return as_count(value, name)
    found = _SIZE.fullmatch(_word(value))
    if found is None or ("." in found[1] and not found[2]):
        raise _refused(name, value, "bytes, or a size such as 64 MiB")
    unit: int = (1024 if found[3] else 1000) ** " kmgt".index(found[2] or " ")
    return round(float(found[1]) * unit)


def as_share(value: object, name: str) -> float:
    """A fraction: ``0.05`` or ``"5%"``."""
    word = _word(value)
    try:
        return float(word[:-1]) / 100 if word.endswith("%") else float(word)
    except ValueError:
        raise _refused(name, value, "a share such as 0.05 or 5%") from None


def as_switch(value: object, name: str) -> bool:
    """True or false, also from ``yes`` and ``no``, ``on`` and ``off``, 1 and 0."""
    try:
        return _SWITCHES[_word(value)]
    except KeyError:
        raise _refused(name, value, "true or false") from None


def as_text(value: object, name: str) -> str:
    """Text without surrounding spaces, also from a whole number, a UUID or a path."""
    if isinstance(value, str):
        return value.strip()
    if (
        isinstance(value, bool)
        or not isinstance(value, int | UUID | PathLike)
        or is_huge_number(value)
    ):
        raise _refused(name, value, "text")
    return str(value)


def as_moment(value: object, name: str = "moment") -> int | datetime | str:
    """A version, a time, or the id of a checkpoint or snapshot; text as in :func:`parse_moment`."""
    if isinstance(value, datetime):
        return value
    if not isinstance(value, bool) and isinstance(value, Integral):
        return int(value)
    if not isinstance(value, str | date):
        raise _refused(name, value, "a version, a time, or the id of a checkpoint or snapshot")
    try:
        return parse_moment(str(value), lambda: datetime.now(UTC))
    except ConfigError as error:
        raise ConfigError(f"{name}: {error}") from None


def parse_moment(text: str, now: Callable[[], datetime]) -> int | datetime | str:
    """A moment in an agent's history: ``42`` or ``v42`` is a version, ``10 minutes ago`` or
    ``-10m`` a time before ``now()``, ISO text a time (local without a zone), anything else the id
    of a checkpoint or snapshot.

    Raises :class:`ConfigError` for a wrong time or duration, or a duration without "ago".
    """
    text = check_length(text, "the text", _LONGEST_MOMENT).strip()
    if "\0" in text:  # the key of a snapshot, which starts with any agent id
        return text
    if match := _VERSION.fullmatch(text):
        return int(match[1])
    if text.lower() == "now":
        return now()
    if match := _AGO.fullmatch(text):
        try:
            return now() - parse_duration(match["minus"] or match["ago"])
        except OverflowError as error:
            raise ConfigError(f"{text!r} is too long ago") from error
    if is_duration(text):
        raise ConfigError(f"{text!r} is a duration; for a time in the past write '{text} ago'")
    return _parse_time(text) if _DATE.match(text) else text


def is_duration(text: str) -> bool:
    """Whether a text is a duration with a unit."""
    try:
        parse_duration(text)
    except ConfigError:
        return False
    return text[-1].isalpha()


def _parse_time(text: str) -> datetime:
    iso = _BEFORE_OFFSET.sub("", _UTC.sub("+00:00", " ".join(text.upper().split())))
    # `fromisoformat` would read the offset after a date as its time.
    iso = re.sub(r"^(\d{4}-\d\d-\d\d)(?=[+-])", r"\1T00:00", iso)
    try:
        moment = datetime.fromisoformat(re.sub(r"[ T](\d:)", r"T0\1", iso))
        return moment.astimezone() if moment.tzinfo is None else moment
    except ValueError, OverflowError:
        raise ConfigError(
            f"{describe(text)} is not a time; write it like 2026-03-01 09:00, "
            "2026-03-01 09:00 UTC or 2026-03-01T09:00+01:00"
        ) from None


def as_address(text: str, name: str) -> tuple[str, int]:
    """Host and port of ``host:port``. Raises :class:`ConfigError`."""
    host, _, port = text.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65535:
        raise ConfigError(
            f"{name}: {text!r} is not an address; use host:port, with port 0 for any free one"
        )
    return host.strip("[]"), int(port)
