"""One run of a function from its first line: what it may do next, and why it has to unwind.

All operations are coroutines. In a plain function they block instead of yielding, so both forms
share one implementation.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar, copy_context
from datetime import timedelta
from typing import Any, NamedTuple, NoReturn, TypeVar

from headwater.agent.call_errors import causes_of
from headwater.agent.ledger_writer import LedgerEdit
from headwater.agent.session import Session
from headwater.config.levels import EVENTUAL
from headwater.errors import CodeMismatch, ConfigError
from headwater.functions.branches import Branches
from headwater.functions.journal import TurnJournal, stem_of
from headwater.functions.sites import CallSite
from headwater.functions.tasks import TaskNumbers
from headwater.node.agent_slot import AgentSlot
from headwater.state.journal import LATER, RECORDS, UNDONE
from headwater.state.ledger import RecordedEffect
from headwater.state.life import cancel_reason, is_cleaning, parent_of
from headwater.state.runtime import FAILING, runtime_of
from headwater.state.stopping import STOP
from headwater.threads import current_caller, in_thread

T = TypeVar("T")

MOST_RECORDS = 10_000
CANCELLED, BARRED, GRANTED, LEFT = "cancelled", "barred", "granted", "left"
"""What continues a task besides a result: `Cancelled`, a sibling's failure, a limit's permit, or
the end of its saga's undo calls."""
PARALLEL = "parallel"
"""The note of a turn in which other tasks than the function's own have used the context. It is
`GRANTED` if their permits have a noted order, and True in a turn that began without one."""
_MOST_NAMED = 5

cancelled_in: ContextVar[object] = ContextVar("headwater_cancelled_in", default=None)
"""The task that has got `Cancelled`. The tasks that it starts afterwards may be its handler's."""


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


class Replay:
    """The state that the operations of one run share."""

    def __init__(self, session: Session, slot: AgentSlot | None, *, is_async: bool) -> None:
        self.session, self.is_async = session, is_async
        self.writer = session._ledger_writer()
        self.journal = TurnJournal(session)
        self.branches = Branches(self.writer.wait_s, is_async=is_async)
        self.tasks = TaskNumbers(self.journal)
        self.stopped_at: int = self.journal.get(STOP, RECORDS) or 0
        self.ends_agent = is_cleaning(session._document)
        self.is_cleaning = self.ends_agent or bool(self.stopped_at)
        self.was_cancelled = False
        """Whether the function has got `Cancelled`."""
        self.halt: BaseException | Suspension | timedelta | None = None
        """The step's error, a wait, or the pause after which another step continues."""
        self.context = copy_context()
        self.main = current_caller()
        """The function's own task or thread, which runs in ``context``."""
        self.records, self.began_s = 0, time.monotonic()
        self.admit_queued: Callable[[], Awaitable[bool]] | None = None
        """`TurnLimits.admit`, once a task has used a limit."""
        self.catching_up = 0
        """The number of tasks in `_catch_up_past_limits`. Meanwhile, no block queues."""
        self._slot, self._epoch = slot, session.epoch

    def stop(self, reason: BaseException | Suspension | timedelta) -> NoReturn:
        """Unwind the function. The first reason counts, and an error outranks a wait."""
        self.note_halt(reason)
        raise Unwinding

    def note_halt(self, reason: BaseException | Suspension | timedelta) -> None:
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
            self.stop(timedelta(0))

    @property
    def is_outdated(self) -> bool:
        """Whether the agent was claimed again during this run."""
        return self.session.epoch != self._epoch

    def give_way(self) -> None:
        """End the step here if the node waits for that, as in a drain or a cancellation."""
        if self._slot is not None and self._slot.awaits_step_end(self.session):
            self.stop(timedelta(0))

    def note_caller(self) -> None:
        """The turn is parallel from the first operation of another task on."""
        if current_caller() is not self.main:
            self.branches.is_parallel = True
            self.journal.put(PARALLEL, self.journal.get(PARALLEL) or GRANTED)

    def note_progress(self) -> None:
        """A call is recorded. One that replaces an unused call may do so in every attempt."""
        self.writer.mine.progress_s = time.monotonic()
        if self._slot is not None:
            self._slot.note_progress(self.session, ends_streak=not self.journal.spare)

    def check_attempts(self) -> None:
        """A child's last attempt counts once `check` has found that its call was not made."""
        slot, is_child = self._slot, parent_of(self.session._document) is not None
        most = slot and is_child and not self.is_cleaning and slot.kind.max_attempts
        if slot and most and slot.streak.failed >= most:
            self.stop(NoAttemptsLeft(slot.last_error))

    def stamp(self) -> int:
        """The time in ms. Among parallel calls, each stamp is later than all before it."""
        journal = self.journal
        journal.last_ms = max(
            self.writer.local.now_ms(), journal.last_ms + self.branches.is_parallel
        )
        return journal.last_ms

    async def admit(
        self,
        what: str,
        site: CallSite,
        *,
        is_call: bool = False,
        is_barred: Callable[[], bool] = bool,
    ) -> None:
        """The gate before anything that has no record. A call that ``is_barred`` will not begin."""
        journal = self.journal
        more = (journal.optional, journal.undone) if is_call and not self.is_cleaning else ()

        def repeated() -> set[str]:
            code = site.code
            return journal.may_repeat(what, code, is_cleaning=self.is_cleaning) if code else set()

        def missing() -> int:
            is_moot = self.halt is not None or is_barred()
            return 0 if is_moot else sum(map(len, (journal.unreached, repeated(), *more)))

        await self.branches.catch_up(missing)
        if missing():
            await self._catch_up_past_limits(missing)
        if not is_barred():
            self.check_reached(what, site, *more)
            if keys := sorted(map(journal.key, repeated())):
                command = "cancel --no-clean-up" if self.is_cleaning else "effects withdraw"
                text = (
                    f"the function has diverged at {site.where}: {what} may repeat "
                    f"{_listed(keys)}, which followed its restored version. Roll back any deploy "
                    f"since then, or use `headwater {command}`"
                )
                self.stop(CodeMismatch(text))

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

    def check_reached(self, what: str, site: CallSite, *more: set[str]) -> None:
        """Stop a function that has skipped a record, or any of ``more``."""
        self.check()
        if skipped := sorted(set(self.journal.unreached).union(*more)):
            names = _listed(skipped)
            if stem_of(what) != what and stem_of(what) in map(stem_of, skipped):
                names += " (the arguments differ, or the fields of their classes)"
            text = (
                f"the function has diverged at {site.where}: it came to {what}, and skipped the "
                f"recorded {names}. Roll back the deploy, and use ctx.since() or key=. Without a "
                "deploy, it depends on a value that is not recorded, such as the time"
            )
            self.stop(CodeMismatch(text + self._advice_after_restore()))

    def _advice_after_restore(self) -> str:
        journal = self.journal
        if journal.was_freed and journal.stored.get(UNDONE, -1) >= journal.turn:
            return (
                ". This turn was restored without its calls, since a saga may have undone them: "
                "restore a version from between two turns"
            )
        if LATER in journal.stored and not (journal.unreached or self.is_cleaning):
            return (
                ". If a clean-up made these calls before a restore, the work may be undone: "
                "stop its turn and resume it, or cancel the agent"
            )
        return ""

    def handles_cancelled(self) -> bool:
        """Whether the running code is in a clause that `Cancelled` has led to."""
        error = sys.exception() if self.was_cancelled else None
        return error is not None and any(isinstance(each, Cancelled) for each in causes_of(error))

    def check_handler(self, name: str, site: CallSite) -> None:
        """Waits and values are identified by their order. If `Cancelled` came at a changed call,
        its handler must not take the record of a line that it has skipped.
        """
        if name in self.journal.unreached and self.handles_cancelled():
            value = self.journal.call(name)
            if value is None or self._precedes_clean_up(value):
                self.check_reached("its clean-up", site)

    def _precedes_clean_up(self, call: RecordedEffect) -> bool:
        """The clean-up of a stop has no round of its own, since further turns follow it."""
        if self.stopped_at:
            return call.began_at < self.stopped_at
        entries = self.writer.entries()
        return entries.call_of(call).round < entries.rounds.current

    def check_limit(self, site: CallSite) -> None:
        """Refuse a record beyond the limit of a turn."""
        if self.records > MOST_RECORDS and not self.is_cleaning:
            text = (
                f"{site.where}: a turn has at most {MOST_RECORDS:,} calls, waits and children; "
                "keep the progress in ctx.data, and return headwater.AGAIN to begin the next turn"
            )
            self.stop(ConfigError(text))

    def is_clean_up(self, site: CallSite) -> bool:
        """Whether a wait, child or saga belongs to the clean-up, and so gets no `Cancelled`."""
        is_handlers = site.in_handler and (self.was_cancelled or site.catches_cancelled)
        return site.in_main and (site.in_finally or is_handlers)

    def has_noted_order(self, name: str, how: str) -> bool:
        """Whether an earlier run has noted this with :meth:`in_noted_order`."""
        return self.branches.is_parallel and bool(self.journal.get(self._note_of(name, how)))

    async def in_noted_order(self, name: str, how: str, missing: Callable[[], int] = int) -> None:
        """Before a task continues without a result. Its place among the results of parallel tasks
        is noted, since that decides which handlers run, and in which order.
        """
        if self.branches.is_parallel:
            if (order := self.journal.get(note := self._note_of(name, how))) is None:
                await self.branches.drain()
                self.check()
                self.journal.put(note, order := list(self.branches.next_order()))
            await self.branches.in_order(tuple(order), missing)
        self.check()

    def _note_of(self, name: str, how: str) -> str:
        """A retried or forked agent may be cancelled again, at another point."""
        number = how == CANCELLED and (self.stopped_at or self.writer.entries().rounds.current)
        return f"{how} {name} {number:d}"

    async def cancel(self, name: str, is_barred: Callable[[], bool] = bool) -> NoReturn:
        """Raise `Cancelled`, once parallel tasks have come to the records that preceded it. If a
        sibling's failure ends the task meanwhile, the cancellation belongs to a later line.
        """
        unreached = self.journal.unreached
        is_new = not self.has_noted_order(name, CANCELLED)

        def missing() -> int:
            if self.was_cancelled or self.halt is not None:
                return 0
            if is_new:
                return 0 if is_barred() else len(unreached)
            calls = filter(None, unreached.values())
            return sum(map(self._precedes_clean_up, calls)) + len(self.journal.unanswered)

        if is_new:
            await self.branches.catch_up(missing)
            if is_barred():
                await self.in_noted_order(name, BARRED)
                raise asyncio.CancelledError
        await self.in_noted_order(name, CANCELLED, int if is_new else missing)
        self.was_cancelled = True
        cancelled_in.set(caller := current_caller())
        if caller is not self.main:
            self.context.run(cancelled_in.set, self.main)
        if self.stopped_at:  # also after a cancellation, since a handler may have used the text
            raise Cancelled("the turn was stopped")
        document = self.session._document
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


def _listed(names: list[str]) -> str:
    return ", ".join(names[:_MOST_NAMED]) + ", ..." * (len(names) > _MOST_NAMED)


def at_once(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never yields."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    work.close()
    raise asyncio.InvalidStateError("a plain function cannot await")
