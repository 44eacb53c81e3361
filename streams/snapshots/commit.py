"""One commit of one partition: snapshots, index entries and position in one transaction."""

from __future__ import annotations

import time
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import msgspec

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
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
from .planner import SPAN_MS, Limits, Planner, SnapshotDraft, SnapshotPlan
from .proof import CommitReader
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


def span_ms_of(config: Config) -> int:
    """`Limits.span_ms` for these settings: ``erase_within`` may shorten the grace period."""
    return min(SPAN_MS, config.erase_step_ms // 10)


class _DeferredSnapshot(NamedTuple):
    """A snapshot whose record contains the offsets of other records, and so is written later."""

    sealed: Sealed
    plan: SnapshotPlan
    is_ending: bool
    """Whether the snapshot is in ``plan.ending``, rather than in ``plan.new``."""


class Commit:
    """Writes one batch in one transaction. ``now_ms`` is the timestamp of the snapshots.

    After any error, the store must be closed and the partition taken over again, because only the
    committed records are certain.
    """

    def __init__(
        self,
        partition: int,
        store: SnapshotStore,
        settings: CommitSettings,
        batch: Batch,
        now_ms: int | None = None,
    ) -> None:
        self._partition = partition
        self._store = store
        self._settings = settings
        self._batch = batch
        self._offsets: dict[str, int] = {}
        """The offsets of the records written to ``snapshots``, by key. Complete after a settle."""
        self._sizes: dict[str, int] = {}
        """The payload sizes of the new snapshots, by id."""
        self._counts = Counts(events=batch.events, commits=1)
        self._status_changes = 0
        self._snapshots = SnapshotReader(partition, store.fetch_snapshots, settings.cache)
        self._reader = CommitReader(store, self._snapshots, batch.skips)
        self._planner = Planner(
            batch,
            self._reader,
            settings.strategy,
            settings.limits,
            node_id=settings.node_id,
            now_ms=wall_ms() if now_ms is None else now_ms,
        )

    def run(self) -> Counts:
        """Write and commit the batch, then update the agents' chains."""
        began_s = time.monotonic()
        agents = self._batch.agents
        plans = self._plan([changed for changed in agents if not changed.in_parts])
        store = self._store
        store.begin()
        # A rebuild from events could outlast the transaction, which is now open.
        self._planner.may_rebuild = False
        self._write_snapshots(plans)
        plans += [self._write_large(changed) for changed in agents if changed.in_parts]
        crash_point("compactor.snapshots_flushed")
        self._write_index(plans)
        self._write_checkpoints(plans)
        for letter in self._batch.dead_letters:
            store.put_dead_letter(encode_letter(letter))
            self._counts.dead_letters += 1
        position = encode_position(
            self._partition, self._batch.position, self._settings.node_id, len(self._batch.skips)
        )
        store.put_index(POSITION_KEY, position)
        store.put_commit(self._metrics(time.monotonic() - began_s))
        crash_point("compactor.index_written")
        store.settle()
        crash_point("compactor.before_commit")
        store.commit()
        crash_point("compactor.after_commit")
        with self._settings.cache.batch():
            for plan in plans:
                self._update_chain(plan)
        return self._counts

    def _plan(self, agents: Iterable[ChangedAgent]) -> list[SnapshotPlan]:
        plans = []
        for drafts in _portions([self._planner.draft(changed) for changed in agents]):
            self._snapshots.forget()
            self._snapshots.read_ahead(pointer for draft in drafts for pointer in draft.needs)
            for draft in drafts:
                plans.append(self._planner.finish(draft))
                # Count them now, while the patches are in the processor's cache.
                self._status_changes += count_status_changes(draft.changed)
        return plans

    def _write_large(self, changed: ChangedAgent) -> SnapshotPlan:
        """Plan and write an agent with large patches. One agent at a time, to limit memory."""
        try:
            whole = self._reader.with_whole_patches(changed)
        except Unprovable as error:
            plan = self._planner.gap(changed, str(error))
        else:
            (plan,) = self._plan([whole])
        self._write_snapshots([plan])
        crash_point("compactor.large_written")
        # Free the large patches and payloads. The index entry needs only the snapshots' metadata.
        plan.changed = changed
        plan.ending = []
        plan.new = [msgspec.structs.replace(snapshot, payload=b"") for snapshot in plan.new]
        return plan

    def _write_snapshots(self, plans: list[SnapshotPlan]) -> None:
        """Write all snapshots, in up to three rounds.

        A record can contain only offsets that are known. A snapshot in chunks refers to its chunks,
        and a full snapshot to the chain that it replaces, which may end with new snapshots.
        """
        before_deletions = [self._planner.before_deletion(plan.changed) for plan in plans]
        plans = [plan for plan in before_deletions if plan is not None] + plans
        deferred: list[_DeferredSnapshot] = []
        for plan in plans:
            self._write_or_defer(plan, deferred)
            if plan.merged:
                self._counts.merges += 1
            if plan.rebuilt:
                self._counts.rebuilt += 1
            if plan.full_failed:
                self._counts.full_failures += 1
        if any(plan.new for plan in plans):
            crash_point("compactor.before_snapshots_flush")
            self._store.settle()
        self._write_deferred([snapshot for snapshot in deferred if snapshot.is_ending])
        self._write_deferred([snapshot for snapshot in deferred if not snapshot.is_ending])

    def _write_or_defer(self, plan: SnapshotPlan, deferred: list[_DeferredSnapshot]) -> None:
        """Write the records of a plan that contain no offsets. Add the others to ``deferred``."""
        for number, snapshot in enumerate((*plan.ending, *plan.new)):
            sealed = seal(snapshot)
            for key, value in sealed.chunks:
                self._put(key, value)
            replaces_chain = snapshot.kind != INCREMENTAL and (plan.previous or plan.ending)
            if sealed.chunks or replaces_chain:
                deferred.append(_DeferredSnapshot(sealed, plan, number < len(plan.ending)))
            else:
                self._put(snapshot.snapshot_id, sealed.value())
            self._count(snapshot)

    def _write_deferred(self, deferred: list[_DeferredSnapshot]) -> None:
        for sealed, plan, is_ending in deferred:
            chunk_offsets = [self._offsets[key] for key, _ in sealed.chunks]
            previous = self._replaced_chain(sealed.snapshot, plan, is_ending)
            self._put(sealed.snapshot.snapshot_id, sealed.value(chunk_offsets, previous))
        if deferred:
            self._store.settle()

    def _replaced_chain(
        self, snapshot: Snapshot, plan: SnapshotPlan, is_ending: bool
    ) -> tuple[Pointer, ...]:
        """The whole chain that a new full snapshot replaces. Empty for increments."""
        if snapshot.kind == INCREMENTAL:
            return ()
        if is_ending:
            return plan.previous
        ending = tuple(map(self._pointer, plan.ending))
        is_whole_chain = bool(ending) and plan.ending[0].kind != INCREMENTAL
        return ending if is_whole_chain else (*plan.previous, *ending)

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
            changed = plan.changed
            entry = IndexEntry(
                head=changed.head,
                snapshot_hash=plan.hash,
                snapshots=self._pointers(plan),
                checkpoint_version=changed.marked_version,
                checkpoint_at=changed.marked_at,
                prev=changed.prev,
                changed_fields=plan.changed_fields,
            )
            value = encode_entry(entry)
            store.put_index(changed.key, value)
            counts.index_bytes += len(changed.key) + len(value)
            counts.longest_chain = max(counts.longest_chain, len(entry.snapshots))
        counts.index_entries += len(plans)
        for key, value in self._batch.records.items():
            store.put_index(key, value or None)
        store.put_rows(self._batch.rows, is_complete=self._batch.is_complete)

    def _write_checkpoints(self, plans: list[SnapshotPlan]) -> None:
        """Write the agents' checkpoints. The record of an agent's deletion has the form of a
        checkpoint, and is also copied to the index for look-ups.
        """
        for plan in plans:
            for mark in plan.changed.marks:
                key = checkpoint_key(mark.agent_id, mark.checkpoint_id)
                value = encode_checkpoint(mark)
                self._store.put_checkpoint(key, value)
                if is_deletion_key(key):
                    self._store.put_index(copy_key(key), value)
                if not mark.deleted:
                    self._counts.checkpoints += 1

    def _pointers(self, plan: SnapshotPlan) -> tuple[Pointer, ...]:
        return (*plan.kept, *(self._pointer(snapshot) for snapshot in plan.new))

    def _pointer(self, snapshot: Snapshot) -> Pointer:
        """The pointer to a new snapshot. Its offset is known only once its record is settled."""
        name = snapshot.snapshot_id
        return Pointer(
            offset=self._offsets[name],
            from_version=snapshot.from_version,
            to_version=snapshot.to_version,
            size=self._sizes[name],
        )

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
                "node_id": self._settings.node_id,
            }
        )

    def _update_chain(self, plan: SnapshotPlan) -> None:
        """After the commit, make the agent's chain and the cache reflect what was written."""
        cache, chain = self._settings.cache, plan.changed.chain
        for snapshot in plan.new:
            if snapshot.payload:  # `_write_large` has dropped its payloads
                cache.put(self._partition, self._offsets[snapshot.snapshot_id], snapshot)
        for pointer in plan.dropped:
            cache.drop(self._partition, pointer.offset)
        # Read these first, since the plan may take them from the chain that is changed here.
        version, chain_hash = plan.version, plan.hash
        chain.pointers = self._pointers(plan)
        chain.base = plan.base
        chain.changed_fields = plan.changed_fields
        chain.version, chain.hash = version, chain_hash


def count_status_changes(changed: ChangedAgent) -> int:
    """How many operations set an agent's status."""
    count = 0
    for segment in changed.segments:
        for patch in segment.patches:  # for each event, so the bytes are searched, not decoded
            if not patch.startswith(_ONE_OPERATION):
                count += patch.count(_SETS_STATUS)
            elif patch.startswith(_SETS_STATUS, 1):
                count += 1
    return count


def _portions(drafts: Iterable[SnapshotDraft]) -> Iterator[list[SnapshotDraft]]:
    """Split drafts into portions whose snapshots fit into memory together."""
    portion: list[SnapshotDraft] = []
    size = 0
    for draft in drafts:
        portion.append(draft)
        size += sum(pointer.size for pointer in draft.needs)
        if size > _READ_AHEAD_BYTES:
            yield portion
            portion = []
            size = 0
    if portion:
        yield portion
