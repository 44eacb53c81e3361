"""The compactor's metrics, and the conditions that it reports."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from datetime import timedelta
from typing import NamedTuple

from headwater.concurrency.clock import Clock, suspended_clock
from headwater.fleet.components import events_component
from headwater.fleet.conditions import Condition
from headwater.process.endpoint import MetricFamily, counter, gauge, loop_problem

from .compactor import Compactor, PartitionStats

_MOST_ENDS = 3600
"""Limits memory while a partition does not commit. Later ends are not recorded meanwhile."""
_COUNTERS = {
    "events": "Events that were committed to snapshots.",
    "commits": "Transactions that were committed.",
    "snapshot_bytes": "Bytes of the snapshots that were written.",
    "dead_letters": "Records that were set aside.",
}


class _SeenEnd(NamedTuple):
    """An end offset of a partition, and when it was first seen."""

    offset: int
    seen_s: float


class Backlog:
    """Measures for how long the oldest uncommitted event of a partition has been known.

    Until the partition has ``caught_up`` once, that event may be older than ``age_s``.
    """

    def __init__(self) -> None:
        self.age_s = 0.0
        self.caught_up = False
        self._ends: deque[_SeenEnd] = deque()
        """The ends that are not committed yet, oldest first."""

    def take(self, stats: PartitionStats, now_s: float) -> None:
        """Apply the partition's progress."""
        if stats.committed_offset is None or stats.lag is None:
            return
        ends = self._ends
        end = stats.committed_offset + stats.lag
        if not ends or (ends[-1].offset < end and len(ends) < _MOST_ENDS):
            ends.append(_SeenEnd(end, now_s))
        while ends and ends[0].offset <= stats.committed_offset:
            ends.popleft()
            self.caught_up = True
        self.age_s = now_s - ends[0].seen_s if ends else 0.0


class CompactorMetrics:
    """Reads a compactor's statistics. A backlog older than ``max_lag`` is reported until it is
    half as old.
    """

    def __init__(
        self, compactor: Compactor, max_lag: timedelta, clock: Clock = suspended_clock
    ) -> None:
        self._compactor = compactor
        self._max_lag_s = max_lag.total_seconds()
        self._clock = clock
        self._backlogs: dict[int, Backlog] = {}
        self._lagging = False

    def problem(self) -> str:
        """Why the compactor does not compact; empty if it does."""
        compactor = self._compactor
        if problem := loop_problem(compactor.ran_s, joined=compactor.joined):
            return problem
        for number, partition in compactor.stats().partitions.items():
            if partition.parked:
                return f"events[{number}] is parked"
            if partition.committed_offset is None:
                return f"events[{number}] is not loaded"
        return ""

    def conditions(self) -> list[Condition] | None:
        """The conditions that hold, or None if there is none but a backlog's age is still unknown.
        An empty list lets an open alert end, and None does not.

        One thread must call this regularly, since it also measures the backlogs.
        """
        partitions = self._compactor.stats().partitions
        backlogs = {number: self._backlogs.get(number) or Backlog() for number in partitions}
        self._backlogs = backlogs
        limit_s = self._max_lag_s / 2 if self._lagging else self._max_lag_s
        conditions = []
        late = []
        for number, stats in partitions.items():
            backlogs[number].take(stats, self._clock())
            if stats.parked:
                conditions.append(_parked(number, stats))
            elif backlogs[number].age_s > limit_s:
                late.append(number)
        self._lagging = bool(late)
        if late:
            message = f"the compactor is more than {self._max_lag_s:g} s behind in events{late}"
            conditions.append(Condition("CompactorLag", "fleet", message))
        reconciler = self._compactor.reconciler
        if reconciler is not None and (problem := reconciler.problem()):
            conditions.append(Condition("ReconcilerFailing", "fleet", problem))
        knows_all_ages = all(backlog.caught_up for backlog in backlogs.values())
        return conditions if conditions or knows_all_ages else None

    def metrics(self) -> Iterator[MetricFamily]:
        """The compactor's totals, and the progress of its partitions."""
        stats = self._compactor.stats()
        for name, about in _COUNTERS.items():
            yield counter(f"compactor_{name}", about, getattr(stats.counts, name))
        lags = {number: partition.lag for number, partition in stats.partitions.items()}
        ages = {number: backlog.age_s for number, backlog in self._backlogs.items()}
        parked = {number: partition.parked for number, partition in stats.partitions.items()}
        yield gauge("compactor_lag_records", "Events not yet in snapshots.", lags, "partition")
        yield gauge("compactor_lag_seconds", "Age of the oldest of them.", ages, "partition")
        yield gauge("compactor_parked", "Whether the partition is parked.", parked, "partition")
        stages = {stage.name.lower(): n for stage, n in self._compactor.stages().items()}
        about = (
            "The agents of this compactor's partitions; sum over the instances. A routed agent is "
            "on a node, waits for one, or is stopped. Owned and idle agents are not hosted."
        )
        yield gauge("agents", about, stages, "stage")
        if (reconciler := self._compactor.reconciler) is not None:
            yield gauge(
                "compactor_reconciler_failing",
                "Whether acts cannot be completed.",
                bool(reconciler.problem()),
            )
            yield counter(
                "compactor_lives_settled", "Lives that were reconciled.", reconciler.settled
            )
            yield gauge(
                "compactor_lives_unsettled", "Lives that still differ.", reconciler.unsettled
            )


def _parked(number: int, stats: PartitionStats) -> Condition:
    message = f"events[{number}] is parked at offset {stats.next_offset}"
    return Condition("PartitionParked", events_component(number), message)
