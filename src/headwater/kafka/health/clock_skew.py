"""What a broker's timestamp proves about this machine's clock. Pure."""

from __future__ import annotations

import math
from typing import NamedTuple

REFUSED_MS = 15 * 60_000
"""A process whose clock is further off neither writes nor deletes."""
WARNED_MS = 60_000
NOTICEABLE_MS = 1000
"""A smaller skew is not compensated, so that it does not reorder the times of one writer."""

_UNITS = (("days", 86_400_000), ("hours", 3_600_000), ("minutes", 60_000))


class Skew(NamedTuple):
    """The bounds of how far our clock is ahead of the broker's. By default nothing is known."""

    least_ms: float = -math.inf
    most_ms: float = math.inf

    @classmethod
    def between(cls, sent_ms: int, stamp_ms: int, reported_ms: int) -> Skew:
        """The broker stamped a record after we sent it, and before we got its report. So a slow
        broker or a suspension only widens the bounds. Our clock may have been set back meanwhile.
        """
        return cls(min(sent_ms, reported_ms) - stamp_ms, max(sent_ms, reported_ms) - stamp_ms)

    @property
    def proven_ms(self) -> int:
        """The bound that is nearer to zero, or 0 if the clocks may agree."""
        if self.least_ms > 0:
            return round(self.least_ms)
        return round(min(self.most_ms, 0))

    @property
    def behind_ms(self) -> int:
        """What a writer adds to the time of its events, so that its agents do not expire early."""
        return -self.proven_ms if self.proven_ms < -NOTICEABLE_MS else 0

    @property
    def is_refused(self) -> bool:
        """Whether the clocks certainly differ by more than `REFUSED_MS`."""
        return abs(self.proven_ms) > REFUSED_MS

    def updated(self, newer: Skew) -> Skew:
        """The newer bounds, unless they only include these: a slow answer refutes nothing."""
        includes = newer.least_ms <= self.least_ms and self.most_ms <= newer.most_ms
        return self if includes and newer != Skew() else newer


def describe_skew(ahead_ms: int) -> str:
    """Such as "2 days behind Kafka's"."""
    size_ms = abs(ahead_ms)
    unit, unit_ms = next((u for u in _UNITS if size_ms >= 1.5 * u[1]), ("seconds", 1000))
    side = "ahead of" if ahead_ms > 0 else "behind"
    return f"{round(size_ms / unit_ms, 1):g} {unit} {side} Kafka's"
