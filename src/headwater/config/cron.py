"""Cron expressions and time zones. Times are whole seconds since 1970."""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from datetime import UTC, datetime, timezone, tzinfo
from difflib import get_close_matches
from functools import cache
from typing import TYPE_CHECKING, NamedTuple, Self

from headwater.errors import ConfigError, describe

if TYPE_CHECKING:
    from cronsim import CronSim

_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_MONTHS = (
    *("JANUARY", "FEBRUARY", "MARCH", "APRIL", "MAY", "JUNE", "JULY", "AUGUST", "SEPTEMBER"),
    *("OCTOBER", "NOVEMBER", "DECEMBER"),
)
_WEEKDAYS = ("SUNDAY", "MONDAY", "TUESDAY", "WEDNESDAY", "THURSDAY", "FRIDAY", "SATURDAY")
_DAYS, _WEEK = range(1, 32), range(7)
_FIELDS: tuple[tuple[range, tuple[str, ...]], ...] = (
    *((values, ()) for values in (range(60), range(60), range(24), _DAYS)),
    (range(1, 13), _MONTHS),
    (_WEEK, _WEEKDAYS),
)
"""The values of each field, and their names."""
_DAY_S = 86_400
_HORIZON_S = 50 * 366 * _DAY_S
_LONGEST = 1000
_FORM = (
    "write minute, hour, day of the month, month and day of the week, as in '30 2 * * MON-FRI', "
    f"or one of {', '.join(_ALIASES)}"
)


class Cron(NamedTuple):
    """An expression, in the time zone with this name."""

    expression: str
    zone: str

    @classmethod
    def checked(cls, expression: object, zone: object, now_s: int) -> Self:
        """From a user's input. Raises :class:`ConfigError`."""
        if not isinstance(expression, str) or len(expression) > _LONGEST:
            raise ConfigError(f"cron is {describe(expression)}; {_FORM}")
        cron = cls(portable(expression), _zone_name(zone))
        cron.next_after(now_s)
        return cron

    def local(self, at_s: int) -> datetime:
        """A time in the zone."""
        from zoneinfo import ZoneInfo

        return datetime.fromtimestamp(at_s, UTC if self.zone == "UTC" else ZoneInfo(self.zone))

    def next_after(self, at_s: int) -> int:
        """The first due time after ``at_s``."""
        fields = self._parts()
        if len(fields) == 5 and not any(each.startswith("*") for each in fields[:2]):
            # From the second pass of a repeated hour, cronsim yields a time in the first.
            times = (int(due.timestamp()) for due in self._times(self.local(at_s)))
            due_s = next((each for each in times if each > at_s), None)
        else:
            due_s = self._next_on_the_clock(at_s)
        if due_s is None:
            raise ConfigError(f"cron {self.expression!r} is never due")
        return due_s

    def _next_on_the_clock(self, at_s: int) -> int | None:
        """Searches under one UTC offset at a time. Across a change, cronsim assumes that it is a
        whole hour, and that midnight exists.
        """
        end_s = at_s + _HORIZON_S
        while at_s < end_s:
            offset = self.local(at_s + 1).utcoffset()
            start = datetime.fromtimestamp(at_s, timezone(offset) if offset else UTC)
            if (due := next(self._times(start), None)) is None:
                break
            due_s = int(due.timestamp())
            if (change_s := self._offset_change(at_s + 1, due_s)) is None:
                return due_s
            at_s = change_s - 1
        return None

    def _offset_change(self, from_s: int, until_s: int) -> int | None:
        """The first time up to ``until_s`` with another UTC offset than ``from_s``."""
        offset = self.local(from_s).utcoffset()

        def differs(at_s: int) -> bool:
            return self.local(at_s).utcoffset() != offset

        for day_s in range(from_s, until_s, _DAY_S):
            if differs(end_s := min(day_s + _DAY_S, until_s)):
                return day_s + bisect_left(range(day_s, end_s), True, key=differs)
        return None

    def _parts(self) -> list[str]:
        fields = _ALIASES.get(self.expression.lower(), self.expression).split()
        # Only five have rules for daylight saving.
        return fields[1:] if len(fields) == 6 and fields[0] == "0" else fields

    def _times(self, after: datetime) -> CronSim:
        from cronsim import CronSim, CronSimError

        try:
            return CronSim(" ".join(self._parts()), after)
        except CronSimError as error:
            advice = self._seconds_advice() or _FORM
            raise ConfigError(f"cron {self.expression!r}: {str(error).lower()}; {advice}") from None

    def in_words(self) -> str:
        """Such as "at 09:00 on Monday (Europe/Berlin)"."""
        times = self._times(self.local(0))
        weekdays = {each % 7 for each in times.weekdays if isinstance(each, int)}
        if not times.day_and and (times.days >= {*_DAYS} or weekdays == {*_WEEK}):
            times.parts[3] = times.parts[5] = "*"  # cronsim would name only the other field
        words = times.explain()
        return f"{words[0].lower()}{words[1:]} ({self.zone})"

    def warning(self) -> str | None:
        """For six fields that look as if the last one was meant as the second."""
        if advice := self._seconds_advice():
            first, _, hour, *_, last = self.expression.split()
            if first != "0" or hour == "*" or not last.strip("0") or "/" in last:
                return f"cron {self.expression!r} means {self.in_words()}; {advice}"
        return None

    def _seconds_advice(self) -> str | None:
        from cronsim import CronSim, CronSimError

        fields = self.expression.split()
        if len(fields) != 6 or not re.fullmatch(r"[\d,]+|.+/\d+", fields[5]):
            return None
        moved = " ".join([fields[5], *fields[:5]])
        try:
            CronSim(portable(moved), self.local(0))
        except CronSimError:
            return None
        return f"of six fields the first is the second; if you meant the last, write {moved!r}"

    def last_in(self, after_s: int, until_s: int) -> int:
        """The last due time after ``after_s`` and up to ``until_s``; there must be one."""
        count = bisect_right(range(after_s, until_s), until_s, key=self.next_after)
        return self.next_after(after_s + count - 1)


def portable(expression: str) -> str:
    """Rewrite ``?``, full names and wrapping ranges, which cronsim cannot parse. The rest of the
    expression is not changed or validated.
    """
    fields = expression.split()
    if len(fields) in (5, 6):
        kinds = zip(fields, _FIELDS[-len(fields) :], strict=True)
        fields = [_portable_field(field, *kind) for field, kind in kinds]
    return " ".join(fields)


def _portable_field(field: str, values: range, names: tuple[str, ...]) -> str:
    def shortened(word: re.Match[str]) -> str:
        return word[0][:3] if any(name.startswith(word[0].upper()) for name in names) else word[0]

    if field == "?" and values in (_DAYS, _WEEK):
        return "*"
    terms = re.sub("[A-Za-z]{4,}", shortened, field).split(",")
    return ",".join(_unwrapped(term, values, names) for term in terms)


def _unwrapped(term: str, values: range, names: tuple[str, ...]) -> str:
    """``22-6`` as ``22-23,0-6``. A step counts on across the end."""
    if not (found := re.fullmatch(r"0*(\w+)-0*(\w+)(?:/0*([1-9][0-9]*))?", term.upper())):
        return term
    numbers = {str(each): each for each in (range(8) if values == _WEEK else values)}
    numbers |= {name[:3]: each for each, name in enumerate(names, values.start)}
    first, last = numbers.get(found[1]), numbers.get(found[2])
    if first is None or last is None or first <= last:
        return term
    parts = range(first, values.stop), range(values.start, last + 1)
    if found[3]:
        return ",".join(map(str, [*parts[0], *parts[1]][:: int(found[3])]))
    return ",".join(f"{each[0]}-{each[-1]}" if each[1:] else str(each[0]) for each in parts if each)


def _zone_name(zone: object) -> str:
    """In the database's spelling, which every node knows, whatever its file system."""
    name = str(zone) if isinstance(zone, tzinfo) else zone
    if isinstance(name, str) and len(name) <= _LONGEST:
        known = {"utc": "UTC"} if name.lower() == "utc" else _zone_names()
        if found := known.get(name.lower()):
            return found
        cities = [each for each in known if each.endswith(f"/{name.lower().replace(' ', '_')}")]
        if close := cities or get_close_matches(name.lower()[:100], known, 1, 0.8):
            raise ConfigError(f"there is no time zone {name!r}; did you mean {known[close[0]]!r}?")
    raise ConfigError(
        f"zone must be the name of a time zone, such as 'Europe/Berlin', not {describe(zone)}"
    )


@cache
def _zone_names() -> dict[str, str]:
    from zoneinfo import available_timezones

    # Not the machine's own zone, which conda's database has as build/etc/localtime.
    names = sorted(name for name in available_timezones() if not name.endswith("localtime"))
    return {name.lower(): name for name in names}
