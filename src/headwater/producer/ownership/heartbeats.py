"""When each process's last heartbeat was read, for claimers that wait for a lease to expire."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from operator import itemgetter

from headwater.concurrency.clock import Clock, suspended_clock
from headwater.config import Config
from headwater.fleet.clients import ends_of
from headwater.fleet.nodes import HeartbeatFeed, ReceivedHeartbeat
from headwater.fleet.records import NodeMode
from headwater.kafka.consume.reader import ReaderPool

_MOST_PROCESSES = 10_000
"""A tracker that knows more processes forgets the longest silent ones."""


class HeartbeatTracker:
    """The time at which each process's last heartbeat was read. One thread feeds the tracker, and
    any thread may query it.

    Only time during which heartbeats were read counts as silence, so no lease expires while nothing
    is read. A process without a known heartbeat counts as live at the moment when the present
    reader was positioned, because its last heartbeat may be just before that position.
    """

    def __init__(self, clock: Clock = suspended_clock) -> None:
        self._clock = clock
        self._since_s = math.inf
        """Every process counts as live until this time. It is infinite before :meth:`start`."""
        self._last_read_s: dict[bytes, float] = {}
        """By incarnation."""
        self._positions: dict[int, int] = {}
        """The next offset to read, by partition of the heartbeats topic."""

    def start(self) -> None:
        """Count silence from now on. Call this for each new reader, after it was positioned: a
        heartbeat between the start of the clock and the reader's position would never be seen.
        """
        self._since_s = self._clock()

    def take(self, beats: Iterable[ReceivedHeartbeat], positions: Mapping[int, int]) -> None:
        """Add heartbeats that were read, and the reader's position in each partition."""
        for beat in beats:
            # Neither a probe nor the last heartbeat of a stopped process renews a lease.
            if beat.record.kind == "BEAT" and beat.record.mode is not NodeMode.STOPPED:
                self._last_read_s[beat.record.incarnation] = beat.read_s
        if len(self._last_read_s) > _MOST_PROCESSES:
            self._forget_oldest()
        # This comes last, so that a thread that sees a position also sees every heartbeat below it.
        self._positions = dict(positions)

    def last_s(self, incarnation: bytes) -> float:
        """The latest moment at which the process may have sent a heartbeat, on the lease's clock.
        Heartbeats that were not read yet do not count.
        """
        return max(self._last_read_s.get(incarnation, -math.inf), self._since_s)

    def is_silent_since(self, incarnation: bytes, since_s: float) -> bool:
        """Whether no heartbeat of the process was read since ``since_s``, on the lease's clock."""
        return self._last_read_s.get(incarnation, -math.inf) < since_s

    def reached(self, partition: int, offset: int) -> bool:
        """Whether all heartbeats of a partition through ``offset`` were read."""
        return self._positions.get(partition, -1) > offset

    def _forget_oldest(self) -> None:
        """Forget about half of the processes: the ones that have been silent the longest.

        They then count as live until the oldest time that is kept. That is harmless, since a lease
        is much shorter than it takes for so many processes to come and go.
        """
        oldest_first = sorted(self._last_read_s.items(), key=itemgetter(1))
        kept = oldest_first[_MOST_PROCESSES // 2 :]
        _, oldest_kept_s = kept[0]
        self._since_s = max(self._since_s, oldest_kept_s)
        self._last_read_s = dict(kept)


class HeartbeatReader:
    """Reads heartbeats into a tracker of its own, for a caller that waits in the same thread.

    It is positioned at once, by one request of ``readers``, and connects at its first read.
    """

    def __init__(self, config: Config, clock: Clock, readers: ReaderPool) -> None:
        self._config = config
        self._clock = clock
        self._feed: HeartbeatFeed | None = None
        self.tracker = HeartbeatTracker(clock)
        self._ends = ends_of(readers, "heartbeats")
        self.tracker.start()

    def read(self, timeout_s: float) -> None:
        """Feed the tracker with new heartbeats, waiting up to ``timeout_s`` for one."""
        if self._feed is None:
            self._feed = HeartbeatFeed(self._config, self._clock, self._ends)
            self._feed.detailed = ""  # no process has this name, so no details are decoded
        beats = self._feed.read(timeout_s)
        self.tracker.take(beats, self._feed.positions)

    def close(self) -> None:
        """Stop reading."""
        if self._feed is not None:
            self._feed.close()
