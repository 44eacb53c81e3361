"""Agents between commits: heads, chains and pending patches, and the batch for a commit."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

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
    """The snapshots of one agent, which lead to ``version`` and ``hash``. Only commits change it.

    If there are none, ``base`` is the head at ``version`` and ``hash``, and its state is the one
    that ``restored``, the patch of a RESTORE, makes from the empty document. ``changed_fields`` are
    those of the last increments, if the strategy counts them.
    """

    pointers: tuple[Pointer, ...]
    version: int
    hash: bytes
    base: Head | None
    restored: bytes = b""
    changed_fields: tuple[int, ...] = ()
    full_failures: int = 0
    skip_fulls: int = 0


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
        """Its last deletion without erasure since it was loaded. The pages may lack that."""
        self.dirty = False
        self.listed: AgentFacts | None = None
        """What its rows in the lists are of; None before its first entry."""
        self.marked_version = marked_version
        self.marked_at = marked_at
        self.marks: list[Checkpoint] = []
        self.prev = prev
        self.start_hash = head.hash
        self._empty()

    def _empty(self) -> None:
        self.patches: list[bytes] = []
        self.pending_bytes = 0
        self.sealed: list[ChainSegment] = []
        self.reset: Reset | None = None
        self.in_parts = False

    @property
    def has_changes(self) -> bool:
        """Whether it has versions with content that are not harvested yet."""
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
        """The record at ``offset`` deleted the agent, or replaced its state by the patch
        ``restored``. Earlier pending patches end the old chain, unless it ``erases`` them.
        """
        earlier, in_parts = self.reset, self.in_parts
        before = self.sealed if earlier is None else earlier.before
        repeated = [] if earlier is None else earlier.repeated
        between = [] if earlier is None else earlier.between
        if earlier is not None:
            between.append((replace(earlier, between=[]), self.sealed))  # no reference cycle
        self._empty()
        self.in_parts = in_parts
        reset = Reset(head=self.head, events_offset=offset + 1, restored=restored, erases=erases)
        if earlier is not None and reset.repeats(earlier):
            repeated.append(earlier)
        if not erases:
            reset = replace(reset, before=before, repeated=repeated, between=between)
        self.reset = reset

    def mark(self, checkpoint: Checkpoint) -> None:
        """Add a checkpoint to the next commit."""
        self.marks.append(checkpoint)
        if not checkpoint.deleted:
            self.marked_version = checkpoint.version
            self.marked_at = max(self.marked_at, checkpoint.created_at)

    def harvest(self, next_offset: int) -> ChangedAgent:
        """Return the pending changes, and begin the next batch."""
        self.seal(next_offset)
        dirty = ChangedAgent(
            key=self.key,
            chain=self.chain,
            segments=self.sealed,
            reset=self.reset,
            marks=self.marks,
            marked=(self.marked_version, self.marked_at),
            prev=self.prev,
            in_parts=self.in_parts,
            start_hash=self.start_hash,
        )
        self._empty()
        self.start_hash = dirty.head.hash
        self.marks = []
        self.dirty = False
        return dirty


@dataclass(frozen=True, slots=True, kw_only=True)
class ChainSegment:
    """The patches for one increment, their size, and the head that they lead to. That head includes
    all the agent's records below ``events_offset``.
    """

    head: Head
    patches: list[bytes]
    size_bytes: int
    events_offset: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Reset:
    """A deletion or replacement of an agent's state: the head and offset after it, the patch that
    makes the new state from the empty one, and the patches that were pending ``before``.
    ``between`` are the batch's earlier ones, each with the patches after it, and ``repeated`` its
    deletions whose next version is a deletion, too. None of these goes back beyond an erasure.
    """

    head: Head
    events_offset: int
    restored: bytes = b""
    erases: bool = False
    before: list[ChainSegment] = field(default_factory=list)
    repeated: list[Reset] = field(default_factory=list, repr=False, compare=False)
    between: list[tuple[Reset, list[ChainSegment]]] = field(
        default_factory=list, repr=False, compare=False
    )

    @property
    def first(self) -> Reset | None:
        """The earliest other one of the batch."""
        return self.between[0][0] if self.between else None

    def repeats(self, earlier: Reset) -> bool:
        """Whether both are deletions, without a version in between."""
        is_next = self.head.version == earlier.head.version + 1
        return is_next and not (self.restored or earlier.restored)


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangedAgent:
    """A changed agent, with one segment or more.

    ``reset`` if its state was deleted or replaced before them. ``marks`` are checkpoints to write,
    ``marked`` are version and time of the last one. ``prev`` is the chain hash before the last
    record, if that is a claim. ``in_parts`` if it has large patches that are not joined yet.
    ``start_hash`` is the chain hash before the batch.
    """

    key: bytes
    chain: Chain
    segments: list[ChainSegment]
    reset: Reset | None
    marks: list[Checkpoint] = field(default_factory=list)
    marked: tuple[int, int] = (0, 0)
    prev: bytes | None = None
    in_parts: bool = False
    start_hash: bytes = b""

    @property
    def needs_older_events(self) -> bool:
        """Whether records that no snapshot includes, such as a claim, precede the batch, or the
        batch erases the snapshots. Retention may delete them, and then the batch's events alone
        prove no state.
        """
        base, reset = self.chain.base, self.reset
        if reset is not None and (reset.first or reset).erases:
            return True
        return self.start_hash != self.chain.hash or (base is not None and base.sequence > 0)

    @property
    def head(self) -> Head:
        """The agent's head at the end of the batch."""
        return self.segments[-1].head


@dataclass(frozen=True, slots=True, kw_only=True)
class Batch:
    """The input of one commit: the changes by the records from ``start`` up to the position.

    ``events`` were processed, and ``refused`` of them not admitted; ``size_bytes`` is that of the
    others. ``skips`` are the digests of records that operators decided to skip. ``records`` are
    the other records of the index that changed, such as life entries; empty ones were removed.
    ``rows`` are the changes of the lists, which ``is_complete`` as `RootPointer` says.
    ``began_at`` is the timestamp of the first record, if it has one.
    """

    start: int
    position: Position
    agents: list[ChangedAgent]
    dead_letters: list[DeadLetter]
    events: int
    refused: int
    size_bytes: int
    skips: frozenset[bytes] = frozenset()
    records: dict[bytes, bytes] = field(default_factory=dict)
    rows: Rows = field(default_factory=dict)
    is_complete: bool = False
    began_at: int = 0
