"""One call of a loop's body: its progress, and the points at which it is interrupted.

To the node, the whole call is one step. Each change renews that step's deadline, and each rise of
``state.step`` is counted and paced like a step of a class.

The node *asks* a loop to end for a stop, a pause, a cancellation or a move. A *stop point* is the
end of a change by the body's own thread or task that is not weak, and is outside of any effect.
The work before it is stored, so an interruption there repeats nothing.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NoReturn, Protocol

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.threads import WakeUp, current_caller
from headwater.config.levels import WEAK, Level
from headwater.errors import HeadwaterError, SessionClosed
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import AgentSlot
from headwater.producer.steps.loop_hooks import LoopInterrupted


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
        """Counted from the first change that has found the loop asked to end."""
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
            self._control.restart_step()

    def check(self, session: object) -> None:
        """An interruption is like a crash: a ``finally`` block or a task changes nothing after it.
        A loop whose session has ended is interrupted too, or it could catch errors for ever.
        """
        if session is self._session and (self.is_interrupted or self._session.ended):
            self._interrupt()

    def _interrupt(self) -> NoReturn:
        self.is_interrupted = True
        raise LoopInterrupted

    # Changes.

    def note_progress(self) -> None:
        """Renew the deadline."""
        self._slot.note_progress(self._session, ends_streak=False)

    def after_change(self, level: Level, *, is_empty: bool) -> None:
        """See `LoopHooks`."""
        for pause_s in self._pauses_after_change(level, is_empty):
            self._wake.wait(pause_s)

    async def after_change_async(self, level: Level, *, is_empty: bool) -> None:
        """See `LoopHooks`."""
        for pause_s in self._pauses_after_change(level, is_empty):
            await self._wake.wait_async(pause_s)

    def _pauses_after_change(self, level: Level, is_empty: bool) -> Iterator[float]:
        slot, session = self._slot, self._session
        is_asked = slot.awaits_step_end(session)
        step_before, self._step = self._step, self._control.sealed_step
        has_risen = self._step > step_before
        is_stored = level is not WEAK and not is_empty
        # Weak changes alone have no stop point, so the deadline has to end such a loop.
        if is_stored or has_risen or not (is_empty or is_asked):
            slot.note_progress(session, ends_streak=has_risen)
        if not is_asked:
            self._grace_ends_s = math.inf
        elif is_stored and self._may_stop():
            self._interrupt()  # the node counts the step that this ends
        elif level is not WEAK:
            self._end_if_late()
        if is_stored:
            self._note_stored()
        if has_risen:
            began_s = self._count_step()
            if is_stored and current_caller() is self._main:
                yield from self._pace(began_s)

    def _may_stop(self) -> bool:
        return current_caller() is self._main and not self._control.running_effects()

    def _end_if_late(self) -> None:
        """Abandon a loop that makes changes for the whole grace time without a stop point, as one
        does whose changes are all in other tasks.
        """
        now_s = self._host.clock()
        self._grace_ends_s = min(self._grace_ends_s, now_s + self._host.loop_grace_s)
        is_in_call = any(self._control.running_effects().values())
        if now_s > self._grace_ends_s and not is_in_call:
            why = f"agent {self._slot.agent_id!r}: its loop did not end in time"
            self._host.abandon(self._slot, SessionClosed(why), self._run)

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
        """Whether the caller's wait makes the loop idle. That of another task does not, since the
        body itself may hang. Nor does a poll, which may precede the change that stores a result.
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

    def _stop_if_asked(self) -> None:
        self.check(self._session)
        if self._slot.awaits_step_end(self._session) and self._may_stop():
            self._interrupt()
