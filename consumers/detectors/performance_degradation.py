"""PERFORMANCE_DEGRADATION: a component has become much slower than usual.

Each figure is compared with its own baseline: the median and the median absolute deviation of the
last minutes (:mod:`.robust_statistics`), without windows that were bad themselves. The steps of
each kind on each node come from heartbeats, in windows of two seconds; figures of kinds, the fleet
and the brokers come from the metrics of ``streams/insights``. Pure; times come from the records.

A bad window does not count if the whole fleet's round trip to Kafka has risen enough to explain it.

Notes:
- If a kind has both quick and slow steps, a slowdown of only the quick ones may go unreported.
- A slowdown on all nodes may be attributed to one node, whose agents are then restarted or moved.
  That interrupts only idempotent calls.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from statistics import median, quantiles
from typing import NamedTuple

from headwater.fleet.components import node_component
from headwater.fleet.latency import quantile_ms
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import (
    AgentMode,
    FailureEvent,
    FailureType,
    KindReport,
    Metric,
    NodeMode,
)

from .broker_delay import BrokerDelay
from .detector import Finding, Silence, is_gone, since_read
from .robust_statistics import spread

_BASELINE_WINDOWS = 60
_LEAST_BASELINE_WINDOWS = 12
_WINDOWS_IN_A_ROW = 3
"""This many bad windows begin a failure, and this many good ones end it."""
_NEW_BASELINE_AFTER = 150
"""After this many bad windows in a row, a new baseline starts."""

# A bad window is worse than the baseline's median by this many deviations, and by this factor.
_BAD_DEVIATIONS = 6.0
_BAD_FACTOR = 2.0
_BAD_TAIL_FACTOR = 1.5
"""The 95th percentile must also exceed its upper quartile in the baseline by this factor."""

_HEARTBEAT_WINDOW_MS = 2000
_METRIC_WINDOW_MS = 5000
_LEAST_STEPS = 5
"""A median needs this many samples, and the pace must fall by this many steps in a window."""

_SLOW_BROKER_FACTOR = 1.5
_ROUND_TRIPS_A_STEP = 5
"""How many round trips to Kafka a short step is assumed to make."""

LEAST_MS = {"step_ms": 5.0, "commit_ms": 50.0, "broker_rtt_ms": 20.0}
"""The metrics that are monitored, and their smallest relevant increase."""

_INCREASE_IS_BAD = 1
_DECREASE_IS_BAD = -1


class _FigureWording(NamedTuple):
    """A figure as the subject of a sentence, and its unit."""

    what: str
    unit: str


_WORDINGS = {
    "step_ms": _FigureWording("the median step time", "ms"),
    "steps_per_s": _FigureWording("the pace", "steps a second for each agent"),
    "commit_ms": _FigureWording("the compactors' median commit time", "ms"),
    "broker_rtt_ms": _FigureWording("the round trip to Kafka", "ms"),
}


def _new_baseline() -> deque[float]:
    return deque(maxlen=_BASELINE_WINDOWS)


@dataclass(slots=True)
class MetricSeries:
    """One figure of one component: its baseline, and how the latest windows compare with it."""

    sign: int
    """1 if an increase is bad, as for a time; -1 if a decrease is bad, as for a pace."""
    least: float
    """The smallest change that is relevant."""
    values: deque[float] = field(default_factory=_new_baseline)
    """The baseline: the values of the latest good windows."""
    brokers_ms: deque[float] = field(default_factory=_new_baseline)
    """The fleet's round trip to Kafka in the windows of ``values``."""
    tails: deque[float] = field(default_factory=_new_baseline)
    """If ``values`` are median step times, the 95th percentiles of the same windows; else zeros."""
    last_start_ms: int = -1
    value: float = 0.0
    """The value of the last window, good or bad."""
    good_windows: int = 0
    """Good windows in a row."""
    bad_windows: int = 0
    """Bad windows since the last good one, without those that a slow Kafka explains."""
    unusual_windows: int = 0
    """Bad windows since the last good one, including those that a slow Kafka explains."""
    onset_ms: int = 0
    """The start of the first of the ``bad_windows``."""

    def limit(self) -> float:
        """The value beyond which a window is bad; infinite while the baseline is too short."""
        if len(self.values) < _LEAST_BASELINE_WINDOWS:
            return self.sign * float("inf")
        usual, deviation = spread(self.values)
        margin = _BAD_DEVIATIONS * deviation
        if self.sign == _INCREASE_IS_BAD:
            return max(usual + margin, usual + self.least, usual * _BAD_FACTOR)
        # The margin counts on a logarithmic scale. Subtracting it would give an uneven rate a
        # negative limit, which even a standstill meets.
        share = math.exp(-margin / usual) if usual > 0 else 0.0
        return min(usual * share, usual - self.least, usual / _BAD_FACTOR)

    def take(
        self, start_ms: int, value: float, brokers: BrokerDelay | None = None, tail: float = 0.0
    ) -> None:
        """Add the value of the window that started at ``start_ms``; a repeated window is ignored.
        ``tail`` is the window's 95th percentile, if ``value`` is a median step time.
        """
        if start_ms <= self.last_start_ms:
            return
        self.last_start_ms = start_ms
        self.value = value
        is_within_limit = self.sign * value <= self.sign * self.limit()
        if is_within_limit or self._is_usual_tail(tail):
            self._take_good_window(brokers, tail)
        else:
            self._take_bad_window(brokers)

    def _take_good_window(self, brokers: BrokerDelay | None, tail: float) -> None:
        self.values.append(self.value)
        self.tails.append(tail)
        self.brokers_ms.append(brokers.latest_ms if brokers else 0.0)
        self.good_windows += 1
        self.bad_windows = self.unusual_windows = 0

    def _take_bad_window(self, brokers: BrokerDelay | None) -> None:
        """Count the window towards a failure, unless a slow Kafka explains it. It stays out of the
        baseline in either case. A change that lasts long enough becomes the new baseline.
        """
        self.good_windows = 0
        self.unusual_windows += 1
        if brokers is None or not self._is_explained_by(brokers.ms):
            if not self.bad_windows:
                self.onset_ms = self.last_start_ms
            self.bad_windows += 1
        if self.unusual_windows >= _NEW_BASELINE_AFTER:
            self.values.clear()
            self.tails.clear()
            self.brokers_ms.clear()
            self.bad_windows = self.unusual_windows = 0

    def _is_usual_tail(self, tail: float) -> bool:
        """Whether the slowest steps are as fast as usual. If a kind has quick and slow steps, the
        median jumps whenever the slow ones happen to be the majority, although no step is slower.
        """
        if tail <= 0:
            return False
        _, _, upper_quartile = quantiles(self.tails)
        return tail <= _BAD_TAIL_FACTOR * upper_quartile

    def _is_explained_by(self, brokers_ms: float) -> bool:
        """Whether Kafka is slower than in the baseline: either by much, or by enough to account for
        the last value. Such a window does not count towards a failure.
        """
        _, median_ms, upper_quartile_ms = quantiles(self.brokers_ms)
        # `brokers_ms` is a recent peak, which on a busy Kafka is always much above the median. So
        # "much slower" is measured from the upper quartile.
        much_slower_ms = max(
            _SLOW_BROKER_FACTOR * upper_quartile_ms, upper_quartile_ms + LEAST_MS["broker_rtt_ms"]
        )
        slow_enough_ms = max(
            _SLOW_BROKER_FACTOR * median_ms, median_ms + self._excess_ms() / _ROUND_TRIPS_A_STEP
        )
        return brokers_ms >= min(much_slower_ms, slow_enough_ms)

    def _excess_ms(self) -> float:
        """How much longer than usual the work took in the last window."""
        usual = median(self.values)
        if self.sign == _INCREASE_IS_BAD:
            return self.value - usual
        if self.value > 0:  # a pace, in steps a second
            return 1000 / self.value - 1000 / usual
        return float("inf")

    @property
    def degraded(self) -> bool:
        """Whether several windows in a row were bad."""
        return self.bad_windows >= _WINDOWS_IN_A_ROW


@dataclass(slots=True)
class _WindowStart:
    """The cumulative statistics of a kind on a node at the start of a window."""

    incarnation: bytes
    at_ms: int
    steps: int
    latency: dict[int, int]
    """The histogram of step times: the number of steps by bucket."""


class PerformanceDegradationDetector:
    """Finds components that are slower than usual."""

    type = FailureType.PERFORMANCE_DEGRADATION

    def __init__(
        self,
        processes: Mapping[str, NodeProcess],
        silent_s: Silence = since_read,
        brokers: BrokerDelay | None = None,
    ) -> None:
        self._brokers = brokers or BrokerDelay()
        self._processes = processes
        self._silent_s = silent_s
        self._window_starts: dict[tuple[str, str], _WindowStart] = {}
        """By node id and kind."""
        self._series: dict[tuple[str, str], MetricSeries] = {}
        """By component and figure. A figure from heartbeats names its kind: ``step_ms:Order``."""

    def take(self, process: NodeProcess) -> None:
        """Handle a complete heartbeat."""
        if process.mode is not NodeMode.RUNNING:
            return
        for report in process.kinds.values():
            self._take_kind(process, report)

    def _take_kind(self, process: NodeProcess, report: KindReport) -> None:
        """Close the window of a kind on a node if that is due, and start the next one."""
        key = process.node_id, report.kind
        now = _WindowStart(
            incarnation=process.incarnation,
            at_ms=process.beat.sent_at,
            steps=report.steps,
            latency={entry.bucket: entry.count for entry in report.latency},
        )
        start = self._window_starts.get(key)
        if start is None or start.incarnation != process.incarnation:
            self._window_starts[key] = now
        elif now.at_ms - start.at_ms >= _HEARTBEAT_WINDOW_MS:
            self._window_starts[key] = now
            self._measure_step_time(process, report.kind, start, now)
            self._measure_pace(process, report.kind, start, now)

    def _measure_step_time(
        self, process: NodeProcess, kind: str, start: _WindowStart, end: _WindowStart
    ) -> None:
        """Add the median step time of a window. A heartbeat's histogram is cumulative, so the
        window's is the difference between those at its ends.
        """
        histogram = {}
        for bucket, total in end.latency.items():
            steps = total - start.latency.get(bucket, 0)
            if steps > 0:
                histogram[bucket] = steps
        if sum(histogram.values()) < _LEAST_STEPS:
            return
        series = self._series_for(
            node_component(process.node_id),
            f"step_ms:{kind}",
            sign=_INCREASE_IS_BAD,
            least=LEAST_MS["step_ms"],
        )
        median_ms = quantile_ms(histogram, 0.5)
        series.take(start.at_ms, median_ms, self._brokers, tail=quantile_ms(histogram, 0.95))

    def _measure_pace(
        self, process: NodeProcess, kind: str, start: _WindowStart, end: _WindowStart
    ) -> None:
        """The pace is per running agent, so that fewer agents are no degradation."""
        running = [
            agent
            for agent in process.busy.values()
            if agent.kind == kind and agent.state is AgentMode.RUNNING
        ]
        if len(running) < _LEAST_STEPS:
            # So few long calls say nothing about their node, and each has a deadline.
            running = [each for each in running if not 0 < each.step_started_at < start.at_ms]
        if not running:
            return
        window_s = (end.at_ms - start.at_ms) / 1000
        pace = (end.steps - start.steps) / window_s / len(running)
        series = self._series_for(
            node_component(process.node_id),
            f"steps_per_s:{kind}",
            sign=_DECREASE_IS_BAD,
            least=_LEAST_STEPS / window_s / len(running),
        )
        # A low pace counts only while at least half of the agents are in a step, so that idle
        # agents do not look slow.
        in_step = sum(1 for agent in running if agent.step_started_at)
        if pace >= series.limit() or 2 * in_step >= len(running):
            series.take(start.at_ms, pace, self._brokers)

    def take_metric(self, metric: Metric) -> None:
        """Handle a metric."""
        if metric.name not in LEAST_MS or metric.window_ms != _METRIC_WINDOW_MS:
            return
        if not metric.complete or metric.count < _LEAST_STEPS:
            return
        is_step_time = metric.name == "step_ms"
        if is_step_time and metric.component.startswith("node:"):
            return  # the steps of nodes are measured from heartbeats, which is faster
        series = self._series_for(
            metric.component, metric.name, sign=_INCREASE_IS_BAD, least=LEAST_MS[metric.name]
        )
        tail = metric.p95 if is_step_time else 0.0
        series.take(metric.window_start, metric.p50, self._brokers, tail)

    def _series_for(self, component: str, figure: str, *, sign: int, least: float) -> MetricSeries:
        """The series of a figure. ``sign`` and ``least`` apply only if it has to be created."""
        series = self._series.get((component, figure))
        if series is None:
            series = self._series[component, figure] = MetricSeries(sign, least)
        return series

    def findings(self, now_s: float) -> Iterator[Finding]:
        """The components that are slower than usual."""
        for component, figure in list(self._series):
            if self._is_gone(component, now_s):
                del self._series[component, figure]
        for (component, figure), series in self._series.items():
            if series.degraded:
                yield _finding(component, figure, series)

    def _is_gone(self, component: str, now_s: float) -> bool:
        component_type, _, node_id = component.partition(":")
        if component_type != "node":
            return False
        return is_gone(self._processes.get(node_id), self._silent_s, now_s)

    def is_own(self, event: FailureEvent) -> bool:
        """Whether the failure is about a monitored figure."""
        name, _, _ = event.subject.partition(":")
        return name in _WORDINGS and "figure" in event.context

    def cleared(self, event: FailureEvent, now_s: float) -> str:
        """Why a failure has ended: several windows in a row were good, and the last one is within
        the limit that was exceeded.
        """
        if self._is_gone(event.component, now_s):
            return f"{event.component.replace(':', ' ', 1)} no longer reports metrics"
        series = self._series.get((event.component, event.subject))
        if series is None or series.good_windows < _WINDOWS_IN_A_ROW:
            return ""
        # Not the present limit: a new baseline may have taken the degradation as usual.
        if series.sign * series.value > series.sign * float(event.context["limit"]):
            return ""
        what, unit = _in_words(event.component, event.subject)
        return f"{what} is back at {_rounded(series.value)} {unit}"


def _in_words(component: str, figure: str) -> _FigureWording:
    """The wording of a figure, with the kind and the component that it belongs to."""
    figure_name, _, kind = figure.partition(":")
    what, unit = _WORDINGS[figure_name]
    if kind:
        what = f"{what} of {kind} agents"
    component_type, _, name = component.partition(":")
    if component_type == "node":
        where = f"on node {name}"
    elif component_type == "kind":
        where = f"of {name} agents"
    else:
        where = "in the fleet"
    return _FigureWording(f"{what} {where}", unit)


def _rounded(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def _finding(component: str, figure: str, series: MetricSeries) -> Finding:
    usual, deviation = spread(series.values)
    what, unit = _in_words(component, figure)
    moved = "risen" if series.sign == _INCREASE_IS_BAD else "fallen"
    return Finding(
        type=FailureType.PERFORMANCE_DEGRADATION,
        component=component,
        subject=figure,
        mark=(str(series.onset_ms),),
        description=f"{what} has {moved} from {_rounded(usual)} to {_rounded(series.value)} {unit}",
        first_symptom_at=series.onset_ms,
        context={
            "figure": figure,
            "value": round(series.value, 3),
            "usual": round(usual, 3),
            "deviation": round(deviation, 3),
            "limit": round(series.limit(), 3),
            "windows": series.bad_windows,
        },
    )
