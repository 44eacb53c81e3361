"""Lets the audit's rounds of changes share their requests, where partitions have few changes."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from headwater.concurrency.clock import suspended_clock
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.prefetch import Prefetch, PrefetchingPool, Spans
from headwater.kafka.topics.positions import PositionCheck
from headwater.log.snapshots.index_pages import USUAL_TAIL
from headwater.recovery import Recovery

from .index_cursors import AGENTS_A_ROUND

_NEW_RECORDS = 2 * AGENTS_A_ROUND
"""The most new index records in all shared partitions: about the work of one full round."""
_SNAPSHOTS_A_RECORD = 2
"""How many of the newest snapshots are fetched for each new index record. The chains of changed
agents are mostly among them.
"""
_POSITION_CHECK_AGE_S = 8.0
"""An older check of the compactor's position is repeated first: it may expire during the rounds."""


class AuditRecovery(Recovery):
    """A `Recovery` whose reads use what :func:`fetch_changes` has fetched."""

    pool_type = PrefetchingPool


def fetch_changes(
    prefetch: Prefetch, recovery: AuditRecovery, survey: OffsetSurvey, cursors: Mapping[int, int]
) -> set[int]:
    """Fetch the records that the next rounds of some partitions need, with one fetch per topic.

    ``cursors`` has, by partition, the offset up to which the index was audited. Only its first few
    partitions are served, up to a limit of new records. Returns these partitions.
    """
    # The index first: what it refers to is below the ends that are read after it.
    index_ends = survey.ends("index", cursors)
    new_records = _count_new_records(cursors, index_ends)
    index_ranges = _ranges(survey, "index", {p: index_ends[p] for p in new_records})
    changed = [partition for partition in index_ranges if new_records[partition]]
    events_ranges = _ranges(survey, "events", survey.upper_ends("events", changed))
    snapshots_ends = survey.ends("snapshots", events_ranges)

    _check_positions(recovery, survey, events_ranges)

    index_tails = {}
    for partition in events_ranges:
        first, end = index_ranges[partition]
        # At least the usual tail, which has the root of the pages.
        length = max(new_records[partition], USUAL_TAIL)
        index_tails[partition] = max(first, end - length), end
    snapshots_tails = {
        partition: (max(0, end - _SNAPSHOTS_A_RECORD * new_records[partition]), end)
        for partition, end in snapshots_ends.items()
    }
    committed, undecided = recovery.scans, recovery.undecided
    prefetch.fix_ranges(committed.topic("index"), index_ranges)
    prefetch.fix_ranges(undecided.topic("events"), events_ranges)
    prefetch.fetch(committed.topic("index"), index_tails)
    prefetch.fetch(committed.topic("snapshots"), snapshots_tails)
    prefetch.fetch(undecided.topic("events"), events_ranges)
    return set(index_ranges)


def _check_positions(
    recovery: AuditRecovery, survey: OffsetSurvey, partitions: Iterable[int]
) -> None:
    """Renew the checks of the compactor's positions together, so that no round has to.

    Such a check compares the position in the index with the logs, to detect a truncated or replaced
    topic. A partition that does not pass here is checked alone at its next use.
    """
    checked_s = recovery.guard.positions_checked_s
    oldest_valid_s = suspended_clock() - _POSITION_CHECK_AGE_S
    unchecked = [p for p in partitions if checked_s.get(p, -math.inf) < oldest_valid_s]
    PositionCheck(recovery.points, recovery.undecided, survey).together(unchecked)


def _count_new_records(cursors: Mapping[int, int], ends: Mapping[int, int]) -> dict[int, int]:
    """The number of new index records in the first few partitions of ``cursors``."""
    new_records: dict[int, int] = {}
    for partition, cursor in cursors.items():
        if partition not in ends or ends[partition] < cursor:
            break  # its leader has not answered, or its log ends before the cursor
        count = ends[partition] - cursor
        # The first partition is taken however many records it has.
        if new_records and sum(new_records.values()) + count > _NEW_RECORDS:
            break
        new_records[partition] = count
    return new_records


def _ranges(survey: OffsetSurvey, topic: str, ends: Mapping[int, int]) -> Spans:
    """By partition, the range from the first offset of a topic to the given end."""
    firsts = survey.firsts(topic, ends)
    return {p: (first, ends[p]) for p, first in firsts.items() if first <= ends[p]}
