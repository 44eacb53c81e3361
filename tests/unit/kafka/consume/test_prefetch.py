"""Reads give the same records with and without a prefetch, which only saves requests."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from itertools import chain, combinations

import pytest
from confluent_kafka import Message

from headwater import Config
from headwater.errors import CorruptData, Unprovable
from headwater.kafka import clients
from headwater.kafka.consume import prefetch
from headwater.kafka.consume.prefetch import PrefetchingPool, prefetching


class ListedLog(PrefetchingPool):
    """The same records in each partition. Offsets 4 and 9 are markers."""

    def __init__(self, tuning=clients.SCANS):
        super().__init__(Config(bootstrap_servers="nowhere:9092"), tuning)
        self.first, self.offsets, self.reads, self.damaged = 0, [0, 1, 2, 3, 5, 6, 7, 8], 0, None
        self.events = self.topic("events")

    def lend(self):
        self.reads += 1
        return nullcontext(self)

    def range(self, topic, partition):
        return self.first, self.offsets[-1] + 2

    def end(self, topic, partition):
        return self.range(topic, partition)[1]

    def pick(self, topic, partition, offsets):
        return ([Message(offset=at, value=b"x" * 1000)] for at in self.offsets if at in offsets)

    def scan(self, topic, partition, start, until):
        if start < self.first:
            raise Unprovable("deleted")
        if partition == self.damaged:
            raise CorruptData("a batch has a wrong checksum", "checksum")
        return self.pick(topic, partition, range(start, until or 100))

    def scan_many(self, topic, spans):
        for partition, span in spans.items():
            yield from ((partition, batch, False) for batch in self.scan(topic, partition, *span))
            yield partition, [], True

    def read(self, *span, partition=0):
        return [each.offset() for each in self.events.scan(partition, *span)]


@pytest.mark.parametrize(("most_bytes", "held"), [(1, 1), (3000, 3), (1 << 20, 10)])
def test_each_read_is_complete_however_much_fits(monkeypatch, most_bytes, held):
    monkeypatch.setattr(prefetch, "MOST_BYTES", most_bytes)
    log = ListedLog()
    with prefetching() as ahead:
        ahead.fetch(log.events, {0: (2, 8), 1: (2, 8)})
        assert sum(len(each.records) for each in ahead.spans.values()) == held
        for span in combinations(range(11), 2):
            expected = [at for at in log.offsets if at in range(*span)]
            assert log.read(*span) == log.read(*span, partition=1) == expected
            assert [each.offset() for each in chain(*log.events.pick(0, range(*span)))] == expected


def test_it_serves_only_its_block_its_thread_and_its_isolation_level():
    log, alike, undecided = ListedLog(), ListedLog(), ListedLog(clients.UNDECIDED)
    with prefetching() as ahead, ThreadPoolExecutor(1) as other:
        ahead.fetch(log.events, {0: (0, 10)})
        alike.offsets = undecided.offsets = [1]
        assert (alike.read(0, 10), alike.reads) == (log.offsets, 0)
        assert undecided.read(0, 10) == other.submit(alike.read, 0, 10).result() == [1]
    assert alike.read(0, 10) == [1]


def test_an_error_is_raised_by_the_read_of_its_own_partition():
    log = ListedLog()
    log.damaged = 1
    with prefetching() as ahead:
        for _ in range(2):
            ahead.fetch(log.events, dict.fromkeys(range(3), (0, 10)))
        assert log.reads == 1  # or a dead leader would be waited for again
        assert log.read(0, 10) == log.read(0, 10, partition=2) == log.offsets
        with pytest.raises(CorruptData):
            log.read(0, 10, partition=1)


def test_a_range_is_fixed_until_a_doubt_or_an_error():
    log = ListedLog()
    with prefetching() as ahead:
        ahead.fix_ranges(log.events, {0: (0, 4)})
        assert (log.events.range(0), log.read(2)) == ((0, 4), [2, 3])
        assert (log.events.end(0), log.read(7)) == (10, [7, 8])
        log.doubt_leaders()
        assert log.events.range(0) == (0, 10)
        ahead.fix_ranges(log.events, {0: (0, 4)})
        log.first = 2
        with pytest.raises(Unprovable):
            log.read(0)
        assert log.events.range(0) == (2, 10)
