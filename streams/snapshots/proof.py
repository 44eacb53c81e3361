"""Reads states back from snapshots, or from events if the snapshots are invalid."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from headwater.errors import InvalidState, Unprovable
from headwater.kafka.offsets import offset_of
from headwater.log.fold import FoldedAgent, fold, new_agent, restored_agent
from headwater.log.large_patches import decode_large, join, joined
from headwater.log.records import parse
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS, fold_chain
from headwater.log.snapshots.reader import SnapshotReader

from .store import SnapshotStore
from .tracked import Chain, ChainSegment, ChangedAgent, EarlierReset, Reset


class CommitReader:
    """Reads states of one partition for a commit. ``skips`` are the digests of skipped records."""

    def __init__(
        self,
        store: SnapshotStore,
        snapshots: SnapshotReader,
        skips: Collection[bytes] = frozenset(),
    ) -> None:
        self.snapshots = snapshots
        self._store = store
        self._skips = skips

    def read_verified(self, agent_id: str, chain: Chain) -> FoldedAgent:
        """The agent at the end of its chain. Raises one of ``VERIFICATION_ERRORS``."""
        if chain.base is not None:
            return restored_agent(chain.base, chain.restored)
        snapshots = (self.snapshots.read(agent_id, pointer) for pointer in chain.pointers)
        *_, last_step = fold_chain(snapshots)
        agent, _ = last_step
        if agent.head.hash != chain.hash:
            raise InvalidState("the snapshots do not lead to the indexed head", "chain")
        return agent

    def rebuild(self, key: bytes, chain: Chain, target: ChainSegment) -> FoldedAgent:
        """The agent at ``target``, folded from the events since its last valid snapshot, or from
        its first event on.

        Raises :class:`Unprovable` if the events do not lead there either.
        """
        agent_id = key.decode()
        agent = new_agent(agent_id)
        start = None
        with suppress(
            *VERIFICATION_ERRORS
        ):  # keep what the snapshots before an invalid one have given
            snapshots = (self.snapshots.read(agent_id, pointer) for pointer in chain.pointers)
            for verified, snapshot in fold_chain(snapshots):
                agent = verified
                start = snapshot.events_offset
        for batch in self._store.read_events(start, target.events_offset):
            for message in batch:
                if message.key() != key:
                    continue
                try:
                    change = parse(key, message.value(), self._skips)
                except VERIFICATION_ERRORS:
                    continue  # a dead letter
                fold(agent, joined(agent.head, change, offset_of(message), self._read_parts))
        if agent.head.hash != target.head.hash:
            raise Unprovable(f"the events of agent {agent_id!r} do not lead to its head")
        return agent

    def with_whole_patches(self, changed: ChangedAgent) -> ChangedAgent:
        """A copy of ``changed`` in which each large patch is joined from its parts.

        Raises :class:`Unprovable` if a part was deleted.
        """
        agent_id = changed.head.agent_id

        def join_patch(patch: bytes, until: int) -> bytes:
            large = decode_large(patch, until)
            return patch if large is None else join(large, agent_id, self._read_parts)

        def join_segments(segments: Iterable[ChainSegment]) -> list[ChainSegment]:
            whole = []
            for segment in segments:
                patches = [join_patch(patch, segment.events_offset) for patch in segment.patches]
                whole.append(replace(segment, patches=patches))
            return whole

        def join_restored(reset: Reset) -> Reset:
            return replace(reset, restored=join_patch(reset.restored, reset.events_offset))

        reset = changed.reset
        if reset is not None:
            try:
                before = join_segments(reset.before)
                between = [
                    EarlierReset(join_restored(earlier.reset), join_segments(earlier.segments))
                    for earlier in reset.between
                ]
            except Unprovable:  # only the versions before the reset are lost
                before, between = [], []
            reset = replace(join_restored(reset), before=before, between=between)
        segments = join_segments(changed.segments)
        return replace(changed, reset=reset, segments=segments, in_parts=False)

    def _read_parts(self, agent_id: str, offsets: Sequence[int]) -> Mapping[int, bytes]:
        """Read parts by their offsets. ``agent_id`` only completes the signature `ReadEvents`."""
        return self._store.fetch_events(offsets)
