"""Plans the snapshots of a commit: for each agent a full one, an increment, or a merge.

A *chain* is a full snapshot and its increments. A *segment* has the patches for one increment. A
*reset* is a DELETE or RESTORE record, which begins a new chain. An *ending* is the snapshots that
complete the former chain, so that its last versions stay readable without their events.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import msgspec

from headwater.concurrency.clock import back_off
from headwater.diagnostics.text import Content, suggested
from headwater.errors import (
    HeadwaterError,
    InvalidState,
    RetryableError,
    UndecodableRecord,
)
from headwater.log.chain import NO_RECORD
from headwater.log.fold import FoldedAgent, Head, apply_all, decode_stored, restored_agent
from headwater.log.snapshots.encoding import Pointer, Snapshot
from headwater.log.snapshots.full_and_incremental import (
    full_snapshot,
    increment,
    merge_payloads,
    pack_patches,
)
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS, check_payload, split_patches
from headwater.state.model import validate
from headwater.state.patch import decode_patch
from headwater.state.values.codec import shallow

from .proof import CommitReader
from .strategy import FULL, INCREMENT, RECORD_BYTES, Decision, SnapshotStrategy, newest
from .tracked import Batch, Chain, ChainSegment, ChangedAgent, Reset

log = logging.getLogger("headwater.compactor")

LONGEST_CHAIN = 16
"""While no full snapshot can be made, increments are merged from this length of the chain on."""
SPAN_MS = 60_000
"""A tenth of the usual grace period, by which retention keeps events longer than versions."""
_MOST_SKIPPED_FULLS = 256
# The last increments of a chain that is replaced may be left out if they exceed both this size and
# this share of the new full snapshot.
_ENDING_BYTES = 4096
_ENDING_SHARE = 0.5
_NIL = b"\xc0"  # in MessagePack
_EMPTY_PAYLOAD = pack_patches([])

_decode_one_value = msgspec.msgpack.Decoder(msgspec.Raw).decode


@dataclass(slots=True, kw_only=True)
class SnapshotPlan:
    """The snapshots to write for one agent, and its chain afterwards.

    The agent's index entry will list ``kept`` and then ``new``.
    """

    changed: ChangedAgent
    kept: tuple[Pointer, ...]
    dropped: tuple[Pointer, ...] = ()
    """The snapshots that the commit removes from the index entry."""
    new: list[Snapshot] = field(default_factory=list)
    previous: tuple[Pointer, ...] = ()
    """If ``new`` begins a chain: the stored snapshots of the chain before it."""
    ending: list[Snapshot] = field(default_factory=list)
    """Further snapshots to write. They either continue ``previous``, or are a whole chain that
    replaces it.
    """
    base: Head | None = None
    changed_fields: tuple[int, ...] = ()
    """``base`` and ``changed_fields`` are as in :class:`~.tracked.Chain`."""
    merged: int = 0
    """How many stored increments were merged into the first new one."""
    rebuilt: bool = False
    """Whether the state had to be rebuilt from events."""
    full_failed: bool = False

    @property
    def version(self) -> int:
        """The version at the end of the chain."""
        if self.new:
            return self.new[-1].to_version
        return self.base.version if self.base is not None else self.changed.chain.version

    @property
    def hash(self) -> bytes:
        """The chain hash at the end of the chain."""
        if self.new:
            return self.new[-1].to_hash
        return self.base.hash if self.base is not None else self.changed.chain.hash


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotDraft:
    """The part of a plan that can be made without reading any snapshot."""

    changed: ChangedAgent
    chain: Chain
    """The chain that ``segments`` extend. After a reset, this is a new one."""
    since: int
    """The offset of the first event after the chain."""
    dropped: tuple[Pointer, ...]
    """The snapshots of the chain that a reset has ended."""
    segments: list[ChainSegment]
    sizes: list[int]
    """The size of each segment's payload."""
    decision: Decision

    @property
    def needs(self) -> tuple[Pointer, ...]:
        """The snapshots that must be read."""
        if self.decision.full:
            return self.chain.pointers
        return self.chain.pointers[-self.decision.merge :] if self.decision.merge else ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The largest payloads of full snapshots and of merged increments, in bytes.

    A commit may leave versions without a snapshot, to be read from their events, only if its batch
    spans at most ``span_ms``.
    """

    full_bytes: int
    increment_bytes: int
    span_ms: int = SPAN_MS


class Planner:
    """Plans one batch of one partition. ``now_ms`` (since 1970) is the snapshots' timestamp."""

    def __init__(
        self,
        batch: Batch,
        reader: CommitReader,
        strategy: SnapshotStrategy,
        limits: Limits,
        *,
        node_id: str,
        now_ms: int,
    ) -> None:
        self._batch = batch
        self._reader = reader
        self._strategy = strategy
        self._limits = limits
        self._origin: dict[str, Any] = {"node_id": node_id, "created_at": now_ms}
        self.may_rebuild = True
        """Whether states may be rebuilt from events, which can take longer than a transaction."""

    def draft(self, changed: ChangedAgent) -> SnapshotDraft:
        """Plan one agent as far as possible without reading."""
        chain = changed.chain
        since = self._batch.start
        dropped: tuple[Pointer, ...] = ()
        if changed.reset is not None:
            # The state was deleted or replaced, so the new chain begins there.
            since = changed.reset.events_offset
            dropped = chain.pointers
            chain = Chain.starting_at(changed.reset.head, changed.reset.restored)
        segments = _with_changes(changed.segments, chain.version)
        sizes = _payload_sizes(segments)
        decision = self._decide(chain, sizes) if segments else INCREMENT
        return SnapshotDraft(
            changed=changed,
            chain=chain,
            since=since,
            dropped=dropped,
            segments=segments,
            sizes=sizes,
            decision=decision,
        )

    def finish(self, draft: SnapshotDraft) -> SnapshotPlan:
        """Complete the plan for one agent. Reads the snapshots that it needs."""
        changed, chain, decision = draft.changed, draft.chain, draft.decision
        if not draft.segments and not chain.restored:
            # There is no new version, as after a claim, so only the index entry changes.
            base = changed.head if not chain.pointers else None
            return SnapshotPlan(
                changed=changed,
                kept=chain.pointers,
                dropped=draft.dropped,
                base=base,
                changed_fields=chain.changed_fields,
            )
        full_failed = False
        if decision.full:
            plan = self._plan_full(draft)
            if plan is not None:
                return plan
            full_failed = True
            decision = _without_full(chain, draft.sizes[0])
        merge = self._merge_within_limit(chain, decision.merge, draft.sizes)
        plan = self._plan_increments(draft, merge)
        if chain.restored:
            plan.ending = self._ending_before_reset(changed)
        plan.dropped += draft.dropped
        plan.full_failed = full_failed
        return plan

    def before_deletion(self, changed: ChangedAgent) -> SnapshotPlan | None:
        """Plan the snapshots of the versions before a deletion or between two resets, unless the
        batch's events are enough to verify those versions.

        No index entry refers to these snapshots. Readers find them by their keys.
        """
        reset = changed.reset
        # Large patches are still in parts here only if they could not be joined; see `gap`.
        if reset is None or changed.in_parts:
            return None
        new: list[Snapshot] = []
        is_deletion = not reset.restored  # `finish` plans the ending before a RESTORE
        if is_deletion and not self._events_suffice(changed):
            new += self._ending_before_reset(changed)
        for deletion in self._repeated_deletions(changed.chain, reset):
            new.append(self._snapshot_of(deletion))
        if reset.between and self._spans_too_long(changed):
            new += self._chains_between_resets(changed, reset)
        return SnapshotPlan(changed=changed, kept=(), new=new)

    def _chains_between_resets(self, changed: ChangedAgent, reset: Reset) -> list[Snapshot]:
        """A chain from each earlier reset of the batch, without the snapshots that
        :meth:`_ending_before_reset` returns.
        """
        in_ending = {snapshot.snapshot_id for snapshot in self._ending_before_reset(changed)}
        new: list[Snapshot] = []
        for earlier, segments_after in reset.between:
            segments = _with_changes(segments_after, earlier.head.version)
            if segments or earlier.restored:
                chain = Chain.starting_at(earlier.head, earlier.restored)
                new += self._extension(changed, chain, earlier.events_offset, segments)
        return [snapshot for snapshot in new if snapshot.snapshot_id not in in_ending]

    def _spans_too_long(self, changed: ChangedAgent) -> bool:
        """Whether retention may delete the batch's first events before the agent's versions."""
        return 0 < self._batch.began_at < changed.head.updated_at - self._limits.span_ms

    def _events_suffice(self, changed: ChangedAgent) -> bool:
        """Whether the batch's versions can be read from events, and so need no snapshots."""
        return not (changed.needs_older_events or self._spans_too_long(changed))

    def _repeated_deletions(self, chain: Chain, reset: Reset) -> list[Reset]:
        """The deletions that are directly followed by another deletion.

        Each needs a snapshot. A reader that searches for the last state must pass these versions,
        and without a snapshot it cannot tell an empty version from a pruned one.
        """
        first = reset.first or reset
        if chain.pointers or chain.base is None or not chain.version or first.erases:
            return reset.repeated
        # The chain has a version but no snapshots, so its base may be a deletion, too.
        base = Reset(head=chain.base, events_offset=self._batch.start, restored=chain.restored)
        return [base, *reset.repeated] if first.repeats(base) else reset.repeated

    def _snapshot_of(self, reset: Reset) -> Snapshot:
        agent = restored_agent(reset.head, reset.restored)
        return full_snapshot(agent, events_offset=reset.events_offset, **self._origin)

    def gap(self, changed: ChangedAgent, reason: str) -> SnapshotPlan:
        """Plan an agent with a change that cannot be read.

        The plan has an increment that extends no head, so the agent's state cannot be verified
        until it is replaced.
        """
        log.error(
            "agent %r: no snapshot proves its state: %s; see %s",
            changed.head.agent_id, Content(reason),
            suggested("repair", changed.head.agent_id, dry_run=True),
        )  # fmt: skip
        chain = changed.chain
        missing = increment(
            changed.head,
            from_version=chain.version,
            from_hash=NO_RECORD,
            change_count=0,
            payload=pack_patches([]),
            events_offset=changed.segments[-1].events_offset,
            **self._origin,
        )
        return SnapshotPlan(changed=changed, kept=chain.pointers, new=[missing])

    def _decide(self, chain: Chain, sizes: Sequence[int]) -> Decision:
        if chain.restored:
            return INCREMENT  # after a full snapshot of the restored state
        if chain.skip_fulls > 0:
            chain.skip_fulls -= 1
            return _without_full(chain, sizes[0])
        if not chain.pointers:
            return FULL
        return self._strategy.decide(chain.pointers, sum(sizes), chain.changed_fields)

    def _plan_full(self, draft: SnapshotDraft) -> SnapshotPlan | None:
        """Plan a full snapshot. Returns None if the state is unreadable, invalid or too large."""
        changed, chain = draft.changed, draft.chain
        try:
            agent, rebuilt = self._final_state(draft)
            until = draft.segments[-1].events_offset
            snapshot = full_snapshot(agent, events_offset=until, **self._origin)
            validate(agent.document, agent.head.agent_id, packed=True)
        except RetryableError:
            raise
        except HeadwaterError as error:
            self._note_failed_full(changed, str(error))
            return None
        limit = self._limits.full_bytes
        if len(snapshot.payload) > limit:
            self._note_failed_full(
                changed, f"it has {len(snapshot.payload):,} bytes; the limit is {limit:,}"
            )
            return None
        changed.chain.full_failures = 0
        ending = self._ending_before_full(draft, snapshot)
        return SnapshotPlan(
            changed=changed,
            kept=(),
            dropped=(*draft.dropped, *chain.pointers),
            new=[snapshot],
            previous=draft.dropped or chain.pointers,
            ending=ending,
            rebuilt=rebuilt,
        )

    def _ending_before_full(self, draft: SnapshotDraft, full: Snapshot) -> list[Snapshot]:
        """The snapshots of the versions between the old chain and a new ``full`` snapshot. They end
        the old chain, or form a chain from the empty state if there is no old one.

        They are left out if they are large compared with the state, and the batch's events are
        enough to read those versions. Retention keeps events for a day, and longer for checkpoints.
        """
        chain, segments = draft.chain, draft.segments
        has_versions_between = segments[0].head.version > chain.version + 1 or len(segments) > 1
        if not chain.pointers and not has_versions_between:
            return []
        limit = max(_ENDING_BYTES, _ENDING_SHARE * len(full.payload))
        if sum(draft.sizes) > limit and self._events_suffice(draft.changed):
            return []
        return self._plan_increments(draft, merge=0).new

    def _ending_before_reset(self, changed: ChangedAgent) -> list[Snapshot]:
        """The last increments of the chain that a reset has ended.

        If there are none and the batch has several resets, this is a snapshot at the first reset,
        provided that the events after that reset have no other snapshot to extend.
        """
        chain, reset = changed.chain, changed.reset
        if reset is None:
            return []
        if segments := _with_changes(reset.before, chain.version):
            return self._extension(changed, chain, self._batch.start, segments)
        if reset.first is None or not changed.needs_older_events:
            return []
        if reset.first in reset.repeated:
            return []  # `before_deletion` plans a snapshot of each repeated deletion
        return [self._snapshot_of(reset.first)]

    def _extension(
        self, changed: ChangedAgent, chain: Chain, since: int, segments: list[ChainSegment]
    ) -> list[Snapshot]:
        """The snapshots that extend ``chain`` by ``segments``, without any merge."""
        draft = SnapshotDraft(
            changed=changed,
            chain=chain,
            since=since,
            dropped=(),
            segments=segments,
            sizes=_payload_sizes(segments),
            decision=INCREMENT,
        )
        return self._plan_increments(draft, merge=0).new

    def _final_state(self, draft: SnapshotDraft) -> tuple[FoldedAgent, bool]:
        """The agent at the end of the batch, and for the statistics, whether it had to be rebuilt
        from its events.
        """
        changed, chain, target = draft.changed, draft.chain, draft.segments[-1]
        try:
            agent = self._reader.read_verified(changed.head.agent_id, chain)
        except VERIFICATION_ERRORS as error:
            if not self.may_rebuild:
                raise
            log.error("agent %r: %s; rebuilding it from events", changed.head.agent_id, error)
            return self._reader.rebuild(changed.key, chain, target), True
        for segment in draft.segments:
            apply_all(agent, map(decode_stored, filter(None, segment.patches)))
        agent.head = target.head
        return agent, False

    def _note_failed_full(self, changed: ChangedAgent, reason: str) -> None:
        """Log why there is no full snapshot, and back off from further attempts."""
        chain = changed.chain
        chain.full_failures += 1
        chain.skip_fulls = int(back_off(chain.full_failures, 2, _MOST_SKIPPED_FULLS))
        log.error(
            "no full snapshot of agent %r at version %d: %s; writing increments only",
            changed.head.agent_id, changed.head.version, Content(reason),
        )  # fmt: skip

    def _merge_within_limit(self, chain: Chain, merge: int, sizes: Sequence[int]) -> int:
        """Reduce ``merge`` so that the merged increment stays within the size limit."""
        if len(sizes) > 1:
            return 0
        room = self._limits.increment_bytes - sum(sizes)
        fitting = 0
        for pointer in reversed(chain.pointers[-merge:] if merge else ()):
            room -= pointer.size
            if room < 0:
                break
            fitting += 1
        return fitting

    def _plan_increments(self, draft: SnapshotDraft, merge: int) -> SnapshotPlan:
        """Plan an increment for each segment. The first is merged with the last ``merge``
        increments of the chain.
        """
        changed, chain = draft.changed, draft.chain
        payloads = [payload_of(segment.patches) for segment in draft.segments]
        plan = SnapshotPlan(changed=changed, kept=chain.pointers)
        from_version, from_hash = chain.version, chain.hash
        if chain.base is not None:
            # The chain has no snapshot yet, and must begin with a full one.
            at_base = restored_agent(chain.base, chain.restored)
            plan.new.append(full_snapshot(at_base, events_offset=draft.since, **self._origin))
            plan.previous = draft.dropped
        older = self._read_for_merge(changed, chain, merge)
        if older:
            from_version, from_hash = older[0].from_version, older[0].from_hash
            older_payloads = [snapshot.payload for snapshot in older]
            _, payloads[0] = merge_payloads([*older_payloads, payloads[0]])
            plan.kept = chain.pointers[:-merge]
            plan.dropped = chain.pointers[-merge:]
            plan.merged = merge
        plan.changed_fields = self._count_fields(chain.changed_fields, plan.merged, payloads)
        for segment, payload in zip(draft.segments, payloads, strict=True):
            snapshot = increment(
                segment.head,
                from_version=from_version,
                from_hash=from_hash,
                change_count=int.from_bytes(payload[1:5], "big"),  # the length of the array
                payload=payload,
                events_offset=segment.events_offset,
                **self._origin,
            )
            plan.new.append(snapshot)
            from_version, from_hash = snapshot.to_version, snapshot.to_hash
        return plan

    def _count_fields(
        self, before: Sequence[int], merged: int, payloads: Iterable[bytes]
    ) -> tuple[int, ...]:
        """How many fields each of the chain's last increments changes, after this commit.

        ``before`` has the counts of the stored increments. The last ``merged`` of them have become
        part of the first of ``payloads``.
        """
        wanted = self._strategy.counted
        if not wanted:
            return ()
        kept = before[: max(0, len(before) - merged)]
        return (*kept, *map(changed_fields, payloads))[-wanted:]

    def _read_for_merge(self, changed: ChangedAgent, chain: Chain, merge: int) -> list[Snapshot]:
        """Read the last ``merge`` increments of the chain. Empty if one of them is invalid."""
        if not merge:
            return []
        agent_id = changed.head.agent_id
        pointers = chain.pointers[-merge:]
        try:
            older = [self._reader.snapshots.read(agent_id, pointer) for pointer in pointers]
            for snapshot, following in zip(older, [*older[1:], None], strict=True):
                check_payload(snapshot)
                next_hash = following.from_hash if following is not None else chain.hash
                if snapshot.to_hash != next_hash:
                    raise InvalidState(
                        f"snapshot {snapshot.snapshot_id!r} does not lead to the next one", "chain"
                    )
        except VERIFICATION_ERRORS as error:
            log.error("agent %r: increments not merged: %s", agent_id, error)
            return []
        return older


def _payload_sizes(segments: Iterable[ChainSegment]) -> list[int]:
    """The sizes of the segments' payloads, without making them."""
    return [len(_EMPTY_PAYLOAD) + segment.size_bytes for segment in segments]


def payload_of(patches: Sequence[bytes]) -> bytes:
    """The payload of an increment with these patches. Empty patches are left out.

    Bytes that are not exactly one MessagePack value would shift all later patches in the array, so
    nil replaces them. Nil also replaces a patch that is nested too deeply. This does not change the
    state, since neither such a patch nor nil applies.
    """
    return pack_patches([patch if _is_one_value(patch) else _NIL for patch in patches if patch])


def changed_fields(payload: bytes) -> int:
    """How many fields of the state an increment's payload changes."""
    fields: set[str] = set()
    for patch in split_patches(payload):
        with suppress(UndecodableRecord):  # it changes nothing
            fields.update(str(op[1][0]) for op in decode_patch(patch) if _has_path(op))
    return len(fields)


def _has_path(op: object) -> bool:
    # The patch may not apply, so it can contain anything.
    return type(op) is tuple and len(op) > 1 and type(op[1]) is list and bool(op[1])


def _is_one_value(patch: bytes) -> bool:
    try:
        _decode_one_value(shallow(patch))
    except msgspec.DecodeError:
        return False
    return True


def _with_changes(segments: Sequence[ChainSegment], version: int) -> list[ChainSegment]:
    """The segments that change the version, beginning at ``version``. The others have only records
    such as claims, and need no increment.
    """
    changing = []
    for segment in segments:
        if segment.head.version != version:
            changing.append(segment)
            version = segment.head.version
    return changing


def _without_full(chain: Chain, new_bytes: int) -> Decision:
    """The decision while no full snapshot can be made: merge once the chain is long."""
    if len(chain.pointers) < LONGEST_CHAIN:
        return INCREMENT
    sizes = [pointer.size + RECORD_BYTES for pointer in chain.pointers[1:]]
    return Decision(merge=newest(sizes, new_bytes + RECORD_BYTES))
