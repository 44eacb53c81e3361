"""The clocks that leases and records use, which tests replace, and the back-off of retries."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Iterator
from itertools import count, repeat
from typing import NamedTuple

Clock = Callable[[], float]

# macOS has no CLOCK_BOOTTIME. Its CLOCK_MONOTONIC counts sleep, and ``time.monotonic`` does not.
_COUNTS_SLEEP = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
_MOST_EARLY = 0.2
_LEAST_POLLS = 10


def suspended_clock() -> float:
    """Seconds on a clock that never jumps, and continues while the machine is suspended: a lease
    must run out on a laptop that sleeps.
    """
    return time.monotonic() if _COUNTS_SLEEP is None else time.clock_gettime(_COUNTS_SLEEP)


def wall_s() -> float:
    """Seconds since 1970. It may end a lease for its owner, but never for a claimer."""
    return time.time()


def wall_ms() -> int:
    """Milliseconds since 1970, as records tell time."""
    return time.time_ns() // 1_000_000


class ClockReading(NamedTuple):
    """A moment on both clocks, for what is safe only while it is recent. In a paused virtual
    machine all clocks stand still, and only the wall clock is set forward afterwards.
    """

    steady_s: float
    wall_s: float

    @classmethod
    def now(cls) -> ClockReading:
        """The present moment."""
        return cls(suspended_clock(), wall_s())

    @property
    def age_s(self) -> float:
        """The most time that may have passed since. A step of the wall clock can overstate it."""
        return max(suspended_clock() - self.steady_s, wall_s() - self.wall_s)


class PolledTimeout:
    """A time limit for a process that may be suspended together with this one. The time between two
    polls counts for a tenth of the limit at most, so no suspension uses it up, on any clock.
    """

    def __init__(self, limit_s: float) -> None:
        self._left_s = limit_s
        self._longest_gap_s = limit_s / _LEAST_POLLS
        self._polled_s = time.monotonic()

    def has_expired(self) -> bool:
        """Count the time since the last poll; whether the limit is used up."""
        before_s, self._polled_s = self._polled_s, time.monotonic()
        self._left_s -= min(self._polled_s - before_s, self._longest_gap_s)
        return self._left_s <= 0

    def wait_for(self, true: Callable[[], bool], pause_s: float) -> bool:
        """Poll until a condition is true; False if the limit is used up first."""
        while not true():
            if self.has_expired():
                return False
            time.sleep(min(pause_s, self._longest_gap_s))
        return True


def next_in_phase(last_s: float, interval_s: float) -> float:
    """When to repeat what was done at ``last_s``: after an interval, or up to a fifth sooner, until
    it falls on the clock's multiples of the interval. A machine's periodic work then comes in one
    burst, which costs fewer wake-ups and fetches (docs/decisions/kafka.md).
    """
    if not math.isfinite(last_s):
        return last_s
    late_s = last_s % interval_s
    if math.isclose(late_s, interval_s, rel_tol=1e-4):  # on a multiple, but for rounding
        late_s = 0.0
    return last_s + interval_s - min(late_s, _MOST_EARLY * interval_s)


def back_off(attempt: int, first_s: float, longest_s: float) -> float:
    """The wait after an attempt, counted from 1: ``first_s``, doubled up to ``longest_s``."""
    doublings = min(max(attempt - 1, 0), 64)  # 2.0**1024 overflows
    return min(first_s * 2.0**doublings, longest_s)


def back_offs(first_s: float, longest_s: float) -> Iterator[float]:
    """The :func:`back_off` of each attempt in turn, without end."""
    return map(back_off, count(1), repeat(first_s), repeat(longest_s))


def jittered(wait_s: float) -> float:
    """Between a half and the whole of a wait, so that processes that failed together do not retry
    together.
    """
    return wait_s * random.uniform(0.5, 1.0)
