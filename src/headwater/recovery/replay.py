"""Replays agents' events from the oldest provable state, and reports each event's outcome."""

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
    RESETTING,
    Admission,
    FoldedAgent,
    Head,
    admit,
    advance,
    is_in_parts,
    new_agent,
)
from headwater.log.lifecycle.deletions import ERASES
from headwater.log.records import SKIPPED, StateChange, parse
from headwater.log.snapshots.encoding import IndexEntry
from headwater.log.snapshots.integrity import PROOF_ERRORS, check_head, fold_chain, fold_to_version
from headwater.log.snapshots.reader import SnapshotReader
from headwater.recovery.bulk import read_chains
from headwater.recovery.chains import SnapshotChain, walk_back
from headwater.recovery.fallbacks import head_before
from headwater.recovery.history.past import Missing
from headwater.recovery.recover import OnProgress, Recovery
from headwater.state.change_summary import describe
from headwater.state.patch import decode_patch

NOT_APPLICABLE = "not applicable"
UNDECODABLE = "undecodable"
UNKNOWN = "unknown"
BEGINS = "begins"
BEGINS_AGAIN = "begins again"
FAILS = "fails"

# Each refused record may begin a run.
_MOST_RUNS = 64


@dataclass(slots=True)
class Replay:
    """An agent whose events are being folded.

    ``offset`` is that of the first event that ``agent`` does not include. With ``at_head`` the
    replay began at the indexed head, because events after the last snapshot were deleted.
    ``error`` is why it could not begin or continue.
    """

    agent: FoldedAgent
    offset: int = 0
    at_head: bool = False
    error: HeadwaterError | None = None

    def fold(self, recovery: Recovery, event: Message) -> ReplayStep:
        """Fold an event, unless it precedes the replay or the replay has failed.

        Raises :class:`Unprovable` if parts of a large change were deleted. Then begin again behind
        it: it may be the oldest event that retention kept, and snapshots include what it changed.
        """
        if offset_of(event) < self.offset or self.error is not None:
            return ReplayStep(self, event, UNKNOWN)
        inapplicable = self.agent.inapplicable
        try:
            change, admission = recovery.fold(self.agent, event)
        except UndecodableRecord as error:
            return ReplayStep(self, event, UNDECODABLE, problem=str(error))
        if change.kind in RESETTING:
            inapplicable = 0
        if admission is Admission.ADMITTED and self.agent.inapplicable > inapplicable:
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

    replay: Replay
    event: Message
    outcome: str
    change: StateChange | None = None
    problem: str = ""


class PartitionReplay:
    """Replays agents of a partition, whose oldest event is at offset ``first``.

    Those with ``keys`` begin at their oldest provable states, others empty. ``index`` has the
    entries and the compactor's position, if the caller has read them.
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
        self._replays: dict[bytes, Replay] = {}
        if first:
            self._begin(keys, first)

    def of(self, key: bytes) -> Replay:
        """An agent's present replay."""
        if key not in self._replays:
            self._replays[key] = Replay(new_agent(key.decode(errors="replace")))
        return self._replays[key]

    def steps(
        self,
        keys: Collection[bytes] | None,
        until: int,
        on_progress: OnProgress | None = None,
        accept: Callable[[Message], bool] = lambda event: True,
        start: int = 0,
    ) -> Iterator[ReplayStep]:
        """Fold the events of some agents (None: of all) before offset ``until``; from ``start``, if
        an earlier call has ended there.
        """
        recovery, begun, start = self._recovery, set(), max(start, self._first)
        for event in recovery.events(self._partition, keys, start, until, on_progress):
            if accept(event):
                if (key := event.key() or b"") not in begun:
                    begun.add(key)
                    yield ReplayStep(self.of(key), event, BEGINS)
                yield self._fold(key, event)

    def _fold(self, key: bytes, event: Message) -> ReplayStep:
        replay = self._replays[key]
        try:
            with suppress(Unprovable):
                step = replay.fold(self._recovery, event)
                if not (step.change and _follows_loss(step.change, replay.agent.head)):
                    return step
        except HeadwaterError as error:
            replay.error = error
            return ReplayStep(replay, event, FAILS)
        del self._replays[key]
        self._begin([key], offset_of(event) + 1)
        return ReplayStep(self.of(key), event, BEGINS_AGAIN)

    def _begin(self, keys: Collection[bytes], first: int) -> None:
        known, position = self._index or self._read_index(keys)
        entries = {key: known[key] for key in keys if key in known}
        self._replays |= begin_replays(self._recovery, self._partition, entries, first, position)

    def _read_index(self, keys: Collection[bytes]) -> tuple[dict[bytes, IndexEntry], int]:
        index, entries = self._recovery.index_of(self._partition, keys), {}
        for key in keys:
            try:
                if (entry := index.entry(key)) is not None:
                    entries[key] = entry
            except UndecodableRecord as error:
                self.of(key).error = error
        return entries, index.next_offset


def _follows_loss(change: StateChange, head: Head) -> bool:
    """Whether a repair or a rebuild has replaced the state after records that are lost."""
    is_mend = change.session_id == "repair" or change.node_id == WRITER
    return is_mend and change.kind in RESETTING and change.sequence > head.sequence + 1


def strict_snapshots(
    recovery: Recovery, partition: int, values: Mapping[int, bytes] | None = None
) -> SnapshotReader:
    """A reader for checks of snapshots. A record after the end of the leader's log does not count
    as missing, but raises :class:`LogEndsEarlier`: the leader may have been replaced.
    """

    def fetch(offsets: Sequence[int]) -> Mapping[int, bytes]:
        found = recovery.fetch(partition, offsets)
        if missing := set(offsets) - found.keys():
            found |= recovery.points.topic("snapshots").get_many(partition, missing, strict=True)
        return found

    return SnapshotReader(partition, fetch, values=values)


def begin_replays(
    recovery: Recovery,
    partition: int,
    entries: Mapping[bytes, IndexEntry],
    first: int,
    position: int,
) -> dict[bytes, Replay]:
    """For each agent a replay from its oldest event that applies to a provable state, or why there
    is no such state. The partition's oldest event is at offset ``first``, and ``entries`` include
    those below ``position``. Reads the events before the agents' oldest usable snapshots.
    """
    found: dict[bytes, Replay] = {}
    anchors: dict[bytes, _Anchor] = {}
    for read in (each for portion in read_chains(recovery, partition, entries) for each in portion):
        key, reader = read.key, strict_snapshots(recovery, partition, read.values)
        try:
            anchors[key] = _anchor(reader, entries[key], first, position)
        except PROOF_ERRORS as error:
            found[key] = Replay(new_agent(key.decode(errors="replace")), error=error)
    until = max((each.replay.offset for each in anchors.values()), default=first)
    for event in recovery.events(partition, anchors, first, until):
        anchor, offset = anchors[event.key() or b""], offset_of(event)
        if offset < anchor.replay.offset:
            with suppress(UndecodableRecord, UnsupportedFormat):
                anchor.take(parse(event.key(), event.value(), recovery.skips), offset)
    return found | {
        k: each.earliest(strict_snapshots(recovery, partition)) for k, each in anchors.items()
    }


def begin_at_oldest(recovery: Recovery, agent_id: str, first: int) -> Replay:
    """A replay from the oldest snapshot of which all later events are kept. Reads no events.

    Raises :class:`Unprovable` if there is none.
    """
    partition = recovery.partition_of(agent_id)
    entry, position = recovery.lookup(partition, agent_id.encode())
    if entry is None:
        raise Unprovable(f"agent {agent_id!r}: no snapshot leads to an event that is kept")
    try:
        return _anchor(strict_snapshots(recovery, partition), entry, first, position).replay
    except PROOF_ERRORS as error:
        raise Unprovable(f"agent {agent_id!r}: {error}", [str(error)]) from error


@dataclass(slots=True)
class _EventRun:
    """Events from ``offset`` on that lead from the head ``start`` to the head ``end``."""

    offset: int
    start: Head
    end: Head
    resets: bool = False
    """Whether the first one replaces the state."""


@dataclass(slots=True)
class _Anchor:
    """The oldest stored state of which all later events are kept, and the events before it.

    The head that those extend may be deleted. They count if they lead to the anchor's chain hash.
    """

    replay: Replay
    chains: Sequence[SnapshotChain]
    runs: list[_EventRun]

    def take(self, change: StateChange, offset: int) -> None:
        """Extend the runs that admit an event; if none does, begin one with it."""
        extended = [run for run in self.runs if admit(run.end, change) is Admission.ADMITTED]
        begins = change.kind not in (*OUTSIDE, "CLAIM", SKIPPED) and change.prev is not None
        if begins and not extended and len(self.runs) < _MOST_RUNS:
            head = head_before(change)
            extended = [_EventRun(offset, head, head, change.kind in RESETTING)]
            self.runs += extended
        for run in extended:
            run.end = advance(run.end, change)

    def earliest(self, reader: SnapshotReader) -> Replay:
        """A replay from the start of the run that leads to the anchor, or else from the anchor."""
        head = self.replay.agent.head
        for run in (each for each in self.runs if each.end.hash == head.hash != each.start.hash):
            version = head.version - (run.end.version - run.start.version)
            with suppress(*PROOF_ERRORS):
                agent = self._at(reader, 0 if run.resets else version)
                agent.head = msgspec.structs.replace(run.start, version=version)
                return Replay(agent, run.offset)
        return self.replay

    def _at(self, reader: SnapshotReader, version: int) -> FoldedAgent:
        agent_id = self.replay.agent.head.agent_id
        if version == 0:
            return new_agent(agent_id)
        chain = next((each for each in self.chains if each.first <= version <= each.last), None)
        if chain is None:
            raise Missing(f"no snapshot has version {version}")
        needed = [p for p in chain.pointers if p.from_version < version or p.to_version == version]
        return fold_to_version([reader.read(agent_id, p) for p in needed], version)[0]


def _anchor(reader: SnapshotReader, entry: IndexEntry, first: int, position: int) -> _Anchor:
    """Raises one of ``PROOF_ERRORS`` if the indexed snapshots are needed, and prove nothing."""
    agent_id = entry.head.agent_id
    chains, agent = _chains_since(reader, entry, first), new_agent(agent_id)
    runs = [_EventRun(first, agent.head, agent.head)]
    for chain in chains:
        try:
            for agent, snapshot in fold_chain(reader.read(agent_id, p) for p in chain.pointers):
                if snapshot.events_offset >= first:
                    return _Anchor(Replay(agent, snapshot.events_offset), chains, runs)
                runs[1:] = [_EventRun(first, agent.head, agent.head)]
        except PROOF_ERRORS:
            if chain is chains[-1]:
                raise
    # Retention deletes only events whose changes are in snapshots. Those after the last one are
    # claims and the like: they moved the head, which the index entry proves, and not the state.
    check_head(entry)
    agent.head = entry.head
    return _Anchor(Replay(agent, position, at_head=True), chains, runs)


def _chains_since(reader: SnapshotReader, entry: IndexEntry, first: int) -> list[SnapshotChain]:
    """An agent's chains, oldest first, from the last one that begins before offset ``first``."""
    chains = []
    with suppress(*PROOF_ERRORS):
        for chain in walk_back(entry, reader, lambda _: None):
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
    None if it precedes the oldest provable state.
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
        event, change, outcome, problem = step.event, step.change, step.outcome, step.problem
        if step.replay.error is not None:
            raise step.replay.error
        if outcome == BEGINS:
            continue
        head = None if outcome in (UNKNOWN, BEGINS_AGAIN) else step.replay.agent.head
        if head is None:
            try:
                change, outcome = parse(key, event.value(), recovery.skips), UNKNOWN
            except UndecodableRecord as error:
                outcome, problem = UNDECODABLE, str(error)
        if erasure is not None and change is not None and erasure.covers(change):
            continue
        yield Entry(
            offset=offset_of(event),
            change=change,
            outcome=outcome,
            version=None if head is None else head.version,
            sequence=None if head is None else head.sequence,
            size_bytes=len(event.value() or b""),
            description=problem if change is None else _description(change, noted),
        )


def _description(change: StateChange, noted: set[str]) -> str:
    """``noted`` collects the ids of checkpoints: only the first note of an id makes one."""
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
