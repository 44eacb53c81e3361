"""The throttle, the lag, and the command line's parser."""

from __future__ import annotations

import pytest

from headwater.config import Config
from headwater.diagnostics.text import Throttle
from streams.snapshots import Compactor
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
    looks = [lag.stalled({0: 5, 1: n // 4, 2: 10}) for n in range(12)]
    assert looks == [[]] * 9 + [[0], [], []]
    lag.forget(0)
    assert lag.ends == {1: 10, 2: 10}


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
