"""Stopping a function's turn. A run that notices a stop unwinds, and its step records the stop. The
next step reruns the turn as a clean-up, which ends as ``return AGAIN`` does.

Notes:
- A stop interrupts a ``ctx.read`` or ``ctx.model``: at once in an async function, and at its next
  ``ctx.stream`` in a plain one. A call in clean-up code always finishes.
- A ``ctx.run`` gets its outcome first.
- Of a framework's recorded calls inside a read or an idempotent call, the running ones finish and
  no other begins.
- A stop ends a retry's back-off and a wait for a ``Limit``. An agent that is paused, or waits for
  ``max_running``, stops its turn when it next runs. A turn that needs no further call or wait ends
  normally. A handler's return value is ignored.
- Idempotent reads may precede the turn's first ``ctx.receive``, if no value such as ``ctx.uuid()``
  does. For another function, ``stop_turn`` raises ``ConfigError``, or has no effect if the state
  does not show that yet.
- A stop adds an entry about finished calls to the conversation, so that the model does not repeat
  them.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from headwater.functions.calls.actions import CallKind, Mode
from headwater.functions.calls.planned import MOST_IN_SAGA, PlannedCall
from headwater.functions.replay import Halt, Replay, Suspension
from headwater.log.lifecycle.waits import is_input
from headwater.node.steps.drivers import call_in
from headwater.producer.effects.blocks import _enclosing, running_call
from headwater.producer.limits.tickets import Ticket
from headwater.producer.steps.waits import StopPoints
from headwater.state.drafts.draft import StateView
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import StoredMessage, unread_stops
from headwater.state.runtime.journal import ATTEMPTS, BOOKS, JOURNAL, OPENING, RECORDS, STOP, VALUE
from headwater.state.runtime.replies import SHIFT
from headwater.state.runtime.turn_stop import input_of, named_input, stops_turn
from headwater.state.values.codec import unpack

_POLL_S, _LONGEST_POLL_S = 0.02, 1.0
_is_idempotent = re.compile("[^#]*~").match


class TurnStop(StopPoints):
    """For one run. It looks only at messages that have arrived, so it costs no request."""

    def __init__(self, replay: Replay) -> None:
        self._replay, self._journal, self._session = replay, replay.journal, replay.session
        self._control = replay.control
        self._calls: dict[str, PlannedCall] = {}
        self._streaming: set[str] = set()
        """The keys of the effects that have streamed."""
        self.interrupted: set[str] = set()

    # The messages.

    def unread(self) -> list[StoredMessage]:
        """The stops that have arrived, for any turn."""
        control = self._control
        if self._session.ended or not control.uses_inbox:
            return []
        return unread_stops(control.arrived(), control.document, self._journal.has_taken)

    def _means_turn(self, stop: StoredMessage) -> bool:
        journal, shift = self._journal, runtime_of(self._control.document).get(SHIFT, 0)
        if self._replay.mode is not Mode.RUNNING or not (opening := journal.get(OPENING)):
            return False
        number, first = input_of(opening, journal.record)
        if named := named_input(stop.sender):
            return named == first
        if (step := unpack(stop.payload)) == journal.turn and stop.sender not in ("", str(number)):
            return False
        return bool(first and stops_turn(stop.id + shift, step, first, journal.turn))

    def is_due(self) -> bool:
        """Whether a stop for this turn has arrived, and is not recorded yet."""
        return bool(self._journal.get(OPENING)) and any(map(self._means_turn, self.unread()))

    def check(self) -> None:
        """Unwind the function if a stop :meth:`is_due`."""
        if self.is_due():
            self._replay.stop(Halt.STOP_NOTICED)

    def note_opening(self, stem: str) -> None:
        """At a receive. With a new ``ctx.uuid()``, even an idempotent call would be new work."""
        journal = self._journal
        if journal.get(OPENING) is None:
            earlier = self._replay.unused.reached - {f"{stem}.1"}
            calls = {each for each in earlier if not each.startswith(VALUE)}
            is_chat = not calls or (calls == earlier and all(map(self._may_repeat, calls)))
            journal.put(OPENING, stem if is_chat else "", is_urgent=False)

    def _may_repeat(self, name: str) -> bool:
        is_idempotent = _is_idempotent(name) and not self._journal.get(BOOKS.of(name))
        return bool(is_idempotent) and not self._journal.effects_in(name)

    def take_late(self) -> None:
        """The work on a message is over. A stop that names a later one stays."""
        journal = self._journal
        for stop in self.unread():
            number, first = input_of(journal.get(OPENING, ""), journal.record)
            next_number = number + 1 if first else number
            last_turn = journal.turn - 1 if stop.sender == str(next_number) else journal.turn
            step = unpack(stop.payload)
            if type(step) is not int or step <= last_turn:
                journal.take(stop)

    def take_stale(self, wait: Suspension) -> None:
        """Before a wait. A stop may have arrived just now, and so may the message that it means."""
        for stop in self.unread():
            coming = self._journal.unread(wait.topics) if wait.topics else ()
            ids = (each.id for each in coming if is_input(each.topic))
            if not (self._means_turn(stop) or next(ids, stop.id) < stop.id):
                self._journal.take(stop)

    def record(self) -> None:
        """Add the stop, and the calls that were interrupted, to the next change."""
        journal = self._journal
        for call in map(self._calls.__getitem__, self.interrupted):
            is_named = call.in_saga and call.kind is not CallKind.READ  # its undo is not registered
            journal.put(ATTEMPTS.of(call.name), MOST_IN_SAGA + 1 if is_named else 0)
        if self._replay.mode is not Mode.RUNNING:  # it has repeated a model, or a framework's run
            return
        for stop in filter(self._means_turn, self.unread()):
            journal.take(stop)

        def write(_: object, state: StateView) -> None:
            state.tool_contexts[JOURNAL][RECORDS][STOP] = self._replay.stamp() + 1

        journal.edit(write)

    # The calls that are under way.

    def drops(self, call: PlannedCall) -> bool:
        """Whether a clean-up does without an idempotent effect that has begun: a framework's run,
        or after a stop a model's call.
        """
        is_interrupted = bool(self._journal.stopped_at) and call.kind is CallKind.READ
        return is_interrupted or bool(self._journal.effects_in(call.name))

    def _awaits_effects(self) -> bool:
        """Whether an effect within a call has to finish first, such as a ``durable_tool``."""
        running = self._control.running_effects()
        inner = running.keys() - map(self._journal.key, self._calls.copy())
        if running_call.get() in self.interrupted:  # these may be the next turn's
            return False
        return any(running[key] or key not in self._streaming for key in inner)

    def note_call(self, call: PlannedCall) -> None:
        """Before a call."""
        self._calls[call.name] = call

    def _is_unwanted(self, name: str) -> bool:
        """A clean-up learns only from its first effect that a call is a framework's run. A thread
        or task of an interrupted call may outlive its turn.
        """
        call, is_cleaning = self._calls.get(name), self._replay.mode is not Mode.RUNNING
        is_stopped = call and call.may_be_dropped and (is_cleaning or self.is_due())
        return bool(is_stopped) or name in self.interrupted

    def _interrupt_caller(self) -> None:
        self.interrupted.add(running_call.get())
        self._replay.stop(Halt.STOP_NOTICED)

    def before_stream(self) -> None:
        """Raises in a call that has to end, on any thread."""
        self._streaming.update(key for _, key in _enclosing.get())
        if self._is_unwanted(name := running_call.get()) and self._may_interrupt(name):
            self._interrupt_caller()

    def pauses_before_effect(self, session: object) -> Iterator[float]:
        """Parallel tools finish first, since their framework cancels them if this one raises."""
        is_directly_in_call = session is self._session and len(_enclosing.get()) == 1
        if is_directly_in_call and self._is_unwanted(running_call.get()):
            while self._awaits_effects():
                yield _POLL_S
            self._interrupt_caller()

    def waits_for_permit(self, ticket: Ticket) -> Iterator[None]:
        """See `StopPoints`."""
        notify: Callable[[], Any] = ticket.notify
        with ExitStack() as stack:
            stack.callback(self._control.on_message(notify))
            while ticket.is_waiting and ticket.error is None:
                if not (name := running_call.get()):
                    self.check()
                elif self._is_unwanted(name) and self._may_interrupt(name):
                    self._interrupt_caller()
                yield

    def _may_interrupt(self, name: str) -> bool:
        if self._replay.mode is Mode.ENDING:  # a saga's call may need its undo, even if it streams
            return False
        return self._calls[name].kind is CallKind.READ and not self._awaits_effects()

    @contextmanager
    def cancellable(self, call: PlannedCall) -> Iterator[None]:
        """Surrounds a call's own code in an async function: a stop cancels a read's task."""
        if not (call.may_be_dropped and self._journal.get(OPENING, "")):
            yield
            return
        loop, task, is_running = asyncio.get_running_loop(), asyncio.current_task(), True

        def look(pause_s: float = _POLL_S) -> None:
            if not (task and is_running and self._is_unwanted(call.name)) or task.cancelling():
                return
            if call.name in self.interrupted or self._may_interrupt(call.name):
                self.interrupted.add(call.name)
                self._replay.note_halt(Halt.STOP_NOTICED)
                task.cancel()
            else:
                loop.call_later(pause_s, look, min(2 * pause_s, _LONGEST_POLL_S))

        stop_listening = self._control.on_message(partial(call_in, loop, look))
        try:
            loop.call_soon(look)
            yield
        finally:
            stop_listening()
            is_running = False
