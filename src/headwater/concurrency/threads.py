"""Between asyncio and threads: blocking calls on threads, and waits that can be cancelled.

A thread cannot be stopped from outside. When the task of a blocking call is cancelled, the call is
stopped at its next wait, where :func:`check_cancelled` raises, and the task's CancelledError is
raised once the thread has ended. So no part of a cancelled call runs beside what comes after it.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import queue
import sys
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from concurrent.futures import Executor, Future
from contextvars import ContextVar, copy_context
from functools import partial
from types import FrameType, MappingProxyType
from typing import Any, TypeVar, overload

from headwater.concurrency.locks import SafeLock

T = TypeVar("T")

_END: Any = object()
_THREADS = 32
_WATCH_THREADS = 8
_IDLE_S = 1.0


def newest_frame(thread: threading.Thread) -> FrameType | None:
    """The frame that a thread executes; None if it has ended."""
    return sys._current_frames().get(thread.ident or 0)


class ElasticThreads(Executor):
    """Up to ``limit`` threads for calls. Each ends after a second without one."""

    def __init__(self, limit: int, name: str) -> None:
        self._limit = limit
        self._name = name
        self._lock = SafeLock()
        self._calls: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._threads: dict[queue.SimpleQueue[None], threading.Thread] = {}
        """By the queue that wakes each."""
        self._idle: dict[queue.SimpleQueue[None], None] = {}

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Make a call on one of the threads."""
        future: Future[T] = Future()
        with self._lock:
            if self._idle:
                self._idle.popitem()[0].put(None)  # the last one used, so that the others can end
            elif len(self._threads) < self._limit:
                wake: queue.SimpleQueue[None] = queue.SimpleQueue()
                thread = threading.Thread(None, self._work, self._name, (wake,), daemon=True)
                thread.start()
                self._threads[wake] = thread
            self._calls.append((future, partial(fn, *args, **kwargs)))
        return future

    def retire(self) -> None:
        """End the idle threads now. Later calls get new ones."""
        with self._lock:
            if self._calls:
                return
            idle, self._idle = self._idle, {}
            threads = [self._threads.pop(wake) for wake in idle]
        for wake, thread in zip(idle, threads, strict=True):
            wake.put(None)
            thread.join()

    def _work(self, wake: queue.SimpleQueue[None]) -> None:
        is_expired = False
        while True:
            with self._lock:
                self._idle.pop(wake, None)
                if wake not in self._threads or (is_expired and not self._calls):
                    self._threads.pop(wake, None)
                    return
                calls = [self._calls.popleft()] if self._calls else []
                if not calls:
                    self._idle[wake] = None
            is_expired = False
            if calls:
                self._call(wake, *calls.pop())  # an idle thread must not keep a result alive
                continue
            try:
                wake.get(timeout=_IDLE_S)
            except queue.Empty:
                is_expired = True

    def _call(
        self, wake: queue.SimpleQueue[None], future: Future[T], call: Callable[[], T]
    ) -> None:
        report = complete(future, call)
        with self._lock:  # first, so that the caller's next call finds this thread
            self._idle[wake] = None
        report()
        del future, call, report  # an error's traceback refers to this frame


def complete[T](future: Future[T], call: Callable[[], T]) -> Callable[[], None]:
    """Make a call unless its future was cancelled; returns what gives the future its outcome."""
    if not future.set_running_or_notify_cancel():
        return lambda: None
    try:
        return partial(future.set_result, call())
    except BaseException as error:  # noqa: BLE001 - the caller gets it
        return partial(future.set_exception, error)
    finally:
        del future, call  # an error's traceback refers to this frame


@overload
def together[T, U](a: Callable[[], T], b: Callable[[], U], /) -> tuple[T, U]: ...
@overload
def together[T, U, V](
    a: Callable[[], T], b: Callable[[], U], c: Callable[[], V], /
) -> tuple[T, U, V]: ...
@overload
def together[T](*calls: Callable[[], T]) -> tuple[T, ...]: ...
def together(*calls: Callable[[], Any]) -> tuple[Any, ...]:
    """Make a few independent calls side by side, so that their round trips overlap.

    The first runs on this thread, and the others on threads with its context. When all have ended,
    it returns their results, or raises the error of the first one in order that failed.
    """
    results: list[Any] = [None] * len(calls)
    errors: dict[int, BaseException] = {}

    def run(number: int) -> None:
        try:
            results[number] = calls[number]()
        except (Exception, CallCancelled) as error:  # noqa: BLE001 - the caller gets it
            errors[number] = error
        except BaseException as error:  # an interrupt does not wait for the others
            errors[number] = error
            if number in own:
                raise

    own, threads = [0][: len(calls)], []
    try:
        for number in range(1, len(calls)):
            (context := copy_context()).run(keep_caller)
            thread = threading.Thread(None, context.run, "headwater-part", (run, number))
            try:
                thread.daemon = True
                thread.start()
                threads.append(thread)
            except RuntimeError:  # the program is ending, and starts no more threads
                own.append(number)
        for number in own:
            run(number)
        for thread in threads:
            thread.join()
        if errors:
            raise errors[min(errors)]
        return tuple(results)
    finally:
        errors.clear()  # their tracebacks refer to this frame


class CallThreads:
    """The threads for blocking calls of a loop's tasks, in two groups: calls of the first may wait
    until a session releases its agent, which the second group does. In one group, waiting calls
    could take all threads. Watches, which wake in crowds, have a third, and a fourth for their
    first reads at a distance, which must not hold up the watches that have begun.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.clients = ElasticThreads(_THREADS, "headwater-call")
        self.sessions = ElasticThreads(_THREADS, "headwater-session")
        self.watches = ElasticThreads(_WATCH_THREADS, "headwater-watch")
        self.new_watches = ElasticThreads(_THREADS, "headwater-watch")
        self.places: dict[str, asyncio.Semaphore] = {}


class _Cancellation:
    """Tells a blocking call that its task no longer waits for it."""

    def __init__(self) -> None:
        self.is_set = False
        self.waits: set[WakeUp] = set()

    def set(self) -> None:
        self.is_set = True
        for each in list(self.waits):
            each.set()


_cancelled: ContextVar[_Cancellation | None] = ContextVar("headwater_cancelled", default=None)

type Caller = asyncio.Task[Any] | threading.Thread

_acting_for: ContextVar[Caller | None] = ContextVar("headwater_acting_for", default=None)


def current_caller() -> Caller:
    """The running task, the task whose blocking call this thread makes, or else this thread."""
    loop = asyncio._get_running_loop()
    task = _acting_for.get() if loop is None else asyncio.current_task(loop)
    return task or threading.current_thread()


def keep_caller() -> None:
    """Let this context keep its caller when it continues on another thread."""
    _acting_for.set(current_caller())


class CallCancelled(BaseException):
    """Stops a blocking call whose task was cancelled; the task itself gets a CancelledError."""


def detached[T](call: Callable[[], T]) -> T:
    """Make a call for this thread itself, which the cancellation of a task does not stop."""
    cancelled, caller = _cancelled.set(None), _acting_for.set(None)
    try:
        return call()
    finally:
        _cancelled.reset(cancelled)
        _acting_for.reset(caller)


def is_cancelled() -> bool:
    """Whether the task that waits for this thread's call was cancelled."""
    cancelled = _cancelled.get()
    return cancelled is not None and cancelled.is_set


def check_cancelled() -> None:
    """Raise :class:`CallCancelled` if this thread's call was cancelled. Every loop that waits for
    something calls this in each round.
    """
    if is_cancelled():
        raise CallCancelled


class WakeUp:
    """Lets any thread wake one waiter, which is a thread or a task. A wake-up is kept until the
    next wait, so check your condition, and then wait.

    It takes no lock, so a finalizer or a signal handler may call :meth:`set`.
    """

    __slots__ = ("_is_set", "_sleeper")

    def __init__(self) -> None:
        self._is_set = False
        self._sleeper: list[Callable[[], object]] = []
        """What wakes the present wait. Only one caller can pop it, however many set at once."""

    def set(self, *_: object) -> None:
        """End the present wait, or else the next one. Ignores a callback's arguments."""
        self._is_set = True
        if self._sleeper:
            with contextlib.suppress(IndexError):
                self._sleeper.pop()()

    def wait(self, timeout_s: float = math.inf) -> bool:
        """Block until :meth:`set` or the timeout; whether it was set. Raises `CallCancelled`."""
        cancelled, asleep = _cancelled.get() or _Cancellation(), threading.Lock()
        asleep.acquire()
        try:
            # Both come before the checks, so that nothing is missed in between.
            self._sleeper.append(asleep.release)
            cancelled.waits.add(self)
            if not (self._is_set or cancelled.is_set):
                asleep.acquire(
                    timeout=max(0, timeout_s) if timeout_s < threading.TIMEOUT_MAX else -1
                )
        finally:
            cancelled.waits.discard(self)
            self._sleeper.clear()
        check_cancelled()
        return self._take()

    async def wait_async(self, timeout_s: float = math.inf) -> bool:
        """:meth:`wait` for a task, which holds no thread meanwhile."""
        woken, its = asyncio.Event(), waker()
        timer = None if timeout_s == math.inf else its.loop.call_later(timeout_s, woken.set)
        try:
            self._sleeper.append(partial(its.wake, woken))
            if not self._is_set:
                await woken.wait()
        finally:
            self._sleeper.clear()
            if timer is not None:
                timer.cancel()
        return self._take()

    def _take(self) -> bool:
        if was_set := self._is_set:  # an unconditional reset could lose a concurrent wake-up
            self._is_set = False
        return was_set


def pause(seconds: float) -> None:
    """``time.sleep`` that raises :class:`CallCancelled` as soon as its call is cancelled."""
    time.sleep(seconds) if _cancelled.get() is None else WakeUp().wait(seconds)


def wait_until(is_over: Callable[[], object], pause_s: float, timeout_s: float = math.inf) -> bool:
    """Poll a condition that has no notification; False after the timeout. See :func:`pause`."""
    deadline_s = time.monotonic() + timeout_s
    while not is_over():
        if time.monotonic() >= deadline_s:
            return False
        pause(pause_s)
    return True


def call_within[T](timeout_s: float, submit: Callable[[], Future[T]]) -> Future[T] | None:
    """Wait for a call that ``submit`` hands to a thread with its context. None if it has not ended
    in time. It then stops at its next wait, but is not awaited: it may be blocked in a request.
    """
    cancelled, context, has_ended = _Cancellation(), copy_context(), WakeUp()
    context.run(_cancelled.set, cancelled)
    try:
        call = context.run(submit)
        call.add_done_callback(has_ended.set)
        has_ended.wait(timeout_s)
        return None if call.cancel() or not call.done() else call
    finally:
        cancelled.set()


async def task_within[T](timeout_s: float, work: Awaitable[T]) -> asyncio.Future[T] | None:
    """:func:`call_within` for a coroutine."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait([task], timeout=timeout_s)
    except asyncio.CancelledError:
        task.cancel()
        with _shielded():
            await asyncio.wait([task])
        raise
    return None if task.cancel() else task


async def in_thread[T](
    call: Callable[..., T],
    *args: Any,
    undo: Callable[[T], object] | None = None,
    **options: Any,
) -> T:
    """Run a blocking call on a thread. Where it is cancelled, it is stopped and waited for.

    ``undo`` is called, on a thread, with the result of a call that ended before it was stopped.
    """
    return await _run(_of_loop(CallThreads).clients, call, args, options, undo)


def places_of_loop(kind: str, count: int) -> asyncio.Semaphore:
    """What lets only ``count`` of the running loop's tasks make calls of a kind."""
    return _of_loop(CallThreads).places.setdefault(kind, asyncio.Semaphore(count))


async def as_task_call[T](submit: Callable[[], Future[T]]) -> T:
    """Like :func:`in_thread`, for a call that ``submit`` hands to a thread with its context."""
    cancelled, context = _Cancellation(), copy_context()
    context.run(_cancelled.set, cancelled)
    ended = context.run(submit)
    if (stopped := await _finished(ended, cancelled)) is None:
        return ended.result()
    raise stopped


async def in_session_thread[T](
    call: Callable[..., T],
    *args: Any,
    undo: Callable[[T], object] | None = None,
    **options: Any,
) -> T:
    """Like :func:`in_thread`, for calls that wait for brokers alone, never for another session."""
    return await _run(_of_loop(CallThreads).sessions, call, args, options, undo)


async def close_in_thread(close: Callable[[], object]) -> None:
    """Make a blocking call to its end even if the task is cancelled, and raise that afterwards.
    Within a cancelled scope, anyio cancels every ``await``, also that of a block's exit.
    """
    ended = _of_loop(CallThreads).sessions.submit(copy_context().run, close)
    with _shielded():
        stopped = await _finished(ended, None)
    retire_threads()
    if stopped is not None:
        raise stopped from ended.exception()
    ended.result()


def _shielded() -> contextlib.AbstractContextManager[object]:
    """Without the shield, anyio would cancel a wait again in each turn of the loop."""
    anyio = sys.modules.get("anyio")
    return contextlib.nullcontext() if anyio is None else anyio.CancelScope(shield=True)


async def in_new_watch_thread[T](call: Callable[..., T], **options: Any) -> T:
    """Like :func:`in_thread`, for the first read of a watch."""
    return await _run(_of_loop(CallThreads).new_watches, call, (), options)


async def in_watch_thread[T](call: Callable[..., T], *args: Any, **options: Any) -> T:
    """Like :func:`in_thread`, for the reads of watches."""
    return await _run(_of_loop(CallThreads).watches, call, args, options)


def retire_threads() -> None:
    """End the running loop's idle threads."""
    threads = _of_loop(CallThreads)
    for group in (threads.clients, threads.sessions, threads.watches, threads.new_watches):
        group.retire()


async def stepped[T](start: Callable[[], Iterator[T]]) -> AsyncIterator[T]:
    """The items of a blocking iterator. It has its own thread, because it may wait without end."""
    threads = ElasticThreads(1, "headwater-iterator")
    try:
        iterator = await _run(threads, start)
        try:
            while (item := await _run(threads, next, (iterator, _END))) is not _END:
                yield item
        finally:
            close = getattr(iterator, "close", None)
            if close is not None:
                await _run(threads, close)
    finally:
        threads.retire()


async def _run[T](
    threads: ElasticThreads,
    call: Callable[..., T],
    args: tuple[Any, ...] = (),
    options: Mapping[str, Any] = MappingProxyType({}),
    undo: Callable[[T], object] | None = None,
) -> T:
    cancelled, caller = _Cancellation(), current_caller()

    def run() -> T:
        _cancelled.set(cancelled)
        _acting_for.set(caller)
        return call(*args, **options)

    ended: Future[T] = threads.submit(copy_context().run, run)
    stopped = await _finished(ended, cancelled)
    if stopped is None:
        return ended.result()
    succeeded = not ended.cancelled() and ended.exception() is None
    if succeeded and undo is not None:
        await _finished(undone := threads.submit(undo, ended.result()), None)
        raise stopped from undone.exception()
    raise stopped


async def _finished(
    call: Future[Any], cancelled: _Cancellation | None
) -> asyncio.CancelledError | None:
    """Wait until a call has ended; the cancellation that came meanwhile. That sets ``cancelled``,
    and withdraws a call that no thread has begun. Without the event, the call is always made.
    """
    stopped, has_ended = None, WakeUp()
    call.add_done_callback(has_ended.set)
    while not call.done():
        try:
            with contextlib.nullcontext() if stopped is None else _shielded():
                await has_ended.wait_async()
        except asyncio.CancelledError as error:
            stopped = error
            if cancelled is not None:
                cancelled.set()
                call.cancel()
    return stopped


class Waker:
    """Sets events of one loop from any thread. Many are set by one call into the loop: each such
    call is a system call, and a turn of the interpreter for the loop's thread.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._events: deque[asyncio.Event] = deque()
        self._called = False

    def wake(self, event: asyncio.Event) -> None:
        """Set an event soon."""
        self._events.append(event)
        if not self._called:
            self._called = True
            with contextlib.suppress(RuntimeError):  # the loop has ended, and all its tasks
                self.loop.call_soon_threadsafe(self._set)

    def _set(self) -> None:
        # First, so that what is added from now on has a call of its own, if a needless one.
        self._called = False
        while self._events:
            self._events.popleft().set()


_mine = threading.local()


def _of_loop[L: (CallThreads, Waker)](kind: type[L]) -> L:
    """The running loop's object of a class."""
    loop = asyncio.get_running_loop()
    known: L | None = getattr(_mine, kind.__name__, None)
    if known is None or known.loop is not loop:
        known = kind(loop)
        setattr(_mine, kind.__name__, known)
    return known


def waker() -> Waker:
    """The `Waker` of the running loop."""
    return _of_loop(Waker)
