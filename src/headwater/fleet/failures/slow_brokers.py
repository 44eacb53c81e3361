"""When Kafka counts as slow, and the condition that says so.

The alert fires if heartbeats, or requests to the slowest broker, took 100 ms or more during three
quarters of the last 90 s. It resolves below one quarter.
"""

from __future__ import annotations

from collections import deque
from statistics import median

from headwater.fleet.conditions import Condition
from headwater.kafka.health.round_trips import BrokerRoundTrip

SLOW_BROKER_MS = 100.0
"""From this round trip on, a broker is slow. ``compose/prometheus/rules.yml`` has it, too."""
# One slow answer can stay a broker's estimate for a minute, which must be too short to fire.
_WINDOW_S = 90.0
_FIRES, _RESOLVES = 0.75, 0.25


class SlowBrokers:
    """The condition ``BrokersSlow``, from the share of recent round trips that were slow. For one
    thread.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float, str]] = deque()
        self._is_full = self._fires = False

    def observe(
        self, now_s: float, heartbeat_s: float | None, slowest: BrokerRoundTrip | None
    ) -> list[Condition] | None:
        """Add the round trips of the last heartbeat and of the slowest broker. Returns None if
        Kafka is slow, but has not been observed for long enough.
        """
        if heartbeat_s is None:
            return None
        if slowest is not None and 2 * slowest.seconds >= heartbeat_s:
            sample = (
                now_s,
                max(heartbeat_s, slowest.seconds),
                f"; broker {slowest.broker} is slowest",
            )
        else:
            sample = now_s, heartbeat_s, ""
        self._samples.append(sample)
        while self._samples[0][0] < now_s - _WINDOW_S:
            self._samples.popleft()
            self._is_full = True
        slow = [each for each in self._samples if each[1] * 1000 >= SLOW_BROKER_MS]
        share = len(slow) / len(self._samples)
        if share >= _RESOLVES and not self._is_full:
            return None
        self._fires = share >= (_RESOLVES if self._fires else _FIRES)
        if not self._fires:
            return []
        usual_ms = median(seconds for _, seconds, _ in slow) * 1000
        message = f"Kafka is slow: a round trip takes {usual_ms:.0f} ms{slow[-1][2]}"
        return [Condition("BrokersSlow", "kafka", message)]
