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
from .commit import CommitSettings, Counts
from .idle import QUIET_S, EventWatch
from .lag import Lag
from .partition import LONG_S, LONGEST_S, SHORT_S, Bounds, CommitTurns, PartitionTask, Timing
from .planner import SPAN_MS, Limits
from .routes.reconciler import Reconciler
from .store import KafkaStore, Readers, SnapshotStore
from .strategy import Outweigh, SnapshotStrategy

log = logging.getLogger("headwater.compactor")

# More records would leave the processor's cache before they are admitted.
_AT_ONCE = 400
_FULL_S, _COMMIT_TRIPS = 0.5, 6
_QUIET_TRIPS = 4
_FULL_LOOK_S = 0.002
_REPORT_S = 30.0
_LAG_S, _RESTING_LAG_S = 1.0, 3.0
_POLL_S = 0.2
_OFFSETS_S = 0.5
_AGAIN_S = 0.5
"""How long to wait before reading a partition again whose leader lacks the next event."""
# Less read-ahead for each partition than a reader of a single one has. A shorter backoff would cost
# 15 us an event, because the client then polls its full queue for room.
_TUNING = clients.SCANS | {
    "queued.max.messages.kbytes": 16 * 1024,
    "fetch.queue.backoff.ms": 50,
    "fetch.min.bytes": 128 << 10,
}
_FETCHES_A_BEAT, _SHORTEST_FETCH_S, _LONGEST_FETCH_S = 5, 0.05, 0.2
"""Brokers answer for many records at once. The wait delays wakes and takeovers."""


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
        lags = [p.lag for p in self.partitions.values()]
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
        if self._timing.commit_s is None and config.max_compactor_lag.total_seconds() < 3 * LONG_S:
            # Its alert lasts until the lag is half of that.
            self._timing = replace(self._timing, commit_s=SHORT_S)
        self._turns = CommitTurns(min(LONGEST_S, config.max_compactor_lag.total_seconds() / 3))
        self._bounds = bounds
        self._cache_bytes = cache_bytes
        self._survey = OffsetSurvey(config, soon_s=_OFFSETS_S)
        self._isolated = IsolatedNodes(config)
        self._writing = CommitSettings(
            strategy=strategy or Outweigh(),
            cache=SnapshotCache(CacheShares.of(cache_bytes, 1).snapshot_bytes),
            limits=Limits(
                # Clients may be configured for larger states than this process.
                full_bytes=MOST_STATE_BYTES,
                increment_bytes=PART_BYTES,
                span_ms=min(SPAN_MS, config.erase_step_ms // 10),
            ),
            node_id=config.node_id,
            policies=config.checkpoints,
            isolated=self._isolated,
        )
        self._topic = config.topic("events")
        self._live: dict[int, PartitionTask] = {}
        self._reading: set[int] = set()
        self._seek: set[int] = set()
        self._stopped: dict[int, float] = {}
        self._full_since: dict[int, float] = {}
        self._active_s = 0.0
        """When records last came, or the reading of a partition began."""
        self._is_idle = False
        """Whether the partitions that it reads are paused, and watched."""
        self._closed_counts = Counts()
        self._lag = Lag(self._ends_of)
        self._report = Throttle(_REPORT_S)
        self._lag_s = -math.inf
        self._shown_offsets: dict[int, int | None] = {}
        self._show_again = Throttle(_REPORT_S)
        self._read_errors = Throttle(_REPORT_S)
        self._partitions = 0
        self._reported = 0
        self.reconciler: Reconciler | None = None
        self.ran_s: float | None = None
        """When its loop last ran, by ``suspended_clock``."""

    @property
    def joined(self) -> bool:
        """Whether it is a member of its consumer group."""
        return self.ran_s is not None and self._member.joined

    def run(self, stop: threading.Event) -> None:
        """Work until ``stop`` is set; then commit pending changes and leave the group.

        Raises Headwater's errors that no retry can resolve: settings, topics, access rights. With
        :class:`WrongClock` it leaves its partitions to other instances.
        """
        with ExitStack() as parts:  # also after a failed start, which the process repeats
            self._start(parts)
            while not stop.is_set():
                self._dispatch(self._poll())
                check_clock(self._config)  # it wakes agents, and retention goes by its times
                self._tend(time.monotonic())
                self.ran_s = suspended_clock()
        log.info("compactor %s stopped", self._config.node_id)

    def _start(self, parts: ExitStack) -> None:
        config = self._config
        self._partitions = connect_topics(config)
        check_clock(config)
        parts.callback(self._survey.close)
        readers = Readers(config, self._partitions, self._cache_bytes)
        self._readers = parts.enter_context(closing(readers))
        self._pool = parts.enter_context(ThreadPoolExecutor(2 * self._partitions + 4, "compactor"))
        # The first request connects the client, so that later ones are fast.
        self._start_places(range(self._partitions))
        self.reconciler = Reconciler(config, self._partitions, self._ledgers, self._survey.ends)
        self.reconciler.start()
        parts.callback(self.reconciler.close)
        self._isolated.start()
        parts.callback(self._isolated.close)
        self._watch = parts.enter_context(closing(EventWatch(config)))
        self._member = parts.enter_context(closing(self._join()))
        parts.callback(self._commit_all)
        log.info(
            "compactor %s started: %d partitions, commits within %g ms",
            config.node_id, self._partitions,
            (self._timing.commit_s or self._turns.longest_s) * 1000,
        )  # fmt: skip

    def stats(self) -> CompactorStats:
        """What was done so far, and the progress of each partition."""
        counts = Counts()
        counts.add(self._closed_counts)
        shown = {}
        for number, partition in sorted(self._live.copy().items()):
            counts.add(partition.counts)
            end, committed = self._lag.ends.get(number), partition.committed_offset
            shown[number] = PartitionStats(
                phase=partition.phase.value,
                parked=partition.parked,
                next_offset=partition.next_offset,
                committed_offset=committed,
                lag=max(0, end - committed) if end is not None and committed is not None else None,
            )
        return CompactorStats(counts=counts, partitions=shown)

    def stages(self) -> dict[LifeStage, int]:
        """The numbers of agents in its loaded partitions, as of their last commits."""
        counts = [older.counts() for e in self._ledgers().values() if (older := e.index.older)]
        return {stage: sum(each.get(stage.value, 0) for each in counts) for stage in LifeStage}

    def _ledgers(self) -> dict[int, ChangeAccumulator]:
        return {n: ledger for n, each in self._live.copy().items() if (ledger := each.ledger)}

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
        # Not by the group's consumer, for which this request was seen to take two minutes, whatever
        # the timeout.
        return self._survey.ends("events", numbers)

    def _poll(self) -> list[Message]:
        now = time.monotonic()
        if self._full_since:
            time.sleep(_FULL_LOOK_S)
            return []
        timeout_s = min([_POLL_S, *(p.idle_s(now) for p in self._live.values())])
        has_grown = bool(self._watch.ends) and self._watch.wait(timeout_s if self._is_idle else 0)
        messages = self._member.read(0 if self._is_idle else timeout_s, _AT_ONCE)
        if messages or has_grown:
            self._active_s = time.monotonic()
        return messages

    def _dispatch(self, messages: Iterable[Message]) -> None:
        by_partition: defaultdict[int | None, list[Message]] = defaultdict(list)
        for message in messages:
            if message.error() is None:
                by_partition[message.partition()].append(message)
            else:
                # Errors and ends have their place among the records.
                self._take(by_partition)
                by_partition.clear()
                self._handle_error(message)
        self._take(by_partition)

    def _take(self, by_partition: Mapping[int | None, list[Message]]) -> None:
        for number, records in by_partition.items():
            if number in self._reading:
                self._readers.note_read(records[-1])
                if not self._live[number].take(records):
                    self._read_again(number)

    def _read_again(self, number: int) -> None:
        log.warning("events[%d]: gap in the offsets, reading again", number)
        self._pause(number)
        self._seek.add(number)

    def _handle_error(self, message: Message) -> None:
        error, number = message.error(), message.partition()
        if error is None:
            return
        partition = self._live[number] if number in self._reading else None
        if error.code() == KafkaError._PARTITION_EOF:
            if partition is not None and not partition.end_at(offset_of(message)):
                self._read_again(partition.number)
            return
        if partition is not None:
            partition.check_next()  # a batch that the client cannot read is left out
            if error.code() in OUT_OF_RANGE:
                self._readers.points.guard.doubt_position(partition.number)
                self._pool.submit(self._readers.check_position, partition.number)
        if error.code() in MISSING:
            if partition is not None:
                self._handle_missing(partition, error)
        elif self._read_errors.allow() is not None:
            log.warning("reading events: %s", error)

    def _handle_missing(self, partition: PartitionTask, error: KafkaError) -> None:
        """The leader does not have the next event. Either that was deleted, or another leader has
        it: one that was replaced, and does not know that yet, has an old end of the log.
        """
        number, offset = partition.number, partition.next_offset or 0
        self._reading.discard(number)
        self._stopped[number] = time.monotonic() + _AGAIN_S
        if offset < self._survey.firsts("events", [number]).get(number, 0):
            reason = f"the next events were deleted before they were read: {error.str()}"
            partition.park(reason, "`headwater doctor` says how to recover its agents")
        else:
            log.warning("events[%d]: offset %d cannot be read now: %s", number, offset, error.str())

    def _tend(self, now: float) -> None:
        for number, partition in self._live.items():
            if partition.tend(now, self._lag.ends.get(number)):
                self._seek.add(number)
            if partition.wants_records:
                self._full_since.pop(number, None)
                if number not in self._reading:
                    self._seek.add(number)
            elif number in self._reading and not self._commits_soon(partition, now):
                self._pause(number)
        self._switch_consumers(now)
        for number in tuple(self._seek):
            self._start_reading(number)
        if self._live and self._is_lag_due(now):
            self._lag_s = now
            self._update_lag()
        if self._live and self._report.allow() is not None:
            self._log_progress()

    def _switch_consumers(self, now: float) -> None:
        """While there is nothing to read, the watch fetches in place of the group's consumer."""
        quiet_s = round_trips_of(self._config).patience_s(QUIET_S, _QUIET_TRIPS)
        ends = self._idle_ends() if now - self._active_s > quiet_s else {}
        if ends != self._watch.ends:
            self._watch.watch(ends)
            if self._is_idle:
                self._seek |= self._reading
                self._is_idle = False
        elif self._watch.is_ready and not self._is_idle:
            self._consumer.pause([self._place(number) for number in ends])
            self._is_idle = True

    def _idle_ends(self) -> dict[int, int]:
        """The next offsets, if all partitions are read and at their ends; else none."""
        if self._seek or self._reading != self._live.keys():
            return {}
        offsets = {number: each.next_offset or 0 for number, each in self._live.items()}
        is_behind = any(offset < self._lag.ends.get(n, 0) for n, offset in offsets.items())
        return {} if is_behind else offsets

    def _commits_soon(self, partition: PartitionTask, now: float) -> bool:
        """Whether to wait for the partition's commit instead of pausing it, because a pause
        discards all records that were fetched ahead.
        """
        commit_s = round_trips_of(self._config).patience_s(_FULL_S, _COMMIT_TRIPS)
        return partition.is_full and (
            now - self._full_since.setdefault(partition.number, now) < commit_s
        )

    def _place(self, number: int, offset: int = 0) -> TopicPartition:
        return TopicPartition(self._topic, number, offset)

    def _pause(self, number: int) -> None:
        self._reading.discard(number)
        self._full_since.pop(number, None)
        self._consumer.pause([self._place(number)])

    def _start_reading(self, number: int) -> None:
        offset = self._live[number].next_offset
        if offset is None:
            self._seek.discard(number)
            return
        if number in self._stopped:
            if time.monotonic() < self._stopped[number]:
                return
            # The client refuses to seek in a partition after it has reported a missing offset.
            del self._stopped[number]
            self._consumer.incremental_unassign([self._place(number)])
            self._consumer.incremental_assign([self._place(number, offset)])
        try:
            # In this order, because the seek discards what is fetched after the resume.
            self._consumer.resume([self._place(number)])
            self._consumer.seek(self._place(number, offset))
        except KafkaException as error:
            if error.args[0].code() != KafkaError._STATE:
                raise to_headwater(error.args[0], f"reading events[{number}]") from error
            return  # the client has not applied the assignment yet
        self._live[number].check_next()
        self._seek.discard(number)
        self._reading.add(number)
        self._active_s = time.monotonic()

    def _on_assign(self, consumer: Consumer, assigned: list[TopicPartition]) -> None:
        numbers = [tp.partition for tp in assigned if tp.partition < self._partitions]
        self._readers.check_together(numbers, self._survey)
        # Paused until the takeover has read the partition's position. The offset must be absolute:
        # the client asks the broker about a logical one, and the answer can override a later seek.
        # And it must exist: if a fetch before the pause fails, the client ignores later seeks.
        places = self._start_places([tp.partition for tp in assigned])
        consumer.incremental_assign(places)
        consumer.pause(places)
        for number in (tp.partition for tp in assigned):
            if number >= self._partitions:
                log.warning(
                    "events[%d] is ignored: the layout has only %d partitions",
                    number, self._partitions,
                )  # fmt: skip
                continue
            self._live[number] = PartitionTask(
                number,
                self._partitions,
                self._open_store,
                self._writing,
                self._pool,
                self._timing,
                self._bounds or Bounds.shared_by(self._partitions, self._cache_bytes),
                self._turns,
            )
        log.info("assigned: events%s", [tp.partition for tp in assigned])

    def _start_places(self, asked: Collection[int]) -> list[TopicPartition]:
        """The start offsets of partitions; 0 if the leader does not answer at once."""
        told = self._survey.firsts("events", asked)
        if len(told) < len(asked):
            log.debug("unknown start offsets of events%s", sorted(set(asked) - told.keys()))
        return [self._place(number, told.get(number, 0)) for number in asked]

    def _on_revoke(self, consumer: Consumer, revoked: list[TopicPartition]) -> None:
        gone = self._remove(revoked)
        # Before the group assigns them to another instance, which begins at the last commit.
        self._release(gone)
        self._retire(gone)
        consumer.incremental_unassign(revoked)
        log.info("revoked: events%s", [tp.partition for tp in revoked])

    def _on_lost(self, consumer: Consumer, lost: list[TopicPartition]) -> None:
        gone = self._remove(lost)
        for partition in gone:
            partition.drop()
        self._retire(gone)
        consumer.incremental_unassign(lost)
        log.warning("lost: events%s", [tp.partition for tp in lost])

    def _remove(self, places: Iterable[TopicPartition]) -> list[PartitionTask]:
        gone = []
        for number in (tp.partition for tp in places):
            self._reading.discard(number)
            self._seek.discard(number)
            self._stopped.pop(number, None)
            self._full_since.pop(number, None)
            self._lag.forget(number)
            partition = self._live.pop(number, None)
            if partition is not None:
                gone.append(partition)
        return gone

    def _retire(self, gone: Iterable[PartitionTask]) -> None:
        for partition in gone:
            self._closed_counts.add(partition.counts)

    def _release(self, gone: list[PartitionTask]) -> None:
        """With a last commit, unless that could have a wrong time."""
        commits = broker_clock(self._config).may_write
        endings = [each.close() if commits else each.drop() for each in gone]
        wait(endings, timeout=self._timing.close_s)

    def _is_lag_due(self, now: float) -> bool:
        if not _LAG_S <= now - self._lag_s < _RESTING_LAG_S:
            return now - self._lag_s >= _LAG_S
        ends, shown = self._lag.ends, self._shown_offsets
        return not all(
            n in ends and ends[n] == each.next_offset == shown.get(n)
            for n, each in self._live.items()
        )

    def _update_lag(self) -> None:
        offsets = {n: p.committed_offset for n, p in self._live.items()}
        # Only for tools that show the lag. The compactor's own position is in the index.
        places = [self._place(n, offset) for n, offset in offsets.items() if offset is not None]
        # Each commit is a record on the brokers' disks. One may fail, so it is repeated, rarely.
        due = offsets != self._shown_offsets or self._show_again.allow() is not None
        self._shown_offsets = offsets
        try:
            if places and due:
                self._consumer.commit(offsets=places, asynchronous=True)
        except KafkaException as error:
            log.debug("group offsets not committed: %s", error)
        for number in self._lag.stalled({n: self._live[n].next_offset for n in self._reading}):
            log.warning("events[%d]: fetching has stalled, seeking to continue", number)
            self._pause(number)
            self._seek.add(number)
        self._lag.look(self._pool, self._live)

    def _log_progress(self) -> None:
        stats = self.stats()
        counts = stats.counts
        if counts.events == self._reported:
            return
        self._reported = counts.events
        log.info(
            "compactor: partitions %s, lag %s, %d events, %d commits, %d full, %d incremental, "
            "%d merges, %d dead letters",
            list(stats.partitions), stats.lag, counts.events, counts.commits, counts.fulls,
            counts.increments, counts.merges, counts.dead_letters,
        )  # fmt: skip

    def _commit_all(self) -> None:
        gone = self._remove([self._place(number) for number in self._live])
        self._release(gone)
        self._retire(gone)


def to_json(stats: CompactorStats) -> dict[str, Any]:
    """The statistics as a JSON object, with the counts at its top level."""
    counts = {name: getattr(stats.counts, name) for name in stats.counts.__slots__}
    partitions = {
        str(number): {name: getattr(p, name) for name in p.__slots__}
        for number, p in stats.partitions.items()
    }
    return {**counts, "lag": stats.lag, "partitions": partitions}
