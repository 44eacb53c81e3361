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
from headwater.log.snapshots.integrity import PROOF_ERRORS, fold_chain
from headwater.log.snapshots.reader import SnapshotReader

from .store import SnapshotStore
from .tracked import Chain, ChainSegment, ChangedAgent, Reset


class StateReader:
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

    def prove(self, agent_id: str, chain: Chain) -> FoldedAgent:
        """The agent at the end of its chain. Raises one of ``PROOF_ERRORS``."""
        if chain.base is not None:
            return restored_agent(chain.base, chain.restored)
        read = self.snapshots.read
        *_, (agent, _) = fold_chain(read(agent_id, pointer) for pointer in chain.pointers)
        if agent.head.hash != chain.hash:
            raise InvalidState("the snapshots do not lead to the indexed head", "chain")
        return agent

    def rebuild(self, key: bytes, chain: Chain, target: ChainSegment) -> FoldedAgent:
        """The agent at ``target``, folded from the events since its last valid snapshot, or from
        its first event on.

        Raises :class:`Unprovable` if the events do not lead there either.
        """
        agent_id, start = key.decode(), None
        agent = new_agent(agent_id)
        with suppress(*PROOF_ERRORS):
            read = self.snapshots.read
            for found, snapshot in fold_chain(read(agent_id, p) for p in chain.pointers):
                agent, start = found, snapshot.events_offset
        for batch in self._store.read_events(start, target.events_offset):
            for message in batch:
                if message.key() == key:
                    try:
                        change = parse(key, message.value(), self._skips)
                    except PROOF_ERRORS:
                        continue  # a dead letter
                    offset = offset_of(message)
                    fold(agent, joined(agent.head, change, offset, self._read_parts))
        if agent.head.hash != target.head.hash:
            raise Unprovable(f"the events of agent {agent_id!r} do not lead to its head")
        return agent

    def with_whole_patches(self, dirty: ChangedAgent) -> ChangedAgent:
        """``dirty`` with large patches whole. Raises :class:`Unprovable` if a part was deleted."""
        agent_id, reset = dirty.head.agent_id, dirty.reset

        def whole(patch: bytes, until: int) -> bytes:
            large = decode_large(patch, until)
            return patch if large is None else join(large, agent_id, self._read_parts)

        def all_whole(segments: Iterable[ChainSegment]) -> list[ChainSegment]:
            return [
                replace(each, patches=[whole(patch, each.events_offset) for patch in each.patches])
                for each in segments
            ]

        def whole_reset(each: Reset) -> Reset:
            return replace(each, restored=whole(each.restored, each.events_offset))

        if reset is not None:
            try:
                before = all_whole(reset.before)
                between = [(whole_reset(each), all_whole(after)) for each, after in reset.between]
            except Unprovable:  # only the versions before the reset are lost
                before, between = [], []
            reset = replace(whole_reset(reset), before=before, between=between)
        return replace(dirty, reset=reset, segments=all_whole(dirty.segments), in_parts=False)

    def _read_parts(self, agent_id: str, offsets: Sequence[int]) -> Mapping[int, bytes]:
        return self._store.fetch_events(offsets)
