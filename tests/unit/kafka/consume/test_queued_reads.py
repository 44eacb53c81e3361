"""Reads that queue for the readers of a distant Kafka."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from uuid import uuid4

import pytest

from headwater import Config, Unavailable
from headwater.concurrency.threads import CallCancelled
from headwater.errors import Unprovable
from headwater.kafka.consume import reader
from headwater.kafka.consume.queued_reads import QueuedReads
from tests.support.processes import eventually


class FakeLog:
    """Stands in for all readers. Partition `p` ends at `10 + p`; a record is its own address."""

    def __init__(self):
        self.requests, self.errors, self.silent, self.padding = [], [], set(), ""
        self.on_request = self.close = self.doubt_leaders = lambda: None

    def note(self, *request):
        self.requests.append(request)
        self.on_request()
        if self.errors:
            raise self.errors.pop(0)

    def told_firsts(self, topic, partitions):
        self.note("firsts", sorted(partitions))
        return {p: p for p in partitions}

    def reported_ends(self, topic, partitions):
        self.note("ends", sorted(partitions))
        return {p: 10 + p for p in partitions if p not in self.silent}

    def end(self, topic, partition):
        self.note("end", partition)
        return 10 + partition

    def scan(self, topic, partition, start, until):
        self.note("scan", partition, start, until)
        yield [f"{partition}:{at}" for at in range(start, until or 10 + partition)]

    def scan_many(self, topic, spans, patience_s):
        self.note("spans", dict(spans))
        for p, (start, until) in spans.items():
            for at in range(start, until):
                yield p, [f"{p}:{at}{self.padding}"], at == until - 1


@pytest.fixture
def log(monkeypatch):
    log = FakeLog()
    monkeypatch.setattr(reader, "Reader", lambda *_: log)
    monkeypatch.setattr(reader, "_STALLED_S", 30)
    return log


@pytest.fixture
def pool(log):
    with closing(reader.ReaderPool(Config(bootstrap_servers=f"{uuid4().hex}:1"), {})) as pool:
        pool._trips.is_distant = True
        yield pool


@pytest.fixture
def topic(pool):
    return pool.topic("events")


@pytest.fixture
def queue(pool, monkeypatch):
    """Queues calls in order while all readers are lent, then frees one. Returns their futures."""
    joined, join = threading.Semaphore(0), QueuedReads._join

    def counted_join(*args):
        group = join(*args)
        joined.release()
        return group

    def enqueue(call):
        future = threads.submit(call)
        assert joined.acquire(timeout=30)
        return future

    def queue(*calls):
        with pool.lend():
            return list(map(enqueue, calls))

    queue.one_more = enqueue
    monkeypatch.setattr(QueuedReads, "_join", counted_join)
    with ThreadPoolExecutor(16) as threads, pool.lend(), pool.lend():
        yield queue


def results(futures):
    return [each.result(30) for each in futures]


def scans(topic, *spans):
    return [partial(list, topic.scan(*span)) for span in spans]


def test_ends_take_one_request_and_each_caller_gets_its_own(log, topic, queue):
    calls = [partial(topic.end, p) for p in (0, 1, 1)] + [partial(topic.reported_ends, [1, 2])]
    assert results(queue(*calls)) == [10, 11, 11, {1: 11, 2: 12}]
    assert log.requests == [("ends", [0, 1, 2])]


def test_ranges_take_two(log, topic, queue):
    found = results(queue(*(partial(topic.range, p) for p in (1, 2, 2))))
    assert (found, len(log.requests)) == ([(1, 11), (2, 12), (2, 12)], 2)


def test_different_spans_of_a_partition_are_fetched_apart(log, topic, queue):
    found = results(queue(*scans(topic, (0, 1, 3), (0, 2, 3), (0, 1, 3), (1, 5, 6))))
    assert found == [["0:1", "0:2"], ["0:2"], ["0:1", "0:2"], ["1:5"]]
    assert len(log.requests) == 2 and ("spans", {0: (1, 3), 1: (5, 6)}) in log.requests


def test_a_scan_to_the_end_still_finds_a_short_log(log, topic, queue):
    assert results(queue(*scans(topic, (0, 9), (1, 11), (2, 50)))) == [["0:9"], [], []]
    assert len(log.requests) == 3 and ("scan", 2, 50, None) in log.requests


def test_a_large_span_is_scanned_alone(log, topic, queue):
    log.padding = "x" * (1 << 20)
    assert results(queue(*scans(topic, (0, 0, 2)))) == [["0:0", "0:1"]]


def test_a_call_never_joins_a_request_that_was_sent(log, topic, queue):
    is_sent, is_answered = threading.Event(), threading.Event()
    log.on_request = lambda: is_sent.set() or is_answered.wait(30)
    calls = queue(partial(topic.end, 0))
    assert is_sent.wait(30)
    calls.append(queue.one_more(partial(topic.end, 0)))
    is_answered.set()
    assert (results(calls), len(log.requests)) == ([10, 10], 2)


def test_another_topic_or_a_doubt_gets_its_own_request(log, pool, topic, queue):
    calls = partial(topic.end, 0), partial(pool.topic("index").end, 0)
    results(queue(*calls, lambda: pool.doubt_leaders() or topic.end(0)))
    assert len(log.requests) == 3


def test_a_silent_partition_is_asked_alone(log, topic, queue):
    log.silent = {1}
    assert results(queue(partial(topic.end, 0), partial(topic.end, 1))) == [10, 11]
    assert log.requests == [("ends", [0, 1]), ("end", 1)]


def test_a_silent_partition_stays_apart_until_it_has_answered(log, topic, queue):
    rounds = []
    for log.silent in {1}, set(), set():
        log.requests.clear()
        results(queue(*(partial(topic.end, p) for p in range(3))))
        rounds.append(sorted(asked for kind, asked in log.requests if kind == "ends"))
    assert rounds == [[[0, 1, 2]], [[0, 2], [1]], [[0, 1, 2]]]


@pytest.mark.parametrize("error", [Unavailable("no key"), Unprovable("deleted")])
def test_a_caller_does_not_get_the_error_of_another_partition(log, topic, queue, error):
    log.errors = [error]
    assert results(queue(*scans(topic, (0, 1, 2), (1, 1, 2)))) == [["0:1"], ["1:1"]]


def test_reads_time_out_together(log, pool, topic, queue):
    log.errors, pool.queued._timeout_s = [Unavailable("no answer")], 0
    errors = [each.exception(30) for each in queue(*scans(topic, (0, 1, 2), (1, 1, 2)))]
    assert (list(map(str, errors)), len(log.requests)) == (["no answer"] * 2, 1)


@pytest.mark.parametrize("error", [CallCancelled(), KeyboardInterrupt()])
def test_an_interrupted_leader_fails_no_other_call(log, topic, queue, error):
    log.errors = [error]
    first, *others = queue(*(partial(topic.end, p) for p in range(3)))
    assert (first.exception(30), results(others)) == (error, [11, 12])


@pytest.mark.parametrize("is_distant", [False, True])
def test_a_readers_borrower_reads_alone_as_do_all_near_kafka(log, pool, topic, is_distant):
    pool._trips.is_distant = is_distant
    with ThreadPoolExecutor(1) as other, ExitStack() as lent:
        for _ in range(3):
            lent.enter_context(pool.lend())
        other.submit(topic.end, 0)
        eventually(lambda: pool._waiting, 30, "it queues")
        assert topic.end(1) == 11
    assert log.requests == [("end", 1), ("ends", [0]) if is_distant else ("end", 0)]
