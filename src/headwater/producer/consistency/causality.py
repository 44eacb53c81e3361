"""The causal past of a process: of all that it has read and changed."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator

from confluent_kafka import KafkaError, Message

from headwater.concurrency.clock import Clock, suspended_clock
from headwater.log.causal_past import PAST_HEADER, CausalPast
from headwater.recovery import Failed, Recovered

Delivered = Callable[[KafkaError | None, Message], None]
Headers = list[tuple[str, str | bytes | None]]

_NOTHING = CausalPast()


class Causality:
    """Shared by a connection's reads and sessions. Its changes carry it to other processes."""

    def __init__(self, clock: Clock = suspended_clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._carried: dict[int, CausalPast] = {}
        """For each partition, the past that an acknowledged record there has carried."""
        self.past = _NOTHING

    def add(self, past: CausalPast) -> None:
        """Something with this past was read."""
        with self._lock:
            self.past = self.past.merged(past)

    def saw(self, partition: int, next_offset: int) -> None:
        """A record was written or read whose own past is known."""
        if next_offset <= self.past.offsets.get(partition, 0):
            return
        with self._lock:
            before, self.past = self.past, self.past.after_record(partition, next_offset)
            if self._carried.get(partition) is before:  # which this is no news for
                self._carried[partition] = self.past

    def recovered(self, partition: int, next_offset: int) -> None:
        """A state was read that does not say what it depends on. In its own partition, that
        precedes ``next_offset``.
        """
        self.add(CausalPast({partition: next_offset}, self._clock(), frozenset({partition})))

    def noting(self, found: Iterable[Recovered | Failed]) -> Iterator[Recovered | Failed]:
        """The same results, each noted as :meth:`recovered`. They come partition by partition."""
        partition = -1
        for each in found:
            if isinstance(each, Recovered) and each.partition != partition:
                partition = each.partition  # all of them were read up to the same record
                self.recovered(partition, each.next_offset)
            yield each

    def after_barrier(self, partition: int, next_offset: int, sent_s: float) -> None:
        """``next_offset`` is behind all that the partition had acknowledged before ``sent_s``."""
        with self._lock:
            self.past = self.past.after_barrier(partition, next_offset, sent_s)

    def headers(self, partition: int) -> Headers:
        """The headers of a change in a transaction: what is new since the last acknowledged change
        in the partition.
        """
        new = self.past.since(self._carried.get(partition, _NOTHING), partition)
        return [] if new is None else [(PAST_HEADER, new.encode())]

    def stamp(self, partition: int, delivered: Delivered) -> tuple[Headers | None, Delivered]:
        """The headers of the next change in a partition, and what takes its delivery report.

        A change carries what is new since the last acknowledged one there: usually nothing.
        """
        past, carried = self.past, self._carried.get(partition, _NOTHING)
        if past is carried:
            return None, delivered
        headers = self.headers(partition)
        if not headers:
            self._carried[partition] = past
            return None, delivered

        def report(error: KafkaError | None, message: Message) -> None:
            if error is None:
                self._carried[partition] = past
            delivered(error, message)

        return headers, report
