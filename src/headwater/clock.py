"""The clocks that leases and records use, which tests replace, and the back-off of retries."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from itertools import count, repeat

Clock = Callable[[], float]

_BOOTTIME = getattr(time, "CLOCK_BOOTTIME", None)
_MOST_EARLY = 0.2


def suspended_clock() -> float:
    """Seconds on a clock that never jumps, and continues while the machine is suspended: a lease
    must run out on a laptop that sleeps.
    """
    return time.monotonic() if _BOOTTIME is None else time.clock_gettime(_BOOTTIME)


def wall_ms() -> int:
    """Milliseconds since 1970, as records tell time. No ownership is decided by it."""
    return time.time_ns() // 1_000_000


def next_in_phase(last_s: float, interval_s: float) -> float:
    """When to repeat what was done at ``last_s``: after an interval, or up to a fifth sooner, until
    it falls on the clock's multiples of the interval. A machine's periodic work then comes in one
    burst, which costs fewer wake-ups and fetches (docs/decisions/0086).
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
