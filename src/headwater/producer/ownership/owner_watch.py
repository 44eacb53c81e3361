"""A connection's watch over the heartbeats of owners, which all its claims share.

Silence counts only while heartbeats are read. So the watch continues after a claim that an owner
has blocked, or that has found a lease expired. Later claims then need not wait for a whole lease
again.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from headwater.concurrency.locks import SafeLock
from headwater.concurrency.loops import LoopThreads, as_headwater_error
from headwater.errors import HeadwaterError, SessionClosed, Unavailable
from headwater.producer.ownership.heartbeats import HeartbeatReader, HeartbeatTracker
from headwater.producer.ownership.lease import Lease
from headwater.recovery import Recovery

_KEPT_S = 300.0
"""How long the watch continues after such a claim. It also continues while an owner that has
blocked a claim stays silent, because the caller may try again only once a day.
"""
_READ_S = 0.1


@dataclass(slots=True, eq=False)
class WatchPeriod:
    """A span of time in which no heartbeat is missed."""

    reader: HeartbeatReader
    claims: int = 0
    """The number of claims that have joined the period, and not left it yet."""
    has_thread: bool = False
    """Whether the thread that reads the heartbeats was started."""
    error: HeadwaterError | None = None
    """The failure of a read, which ends the period early."""
    kept_until_s: float = -math.inf
    """The period lasts until then even without claims."""
    blockers: dict[bytes, float] = field(default_factory=dict)
    """When each incarnation has last blocked a claim."""

    def is_needed(self, now_s: float) -> bool:
        """Whether a claim uses the period, or is likely to. Forgets the blockers that are alive."""
        if self.claims or now_s < self.kept_until_s:
            return True
        self.blockers = {
            incarnation: blocked_s
            for incarnation, blocked_s in self.blockers.items()
            if self.reader.tracker.is_silent_since(incarnation, blocked_s)
        }
        return bool(self.blockers)


class OwnerWatch:
    """Reads heartbeats on a thread while claims need them. Thread-safe."""

    def __init__(self, recovery: Recovery, lease: Lease) -> None:
        self.node_tracker: HeartbeatTracker | None = None
        """A tracker that a node feeds anyway. If it is set, claims use it instead of this watch."""
        self._recovery = recovery
        self._lease = lease
        self._lock = SafeLock()
        self._threads = LoopThreads()
        self._period: WatchPeriod | None = None

    def join(self) -> WatchPeriod:
        """Join the present period, or begin a new one. The caller must :meth:`leave` it."""
        new_period = None
        while True:
            with self._lock:
                period = self._period or new_period  # another thread may have begun one meanwhile
                if period is not None:
                    self._period = period
                    period.claims += 1
                    return period
            # This makes a request, so it is done without the lock. If another thread wins, this
            # reader needs no closing: it connects only at its first read.
            reader = HeartbeatReader(
                self._recovery.config, self._lease.clock.now, self._recovery.scans
            )
            new_period = WatchPeriod(reader)

    def read(self, period: WatchPeriod) -> None:
        """Start the period's thread unless it runs. Raises the error that has ended the period."""
        with self._lock:
            self._begin_reading(period)
        if period.error is not None:
            raise period.error
        if self._threads.stopping.is_set():
            raise SessionClosed("this connection was closed")

    def leave(self, period: WatchPeriod, blockers: Iterable[bytes], dead: Iterable[bytes]) -> None:
        """Leave a period at the end of a claim. ``blockers`` are the incarnations that the claim
        has waited for in vain, and ``dead`` are the incarnations from which it took agents.
        """
        with self._lock:
            now_s = self._lease.clock.now()
            period.claims -= 1
            for incarnation in dead:
                period.blockers.pop(incarnation, None)
                period.kept_until_s = now_s + _KEPT_S
            for incarnation in blockers:
                period.blockers[incarnation] = now_s
                period.kept_until_s = now_s + _KEPT_S
            if self._keep_or_end(period):
                self._begin_reading(period)

    def close(self) -> None:
        """Stop reading."""
        with self._lock:
            self._threads.stopping.set()
        self._threads.stop()

    def _begin_reading(self, period: WatchPeriod) -> None:
        if not period.has_thread and not self._threads.stopping.is_set():
            self._threads.start("owners", partial(self._follow, period))
            period.has_thread = True

    def _keep_or_end(self, period: WatchPeriod) -> bool:
        """End the period if it has failed or is not needed, and return whether it continues. The
        caller holds the lock.
        """
        now_s = self._lease.clock.now()
        if self._period is not period:
            return False
        if period.error or not period.is_needed(now_s):
            self._period = None
            return False
        return True

    def _follow(self, period: WatchPeriod, stop: threading.Event) -> None:
        """The thread's loop: read heartbeats until the period ends."""
        try:
            while not stop.is_set():
                try:
                    period.reader.read(_READ_S)
                except Exception as error:  # noqa: BLE001 - the waiting claims raise it
                    period.error = as_headwater_error("reading heartbeats", error, Unavailable)
                with self._lock:
                    if not self._keep_or_end(period):
                        return
        finally:
            period.reader.close()
