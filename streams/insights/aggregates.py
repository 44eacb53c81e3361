"""Aggregated samples, and the metrics computed from them. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

import msgspec

from headwater.fleet.records import Metric

_RATES = {"steps": "steps_per_s", "changes": "changes_per_s", "events": "events_per_s"}


class Cell(msgspec.Struct, array_like=True):
    """Aggregated samples of one source about one component, in one pane.

    ``counts``: counters. ``latency``: a histogram of steps by bucket, floor(8 log2(ms)).
    ``values``: single measurements. ``levels``: gauges, with their last values.
    """

    counts: dict[str, int] = {}
    latency: dict[int, int] = {}
    values: dict[str, list[float]] = {}
    levels: dict[str, float] = {}

    def count(self, name: str, by: int) -> None:
        """Increment a counter. With 0, the metric is published as 0."""
        self.counts[name] = self.counts.get(name, 0) + by

    def observe(self, name: str, value: float) -> None:
        """Add a measurement."""
        self.values.setdefault(name, []).append(value)


class Total:
    """The sum of a component's cells in one window."""

    def __init__(self) -> None:
        self._counts: dict[str, list[int]] = {}
        self._latency: dict[int, int] = {}
        self._values: dict[str, list[float]] = {}
        self._levels: dict[str, dict[str, float]] = {}

    def add(self, source: str, cell: Cell, *, last: bool, expired: bool = False) -> None:
        """Add a cell; ``last`` if it is from the last pane in which the source has samples. Its
        levels count as 0 if they have ``expired`` by the end of the window.
        """
        for name, count in cell.counts.items():
            self._counts.setdefault(name, []).append(count)
        for bucket, count in cell.latency.items():
            self._latency[bucket] = self._latency.get(bucket, 0) + count
        for name, values in cell.values.items():
            self._values.setdefault(name, []).extend(values)
        if last:
            for name, level in cell.levels.items():
                of = self._levels.setdefault(name, {})
                of[source] = of.get(source, 0.0) + (0.0 if expired else level)

    def metrics(
        self, component: str, start_ms: int, window_ms: int, elapsed_ms: int | None = None
    ) -> Iterator[Metric]:
        """The metrics of the window; ``elapsed_ms`` is its length so far, if it is still open."""

        def metric(name: str, **figures: float) -> Metric:
            count = int(figures.pop("count"))
            of = {"name": name, "component": component}
            when = {"window_start": start_ms, "window_ms": window_ms, "complete": not elapsed_ms}
            return Metric(**of, **when, count=count, **figures)  # type: ignore[arg-type]

        for name, counts in sorted(self._counts.items()):
            total = sum(counts)
            yield metric(name, count=total, sum=total, min=min(counts), max=max(counts))
            if name in _RATES:
                rate = total * 1000 / (elapsed_ms or window_ms)
                same = dict.fromkeys(("sum", "min", "max", "p50", "p95", "p99"), rate)
                yield metric(_RATES[name], count=1, **same)
        if self._latency:
            yield metric("step_ms", **bucket_figures(self._latency))
        for name, values in sorted(self._values.items()):
            yield metric(name, **figures(values))
        for name, levels in sorted(self._levels.items()):
            yield metric(
                name,
                count=len(levels),
                sum=sum(levels.values()),
                min=min(levels.values()),
                max=max(levels.values()),
            )


def metric_key(metric: Metric) -> str:
    """The record key of a metric; a corrected metric of the same window replaces it."""
    return f"{metric.component}|{metric.name}|{metric.window_ms}|{metric.window_start}"


def figures(values: Iterable[float]) -> dict[str, float]:
    """Count, sum, minimum, maximum and percentiles (nearest rank) of measurements."""
    ordered = sorted(values)
    found: dict[str, float] = {
        "count": len(ordered),
        # Sorted, because the sum of floats depends on their order.
        "sum": sum(ordered),
        "min": ordered[0],
        "max": ordered[-1],
    }
    for name, share in (("p50", 50), ("p95", 95), ("p99", 99)):
        found[name] = ordered[_rank(len(ordered), share)]
    return found


def bucket_figures(buckets: Mapping[int, int]) -> dict[str, float]:
    """The same figures from a histogram. Each measurement counts as the middle of its bucket, which
    is off by 4.5 % at most. Minimum and maximum are the outer bounds of the buckets.
    """
    ordered = sorted(buckets.items())
    count = sum(buckets.values())
    found: dict[str, float] = {
        "count": count,
        "sum": sum(middle(bucket) * each for bucket, each in ordered),
        "min": 2 ** (ordered[0][0] / 8),
        "max": 2 ** ((ordered[-1][0] + 1) / 8),
    }
    for name, share in (("p50", 50), ("p95", 95), ("p99", 99)):
        left = _rank(count, share)
        for bucket, each in ordered:
            if left < each:
                found[name] = middle(bucket)
                break
            left -= each
    return found


def middle(bucket: int) -> float:
    """The geometric middle of a bucket, in milliseconds."""
    return float(2 ** ((bucket + 0.5) / 8))


def _rank(count: int, share: int) -> int:
    return max(0, -(-count * share // 100) - 1)
