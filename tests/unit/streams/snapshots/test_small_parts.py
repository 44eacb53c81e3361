"""The throttle, the lag, and the command line's parser."""

from __future__ import annotations

import gc

import pytest

from headwater.config import Config
from headwater.diagnostics.text import Throttle
from streams.snapshots import Compactor
from streams.snapshots.app import rare_collections
from streams.snapshots.commit import Counts
from streams.snapshots.lag import Lag
from tests.unit.streams.snapshots.test_partition import Now


def test_a_throttle_lets_one_through_and_counts_the_rest() -> None:
    """A log line says how many were held back before it."""
    now = [0.0]
    throttle = Throttle(1.0, lambda: now[0])
    assert [throttle.allow() for _ in range(3)] == [0, None, None]
    now[0] = 1.5
    assert throttle.allow() == 2


def test_a_partition_that_is_behind_and_comes_no_further_is_noticed() -> None:
    """Only after it has been so for a while: its turn may be yet to come."""
    ends = {0: 10, 1: 10, 2: 10}
    lag, pool = Lag(lambda numbers: {n: ends[n] for n in numbers}), Now()
    lag.refresh(pool, ends)
    looks = [lag.stalled({0: 5, 1: n // 4, 2: 10}) for n in range(14)]
    assert looks == [[]] * 11 + [[0], [], []]
    lag.forget(0)
    assert lag.ends == {1: 10, 2: 10}


def _yielding(lag: Lag, offsets: dict[int, int]) -> set[int]:
    lag.stalled(offsets)
    return lag.yielding(offsets)


def test_backlogs_pause_until_each_starved_partition_has_had_a_turn() -> None:
    """Partition 3 keeps up with its writers, so it is never paused."""
    lag = Lag(dict)
    lag.ends = {0: 90_000, 1: 90_000, 2: 5, 3: 500}
    before = [_yielding(lag, {0: n, 1: 0, 2: 0, 3: n}) for n in range(1, 4)]
    assert before == [set(), set(), {0}]
    assert _yielding(lag, {0: 4, 1: 100, 2: 0, 3: 5}) == {0, 1}
    lag.stalled({2: 5, 3: 6})  # the paused ones are not being read
    assert lag.yielding({0: 4, 1: 100, 2: 5, 3: 6}) == set()


def test_waiting_for_its_turn_is_no_stall() -> None:
    lag = Lag(dict)
    lag.ends = dict.fromkeys(range(30), 90_000)
    assert not any(lag.stalled({p: int(p < n) for p in range(n - 1, 30)}) for n in range(1, 30))


def test_a_partition_without_a_leader_does_not_keep_the_others_paused() -> None:
    lag = Lag(dict)
    lag.ends = {0: 90_000, 1: 10}
    assert sum(bool(_yielding(lag, {0: n, 1: 0})) for n in range(1, 21)) == 4


def test_the_objects_of_a_commit_start_no_garbage_collection() -> None:
    with rare_collections():
        gc.collect(0)
        before = gc.get_stats()
        batch = [[] for _ in range(50_000)]
        assert (len(batch), gc.get_stats()) == (50_000, before)


@pytest.mark.parametrize(("limit", "commit_s"), [("1s", 0.25), ("60s", None)])
def test_a_short_limit_for_the_lag_keeps_commits_frequent(limit, commit_s) -> None:
    """Its alert would fire otherwise."""
    config = Config(bootstrap_servers="localhost:1", max_compactor_lag=limit)
    assert Compactor(config)._timing.commit_s == commit_s


def test_counts_add_up() -> None:
    """All are sums, but the longest chain."""
    counts = Counts(events=2, longest_chain=7)
    counts.add(Counts(events=3, longest_chain=4, merges=1))
    assert (counts.events, counts.longest_chain, counts.merges) == (5, 7, 1)
