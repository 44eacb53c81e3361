"""Copies a partition to segments on a tier; also replicas of snapshots.

The order guarantees consistency: an index entry is saved after the snapshots that it lists. So the
copier reads the end offset of the index first, then those of checkpoints and snapshots. It saves
snapshots first, then checkpoints, and the index last. A transaction becomes visible in one
partition a little before it does in another, so the copier waits for snapshots that the entries
list and that are not visible yet. Each segment begins where the last one on the tier ends, so a
crash at any point neither skips nor repeats records.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from itertools import chain

from headwater.backup.archive import SEGMENT_BYTES, Archive, Builder, end_of
from headwater.backup.format import CHECKPOINTS, INDEX, SNAPSHOTS, Kept
from headwater.backup.merge import (
    MOST_SEGMENTS,
    clean,
    merge,
    next_generation,
    worth_merging,
)
from headwater.backup.moment import reach_of_moment
from headwater.backup.names import START, Offsets, SegmentName, is_behind, up_to
from headwater.backup.newest import newest_records
from headwater.backup.pin import BackupPin
from headwater.backup.restore.relocate import pointed_to
from headwater.backup.snapshot_sources import encode_replica, replica_key
from headwater.concurrency.clock import wall_ms
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import ConfigError, CorruptData, TooLarge, Unavailable, UndecodableRecord
from headwater.log.checkpoints import decode_state, is_held_key, is_state_key
from headwater.log.lifecycle.entry import LIFE_KEY
from headwater.log.snapshots.chunks import decode_snapshot, is_chunk_key
from headwater.log.snapshots.encoding import Snapshot
from headwater.log.snapshots.full_and_incremental import FULL, POSITION_KEY, decode_entry
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS, check_payload
from headwater.tiers import Tier
from headwater.wire import codec

from .eraser import BackupEraser
from .reencryption import of_backup, of_replicas
from .source_cluster import Pins, SourceCluster

log = logging.getLogger("headwater.backup")

HOLD = timedelta(days=3)
"""How long retention waits for a backup that has stopped."""

_LOOK_S = 0.02
_SNAPSHOT_OVERHEAD_BYTES = 1000
_PIN_AGAIN_MS = 600_000
_IDLE_AFTER_S = 60.0
# Brokers keep tombstones for a day after they compact them, which is ten minutes after they were
# written or later. So a backup that runs once a day misses none.
_TOMBSTONES_MS = 86_400_000 + 300_000


@dataclass(slots=True)
class Copies:
    """Statistics of copying. ``stored_bytes`` is the size of the segments; ``events`` were copied
    because they were not compacted yet.
    """

    records: int = 0
    segments: int = 0
    stored_bytes: int = 0
    merges: int = 0
    replicas: int = 0
    events: int = 0

    def add(self, other: Copies) -> None:
        """Add ``other`` in place."""
        for name in self.__slots__:
            setattr(self, name, getattr(self, name) + getattr(other, name))


class Copier:
    """Copies one partition."""

    def __init__(
        self,
        partition: int,
        source: SourceCluster,
        archive: Archive,
        pins: Pins,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        most_segments: int = MOST_SEGMENTS,
        replica: SnapshotCopier | None = None,
        hold: timedelta = HOLD,
        clock: Callable[[], int] = wall_ms,
    ) -> None:
        self.partition = partition
        self.copies = Copies()
        self.complete_at = 0.0
        """The backup includes all records from before this ``time.monotonic()``; 0 while unknown.
        """
        self._source = source
        self._archive = archive
        self._pins = pins
        self._segment_bytes = segment_bytes
        self._most_segments = most_segments
        self._replica = replica
        self._hold_ms = hold // timedelta(milliseconds=1)
        self._clock = clock
        self._complete_ms = 0
        """When the backup was last complete; 0 if that is unknown."""
        self._resumed_ms = 0
        self._published_ms = 0
        self._reach: Offsets | None = None
        self._seen = START
        self._segments: list[SegmentName] = []
        self._position = 0
        self._eraser = BackupEraser(archive, partition, replica.tier if replica else None)
        self._erase_at_ms = 0
        self._reencryptions = [of_backup(archive.tier, partition)]
        if replica is not None:
            self._reencryptions.append(of_replicas(replica.tier, partition, source.partitions))
        self._settled = False
        self._busy_until_s = float("-inf")

    @property
    def seen(self) -> Offsets | None:
        """The offsets up to which all records are in the backup; None while unknown."""
        return None if self._reach is None else self._seen

    @property
    def segments(self) -> Sequence[SegmentName]:
        """The chain on the tier, as of the last :meth:`copy`."""
        return self._segments

    def copy(self, index_end: int, asked_s: float, told: Offsets | None = None) -> None:
        """Copy new records; those of the index up to before ``index_end``, which was read after
        ``asked_s`` by ``time.monotonic()``. ``told`` has the other ends, read after that one.

        After a long stop, copy everything again, because Kafka may have forgotten deletions.
        """
        self._settled = False
        self._source.check_position(self.partition)
        for each in self._reencryptions:
            each.prepare()
        self._resume()
        assert self._reach is not None
        asked_ms = self._clock() - round(1000 * (time.monotonic() - asked_s))
        gap = self._gap(asked_ms)
        self._copy(index_end, self._reach, self._seen, told=told)
        if gap:
            log.warning(
                "partition %d: %s, so records may have been deleted from Kafka meanwhile; copying "
                "the whole partition again", self.partition, gap,
            )  # fmt: skip
            # Only now, because a killed process leaves a mixture of new segments and old ones after
            # them: the old ones must have the index that fits what Kafka has.
            # With a new end: retention may have deleted what the old entries list.
            index_end = self._source.end(INDEX, self.partition)
            self._copy(index_end, START, START, replaced=tuple(self._segments))
        self.complete_at, self._complete_ms = asked_s, asked_ms
        if asked_ms - self._published_ms > _PIN_AGAIN_MS:
            self._pin()
        self._settled = True

    def _gap(self, now_ms: int) -> str:
        """Why the segments may have missed tombstones; empty if they cannot."""
        if not self._segments:
            return ""
        if not self._complete_ms:
            return "the time of the backup's last copy is unknown"
        stopped_ms = now_ms - self._complete_ms
        if stopped_ms > _TOMBSTONES_MS:
            return f"the backup was not complete for {stopped_ms / 3_600_000:.0f} hours"
        return ""

    def stay_idle(self, asked_s: float, ends: Offsets | None = None) -> bool:
        """If there was nothing to copy for a while, note that the backup is complete, without a
        call to the tier. Returns whether that was so. ``ends`` were read after ``asked_s``.
        """
        due = asked_s < self._busy_until_s or self._clock() - self._published_ms > _PIN_AGAIN_MS
        if due or not self._settled or (ends or self._source.ends(self.partition)) != self._seen:
            return False
        self.complete_at = asked_s
        return True

    def _copy(
        self,
        index_end: int,
        first: Offsets,
        seen: Offsets,
        replaced: Sequence[SegmentName] = (),
        told: Offsets | None = None,
    ) -> None:
        source, p = self._source, self.partition
        if told is not None and is_behind(told, seen):
            told = None  # another instance has copied more, or a former leader has answered
        with ExitStack() as stack:
            # Both are read at once: brokers remove a record some minutes after it is superseded.
            entries = stack.enter_context(source.newest(INDEX, p, seen.indexed, index_end))
            marks_end = told.checkpoints if told else source.end(CHECKPOINTS, p)
            marks = stack.enter_context(source.newest(CHECKPOINTS, p, seen.checkpoints, marks_end))
            self._eraser.take(marks)
            snapshots_end = self._await_snapshots(chain(entries, self._not_erased(marks)), told)
            generation = next_generation(replaced, whole=True) if replaced else 0
            builder = Builder(self._archive, p, first, self._segment_bytes, generation)
            self._copy_snapshots(builder, seen.snapshots, snapshots_end)
            ends = Offsets(index_end, snapshots_end, marks_end)
            for topic, records in ((CHECKPOINTS, self._not_erased(marks)), (INDEX, iter(entries))):
                for kept in records:
                    builder.add(kept, kept.value)
                builder.reached(topic, ends[topic])
            position = entries.get(POSITION_KEY)
        self._finish(builder, position, ends, replaced)

    def _not_erased(self, records: Iterable[Kept]) -> Iterator[Kept]:
        return (kept for kept in records if not self._eraser.has_removed(kept))

    def _copy_snapshots(self, builder: Builder, start: int, end: int) -> None:
        for kept in self._not_erased(self._source.read(SNAPSHOTS, self.partition, start, end)):
            builder.add(kept, kept.value)
            if self._replica is not None:
                self._replica.take(self.partition, kept)
                if self._replica.pending_bytes >= self._segment_bytes:
                    self.copies.replicas += self._replica.save()
        if self._replica is not None:
            self.copies.replicas += self._replica.save()
        builder.reached(SNAPSHOTS, end)

    def _finish(
        self,
        builder: Builder,
        position: Kept | None,
        ends: Offsets,
        replaced: Sequence[SegmentName],
    ) -> None:
        # Write no segment without records. After a restart these offsets are then read again.
        builder.finish(empty=False)
        self._archive.replace(replaced)
        if builder.written:
            self._take_in(builder)
            if position is not None and position.value is not None:
                found = codec("Position").decode(position.value)
                self._position = int(found["next_offset"])
        # Before the pin is written, which may fail: saved records must not be copied again.
        self._seen = Offsets(*map(max, self._seen, ends, strict=False))
        if builder.written:
            self._pin()

    def _take_in(self, builder: Builder) -> None:
        """Count the new segments, after a check that the tier lists them."""
        self._segments = self._archive.chain(self.partition)
        if is_behind(end_of(self._segments), end_of(builder.written)):
            raise Unavailable("the tier does not list the segments that were saved; trying again")
        self._reach = end_of(self._segments)
        self._busy_until_s = time.monotonic() + _IDLE_AFTER_S
        self.copies.records += builder.records
        self.copies.segments += len(builder.written)
        self.copies.stored_bytes += sum(name.size_bytes for name in builder.written)

    def tidy(self) -> None:
        """Merge segments if there are too many; none across the end of the backup's moment."""
        within, limits = self._segments, (self._segment_bytes, self._most_segments)
        if not worth_merging(within, *limits):
            return
        if (reach := reach_of_moment(self._archive, self._archive.all(self.partition))) is not None:
            within = up_to(within, reach)
            if end_of(within) != reach:  # it ends in a segment of another instance
                return
        if names := worth_merging(within, *limits):
            whole = len(names) == len(within)
            merge(self._archive, names, self._segment_bytes, whole=whole)
            self.copies.merges += 1

    def erase(self) -> None:
        """Remove erased agents. That reads all segments, so later ones wait for a while."""
        now_ms, step_ms = self._clock(), self._source.config.erase_step_ms
        if now_ms >= self._erase_at_ms:
            self._erase_at_ms = now_ms + step_ms // 10  # after an error
            self._erase_at_ms = now_ms + step_ms if self._eraser.run() else 0
        self._eraser.advance(self._seen.checkpoints)

    def reencrypt(self, until_s: float = math.inf) -> None:
        """Save again what is plain or has a former master key, until that ``time.monotonic()``."""
        for each in self._reencryptions:
            each.run(until_s)

    def _resume(self) -> None:
        """Continue from the end of the segments on the tier, and tell retention about it.

        Segments may have been lost since: another disk is mounted, an older copy was restored, a
        folder deleted. Kafka still has all that agents need now, so it is copied again.
        """
        archive, p, before = self._archive, self.partition, self._reach
        if before is None:
            clean(archive, p)
        self._segments = archive.chain(p)
        if before is not None and is_behind(end_of(self._segments), before):
            # Another instance may have merged segments while they were listed.
            self._segments = archive.chain(p)
        reach = end_of(self._segments)
        if reach == before:
            return
        if before is None and is_behind(self._source.ends(p), reach):
            raise ConfigError(
                f"partition {p} of this backup is ahead of the cluster, so it belongs to topics "
                "that were deleted since; choose another location for the backup"
            )
        if is_behind(reach, had := before or self._pinned()):
            self._check_replaceable(reach)
            log.warning(
                "partition %d: the backup had reached offsets %s, but ends at %s now; copying "
                "again from there", p, tuple(had), tuple(reach),
            )  # fmt: skip
        try:
            self._position = archive.position(p)
            self._add_lives()
        except (CorruptData, UndecodableRecord) as error:
            log.error("partition %d: a segment is damaged: %s", p, error)
            self._position = 0  # retention keeps all events
        self._eraser = BackupEraser(archive, p, self._replica.tier if self._replica else None)
        self._eraser.take(self._source.read(CHECKPOINTS, p, self._eraser.start, reach.checkpoints))
        self._reach = self._seen = reach
        self._pin()

    def _add_lives(self) -> None:
        """Add the life entries that a backup of format 3 has passed over. The newest segment is
        rewritten last, and so says that this was done.
        """
        archive, p, names = self._archive, self.partition, self._segments
        if not names or archive.read(names[-1]).has_lives:
            return
        with self._source.newest(INDEX, p, 0, end_of(names).indexed) as index:
            for name in names:
                within = index.between(name.first.indexed, name.after.indexed)
                lives = [kept for kept in within if kept.key.startswith(LIFE_KEY)]
                if lives or name == names[-1]:
                    segment = archive.read(name)
                    found = {(r.topic, r.offset): r for r in (*segment.records(), *lives)}
                    archive.rewrite(name, segment, [found[place] for place in sorted(found)])
        self._segments = archive.chain(p)

    def _check_replaceable(self, reach: Offsets) -> None:
        """Raise :class:`Unavailable` if an agent needs a snapshot that only the missing segments
        have. With a new pin, recoveries would take it for lost, and discard the agent's state.
        """
        source, p = self._source, self.partition
        if (pin := source.pinned(p)) is None:
            return
        span = reach.snapshots, pin.snapshots
        with (
            source.newest(INDEX, p, 0, source.end(INDEX, p)) as index,
            newest_records(_pointers(index)) as needed,
            closing(source.read(SNAPSHOTS, p, *span)) as present,
        ):
            for pointer in needed.between(*span):
                kept = next((each for each in present if each.offset >= pointer.offset), None)
                if kept is None or kept.offset != pointer.offset or not self._is_intact(kept):
                    agent_id = (pointer.value or b"").decode(errors="replace")
                    raise Unavailable(
                        f"agent {agent_id!r} needs a snapshot that was backed up, and that neither "
                        "Kafka nor this location has now; bring the former backup back, or, if it "
                        "is gone for good, run `headwater backup release`"
                    )

    def _is_intact(self, snapshot: Kept) -> bool:
        if snapshot.value is not None:
            with suppress(*VERIFICATION_ERRORS):
                fetch = partial(self._source.fetch, self.partition)
                check_payload(decode_snapshot(snapshot.value, fetch))
                return True
        return False

    def _pinned(self) -> Offsets:
        """The progress of an earlier process, without the index."""
        pin = self._source.pinned(self.partition)
        if pin is not None and pin.address == self._archive.tier.address:
            self._complete_ms, self._resumed_ms = pin.complete_at, pin.resumed_at
        elif not self._segments:
            self._complete_ms = self._clock()  # a new backup: retention waits for its first copy
        if not self._complete_ms:  # it was moved or released
            self._resumed_ms = self._resumed_ms or self._clock()
        return START if pin is None else Offsets(0, pin.snapshots, pin.checkpoints)

    def _await_snapshots(self, records: Iterable[Kept], told: Offsets | None) -> int:
        """The end of snapshots. Waits until it includes all that the given records refer to."""
        needed = max(map(_named, records), default=-1) + 1
        if told is not None and told.snapshots >= needed:
            return told.snapshots
        deadline = time.monotonic() + self._source.config.read_timeout.total_seconds()
        while (end := self._source.end(SNAPSHOTS, self.partition)) < needed:
            if time.monotonic() > deadline:
                raise Unavailable(
                    f"snapshots[{self.partition}] ends at {end}, but the index refers to offset "
                    f"{needed - 1}; trying again"
                )
            time.sleep(_LOOK_S)
        return end

    def _pin(self) -> None:
        assert self._reach is not None
        crash_point("backup.before_pin")
        reach = self._reach
        self._pins.write(
            self.partition,
            BackupPin(
                events=self._position,
                snapshots=reach.snapshots,
                checkpoints=reach.checkpoints,
                complete_at=self._complete_ms,
                expires_at=(self._complete_ms or self._resumed_ms) + self._hold_ms,
                address=self._archive.tier.address,
                resumed_at=0 if self._complete_ms else self._resumed_ms,
            ),
        )
        self._published_ms = self._complete_ms
        crash_point("backup.after_pin")


def _pointers(entries: Iterable[Kept]) -> Iterator[Kept]:
    """For each snapshot that index entries list, a record at its offset with its agent's key."""
    for kept in entries:
        if kept.value is not None and not kept.key.startswith(b"!"):
            with suppress(*VERIFICATION_ERRORS):
                for each in decode_entry(kept.value).snapshots:
                    yield Kept(SNAPSHOTS, each.offset, 0, b"%d" % each.offset, kept.key)


def _named(kept: Kept) -> int:
    """The highest snapshots offset in a record of index or checkpoints; -1 if it has none."""
    if kept.value is None or kept.key.startswith(b"!"):
        return -1
    try:
        if kept.topic == INDEX:
            return pointed_to(kept.value)
        return decode_state(kept.value).offset if is_state_key(kept.key) else -1
    except UndecodableRecord:
        return -1  # copied nevertheless


class SnapshotCopier:
    """Keeps the newest full snapshot of each agent on a tier, under the agent's own key."""

    def __init__(self, tier: Tier, source: SourceCluster) -> None:
        self.tier = tier
        self._source = source
        self._pending: dict[str, Snapshot] = {}
        self.pending_bytes = 0
        """About how much memory the snapshots take that were not saved yet."""

    def take(self, partition: int, kept: Kept) -> None:
        """Process a record of snapshots."""
        if kept.value is None or is_chunk_key(kept.key) or is_held_key(kept.key):
            return
        try:
            snapshot = decode_snapshot(kept.value, partial(self._source.fetch, partition))
        except VERIFICATION_ERRORS as error:
            log.warning("snapshot %r not replicated: %s", kept.key, error)
            return
        if snapshot.kind == FULL:
            before = self._pending.get(snapshot.agent_id)
            self.pending_bytes += _weight(snapshot) - (_weight(before) if before else 0)
            self._pending[snapshot.agent_id] = snapshot

    def save(self) -> int:
        """Save the newest snapshots since the last call, and return their number."""
        saved = 0
        while self._pending:  # what fails is saved by the next call
            agent_id, snapshot = next(iter(self._pending.items()))
            try:
                self.tier.save(replica_key(agent_id), encode_replica(snapshot))
            except TooLarge as error:
                log.warning("snapshot of agent %r not replicated: %s", agent_id, error)
            del self._pending[agent_id]
            self.pending_bytes -= _weight(snapshot)
            saved += 1
        return saved


def _weight(snapshot: Snapshot) -> int:
    return len(snapshot.payload) + _SNAPSHOT_OVERHEAD_BYTES
