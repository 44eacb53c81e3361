"""Barriers: empty records that mark the true end of a partition.

A barrier's offset is higher than that of every record that was acknowledged before it was sent. The
end offset that a leader reports gives no such guarantee, since an isolated broker has an old one.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from math import inf

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.threads import pause
from headwater.errors import HeadwaterError, Unavailable
from headwater.kafka.errors import UnprovenDelivery
from headwater.kafka.health.quotas import quota_clause
from headwater.kafka.produce.delivery import DeliveryReport
from headwater.kafka.topics.guard import SeenEnds
from headwater.log.records import READERS, RecordType
from headwater.producer.publish.markers import outside_record
from headwater.producer.sessions.context import Context

_REMEMBERED = 8
_RESEND_PAUSE_S = 0.005


class Barrier(DeliveryReport):
    """The delivery report of a barrier, and the time when the barrier was sent."""

    __slots__ = ("lost", "sent_s")

    def __init__(self, sent_s: float) -> None:
        super().__init__("appending a barrier")
        self.sent_s = sent_s
        self.lost = False
        """Whether no report will come: the buffer was full, or a signal's exception replaced it."""


class Barriers:
    """Appends barriers. A partition has one in flight at a time, which waiting callers share.
    Thread-safe.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._lock = SafeLock()
        self._ends: SeenEnds = {}
        self._sent: dict[int, tuple[Barrier, ...]] = {}
        """For each partition the newest barrier, then the last acknowledged ones before it."""

    def append(self, partition: int, deadline_s: float) -> Barrier:
        """Return a barrier that was sent after this call began, once all in-sync replicas have it.

        Raises :class:`Unavailable` at ``deadline_s``, on the monotonic clock.
        """
        return self.append_all([partition], deadline_s)[partition]

    def append_all(self, partitions: Iterable[int], deadline_s: float) -> dict[int, Barrier]:
        """:meth:`append` for several partitions, whose barriers are sent together."""
        # For each partition that lacks a result: its newest barrier that cannot be the result.
        too_early = {partition: self._newest(partition) for partition in partitions}
        results: dict[int, Barrier] = {}
        while too_early and time.monotonic() < deadline_s:
            sent = {
                partition: self._sent_after(partition, early)
                for partition, early in too_early.items()
            }
            for partition, barrier in sent.items():
                is_reported = self._await(barrier, deadline_s)
                if not is_reported or barrier is too_early[partition]:
                    continue
                if isinstance(barrier.error, UnprovenDelivery):
                    too_early[partition] = barrier  # it has no offset, but the next one will
                    continue
                if barrier.error is not None:
                    self._context.publisher.check_rights()
                    raise barrier.error
                topic = self._context.config.topic("events")
                guard = self._context.recovery.guard
                # An offset below an earlier barrier's makes the guard check for a recreated topic.
                guard.saw_ends(self._ends, topic, {partition: barrier.offset})
                results[partition] = barrier
                del too_early[partition]
        if too_early:
            raise Unavailable(
                f"events[{min(too_early)}]: the brokers did not acknowledge a barrier in time, "
                f"perhaps because most replicas are out of reach{quota_clause()}; try again"
            )
        return results

    def _sent_after(self, partition: int, early: Barrier | None) -> Barrier:
        """A barrier that was sent after ``early``, or ``early`` itself while it is in flight."""
        with self._lock:
            barrier = self._newest(partition)
            if barrier is None or barrier is early or barrier.lost:
                return self.renew(partition)
            return barrier

    def _await(self, barrier: Barrier, deadline_s: float) -> bool:
        """Wait for the barrier's report, and return whether it came in time."""
        timeout_s = max(0.0, deadline_s - time.monotonic())
        self._context.publisher.wait(lambda: barrier.done or barrier.lost, timeout_s)
        # The publisher gives up before the deadline only if no report can come any more.
        if not barrier.done and time.monotonic() < deadline_s:
            barrier.lost = True
            pause(_RESEND_PAUSE_S)
        return barrier.done

    def renew(self, partition: int) -> Barrier:
        """Send a barrier unless one is in flight, and do not wait for it."""
        with self._lock:
            newest = self._newest(partition)
            if newest is None or newest.done or newest.lost:
                return self._send(partition)
            return newest

    def since(self, partition: int, moment_s: float) -> Barrier | None:
        """The oldest remembered barrier that was sent at this moment or later, and acknowledged.

        It follows every record that was acknowledged before the moment, so a causal read can use it
        instead of appending another.
        """
        for barrier in reversed(self._acknowledged(partition)):
            if barrier.sent_s >= moment_s:
                return barrier
        return None

    def age_s(self, partition: int, end: float) -> float:
        """The maximum age of a state that includes every record below ``end``; inf if unknown."""
        for barrier in self._sent.get(partition, ()):
            if 0 <= barrier.offset <= end:
                return suspended_clock() - barrier.sent_s
        return inf

    def _newest(self, partition: int) -> Barrier | None:
        return next(iter(self._sent.get(partition, ())), None)

    def _acknowledged(self, partition: int) -> list[Barrier]:
        return [barrier for barrier in self._sent.get(partition, ()) if barrier.offset >= 0]

    def _send(self, partition: int) -> Barrier:
        value = outside_record(self._context.lease, READERS, RecordType.BARRIER)
        barrier = Barrier(suspended_clock())
        # It is noted before it is sent. So if a caller did not see it when its call began, the
        # barrier was sent after that, and can serve the call.
        self._sent[partition] = (barrier, *self._acknowledged(partition)[:_REMEMBERED])
        try:
            self._context.publisher.send(partition, READERS.encode(), value, barrier, block=False)
        except BufferError:
            barrier.lost = True
        except HeadwaterError as error:
            barrier.fail(error)
        return barrier
