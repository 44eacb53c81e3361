"""One commit of one partition: snapshots, index entries and position in one transaction."""

from __future__ import annotations

import time
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass
from functools import partial

import msgspec

from headwater.concurrency.clock import wall_ms
from headwater.config.checkpoint_policy import CheckpointPolicies
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import Unprovable
from headwater.log.checkpoints import checkpoint_key, encode_checkpoint
from headwater.log.lifecycle.deletions import copy_key, is_deletion_key
from headwater.log.messages.dead_letters import encode_letter
from headwater.log.snapshots.chunks import Sealed, seal
from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.log.snapshots.full_and_incremental import (
    FULL,
    INCREMENTAL,
    POSITION_KEY,
    encode_entry,
)
from headwater.log.snapshots.reader import SnapshotReader
from headwater.recovery.chains import SnapshotCache
from headwater.state.patch import SET
from headwater.wire import codec

from .checkpoints.policy import OFF
from .planner import Draft, Limits, Planner, SnapshotPlan
from .proof import StateReader
from .store import SnapshotStore, encode_position
from .strategy import SnapshotStrategy
from .tracked import Batch, ChangedAgent

_READ_AHEAD_BYTES = 16 << 20
# The first bytes of an operation that sets "status", in MessagePack, and of a patch with only one
# operation. Searching a long patch takes a fifth of the time that decoding takes.
_SETS_STATUS = b"\x93" + bytes([SET]) + b"\x91\xa6status"
_ONE_OPERATION = b"\x91"


@dataclass(slots=True, kw_only=True)
class Counts:
    """Statistics in records and bytes (keys and values, uncompressed)."""

    events: int = 0
    commits: int = 0
    fulls: int = 0
    increments: int = 0
    merges: int = 0
    checkpoints: int = 0
    index_entries: int = 0
    dead_letters: int = 0
    rebuilt: int = 0
    full_failures: int = 0
    longest_chain: int = 0
    snapshot_bytes: int = 0
    index_bytes: int = 0

    def add(self, other: Counts) -> None:
        """Add ``other`` in place. ``longest_chain`` becomes the maximum."""
        for name in self.__slots__:
            mine, theirs = getattr(self, name), getattr(other, name)
            setattr(self, name, max(mine, theirs) if name == "longest_chain" else mine + theirs)


@dataclass(frozen=True, slots=True, kw_only=True)
class CommitSettings:
    """Settings and cache that all commits of a process share, and the nodes that a network
    partition isolates.
    """

    strategy: SnapshotStrategy
    cache: SnapshotCache
    limits: Limits
    node_id: str
    policies: CheckpointPolicies = OFF
    isolated: Container[str] = ()


class Commit:
    """Writes one batch. After any error the store must be closed and the partition taken over
    again, because only the committed records are certain. ``now_ms`` is the snapshots' time.
    """

    def __init__(
        self,
        partition: int,
        store: SnapshotStore,
        writing: CommitSettings,
        batch: Batch,
        now_ms: int | None = None,
    ) -> None:
        self._partition = partition
        self._store = store
        self._writing = writing
        self._batch = batch
        self._offsets: dict[str, int] = {}
        self._sizes: dict[str, int] = {}
        self._counts = Counts(events=batch.events, commits=1)
        self._status_changes = 0
        self._snapshots = SnapshotReader(partition, store.fetch_snapshots, writing.cache)
        self._reader = StateReader(store, self._snapshots, batch.skips)
        self._planner = Planner(
            batch,
            self._reader,
            writing.strategy,
            writing.limits,
            node_id=writing.node_id,
            now_ms=wall_ms() if now_ms is None else now_ms,
        )

    def run(self) -> Counts:
        """Write and commit the batch, then update the agents' chains."""
        began_s = time.monotonic()
        agents = self._batch.agents
        plans = self._plan([dirty for dirty in agents if not dirty.in_parts])
        store = self._store
        store.begin()
        self._planner.may_rebuild = False
        self._write_snapshots(plans)
        plans += [self._write_large(dirty) for dirty in agents if dirty.in_parts]
        crash_point("compactor.snapshots_flushed")
        self._write_index(plans)
        self._write_checkpoints(plans)
        for letter in self._batch.dead_letters:
            store.put_dead_letter(encode_letter(letter))
            self._counts.dead_letters += 1
        position, skips = self._batch.position, len(self._batch.skips)
        value = encode_position(self._partition, position, self._writing.node_id, skips)
        store.put_index(POSITION_KEY, value)
        store.put_commit(self._metrics(time.monotonic() - began_s))
        crash_point("compactor.index_written")
        store.settle()
        crash_point("compactor.before_commit")
        store.commit()
        crash_point("compactor.after_commit")
        with self._writing.cache.batch():
            for plan in plans:
                self._adopt(plan)
        return self._counts

    def _plan(self, agents: Iterable[ChangedAgent]) -> list[SnapshotPlan]:
        plans = []
        for drafts in _portions([self._planner.draft(dirty) for dirty in agents]):
            self._snapshots.forget()
            self._snapshots.read_ahead(pointer for draft in drafts for pointer in draft.needs)
            for draft in drafts:
                plans.append(self._planner.finish(draft))
                # Here, while the processor has the patches in its cache.
                self._status_changes += count_status_changes(draft.dirty)
        return plans

    def _write_large(self, dirty: ChangedAgent) -> SnapshotPlan:
        """Plan and write an agent with large patches. One agent at a time, to limit memory."""
        try:
            whole = self._reader.with_whole_patches(dirty)
        except Unprovable as error:
            plan = self._planner.gap(dirty, str(error))
        else:
            (plan,) = self._plan([whole])
        self._write_snapshots([plan])
        crash_point("compactor.large_written")
        plan.dirty, plan.ending = dirty, []
        plan.new = [msgspec.structs.replace(snapshot, payload=b"") for snapshot in plan.new]
        return plan

    def _write_snapshots(self, plans: list[SnapshotPlan]) -> None:
        """Write all snapshots. Those that refer to the offsets of others are written after them."""
        endings: list[tuple[Sealed, SnapshotPlan, bool]] = []
        later: list[tuple[Sealed, SnapshotPlan, bool]] = []
        plans = [*filter(None, (self._planner.before_deletion(p.dirty) for p in plans)), *plans]
        for plan in plans:
            for number, snapshot in enumerate((*plan.ending, *plan.new)):
                ends = number < len(plan.ending)
                sealed = seal(snapshot)
                for key, value in sealed.chunks:
                    self._put(key, value)
                begins = snapshot.kind != INCREMENTAL
                if sealed.chunks or (begins and (plan.previous or plan.ending)):
                    (endings if ends else later).append((sealed, plan, ends))
                else:
                    self._put(snapshot.snapshot_id, sealed.value())
                self._count(snapshot)
            self._counts.merges += plan.merged > 0
            self._counts.rebuilt += plan.rebuilt
            self._counts.full_failures += plan.full_failed
        if any(plan.new for plan in plans):
            crash_point("compactor.before_snapshots_flush")
            self._store.settle()
        for group in (endings, later):
            for sealed, plan, ends in group:
                offsets = [self._offsets[key] for key, _ in sealed.chunks]
                previous = self._replaced(sealed.snapshot, plan, ends)
                self._put(sealed.snapshot.snapshot_id, sealed.value(offsets, previous))
            if group:
                self._store.settle()

    def _replaced(self, snapshot: Snapshot, plan: SnapshotPlan, ends: bool) -> tuple[Pointer, ...]:
        """The whole chain that a new full snapshot replaces. Empty for increments."""
        if snapshot.kind == INCREMENTAL:
            return ()
        if ends:
            return plan.previous
        ending = tuple(map(self._pointer, plan.ending))
        whole = bool(ending) and plan.ending[0].kind != INCREMENTAL
        return ending if whole else (*plan.previous, *ending)

    def _put(self, key: str, value: bytes) -> None:
        self._store.put_snapshot(key, value, partial(self._offsets.__setitem__, key))
        self._counts.snapshot_bytes += len(key) + len(value)

    def _count(self, snapshot: Snapshot) -> None:
        counts = self._counts
        self._sizes[snapshot.snapshot_id] = len(snapshot.payload)
        if snapshot.kind == FULL:
            counts.fulls += 1
        else:
            counts.increments += 1

    def _write_index(self, plans: list[SnapshotPlan]) -> None:
        store, counts = self._store, self._counts
        for plan in plans:
            dirty = plan.dirty
            entry = IndexEntry(
                dirty.head,
                plan.hash,
                self._pointers(plan),
                *dirty.marked,
                dirty.prev,
                plan.changed_fields,
            )
            value = encode_entry(entry)
            store.put_index(dirty.key, value)
            counts.index_bytes += len(dirty.key) + len(value)
            counts.longest_chain = max(counts.longest_chain, len(entry.snapshots))
        counts.index_entries += len(plans)
        for key, value in self._batch.records.items():
            store.put_index(key, value or None)
        store.put_rows(self._batch.rows, is_complete=self._batch.is_complete)

    def _write_checkpoints(self, plans: list[SnapshotPlan]) -> None:
        for plan in plans:
            for mark in plan.dirty.marks:
                key = checkpoint_key(mark.agent_id, mark.checkpoint_id)
                self._store.put_checkpoint(key, value := encode_checkpoint(mark))
                if is_deletion_key(key):
                    self._store.put_index(copy_key(key), value)
                self._counts.checkpoints += not mark.deleted

    def _pointers(self, plan: SnapshotPlan) -> tuple[Pointer, ...]:
        return (*plan.kept, *(self._pointer(snapshot) for snapshot in plan.new))

    def _pointer(self, snapshot: Snapshot) -> Pointer:
        name = snapshot.snapshot_id
        versions = snapshot.from_version, snapshot.to_version
        return Pointer(self._offsets[name], *versions, self._sizes[name])

    def _metrics(self, seconds: float) -> bytes:
        """The record of this commit for the metrics; see ``schemas/CompactorCommit.avsc``."""
        batch, counts = self._batch, self._counts
        return codec("CompactorCommit").encode(
            {
                "partition": self._partition,
                "start": batch.start,
                "next_offset": batch.position.next_offset,
                "events": batch.events,
                "refused": batch.refused,
                "dead_letters": len(batch.dead_letters),
                "agents": len(batch.agents),
                "status_changes": self._status_changes,
                "event_bytes": batch.size_bytes,
                "written_bytes": counts.snapshot_bytes + counts.index_bytes,
                "took_ms": seconds * 1000,
                "committed_at": wall_ms(),
                "node_id": self._writing.node_id,
            }
        )

    def _adopt(self, plan: SnapshotPlan) -> None:
        cache, chain = self._writing.cache, plan.dirty.chain
        for snapshot in filter(_has_payload, plan.new):
            cache.put(self._partition, self._offsets[snapshot.snapshot_id], snapshot)
        for pointer in plan.dropped:
            cache.drop(self._partition, pointer.offset)
        version, reached = plan.version, plan.hash
        chain.pointers = self._pointers(plan)
        chain.base, chain.changed_fields = plan.base, plan.changed_fields
        chain.version, chain.hash = version, reached


def _has_payload(snapshot: Snapshot) -> bool:
    return bool(snapshot.payload)


def count_status_changes(dirty: ChangedAgent) -> int:
    """How many operations set an agent's status."""
    return sum(
        patch.startswith(_SETS_STATUS, 1)
        if patch.startswith(_ONE_OPERATION)
        else patch.count(_SETS_STATUS)
        for segment in dirty.segments
        for patch in segment.patches
    )


def _portions(drafts: Iterable[Draft]) -> Iterator[list[Draft]]:
    """Split drafts into portions whose snapshots fit into memory together."""
    portion: list[Draft] = []
    size = 0
    for draft in drafts:
        portion.append(draft)
        size += sum(pointer.size for pointer in draft.needs)
        if size > _READ_AHEAD_BYTES:
            yield portion
            portion, size = [], 0
    if portion:
        yield portion
