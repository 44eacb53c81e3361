"""A backup as a restore and a verification see it: at its moment, with the tails compacted."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from headwater.backup.archive import Archive, end_of
from headwater.backup.format import CHECKPOINTS, INDEX, Kept, Segment, encode_segment, open_segment
from headwater.backup.live import Live, live, values
from headwater.backup.moment import (
    BackupMoment,
    EventTail,
    PartitionCut,
    TailName,
    gaps,
    load_moment,
    load_tail,
    tail_names,
    tail_start,
)
from headwater.backup.names import Offsets, SegmentName, chain, is_behind, up_to
from headwater.errors import CorruptData, KeyNotFound, Unavailable
from headwater.loader import load_app
from headwater.log.lifecycle.deletions import copy_key, is_deletion_key
from headwater.wire import PREVIOUS_FORMAT

_ATTEMPTS = 5
_APART = "so transactions, messages and children may be restored in part"


@dataclass(slots=True)
class _PartitionView:
    names: list[SegmentName]
    is_limited: bool = False
    tail: EventTail | None = None
    damaged: list[str] = field(default_factory=list)


class BackupView(Archive):
    """What is written to it stays in memory. Not thread-safe while it is written.

    ``warnings`` say why it is not one moment. Unless ``partial``, damage raises
    :class:`CorruptData`; otherwise it is listed in ``damaged``, or in a partition's `Live`.
    ``format`` is the one that a restored cluster gets.
    """

    def __init__(self, stored: Archive, *, partial: bool) -> None:
        super().__init__(stored.tier)
        self.partitions = stored.manifest().partitions
        self._stored = stored
        self._partial = partial
        self._added: dict[str, Segment] = {}
        # All listings and tails first, because a running backup replaces them in every pass.
        for _ in range(_ATTEMPTS):
            if self._open():
                # Last, since a running backup notes an upgrade before it copies newer records.
                self.format = max(stored.manifest().format or 0, PREVIOUS_FORMAT)
                return
        raise Unavailable("the backup was changed while it was read; try again")

    def all(self, partition: int) -> list[SegmentName]:
        """The segments of a partition that belong to the moment."""
        return list(self._views[partition].names)

    def read(self, name: SegmentName) -> Segment:
        """See :meth:`Archive.read`."""
        return self._added.get(name.key) or self._stored.read(name)

    def write(
        self,
        partition: int,
        first: Offsets,
        after: Offsets,
        records: Sequence[Kept],
        generation: int = 0,
        *,
        is_continued: bool = False,
    ) -> SegmentName:
        """Add a segment in memory."""
        name, view = SegmentName(partition, first, after, generation), self._views[partition]
        self._added[name.key] = open_segment(encode_segment(partition, first, after, records))
        view.names = [*chain(view.names), name]
        return name

    def is_stored(self, name: SegmentName) -> bool:
        """Whether a segment is on the tier."""
        return name.key not in self._added

    def compacted(self, partition: int) -> Live:
        """Compact the tail of a partition, and find its live records. Call it once."""
        view = self._views[partition]
        part, tail = live(self, partition, damaged=self._partial), view.tail
        if view.damaged and not self._partial:
            raise CorruptData(view.damaged[0], "moment")
        if view.damaged:
            part.damaged += view.damaged
            part.is_loss_known = False
            part.behind |= tail.keys() if tail else set()
        elif tail is not None and tail.keys():
            tail.left_out = part.behind
            index = self._index_of(part)
            compact_tail = load_app("streams.snapshots.offline").compact_tail
            if problem := compact_tail(self, partition, index, tail):
                self.warnings.append(f"partition {partition}: {problem}, {_APART}")
            part = self.again(part)
        view.tail = None
        return part

    def _index_of(self, part: Live) -> dict[bytes, bytes]:
        """With the copies of deletions, which a backup has only among the checkpoints."""
        return {
            item.key if item.topic == INDEX else copy_key(item.key): value
            for item, value in values(self, part.segments, (INDEX, CHECKPOINTS))
            if value is not None and (item.topic == INDEX or is_deletion_key(item.key))
        }

    def later_damage(self, partition: int) -> Iterator[str]:
        """The damage in segments after the moment, which a later one would need."""
        if not self._views[partition].is_limited:
            return
        if gap := self._stored.gap(partition):
            yield gap
        for name in set(self._stored.chain(partition)) - set(self._views[partition].names):
            try:
                self._stored.read(name)
            except CorruptData as error:
                yield f"{name.key}: {error}"

    def again(self, part: Live) -> Live:
        """The live records of a partition after segments were added."""
        found = live(self, part.partition, damaged=self._partial)
        found.damaged, found.behind = part.damaged, part.behind
        found.missed, found.is_loss_known = part.missed, part.is_loss_known
        return found

    def _open(self) -> bool:
        """False if the moment was replaced before all that it needs was found."""
        self.warnings: list[str] = []
        self.damaged: list[str] = []
        moment = self._moment()
        self._views = [_PartitionView(self._stored.all(p)) for p in range(self.partitions)]
        if moment is None:
            self.warnings.append(f"the backup's partitions are not from one moment, {_APART}")
            return True
        tails = tail_names(self._stored)
        for partition, (view, cut) in enumerate(zip(self._views, moment.cuts, strict=True)):
            self._limit(partition, view, cut.reach)
            own = [name for name in tails if name.partition == partition]
            view.tail = self._tail(partition, own, cut, view.damaged)
        is_whole = not (self.warnings or any(view.damaged for view in self._views))
        return is_whole or self._moment() == moment

    def _moment(self) -> BackupMoment | None:
        try:
            return load_moment(self._stored)
        except CorruptData as error:
            if not self._partial:
                raise
            self.damaged.append(str(error))
            return None

    def _limit(self, partition: int, view: _PartitionView, reach: Offsets) -> None:
        within, end = up_to(view.names, reach), end_of(chain(view.names))
        if end_of(chain(within)) == reach:
            view.names, view.is_limited = within, True
        elif is_behind(end, reach):
            view.damaged.append(
                f"partition {partition}: the backup had reached offsets {tuple(reach)}, but "
                f"segments after {tuple(end)} are missing"
            )
        else:
            self.warnings.append(
                f"partition {partition} was copied again after the backup's last moment, {_APART}"
            )

    def _tail(
        self, partition: int, names: Sequence[TailName], cut: PartitionCut, damaged: list[str]
    ) -> EventTail:
        start, files = tail_start(names, cut.position), []
        for name in (each for each in names if each.after > start and each.first < cut.end):
            try:
                files.append(load_tail(self._stored, name))
            except (CorruptData, KeyNotFound) as error:
                damaged.append(f"{name.key}: {error}")
        damaged += (
            f"partition {partition}: the events from offset {first} to {after - 1} are missing"
            for first, after in gaps(names, cut.position, cut.end)
        )
        return EventTail(cut, files)
