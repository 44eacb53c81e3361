"""Chooses the agents of the audit's rounds, from a few records of the index at a time."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import closing

from headwater.kafka.offsets import offset_of
from headwater.recovery.log_reader import LogReader

AGENTS_A_ROUND = 500
RECORDS_A_ROUND = 8192
"""The most records that are read to find them; also how far back a change counts as recent."""


class IndexCursors:
    """Two offsets in each partition of the index: one follows its end, and one sweeps it from the
    start. Changes that the first one skips are left to the sweep. For one thread.
    """

    def __init__(self, log: LogReader) -> None:
        self._index = log.near.topic("index")
        self._changed: dict[int, int] = {}
        self._unswept: dict[int, range] = {}
        self._changed_last = self._swept_last = -1
        self._unchanged: set[int] = set()
        self._first: set[int] = set()
        self._resting: set[int] = set()
        """Partitions whose present sweep is the last one, until :meth:`sweep_again`."""

    def expect_changes(self, partitions: Collection[int]) -> None:
        """These partitions may have grown. Others are not asked once they were read to the end."""
        self._unchanged.difference_update(partitions)

    def pass_over(self, partitions: Collection[int]) -> None:
        """These partitions have no agents yet."""
        self._unchanged.update(partitions)
        self._resting.update(partitions)

    def sweep_again(self, partitions: Collection[int]) -> None:
        """Have another sweep of these partitions begin after this call."""
        self._resting.difference_update(partitions)

    def sweep_first(self, partitions: Collection[int]) -> None:
        """The same; partitions whose sweep has ended do not wait for their turn."""
        self._first |= {p for p in partitions if p in self._resting and not self._unswept.get(p)}
        self.sweep_again(partitions)

    def next_changed(self, partitions: Collection[int]) -> tuple[int, list[str]]:
        """The next of these partitions, and agents that have changed since its last turn."""
        number = self._changed_last = _after(self._changed_last, partitions)
        if number in self._unchanged:
            return number, []
        first, end = self._index.range(number)
        start = max(first, min(self._changed.get(number, 0), end), end - RECORDS_A_ROUND)
        ids, self._changed[number] = self._read(number, start, end)
        if self._changed[number] == end:
            self._unchanged.add(number)
        return number, ids

    def next_of_all(self, partitions: Collection[int]) -> tuple[int, list[str]]:
        """The next of these partitions, and its next agents, whether they have changed or not."""
        if urgent := self._first.intersection(partitions):
            self._first.remove(number := _after(self._swept_last, urgent))
        else:
            number = self._swept_last = _after(self._swept_last, partitions)
        begins = not self._unswept.get(number)
        if begins and number in self._resting:
            return number, []
        first, end = self._index.range(number)
        # A sweep ends where the partition did at its start: the index may grow faster.
        left = self._unswept.get(number) or range(first, end)
        end = min(end, left.stop)
        ids, after = self._read(number, max(first, left.start), end)
        self._unswept[number] = range(after, end)
        if begins:
            self._resting.add(number)
        return number, ids

    def _read(self, number: int, start: int, end: int) -> tuple[list[str], int]:
        """The agents of the first records in a range, and the offset at which to continue."""
        keys: set[bytes] = set()
        after = end
        with closing(self._index.scan(number, start, end)) as records:
            for count, record in enumerate(records):
                if len(keys) == AGENTS_A_ROUND or count == RECORDS_A_ROUND:
                    after = offset_of(record)
                    break
                key = record.key()
                if key and not key.startswith(b"!") and record.value() is not None:
                    keys.add(key)
        return sorted(key.decode(errors="replace") for key in keys), after


def _after(last: int, partitions: Collection[int]) -> int:
    return min((each for each in partitions if each > last), default=min(partitions))
