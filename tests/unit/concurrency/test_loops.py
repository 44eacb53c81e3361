"""The periodic and the on-demand form of a loop."""

import itertools
import threading
import time

from headwater.concurrency.loops import End, LoopThreads, Restart
from headwater.errors import TerminalError, Unavailable
from tests.support.processes import eventually


def test_a_periodic_check_is_woken_and_stopped_within_its_pause():
    loops, wake, calls = LoopThreads(), threading.Event(), []

    def check():
        calls.append("check")
        if len(calls) == 1:
            wake.set()  # during a check

    loops.every("it", check, Restart(), 3600, wake, lambda: calls.append("end"))
    wake.set()
    eventually(lambda: len(calls) == 2, 30, "both wake-ups are served")
    loops.stop(30)
    assert calls == ["check", "check", "end"]


def test_a_check_chooses_its_next_pause():
    loops, pauses = LoopThreads(), [3600, 0.0]
    loops.every("it", pauses.pop, End(pauses.append), 0.0)
    eventually(lambda: not pauses, 30, "it has run twice")
    time.sleep(0.05)
    assert loops.running
    loops.stop(30)


def test_a_demand_while_the_loop_returns_is_not_lost():
    loops, lock, threads = LoopThreads(), threading.Lock(), []

    def demand():
        with lock:
            loops.on_demand("it", loop, Restart(), lock)

    def loop(_):
        threads.append(threading.current_thread())
        if len(threads) == 1:
            demand()

    demand()
    loops.join(30)
    assert threads == [threads[0]] * 2
    assert not threads[0].is_alive()
    demand()
    loops.join(30)
    loops.stop()
    demand()
    assert len(threads) == 3


def test_an_interrupted_start_leaves_one_thread_in_the_loop(monkeypatch):
    loops, lock, start, started, ran = LoopThreads(), threading.Lock(), LoopThreads.start, [], []

    def interrupted(*args):
        started.append(start(*args))
        if len(started) == 1:
            raise KeyboardInterrupt
        return started[-1]

    def loop(_):
        ran.append(threading.current_thread())

    monkeypatch.setattr(LoopThreads, "start", interrupted)
    with lock:
        try:
            loops.on_demand("it", loop, Restart(), lock)
        except KeyboardInterrupt:
            loops.on_demand("it", loop, Restart(), lock)
    loops.join(30)
    assert ran == [started[1]]


def test_each_type_of_error_has_its_own_back_off(monkeypatch):
    loops, waits, reports = LoopThreads(), [], []
    errors = itertools.chain([Unavailable("away")] * 4, [TerminalError("no")] * 4, [KeyError("x")])

    def loop(_):
        for error in errors:
            raise error

    monkeypatch.setattr(loops.stopping, "wait", waits.append)
    monkeypatch.setattr("headwater.concurrency.loops.jittered", float)
    loops.start("it", loop, Restart(reports.append, longest_s=3, longest_retry_s=1)).join(30)
    assert waits == [0.5, 1, 1, 1, 0.5, 1, 2, 3, 0.5]
    assert [type(each) for each in reports] == [TerminalError] * 4 + [Unavailable]
