"""Merges segments into fewer ones with live records only."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import pairwise, takewhile

from headwater.backup.archive import Archive, Builder
from headwater.backup.format import CHECKPOINTS, INDEX, SNAPSHOTS, TOPICS, Item, Kept
from headwater.backup.moment import reach_of_moment
from headwater.backup.names import START, SegmentName, chain, up_to
from headwater.backup.newest import NewestRecords, newest_records
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import CorruptData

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
    partition, first, after = names[0].partition, names[0].first, names[-1].after
    generation = next_generation(names, whole=whole)
    builder = Builder(archive, partition, first, segment_bytes, generation)
    with ExitStack() as stack:
        newest = [stack.enter_context(newest_records()) for _ in TOPICS]
        spans = _list_keys(archive, names, newest)
        for topic in (SNAPSHOTS, CHECKPOINTS, INDEX):
            for name, start, end in spans[topic]:
                # Tombstones are needed as long as older segments may have records with their keys.
                found = newest[topic].between(start, end)
                live = {each.offset for each in found if each.value is not None or first != START}
                for item, value in _values_at(archive, name, topic, live):
                    builder.add(item, value)
            builder.reached(topic, after[topic])
    builder.finish()
    crash_point("backup.merged")
    archive.replace(names)
    crash_point("backup.merged_deleted")
    return builder.written


def _list_keys(
    archive: Archive, names: Sequence[SegmentName], newest: Sequence[NewestRecords]
) -> list[list[tuple[SegmentName, int, int]]]:
    """Add the segments' records to their topics' tables, with empty values. Returns for each topic
    the segments that have records of it, each with their range of offsets.
    """
    spans: list[list[tuple[SegmentName, int, int]]] = [[] for _ in TOPICS]
    for name in names:
        items = archive.read(name).items
        for topic, table in enumerate(newest):
            if not (own := [each for each in items if each.topic == topic]):
                continue
            last = spans[topic][-1][2] - 1 if spans[topic] else -1
            if any(a >= b for a, b in pairwise([last, *(each.offset for each in own)])):
                raise CorruptData(f"the records in {name.key} are not in order", "order")
            table.take(
                Kept(topic, i.offset, 0, i.key, None if i.is_tombstone else b"") for i in own
            )
            spans[topic].append((name, own[0].offset, own[-1].offset + 1))
    return spans


def _values_at(
    archive: Archive, name: SegmentName, topic: int, offsets: set[int]
) -> Iterator[tuple[Item, bytes | None]]:
    if offsets:
        segment = archive.read(name)
        wanted = bytes(each.topic == topic and each.offset in offsets for each in segment.items)
        yield from segment.values(wanted.__getitem__)


def next_generation(names: Sequence[SegmentName], *, whole: bool) -> int:
    """The generation of the segments that replace these: even for a ``whole`` chain, else odd."""
    generation = max(name.generation for name in names) + 1
    is_even = generation % 2 == 0
    return generation if is_even == whole else generation + 1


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
