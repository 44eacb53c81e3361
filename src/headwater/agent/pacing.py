"""Holds large records back under a broker's quota, so that heartbeats stay in time
(docs/decisions/0100).
"""

from __future__ import annotations

import math
import threading
import time

from confluent_kafka import KafkaError, Message

from headwater.agent.causality import Delivered
from headwater.kafka.quotas import Throttling

PACED_BYTES = 4096
"""Smaller records are never held back: the muting of their connection slows them enough."""
_IN_FLIGHT_BYTES = 1_000_000
_LEASE_SHARE = 1 / 8
_LONGEST_HOLD_S = 12.0
"""By then a broker has forgotten what this process sent. Others may still exceed the quota."""


class Pacer:
    """Decides when a producer that has met a quota sends its next large record. Thread-safe."""

    def __init__(self, heartbeats: Throttling, lease_s: float) -> None:
        self.throttling = Throttling()
        """The producer's ``throttle_cb``."""
        self._heartbeats = heartbeats
        self._bearable_s = lease_s * _LEASE_SHARE
        self._lock = threading.Lock()
        self._in_flight: dict[object, int] = {}
        self._sent_s = -math.inf

    def admit(self, size: int, delivered: Delivered) -> Delivered | None:
        """The callback with which a record of ``size`` bytes is sent now; None if it must wait."""
        if not self.throttling.is_recent:
            self._sent_s = time.monotonic()
            return delivered
        with self._lock:
            if time.monotonic() > self._sent_s + _LONGEST_HOLD_S:
                self._in_flight.clear()  # of records that were admitted, but not sent
            elif self._must_wait(size):
                return None
            self._sent_s, record = time.monotonic(), object()
            self._in_flight[record] = size

        def report(error: KafkaError | None, message: Message) -> None:
            self._in_flight.pop(record, None)
            delivered(error, message)

        return report

    def _must_wait(self, size: int) -> bool:
        in_flight = sum(tuple(self._in_flight.values()))
        return (
            self.throttling.muted_for_s > 0
            or self._heartbeats.throttle_s > self._bearable_s
            or (in_flight > 0 and in_flight + size > _IN_FLIGHT_BYTES)
        )
