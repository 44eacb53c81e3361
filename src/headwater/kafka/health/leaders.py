"""Asking for the leaders of partitions, without adding to the work of brokers that are only slow.

A client sends a request for metadata to the broker that it used last, which serves the requests of
one connection in turn. A request that its caller gave up stays there until it is answered, or until
the client disconnects after ``REQUEST_TIMEOUT_S``.
"""

from __future__ import annotations

import logging
import math
import time
from typing import Any

from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import TopicMetadata

from headwater.concurrency.clock import jittered
from headwater.concurrency.locks import SafeLock
from headwater.kafka.health.round_trips import REQUEST_TIMEOUT_S, Latency, RoundTrips

log = logging.getLogger("headwater.kafka")

_CONNECTING_TRIPS = 4
"""Before a connection's first request: TCP, versions, and a login or the bootstrap."""
_SILENCE_S = 0.05
# A controller needs up to a second to name a new leader, and each gap comes on top of that.
_GAP_SHARE, _LONGEST_GAP_S = 1 / 8, 0.5
_ANSWER_S, _LONGEST_ANSWER_S = 0.25, 1.0


class KnownLeaders:
    """The leaders that one client was told, and how long it should wait for each of them."""

    def __init__(self, round_trips: RoundTrips) -> None:
        self.round_trips = round_trips
        self._leaders: dict[str, dict[int, int]] = {}
        self._connected: set[int] = set()
        self.trusted_until_s: dict[str, float] = {}
        """By topic: until when requests for offsets need no look-up, unless one fails."""
        self.is_cut_off = False
        """Whether the last look-up found no connection, so that no request is under way."""

    def leader(self, topic: str, partition: int) -> int | None:
        """The id of a partition's leader, if it has one and that is known."""
        return self._leaders.get(topic, {}).get(partition)

    def patience_s(self, least_s: float, trips: float = 1, broker: int | None = None) -> float:
        """As that of :class:`RoundTrips`, with the time to connect; a request timeout at most."""
        is_connected = bool(self._connected) if broker is None else broker in self._connected
        trips += 0 if is_connected else _CONNECTING_TRIPS
        return min(self.round_trips.patience_s(least_s, trips, broker), REQUEST_TIMEOUT_S)

    def longest_wait_s(self, least_s: float, left_s: float) -> float:
        """``left_s``, but only the time to connect for a client that is cut off: it may be
        stranded, which its owner checks between calls.
        """
        return max(least_s, min(left_s, self.patience_s(least_s)) if self.is_cut_off else left_s)

    def answered(self, broker: int | None, seconds: float, requests: int = 1) -> None:
        """A broker has answered ``requests`` that this client sent together, after ``seconds``."""
        self.is_cut_off = False
        if broker is None or broker < 0:  # a bootstrap server has no id
            return
        if broker in self._connected:
            self.round_trips.note(broker, seconds, requests)
        else:  # it may have been connected already, or have needed TLS and a login twice
            self._connected.add(broker)
            self.round_trips.note_guess(broker, seconds / (1 + _CONNECTING_TRIPS))

    def look_up(self, client: Any, topic: str, timeout_s: float) -> TopicMetadata:
        """Ask for a topic's leaders, which the client then uses. Raises as ``list_topics`` does."""
        began_s = time.monotonic()
        try:
            cluster = client.list_topics(topic, timeout=timeout_s)
        except KafkaException as error:
            self.is_cut_off = not _is_unanswered(error)
            if self.is_cut_off:
                self._connected.clear()
            else:
                self.round_trips.note_timeout(timeout_s)
            raise
        self.answered(cluster.orig_broker_id, time.monotonic() - began_s)
        found: TopicMetadata = cluster.topics[topic]
        partitions = found.partitions.values()
        self._leaders[topic] = {each.id: each.leader for each in partitions if each.leader >= 0}
        return found


def _is_unanswered(error: KafkaException) -> bool:
    """Whether a request for metadata was sent, and may still be under way. Without a connection it
    is not sent, and fails with another code.
    """
    return bool(error.args[0].code() == KafkaError._TIMED_OUT)


class LeaderSearch:
    """Asks for leaders, for a client that has waited longer than is usual: one of them may have
    moved, and the client by itself looks only later. Halves the time until the first
    acknowledgement after a broker was killed.

    However many threads wait, one request at most is under way.
    """

    def __init__(self, client: Any, round_trips: RoundTrips) -> None:
        self.known = KnownLeaders(round_trips)
        self._client = client
        self._waits = Latency()
        """Of writes and fetches, which can be slow on a broker that answers others at once."""
        self._asking = SafeLock()
        self._due_s = self._under_way_until_s = -math.inf

    def answered(self, seconds: float) -> None:
        """A wait has ended after ``seconds``."""
        self._waits.note(seconds)

    def waited(self, topic: str, seconds: float) -> None:
        """No answer for ``seconds``; called repeatedly during one wait."""
        if seconds < _SILENCE_S or time.monotonic() < self._due_s:
            return
        usual_s = _SILENCE_S + 3 * self._waits.usual_s
        if seconds < max(usual_s, self.known.patience_s(_SILENCE_S)):
            return
        self._due_s = time.monotonic() + REQUEST_TIMEOUT_S  # other threads need not wait meanwhile
        try:
            self.ask(topic)
        finally:
            gap_s = min(max(_SILENCE_S, seconds * _GAP_SHARE), _LONGEST_GAP_S)
            self._due_s = time.monotonic() + jittered(self.known.patience_s(gap_s))

    def ask(self, topic: str) -> None:
        """Ask now, unless a request is under way, and wait briefly. The client also uses an answer
        that comes later.
        """
        with self._asking:
            if (began_s := time.monotonic()) < self._under_way_until_s:
                return
            # Not by the peak, which a frozen broker raises: the caller may have heartbeats to send.
            slowest = self.known.round_trips.slowest()
            timeout_s = _ANSWER_S + (2 * slowest.seconds if slowest else 0.0)
            try:
                self.known.look_up(self._client, topic, min(timeout_s, _LONGEST_ANSWER_S))
            except KafkaException as error:  # only asked to hasten the client's own retries
                log.debug("no metadata: %s", error)
                if _is_unanswered(error):
                    self._under_way_until_s = began_s + REQUEST_TIMEOUT_S
