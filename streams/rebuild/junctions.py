"""The places where an agent's chain continues after lost events, from a state that needs none.

These are the first record after a deletion, the repair of a blocked agent, and a rebuild's mend.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from functools import reduce
from typing import NamedTuple

from msgspec.structs import replace

from headwater.backup.restore.losses import Losses
from headwater.backup.restore.mends import unknown_hash
from headwater.kafka.offsets import offset_of
from headwater.log.chain import hash_after_claim
from headwater.log.fold import OUTSIDE, Head, resets
from headwater.log.lifecycle.deletions import Deletion, decode_deletion, is_deletion_key
from headwater.log.records import READERS, SKIPPED, StateChange
from headwater.recovery.fallbacks import head_before

from .notes import RebuildNote, note_in
from .scratch import ScratchStore

UNKNOWN_VERSION = -1
_MOST_CLAIMS = 100
"""In a row, without another record."""


class Junction(NamedTuple):
    """The events from ``offset`` on extend ``head``, which may be that of a ``deletion``. ``mend``
    is the digest of a rebuild's own record there.
    """

    offset: int
    head: Head
    deletion: Deletion | None = None
    mend: bytes = b""


class PartitionHistory:
    """What a partition's events say about earlier losses."""

    def __init__(self) -> None:
        self.junctions: list[Junction] = []
        self.mends: set[bytes] = set()
        """The digests of the earlier rebuilds' mends."""
        self.blocks: dict[bytes, tuple[int, RebuildNote]] = {}
        """By agent, the offset and note of its last block, unless a repair has followed."""
        self.notes: list[RebuildNote] = []
        """Those of no agent."""
        self._claims: defaultdict[bytes, dict[int, tuple[int, bytes]]] = defaultdict(dict)
        """By agent and epoch, the offset and digest of each claim since its last other record."""
        self._deletions: defaultdict[bytes, list[Deletion]] = defaultdict(list)

    @property
    def losses(self) -> list[Losses]:
        """The losses that earlier rebuilds have found."""
        return [note.losses for note in self.notes if note.losses]

    def has_accepted(self, start: int, end: int) -> bool:
        """Whether an earlier rebuild has mended the loss of these offsets."""
        return any(n.gap[0] <= start and end <= n.gap[1] for n in self.notes if n.gap)

    def read(self, store: ScratchStore) -> None:
        """Read the events that are yet to be replayed. Without a loss, there is nothing to find."""
        for key, value in store.checkpoints.items():
            if is_deletion_key(key):
                self._deletions[key.partition(b"\0")[0]].append(decode_deletion(value))
        for event, change in store.changes(store.position.next_offset, store.events.end):
            key, offset = change.agent_id.encode(), offset_of(event)
            note = note_in(event) if change.kind == "BARRIER" or resets(change) else None
            if note is not None:
                self._take_noted(key, offset, change, note)
            elif change.kind == "CLAIM":
                self._claims[key].setdefault(change.epoch, (offset, change.digest))
            elif change.kind not in (*OUTSIDE, SKIPPED):
                self.junctions += self._before(key, offset, change)

    def _take_noted(self, key: bytes, offset: int, change: StateChange, note: RebuildNote) -> None:
        if change.agent_id == READERS:
            self.notes.append(note)
        elif change.kind == "BARRIER":
            self.blocks[key] = offset, note
        else:
            head = replace(head_before(change), version=note.version)
            self.junctions.append(Junction(offset, head, mend=change.digest))
            self.mends.add(change.digest)

    def _before(self, key: bytes, offset: int, change: StateChange) -> Iterator[Junction]:
        """A claim names no head, so the record after it tells which one it has extended."""
        claims = self._claims.pop(key, {})
        if later := {epoch: each for epoch, each in claims.items() if epoch > change.epoch}:
            self._claims[key] = later  # this record is a former owner's
        digests: list[bytes] = []
        for epoch in range(change.epoch, change.epoch - _MOST_CLAIMS, -1):
            for deletion in self._deletions.get(key, ()):
                if reduce(hash_after_claim, digests, deletion.hash) == change.prev:
                    yield Junction(offset, deletion.head, deletion)
            if digests and reduce(hash_after_claim, digests, unknown_hash(key)) == change.prev:
                numbers = {"epoch": epoch, "sequence": change.sequence - 1 - len(digests)}
                head = replace(head_before(change), hash=unknown_hash(key), nonce=None, **numbers)
                yield from self._repair(key, offset, head)
            if epoch not in claims:
                return
            offset, digest = claims[epoch]
            digests.insert(0, digest)

    def _repair(self, key: bytes, offset: int, head: Head) -> Iterator[Junction]:
        """Rebuilds before 0.11.0 did not note their blocks."""
        since, note = self.blocks.pop(key, (offset, RebuildNote()))
        version = note.version if note.sequence == head.sequence else UNKNOWN_VERSION
        return (Junction(at, replace(head, version=version)) for at in sorted({since, offset}))
