"""A cache of tails: the events of a partition after the compactor's position.

While the compactor is behind, each recovery has to find its agent's few events among all the newest
ones of a partition. A process that takes over many agents would read the same tail for each.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from sys import maxsize

from confluent_kafka import Message

from headwater.concurrency.locks import SafeLock
from headwater.kafka.offsets import offset_of

# Memory of an event besides its value.
_OVERHEAD_BYTES = 400


@dataclass(slots=True)
class _CachedTail:
    """All events of a partition from offset ``start`` to before ``end``."""

    start: int
    end: int
    events: list[Message] = field(default_factory=list)
    size_bytes: int = 0


class TailCache:
    """Keeps the beginnings of the most recently used tails, up to about ``limit_bytes`` in all.

    A tail is cached only when it is read for the second time, because keeping 5 MB takes a third of
    the time of reading them. Offsets are never reused, and readers see only what all in-sync
    replicas have, so a cached event never becomes outdated. Thread-safe.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._tails: OrderedDict[int, _CachedTail] = OrderedDict()
        """By partition, least recently used first."""
        self._read_until: dict[int, int] = {}
        """Where the last read of each partition ended, whether or not it was cached."""
        self._lock = SafeLock()

    def find(
        self, partition: int, keys: Collection[bytes] | None, start: int, until: int | None
    ) -> tuple[list[Message], int]:
        """The cached events of some agents (None: of all), and the offset where reading has to
        continue. The range is from ``start``, the compactor's position, to before ``until``.
        """
        stop = maxsize if until is None else until
        with self._lock:
            tail = self._tails.pop(partition, None)
            if tail is None or not tail.start <= start <= tail.end:
                return [], start
            if start > tail.start:  # the compactor has advanced, so older events are not needed
                kept = tail.events[bisect_left(tail.events, start, key=offset_of) :]
                tail = _CachedTail(start, tail.end, kept, _size_of(kept))
            self._tails[partition] = tail
            events = [
                event
                for event in tail.events
                if (keys is None or event.key() in keys) and offset_of(event) < stop
            ]
            return events, min(tail.end, stop)

    def known_until(self, partition: int, start: int) -> int:
        """The offset after the cached events from ``start`` on; ``start`` if there are none."""
        with self._lock:
            tail = self._tails.get(partition)
            if tail is not None and tail.start <= start <= tail.end:
                return tail.end
            return start

    def add(self, partition: int, start: int, batch: Sequence[Message]) -> None:
        """Cache a batch that was read from ``start`` on, if it continues the cached tail."""
        with self._lock:
            tail = self._tails.get(partition)
            was_read_before = start < self._read_until.get(partition, 0)
            if tail is None and was_read_before:
                tail = _CachedTail(start, start)
            self._read_until[partition] = after(batch[-1])
            if tail is None or tail.end != start:
                return
            if tail.size_bytes >= self._limit_bytes:
                return
            # The tail is out of the cache while it changes, so that an exception cannot leave it
            # there half updated.
            self._tails.pop(partition, None)
            tail.events += batch
            tail.end = after(batch[-1])
            tail.size_bytes += _size_of(batch)
            self._tails[partition] = tail
            while len(self._tails) > 1 and self._total_bytes() > self._limit_bytes:
                self._tails.popitem(last=False)

    def _total_bytes(self) -> int:
        return sum(tail.size_bytes for tail in self._tails.values())

    def clear(self) -> None:
        """Forget everything."""
        with self._lock:
            self._tails.clear()
            self._read_until.clear()


def after(message: Message) -> int:
    """The offset after a record."""
    return offset_of(message) + 1


def _size_of(events: Sequence[Message]) -> int:
    return sum([len(event.value() or b"") for event in events]) + _OVERHEAD_BYTES * len(events)
