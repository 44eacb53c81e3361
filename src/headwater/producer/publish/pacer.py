"""Holds large records back under a broker's quota, so that heartbeats stay on time.

A user's quota covers all of its clients, and a throttled heartbeat can end a lease; see
docs/decisions/kafka.md.
"""

from __future__ import annotations

import math
import time
from typing import NamedTuple

from confluent_kafka import KafkaError, Message

from headwater.concurrency.locks import SafeLock
from headwater.kafka.health.quotas import Throttling
from headwater.producer.consistency.causality import Delivered

PACED_BYTES = 4096
"""Smaller records are never held back: the muting of their connection slows them enough."""
_LEASE_SHARE = 1 / 8
"""The share of the lease for which a heartbeat may be throttled before records are held back."""


class _Pace(NamedTuple):
    """The limits for large records."""

    from_bytes: int
    """Smaller records are not paced."""
    in_flight_bytes: int
    """The window: how many bytes of paced records may be unacknowledged."""
    longest_hold_s: float
    """This long after the last paced record, the next one is sent in any case."""


# A quota shows only in an answer, and all that is in flight by then delays the heartbeats. The hold
# is short, since a partition without a leader may fill the window.
_UNLIMITED = _Pace(from_bytes=256_000, in_flight_bytes=2_000_000, longest_hold_s=1.0)
# After this hold a broker has forgotten what this process sent. Others may still exceed the quota.
_NEAR_A_QUOTA = _Pace(from_bytes=PACED_BYTES, in_flight_bytes=1_000_000, longest_hold_s=12.0)


class Pacer:
    """Decides when a producer sends its next large record. Thread-safe."""

    def __init__(self, heartbeats: Throttling, lease_s: float) -> None:
        self.throttling = Throttling()
        """The producer's ``throttle_cb``."""
        self._heartbeats = heartbeats
        self._lease_s = lease_s
        self._bearable_s = lease_s * _LEASE_SHARE
        self._lock = SafeLock()
        self._in_flight: dict[object, int] = {}
        """The size of each paced record that has no delivery report yet."""
        self._sent_s = -math.inf
        """When the last paced record was admitted."""

    def admit(self, size: int, delivered: Delivered) -> Delivered | None:
        """Ask to send a record of ``size`` bytes now.

        Returns the delivery callback to send it with, or None if the record must wait.
        """
        pace = _NEAR_A_QUOTA if self.throttling.is_recent else _UNLIMITED
        if size < pace.from_bytes:
            return delivered
        with self._lock:
            if time.monotonic() > self._sent_s + pace.longest_hold_s:
                self._in_flight.clear()  # also of records that were admitted, but not sent
            elif self._is_full(size, pace) or (pace is _NEAR_A_QUOTA and self._is_muted()):
                return None
            self._sent_s = time.monotonic()
            record = object()
            self._in_flight[record] = size

        def report(error: KafkaError | None, message: Message) -> None:
            self._in_flight.pop(record, None)
            delivered(error, message)

        return report

    def _is_full(self, size: int, pace: _Pace) -> bool:
        """Whether a record exceeds the window. An empty window takes a record of any size."""
        in_flight = sum(tuple(self._in_flight.values()))  # a copy: reports come without the lock
        return in_flight > 0 and in_flight + size > pace.in_flight_bytes

    def _is_muted(self) -> bool:
        """Whether a broker has muted this producer, or throttles the heartbeats too much."""
        own = self.throttling
        # Only the next heartbeat's response shows whether heartbeats share the quota.
        extra_s = self._lease_s / 3 if own.throttle_s > self._bearable_s else 0.0
        is_muted = time.monotonic() < own.muted_until_s + extra_s
        return is_muted or self._heartbeats.throttle_s > self._bearable_s
