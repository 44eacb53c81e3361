"""The moment that a backup restores: a place in each partition's segments, and the events from
there up to a consistent cut of the log. See docs/decisions/recovery.md.

The events are in *tail files*, each with a range of offsets in its name. They are saved before the
moment, and deleted once a later moment has them in its segments.

A restored cluster has every change that was acknowledged before the cut, and each transaction
completely or not at all. No message, report or child appears without its cause. This holds with any
number of instances, a lagging compactor or an interrupted later pass. It has these limits:

- If writes never pause, the cut is chosen by timestamps. If the writers' clocks then differ by more
  than a write takes, a record from the last milliseconds may lack its cause. Transactions, and
  causes that a header names, are still complete.
- If a former leader reports an outdated end offset, that partition is cut too early until the next
  pass.
- There is no moment if a release before 0.4.0 wrote the backup, a full copy was interrupted, or
  retention deleted uncopied events. ``backup verify`` and ``restore-cluster`` then warn, and use
  each partition's newest snapshots.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec
from confluent_kafka import Message

from headwater.backup.archive import Archive, end_of
from headwater.backup.format import Kept, Segment, encode_segment, open_segment
from headwater.backup.names import ROOT, Offsets, SegmentName, chain, up_to
from headwater.errors import CorruptData, KeyNotFound, Unavailable
from headwater.kafka.consume.transaction_outcomes import headers_of
from headwater.kafka.offsets import offset_of

FOLDER = f"{ROOT}/moment/"
TAILS = f"{ROOT}/tail/"

_TAIL = re.compile(rf"{TAILS}p(\d+)/(\d+)-(\d+)-(\d+)", re.ASCII)
_LISTINGS = 3


class PartitionCut(msgspec.Struct, frozen=True, kw_only=True):
    """One partition of a moment: its segments up to ``reach``, which include the events below
    ``position``, and the events from there to before ``end``, except those in ``dropped``.
    """

    reach: Offsets
    position: int
    end: int
    dropped: tuple[int, ...] = ()


class BackupMoment(msgspec.Struct, frozen=True):
    """The cut of each partition."""

    cuts: tuple[PartitionCut, ...]

    @property
    def key(self) -> str:
        """Its key on the tier, which sorts after those of earlier moments. Of two instances'
        moments the one that reaches further is later: it deletes the other's tail files.
        """
        ends, reach = sum(c.end for c in self.cuts), sum(sum(c.reach) for c in self.cuts)
        return f"{FOLDER}{reach:020}-{ends:020}"


def save_moment(archive: Archive, moment: BackupMoment) -> None:
    """Save a moment, and delete earlier ones. A suspended process replaces no later one."""
    archive.tier.save(moment.key, msgspec.msgpack.encode(moment))
    for entry in list(archive.tier.list(FOLDER)):
        if entry.key < moment.key:
            archive.tier.delete(entry.key)


def load_moment(archive: Archive) -> BackupMoment | None:
    """The latest moment, if there is one. Raises :class:`CorruptData`."""
    for _ in range(_LISTINGS):
        key = max((entry.key for entry in archive.tier.list(FOLDER)), default=None)
        try:
            if key is None:
                return None
            return msgspec.msgpack.decode(archive.tier.load(key), type=BackupMoment)
        except KeyNotFound:
            continue  # replaced since it was listed
        except msgspec.DecodeError as error:
            raise CorruptData(f"{key} cannot be read: {error}", "moment") from error
    raise Unavailable("the backup was changed while it was read; try again")


def reach_of_moment(archive: Archive, names: Sequence[SegmentName]) -> Offsets | None:
    """Where the moment needs a segment to end, among ``names`` of one partition. None if there is
    no moment that they lead to.
    """
    with suppress(CorruptData):  # the next pass replaces it
        if names and (moment := load_moment(archive)) is not None:
            reach = moment.cuts[names[0].partition].reach
            return reach if end_of(chain(up_to(names, reach))) == reach else None
    return None


class TailName(NamedTuple):
    """A tail file with the events from ``first`` to before ``after``. ``needs`` is the lowest
    offset of a part that they refer to, or else ``after``.
    """

    partition: int
    first: int
    after: int
    needs: int

    @property
    def key(self) -> str:
        """Its key on the tier."""
        return f"{TAILS}p{self.partition:04}/{self.first:015}-{self.after:015}-{self.needs:015}"


def tail_names(archive: Archive) -> list[TailName]:
    """The tail files of all partitions, in order."""
    found = (_TAIL.fullmatch(entry.key) for entry in archive.tier.list(TAILS))
    return sorted(TailName(*map(int, each.groups())) for each in found if each)


def tail_start(names: Iterable[TailName], position: int) -> int:
    """The first event that a restore from ``position`` needs."""
    return min([position, *(name.needs for name in names if name.after > position)])


def gaps(names: Iterable[TailName], start: int, end: int) -> Iterator[tuple[int, int]]:
    """The ranges between ``start`` and ``end`` that are in none of these files of one partition."""
    for name in sorted(names):
        if start < min(name.first, end):
            yield start, min(name.first, end)
        start = max(start, name.after)
    if start < end:
        yield start, end


_Event = tuple[bytes | None, dict[str, bytes | str | None]]
_decode_event = msgspec.msgpack.Decoder(tuple[bytes | None, dict[str, bytes | None]]).decode


def kept_event(message: Message) -> Kept:
    """An event with its headers, for :func:`save_tail`."""
    event: _Event = message.value(), dict(headers_of(message))
    value = msgspec.msgpack.encode(event)
    return Kept(0, offset_of(message), message.timestamp()[1], message.key() or b"", value)


def save_tail(archive: Archive, name: TailName, events: Sequence[Kept]) -> None:
    """Save a tail file. It has the format of a segment."""
    span = Offsets(name.first), Offsets(name.after)
    archive.tier.save(name.key, encode_segment(name.partition, *span, events))


def load_tail(archive: Archive, name: TailName) -> Segment:
    """Raises :class:`CorruptData` and :class:`KeyNotFound`."""
    return open_segment(archive.tier.load(name.key))


class EventTail:
    """The events of a moment in one partition, without those of the agents ``left_out``."""

    def __init__(self, cut: PartitionCut, files: Sequence[Segment]) -> None:
        self.left_out: set[bytes] = set()
        self._cut = cut
        self._files = files

    def keys(self) -> set[bytes]:
        """The keys of its events."""
        start, end = self._cut.position, self._cut.end
        return {i.key for file in self._files for i in file.items if start <= i.offset < end}

    def batches(self) -> Iterator[list[Message]]:
        """The events in order, file by file."""
        start, dropped = self._cut.position, frozenset(self._cut.dropped)
        for file in self._files:
            yield [
                _message(file.partition, kept)
                for kept in file.records()
                if start <= kept.offset < self._cut.end
                and kept.offset not in dropped
                and kept.key not in self.left_out
            ]
            start = max(start, file.after.indexed)

    def fetch(self, offsets: Sequence[int]) -> dict[int, bytes]:
        """The values of events by offset, without those that it lacks."""
        wanted, found = frozenset(offsets), {}
        for file in self._files:
            chosen = bytes(item.offset in wanted for item in file.items)
            for item, value in file.values(chosen.__getitem__):
                found[item.offset] = _decode_event(value or b"")[0] or b""
        return found


def _message(partition: int, kept: Kept) -> Message:
    value, headers = _decode_event(kept.value or b"")
    return Message(
        topic="events",
        partition=partition,
        offset=kept.offset,
        key=kept.key,
        value=value,
        headers=list(headers.items()),
        timestamp=(1, kept.timestamp),
    )
