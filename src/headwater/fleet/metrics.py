"""The metrics of states, summarised from the windows that insights publishes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from confluent_kafka import Message

from headwater.fleet.clients import decoded
from headwater.fleet.records import Metric

FLEET = "fleet"
_NAMES = frozenset(
    {"states", "failing", "changes", "steps", "errors", "timeouts", "step_ms", "events"}
)
_KEEP_MS = 900_000
_LATE_MS = 15_000
"""How long after its end a window may still be on its way."""

_Window = tuple[int, int]
"""End and length."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricSummary:
    """The hosted agents of ``fleet``, ``kind:NAME`` or ``node:ID`` in one window.

    ``transitions`` are new versions of their states, and the percentiles are those of their steps.
    ``events`` are the fleet's compacted records of all agents, hosted or not. ``errors_per_s``
    includes ``timeouts``.
    """

    component: str
    window_start: int
    window_ms: int
    states: int
    failing: int
    transitions: int
    steps: int
    errors: int
    timeouts: int
    events: int
    transitions_per_s: float
    steps_per_s: float
    errors_per_s: float
    events_per_s: float
    p50_ms: float | None
    p95_ms: float | None
    p99_ms: float | None


class MetricTable:
    """The windows of the last ``keep_ms``. Pure."""

    def __init__(self, keep_ms: int = _KEEP_MS) -> None:
        self._keep_ms = keep_ms
        self._windows: dict[_Window, dict[str, dict[str, Metric]]] = {}

    def take(self, metric: Metric) -> None:
        """Apply a record; it replaces an earlier one of its window."""
        if metric.name not in _NAMES or metric.window_ms <= 0:
            return
        window = metric.window_start + metric.window_ms, metric.window_ms
        if window not in self._windows:
            oldest = window[0] - self._keep_ms
            self._windows = {w: each for w, each in self._windows.items() if w[0] >= oldest}
        self._windows.setdefault(window, {}).setdefault(metric.component, {})[metric.name] = metric

    def take_messages(self, messages: Iterable[Message]) -> None:
        """Apply messages of the metrics topic. Their keys tell which are worth decoding."""
        for message in messages:
            parts = (message.key() or b"").decode(errors="replace").rsplit("|", 3)
            if _NAMES.intersection(parts) and (metric := decoded(Metric, message)) is not None:
                self.take(metric)

    def latest(self, now_ms: int) -> list[MetricSummary]:
        """The newest sliding window of each component that still reports, the fleet first."""
        components = {name for found in self._windows.values() for name in found}
        summaries = (self._latest(name, now_ms) for name in sorted(components))
        return [each for each in summaries if each is not None]

    def series(self, component: str = FLEET) -> list[MetricSummary]:
        """The complete tumbling windows of a component, oldest first."""
        windows = self._of(component)
        shortest = min((length for _, length in windows), default=0)
        return [
            _summary(component, end - length, length, found)
            for (end, length), found in windows.items()
            if length == shortest and all(each.complete for each in found.values())
        ]

    def _of(self, component: str) -> dict[_Window, dict[str, Metric]]:
        ordered = sorted(self._windows.items())
        return {window: found[component] for window, found in ordered if component in found}

    def _latest(self, component: str, now_ms: int) -> MetricSummary | None:
        windows = self._of(component)
        pane_ms = min(length for _, length in self._windows)
        recent = {w: found for w, found in windows.items() if w[0] + pane_ms + _LATE_MS >= now_ms}
        if not recent:
            return None
        end, length = max(recent, key=lambda window: window[::-1])
        found, start = recent[end, length], end - length
        if not all(each.complete for each in found.values()):
            length = min(length, max(now_ms - start, 1000))
        return _summary(component, start, length, found)


def _summary(
    component: str, start: int, length_ms: int, found: Mapping[str, Metric]
) -> MetricSummary:
    def total(name: str) -> int:
        return round(found[name].sum) if name in found else 0

    latency, seconds = found.get("step_ms"), length_ms / 1000
    return MetricSummary(
        component=component,
        window_start=start,
        window_ms=length_ms,
        states=total("states"),
        failing=total("failing"),
        transitions=total("changes"),
        steps=total("steps"),
        errors=total("errors"),
        timeouts=total("timeouts"),
        events=total("events"),
        transitions_per_s=total("changes") / seconds,
        steps_per_s=total("steps") / seconds,
        errors_per_s=(total("errors") + total("timeouts")) / seconds,
        events_per_s=total("events") / seconds,
        p50_ms=None if latency is None else latency.p50,
        p95_ms=None if latency is None else latency.p95,
        p99_ms=None if latency is None else latency.p99,
    )
