"""Holds large records back under a broker's quota, so that heartbeats stay in time
(docs/decisions/kafka.md).
"""

from __future__ import annotations

import math
import threading
import time
from typing import NamedTuple

from confluent_kafka import KafkaError, Message

from headwater.kafka.health.quotas import Throttling
from headwater.producer.consistency.causality import Delivered

PACED_BYTES = 4096
"""Smaller records are never held back: the muting of their connection slows them enough."""
_LEASE_SHARE = 1 / 8


class _Pace(NamedTuple):
    from_bytes: int
    in_flight_bytes: int
    longest_hold_s: float


# A quota shows only in an answer, and all that is in flight by then delays the heartbeats. The hold
# is short, since a partition without a leader may fill the window.
_UNLIMITED = _Pace(256_000, 2_000_000, 1.0)
# After this hold a broker has forgotten what this process sent. Others may still exceed the quota.
_NEAR_A_QUOTA = _Pace(PACED_BYTES, 1_000_000, 12.0)


class Pacer:
    """Decides when a producer sends its next large record. Thread-safe."""

    def __init__(self, heartbeats: Throttling, lease_s: float) -> None:
        self.throttling = Throttling()
        """The producer's ``throttle_cb``."""
        self._heartbeats = heartbeats
        self._lease_s, self._bearable_s = lease_s, lease_s * _LEASE_SHARE
        self._lock = threading.Lock()
        self._in_flight: dict[object, int] = {}
        self._sent_s = -math.inf

    def admit(self, size: int, delivered: Delivered) -> Delivered | None:
        """The callback with which a record of ``size`` bytes is sent now; None if it must wait."""
        pace = _NEAR_A_QUOTA if self.throttling.is_recent else _UNLIMITED
        if size < pace.from_bytes:
            return delivered
        with self._lock:
            if time.monotonic() > self._sent_s + pace.longest_hold_s:
                self._in_flight.clear()  # also of records that were admitted, but not sent
            elif self._is_full(size, pace) or (pace is _NEAR_A_QUOTA and self._is_muted()):
                return None
            self._sent_s, record = time.monotonic(), object()
            self._in_flight[record] = size

        def report(error: KafkaError | None, message: Message) -> None:
            self._in_flight.pop(record, None)
            delivered(error, message)

        return report

    def _is_full(self, size: int, pace: _Pace) -> bool:
        in_flight = sum(tuple(self._in_flight.values()))
        return in_flight > 0 and in_flight + size > pace.in_flight_bytes

    def _is_muted(self) -> bool:
        own = self.throttling
        # Only the next heartbeat's response shows whether heartbeats share the quota.
        extra_s = self._lease_s / 3 if own.throttle_s > self._bearable_s else 0.0
        is_muted = time.monotonic() < own.muted_until_s + extra_s
        return is_muted or self._heartbeats.throttle_s > self._bearable_s
