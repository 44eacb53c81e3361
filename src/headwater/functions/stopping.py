"""Stopping a function's turn. A run that notices a stop unwinds, and its step records the stop. The
next step reruns the turn as a clean-up, which ends as ``return AGAIN`` does.

Notes:
- A stop interrupts an idempotent call that streams a model's text: at once in an async function,
  and at its next ``ctx.stream`` in a plain one. If a helper does the streaming, begin the call with
  ``ctx.stream("")``. A call with ``check=`` or an undo, or in a handler, always finishes.
- A streaming call counts as a model's if it gets the conversation, or only the user's text. Any
  other finishes, unless it streams ten different pieces that are not phrases in its code. Even then
  it finishes if it has a recognised key: a ``ctx.uuid()`` outside of a list, or a parameter named
  ``key`` or ``idempotency_key``.
- Of a framework's recorded calls inside an idempotent call, the running ones finish and no other
  begins.
- Any other idempotent call that has failed, or whose node has died, is repeated up to five times if
  it has a recognised key or a saga or handler may need its result, and otherwise once. A repetition
  waits for its ``Limit``.
- A stop ends a retry's back-off and a wait for a ``Limit``. An agent that is paused, or waits for
  ``max_running``, stops its turn when it next runs. A turn that needs no further call or wait ends
  normally. A handler's return value is ignored.
- Idempotent reads may precede the turn's first ``ctx.receive``, if no value such as ``ctx.uuid()``
  does. For another function, ``stop_turn`` raises ``ConfigError``, or has no effect if the state
  does not show that yet.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from functools import partial
from types import CodeType
from typing import Any

from headwater.agent.effect_blocks import _enclosing, running_call
from headwater.agent.tickets import Ticket
from headwater.agent.waits import StopPoints
from headwater.functions.journal import STREAM, VALUE
from headwater.functions.model_calls import (
    MODEL_PIECES,
    gets_conversation,
    gets_named_key,
    is_own_phrase,
    may_get_key,
    will_relay,
)
from headwater.functions.planned import MOST_REPETITIONS, PlannedCall
from headwater.functions.replay import Replay, Suspension
from headwater.log.waits import is_input
from headwater.node.step_drivers import call_in
from headwater.state.draft import StateView
from headwater.state.inbox import Message, StoredMessage, unread_stops
from headwater.state.journal import ERRORS, JOURNAL, NOTES, RECORDS, UUIDS_OF
from headwater.state.ledger import RecordedEffect
from headwater.state.replies import SHIFT
from headwater.state.runtime import runtime_of
from headwater.state.stopping import OPENING, STOP, input_of, named_input, stops_turn
from headwater.state.values import unpack

STOPPING = timedelta(microseconds=2)
"""The halt of a run that has noticed a stop."""
_POLL_S, _LONGEST_POLL_S = 0.02, 1.0
_BEGUN, _WITH_KEY = "under way ", "with a key"
"""The start of the note that an idempotent call has begun, and its value for a payment."""
_is_idempotent = re.compile("[^#]*~").match


class TurnStop(StopPoints):
    """For one run. It looks only at messages that have arrived, so it costs no request."""

    def __init__(self, replay: Replay) -> None:
        self._replay, self._journal, self._session = replay, replay.journal, replay.session
        self._calls: dict[str, PlannedCall] = {}
        self._streaming: set[str] = set()
        """The keys of the effects that have streamed a model's text."""
        self.interrupted: set[str] = set()
        self.has_uuid: dict[str, bool] = {}
        self.user_text = ""
        self._pieces: dict[str, set[str]] = {}

    # The messages.

    def unread(self) -> list[StoredMessage]:
        """The stops that have arrived, for any turn."""
        session = self._session
        if session.ended or not session._inbox.is_used:
            return []
        return unread_stops(
            session._inbox.feed.arrived(), session._document, self._journal.has_taken
        )

    def _means_turn(self, stop: StoredMessage) -> bool:
        journal, shift = self._journal, runtime_of(self._session._document).get(SHIFT, 0)
        if self._replay.is_cleaning or not (opening := journal.get(OPENING)):
            return False
        number, first = input_of(opening, partial(journal.get, part=RECORDS))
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
            self._replay.stop(STOPPING)

    def note_opening(self, stem: str) -> None:
        """At a receive. With a new ``ctx.uuid()``, even an idempotent call would be new work."""
        journal = self._journal
        if journal.get(OPENING) is None:
            earlier = journal.reached - {f"{stem}.1"}
            calls = {each for each in earlier if not each.startswith(VALUE)}
            is_chat = not calls or (calls == earlier and all(map(self._is_read, calls)))
            journal.put(OPENING, stem if is_chat else "", is_urgent=False)

    def note_received(self, message: Message | None) -> None:
        """For each result of ``ctx.receive``."""
        if message is not None and isinstance(message.payload, str):
            self.user_text = message.payload

    def _is_read(self, name: str) -> bool:
        is_idempotent = _is_idempotent(name) and self._journal.get(name, RECORDS) is None
        return bool(is_idempotent) and not self.effects_in(name)

    def take_late(self) -> None:
        """The work on a message is over. A stop that names a later one stays."""
        journal = self._journal
        for stop in self.unread():
            number, first = input_of(journal.get(OPENING), partial(journal.get, part=RECORDS))
            is_next = stop.sender == str(number + bool(first))
            if type(step := unpack(stop.payload)) is not int or step + is_next <= journal.turn:
                journal.take(stop)

    def take_stale(self, wait: Suspension) -> None:
        """Before a wait. A stop may have arrived just now, and so may the message that it means."""
        for stop in self.unread():
            coming = self._journal.unread(wait.topics) if wait.topics else ()
            ids = (each.id for each in coming if is_input(each.topic))
            if not (self._means_turn(stop) or next(ids, stop.id) < stop.id):
                self._journal.take(stop)

    def record(self) -> None:
        """Add the stop to the next change. The clean-up repeats a call that has begun, since only
        its reply may be lost. Without a known key it may be a model's, and gets one attempt.
        """
        journal, notes = self._journal, self._journal.stored.get(NOTES, ())
        for name in self.interrupted:
            journal.put(name, 0)
        if self._replay.stopped_at:  # a repeated call has turned out to be a model's
            return
        for stop in filter(self._means_turn, self.unread()):
            journal.take(stop)
        keyed = [each.removeprefix(UUIDS_OF) for each in notes if each.startswith(UUIDS_OF)]
        begun = [each.removeprefix(_BEGUN) for each in notes if each.startswith(_BEGUN)]
        keyed += [each for each in begun if notes[_BEGUN + each] == _WITH_KEY]
        failed = [key.rpartition("@")[0] for key, *_ in journal.stored.get(ERRORS, ())]
        for name in filter(_is_idempotent, (*keyed, *begun, *failed)):
            if journal.call(name) is None and journal.get(name) is None:
                journal.put(name, 1 if name in keyed else MOST_REPETITIONS)

        def write(_: object, state: StateView) -> None:
            state.tool_contexts[JOURNAL][RECORDS][STOP] = self._replay.stamp() + 1

        journal.edit(write)

    # The calls that are under way.

    def effects_in(self, name: str) -> list[RecordedEffect]:
        """The effects within a call, such as those of a framework's models and tools."""
        effects, turn = self._replay.writer.entries().keyless(), self._journal.turn
        return [each for each in effects if each.step == turn and each.name.startswith(f"{name}/")]

    def unreported_tools(self, name: str) -> list[str]:
        """What has taken effect within an interrupted call. The function cannot learn of it."""
        entries = self._replay.writer.entries()
        effects = [] if self._journal.finished_call(name) else self.effects_in(name)
        names = (e.name.split("/")[1] for e in effects if not entries.call_of(e).idempotent)
        return [each.rpartition("call_tool:")[2] for each in names]  # Pydantic AI's prefix

    def _has_key(self, call: PlannedCall) -> bool:
        """A call with an idempotency key is not a model's, even if it streams."""
        return self.has_uuid.get(call.name) or gets_named_key(call.bound)

    def _streams(self, call: PlannedCall) -> bool:
        key, drafts = self._journal.key(call.name), self._session._document["data"].get(STREAM, ())
        has_draft = key in drafts and gets_conversation(call.bound)
        will_stream = will_relay(call.bound) and not may_get_key(call.bound, self.user_text)
        return (key in self._streaming or has_draft or will_stream) and not self._has_key(call)

    def drops(self, call: PlannedCall) -> bool:
        """Whether the clean-up does without a call that has begun: a model's, or a framework's."""
        may_drop = bool(self._replay.stopped_at) and call.may_be_dropped
        return may_drop and bool(self._streams(call) or self.effects_in(call.name))

    def _awaits_effects(self) -> bool:
        """Whether an effect within a call has to finish first, such as a ``durable_tool``."""
        running = self._session._effects.running()
        inner = running.keys() - map(self._journal.key, self._calls.copy())
        if running_call.get() in self.interrupted:  # these may be the next turn's
            return False
        return any(running[key] or key not in self._streaming for key in inner)

    def note_call(self, call: PlannedCall) -> None:
        """Before a call. A payment's start is stored, so that a stop after a crash finishes it."""
        if self._journal.get(OPENING):
            self._calls[call.name] = call
            if call.may_be_dropped and (self._journal.is_urgent or self._may_pay(call)):
                self._journal.put(_BEGUN + call.name, _WITH_KEY if self._has_key(call) else True)

    def _may_pay(self, call: PlannedCall) -> bool:
        """Whether nothing shows that a call is a model's."""
        gets_prompt = may_get_key(call.bound) and not may_get_key(call.bound, self.user_text)
        is_models = gets_prompt or gets_conversation(call.bound) or self._streams(call)
        return self._has_key(call) or not is_models

    def _is_unwanted(self, name: str) -> bool:
        """A thread or task of an interrupted call may outlive its turn."""
        call = self._calls.get(name)
        is_stopped = call and call.may_be_dropped and (self._replay.stopped_at or self.is_due())
        return bool(is_stopped) or name in self.interrupted

    def _interrupt_caller(self) -> None:
        self.interrupted.add(running_call.get())
        self._replay.stop(STOPPING)

    def before_stream(self, caller: CodeType, text: object) -> None:
        """Raises in a call that has to end, on any thread."""
        name, keys = running_call.get(), {key for _, key in _enclosing.get()}
        if (call := self._calls.get(name)) and not keys <= self._streaming:
            if text and not self._streams(call) and self._is_progress(call, caller, str(text)):
                return
            self._streaming |= keys
        if self._is_unwanted(name) and self._may_interrupt(name):
            self._interrupt_caller()

    def _is_progress(self, call: PlannedCall, caller: CodeType, text: str) -> bool:
        if is_own_phrase(call.bound, caller, text):
            return True
        (pieces := self._pieces.setdefault(call.name, set())).add(text)
        return len(pieces) < MODEL_PIECES and may_get_key(call.bound, self.user_text)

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
            stack.callback(self._session._on_message(notify))
            while ticket.is_waiting and ticket.error is None:
                if not (name := running_call.get()):
                    self.check()
                elif self._is_unwanted(name) and self._may_interrupt(name):
                    self._interrupt_caller()
                yield

    def _may_interrupt(self, name: str) -> bool:
        return self._streams(self._calls[name]) and not self._awaits_effects()

    @contextmanager
    def cancellable(self, call: PlannedCall) -> Iterator[None]:
        """Surrounds a call's own code in an async function: a stop cancels a model's task."""
        if not (call.may_be_dropped and self._journal.get(OPENING)):
            yield
            return
        loop, task, is_running = asyncio.get_running_loop(), asyncio.current_task(), True

        def look(pause_s: float = _POLL_S) -> None:
            if not (task and is_running and self._is_unwanted(call.name)) or task.cancelling():
                return
            if call.name in self.interrupted or self._may_interrupt(call.name):
                self.interrupted.add(call.name)
                self._replay.note_halt(STOPPING)
                task.cancel()
            else:
                loop.call_later(pause_s, look, min(2 * pause_s, _LONGEST_POLL_S))

        stop_listening = self._session._on_message(partial(call_in, loop, look))
        try:
            loop.call_soon(look)
            yield
        finally:
            stop_listening()
            is_running = False
