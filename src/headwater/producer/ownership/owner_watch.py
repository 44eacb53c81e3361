"""A connection's watch over the heartbeats of owners, which all its claims share.

Silence counts only while heartbeats are read. So the watch outlasts a claim that an owner has
blocked, or that has found a lease expired: later claims then need not wait for a lease again.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from headwater.concurrency.loops import LoopThreads, as_headwater_error
from headwater.errors import HeadwaterError, SessionClosed, Unavailable
from headwater.producer.ownership.heartbeats import HeartbeatReader, HeartbeatTracker
from headwater.producer.ownership.lease import Lease
from headwater.recovery import Recovery

_KEPT_S = 300.0
"""The watch lasts so long after such a claim, and for as long as an owner that has blocked one is
silent: its caller may come back only once a day.
"""
_READ_S = 0.1


@dataclass(slots=True, eq=False)
class WatchPeriod:
    """A time in which no heartbeat is missed. ``error`` is what has ended it too early."""

    reader: HeartbeatReader
    claims: int = 0
    is_read: bool = False
    error: HeadwaterError | None = None
    kept_until_s: float = -math.inf
    blockers: dict[bytes, float] = field(default_factory=dict)
    """When each incarnation has last blocked a claim."""

    def is_needed(self, now_s: float) -> bool:
        """Whether a claim uses it, or is likely to."""
        if self.claims or now_s < self.kept_until_s:
            return True
        is_silent = self.reader.tracker.is_silent_since
        self.blockers = {
            each: at_s for each, at_s in self.blockers.items() if is_silent(each, at_s)
        }
        return bool(self.blockers)


class OwnerWatch:
    """Reads heartbeats on a thread while claims need them. Thread-safe.

    ``fed`` is a tracker that a node feeds anyway, and that claims use instead.
    """

    def __init__(self, recovery: Recovery, lease: Lease) -> None:
        self.fed: HeartbeatTracker | None = None
        self._recovery = recovery
        self._lease = lease
        self._lock = threading.Lock()
        self._threads = LoopThreads()
        self._period: WatchPeriod | None = None

    def join(self) -> WatchPeriod:
        """The present period, or a new one, until :meth:`leave`."""
        new = None
        while True:
            with self._lock:
                if period := self._period or new:
                    self._period = period
                    period.claims += 1
                    return period
            config, readers = self._recovery.config, self._recovery.scans
            # This makes a request, so it is done without the lock.
            new = WatchPeriod(HeartbeatReader(config, self._lease.clock.now, readers))

    def read(self, period: WatchPeriod) -> None:
        """Connect unless that was done, and raise the error that has ended the period."""
        with self._lock:
            self._begin_reading(period)
        if period.error is not None:
            raise period.error
        if self._threads.stopping.is_set():
            raise SessionClosed("this connection was closed")

    def leave(self, period: WatchPeriod, blockers: Iterable[bytes], dead: Iterable[bytes]) -> None:
        """A claim has ended. It gave up on the incarnations in ``blockers``, and took agents from
        the ``dead`` ones.
        """
        with self._lock:
            now_s = self._lease.clock.now()
            period.claims -= 1
            for each in dead:
                period.blockers.pop(each, None)
                period.kept_until_s = now_s + _KEPT_S
            for each in blockers:
                period.blockers[each] = now_s
                period.kept_until_s = now_s + _KEPT_S
            if self._continues(period):
                self._begin_reading(period)

    def close(self) -> None:
        """Stop reading."""
        with self._lock:
            self._threads.stopping.set()
        self._threads.stop()

    def _begin_reading(self, period: WatchPeriod) -> None:
        if not period.is_read and not self._threads.stopping.is_set():
            self._threads.start("owners", partial(self._follow, period))
            period.is_read = True

    def _continues(self, period: WatchPeriod) -> bool:
        """With the lock: end a period that has failed, or is not needed."""
        now_s = self._lease.clock.now()
        if self._period is period and (period.error or not period.is_needed(now_s)):
            self._period = None
        return self._period is period

    def _follow(self, period: WatchPeriod, stop: threading.Event) -> None:
        try:
            while not stop.is_set():
                try:
                    period.reader.read(_READ_S)
                except Exception as error:  # noqa: BLE001 - the waiting claims raise it
                    period.error = as_headwater_error("reading heartbeats", error, Unavailable)
                with self._lock:
                    if not self._continues(period):
                        return
        finally:
            period.reader.close()
