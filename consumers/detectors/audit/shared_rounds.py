"""Lets the audit's rounds of changes share their requests, where partitions have few changes."""

from __future__ import annotations

import math
from collections.abc import Mapping

from headwater.concurrency.clock import suspended_clock
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.prefetch import Prefetch, PrefetchingPool, Spans
from headwater.kafka.topics.positions import PositionCheck
from headwater.log.snapshots.index_pages import USUAL_TAIL
from headwater.recovery import Recovery

from .index_cursors import AGENTS_A_ROUND

_NEW_RECORDS = 2 * AGENTS_A_ROUND
"""Of the index, in all partitions together: about the work of one full round."""
_SNAPSHOTS_A_RECORD = 2
"""The chains of changed agents are mostly among the newest snapshots."""
_CHECKED_S = 8.0
"""An older check of a position may expire during the rounds."""


class AuditRecovery(Recovery):
    """Its reads use what :func:`fetch_changes` has fetched."""

    pool_type = PrefetchingPool


def fetch_changes(
    prefetch: Prefetch, recovery: AuditRecovery, survey: OffsetSurvey, cursors: Mapping[int, int]
) -> set[int]:
    """Fetch for the rounds of the first few partitions, and return those. ``cursors`` has the
    offset of the index up to which each was audited.
    """
    # The index first: what it refers to is below the ends that are read after it.
    ends = survey.ends("index", cursors)
    new = _new_records(cursors, ends)
    index = _ranges(survey, "index", {p: ends[p] for p in new})
    events = _ranges(survey, "events", survey.upper_ends("events", [p for p in index if new[p]]))
    snapshots = survey.ends("snapshots", events)

    checked, old_s = recovery.guard.positions_checked_s, suspended_clock() - _CHECKED_S
    unchecked = [p for p in events if checked.get(p, -math.inf) < old_s]
    PositionCheck(recovery.points, recovery.undecided, survey).together(unchecked)

    committed, undecided = recovery.scans.topic, recovery.undecided.topic
    prefetch.fix_ranges(committed("index"), index)
    prefetch.fix_ranges(undecided("events"), events)
    prefetch.fetch(
        committed("index"),
        {p: (max(index[p][0], ends[p] - max(new[p], USUAL_TAIL)), ends[p]) for p in events},
    )
    prefetch.fetch(
        committed("snapshots"),
        {p: (max(0, end - _SNAPSHOTS_A_RECORD * new[p]), end) for p, end in snapshots.items()},
    )
    prefetch.fetch(undecided("events"), events)
    return set(index)


def _new_records(cursors: Mapping[int, int], ends: Mapping[int, int]) -> dict[int, int]:
    """By partition, up to one that has too many, or whose leader has not answered."""
    new: dict[int, int] = {}
    for p, cursor in cursors.items():
        if ends.get(p, -1) < cursor or (new and sum(new.values(), ends[p] - cursor) > _NEW_RECORDS):
            break
        new[p] = ends[p] - cursor
    return new


def _ranges(survey: OffsetSurvey, name: str, ends: Mapping[int, int]) -> Spans:
    return {p: (at, ends[p]) for p, at in survey.firsts(name, ends).items() if at <= ends[p]}
