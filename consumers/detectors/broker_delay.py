"""The fleet-wide round trip to Kafka, which tells slow brokers from a slow node. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from statistics import median_low

from headwater.fleet.nodes import NodeProcess

SAMPLE_S = 1.0
"""The time between two samples."""
_KEPT_SAMPLES = 30
_OUTLIERS = 2
"""This many of the highest samples do not count for the recent peak."""


class BrokerDelay:
    """The latest round trip to Kafka, and its recent peak."""

    def __init__(self) -> None:
        self.latest_ms = 0.0
        self.ms = 0.0
        """Rises with ``latest_ms``, but stays high for half a minute after a slow period, because
        metrics, backlogs and retried steps lag behind that period.
        """
        self._samples_ms = deque([0.0] * _KEPT_SAMPLES, maxlen=_KEPT_SAMPLES)

    def sample(self, living: Iterable[NodeProcess], own_s: float) -> None:
        """Add the median round trip of the live nodes and of this detector. The detector's own is
        included so that a single slow node cannot be the majority.
        """
        reported_ms = [node.resources.broker_rtt_ms for node in living if node.resources]
        # A negative value means that the node has no measurement.
        measured_ms = [ms for ms in reported_ms if ms >= 0]
        self.latest_ms = median_low([own_s * 1000, *measured_ms])
        self._samples_ms.append(self.latest_ms)
        peak_ms = sorted(self._samples_ms, reverse=True)[_OUTLIERS]
        self.ms = max(self.latest_ms, peak_ms)
