"""Drivers that call the agents' steps: async ones on an event loop, plain ones on threads.

An event loop that a step blocks can be replaced, and so is a thread whose step was abandoned.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop
from typing import Any, TypeVar
from weakref import WeakKeyDictionary, ref

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.threads import ElasticThreads, complete
from headwater.node.background import DueTasks
from headwater.node.hosted import AgentKind
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import NEVER, AgentSlot
from headwater.node.steps.observer import ObservedStep
from headwater.process.program import end_forked_process
from headwater.producer.messages.session_inbox import on_node_loop
from headwater.producer.steps.waits import StepWaits

log = logging.getLogger("headwater.node")

T = TypeVar("T")

_TICK_S, _IDLE_TICK_S = 0.05, 0.5
_BLOCKED_S = 0.25
_THREADS_OF_RUN = _OWN_THREADS = 32
_MOST_WAITING = 2000
"""While so many threads wait in steps, their kinds begin no further step."""
MOST_LOOPS = 1000
"""The most plain loops that run at once. Their threads do not count towards the limit of steps."""
_RUN: ContextVar[AgentRun | None] = ContextVar("headwater_run", default=None)

OnStepEnd = Callable[[AgentSlot, AgentRun, Any, BaseException | None], bool]
"""Called with the result or the error of a step; returns whether to schedule the next one."""


@dataclass(slots=True)
class _RunCalls:
    waiting: deque[tuple[Future[Any], Callable[[], Any]]] = field(default_factory=deque)
    running: int = 0


class RunThreads(ThreadPoolExecutor):
    """The default executor of the steps' event loop; asyncio demands this base class.

    Its limit of threads is for each run of an agent. With one for all, calls that hang would keep
    the calls of every other agent from beginning.
    """

    def __init__(self) -> None:
        super().__init__()
        self._pool = ElasticThreads(sys.maxsize, "headwater-step-call")
        self._lock = SafeLock()
        self._calls: dict[AgentRun | None, _RunCalls] = {}

    @property
    def stuck(self) -> int:
        """The number of threads that are still in a call of a run that has ended."""
        with self._lock:
            return sum(c.running for run, c in self._calls.items() if run and run.session.ended)

    def has_calls(self, run: AgentRun) -> bool:
        """Whether a thread is in a call of this run."""
        return run in self._calls

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Make a call as soon as the caller's run has a thread to spare."""
        future: Future[T] = Future()
        run = _RUN.get()
        with self._lock:
            calls = self._calls.get(run) or _RunCalls()
            if calls.running < _THREADS_OF_RUN:
                self._pool.submit(self._work, run, calls)  # first: it raises if no thread starts
                calls.running += 1
            calls.waiting.append((future, partial(fn, *args, **kwargs)))
            self._calls[run] = calls
        return future

    def _work(self, run: AgentRun | None, calls: _RunCalls) -> None:
        while True:
            with self._lock:
                if not calls.waiting:
                    calls.running -= 1
                    if not calls.running:
                        del self._calls[run]
                    return
                future, call = calls.waiting.popleft()
            complete(future, call)()


class StepLoop:
    """An event loop on its own thread, which measures its delay."""

    def __init__(
        self,
        on_end: OnStepEnd,
        schedule: Callable[[AgentSlot, AgentRun], None],
        threads: RunThreads,
        number: int,
    ) -> None:
        self._on_end = on_end
        self._schedule_next = schedule
        self._loop = asyncio.new_event_loop()
        self._loop.set_task_factory(self._make_task)
        self._loop.set_default_executor(threads)
        self._runs: WeakKeyDictionary[asyncio.Task[Any], ref[AgentRun]] = WeakKeyDictionary()
        """The run of each task, including tasks that a step has started. A run's session refers
        to its last task, so a strong value would keep both for ever."""
        self._tick_due_s = suspended_clock() + _TICK_S
        self._idle_tick: asyncio.TimerHandle | None = None
        self._longest_delay_s = 0.0
        self._arriving: deque[tuple[AgentSlot, AgentRun]] = deque()
        self._retired = self._ended = self._called = False
        self._kept: Collection[AgentRun] = ()
        self._pid = os.getpid()
        self.thread = threading.Thread(
            target=self._run, name=f"headwater-steps-{number}", daemon=True
        )
        self.thread.start()

    def schedule(self, slot: AgentSlot, run: AgentRun) -> None:
        """Begin a step when it is due. Thread-safe."""
        if threading.current_thread() is self.thread:
            self._loop.call_soon(self._schedule, slot, run)
        else:
            # One call for many: each wakes the loop's thread, which takes the interpreter lock.
            self._arriving.append((slot, run))
            if not self._called:
                self._called = True
                call_in(self._loop, self._schedule_arrived)

    def _schedule_arrived(self) -> None:
        self._called = False  # first: what arrives from now on has a call of its own
        for _ in range(len(self._arriving)):
            self._schedule(*self._arriving.popleft())

    @property
    def delay_s(self) -> float:
        """The loop's present delay."""
        return max(0.0, suspended_clock() - self._tick_due_s)

    @property
    def is_blocked(self) -> bool:
        """Whether it is delayed by more than load explains."""
        return self.delay_s > _BLOCKED_S

    def ignore_suspension(self, seconds: float) -> None:
        """Do not count this time as delay, since the whole process was suspended."""
        self._tick_due_s += seconds

    def longest_delay_s(self) -> float:
        """The longest delay since the last call."""
        longest, self._longest_delay_s = max(self._longest_delay_s, self.delay_s), 0.0
        return longest

    def current_run(self) -> AgentRun | None:
        """The run whose step, or a task of it, runs now, and blocks the loop if that is delayed."""
        task = asyncio.current_task(self._loop)
        run = None if task is None else self._runs.get(task)
        return None if run is None else run()

    def _make_task(
        self, loop: asyncio.AbstractEventLoop, work: Any, **options: Any
    ) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = asyncio.Task(work, loop=loop, **options)
        if (run := _RUN.get(None)) is not None:
            self._runs[task] = ref(run)
        return task

    def forget(self, runs: Sequence[AgentRun]) -> None:
        """These runs begin no more steps. Thread-safe."""
        call_in(self._loop, _cancel_timers, runs)

    def retire(self, kept: Collection[AgentRun]) -> None:
        """Begin no more steps. Once the steps of ``kept`` have ended or are abandoned, cancel all
        tasks and end the loop. Not before: their calls may depend on any task.
        """
        self._kept, self._retired = kept, True
        call_in(self._loop, self._wind_down)

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._tick()
        while not self._ended:
            try:
                self._loop.run_forever()  # until _end, or until a task raises SystemExit
            except BaseException:
                log.exception("a task of a step's event loop failed; the loop continues")
        self._loop.close()

    def _tick(self, may_idle: bool = False) -> None:
        end_forked_process(self._pid, None)  # a child whose step awaits something
        now_s = suspended_clock()
        self._longest_delay_s = max(self._longest_delay_s, now_s - self._tick_due_s)
        is_idle = may_idle and all(task.done() for task in self._runs)  # none could block the loop
        pause_s = _IDLE_TICK_S if is_idle else _TICK_S
        self._tick_due_s = now_s + pause_s
        timer = self._loop.call_later(pause_s, self._tick, True)
        self._idle_tick = timer if is_idle else None

    def _schedule(self, slot: AgentSlot, run: AgentRun) -> None:
        if self._retired:
            return
        if run.timer is not None:
            run.timer.cancel()
            run.timer = None
        wait_s = slot.begin_step(run) if run.cycle.has_inbox() else NEVER
        if wait_s == 0:
            if self._idle_tick is not None:
                self._idle_tick.cancel()
                self._tick()
            run.waits = waits = StepWaits(run.session)
            run.task = self._loop.create_task(self._step(slot, run, waits))
            self._runs[run.task] = ref(run)
        elif wait_s < NEVER:
            run.timer = self._loop.call_later(wait_s, self._schedule, slot, run)

    async def _step(self, slot: AgentSlot, run: AgentRun, waits: StepWaits) -> None:
        result, problem = None, None
        _RUN.set(run)
        on_node_loop.set(True)
        try:
            with waits, ObservedStep(run.session, slot.kind.name):
                result = await run.step()
        except BaseException as error:  # noqa: BLE001 - SystemExit must not end the loop either
            problem = error
        end_forked_process(self._pid, problem)
        run.task, run.waits = None, None if waits.has_returned else waits
        if self._on_end(slot, run, result, problem):
            self._schedule_next(slot, run)
        if self._retired:
            self._wind_down()

    def _wind_down(self) -> None:
        others = asyncio.all_tasks(self._loop) - {asyncio.current_task(self._loop)}
        if not any(run.task in others and not run.interrupted for run in self._kept):
            _cancel(others)
            # Cancelled tasks run once more, to handle the cancellation.
            self._loop.call_later(_TICK_S, self._end)

    def _end(self) -> None:
        self._ended = True
        self._loop.stop()


class AsyncStepDriver:
    """Runs async steps on ``loop``. Loops that were replaced only finish steps that had begun
    there.
    """

    def __init__(self, on_end: OnStepEnd) -> None:
        self._on_end = on_end
        self.replaced = 0
        self.threads = RunThreads()
        self.loop = StepLoop(on_end, self.schedule, self.threads, 0)

    def schedule(self, slot: AgentSlot, run: AgentRun) -> None:
        """Begin a step when it is due. Thread-safe."""
        self.loop.schedule(slot, run)

    def cancel(self, *runs: AgentRun) -> None:
        """Cancel the steps of abandoned runs."""
        tasks = [task for run in runs if (task := run.task) is not None]
        # One call for each loop: every call wakes its thread, which takes the interpreter lock.
        for loop in {task.get_loop() for task in tasks}:
            call_in(loop, _cancel, [task for task in tasks if task.get_loop() is loop])

    def forget(self, *runs: AgentRun) -> None:
        """These runs begin no more steps: release their states, whenever the next was due."""
        self.loop.forget(runs)

    def replace(self, *kept: AgentRun) -> None:
        """Start a new loop, and leave the old one to the steps of ``kept``."""
        old = self.loop
        self.replaced += 1
        self.loop = StepLoop(self._on_end, self.schedule, self.threads, self.replaced)
        old.retire(kept)

    def stop(self) -> None:
        """Begin no more steps, and cancel those in progress."""
        self.loop.retire(())


def _cancel(tasks: Iterable[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()


def _cancel_timers(runs: Iterable[AgentRun]) -> None:
    for run in runs:
        if run.timer is not None:
            run.timer.cancel()
            run.timer = None


def call_in(loop: asyncio.AbstractEventLoop, call: Callable[..., object], *args: Any) -> None:
    """Call a function in another thread's event loop, unless the loop has ended."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(call, *args)


class StepThreads(DueTasks):
    """A free thread goes to the kind with the fewest steps in progress. Among several plain
    ``kinds``, one whose queue could take all threads leaves the last one to the others.
    """

    def __init__(
        self, limit: int, name: str, lock: SafeLock, kinds: Iterable[AgentKind] = ()
    ) -> None:
        super().__init__(limit, name, lock)
        plain = [each for each in kinds if not each.is_async]
        queued = (each for each in plain if each.max_running or each.max_running_per_label)
        large = {each.name for each in queued if (each.max_running or NEVER) > limit}
        self._leaving_one = large if len(plain) > 1 and limit > 2 else set()
        self.kind_of: dict[int, str] = {}
        """Of each task that has not begun."""
        self.busy: dict[threading.Thread, str] = {}
        """The kind that each thread works for, unless its step hangs or waits."""
        self._waiting: Counter[str] = Counter()
        self._ready: defaultdict[str, OrderedDict[int, None]] = defaultdict(OrderedDict)
        """The kind that was served last comes last."""

    def add(self, kind: str, due_s: float, task: Callable[[], bool]) -> int:
        """Schedule a task of a kind; a ``due_s`` of 0 means at once. Returns its number."""
        with self.lock:
            number = self.schedule(due_s, task)
            self.kind_of[number] = kind
            if not due_s:
                self._ready[kind][number] = None
            return number

    def is_in_line(self, kind: str, number: int) -> bool:
        """Whether a task only waits for a thread. Without the lock, False may be wrong."""
        return number in self._ready.get(kind, ())

    def cancel(self, number: int) -> None:
        """See `DueTasks`."""
        with self.lock:
            super().cancel(number)
            if (kind := self.kind_of.pop(number, None)) is not None:
                self._ready[kind].pop(number, None)

    @contextlib.contextmanager
    def spare_for(self, kind: str) -> Iterator[None]:
        """Within the block, in which a step only waits, another step may run in its place."""
        with self.lock:
            was_busy = self.busy.pop(threading.current_thread(), None)
            self._waiting[kind] += 1
        try:
            with self.spare_thread():
                yield
        finally:
            with self.lock:
                self._waiting[kind] -= 1
                if any(self._ready.values()):  # they may have been held back for this wait
                    self._call_thread()
                if was_busy is not None:
                    self.busy[threading.current_thread()] = was_busy

    def _run_next(self) -> bool:
        continues = super()._run_next()
        self.busy.pop(threading.current_thread(), None)
        return continues

    def _pop_due(self, now_s: float) -> Callable[[], bool] | None:
        while self._due and self._due[0][0] <= now_s:
            if (number := heappop(self._due)[1]) in self.kind_of:
                self._ready[self.kind_of[number]][number] = None
        busy = list(self.busy.values())
        counts = {kind: busy.count(kind) for kind, due in self._ready.items() if due}
        if self._spare >= _MOST_WAITING:  # not for other kinds, which these may be waiting for
            counts = {kind: count for kind, count in counts.items() if not self._waiting[kind]}
        if self._room + self._idle <= 0:
            counts = {k: n for k, n in counts.items() if not (n and k in self._leaving_one)}
        if not counts:
            return None
        kind = min(counts, key=counts.__getitem__)
        self._ready[kind] = due = self._ready.pop(kind)
        number, _ = due.popitem(last=False)
        self.busy[threading.current_thread()] = self.kind_of.pop(number)
        return self._tasks.pop(number)


class ThreadStepDriver:
    """Runs plain steps on up to ``limit`` threads, which are created as needed. Headwater's own
    steps have other threads, and so never wait for those of users.
    """

    def __init__(self, on_end: OnStepEnd, limit: int, kinds: Iterable[AgentKind] = ()) -> None:
        self._on_end = on_end
        self._lock = SafeLock()
        self._pool = StepThreads(limit, "headwater-step", self._lock, kinds)
        self._own_pool = StepThreads(_OWN_THREADS, "headwater-own-step", self._lock)
        self._stuck: set[AgentRun] = set()
        self._loops: set[AgentRun] = set()
        """The runs of loops that are in a step, unless that was abandoned."""
        self._pid = os.getpid()

    @property
    def stuck(self) -> int:
        """The number of threads that are still in an abandoned step."""
        return len(self._stuck)

    @property
    def is_at_loop_limit(self) -> bool:
        """Whether no further loop may begin."""
        return len(self._loops) >= MOST_LOOPS

    def schedule(self, slot: AgentSlot, run: AgentRun) -> None:
        """Begin a step when it is due. Thread-safe."""
        # The watchdog calls this for a whole backlog, and must not wait for the lock each time.
        if not self._pool_of(run).is_in_line(slot.kind.name, run.timer):
            self._schedule(0.0, slot, run)

    def cancel(self, *runs: AgentRun) -> None:
        """Replace the threads of abandoned steps, since threads cannot be cancelled."""
        with self._lock:
            for run in runs:
                if run.task is not None:  # else its step has just ended
                    self._stuck.add(run)
                    self._loops.discard(run)
                    self._pool_of(run).busy.pop(run.task, None)
                    self._pool_of(run).replace_thread()

    def forget(self, *runs: AgentRun) -> None:
        """These runs begin no more steps: release their states, whenever the next was due."""
        with self._lock:
            for run in runs:
                self._pool_of(run).cancel(run.timer)

    def stop(self) -> None:
        """Begin no more steps."""
        self._pool.stop()
        self._own_pool.stop()

    def _pool_of(self, run: AgentRun) -> StepThreads:
        return self._own_pool if run.is_built_in else self._pool

    def _schedule(self, due_s: float, slot: AgentSlot, run: AgentRun) -> None:
        with self._lock:
            pool = self._pool_of(run)
            if not pool.is_in_line(slot.kind.name, run.timer):  # else it keeps its place
                pool.cancel(run.timer)
                run.timer = pool.add(slot.kind.name, due_s, partial(self._step, slot, run))

    def _step(self, slot: AgentSlot, run: AgentRun) -> bool:
        """Run a step if one is due; False if its thread was replaced meanwhile."""
        is_loop = slot.kind.is_loop
        spare_thread = partial(self._pool_of(run).spare_for, slot.kind.name)
        # A loop gives its place in the pool away for its whole step, and not only for its waits.
        waits = StepWaits(run.session, contextlib.nullcontext if is_loop else spare_thread)
        with self._lock:
            wait_s = slot.begin_step(run, has_thread=not (is_loop and self.is_at_loop_limit))
            if wait_s == 0:  # else another thread may be in a step of this run
                run.task, run.waits = threading.current_thread(), waits
                if is_loop:
                    self._loops.add(run)
            elif wait_s < NEVER:  # under the same lock, or forget() could come in between
                self._schedule(suspended_clock() + wait_s, slot, run)
        if wait_s > 0:
            return True
        result, problem = None, None
        try:
            own_thread = spare_thread() if is_loop else contextlib.nullcontext()
            with own_thread, waits, ObservedStep(run.session, slot.kind.name):
                result = run.step()
        except BaseException as error:  # noqa: BLE001 - SystemExit is a failed step, too
            problem = error
        end_forked_process(self._pid, problem)
        with self._lock:
            run.task, run.waits = None, None if waits.has_returned else waits
            replaced = run in self._stuck
            self._stuck.discard(run)
            self._loops.discard(run)
        if self._on_end(slot, run, result, problem):
            self._schedule(0.0, slot, run)
        return not replaced
