"""Merges segments into fewer ones with live records only."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

from headwater.backup.archive import Archive, Builder
from headwater.backup.format import CHECKPOINTS, INDEX, SNAPSHOTS
from headwater.backup.live import Selection, values
from headwater.backup.moment import reach_of_moment
from headwater.backup.names import START, SegmentName, chain, up_to
from headwater.crash import crash_point

MOST_SEGMENTS = 32
_SMALL = 4
_LEAST = 4
_GROWTH = 2


def worth_merging(
    names: Sequence[SegmentName], segment_bytes: int, most: int = MOST_SEGMENTS
) -> Sequence[SegmentName]:
    """The segments of a chain that should be merged; none if that is not worthwhile.

    All of them if their size has doubled since all were last merged. So at most about half of a
    large backup is superseded, and each record is copied about twice. Otherwise the newest ones, if
    more than ``most`` of them are small.
    """
    total = sum(name.size_bytes for name in names)
    if total > max(_GROWTH * _merged_bytes(names), _LEAST * segment_bytes):
        return names
    first = len(names)
    while first > 0 and names[first - 1].size_bytes < segment_bytes // _SMALL:
        first -= 1
    return names[first:] if len(names) - first > most else ()


def _merged_bytes(names: Sequence[SegmentName]) -> int:
    """The size after the last merge of all segments, which has an even generation."""
    merged = takewhile(lambda name: name.generation and not name.generation % 2, names)
    return sum(name.size_bytes for name in merged)


def merge(
    archive: Archive, names: Sequence[SegmentName], segment_bytes: int, *, whole: bool
) -> list[SegmentName]:
    """Merge the ``whole`` chain, or segments at its end. Returns the new segments.

    Saves them before it deletes the old ones. After a crash in between both exist, and
    :func:`clean` deletes the old ones.
    """
    first, after = names[0].first, names[-1].after
    # Tombstones are needed as long as older segments may have records with their keys.
    selection = Selection(tombstones=first != START)
    for name in names:
        selection.take(name, archive.read(name).items)
    partition = names[0].partition
    generation = next_generation(names, whole=whole)
    builder = Builder(archive, partition, first, segment_bytes, generation)
    for topic in (SNAPSHOTS, CHECKPOINTS, INDEX):
        for item, value in values(archive, selection.segments, (topic,)):
            builder.add(item, value)
        builder.reached(topic, after[topic])
    builder.finish()
    crash_point("backup.merged")
    archive.replace(names)
    crash_point("backup.merged_deleted")
    return builder.written


def next_generation(names: Sequence[SegmentName], *, whole: bool) -> int:
    """The generation of the segments that replace these: even for a ``whole`` chain, else odd."""
    generation = max(name.generation for name in names) + 1
    return generation + ((generation % 2 == 1) == whole)


def clean(archive: Archive, partition: int) -> int:
    """Delete superseded segments, whose records are in others, too. Returns their number."""
    there = archive.all(partition)
    counting = archive.chain(partition)
    end = counting[-1].after if counting else START
    gone = set(up_to(there, end)) - set(counting)
    if gone and (reach := reach_of_moment(archive, there)) is not None:
        gone -= set(chain(up_to(there, reach)))
    archive.delete(sorted(gone))
    return len(gone)
