"""An agent's past: its proved state at any version, offset or snapshot that is kept.

Does not depend on Kafka: reads through :class:`EventLog` and a snapshot reader.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from headwater.errors import InvalidState, UndecodableRecord, Unprovable
from headwater.log.fold import Admission, FoldedAgent, fold, new_agent
from headwater.log.large_patches import joined
from headwater.log.records import parse
from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.log.snapshots.integrity import (
    PROOF_ERRORS,
    check_payload,
    extend_agent,
    extend_partly,
    start_agent,
)
from headwater.log.snapshots.reader import MISSING, SnapshotReader
from headwater.recovery.chains import SnapshotChain, chains_from_keys, walk_back
from headwater.state.model import new_document

Accept = Callable[[Snapshot], bool]


class EventLog(Protocol):
    """One agent's events, and the keys of its snapshots."""

    def listed(self) -> Iterable[tuple[bytes, int, int]]:
        """Key, offset and size of every snapshot record of the agent. Slow."""

    def range(self) -> tuple[int, int]:
        """The offsets of the oldest event that is kept and of the next one to be written."""

    def events(self, start: int, until: int) -> Iterator[tuple[int, bytes | None]]:
        """Offset and value of the agent's events from ``start`` to before ``until``."""

    def read_events(self, agent_id: str, offsets: Sequence[int]) -> Mapping[int, bytes]:
        """The values of events by offset, without deleted ones."""


@dataclass(slots=True)
class Point:
    """A proved state. ``next_offset`` is that of the first event that it does not include."""

    agent: FoldedAgent
    next_offset: int
    created_at: int = 0

    @property
    def version(self) -> int:
        """Version of the state."""
        return self.agent.head.version


class Missing(InvalidState):
    """The requested state is not kept. The message does not name the agent."""

    def __init__(self, message: str) -> None:
        super().__init__(message, MISSING)


class Past:
    """Finds points in one agent's past.

    ``entry`` is its index entry, if it has one, and ``position`` the offset of the first event
    after it. ``skips`` are the digests of records that operators decided to skip. ``warnings``
    collects invalid snapshots; ``tail_records`` counts the events read.
    """

    def __init__(
        self,
        agent_id: str,
        reader: SnapshotReader,
        log: EventLog,
        entry: IndexEntry | None,
        position: int,
        skips: Collection[bytes] = frozenset(),
    ) -> None:
        self.agent_id = agent_id
        self.reader = reader
        self.entry = entry
        self.position = position
        self.warnings: list[str] = []
        self.tail_records = 0
        self._log = log
        self._skips = skips
        self._found: list[SnapshotChain] | None = None

    def read(self, pointer: Pointer) -> Snapshot:
        """One of the agent's snapshots. Raises one of ``PROOF_ERRORS``."""
        return self.reader.read(self.agent_id, pointer)

    def chains(self) -> Iterator[SnapshotChain]:
        """The chains of snapshots, newest first."""
        if self._found is not None:
            return iter(self._found)
        if self.entry is None or not self.entry.snapshots:
            return iter(())
        return walk_back(self.entry, self.reader, self.warnings.append)

    def search(self) -> bool:
        """Find the agent's snapshots by their keys. :meth:`chains` then returns those, because
        nothing refers to the snapshots of a deleted agent.

        False if there are none, or if this was done before.
        """
        if self._found is not None:
            return False
        self._found = chains_from_keys(self._log.listed())
        return bool(self._found)

    def newest(self, until: int | None = None) -> Point:
        """The agent at the end of its log, or before offset ``until``, which must not be below
        :attr:`position`.
        """
        return self._fold(self._indexed(), until)

    def at_version(self, version: int) -> Point:
        """The agent at a version; 0 is the empty state. Raises :class:`Missing`."""
        entry = self.entry
        if version == 0:
            return self._genesis()
        if entry is None or version > entry.head.version:
            point = self._fold(self._indexed(), None, version)
        elif version == entry.head.version:
            point = self._indexed()
        else:
            point = self._behind(version)
        if point.version != version:
            raise Missing(f"its newest version is {point.version}")
        return point

    def before(self, version: int) -> Point:
        """A point with a whole head, at a version or before it, from which events lead on."""
        if self.entry is None or self.entry.head.version <= version:
            return self._indexed()
        found = self._proved(lambda snapshot: snapshot.to_version <= version, version)
        return self._genesis() if found is None else found[0]

    def at_offset(self, offset: int) -> Point:
        """The agent before ``offset`` of its partition of events.

        Raises :class:`Missing` if events that this needs were deleted.
        """
        if offset >= self.position:
            return self.newest(offset)
        return self._fold(self._nearest(lambda snapshot: snapshot.events_offset <= offset), offset)

    def at_snapshot(self, created_at: int) -> Point:
        """The agent at its newest snapshot from ``created_at`` (ms since 1970) or before."""
        found = self._proved(lambda snapshot: snapshot.created_at <= created_at)
        if found is None:
            raise Missing("no snapshot from that time is kept")
        return found[0]

    def _genesis(self) -> Point:
        return Point(new_agent(self.agent_id), 0)

    def _indexed(self) -> Point:
        """The agent at the head of its index entry."""
        entry = self.entry
        if entry is None:
            return Point(new_agent(self.agent_id), self.position)
        if not entry.snapshots:
            return Point(FoldedAgent(entry.head, new_document()), self.position)
        found = self._proved(lambda _: True)
        point = found[0] if found is not None else self._genesis()
        if point.agent.head.hash != entry.snapshot_hash:
            point = self._fold(point, self.position)
            if point.agent.head.hash != entry.head.hash:
                raise Missing("neither its snapshots nor its events lead to the indexed head")
        point.agent.head = entry.head
        point.next_offset = self.position
        return point

    def _behind(self, version: int) -> Point:
        """The agent at a version before the indexed one."""
        found = self._proved(lambda snapshot: snapshot.to_version <= version, version)
        point = self._genesis()
        if found is not None and self._leads_on(*found[1:]):
            point, _, following = found
            if point.version < version and following is not None:
                self._extend_partly(point, following, version)
        if point.version == version:
            return point
        return self._fold(point, None, version)

    def _extend_partly(self, point: Point, pointer: Pointer, version: int) -> None:
        if not pointer.from_version < version < pointer.to_version:
            return
        try:
            extend_partly(point.agent, self.read(pointer), version)
        except PROOF_ERRORS as error:
            self.warnings.append(str(error))

    def _leads_on(self, chain: SnapshotChain, following: Pointer | None) -> bool:
        """Whether the snapshots of a chain lead to the head that it must reach.

        An unreadable snapshot is no evidence against those before it; one of another history is.
        """
        try:
            reached = None
            for pointer in chain.pointers if following is not None or chain.hash else ():
                snapshot = self.read(pointer)
                if reached is not None and snapshot.from_hash != reached:
                    raise InvalidState(
                        f"snapshot {snapshot.snapshot_id!r} does not start where the one before it "
                        "ends", "chain",
                    )  # fmt: skip
                reached = snapshot.to_hash
        except PROOF_ERRORS as error:
            self.warnings.append(f"after version {chain.first}: {error}")
            return getattr(error, "check", "") != "chain"
        if chain.hash is None or reached == chain.hash:
            return True
        self.warnings.append(
            f"the snapshots from version {chain.first} on do not lead to the next ones"
        )
        return False

    def _nearest(self, accept: Accept) -> Point:
        """The agent at the newest valid snapshot that ``accept`` takes."""
        found = self._proved(accept)
        return found[0] if found is not None else self._genesis()

    def _proved(
        self, accept: Accept, version: int | None = None
    ) -> tuple[Point, SnapshotChain, Pointer | None] | None:
        """The agent at the newest valid snapshot that ``accept`` takes, its chain, and the snapshot
        after it there.

        ``accept`` must take every snapshot older than one that it takes. If it takes those up to a
        ``version``, newer ones need not be read.
        """
        chains = self.chains()
        for chain in chains:
            if version is not None and chain.first > version:
                continue
            try:
                if not accept(self.read(chain.pointers[0])):
                    continue
            except PROOF_ERRORS:
                return None  # `walk_back` has warned, unless it was deleted
            return self._along(chain, chains, accept)
        return None

    def _along(
        self, chain: SnapshotChain, older: Iterator[SnapshotChain], accept: Accept
    ) -> tuple[Point, SnapshotChain, Pointer | None] | None:
        begun = self._begin(chain, older)
        if begun is None:
            return None
        point = begun
        self.reader.read_ahead(chain.pointers[1:])
        for pointer in chain.pointers[1:]:
            try:
                snapshot = self.read(pointer)
                if not accept(snapshot):
                    return point, chain, pointer
                extend_agent(point.agent, snapshot)
            except PROOF_ERRORS as error:
                self.warnings.append(str(error))
                return point, chain, pointer
            self._moved(point, snapshot)
        return point, chain, None

    def _begin(self, chain: SnapshotChain, older: Iterator[SnapshotChain]) -> Point | None:
        """The point at which a chain begins. If its first record is corrupt, the older chain that
        ends there.
        """
        pointer = chain.pointers[0]
        try:
            snapshot = self.read(pointer)
            point = Point(start_agent(snapshot), 0)
        except PROOF_ERRORS as error:
            self.warnings.append(str(error))
            before = next(older, None)
            found = self._along(before, older, lambda _: True) if before is not None else None
            return found[0] if found is not None else None
        self._moved(point, snapshot)
        return point

    @staticmethod
    def _moved(point: Point, snapshot: Snapshot) -> None:
        point.next_offset = snapshot.events_offset
        point.created_at = snapshot.created_at

    def _fold(self, point: Point, until: int | None, version: int | None = None) -> Point:
        """Fold events up to before offset ``until``, or until the agent is at ``version``."""
        first, newest = self._log.range()
        end, start = newest if until is None else until, max(first, point.next_offset)
        if point.next_offset >= end or (version is not None and point.version >= version):
            return point
        whole = start == point.next_offset
        for offset, value in self._log.events(start, end):
            self.tail_records += 1
            try:
                change = parse(self.agent_id.encode(), value, self._skips)
            except UndecodableRecord:
                continue
            agent = point.agent
            try:
                change = joined(agent.head, change, offset, self._log.read_events)
            except Unprovable as error:
                raise Missing(str(error)) from error
            # A record other than a claim is admitted only if it extends the head. So it proves that
            # the deleted events include none of this agent's.
            whole |= fold(agent, change) is Admission.ADMITTED and change.kind != "CLAIM"
            if version is not None and point.version == version:
                point.next_offset = offset + 1
                return point
        if not whole:
            raise Missing("neither its snapshots nor its events are kept")
        point.next_offset = end
        return point

    def held(self, pointer: Pointer, state: bytes | None) -> Point:
        """The agent at a full snapshot that belongs to a checkpoint. ``state`` is the hash that the
        state must have, if that is known. Raises one of ``PROOF_ERRORS``.
        """
        snapshot = self.read(pointer)
        check_payload(snapshot)
        if state is not None and snapshot.state_hash != state:
            raise InvalidState(
                f"the state of snapshot {snapshot.snapshot_id!r} is not the checkpoint's", "state"
            )
        point = Point(start_agent(snapshot), 0)
        self._moved(point, snapshot)
        return point
