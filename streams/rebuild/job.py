"""The steps of a rebuild. Every run begins anew: it changes neither the events nor the backup."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from itertools import pairwise

from headwater.backup.archive import Archive
from headwater.backup.pin import read_pin
from headwater.config import Config
from headwater.crash import crash_point
from headwater.errors import Conflict
from headwater.kafka.positions import PositionCheck
from headwater.log.inboxes import is_inbox
from headwater.upgrade.lock import locked
from headwater.upgrade.spool import Spool, open_spool
from headwater.upgrade.stopped import abort_transactions

from .evidence import ReplayEvidence
from .installation import Installation
from .loading import load_backup, load_checkpoints, load_letters
from .replaying import TableReplay
from .scratch import ScratchStore, scratch_store
from .sources import PartitionEvents, backup_of, last_location
from .staging import StagedPartition, stage

LEASE_S = 2.0
"""Of the lock that lets one rebuild run at a time."""


@dataclass(slots=True, kw_only=True)
class RebuiltTables:
    """What a rebuild has found, and whether it has ``replaced`` the tables.

    ``agents`` were proved, by replaying ``events``. The partitions ``from_backup`` started from the
    backup. ``gaps`` describe events that neither Kafka nor the backup has, in which the agents that
    are ``uncertain`` may have changed. ``unprovable`` has reasons by agent id. ``refused`` says why
    the tables were not replaced, or would not be.
    """

    partitions: int
    agents: int = 0
    events: int = 0
    snapshots: int = 0
    from_backup: list[int] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)
    uncertain: list[str] = field(default_factory=list)
    unprovable: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    refused: str | None = None
    replaced: bool = False
    seconds: float = 0.0

    @property
    def is_whole(self) -> bool:
        """Whether every agent was proved at its newest version."""
        return not (self.gaps or self.unprovable)


def rebuild(
    config: Config,
    *,
    dry_run: bool = False,
    partial: bool = False,
    with_backup: bool = True,
    advance: Callable[[str], None] = lambda text: None,
) -> RebuiltTables:
    """Derive and prove both tables, and replace them if they are whole or ``partial`` is set.

    Raises :class:`Conflict` if another process runs, :class:`TopicsReplaced` if more than the
    tables was lost, and the errors of a backup that is needed and cannot be read.
    """
    began_s = time.monotonic()
    with ExitStack() as stack:
        target = stack.enter_context(closing(Installation(config)))
        advance("checking that all processes have stopped")
        target.check_stopped()
        lock = None if dry_run else stack.enter_context(locked(config, LEASE_S, "rebuild"))
        if lock is not None:
            target.close()  # another rebuild may have ended meanwhile
            target = stack.enter_context(closing(Installation(config)))
            abort_transactions(config, target.partitions)
        numbers = range(target.partitions)
        logs = [PartitionEvents(target.committed.topic("events"), p) for p in numbers]
        pins = {p: pin for p in numbers if (pin := read_pin(target.undecided, p))}
        archive = None
        if with_backup and any(each.first for each in logs):
            archive = stack.enter_context(
                backup_of(config, pins.values(), target.cluster, target.identities)
            )
        work = _Derivation(target, archive, stack.enter_context(open_spool(config)), advance)
        staged, result = [work.derive(each) for each in logs], work.result
        result.refused = _refusal(target, result, partial, last_location(pins.values()))
        if lock is not None and result.refused is None:
            work.check_unchanged()
            crash_point("rebuild.proved")
            if target.forks or not result.is_whole:
                target.forks.add(tuple(each.end for each in logs))
            target.replace_tables(staged, pins, lock, advance)
            result.replaced = True
    result.seconds = time.monotonic() - began_s
    return result


def _refusal(target: Installation, result: RebuiltTables, partial: bool, hint: str) -> str | None:
    if result.is_whole:
        return None
    if not partial:
        return (
            "not every agent can be proved. Pass a newer backup with --from URL, or accept the "
            f"loss with --partial.{hint}"
        )
    if target.has_records("snapshots") and not target.was_interrupted:
        return (
            f"{target.config.topic('snapshots')} may have the only copy of the states that cannot "
            "be proved. To accept their loss, delete that topic, and run the command again"
        )
    return None


class _Derivation:
    """Derives one partition after the other into ``spool``."""

    def __init__(
        self,
        target: Installation,
        archive: Archive | None,
        spool: Spool,
        advance: Callable[[str], None],
    ) -> None:
        self.result = RebuiltTables(partitions=target.partitions)
        self._target, self._archive, self._spool, self._advance = target, archive, spool, advance
        self._checkpoints = target.topics.ranges("checkpoints", target.partitions)
        self._firsts: list[int] = []

    def derive(self, events: PartitionEvents) -> StagedPartition:
        target, result, number = self._target, self.result, events.partition
        self._firsts.append(events.first)

        def show(text: str) -> None:
            self._advance(f"partition {number + 1} of {target.partitions}: {text}")

        show("reading")
        former_position = target.check_events(number)
        with scratch_store(target.config, events) as store:
            evidence = ReplayEvidence(store, target.partitions, have_gap=self._load(store))
            replay = self._replay(
                store, evidence, lambda at: show(f"replayed to offset {at:,} of {events.end:,}")
            )
            show("proving the states")
            self._compare(evidence, number, is_index_recent=former_position >= events.first)
            staged = stage(store, self._spool, target.partitions, replay.last)
        for agent_id, problem in staged.prove():
            if problem is not None:
                result.unprovable.setdefault(agent_id, problem)
            result.agents += problem is None and not is_inbox(agent_id)
        result.events += replay.replayed
        result.snapshots += staged.snapshots.end - 1
        return staged

    def _load(self, store: ScratchStore) -> bool:
        """Returns whether events are missing between what was loaded and the oldest in Kafka."""
        target, events, reached = self._target, store.events, 0
        number, read = events.partition, target.committed.topic
        if events.first and self._archive is not None:
            load_backup(store, self._archive, self.result.warnings.append)
            position = store.position.next_offset
            PositionCheck(target.committed, target.undecided).require("events", number, position)
            reached = events.extend_back(self._archive, position)
            self.result.from_backup.append(number)
        if reached < events.first:
            why = "this backup lacks them" if self._archive else "no backup was read"
            self.result.gaps.append(
                f"{events.topic.name}[{number}]: offsets {reached} to {events.first - 1} were "
                f"deleted, and {why}"
            )
        load_checkpoints(store, read("checkpoints"), self._checkpoints[number][1])
        if target.has("dead-letters", 0):
            load_letters(store, read("dead-letters"), target.undecided.topic("dead-letters").end(0))
        return reached < events.first

    def _replay(
        self, store: ScratchStore, evidence: ReplayEvidence, advance: Callable[[int], None]
    ) -> TableReplay:
        target, number, end = self._target, store.events.partition, store.events.end
        replay = TableReplay(target.config, target.partitions, store)
        forks = {ends[number] for ends in target.forks}
        ahead = sorted(at for at in forks if store.position.next_offset <= at < end)
        for fork, following in pairwise([*ahead, end]):
            if replay.run(fork, advance) is None:
                evidence.read_fork(fork, following)
        if parked := replay.run(end, advance):
            self.result.warnings.append(
                f"events[{number}] is parked at offset {parked.offset}: {parked.reason}; "
                f"{parked.remedy}"
            )
        return replay

    def _compare(self, evidence: ReplayEvidence, number: int, *, is_index_recent: bool) -> None:
        target = self._target
        evidence.read_checkpoints()
        if target.has("index", number):
            evidence.read_index(target.committed.topic("index"), is_recent=is_index_recent)
        if target.has("snapshots", number):
            evidence.read_snapshots(target.committed.topic("snapshots"))
        evidence.read_events()
        self.result.uncertain += evidence.unconfirmed()
        self.result.unprovable |= evidence.block_outdated()

    def check_unchanged(self) -> None:
        """Raise :class:`Conflict` if a process has started or worked since the derivation began."""
        target = self._target
        target.check_stopped()
        checkpoints, events = (
            target.topics.ranges(name, target.partitions) for name in ("checkpoints", "events")
        )
        if (checkpoints, [first for first, _ in events]) != (self._checkpoints, self._firsts):
            raise Conflict(
                f"another process has changed {target.config.prefix}* during the rebuild; stop it, "
                "and run `headwater rebuild` again. No data was changed"
            )
