"""The life of a partition: taken over, committed, lost, taken over again, given up."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Executor, Future
from itertools import pairwise
from typing import Any
from unittest.mock import Mock

import pytest

from consumers.detectors.performance_degradation import PerformanceDegradationDetector
from headwater.cli.setup import doctor
from headwater.config import Config
from headwater.errors import Fenced
from headwater.fleet.records import Metric
from headwater.log.chain import partition_of, record_digest
from headwater.log.skips import Skip, encode_skip
from headwater.recovery.chains import SnapshotCache
from headwater.wire import MARKER
from streams.snapshots.accumulator import Parked
from streams.snapshots.commit import CommitSettings
from streams.snapshots.partition import Bounds, CommitSlots, PartitionTask, Phase, Timing
from streams.snapshots.planner import Limits
from streams.snapshots.routes.reconciler import Reconciler
from streams.snapshots.strategy import Outweigh
from tests.support.compaction import Author, MemoryStore, check_store, messages

NAMES = ["a", *map(str, range(1000))]


class Now(Executor):
    """Runs what it is given at once, or when told to."""

    def __init__(self) -> None:
        self.held = False
        self._waiting: list[Callable[[], None]] = []

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Run now, unless held."""
        future: Future[Any] = Future()

        def run() -> None:
            try:
                future.set_result(fn(*args, **kwargs))
            except Exception as error:  # noqa: BLE001 - as any executor does
                future.set_exception(error)

        if self.held:
            self._waiting.append(run)
        else:
            run()
        return future

    def release(self) -> None:
        """Run what was held back."""
        self.held = False
        for run in self._waiting:
            run()
        self._waiting.clear()


class Life:
    """A partition, its store, and a log."""

    def __init__(
        self,
        store: MemoryStore | None = None,
        commit_s: float | None = 0.25,
        place=(0, 1),
        slots=None,
        **bounds: int,
    ) -> None:
        self.store = store or MemoryStore()
        self.pool = Now()
        self.partition = PartitionTask(
            *place,
            lambda _: self.store,
            CommitSettings(
                strategy=Outweigh(),
                cache=SnapshotCache(1 << 20),
                limits=Limits(full_bytes=900_000, increment_bytes=900_000),
                node_id="compactor-1",
            ),
            self.pool,
            Timing(commit_s=commit_s, retry_s=0.1, fenced_s=3.0),
            Bounds(**bounds) if bounds else Bounds.shared_by(1),
            slots,
        )
        self.author = Author(
            next(n for n in NAMES if partition_of(n.encode(), place[1]) == place[0])
        )

    def write(self, *values: bytes) -> None:
        """Append the author's records to the log."""
        log = self.store.events
        log += messages([(self.author.key, value) for value in values], start=len(log))

    def read(self) -> None:
        """Hand out the log from where the partition is."""
        self.partition.take(self.store.events[self.partition.next_offset or 0 :])


def test_a_partition_is_followed_once_it_was_taken_over() -> None:
    """Records are dropped until the position is known; the first are committed soon after."""
    life = Life()
    life.write(life.author.claim(), life.author.say("1"))
    life.read()
    assert life.partition.next_offset is None
    assert life.partition.tend(0.0)
    assert life.partition.next_offset == 0
    life.read()
    assert not life.partition.tend(0.04)
    assert life.partition.idle_s(0.04) == pytest.approx(0.01)
    assert life.partition.committed_offset == 0
    life.partition.tend(0.05)
    life.partition.tend(0.06)
    assert life.partition.committed_offset == 2
    assert life.partition.counts.commits == 1
    check_store(life.store, life.store.events)


@pytest.mark.parametrize("end", [None, 200])
def test_commits_are_an_interval_apart(end: int | None) -> None:
    """However often records come, and counted from one start to the next. While agents write, the
    end of the log is always a little ahead: that is no backlog.
    """
    life = Life()
    life.partition.tend(0.0)
    life.write(life.author.claim())
    for tick in range(100):
        life.write(life.author.say("1"))
        life.read()
        life.partition.tend(1.0 + tick / 100, end=end)
    assert life.partition.counts.commits == 4
    assert life.partition.idle_s(2.0) <= 0.25


def commit_times(commit_s, records):
    """When commits begin, in tenths of a second, if ``records`` come in each of them."""
    life, times = Life(commit_s=commit_s), []
    life.partition.tend(0.0)
    life.write(life.author.claim())
    for tick in range(1, 51):
        life.write(*records(life.author))
        life.read()
        before = len(life.store.commits)
        life.partition.tend(tick / 10 + 0.001)
        times += [tick] * (len(life.store.commits) - before)
    return times


def test_a_short_tail_is_committed_every_two_seconds() -> None:
    """But soon after a takeover."""
    assert commit_times(None, lambda author: [author.say("1")]) == [1, 21, 41]


def shared_commit_times(busy, partitions, seconds, awaited=0):
    """For each partition of one instance, in tenths of a second; without its first commit."""
    slots = CommitSlots()
    lives = [Life(commit_s=None, place=(n, partitions), slots=slots) for n in range(busy)]
    times = [[] for _ in lives]
    for tick in range(seconds * 10):
        for number, life in enumerate(lives):
            before = len(life.store.commits)
            if (accumulator := life.partition.accumulator) and not accumulator.has_pending:
                life.write(b"a dead letter" if number < awaited else life.author.claim())
                life.read()
            life.partition.tend(tick / 10 + 0.001)
            times[number] += [tick] * (len(life.store.commits) - before)
    return [each[1:] for each in times]


@pytest.mark.parametrize(
    ("busy", "awaited", "seconds"), [(2, 0, 2), (12, 0, 10.8), (40, 0, 18), (3, 1, 2.7)]
)
def test_short_tails_of_an_instance_take_turns(busy, awaited, seconds):
    times = shared_commit_times(busy, max(busy, 12), 60, awaited)[awaited:]
    longest = max(b - a for each in times for a, b in pairwise(each))
    assert longest == pytest.approx(10 * seconds, abs=1)
    assert seconds < sum(doctor._PROGRESS_S), "doctor would report that it makes no progress"


@pytest.mark.parametrize(("numbers", "took"), [((0, 1), 15), ((0, 4, 8), 18), ((0, 4, 8), 25)])
def test_commits_that_take_long_still_come_once_a_second(numbers, took):
    slots, began = CommitSlots(), {}
    lives = [Life(commit_s=None, place=(n, 12), slots=slots) for n in numbers]
    for tick in range(640):
        for life in lives:
            if tick == began.get(life, -99) + took:
                life.pool.release()
                del began[life]
            life.pool.held = True
            if (accumulator := life.partition.accumulator) and not accumulator.has_pending:
                life.write(life.author.claim())
                life.read()
            life.partition.tend(tick * 0.1001)
            if life.pool._waiting:
                began.setdefault(life, tick)
    assert sum(len(life.store.commits) for life in lives) >= 60


def test_lists_that_the_reconciler_waits_for_are_committed_soon():
    life = Life(commit_s=None)
    for now in 0.0, 0.1, 0.2:
        life.partition.tend(now)
        life.write(life.author.claim())
        life.read()
    reconciler = Reconciler(
        Config(bootstrap_servers="none.invalid:9092", node_id="n"), 1, dict, lambda *_: {}
    )
    reconciler._topic = Mock(identity=lambda: None)
    reconciler._accumulators = {0: (accumulator := life.partition.accumulator)}
    reconciler._read_routes(0.2)
    for now in 0.4, 0.5:
        life.partition.tend(now)
    assert (accumulator.committed_offset, accumulator.is_awaited) == (3, False)


@pytest.mark.parametrize("busy", [3, 5, 12])
def test_commits_are_frequent_enough_to_detect_a_slow_compactor_in_three_windows(busy):
    windows = [tick // 50 for times in shared_commit_times(busy, 12, 80) for tick in times]
    detector = PerformanceDegradationDetector({})
    for number in range(16):
        assert not list(detector.findings(0.0))
        fields = dict.fromkeys(("sum", "min", "max", "p50"), 20 if number < 13 else 900)
        fields |= {"window_start": 5000 * number, "window_ms": 5000, "count": windows.count(number)}
        detector.take_metric(Metric(name="commit_ms", component="fleet", complete=True, **fields))
    assert [each.subject for each in detector.findings(0.0)] == ["commit_ms"]


@pytest.mark.parametrize(
    "records",
    [
        lambda author: [author.say("1") for _ in range(170)],
        lambda author: [author.say("x" * 90_000)],
        lambda author: [author.say("1"), author.raw("DELETE"), author.claim()],
        lambda author: [b"a dead letter"],
    ],
    ids=["events", "bytes", "deletion", "dead letter"],
)
def test_a_long_or_awaited_tail_is_committed_sooner(records) -> None:
    """Unless an interval is set."""
    assert commit_times(None, records) == list(range(1, 51, 3))
    assert commit_times(2.95, records) == [1, 31]


def test_commits_are_further_apart_during_a_backlog() -> None:
    """Until the end is reached; then pending changes are committed as soon as usual."""
    life = Life()
    life.partition.tend(0.0)
    life.write(life.author.claim())
    for tick in range(100):
        life.write(life.author.say("1"))
        life.read()
        life.partition.tend(10.0 + tick / 10, end=5000)
    assert life.partition.counts.commits == 1
    assert life.partition.idle_s(19.9) == pytest.approx(0.1)
    life.partition.tend(19.9, end=101)
    life.partition.tend(19.9, end=101)
    assert life.partition.committed_offset == 101


def test_a_backlog_is_committed_in_portions_as_large_as_the_memory_allows() -> None:
    def commits(end: int | None) -> int:
        life = Life(commit_bytes=2000, pause_bytes=4000)
        life.partition.tend(0.0)
        life.write(life.author.claim())
        for _ in range(40):
            life.write(life.author.say("1" * 900))
            life.read()
            life.partition.tend(0.0, end)
            assert life.partition.wants_records
        return life.partition.counts.commits

    assert 0 < commits(end=5000) <= commits(end=None) // 2


def test_partitions_share_the_memory_for_pending_changes() -> None:
    """So an instance with many of them needs no more of it, but no commit is tiny."""
    one, many = Bounds.shared_by(1), Bounds.shared_by(64)
    assert one.commit_bytes == 64 * many.commit_bytes
    assert one.pause_bytes == 64 * many.pause_bytes
    assert Bounds.shared_by(10_000).commit_bytes == 1 << 20


def test_a_missing_record_is_asked_for_again() -> None:
    """Whoever reads is told to start again at the record that is due."""
    life = Life()
    life.partition.tend(0.0)
    life.write(life.author.claim(), life.author.say("1"))
    assert not life.partition.take(life.store.events[1:])
    assert life.partition.next_offset == 0
    assert life.partition.take(life.store.events)
    assert life.partition.next_offset == 2


def test_much_that_is_pending_is_committed_early_and_then_reading_stops() -> None:
    """Memory is bounded: while a commit takes long, no more is taken in."""
    life = Life(commit_bytes=1000, pause_bytes=3000)
    life.partition.tend(0.0)
    life.write(life.author.claim(), life.author.say("x" * 1500))
    life.read()
    life.pool.held = True
    life.partition.tend(0.01)
    assert life.partition.wants_records
    life.write(*[life.author.say("x" * 1500) for _ in range(3)])
    life.read()
    assert not life.partition.wants_records
    life.pool.release()
    life.partition.tend(0.02)
    assert life.partition.wants_records


def test_after_a_failure_the_partition_is_taken_over_again(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """What was in memory is thrown away; what is committed is the truth."""
    life = Life()
    life.partition.tend(0.0)
    life.write(life.author.claim(), life.author.say("1"))
    life.read()
    life.store.fail_at = "commit"
    life.partition.tend(1.0)
    life.partition.tend(1.0)
    assert life.partition.phase is Phase.WAITING
    assert life.store.closed == 1
    life.read()
    assert not life.partition.tend(1.05)
    life.partition.tend(1.11)
    assert life.partition.tend(1.11)
    assert life.partition.next_offset == 0
    life.read()
    life.partition.tend(2.0)
    life.partition.tend(2.0)
    assert life.partition.failures == 0
    check_store(life.store, life.store.events)
    assert "taking it over again in 0.1 s" in caplog.text


def test_repeated_failures_are_retried_ever_more_slowly() -> None:
    """Brokers in trouble are left in peace."""
    life = Life()
    life.partition.tend(0.0)
    waits = []
    now = 0.0
    for _ in range(4):
        life.write(life.author.claim())
        life.read()
        life.store.fail_at = "begin"
        life.partition.tend(now := now + 1)
        life.partition.tend(now)
        waits.append(round(life.partition._due - now, 3))
        life.partition.tend(now := now + 10)
        life.partition.tend(now)
    assert waits == [0.1, 0.2, 0.4, 0.8]


def test_a_fenced_partition_waits_for_the_group_to_say_whose_it_is(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Somebody else took it: it is let go of, and tried again only if it stays ours for long."""
    life = Life()
    life.partition.tend(0.0)
    life.write(life.author.claim())
    life.read()

    def fenced() -> None:
        raise Fenced("another process has taken over")

    monkeypatch.setattr(life.store, "commit", fenced)
    life.partition.tend(1.0)
    life.partition.tend(1.0)
    assert life.partition.phase is Phase.WAITING
    assert life.partition.idle_s(1.0) == 0.5
    life.partition.tend(3.9)
    assert not life.partition.tend(3.9)
    life.partition.tend(4.0)
    assert life.partition.tend(4.0)


def test_fencings_back_off_despite_commits_between_them(monkeypatch):
    life = Life()
    life.partition.tend(0.0)
    life.write(life.author.claim())

    def commit(now):
        life.write(life.author.say("1"))
        life.read()
        life.partition.tend(now)
        life.partition.tend(now)

    def fenced():
        raise Fenced("another process has taken over")

    def pause_after_fencing(now):
        commit(now - 1)
        with monkeypatch.context() as patch:
            patch.setattr(life.store, "commit", fenced)
            commit(now)
        return next(s for s in range(31) for _ in range(2) if life.partition.tend(now + s))

    assert [pause_after_fencing(now) for now in (2, 10, 20, 100)] == [3, 6, 12, 3]
    assert life.partition.counts.commits == 4


def test_a_bug_met_in_one_partition_is_not_the_others(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """An error that nobody foresaw is logged with its traceback, and the process goes on."""
    life = Life()
    life.partition.tend(0.0)
    life.write(life.author.claim())
    life.read()

    def broken() -> None:
        raise ZeroDivisionError("oops")

    monkeypatch.setattr(life.store, "begin", broken)
    life.partition.tend(1.0)
    life.partition.tend(1.0)
    assert life.partition.phase is Phase.WAITING
    assert "ZeroDivisionError" in caplog.text


def test_closing_commits_what_is_pending() -> None:
    """Whoever is next has nothing to do again; the store is given back."""
    life = Life()
    life.partition.tend(0.0)
    life.write(life.author.claim(), life.author.say("1"))
    life.read()
    life.partition.close().result()
    assert life.store.position().next_offset == 2
    assert life.store.closed == 1
    check_store(life.store, life.store.events)


def test_closing_waits_for_the_commit_under_way() -> None:
    """What was taken in during a commit is committed after it, in the same order."""
    life = Life()
    life.partition.tend(0.0)
    life.write(life.author.claim(), life.author.say("1"))
    life.read()
    life.pool.held = True
    life.partition.tend(1.0)
    life.write(life.author.say("2"))
    life.read()
    closing = life.partition.close()
    life.pool.release()
    closing.result()
    assert life.store.position().next_offset == 3
    assert life.partition.counts.commits == 2
    check_store(life.store, life.store.events)


def test_dropping_commits_nothing() -> None:
    """A lost partition is somebody else's already."""
    life = Life()
    life.partition.tend(0.0)
    life.write(life.author.claim())
    life.read()
    life.partition.drop().result()
    assert life.store.index == {}
    assert life.store.closed == 1


def test_closing_while_being_taken_over_closes_the_store() -> None:
    """A partition that goes before it was had leaves nothing open."""
    life = Life()
    life.partition.tend(0.0)
    life.partition.close().result()
    assert life.store.closed == 1
    failing = MemoryStore()
    failing.fail_at = "take_over"
    life = Life(failing)
    life.partition.close().result()
    assert failing.closed == 1


def test_a_parked_partition_commits_what_came_before_and_says_so(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A record of a newer schema stops its partition, loudly, and loses nothing before it."""
    caplog.set_level(logging.ERROR, "headwater.compactor")
    life = Life()
    life.partition.tend(0.0)
    life.write(life.author.claim(), MARKER + b"newer..." + b"body", life.author.say("1"))
    life.read()
    for now in (1.0, 1.1, 1.2):
        life.partition.tend(now)
    assert life.partition.parked
    assert not life.partition.wants_records
    assert life.store.position().next_offset == 1
    assert "PARKED at offset 1" in caplog.text
    assert "upgrade headwater" in caplog.text


def test_a_gap_in_the_log_parks_where_reading_stopped() -> None:
    """Records that were deleted before they were read are never passed over in silence."""
    life = Life()
    life.partition.tend(0.0)
    life.partition.park("events were deleted", "look")
    accumulator = life.partition._accumulator
    assert accumulator is not None
    assert accumulator.parked == Parked(offset=0, reason="events were deleted", remedy="look")


def test_a_parked_partition_goes_on_once_its_record_is_skipped() -> None:
    """The decision fences the instance, which notices although it has nothing to commit."""
    life = Life()
    life.partition.tend(0.0)
    life.write(life.author.claim(), life.author.newer(), life.author.say("1"))
    life.read()
    assert life.partition.parked
    for now in (1.0, 2.0, 4.0, 6.0):
        life.partition.tend(now)
    assert life.partition.counts.commits == 3
    value = life.store.events[1].value() or b""
    skip = Skip(
        offset=1, digest=record_digest(value), reason="", decided_by="", decided_at=0
    )  # fmt: skip
    life.store.index[skip.key] = encode_skip(skip)
    life.store.fail_at = "commit"
    for now in (8.5, 8.6, 9.0, 9.1):
        life.partition.tend(now)
    assert (life.partition.parked, life.partition.next_offset) == (False, 1)
    life.read()
    life.partition.tend(10.0)
    life.partition.tend(10.1)
    assert life.partition.committed_offset == 3
    check_store(life.store, life.store.events)
