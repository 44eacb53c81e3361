"""Chooses the agents of the audit's rounds, from a few records of the index at a time."""

from __future__ import annotations

import random
from collections.abc import Collection, Mapping
from contextlib import closing
from dataclasses import dataclass, field

import msgspec
from msgspec.structs import replace

from headwater.concurrency.clock import wall_ms
from headwater.kafka.consume.reader import TopicReader
from headwater.kafka.offsets import offset_of
from headwater.log.lifecycle.entry import LIFE_KEY, life_in
from headwater.log.snapshots.full_and_incremental import OWNER_KEY, POSITION_KEY
from headwater.log.snapshots.index_pages import is_paged
from headwater.recovery.log_reader import LogReader

AGENTS_A_ROUND = 500
RECORDS_A_ROUND = 8192
"""The most records that are read to find them; also how far back a change counts as recent."""
LATE_MS = 4 * 3_600_000
"""A sweep that has lasted so long gets more CPU time."""
_FULL_MS = 300_000
_LARGE = 8192
_ATTEMPTS = 3


class SweepPosition(msgspec.Struct, frozen=True, kw_only=True):
    """A sweep has yet to read from ``offset`` to ``end``, and then from the partition's start to
    ``rest``. ``covered_at`` is when the last complete one began, or else the first; in ms since
    1970. It ``has_gaps`` if a round was left out. Unless it ``is_full``, it only checks states.
    """

    offset: int = 0
    end: int = 0
    rest: int = 0
    began_at: int = 0
    covered_at: int = 0
    has_gaps: bool = False
    is_full: bool = True

    @property
    def is_over(self) -> bool:
        """Whether nothing is left to read."""
        return self.offset >= self.end and not self.rest


@dataclass(slots=True)
class IndexPortion:
    """A range of an index partition. ``offsets`` are those of the values that pages should have,
    by key. It ``has_strays`` if records of no commit end the range. The life entries of the
    ``doubtful`` agents are damaged or removed.
    """

    number: int
    start: int = 0
    end: int = 0
    offsets: dict[bytes, int] = field(default_factory=dict)
    doubtful: set[bytes] = field(default_factory=set)
    has_strays: bool = False

    @property
    def ids(self) -> list[str]:
        """Those with an index entry in the range."""
        return sorted(k.decode(errors="replace") for k in self.offsets if not k.startswith(b"!"))


def read_portion(index: TopicReader, number: int, start: int, end: int) -> IndexPortion:
    """As much of a range as one round takes."""
    portion, agents = IndexPortion(number, start, end), 0
    with closing(index.scan(number, start, end)) as records:
        for count, record in enumerate(records):
            if agents == AGENTS_A_ROUND or count == RECORDS_A_ROUND:
                portion.end, portion.has_strays = offset_of(record), False
                break
            key, value = record.key() or b"", record.value()
            if key != OWNER_KEY:
                portion.has_strays = key != POSITION_KEY
            if key.startswith(LIFE_KEY) and (not value or life_in(value).damage):
                portion.doubtful.add(key.removeprefix(LIFE_KEY))
            if key and value is not None and is_paged(key):
                agents += not (key.startswith(b"!") or key in portion.offsets)
                portion.offsets[key] = offset_of(record)
    return portion


class IndexCursors:
    """Two offsets in each partition of the index: one follows its end, and one sweeps all of it.
    Changes that the first one skips are left to the sweep. For one thread.
    """

    def __init__(self, log: LogReader) -> None:
        self._index = log.near.topic("index")
        self.portion = IndexPortion(0)
        """What the last call has read."""
        self.sweeps: dict[int, SweepPosition] = {}
        self._before = SweepPosition()
        self._failures: dict[int, tuple[int, int]] = {}
        """By partition: the offset of a round that has failed, and how often."""
        self._changed: dict[int, int] = {}
        self._changed_last = self._swept_last = -1
        self._unchanged: set[int] = set()
        self._first: set[int] = set()
        self._doubted: set[int] = set()
        self._resting: set[int] = set()
        """Partitions whose present sweep is the last one, until :meth:`sweep_again`."""

    def resume(self, kept: Collection[int], saved: Mapping[int, SweepPosition]) -> None:
        """After a rebalance: continue the sweeps of the ``kept`` partitions, and ``saved`` ones."""
        self.sweeps = {n: each for n, each in self.sweeps.items() if n in kept} | dict(saved)
        self._resting.intersection_update(kept)
        self._doubted.update(saved)

    @property
    def is_late(self) -> bool:
        """Whether a sweep has lasted for `LATE_MS`."""
        before_ms = wall_ms() - LATE_MS
        return any(each.began_at < before_ms and not each.is_over for each in self.sweeps.values())

    def expect_changes(self, partitions: Collection[int]) -> None:
        """These partitions may have grown. Others are not asked once they were read to the end."""
        self._unchanged.difference_update(partitions)

    def pass_over(self, partitions: Collection[int]) -> None:
        """These partitions have no agents yet."""
        self._unchanged.update(partitions)
        self._resting.update(partitions)
        self._doubted.update(partitions)
        self.sweeps |= dict.fromkeys(partitions, SweepPosition(covered_at=wall_ms()))

    def sweep_again(self, partitions: Collection[int]) -> None:
        """Have another sweep of these partitions begin after this call."""
        self._resting.difference_update(partitions)

    def sweep_first(self, partitions: Collection[int]) -> None:
        """The same, in full; partitions whose sweep has ended do not wait for their turn."""
        self._first |= set(filter(self._is_resting, partitions))
        self._doubted.update(partitions)
        self.sweep_again(partitions)

    def sweep_if_due(self, number: int) -> None:
        """:meth:`sweep_again`, if that sweep would be a full one."""
        if _is_full_due(self.sweeps[number]):
            self.sweep_again([number])

    def _is_resting(self, number: int) -> bool:
        return number in self._resting and self.sweeps[number].is_over

    def next_turns(self, partitions: Collection[int]) -> list[int]:
        """What the next calls of :meth:`next_changed` take, up to the last of these partitions."""
        first = _after(self._changed_last, partitions)
        return sorted(each for each in partitions if each >= first)

    def changed_from(self, partitions: Collection[int]) -> dict[int, int]:
        """Where :meth:`next_changed` continues, in those partitions that may have grown."""
        return {n: self._changed.get(n, 0) for n in partitions if n not in self._unchanged}

    def next_changed(self, partitions: Collection[int]) -> tuple[int, list[str]]:
        """The next of these partitions, and agents that have changed since its last turn."""
        number = self._changed_last = _after(self._changed_last, partitions)
        self.portion = IndexPortion(number)
        if number in self._unchanged:
            return number, []
        first, end = self._index.range(number)
        start = max(first, min(self._changed.get(number, 0), end), end - RECORDS_A_ROUND)
        self.portion = read_portion(self._index, number, start, end)
        self._changed[number] = self.portion.end
        if self.portion.end == end:
            self._unchanged.add(number)
        return number, self.portion.ids

    def next_of_all(self, partitions: Collection[int]) -> tuple[int, list[str]]:
        """The next of these partitions, and its next agents, whether they have changed or not."""
        if urgent := self._first.intersection(partitions):
            self._first.remove(number := _after(self._swept_last, urgent))
        else:
            number = self._swept_last = _after(self._swept_last, partitions)
        self.portion = IndexPortion(number)
        if self._is_resting(number):
            self._before = self.sweeps[number]
            return number, []
        first, end = self._index.range(number)
        sweep = self.sweeps.get(number)
        if sweep is None or sweep.is_over or sweep.end > end:
            sweep = self._begin(number, first, end)
        elif sweep.offset >= sweep.end:
            sweep = replace(sweep, offset=first, end=sweep.rest, rest=0)
        self.sweeps[number] = self._before = sweep
        self.portion = read_portion(self._index, number, max(first, sweep.offset), sweep.end)
        self._advance(sweep)
        return number, self.portion.ids

    def repeat(self) -> None:
        """The last round of the sweep has failed. One that keeps failing is left out, so that the
        agents after it are reached; that sweep does not count as complete.
        """
        number, before = self.portion.number, self._before
        offset, failures = self._failures.pop(number, (0, 0))
        if (failures := failures + 1 if offset == before.offset else 1) < _ATTEMPTS:
            self.sweeps[number], self._failures[number] = before, (before.offset, failures)
        elif not before.is_over:
            self._advance(replace(before, has_gaps=True))

    def _begin(self, number: int, first: int, end: int) -> SweepPosition:
        """A sweep ends where the partition does now: the index may grow faster."""
        now_ms, is_doubted = wall_ms(), number in self._doubted
        sweep = SweepPosition(offset=first, end=end, began_at=now_ms, covered_at=now_ms)
        self._resting.add(number)
        self._doubted.discard(number)
        if (last := self.sweeps.get(number)) is not None:
            is_full = is_doubted or _is_full_due(last)
            return replace(sweep, covered_at=last.covered_at, is_full=is_full)
        if end - first <= _LARGE:
            return sweep
        # Even if its position is lost again and again, no agent is always the last.
        start = random.randrange(first, end)
        return replace(sweep, offset=start, rest=start)

    def _advance(self, sweep: SweepPosition) -> None:
        sweep = replace(sweep, offset=self.portion.end)
        if sweep.is_over and sweep.is_full and not sweep.has_gaps:
            sweep = replace(sweep, covered_at=sweep.began_at)
        self.sweeps[self.portion.number] = sweep


def _is_full_due(last: SweepPosition) -> bool:
    return last.has_gaps or abs(wall_ms() - last.covered_at) > _FULL_MS


def _after(last: int, partitions: Collection[int]) -> int:
    return min((each for each in partitions if each > last), default=min(partitions))
