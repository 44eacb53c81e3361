"""Verifies snapshots and recovery: compares both with a replay of all events."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from confluent_kafka import Message

from headwater.backup.snapshot_sources import is_answer
from headwater.errors import InvalidState, UndecodableRecord, UnsupportedFormat
from headwater.kafka.consume.reader import LogEndsEarlier
from headwater.kafka.offsets import offset_of
from headwater.log.fold import Admission, FoldedAgent, Head, admit
from headwater.log.records import parse
from headwater.log.snapshots.encoding import IndexEntry, Snapshot
from headwater.log.snapshots.integrity import PROOF_ERRORS, prove_chain
from headwater.recovery.bulk import read_chains, recover_partition
from headwater.recovery.recover import Failed, OnProgress, Recovered, Recovery
from headwater.recovery.replay import (
    BEGINS,
    BEGINS_AGAIN,
    FAILS,
    UNKNOWN,
    PartitionReplay,
    Replay,
    ReplayStep,
    strict_snapshots,
)
from headwater.state.model import state_hash


@dataclass(frozen=True, slots=True, kw_only=True)
class Verified:
    """The result for one agent.

    ``from_version`` is where the replay began: 0 at the agent's first event, or the version that
    deleted events led to. ``unreplayed`` events are kept, but the head or state that they applied
    to is not. ``outcomes`` counts its events by outcome, as in
    :class:`~headwater.recovery.replay.Entry`; ``snapshots`` those that were compared. ``problems``
    is empty if all agree. ``has_damaged_snapshots`` says that the chain of snapshots failed its own
    proof. Hashes are the replay's, 32 bytes. ``invalid`` as in
    :class:`~headwater.recovery.recover.Recovered`.
    """

    agent_id: str
    partition: int
    version: int
    from_version: int
    outcomes: dict[str, int]
    snapshots: int
    head_hash: bytes
    state_hash: bytes
    problems: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    invalid: InvalidState | None = None
    unreplayed: int = 0
    has_damaged_snapshots: bool = False

    @property
    def replayed(self) -> int:
        """The number of events that were replayed."""
        return sum(self.outcomes.values())

    @property
    def ok(self) -> bool:
        """Whether replay, snapshots and recovery agree."""
        return not self.problems


@dataclass(slots=True)
class _Milestone:
    """A head that the replay must reach, and the state expected there."""

    name: str
    hash: bytes
    version: int
    events_offset: int | None = None
    state_hash: bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class _Recovery:
    """A recovered agent with its state reduced to the hash."""

    head: Head
    state_hash: bytes
    inapplicable: int
    next_offset: int
    warnings: tuple[str, ...]
    invalid: InvalidState | None


@dataclass(slots=True)
class _Check:
    """The replay of one agent, compared with its milestones on the way."""

    replay: Replay
    from_version: int = 0
    snapshots: int = 0
    events: int = 0
    unreadable: UnsupportedFormat | None = None
    milestones: list[_Milestone] = field(default_factory=list)
    outcomes: Counter[str] = field(default_factory=Counter)
    problems: list[str] = field(default_factory=list)

    def compare(self) -> None:
        """Compare the agent with the milestones at its head."""
        agent = self.replay.agent
        while self.milestones and self.milestones[0].hash == agent.head.hash:
            found = self.milestones.pop(0)
            self.snapshots += found.events_offset is not None
            if found.version != agent.head.version:
                self.problems.append(
                    f"{found.name} has version {found.version}, the replay {agent.head.version}"
                )
            if found.state_hash not in (None, state_hash(agent.head.agent_id, agent.document)):
                self.problems.append(f"{found.name} has a different state than the replay")

    def take(self, recovery: Recovery, step: ReplayStep) -> None:
        """Count one event, and compare the agent after it."""
        offset, error = offset_of(step.event), step.replay.error
        self.events += 1
        if step.outcome == UNKNOWN:
            self._check_indexed(recovery, step.event, offset)
            return
        while self.milestones and _passed(self.milestones[0], offset):
            self.problems.append(_not_reached(self.milestones.pop(0)))
        if step.outcome == FAILS and error is not None:
            if not isinstance(error, UnsupportedFormat):
                raise error
            self.unreadable = UnsupportedFormat(f"offset {offset}: {error}")
        elif step.outcome != BEGINS_AGAIN:
            self.outcomes[step.outcome] += 1
        if step.change is not None:
            self.compare()

    def _check_indexed(self, recovery: Recovery, event: Message, offset: int) -> None:
        """Report an event below the compactor's position that extends the indexed head: the index
        entry should include it.
        """
        if not self.replay.at_head or self.replay.error is not None:
            return
        try:
            change = parse(event.key(), event.value(), recovery.skips)
        except UndecodableRecord, UnsupportedFormat:
            return
        if admit(self.replay.agent.head, change) is Admission.ADMITTED:
            self.problems.append(f"the index entry lacks the {change.kind} at offset {offset}")


def _passed(milestone: _Milestone, offset: int) -> bool:
    return milestone.events_offset is not None and milestone.events_offset <= offset


def _not_reached(milestone: _Milestone) -> str:
    return f"the events do not lead to the head of {milestone.name}"


def verify(
    recovery: Recovery,
    agent_ids: Iterable[str] | None = None,
    on_progress: OnProgress = lambda partition, records: None,
    on_step: Callable[[ReplayStep], None] = lambda step: None,
) -> Iterator[Verified | Failed]:
    """Verify ``agent_ids`` (None: all that exist), partition by partition.

    Reads each partition of events, and these agents' index entries and snapshots, up to twice.
    Holds the states of one partition's agents in memory. Yields a :class:`Failed` for an agent that
    is not in the log, or that cannot be judged now: a source does not answer, or has data of a
    newer format. ``on_step`` observes the replay, which is repeated if retention overtakes it.
    """

    def check(number: int, keys: set[bytes] | None, first: int) -> list[Verified | Failed]:
        return list(_PartitionCheck(recovery, number, keys, first).verify(on_progress, on_step))

    for number, keys in recovery.by_partition(agent_ids):
        yield from recovery.from_oldest_event(number, partial(check, number, keys))


class _PartitionCheck:
    """The verification of one partition, whose oldest event is at offset ``first``."""

    def __init__(
        self, recovery: Recovery, number: int, wanted: set[bytes] | None, first: int
    ) -> None:
        self._recovery = recovery
        self._number = number
        self._wanted = wanted
        self._first = first
        self._position = 0
        self._entries: dict[bytes, IndexEntry] = {}
        self._milestones: dict[bytes, list[_Milestone]] = {}
        self._problems: dict[bytes, list[str]] = {}
        self._checks: dict[bytes, _Check] = {}

    def verify(
        self, on_progress: OnProgress, on_step: Callable[[ReplayStep], None]
    ) -> Iterator[Verified | Failed]:
        """The agents of this partition, in the order of their ids."""
        # In this order: everything that the index lists is below the end that is read next, and
        # recoveries read at least up to that end.
        self._read_index()
        _, end = self._recovery.events_range(self._number)
        self._read_chains()
        recoveries = {
            each.agent_id.encode(): _without_state(each)
            for each in recover_partition(self._recovery, self._number, self._wanted)
        }
        for step in self._replay(recoveries, max(end, self._position), on_progress):
            self._take(step)
            on_step(step)
        for key in sorted(self._checks.keys() | recoveries.keys()):
            yield from self._result(key, recoveries.get(key))

    def _read_index(self) -> None:
        index = self._recovery.index_of(self._number, self._wanted)
        self._position = index.next_offset
        for key in index.entries if self._wanted is None else self._wanted:
            with suppress(UndecodableRecord):  # which its recovery reports
                entry = index.entry(key)
                if entry is not None:
                    self._entries[key] = entry

    def _read_chains(self) -> None:
        chained = {key: entry for key, entry in self._entries.items() if entry.snapshots}
        for agents in read_chains(self._recovery, self._number, chained):
            for agent in agents:
                self._prove(agent.key, chained[agent.key], agent.values)
        for key, entry in self._entries.items():
            head = _Milestone("the index entry", entry.head.hash, entry.head.version)
            self._milestones.setdefault(key, []).append(head)

    def _prove(self, key: bytes, entry: IndexEntry, values: dict[int, bytes]) -> None:
        try:
            chain = strict_snapshots(self._recovery, self._number, values).read_chain(entry)
            self._milestones[key] = [_milestone(snapshot) for snapshot in chain]
            prove_chain(chain, entry)
        except PROOF_ERRORS as error:
            self._problems.setdefault(key, []).append(str(error))

    def _replay(
        self, recoveries: dict[bytes, _Recovery | Failed], end: int, on_progress: OnProgress
    ) -> Iterator[ReplayStep]:
        """Replay each agent as far as its recovery has read."""
        index = self._entries, self._position
        replays = PartitionReplay(self._recovery, self._number, self._entries, self._first, index)
        ends = {
            key: found.next_offset
            for key, found in recoveries.items()
            if isinstance(found, _Recovery)
        }
        if min(ends.values(), default=end) < self._position:
            raise LogEndsEarlier(f"partition {self._number} of the index went back between reads")

        def accept(event: Message) -> bool:
            return offset_of(event) < ends.get(event.key() or b"", end)

        if until := max(end, *ends.values(), 0):
            # From the offset that the checks assume: if events are deleted there, this fails.
            yield from replays.steps(self._wanted, until, on_progress, accept)
        for key in ends.keys() - self._checks.keys():
            self._checks[key] = self._begin(key, replays.of(key))

    def _take(self, step: ReplayStep) -> None:
        key = step.event.key() or b""
        if step.outcome == BEGINS:
            self._checks[key] = self._begin(key, step.replay)
            return
        check = self._checks[key]
        check.take(self._recovery, step)
        if step.outcome == BEGINS_AGAIN:
            again = self._checks[key] = self._begin(key, step.replay)
            again.events = check.events
            again.problems = list(dict.fromkeys([*check.problems, *again.problems]))

    def _begin(self, key: bytes, replay: Replay) -> _Check:
        if replay.error is not None:
            return _Check(replay, problems=[str(replay.error)])
        head = replay.agent.head
        # No event leads to older ones; that they lead here is proved with their chain.
        ahead = [
            each
            for each in self._milestones.get(key, [])
            if each.hash == head.hash
            or (each.version >= head.version and not _passed(each, replay.offset))
        ]
        problems = list(self._problems.get(key, []))
        check = _Check(replay, from_version=head.version, milestones=ahead, problems=problems)
        check.compare()
        return check

    def _result(self, key: bytes, found: _Recovery | Failed | None) -> Iterator[Verified | Failed]:
        check = self._checks.get(key)
        if check is not None and check.unreadable is not None:
            found = Failed(agent_id=check.replay.agent.head.agent_id, error=check.unreadable)
        if isinstance(found, Failed) and is_undecided(found):
            yield found
            return
        if check is None or not (check.replay.agent.head.exists or check.problems):
            if isinstance(found, Failed):
                yield found
            if not isinstance(found, _Recovery):
                return
        assert check is not None
        agent = check.replay.agent
        check.problems += map(_not_reached, check.milestones)
        replayed = state_hash(agent.head.agent_id, agent.document)
        if isinstance(found, _Recovery):
            check.problems += _differences(found, agent, replayed)
        elif found is not None:
            check.problems.append(f"recovery failed: {found.error}")
        elif agent.head.exists:
            check.problems.append("recovery does not find the agent, though it has events")
        yield Verified(
            agent_id=agent.head.agent_id,
            partition=self._number,
            version=agent.head.version,
            from_version=check.from_version,
            outcomes=dict(check.outcomes),
            snapshots=check.snapshots,
            head_hash=agent.head.hash,
            state_hash=replayed,
            problems=tuple(check.problems),
            warnings=found.warnings if isinstance(found, _Recovery) else (),
            invalid=found.invalid if isinstance(found, _Recovery) else None,
            unreplayed=check.events - check.outcomes.total(),
            has_damaged_snapshots=key in self._problems,
        )


def is_undecided(failed: Failed) -> bool:
    """Whether an error leaves it unknown if the agent's records are right."""
    return not (is_answer(failed.error) or isinstance(failed.error, PROOF_ERRORS))


def _without_state(found: Recovered | Failed) -> _Recovery | Failed:
    if isinstance(found, Failed):
        return found
    return _Recovery(
        head=found.head,
        state_hash=found.state_hash,
        inapplicable=found.inapplicable,
        next_offset=found.next_offset,
        warnings=found.warnings,
        invalid=found.invalid,
    )


def _milestone(snapshot: Snapshot) -> _Milestone:
    return _Milestone(
        f"snapshot {snapshot.from_version}-{snapshot.to_version}",
        snapshot.to_hash,
        snapshot.to_version,
        snapshot.events_offset,
        snapshot.state_hash,
    )


def _differences(found: _Recovery, agent: FoldedAgent, replayed: bytes) -> Iterator[str]:
    head = agent.head
    if found.head.hash != head.hash:
        yield (
            f"recovery leads to head {found.head.hash.hex()[:12]} (version {found.head.version}), "
            f"replay to {head.hash.hex()[:12]} (version {head.version})"
        )
    if found.state_hash != replayed:
        yield (
            f"recovery leads to state {found.state_hash.hex()[:12]}, "
            f"replay to {replayed.hex()[:12]}"
        )
    if found.inapplicable != agent.inapplicable:
        yield (
            f"recovery counts {found.inapplicable} changes that did not apply, "
            f"replay {agent.inapplicable}"
        )
