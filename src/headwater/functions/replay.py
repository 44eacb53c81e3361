"""One run of a function from its first line: what it may do next, and why it has to unwind.

All operations are coroutines. In a plain function they block instead of yielding, so both forms
share one implementation.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from contextvars import copy_context
from dataclasses import replace
from enum import Enum, auto
from typing import Any, NamedTuple, NoReturn, TypeVar

from headwater.concurrency.threads import current_caller, in_thread
from headwater.config.levels import EVENTUAL
from headwater.diagnostics.text import suggested
from headwater.errors import CodeMismatch, ConfigError
from headwater.functions.call_sites import CallSite
from headwater.functions.calls.actions import Mode
from headwater.functions.calls.identity import function_in
from headwater.functions.calls.records import UnusedRecords
from headwater.functions.journal import TurnJournal
from headwater.functions.tasks.branches import Branches
from headwater.functions.tasks.numbers import TaskNumbers
from headwater.node.hosted import DryRunEnded
from headwater.node.steps.agent_slot import AgentSlot
from headwater.producer.effects.call_errors import causes_of
from headwater.producer.effects.ledger_writer import LedgerEdit
from headwater.producer.sessions.session import Session
from headwater.producer.steps.session_control import SessionControl
from headwater.state.runtime.entries import FAILING, runtime_of
from headwater.state.runtime.journal import BARRED, CANCELLED, GRANTED, LATER, PARALLEL, NoteKey
from headwater.state.runtime.ledger import LedgerEntries, RecordedEffect
from headwater.state.runtime.ledger_notes import StepCall
from headwater.state.runtime.lifecycle import cancel_reason, is_cleaning, parent_of

T = TypeVar("T")
_Order = NoteKey[list[int]]

MOST_RECORDS = 10_000
_MOST_NAMED = 5


class Cancelled(BaseException):
    """Raised in a function whose turn is stopped, or whose agent is cancelled or fails as a child
    without attempts left. From then on, only exception handlers and ``finally`` blocks make new
    calls. A handler's wait continues if its clause names this class.
    """


class Unwinding(BaseException):
    """Ends a run of a function. `Replay.halt` says why, even if the function swallows this."""


class NoAttemptsLeft(Exception):
    """Repeats the error of a child's last attempt."""


class Suspension(NamedTuple):
    """A wait that is not over. ``until`` is in ms since 1970."""

    where: str
    topics: tuple[str, ...]
    until: int | None
    question: dict[str, Any] | None = None
    reports: int = 0


class Halt(Enum):
    """Why a run ends early although nothing has failed. Another step follows at once."""

    GIVES_WAY = auto()
    """The node needs the step to end, or the agent was claimed again."""
    ON_TRIAL = auto()
    """An exception passes its ``finally`` blocks without their calls, to see if it is caught."""
    STOP_NOTICED = auto()
    """A stop has arrived, which the step has to record."""


class Replay:
    """The state that the operations of one run share."""

    def __init__(self, session: Session, slot: AgentSlot | None, *, is_async: bool) -> None:
        self.session, self.is_async = session, is_async
        self.control = SessionControl(session)
        self.writer = self.control.ledger_writer()
        self.journal = TurnJournal(self.control)
        self.mode = Mode.STOPPING if self.journal.stopped_at else Mode.RUNNING
        if is_cleaning(self.control.document):  # also during the clean-up of a stop
            self.mode = Mode.ENDING
        self.unused = UnusedRecords(self.journal, self.mode)
        self.branches = Branches(self.writer.wait_s, is_async=is_async)
        self.tasks = TaskNumbers(self.journal)
        self.was_cancelled = False
        """Whether the function has got `Cancelled`."""
        self.halt: BaseException | Suspension | Halt | None = None
        """Why the function unwinds: the step's error, a wait, or another reason."""
        self.context = copy_context()
        self.main = current_caller()
        """The function's own task or thread, which runs in ``context``."""
        self.records = 0
        self.admit_queued: Callable[[], Awaitable[bool]] | None = None
        """`TurnLimits.admit`, once a task has used a limit."""
        self.catching_up = 0
        """The number of tasks in `_catch_up_past_limits`. Meanwhile, no block queues."""
        self.resumptions = 0
        """How often a task has continued after an operation. It may then change any value."""
        self.is_dry_run = False
        self._slot, self._epoch = slot, session.epoch

    def stop(self, reason: BaseException | Suspension | Halt) -> NoReturn:
        """Unwind the function. The first reason counts, and an error outranks a wait."""
        self.note_halt(reason)
        raise Unwinding

    def note_halt(self, reason: BaseException | Suspension | Halt) -> None:
        """:meth:`stop` at the function's next operation."""
        if self.halt is None and self.branches.is_parallel:
            self._end_main_later()
        is_worse = isinstance(reason, BaseException) and not isinstance(self.halt, BaseException)
        if self.halt is None or is_worse:
            self.halt = reason

    def _end_main_later(self) -> None:
        """The function may wait for a task that a halt ends, as in ``Queue.join``."""
        if isinstance(current_caller(), asyncio.Task) and isinstance(self.main, asyncio.Task):
            timer = self.main.get_loop().call_later(self.writer.wait_s, self.main.cancel)
            self.main.add_done_callback(lambda _: timer.cancel())

    def check(self) -> None:
        """Raise if the function has to unwind. A new claim may have dropped changes."""
        if self.halt is not None or self.is_outdated:
            self.stop(Halt.GIVES_WAY)

    @property
    def is_outdated(self) -> bool:
        """Whether the agent was claimed again during this run."""
        return self.session.epoch != self._epoch

    def give_way(self) -> None:
        """End the step here if the node waits for that, as in a drain or a cancellation."""
        if self._slot is not None and self._slot.awaits_step_end(self.session):
            self.stop(Halt.GIVES_WAY)

    async def end_dry_run(self) -> None:
        """Before a new call, and before the end of a wait or of the turn. Parallel tasks come to
        their own new calls first, since one of these may diverge.
        """
        if self.is_dry_run:
            with self.branches.awaiting_permit():
                await self.branches.settle(ignores=lambda task: task.awaits_permit)
            self.stop(DryRunEnded())

    def note_caller(self) -> None:
        """The turn is parallel from the first operation of another task on."""
        if current_caller() is not self.main:
            self.branches.is_parallel = True
            self.journal.put(PARALLEL, self.journal.get(PARALLEL, str(GRANTED)))

    def note_progress(self) -> None:
        """A call is recorded. One that replaces an unused call may do so in every attempt."""
        self.writer.memory.progress_s = time.monotonic()
        if self._slot is not None:
            self._slot.note_progress(self.session, ends_streak=not self.unused.spare)

    def limit_attempts(self, most: int) -> None:
        """The step fails by a read, so this limit applies unless the kind has its own."""
        if self._slot is not None:
            self._slot.limit_attempts(self.session, most)

    def check_attempts(self) -> None:
        """A child's last attempt counts once `check` has found that its call was not made."""
        slot, is_child = self._slot, parent_of(self.control.document) is not None
        most = slot and is_child and self.mode is Mode.RUNNING and slot.kind.max_attempts
        if slot and most and slot.streak.failed >= most:
            self.stop(NoAttemptsLeft(slot.last_error))

    def stamp(self) -> int:
        """The time in ms. Among parallel calls, each stamp is later than all before it."""
        journal = self.journal
        if self.branches.is_parallel:
            journal.last_ms += 1
        journal.last_ms = max(self.writer.local.now_ms(), journal.last_ms)
        return journal.last_ms

    def intent_of(self, name: str) -> RecordedEffect:
        """The record of a call that begins with the next change."""
        (epoch, version), journal = self.writer.token, self.journal
        place: dict[str, Any] = {"key": journal.key(name), "step": journal.turn, "name": name}
        return RecordedEffect(**place, epoch=epoch, version=version, began_at=self.stamp())

    def recording(self, name: str, result: Any, intent: RecordedEffect | None = None) -> LedgerEdit:
        """The edit that records a value, or a result that a check has found."""

        def record(entries: LedgerEntries, _: object) -> None:
            begun = self.intent_of(name)
            made = replace(intent or begun, ended_at=begun.began_at, result=result)
            entries.put(made, None if intent else StepCall(entries.rounds.current, True))
            self.writer.schedule_expiry(entries, made)

        return record

    # Rule 2: nothing new happens behind the records.

    async def admit(self, what: str, site: CallSite) -> None:
        """The gate before a new wait or child, the end of a wait, and the end of the turn."""
        await self.catch_up(lambda: len(self.unused.required))
        self.check_reached(what, site)

    async def catch_up(self, missing: Callable[[], int]) -> None:
        """Let the other tasks come to the ``missing`` records, as far as they can."""

        def awaited() -> int:
            return missing() if self.halt is None else 0

        await self.branches.catch_up(awaited)
        if awaited():
            await self._catch_up_past_limits(awaited)

    async def _catch_up_past_limits(self, missing: Callable[[], int]) -> None:
        """A restore drops the order of later permits, so a task may queue before a recorded call.
        The permit may belong to the caller, or to another agent.
        """
        self.catching_up += 1
        try:
            if self.admit_queued is not None and await self.admit_queued():
                await self.branches.catch_up(missing)
        finally:
            self.catching_up -= 1

    def check_reached(self, what: str, site: CallSite, *more: Collection[str]) -> None:
        """Stop a function that has skipped a required record, or any of ``more``."""
        self.check()
        if skipped := sorted(set(self.unused.required).union(*more)):
            names = ", ".join(skipped[:_MOST_NAMED])
            if len(skipped) > _MOST_NAMED:
                names += ", ..."
            if function_in(what) in map(function_in, (*skipped, *self.unused.spare)):
                what += " (only the arguments differ from its record, or its object or module)"
            how = f"it came to {what}, and skipped the recorded {names}"
            self.diverge(site, how, effects=[*filter(self.unused.is_effect, skipped)])

    def diverge(self, site: CallSite, how: str, *, effects: Sequence[str] = ()) -> NoReturn:
        """Have the agent paused. ``effects`` are the recorded ones that are in the way."""
        text = f"the function has diverged at {site.where}: {how}. "
        if LATER in self.journal.stored or self.journal.was_freed:
            text += (
                "This turn was restored or forked, and a clean-up may have undone its work since. "
                "If so, cancel the agent, restore a version from between two turns, or, in a "
                "chat, stop its turn and resume it. "
            )
        text += (
            "After a deploy, roll it back, or keep the old code under `if not ctx.since(NAME)`. "
            "Otherwise it depends on a value that is not recorded: use ctx.now(), ctx.uuid(), "
            "ctx.read() and sorted()"
        )
        if not effects:
            self.pause(text)
        key = self.journal.key(effects[0])
        withdraw = suggested("effects withdraw", self.session.agent_id, key)
        self.pause(text, otherwise=f"If {key} was not made, or you have undone it, run {withdraw}")

    def pause(self, text: str, *, command: str = "resume", otherwise: str = "") -> NoReturn:
        """Have the agent paused. The text says what the user has to change. To decide an effect
        stops the agent, so ``start`` is the command that follows.
        """
        text += f". Then run {suggested(command, self.session.agent_id)}"
        if otherwise:
            text += f". {otherwise} and {suggested('start', self.session.agent_id)} instead"
        self.stop(CodeMismatch(text))

    def handles_cancelled(self) -> bool:
        """Whether the running code is in a clause that `Cancelled` has led to."""
        error = sys.exception() if self.was_cancelled else None
        return error is not None and any(isinstance(each, Cancelled) for each in causes_of(error))

    def check_handler(self, name: str, site: CallSite) -> None:
        """Waits, values and models are identified by their order. If `Cancelled` came at a changed
        call, no later line may take the record of one that it has skipped.
        """
        is_past_cancelled = self.was_cancelled and not self.branches.is_parallel
        if name in self.unused.required and (is_past_cancelled or self.handles_cancelled()):
            value = self.journal.call(name)
            if value is None or self._precedes_clean_up(value):
                self.check_reached("its clean-up", site)

    def _precedes_clean_up(self, call: RecordedEffect) -> bool:
        """The clean-up of a stop has no round of its own, since further turns follow it."""
        if self.journal.stopped_at:
            return call.began_at < self.journal.stopped_at
        entries = self.writer.entries()
        return entries.call_of(call).round < entries.rounds.current

    def check_limit(self, site: CallSite) -> None:
        """Refuse a record beyond the limit of a turn."""
        if self.records > MOST_RECORDS and self.mode is Mode.RUNNING:
            text = (
                f"{site.where}: a turn has at most {MOST_RECORDS:,} calls, waits and children; "
                "keep the progress in ctx.data, and return headwater.AGAIN to begin the next turn"
            )
            self.stop(ConfigError(text))

    # Rule 5: cancellations.

    def is_clean_up(self, site: CallSite) -> bool:
        """Whether a wait, child or saga belongs to the clean-up, and so gets no `Cancelled`.
        Another task may have got that exception without this one.
        """
        has_caught = site.catches_cancelled or (site.in_main and self.was_cancelled)
        return site.in_finally or (site.in_handler and has_caught)

    def has_noted_order(self, name: str, how: _Order) -> bool:
        """Whether an earlier run has noted this with :meth:`in_noted_order`."""
        return self.branches.is_parallel and bool(self.journal.get(self._note_of(name, how)))

    async def in_noted_order(
        self, name: str, how: _Order, missing: Callable[[], int] = lambda: 0
    ) -> None:
        """Before a task continues without a result. Its place among the results of parallel tasks
        is noted, since that decides which handlers run, and in which order.
        """
        if self.branches.is_parallel:
            if (order := self.journal.get(note := self._note_of(name, how))) is None:
                await self.branches.drain()
                self.check()
                self.journal.put(note, order := list(self.branches.next_order()))
            await self.branches.in_order((order[0], order[1]), missing)
            self.resumptions += 1
        self.check()

    def _note_of(self, name: str, how: _Order) -> _Order:
        """A retried or forked agent may be cancelled again, at another point."""
        if how != CANCELLED:
            return how.of(f" {name} 0")
        return how.of(f" {name} {self.journal.stopped_at or self.writer.entries().rounds.current}")

    async def cancel(self, name: str, is_barred: Callable[[], bool] = lambda: False) -> NoReturn:
        """Raise `Cancelled`, once parallel tasks have come to the records that preceded it. If a
        sibling's failure ends the task meanwhile, the cancellation belongs to a later line.
        """
        required = self.unused.required
        is_new = not self.has_noted_order(name, CANCELLED)

        def missing() -> int:
            if self.was_cancelled or self.halt is not None:
                return 0
            if is_new:
                return 0 if is_barred() else len(required) + len(self.unused.open_starts())
            calls = filter(None, required.values())
            return sum(map(self._precedes_clean_up, calls)) + len(self.unused.open_starts())

        if is_new:
            await self.branches.catch_up(missing)
            if is_barred():
                await self.in_noted_order(name, BARRED)
                raise asyncio.CancelledError
            await self.in_noted_order(name, CANCELLED)
        else:
            await self.in_noted_order(name, CANCELLED, missing)
        self.was_cancelled = True
        self.unused.void_later()
        if (
            self.journal.stopped_at
        ):  # also after a cancellation, since a handler may have used the text
            raise Cancelled("the turn was stopped")
        document = self.control.document
        raise Cancelled(cancel_reason(document) or runtime_of(document).get(FAILING, ""))

    async def write(self, edit: LedgerEdit, *, expires: bool = False) -> None:
        """One change, which also has the outcomes that the ledger lacks."""
        if self.is_async:
            await self.writer.write_async(edit, EVENTUAL, expires=expires)
        else:
            self.writer.write(edit, EVENTUAL, expires=expires)

    async def blocking(self, call: Callable[[], T]) -> T:
        """Make a blocking call of Headwater's own. No handler of the function sees its error."""
        try:
            return await in_thread(call) if self.is_async else call()
        except Exception as error:  # noqa: BLE001 - the step raises it
            self.stop(error)


def at_once[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never yields."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    work.close()
    raise asyncio.InvalidStateError("a plain function cannot await")
