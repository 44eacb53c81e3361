"""Chooses the agents of the audit's rounds, from a few records of the index at a time.

A *round* verifies the agents of one portion of an index partition. A *sweep* is a series of rounds
that covers the whole partition.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from typing import NamedTuple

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
"""The most index records that a round reads; also how far back a change counts as recent."""
LATE_MS = 4 * 3_600_000
"""A sweep that has lasted this long gets more CPU time."""
_FULL_MS = 300_000
"""A new sweep is a full one if the last complete sweep began longer ago than this."""
_LARGE_RECORDS = 8192
"""The first sweep of a larger partition begins at a random offset."""
_ATTEMPTS = 3
"""A round of the sweep that has failed this often is left out."""


class SweepPosition(msgspec.Struct, frozen=True, kw_only=True):
    """How far the sweep of one index partition has come. Times are in milliseconds since 1970."""

    offset: int = 0
    end: int = 0
    """The sweep has yet to read from ``offset`` to ``end``."""
    rest: int = 0
    """If the sweep began in the middle, it then reads from the partition's start to ``rest``."""
    began_at: int = 0
    covered_at: int = 0
    """When the last complete sweep began; without one, when the first sweep began."""
    has_gaps: bool = False
    """Whether a round was left out, so that the sweep does not count as complete."""
    is_full: bool = True
    """A full sweep also checks what is derived from the log. Any other checks only states."""

    @property
    def is_over(self) -> bool:
        """Whether nothing is left to read."""
        return self.offset >= self.end and not self.rest


class AuditRound(NamedTuple):
    """The agents of one partition that are verified together."""

    partition: int
    ids: list[str]


@dataclass(slots=True)
class IndexPortion:
    """The range of an index partition that one round has read."""

    partition: int
    start: int = 0
    end: int = 0
    offsets: dict[bytes, int] = field(default_factory=dict)
    """For each key that the pages should list, the offset of its last value in the range."""
    doubtful: set[bytes] = field(default_factory=set)
    """The keys of agents whose life entry is damaged or was removed."""
    has_strays: bool = False
    """Whether the range ends with records that belong to no commit of the compactor."""

    @property
    def ids(self) -> list[str]:
        """The agents with an index entry in the range. All other keys begin with "!"."""
        keys = [key for key in self.offsets if not key.startswith(b"!")]
        return sorted(key.decode(errors="replace") for key in keys)


def read_portion(index: TopicReader, partition: int, start: int, end: int) -> IndexPortion:
    """Read as much of a range as one round takes."""
    portion = IndexPortion(partition, start, end)
    agents = 0
    with closing(index.scan(partition, start, end)) as records:
        for count, record in enumerate(records):
            if agents == AGENTS_A_ROUND or count == RECORDS_A_ROUND:
                portion.end = offset_of(record)
                portion.has_strays = False  # the end of their commit may be in the next portion
                break
            key = record.key() or b""
            value = record.value()
            # A commit ends with the compactor's position. An owner record is committed alone.
            if key != OWNER_KEY:
                portion.has_strays = key != POSITION_KEY
            if key.startswith(LIFE_KEY) and (not value or life_in(value).damage):
                portion.doubtful.add(key.removeprefix(LIFE_KEY))
            if key and value is not None and is_paged(key):
                is_index_entry = not key.startswith(b"!")
                if is_index_entry and key not in portion.offsets:
                    agents += 1
                portion.offsets[key] = offset_of(record)
    return portion


class _FailedRound(NamedTuple):
    """The offset at which a round of the sweep begins, and how often in a row it has failed."""

    offset: int
    failures: int


class IndexCursors:
    """Two cursors in each partition of the index: one follows its end for the rounds of changes,
    and one sweeps all of it. Changes that the first one skips are left to the sweep. Each visits
    the partitions round-robin. For one thread.
    """

    def __init__(self, log: LogReader) -> None:
        self._index = log.near.topic("index")
        self.portion = IndexPortion(0)
        """What the last round has read. If that read has raised, it only names the partition."""

        self._changed_offsets: dict[int, int] = {}
        """By partition: where its next round of changes begins."""
        self._last_changed_partition = -1
        self._unchanged: set[int] = set()
        """Partitions that were read to the end, and are skipped until :meth:`expect_changes`."""

        self.sweeps: dict[int, SweepPosition] = {}
        self._last_swept_partition = -1
        self._before_round = SweepPosition()
        """The position before the sweep's last round, to which :meth:`repeat` returns."""
        self._failed_rounds: dict[int, _FailedRound] = {}
        self._urgent: set[int] = set()
        """Partitions that the sweep takes next, out of order."""
        self._doubted: set[int] = set()
        """Partitions whose next sweep is a full one in any case."""
        self._resting: set[int] = set()
        """Partitions whose present sweep is the last one, until :meth:`sweep_again`."""

    def resume(self, kept: Collection[int], saved: Mapping[int, SweepPosition]) -> None:
        """After a rebalance: continue the sweeps of the ``kept`` partitions, and ``saved`` ones."""
        continued = {p: sweep for p, sweep in self.sweeps.items() if p in kept}
        self.sweeps = continued | dict(saved)
        self._resting.intersection_update(kept)
        self._doubted.update(saved)

    @property
    def is_late(self) -> bool:
        """Whether a sweep has lasted for `LATE_MS`."""
        late_ms = wall_ms() - LATE_MS
        return any(sweep.began_at < late_ms and not sweep.is_over for sweep in self.sweeps.values())

    def expect_changes(self, partitions: Collection[int]) -> None:
        """Have the rounds of changes read these partitions again, because they may have grown."""
        self._unchanged.difference_update(partitions)

    def pass_over(self, partitions: Collection[int]) -> None:
        """Count these partitions as audited without reading them: they have no agents yet."""
        self._unchanged.update(partitions)
        self._resting.update(partitions)
        self._doubted.update(partitions)
        self.sweeps |= dict.fromkeys(partitions, SweepPosition(covered_at=wall_ms()))

    def sweep_again(self, partitions: Collection[int]) -> None:
        """Have another sweep of these partitions begin after this call."""
        self._resting.difference_update(partitions)

    def sweep_first(self, partitions: Collection[int]) -> None:
        """Have a full sweep of these partitions begin after this call. The resting ones among them
        come before all other partitions.
        """
        self._urgent |= {partition for partition in partitions if self._is_resting(partition)}
        self._doubted.update(partitions)
        self.sweep_again(partitions)

    def sweep_if_due(self, partition: int) -> None:
        """Have another sweep of a partition begin, if a full one is due."""
        if _is_full_due(self.sweeps[partition]):
            self.sweep_again([partition])

    def _is_resting(self, partition: int) -> bool:
        return partition in self._resting and self.sweeps[partition].is_over

    def upcoming_changed(self, partitions: Collection[int]) -> list[int]:
        """The partitions that the next calls of :meth:`next_changed` take, until it wraps around.
        There is at least one.
        """
        first = _next_after(self._last_changed_partition, partitions)
        return sorted(partition for partition in partitions if partition >= first)

    def changed_from(self, partitions: Collection[int]) -> dict[int, int]:
        """Where :meth:`next_changed` continues, in those partitions that may have grown."""
        return {p: self._changed_offsets.get(p, 0) for p in partitions if p not in self._unchanged}

    def next_changed(self, partitions: Collection[int]) -> AuditRound:
        """The next of these partitions, and the first agents that have changed since its last
        round. Changes before its last `RECORDS_A_ROUND` offsets are skipped.
        """
        partition = _next_after(self._last_changed_partition, partitions)
        self._last_changed_partition = partition
        self.portion = IndexPortion(partition)
        if partition in self._unchanged:
            return AuditRound(partition, [])
        first, end = self._index.range(partition)
        cursor = min(self._changed_offsets.get(partition, 0), end)
        oldest_recent = end - RECORDS_A_ROUND
        self.portion = read_portion(self._index, partition, max(first, cursor, oldest_recent), end)
        self._changed_offsets[partition] = self.portion.end
        if self.portion.end == end:
            self._unchanged.add(partition)
        return AuditRound(partition, self.portion.ids)

    def next_of_all(self, partitions: Collection[int]) -> AuditRound:
        """The next of these partitions, and the next agents of its sweep, changed or not."""
        partition = self._take_partition_to_sweep(partitions)
        self.portion = IndexPortion(partition)
        if self._is_resting(partition):
            self._before_round = self.sweeps[partition]
            return AuditRound(partition, [])
        first, end = self._index.range(partition)
        sweep = self.sweeps.get(partition)
        # A position beyond the end of the partition is of no use.
        if sweep is None or sweep.is_over or sweep.end > end:
            sweep = self._begin_sweep(partition, first, end)
        elif sweep.offset >= sweep.end:  # it began in the middle, and now wraps around
            sweep = replace(sweep, offset=first, end=sweep.rest, rest=0)
        self.sweeps[partition] = self._before_round = sweep
        self.portion = read_portion(self._index, partition, max(first, sweep.offset), sweep.end)
        self._advance(sweep)
        return AuditRound(partition, self.portion.ids)

    def _take_partition_to_sweep(self, partitions: Collection[int]) -> int:
        if urgent := self._urgent.intersection(partitions):
            partition = _next_after(self._last_swept_partition, urgent)
            self._urgent.remove(partition)
            return partition  # the regular order continues where it was
        self._last_swept_partition = _next_after(self._last_swept_partition, partitions)
        return self._last_swept_partition

    def repeat(self) -> None:
        """Have the sweep repeat its last round, which has failed. A round that keeps failing is
        left out, so that the agents after it are reached; that sweep does not count as complete.

        Call this only if a round was read, and its checks have failed. A read that raises does not
        advance the sweep.
        """
        partition = self.portion.partition
        before = self._before_round
        earlier = self._failed_rounds.pop(partition, None)
        failures = 1
        if earlier is not None and earlier.offset == before.offset:
            failures += earlier.failures
        if failures < _ATTEMPTS:
            self.sweeps[partition] = before
            self._failed_rounds[partition] = _FailedRound(before.offset, failures)
        elif not before.is_over:
            self._advance(replace(before, has_gaps=True))

    def _begin_sweep(self, partition: int, first: int, end: int) -> SweepPosition:
        """A sweep up to the present end of a partition. It does not follow that end, since the
        index may grow faster than it is swept.
        """
        now_ms = wall_ms()
        is_doubted = partition in self._doubted
        sweep = SweepPosition(offset=first, end=end, began_at=now_ms, covered_at=now_ms)
        self._resting.add(partition)
        self._doubted.discard(partition)
        last = self.sweeps.get(partition)
        if last is not None:
            is_full = is_doubted or _is_full_due(last)
            return replace(sweep, covered_at=last.covered_at, is_full=is_full)
        if end - first <= _LARGE_RECORDS:
            return sweep
        # With a random start, no agent is always the last, even if the position keeps getting lost.
        start = random.randrange(first, end)
        return replace(sweep, offset=start, rest=start)

    def _advance(self, sweep: SweepPosition) -> None:
        """Move a sweep past the portion that was read last."""
        sweep = replace(sweep, offset=self.portion.end)
        is_complete = sweep.is_over and sweep.is_full and not sweep.has_gaps
        if is_complete:
            sweep = replace(sweep, covered_at=sweep.began_at)
        self.sweeps[self.portion.partition] = sweep


def _is_full_due(last: SweepPosition) -> bool:
    """Whether the sweep after ``last`` must be a full one. A time far in the future counts like an
    old one.
    """
    return last.has_gaps or abs(wall_ms() - last.covered_at) > _FULL_MS


def _next_after(last: int, partitions: Collection[int]) -> int:
    """The partition that follows ``last`` in round-robin order."""
    return min((partition for partition in partitions if partition > last), default=min(partitions))
