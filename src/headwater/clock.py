"""The clocks that leases and records use, which tests replace, and the back-off of retries."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import count, repeat

Clock = Callable[[], float]

_BOOTTIME = getattr(time, "CLOCK_BOOTTIME", None)


def suspended_clock() -> float:
    """Seconds on a clock that never jumps, and continues while the machine is suspended: a lease
    must run out on a laptop that sleeps.
    """
    return time.monotonic() if _BOOTTIME is None else time.clock_gettime(_BOOTTIME)


def wall_ms() -> int:
    """Milliseconds since 1970, as records tell time. No ownership is decided by it."""
    return time.time_ns() // 1_000_000


def back_off(attempt: int, first_s: float, longest_s: float) -> float:
    """The wait after an attempt, counted from 1: ``first_s``, doubled up to ``longest_s``."""
    doublings = min(max(attempt - 1, 0), 64)  # 2.0**1024 overflows
    return min(first_s * 2.0**doublings, longest_s)


def back_offs(first_s: float, longest_s: float) -> Iterator[float]:
    """The :func:`back_off` of each attempt in turn, without end."""
    return map(back_off, count(1), repeat(first_s), repeat(longest_s))
