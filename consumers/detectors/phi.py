"""Phi-accrual failure detection: how unlikely it is that a live node is silent for this long.

Source: Hayashibara, Défago, Yared and Katayama, "The phi accrual failure detector", 2004. Phi is
-log10 of the probability that the next heartbeat arrives later than now, if the intervals between
heartbeats are normally distributed with the mean and deviation of the recent ones. So a node with
irregular heartbeats gets more time. Pure; times are in seconds.
"""

from __future__ import annotations

import math
from array import array
from functools import cache

WINDOW = 100
"""The number of intervals to remember. The paper uses 1,000, which adapts slowly."""

THRESHOLD = 8.0
"""One false positive in 10^8 intervals, if they are normally distributed."""

_LEAST_DEVIATION = 0.25
"""As a share of the expected interval."""
_US_PER_S = 1_000_000
_ASYMPTOTIC_FROM_Z = 30.0
_WORST_DECAY = 0.98
"""The longest recent interval shrinks by this factor with each heartbeat."""


def phi_at(z: float) -> float:
    """Phi at ``z`` standard deviations after the mean: -log10 of the normal survival function.

    Beyond 30 deviations the function is too small for a float; its logarithm comes from the
    asymptotic series (Abramowitz and Stegun, 26.2.12).
    """
    if z < _ASYMPTOTIC_FROM_Z:
        return -math.log10(0.5 * math.erfc(z / math.sqrt(2)))
    series = math.log1p(-1 / z**2 + 3 / z**4)
    return (z * z / 2 + math.log(z * math.sqrt(2 * math.pi)) - series) / math.log(10)


@cache
def deviations(phi: float) -> float:
    """The inverse of :func:`phi_at`, by bisection."""
    low, high = -10.0, 10.0
    while phi_at(high) < phi:
        high *= 2
    for _ in range(60):
        middle = (low + high) / 2
        if phi_at(middle) < phi:
            low = middle
        else:
            high = middle
    return high


class HeartbeatIntervals:
    """The intervals between a node's heartbeats: a ring buffer with its sums, every operation O(1).

    Whole microseconds keep the sums exact. ``expected_s`` is the interval that the node announced.
    It stands in for intervals that are not known yet, and a quarter of it is the smallest
    deviation.
    """

    __slots__ = ("_expected_us", "_next", "_ring", "_squares", "_sum", "last_s", "worst_s")

    def __init__(self, expected_s: float, now_s: float) -> None:
        self.last_s = now_s
        """When the last heartbeat arrived."""
        self.worst_s = 0.0
        """The longest recent interval."""
        self._expected_us = max(1, round(expected_s * _US_PER_S))
        self._ring = array("q")
        self._next = 0
        """The index of the oldest interval, which the next one replaces once the ring is full."""
        self._sum = 0
        self._squares = 0
        # Start with two intervals that have the smallest deviation.
        spread = round(self._expected_us * _LEAST_DEVIATION)
        self._add(self._expected_us - spread)
        self._add(self._expected_us + spread)

    def beat(self, now_s: float, *, learn: bool = True) -> None:
        """Add a heartbeat. Without ``learn``, its interval is ignored, because something else
        delayed it.
        """
        interval_s = max(0.0, now_s - self.last_s)
        self.last_s = now_s
        if learn:
            self.worst_s = max(interval_s, self.worst_s * _WORST_DECAY)
            self._add(round(interval_s * _US_PER_S))

    def _add(self, interval_us: int) -> None:
        if len(self._ring) < WINDOW:
            self._ring.append(interval_us)
        else:
            old = self._ring[self._next]
            self._sum -= old
            self._squares -= old * old
            self._ring[self._next] = interval_us
            self._next = (self._next + 1) % WINDOW
        self._sum += interval_us
        self._squares += interval_us * interval_us

    @property
    def mean_s(self) -> float:
        """The mean interval."""
        return self._sum / len(self._ring) / _US_PER_S

    @property
    def deviation_s(self) -> float:
        """The standard deviation, at least a quarter of the expected interval."""
        count = len(self._ring)
        variance = (self._squares * count - self._sum * self._sum) / (count * count)
        deviation_us = math.sqrt(max(0.0, variance))
        return max(deviation_us, self._expected_us * _LEAST_DEVIATION) / _US_PER_S

    def phi(self, now_s: float) -> float:
        """Phi at this time."""
        return phi_at((now_s - self.last_s - self.mean_s) / self.deviation_s)

    def patience_s(self, threshold: float = THRESHOLD) -> float:
        """The time after a heartbeat at which phi reaches ``threshold``."""
        return self.mean_s + deviations(threshold) * self.deviation_s
