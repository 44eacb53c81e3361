"""The agents that the audit has verified, which its sweep skips while their records are intact.

Otherwise the sweep of a small installation would replay the same events every few seconds.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from headwater.errors import HeadwaterError
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.reader import ReaderPool

from .index_cursors import RECORDS_A_ROUND

OFFSET_CHECK_S = 12.0
"""The sweep calls :meth:`VerifiedAgents.check_offsets` again in its first round after this time,
or sooner if it has few partitions.
"""
VALID_S = 600.0
"""After this time, the agents of a partition are verified again in any case."""


class _LogRange(NamedTuple):
    first: int
    end: int


class _PartitionRanges(NamedTuple):
    """The offsets of one partition in each of the `_TOPICS`, in that order."""

    in_index: _LogRange
    in_snapshots: _LogRange
    in_events: _LogRange


_TOPICS = ("index", "snapshots", "events")
_NEVER_WRITTEN = _LogRange(0, 0)


@dataclass(slots=True)
class _VerifiedPartition:
    """The verified agents of a partition, and what the last check of its offsets has found."""

    agents: set[str] = field(default_factory=set)
    ranges: _PartitionRanges | None = None
    """None if the partition is not small, or its offsets are unknown."""
    records: int | None = None
    """The number of records within ``ranges``, once they were counted."""
    is_unchanged: bool = False
    awaits_commit: bool = False
    """Whether the other topics have grown without the index, so that a commit must follow."""
    valid_until_s: float = math.inf


class VerifiedAgents:
    """The agents that have passed the audit, in small partitions. For one thread.

    A partition is *small* if it has at most `RECORDS_A_ROUND` offsets in each topic, so that it can
    be read again and again. An agent that changes is verified again by the rounds of changes.
    """

    def __init__(self, survey: OffsetSurvey, readers: ReaderPool) -> None:
        self._survey = survey
        self._readers = readers
        self._partitions: defaultdict[int, _VerifiedPartition] = defaultdict(_VerifiedPartition)

    def agents(self, partition: int) -> set[str]:
        """The verified agents of a partition. The caller adds and removes them in this set. Unless
        the partition is small, the set is a new one that is not kept.
        """
        known = self._partitions[partition]
        return set() if known.ranges is None else known.agents

    def is_small(self, partition: int) -> bool:
        """Whether a partition was small at the last check, so that its agents are remembered."""
        return self._partitions[partition].ranges is not None

    def is_unchanged(self, partition: int) -> bool:
        """Whether a small partition had the same offsets at the last two checks. The rounds of
        changes then need not read it again.
        """
        return self._partitions[partition].is_unchanged

    def is_unused(self, partition: int) -> bool:
        """Whether a partition had neither an event nor a snapshot up to the last check. The audit
        then need not sweep or sample it.
        """
        ranges = self._partitions[partition].ranges
        return ranges is not None and ranges.in_snapshots == ranges.in_events == _NEVER_WRITTEN

    def check_offsets(
        self, partitions: Collection[int], now_s: float, *, has_compactor: bool = False
    ) -> set[int]:
        """Forget the agents of the partitions that must be verified again, and return those.

        A partition keeps its agents only if it is small, its `VALID_S` have not passed, it has lost
        no records, and it has gained none that the index does not show.
        """
        ranges = self._ranges_of_small(partitions)
        known = self._partitions
        kept = {
            p
            for p in ranges
            if now_s < known[p].valid_until_s and _is_intact(known[p], ranges[p], has_compactor)
        }
        # The partitions that have not grown are read, since the client checks each batch's checksum
        # and the count shows records that were lost in the middle.
        to_count = {
            p: ranges[p] for p in sorted(kept) if ranges[p] == known[p].ranges and known[p].agents
        }
        try:
            counts = self._count_records(to_count)
            kept -= {p for p in to_count if known[p].records not in (None, counts[p])}
        except HeadwaterError:  # the sweep finds the cause
            counts = Counter()
            kept -= to_count.keys()
        for partition in known.keys() - kept:
            del known[partition]
        for partition, now in ranges.items():
            state = known[partition]
            before = state.ranges
            state.is_unchanged = before == now
            has_same_index = before is not None and before.in_index == now.in_index
            state.awaits_commit = has_same_index and not state.is_unchanged
            state.ranges = now
            state.records = counts.get(partition)
            state.valid_until_s = min(state.valid_until_s, now_s + VALID_S)
        return set(partitions) - kept

    def _ranges_of_small(self, partitions: Collection[int]) -> dict[int, _PartitionRanges]:
        """The offsets of those partitions that are small, and whose leaders answer."""
        # Each topic narrows the candidates, so that fewer partitions are asked about the next.
        candidates: dict[int, list[_LogRange]] = {partition: [] for partition in sorted(partitions)}
        for topic in _TOPICS:
            ends = self._survey.ends(topic, candidates)
            firsts = {partition: 0 for partition, end in ends.items() if end == 0}
            firsts |= self._survey.firsts(topic, sorted(ends.keys() - firsts.keys()))
            candidates = {
                partition: [*candidates[partition], _LogRange(first, ends[partition])]
                for partition, first in firsts.items()
                if ends[partition] - first <= RECORDS_A_ROUND
            }
        return {partition: _PartitionRanges(*ranges) for partition, ranges in candidates.items()}

    def _count_records(self, partitions: dict[int, _PartitionRanges]) -> Counter[int]:
        """Read partitions in all three topics, and count their records."""
        counts = Counter[int]()
        if not partitions:
            return counts
        for position, topic in enumerate(_TOPICS):
            in_topic = {p: ranges[position] for p, ranges in partitions.items()}
            for partition, batch, _ in self._readers.topic(topic).scan_many(in_topic):
                counts[partition] += len(batch)
        return counts

    def close(self) -> None:
        """Disconnect."""
        self._survey.close()


def _is_intact(known: _VerifiedPartition, now: _PartitionRanges, has_compactor: bool) -> bool:
    """Whether a partition's logs are the same as at the last check, or have only grown, and the
    index with them.
    """
    before = known.ranges
    if before is None:
        return False
    if before.in_index == now.in_index:
        if known.awaits_commit:
            return False
        # A running compactor has until the next check to commit new events.
        may_commit_later = has_compactor and before.in_snapshots == now.in_snapshots
        if not may_commit_later:
            return before == now
    return all(
        old.first == new.first and old.end <= new.end for old, new in zip(before, now, strict=True)
    )
