"""When the metrics of windows that are still open are published. Pure.

A closed window is published under every strategy, because detectors compare it with earlier ones.
"""

from __future__ import annotations

import math

from .samples import CommitSample, NodeSample, OutcomeSample

PERIODIC = "periodic"
_SHORTEST_MS = 100
"""The samples of many nodes are published together."""
_WORK = 100
"""The adaptive strategy publishes after about so many steps and events."""
_SMOOTHING_MS = 3000
_NOTABLE = ("refused", "dead_letters", "status_changes")
_MOST_NODES = 10_000


class PublishingStrategy:
    """One of ``periodic``, ``real-time``, ``event-driven`` and ``adaptive``."""

    def __init__(self, name: str, pane_ms: int) -> None:
        self._name = name
        self._pane_ms = pane_ms
        self._nodes: dict[str, NodeSample] = {}
        self._has_news = False
        self._published_ms = self._work_ms = 0
        self._work = 0.0
        """Steps and events until ``_work_ms``, each weighted by its age."""

    def take(self, sample: NodeSample | CommitSample | OutcomeSample, now_ms: int) -> None:
        """Note a sample that the board has counted."""
        if self._name == PERIODIC:
            return
        work, notable = 0, True
        if isinstance(sample, NodeSample):
            work, notable = self._take_beat(sample)
        elif isinstance(sample, CommitSample):
            work, notable = sample.counts["events"], any(map(sample.counts.get, _NOTABLE))
        self._work, self._work_ms = self._recent_work(now_ms) + work, now_ms
        self._has_news |= notable or self._name != "event-driven"

    def _take_beat(self, sample: NodeSample) -> tuple[int, bool]:
        before = self._nodes.pop(sample.node_id, None)
        self._nodes[sample.node_id] = sample
        if len(self._nodes) > _MOST_NODES:
            del self._nodes[next(iter(self._nodes))]
        if before is None or before.incarnation != sample.incarnation:
            return 0, True
        return max(0, _steps(sample) - _steps(before)), _health(sample) != _health(before)

    def _recent_work(self, now_ms: int) -> float:
        return self._work * math.exp(-max(0, now_ms - self._work_ms) / _SMOOTHING_MS)

    def interval_ms(self, now_ms: int) -> float:
        """The least time between two publications."""
        if self._name != "adaptive":
            return _SHORTEST_MS
        per_ms = max(self._recent_work(now_ms) / _SMOOTHING_MS, _WORK / self._pane_ms)
        return max(_SHORTEST_MS, _WORK / per_ms)

    def is_due(self, now_ms: int) -> bool:
        """Whether to publish the open windows now; True counts as a publication."""
        if not self._has_news or abs(now_ms - self._published_ms) < self.interval_ms(now_ms):
            return False
        self._has_news, self._published_ms = False, now_ms
        return True


def _steps(sample: NodeSample) -> int:
    return sum(each.steps + each.errors for each in sample.kinds.values())


def _health(sample: NodeSample) -> dict[str, tuple[int, ...]]:
    return {name: (k.errors, k.timeouts, k.agents, k.failing) for name, k in sample.kinds.items()}
