"""Agents between commits: heads, chains and pending patches, and the batch for a commit.

A *harvest* moves all pending changes into a `Batch`. A *mark* is a checkpoint. A *reset* is a
DELETE, or a RESTORE with the whole state. After it, the agent's snapshots begin a new chain.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import NamedTuple

import msgspec

from headwater.log.checkpoints import Checkpoint
from headwater.log.fastpath import MovingHead
from headwater.log.fold import Head
from headwater.log.lifecycle.deletions import Deletion
from headwater.log.messages.dead_letters import DeadLetter
from headwater.log.snapshots.encoding import Pointer
from headwater.log.snapshots.index_lists import AgentFacts, Rows


class Position(msgspec.Struct):
    """A partition's next offset, and the records refused so far. Fields as in ``Position.avsc``."""

    next_offset: int = 0
    repeats: int = 0
    stale: int = 0
    conflicts: int = 0
    dead_letters: int = 0


@dataclass(slots=True)
class Chain:
    """The snapshots of one agent, which lead to ``version`` and ``hash``. Only commits change a
    chain.
    """

    pointers: tuple[Pointer, ...]
    version: int
    hash: bytes
    base: Head | None
    """The head at ``version`` and ``hash`` if there are no snapshots, otherwise None."""
    restored: bytes = b""
    """The patch of a RESTORE. Applied to the empty document, it gives the state at ``base``."""
    changed_fields: tuple[int, ...] = ()
    """How many fields each of the last increments changed, if the strategy counts them."""
    full_failures: int = 0
    """How many attempts at a full snapshot have failed in a row."""
    skip_fulls: int = 0
    """The back-off after such a failure: how many more commits must not attempt a full snapshot."""

    @classmethod
    def starting_at(cls, head: Head, restored: bytes = b"") -> Chain:
        """A chain without snapshots, whose base is ``head``."""
        return cls((), head.version, head.hash, head, restored)


class Tracked(MovingHead):
    """An agent's head, its snapshots, and the pending patches."""

    __slots__ = (
        "chain", "deletion", "dirty", "in_parts", "key", "listed", "marked_at", "marked_version",
        "marks", "patches", "pending_bytes", "prev", "reset", "sealed", "start_hash",
    )  # fmt: skip

    def __init__(
        self,
        key: bytes,
        head: Head,
        chain: Chain,
        marked_version: int = 0,
        marked_at: int = 0,
        prev: bytes | None = None,
    ) -> None:
        super().__init__(head)
        self.key = key
        self.chain = chain
        self.deletion: Deletion | None = None
        """The last deletion without erasure since the agent was loaded. The pages may lack it."""
        self.dirty = False
        """Whether the agent is part of the next harvest."""
        self.listed: AgentFacts | None = None
        """The facts behind the agent's rows in the lists; None before its first index entry."""
        self.marked_version = marked_version
        """The version of the last checkpoint."""
        self.marked_at = marked_at
        """When the current checkpoint interval began, in ms since 1970; 0 if unknown."""
        self.marks: list[Checkpoint] = []
        """The checkpoints for the next commit."""
        self.prev = prev
        """The chain hash before the last record, if that record is a claim."""
        self.start_hash = head.hash
        """The chain hash at the last harvest, or when the agent was loaded."""
        self._clear_pending()

    def _clear_pending(self) -> None:
        self.patches: list[bytes] = []
        """The patches of the current increment."""
        self.pending_bytes = 0
        self.sealed: list[ChainSegment] = []
        """The pending increments before the current one."""
        self.reset: Reset | None = None
        self.in_parts = False
        """Whether a pending patch is large, and so only refers to its parts."""

    @property
    def has_changes(self) -> bool:
        """Whether the agent has versions with content that are not harvested yet."""
        return bool(self.patches or self.sealed or (self.reset and self.reset.restored))

    def seal(self, offset: int) -> None:
        """End the current increment before the record at ``offset``."""
        segment = ChainSegment(
            head=self.head,
            patches=self.patches,
            size_bytes=self.pending_bytes,
            events_offset=offset,
        )
        self.sealed.append(segment)
        self.patches = []
        self.pending_bytes = 0

    def begin_anew(self, offset: int, restored: bytes, *, erases: bool) -> None:
        """Begin a new chain, because the record at ``offset`` deleted the agent, or replaced its
        state by the patch ``restored``.

        The patches that were pending before will end the old chain, unless the record ``erases``
        them.
        """
        reset = Reset(head=self.head, events_offset=offset + 1, restored=restored, erases=erases)
        earlier = self.reset
        if earlier is None:
            before, repeated, between = self.sealed, [], []
        else:
            before, repeated, between = earlier.before, earlier.repeated, earlier.between
            # The copy has no `between`, which would be a reference cycle.
            between.append(EarlierReset(replace(earlier, between=[]), self.sealed))
            if reset.repeats(earlier):
                repeated.append(earlier)
        if not erases:
            reset = replace(reset, before=before, repeated=repeated, between=between)
        # `in_parts` stays set, because the segments before the reset may have large patches.
        in_parts = self.in_parts
        self._clear_pending()
        self.in_parts = in_parts
        self.reset = reset

    def mark(self, checkpoint: Checkpoint) -> None:
        """Add a checkpoint to the next commit. A ``deleted`` one records the removal of a
        checkpoint or the deletion of the agent, and so does not count as the last checkpoint.
        """
        self.marks.append(checkpoint)
        if not checkpoint.deleted:
            self.marked_version = checkpoint.version
            self.marked_at = max(self.marked_at, checkpoint.created_at)

    def harvest(self, next_offset: int) -> ChangedAgent:
        """Return the pending changes, and begin the next batch."""
        self.seal(next_offset)
        changed = ChangedAgent(
            key=self.key,
            chain=self.chain,
            segments=self.sealed,
            reset=self.reset,
            marks=self.marks,
            marked_version=self.marked_version,
            marked_at=self.marked_at,
            prev=self.prev,
            in_parts=self.in_parts,
            start_hash=self.start_hash,
        )
        self._clear_pending()
        self.start_hash = changed.head.hash
        self.marks = []
        self.dirty = False
        return changed


@dataclass(frozen=True, slots=True, kw_only=True)
class ChainSegment:
    """The patches for one increment, their size, and the head that they lead to. That head includes
    all the agent's records below ``events_offset``.
    """

    head: Head
    patches: list[bytes]
    size_bytes: int
    events_offset: int


class EarlierReset(NamedTuple):
    """A reset that is not the last of its batch, and the segments up to the next reset."""

    reset: Reset
    segments: list[ChainSegment]


@dataclass(frozen=True, slots=True, kw_only=True)
class Reset:
    """A deletion or replacement of an agent's state.

    ``before``, ``repeated`` and ``between`` never reach back beyond an erasure.
    """

    head: Head
    """The head after the record."""
    events_offset: int
    """The offset after the record."""
    restored: bytes = b""
    """The patch that makes the new state from the empty one."""
    erases: bool = False
    before: list[ChainSegment] = field(default_factory=list)
    """The segments that were pending before the batch's first reset."""
    repeated: list[Reset] = field(default_factory=list, repr=False, compare=False)
    """The batch's deletions whose next version is a deletion, too."""
    between: list[EarlierReset] = field(default_factory=list, repr=False, compare=False)
    """The batch's earlier resets, oldest first."""

    @property
    def first(self) -> Reset | None:
        """The earliest reset of the batch, unless that is this one."""
        return self.between[0].reset if self.between else None

    def repeats(self, earlier: Reset) -> bool:
        """Whether this reset and ``earlier`` are both deletions, without a version in between."""
        is_next = self.head.version == earlier.head.version + 1
        return is_next and not (self.restored or earlier.restored)


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangedAgent:
    """An agent's changes in one batch."""

    key: bytes
    chain: Chain
    segments: list[ChainSegment]
    """Never empty."""
    reset: Reset | None
    """Set if the state was deleted or replaced before ``segments``."""
    marks: list[Checkpoint] = field(default_factory=list)
    """The checkpoints to write."""
    marked_version: int = 0
    marked_at: int = 0
    """``marked_version`` and ``marked_at`` are as in `Tracked`, for the index entry."""
    prev: bytes | None = None
    """The chain hash before the last record, if that record is a claim."""
    in_parts: bool = False
    """Whether there are large patches that are not joined yet."""
    start_hash: bytes = b""
    """The chain hash before the batch."""

    @property
    def needs_older_events(self) -> bool:
        """Whether the batch's events alone are not enough to verify a state.

        That is the case if the batch erases the snapshots, or if it follows records that no
        snapshot includes, such as a claim. Retention may delete those records.
        """
        base, reset = self.chain.base, self.reset
        if reset is not None and (reset.first or reset).erases:
            return True
        has_records_after_chain = self.start_hash != self.chain.hash
        has_records_without_chain = base is not None and base.sequence > 0
        return has_records_after_chain or has_records_without_chain

    @property
    def head(self) -> Head:
        """The agent's head at the end of the batch."""
        return self.segments[-1].head


@dataclass(frozen=True, slots=True, kw_only=True)
class Batch:
    """The input of one commit: the changes by the records from ``start`` up to ``position``."""

    start: int
    position: Position
    agents: list[ChangedAgent]
    dead_letters: list[DeadLetter]
    events: int
    """The number of records that were processed."""
    refused: int
    """How many of the records were not admitted."""
    size_bytes: int
    """The size of the records that were not refused."""
    skips: frozenset[bytes] = frozenset()
    """The digests of records that operators decided to skip."""
    records: dict[bytes, bytes] = field(default_factory=dict)
    """The other changed records of the index, such as life entries. An empty value is a removal."""
    rows: Rows = field(default_factory=dict)
    """The changes of the lists."""
    is_complete: bool = False
    """As in `RootPointer`."""
    began_at: int = 0
    """The timestamp of the first record, if it has one."""
