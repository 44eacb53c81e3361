"""One partition of events in one instance: takeover, commits, retries and release."""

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
from .store import Committed, SnapshotStore
from .tracked import Batch

log = logging.getLogger("headwater.compactor")

_PARKED_REMINDER_S = 30.0
_LOOK_AGAIN_S = 0.01
_IDLE_S = 0.5
_BUSY_S = 0.1
_FIRST_COMMIT_S = 0.05
SHORT_S, LONG_S = 0.25, 2.0
"""The time between commits, unless one is set: short for a long tail, or if it is awaited."""
LONGEST_S = 18.0
"""A short tail waits no longer for its turn, however many partitions have one."""
_TURN_S = 0.9
"""No longer, because detectors judge the duration of commits only if 5 s have five of them."""
_TAIL_EVENTS, _TAIL_BYTES = 500, 256 << 10
"""From here on, a tail is long."""
_BACKLOG = 1000
"""A partition is behind with more records than this. While agents write, there are always some."""
_PENDING_BYTES = 96 << 20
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
    """Seconds.

    ``commit_s``: the longest time between commits, to which ``backlog_s`` is added while a
    partition is behind the end of its log: fewer commits then write fewer snapshots. If None, it
    is `SHORT_S` or `LONG_S`, by what is pending. ``retry_s``: the time until a partition is taken
    over again after an error, doubled each time up to ``longest_retry_s``. ``fenced_s``: the same
    after another instance took it over while it is still assigned to this one. ``parked_s``:
    between commits of a parked partition. ``close_s``: the limit for the last commit.
    """

    commit_s: float | None = None
    backlog_s: float = 4.75
    retry_s: float = 0.1
    longest_retry_s: float = 30.0
    fenced_s: float = 3.0
    parked_s: float = 2.0
    close_s: float = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Bounds:
    """Bytes.

    ``commit_bytes``: commit when so much is pending. ``pause_bytes``: then stop reading until the
    next commit has ended; this keeps commits short during a backlog. ``segment_bytes``: the limit
    for the patches in one increment. ``kept_agents``: how many idle agents of the usual size stay
    in memory.
    """

    commit_bytes: int
    pause_bytes: int
    segment_bytes: int = PART_BYTES
    kept_agents: int = CacheShares.of(CACHE_BYTES, 1).agents

    @classmethod
    def shared_by(cls, partitions: int, cache_bytes: int = CACHE_BYTES) -> Bounds:
        """Defaults for a log with so many partitions: as much memory for all together, unless there
        are very many. The more changes an agent has in a commit, the less each of them costs.
        """
        share = max(_PENDING_BYTES // partitions, _LEAST_BYTES)
        kept = CacheShares.of(cache_bytes, partitions).agents
        return cls(commit_bytes=share, pause_bytes=2 * share, kept_agents=kept)


class CommitTurns:
    """Spaces the commits of one instance's short tails, so that their rate does not grow with the
    number of busy partitions. For one thread.
    """

    def __init__(self, longest_s: float = LONGEST_S) -> None:
        self.longest_s = longest_s
        self._last = -math.inf

    def reserve(self, earliest: float) -> float:
        """The next free turn from ``earliest`` on, which is at most `LONG_S` from now."""
        turn = max(earliest, min(self._last + _TURN_S, earliest + self.longest_s - LONG_S))
        self._last = max(self._last, turn)
        return turn


class PartitionTask:
    """One partition. Call methods from the polling thread only; ``pool`` does the waiting."""

    def __init__(
        self,
        number: int,
        partitions: int,
        open_store: Callable[[int], SnapshotStore],
        writing: CommitSettings,
        pool: Executor,
        timing: Timing,
        bounds: Bounds,
        turns: CommitTurns | None = None,
    ) -> None:
        self.number = number
        self.phase = Phase.LOADING
        self.counts = Counts()
        self.failures = 0
        self._fencings, self._contested_until = 0, 0.0
        self.committed_offset: int | None = None
        self._committing: Batch | None = None
        self._partitions = partitions
        self._open_store = open_store
        self._writing = writing
        self._pool = pool
        self._timing = timing
        self._bounds = bounds
        self._store: SnapshotStore | None = None
        self._ledger: ChangeAccumulator | None = None
        self._loading: Future[tuple[SnapshotStore, Committed]] | None = None
        self._commit: Future[Counts] | None = None
        self._commit_s = SHORT_S if timing.commit_s is None else timing.commit_s
        self._due = self._began = 0.0
        self._slot: float | None = None
        """When a short tail is committed; None while nothing is pending."""
        self._turns, self._turn = turns or CommitTurns(), -math.inf
        self._is_behind = False
        self._reminder = Throttle(_PARKED_REMINDER_S)
        self._load()

    @property
    def next_offset(self) -> int | None:
        """Offset of the next record to read; None while unknown."""
        return self._ledger.next_offset if self._ledger is not None else None

    @property
    def ledger(self) -> ChangeAccumulator | None:
        """The heads and lives, while the partition is taken over. Any thread may ask."""
        return self._ledger

    @property
    def parked(self) -> bool:
        """Whether the partition is blocked, by an unreadable record or by deleted ones."""
        return self._ledger is not None and self._ledger.parked is not None

    @property
    def is_full(self) -> bool:
        """Whether no more records may be read until the next commit."""
        ledger = self._ledger
        return ledger is not None and ledger.pending_bytes >= self._bounds.pause_bytes

    @property
    def wants_records(self) -> bool:
        """Whether the partition accepts records now."""
        ledger = self._ledger
        if self.phase is not Phase.RUNNING or ledger is None or ledger.parked is not None:
            return False
        return not self.is_full

    def take(self, messages: Sequence[Message]) -> bool:
        """Process records, or discard them if the partition is not running.

        False if there is a gap: then read again from :attr:`next_offset`.
        """
        ledger = self._ledger
        if self.phase is not Phase.RUNNING or ledger is None:
            return True
        before = ledger.gap
        try:
            ledger.take(messages)
        except HeadwaterError as error:
            self._wait(time.monotonic(), error)
        return ledger.gap == before

    def end_at(self, offset: int) -> bool:
        """Note that the partition ends at ``offset`` for now. False as for :meth:`take`."""
        ledger = self._ledger
        if self.phase is not Phase.RUNNING or ledger is None:
            return True
        before = ledger.gap
        ledger.end_at(offset)
        return ledger.gap == before

    def check_next(self) -> None:
        """Check that the next record is the one at :attr:`next_offset`."""
        if self._ledger is not None:
            self._ledger.check_next()

    def park(self, reason: str, remedy: str) -> None:
        """Block the partition, because the log cannot be read from its position on."""
        if self._ledger is not None:
            self._ledger.park(reason, remedy)

    def idle_s(self, now: float) -> float:
        """The time until :meth:`tend` has something to do, unless records arrive."""
        if self.phase is Phase.LOADING or self._commit is not None:
            return _BUSY_S if self._may_wait else _LOOK_AGAIN_S
        ledger = self._ledger
        longest_s = _BUSY_S if ledger and ledger.has_more_due else _IDLE_S
        if self.phase is Phase.RUNNING and not (ledger and ledger.has_pending):
            return longest_s
        return min(max(self._commit_due - now, 0.0), longest_s)

    def tend(self, now: float, end: int | None = None) -> bool:
        """Do what is due at ``now`` (monotonic seconds). ``end`` is where the log ended lately.

        True if the partition has just been taken over: then read from :attr:`next_offset`.
        """
        if self.phase is Phase.LOADING:
            return self._end_loading(now)
        if self.phase is Phase.WAITING and now >= self._due:
            self._load()
        elif self.phase is Phase.RUNNING:
            self._remind()
            self._is_behind = not self.parked and (self.next_offset or 0) + _BACKLOG < (end or 0)
            try:
                if self._ledger is not None and self._ledger.parked is None:
                    self._ledger.remind(wall_ms(), self._writing.isolated)
                if self._commit is None:
                    self._start_commit(now)
                elif self._end_commit(now):
                    self._start_commit(now, max(now, self._began + LONG_S))
            except HeadwaterError as error:
                self._wait(time.monotonic(), error)
        return False

    def close(self) -> Future[None]:
        """Commit pending changes if possible, and release the partition."""
        loading, commit, ledger = self._loading, self._commit, self._ledger
        running = self.phase is Phase.RUNNING
        self.phase = Phase.CLOSED
        return self._pool.submit(self._finish, loading, commit, ledger if running else None)

    def drop(self) -> Future[None]:
        """Release the partition without a commit, because another instance has it already."""
        loading, commit = self._loading, self._commit
        self.phase = Phase.CLOSED
        return self._pool.submit(self._finish, loading, commit, None)

    def _load(self) -> None:
        self.phase = Phase.LOADING
        self._ledger = None
        self._loading = self._pool.submit(self._take_over)

    def _take_over(self) -> tuple[SnapshotStore, Committed]:
        store = self._open_store(self.number)
        try:
            return store, store.take_over()
        except BaseException:
            store.close()
            raise

    def _end_loading(self, now: float) -> bool:
        loading = self._loading
        if loading is None or not loading.done():
            return False
        self._loading = None
        try:
            self._store, committed = loading.result()
        except Exception as error:  # noqa: BLE001 - other partitions continue
            self._wait(now, error)
            return False
        segment_bytes, policies = self._bounds.segment_bytes, self._writing.policies
        self._ledger = ChangeAccumulator(
            self.number, self._partitions, committed, segment_bytes, policies
        )
        self.phase = Phase.RUNNING
        self.committed_offset = committed.position.next_offset
        # Readers have had no new snapshots since the last owner ended.
        self._due = self._slot = now + min(self._commit_s, _FIRST_COMMIT_S)
        log.info("events[%d]: taken over at offset %d", self.number, self.committed_offset)
        return True

    @property
    def _commit_due(self) -> float:
        if self._is_behind:
            return self._due + self._timing.backlog_s
        return max(self._due, self._slot or 0.0) if self._may_wait else self._due

    @property
    def _may_wait(self) -> bool:
        """Whether the tail is cheap to read, and nothing waits for its commit."""
        ledger = self._ledger
        if self._timing.commit_s is not None or ledger is None or ledger.is_awaited:
            return False
        return ledger.pending_events < _TAIL_EVENTS and ledger.pending_bytes < _TAIL_BYTES

    def _next_slot(self, now: float, earliest: float | None) -> float:
        """Partitions take turns: commits side by side would slow each other down. One that stays
        busy asks for its ``earliest``, or slow commits would become too rare for the detector.
        """
        if self._turn <= now:  # else it has committed early, and still has its turn
            phase_s = (now - LONG_S * self.number / self._partitions) % LONG_S
            self._turn = now + LONG_S - phase_s if earliest is None else earliest
            if self.counts.commits:  # the first commit after a takeover has waited long enough
                self._turn = self._turns.reserve(self._turn)
        return self._turn

    def _start_commit(self, now: float, earliest: float | None = None) -> None:
        ledger, store = self._ledger, self._store
        if ledger is None or store is None:
            return
        # An operator's decision to skip the record fences this instance. An empty commit detects
        # it.
        empty = ledger.parked is not None and not ledger.has_pending
        if not (ledger.has_pending or empty):
            return
        if self._slot is None:
            self._slot = now if empty else self._next_slot(now, earliest)
        is_large = ledger.pending_bytes >= self._bounds.commit_bytes or ledger.holds_back_due
        if now < self._commit_due and not is_large:
            return
        self._due, self._slot = now + (self._timing.parked_s if empty else self._commit_s), None
        self._committing, self._began = ledger.harvest(wall_ms()), now
        commit = Commit(self.number, store, self._writing, self._committing)
        self._commit = self._pool.submit(commit.run)

    def _end_commit(self, now: float) -> bool:
        """Whether the current commit has ended successfully."""
        if self._commit is None or not self._commit.done():
            return False
        commit, self._commit = self._commit, None
        try:
            self.counts.add(commit.result())
        except Exception as error:  # noqa: BLE001 - other partitions continue
            self._wait(now, error)
            return False
        self.failures = 0
        batch, self._committing = self._committing, None
        if batch is not None and self._ledger is not None:
            unused = self._ledger.committed(batch, self._bounds.kept_agents)
            with self._writing.cache.batch():
                for pointer in unused:
                    self._writing.cache.drop(self.number, pointer.offset)
            self.committed_offset = batch.position.next_offset
        return True

    def _next_delay(self, now: float, error: Exception) -> float:
        """A commit between two fencings does not reset their back-off: an operator's command that
        is slower than this instance would never get its turn.
        """
        timing = self._timing
        self.failures += 1
        if not isinstance(error, Fenced):
            return back_off(self.failures, timing.retry_s, timing.longest_retry_s)
        self._fencings = self._fencings + 1 if now < self._contested_until else 1
        delay = back_off(self._fencings, timing.fenced_s, timing.longest_retry_s)
        self._contested_until = now + delay + timing.longest_retry_s
        return delay

    def _wait(self, now: float, error: Exception) -> None:
        """Discard the state in memory, and take the partition over again after a while."""
        delay = self._next_delay(now, error)
        self.phase = Phase.WAITING
        self._is_behind = False
        self._ledger = None
        self._due = now + delay
        if self._store is not None:
            self._pool.submit(_close_after, self._commit, self._store)
            self._store = self._commit = self._committing = None
        log.warning(
            "events[%d]: %s; taking it over again in %.1f s if it is still assigned",
            self.number, error, delay, exc_info=not isinstance(error, HeadwaterError),
        )  # fmt: skip

    def _remind(self) -> None:
        parked = self._ledger.parked if self._ledger is not None else None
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
        ledger: ChangeAccumulator | None,
    ) -> None:
        store = self._store
        try:
            if loading is not None:
                store, _ = loading.result(self._timing.close_s)
            if commit is not None:
                self.counts.add(commit.result(self._timing.close_s))
            # Outside of the `if`, so that tests can rely on reaching them.
            crash_point("compactor.before_revoke_commit")
            if ledger is not None and store is not None and ledger.has_pending:
                last = Commit(self.number, store, self._writing, ledger.harvest(wall_ms()))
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
    wait(filter(None, [commit]))
    store.close()
