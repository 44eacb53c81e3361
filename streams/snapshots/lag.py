"""End offsets of partitions, and detection of stalled reads."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import Executor, Future

from headwater.errors import HeadwaterError

log = logging.getLogger("headwater.compactor")


_PATIENCE = 10  # calls; during a large backlog a partition may have to wait for seconds


class Lag:
    """``ends`` are the last known end offsets. ``ask`` returns those of some partitions, as far
    as their leaders answer; it may block.
    """

    def __init__(self, ask: Callable[[Collection[int]], Mapping[int, int]]) -> None:
        self.ends: dict[int, int] = {}
        self._ends_of = ask
        self._looking: Future[None] | None = None
        self._waited: dict[int, tuple[int, int]] = {}

    def look(self, pool: Executor, numbers: Iterable[int]) -> None:
        """Update the ends in ``pool``, unless an earlier update is still running."""
        if self._looking is None or self._looking.done():
            self._looking = pool.submit(self._ask, tuple(numbers))

    def _ask(self, numbers: Collection[int]) -> None:
        try:
            self.ends.update(self._ends_of(numbers))
        except HeadwaterError as error:
            log.debug("end offsets of events not updated: %s", error)

    def stalled(self, next_offsets: Mapping[int, int | None]) -> list[int]:
        """Partitions behind their end that have not advanced for ten calls in a row."""
        halted = []
        waited = self._waited
        self._waited = {}
        for number, offset in next_offsets.items():
            if offset is None or offset >= self.ends.get(number, 0):
                continue
            before, looks = waited.get(number, (offset, 0))
            looks = looks + 1 if before == offset else 0
            if looks >= _PATIENCE:
                halted.append(number)
            else:
                self._waited[number] = (offset, looks)
        return halted

    def forget(self, number: int) -> None:
        """Remove a partition that this instance no longer has."""
        self.ends.pop(number, None)
