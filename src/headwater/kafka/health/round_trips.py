"""How long brokers take to answer, from which follows how long to wait for them.

A fixed timer takes a busy or distant broker for a dead one, and answers with more requests. See
docs/decisions/kafka.md.
"""

from __future__ import annotations

import math
import os
import time
from collections import deque
from typing import NamedTuple

from headwater.config import Config

REQUEST_TIMEOUT_S = 3.0
"""After this time without an answer a broker counts as frozen, and a client disconnects from it."""
_RECENT_S = 60.0
_RISE, _FALL = 1 / 4, 1 / 8
_FALL_S = 10.0
"""A faster answer replaces an estimate of this age, or rare requests would keep it for minutes."""
_PEAK_FALL = 1 / 16
_MARGIN = 2.0
_DISTANT_S, _DISTANT_ANSWERS = 0.004, 8
_BUSY_TIMES = 5
"""After a recent fast answer, the wait for Python's lock may explain so many times as long."""
_SURE_S, _SURE_ANSWERS = 0.04, 4


class Latency:
    """The recent durations of one kind of wait. Threads that race lose a sample at most."""

    __slots__ = ("noted_s", "peak_s", "usual_s")

    def __init__(self) -> None:
        self.usual_s = 0.0
        self.peak_s = 0.0
        """Rises at once and falls slowly, so that it covers a broker with recurring pauses."""
        self.noted_s = -math.inf

    def note(self, seconds: float) -> None:
        """Add the duration of one wait."""
        seconds = min(seconds, REQUEST_TIMEOUT_S)
        now_s = time.monotonic()
        fall = min(max(_FALL, (now_s - self.noted_s) / _FALL_S), 1.0)
        gain = 1.0 if self.noted_s == -math.inf else _RISE if seconds > self.usual_s else fall
        self.usual_s += gain * (seconds - self.usual_s)
        self.peak_s = max(seconds, self.peak_s + _PEAK_FALL * (seconds - self.peak_s))
        self.noted_s = now_s

    def patience_s(self, least_s: float, trips: float = 1) -> float:
        """How long to allow for so many such waits in a row: ``least_s``, and more for each."""
        return least_s + min(
            _MARGIN * (trips * self.usual_s + self.peak_s), trips * REQUEST_TIMEOUT_S
        )


class BrokerRoundTrip(NamedTuple):
    """The usual time that a broker takes to answer."""

    broker: int
    seconds: float


class RoundTrips:
    """This process's estimate for each broker of a cluster. Thread-safe.

    It counts requests for metadata and offsets, which a broker answers as soon as it can. Fetches
    do not count, because brokers hold them on purpose.
    """

    def __init__(self) -> None:
        self._brokers: dict[int, Latency] = {}
        self._last_s: deque[float] = deque(maxlen=_DISTANT_ANSWERS)
        self.is_distant = False
        """Whether even the fastest of the last answers took some milliseconds."""
        self._near_until_s = -math.inf
        self._measured: set[int] = set()
        """The brokers whose estimate is more than a guess."""

    def note(self, broker: int, seconds: float, requests: int = 1) -> None:
        """A broker has answered ``requests``, which were sent together, after ``seconds``.

        They share one round trip to a distant broker, but a busy one serves them in turn. So they
        only move an estimate that is outside of these two bounds.
        """
        known = self._latency_of(broker)
        if broker not in self._measured:
            known.usual_s = min(seconds, REQUEST_TIMEOUT_S)
        known.note(min(max(seconds / requests, known.usual_s), seconds))
        self._measured.add(broker)
        self._last_s.append(seconds)
        if seconds < _DISTANT_S:
            self._near_until_s = known.noted_s + _RECENT_S
        least_s = _DISTANT_S * (_BUSY_TIMES if known.noted_s < self._near_until_s else 1)
        self.is_distant = min(self._last_s.copy()) >= least_s

    def note_guess(self, broker: int, seconds: float) -> None:
        """A round trip may take ``seconds``. That lengthens waits, but is never reported."""
        known = self._latency_of(broker)
        if broker in self._measured and known.noted_s > time.monotonic() - _RECENT_S:
            known.peak_s = max(known.peak_s, min(seconds, REQUEST_TIMEOUT_S))
        else:
            self._measured.discard(broker)
            known.note(seconds)

    @property
    def is_distance_unsure(self) -> bool:
        """Whether it rests on so few and short answers that a busy processor may explain them."""
        if not (last_s := self._last_s.copy()):
            return True
        return self.is_distant and len(last_s) < (_SURE_ANSWERS if min(last_s) < _SURE_S else 2)

    def _latency_of(self, broker: int) -> Latency:
        return self._brokers.get(broker) or self._brokers.setdefault(broker, Latency())

    def note_timeout(self, seconds: float) -> None:
        """A request to some broker has timed out after ``seconds``. That lengthens waits, but is no
        round trip: the broker may be frozen.
        """
        for each in self._brokers.copy().values():
            each.peak_s = max(each.peak_s, min(seconds, REQUEST_TIMEOUT_S))

    def patience_s(self, least_s: float, trips: float = 1, broker: int | None = None) -> float:
        """How long to wait for what takes ``trips`` requests in a row, and ``least_s`` at most if
        brokers answer at once. Without a ``broker``, or for an unknown one, the slowest counts.
        """
        known = None if broker is None else self._brokers.get(broker)
        if known is not None:
            return known.patience_s(least_s, trips)
        latest = self._latest().values()
        return max((each.patience_s(least_s, trips) for each in latest), default=least_s)

    def slowest(self) -> BrokerRoundTrip | None:
        """The slowest of the brokers that were measured in the last minute."""
        since_s = time.monotonic() - _RECENT_S
        recent = [
            (each.usual_s, broker)
            for broker, each in self._latest().items()
            if broker in self._measured and each.noted_s > since_s
        ]
        return BrokerRoundTrip(max(recent)[1], max(recent)[0]) if recent else None

    def _latest(self) -> dict[int, Latency]:
        """Without brokers that were not heard for long while others were: they may be gone."""
        brokers = self._brokers.copy()
        since_s = max((each.noted_s for each in brokers.values()), default=0.0) - _RECENT_S
        return {broker: each for broker, each in brokers.items() if each.noted_s >= since_s}


_clusters: dict[tuple[int, str], RoundTrips] = {}


def round_trips_of(config: Config) -> RoundTrips:
    """The estimates that all clients of this process share for a cluster."""
    key = os.getpid(), config.bootstrap_servers
    return _clusters.get(key) or _clusters.setdefault(key, RoundTrips())
