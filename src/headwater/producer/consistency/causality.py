"""The causal past of a process: the offsets of all that it has read and changed."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from confluent_kafka import KafkaError, Message

from headwater.concurrency.clock import Clock, suspended_clock
from headwater.concurrency.locks import SafeLock
from headwater.log.causal_past import PAST_HEADER, CausalPast
from headwater.recovery import Failed, Recovered

Delivered = Callable[[KafkaError | None, Message], None]
Headers = list[tuple[str, str | bytes | None]]

_NOTHING = CausalPast()


class Causality:
    """The past that a connection's reads and sessions share. The headers of its changes carry that
    past to other processes.
    """

    def __init__(self, clock: Clock = suspended_clock) -> None:
        self._clock = clock
        self._lock = SafeLock()
        self._carried: dict[int, CausalPast] = {}
        """For each partition, the past that an acknowledged record there has carried."""
        self.past = _NOTHING
        """Replaced, never edited. So it can be read without the lock, and compared by identity."""

    def add(self, past: CausalPast) -> None:
        """Merge in the past of something that this process has read."""
        with self._lock:
            self.past = self.past.merged(past)

    def saw(self, partition: int, next_offset: int) -> None:
        """Note that this process wrote or read a record whose own past it knows."""
        if next_offset <= self.past.offsets.get(partition, 0):
            return
        with self._lock:
            before = self.past
            self.past = before.after_record(partition, next_offset)
            # A partition's readers see its records in order, so no header need name this one.
            if self._carried.get(partition) is before:
                self._carried[partition] = self.past

    def recovered(self, partition: int, next_offset: int) -> None:
        """Note that this process read a state whose dependencies are unknown.

        In the state's own partition, they precede ``next_offset``. In the others, they were
        acknowledged before this moment.
        """
        self.add(CausalPast({partition: next_offset}, self._clock(), frozenset({partition})))

    def noting(self, results: Iterable[Recovered | Failed]) -> Iterator[Recovered | Failed]:
        """Pass on results, and call :meth:`recovered` for them. They must come by partition."""
        partition = -1
        for result in results:
            # Once is enough: all agents of a partition were read up to the same record.
            if isinstance(result, Recovered) and result.partition != partition:
                partition = result.partition
                self.recovered(partition, result.next_offset)
            yield result

    def after_barrier(self, partition: int, next_offset: int, sent_s: float) -> None:
        """Note that all records acknowledged before ``sent_s`` precede ``next_offset``."""
        with self._lock:
            self.past = self.past.after_barrier(partition, next_offset, sent_s)

    def headers(self, partition: int) -> Headers:
        """The headers that carry what is new since the last acknowledged change in the partition.

        A transaction uses them directly; other changes go through :meth:`stamp`.
        """
        new = self.past.since(self._carried.get(partition, _NOTHING), partition)
        return [] if new is None else [(PAST_HEADER, new.encode())]

    def stamp(self, partition: int, delivered: Delivered) -> tuple[Headers | None, Delivered]:
        """The headers of the next change in a partition, and the callback for its delivery report.

        A change carries what is new since the last acknowledged change there: usually nothing.
        """
        past = self.past
        if past is self._carried.get(partition, _NOTHING):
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
