"""Drivers run steps, whatever one of them does to its event loop or its thread."""

from __future__ import annotations

import asyncio
import gc
import threading
import weakref
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from headwater.concurrency.clock import suspended_clock
from headwater.log.lifecycle.step_marks import StepMarks
from headwater.node.background import DueTasks
from headwater.node.hosted import HostedAgent, kind_of
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import AgentSlot
from headwater.node.steps.drivers import AsyncStepDriver, ThreadStepDriver
from headwater.node.steps.watchdog import find_blocker
from tests.support.processes import eventually
from tests.support.wiring import new_slot


class Log:
    """Records the ends of steps; the next one follows at once, up to ``steps``."""

    def __init__(self, steps: int = 1) -> None:
        self.ended: list[tuple[str, Any, BaseException | None]] = []
        self._steps = steps

    def __call__(
        self, slot: AgentSlot, run: AgentRun, result: Any, problem: BaseException | None
    ) -> bool:
        if slot.end_step(run, 0.0) is None:
            return False
        self.ended.append((slot.agent_id, result, problem))
        return slot.steps < self._steps


NO_WAITS = SimpleNamespace(
    due_in_s=float,
    ends_slowdown=bool,
    has_inbox=lambda: True,
    begin=lambda: True,
    end=lambda r: r,
    end_async=lambda r: asyncio.sleep(0, r),
    is_deleted=False,
    is_cleaning=False,
    only_ends=False,
    calls_on_failure=False,
    undecided_clean_up=lambda: None,
)


class FakeSession(str):
    __slots__ = ("__weakref__",)
    epoch = version = size_bytes = 1
    ended, _blocked = True, None
    _step_marks = StepMarks()
    effect = SimpleNamespace(_returned_in_step=list, pending=list)


def hosted(agent_id: str, step: Callable[..., Any]) -> tuple[AgentSlot, AgentRun]:
    """An agent with this step, and its run."""
    made = type("Made", (HostedAgent,), {"step": step})
    slot = new_slot(agent_id, kind_of(made))
    run = AgentRun(FakeSession(agent_id), made, agent_id, NO_WAITS)
    if not slot.kind.is_async:
        run.handle = run.session
    assert slot.start_run(run)
    return slot, run


async def quick(self: HostedAgent, agent: str) -> str:
    await asyncio.sleep(0)
    return f"done {agent}"


def plain(self: HostedAgent, agent: str) -> str:
    return f"done {agent}"


def test_a_step_that_waits_for_a_thread_keeps_its_place():
    """The watchdog and each message schedule it again, and need no lock for that."""
    log, release = Log(), threading.Event()
    driver = ThreadStepDriver(log, 1)
    agents = [hosted(name, lambda self, agent: release.wait(60)) for name in "abcd"]
    for each in agents:
        driver.schedule(*each)
    eventually(lambda: agents[0][0].stepping, 10, "the only thread is busy")
    with driver._lock:
        (again := threading.Thread(target=driver.schedule, args=agents[1])).start()
        again.join(10)
        was_blocked = again.is_alive()
    again.join()
    release.set()
    eventually(lambda: len(log.ended) == 4, 10, "all steps")
    driver.stop()
    assert ([name for name, *_ in log.ended], was_blocked) == (list("abcd"), False)


def test_async_steps_follow_one_another() -> None:
    """The next step begins when one ends."""
    log = Log(steps=3)
    driver = AsyncStepDriver(log)
    driver.schedule(*hosted("a", quick))
    eventually(lambda: len(log.ended) == 3, 10, "three steps")
    assert log.ended == [("a", "done a", None)] * 3
    driver.stop()


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt, ValueError])
def test_no_step_ends_the_loop(error: type[BaseException]) -> None:
    """Whatever a step raises, the loop continues with the others."""

    async def bad(self: HostedAgent, agent: str) -> None:
        raise error

    log = Log()
    driver = AsyncStepDriver(log)
    driver.schedule(*hosted("bad", bad))
    driver.schedule(*hosted("good", quick))
    eventually(lambda: len(log.ended) == 2, 10, "both ended")
    assert isinstance({name: p for name, _, p in log.ended}["bad"], error)
    driver.stop()


async def exits(self: HostedAgent, agent: str) -> None:
    """Create a task that raises SystemExit."""

    async def exit_() -> None:
        raise SystemExit

    task = asyncio.create_task(exit_())
    await asyncio.wait([task])


async def stops(self: HostedAgent, agent: str) -> None:
    """Stop the loop that all agents share."""
    asyncio.get_running_loop().stop()


@pytest.mark.parametrize("bad", [exits, stops])
def test_no_task_of_a_step_ends_the_loop(bad: Callable[..., Any]) -> None:
    """Nor does a step that stops it."""
    log = Log()
    driver = AsyncStepDriver(log)
    driver.schedule(*hosted("bad", bad))
    eventually(lambda: len(log.ended) == 1, 10, "it has ended")
    driver.schedule(*hosted("good", quick))
    eventually(lambda: len(log.ended) == 2, 10, "the other agent continues")
    thread = driver.loop.thread
    driver.stop()
    eventually(lambda: not thread.is_alive(), 10, "the loop has ended")


def test_a_blocked_loop_is_replaced() -> None:
    """The other agents continue on a new loop. The step that blocks the old one may still end."""
    unblock = threading.Event()

    async def blocks(self: HostedAgent, agent: str) -> None:
        unblock.wait(30)

    log = Log()
    driver = AsyncStepDriver(log)
    blocker, run = hosted("blocker", blocks)
    driver.schedule(blocker, run)
    other = hosted("other", quick)
    eventually(lambda: driver.loop.delay_s > 0.1, 10, "the loop is delayed")
    old = driver.loop
    assert find_blocker([other[0], blocker], old.current_run()) == (blocker, [other[0]])
    driver.schedule(*other)
    driver.replace(run)
    driver.schedule(*other)
    eventually(
        lambda: [name for name, _, _ in log.ended] == ["other"], 10, "the other agent continues"
    )
    unblock.set()
    eventually(lambda: len(log.ended) == 2, 10, "the blocker has ended")
    eventually(lambda: not old.thread.is_alive(), 10, "the old loop has ended")
    assert len(log.ended) == 2  # and has begun nothing any more
    driver.stop()


def test_an_async_step_is_cancelled() -> None:
    """One that waits forever ends when its run is abandoned."""
    began, ended = threading.Event(), threading.Event()

    async def waits(self: HostedAgent, agent: str) -> None:
        try:
            began.set()
            await asyncio.sleep(60)
        finally:
            ended.set()

    driver = AsyncStepDriver(Log())
    slot, run = hosted("a", waits)
    driver.schedule(slot, run)
    assert began.wait(10)
    slot.abandon(error="late")
    driver.cancel(run)
    assert ended.wait(10)
    driver.stop()


def test_plain_steps_share_threads() -> None:
    """The number of threads is limited."""
    log = Log(steps=5)
    driver = ThreadStepDriver(log, 3)
    for number in range(20):
        driver.schedule(*hosted(f"a{number}", plain))
    eventually(lambda: len(log.ended) == 100, 20, "all steps")
    ours = [t for t in threading.enumerate() if t.name == "headwater-step"]
    assert len(ours) <= 3
    driver.stop()


def test_a_thread_that_hangs_is_replaced() -> None:
    """An abandoned step keeps its thread, and other steps do not wait for it."""
    began, unblock = threading.Event(), threading.Event()

    def hangs(self: HostedAgent, agent: str) -> None:
        began.set()
        unblock.wait(30)

    log = Log()
    driver = ThreadStepDriver(log, 1)
    slot, run = hosted("hangs", hangs)
    driver.schedule(slot, run)
    assert began.wait(10)
    driver.schedule(*hosted("other", plain))
    slot.abandon(error="late")
    driver.cancel(run)
    eventually(lambda: [n for n, _, _ in log.ended] == ["other"], 10, "the other agent continues")
    assert driver.stuck == 1
    unblock.set()
    eventually(lambda: driver.stuck == 0, 10, "the thread ends")
    assert len(log.ended) == 1
    driver.stop()


def test_a_long_step_does_not_delay_one_that_is_due_later() -> None:
    """Both wait for their time while the only thread is idle."""
    pool, first, second = DueTasks(2, "test-due"), threading.Event(), threading.Event()
    pool.schedule(0.0, lambda: first.set() or True)
    eventually(lambda: first.is_set() and pool._idle == 1, 10, "a thread is idle")
    with pool.lock:
        pool.schedule(0.0, lambda: second.wait(60))
        pool.schedule(suspended_clock() + 0.2, lambda: second.set() or True)
    assert second.wait(20)
    pool.stop()


def test_a_plain_step_that_raises_systemexit_has_failed() -> None:
    """Its thread continues with the next step."""

    def exits(self: HostedAgent, agent: str) -> None:
        raise SystemExit(3)

    log = Log()
    driver = ThreadStepDriver(log, 1)
    driver.schedule(*hosted("a", exits))
    driver.schedule(*hosted("b", plain))
    eventually(lambda: len(log.ended) == 2, 10, "both ended")
    driver.stop()


def test_a_step_that_blocks_in_a_task_of_its_own_is_found() -> None:
    """Else all other agents would be restarted again and again because of it."""
    unblock = threading.Event()

    async def wait() -> None:
        unblock.wait(30)

    async def blocks(self: HostedAgent, agent: str) -> None:
        await asyncio.gather(wait())

    driver = AsyncStepDriver(Log())
    blocker, run = hosted("blocker", blocks)
    driver.schedule(blocker, run)
    eventually(lambda: driver.loop.delay_s > 0.1, 10, "the loop is delayed")
    assert driver.loop.current_run() is run
    unblock.set()
    driver.stop()


@pytest.mark.parametrize(("make", "step"), [(AsyncStepDriver, quick), (None, plain)])
def test_the_state_of_an_agent_that_has_gone_is_released(make: Any, step: Any) -> None:
    """Though its next step would have been due in a year."""
    driver = make(Log()) if make else ThreadStepDriver(Log(), 1)
    slot, run = hosted("a", step)
    slot.next_step_s = suspended_clock() + 31_536_000
    driver.schedule(slot, run)
    eventually(lambda: run.timer is not None, 10, "it waits for its next step")
    gone = weakref.ref(run.session)
    slot.run = None
    driver.forget(run)
    run = None  # type: ignore[assignment]

    def released() -> bool:
        gc.collect()
        return gone() is None

    eventually(released, 10, "its state is released")
    driver.stop()


def test_an_agent_that_goes_while_its_next_step_is_scheduled_is_released(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The thread has just learned that the step is due in a year."""
    driver = ThreadStepDriver(Log(), 1)
    slot, run = hosted("a", plain)
    slot.next_step_s = suspended_clock() + 31_536_000
    gone = weakref.ref(run.session)
    schedule = driver._schedule
    forgets = threading.Thread(target=driver.forget, args=(run,))

    def leaves(due_s: float, slot: AgentSlot, run: AgentRun) -> None:
        if due_s:
            slot.run = None
            forgets.start()
            forgets.join(0.2)
        schedule(due_s, slot, run)

    monkeypatch.setattr(driver, "_schedule", leaves)
    driver.schedule(slot, run)
    run = None  # type: ignore[assignment]
    eventually(lambda: gc.collect() >= 0 and gone() is None, 10, "its state is released")
    driver.stop()


def test_a_thread_in_an_abandoned_step_is_replaced_whatever_came_meanwhile() -> None:
    """Commands such as VERIFY schedule an agent again during its step."""
    began, unblock = threading.Event(), threading.Event()

    def hangs(self: HostedAgent, agent: str) -> None:
        began.set()
        unblock.wait(30)

    log = Log()
    driver = ThreadStepDriver(log, 2)
    stuck = hosted("stuck", hangs)
    driver.schedule(*stuck)
    assert began.wait(10)
    driver.schedule(*stuck)
    driver.schedule(*hosted("other", plain))
    eventually(lambda: len(log.ended) == 1, 10, "the other agent has ended its step")
    stuck[0].abandon()
    driver.cancel(stuck[1])
    assert driver.stuck == 1
    unblock.set()
    driver.stop()


def test_calls_that_hang_on_threads_starve_no_other_agent() -> None:
    """Neither before the deadline of their step, nor after it."""
    unblock, began = threading.Event(), []

    def hang() -> None:
        began.append(1)
        unblock.wait(60)

    async def hangs(self: HostedAgent, agent: str) -> None:
        await asyncio.gather(*(asyncio.to_thread(hang) for _ in range(100)))

    async def sound(self: HostedAgent, agent: str) -> int:
        return await asyncio.get_running_loop().run_in_executor(None, int, "7")

    log = Log()
    driver = AsyncStepDriver(log)
    slot, run = hosted("hangs", hangs)
    driver.schedule(slot, run)
    try:
        eventually(lambda: len(began) == 32, 10, "its threads hang")
        driver.schedule(*hosted("sound", sound))
        eventually(lambda: log.ended == [("sound", 7, None)], 10, "the other agent continues")
        assert driver.threads.stuck == len(began) == 32
    finally:
        unblock.set()
    eventually(lambda: driver.threads.stuck == 0 and len(began) == 100, 10, "the threads end")
    driver.stop()
