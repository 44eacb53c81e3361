"""Loops on a Harness. A loop's step runs on a thread or task of its own, and hands the turn back
while it waits for a message. The fleet waits while it runs, so only one of the two is ever active.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextvars import copy_context
from itertools import count
from typing import Any, Protocol

from headwater.concurrency.threads import ElasticThreads, WakeUp
from headwater.config.levels import Level
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import AgentSlot
from headwater.node.steps.loop_call import LoopCall, LoopHost
from headwater.node.steps.observer import ObservedStep


class MemoryLoopHost(LoopHost, Protocol):
    """What a loop needs of its `MemoryNode`."""

    now_ms: Callable[[], int]

    def schedule(self, slot: AgentSlot, at_ms: float = ...) -> None:
        """Look at a slot at this time, or else in the next round."""


class LoopStep:
    """The step of a loop, from the call of its body until that ends."""

    def __init__(self, host: MemoryLoopHost, slot: AgentSlot, run: AgentRun) -> None:
        self.host, self.slot, self.run = host, slot, run
        self.is_waiting = False
        """Whether it has handed the turn back, and has not ended."""
        self.steps_left: Iterator[int] = count(0)
        """Counts down what is left of ``max_steps`` in the test's call. Negative beyond that."""
        self.is_exhausted = False
        """Whether it was interrupted for exceeding ``max_steps``."""
        self._resumed, self._handed_back = WakeUp(), WakeUp()

    @property
    def is_abandoned(self) -> bool:
        """Whether its result no longer counts."""
        return self.slot.run is not self.run or self.slot.gone


class ThreadLoopStep(LoopStep):
    """The step of a plain loop."""

    def __init__(self, host: MemoryLoopHost, slot: AgentSlot, run: AgentRun) -> None:
        super().__init__(host, slot, run)
        self._thread = ElasticThreads(1, "headwater-loop")
        self._call: Future[Any] | None = None

    def proceed(self) -> Any:
        """Let the loop run until it waits or ends. Returns or raises as a step that has ended."""
        if (call := self._call) is None:
            call = self._call = self._thread.submit(copy_context().run, self._step)
            call.add_done_callback(self._handed_back.set)
        else:
            self.is_waiting = False
            self._resumed.set()
        while not (self.is_waiting or call.done()):
            self._handed_back.wait()
        if self.is_waiting:
            return None
        self._thread.retire()
        return call.result()

    def _step(self) -> Any:
        with ObservedStep(self.run.session, self.slot.kind.name):
            return self.run.step()

    def hand_back(self) -> None:
        """On the loop's thread: wait for the next :meth:`proceed`."""
        self.is_waiting = True
        self._handed_back.set()
        while self.is_waiting:
            self._resumed.wait()


class TaskLoopStep(LoopStep):
    """The step of an async loop."""

    _task: asyncio.Task[Any] | None = None

    async def proceed(self) -> Any:
        """As :meth:`ThreadLoopStep.proceed`. A cancellation is passed on to the loop."""
        if (task := self._task) is None:
            task = self._task = asyncio.create_task(self._step())
            task.add_done_callback(self._handed_back.set)
        self.is_waiting = False
        self._resumed.set()
        try:
            await self._await_turn(task)
        except asyncio.CancelledError:
            task.cancel()
            await self._await_turn(task)
            raise
        return None if self.is_waiting else task.result()

    async def _await_turn(self, task: asyncio.Task[Any]) -> None:
        while not (self.is_waiting or task.done()):
            await self._handed_back.wait_async()

    async def _step(self) -> Any:
        with ObservedStep(self.run.session, self.slot.kind.name):
            return await self.run.step()

    async def hand_back(self) -> None:
        """In the loop's task: wait for the next :meth:`proceed`."""
        self.is_waiting = True
        self._handed_back.set()
        try:
            while self.is_waiting:
                await self._resumed.wait_async()
        except asyncio.CancelledError:  # its own timeout has expired during another agent's step
            self.host.schedule(self.slot)
            raise


class MemoryLoopCall(LoopCall):
    """Waits by the harness's clock, and counts each change and wait towards ``max_steps``."""

    def __init__(self, step: ThreadLoopStep | TaskLoopStep) -> None:
        super().__init__(step.host, step.slot, step.run)
        self._loop_step = step

    def note_progress(self) -> None:
        """See `LoopHooks`."""
        super().note_progress()
        self._renew_deadline()

    def _renew_deadline(self) -> None:
        """The slot's deadline is of the harness's clock, but calls take real time."""
        self._session._effects.progress_s = time.monotonic()

    def _pauses_after_change(self, level: Level, is_empty: bool) -> Iterator[float]:
        if not is_empty:
            self._renew_deadline()
        yield from super()._pauses_after_change(level, is_empty)
        self._spend()

    def _spend(self) -> None:
        if next(self._loop_step.steps_left) < 0:
            self._loop_step.is_exhausted = True
            self._interrupt()

    def wait_for_message(self, has_message: Callable[[], bool], timeout_s: float) -> bool:
        """See `LoopHooks`."""
        self._spend()
        if not (isinstance(step := self._loop_step, ThreadLoopStep) and self._idles(timeout_s)):
            return super().wait_for_message(has_message, timeout_s)
        with self._waiting(has_message, timeout_s) as is_over:
            end_ms = self._end_ms(timeout_s)
            while not (has_arrived := is_over()) and self._wakes_at(end_ms):
                step.hand_back()
        return has_arrived

    async def wait_for_message_async(
        self, has_message: Callable[[], bool], timeout_s: float
    ) -> bool:
        """See `LoopHooks`."""
        self._spend()
        if not (isinstance(step := self._loop_step, TaskLoopStep) and self._idles(timeout_s)):
            return await super().wait_for_message_async(has_message, timeout_s)
        with self._waiting(has_message, timeout_s) as is_over:
            end_ms = self._end_ms(timeout_s)
            while not (has_arrived := is_over()) and self._wakes_at(end_ms):
                await step.hand_back()
        return has_arrived

    def _end_ms(self, timeout_s: float) -> float:
        return self._loop_step.host.now_ms() + max(1.0, round(timeout_s * 1000, 0))

    def _wakes_at(self, end_ms: float) -> bool:
        """Have the loop proceed at this time at the latest; False if that has come."""
        host = self._loop_step.host
        if host.now_ms() >= end_ms:
            return False
        host.schedule(self._slot, end_ms)
        return True
