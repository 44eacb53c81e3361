"""The round trip to Kafka that the whole fleet has, which is the fault of no node. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from statistics import median_low

from headwater.fleet.nodes import NodeProcess

SAMPLE_S = 1.0
_KEPT = 30
_OUTLIERS = 2


class BrokerDelay:
    """``latest_ms`` is the last sample. ``ms`` rises with it, but stays up for half a minute after
    a slow period, because metrics, backlogs and retried steps trail that.
    """

    def __init__(self) -> None:
        self.ms = self.latest_ms = 0.0
        self._samples_ms = deque([0.0] * _KEPT, maxlen=_KEPT)

    def sample(self, living: Iterable[NodeProcess], own_s: float) -> None:
        """Add the round trip that most of the nodes and this detector have. The detector's own
        counts so that a single node cannot be the majority.
        """
        reported = (each.resources.broker_rtt_ms for each in living if each.resources)
        self.latest_ms = median_low([own_s * 1000, *(ms for ms in reported if ms >= 0)])
        self._samples_ms.append(self.latest_ms)
        self.ms = max(self.latest_ms, sorted(self._samples_ms)[-1 - _OUTLIERS])
