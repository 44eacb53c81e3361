"""Spares the audit's sweep the agents that were verified, while their records are intact.

Otherwise the sweep of a small installation would replay the same events every few seconds.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field

from headwater.errors import HeadwaterError
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.reader import ReaderPool

from .index_cursors import RECORDS_A_ROUND

LOOK_S = 12.0
VALID_S = 600.0
_TOPICS = ("index", "snapshots", "events")

_Spans = tuple[tuple[int, int], ...]
"""The first offset and the end in each of the topics."""


@dataclass(slots=True)
class _VerifiedPartition:
    """``records`` are those within ``spans``, once they were counted."""

    agents: set[str] = field(default_factory=set)
    spans: _Spans = ()
    records: int | None = None
    is_unchanged: bool = False
    awaits_commit: bool = False
    until_s: float = math.inf


class VerifiedAgents:
    """The agents that have passed, in partitions that are small enough to be read again and again.
    An agent that changes is verified by the rounds of changes. For one thread.
    """

    def __init__(self, survey: OffsetSurvey, readers: ReaderPool) -> None:
        self._survey, self._readers = survey, readers
        self._partitions: defaultdict[int, _VerifiedPartition] = defaultdict(_VerifiedPartition)

    def of(self, number: int) -> set[str]:
        """Those of a partition. The caller adds and removes them."""
        known = self._partitions[number]
        return known.agents if known.spans else set()

    def is_small(self, number: int) -> bool:
        """Whether a partition was small at the last look, so that its agents are remembered."""
        return bool(self._partitions[number].spans)

    def is_unchanged(self, number: int) -> bool:
        """Whether a partition had the same offsets at the last two looks."""
        return self._partitions[number].is_unchanged

    def is_unused(self, number: int) -> bool:
        """Whether a partition has had neither an event nor a snapshot."""
        return self._partitions[number].spans[1:] == ((0, 0), (0, 0))

    def look(
        self, partitions: Collection[int], now_s: float, *, has_compactor: bool = False
    ) -> set[int]:
        """Forget the agents of partitions that may have lost records, or have got some that the
        index does not show, and return those partitions. Reads the ones that have not grown: the
        client checks each batch's checksum. A compactor has until the next look to commit new
        events.
        """
        spans, known = self._spans(partitions), self._partitions
        kept = {
            p
            for p in spans
            if now_s < known[p].until_s and _follows(known[p], spans[p], has_compactor)
        }
        same = {p: spans[p] for p in sorted(kept) if spans[p] == known[p].spans and known[p].agents}
        try:
            counts = self._count(same)
            kept -= {p for p in same if known[p].records not in (None, counts[p])}
        except HeadwaterError:  # the sweep finds the cause
            counts, kept = Counter(), kept - same.keys()
        for p in known.keys() - kept:
            del known[p]
        for p, found in spans.items():
            known[p].is_unchanged = known[p].spans == found
            known[p].awaits_commit = known[p].spans[:1] == found[:1] and known[p].spans != found
            known[p].spans, known[p].records = found, counts.get(p)
            known[p].until_s = min(known[p].until_s, now_s + VALID_S)
        return set(partitions) - kept

    def _spans(self, partitions: Collection[int]) -> dict[int, _Spans]:
        spans: dict[int, _Spans] = dict.fromkeys(sorted(partitions), ())
        for name in _TOPICS:
            ends = self._survey.ends(name, spans)
            empty = {p: 0 for p, end in ends.items() if not end}
            firsts = empty | self._survey.firsts(name, sorted(ends.keys() - empty.keys()))
            small = (p for p in firsts if ends[p] - firsts[p] <= RECORDS_A_ROUND)
            spans = {p: (*spans[p], (firsts[p], ends[p])) for p in small}
        return spans

    def _count(self, spans: dict[int, _Spans]) -> Counter[int]:
        counts = Counter[int]()
        for at, name in enumerate(_TOPICS if spans else ()):
            ranges = {p: each[at] for p, each in spans.items()}
            for p, batch, _ in self._readers.topic(name).scan_many(ranges):
                counts[p] += len(batch)
        return counts

    def close(self) -> None:
        """Disconnect."""
        self._survey.close()


def _follows(known: _VerifiedPartition, now: _Spans, has_compactor: bool) -> bool:
    """Whether the logs are the same, or have only grown, and the index with them."""
    if not (before := known.spans) or (before[0] == now[0] and known.awaits_commit):
        return False
    if before[0] == now[0] and not (has_compactor and before[1] == now[1]):
        return before == now
    return all(old[0] == new[0] and old[1] <= new[1] for old, new in zip(before, now, strict=True))
