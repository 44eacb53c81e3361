"""A deterministic scheduler and its virtual clock.

A simulated thread is a greenlet. It runs until it waits, or until the scheduler preempts it between
two statements. The seed decides which thread runs next, so a seed always gives the same execution.
Time passes only while all threads wait.
"""

from __future__ import annotations

import builtins
import heapq
import itertools
import random
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import log
from typing import Any, Protocol

import greenlet

EPOCH_S = 1_800_000_000.0
"""The wall clock at virtual time 0."""
START_S = 1000.0
NEVER = 1 << 60
SWITCH_S = 2e-6
"""What a context switch costs in virtual time."""
FOREVER_S = 1e9
BUSY_STATEMENTS = 5_000_000
"""A thread that runs so many without waiting once is taken for an endless loop."""
_pids = itertools.count(100)


class Deadlock(Exception):
    """Every thread waits, and no event is left that could wake one."""


class BusyLoop(Exception):
    """A thread runs without ever waiting."""


class ProcessDeath(BaseException):
    """Given to :meth:`Simulation.interrupt`, it kills the process instead of being raised."""

    def __init__(self, before: Callable[[], object]) -> None:
        super().__init__()
        self.before = before


class Client(Protocol):
    """A connection that ends with its process."""

    def die(self) -> None: ...


class Process:
    """Threads that are killed, suspended or disconnected together."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.pid = next(_pids)
        self.alive = True
        self.paused_until = 0.0
        self.cut_until = 0.0
        """Until then neither a broker nor another process can be reached."""
        self.side = 0
        """Where it is while the network is split."""
        self.clock_rate = 1.0
        """How many seconds its clocks count in one."""
        self.wall_error_s = 0.0
        """By how much its wall clock is fast."""
        self.suspended: list[Thread] = []
        self.clients: list[Client] = []

    def __repr__(self) -> str:
        return self.name


class Thread:
    """A thread of a simulated process."""

    __slots__ = (
        "__weakref__", "alarm", "blocked", "busy_s", "clock_reads", "greenlet", "hooks", "loop",
        "name", "number", "proc", "recent_reads", "run", "second_ends", "sentinels", "serial",
        "statements", "task", "woken",
    )  # fmt: skip

    def __init__(self, number: int, proc: Process, run: Callable[[], object], name: str) -> None:
        self.number, self.proc, self.run, self.name = number, proc, run, name
        self.greenlet: Any = None
        self.blocked = self.woken = False
        self.serial = 0
        """Counts waits, so that the timeout of an earlier one is recognised."""
        self.clock_reads = 0
        """How often it looked at a clock since it last waited."""
        self.recent_reads = self.busy_s = 0
        """The same in the present second, and how many seconds before had too many."""
        self.second_ends = 0.0
        self.statements = 0
        """How many it ran since it last waited."""
        self.sentinels: list[Any] = []
        """Locks that its end releases."""
        self.loop: Any = None
        self.task: Any = None
        self.hooks: Any = None, None
        """Its loop's for asynchronous generators. Greenlets share those of their real thread."""
        self.alarm: tuple[int, BaseException] | None = None
        """An exception, and how many statements before it strikes."""

    def __repr__(self) -> str:
        return f"{self.proc}/{self.name}#{self.number}"


class Simulation:
    """One execution. ``quantum`` is the mean number of statements between two preemptions, 0 for
    none; ``stall_p`` how likely a preempted thread then gets no processor for up to 10 seconds.
    """

    def __init__(
        self, seed: int | str, *, quantum: int = 0, stall_p: float = 0.0, active: bool = True
    ) -> None:
        self.active = active
        self.rng = random.Random(seed)
        self.rnd = self.rng.random
        self.quantum, self.stall_p = quantum, stall_p
        self.now = START_S
        self.current: Thread | None = None
        self.done = False
        self.hash = 0
        """Equal for equal executions."""
        self.switches = 0
        self.threads: list[Thread] = []
        self.processes: list[Process] = []
        self.split_until = 0.0
        """Until then processes of different sides cannot reach each other."""
        self.failure: tuple[Thread, BaseException] | None = None
        self._ready: list[Thread] = []
        self._events: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._serial = 0
        self._dealt = NEVER
        self._hub = greenlet.getcurrent()

    # Events.

    def at(self, when: float, call: Callable[..., object], *args: object) -> None:
        """Call it in the scheduler at a time. It must not wait."""
        self._serial += 1
        heapq.heappush(self._events, (when, self._serial, call, args))

    def after(self, delay: float, call: Callable[..., object], *args: object) -> None:
        """Call it in the scheduler after so many seconds. It must not wait."""
        self.at(self.now + delay, call, *args)

    # Threads.

    def spawn(self, proc: Process, run: Callable[[], object], name: str = "thread") -> Thread:
        """Start a thread."""
        thread = Thread(len(self.threads) + 1, proc, run, name)
        thread.greenlet = greenlet.greenlet(self._main, self._hub)
        self._ready.append(thread)
        self.threads.append(thread)  # a collected greenlet would run its `finally` blocks
        return thread

    def _main(self, thread: Thread) -> None:
        try:
            thread.run()
        except SystemExit:
            pass
        except BaseException as error:  # noqa: BLE001
            self.fail(thread, error)
        for lock in thread.sentinels:
            if lock.locked():
                lock.release()

    def fail(self, thread: Thread, error: BaseException) -> None:
        """An error has ended a thread: the execution stops."""
        self.failure = self.failure or (thread, error)
        self.done = True

    def fail_busy(self) -> None:
        """Report the thread that runs as one that never waits. Does not return."""
        thread = self.running()
        stack = "".join(traceback.format_stack(limit=12))
        self.fail(thread, BusyLoop(f"{thread} runs without waiting for anything:\n{stack}"))
        self._hub.switch()

    def running(self) -> Thread:
        """The thread that runs; the caller is one."""
        assert self.current is not None, "the scheduler itself cannot wait"
        return self.current

    def block(self, timeout: float | None = None, *, uninterruptible: bool = False) -> bool:
        """Wait to be woken; False after ``timeout``. Raises what a signal's handler raises."""
        thread = self.running()
        thread.serial += 1
        thread.blocked, thread.woken = True, False
        began = self.now
        if timeout is not None:
            self.after(max(timeout, 0.0), self._expire, thread, thread.serial)
        self._hub.switch()
        if self.now > began + 0.0005:
            thread.clock_reads = thread.statements = 0
        if thread.alarm is not None and thread.alarm[0] <= 0 and not uninterruptible:
            self._strike(thread)
        return thread.woken

    def sleep(self, seconds: float) -> None:
        """Wait for virtual time to pass."""
        self.block(seconds)

    def _expire(self, thread: Thread, serial: int) -> None:
        if thread.blocked and thread.serial == serial:
            thread.blocked = False
            self._ready.append(thread)

    def wake(self, thread: Thread) -> bool:
        """End a thread's wait; False if it did not wait."""
        if not thread.blocked:
            return False
        thread.blocked, thread.woken = False, True
        self._ready.append(thread)
        return True

    def interrupt(self, thread: Thread, error: BaseException, statements: int = 0) -> None:
        """Raise an error in a thread, as a signal's handler does, so many statements from now."""
        thread.alarm = (statements, error)
        if statements <= 0:
            self.wake(thread)

    def raise_pending(self) -> None:
        """Raise what a signal's handler raises, if one came during an uninterruptible wait."""
        thread = self.running()
        if thread.alarm is not None and thread.alarm[0] <= 0:
            self._strike(thread)

    def _strike(self, thread: Thread) -> None:
        assert thread.alarm is not None
        error, thread.alarm = thread.alarm[1], None
        if isinstance(error, ProcessDeath):
            error.before()
            self.die()
        self._deal(thread)
        try:
            raise error
        finally:
            del (
                error
            )  # as after a signal, the exception refers to this frame, and not this frame to it

    # Preemption.

    def preempt(self) -> None:
        """Between two statements of the thread that runs, once its quantum is used up."""
        thread = self.running()
        self._charge(thread)
        if thread.statements > BUSY_STATEMENTS:
            self.fail_busy()
        if thread.alarm is not None and thread.alarm[0] <= 0:
            self._strike(thread)
        elif self.rnd() < self.stall_p:
            self.block(10 ** (self.rnd() * 5 - 4))
        else:
            self._ready.append(thread)
            self._hub.switch()

    def _deal(self, thread: Thread) -> None:
        """Give it a quantum of statements."""
        global _left
        left = int(-self.quantum * log(1 - self.rnd())) if self.quantum else BUSY_STATEMENTS
        if thread.alarm is not None:
            left = min(left, max(thread.alarm[0], 0))
        self._dealt = _left = left

    def _charge(self, thread: Thread) -> None:
        ran = self._dealt - _left
        self._dealt = _left
        thread.statements += ran
        if thread.alarm is not None:
            thread.alarm = (thread.alarm[0] - ran, thread.alarm[1])

    # Processes.

    def process(self, name: str, run: Callable[[], object]) -> Process:
        """Start a process; ``run`` is what its main thread does."""
        proc = Process(name)
        self.processes.append(proc)
        self.spawn(proc, run, "main")
        return proc

    def kill(self, proc: Process) -> None:
        """As SIGKILL does."""
        proc.alive = False
        for client in proc.clients:
            client.die()

    def die(self) -> None:
        """Kill the process that runs. Does not return."""
        self.kill(self.running().proc)
        self._hub.switch()

    def apart_until(self, one: Process, other: Process) -> float:
        """Until when two processes cannot reach each other."""
        split_until = self.split_until if one.side != other.side else 0.0
        return max(one.cut_until, other.cut_until, split_until)

    def pause(self, proc: Process, seconds: float) -> None:
        """As SIGSTOP does, and SIGCONT afterwards."""
        proc.paused_until = max(proc.paused_until, self.now + seconds)
        self.at(proc.paused_until, self.resume, proc)

    def resume(self, proc: Process) -> None:
        """Let it run, unless another pause goes on."""
        if self.now >= proc.paused_until:
            self._ready += proc.suspended
            proc.suspended.clear()

    # The loop.

    def run(self, until: float) -> None:
        """Let things happen until a time, or until ``done``."""
        ready, events = self._ready, self._events
        while not self.done:
            if events and (events[0][0] <= self.now or not ready):
                if events[0][0] > until:
                    self.now = max(self.now, until)
                    return
                when, _, call, args = heapq.heappop(events)
                self.now = max(self.now, when)
                call(*args)
            elif ready:
                self._switch(self._next())
            else:
                raise Deadlock("every thread waits for another one")

    def _next(self) -> Thread:
        ready = self._ready
        if len(ready) > 1:
            i = int(self.rnd() * len(ready))
            ready[i], ready[-1] = ready[-1], ready[i]
        return ready.pop()

    def _switch(self, thread: Thread) -> None:
        global _left
        proc = thread.proc
        if not proc.alive:
            return
        if proc.paused_until > self.now:
            proc.suspended.append(thread)
            return
        self.switches += 1
        self.now += SWITCH_S
        self.hash = (self.hash * 1000003 ^ thread.number ^ int(self.now * 1e6)) & 0xFFFFFFFFFFFF
        self.current = thread
        self._deal(thread)
        set_running_loop(thread.loop)
        swap_task(thread.task)
        sys.set_asyncgen_hooks(*thread.hooks)
        # The first switch to a greenlet starts it with these arguments.
        thread.greenlet.switch(*(() if thread.greenlet else (thread,)))
        self._charge(thread)
        thread.loop, thread.hooks = get_running_loop(), sys.get_asyncgen_hooks()
        thread.task = swap_task(None)
        set_running_loop(None)
        _left = NEVER
        self.current = None

    def stacks(self) -> str:
        """Where each thread of a living process stands."""
        found = []
        for thread in self.threads:
            frame = thread.greenlet.gr_frame
            if thread.proc.alive and frame is not None:
                lines = [line for line in traceback.format_stack(frame) if __file__ not in line]
                found.append(f"{thread}\n{''.join(lines[-4:])}")
        return "\n".join(found)


sim = Simulation(0, active=False)
"""The execution in progress. Until one is started, clocks and locks are the real ones."""

_left = NEVER
"""Statements until the thread that runs is preempted."""


def start(simulation: Simulation) -> Simulation:
    """Make it the execution in progress."""
    global sim
    sim = simulation
    return simulation


def wall() -> float:
    """The true time, which brokers know: seconds since 1970."""
    return EPOCH_S + sim.now


def __step__() -> None:  # noqa: N807
    """Stands before each statement of the project's functions; see steps.py."""
    global _left
    _left -= 1
    if _left < 0:
        if sim.current is None:
            _left = NEVER
        else:
            sim.preempt()


@contextmanager
def atomically() -> Iterator[None]:
    """No preemption within the block, for a model that calls the project's code."""
    global _left
    left, _left = _left, NEVER
    try:
        yield
    finally:
        _left = left


def _no_loop() -> Any:
    return None


def _ignore_loop(loop: Any) -> None:
    pass


# asyncio's, once install() has set them: a thread of the operating system has one running loop.
get_running_loop: Callable[[], Any] = _no_loop
set_running_loop: Callable[[Any], None] = _ignore_loop


def swap_task(task: Any) -> Any:
    """Returns the former one. A thread of the operating system also has one current task."""
    loop = get_running_loop()
    return loop and sys.modules["asyncio"].tasks._swap_current_task(loop, task)


def install() -> None:
    """Let statements of instrumented modules and event loops find the scheduler."""
    global get_running_loop, set_running_loop
    import asyncio

    builtins.__dict__["__step__"] = __step__
    get_running_loop, set_running_loop = asyncio._get_running_loop, asyncio._set_running_loop
