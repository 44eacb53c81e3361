"""Threads that wait for acknowledgements at the same time."""

import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from headwater.concurrency.threads import wait_until
from headwater.config import Config
from headwater.producer.publish import publisher as module
from headwater.producer.publish.pending import InFlightRecords
from tests.support.metadata import cluster_metadata

LONG_S = 60


class SlowProducer:
    """Its first flush lasts until ``answered`` is set."""

    def __init__(self, *_, **__):
        self.entered, self.answered = threading.Event(), threading.Event()
        self.overlaps = 0

    def flush(self, timeout_s):
        if not self.entered.is_set():
            self.entered.set()
            self.answered.wait(LONG_S)
        elif not self.answered.is_set():
            self.overlaps += 1
        return 0

    poll = __len__ = lambda *_, **__: 0
    list_topics = staticmethod(cluster_metadata)


@pytest.fixture
def flushing(monkeypatch):
    """A publisher in which a thread flushes, its producer, and another thread."""
    producer = SlowProducer()
    monkeypatch.setattr(module.clients, "LastingProducer", lambda *_, **__: producer)
    publisher = module.Publisher(Config(bootstrap_servers="unused:9092"))
    with ThreadPoolExecutor(2) as threads:
        threads.submit(publisher.wait, producer.answered.is_set, LONG_S)
        assert producer.entered.wait(LONG_S)
        yield publisher, producer, threads
        producer.answered.set()
    monkeypatch.undo()
    publisher.close(0)


def test_one_thread_flushes_for_all(flushing, monkeypatch):
    publisher, producer, threads = flushing
    monkeypatch.setattr(module, "_STEP_S", LONG_S)
    asked = threading.Event()

    def done():
        is_done = producer.answered.is_set()
        asked.set()
        return is_done

    second = threads.submit(publisher.wait, done, LONG_S)
    assert asked.wait(LONG_S)
    producer.answered.set()
    assert second.result()
    assert producer.overlaps == 0


def test_a_flush_that_does_not_end_stops_no_other_thread(flushing):
    publisher, producer, _ = flushing
    assert publisher.wait(lambda: producer.overlaps > 0, LONG_S)


def sent_record():
    return InFlightRecords(Mock(), 0).add(b"hash", 1)


def sleeper(flushing, monkeypatch, record):
    """The future of a thread that waits for the record, and that no timeout wakes."""
    publisher, _, threads = flushing
    monkeypatch.setattr(module, "_STEP_S", LONG_S)
    waiting = threads.submit(publisher.wait, record.wait_is_over, LONG_S, record)
    assert wait_until(lambda: bool(publisher._sleeping), 0.001, LONG_S)
    return waiting


def test_an_acknowledged_record_does_not_wait_for_the_flush_to_end(flushing, monkeypatch):
    waiting = sleeper(flushing, monkeypatch, record := sent_record())
    record(None, Mock(offset=lambda: 7))
    assert waiting.result(LONG_S / 2)
    assert record.settled
    assert not flushing[1].answered.is_set()


def test_a_sleeping_thread_flushes_once_the_flushing_one_has_left(flushing, monkeypatch):
    waiting = sleeper(flushing, monkeypatch, sent_record())
    flushing[1].answered.set()
    assert waiting.result(LONG_S / 2) is False  # its flush finds that no report will come


def test_a_flush_that_does_not_end_stops_no_wait_for_a_record(flushing):
    publisher, producer, _ = flushing
    record = sent_record()
    assert publisher.wait(record.wait_is_over, LONG_S, record) is False
    assert producer.overlaps == 1


def test_a_wait_leaves_the_callback_of_a_record_in_place(flushing):
    record = sent_record()
    record.notify = notify = Mock()
    flushing[0].wait(record.wait_is_over, LONG_S, record)
    assert record.notify is notify
