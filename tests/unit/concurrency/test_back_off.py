"""The waits between retries."""

import logging
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import pytest

from headwater.concurrency.clock import back_off, back_offs, next_in_phase
from headwater.errors import Unavailable
from streams.snapshots.partition import Bounds, PartitionTask, Timing


def test_waits_double_up_to_the_longest():
    assert list(islice(back_offs(0.5, 3), 5)) == [0.5, 1, 2, 3, 3]
    assert [back_off(attempt, 0.5, 3) for attempt in (0, 1, 1025, 10**30)] == [0.5, 0.5, 3, 3]


def test_a_compactor_retries_a_partition_for_more_than_a_day(caplog):
    def unavailable(number):
        raise Unavailable("the partition has no leader")

    caplog.set_level(logging.CRITICAL, "headwater")
    with ThreadPoolExecutor(1) as pool:
        partition = PartitionTask(0, 1, unavailable, None, pool, Timing(), Bounds.shared_by(1))
        for minute in range(2500):
            partition.tend(60.0 * minute)
            pool.submit(int).result()  # the attempt has ended
    assert partition.failures > 1100


@pytest.mark.parametrize("interval_s", [0.2, 1.0])
@pytest.mark.parametrize("at_s", [0.0, 0.6, 1234.001, 1234.5, 1234.99])
def test_periodic_work_comes_into_phase_and_is_never_late(at_s, interval_s):
    for _ in range(6):
        before_s, at_s = at_s, next_in_phase(at_s, interval_s)
        assert 0.799 * interval_s < at_s - before_s < 1.001 * interval_s
    assert at_s / interval_s == pytest.approx(round(at_s / interval_s), abs=1e-3)
