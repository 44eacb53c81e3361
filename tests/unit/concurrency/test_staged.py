"""Calls that share their waits."""

import asyncio
import threading
from contextvars import ContextVar
from types import SimpleNamespace

import pytest

from headwater.concurrency import staged
from headwater.concurrency.staged import (
    CALLS_PER_BATCH,
    CallBatcher,
    alone,
    apart,
    in_batch,
    shared,
)


class Broker:
    def __init__(self):
        self.requests = []

    def ask(self, partition, items):
        self.requests.append((partition, len(items)))
        if partition == "down":
            raise OSError(partition)
        return [2 * each for each in items]

    def doubling(self, number, partition=0):
        return (yield from shared(self.ask, partition, item=number))


@pytest.mark.parametrize("has_threads", [True, False])
def test_calls_share_a_request_for_each_partition_and_get_their_own_results(has_threads):
    broker = Broker()
    calls = (broker.doubling(n, n % 2) for n in range(CALLS_PER_BATCH + 4))
    outcomes = CallBatcher(has_threads=has_threads).together(calls)
    assert [each.result() for each in outcomes] == [2 * n for n in range(CALLS_PER_BATCH + 4)]
    assert sorted(broker.requests) == [(0, 2), (0, 128), (1, 2), (1, 128)]


def test_an_error_reaches_only_the_calls_of_its_request():
    broker = Broker()
    outcomes = CallBatcher().together(broker.doubling(1, each) for each in ("down", 0, "down"))
    assert [type(each.exception()) for each in outcomes] == [OSError, type(None), OSError]
    with pytest.raises(OSError, match="down"):
        alone(broker.doubling(1, "down"))


def test_a_lone_call_waits_for_no_other(monkeypatch):
    monkeypatch.setattr(staged, "_GATHER_S", 3600)
    runner = CallBatcher()
    assert [runner.submit(in_batch()).result(60) for _ in range(3)] == [False] * 3


def test_a_call_that_leaves_holds_up_no_other_and_keeps_its_context():
    name, ended = ContextVar("name"), threading.Event()

    def slow():
        name.set("slow")
        yield from apart()
        return ended.wait(60), name.get()

    def quick():
        name.set("quick")
        yield from in_batch()
        ended.set()

    assert CallBatcher().together([slow(), quick()])[0].result() == (True, "slow")


def test_tasks_that_come_during_a_batch_form_the_next_one(monkeypatch):
    monkeypatch.setattr(staged, "_GATHER_S", 3600)
    broker, runner, began, may_end = Broker(), CallBatcher(), threading.Event(), threading.Event()

    def first():
        began.set()
        yield may_end.wait(60)

    async def main():
        calls = asyncio.gather(*(runner.join(broker.doubling(n), "send") for n in range(20)))
        await asyncio.sleep(0)
        may_end.set()
        return await calls

    runner.submit(first())
    began.wait(60)
    assert asyncio.run(main()) == list(range(0, 40, 2))
    assert broker.requests == [(0, 20)]


@pytest.mark.parametrize(("work_s", "request_s", "size"), [(1 / 16, 0, 32), (1 / 1024, 30, 256)])
def test_batches_shrink_on_a_slow_machine_but_not_for_slow_brokers(
    monkeypatch, work_s, request_s, size
):
    passed, runner = [], CallBatcher()
    monkeypatch.setattr(staged, "time", SimpleNamespace(monotonic=lambda: sum(passed)))

    def ask(items):
        passed.append(request_s)
        return items

    def call():
        passed.append(work_s)
        yield from shared(ask, item=None)

    runner.together(call() for _ in range(100))
    assert runner.size == size
