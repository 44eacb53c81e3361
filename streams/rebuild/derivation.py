"""Derives the tables of a partition into a staging file, and verifies each state."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise

from headwater.backup.archive import Archive
from headwater.backup.verify import agent_at
from headwater.kafka.topics.positions import PositionCheck
from headwater.log.fold import FoldedAgent
from headwater.log.messages.inboxes import is_inbox
from headwater.log.snapshots.reader import SnapshotReader

from .evidence import ReplayEvidence
from .installation import Installation
from .junctions import Junction, PartitionHistory
from .salvage import SalvagedState, salvage
from .scratch import ScratchStore, scratch_store
from .scratch_loader import load_backup, load_checkpoints, load_letters, load_skips
from .sources import PartitionEvents
from .staged_log import StagingFile
from .staged_partition import StagedPartition, stage
from .table_replay import TableReplay


@dataclass(slots=True, kw_only=True)
class DerivedPartition:
    """The ``staged`` records, which verify so many ``agents`` after so many ``replayed`` events.

    The replay began at offset ``start``, and the events ``end`` at that offset. The events in
    ``gap`` are lost. The ids in ``salvaged`` lack changes, and are blocked. These are
    ``unprovable``, as are damaged ones. The ``uncertain`` ones may lack changes.
    """

    start: int
    end: int
    staged: StagedPartition
    history: PartitionHistory
    gap: tuple[int, int] | None
    replayed: int
    uncertain: list[str]
    salvaged: dict[str, SalvagedState]
    unprovable: dict[str, str]
    agents: int = 0
    warnings: list[str] = field(default_factory=list)

    @property
    def is_damaged(self) -> bool:
        """Whether it lacks records, or did at an earlier rebuild whose mends it has replayed."""
        return bool(self.gap or self.unprovable or self.history.mends)

    @property
    def has_new_gap(self) -> bool:
        """Whether events are lost that no earlier rebuild has mended."""
        return self.gap is not None and not self.history.has_accepted(*self.gap)


class TableDerivation:
    """Replays the present events of ``target``, and starts from ``archive`` where it has to."""

    def __init__(
        self,
        target: Installation,
        archive: Archive | None,
        file: StagingFile,
        advance: Callable[[str], None],
    ) -> None:
        self._target, self._archive, self._file, self._advance = target, archive, file, advance

    def derive(self, number: int) -> DerivedPartition:
        """Derive one partition."""
        target, warnings = self._target, list[str]()
        events = PartitionEvents(target.committed.topic("events"), number)
        self._show(events, "reading")
        is_index_recent = target.check_events(number) >= events.first and not target.was_interrupted
        with scratch_store(target.config, events) as store:
            gap, history = self._load(store, warnings.append), PartitionHistory()
            start = store.position.next_offset
            if gap or self._forks(store):
                history.read(store)
            evidence = ReplayEvidence(store, target.partitions, history, have_gap=bool(gap))
            replay = self._replay(store, evidence, gap, warnings.append)
            self._show(events, "proving the states")
            self._compare(evidence, number, is_index_recent=is_index_recent)
            uncertain, reasons = list(evidence.unconfirmed()), evidence.outdated()
            salvaged = _salvaged(store, history, list(reasons))
            for name in reasons:
                evidence.block(name.encode())
            found = DerivedPartition(
                start=start,
                end=events.end,
                staged=stage(store, self._file, target.partitions, replay.last),
                history=history,
                gap=gap,
                replayed=replay.replayed,
                uncertain=uncertain,
                salvaged=salvaged,
                unprovable=reasons,
                warnings=warnings,
            )
        for name, problem in found.staged.verify():
            if problem is not None:
                found.unprovable.setdefault(name, problem)
            elif not is_inbox(name):
                found.agents += 1
        return found

    def _show(self, events: PartitionEvents, text: str) -> None:
        self._advance(f"partition {events.partition + 1} of {self._target.partitions}: {text}")

    def _load(self, store: ScratchStore, warn: Callable[[str], None]) -> tuple[int, int] | None:
        """Returns the offsets that are missing between what was loaded and the oldest in Kafka."""
        target, events, reached = self._target, store.events, 0
        number, read = events.partition, target.committed.topic
        if events.first and self._archive is not None:
            load_backup(store, self._archive, warn)
            position = store.position.next_offset
            PositionCheck(target.committed, target.undecided).require("events", number, position)
            reached = events.extend_back(self._archive, position)
        if target.has("dead-letters", 0):
            load_letters(store, read("dead-letters"), target.undecided.topic("dead-letters").end(0))
        if target.has("index", number):
            load_skips(store, read("index"))
        load_checkpoints(store, read("checkpoints"), target.checkpoints[number][1])
        return (reached, events.first) if reached < events.first else None

    def _forks(self, store: ScratchStore) -> list[int]:
        forks = {ends[store.events.partition] for ends in self._target.forks}
        return sorted(at for at in forks if store.position.next_offset <= at < store.events.end)

    def _replay(
        self,
        store: ScratchStore,
        evidence: ReplayEvidence,
        gap: tuple[int, int] | None,
        warn: Callable[[str], None],
    ) -> TableReplay:
        target, events = self._target, store.events
        replay = TableReplay(target.config, target.partitions, store)

        def show(offset: int) -> None:
            self._show(events, f"replayed to offset {offset:,} of {events.end:,}")

        forks = pairwise([*self._forks(store), events.end])
        stops: list[tuple[int, int] | Junction] = [*forks, *evidence.history.junctions]
        if gap is not None:  # no snapshot may claim to include the lost events
            stops.append((gap[0], gap[0]))
        for stop in sorted(stops, key=lambda each: each[0]):
            if replay.run(stop[0], show) is not None:
                break
            if not isinstance(stop, Junction):
                evidence.read_fork(*stop)
            elif evidence.join(stop):
                replay.reload()
        if parked := replay.run(events.end, show):
            place = f"events[{events.partition}] is parked at offset {parked.offset}"
            warn(f"{place}: {parked.reason}; {parked.remedy}")
        return replay

    def _compare(self, evidence: ReplayEvidence, number: int, *, is_index_recent: bool) -> None:
        target = self._target
        evidence.read_checkpoints()
        if target.has("index", number):
            evidence.read_index(target.committed.topic("index"), is_recent=is_index_recent)
        if target.has("snapshots", number):
            evidence.read_snapshots(target.committed.topic("snapshots"))
        evidence.read_events()


def _salvaged(
    store: ScratchStore, history: PartitionHistory, names: list[str]
) -> dict[str, SalvagedState]:
    states = {}
    for name in names:
        reader = SnapshotReader(store.events.partition, store.fetch_snapshots)
        agent = (entry := store.entry(name.encode())) and agent_at(reader, entry)
        document = agent.document if isinstance(agent, FoldedAgent) else None
        states[name] = SalvagedState(store.head(name.encode()), document)
    if states:
        salvage(store, {name.encode(): each for name, each in states.items()}, history.mends)
    return states
