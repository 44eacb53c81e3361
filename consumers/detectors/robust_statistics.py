"""Statistics that a few outliers do not affect. Pure.

Sources: Rousseeuw and Croux, "Alternatives to the median absolute deviation", 1993; Theil, "A
rank-invariant method of linear and polynomial regression analysis", 1950, and Sen, "Estimates of
the regression coefficient based on Kendall's tau", 1968.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations
from statistics import median

_MAD_TO_DEVIATION = 1.4826
"""Converts a median absolute deviation to a standard deviation, for normal values."""


def spread(values: Sequence[float]) -> tuple[float, float]:
    """The median, and the median absolute deviation scaled to a standard deviation."""
    middle = median(values)
    return middle, _MAD_TO_DEVIATION * median(abs(value - middle) for value in values)


def slope(points: Sequence[tuple[float, float]]) -> float:
    """The median slope between all pairs of points (x, y), which tolerates 29 % of outliers; 0
    without two different x.
    """
    slopes = [(y2 - y1) / (x2 - x1) for (x1, y1), (x2, y2) in combinations(points, 2) if x2 != x1]
    return median(slopes) if slopes else 0.0


def rising(points: Sequence[tuple[float, float]]) -> float:
    """The share of pairs of points that rise: 1 for a rising line, about 0.5 for noise."""
    rises = [y2 > y1 for (_, y1), (_, y2) in combinations(points, 2)]
    return rises.count(True) / len(rises) if rises else 0.5
