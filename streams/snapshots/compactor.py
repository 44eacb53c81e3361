"""One instance of the compactor. Instances share the partitions of events as a consumer group.

One thread polls and admits records. Takeovers and commits wait for brokers, so they run in a thread
pool, and partitions do not wait for each other.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from typing import Any

from confluent_kafka import (
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    TopicPartition,
)

from headwater.concurrency.clock import suspended_clock
from headwater.config import MOST_STATE_BYTES, Config
from headwater.diagnostics.text import Throttle
from headwater.kafka import clients
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.reader import MISSING, OUT_OF_RANGE
from headwater.kafka.errors import to_headwater
from headwater.kafka.groups.membership import GroupMember
from headwater.kafka.health.broker_clock import broker_clock, check_clock
from headwater.kafka.health.round_trips import round_trips_of
from headwater.kafka.offsets import offset_of
from headwater.kafka.topics.acls import COMPACTOR
from headwater.kafka.topics.setup import connect_topics
from headwater.log.large_patches import PART_BYTES
from headwater.log.snapshots.index_lists import LifeStage
from headwater.recovery.chains import SnapshotCache

from .accumulator import ChangeAccumulator
from .caches import CACHE_BYTES, CacheShares
from .checkpoints.isolation import IsolatedNodes
from .commit import CommitSettings, Counts, span_ms_of
from .idle import QUIET_S, EventWatch
from .lag import Lag
from .partition import LONG_S, LONGEST_S, SHORT_S, Bounds, CommitSlots, PartitionTask, Timing
from .planner import Limits
from .routes.reconciler import Reconciler
from .store import KafkaStore, Readers, SnapshotStore
from .strategy import Outweigh, SnapshotStrategy

log = logging.getLogger("headwater.compactor")

# More records would leave the processor's cache before they are admitted.
_RECORDS_A_POLL = 400
# How long a full partition may wait for its commit before it is paused: these seconds, and the time
# for this many round trips to the brokers.
_FULL_S = 0.5
_COMMIT_TRIPS = 6
_QUIET_TRIPS = 4
_FULL_POLL_S = 0.002
_REPORT_S = 30.0
_LAG_S = 1.0
_RESTING_LAG_S = 3.0
"""The time between updates of the lag while all partitions are committed up to their ends."""
_POLL_S = 0.2
_OFFSETS_S = 0.5
_MISSING_RETRY_S = 0.5
"""How long to wait before reading a partition again whose leader lacks the next event."""
# Less read-ahead for each partition than a reader of a single one has. A shorter backoff would cost
# 15 us an event, because the client then polls its full queue for room.
_TUNING = clients.SCANS | {
    "queued.max.messages.kbytes": 16 * 1024,
    "fetch.queue.backoff.ms": 50,
    "fetch.min.bytes": 128 << 10,
}
# A fetch waits for a fifth of the heartbeat interval, within these bounds. The wait lets brokers
# return many records at once, but it delays wakes and takeovers.
_FETCHES_A_BEAT = 5
_SHORTEST_FETCH_S = 0.05
_LONGEST_FETCH_S = 0.2


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionStats:
    """State and progress of one partition. ``lag`` is in records, None while unknown."""

    phase: str
    parked: bool
    next_offset: int | None
    committed_offset: int | None
    lag: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class CompactorStats:
    """What an instance has done since its start, and its current partitions."""

    counts: Counts
    partitions: dict[int, PartitionStats]

    @property
    def lag(self) -> int | None:
        """Events that are not committed yet, in all partitions; None while one is unknown."""
        lags = [partition.lag for partition in self.partitions.values()]
        return None if None in lags else sum(lag for lag in lags if lag is not None)


class Compactor:
    """Follows events and updates snapshots and index, exactly once.

    ``run`` blocks until its ``stop`` event is set; ``stats`` may be called from any thread.
    ``cache_bytes`` is the memory for all of its caches together.
    """

    def __init__(
        self,
        config: Config,
        *,
        strategy: SnapshotStrategy | None = None,
        timing: Timing | None = None,
        bounds: Bounds | None = None,
        cache_bytes: int = CACHE_BYTES,
    ) -> None:
        self._config = config
        self._timing = timing or Timing()
        # Commits must be well within the lag limit, whose alert lasts until the lag is half of it.
        max_lag_s = config.max_compactor_lag.total_seconds()
        if self._timing.commit_s is None and max_lag_s < 3 * LONG_S:
            self._timing = replace(self._timing, commit_s=SHORT_S)
        self._slots = CommitSlots(min(LONGEST_S, max_lag_s / 3))
        self._bounds = bounds
        self._cache_bytes = cache_bytes
        self._survey = OffsetSurvey(config, soon_s=_OFFSETS_S)
        self._isolated = IsolatedNodes(config)
        self._settings = CommitSettings(
            strategy=strategy or Outweigh(),
            cache=SnapshotCache(CacheShares.of(cache_bytes, 1).snapshot_bytes),
            limits=Limits(
                # Clients may be configured for larger states than this process.
                full_bytes=MOST_STATE_BYTES,
                increment_bytes=PART_BYTES,
                span_ms=span_ms_of(config),
            ),
            node_id=config.node_id,
            policies=config.checkpoints,
            isolated=self._isolated,
        )
        self._topic = config.topic("events")
        self._tasks: dict[int, PartitionTask] = {}
        """The partitions that are assigned to this instance."""
        self._reading: set[int] = set()
        """The partitions whose records are processed. Records of the others are discarded."""
        self._to_seek: set[int] = set()
        """The partitions in which reading must begin again at their next offsets."""
        self._retry_at: dict[int, float] = {}
        """For each partition whose leader lacked the next event: when to read it again."""
        self._full_since: dict[int, float] = {}
        """The partitions that are full, but not paused yet. Polling stops while there is one."""
        self._yielding: set[int] = set()
        """The partitions that are paused in favour of starved ones."""
        self._active_s = 0.0
        """When records last came, or the reading of a partition began."""
        self._is_idle = False
        """Whether the group's consumer is paused, while an `EventWatch` waits for new events."""
        self._retired_counts = Counts()
        """The counts of the partitions that this instance no longer has."""
        self._lag = Lag(self._ends_of)
        self._report = Throttle(_REPORT_S)
        self._lag_updated_s = -math.inf
        self._group_offsets: dict[int, int | None] = {}
        """The committed offsets at the last update of the lag."""
        self._recommit_group_offsets = Throttle(_REPORT_S)
        self._read_errors = Throttle(_REPORT_S)
        self._partitions = 0
        self._reported_events = 0
        self.reconciler: Reconciler | None = None
        self.ran_s: float | None = None
        """When the polling loop last ran, by ``suspended_clock``."""

    @property
    def joined(self) -> bool:
        """Whether this instance is a member of its consumer group."""
        return self.ran_s is not None and self._member.joined

    def run(self, stop: threading.Event) -> None:
        """Work until ``stop`` is set; then commit pending changes and leave the group.

        Raises the Headwater errors that no retry can resolve: wrong settings, topics or access
        rights. It also raises :class:`WrongClock`, and so leaves its partitions to other instances.
        """
        with ExitStack() as resources:  # also after a failed start, which the process repeats
            self._start(resources)
            while not stop.is_set():
                self._dispatch(self._poll())
                # The compactor wakes agents by its clock, and retention relies on its timestamps.
                check_clock(self._config)
                self._tend(time.monotonic())
                self.ran_s = suspended_clock()
        log.info("compactor %s stopped", self._config.node_id)

    def _start(self, resources: ExitStack) -> None:
        config = self._config
        self._partitions = connect_topics(config)
        check_clock(config)
        resources.callback(self._survey.close)
        readers = Readers(config, self._partitions, self._cache_bytes)
        self._readers = resources.enter_context(closing(readers))
        self._pool = resources.enter_context(
            ThreadPoolExecutor(2 * self._partitions + 4, "compactor")
        )
        # The first request connects the client, so that later ones are fast.
        self._at_start_offsets(range(self._partitions))
        self.reconciler = Reconciler(
            config, self._partitions, self._accumulators, self._survey.ends
        )
        self.reconciler.start()
        resources.callback(self.reconciler.close)
        self._isolated.start()
        resources.callback(self._isolated.close)
        self._watch = resources.enter_context(closing(EventWatch(config)))
        self._member = resources.enter_context(closing(self._join()))
        resources.callback(self._commit_all)
        log.info(
            "compactor %s started: %d partitions, commits within %g ms",
            config.node_id, self._partitions,
            (self._timing.commit_s or self._slots.longest_s) * 1000,
        )  # fmt: skip

    def stats(self) -> CompactorStats:
        """What was done so far, and the progress of each partition."""
        counts = Counts()
        counts.add(self._retired_counts)
        partitions = {}
        for number, partition in sorted(self._tasks.copy().items()):
            counts.add(partition.counts)
            end = self._lag.ends.get(number)
            committed = partition.committed_offset
            partitions[number] = PartitionStats(
                phase=partition.phase.value,
                parked=partition.parked,
                next_offset=partition.next_offset,
                committed_offset=committed,
                lag=None if end is None or committed is None else max(0, end - committed),
            )
        return CompactorStats(counts=counts, partitions=partitions)

    def stages(self) -> dict[LifeStage, int]:
        """The numbers of agents by stage in the loaded partitions, as of their last commits."""
        totals = dict.fromkeys(LifeStage, 0)
        for accumulator in self._accumulators().values():
            if (older := accumulator.index.older) is not None:
                counts = older.counts()
                for stage in LifeStage:
                    totals[stage] += counts.get(stage.value, 0)
        return totals

    def _accumulators(self) -> dict[int, ChangeAccumulator]:
        """The accumulators of the partitions that are taken over. Thread-safe."""
        accumulators = {}
        for number, partition in self._tasks.copy().items():
            if (accumulator := partition.accumulator) is not None:
                accumulators[number] = accumulator
        return accumulators

    def _join(self) -> GroupMember:
        wait_s = self._config.timing.heartbeat.total_seconds() / _FETCHES_A_BEAT
        wait_s = min(max(wait_s, _SHORTEST_FETCH_S), _LONGEST_FETCH_S)
        return GroupMember(
            self._config,
            COMPACTOR.group_id(self._config),
            self._topic,
            _TUNING | {"fetch.wait.max.ms": round(wait_s * 1000)},
            on_assign=self._on_assign,
            on_revoke=self._on_revoke,
            on_lost=self._on_lost,
        )

    @property
    def _consumer(self) -> Consumer:
        return self._member.consumer

    def _open_store(self, partition: int) -> SnapshotStore:
        return KafkaStore(self._config, partition, self._readers, self._readers.check_position)

    def _ends_of(self, numbers: Collection[int]) -> dict[int, int]:
        # The group's consumer does not make this request, because it was seen to take two minutes
        # there, whatever the timeout.
        return self._survey.ends("events", numbers)

    def _poll(self) -> list[Message]:
        now = time.monotonic()
        if self._full_since:
            time.sleep(_FULL_POLL_S)  # see `_waits_for_commit`
            return []
        timeout_s = min([_POLL_S, *(partition.idle_s(now) for partition in self._tasks.values())])
        # Only one of the two consumers blocks: the watch while idle, and otherwise the group's.
        has_grown = False
        if self._watch.ends:
            has_grown = self._watch.wait(timeout_s if self._is_idle else 0)
        messages = self._member.read(0 if self._is_idle else timeout_s, _RECORDS_A_POLL)
        if messages or has_grown:
            self._active_s = time.monotonic()
        return messages

    def _dispatch(self, messages: Iterable[Message]) -> None:
        """Pass records to their partitions, in batches, and handle the errors among them."""
        by_partition: defaultdict[int | None, list[Message]] = defaultdict(list)
        for message in messages:
            if message.error() is None:
                by_partition[message.partition()].append(message)
            else:
                # An error or an end of a partition must be handled after the records before it.
                self._take(by_partition)
                by_partition.clear()
                self._handle_error(message)
        self._take(by_partition)

    def _take(self, by_partition: Mapping[int | None, list[Message]]) -> None:
        for number, records in by_partition.items():
            if number in self._reading:
                self._readers.note_read(records[-1])
                if not self._tasks[number].take(records):
                    self._read_again(number)

    def _read_again(self, number: int) -> None:
        log.warning("events[%d]: gap in the offsets, reading again", number)
        self._pause(number)
        self._to_seek.add(number)

    def _handle_error(self, message: Message) -> None:
        error, number = message.error(), message.partition()
        if error is None:
            return
        partition = self._tasks[number] if number in self._reading else None
        if error.code() == KafkaError._PARTITION_EOF:
            if partition is not None and not partition.end_at(offset_of(message)):
                self._read_again(partition.number)
            return
        if partition is not None:
            partition.check_next()  # a batch that the client cannot read is left out
            if error.code() in OUT_OF_RANGE:
                # The log may have been truncated or replaced: compare it with the position in the
                # index again.
                self._readers.points.guard.doubt_position(partition.number)
                self._pool.submit(self._readers.check_position, partition.number)
        if error.code() in MISSING:
            if partition is not None:
                self._handle_missing(partition, error)
        elif self._read_errors.allow() is not None:
            log.warning("reading events: %s", error)

    def _handle_missing(self, partition: PartitionTask, error: KafkaError) -> None:
        """Handle a leader that does not have the next event.

        Either the event was deleted, or another leader has it. A leader that was replaced, and has
        not learned that yet, has an outdated end of the log.
        """
        number = partition.number
        offset = partition.next_offset or 0
        self._reading.discard(number)
        self._retry_at[number] = time.monotonic() + _MISSING_RETRY_S
        first_offset = self._survey.firsts("events", [number]).get(number, 0)
        if offset < first_offset:
            reason = f"the next events were deleted before they were read: {error.str()}"
            partition.park(reason, "`headwater doctor` says how to recover its agents")
        else:
            log.warning("events[%d]: offset %d cannot be read now: %s", number, offset, error.str())

    def _tend(self, now: float) -> None:
        """Let each partition do what is due, and pause or resume its reading accordingly."""
        for number, partition in self._tasks.items():
            if partition.tend(now, self._lag.ends.get(number)):
                self._to_seek.add(number)
            if number in self._yielding:
                self._to_seek.discard(number)
                if number in self._reading:
                    self._pause(number)
            elif partition.wants_records:
                self._full_since.pop(number, None)
                if number not in self._reading:
                    self._to_seek.add(number)
            elif number in self._reading and not self._waits_for_commit(partition, now):
                self._pause(number)
        self._switch_consumers(now)
        for number in tuple(self._to_seek):
            self._start_reading(number)
        if self._tasks and self._is_lag_due(now):
            self._lag_updated_s = now
            self._update_lag()
        if self._tasks and self._report.allow() is not None:
            self._log_progress()

    def _switch_consumers(self, now: float) -> None:
        """While there is nothing to read, the watch fetches in place of the group's consumer.

        That consumer is paused only once the watch is ready. It resumes, with a seek in each
        partition, as soon as the ends to watch change.
        """
        quiet_s = round_trips_of(self._config).patience_s(QUIET_S, _QUIET_TRIPS)
        ends = self._idle_ends() if now - self._active_s > quiet_s else {}
        if ends != self._watch.ends:
            self._watch.watch(ends)
            if self._is_idle:
                self._to_seek |= self._reading
                self._is_idle = False
        elif self._watch.is_ready and not self._is_idle:
            self._consumer.pause([self._topic_partition(number) for number in ends])
            self._is_idle = True

    def _idle_ends(self) -> dict[int, int]:
        """The next offsets, if every partition is being read and is at its end; otherwise empty."""
        if self._to_seek or self._reading != self._tasks.keys():
            return {}
        offsets = {number: partition.next_offset or 0 for number, partition in self._tasks.items()}
        ends = self._lag.ends
        is_behind = any(offset < ends.get(number, 0) for number, offset in offsets.items())
        return {} if is_behind else offsets

    def _waits_for_commit(self, partition: PartitionTask, now: float) -> bool:
        """Whether to wait for the partition's commit instead of pausing it, because a pause
        discards all records that were fetched ahead.
        """
        commit_s = round_trips_of(self._config).patience_s(_FULL_S, _COMMIT_TRIPS)
        if not partition.is_full:
            return False
        full_since = self._full_since.setdefault(partition.number, now)
        return now - full_since < commit_s

    def _topic_partition(self, number: int, offset: int = 0) -> TopicPartition:
        return TopicPartition(self._topic, number, offset)

    def _pause(self, number: int) -> None:
        self._reading.discard(number)
        self._full_since.pop(number, None)
        self._consumer.pause([self._topic_partition(number)])

    def _start_reading(self, number: int) -> None:
        """Seek to the partition's next offset, or leave that to a later call if it must wait."""
        offset = self._tasks[number].next_offset
        if offset is None:
            self._to_seek.discard(number)
            return
        if number in self._retry_at:
            if time.monotonic() < self._retry_at[number]:
                return
            # The client refuses to seek in a partition after it has reported a missing offset.
            del self._retry_at[number]
            self._consumer.incremental_unassign([self._topic_partition(number)])
            self._consumer.incremental_assign([self._topic_partition(number, offset)])
        try:
            # In this order, because the seek discards what is fetched after the resume.
            self._consumer.resume([self._topic_partition(number)])
            self._consumer.seek(self._topic_partition(number, offset))
        except KafkaException as error:
            if error.args[0].code() != KafkaError._STATE:
                raise to_headwater(error.args[0], f"reading events[{number}]") from error
            return  # the client has not applied the assignment yet
        self._tasks[number].check_next()
        self._to_seek.discard(number)
        self._reading.add(number)
        self._active_s = time.monotonic()

    def _on_assign(self, consumer: Consumer, assigned: list[TopicPartition]) -> None:
        numbers = [tp.partition for tp in assigned]
        in_layout = [number for number in numbers if number < self._partitions]
        self._readers.check_together(in_layout, self._survey)
        # Paused until the takeover has read the partition's position. The offset must be absolute:
        # the client asks the broker about a logical one, and the answer can override a later seek.
        # And it must exist: if a fetch before the pause fails, the client ignores later seeks.
        starts = self._at_start_offsets(numbers)
        consumer.incremental_assign(starts)
        consumer.pause(starts)
        for number in numbers:
            if number >= self._partitions:
                log.warning(
                    "events[%d] is ignored: the layout has only %d partitions",
                    number, self._partitions,
                )  # fmt: skip
                continue
            self._tasks[number] = PartitionTask(
                number,
                self._partitions,
                open_store=self._open_store,
                settings=self._settings,
                pool=self._pool,
                timing=self._timing,
                bounds=self._bounds or Bounds.shared_by(self._partitions, self._cache_bytes),
                slots=self._slots,
            )
        log.info("assigned: events%s", numbers)

    def _at_start_offsets(self, numbers: Collection[int]) -> list[TopicPartition]:
        """The partitions at their start offsets, or at 0 if a leader does not answer at once."""
        firsts = self._survey.firsts("events", numbers)
        if len(firsts) < len(numbers):
            log.debug("unknown start offsets of events%s", sorted(set(numbers) - firsts.keys()))
        return [self._topic_partition(number, firsts.get(number, 0)) for number in numbers]

    def _on_revoke(self, consumer: Consumer, revoked: list[TopicPartition]) -> None:
        removed = self._remove(revoked)
        # Commit before the group assigns them to another instance, which begins at the last commit.
        self._release(removed)
        self._retire(removed)
        consumer.incremental_unassign(revoked)
        log.info("revoked: events%s", [tp.partition for tp in revoked])

    def _on_lost(self, consumer: Consumer, lost: list[TopicPartition]) -> None:
        removed = self._remove(lost)
        for partition in removed:
            partition.drop()
        self._retire(removed)
        consumer.incremental_unassign(lost)
        log.warning("lost: events%s", [tp.partition for tp in lost])

    def _remove(self, topic_partitions: Iterable[TopicPartition]) -> list[PartitionTask]:
        """Stop reading partitions, and return their tasks, which the caller must close or drop."""
        removed = []
        for number in (tp.partition for tp in topic_partitions):
            self._reading.discard(number)
            self._to_seek.discard(number)
            self._retry_at.pop(number, None)
            self._full_since.pop(number, None)
            self._yielding.discard(number)
            self._lag.forget(number)
            partition = self._tasks.pop(number, None)
            if partition is not None:
                removed.append(partition)
        return removed

    def _retire(self, removed: Iterable[PartitionTask]) -> None:
        """Keep the counts of partitions that were removed."""
        for partition in removed:
            self._retired_counts.add(partition.counts)

    def _release(self, removed: list[PartitionTask]) -> None:
        """Release partitions with a last commit, or without one if the clock may be wrong."""
        may_commit = broker_clock(self._config).may_write
        releases = [partition.close() if may_commit else partition.drop() for partition in removed]
        wait(releases, timeout=self._timing.close_s)

    def _is_lag_due(self, now: float) -> bool:
        elapsed_s = now - self._lag_updated_s
        if elapsed_s < _LAG_S:
            return False
        return elapsed_s >= _RESTING_LAG_S or not self._is_resting()

    def _is_resting(self) -> bool:
        """Whether every partition is read and committed up to its last known end. The lag is then
        updated less often.
        """
        ends = self._lag.ends
        return all(
            number in ends
            and ends[number] == partition.next_offset == self._group_offsets.get(number)
            for number, partition in self._tasks.items()
        )

    def _update_lag(self) -> None:
        self._commit_group_offsets()
        next_offsets = {number: self._tasks[number].next_offset for number in self._reading}
        for number in self._lag.stalled(next_offsets):
            log.warning("events[%d]: fetching has stalled, seeking to continue", number)
            self._pause(number)
            self._to_seek.add(number)
        self._yielding = self._lag.yielding({n: t.next_offset for n, t in self._tasks.items()})
        self._lag.refresh(self._pool, self._tasks)

    def _commit_group_offsets(self) -> None:
        """Commit the consumer group's offsets. They serve only tools that show the lag, since the
        compactor's own position is in the index.
        """
        offsets = {number: partition.committed_offset for number, partition in self._tasks.items()}
        known = [
            self._topic_partition(number, offset)
            for number, offset in offsets.items()
            if offset is not None
        ]
        # Each commit is a record on the brokers' disks, so unchanged offsets are repeated only
        # rarely, in case their commit has failed.
        is_due = offsets != self._group_offsets or self._recommit_group_offsets.allow() is not None
        self._group_offsets = offsets
        try:
            if known and is_due:
                self._consumer.commit(offsets=known, asynchronous=True)
        except KafkaException as error:
            log.debug("group offsets not committed: %s", error)

    def _log_progress(self) -> None:
        stats = self.stats()
        counts = stats.counts
        if counts.events == self._reported_events:
            return
        self._reported_events = counts.events
        log.info(
            "compactor: partitions %s, lag %s, %d events, %d commits, %d full, %d incremental, "
            "%d merges, %d dead letters",
            list(stats.partitions), stats.lag, counts.events, counts.commits, counts.fulls,
            counts.increments, counts.merges, counts.dead_letters,
        )  # fmt: skip

    def _commit_all(self) -> None:
        removed = self._remove([self._topic_partition(number) for number in self._tasks])
        self._release(removed)
        self._retire(removed)


def to_json(stats: CompactorStats) -> dict[str, Any]:
    """The statistics as a JSON object, with the counts at its top level."""
    counts = {name: getattr(stats.counts, name) for name in stats.counts.__slots__}
    partitions = {
        str(number): {name: getattr(partition, name) for name in partition.__slots__}
        for number, partition in stats.partitions.items()
    }
    return {**counts, "lag": stats.lag, "partitions": partitions}
