"""One call of a loop's body: its progress, and the points at which it is interrupted.

To the node, the whole call is one step. Each change renews that step's deadline, and each rise of
``state.step`` is counted and paced like a step of a class.

The node *asks* a loop to end for a stop, a pause, a cancellation or a move. A *stop point* is the
end of a change that is not weak, and is outside of any effect's call. The work before it is stored,
so an interruption there repeats nothing. A loop may have no such point. After the grace time, it
therefore also ends before an effect, after a change of nothing, and after a weak rise of its step.
A cancelled loop ends before an effect at once.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NoReturn, Protocol

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.threads import WakeUp, current_caller
from headwater.config.levels import WEAK, Level
from headwater.errors import HeadwaterError, SessionClosed
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import AgentSlot
from headwater.producer.steps.loop_hooks import LoopInterrupted, current_loop

_POLL_S = 0.05
_is_in_call = ContextVar("headwater_loop_call", default=False)


class LoopHost(Protocol):
    """What a loop needs of its node."""

    loop_grace_s: float
    clock: Callable[[], float]
    stepped: set[AgentSlot]

    def abandon(self, slot: AgentSlot, error: HeadwaterError, run: AgentRun | None = None) -> None:
        """End a run, and the step in progress."""


class LoopCall:
    """Implements `LoopHooks`. Create it in the thread or task that calls the body."""

    def __init__(self, host: LoopHost, slot: AgentSlot, run: AgentRun) -> None:
        self._host, self._slot, self._run = host, slot, run
        self._session, self._control = run.session, run.control
        self._main = current_caller()
        self._step = self._control.sealed_step
        self._stored_changes = 0
        self._grace_ends_s = math.inf
        self._lock = SafeLock()
        self._calls = 0
        """The calls of effects that are running, in any thread or task."""
        self._wake = WakeUp()
        self.is_interrupted = False

    @contextmanager
    def running(self) -> Iterator[None]:
        """Surrounds the body. After an interruption, what the body raises is ignored, and the
        session is ready for the next call.
        """
        try:
            with self._control.running_loop(self):
                yield
        except BaseException:
            if not self.is_interrupted:
                raise
        if self.is_interrupted:
            self._run.restart_step()

    def check(self, session: object) -> None:
        """An interruption is like a crash: a ``finally`` block or a task changes nothing after it.
        A loop whose session has ended is interrupted too, or it could catch errors for ever.
        """
        has_ended = self._session.ended or self._slot.run is not self._run
        if session is self._session and (self.is_interrupted or has_ended):
            self._interrupt()

    def _interrupt(self) -> NoReturn:
        self.is_interrupted = True
        raise LoopInterrupted

    # Ending.

    def _is_asked(self) -> bool:
        """Whether the node asks the loop to end, and the caller is outside of any effect's call."""
        if not self._slot.awaits_step_end(self._session):
            self._grace_ends_s = math.inf
            return False
        return not _is_in_call.get()

    def _is_late(self) -> bool:
        """Whether the grace time has passed. It begins with the first call of this method."""
        now_s = suspended_clock()
        self._grace_ends_s = min(self._grace_ends_s, now_s + self._host.loop_grace_s)
        return now_s > self._grace_ends_s

    def _stop(self, *, may_be_in_call: bool = False) -> Iterator[float]:
        """Keep the caller from further work, until the loop ends or is no longer asked to.

        Only the body itself can be interrupted, since ``gather`` may return a task's exception as
        its result. If the body does not come to a stop point, the loop is abandoned. A thread
        without the body's context ``may_be_in_call``, and must not block that call for ever.
        """
        while self._is_asked():
            self.check(self._session)
            if current_caller() is self._main:
                self._stop_if_asked()
            elif self._is_late() and not self._calls:
                why = f"agent {self._slot.agent_id!r}: its loop did not end in time"
                self._host.abandon(self._slot, SessionClosed(why), self._run)
            elif self._is_late() and may_be_in_call:
                return
            yield _POLL_S
        self.check(self._session)

    def _stop_if_asked(self) -> None:
        """For the body itself. It waits for the calls of its tasks, which unwinding may cancel."""
        self.check(self._session)
        if self._is_asked():
            with self._lock:
                if not self._calls:
                    self._interrupt()
                self._grace_ends_s = -math.inf  # so that they begin no further ones

    # Effects.

    def pauses_before_effect(self) -> Iterator[float]:
        """See `LoopHooks`."""
        if self._is_asked() and (self._slot.bars_effects(self._run) or self._is_late()):
            yield from self._stop()

    @contextmanager
    def calling(self) -> Iterator[None]:
        """See `LoopHooks`."""
        with self._lock:
            self.check(self._session)
            self._calls += 1
        token = _is_in_call.set(True)
        try:
            yield
        finally:
            _is_in_call.reset(token)
            with self._lock:
                self._calls -= 1
            if self._slot.is_idle:
                self._control.inbox.wake()

    # Changes.

    def note_progress(self) -> None:
        """Renew the deadline."""
        self._slot.note_progress(self._session, ends_streak=False)

    def after_change(self, level: Level, *, is_empty: bool) -> None:
        """See `LoopHooks`."""
        for pause_s in self._pauses_after_change(level, is_empty):
            self._own_wake().wait(pause_s)

    async def after_change_async(self, level: Level, *, is_empty: bool) -> None:
        """See `LoopHooks`."""
        for pause_s in self._pauses_after_change(level, is_empty):
            await self._own_wake().wait_async(pause_s)

    def _own_wake(self) -> WakeUp:
        """A `WakeUp` has one waiter, and only the body's waits have to end early."""
        return self._wake if current_caller() is self._main else WakeUp()

    def _pauses_after_change(self, level: Level, is_empty: bool) -> Iterator[float]:
        step_before, self._step = self._step, self._control.sealed_step
        has_risen = self._step > step_before
        is_stored = level is not WEAK and not is_empty
        if not is_empty:
            self._slot.note_progress(self._session, ends_streak=has_risen)
        is_streaming = level is WEAK and not has_risen
        if not is_streaming and self._is_asked() and (is_stored or self._is_late()):
            yield from self._stop(may_be_in_call=current_loop.get() is None)
        if is_stored:
            self._note_stored()
        if has_risen:  # after an interruption, the node counts the step
            began_s = self._count_step()
            if is_stored and current_caller() is self._main:
                yield from self._pace(began_s)

    def _note_stored(self) -> None:
        """A loop need not raise its step. It is blamed for a crash of its node only until it has
        stored two changes, since the first may precede all of its work.
        """
        self._stored_changes += 1
        if self._stored_changes == 2:
            self._slot.clear_of_suspicion()

    def _count_step(self) -> float:
        """Returns when the step began."""
        if (took_s := self._slot.count_step(self._run)) is None:
            return -math.inf
        self._slot.kind.statistics.completed(took_s)
        self._host.stepped.add(self._slot)
        now_ms = wall_ms()
        self._control.step_marks.end(now_ms)
        self._control.step_marks.begin(now_ms)
        return self._host.clock() - took_s

    # Waits, during which the deadline does not count.

    def _pace(self, began_s: float) -> Iterator[float]:
        """Delay the next step of a throttled loop, or on an overloaded node."""
        if self._slot.pace_s(self._run, began_s) <= 0:
            return
        with self._slot.idling(self._run, self._wake.set):
            while (pause_s := self._slot.pace_s(self._run, began_s)) > 0:
                self._stop_if_asked()
                yield pause_s
        self.check(self._session)

    def wait_for_message(self, has_message: Callable[[], bool], timeout_s: float) -> bool:
        """See `LoopHooks`."""
        with self._waiting(has_message, timeout_s) as is_over:
            return self._control.inbox.wait(is_over, timeout_s)

    async def wait_for_message_async(
        self, has_message: Callable[[], bool], timeout_s: float
    ) -> bool:
        """See `LoopHooks`."""
        with self._waiting(has_message, timeout_s) as is_over:
            return await self._control.inbox.wait_async(is_over, timeout_s)

    def _idles(self, timeout_s: float) -> bool:
        """Whether the caller's wait makes the loop idle. Another task's wait does not, since the
        body itself may hang. A poll does not, since the body may have a result to store after it.
        """
        return timeout_s > 0 and current_caller() is self._main

    @contextmanager
    def _waiting(
        self, has_message: Callable[[], bool], timeout_s: float
    ) -> Iterator[Callable[[], bool]]:
        """Surrounds a wait for a message. It gives the wait's condition, which may raise."""
        if not self._idles(timeout_s):
            yield has_message
            return

        def is_over() -> bool:
            self.check(self._session)
            if has_message():
                return True
            self._stop_if_asked()
            return False

        with self._slot.idling(self._run, self._control.inbox.wake):
            yield is_over
