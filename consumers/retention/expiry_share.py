"""An instance's share of the expiries: which partitions it has, and how far it is behind.

Instances find each other by a header of their heartbeats, since retention has no right to a
consumer group. A share is only a preference: claims and seals decide between two expiries.
Another header announces a pass, which the other instances do not interrupt, whatever their keep
times.

Instances with the same ``finished_keep`` and ``idle_keep`` divide the partitions. Each still reads
all partitions into its cache, so the gain is less than linear. The announcement protects a pass for
15 minutes. A killed instance leaves claims on up to 640 agents and their belongings, which
the next one takes over at about 32 agents per lease.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.config import Config
from headwater.errors import Fenced
from headwater.fleet.clients import partitions_of
from headwater.kafka.consume.transaction_outcomes import header_pairs
from headwater.kafka.health.broker_clock import broker_clock

from .kafka import RetentionClient

_HEADER, _PASS_HEADER = "expiry", "pass"
_STUCK_S = 900.0
"""An instance leaves its partitions to others after so long without progress in its expiries, and
its pass so long after that began.
"""


class ExpiryShare:
    """Only instances with the same keep times divide the partitions. Thread-safe."""

    def __init__(self, config: Config) -> None:
        self._broker_clock = broker_clock(config)
        keeps = config.finished_keep, config.idle_keep
        keeps_ms = [keep // timedelta(milliseconds=1) if keep else 0 for keep in keeps]
        self._keep_ms = min(filter(None, keeps_ms), default=0)
        self._lease_ms = config.timing.lease_ms
        self._group = b"%d %d " % tuple(keeps_ms)
        self._member = self._group + secrets.token_hex(8).encode()
        self._moved_s, self._due_at = suspended_clock(), wall_ms()
        self._announced_until_s = -math.inf
        self.expired = 0
        """The agents that this instance has erased, without their belongings."""

    def headers(self) -> list[tuple[str, bytes]]:
        """For the instance's next heartbeat."""
        now_s = suspended_clock()
        if now_s < self._announced_until_s:
            return [(_HEADER, self._member), (_PASS_HEADER, self._member)]
        is_expiring = self._keep_ms and now_s < self._moved_s + _STUCK_S
        return [(_HEADER, self._member)] if is_expiring else []

    def partitions(self, broker: RetentionClient, count: int) -> range:
        """Its present share of ``count`` partitions. Asking for more work counts as progress."""
        found = [self._member, *self._others(broker)]
        self._moved_s = suspended_clock()
        members = sorted(each for each in found if each.startswith(self._group))
        return range(members.index(self._member), count, len(members))

    @contextmanager
    def making_pass(self, broker: RetentionClient) -> Iterator[None]:
        """Announce a pass, or raise :class:`Fenced` during that of another instance. Long passes
        would otherwise fence each other for ever.
        """
        if any(self._others(broker).values()):
            raise Fenced("its pass is still under way")
        try:
            self._announced_until_s = suspended_clock() + _STUCK_S
            yield
        finally:
            self._announced_until_s = -math.inf

    def _others(self, broker: RetentionClient) -> dict[bytes, bool]:
        """The other instances with a heartbeat in the last lease, and whether each is in a pass."""
        topic, found = "heartbeats", {}
        numbers = range(partitions_of(topic))
        now_ms = wall_ms() - self._broker_clock.skew.proven_ms
        starts = broker.offsets.since(topic, numbers, now_ms - self._lease_ms)
        for number, end in broker.offsets.upper_ends(topic, numbers).items():
            for beat in broker.read(topic, number, starts[number], end):
                headers = dict(header_pairs(beat))
                if (member := headers.get(_HEADER)) and member != self._member:
                    found[member] = _PASS_HEADER in headers
        return found

    def note_progress(self, first_at: int | None, read_at: int) -> None:
        """``first_at`` is the earliest expiry that is left, among the agents as of ``read_at``."""
        unread_at = read_at + self._keep_ms
        self._due_at = unread_at if first_at is None else min(first_at, unread_at)
        self._moved_s = suspended_clock()

    def overdue_s(self) -> float | None:
        """The age of the oldest overdue expiry, which also grows while the instance is stuck. None
        without any keep time.
        """
        return max(0, wall_ms() - self._due_at) / 1000 if self._keep_ms else None
