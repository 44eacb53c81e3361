"""A fair mutex that threads and tasks share, and that raises instead of waiting for ever.

The mutex is a queue of tickets, and the first ticket holds it. Each step is one atomic operation on
that queue, so a signal's exception cannot leave it half changed. A ticket refers to its holder
weakly: if such an exception skips the end of a block, the mutex is released when the block's object
is freed.
"""

from __future__ import annotations

import asyncio
import gc
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import ref

from headwater.concurrency.clock import back_offs
from headwater.concurrency.threads import Caller, check_cancelled, current_caller, waker
from headwater.errors import ChangeRejected, Conflict, HeadwaterError, Unavailable
from headwater.producer.sessions.dependents import Dependents

# A waiter is woken when it gets the mutex. It also wakes at growing intervals, to detect deadlocks.
_FIRST_CHECK_S, _LONGEST_CHECK_S = 0.05, 1.0


class MutexTicket(ref[Any]):
    """A place in the queue, and a weak reference to its holder.

    It equals any other weak reference to that holder, which lets ``deque.remove`` find it.
    """

    __slots__ = ("caller",)
    caller: Caller


class FairMutex:
    """Admits one holder at a time, in the order in which they asked.

    A holder is any object that stays alive while it has the mutex. It may release the mutex on
    another thread. A wait raises:

    - :class:`ChangeRejected` if the holder waits for the caller;
    - :class:`Conflict` if the holder waits for the caller through other mutexes;
    - :class:`Unavailable` once one holder has kept the mutex for ``timeout_s``.

    ``busy`` begins the messages of these errors, as in "agent 'a': a change is open".
    """

    __slots__ = ("_queue", "_wake_ups", "busy", "timeout_s")

    def __init__(self, busy: str, timeout_s: float = math.inf) -> None:
        self.busy = busy
        self.timeout_s = timeout_s
        self._queue: deque[MutexTicket] = deque()
        self._wake_ups: dict[int, Callable[[], object]] = {}
        """The function that wakes each waiting holder, by the holder's id."""

    def __call__(self) -> MutexGuard:
        """``with mutex():`` or ``async with mutex():`` holds the mutex during the block."""
        return MutexGuard(self)

    def ask(self, holder: object, caller: Caller) -> bool:
        """Join the queue, and return whether ``holder`` has the mutex at once.

        If not, call :meth:`wait`. :meth:`give_back` must follow, even if the wait raises.
        """
        ticket = MutexTicket(holder)
        ticket.caller = caller
        queue = self._queue
        queue.append(ticket)
        return queue[0] is ticket

    def give_back(self, holder: object) -> None:
        """Leave the queue, if ``holder`` is in it."""
        queue = self._queue
        try:
            first: Any = queue[0]
            # Usually the holder is first, and no new reference is needed to find its ticket.
            queue.remove(first if first() is holder else ref(holder))  # type: ignore[arg-type]
        except IndexError, ValueError:  # the queue is empty, or the holder is not in it
            return
        if queue:
            self._wake_first()

    def is_held_by(self, holder: object) -> bool:
        """Whether ``holder`` has the mutex."""
        try:
            return self._queue[0]() is holder
        except IndexError:
            return False

    def first(self) -> MutexTicket | None:
        """The ticket that holds the mutex; None if it is free. Skips holders that were freed."""
        while self._queue:
            with suppress(IndexError, ValueError):  # another thread has removed it
                ticket = self._queue[0]
                if ticket() is not None:
                    return ticket
                self._queue.remove(ticket)
        return None

    def evict(self, caller: Caller) -> None:
        """Take the mutex from ``caller``: an exception may have skipped the end of its block."""
        while (first := self.first()) is not None and first.caller is caller:
            with suppress(ValueError):
                self._queue.remove(first)
            self._wake_first()

    def _wake_first(self) -> None:
        first = self.first()
        if first is None:
            return
        wake_up = self._wake_ups.pop(id(first()), None)
        if wake_up is not None:
            wake_up()

    def wait(self, holder: object) -> None:
        """After :meth:`ask`: block until ``holder`` has the mutex."""
        woken = threading.Lock()  # serves as an event: releasing it ends the sleep below
        woken.acquire()
        wait = _MutexWait(self, holder, blocks=True)
        try:
            self._wake_ups[id(holder)] = woken.release
            for pause_s in wait.pauses():
                check_cancelled()
                woken.acquire(timeout=pause_s)
        finally:
            self._wake_ups.pop(id(holder), None)
            wait.end()

    async def wait_async(self, holder: object) -> None:
        """:meth:`wait` without blocking the event loop."""
        woken = asyncio.Event()
        loop = asyncio.get_running_loop()
        wait = _MutexWait(self, holder, blocks=False)
        try:
            self._wake_ups[id(holder)] = partial(waker().wake, woken)
            for pause_s in wait.pauses():
                timer = loop.call_later(pause_s, woken.set)
                await woken.wait()
                timer.cancel()
                woken.clear()
        finally:
            self._wake_ups.pop(id(holder), None)
            wait.end()


class MutexGuard:
    """Holds a mutex during a ``with`` or ``async with`` block. The guard itself is the holder."""

    __slots__ = ("__weakref__", "_mutex")

    def __init__(self, mutex: FairMutex) -> None:
        self._mutex = mutex

    def __enter__(self) -> None:
        try:
            if not self._mutex.ask(self, current_caller()):
                self._mutex.wait(self)
        except BaseException:
            self._mutex.give_back(self)
            raise

    def __exit__(self, *_: object) -> None:
        self._mutex.give_back(self)

    async def __aenter__(self) -> None:
        try:
            if not self._mutex.ask(self, current_caller()):
                await self._mutex.wait_async(self)
        except BaseException:
            self._mutex.give_back(self)
            raise

    async def __aexit__(self, *_: object) -> None:
        self._mutex.give_back(self)


_waiting: dict[Caller, FairMutex] = {}
"""The mutex that each waiting caller of this process waits for. Deadlocks are cycles in it."""


class _MutexWait:
    """One caller's wait for a mutex. ``blocks`` says whether the wait blocks its thread."""

    def __init__(self, mutex: FairMutex, holder: object, *, blocks: bool) -> None:
        self._mutex = mutex
        self._holder = holder
        self._blocks = blocks
        self._caller = current_caller()

    def pauses(self) -> Iterator[float]:
        """Yield how long to sleep, until the holder has the mutex. Raises if it cannot get it."""
        _waiting[self._caller] = self._mutex
        last_first = None
        first_since_s = 0.0
        pauses = back_offs(_FIRST_CHECK_S, _LONGEST_CHECK_S)
        while (first := self._mutex.first()) is not None and first() is not self._holder:
            is_own_block = first.caller is self._caller
            if first is not last_first:  # the queue has moved, so the timeout starts again
                last_first, first_since_s = first, time.monotonic()
            elif (error := self._obstacle(first, time.monotonic() - first_since_s)) is not None:
                if is_own_block:
                    gc.collect()  # a traceback in a cycle may be all that keeps its holder alive
                if self._mutex.first() is first:
                    raise error
            # The caller's own block cannot end while the caller sleeps.
            yield 0 if is_own_block else next(pauses)
        if first is None:  # a signal's handler has evicted this wait
            raise ChangeRejected(f"{self._mutex.busy}, and the wait for it was ended; try again")

    def end(self) -> None:
        """Note that the caller has stopped waiting."""
        _waiting.pop(self._caller, None)

    def _obstacle(self, first: MutexTicket, held_s: float) -> HeadwaterError | None:
        """Why the holder of ``first`` will not release the mutex; None if it still may."""
        busy = self._mutex.busy
        dependents = Dependents(self._caller, blocks=self._blocks)
        if first.caller in dependents:
            return ChangeRejected(
                f"{busy} already, and it cannot end while this call waits for it; end it first "
                "or, where an exception interrupted its end, call flush()"
            )
        if any(caller in dependents for caller in _awaited_by(first.caller)):
            self.end()  # so that the other side keeps waiting
            return Conflict(
                f"{busy}, and its caller waits for this one: a deadlock. Run the block again, or "
                "use agents in the same order everywhere"
            )
        if held_s > self._mutex.timeout_s:
            return Unavailable(
                f"{busy} in another thread or task for over {self._mutex.timeout_s:g} s; this call "
                "did nothing. Try again, and keep slow calls outside of such blocks"
            )
        return None


def _awaited_by(caller: Caller) -> list[Caller]:
    """The callers that hold mutexes for which ``caller`` waits, directly or through each other."""
    chain: list[Caller] = []
    while (mutex := _waiting.get(caller)) is not None:
        first = mutex.first()
        if first is None or first.caller in chain:
            break
        caller = first.caller
        chain.append(caller)
    return chain
