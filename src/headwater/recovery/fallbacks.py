"""Searches all layers for a proof of an agent's state when its indexed snapshots prove none.

The layers are older snapshots, checkpoints, replica, backup, events and dependencies. A full
snapshot counts if increments, or the agent's own events, lead from it to the indexed head: then
checksums and the hash chain prove the state, wherever the snapshot was stored. Everything else is
rejected and listed with the reason.

A state counts as lost only if every source has answered that it cannot prove it. All that discards
state gets its verdict from :func:`find_last`, which raises :class:`SourceUnanswered` otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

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
from headwater.log.fold import FoldedAgent, Head, fold, genesis, new_agent
from headwater.log.large_patches import ReadEvents, joined
from headwater.log.records import StateChange, parse
from headwater.log.snapshots.chunks import decode_snapshot, is_chunk_key
from headwater.log.snapshots.encoding import IndexEntry, Snapshot
from headwater.log.snapshots.full_and_incremental import INCREMENTAL
from headwater.log.snapshots.integrity import PROOF_ERRORS, check_payload, extend_agent, start_agent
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

_UNREADABLE: tuple[type[HeadwaterError], ...] = (*PROOF_ERRORS, Unprovable)

Rebuild = Callable[[str], Document | None]
"""Derives an agent's state from its declared dependencies; None if it has none."""


class SourceUnanswered(Unavailable):
    """Nothing has proved a state, and a source that may prove it could not be read."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """A state that the search tried: its layer and version, and why it was rejected. ``refused`` is
    None for the one that was used.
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


def find_proof(
    log: LogReader,
    partition: int,
    entry: IndexEntry,
    layers: Collection[str] = ALL,
    *,
    sources: Sequence[ProofSource],
    rebuild: Rebuild,
) -> tuple[FoldedAgent, list[Attempt]]:
    """The agent at the indexed head, from the first of the layers that proves it, and all attempts.

    Reads the agent's partitions of snapshots and events from start to end. Raises
    :class:`Unprovable` and :class:`SourceUnanswered`.
    """
    agent, search, _ = find_last(log, partition, entry, layers, sources=sources, rebuild=rebuild)
    if search.proved:
        return agent, search.tried
    raise unprovable(entry.head, search.tried)


def find_last(
    log: LogReader,
    partition: int,
    entry: IndexEntry,
    layers: Collection[str] = ALL,
    until: int = 0,
    *,
    sources: Sequence[ProofSource],
    rebuild: Rebuild,
) -> tuple[FoldedAgent, Search, Events]:
    """Like :func:`find_proof`, but if nothing proves the indexed head, the agent at the newest
    version that anything proves. That may be the empty state before its first change. Reads events
    at least up to offset ``until``. Raises :class:`SourceUnanswered`.
    """
    search = Search(entry.head, entry.snapshot_hash, log.read_events)
    # A leader that was replaced has an old end of the log.
    until = max(until, log.lookup(partition, entry.head.agent_id.encode())[1])
    events = log.from_oldest_event(
        partition, lambda _: read_events(log, partition, entry.head.agent_id, until)
    )
    hashes: set[bytes] = set()
    for layer, snapshots in _layers(log, sources, partition, entry, layers, search):
        hashes |= {s.state_hash for s in snapshots if s.state_hash and s.to_hash == entry.head.hash}
        search.add(layer, snapshots)
        agent = search.prove(events)
        if agent is not None:
            return agent, search, events
    agent = new_agent(entry.head.agent_id)
    if EVENTS in layers:
        agent, refused = replay_all(events, entry.head, log.read_events)
        search.tried.append(Attempt(layer=EVENTS, version=0, refused=refused))
        if refused is None:
            return agent, search, events
    if search.furthest is not None and search.reached >= agent.head.version:
        agent = search.furthest
    derived = _derived(rebuild, entry, search, hashes) if DEPENDENCIES in layers else None
    if derived is None and search.unanswered:
        raise SourceUnanswered(
            f"agent {entry.head.agent_id!r}: nothing has proved its state, and not all sources can "
            f"be read now: {'; '.join(map(str, search.unanswered))}. If a backup is gone for good, "
            "run `headwater backup release` and unset HEADWATER_BACKUP"
        )
    return derived or agent, search, events


def unprovable(head: Head, tried: Sequence[Attempt]) -> Unprovable:
    """The error if no layer proves a state."""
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
    """A search for an agent's state at ``head``.

    ``snapshot_hash`` is the chain hash that the indexed snapshots lead to; ``read`` reads the parts
    of large changes. Call :meth:`add` and :meth:`prove` layer by layer. ``furthest`` is the proved
    agent with the newest version so far.
    """

    head: Head
    snapshot_hash: bytes
    read: ReadEvents
    tried: list[Attempt] = field(default_factory=list)
    furthest: FoldedAgent | None = None
    unanswered: list[Attempt] = field(default_factory=list)
    """The sources that could not be read."""
    _fulls: list[tuple[str, Snapshot]] = field(default_factory=list)
    _increments: dict[tuple[int, bytes], list[Snapshot]] = field(default_factory=dict)

    @property
    def proved(self) -> bool:
        """Whether the last attempt has led to the head."""
        return bool(self.tried) and self.tried[-1].refused is None

    def failed(self, layer: str, error: HeadwaterError) -> None:
        """Note the error of a source."""
        attempt = Attempt(layer=layer, version=None, refused=str(error))
        self.tried.append(attempt)
        if not is_answer(error):
            self.unanswered.append(attempt)

    def increments_after(self, version: int) -> list[Snapshot]:
        """The intact increments of all layers that have changes after ``version``, oldest first."""
        found = {}
        for snapshot in (each for group in self._increments.values() for each in group):
            with suppress(*PROOF_ERRORS):
                check_payload(snapshot)
                found[snapshot.to_version, snapshot.from_version] = snapshot
        return [found[key] for key in sorted(found) if key[0] > version]

    def add(self, layer: str, snapshots: Iterable[Snapshot]) -> None:
        """Add the snapshots of a layer. Full ones are tried newest first."""
        found = []
        for snapshot in snapshots:
            if snapshot.agent_id != self.head.agent_id or snapshot.to_version > self.head.version:
                continue
            if snapshot.kind == INCREMENTAL:
                start = snapshot.from_version, snapshot.from_hash
                self._increments.setdefault(start, []).append(snapshot)
            else:
                found.append((layer, snapshot))
        self._fulls += sorted(found, key=lambda full: -full[1].to_version)

    def prove(self, events: Events) -> FoldedAgent | None:
        """The agent at the head, from the first full snapshot that leads there. None if none does:
        then :attr:`tried` has the reasons.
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
        """Version of :attr:`furthest`; -1 if nothing was proved."""
        return -1 if self.furthest is None else self.furthest.head.version

    def _follow(self, full: Snapshot, events: Events) -> tuple[FoldedAgent | None, str | None]:
        """The agent at the newest version to which ``full`` leads, and why not to the head."""
        try:
            agent = start_agent(full)
            if full.state_hash not in (None, state_hash(full.agent_id, agent.document)):
                return None, "its state does not match its hash"
        except _UNREADABLE as error:
            return None, str(error)
        offset, problem = full.events_offset, ""
        while agent.head.hash != self.snapshot_hash:
            following, problem = self._extend(agent)
            if following is None:
                break
            offset = following.events_offset
        else:
            return _at(agent, self.head), None
        return replay_to(agent, offset, events, self.head, self.read, problem)

    def _extend(self, agent: FoldedAgent) -> tuple[Snapshot | None, str]:
        """Apply the longest valid increment at the agent's head."""
        problem = ""
        increments = self._increments.get((agent.head.version, agent.head.hash), ())
        for increment in sorted(increments, key=lambda s: -s.to_version):
            try:
                extend_agent(agent, increment)
            except PROOF_ERRORS as error:
                problem = str(error)
            else:
                return increment, ""
        return None, problem


def replay_to(
    agent: FoldedAgent, offset: int, events: Events, head: Head, read: ReadEvents, problem: str = ""
) -> tuple[FoldedAgent, str | None]:
    """Fold the events from ``offset`` on until ``head``; returns the agent, and why the events do
    not lead there, or None.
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
        return _at(agent, head), None
    reason = f"events lead from there to version {agent.head.version}, not to {head.version}"
    if offset < events.first:
        reason += f" (those before offset {events.first} were deleted)"
    return agent, f"{problem}; {reason}" if problem else reason


def replay_all(events: Events, head: Head, read: ReadEvents) -> tuple[FoldedAgent, str | None]:
    """The agent from events alone, and why they do not lead to ``head``, or None. Begins at its
    first event or, if that was deleted, at one that has the whole state.
    """
    agent, refused = replay_to(new_agent(head.agent_id), 0, events, head, read)
    if refused is not None:
        for event in (each for each in reversed(events.own) if each.change.kind == "RESTORE"):
            start = FoldedAgent(head_before(event.change), new_document())
            found, why = replay_to(start, event.offset, events, head, read)
            if why is None and event.change.prev != head.hash:
                return found, None
    return agent, refused


def head_before(change: StateChange) -> Head:
    """The head that a record other than a claim says it extends. Its version is unknown, and 0."""
    return msgspec.structs.replace(
        genesis(change.agent_id),
        epoch=change.epoch,
        nonce=change.nonce,
        sequence=change.sequence - 1,
        hash=change.prev,
    )


def _at(agent: FoldedAgent, head: Head) -> FoldedAgent:
    return FoldedAgent(head, agent.document, agent.inapplicable)


def _layers(
    log: LogReader,
    sources: Sequence[ProofSource],
    partition: int,
    entry: IndexEntry,
    layers: Collection[str],
    search: Search,
) -> Iterator[tuple[str, list[Snapshot]]]:
    """Each layer with its snapshots. One that cannot be read is noted in ``search`` and skipped."""
    tried = search.tried
    if NEWEST in layers:
        end = _end_of_snapshots(log, partition, entry, search)
        stored = read_snapshots(log, partition, entry.head.agent_id, tried, end)
        indexed = {pointer.offset for pointer in entry.snapshots}
        checkpoints = {
            at for at, snapshot in stored.items() if is_held_key(snapshot.snapshot_id.encode())
        }
        yield NEWEST, [stored[at] for at in stored if at in indexed]
        yield OLDER, [stored[at] for at in stored if at not in indexed | checkpoints]
        yield CHECKPOINT, [stored[at] for at in checkpoints]
    yield from from_sources((each for each in sources if each.layer in layers), search)


def from_sources(
    sources: Iterable[ProofSource], search: Search
) -> Iterator[tuple[str, list[Snapshot]]]:
    """The layer and snapshots of each source. Errors are noted in ``search``."""
    for source in sources:
        found = []
        try:
            for snapshot in source.find(search.head.agent_id):
                found.append(snapshot)  # noqa: PERF402 - those before an error count
        except HeadwaterError as error:
            search.failed(source.layer, error)
        else:
            if not found:
                nothing = "has no snapshot of this agent"
                search.tried.append(Attempt(layer=source.layer, version=None, refused=nothing))
        yield source.layer, found


def _end(log: LogReader, partition: int) -> int:
    return log.undecided.topic("snapshots").range(partition)[1]


def _end_of_snapshots(log: LogReader, partition: int, entry: IndexEntry, search: Search) -> int:
    """The end of the log, with open transactions. Notes if it is before the indexed snapshots."""
    topic, end = log.config.topic("snapshots"), _end(log, partition)
    if entry.snapshots and (newest := entry.snapshots[-1].offset) >= end:
        found = f"it has offset {newest}, but the log of the leader of {topic}[{partition}]"
        search.failed(NEWEST, LogEndsEarlier(f"{found} ends at {end}"))
    return end


def read_snapshots(
    log: LogReader, partition: int, agent_id: str, tried: list[Attempt], end: int | None = None
) -> Mapping[int, Snapshot]:
    """All snapshots of an agent in the log by offset, whether or not the index lists them.
    Undecodable ones are noted in ``tried``. Reads up to offset ``end``, by default to the end.
    """
    end = _end(log, partition) if end is None else end
    prefix, found, chunks = agent_id.encode() + b"\0", {}, {}
    values: dict[int, tuple[bytes, bytes]] = {}
    try:
        for message in log.scans.topic("snapshots").scan(partition, None, end):
            offset, key, value = offset_of(message), message.key() or b"", message.value()
            if value is None or not key.startswith(prefix):
                continue
            if is_chunk_key(key):
                chunks[offset] = value
            else:
                values[offset] = key, value
    except PROOF_ERRORS as error:  # records before the damage are still good
        tried.append(Attempt(layer=OLDER, version=None, refused=str(error)))
    for offset, (key, value) in values.items():
        try:
            found[offset] = decode_snapshot(value, lambda _: chunks)
        except PROOF_ERRORS as error:
            refused = f"{key.decode(errors='replace')!r}: {error}"
            tried.append(Attempt(layer=OLDER, version=None, refused=refused))
    return found


def read_events(log: LogReader, partition: int, agent_id: str, until: int = 0) -> Events:
    """The agent's events that the log still has, without undecodable ones."""
    key, own = agent_id.encode(), []
    first, end = log.events_range(partition)
    for message in log.events(partition, {key}, first, max(end, until)):
        value = message.value() or b""
        try:
            change = parse(key, value, log.skips)
        except PROOF_ERRORS:
            continue
        if change.kind != "PART":  # read again when a change refers to it
            own.append(Event(offset=offset_of(message), change=change, value=value))
    return Events(first=first, own=own)


def _derived(
    rebuild: Rebuild, entry: IndexEntry, search: Search, known: set[bytes]
) -> FoldedAgent | None:
    """The agent from its dependencies, if a record has the hash that its state must have."""
    head = entry.head
    try:
        document = rebuild(head.agent_id)
    except HeadwaterError as error:
        search.failed(DEPENDENCIES, error)
        return None
    if document is None:
        return None
    proved = state_hash(head.agent_id, document) in known
    refused = None if proved else (
        "the derived state differs from the one at that version"
        if known
        else "no record has the hash of that state; reconstruct() writes the derived one"
    )  # fmt: skip
    search.tried.append(Attempt(layer=DEPENDENCIES, version=head.version, refused=refused))
    return FoldedAgent(head, document) if proved else None
