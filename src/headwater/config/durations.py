"""Durations as people write them: ``500ms``, ``30s``, ``1h30m``, ``7 days``, ``PT5M``."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import timedelta

from headwater.errors import ConfigError, describe
from headwater.state.input_limits import MOST_CHARACTERS

_UNITS = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_SPELLINGS = {
    spelling: length_ms
    for spellings, length_ms in (
        ("ms msec msecs millis millisecond milliseconds", _UNITS["ms"]),
        ("s sec secs second seconds", _UNITS["s"]),
        ("m min mins minute minutes", _UNITS["m"]),
        ("h hr hrs hour hours", _UNITS["h"]),
        ("d day days", _UNITS["d"]),
        ("w week weeks", 7 * _UNITS["d"]),
    )
    for spelling in spellings.split()
}
_PART = re.compile(r"(\d+(?:\.\d+)?|\.\d+)\s*([a-zA-Z]+)(?:,?\s+(?:and\s+)?)?")


def parse_duration(text: str) -> timedelta:
    """The duration that a text means; a number alone means seconds.

    Raises :class:`ConfigError` for anything else, and for a negative one.
    """
    with suppress(ValueError, KeyError, OverflowError):
        if len(text) <= MOST_CHARACTERS and (span := _parse(text.strip())) >= timedelta(0):
            return span
    raise ConfigError(f"{describe(text)} is no duration; write it like 500ms, 30s, 5m, 1h30m or 7d")


def _parse(text: str) -> timedelta:
    if text.startswith("P"):
        import msgspec  # takes 10 ms, and ISO 8601 is rare

        return msgspec.convert(text, timedelta)
    if not re.fullmatch(f"(?:{_PART.pattern})+", text):
        return timedelta(seconds=float(text))
    parts = _PART.findall(text)
    if [unit for _, unit in parts] == ["M"]:
        raise ValueError("minutes or months")
    return timedelta(milliseconds=sum(float(n) * _SPELLINGS[unit.lower()] for n, unit in parts))


def format_duration(span: timedelta) -> str:
    """A duration as :func:`parse_duration` accepts it, in the largest unit that has no fraction."""
    milliseconds = span // timedelta(milliseconds=1)
    for unit, length_ms in reversed(_UNITS.items()):
        if milliseconds and milliseconds % length_ms == 0:
            return f"{milliseconds // length_ms}{unit}"
    return "0s"
