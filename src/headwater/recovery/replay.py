"""Replays of agents' events from the oldest verifiable state, with the outcome of each event.

While a partition has all its events, a replay begins at the empty state. After retention has
deleted some, it begins at an *anchor*: the oldest stored state of which all later events are kept.
It begins earlier still if the events before the anchor can be shown to lead to it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec
from confluent_kafka import Message

from headwater.backup.restore.mends import WRITER
from headwater.errors import HeadwaterError, UndecodableRecord, Unprovable, UnsupportedFormat
from headwater.kafka.offsets import offset_of
from headwater.log.checkpoint_markers import Forget, read_note, read_policy
from headwater.log.fold import (
    OUTSIDE,
    PATCHING,
    Admission,
    FoldedAgent,
    Head,
    admit,
    advance,
    is_in_parts,
    new_agent,
    resets,
)
from headwater.log.lifecycle.deletions import ERASES
from headwater.log.records import SKIPPED, StateChange, parse
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.integrity import (
    VERIFICATION_ERRORS,
    check_head,
    fold_chain,
    fold_to_version,
)
from headwater.log.snapshots.reader import SnapshotReader
from headwater.recovery.bulk import read_chains
from headwater.recovery.chains import SnapshotChain, walk_back
from headwater.recovery.fallbacks import head_before
from headwater.recovery.history.past import Missing
from headwater.recovery.recover import OnProgress, Recovery
from headwater.state.change_summary import describe
from headwater.state.patch import decode_patch

# The outcomes of a step, besides the values of `Admission`; see `Entry` and `ReplayStep`.
NOT_APPLICABLE = "not applicable"
UNDECODABLE = "undecodable"
UNKNOWN = "unknown"
BEGINS = "begins"
BEGINS_AGAIN = "begins again"
FAILS = "fails"

# Each refused record may begin a run of events, so their number needs a bound.
_MOST_RUNS = 64


@dataclass(slots=True)
class AgentReplay:
    """An agent whose events are being folded."""

    agent: FoldedAgent
    offset: int = 0
    """Where the replay begins: ``agent`` already includes the events before this offset."""
    at_head: bool = False
    """Whether it began at the indexed head, because events after the last snapshot were deleted."""
    error: HeadwaterError | None = None
    """Why the replay could not begin or continue."""

    def fold(self, recovery: Recovery, event: Message) -> ReplayStep:
        """Fold an event, unless it precedes the replay or the replay has failed.

        Raises :class:`Unprovable` if parts of a large change were deleted. The caller should then
        begin a new replay after the event: it may be the oldest one that retention kept, and
        snapshots include what it changed.
        """
        if offset_of(event) < self.offset or self.error is not None:
            return ReplayStep(self, event, UNKNOWN)
        inapplicable_before = self.agent.inapplicable
        try:
            change, admission = recovery.fold(self.agent, event)
        except UndecodableRecord as error:
            return ReplayStep(self, event, UNDECODABLE, problem=str(error))
        if resets(change):  # such a record also resets the agent's count
            inapplicable_before = 0
        if admission is Admission.ADMITTED and self.agent.inapplicable > inapplicable_before:
            return ReplayStep(self, event, NOT_APPLICABLE, change)
        return ReplayStep(self, event, admission.value, change)


@dataclass(slots=True)
class ReplayStep:
    """A replay after an event, with the ``change`` if it was folded, or the ``problem`` if it is
    undecodable. ``outcome`` is as in :class:`Entry`, or one of the following.

    - ``BEGINS``: the replay is at its start, and the agent's first event is yielded again.
    - ``BEGINS_AGAIN``: the event lacks its parts or predecessors; a new replay starts after it.
    - ``FAILS``: the event could not be folded, because of the replay's ``error``.
    """

    replay: AgentReplay
    event: Message
    outcome: str
    change: StateChange | None = None
    problem: str = ""


class PartitionReplay:
    """Replays agents of a partition, whose oldest event is at offset ``first``.

    The agents with ``keys`` begin at their oldest verifiable states, and all others at the empty
    state. ``index`` has the entries and the compactor's position, if the caller has read them.
    """

    def __init__(
        self,
        recovery: Recovery,
        partition: int,
        keys: Collection[bytes],
        first: int,
        index: tuple[Mapping[bytes, IndexEntry], int] | None = None,
    ) -> None:
        self._recovery, self._partition, self._first = recovery, partition, first
        self._index = index
        self._replays: dict[bytes, AgentReplay] = {}
        if first:  # otherwise no event was deleted, and every replay begins at the empty state
            self._begin_replays(keys, first)

    def of(self, key: bytes) -> AgentReplay:
        """An agent's present replay."""
        if key not in self._replays:
            self._replays[key] = AgentReplay(new_agent(key.decode(errors="replace")))
        return self._replays[key]

    def steps(
        self,
        keys: Collection[bytes] | None,
        until: int,
        on_progress: OnProgress | None = None,
        accept: Callable[[Message], bool] = lambda event: True,
        start: int = 0,
    ) -> Iterator[ReplayStep]:
        """Fold the events of some agents (None: of all) before offset ``until``, and yield a step
        for each that passes ``accept``. An agent's first event also yields a ``BEGINS`` step. Pass
        ``start`` to continue where an earlier call ended.
        """
        begun: set[bytes] = set()
        start = max(start, self._first)
        for event in self._recovery.events(self._partition, keys, start, until, on_progress):
            if not accept(event):
                continue
            key = event.key() or b""
            if key not in begun:
                begun.add(key)
                yield ReplayStep(self.of(key), event, BEGINS)
            yield self._fold(key, event)

    def _fold(self, key: bytes, event: Message) -> ReplayStep:
        """Fold an event, or begin a new replay after it if records that it needs are gone."""
        replay = self._replays[key]
        try:
            step = replay.fold(self._recovery, event)
        except Unprovable:
            pass  # parts of a large change were deleted
        except HeadwaterError as error:
            replay.error = error
            return ReplayStep(replay, event, FAILS)
        else:
            if step.change is None or not _follows_loss(step.change, replay.agent.head):
                return step
        del self._replays[key]
        self._begin_replays([key], offset_of(event) + 1)
        return ReplayStep(self.of(key), event, BEGINS_AGAIN)

    def _begin_replays(self, keys: Collection[bytes], first: int) -> None:
        indexed, position = self._index or self._read_index(keys)
        entries = {key: indexed[key] for key in keys if key in indexed}
        self._replays |= begin_replays(self._recovery, self._partition, entries, first, position)

    def _read_index(self, keys: Collection[bytes]) -> tuple[dict[bytes, IndexEntry], int]:
        """The agents' entries and the compactor's position. An undecodable entry becomes the error
        of its agent's replay.
        """
        index = self._recovery.index_of(self._partition, keys)
        entries = {}
        for key in keys:
            try:
                if (entry := index.entry(key)) is not None:
                    entries[key] = entry
            except UndecodableRecord as error:
                self.of(key).error = error
        return entries, index.next_offset


def _follows_loss(change: StateChange, head: Head) -> bool:
    """Whether a repair, a partial restore or a rebuild has replaced the state after records that
    are lost. The replay cannot admit such a record, so it has to begin again after it.
    """
    is_mend = change.session_id == "repair" or change.node_id == WRITER
    return is_mend and resets(change) and change.sequence > head.sequence + 1


def strict_snapshots(
    recovery: Recovery, partition: int, values: Mapping[int, bytes] | None = None
) -> SnapshotReader:
    """A reader for checks of snapshots. A record after the end of the leader's log does not count
    as missing, but raises :class:`LogEndsEarlier`: the leader may have been replaced.
    """

    def fetch(offsets: Sequence[int]) -> Mapping[int, bytes]:
        fetched = recovery.fetch(partition, offsets)
        if missing := set(offsets) - fetched.keys():
            fetched |= recovery.points.topic("snapshots").get_many(partition, missing, strict=True)
        return fetched

    return SnapshotReader(partition, fetch, values=values)


def begin_replays(
    recovery: Recovery,
    partition: int,
    entries: Mapping[bytes, IndexEntry],
    first: int,
    position: int,
) -> dict[bytes, AgentReplay]:
    """Begin a replay for each agent, at its oldest event that applies to a verifiable state. If
    there is no such state, the replay has an ``error``.

    The partition's oldest event is at offset ``first``, and ``entries`` include the events below
    ``position``. This reads the events before the agents' anchors.
    """
    replays: dict[bytes, AgentReplay] = {}
    anchors: dict[bytes, _Anchor] = {}
    for portion in read_chains(recovery, partition, entries):
        for read in portion:
            reader = strict_snapshots(recovery, partition, read.values)
            try:
                anchors[read.key] = _find_anchor(reader, entries[read.key], first, position)
            except VERIFICATION_ERRORS as error:
                empty = new_agent(read.key.decode(errors="replace"))
                replays[read.key] = AgentReplay(empty, error=error)
    until = max((anchor.replay.offset for anchor in anchors.values()), default=first)
    for event in recovery.events(partition, anchors, first, until):
        anchor, offset = anchors[event.key() or b""], offset_of(event)
        if offset < anchor.replay.offset:
            with suppress(UndecodableRecord, UnsupportedFormat):
                anchor.take(parse(event.key(), event.value(), recovery.skips), offset)
    for key, anchor in anchors.items():
        replays[key] = anchor.earliest(strict_snapshots(recovery, partition))
    return replays


def begin_at_oldest(recovery: Recovery, agent_id: str, first: int) -> AgentReplay:
    """A replay from the oldest snapshot of which all later events are kept. Reads no events.

    Raises :class:`Unprovable` if there is none.
    """
    partition = recovery.partition_of(agent_id)
    entry, position = recovery.lookup(partition, agent_id.encode())
    if entry is None:
        raise Unprovable(f"agent {agent_id!r}: no snapshot leads to an event that is kept")
    try:
        return _find_anchor(strict_snapshots(recovery, partition), entry, first, position).replay
    except VERIFICATION_ERRORS as error:
        raise Unprovable(f"agent {agent_id!r}: {error}", [str(error)]) from error


@dataclass(slots=True)
class _EventRun:
    """Events from ``offset`` on that lead from the head ``start`` to the head ``end``."""

    offset: int
    start: Head
    end: Head
    resets: bool = False
    """Whether the first event replaces the state, so that the state before it is not needed."""


@dataclass(slots=True)
class _Anchor:
    """The oldest stored state of which all later events are kept, and the events before it.

    The head that those earlier events extend may have been deleted. They count if they lead to the
    anchor's chain hash.
    """

    replay: AgentReplay
    """A replay that begins at the anchor."""
    chains: Sequence[SnapshotChain]
    runs: list[_EventRun]
    """The candidate sequences of events before the anchor."""

    def take(self, change: StateChange, offset: int) -> None:
        """Extend the runs that admit an event; if none does, begin one with it."""
        extended = [run for run in self.runs if admit(run.end, change) is Admission.ADMITTED]
        # Only a record that names the head before it can begin a run.
        names_head = change.kind not in (*OUTSIDE, "CLAIM", SKIPPED) and change.prev is not None
        if names_head and not extended and len(self.runs) < _MOST_RUNS:
            head = head_before(change)
            extended = [_EventRun(offset, head, head, resets(change))]
            self.runs += extended
        for run in extended:
            run.end = advance(run.end, change)

    def earliest(self, reader: SnapshotReader) -> AgentReplay:
        """A replay from the start of the run that leads to the anchor, or else from the anchor."""
        head = self.replay.agent.head
        for run in self.runs:
            leads_to_anchor = run.end.hash == head.hash
            if not leads_to_anchor or run.start.hash == head.hash:
                continue
            # A run may know only how many versions it adds, so count back from the anchor.
            version = head.version - (run.end.version - run.start.version)
            with suppress(*VERIFICATION_ERRORS):
                agent = self._state_at(reader, 0 if run.resets else version)
                agent.head = msgspec.structs.replace(run.start, version=version)
                return AgentReplay(agent, run.offset)
        return self.replay

    def _state_at(self, reader: SnapshotReader, version: int) -> FoldedAgent:
        """The agent at a version, from its snapshots. Raises one of ``VERIFICATION_ERRORS``."""
        agent_id = self.replay.agent.head.agent_id
        if version == 0:
            return new_agent(agent_id)
        for chain in self.chains:
            if chain.first <= version <= chain.last:
                snapshots = [
                    reader.read(agent_id, pointer)
                    for pointer in chain.pointers
                    if pointer.from_version < version or pointer.to_version == version
                ]
                agent, _ = fold_to_version(snapshots, version)
                return agent
        raise Missing(f"no snapshot has version {version}")


def _find_anchor(reader: SnapshotReader, entry: IndexEntry, first: int, position: int) -> _Anchor:
    """Find an agent's anchor in a partition whose oldest event is at offset ``first``.

    Raises one of ``VERIFICATION_ERRORS`` if the indexed snapshots are needed and fail verification.
    """
    agent_id = entry.head.agent_id
    chains = _chains_since(reader, entry, first)
    agent = new_agent(agent_id)
    # The kept events may continue from the empty state, or from the last snapshot before them.
    runs = [_EventRun(first, agent.head, agent.head)]
    for chain in chains:
        snapshots = (reader.read(agent_id, pointer) for pointer in chain.pointers)
        try:
            for agent, snapshot in fold_chain(snapshots):
                if snapshot.events_offset >= first:
                    return _Anchor(AgentReplay(agent, snapshot.events_offset), chains, runs)
                runs[1:] = [_EventRun(first, agent.head, agent.head)]
        except VERIFICATION_ERRORS:
            if chain is chains[-1]:  # after an older chain, the next one may still serve
                raise
    # Retention deletes only events whose changes are in snapshots. The deleted events after the
    # last snapshot are claims and the like. They left the state as it was, and moved only the head,
    # which the index entry has.
    check_head(entry)
    agent.head = entry.head
    return _Anchor(AgentReplay(agent, position, at_head=True), chains, runs)


def _chains_since(reader: SnapshotReader, entry: IndexEntry, first: int) -> list[SnapshotChain]:
    """An agent's chains, oldest first, from the last one that begins before offset ``first``."""
    chains = []
    with suppress(*VERIFICATION_ERRORS):
        for chain in walk_back(entry, reader, warn=lambda _: None):
            chains.append(chain)
            if reader.read(entry.head.agent_id, chain.pointers[0]).events_offset < first:
                break
    return chains[::-1]


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """One event of an agent, and its outcome.

    ``outcome`` is a value of :class:`Admission`, "not applicable" (admitted, but its patch changed
    nothing), "undecodable" (``change`` is None, ``description`` says why), or "unknown" if the
    event that it extends was deleted. ``version`` and ``sequence`` are the agent's after it, and
    None if it precedes the oldest verifiable state.
    """

    offset: int
    change: StateChange | None
    outcome: str
    version: int | None
    sequence: int | None
    size_bytes: int
    description: str


def history(recovery: Recovery, agent_id: str) -> Iterator[Entry]:
    """Every event of an agent that is kept, in order. Reads its whole partition of events.

    Yields nothing for an agent that is not in the log, and no erased events.
    """
    key, partition = agent_id.encode(), recovery.partition_of(agent_id)
    first, end = recovery.events_range(partition)
    replays = PartitionReplay(recovery, partition, {key}, first)
    if (failure := replays.of(key).error) is not None:
        raise failure
    erasure = recovery.deletions.last(agent_id, erasing=True)
    noted: set[str] = set()
    for step in replays.steps({key}, end):
        if step.replay.error is not None:
            raise step.replay.error
        if step.outcome == BEGINS:
            continue
        event, change, outcome, problem = step.event, step.change, step.outcome, step.problem
        if outcome in (UNKNOWN, BEGINS_AGAIN):
            # The step has no decoded record and no head for this event, so decode it for display.
            version = sequence = None
            try:
                change = parse(key, event.value(), recovery.skips)
                outcome = UNKNOWN
            except UndecodableRecord as error:
                outcome, problem = UNDECODABLE, str(error)
        else:
            head = step.replay.agent.head
            version, sequence = head.version, head.sequence
        if erasure is not None and change is not None and erasure.covers(change):
            continue
        yield Entry(
            offset=offset_of(event),
            change=change,
            outcome=outcome,
            version=version,
            sequence=sequence,
            size_bytes=len(event.value() or b""),
            description=problem if change is None else _description(change, noted),
        )


def _description(change: StateChange, noted: set[str]) -> str:
    """Describe a record in one line.

    A *note* in a record makes or deletes a checkpoint. ``noted`` collects the ids of checkpoints,
    because only the first note of an id makes one.
    """
    try:
        note = read_note(change)
    except UndecodableRecord as error:
        return str(error)
    if isinstance(note, Forget):
        return f"deletes checkpoint {note.forget!r} {note.reason}".rstrip()
    if note is not None and note.id in noted:
        return f"repeats the note of checkpoint {note.id!r}"
    if note is not None:
        noted.add(note.id)
        return f"makes {note.type} checkpoint {note.id!r} {note.label}".rstrip()
    if (own := read_policy(change)) is not None:
        settings = own.policy.decode(errors="replace") or "the default"
        return f"sets the checkpoint policy to {settings}"
    return _change_description(change)


def _change_description(change: StateChange) -> str:
    if change.kind == "DELETE" and change.patch == ERASES:
        return "erases the agent"
    if change.kind == "CLAIM":
        return f"claimed by {change.node_id}"
    if change.kind not in PATCHING:
        return _DESCRIPTIONS.get(change.kind, "")
    if is_in_parts(change.patch):
        return "a large change, whose parts were not read"
    try:
        return describe(decode_patch(change.patch)).description
    except UndecodableRecord as error:
        return f"an undecodable patch: {error}"


_DESCRIPTIONS = {
    SKIPPED: "skipped by an operator; see `headwater dead-letters`",
    "RELEASE": "releases the agent",
    "CHECKPOINT": "no change",
    "BARRIER": "no change",
    "PART": "holds a part of a large change",
    "DELETE": "deletes the agent",
}
