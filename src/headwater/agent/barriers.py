"""Barriers: empty records whose offset is behind all that was acknowledged before they were sent.

The end that a partition's leader names does not prove that: an isolated broker has an old one.
"""

from __future__ import annotations

import threading
import time
from math import inf

from headwater.agent.context import Context
from headwater.agent.notes import outside_record
from headwater.clock import suspended_clock
from headwater.errors import HeadwaterError, Unavailable
from headwater.kafka.delivery import DeliveryReport
from headwater.kafka.errors import UnprovenDelivery
from headwater.kafka.guard import SeenEnds
from headwater.kafka.quotas import quota_clause
from headwater.log.records import READERS, Kind
from headwater.threads import pause

_REMEMBERED = 8
_AGAIN_S = 0.005


class Barrier(DeliveryReport):
    """The delivery report of a barrier, and when that was sent."""

    __slots__ = ("lost", "sent_s")

    def __init__(self, sent_s: float) -> None:
        super().__init__("appending a barrier")
        self.sent_s = sent_s
        self.lost = False
        """No report will come: the buffer was full, or a signal's exception took its place."""


class Barriers:
    """Appends barriers, in each partition one at a time: callers that wait together share one.
    Thread-safe.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._lock = threading.RLock()
        self._ends: SeenEnds = {}
        self._sent: dict[int, tuple[Barrier, ...]] = {}
        """For each partition the newest barrier, then the last acknowledged ones before it."""

    def append(self, partition: int, deadline_s: float) -> Barrier:
        """A barrier that was sent after this call began, once all in-sync replicas have it.

        Raises :class:`Unavailable` at ``deadline_s``, on the monotonic clock.
        """
        too_early = self._newest(partition)
        while (left_s := deadline_s - time.monotonic()) > 0:
            with self._lock:
                barrier = self._newest(partition)
                if barrier is None or barrier is too_early or barrier.lost:
                    barrier = self.renew(partition)
            if self._await(barrier, left_s) and barrier is not too_early:
                if isinstance(barrier.error, UnprovenDelivery):
                    too_early = barrier  # the next one will have an offset
                    continue
                if barrier.error is not None:
                    self._context.publisher.check_rights()
                    raise barrier.error
                guard, topic = self._context.recovery.guard, self._context.config.topic("events")
                guard.saw_end(self._ends, topic, partition, barrier.offset)
                return barrier
        raise Unavailable(
            f"events[{partition}]: the brokers did not acknowledge a barrier in time, perhaps "
            f"because most replicas are out of reach{quota_clause()}; try again"
        )

    def _await(self, barrier: Barrier, timeout_s: float) -> bool:
        """Whether the barrier's report has come in time."""
        deadline_s = time.monotonic() + timeout_s
        self._context.publisher.wait(lambda: barrier.done or barrier.lost, timeout_s)
        if not barrier.done and time.monotonic() < deadline_s:
            barrier.lost = True
            pause(_AGAIN_S)
        return barrier.done

    def renew(self, partition: int) -> Barrier:
        """Send a barrier unless one is in flight, and do not wait for it."""
        with self._lock:
            newest = self._newest(partition)
            if newest is None or newest.done or newest.lost:
                return self._send(partition)
            return newest

    def since(self, partition: int, moment_s: float) -> Barrier | None:
        """The first known barrier that was sent at this moment or later."""
        known = self._known(partition)
        return next((each for each in reversed(known) if each.sent_s >= moment_s), None)

    def age_s(self, partition: int, end: float) -> float:
        """How old a state is at most that includes every record below ``end``; inf if unknown."""
        for barrier in self._sent.get(partition, ()):
            if 0 <= barrier.offset <= end:
                return suspended_clock() - barrier.sent_s
        return inf

    def _newest(self, partition: int) -> Barrier | None:
        return next(iter(self._sent.get(partition, ())), None)

    def _known(self, partition: int) -> list[Barrier]:
        return [each for each in self._sent.get(partition, ()) if each.offset >= 0]

    def _send(self, partition: int) -> Barrier:
        value = outside_record(self._context.lease, READERS, Kind.BARRIER)
        barrier = Barrier(suspended_clock())
        # Noted before it is sent: a caller that has not seen it began before it was sent.
        self._sent[partition] = (barrier, *self._known(partition)[:_REMEMBERED])
        try:
            self._context.publisher.send(partition, READERS.encode(), value, barrier, block=False)
        except BufferError:
            barrier.lost = True
        except HeadwaterError as error:
            barrier.fail(error)
        return barrier
