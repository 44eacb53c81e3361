"""A node's background threads: which errors are retried, and which end the node."""

from __future__ import annotations

import threading

import pytest

from headwater.concurrency.loops import LoopThreads
from headwater.errors import Unavailable
from headwater.node.background import TaskPool
from tests.support.processes import eventually


def test_a_loop_restarts_after_a_retryable_error() -> None:
    runs: list[int] = []
    threads = LoopThreads(lambda name, error: pytest.fail(f"{name}: {error}"))

    def loop(stop: threading.Event) -> None:
        runs.append(1)
        if len(runs) < 2:
            raise Unavailable("no answer")
        stop.wait()

    threads.start("reader", loop)
    eventually(lambda: len(runs) == 2, 10, "the loop runs again")
    threads.stop()


@pytest.mark.parametrize("error", [KeyError("x"), SystemExit(1)])
def test_a_loop_that_fails_is_reported(error: BaseException) -> None:
    failures: list[tuple[str, BaseException]] = []
    threads = LoopThreads(lambda name, cause: failures.append((name, cause)))

    def loop(stop: threading.Event) -> None:
        raise error

    threads.start("watchdog", loop)
    eventually(lambda: bool(failures), 10, "the failure is reported")
    assert failures == [("watchdog", error)]
    threads.stop()


def test_only_retryable_errors_of_tasks_are_retried() -> None:
    """No error ends the pool."""
    pool = TaskPool(2)
    tries: list[str] = []

    def flaky() -> None:
        tries.append("flaky")
        if tries.count("flaky") < 2:
            raise Unavailable("no answer")

    def broken() -> None:
        tries.append("broken")
        raise KeyError("x")

    pool.submit(broken)
    pool.submit(flaky)
    eventually(lambda: tries.count("flaky") == 2, 10, "the task runs again")
    assert tries.count("broken") == 1
    done: list[int] = []
    assert pool.run_all([lambda n=n: done.append(n) for n in range(50)], 10)  # type: ignore[misc]
    assert sorted(done) == list(range(50))
    pool.stop()


def test_run_all_does_not_wait_for_tasks_that_hang() -> None:
    pool, gate = TaskPool(1), threading.Event()
    assert not pool.run_all([lambda: gate.wait(30)], 0.1)
    gate.set()
    pool.stop()
