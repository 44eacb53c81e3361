"""The geometry of the metrics' plots, in percent of their width and height. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from headwater.fleet.metrics import MetricSummary

PLOTTED_MS = 900_000
_MINUTE_MS = 60_000
_PLOTS = (
    ("Hosted states", "", "states"),
    ("Transitions", "/s", "transitions_per_s"),
    ("Throughput", "steps/s", "steps_per_s"),
    ("Step latency, p95", "ms", "p95_ms"),
    ("Errors", "/s", "errors_per_s"),
    ("Events of all agents", "/s", "events_per_s"),
)


class PlotPoint(NamedTuple):
    """One window; ``at`` is its end, in milliseconds since 1970."""

    x: float
    y: float
    at: int
    value: float


class MetricPlot(NamedTuple):
    """One metric from 0 to ``top``. A window without a value separates two ``lines``."""

    title: str
    unit: str
    field: str
    top: float
    minutes: int
    lines: list[list[PlotPoint]]


def plots_of(series: Sequence[MetricSummary], now_ms: int, *, fleet: bool) -> list[MetricPlot]:
    """A plot of each metric; none without recent windows. Only the fleet counts events."""
    recent = [each for each in series if each.window_start >= now_ms - PLOTTED_MS]
    wanted = _PLOTS if fleet else _PLOTS[:-1]
    return [_plot(recent, now_ms, *each) for each in wanted] if recent else []


def _plot(
    series: Sequence[MetricSummary], now_ms: int, title: str, unit: str, field: str
) -> MetricPlot:
    minutes = max(1, math.ceil((now_ms - series[0].window_start) / _MINUTE_MS))
    top = _rounded_up(max(getattr(each, field) or 0 for each in series))
    lines: list[list[PlotPoint]] = []
    for each in series:
        if (value := getattr(each, field)) is None:
            continue
        if not lines or each.window_start > lines[-1][-1].at:
            lines.append([])
        end = each.window_start + each.window_ms
        x = 100 - 100 * max(0, now_ms - end) / (minutes * _MINUTE_MS)
        lines[-1].append(PlotPoint(round(x, 2), round(100 - 100 * value / top, 1), end, value))
    return MetricPlot(title, unit, field, top, minutes, lines)


def _rounded_up(value: float) -> float:
    if value <= 0:
        return 1
    power = 10.0 ** math.floor(math.log10(value))
    return next(step * power for step in (2, 4, 6, 8, 10, 20) if step * power > value)
