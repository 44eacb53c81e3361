"""Verification of snapshots and recovery, by comparing both with a replay of all events.

Each snapshot of an agent, and its index entry, is a *milestone* that the replay must pass with the
same head and state. At the end, the replay must equal the result of a normal recovery.
"""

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
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS, verify_chain
from headwater.recovery.bulk import read_chains, recover_partition
from headwater.recovery.recover import Failed, OnProgress, Recovered, Recovery
from headwater.recovery.replay import (
    BEGINS,
    BEGINS_AGAIN,
    FAILS,
    UNKNOWN,
    AgentReplay,
    PartitionReplay,
    ReplayStep,
    strict_snapshots,
)
from headwater.state.model import state_hash


@dataclass(frozen=True, slots=True, kw_only=True)
class Verified:
    """The result for one agent.

    - ``from_version`` is where the replay began: 0 at the agent's first event, or the version that
      deleted events led to.
    - ``outcomes`` counts the replayed events by outcome, as in
      :class:`~headwater.recovery.replay.Entry`.
    - ``unreplayed`` counts events that are kept, although the head or state that they applied to is
      not.
    - ``snapshots`` counts the snapshots that were compared with the replay.
    - ``head_hash`` and ``state_hash`` are those of the replay, 32 bytes each.
    - ``problems`` is empty if replay, snapshots and recovery agree.
    - ``has_damaged_snapshots`` says that the chain of snapshots failed its own verification.
    - ``invalid`` is as in :class:`~headwater.recovery.recover.Recovered`.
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
    """A snapshot includes the events below this offset. None for the index entry."""
    state_hash: bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class _RecoverySummary:
    """A recovered agent with its state reduced to the hash, to save memory."""

    head: Head
    state_hash: bytes
    inapplicable: int
    next_offset: int
    warnings: tuple[str, ...]
    invalid: InvalidState | None


@dataclass(slots=True)
class _AgentCheck:
    """The replay of one agent, compared with its milestones on the way."""

    replay: AgentReplay
    from_version: int = 0
    snapshots: int = 0
    events: int = 0
    """All events of the agent, including those that could not be replayed."""
    unreadable: UnsupportedFormat | None = None
    """Set if an event has a newer format, so that the agent cannot be judged."""
    milestones: list[_Milestone] = field(default_factory=list)
    """The milestones that are still ahead, oldest first."""
    outcomes: Counter[str] = field(default_factory=Counter)
    problems: list[str] = field(default_factory=list)

    def compare(self) -> None:
        """Compare the agent with the milestones at its head."""
        agent = self.replay.agent
        while self.milestones and self.milestones[0].hash == agent.head.hash:
            milestone = self.milestones.pop(0)
            if milestone.events_offset is not None:
                self.snapshots += 1
            if milestone.version != agent.head.version:
                self.problems.append(
                    f"{milestone.name} has version {milestone.version}, "
                    f"the replay {agent.head.version}"
                )
            if milestone.state_hash not in (None, state_hash(agent.head.agent_id, agent.document)):
                self.problems.append(f"{milestone.name} has a different state than the replay")

    def take(self, recovery: Recovery, step: ReplayStep) -> None:
        """Count one event, and compare the agent after it."""
        offset = offset_of(step.event)
        error = step.replay.error
        self.events += 1
        if step.outcome == UNKNOWN:
            self._check_indexed(recovery, step.event, offset)
            return
        while self.milestones and _is_passed(self.milestones[0], offset):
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


def _is_passed(milestone: _Milestone, offset: int) -> bool:
    """Whether a replay that is at ``offset`` should already have reached a snapshot."""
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

    def check(partition: int, keys: set[bytes] | None, first: int) -> list[Verified | Failed]:
        return list(_PartitionCheck(recovery, partition, keys, first).verify(on_progress, on_step))

    for partition, keys in recovery.by_partition(agent_ids):
        yield from recovery.from_oldest_event(partition, partial(check, partition, keys))


class _PartitionCheck:
    """The verification of one partition, whose oldest event is at offset ``first``."""

    def __init__(
        self, recovery: Recovery, partition: int, wanted: set[bytes] | None, first: int
    ) -> None:
        self._recovery = recovery
        self._partition = partition
        self._wanted = wanted
        self._first = first
        self._position = 0
        self._entries: dict[bytes, IndexEntry] = {}
        self._milestones: dict[bytes, list[_Milestone]] = {}
        self._chain_problems: dict[bytes, list[str]] = {}
        """The errors of the agents whose chains of snapshots failed verification."""
        self._checks: dict[bytes, _AgentCheck] = {}

    def verify(
        self, on_progress: OnProgress, on_step: Callable[[ReplayStep], None]
    ) -> Iterator[Verified | Failed]:
        """The agents of this partition, in the order of their ids."""
        # In this order: everything that the index lists is below the end that is read next, and
        # recoveries read at least up to that end.
        self._read_index()
        _, end = self._recovery.events_range(self._partition)
        self._read_chains()
        recoveries = {
            result.agent_id.encode(): _summarize(result)
            for result in recover_partition(self._recovery, self._partition, self._wanted)
        }
        for step in self._replay(recoveries, max(end, self._position), on_progress):
            self._take(step)
            on_step(step)
        for key in sorted(self._checks.keys() | recoveries.keys()):
            if (outcome := self._result(key, recoveries.get(key))) is not None:
                yield outcome

    def _read_index(self) -> None:
        index = self._recovery.index_of(self._partition, self._wanted)
        self._position = index.next_offset
        for key in index.entries if self._wanted is None else self._wanted:
            with suppress(UndecodableRecord):  # which its recovery reports
                entry = index.entry(key)
                if entry is not None:
                    self._entries[key] = entry

    def _read_chains(self) -> None:
        chained = {key: entry for key, entry in self._entries.items() if entry.snapshots}
        for agents in read_chains(self._recovery, self._partition, chained):
            for agent in agents:
                self._verify_chain(agent.key, chained[agent.key], agent.values)
        for key, entry in self._entries.items():
            head = _Milestone("the index entry", entry.head.hash, entry.head.version)
            self._milestones.setdefault(key, []).append(head)

    def _verify_chain(self, key: bytes, entry: IndexEntry, values: dict[int, bytes]) -> None:
        try:
            chain = strict_snapshots(self._recovery, self._partition, values).read_chain(entry)
            self._milestones[key] = [_milestone(snapshot) for snapshot in chain]
            verify_chain(chain, entry)
        except VERIFICATION_ERRORS as error:
            self._chain_problems.setdefault(key, []).append(str(error))

    def _replay(
        self, recoveries: dict[bytes, _RecoverySummary | Failed], end: int, on_progress: OnProgress
    ) -> Iterator[ReplayStep]:
        """Replay each agent as far as its recovery has read."""
        index = self._entries, self._position
        replays = PartitionReplay(
            self._recovery, self._partition, self._entries, self._first, index
        )
        ends = {
            key: result.next_offset
            for key, result in recoveries.items()
            if isinstance(result, _RecoverySummary)
        }
        # The recoveries read the index after `_read_index`, so none should end before its position.
        if min(ends.values(), default=end) < self._position:
            raise LogEndsEarlier(
                f"partition {self._partition} of the index went back between reads"
            )

        def accept(event: Message) -> bool:
            return offset_of(event) < ends.get(event.key() or b"", end)

        until = max([end, *ends.values()])
        if until > 0:
            # The read begins at `first`, which the checks assume. If retention has deleted events
            # there meanwhile, it raises, and the whole partition is verified again.
            yield from replays.steps(self._wanted, until, on_progress, accept)
        # Agents without any kept event are still compared with their recoveries.
        for key in ends.keys() - self._checks.keys():
            self._checks[key] = self._begin_check(key, replays.of(key))

    def _take(self, step: ReplayStep) -> None:
        key = step.event.key() or b""
        if step.outcome == BEGINS:
            self._checks[key] = self._begin_check(key, step.replay)
            return
        check = self._checks[key]
        check.take(self._recovery, step)
        if step.outcome == BEGINS_AGAIN:
            again = self._checks[key] = self._begin_check(key, step.replay)
            again.events = check.events
            # Both checks begin with the problems of the chain, so remove duplicates.
            again.problems = list(dict.fromkeys([*check.problems, *again.problems]))

    def _begin_check(self, key: bytes, replay: AgentReplay) -> _AgentCheck:
        if replay.error is not None:
            return _AgentCheck(replay, problems=[str(replay.error)])
        head = replay.agent.head

        def is_ahead(milestone: _Milestone) -> bool:
            if milestone.hash == head.hash:
                return True
            return milestone.version >= head.version and not _is_passed(milestone, replay.offset)

        # No kept event leads to the older milestones. The verification of their chain shows that
        # they lead here.
        check = _AgentCheck(
            replay,
            from_version=head.version,
            milestones=list(filter(is_ahead, self._milestones.get(key, []))),
            problems=list(self._chain_problems.get(key, [])),
        )
        check.compare()
        return check

    def _result(
        self, key: bytes, recovered: _RecoverySummary | Failed | None
    ) -> Verified | Failed | None:
        """The result for one agent; None if there is nothing to report, as for a deleted agent."""
        check = self._checks.get(key)
        if check is not None and check.unreadable is not None:
            recovered = Failed(agent_id=check.replay.agent.head.agent_id, error=check.unreadable)
        if isinstance(recovered, Failed) and is_undecided(recovered):
            return recovered
        if not isinstance(recovered, _RecoverySummary):
            if check is None:
                return recovered
            if not check.replay.agent.head.exists and not check.problems:
                return recovered  # the replay does not find the agent either
        assert check is not None  # `_replay` has begun one for each recovered agent
        return self._compare_ends(key, check, recovered)

    def _compare_ends(
        self, key: bytes, check: _AgentCheck, recovered: _RecoverySummary | Failed | None
    ) -> Verified:
        """Compare the end of an agent's replay with its recovery."""
        agent = check.replay.agent
        check.problems += map(_not_reached, check.milestones)
        replayed_hash = state_hash(agent.head.agent_id, agent.document)
        warnings: tuple[str, ...] = ()
        invalid = None
        if isinstance(recovered, _RecoverySummary):
            check.problems += _differences(recovered, agent, replayed_hash)
            warnings, invalid = recovered.warnings, recovered.invalid
        elif recovered is not None:
            check.problems.append(f"recovery failed: {recovered.error}")
        elif agent.head.exists:
            check.problems.append("recovery does not find the agent, though it has events")
        return Verified(
            agent_id=agent.head.agent_id,
            partition=self._partition,
            version=agent.head.version,
            from_version=check.from_version,
            outcomes=dict(check.outcomes),
            snapshots=check.snapshots,
            head_hash=agent.head.hash,
            state_hash=replayed_hash,
            problems=tuple(check.problems),
            warnings=warnings,
            invalid=invalid,
            unreplayed=check.events - check.outcomes.total(),
            has_damaged_snapshots=key in self._chain_problems,
        )


def is_undecided(failed: Failed) -> bool:
    """Whether an error leaves open whether the agent's records are correct, as an outage does. Such
    an agent must not be reported as damaged.
    """
    return not (is_answer(failed.error) or isinstance(failed.error, VERIFICATION_ERRORS))


def _summarize(result: Recovered | Failed) -> _RecoverySummary | Failed:
    if isinstance(result, Failed):
        return result
    return _RecoverySummary(
        head=result.head,
        state_hash=result.state_hash,
        inapplicable=result.inapplicable,
        next_offset=result.next_offset,
        warnings=result.warnings,
        invalid=result.invalid,
    )


def _milestone(snapshot: Snapshot) -> _Milestone:
    return _Milestone(
        name=f"snapshot {snapshot.from_version}-{snapshot.to_version}",
        hash=snapshot.to_hash,
        version=snapshot.to_version,
        events_offset=snapshot.events_offset,
        state_hash=snapshot.state_hash,
    )


def _differences(
    recovered: _RecoverySummary, agent: FoldedAgent, replayed_hash: bytes
) -> Iterator[str]:
    """Describe how a recovery differs from the replayed ``agent``."""
    head = agent.head
    if recovered.head.hash != head.hash:
        yield (
            f"recovery leads to head {recovered.head.hash.hex()[:12]} "
            f"(version {recovered.head.version}), "
            f"replay to {head.hash.hex()[:12]} (version {head.version})"
        )
    if recovered.state_hash != replayed_hash:
        yield (
            f"recovery leads to state {recovered.state_hash.hex()[:12]}, "
            f"replay to {replayed_hash.hex()[:12]}"
        )
    if recovered.inapplicable != agent.inapplicable:
        yield (
            f"recovery counts {recovered.inapplicable} changes that did not apply, "
            f"replay {agent.inapplicable}"
        )
