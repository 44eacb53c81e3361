"""Runs the backup: continuously, sharing the partitions with other instances, or once."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

from headwater.backup.archive import SEGMENT_BYTES, Archive
from headwater.backup.bucket import REMEDY, BucketCheck, check_bucket
from headwater.backup.format import CHECKPOINTS, INDEX, SNAPSHOTS, TOPICS
from headwater.backup.names import START, Offsets, is_behind
from headwater.concurrency.loops import End, LoopThreads
from headwater.config import Config
from headwater.errors import ConfigError, HeadwaterError, RetryableError
from headwater.fleet.conditions import Condition
from headwater.kafka.consume.prefetch import Spans
from headwater.kafka.groups.membership import Membership
from headwater.kafka.health.broker_clock import deletion_time_ms
from headwater.kafka.topics.acls import BACKUP
from headwater.kafka.topics.setup import connect_topics
from headwater.process.endpoint import STARTING, MetricFamily, counter, gauge
from headwater.tiers import Tier

from .copier import HOLD, Copier, Copies, SnapshotCopier
from .moments import Copied, MomentTaker
from .routes import RouteCopier
from .source_cluster import Pins, SourceCluster, begin, check, note_upgrade

log = logging.getLogger("headwater.backup")

INTERVAL = timedelta(seconds=10)
LEAST_HOLD = timedelta(days=1)
_REPORT_S = 60.0
# Retention deletes what older index entries list after some minutes.
_FRESH_S = 60.0
_POLL_S = 0.2
_NICE = 10
# Object stores charge for listings: without new records, only one of so many passes lists.
_IDLE_PASSES = 30
_HANGS_S = 3600.0
_QUICK_PASSES = 8
_BUCKET_S = 60.0
_UNCHECKED_BUCKET_S = 600.0
_SWEEP_S = 3600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupPartitionStats:
    """Progress of one partition.

    The backup includes all records older than ``lag_seconds``, and lacks ``lag_records``. None
    while unknown.
    """

    indexed: int | None
    snapshots: int | None
    checkpoints: int | None
    lag_records: int | None
    lag_seconds: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupStats:
    """What an instance has done since its start, and its current partitions."""

    copies: Copies
    partitions: dict[int, BackupPartitionStats]


class Backup:
    """Copies new records of snapshots, index and checkpoints to a tier until it is stopped."""

    def __init__(
        self,
        config: Config,
        tier: Tier,
        *,
        interval: timedelta = INTERVAL,
        segment_bytes: int = SEGMENT_BYTES,
        replica: Tier | None = None,
        hold: timedelta = HOLD,
    ) -> None:
        check_hold(hold)
        self._hold = hold
        self._config = config
        self._archive = Archive(tier)
        self._interval_s = min(interval.total_seconds(), config.erase_step_ms / 1000)
        self._segment_bytes = segment_bytes
        self._replica_tier = replica
        self._copiers: dict[int, Copier] = {}
        self._lags: dict[int, int] = {}
        self._retired = Copies()
        self._moments: MomentTaker | None = None
        self._passes = 0
        self._lock = threading.Lock()
        self._failure: HeadwaterError | None = None
        self._joined = False
        self._busy_since_s: float | None = None
        self._errors: list[str] = []
        """Those of the pass in progress."""
        self._failed = 0, ""
        """How many passes in a row have failed, and why the last one did."""
        self._bucket = BucketCheck()
        self._bucket_due_s: float | None = None

    def run(self, stop: threading.Event, begun: Callable[[], object] = lambda: None) -> None:
        """Work until ``stop`` is set; finish the current copy first. Calls ``begun`` once the tier
        has answered.

        Raises :class:`ConfigError` if the tier has a backup of other topics, and Headwater's errors
        that no retry can resolve.
        """
        self._partitions = connect_topics(self._config)
        with ExitStack() as stack:
            self._source = SourceCluster(self._config, self._partitions)
            stack.callback(self._source.close)
            self._pins = Pins(self._config)
            stack.callback(self._pins.close)
            self._manifest = begin(self._archive, self._source)
            begun()
            self._routes = RouteCopier(self._source, self._archive)
            self._moments = MomentTaker(self._source, self._archive, self._segment_bytes)
            membership = Membership(
                self._config,
                BACKUP.group_id(self._config),
                "index",
                assigned=self._take,
                revoked=self._drop,
            )
            stack.callback(membership.close)
            loops = LoopThreads(prefix="")
            loops.start("backup", lambda _: self._work(stop), End(self._fail))
            log.info("backup %s started: every %g s", self._config.node_id, self._interval_s)
            try:
                while loops.running and not stop.is_set():
                    membership.poll(_POLL_S)
                    self._joined = membership.member.joined
            finally:
                stop.set()
                loops.stop(None)
        if self._failure is not None:
            raise self._failure
        log.info("backup %s stopped", self._config.node_id)

    def stats(self) -> BackupStats:
        """What was done so far, and the progress of each partition."""
        copies, now = Copies(), time.monotonic()
        shown = {}
        with self._lock:
            copies.add(self._retired)
            copies.events = sum(self._moments.events) if self._moments else 0
            for number, copier in sorted(self._copiers.items()):
                copies.add(copier.copies)
                seen, at = copier.seen, copier.complete_at
                if self._moments is not None and 0 in self._copiers:
                    at = min(at, self._moments.complete_at)
                shown[number] = BackupPartitionStats(
                    indexed=None if seen is None else seen.indexed,
                    snapshots=None if seen is None else seen.snapshots,
                    checkpoints=None if seen is None else seen.checkpoints,
                    lag_records=self._lags.get(number),
                    lag_seconds=now - at if at else None,
                )
        return BackupStats(copies=copies, partitions=shown)

    def problem(self) -> str:
        """Why it does not copy; empty if it does."""
        since_s = self._busy_since_s
        if since_s is not None and time.monotonic() - since_s > _HANGS_S:
            return "the copy of one partition has taken more than an hour"
        return self._failed[1] or ("" if self._joined else STARTING)

    def conditions(self) -> list[Condition] | None:
        """Its failure, from the second failed pass in a row on, and a rule of its bucket that
        destroys it. None before its first copy.
        """
        (passes, error), rule = self._failed, self._bucket.problem
        expiring = [Condition("BackupExpiring", "fleet", rule)] if rule else []
        if passes > 1:
            return [*failing(error), *expiring]
        unknown = any(each.lag_seconds is None for each in self.stats().partitions.values())
        return None if unknown or self._bucket_due_s is None else expiring

    def metrics(self) -> Iterator[MetricFamily]:
        """Its totals, and the age of each partition's copy."""
        stats = self.stats()
        ages = {number: each.lag_seconds for number, each in stats.partitions.items()}
        yield counter("backup_records", "Records that were copied.", stats.copies.records)
        yield counter("backup_bytes", "Bytes of the segments written.", stats.copies.stored_bytes)
        yield gauge("backup_lag_seconds", "Time since the copy was complete.", ages, "partition")
        yield gauge("backup_failed_passes", "Passes in a row that failed.", self._failed[0])

    def _take(self, numbers: list[int]) -> None:
        """Copy these partitions from now on."""
        with self._lock:
            for number in numbers:
                if number < self._partitions:
                    self._copiers[number] = self._copier(number)

    def _drop(self, numbers: list[int]) -> None:
        """Leave these partitions to another member of the group."""
        # A current copy is finished meanwhile, so two instances may copy the same records. Readers
        # use only one of two overlapping segments.
        with self._lock:
            for copier in (self._copiers.pop(number, None) for number in numbers):
                if copier is not None:
                    self._retired.add(copier.copies)

    def _copier(self, number: int) -> Copier:
        replica = SnapshotCopier(self._replica_tier, self._source) if self._replica_tier else None
        return Copier(
            number,
            self._source,
            self._archive,
            self._pins,
            segment_bytes=self._segment_bytes,
            replica=replica,
            hold=self._hold,
            clock=partial(deletion_time_ms, self._config),  # retention goes by its progress
        )

    def _work(self, stop: threading.Event) -> None:
        reported = swept = time.monotonic()
        while not stop.is_set():
            began = time.monotonic()
            self._check_bucket(began)
            self._pass(stop)
            if time.monotonic() - reported > _REPORT_S:
                reported = time.monotonic()
                self._report()
            if began - swept > _SWEEP_S:
                swept = began
                self._sweep()
            stop.wait(self._wait_s(began))

    def _sweep(self) -> None:
        """Remove the files of interrupted saves. They may hold erased content, and the erasure's
        own sweep leaves recent ones.
        """
        for tier in filter(None, (self._archive.tier, self._replica_tier)):
            try:
                tier.sweep()
            except HeadwaterError as error:
                log.warning("the files of interrupted saves stay for now: %s", error)

    def _check_bucket(self, now_s: float) -> None:
        if self._bucket_due_s is not None and now_s < self._bucket_due_s:
            return
        before, found = self._bucket, check_bucket(self._archive.tier.address)
        if found.unchecked:  # a rule that was seen is not gone
            found = found._replace(problem=found.problem or before.problem)
        if (found.problem, bool(found.unchecked)) != (before.problem, bool(before.unchecked)):
            _log_bucket(found)
        self._bucket, self._pins.bucket_problem = found, found.problem or ""
        self._bucket_due_s = now_s + (_UNCHECKED_BUCKET_S if found.unchecked else _BUCKET_S)

    def _fail(self, error: HeadwaterError) -> None:
        log.error("the backup stopped: %s", error)
        self._failure = error  # run() raises it

    def _wait_s(self, began: float) -> float:
        # Begin with newly assigned partitions soon, unless they keep failing.
        with self._lock:
            fresh = not self._copiers or any(not c.complete_at for c in self._copiers.values())
        whole = began + self._interval_s - time.monotonic()
        if self._errors:
            whole = min(whole, INTERVAL.total_seconds())
        return max(0.0, min(whole, 0.25) if fresh and self._failed[0] < _QUICK_PASSES else whole)

    def _pass(self, stop: threading.Event) -> None:
        with self._lock:
            copiers = list(self._copiers.values())
        self._errors, self._busy_since_s = [], time.monotonic()
        with trying_again("the backup", self._errors):
            check(self._archive, self._manifest)
            # Before records of a new format are copied, and again for an upgrade during the pass.
            self._manifest = note_upgrade(self._archive, self._source, self._manifest)
            self._copy(copiers, stop)
            self._manifest = note_upgrade(self._archive, self._source, self._manifest)
        self._failed = (self._failed[0] + 1, self._errors[0]) if self._errors else (0, "")
        self._busy_since_s = None
        self._pins.end_pass()

    def _copy(self, copiers: list[Copier], stop: threading.Event) -> None:
        # All ends first, so that the copies of all partitions are from about the same time.
        asked_s = time.monotonic()
        self._passes += 1
        compare = self._passes % _IDLE_PASSES == 0
        told = self._source.reported_ends([copier.partition for copier in copiers])
        ends, due = dict[int, Offsets](), set[int]()
        for copier in copiers:
            with trying_again(f"partition {copier.partition}", self._errors):
                at = ends[copier.partition] = self._ends_of(copier, told)
                if compare or not copier.stay_idle(asked_s, at):
                    due.add(copier.partition)
        self._source.check_position.together(sorted(due))
        segments = sum(copier.copies.segments for copier in copiers)
        copied: dict[int, Copier] = {}
        with self._source.reading(_new_spans(copiers, told)):
            for copier in (each for each in copiers if each.partition in ends):
                if stop.is_set():
                    return
                self._busy_since_s = time.monotonic()
                with trying_again(f"partition {copier.partition}", self._errors):
                    at_s, at = asked_s, ends[copier.partition]
                    if copier.partition in due:
                        if time.monotonic() - asked_s > _FRESH_S:
                            at_s, at = time.monotonic(), self._source.ends(copier.partition)
                        copier.copy(at.indexed, at_s, at)
                    copied[copier.partition] = copier
        has_grown = segments < sum(copier.copies.segments for copier in copiers)
        self._note_lags(copied, ends | self._source.reported_ends(copied) if has_grown else ends)
        if self._moments is not None and any(copier.partition == 0 for copier in copiers):
            # One instance does it for all.
            noting = partial(trying_again, errors=self._errors)
            listed = {p: each.segments if p in due else None for p, each in copied.items()}
            is_shared = len(copiers) < self._partitions
            compare = compare or has_grown or bool(self._failed[0] or (due and is_shared))
            _take_moment(self._moments, self._routes, listed, noting, compare)
        for copier in copied.values():
            if stop.is_set():
                return
            self._busy_since_s = time.monotonic()
            with trying_again(f"partition {copier.partition}", self._errors):
                if copier.partition in due:
                    copier.tidy()
                copier.erase()
            with trying_again(f"partition {copier.partition}", self._errors):
                copier.reencrypt(asked_s + self._interval_s)

    def _ends_of(self, copier: Copier, told: dict[int, Offsets]) -> Offsets:
        at = told.get(copier.partition)
        if at is not None and is_behind(at, copier.seen or START):
            self._source.check_position.guard.doubt()
        return at or self._source.ends(copier.partition)

    def _note_lags(self, copied: dict[int, Copier], ends: dict[int, Offsets]) -> None:
        with self._lock:
            for number, copier in copied.items():
                if copier.seen is not None:
                    pairs = zip(ends[number], copier.seen, strict=True)
                    self._lags[number] = sum(max(0, end - at) for end, at in pairs)

    def _report(self) -> None:
        stats = self.stats()
        lags = [p.lag_seconds for p in stats.partitions.values() if p.lag_seconds is not None]
        log.info(
            "backup: partitions %s, %d records in %d segments, %d bytes, lag %s",
            list(stats.partitions), stats.copies.records, stats.copies.segments,
            stats.copies.stored_bytes, f"{max(lags):.1f} s" if lags else "unknown",
        )  # fmt: skip


def _log_bucket(found: BucketCheck) -> None:
    if found.problem:
        log.error("%s; %s", found.problem, REMEDY)
    if found.unchecked:
        log.warning("%s", found.unchecked)


def _new_spans(copiers: list[Copier], ends: dict[int, Offsets]) -> dict[str, Spans]:
    """By topic, what the next copies read; in the order in which they do."""
    seen = {each.partition: each.seen for each in copiers if each.seen and each.partition in ends}
    return {
        TOPICS[topic]: {p: (at[topic], ends[p][topic]) for p, at in seen.items()}
        for topic in (INDEX, CHECKPOINTS, SNAPSHOTS)
    }


def failing(error: str) -> list[Condition]:
    """The conditions of a backup that keeps failing with this error."""
    return [Condition("BackupFailing", "fleet", f"the backup fails: {error}")]


@contextmanager
def trying_again(what: str, errors: list[str]) -> Iterator[None]:
    """Log and note errors of one part of a pass, so that the others continue. Raises
    :class:`ConfigError`, which no further pass can resolve.
    """
    try:
        yield
    except RetryableError as error:
        log.warning("%s: not copied, trying again: %s", what, error)
        errors.append(str(error))
    except ConfigError:
        raise
    except HeadwaterError as error:
        log.error("%s: not copied: %s", what, error)
        errors.append(str(error))


def yield_to_others() -> None:
    """Lower the priority of this process, because agents are more urgent than backups."""
    if hasattr(os, "nice"):
        os.nice(_NICE)


def to_json(stats: BackupStats) -> dict[str, Any]:
    """The statistics as a JSON object, with the copies' figures at its top level."""
    copies = {name: getattr(stats.copies, name) for name in stats.copies.__slots__}
    shown = {
        str(number): {name: getattr(p, name) for name in p.__slots__}
        for number, p in stats.partitions.items()
    }
    seconds = [p.lag_seconds for p in stats.partitions.values()]
    known = [s for s in seconds if s is not None]
    whole = max(known) if known and len(known) == len(seconds) else None
    return {**copies, "lag_seconds": whole, "partitions": shown}


def run_once(
    config: Config,
    tier: Tier,
    *,
    segment_bytes: int = SEGMENT_BYTES,
    replica: Tier | None = None,
    hold: timedelta = HOLD,
    bucket_problem: str = "",
    advance: Callable[[str], None] = lambda text: None,
) -> dict[int, Copies]:
    """Copy all records that the backup lacks. Returns statistics by partition.

    ``bucket_problem`` is recorded in the cluster, so that retention alerts for it.

    Raises like :meth:`Backup.run`, and :class:`Unavailable` if brokers do not answer.
    """
    check_hold(hold)
    archive = Archive(tier)
    with ExitStack() as stack:
        source = SourceCluster(config, connect_topics(config.with_(create_topics=False)))
        stack.callback(source.close)
        pins = Pins(config)
        stack.callback(pins.close)
        manifest = begin(archive, source)
        pins.bucket_problem = bucket_problem
        asked_s = time.monotonic()
        ends = [source.end(INDEX, p) for p in range(source.partitions)]
        copied: dict[int, Copier] = {}
        failed: list[HeadwaterError] = []
        for partition, end in enumerate(ends):
            advance(f"partition {partition} of {source.partitions}")
            at_s = asked_s
            if time.monotonic() - asked_s > _FRESH_S:
                at_s, end = time.monotonic(), source.end(INDEX, partition)
            copier = Copier(
                partition,
                source,
                archive,
                pins,
                segment_bytes=segment_bytes,
                replica=SnapshotCopier(replica, source) if replica is not None else None,
                hold=hold,
            )
            with _noting(f"partition {partition}", failed):
                copier.copy(end, at_s)
                copied[partition] = copier
        moments = MomentTaker(source, archive, segment_bytes)
        listed = {partition: copier.segments for partition, copier in copied.items()}
        _take_moment(moments, RouteCopier(source, archive), listed, partial(_noting, failed=failed))
        for partition, copier in copied.items():
            copier.copies.events = moments.events[partition]
            with _noting(f"partition {partition}", failed):
                copier.tidy()
                copier.erase()
            with _noting(f"partition {partition}", failed):
                copier.reencrypt()
        note_upgrade(archive, source, manifest)
        if failed:
            raise failed[0]
        return {partition: copier.copies for partition, copier in copied.items()}


def _take_moment(
    moments: MomentTaker,
    routes: RouteCopier,
    copied: Copied,
    noting: Callable[[str], AbstractContextManager[None]],
    compare: bool = True,
) -> None:
    has_moment = False
    with noting("the routes"):
        routes.read()
    with noting("the backup's moment"):
        has_moment = moments.take(copied, compare=compare)
    if has_moment:
        with noting("the routes"):
            routes.save(compare=compare)


@contextmanager
def _noting(what: str, failed: list[HeadwaterError]) -> Iterator[None]:
    """Note the error of one part of a single pass; the others are done nevertheless."""
    try:
        yield
    except ConfigError:
        raise
    except HeadwaterError as error:
        log.error("%s: not copied: %s", what, error)
        failed.append(error)


def check_hold(hold: timedelta) -> None:
    """Raise :class:`ConfigError` for a shorter hold than that for which brokers keep tombstones."""
    if hold < LEAST_HOLD:
        raise ConfigError(f"hold must be at least {LEAST_HOLD.days} day, not {hold}")


def release(config: Config) -> int:
    """Declare that the backup has ended, so that retention no longer waits for it. Returns the
    number of partitions.
    """
    partitions = connect_topics(config.with_(create_topics=False))
    pins = Pins(config)
    try:
        for partition in range(partitions):
            pins.write(partition, None)
    finally:
        pins.close()
    return partitions
