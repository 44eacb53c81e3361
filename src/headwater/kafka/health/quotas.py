"""What the brokers say about their quotas.

Over a quota, a broker answers a request with a *throttle time*, and reads nothing more from that
connection for so long. All connections that share the quota are muted in this way. Source: Apache
Kafka's documentation, "Quotas", and KIP-219.

Heartbeats and claims use the client id ``headwater-NODE-lease``, and everything else uses
``headwater-NODE``. Under a quota per user, or with your own ``client.id``, a process holds back
changes of 4 KB or more while heartbeats are delayed by over an eighth of the lease. It still sends
one at least every 12 s. A held change has no timeout of its own. Transactions and the writes of
services are not held back.

The lease can still expire if other processes exceed the same quota, if many changes below 256 KB
reach it at once, or if it allows less than about 2 MB in one lease. Your own ``throttle_cb`` turns
off both the warning and the holding back.
"""

from __future__ import annotations

import logging
import math
import time

from confluent_kafka import ThrottleEvent

from headwater.diagnostics.text import Throttle

log = logging.getLogger("headwater.kafka")

RECENT_S = 30.0
"""Longer than the window in which brokers measure rates: 11 s by default."""
_WARN_EVERY_S = 60.0
_WORTH_A_WARNING_S = 0.1


class Throttling:
    """A client's ``throttle_cb``. Times are those of ``time.monotonic``."""

    def __init__(self) -> None:
        self.throttle_s = 0.0
        """The throttle time of the last answer."""
        self.muted_until_s = -math.inf

    def __call__(self, event: ThrottleEvent) -> None:
        """Note an answer with a throttle time, or the first one without."""
        self.throttle_s = event.throttle_time
        if self.throttle_s > 0:
            self.muted_until_s = max(self.muted_until_s, time.monotonic() + self.throttle_s)
            _process.note(event)

    @property
    def muted_for_s(self) -> float:
        """How long a request that is sent now would wait at the broker."""
        return max(0.0, self.muted_until_s - time.monotonic())

    @property
    def is_recent(self) -> bool:
        """Whether the client is near its quota."""
        return time.monotonic() < self.muted_until_s + RECENT_S


class _ProcessThrottling:
    """The last long throttle time of any client in this process."""

    def __init__(self) -> None:
        self.text = ""
        self.until_s = -math.inf
        self._warnings = Throttle(_WARN_EVERY_S)

    def note(self, event: ThrottleEvent) -> None:
        if event.throttle_time < _WORTH_A_WARNING_S:
            return
        self.text = (
            f"broker {event.broker_id} throttles this process for {event.throttle_time:.1f} s at a "
            "time, because its user or client id is over a quota"
        )
        self.until_s = time.monotonic() + event.throttle_time + RECENT_S
        if self._warnings.allow() is not None:
            log.warning(
                "%s: raise producer_byte_rate, consumer_byte_rate or request_percentage, or write "
                "less; see docs/sizing.md#quotas", self.text,
            )  # fmt: skip


_process = _ProcessThrottling()


def quota_clause() -> str:
    """For a message about something that took too long: the quota, if one was met recently."""
    return f"; {_process.text}" if time.monotonic() < _process.until_s else ""
