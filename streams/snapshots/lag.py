"""End offsets of partitions, and detection of starved and stalled reads.

A fetch lists the partitions in turn, and the first one with a backlog fills the whole response. But
whenever librdkafka's queue was full, its turns begin at the first partition again. So during a
backlog the last partitions *starve*, unless the others are paused for a moment.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import Executor, Future
from typing import NamedTuple

from headwater.errors import HeadwaterError

log = logging.getLogger("headwater.compactor")


BACKLOG_EVENTS = 1000
"""A partition is behind if more records than this are unread. While agents write, some are."""
_STARVED_CALLS = 3  # not fewer, because a pause discards what was fetched ahead
_YIELDED_CALLS = 2
_STALLED_CALLS = 10


class _Standstill(NamedTuple):
    """A partition has been at ``offset`` for this many ``calls`` of :meth:`Lag.stalled`."""

    offset: int
    calls: int


class Lag:
    """Keeps the last known end offsets of partitions in ``ends``.

    ``ends_of`` returns the end offsets of the given partitions, as far as their leaders answer. It
    may block.
    """

    def __init__(self, ends_of: Callable[[Collection[int]], Mapping[int, int]]) -> None:
        self.ends: dict[int, int] = {}
        self._ends_of = ends_of
        self._refreshing: Future[None] | None = None
        self._standstills: dict[int, _Standstill] = {}

    def refresh(self, pool: Executor, numbers: Iterable[int]) -> None:
        """Update the ends in ``pool``, unless an earlier update is still running."""
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = pool.submit(self._update_ends, tuple(numbers))

    def _update_ends(self, numbers: Collection[int]) -> None:
        try:
            self.ends.update(self._ends_of(numbers))
        except HeadwaterError as error:
            log.debug("end offsets of events not updated: %s", error)

    def stalled(self, next_offsets: Mapping[int, int | None]) -> list[int]:
        """Partitions behind their end that have not advanced for ten calls in a row.

        The compactor calls this about once a second, and seeks in these partitions to restart their
        fetching. The count of a returned partition begins again. That of a starved one is set back
        whenever one that has waited as long gets its turn.
        """
        stalled = []
        earlier = self._standstills
        self._standstills = {}
        served = (e for n, e in earlier.items() if next_offsets.get(n) not in (None, e.offset))
        longest_served = max((each.calls for each in served), default=0)
        for number, offset in next_offsets.items():
            if offset is None or offset >= self.ends.get(number, 0):
                continue
            last = earlier.get(number, _Standstill(offset, 0))
            calls = last.calls + 1 if last.offset == offset else 0
            if last.calls <= longest_served:
                calls = min(calls, _STARVED_CALLS)
            if calls >= _STALLED_CALLS:
                stalled.append(number)
            else:
                self._standstills[number] = _Standstill(offset, calls)
        return stalled

    def yielding(self, next_offsets: Mapping[int, int | None]) -> set[int]:
        """The partitions with a backlog that must pause until the next call, so that starved ones
        are fetched. Call it after each call of :meth:`stalled`, with all partitions.

        A pause that helps no partition soon ends, since those may lack a leader.
        """
        starved = {n: e.calls for n, e in self._standstills.items() if e.calls >= _STARVED_CALLS}
        if all(calls >= _STARVED_CALLS + _YIELDED_CALLS for calls in starved.values()):
            return set()
        return {
            number
            for number, offset in next_offsets.items()
            if offset is not None and self.ends.get(number, 0) - offset > BACKLOG_EVENTS
        } - starved.keys()

    def forget(self, number: int) -> None:
        """Remove a partition that this instance no longer has."""
        self.ends.pop(number, None)
