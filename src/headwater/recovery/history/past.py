"""An agent's past: its verified state at any version, offset or snapshot that is kept.

A look-up starts from the newest valid snapshot before the wanted point, and folds increments and
events from there. This module does not depend on Kafka: it reads through :class:`EventLog` and a
snapshot reader.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import msgspec

from headwater.errors import InvalidState, UndecodableRecord, Unprovable
from headwater.log.checkpoints import is_held_key
from headwater.log.fold import (
    OUTSIDE,
    Admission,
    FoldedAgent,
    Head,
    admit,
    advance,
    fold,
    genesis,
    new_agent,
)
from headwater.log.large_patches import joined
from headwater.log.records import SKIPPED, StateChange, parse
from headwater.log.snapshots.encoding import IndexEntry, Pointer, Snapshot
from headwater.log.snapshots.integrity import (
    VERIFICATION_ERRORS,
    check_payload,
    each_version,
    extend_agent,
    extend_partly,
    start_agent,
)
from headwater.log.snapshots.reader import MISSING, SnapshotReader
from headwater.recovery.chains import SnapshotChain, chains_from_keys, walk_back
from headwater.recovery.fallbacks import head_before
from headwater.state.model import Document, new_document

Accept = Callable[[Snapshot], bool]
"""Says whether a snapshot is early enough. It must accept every snapshot that is older than one
that it accepts.
"""
Visit = Callable[[FoldedAgent], object]
"""Receives the agent at each version that is folded. The next version changes it in place."""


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
    """A verified state in an agent's past."""

    agent: FoldedAgent
    next_offset: int
    """The offset of the first event that the state does not include."""
    created_at: int = 0
    """When the last snapshot that it includes was written, in ms since 1970; 0 without one."""
    state_hash: bytes | None = None
    """The hash of the state, if the look-up had to compute it."""

    @property
    def version(self) -> int:
        """Version of the state."""
        return self.agent.head.version


class _ChainPosition(NamedTuple):
    """How far a chain of snapshots was folded."""

    point: Point
    chain: SnapshotChain
    following: Pointer | None
    """The first snapshot of the chain that ``point`` does not include; None at the chain's end."""


class Missing(InvalidState):
    """The requested state is not kept. The message does not name the agent."""

    def __init__(self, message: str) -> None:
        super().__init__(message, MISSING)


def _head_of(snapshot: Snapshot) -> Head:
    """The fields of a snapshot's head that admit records, and its version."""
    return msgspec.structs.replace(
        genesis(snapshot.agent_id),
        epoch=snapshot.epoch,
        nonce=snapshot.nonce,
        sequence=snapshot.sequence,
        version=snapshot.to_version,
        hash=snapshot.to_hash,
    )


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
        self._searched_chains: list[SnapshotChain] | None = None
        """The result of :meth:`search`; None before it."""

    def read(self, pointer: Pointer) -> Snapshot:
        """One of the agent's snapshots. Raises one of ``VERIFICATION_ERRORS``."""
        return self.reader.read(self.agent_id, pointer)

    def chains(self) -> Iterator[SnapshotChain]:
        """The chains of snapshots, newest first."""
        if self._searched_chains is not None:
            return iter(self._searched_chains)
        if self.entry is None or not self.entry.snapshots:
            return iter(())
        return walk_back(self.entry, self.reader, self.warnings.append)

    def search(self) -> bool:
        """Find the agent's snapshots by their keys, which :meth:`chains` then returns. This is
        needed because no index entry refers to the snapshots of a deleted agent.

        Returns False if there are none, or if the search was done before.
        """
        if self._searched_chains is not None:
            return False
        self._searched_chains = chains_from_keys(self._log.listed())
        return bool(self._searched_chains)

    def newest(self, until: int | None = None) -> Point:
        """The agent at the end of its log, or before offset ``until``, which must not be below
        :attr:`position`.
        """
        return self._fold_events(self._at_indexed_head(), until)

    def is_unknown(self) -> bool:
        """Whether the log has no record of the agent. Reads the tail if it has no index entry."""
        return self.entry is None and self.newest().agent.head.sequence == 0

    def at_version(self, version: int) -> Point:
        """The agent at a version; 0 is the empty state. Raises :class:`Missing`."""
        entry = self.entry
        if version == 0:
            return self._genesis()
        if entry is None or version > entry.head.version:
            point = self._fold_events(self._at_indexed_head(), until=None, version=version)
        elif version == entry.head.version:
            point = self._at_indexed_head()
        else:
            point = self._before_indexed(version)
        if point.version != version:
            raise Missing(f"its newest version is {point.version}")
        return point

    def before(self, version: int) -> Point:
        """A point at or before ``version``, from which the caller can fold events. Unlike a point
        inside an increment, it has a complete head.
        """
        if self.entry is None or self.entry.head.version <= version:
            return self._at_indexed_head()
        return self._nearest(lambda snapshot: snapshot.to_version <= version, version)

    def at_offset(self, offset: int) -> Point:
        """The agent before ``offset`` of its partition of events.

        Raises :class:`Missing` if events that this needs were deleted.
        """
        if offset >= self.position:
            return self.newest(offset)
        start = self._nearest(lambda snapshot: snapshot.events_offset <= offset)
        return self._fold_events(start, offset)

    def head_at(self, offset: int) -> Head:
        """The head before ``offset``, counted back from the next snapshot, so that no earlier event
        is needed. It has the version, and decides which later changes are admitted.

        Raises :class:`Missing` if the events from ``offset`` on do not lead to that snapshot.
        """
        later, until = self._next_known_head(offset)
        changes = [change for _, change in self._changes(offset, until)]
        # Claims name no head, and have no version.
        chained = [each for each in changes if each.kind != "CLAIM" and each.kind not in OUTSIDE]
        if not chained:
            return later
        start = head = head_before(min(chained, key=lambda change: change.sequence))
        for change in changes:
            if admit(head, change) is Admission.ADMITTED:
                head = advance(head, change)
        if head.hash != later.hash or any(each.kind == SKIPPED for each in chained):
            raise Missing("the events before that time were deleted")
        return msgspec.structs.replace(start, version=later.version - head.version)

    def _next_known_head(self, offset: int) -> tuple[Head, int]:
        """The head of the first snapshot from ``offset`` on, or else the indexed one, and the
        offset of the first event that it does not include.
        """
        if self.position < offset:
            raise Missing("the events before that time were deleted")
        found = genesis(self.agent_id) if self.entry is None else self.entry.head, self.position
        with suppress(*VERIFICATION_ERRORS):  # any later head will do
            for chain in self.chains():
                snapshots = map(self.read, chain.pointers)
                full = next(snapshots)
                if is_held_key(full.snapshot_id.encode()):
                    continue  # its version may be ahead of its offset
                if full.events_offset < offset:
                    following = (each for each in snapshots if each.events_offset >= offset)
                    return next(((_head_of(each), each.events_offset) for each in following), found)
                found = _head_of(full), full.events_offset
        return found

    def _changes(self, start: int, until: int) -> Iterator[tuple[int, StateChange]]:
        """The agent's decodable events from ``start`` to before ``until``, with their offsets."""
        for offset, value in self._log.events(start, until) if start < until else ():
            self.tail_records += 1
            try:
                change = parse(self.agent_id.encode(), value, self._skips)
            except UndecodableRecord:
                continue
            yield offset, change

    def at_snapshot(self, created_at: int) -> Point:
        """The agent at its newest snapshot from ``created_at`` (ms since 1970) or before."""
        found = self._newest_accepted(lambda snapshot: snapshot.created_at <= created_at)
        if found is None:
            raise Missing("no snapshot from that time is kept")
        return found.point

    def versions_back[T](
        self, view: Callable[[Document], T], oldest: int = 1
    ) -> Iterator[tuple[int, T]]:
        """The kept versions from the newest down to ``oldest``, each with ``view`` of its state.

        A chain of snapshots is read only when the caller reaches it. Raises :class:`Missing` if the
        newest version is unknown.
        """
        seen: dict[int, T] = {}

        def visit(agent: FoldedAgent) -> None:
            seen[agent.head.version] = view(agent.document)

        def take(below: int) -> list[tuple[int, T]]:
            wanted = sorted((each for each in seen if oldest <= each < below), reverse=True)
            taken = [(version, seen[version]) for version in wanted]
            seen.clear()
            return taken

        point = self._at_indexed_head()
        visit(point.agent)
        below, until = point.version, self.position
        yield from take(self._fold_events(point, until=None, visit=visit).version + 1)
        # Each round visits the versions below `below`, whose events are before the offset `until`.
        while below > oldest:
            for chain in self.chains():
                if chain.first < below and (start := self._visit_chain(chain, below, until, visit)):
                    yield from take(below)
                    below, until = chain.first, start.events_offset
                if below <= oldest:
                    return
            self._visit_events(self._genesis(), below, until, visit)
            if seen:
                yield from take(below)
                return
            # Checkpoints and deleted agents have snapshots that the index does not lead to.
            if not self.search():
                return

    def _visit_chain(
        self, chain: SnapshotChain, below: int, until: int, visit: Visit
    ) -> Snapshot | None:
        """Visit the versions of a chain, and those up to ``below`` that only events have. Returns
        its full snapshot; None if the chain cannot be used.
        """
        try:
            full = self.read(chain.pointers[0])
            point = Point(start_agent(full), full.events_offset)
        except VERIFICATION_ERRORS as error:
            if getattr(error, "check", "") != MISSING:
                self.warnings.append(str(error))
            return None
        self.reader.read_ahead(chain.pointers[1:])
        if not self._is_connected(chain, following=None):
            return None
        visit(point.agent)
        for pointer in chain.pointers[1:]:
            try:
                snapshot = self.read(pointer)
                for agent in each_version(point.agent, snapshot):
                    visit(agent)
            except VERIFICATION_ERRORS as error:
                self.warnings.append(str(error))
                break
            self._move_to(point, snapshot)
        self._visit_events(point, below, until, visit)
        return full

    def _visit_events(self, point: Point, below: int, until: int, visit: Visit) -> None:
        """Visit the versions between ``point`` and ``below``, as far as their events are kept."""
        if point.version < below - 1:
            with suppress(Missing):
                self._fold_events(point, until, below - 1, visit)

    def _genesis(self) -> Point:
        return Point(new_agent(self.agent_id), 0)

    def _at_indexed_head(self) -> Point:
        """The agent at the head of its index entry."""
        entry = self.entry
        if entry is None:
            return Point(new_agent(self.agent_id), self.position)
        if not entry.snapshots:
            return Point(FoldedAgent(entry.head, new_document()), self.position)
        point = self._nearest(lambda _: True)
        if point.agent.head.hash != entry.snapshot_hash:
            # Some snapshots are damaged or missing, so their changes have to come from the events.
            point = self._fold_events(point, self.position)
            if point.agent.head.hash != entry.head.hash:
                raise Missing("neither its snapshots nor its events lead to the indexed head")
        point.agent.head = entry.head
        point.next_offset = self.position
        return point

    def _before_indexed(self, version: int) -> Point:
        """The agent at a version before the indexed one."""
        found = self._newest_accepted(lambda snapshot: snapshot.to_version <= version, version)
        if found is not None and self._is_connected(found.chain, found.following):
            point = found.point
            if point.version < version and found.following is not None:
                self._extend_partly(point, found.following, version)
        else:
            point = self._genesis()
        if point.version == version:
            return point
        return self._fold_events(point, until=None, version=version)

    def _extend_partly(self, point: Point, pointer: Pointer, version: int) -> None:
        """Apply an increment's changes up to ``version``, if that version is inside it."""
        if not pointer.from_version < version < pointer.to_version:
            return
        try:
            extend_partly(point.agent, self.read(pointer), version)
        except VERIFICATION_ERRORS as error:
            self.warnings.append(str(error))

    def _is_connected(self, chain: SnapshotChain, following: Pointer | None) -> bool:
        """Whether the snapshots of a chain connect, and lead to the hash that the chain must reach.

        If not, the chain is not used, and the state is folded from the events alone. An unreadable
        snapshot is no evidence against the ones before it, but a snapshot of another history is.
        ``following`` is the chain's first snapshot that was not folded.
        """
        if following is None and chain.hash is None:
            return True  # the whole chain was folded, and there is no hash to compare with
        reached = None
        try:
            for pointer in chain.pointers:
                snapshot = self.read(pointer)
                if reached is not None and snapshot.from_hash != reached:
                    problem = "does not start where the one before it ends"
                    raise InvalidState(f"snapshot {snapshot.snapshot_id!r} {problem}", "chain")
                reached = snapshot.to_hash
        except VERIFICATION_ERRORS as error:
            self.warnings.append(f"after version {chain.first}: {error}")
            return getattr(error, "check", "") != "chain"
        if chain.hash is None or reached == chain.hash:
            return True
        self.warnings.append(
            f"the snapshots from version {chain.first} on do not lead to the next ones"
        )
        return False

    def _nearest(self, accept: Accept, version: int | None = None) -> Point:
        """The agent at the newest valid snapshot that is accepted, or else the empty agent."""
        found = self._newest_accepted(accept, version)
        return self._genesis() if found is None else found.point

    def _newest_accepted(self, accept: Accept, version: int | None = None) -> _ChainPosition | None:
        """Fold snapshots up to the newest valid one that is accepted; None if there is none.

        If ``accept`` goes by a ``version``, pass that too, so that newer chains are skipped.
        """
        chains = self.chains()
        for chain in chains:
            if version is not None and chain.first > version:
                continue
            try:
                if not accept(self.read(chain.pointers[0])):
                    continue
            except VERIFICATION_ERRORS:
                return None  # `walk_back` has warned, unless it was deleted
            return self._fold_chain(chain, chains, accept)
        return None

    def _fold_chain(
        self, chain: SnapshotChain, older: Iterator[SnapshotChain], accept: Accept
    ) -> _ChainPosition | None:
        """Fold a chain's increments, up to the first one that is not accepted or not valid."""
        point = self._start_of(chain, older)
        if point is None:
            return None
        increments = chain.pointers[1:]
        self.reader.read_ahead(increments)
        for pointer in increments:
            try:
                snapshot = self.read(pointer)
                if not accept(snapshot):
                    return _ChainPosition(point, chain, following=pointer)
                extend_agent(point.agent, snapshot)
            except VERIFICATION_ERRORS as error:
                self.warnings.append(str(error))
                return _ChainPosition(point, chain, following=pointer)
            self._move_to(point, snapshot)
        return _ChainPosition(point, chain, following=None)

    def _start_of(self, chain: SnapshotChain, older: Iterator[SnapshotChain]) -> Point | None:
        """The point at which a chain begins. If its full snapshot is corrupt, this folds the next
        ``older`` chain instead, which normally ends there.
        """
        try:
            snapshot = self.read(chain.pointers[0])
            point = Point(start_agent(snapshot), 0)
        except VERIFICATION_ERRORS as error:
            self.warnings.append(str(error))
            previous = next(older, None)
            if previous is None:
                return None
            found = self._fold_chain(previous, older, lambda _: True)
            return None if found is None else found.point
        self._move_to(point, snapshot)
        return point

    @staticmethod
    def _move_to(point: Point, snapshot: Snapshot) -> None:
        point.next_offset = snapshot.events_offset
        point.created_at = snapshot.created_at

    def _fold_events(
        self,
        point: Point,
        until: int | None,
        version: int | None = None,
        visit: Visit = lambda _: None,
    ) -> Point:
        """Fold events up to before offset ``until`` (None: to the end), or until the agent is at
        ``version``. Raises :class:`Missing` if events of the agent may have been deleted.
        """
        oldest, log_end = self._log.range()
        start = max(oldest, point.next_offset)
        end = log_end if until is None else until
        has_version = version is not None and point.version >= version
        if point.next_offset >= end or has_version:
            return point
        is_gapless = start == point.next_offset
        for offset, stored in self._changes(start, end):
            agent = point.agent
            try:
                change = joined(agent.head, stored, offset, self._log.read_events)
            except Unprovable as error:
                raise Missing(str(error)) from error
            admission = fold(agent, change)
            # A record other than a claim is admitted only if it extends the head. That shows that
            # the deleted events include none of this agent's.
            if admission is Admission.ADMITTED and change.kind != "CLAIM":
                is_gapless = True
                visit(agent)
            if version is not None and point.version == version:
                point.next_offset = offset + 1
                return point
        if not is_gapless:
            raise Missing("neither its snapshots nor its events are kept")
        point.next_offset = end
        return point

    def held(self, pointer: Pointer, state: bytes | None) -> Point:
        """The agent at a full snapshot that belongs to a checkpoint. ``state`` is the hash that the
        state must have, if that is known. Raises one of ``VERIFICATION_ERRORS``.
        """
        snapshot = self.read(pointer)
        check_payload(snapshot)
        if state is not None and snapshot.state_hash != state:
            raise InvalidState(
                f"the state of snapshot {snapshot.snapshot_id!r} is not the checkpoint's", "state"
            )
        point = Point(start_agent(snapshot), 0)
        self._move_to(point, snapshot)
        return point
