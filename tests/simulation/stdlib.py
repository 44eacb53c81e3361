"""The standard library's threads, locks and clocks in virtual time.

:func:`install` replaces the few primitives that the rest of the library is written in. Outside of a
simulation they act as the real ones do in a program with one thread.
"""

from __future__ import annotations

import _thread
import _threading_local
import concurrent.futures
import concurrent.futures.thread
import itertools
import os
import queue
import random
import threading
import time
import uuid
from collections.abc import Callable
from typing import Any

from tests.simulation import kernel

CLOCK_READS = 6000
"""A thread that reads the clock more often without waiting polls: time passes, others run."""
POLLING_S = 0.01
BUSY_READS, BUSY_S = 20_000, 2
"""A thread that reads the clock so often in each of so many seconds has a busy loop."""

_real_monotonic, _real_time, _real_time_ns, _real_sleep = (
    time.monotonic, time.time, time.time_ns, time.sleep,
)  # fmt: skip
_real_ident = _thread.get_ident


class Lock:
    """In place of threading.Lock."""

    __slots__ = ("__weakref__", "_held", "_holder", "_waiting")

    def __init__(self) -> None:
        self._held = False
        self._holder: kernel.Thread | None = None
        self._waiting: list[kernel.Thread] = []

    def acquire(
        self, blocking: bool = True, timeout: float | None = -1, *, uninterruptible: bool = False
    ) -> bool:
        if self.locked():
            if not blocking:
                return False
            forever = timeout is None or timeout < 0
            end_s = None if forever else kernel.sim.now + true_s(timeout or 0.0)
            while self.locked():
                if not self._wait(end_s, uninterruptible) and self.locked():
                    return False
        self._held, self._holder = True, kernel.sim.current
        return True

    __enter__ = acquire

    def _wait(self, end_s: float | None, uninterruptible: bool) -> bool:
        """Until the lock is passed on to this thread; False after the timeout."""
        sim = kernel.sim
        thread = sim.running()
        self._waiting.append(thread)
        try:
            woken = sim.block(
                None if end_s is None else end_s - sim.now, uninterruptible=uninterruptible
            )
        except BaseException:
            if thread not in self._waiting and not self._held:
                self._pass_on()
            raise
        finally:
            if thread in self._waiting:
                self._waiting.remove(thread)
        return woken

    def release(self) -> None:
        if not self._held:
            raise RuntimeError("release unlocked lock")
        self._held, self._holder = False, None
        self._pass_on()

    def _pass_on(self) -> None:
        while self._waiting:
            thread = self._waiting.pop(int(kernel.sim.rnd() * len(self._waiting)))
            if thread.proc.alive and kernel.sim.wake(thread):
                return

    def __exit__(self, *_: object) -> None:
        self.release()

    def locked(self) -> bool:
        # Module-level locks are shared by all processes here: one that died holds none.
        return self._held and (self._holder is None or self._holder.proc.alive)

    def _at_fork_reinit(self) -> None:
        self._held, self._holder, self._waiting = False, None, []


class RLock:
    """In place of threading.RLock."""

    __slots__ = ("__weakref__", "_count", "_lock", "_owner")

    def __init__(self) -> None:
        self._lock, self._owner, self._count = Lock(), 0, 0

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        me = get_ident()
        if self._owner == me:
            self._count += 1
            return True
        if self._lock.acquire(blocking, timeout):
            self._owner, self._count = me, 1
            return True
        return False

    __enter__ = acquire

    def release(self) -> None:
        if self._owner != get_ident():
            raise RuntimeError("cannot release un-acquired lock")
        self._count -= 1
        if not self._count:
            self._owner = 0
            self._lock.release()

    def __exit__(self, *_: object) -> None:
        self.release()

    # What threading.Condition asks of it.

    def locked(self) -> bool:
        return self._lock.locked()

    def _is_owned(self) -> bool:
        return self._owner == get_ident()

    def _release_save(self) -> tuple[int, int]:
        saved = (self._count, self._owner)
        self._count = self._owner = 0
        self._lock.release()
        return saved

    def _acquire_restore(self, saved: tuple[int, int]) -> None:
        self._lock.acquire(uninterruptible=True)
        self._count, self._owner = saved

    def _at_fork_reinit(self) -> None:
        self._lock._at_fork_reinit()
        self._count = self._owner = 0


def get_ident() -> int:
    """In place of threading.get_ident."""
    thread = kernel.sim.current
    return _real_ident() if thread is None else thread.number


class ThreadHandle:
    """In place of _thread._ThreadHandle, by which Python starts and joins threads."""

    def __init__(self, ident: int = 0) -> None:
        self.ident = ident
        self._running: Lock | None = None

    def run(self, function: Callable[[], object]) -> None:
        self._running = _set_sentinel()
        self._running.acquire()
        function()

    def is_done(self) -> bool:
        return self._running is not None and not self._running.locked()

    def join(self, timeout: float | None = None) -> None:
        if self._running is not None and self._running.acquire(timeout=timeout):
            self._running.release()


def start_joinable_thread(run: Any, handle: ThreadHandle, daemon: bool) -> ThreadHandle:
    """In place of _thread.start_joinable_thread."""
    sim = kernel.sim
    handle.ident = sim.spawn(sim.running().proc, lambda: handle.run(run), run.__self__.name).number
    return handle


def _set_sentinel() -> Lock:
    lock = Lock()
    if kernel.sim.current is not None:
        kernel.sim.current.sentinels.append(lock)
    return lock


def _thread_died(args: Any) -> None:
    kernel.sim.fail(kernel.sim.running(), args.exc_value)


def monotonic() -> float:
    """In place of time.monotonic."""
    sim = kernel.sim
    if not sim.active:
        return _real_monotonic()
    sim.now += 1e-7
    thread = sim.current
    if thread is not None:
        thread.clock_reads += 1
        thread.recent_reads += 1
        if sim.now > thread.second_ends:
            _check_busy(thread)
        if thread.clock_reads > CLOCK_READS:
            reads = thread.clock_reads
            sim.block(POLLING_S, uninterruptible=True)
            thread.clock_reads = reads
        return sim.now * thread.proc.clock_rate
    return sim.now


def _check_busy(thread: kernel.Thread) -> None:
    """At the end of each second: it may wait now and then, and use a whole core all the same."""
    thread.busy_s = thread.busy_s + 1 if thread.recent_reads > BUSY_READS else 0
    thread.recent_reads, thread.second_ends = 0, kernel.sim.now + 1
    if thread.busy_s >= BUSY_S:
        kernel.sim.fail_busy()


def true_s(seconds: float) -> float:
    """How long it takes until the clocks of the process that runs have counted so many seconds."""
    thread = kernel.sim.current
    return seconds if thread is None else seconds / thread.proc.clock_rate


def wall() -> float:
    """In place of time.time."""
    if not kernel.sim.active:
        return _real_time()
    thread = kernel.sim.current
    return kernel.wall() + (0.0 if thread is None else thread.proc.wall_error_s)


def wall_ns() -> int:
    """In place of time.time_ns."""
    return int(wall() * 1e9) if kernel.sim.active else _real_time_ns()


def sleep(seconds: float) -> None:
    """In place of time.sleep."""
    if kernel.sim.current is None:
        _real_sleep(seconds)
    else:
        kernel.sim.block(true_s(seconds))


_idle_bytes = random.Random(0)


def urandom(size: int) -> bytes:
    """In place of os.urandom."""
    return (kernel.sim.rng if kernel.sim.active else _idle_bytes).randbytes(size)


_hashes = itertools.count(1)


def numbered_hash(self: Any) -> int:
    """Sets are iterated in the order of hashes, which must not depend on addresses."""
    found: int | None = getattr(self, "_simulated_hash", None)
    if found is None:
        found = self._simulated_hash = next(_hashes)
    return found


def install() -> None:
    """Before the project is imported."""
    kernel.install()
    _install_threads()
    _install_clocks()
    names: Any = random
    names._urandom = os.urandom = urandom
    uuid.uuid4 = lambda: uuid.UUID(bytes=urandom(16), version=4)


def _install_threads() -> None:
    names: Any = threading
    names.Lock = names._allocate_lock = Lock
    names.RLock = names._CRLock = names._PyRLock = RLock
    primitives: Any = _thread
    primitives.RLock = RLock  # the base of SafeLock
    names.get_ident = get_ident
    names._DeleteDummyThreadOnDel = lambda _: None  # all threads here share one real thread
    names._start_joinable_thread, names._set_name = start_joinable_thread, None
    names._ThreadHandle = names._make_thread_handle = ThreadHandle
    names._active_limbo_lock = RLock()
    names.excepthook = _thread_died
    names.Thread.__hash__ = numbered_hash
    local: Any = _threading_local
    local.RLock = RLock
    names.local = local.local
    queues: Any = queue
    queues.SimpleQueue = queues._PySimpleQueue
    futures: Any = concurrent.futures
    futures.Future.__hash__ = numbered_hash
    futures.thread._global_shutdown_lock = Lock()


def _install_clocks() -> None:
    names: Any = time
    names.monotonic = names.perf_counter = monotonic
    names.monotonic_ns = names.perf_counter_ns = lambda: int(monotonic() * 1e9)
    names.clock_gettime = lambda clock: monotonic()
    names.thread_time = lambda: 0.0  # computing takes no time here
    names.time, names.time_ns, names.sleep = wall, wall_ns, sleep
    threads: Any = threading
    threads._time = monotonic
    queues: Any = queue
    queues.time = monotonic
