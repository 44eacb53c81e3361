"""Checks that the offsets in the index still mean what they meant when they were written.

A partition keeps its topic's id when it loses records, and some brokers give no ids. Readers begin
at the compactor's position, so they would pass over all that is appended below it afterwards.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from itertools import pairwise
from typing import NamedTuple, TypeVar

from confluent_kafka import Message

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.renewal import Renewal
from headwater.errors import (
    InvalidState,
    RetryableError,
    Unavailable,
    UndecodableRecord,
    Unprovable,
    UnsupportedFormat,
)
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.overlap import overlap
from headwater.kafka.consume.reader import ReaderPool, TopicReader
from headwater.kafka.consume.transaction_outcomes import headers_of, transactional_id
from headwater.kafka.offsets import offset_of
from headwater.kafka.topics.guard import advice_for
from headwater.log.snapshots.full_and_incremental import OWNER_KEY, POSITION_KEY
from headwater.wire import codec

T = TypeVar("T")

ANCHOR_HEADER = "headwater.anchor"

_ANCHOR = struct.Struct(">qqq")
_VALID_S = 10.0
_IN_USE_S = 60.0
_FIRST_LOOK, _FURTHER = 4, 8
_UNREADABLE = (InvalidState, UndecodableRecord, Unprovable, UnsupportedFormat)
"""Damaged, deleted or newer records are no evidence; their readers report them."""


class Anchor(NamedTuple):
    """A header of the compactor's position: ``offset`` and ``timestamp`` of the last event that it
    had read (-1: none), and the offset after its last snapshot.
    """

    offset: int = -1
    timestamp: int = -1
    snapshots_end: int = 0

    def encode(self) -> bytes:
        """The header's value."""
        return _ANCHOR.pack(*self)


def anchor_in(position: Message) -> Anchor:
    """The anchor of a position record; an empty one if its writer made none."""
    value = headers_of(position).get(ANCHOR_HEADER)
    if isinstance(value, bytes) and len(value) >= _ANCHOR.size:
        return Anchor(*_ANCHOR.unpack_from(value))
    return Anchor()


def index_records(
    index: TopicReader, partition: int, start: int, end: int
) -> Iterator[list[Message]]:
    """Batches of the index up to its stable ``end``. The compactor's last record is followed by a
    marker, which a reader would see only by a further, empty fetch.
    """
    last = None
    for batch in index.batches(partition, start, end - 1):
        last = batch[-1] if batch else last
        yield batch
    if last is None or offset_of(last) < end - 2 or not _is_in_transaction(last):
        yield from index.batches(partition, max(start, end - 1), end)


def _is_in_transaction(record: Message) -> bool:
    """Whether it is the last record of a compactor's transaction. A restore writes no anchor."""
    return record.key() == OWNER_KEY or ANCHOR_HEADER in headers_of(record)


def last_position(index: TopicReader, partition: int) -> Message | None:
    """The compactor's newest position record."""
    for part in index.scan_back(partition, *index.range(partition), _FIRST_LOOK, _FURTHER):
        if positions := [each for each in part if each.key() == POSITION_KEY]:
            return positions[-1]
    return None


def next_offset_in(position: Message) -> int:
    """Where a position record says that the tail begins."""
    return int(codec("Position").decode(position.value() or b"")["next_offset"])


class _NotedPosition(NamedTuple):
    record: Message | None
    read_s: float
    checks: dict[int, float]
    """The guard's ``positions_checked_s`` at that time, which a doubt replaces."""


class ReaderSurvey(NamedTuple):
    """An :class:`OffsetSurvey` through a process's readers. A new admin client repeats its requests
    for metadata while it waits, which floods a broker that is slow already.
    """

    committed: ReaderPool
    undecided: ReaderPool

    def firsts(self, name: str, partitions: Collection[int]) -> dict[int, int]:
        """The earliest offsets."""
        return self.undecided.topic(name).told_firsts(partitions) if partitions else {}

    def ends(self, name: str, partitions: Collection[int]) -> dict[int, int]:
        """The last stable offsets."""
        return self.committed.topic(name).reported_ends(partitions) if partitions else {}

    def upper_ends(self, name: str, partitions: Collection[int]) -> dict[int, int]:
        """The end offsets, which include the records of open transactions."""
        return self.undecided.topic(name).reported_ends(partitions) if partitions else {}


_Survey = OffsetSurvey | ReaderSurvey


class PositionCheck:
    """Compares a partition's position with its logs: at its first use in a process, after a doubt,
    and every few seconds while it is used. ``points`` reads committed records, ``undecided`` all.
    With a ``survey``, several partitions share their requests. Thread-safe.
    """

    def __init__(
        self, points: ReaderPool, undecided: ReaderPool, survey: _Survey | None = None
    ) -> None:
        self._points, self._undecided, self._survey = points, undecided, survey
        self.guard = points.guard
        self._noted: dict[int, _NotedPosition] = {}
        self._used_s: dict[int, float] = {}
        self._renewal, self._is_closed = Renewal(_VALID_S), False

    def __call__(self, partition: int) -> None:
        """Raises :class:`TopicsReplaced`, and :class:`Unavailable` while another broker may have
        the records: a leader that was replaced, and does not know yet, has an old end of the log.
        """
        self.guard.check()
        checked, now_s = self.guard.positions_checked_s, suspended_clock()
        self._used_s[partition] = now_s
        if now_s - checked.get(partition, -math.inf) > _VALID_S:
            self._check(partition)

    def note(self, partition: int, position: Message | None, read_s: float) -> None:
        """A read of the index has found its newest position, which a check need not read again."""
        self._noted[partition] = _NotedPosition(position, read_s, self.guard.positions_checked_s)

    def renew_soon(self) -> None:
        """Check the partitions that were used in the background, if a call would soon have to."""
        used_s, checked, now_s = (
            self._used_s.copy(),
            self.guard.positions_checked_s,
            suspended_clock(),
        )
        if used_s and now_s - max(used_s.values()) < _IN_USE_S:
            age_s = now_s - min(checked.get(partition, now_s) for partition in used_s)
            self._renewal.start_if_due(age_s, partial(self._renew, list(used_s)))

    def _renew(self, partitions: list[int]) -> None:
        if len(partitions) == 1:
            self._check(*partitions)
        self.together(partitions)

    def close(self) -> None:
        """Stop renewing."""
        self._is_closed = True
        self._renewal.close()

    def afresh(self, partitions: Iterable[int]) -> None:
        """Check ids and positions by new requests, before something that cannot be undone."""
        self.guard.check(now=True)
        numbers = set(partitions)
        for partition in sorted(numbers - self.together(numbers)):
            self.guard.doubt_position(partition)
            self(partition)

    def together(self, partitions: Collection[int]) -> set[int]:
        """Check by shared requests, and return the partitions that pass. The others are judged at
        their next use.
        """
        checked, now_s, passed = self.guard.positions_checked_s, suspended_clock(), set[int]()
        if self._survey is not None and len(partitions) > 1:
            with suppress(RetryableError, *_UNREADABLE):
                passed = self._passing(self._survey, partitions)
        checked.update(dict.fromkeys(passed, now_s))
        return passed

    def _passing(self, survey: _Survey, partitions: Collection[int]) -> set[int]:
        wanted = self._unless_closed
        ends = survey.ends("index", wanted(partitions))
        spans = {p: (max(0, end - _FIRST_LOOK), end) for p, end in ends.items()}
        positions: dict[int, Message] = {}
        passed = {p for p, (start, _) in spans.items() if not start}
        for p, batch, _ in self._points.topic("index").scan_many(wanted(spans)):
            positions.update((p, each) for each in batch if each.key() == POSITION_KEY)
        passed -= positions.keys()
        events = survey.upper_ends("events", wanted(positions))
        firsts = survey.firsts("events", wanted(positions))
        snapshots, anchors = survey.upper_ends("snapshots", wanted(positions)), dict[int, Anchor]()
        for p in sorted(events.keys() & firsts.keys() & snapshots.keys()):
            anchor = anchor_in(positions[p])
            reached = max(next_offset_in(positions[p]), anchor.offset + 1)
            if events[p] < reached or snapshots[p] < anchor.snapshots_end:
                continue
            if anchor.offset < firsts[p]:
                passed.add(p)
            else:
                anchors[p] = anchor
        spans = {p: (each.offset, each.offset + 1) for p, each in anchors.items()}
        for p, batch, _ in self._points.topic("events").scan_many(wanted(spans)):
            if [each.timestamp()[1] for each in batch] == [anchors[p].timestamp]:
                passed.add(p)
        return passed

    def _unless_closed(self, asked: T) -> T:
        if self._is_closed:
            raise Unavailable("this connection was closed")
        return asked

    def _check(self, partition: int) -> None:
        checked, read_s = self.guard.positions_checked_s, suspended_clock()
        with suppress(*_UNREADABLE):
            noted = self._noted.get(partition)
            if noted and noted.checks is checked and read_s - noted.read_s < _VALID_S / 4:
                position, read_s = noted.record, noted.read_s
            else:
                position = last_position(self._points.topic("index"), partition)
            if position is not None:
                overlap(
                    self._points.is_distant,
                    partial(self.compare_events, position),
                    partial(
                        self.require, "snapshots", partition, anchor_in(position).snapshots_end
                    ),
                )
        checked[partition] = read_s

    def compare_events(self, position: Message) -> None:
        """Raise unless the events are those that a position record has counted."""
        partition, anchor = position.partition() or 0, anchor_in(position)
        # First, because a fetch at the very end of a shortened log would wait for it to grow.
        self.require("events", partition, max(next_offset_in(position), anchor.offset + 1))
        events = self._points.topic("events")
        if anchor.offset < 0:
            return
        with suppress(*_UNREADABLE):
            found = list(events.scan(partition, anchor.offset, anchor.offset + 1))
            if [each.timestamp()[1] for each in found] != [anchor.timestamp]:
                self.guard.refuse(
                    f"{events.name}[{partition}] has another record at offset {anchor.offset} than "
                    "the compactor read there: the partition was truncated and written to again, "
                    "or the topic is a copy or was created again"
                )

    def require(self, name: str, partition: int, reached: int) -> None:
        """Raise unless a log is as long as the index says."""
        topic = self._undecided.topic(name)
        if not reached or topic.end(partition) >= reached:
            return
        self._undecided.doubt_leaders()
        if (end := topic.range(partition)[1]) >= reached:
            return
        self.guard.check(now=True)
        found = f"{topic.name}[{partition}] ends at offset {end}, but the index is at {reached}"
        causes = "the partition was truncated, or the topic is a copy or was created again"
        advice = advice_for([name])
        with self._undecided.lend() as reader:
            if reader.replicas(topic.name, partition) == 1:
                self.guard.refuse(f"{found}: {causes}", advice)
        raise Unavailable(
            f"{found}. Its leader may be outdated; try again. If this lasts, {causes}. {advice}"
        )


def lacks_markers(
    committed: ReaderPool,
    undecided: ReaderPool,
    partition: int,
    offsets: int | None,
    names: Iterable[str] = ("index", "events"),
) -> str | None:
    """The name of a topic whose last ``offsets`` (None: all) have a committed transaction without
    the marker that ends it, as a copy has.

    A marker shows as an offset without a record, or with a placeholder that has no value.
    """
    for name in names:
        topic = committed.topic(name)
        first, end = topic.range(partition)
        start = first if offsets is None else max(first, end - offsets)
        with suppress(*_UNREADABLE), closing(topic.scan(partition, start, end)) as records:
            if name == "index":
                is_lacking = _has_unmarked_commit(records)
            else:  # while another transaction is open, the marker can be above `end`
                is_lacking = _unmarked_until(records) == undecided.topic(name).end(partition)
            if is_lacking:
                return topic.name
    return None


def _has_unmarked_commit(index: Iterable[Message]) -> bool:
    """Each of the compactor's transactions ends with its position or with its owner record. A
    restore writes a position outside of a transaction, and the same one if it is repeated.
    """
    last_records: list[tuple[int, int]] = []
    """For each, the number of possible markers before it, and its position; -1 for an owner."""
    for count, message in enumerate(each for each in index if each.value() is not None):
        if message.key() in (OWNER_KEY, POSITION_KEY):
            position = next_offset_in(message) if message.key() == POSITION_KEY else -1
            last_records.append((offset_of(message) - count, position))
    return any(a[0] == b[0] and a[1] != b[1] >= 0 for a, b in pairwise(last_records))


def _unmarked_until(events: Iterable[Message]) -> int | None:
    """The offset after the events, if one of a transaction has no marker up to there."""
    is_unmarked, expected = False, 0
    for message in events:
        if offset_of(message) != expected or message.value() is None:
            is_unmarked = False
        is_unmarked = is_unmarked or transactional_id(message) is not None
        expected = offset_of(message) + 1
    return expected if is_unmarked else None
