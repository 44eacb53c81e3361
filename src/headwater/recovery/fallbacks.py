"""The search for a copy of an agent's state when its indexed snapshots fail verification.

The search goes through *layers*: older snapshots, checkpoints, replica, backup, events and
dependencies. A full snapshot counts if increments, or the agent's own events, lead from it to the
indexed head. Checksums and the hash chain then verify the state, wherever the snapshot was stored.
Every other candidate is rejected, and listed with the reason.

A state counts as lost only if every source has answered that it cannot verify it. All code that
discards state gets that verdict from :func:`find_last`, which raises :class:`SourceUnanswered`
otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from headwater.backup.snapshot_sources import BACKUP as BACKUP
from headwater.backup.snapshot_sources import REPLICA as REPLICA
from headwater.backup.snapshot_sources import ProofSource, is_answer
from headwater.diagnostics.text import suggested
from headwater.errors import (
    HeadwaterError,
    Unavailable,
    Unprovable,
)
from headwater.kafka.consume.reader import LogEndsEarlier
from headwater.kafka.offsets import offset_of
from headwater.log.checkpoints import is_held_key
from headwater.log.fold import FoldedAgent, Head, fold, genesis, new_agent, resets
from headwater.log.large_patches import ReadEvents, joined
from headwater.log.records import StateChange, parse
from headwater.log.snapshots.chunks import decode_snapshot, is_chunk_key
from headwater.log.snapshots.encoding import IndexEntry, Snapshot
from headwater.log.snapshots.full_and_incremental import INCREMENTAL
from headwater.log.snapshots.integrity import (
    VERIFICATION_ERRORS,
    check_payload,
    extend_agent,
    start_agent,
)
from headwater.recovery.log_reader import LogReader
from headwater.state.model import Document, new_document, state_hash

# The layers, in the order of the search.
NEWEST = "newest snapshot"
OLDER = "older snapshot"
CHECKPOINT = "checkpoint"
EVENTS = "events"
DEPENDENCIES = "dependencies"

LOG = "log"
"""The name of the :data:`LOG_LAYERS`, which are searched together."""
LOG_LAYERS = (NEWEST, OLDER, CHECKPOINT, EVENTS)
OTHER_LAYERS = (REPLICA, BACKUP, DEPENDENCIES)
ALL = LOG_LAYERS + OTHER_LAYERS

_UNREADABLE: tuple[type[HeadwaterError], ...] = (*VERIFICATION_ERRORS, Unprovable)

Rebuild = Callable[[str], Document | None]
"""Derives an agent's state from its declared dependencies; None if it has none."""


class SourceUnanswered(Unavailable):
    """No layer has verified a state, and a source that may have a copy could not be read."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """A state that the search tried: its layer and version, and why it was rejected. ``refused`` is
    None for the state that was used.
    """

    layer: str
    version: int | None
    refused: str | None

    def __str__(self) -> str:
        where = self.layer if self.version is None else f"{self.layer} at version {self.version}"
        return f"{where}: {self.refused or 'proved'}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """One of the agent's events: its offset, the decoded record and its bytes."""

    offset: int
    change: StateChange
    value: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Events:
    """The agent's events that still exist; ``first`` is the offset at which the log begins now."""

    first: int
    own: Sequence[Event]


class SearchResult(NamedTuple):
    """What :func:`find_last` has found."""

    agent: FoldedAgent
    """At the indexed head if ``search.is_verified``, and otherwise at the newest version that any
    layer verifies. That may be the empty state before the agent's first change.
    """
    search: Search
    events: Events
    """The events that the search has read. A repair continues with them after the indexed head."""


def find_last(
    log: LogReader,
    partition: int,
    entry: IndexEntry,
    layers: Collection[str] = ALL,
    until: int = 0,
    *,
    sources: Sequence[ProofSource],
    rebuild: Rebuild,
) -> SearchResult:
    """Search ``layers`` in order, until one verifies the agent's state at the indexed head.

    Reads the agent's partitions of snapshots and events from start to end, the events at least up
    to offset ``until``. Raises :class:`SourceUnanswered` if no layer verifies the state and a
    source could not be read.

    ``NEWEST`` selects all snapshots in the log: ``OLDER`` and ``CHECKPOINT`` alone select nothing.
    """
    agent_id = entry.head.agent_id
    search = Search(entry.head, entry.snapshot_hash, log.read_events)
    # Read at least to the compactor's position, since a former leader has an old end of the log.
    _, position = log.lookup(partition, agent_id.encode())
    until = max(until, position)
    events = log.from_oldest_event(
        partition, lambda _: read_events(log, partition, agent_id, until)
    )

    # A snapshot at the head that fails verification may still have the hash for a derived state.
    state_hashes: set[bytes] = set()
    for layer, snapshots in _read_layers(log, sources, partition, entry, layers, search):
        for snapshot in snapshots:
            if snapshot.state_hash and snapshot.to_hash == entry.head.hash:
                state_hashes.add(snapshot.state_hash)
        search.add(layer, snapshots)
        agent = search.verify(events)
        if agent is not None:
            return SearchResult(agent, search, events)

    agent = new_agent(agent_id)
    if EVENTS in layers:
        agent, refused = replay_all(events, entry.head, log.read_events)
        search.tried.append(Attempt(layer=EVENTS, version=0, refused=refused))
        if refused is None:
            return SearchResult(agent, search, events)

    if DEPENDENCIES in layers:
        derived = _derive(rebuild, entry, search, state_hashes)
        if derived is not None:
            return SearchResult(derived, search, events)

    if search.unanswered:
        raise SourceUnanswered(
            f"agent {agent_id!r}: nothing has proved its state, and not all sources can "
            f"be read now: {'; '.join(map(str, search.unanswered))}. If a backup is gone for good, "
            "run `headwater backup release` and unset HEADWATER_BACKUP"
        )
    if search.furthest is not None and search.reached >= agent.head.version:
        agent = search.furthest
    return SearchResult(agent, search, events)


def unprovable(head: Head, tried: Sequence[Attempt]) -> Unprovable:
    """The error for a state that no layer verifies."""
    listed = [str(attempt) for attempt in tried]
    if not listed:
        return Unprovable(
            f"agent {head.agent_id!r}: none of the given layers has a copy of its state, and the "
            f"others were not read. The layers are {', '.join(map(repr, ALL))}",
            listed,
        )
    return Unprovable(
        f"agent {head.agent_id!r}: nothing proves version {head.version}: {'; '.join(listed)}. "
        f"{suggested('repair', head.agent_id, dry_run=True)} shows the last version that can be "
        "proved, and which events a repair would drop",
        listed,
    )


@dataclass(slots=True)
class Search:
    """A search for an agent's state at ``head``. Call :meth:`add` and :meth:`verify` for each
    layer.
    """

    head: Head
    snapshot_hash: bytes
    """The chain hash that the indexed snapshots lead to. No later record up to ``head`` changed the
    state.
    """
    read: ReadEvents
    """Reads the parts of large changes."""
    tried: list[Attempt] = field(default_factory=list)
    furthest: FoldedAgent | None = None
    """The verified agent with the newest version so far, among those that fell short of ``head``.
    """
    unanswered: list[Attempt] = field(default_factory=list)
    """The sources that could not be read."""
    _fulls: list[tuple[str, Snapshot]] = field(default_factory=list)
    """The full snapshots that were not tried yet, each with its layer."""
    _increments: dict[tuple[int, bytes], list[Snapshot]] = field(default_factory=dict)
    """The increments of all layers so far, by the version and chain hash at which they begin."""

    @property
    def is_verified(self) -> bool:
        """Whether the last attempt has led to the head."""
        return bool(self.tried) and self.tried[-1].refused is None

    def note_error(self, layer: str, error: HeadwaterError) -> None:
        """Record the error of a source. Unless it shows that the source lacks the state, the source
        counts as unanswered.
        """
        attempt = Attempt(layer=layer, version=None, refused=str(error))
        self.tried.append(attempt)
        if not is_answer(error):
            self.unanswered.append(attempt)

    def increments_after(self, version: int) -> list[Snapshot]:
        """The intact increments of all layers that have changes after ``version``, oldest first.

        A repair that goes back to ``version`` stores them, in case the missing snapshot is found.
        """
        intact = {}
        for increments in self._increments.values():
            for snapshot in increments:
                with suppress(*VERIFICATION_ERRORS):
                    check_payload(snapshot)
                    intact[snapshot.to_version, snapshot.from_version] = snapshot
        ordered = (intact[versions] for versions in sorted(intact))
        return [snapshot for snapshot in ordered if snapshot.to_version > version]

    def add(self, layer: str, snapshots: Iterable[Snapshot]) -> None:
        """Add the snapshots of a layer. Full ones are tried newest first."""
        fulls = []
        for snapshot in snapshots:
            if snapshot.agent_id != self.head.agent_id or snapshot.to_version > self.head.version:
                continue
            if snapshot.kind == INCREMENTAL:
                start = snapshot.from_version, snapshot.from_hash
                self._increments.setdefault(start, []).append(snapshot)
            else:
                fulls.append(snapshot)
        fulls.sort(key=lambda full: -full.to_version)
        self._fulls += [(layer, full) for full in fulls]

    def verify(self, events: Events) -> FoldedAgent | None:
        """The agent at the head, from the first new full snapshot that leads there.

        Returns None if none does; :attr:`tried` then has the reasons.
        """
        fulls, self._fulls = self._fulls, []
        for layer, full in fulls:
            agent, refused = self._follow(full, events)
            self.tried.append(Attempt(layer=layer, version=full.to_version, refused=refused))
            if refused is None:
                return agent
            if agent is not None and agent.head.version > self.reached:
                self.furthest = agent
        return None

    @property
    def reached(self) -> int:
        """The version of :attr:`furthest`; -1 if there is none."""
        return -1 if self.furthest is None else self.furthest.head.version

    def _follow(self, full: Snapshot, events: Events) -> tuple[FoldedAgent | None, str | None]:
        """Extend a full snapshot by increments, and then by events.

        Returns the agent at the newest version reached (None if ``full`` is invalid), and the
        reason why that is not the head (None if it is).
        """
        try:
            agent = start_agent(full)
            if full.state_hash not in (None, state_hash(full.agent_id, agent.document)):
                return None, "its state does not match its hash"
        except _UNREADABLE as error:
            return None, str(error)
        offset = full.events_offset
        while agent.head.hash != self.snapshot_hash:
            increment, problem = self._extend(agent)
            if increment is None:
                return replay_to(agent, offset, events, self.head, self.read, problem)
            offset = increment.events_offset
        return _with_head(agent, self.head), None

    def _extend(self, agent: FoldedAgent) -> tuple[Snapshot | None, str]:
        """Apply the longest valid increment that begins at the agent's head, and return it.

        Without one, return None and the last error, which is empty if there was no candidate.
        """
        problem = ""
        increments = self._increments.get((agent.head.version, agent.head.hash), ())
        for increment in sorted(increments, key=lambda snapshot: -snapshot.to_version):
            try:
                extend_agent(agent, increment)
            except VERIFICATION_ERRORS as error:
                problem = str(error)
            else:
                return increment, ""
        return None, problem


def replay_to(
    agent: FoldedAgent, offset: int, events: Events, head: Head, read: ReadEvents, problem: str = ""
) -> tuple[FoldedAgent, str | None]:
    """Fold the events from ``offset`` on until the agent is at ``head``.

    Returns the agent, and the reason why the events do not lead there (None if they do).
    ``problem`` is an earlier error, which is put before that reason.
    """
    for event in events.own:
        if event.offset < offset:
            continue
        if agent.head.hash == head.hash:
            break
        try:
            fold(agent, joined(agent.head, event.change, event.offset, read))
        except _UNREADABLE as error:
            return agent, f"{problem} {error}".lstrip()
    if agent.head.hash == head.hash:
        return _with_head(agent, head), None
    reason = f"events lead from there to version {agent.head.version}, not to {head.version}"
    if offset < events.first:
        reason += f" (those before offset {events.first} were deleted)"
    return agent, f"{problem}; {reason}" if problem else reason


def replay_all(events: Events, head: Head, read: ReadEvents) -> tuple[FoldedAgent, str | None]:
    """Like :func:`replay_to`, but from events alone.

    The replay begins at the agent's first event. If that does not lead to ``head``, it begins at
    each RESTORE that has the whole state, newest first.
    """
    agent, refused = replay_to(new_agent(head.agent_id), 0, events, head, read)
    if refused is None:
        return agent, None
    for event in reversed(events.own):
        if event.change.kind != "RESTORE" or not resets(event.change):
            continue
        empty = FoldedAgent(head_before(event.change), new_document())
        restored, reason = replay_to(empty, event.offset, events, head, read)
        # For a RESTORE that extends `head`, the replay would end at once, with the empty state.
        if reason is None and event.change.prev != head.hash:
            return restored, None
    return agent, refused


def head_before(change: StateChange) -> Head:
    """The head that a record claims to extend. The record must not be a CLAIM. The head's version
    is unknown, and set to 0.
    """
    return msgspec.structs.replace(
        genesis(change.agent_id),
        epoch=change.epoch,
        nonce=change.nonce,
        sequence=change.sequence - 1,
        hash=change.prev,
    )


def _with_head(agent: FoldedAgent, head: Head) -> FoldedAgent:
    return FoldedAgent(head, agent.document, agent.inapplicable)


def _read_layers(
    log: LogReader,
    sources: Sequence[ProofSource],
    partition: int,
    entry: IndexEntry,
    layers: Collection[str],
    search: Search,
) -> Iterator[tuple[str, list[Snapshot]]]:
    """Yield each layer with its snapshots. A source is read only when the search reaches it, and
    its errors are noted in ``search``.
    """
    if NEWEST in layers:  # one scan of the partition finds all three layers
        end = _checked_snapshots_end(log, partition, entry, search)
        stored = read_snapshots(log, partition, entry.head.agent_id, search.tried, end)
        indexed = {pointer.offset for pointer in entry.snapshots}
        checkpoints = {
            offset
            for offset, snapshot in stored.items()
            if is_held_key(snapshot.snapshot_id.encode())
        }
        yield NEWEST, [stored[offset] for offset in stored if offset in indexed]
        yield OLDER, [stored[offset] for offset in stored if offset not in indexed | checkpoints]
        yield CHECKPOINT, [stored[offset] for offset in checkpoints]
    yield from from_sources((source for source in sources if source.layer in layers), search)


def from_sources(
    sources: Iterable[ProofSource], search: Search
) -> Iterator[tuple[str, list[Snapshot]]]:
    """The layer and snapshots of each source. Errors are noted in ``search``."""
    for source in sources:
        snapshots = []
        try:
            for snapshot in source.find(search.head.agent_id):
                snapshots.append(snapshot)  # noqa: PERF402 - those before an error count
        except HeadwaterError as error:
            search.note_error(source.layer, error)
        else:
            if not snapshots:
                nothing = "has no snapshot of this agent"
                search.tried.append(Attempt(layer=source.layer, version=None, refused=nothing))
        yield source.layer, snapshots


def _snapshots_end(log: LogReader, partition: int) -> int:
    """The end of a partition of snapshots, including open transactions."""
    _, end = log.undecided.topic("snapshots").range(partition)
    return end


def _checked_snapshots_end(
    log: LogReader, partition: int, entry: IndexEntry, search: Search
) -> int:
    """:func:`_snapshots_end`. An end before the indexed snapshots is noted as an error in
    ``search``, since it may come from a former leader.
    """
    topic = log.config.topic("snapshots")
    end = _snapshots_end(log, partition)
    if entry.snapshots and (newest := entry.snapshots[-1].offset) >= end:
        problem = (
            f"it has offset {newest}, but the log of the leader of {topic}[{partition}] "
            f"ends at {end}"
        )
        search.note_error(NEWEST, LogEndsEarlier(problem))
    return end


def read_snapshots(
    log: LogReader, partition: int, agent_id: str, tried: list[Attempt], end: int | None = None
) -> Mapping[int, Snapshot]:
    """All snapshots of an agent in the log by offset, whether or not the index lists them.
    Undecodable ones are noted in ``tried``. Reads up to offset ``end``, by default to the end.
    """
    end = _snapshots_end(log, partition) if end is None else end
    prefix = agent_id.encode() + b"\0"
    chunks: dict[int, bytes] = {}
    records: dict[int, tuple[bytes, bytes]] = {}
    try:
        for message in log.scans.topic("snapshots").scan(partition, None, end):
            offset, key, value = offset_of(message), message.key() or b"", message.value()
            if value is None or not key.startswith(prefix):
                continue
            if is_chunk_key(key):
                chunks[offset] = value
            else:
                records[offset] = key, value
    except VERIFICATION_ERRORS as error:  # records before the damage are still good
        tried.append(Attempt(layer=OLDER, version=None, refused=str(error)))
    snapshots = {}
    for offset, (key, value) in records.items():
        try:
            snapshots[offset] = decode_snapshot(value, lambda _: chunks)
        except VERIFICATION_ERRORS as error:
            refused = f"{key.decode(errors='replace')!r}: {error}"
            tried.append(Attempt(layer=OLDER, version=None, refused=refused))
    return snapshots


def read_events(log: LogReader, partition: int, agent_id: str, until: int = 0) -> Events:
    """The agent's events that the log still has, without undecodable ones."""
    key = agent_id.encode()
    own = []
    first, end = log.events_range(partition)
    for message in log.events(partition, {key}, first, max(end, until)):
        value = message.value() or b""
        try:
            change = parse(key, value, log.skips)
        except VERIFICATION_ERRORS:
            continue
        if change.kind != "PART":  # read again when a change refers to it
            own.append(Event(offset=offset_of(message), change=change, value=value))
    return Events(first=first, own=own)


def _derive(
    rebuild: Rebuild, entry: IndexEntry, search: Search, state_hashes: set[bytes]
) -> FoldedAgent | None:
    """The agent as derived from its dependencies, if its state has one of ``state_hashes``."""
    head = entry.head
    try:
        document = rebuild(head.agent_id)
    except HeadwaterError as error:
        search.note_error(DEPENDENCIES, error)
        return None
    if document is None:
        return None
    if state_hash(head.agent_id, document) in state_hashes:
        refused = None
    elif state_hashes:
        refused = "the derived state differs from the one at that version"
    else:
        refused = "no record has the hash of that state; reconstruct() writes the derived one"
    search.tried.append(Attempt(layer=DEPENDENCIES, version=head.version, refused=refused))
    return FoldedAgent(head, document) if refused is None else None
