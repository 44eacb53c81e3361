"""The order of an async function's parallel tasks.

They get their results one at a time, in the order in which the calls ended, and each runs as far as
it can before the next. So a replay interleaves them as the first run did.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Any, TypeVar

from headwater.functions.call_sites import clean_up_tasks_of
from headwater.functions.checks.profiling import unwatched
from headwater.producer.limits.tickets import Ticket

T = TypeVar("T")

_TICKS = 10
"""The rounds of the event loop that a result needs to pass nested groups, locks and queues."""
_POLL_S, _FEWEST_POLLS = 0.01, 5
_SLICE_S = 0.002

DeliveryOrder = tuple[int, int]
"""A call's end in ms, and 0 for its result. Higher numbers are the other events that follow it."""

_put_off: set[object] = set()
"""The tasks whose cancellation waits for their next ``await``."""


@dataclass(slots=True)
class BusyTask:
    """A task during its call, or during all its undo calls."""

    undoes: bool
    changed: asyncio.Future[None] = field(default_factory=asyncio.Future)
    missing: Callable[[], int] = lambda: 0
    """The records that it waits for, which other tasks have to come to."""
    awaits_permit: bool = False
    tickets: set[Ticket] = field(default_factory=set)
    """Of the limits that the called code itself uses. Any thread adds to it: iterate a copy."""
    sweep_at: int = 0
    """The number of tickets at which the ended ones are dropped."""
    context: Context = field(default_factory=copy_context)

    def lacks_records(self) -> bool:
        """Whether it waits for records, so that any other task may be blocking it."""
        return self.missing() > 0

    def wait_for(self, missing: Callable[[], int]) -> None:
        """Let `Branches.settle` look at it again."""
        if not self.changed.done():
            self.changed.set_result(None)
            self.changed, self.missing = asyncio.Future(), missing


_own: ContextVar[BusyTask | None] = ContextVar("headwater_busy_task", default=None)
"""Also for the tasks and threads that work for it."""


def note_ticket(ticket: Ticket) -> None:
    """A running call asks for a permit, on any thread."""
    if (busy := _own.get()) and not busy.changed.get_loop().is_closed():
        if len(busy.tickets) >= busy.sweep_at:
            busy.tickets.difference_update([each for each in busy.tickets.copy() if each.is_ended])
            busy.sweep_at = 2 * len(busy.tickets)
        busy.tickets.add(ticket)
        busy.changed.get_loop().call_soon_threadsafe(lambda: busy.wait_for(busy.missing))


class Branches:
    """For one run of a function. Until it ``is_parallel``, only :meth:`complete` waits."""

    def __init__(self, patience_s: float, *, is_async: bool) -> None:
        self.is_parallel, self._is_async = False, is_async
        self.running: set[asyncio.Task[Any]] = set()
        self._busy: dict[object, BusyTask] = {}
        self._patience_s = patience_s
        self.excused_until_s = 0.0
        """Until this time, no task is late for its records."""
        self._results: list[tuple[DeliveryOrder, int, asyncio.Future[None], Callable[[], int]]] = []
        self._last: DeliveryOrder = (0, 0)
        self._count = 0
        self._delivery: asyncio.Task[None] | None = None
        self._idle: set[object] = set()
        """The tasks that will not come to a recorded call by themselves."""
        self._gate = asyncio.Lock()
        self._yields_s = time.monotonic() + _SLICE_S

    def expect_parallel(self) -> None:
        """In the function's own task, before it replays parallel calls."""
        self.is_parallel = True
        self._idle.update(asyncio.all_tasks())

    async def complete(self, work: Coroutine[Any, Any, T]) -> T:
        """Await a call. A failed sibling does not interrupt it."""
        if not self._is_async:
            return await unwatched(work)
        self.running.add(task := asyncio.create_task(work))
        task.add_done_callback(self.running.discard)
        return await uninterrupted(task)

    async def share_loop(self) -> None:
        """After a record is replayed, since a long rerun must not block the node's event loop.
        Parallel tasks yield for each result anyway, and their order must not depend on the time.
        """
        if self._is_async and not self.is_parallel and time.monotonic() >= self._yields_s:
            await asyncio.sleep(0)
            self._yields_s = time.monotonic() + _SLICE_S

    async def let_tasks_begin(self) -> None:
        """A task that was just created makes its first call."""
        if self._is_async:
            await pass_ticks(2)

    def next_order(self) -> DeliveryOrder:
        """The place of an event that happens now, other than a call's result."""
        self._last = self._last[0], self._last[1] + 1
        return self._last

    async def in_order(self, order: DeliveryOrder, missing: Callable[[], int]) -> None:
        """Wait for the turn of a result, and for the ``missing`` calls that began before it."""
        if self.is_parallel:
            ready, task = asyncio.get_running_loop().create_future(), asyncio.current_task()
            self._count += 1
            heappush(self._results, (order, self._count, ready, missing))
            self._delivering()
            self._idle.add(task)
            await uninterrupted(ready)
            self._idle.discard(task)
        self._last = max(self._last, order)

    async def drain(self) -> None:
        """Wait until all tasks have had the results that are known."""
        if self.is_parallel:
            await uninterrupted(self._delivering())

    async def catch_up(self, missing: Callable[[], int]) -> None:
        """:meth:`drain`, and wait for tasks that may yet come to the ``missing`` records."""
        await self.drain()
        if self.is_parallel and missing():
            waiting = asyncio.create_task(self._await_at_gate(missing))
            self._idle |= (tasks := {waiting, asyncio.current_task()})
            busy = _own.get() or BusyTask(undoes=False)
            busy.wait_for(missing)
            await uninterrupted(waiting)
            busy.missing = lambda: 0
            self._idle -= tasks
            await self.drain()

    async def _await_at_gate(self, missing: Callable[[], int]) -> None:
        async with self._gate:  # one task polls for all
            await self._await_others(missing)

    @contextmanager
    def busy(self, *, undoes: bool = False) -> Iterator[None]:
        """Surrounds a task's call, or all its undo calls, for :meth:`settle`."""
        if not self._is_async:
            yield
            return
        self._busy[task := asyncio.current_task()] = busy = BusyTask(undoes)
        _own.set(busy)
        try:
            yield
        finally:
            if _own.get() is busy:  # the collector may close a coroutine in any context
                _own.set(None)
            self._busy.pop(task).changed.set_result(None)

    @contextmanager
    def awaiting_permit(self) -> Iterator[None]:
        """Surrounds the wait of a call whose block was entered without a permit."""
        if not (self._is_async and (busy := _own.get())):
            yield
            return
        busy.awaits_permit = True
        busy.wait_for(lambda: 0)
        try:
            yield
        finally:
            busy.awaits_permit = False

    async def settle(
        self, *, undos: bool = True, ignores: Callable[[BusyTask], bool] = BusyTask.lacks_records
    ) -> None:
        """Wait until no call runs, and no task is about to make one.

        It ``ignores`` the tasks that the caller may be blocking.
        """
        while self.is_parallel:
            await self.drain()
            tasks = (each for each in self._busy.values() if undos or not each.undoes)
            if not (busy := [each.changed for each in tasks if not ignores(each)]):
                return
            for each in busy:
                await uninterrupted(each)

    def _delivering(self) -> asyncio.Task[None]:
        if self._delivery is None or self._delivery.done():
            self._delivery = asyncio.create_task(self._deliver())
            self._delivery.add_done_callback(self._end_delivery)
        return self._delivery

    def _end_delivery(self, delivery: asyncio.Task[None]) -> None:
        """An event loop that ends cancels all its tasks, and waits for them."""
        while delivery.cancelled() and self._results:
            self._results.pop()[2].cancel()

    async def _deliver(self) -> None:
        await pass_ticks()
        while self._results:
            await self._await_others(lambda: self._results[0][3]())  # noqa: PLW0108 - it changes
            heappop(self._results)[2].set_result(None)
            await pass_ticks()

    async def _await_others(self, missing: Callable[[], int]) -> None:
        """A task may wait for something else before its call, such as a permit."""
        before, polls, since_s = 0, 0, 0.0
        while left := missing():
            if left != before:
                before, polls, since_s = left, 0, time.monotonic()
            others = asyncio.all_tasks() - self._idle - {asyncio.current_task()}
            is_late = time.monotonic() > max(since_s, self.excused_until_s) + self._patience_s
            if polls >= _FEWEST_POLLS and (not others or is_late):
                return
            await asyncio.sleep(_POLL_S)
            await pass_ticks()
            polls += 1


async def pass_ticks(count: int = _TICKS) -> None:
    """Let the other tasks of the event loop run."""
    for _ in range(count):
        await asyncio.sleep(0)


async def uninterrupted[T](future: asyncio.Future[T]) -> T:
    """Put off the caller's cancellation until its next wait, so that it can register an undo."""
    was_cancelled = False
    while not future.done():
        try:
            await asyncio.shield(future)
        except asyncio.CancelledError:
            was_cancelled = True
            _put_off.add(asyncio.current_task())  # so `catch_up` sees that its call is barred
    if was_cancelled:
        put_off_cancellation(asyncio.current_task())
    return future.result()


def put_off_cancellation(task: Any) -> None:
    """The running task has caught its ``CancelledError``, and gets it again at its next wait."""
    _put_off.add(task)
    task.get_loop().call_soon(_cancel_again, task)


def is_cancelled(task: Any) -> bool:
    """Whether a cancellation of the task was put off, and has not been withdrawn."""
    return task in _put_off and task.cancelling() > 0


def _cancel_again(task: Any) -> None:
    """A late cancellation must not reach the tasks that clean-up code has started meanwhile."""
    if (started := clean_up_tasks_of(task)) and not task.done():
        _cancel_after(task, started)
        return
    _put_off.discard(task)
    if task.cancelling() and task.cancel():  # else `asyncio.timeout` has taken it back
        task.uncancel()


def _cancel_after(task: Any, started: list[asyncio.Task[Any]]) -> None:
    """Try again after the task's next step, or once ``started`` have ended without waking it."""

    def after_step(_: object) -> None:
        watcher.cancel()
        _cancel_again(task)

    async def after_clean_up() -> None:
        await asyncio.wait(started)
        await pass_ticks()
        if waiter.remove_done_callback(after_step):
            _cancel_again(task)

    watcher = asyncio.create_task(after_clean_up(), context=Context())
    waiter = task._fut_waiter or asyncio.gather()  # `sleep(0)` has none, and this future is done
    waiter.add_done_callback(after_step)  # the task's own callback runs first
