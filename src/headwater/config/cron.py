"""Cron expressions and time zones. Times are whole seconds since 1970."""

from __future__ import annotations

from bisect import bisect_right
from datetime import UTC, datetime, tzinfo
from difflib import get_close_matches
from functools import cache
from typing import NamedTuple, Self

from headwater.errors import ConfigError, describe

_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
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
        cron = cls(" ".join(expression.split()), _zone_name(zone))
        cron.next_after(now_s)
        return cron

    def local(self, at_s: int) -> datetime:
        """A time in the zone."""
        from zoneinfo import ZoneInfo

        return datetime.fromtimestamp(at_s, UTC if self.zone == "UTC" else ZoneInfo(self.zone))

    def next_after(self, at_s: int) -> int:
        """The first due time after ``at_s``."""
        from cronsim import CronSim, CronSimError

        fields = _ALIASES.get(self.expression.lower(), self.expression).split()
        if len(fields) == 6 and fields[0] == "0":  # only five have rules for daylight saving
            del fields[0]
        try:
            for due in CronSim(" ".join(fields), self.local(at_s)):
                # From the second pass of a repeated hour, cronsim yields a time in the first.
                if (due_s := int(due.timestamp())) > at_s:
                    return due_s
        except CronSimError as error:
            raise ConfigError(f"cron {self.expression!r}: {str(error).lower()}; {_FORM}") from None
        raise ConfigError(f"cron {self.expression!r} is never due")

    def last_in(self, after_s: int, until_s: int) -> int:
        """The last due time after ``after_s`` and up to ``until_s``; there must be one."""
        count = bisect_right(range(after_s, until_s), until_s, key=self.next_after)
        return self.next_after(after_s + count - 1)


def _zone_name(zone: object) -> str:
    """In the database's spelling, which every node knows, whatever its file system."""
    name = str(zone) if isinstance(zone, tzinfo) else zone
    if isinstance(name, str):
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
