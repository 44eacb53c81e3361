"""A fair mutex for threads and tasks together, which raises where a wait cannot end.

It is a queue of tickets, of which the first has the turn. Each step is one atomic operation on that
queue, so a signal's exception cannot leave it half changed. A ticket refers to its holder weakly:
if such an exception skips the end of a block, the turn ends with the block's object.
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

# A waiter is woken when its turn comes. It also wakes by itself, to look for a deadlock.
_FIRST_LOOK_S, _LONGEST_LOOK_S = 0.05, 1.0


class Ticket(ref[Any]):
    """A place in the queue. It equals any weak reference to its holder."""

    __slots__ = ("caller",)
    caller: Caller


class FairMutex:
    """Lets one holder at a time work on something, in the order in which they asked.

    A holder is any object that lives as long as its turn; it may be given back on another thread.
    ``busy`` begins the errors, as in "agent 'a': a change is open". A wait raises
    :class:`ChangeRejected` if the holder waits for the caller, :class:`Conflict` if it does so
    through other turns, and :class:`Unavailable` once one holder has kept the turn for
    ``timeout_s``.
    """

    __slots__ = ("_queue", "_wakes", "busy", "timeout_s")

    def __init__(self, busy: str, timeout_s: float = math.inf) -> None:
        self.busy = busy
        self.timeout_s = timeout_s
        self._queue: deque[Ticket] = deque()
        self._wakes: dict[int, Callable[[], object]] = {}
        """By the id of a holder that waits."""

    def __call__(self) -> HeldTurn:
        """``with turn():`` or ``async with turn():`` has the turn for the length of the block."""
        return HeldTurn(self)

    def ask(self, holder: object, caller: Caller) -> bool:
        """Join the queue; whether that gave ``holder`` the turn. :meth:`give_back` has to follow,
        also where a wait raises.
        """
        ticket = Ticket(holder)
        ticket.caller = caller
        queue = self._queue
        queue.append(ticket)
        return queue[0] is ticket

    def give_back(self, holder: object) -> None:
        """Leave the queue, if ``holder`` is in it."""
        queue = self._queue
        try:
            first: Any = queue[0]
            queue.remove(first if first() is holder else ref(holder))  # type: ignore[arg-type]
        except IndexError, ValueError:
            return
        if queue:
            self._wake_first()

    def is_held_by(self, holder: object) -> bool:
        """Whether ``holder`` has the turn."""
        try:
            return self._queue[0]() is holder
        except IndexError:
            return False

    def first(self) -> Ticket | None:
        """The ticket that has the turn; None while it is free."""
        while self._queue:
            with suppress(IndexError, ValueError):  # another thread has removed it
                ticket = self._queue[0]
                if ticket() is not None:
                    return ticket
                self._queue.remove(ticket)
        return None

    def evict(self, caller: Caller) -> None:
        """End the turn that ``caller`` has: an exception may have skipped the end of its block."""
        while (first := self.first()) is not None and first.caller is caller:
            with suppress(ValueError):
                self._queue.remove(first)
            self._wake_first()

    def _wake_first(self) -> None:
        first = self.first()
        if first is not None and (wake := self._wakes.pop(id(first()), None)) is not None:
            wake()

    def wait(self, holder: object) -> None:
        """After :meth:`ask`: block until ``holder`` has the turn."""
        woken = threading.Lock()
        woken.acquire()
        waiter = Waiter(self, holder, blocks=True)
        try:
            self._wakes[id(holder)] = woken.release
            for pause_s in waiter.pauses():
                check_cancelled()
                woken.acquire(timeout=pause_s)
        finally:
            self._wakes.pop(id(holder), None)
            waiter.end()

    async def wait_async(self, holder: object) -> None:
        """:meth:`wait` without blocking the event loop."""
        woken, loop = asyncio.Event(), asyncio.get_running_loop()
        waiter = Waiter(self, holder, blocks=False)
        try:
            self._wakes[id(holder)] = partial(waker().wake, woken)
            for pause_s in waiter.pauses():
                look = loop.call_later(pause_s, woken.set)
                await woken.wait()
                look.cancel()
                woken.clear()
        finally:
            self._wakes.pop(id(holder), None)
            waiter.end()


class HeldTurn:
    """A turn for the length of a ``with`` or ``async with`` block."""

    __slots__ = ("__weakref__", "_turn")

    def __init__(self, turn: FairMutex) -> None:
        self._turn = turn

    def __enter__(self) -> None:
        try:
            if not self._turn.ask(self, current_caller()):
                self._turn.wait(self)
        except BaseException:
            self._turn.give_back(self)
            raise

    def __exit__(self, *_: object) -> None:
        self._turn.give_back(self)

    async def __aenter__(self) -> None:
        try:
            if not self._turn.ask(self, current_caller()):
                await self._turn.wait_async(self)
        except BaseException:
            self._turn.give_back(self)
            raise

    async def __aexit__(self, *_: object) -> None:
        self._turn.give_back(self)


_waiting: dict[Caller, FairMutex] = {}
"""The turn that each waiting caller of this process waits for."""


class Waiter:
    """One wait for a turn. ``blocks``: whether it blocks its thread."""

    def __init__(self, turn: FairMutex, holder: object, *, blocks: bool) -> None:
        self._turn, self._holder, self._blocks = turn, holder, blocks
        self._caller = current_caller()

    def pauses(self) -> Iterator[float]:
        """How long to sleep each time, until the turn has come. Raises if it cannot come."""
        _waiting[self._caller] = self._turn
        seen, since_s, pauses = None, 0.0, back_offs(_FIRST_LOOK_S, _LONGEST_LOOK_S)
        while (first := self._turn.first()) is not None and first() is not self._holder:
            if first is not seen:
                seen, since_s = first, time.monotonic()
            elif (error := self._obstacle(first, time.monotonic() - since_s)) is not None:
                if first.caller is self._caller:
                    gc.collect()  # a traceback in a cycle may be all that keeps the holder
                if self._turn.first() is first:
                    raise error
            yield 0 if first.caller is self._caller else next(pauses)
        if first is None:  # evicted, by a signal's handler
            raise ChangeRejected(f"{self._turn.busy}, and the wait for it was ended; try again")

    def end(self) -> None:
        """The caller no longer waits."""
        _waiting.pop(self._caller, None)

    def _obstacle(self, first: Ticket, held_s: float) -> HeadwaterError | None:
        """Why the holder of ``first`` will not give the turn back; None if it may."""
        busy, dependents = self._turn.busy, Dependents(self._caller, blocks=self._blocks)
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
        if held_s > self._turn.timeout_s:
            return Unavailable(
                f"{busy} in another thread or task for over {self._turn.timeout_s:g} s; this call "
                "did nothing. Try again, and keep slow calls outside of such blocks"
            )
        return None


def _awaited_by(caller: Caller) -> list[Caller]:
    """The callers whose turns ``caller`` waits for, directly or through each other."""
    chain: list[Caller] = []
    while (turn := _waiting.get(caller)) is not None and (first := turn.first()) is not None:
        caller = first.caller
        if caller in chain:
            break
        chain.append(caller)
    return chain
