"""RESOURCE_EXHAUSTION: a node that runs out of memory, disk or file descriptors.

It is detected by the share in use, and by the predicted time until the resource is full (from the
Theil-Sen slope, which ignores a few outliers). Heartbeats show fast changes, metrics slow leaks.
Pure; times come from the records.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from headwater.fleet.components import node_component
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import FailureEvent, FailureType, Metric, Resources, Severity

from .detector import Finding, Silence, is_gone, since_read
from .robust_statistics import rising, slope


@dataclass(frozen=True, slots=True, kw_only=True)
class ResourceThresholds:
    """When the share in use of a resource, or its trend, counts as a failure."""

    high: float = 0.85
    """Two samples in a row at this share are a failure."""
    critical: float = 0.95
    """One sample at this share is a critical failure."""
    ends_below: float = 0.80
    """A failure can end only below this share. The distance to ``high`` prevents flapping."""
    trend_from: float = 0.5
    """Below this share, the trend is ignored."""
    horizon_s: float = 60.0
    """A trend that exhausts the resource within this time is a failure."""
    trend_samples: int = 30
    """The trend is taken from this many of the latest samples."""


QUICK = ResourceThresholds()
"""For heartbeats, one a second."""

SLOW = ResourceThresholds(horizon_s=900.0, trend_samples=60)
"""For metrics, one every five seconds."""

_LEAST_SAMPLES = 5
_LEAST_RISING = 0.9
"""A trend counts only if this share of all pairs of samples rises."""
_LONGEST_METRIC_WINDOW_MS = 10_000
_PLENTY_BYTES = 10 << 30
"""With this much free space, the share of the disk in use does not matter."""

METRICS = {"memory_share": "memory", "disk_share": "disk", "open_files_share": "open_files"}
"""For each metric that is the share of a resource, the name of that resource."""


def shares(resources: Resources) -> Iterator[tuple[str, float]]:
    """The name and the share in use of each resource whose limit is known."""
    if resources.memory_limit_bytes > 0:
        yield "memory", resources.memory_bytes / resources.memory_limit_bytes
    if resources.disk_total_bytes > 0:
        if resources.disk_free_bytes > _PLENTY_BYTES:
            yield "disk", 0.0
        else:
            yield "disk", 1 - resources.disk_free_bytes / resources.disk_total_bytes
    if resources.open_files_limit > 0:
        yield "open_files", resources.open_files / resources.open_files_limit


class ExhaustionOnset(NamedTuple):
    """The first sample of a failure."""

    mark: str
    at_ms: int


@dataclass(slots=True)
class ResourceTrend:
    """Recent samples of one resource of one process."""

    incarnation: bytes
    thresholds: ResourceThresholds
    samples: deque[tuple[float, float]] = field(default_factory=deque)
    """Pairs of the time in seconds since 1970 and the share in use. The times strictly increase."""
    high_in_a_row: int = 0
    onset: ExhaustionOnset | None = None
    """None while the last sample shows no failure."""

    def take(self, at_ms: int, share: float, mark: str) -> None:
        """Add a sample, unless it is not newer than the last one. ``mark`` identifies it."""
        at_s = at_ms / 1000
        if self.samples:
            last_at_s, _ = self.samples[-1]
            if at_s <= last_at_s:
                return
        self.samples.append((at_s, share))
        if len(self.samples) > self.thresholds.trend_samples:
            self.samples.popleft()
        self.high_in_a_row = self.high_in_a_row + 1 if share >= self.thresholds.high else 0
        if self.severity() is None:
            self.onset = None
        elif self.onset is None:
            self.onset = ExhaustionOnset(mark, at_ms)

    @property
    def share(self) -> float:
        """The share in use in the last sample."""
        _, share = self.samples[-1]
        return share

    def full_in_s(self) -> float:
        """The predicted time until the resource is full. Infinite if there are too few samples, if
        the share is below ``trend_from``, or if it does not rise steadily.
        """
        if len(self.samples) < _LEAST_SAMPLES or self.share < self.thresholds.trend_from:
            return float("inf")
        samples = list(self.samples)
        share_per_s = slope(samples)
        if share_per_s <= 0 or rising(samples) < _LEAST_RISING:
            return float("inf")
        return max(0.0, 1 - self.share) / share_per_s

    def severity(self) -> Severity | None:
        """The severity of the failure; None if there is none."""
        if self.share >= self.thresholds.critical:
            return Severity.CRITICAL
        if self.high_in_a_row >= 2 or self.full_in_s() <= self.thresholds.horizon_s:
            return Severity.HIGH
        return None

    def is_over(self) -> bool:
        """Whether an earlier failure has ended. Both the share and the trend must be well clear of
        the thresholds at which a failure begins.
        """
        is_low = self.share < self.thresholds.ends_below
        return is_low and self.full_in_s() > 2 * self.thresholds.horizon_s


class ResourceExhaustionDetector:
    """Finds nodes that run out of a resource."""

    type = FailureType.RESOURCE_EXHAUSTION

    def __init__(
        self, processes: Mapping[str, NodeProcess], silent_s: Silence = since_read
    ) -> None:
        self._processes = processes
        self._silent_s = silent_s
        self._trends: dict[tuple[str, str, ResourceThresholds], ResourceTrend] = {}
        """By node id, resource, and `QUICK` or `SLOW`."""

    def take(self, process: NodeProcess) -> None:
        """Handle a complete heartbeat."""
        if process.resources is None:
            return
        mark = f"{process.incarnation.hex()}:{process.beat.sequence}"
        for resource, share in shares(process.resources):
            self._trend(process, resource, QUICK).take(process.beat.sent_at, share, mark)

    def take_metric(self, metric: Metric) -> None:
        """Handle a metric."""
        component_type, _, node_id = metric.component.partition(":")
        resource = METRICS.get(metric.name)
        if resource is None or component_type != "node":
            return
        if not metric.complete or metric.window_ms > _LONGEST_METRIC_WINDOW_MS:
            return
        process = self._processes.get(node_id)
        if process is None or process.resources is None:
            return
        share_in_heartbeat = dict(shares(process.resources)).get(resource)
        if not share_in_heartbeat:
            return  # such as a resource without a known limit, or a disk with plenty of space
        mark = f"{metric.window_start}:{metric.window_ms}"
        self._trend(process, resource, SLOW).take(metric.window_start, metric.p50, mark)

    def _trend(
        self, process: NodeProcess, resource: str, thresholds: ResourceThresholds
    ) -> ResourceTrend:
        """The trend of a node's present process. A restart begins a new one."""
        key = process.node_id, resource, thresholds
        trend = self._trends.get(key)
        if trend is None or trend.incarnation != process.incarnation:
            trend = self._trends[key] = ResourceTrend(process.incarnation, thresholds)
        return trend

    def findings(self, now_s: float) -> Iterator[Finding]:
        """The nodes that run out of a resource."""
        for node_id, resource, thresholds in list(self._trends):
            if node_id not in self._processes:
                del self._trends[node_id, resource, thresholds]
        for (node_id, resource, _), trend in self._trends.items():
            if is_gone(self._processes.get(node_id), self._silent_s, now_s):
                continue
            severity = trend.severity() if trend.samples else None
            if severity is not None and trend.onset is not None:
                yield _finding(node_id, resource, trend, severity, trend.onset)

    def is_own(self, event: FailureEvent) -> bool:
        """Whether the failure is about a monitored resource."""
        return event.subject in METRICS.values() and "full_in_s" in event.context

    def cleared(self, event: FailureEvent, now_s: float) -> str:
        """Why a failure has ended: the node has enough of the resource again, or is gone."""
        _, _, node_id = event.component.partition(":")
        if is_gone(self._processes.get(node_id), self._silent_s, now_s):
            return f"node {node_id} no longer sends heartbeats"
        resource = str(event.context.get("resource", ""))
        # The heartbeats must show the end. The metrics are optional, and must only not dispute it.
        quick = self._trends.get((node_id, resource, QUICK))
        if quick is None or len(quick.samples) < _LEAST_SAMPLES or not quick.is_over():
            return ""
        slow = self._trends.get((node_id, resource, SLOW))
        if slow is not None and slow.samples and not slow.is_over():
            return ""
        return f"node {node_id} is back at {quick.share:.0%} of its {_in_words(resource)}"


def _in_words(resource: str) -> str:
    return "limit of open files" if resource == "open_files" else resource


def _finding(
    node_id: str, resource: str, trend: ResourceTrend, severity: Severity, onset: ExhaustionOnset
) -> Finding:
    full_in_s = trend.full_in_s()
    is_full_soon = full_in_s <= trend.thresholds.horizon_s
    forecast = f", and will run out in {full_in_s:.0f} s at this rate" if is_full_soon else ""
    return Finding(
        type=FailureType.RESOURCE_EXHAUSTION,
        component=node_component(node_id),
        subject=resource,
        mark=(onset.mark,),
        severity=severity,
        description=f"node {node_id} uses {trend.share:.0%} of its {_in_words(resource)}{forecast}",
        first_symptom_at=onset.at_ms,
        context={
            "node_id": node_id,
            "resource": resource,
            "share": round(trend.share, 4),
            "full_in_s": round(full_in_s, 1) if is_full_soon else None,
        },
    )
