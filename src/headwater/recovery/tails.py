"""Events after the compactor's positions, kept so that recoveries of several agents read them once.

While the compactor is behind, each recovery needs its agent's few events among all of a partition's
newest ones. A process that takes agents over needs the same ones for each of them.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from sys import maxsize

from confluent_kafka import Message

from headwater.kafka.offsets import offset_of

# Memory of an event besides its value.
_OVERHEAD_BYTES = 400


@dataclass(slots=True)
class _Tail:
    """All events of a partition from offset ``start`` to before ``end``."""

    start: int
    end: int
    events: list[Message] = field(default_factory=list)
    size_bytes: int = 0


class TailCache:
    """The beginnings of tails, together up to about ``limit_bytes``, those that were used last.

    Keeps what is read for the second time: keeping 5 MB takes a third of the time of reading them.
    Offsets are never reused, and readers see only what all in-sync replicas have, so an event that
    was read stays true. Thread-safe.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._tails: OrderedDict[int, _Tail] = OrderedDict()
        self._read: dict[int, int] = {}  # how far each partition was read
        self._lock = threading.Lock()

    def find(
        self, partition: int, keys: Collection[bytes] | None, start: int, until: int | None
    ) -> tuple[list[Message], int]:
        """The known events of these agents (None: of all) from ``start``, the compactor's position,
        to before ``until``; and the offset where reading has to continue.
        """
        stop = maxsize if until is None else until
        with self._lock:
            tail = self._tails.pop(partition, None)
            if tail is None or not tail.start <= start <= tail.end:
                return [], start
            if start > tail.start:
                left = tail.events[bisect_left(tail.events, start, key=offset_of) :]
                tail = _Tail(start, tail.end, left, _size_of(left))
            self._tails[partition] = tail
            found = [
                event
                for event in tail.events
                if (keys is None or event.key() in keys) and offset_of(event) < stop
            ]
            return found, min(tail.end, stop)

    def known_until(self, partition: int, start: int) -> int:
        """The offset where reading from ``start`` has to continue."""
        with self._lock:
            tail = self._tails.get(partition)
            return tail.end if tail is not None and tail.start <= start <= tail.end else start

    def add(self, partition: int, start: int, batch: Sequence[Message]) -> None:
        """Keep the events that were read from ``start`` on, if they continue what is known."""
        with self._lock:
            tail = self._tails.get(partition)
            if tail is None and start < self._read.get(partition, 0):
                tail = _Tail(start, start)
            self._read[partition] = after(batch[-1])
            if tail is None or tail.end != start or tail.size_bytes >= self._limit_bytes:
                return
            self._tails.pop(partition, None)  # in case an exception comes before it is complete
            tail.events += batch
            tail.end = after(batch[-1])
            tail.size_bytes += _size_of(batch)
            self._tails[partition] = tail
            while (
                len(self._tails) > 1
                and sum(each.size_bytes for each in self._tails.values()) > self._limit_bytes
            ):
                self._tails.popitem(last=False)

    def clear(self) -> None:
        """Forget everything."""
        with self._lock:
            self._tails.clear()
            self._read.clear()


def after(message: Message) -> int:
    """The offset after a record."""
    return offset_of(message) + 1


def _size_of(events: Sequence[Message]) -> int:
    return sum([len(event.value() or b"") for event in events]) + _OVERHEAD_BYTES * len(events)
