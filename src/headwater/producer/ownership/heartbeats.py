"""When each process's last heartbeat was read, for claimers that wait for a lease to expire."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from headwater.concurrency.clock import Clock, suspended_clock
from headwater.config import Config
from headwater.fleet.clients import ends_of
from headwater.fleet.nodes import HeartbeatFeed, ReceivedHeartbeat
from headwater.fleet.records import NodeMode
from headwater.kafka.consume.reader import ReaderPool

_KEPT = 10_000


class HeartbeatTracker:
    """What one thread has read of the heartbeats; any thread may ask.

    Only time during which heartbeats were read counts as silence. So a process without a known
    heartbeat counts as live at the moment when the present reader was positioned, because its last
    heartbeat may stand right before that position; and no lease expires while nothing is read.
    """

    def __init__(self, clock: Clock = suspended_clock) -> None:
        self._clock = clock
        self._since_s = math.inf
        self._last: dict[bytes, float] = {}
        self._positions: dict[int, int] = {}

    def start(self) -> None:
        """Count silence from now on. Call this for each new reader, after it was positioned: a
        heartbeat between the start of the clock and the reader's position would never be seen.
        """
        self._since_s = self._clock()

    def take(self, beats: Iterable[ReceivedHeartbeat], positions: Mapping[int, int]) -> None:
        """Add what was read, and the reader's positions, by partition of the heartbeats topic."""
        for beat in beats:
            if beat.record.kind == "BEAT" and beat.record.mode is not NodeMode.STOPPED:
                self._last[beat.record.incarnation] = beat.read_s
        if len(self._last) > _KEPT:
            self._forget()
        # Last: a thread that sees a position then also sees every heartbeat below it.
        self._positions = dict(positions)

    def last_s(self, incarnation: bytes) -> float:
        """The latest moment at which the process may have sent a heartbeat, on the lease's clock,
        as far as was read.
        """
        return max(self._last.get(incarnation, -math.inf), self._since_s)

    def is_silent_since(self, incarnation: bytes, since_s: float) -> bool:
        """Whether no heartbeat of the process was read since then, on the lease's clock."""
        return self._last.get(incarnation, -math.inf) < since_s

    def reached(self, partition: int, offset: int) -> bool:
        """Whether all heartbeats of a partition through ``offset`` were read."""
        return self._positions.get(partition, -1) > offset

    def _forget(self) -> None:
        # The longest silent ones, which then count as live until the latest of them was: leases
        # are much shorter than it takes for so many processes to come and go.
        kept = sorted(self._last.items(), key=lambda item: item[1])[_KEPT // 2 :]
        self._since_s = max(self._since_s, kept[0][1])
        self._last = dict(kept)


class HeartbeatReader:
    """Reads heartbeats into a tracker of its own, for a caller that waits in the same thread.

    It is positioned at once, by one request of ``readers``, and connects at its first read.
    """

    def __init__(self, config: Config, clock: Clock, readers: ReaderPool) -> None:
        self._config, self._clock = config, clock
        self._pulse: HeartbeatFeed | None = None
        self.tracker = HeartbeatTracker(clock)
        self._ends = ends_of(readers, "heartbeats")
        self.tracker.start()

    def read(self, timeout_s: float) -> None:
        """Take in what has come, waiting up to ``timeout_s`` for something."""
        if self._pulse is None:
            self._pulse = HeartbeatFeed(self._config, self._clock, self._ends)
            self._pulse.detailed = ""
        beats = self._pulse.read(timeout_s)
        self.tracker.take(beats, self._pulse.positions)

    def close(self) -> None:
        """Stop reading."""
        if self._pulse is not None:
            self._pulse.close()
