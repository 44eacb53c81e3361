"""The waits between retries."""

import logging
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

from headwater.clock import back_off, back_offs
from headwater.errors import Unavailable
from streams.snapshots.partition import Bounds, Partition, Timing


def test_waits_double_up_to_the_longest():
    assert list(islice(back_offs(0.5, 3), 5)) == [0.5, 1, 2, 3, 3]
    assert [back_off(attempt, 0.5, 3) for attempt in (0, 1, 1025, 10**30)] == [0.5, 0.5, 3, 3]


def test_a_compactor_retries_a_partition_for_more_than_a_day(caplog):
    def unavailable(number):
        raise Unavailable("the partition has no leader")

    caplog.set_level(logging.CRITICAL, "headwater")
    with ThreadPoolExecutor(1) as pool:
        partition = Partition(0, 1, unavailable, None, pool, Timing(), Bounds.shared_by(1))
        for minute in range(2500):
            partition.tend(60.0 * minute)
            pool.submit(int).result()  # the attempt has ended
    assert partition.failures > 1100
