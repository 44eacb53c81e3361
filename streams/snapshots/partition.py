"""One partition of events in one instance: takeover, commits, retries and release.

A *takeover* fences the partition's former compactor, and reads what it has committed. The *tail* is
the events that are not committed yet, which readers must fold themselves. A *parked* partition has
stopped at an event that cannot be read.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future, wait
from concurrent.futures import TimeoutError as FutureTimeout
from dataclasses import dataclass
from enum import Enum

from confluent_kafka import Message

from headwater.concurrency.clock import back_off, wall_ms
from headwater.diagnostics.crash_points import crash_point
from headwater.diagnostics.text import Throttle
from headwater.errors import Fenced, HeadwaterError
from headwater.log.large_patches import PART_BYTES

from .accumulator import ChangeAccumulator
from .caches import CACHE_BYTES, CacheShares
from .commit import Commit, CommitSettings, Counts
from .lag import BACKLOG_EVENTS
from .store import Committed, SnapshotStore
from .tracked import Batch

log = logging.getLogger("headwater.compactor")

_PARKED_REMINDER_S = 30.0
# The longest polls of the compactor: while an urgent commit or a takeover runs in the pool, while
# there is nothing to do, and while there is work that is not urgent.
_LOOK_AGAIN_S = 0.01
_IDLE_S = 0.5
_BUSY_S = 0.1
_FIRST_COMMIT_S = 0.05
SHORT_S = 0.25
"""The default time between commits if the tail is long, or something waits for the commit."""
LONG_S = 2.0
"""The default time between commits if the tail is short."""
LONGEST_S = 18.0
"""The longest time that a short tail waits for its slot, however many partitions are busy."""
_SLOT_SPACING_S = 0.9
"""At most this, because detectors judge the duration of commits only if 5 s have five of them."""
# A tail is long once it reaches either of these.
_TAIL_EVENTS = 500
_TAIL_BYTES = 256 << 10
_PENDING_BYTES = 96 << 20
"""The sum of ``commit_bytes`` over all partitions, by default."""
# A transaction for less would cost more than its records.
_LEAST_BYTES = 1 << 20


class Phase(Enum):
    """State of a partition."""

    LOADING = "taking over"
    RUNNING = "running"
    WAITING = "waiting for a retry"
    CLOSED = "closed"


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """The pace of a partition's commits and retries, in seconds."""

    commit_s: float | None = None
    """The time between commits, without ``backlog_s``. If None: `SHORT_S` or `LONG_S`, by what is
    pending, and up to `LONGEST_S` while a short tail waits for its slot.
    """
    backlog_s: float = 9.75
    """Added to the time between commits while a partition is behind the end of its log. Fewer
    commits then write fewer snapshots.
    """
    retry_s: float = 0.1
    """The time from an error to the next takeover. It doubles up to ``longest_retry_s``."""
    longest_retry_s: float = 30.0
    fenced_s: float = 3.0
    """Replaces ``retry_s`` if another process took over a partition that is still assigned here."""
    parked_s: float = 2.0
    """The time between the commits of a parked partition."""
    close_s: float = 30.0
    """The time limit for the last commit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Bounds:
    """The limits for a partition's memory."""

    commit_bytes: int
    """A commit begins when this much is pending. During a backlog it waits for ``pause_bytes``,
    since it writes a snapshot of each changed agent, however few its changes are.
    """
    pause_bytes: int
    """When this much is pending, reading stops until the next commit. That keeps commits short
    during a backlog.
    """
    segment_bytes: int = PART_BYTES
    """The limit for the patches in one increment."""
    kept_agents: int = CacheShares.of(CACHE_BYTES, 1).agents
    """How many idle agents of the usual size stay in memory."""

    @classmethod
    def shared_by(cls, partitions: int, cache_bytes: int = CACHE_BYTES) -> Bounds:
        """The defaults for a log with this many partitions.

        All partitions share a fixed amount of memory, unless there are very many. Large shares are
        better: the more changes an agent has in a commit, the less each change costs.
        """
        share = max(_PENDING_BYTES // partitions, _LEAST_BYTES)
        kept = CacheShares.of(cache_bytes, partitions).agents
        return cls(commit_bytes=share, pause_bytes=2 * share, kept_agents=kept)


class CommitSlots:
    """Spaces the commits of one instance's short tails, so that their rate does not grow with the
    number of busy partitions. Not thread-safe.
    """

    def __init__(self, longest_s: float = LONGEST_S) -> None:
        self.longest_s = longest_s
        self._last = -math.inf

    def reserve(self, earliest: float) -> float:
        """Reserve the next free slot from ``earliest`` on. ``earliest`` is at most `LONG_S` from
        now, and the slot at most ``longest_s``: if none is free by then, the spacing is given up.
        """
        latest = earliest + self.longest_s - LONG_S
        slot = max(earliest, min(self._last + _SLOT_SPACING_S, latest))
        self._last = max(self._last, slot)
        return slot


class PartitionTask:
    """Takes over one partition, commits its changes, and retries after errors.

    Call its methods from the polling thread only. Whatever waits for brokers runs in ``pool``.
    Times are monotonic seconds.
    """

    def __init__(
        self,
        number: int,
        partitions: int,
        open_store: Callable[[int], SnapshotStore],
        settings: CommitSettings,
        pool: Executor,
        timing: Timing,
        bounds: Bounds,
        slots: CommitSlots | None = None,
    ) -> None:
        self.number = number
        self.phase = Phase.LOADING
        self.counts = Counts()
        self.failures = 0
        """The number of errors since the last successful commit."""
        self._fencings = 0
        self._contested_until = 0.0
        """A fencing before this time adds to ``_fencings``. A later one resets the count."""
        self.committed_offset: int | None = None
        self._committing: Batch | None = None
        self._partitions = partitions
        self._open_store = open_store
        self._settings = settings
        self._pool = pool
        self._timing = timing
        self._bounds = bounds
        self._store: SnapshotStore | None = None
        self._accumulator: ChangeAccumulator | None = None
        self._loading: Future[tuple[SnapshotStore, Committed]] | None = None
        self._commit: Future[Counts] | None = None
        self._commit_s = SHORT_S if timing.commit_s is None else timing.commit_s
        self._due = 0.0
        """The earliest time for the next commit, unless a limit on memory forces one sooner; while
        WAITING, for the next takeover.
        """
        self._commit_began = 0.0
        self._short_tail_due: float | None = None
        """When a short tail is committed; None while nothing is pending."""
        self._slots = slots or CommitSlots()
        self._reserved_slot = -math.inf
        self._is_behind = False
        self._reminder = Throttle(_PARKED_REMINDER_S)
        self._start_loading()

    @property
    def next_offset(self) -> int | None:
        """Offset of the next record to read; None while unknown."""
        return self._accumulator.next_offset if self._accumulator is not None else None

    @property
    def accumulator(self) -> ChangeAccumulator | None:
        """The partition's heads and lives; None until it is taken over. Thread-safe."""
        return self._accumulator

    @property
    def parked(self) -> bool:
        """Whether the partition is blocked, by an unreadable record or by deleted ones."""
        return self._accumulator is not None and self._accumulator.parked is not None

    @property
    def is_full(self) -> bool:
        """Whether no more records may be read until the next commit."""
        accumulator = self._accumulator
        return accumulator is not None and accumulator.pending_bytes >= self._bounds.pause_bytes

    @property
    def wants_records(self) -> bool:
        """Whether the partition accepts records now."""
        accumulator = self._accumulator
        if self.phase is not Phase.RUNNING or accumulator is None or accumulator.parked is not None:
            return False
        return not self.is_full

    def take(self, messages: Sequence[Message]) -> bool:
        """Process records, or discard them if the partition is not running.

        Returns False if the first record after a seek or a read error is beyond
        :attr:`next_offset`, because the client may have left records out. The caller must then read
        again from there. If the same record comes first again, nothing is missing.
        """
        accumulator = self._accumulator
        if self.phase is not Phase.RUNNING or accumulator is None:
            return True
        suspect_before = accumulator.suspect_offset
        try:
            accumulator.take(messages)
        except HeadwaterError as error:
            self._retry_later(time.monotonic(), error)
        return accumulator.suspect_offset == suspect_before

    def end_at(self, offset: int) -> bool:
        """Note that the partition currently ends at ``offset``. Returns as :meth:`take`."""
        accumulator = self._accumulator
        if self.phase is not Phase.RUNNING or accumulator is None:
            return True
        suspect_before = accumulator.suspect_offset
        accumulator.end_at(offset)
        return accumulator.suspect_offset == suspect_before

    def check_next(self) -> None:
        """Check that the next record is the one at :attr:`next_offset`."""
        if self._accumulator is not None:
            self._accumulator.check_next()

    def park(self, reason: str, remedy: str) -> None:
        """Block the partition, because the log cannot be read from its position on."""
        if self._accumulator is not None:
            self._accumulator.park(reason, remedy)

    def idle_s(self, now: float) -> float:
        """The time until :meth:`tend` has something to do, unless records arrive."""
        if self.phase is Phase.LOADING or self._commit is not None:
            return _BUSY_S if self._may_wait else _LOOK_AGAIN_S
        accumulator = self._accumulator
        has_more_due = accumulator is not None and accumulator.has_more_due
        has_pending = accumulator is not None and accumulator.has_pending
        longest_s = _BUSY_S if has_more_due else _IDLE_S
        if self.phase is Phase.RUNNING and not has_pending:
            return longest_s
        return min(max(self._commit_due - now, 0.0), longest_s)

    def tend(self, now: float, end: int | None = None) -> bool:
        """Do what is due at ``now``. ``end`` is the last known end offset of the partition.

        Returns True if the partition has just been taken over. The caller must then read from
        :attr:`next_offset`.
        """
        if self.phase is Phase.LOADING:
            return self._end_loading(now)
        if self.phase is Phase.WAITING and now >= self._due:
            self._start_loading()
        elif self.phase is Phase.RUNNING:
            self._tend_running(now, end)
        return False

    def _tend_running(self, now: float, end: int | None) -> None:
        self._log_if_parked()
        unread = (end or 0) - (self.next_offset or 0)
        self._is_behind = not self.parked and unread > BACKLOG_EVENTS
        try:
            if self._accumulator is not None and self._accumulator.parked is None:
                self._accumulator.run_due(wall_ms(), self._settings.isolated)
            if self._commit is None:
                self._start_commit(now)
            elif self._end_commit(now):
                self._start_commit(now, earliest=max(now, self._commit_began + LONG_S))
        except HeadwaterError as error:
            self._retry_later(time.monotonic(), error)

    def close(self) -> Future[None]:
        """Commit pending changes if possible, and release the partition."""
        loading, commit, accumulator = self._loading, self._commit, self._accumulator
        was_running = self.phase is Phase.RUNNING
        self.phase = Phase.CLOSED
        return self._pool.submit(
            self._finish, loading, commit, accumulator if was_running else None
        )

    def drop(self) -> Future[None]:
        """Release the partition without a further commit: another instance has it already, or this
        process's clock may be wrong.
        """
        loading, commit = self._loading, self._commit
        self.phase = Phase.CLOSED
        return self._pool.submit(self._finish, loading, commit, None)

    def _start_loading(self) -> None:
        self.phase = Phase.LOADING
        self._accumulator = None
        self._loading = self._pool.submit(self._take_over)

    def _take_over(self) -> tuple[SnapshotStore, Committed]:
        store = self._open_store(self.number)
        try:
            return store, store.take_over()
        except BaseException:
            store.close()
            raise

    def _end_loading(self, now: float) -> bool:
        """Collect the result of the takeover. Returns whether it has ended successfully."""
        loading = self._loading
        if loading is None or not loading.done():
            return False
        self._loading = None
        try:
            self._store, committed = loading.result()
        except Exception as error:  # noqa: BLE001 - other partitions continue
            self._retry_later(now, error)
            return False
        self._accumulator = ChangeAccumulator(
            self.number,
            self._partitions,
            committed,
            segment_bytes=self._bounds.segment_bytes,
            policies=self._settings.policies,
        )
        self.phase = Phase.RUNNING
        self.committed_offset = committed.position.next_offset
        # Readers have had no new snapshots since the last owner ended.
        self._due = self._short_tail_due = now + min(self._commit_s, _FIRST_COMMIT_S)
        log.info("events[%d]: taken over at offset %d", self.number, self.committed_offset)
        return True

    @property
    def _commit_due(self) -> float:
        if self._is_behind:
            return self._due + self._timing.backlog_s
        if self._may_wait:
            return max(self._due, self._short_tail_due or 0.0)
        return self._due

    @property
    def _may_wait(self) -> bool:
        """Whether the tail is cheap to read, and nothing waits for its commit."""
        accumulator = self._accumulator
        if self._timing.commit_s is not None or accumulator is None or accumulator.is_awaited:
            return False
        return accumulator.pending_events < _TAIL_EVENTS and accumulator.pending_bytes < _TAIL_BYTES

    def _next_slot(self, now: float, earliest: float | None) -> float:
        """When to commit a short tail.

        Each partition has its own phase within `LONG_S`, because concurrent commits would slow each
        other down. A partition that stays busy passes ``earliest`` instead of waiting for its
        phase. Otherwise slow commits would become too rare for the detector.
        """
        if self._reserved_slot > now:
            return self._reserved_slot  # the last commit was early, and did not use this slot
        if earliest is None:
            since_phase_s = (now - LONG_S * self.number / self._partitions) % LONG_S
            earliest = now + LONG_S - since_phase_s
        if self.counts.commits:
            self._reserved_slot = self._slots.reserve(earliest)
        else:
            self._reserved_slot = earliest  # the first commit after a takeover has waited enough
        return self._reserved_slot

    def _start_commit(self, now: float, earliest: float | None = None) -> None:
        """Start a commit in the pool, if one is due."""
        accumulator, store = self._accumulator, self._store
        if accumulator is None or store is None:
            return
        # A parked partition commits even without changes. An operator's decision to skip the record
        # fences this instance, and only a commit detects that.
        is_empty = not accumulator.has_pending
        if is_empty and accumulator.parked is None:
            return
        if self._short_tail_due is None:
            self._short_tail_due = now if is_empty else self._next_slot(now, earliest)
        bounds = self._bounds
        limit_bytes = bounds.pause_bytes if self._is_behind else bounds.commit_bytes
        is_large = accumulator.pending_bytes >= limit_bytes
        if now < self._commit_due and not (is_large or accumulator.holds_back_due):
            return
        self._due = now + (self._timing.parked_s if is_empty else self._commit_s)
        self._short_tail_due = None
        self._committing = accumulator.harvest(wall_ms())
        self._commit_began = now
        commit = Commit(self.number, store, self._settings, self._committing)
        self._commit = self._pool.submit(commit.run)

    def _end_commit(self, now: float) -> bool:
        """Collect the result of the current commit. Returns whether it has ended successfully."""
        if self._commit is None or not self._commit.done():
            return False
        commit, self._commit = self._commit, None
        try:
            self.counts.add(commit.result())
        except Exception as error:  # noqa: BLE001 - other partitions continue
            self._retry_later(now, error)
            return False
        self.failures = 0
        batch, self._committing = self._committing, None
        if batch is not None and self._accumulator is not None:
            unused = self._accumulator.committed(batch, self._bounds.kept_agents)
            with self._settings.cache.batch():
                for pointer in unused:
                    self._settings.cache.drop(self.number, pointer.offset)
            self.committed_offset = batch.position.next_offset
        return True

    def _next_delay(self, now: float, error: Exception) -> float:
        """Count a failure, and return the time until the next takeover.

        A commit between two fencings does not reset their back-off. Otherwise an operator's command
        that is slower than this instance would be fenced on every attempt.
        """
        timing = self._timing
        self.failures += 1
        if not isinstance(error, Fenced):
            return back_off(self.failures, timing.retry_s, timing.longest_retry_s)
        self._fencings = self._fencings + 1 if now < self._contested_until else 1
        delay = back_off(self._fencings, timing.fenced_s, timing.longest_retry_s)
        self._contested_until = now + delay + timing.longest_retry_s
        return delay

    def _retry_later(self, now: float, error: Exception) -> None:
        """Discard the state in memory, and take the partition over again after a while."""
        delay = self._next_delay(now, error)
        self.phase = Phase.WAITING
        self._is_behind = False
        self._accumulator = None
        self._due = now + delay
        if self._store is not None:
            self._pool.submit(_close_after, self._commit, self._store)
            self._store = self._commit = self._committing = None
        log.warning(
            "events[%d]: %s; taking it over again in %.1f s if it is still assigned",
            self.number, error, delay, exc_info=not isinstance(error, HeadwaterError),
        )  # fmt: skip

    def _log_if_parked(self) -> None:
        parked = self._accumulator.parked if self._accumulator is not None else None
        if parked is not None and self._reminder.allow() is not None:
            log.error(
                "events[%d] is PARKED at offset %d: %s; %s. Earlier records are committed; agents "
                "of this partition get no new snapshots until it continues",
                self.number, parked.offset, parked.reason, parked.remedy,
            )  # fmt: skip

    def _finish(
        self,
        loading: Future[tuple[SnapshotStore, Committed]] | None,
        commit: Future[Counts] | None,
        accumulator: ChangeAccumulator | None,
    ) -> None:
        """Wait for the work in progress, commit what ``accumulator`` has pending, and close the
        store. Runs in the pool.
        """
        store = self._store
        try:
            if loading is not None:
                store, _ = loading.result(self._timing.close_s)
            if commit is not None:
                self.counts.add(commit.result(self._timing.close_s))
            # The crash points are outside of the `if`, so that tests can rely on reaching them.
            crash_point("compactor.before_revoke_commit")
            if accumulator is not None and store is not None and accumulator.has_pending:
                last = Commit(self.number, store, self._settings, accumulator.harvest(wall_ms()))
                self.counts.add(last.run())
            crash_point("compactor.after_revoke_commit")
        except Exception as error:
            log.warning(
                "events[%d]: released without a last commit: %s",
                self.number, error, exc_info=not isinstance(error, HeadwaterError | FutureTimeout),
            )  # fmt: skip
        finally:
            if store is not None:
                store.close()


def _close_after(commit: Future[Counts] | None, store: SnapshotStore) -> None:
    """Close a store once the commit that is still using it has ended."""
    if commit is not None:
        wait([commit])
    store.close()
