"""Plans the snapshots of a commit: for each agent a full one, an increment, or a merge."""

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
from headwater.log.snapshots.integrity import PROOF_ERRORS, check_payload, split_patches
from headwater.state.model import validate
from headwater.state.patch import decode_patch
from headwater.state.values.codec import shallow

from .proof import StateReader
from .strategy import FULL, INCREMENT, RECORD_BYTES, Decision, SnapshotStrategy, newest
from .tracked import Batch, Chain, ChainSegment, ChangedAgent, Reset

log = logging.getLogger("headwater.compactor")

LONGEST_CHAIN = 16
SPAN_MS = 60_000
"""A tenth of retention's usual grace period, for which it keeps events longer than versions."""
_MOST_SKIPS = 256
_ENDING_BYTES, _ENDING_SHARE = 4096, 0.5
"""Limits for the last increment of a chain that is replaced: bytes, or share of the new state."""
_NIL = b"\xc0"
_EMPTY = pack_patches([])

_one_value = msgspec.msgpack.Decoder(msgspec.Raw).decode


@dataclass(slots=True, kw_only=True)
class SnapshotPlan:
    """The snapshots to write for one agent, and its chain after that.

    The index will list ``kept`` and then ``new``. If ``new`` begins a chain, the one before it
    consists of ``previous`` and ``ending``, which is written, too; or ``ending`` is a whole chain
    that replaces ``previous``. The index no longer lists ``dropped``. ``base`` and
    ``changed_fields`` are as in :class:`~.tracked.Chain`.
    """

    dirty: ChangedAgent
    kept: tuple[Pointer, ...]
    dropped: tuple[Pointer, ...] = ()
    new: list[Snapshot] = field(default_factory=list)
    previous: tuple[Pointer, ...] = ()
    ending: list[Snapshot] = field(default_factory=list)
    base: Head | None = None
    changed_fields: tuple[int, ...] = ()
    merged: int = 0
    rebuilt: bool = False
    full_failed: bool = False

    @property
    def version(self) -> int:
        """The version at the end of the chain."""
        if self.new:
            return self.new[-1].to_version
        return self.base.version if self.base is not None else self.dirty.chain.version

    @property
    def hash(self) -> bytes:
        """The chain hash at the end of the chain."""
        if self.new:
            return self.new[-1].to_hash
        return self.base.hash if self.base is not None else self.dirty.chain.hash


@dataclass(frozen=True, slots=True, kw_only=True)
class Draft:
    """The part of a plan that needs no reading: the new segments with the ``sizes`` of their
    payloads, the decision, and the ``chain`` that they extend. ``since`` is the offset of the first
    event after the chain.
    """

    dirty: ChangedAgent
    chain: Chain
    since: int
    dropped: tuple[Pointer, ...]
    segments: list[ChainSegment]
    sizes: list[int]
    decision: Decision

    @property
    def needs(self) -> tuple[Pointer, ...]:
        """The snapshots that must be read."""
        if self.decision.full:
            return self.chain.pointers
        return self.chain.pointers[-self.decision.merge :] if self.decision.merge else ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The largest payloads of full snapshots and of increments, in bytes. A batch may leave
    versions to its events only if it spans at most ``span_ms``.
    """

    full_bytes: int
    increment_bytes: int
    span_ms: int = SPAN_MS


class Planner:
    """Plans one batch of one partition. ``now_ms`` (since 1970) is the snapshots' timestamp."""

    def __init__(
        self,
        batch: Batch,
        reader: StateReader,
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
        self._stamp: dict[str, Any] = {"node_id": node_id, "created_at": now_ms}
        self.may_rebuild = True
        """Whether states may be rebuilt from events, which can take longer than a transaction."""

    def draft(self, dirty: ChangedAgent) -> Draft:
        """Plan one agent as far as possible without reading."""
        chain, since = dirty.chain, self._batch.start
        dropped: tuple[Pointer, ...] = ()
        if dirty.reset is not None:
            # The state was deleted or replaced, so the new chain begins there.
            head, since = dirty.reset.head, dirty.reset.events_offset
            dropped = chain.pointers
            chain = Chain((), head.version, head.hash, head, dirty.reset.restored)
        segments = _with_changes(dirty.segments, chain.version)
        sizes = _payload_sizes(segments)
        decision = self._decide(chain, sizes) if segments else INCREMENT
        return Draft(
            dirty=dirty,
            chain=chain,
            since=since,
            dropped=dropped,
            segments=segments,
            sizes=sizes,
            decision=decision,
        )

    def finish(self, draft: Draft) -> SnapshotPlan:
        """Complete the plan for one agent. Reads the snapshots that it needs."""
        dirty, chain, decision = draft.dirty, draft.chain, draft.decision
        if not draft.segments and not chain.restored:
            base = dirty.head if not chain.pointers else None
            return SnapshotPlan(
                dirty=dirty,
                kept=chain.pointers,
                dropped=draft.dropped,
                base=base,
                changed_fields=chain.changed_fields,
            )
        failed = False
        if decision.full:
            plan = self._full(draft)
            if plan is not None:
                return plan
            failed = True
            decision = _without_full(chain, draft.sizes[0])
        plan = self._increments(draft, self._within_limit(chain, decision.merge, draft.sizes))
        if chain.restored:
            plan.ending = self._ending(dirty)
        plan.dropped += draft.dropped
        plan.full_failed = failed
        return plan

    def before_deletion(self, dirty: ChangedAgent) -> SnapshotPlan | None:
        """The snapshots of the versions before a deletion or between two resets, unless the batch's
        events prove them. Nothing refers to these snapshots: readers find them by their keys.
        """
        reset = dirty.reset
        if reset is None or dirty.in_parts:
            return None
        ending = self._ending(dirty) if not (reset.restored or self._events_suffice(dirty)) else []
        empty = map(self._snapshot_of, self._repeated_deletions(dirty.chain, reset))
        between = self._between(dirty, reset) if reset.between and self._is_long(dirty) else []
        return SnapshotPlan(dirty=dirty, kept=(), new=[*ending, *empty, *between])

    def _between(self, dirty: ChangedAgent, reset: Reset) -> list[Snapshot]:
        """A chain from each earlier reset of the batch, without what :meth:`_ending` has."""
        new, written = list[Snapshot](), {each.snapshot_id for each in self._ending(dirty)}
        for each, segments in reset.between:
            head = each.head
            chain = Chain((), head.version, head.hash, head, each.restored)
            if (segments := _with_changes(segments, head.version)) or each.restored:
                new += self._extension(dirty, chain, each.events_offset, segments)
        return [each for each in new if each.snapshot_id not in written]

    def _is_long(self, dirty: ChangedAgent) -> bool:
        """Whether retention may delete the batch's first events before the agent's versions."""
        return 0 < self._batch.began_at < dirty.head.updated_at - self._limits.span_ms

    def _events_suffice(self, dirty: ChangedAgent) -> bool:
        return not (dirty.needs_older_events or self._is_long(dirty))

    def _repeated_deletions(self, chain: Chain, reset: Reset) -> list[Reset]:
        """Deletions that the batch repeats. A reader who looks for the last state must pass their
        versions, and cannot tell an empty one from a pruned one without a snapshot.
        """
        first = reset.first or reset
        if chain.pointers or chain.base is None or not chain.version or first.erases:
            return reset.repeated
        base = Reset(head=chain.base, events_offset=self._batch.start, restored=chain.restored)
        return [base, *reset.repeated] if first.repeats(base) else reset.repeated

    def _snapshot_of(self, reset: Reset) -> Snapshot:
        agent = restored_agent(reset.head, reset.restored)
        return full_snapshot(agent, events_offset=reset.events_offset, **self._stamp)

    def gap(self, dirty: ChangedAgent, reason: str) -> SnapshotPlan:
        """Plan an agent with a change that cannot be read: an increment that extends no head. So
        nothing proves the agent's state until it is replaced.
        """
        log.error(
            "agent %r: no snapshot proves its state: %s; see %s",
            dirty.head.agent_id, Content(reason),
            suggested("repair", dirty.head.agent_id, dry_run=True),
        )  # fmt: skip
        chain = dirty.chain
        missing = increment(
            dirty.head,
            from_version=chain.version,
            from_hash=NO_RECORD,
            change_count=0,
            payload=pack_patches([]),
            events_offset=dirty.segments[-1].events_offset,
            **self._stamp,
        )
        return SnapshotPlan(dirty=dirty, kept=chain.pointers, new=[missing])

    def _decide(self, chain: Chain, sizes: Sequence[int]) -> Decision:
        if chain.restored:
            return INCREMENT  # after a full snapshot of the restored state
        if chain.skip_fulls > 0:
            chain.skip_fulls -= 1
            return _without_full(chain, sizes[0])
        if not chain.pointers:
            return FULL
        return self._strategy.decide(chain.pointers, sum(sizes), chain.changed_fields)

    def _full(self, draft: Draft) -> SnapshotPlan | None:
        dirty, chain = draft.dirty, draft.chain
        try:
            agent, rebuilt = self._agent(draft)
            until = draft.segments[-1].events_offset
            snapshot = full_snapshot(agent, events_offset=until, **self._stamp)
            validate(agent.document, agent.head.agent_id, packed=True)
        except RetryableError:
            raise
        except HeadwaterError as error:
            self._cannot(dirty, str(error))
            return None
        if len(snapshot.payload) > self._limits.full_bytes:
            limit = self._limits.full_bytes
            self._cannot(dirty, f"it has {len(snapshot.payload):,} bytes; the limit is {limit:,}")
            return None
        dirty.chain.full_failures = 0
        # The versions between the old chain and this snapshot end the old chain, or form a chain
        # from the empty state if there is none. If they are large compared with the state they are
        # left out: their events have them, which retention keeps for a day, and longer for
        # checkpoints.
        first = draft.segments[0].head.version > chain.version + 1 or len(draft.segments) > 1
        bound = max(_ENDING_BYTES, _ENDING_SHARE * len(snapshot.payload))
        costly = sum(draft.sizes) > bound and self._events_suffice(dirty)
        ending = [] if costly or not (chain.pointers or first) else self._increments(draft, 0).new
        return SnapshotPlan(
            dirty=dirty,
            kept=(),
            dropped=(*draft.dropped, *chain.pointers),
            new=[snapshot],
            previous=draft.dropped or chain.pointers,
            ending=ending,
            rebuilt=rebuilt,
        )

    def _ending(self, dirty: ChangedAgent) -> list[Snapshot]:
        """The last increments of the chain before the agent's state was reset. Without any, a
        snapshot of the first of several resets, if the events after it extend no other.
        """
        chain, reset = dirty.chain, dirty.reset
        segments = _with_changes(reset.before if reset else (), chain.version)
        if not segments:
            if reset is None or reset.first is None or not dirty.needs_older_events:
                return []
            return [] if reset.first in reset.repeated else [self._snapshot_of(reset.first)]
        return self._extension(dirty, chain, self._batch.start, segments)

    def _extension(
        self, dirty: ChangedAgent, chain: Chain, since: int, segments: list[ChainSegment]
    ) -> list[Snapshot]:
        draft = Draft(
            dirty=dirty,
            chain=chain,
            since=since,
            dropped=(),
            segments=segments,
            sizes=_payload_sizes(segments),
            decision=INCREMENT,
        )
        return self._increments(draft, 0).new

    def _agent(self, draft: Draft) -> tuple[FoldedAgent, bool]:
        """The agent at the end of the batch, and whether it was rebuilt from its events."""
        dirty, chain, target = draft.dirty, draft.chain, draft.segments[-1]
        try:
            agent = self._reader.prove(dirty.head.agent_id, chain)
        except PROOF_ERRORS as error:
            if not self.may_rebuild:
                raise
            log.error("agent %r: %s; rebuilding it from events", dirty.head.agent_id, error)
            return self._reader.rebuild(dirty.key, chain, target), True
        for segment in draft.segments:
            apply_all(agent, map(decode_stored, filter(None, segment.patches)))
        agent.head = target.head
        return agent, False

    def _cannot(self, dirty: ChangedAgent, reason: str) -> None:
        chain = dirty.chain
        chain.full_failures += 1
        chain.skip_fulls = int(back_off(chain.full_failures, 2, _MOST_SKIPS))
        log.error(
            "no full snapshot of agent %r at version %d: %s; writing increments only",
            dirty.head.agent_id, dirty.head.version, Content(reason),
        )  # fmt: skip

    def _within_limit(self, chain: Chain, merge: int, sizes: Sequence[int]) -> int:
        """``merge``, reduced so that the merged increment stays below the limit."""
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

    def _increments(self, draft: Draft, merge: int) -> SnapshotPlan:
        dirty, chain = draft.dirty, draft.chain
        payloads = [payload_of(segment.patches) for segment in draft.segments]
        plan = SnapshotPlan(dirty=dirty, kept=chain.pointers)
        version, start = chain.version, chain.hash
        if chain.base is not None:
            begun = restored_agent(chain.base, chain.restored)
            plan.new.append(full_snapshot(begun, events_offset=draft.since, **self._stamp))
            plan.previous = draft.dropped
        older = self._older(dirty, chain, merge)
        if older:
            version, start = older[0].from_version, older[0].from_hash
            payloads[0] = merge_payloads([s.payload for s in older] + payloads[:1])[1]
            plan.kept, plan.dropped = chain.pointers[:-merge], chain.pointers[-merge:]
            plan.merged = merge
        plan.changed_fields = self._count_fields(chain.changed_fields, plan.merged, payloads)
        for segment, payload in zip(draft.segments, payloads, strict=True):
            snapshot = increment(
                segment.head,
                from_version=version,
                from_hash=start,
                change_count=int.from_bytes(payload[1:5], "big"),
                payload=payload,
                events_offset=segment.events_offset,
                **self._stamp,
            )
            plan.new.append(snapshot)
            version, start = snapshot.to_version, snapshot.to_hash
        return plan

    def _count_fields(
        self, before: Sequence[int], merged: int, payloads: Iterable[bytes]
    ) -> tuple[int, ...]:
        """The fields changed by each of the last increments, after the last ``merged`` of those
        before were merged with the first of ``payloads``.
        """
        wanted = self._strategy.counted
        if not wanted:
            return ()
        kept = before[: max(0, len(before) - merged)]
        return (*kept, *map(changed_fields, payloads))[-wanted:]

    def _older(self, dirty: ChangedAgent, chain: Chain, merge: int) -> list[Snapshot]:
        """The last ``merge`` increments of the chain; none if one of them is invalid."""
        if not merge:
            return []
        pointers = chain.pointers[-merge:]
        try:
            older = [self._reader.snapshots.read(dirty.head.agent_id, p) for p in pointers]
            for snapshot, following in zip(older, [*older[1:], None], strict=True):
                check_payload(snapshot)
                reached = following.from_hash if following is not None else chain.hash
                if snapshot.to_hash != reached:
                    raise InvalidState(
                        f"snapshot {snapshot.snapshot_id!r} does not lead to the next one", "chain"
                    )
        except PROOF_ERRORS as error:
            log.error("agent %r: increments not merged: %s", dirty.head.agent_id, error)
            return []
        return older


def _payload_sizes(segments: Iterable[ChainSegment]) -> list[int]:
    """The sizes of the segments' payloads, without making them."""
    return [len(_EMPTY) + segment.size_bytes for segment in segments]


def payload_of(patches: Sequence[bytes]) -> bytes:
    """The payload of an increment with these patches.

    Bytes that are not exactly one MessagePack value would shift all later patches in the array.
    Such bytes and patches that are nested too deeply apply to no state. Neither does nil, which
    replaces both. Leaves out empty patches.
    """
    return pack_patches([patch if _is_sound(patch) else _NIL for patch in patches if patch])


def changed_fields(payload: bytes) -> int:
    """How many fields of the state an increment's payload changes."""
    found: set[str] = set()
    for patch in split_patches(payload):
        with suppress(UndecodableRecord):  # it changes nothing
            found.update(str(op[1][0]) for op in decode_patch(patch) if _has_path(op))
    return len(found)


def _has_path(op: object) -> bool:
    # The patch may not apply, so it can contain anything.
    return type(op) is tuple and len(op) > 1 and type(op[1]) is list and bool(op[1])


def _is_sound(patch: bytes) -> bool:
    try:
        _one_value(shallow(patch))
    except msgspec.DecodeError:
        return False
    return True


def _with_changes(segments: Sequence[ChainSegment], version: int) -> list[ChainSegment]:
    """The segments that change the version."""
    found = []
    for segment in segments:
        if segment.head.version != version:
            found.append(segment)
            version = segment.head.version
    return found


def _without_full(chain: Chain, new_bytes: int) -> Decision:
    if len(chain.pointers) < LONGEST_CHAIN:
        return INCREMENT
    sizes = [p.size + RECORD_BYTES for p in chain.pointers[1:]]
    return Decision(merge=newest(sizes, new_bytes + RECORD_BYTES))
