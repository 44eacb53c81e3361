"""Pools of readers and of threads: bounded, without deadlock, and empty when idle."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from headwater import Config, Unavailable
from headwater.concurrency import threads
from headwater.kafka.consume import reader
from tests.support.processes import eventually


@pytest.fixture
def connected(monkeypatch):
    """The readers that are open."""
    found = set()

    class CountedReader:
        def __init__(self, *_):
            found.add(self)

        def close(self):
            found.remove(self)

    monkeypatch.setattr(reader, "Reader", CountedReader)
    monkeypatch.setattr(reader, "_STALLED_S", 30)
    return found


def new_pool(**settings):
    return closing(reader.ReaderPool(Config(bootstrap_servers="none:1", **settings), {}))


def test_many_callers_queue_for_three_readers(connected):
    go = threading.Event()

    def read(_):
        with pool.lend() as lent:
            go.wait(30)
            return lent

    with new_pool() as pool, ThreadPoolExecutor(20) as callers:
        used = callers.map(read, range(20))
        eventually(lambda: len(pool._waiting) == 17, 30, "the others queue")
        go.set()
        assert len(set(used)) == 3
    assert not connected


def test_callers_that_have_all_readers_get_a_second_one(connected):
    together = threading.Barrier(3, timeout=20)

    def read(_):
        with pool.lend() as one:
            together.wait()
            assert not pool._idle
            with pool.lend() as two:
                together.wait()
                return one is not two

    with new_pool() as pool, ThreadPoolExecutor(3) as callers:
        assert all(callers.map(read, range(3), timeout=20))


def test_stalled_readers_are_added_to_up_to_a_limit(connected, monkeypatch):
    monkeypatch.setattr(reader, "_STALLED_S", 0.01)

    def read():
        with pool.lend():
            return True

    with new_pool(read_timeout=0.3) as pool, ThreadPoolExecutor(1) as other, ExitStack() as held:
        for _ in range(15):
            held.enter_context(pool.lend())
        assert other.submit(read).result()
        held.enter_context(pool.lend())
        assert isinstance(other.submit(read).exception(), Unavailable)


@pytest.mark.parametrize("kept", [0, 1])
def test_idle_readers_are_closed(connected, monkeypatch, kept):
    monkeypatch.setattr(reader, "_SPARE_IDLE_S", 0.02)
    monkeypatch.setattr(reader, "_USUAL_IDLE_S", 0.02)
    with new_pool() as pool:
        pool.kept = kept
        with pool.lend(), pool.lend(), pool.lend():
            assert len(connected) == 3
        eventually(lambda: not pool._loops._serving, 30, "the pool has shrunk")
        assert len(connected) == kept


def test_threads_are_bounded_and_end_when_idle(monkeypatch):
    monkeypatch.setattr(threads, "_IDLE_S", 0.01)
    elastic, go = threads.ElasticThreads(4, "test"), threading.Event()
    calls = [elastic.submit(lambda: go.wait(30) and threading.current_thread()) for _ in range(50)]
    go.set()
    used = {call.result(30) for call in calls}
    assert len(used) <= 4
    eventually(lambda: not any(each.is_alive() for each in used), 30, "they have ended")
    assert isinstance(elastic.submit(int, "x").exception(30), ValueError)
