"""``ctx.run``, ``ctx.read`` and ``ctx.model``: the loop that takes a call to its result.

A *run* executes the function from its first line, and takes earlier results from their records. A
*note* is an entry of the turn's journal about a call. Before an effect is made, it gets an *intent*
in the ledger or, if it is idempotent, a *start* in the journal. A *refusal* is an exception that is
recorded as a call's result. A *clean-up* is a run after a cancellation, a stop, or a child's last
attempt. The numbered rules are those of docs/internals/functions.md.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

from headwater.diagnostics.text import Content, error_text, suggested
from headwater.errors import (
    ChangeRejected,
    CodeMismatch,
    EffectUnknown,
    HeadwaterError,
)
from headwater.functions.calls.actions import CallKind, CallRecord, Mode, NextAction, next_action
from headwater.functions.calls.maker import CallMaker
from headwater.functions.calls.planned import MOST_IN_SAGA, MOST_REPETITIONS, PlannedCall
from headwater.functions.calls.refusals import load_refusal
from headwater.functions.calls.results import ABOUT_THE_STEP, CHANGED, UNDO_REFUSED
from headwater.functions.calls.unknown_effects import TurnDoubts
from headwater.functions.chat.turn_stop import TurnStop
from headwater.functions.limits import lacks_permit, open_blocks
from headwater.functions.replay import Replay, Suspension, Unwinding
from headwater.producer.effects.call_errors import causes_of
from headwater.producer.limits.retry_after import retry_after_s
from headwater.state.runtime.journal import (
    ATTEMPTS,
    BARRED,
    BOOKS,
    CANCELLED,
    CLEAN_UP,
    FAILURES,
    HANDLER,
    REFUSAL,
    UNDONE,
    is_refusal,
)
from headwater.state.runtime.ledger import RecordedEffect

log = logging.getLogger("headwater.effects")


_FIRST_BACK_OFF_MS = 500
"""After a clean-up's repetition of a call has raised. It is doubled for each earlier attempt, so an
effect's first pause is twice this.
"""


def _never_barred() -> bool:
    return False


class UndoFailed(Exception):
    """The error of a step whose undo call has raised. Alerts quote it."""


class TurnCalls:
    """The calls of one run."""

    def __init__(
        self, replay: Replay, doubts: TurnDoubts, stop: TurnStop, maker: CallMaker
    ) -> None:
        self._replay, self._journal, self._unused = replay, replay.journal, replay.unused
        self._doubts, self._stop, self.maker = doubts, stop, maker
        self._in_flight: dict[str, asyncio.Lock] = {}
        """By name: tasks that give one key share a call, and only one of them makes it."""
        self.refusals: list[BaseException] = []
        """The recorded errors that were raised in the function."""
        self.declared: set[type[Exception]] = set()
        """The users' classes in the ``raises`` of the planned calls."""
        self.errors: list[list[Any]] = []
        """Key, beginning, end and error text of each call that has raised, for the timeline."""
        self.failures: dict[str, list[int]] = {}
        """The `FAILURES` notes that are stored with them."""
        self.unsettled: list[str] = []
        """The effects of which the clean-up could not learn whether they were made."""

    def refusal_in(self, error: BaseException) -> BaseException | None:
        """The cause that a call has recorded, or that has a user's class from some ``raises``. An
        uncaught error with such a cause is the turn's outcome, and not a bug that is retried.
        """
        declared = tuple(self.declared)
        causes = causes_of(error, is_strict=True)
        return next((e for e in causes if e in self.refusals or isinstance(e, declared)), None)

    def check_attributes(self, bug: BaseException) -> None:
        """Explain an exception that comes from reading what a refusal's record lacks."""
        for each in causes_of(bug):
            if isinstance(each, AttributeError) and any(each.obj is e for e in self.refusals):
                raise CodeMismatch(
                    f"the recorded {type(each.obj).__name__} has no attribute {each.name!r}. A "
                    "refusal keeps the values that a state can hold. An object's class must be an "
                    "enum or be named in types=, and must not have moved or lost the stored member"
                ) from each

    async def run(self, call: PlannedCall, is_barred: Callable[[], bool] = _never_barred) -> Any:
        """The result of a call: from its record, or by making it. ``is_barred`` says whether a
        sibling task has failed, after which no new call begins.
        """
        replay, unused = self._replay, self._unused
        if not call.is_undo:
            replay.records += 1  # for the limit of a turn
        if unused.is_found_by_order(call.name):
            replay.check_handler(call.name, call.site)
        unused.reach(call.name)
        found = self._journal.finished_call(call.name)
        # `lost` is the reason that a record has in place of a result.
        if found and found.lost is not None and _may_repeat(call, found.lost):
            await self._withdraw(call, found)
            found = None
        if found is None:
            found = await self._obtain(call, is_barred)
        else:
            await replay.branches.share_loop()
        replay.writer.attempt().use(found.key)
        ended_at = found.ended_at or 0

        def missing() -> int:  # a refusal may cancel the tasks that have yet to come to these
            return unused.count_begun_before(ended_at) if is_refusal(found.result) else 0

        # Parallel tasks get their results in the order in which the calls ended, in every run.
        await replay.branches.in_order((ended_at, 0), missing)
        replay.resumptions += 1
        replay.check()
        return self._result(call, found)

    async def _withdraw(self, call: PlannedCall, lost: RecordedEffect) -> None:
        """A call that is safe to repeat is made again if its result could not be stored."""
        self._replay.check()
        if call.idempotent and call.kind is not CallKind.READ:
            # It has begun, so it must get its outcome.
            self._journal.put(ATTEMPTS.of(call.name), 1)
        self._journal.edit(lambda entries, _: entries.withdraw(lost))
        await self._complete(call, self._replay.write(self._journal.write))

    # The loop.

    async def _obtain(self, call: PlannedCall, is_barred: Callable[[], bool]) -> RecordedEffect:
        """Carry out one action after another, until the call has a finished record."""
        while (found := self._journal.finished_call(call.name)) is None:
            async with self._in_flight.setdefault(call.name, asyncio.Lock()):
                action = await self._decide(call, is_barred)
                is_permitted = await self._carry_out(call, action, is_barred)
            if not is_permitted:
                await self._replay.end_dry_run()
                await self.await_permit(call)
        return found

    async def _decide(self, call: PlannedCall, is_barred: Callable[[], bool]) -> NextAction:
        """Parallel tasks first come to their records, which may change the decision."""
        action = self._next_action(call)
        if action is NextAction.CANCEL:
            if not self._replay.has_noted_order(call.name, CANCELLED):
                await self._await_siblings(call, is_barred, missing=lambda: 0)
        elif self._journal.call(call.name) is None:
            # Rule 1: a sibling's failure does not bar an effect that has begun.
            may_be_barred = _never_barred if self._attempts(call) else is_barred
            await self._await_siblings(call, may_be_barred, partial(self._count_missing, call))
            return self._next_action(call)
        return action

    async def _carry_out(
        self, call: PlannedCall, action: NextAction, is_barred: Callable[[], bool]
    ) -> bool:
        """Returns False if the action needs a permit first. A dry run never gets one."""
        replay, maker, intent = self._replay, self.maker, self._journal.call(call.name)
        replay.check()
        if action in (NextAction.MAKE, NextAction.REPEAT):
            replay.give_way()
            self._stop.check()
        match action:
            case NextAction.CANCEL:
                self._note_unsettled(call)
                await replay.cancel(call.name, is_barred)
            case NextAction.DIVERGE:
                self._diverge(call)
            case NextAction.MAKE | NextAction.REPEAT | NextAction.CHECK if (
                replay.is_dry_run or lacks_permit()
            ):
                return False
            case NextAction.MAKE | NextAction.REPEAT:
                await self._complete(call, self._make(call))
            case NextAction.CHECK if intent or self._record_of(call) is CallRecord.STARTED:
                await self._complete(call, maker.check(call, intent))
            case NextAction.ASK_PERSON if intent:
                await self._complete(call, maker.ask_person(call, intent))
            case NextAction.CHECK | NextAction.ASK_PERSON:  # both need an intent to decide
                await self._complete(call, maker.doubt(call))
        return True

    # What the records say.

    def _next_action(self, call: PlannedCall) -> NextAction:
        mode = Mode.RUNNING if call.site.cleans_up else self._replay.mode
        return next_action(self._record_of(call), call.kind, mode)

    def _record_of(self, call: PlannedCall) -> CallRecord:
        if self._journal.finished_call(call.name):
            return CallRecord.FINISHED
        if self._journal.call(call.name):
            return CallRecord.CONFLICTING if self._is_altered(call) else CallRecord.UNKNOWN
        is_behind, is_doubted = any(self._skipped(call)), self._doubts.is_doubted(call)
        if not self._attempts(call):
            if is_behind:
                return CallRecord.BEHIND
            return CallRecord.DOUBTED if is_doubted else CallRecord.NONE
        if self._is_given_up(call):
            return CallRecord.GIVEN_UP
        if is_doubted:  # first, since a restore may be why its arguments differ
            return CallRecord.UNKNOWN
        return CallRecord.CONFLICTING if is_behind or self._is_altered(call) else CallRecord.STARTED

    def _is_given_up(self, call: PlannedCall) -> bool:
        """Whether a clean-up no longer repeats a call that has begun (rule 1)."""
        if self._replay.mode is Mode.RUNNING or not call.may_be_dropped:
            return False
        most = MOST_IN_SAGA if call.in_saga else MOST_REPETITIONS
        return self._attempts(call) > most or self._stop.drops(call)

    def _attempts(self, call: PlannedCall) -> int:
        """The call's start: 0 if it has none, and otherwise 1 plus its failures in a clean-up."""
        return self._journal.get(ATTEMPTS.of(call.name), 0)

    def _skipped(self, call: PlannedCall) -> list[Collection[str]]:
        """The unused records that must precede this call (rule 2)."""
        unused = self._unused
        found: list[Collection[str]] = [unused.required]
        if self._replay.mode is Mode.RUNNING and not call.is_undo:
            found += unused.before_calls, unused.undone
        return found

    def _count_missing(self, call: PlannedCall) -> int:
        """The number of unused records that parallel tasks may still come to before this call: the
        ones that must precede it, and effects from before a restore that it may repeat.
        """
        return sum(map(len, self._skipped(call))) + len(self._doubts.rivals_of(call))

    def _is_altered(self, call: PlannedCall) -> bool:
        """Whether an unfinished effect has other inputs now, which a key or a closure hides."""
        noted, mine = self._journal.call_note(call.name), call.note
        # Two digests of the arguments, an exact and a lenient one. Either may match (rule 3).
        has_other_arguments = noted.arguments != mine.arguments and noted.essence != mine.essence
        knows_captured = bool(noted.captured and mine.captured)
        has_other_captured = knows_captured and noted.captured != mine.captured
        return (has_other_arguments or has_other_captured) and call.kind is not CallKind.READ

    def is_overdue(self, call: PlannedCall) -> bool:
        """Whether a clean-up has used up its repetitions of a saga's call, and still tries. The
        saga's other undo calls then go ahead without waiting for it.
        """
        if self._replay.mode is Mode.RUNNING or self._journal.call(call.name):
            return False
        return call.in_saga and MOST_REPETITIONS < self._attempts(call) <= MOST_IN_SAGA

    # Waiting.

    async def _await_siblings(
        self, call: PlannedCall, is_barred: Callable[[], bool], missing: Callable[[], int]
    ) -> None:
        """Raises ``CancelledError`` if the failure of one of them bars the call."""
        replay = self._replay
        if replay.has_noted_order(call.name, BARRED):
            await replay.in_noted_order(call.name, BARRED)
            if is_barred():  # a deploy may have changed that
                raise asyncio.CancelledError
        await replay.catch_up(lambda: 0 if is_barred() else missing())
        if is_barred():
            await replay.in_noted_order(call.name, BARRED)
            raise asyncio.CancelledError

    async def await_permit(self, call: PlannedCall) -> None:
        """Take the permit of the enclosing limit's block, if a rerun has entered it without one.
        The caller must hold no lock: the permit's holder may need it.
        """
        if lacks_permit():
            with self._replay.branches.awaiting_permit():
                await self._complete(call, open_blocks()[-1].take_permit())

    # The actions.

    def _note_unsettled(self, call: PlannedCall) -> None:
        """Add a call to `unsettled` if it had begun and is now cancelled. A call that the stop
        ``drops`` has ended, or its effects are recorded. Only its undo would be missing, so it is
        added only in a saga.
        """
        if self._attempts(call) and (call.in_saga or not self._stop.drops(call)):
            self.unsettled.append(call.name)

    def _diverge(self, call: PlannedCall) -> None:
        """Have the agent paused, because the call has other arguments now or the run has skipped a
        record (rule 2).
        """
        if self._is_altered(call) and (self._attempts(call) or self._journal.call(call.name)):
            self._replay.diverge(
                call.site,
                f"{call.name} has begun with other arguments, and has no result",
                effects=[call.name],
            )
        self._replay.check_reached(call.name, call.site, *self._skipped(call))

    async def _make(self, call: PlannedCall) -> None:
        call.check_arguments()
        if call.is_undo:
            self._journal.set_entry(UNDONE, self._journal.turn)
        else:
            self._replay.check_limit(call.site)
        if call.kind is not CallKind.READ and not self._attempts(call):
            self._note_start(call)
        self._unused.has_caught_up = True
        is_last = self._failures(call) + 1 >= (call.attempts or math.inf)
        await self.maker.make(replace(call, is_last_attempt=True) if is_last else call)

    def _failures(self, call: PlannedCall) -> int:
        return self._journal.get(FAILURES.of(call.name), [0])[0]

    def _note_start(self, call: PlannedCall) -> None:
        """The start of an idempotent effect takes the place of an intent."""
        replay, journal, name = self._replay, self._journal, call.name
        if not call.idempotent:
            journal.put_call_note(name, call.note)  # with a key, its arguments may have changed
            return
        began_at, began_in = replay.stamp(), ""
        if replay.mode is not Mode.RUNNING:
            began_in = CLEAN_UP
        elif call.site.cleans_up:
            began_in = HANDLER
        elif call.in_saga:
            journal.put(BOOKS.of(name), [began_at])
        journal.put_call_note(name, call.note._replace(began_at=began_at, began_in=began_in))
        journal.put(ATTEMPTS.of(name), 1)

    async def _complete(self, call: PlannedCall, work: Coroutine[Any, Any, None]) -> None:
        """Await an action on a call, even if a sibling fails. An error of this work ends the run.
        No handler of the function sees it, so none compensates for an outage.
        """
        replay, began_at = self._replay, self._replay.writer.local.now_ms()

        async def guarded() -> None:
            try:
                await work
            except Unwinding:
                pass
            except BaseException as error:  # noqa: BLE001 - the step raises it
                if call.name in self._stop.interrupted:  # the stop ends the run; this is no failure
                    return
                if isinstance(error, Exception) and not isinstance(error, EffectUnknown):
                    ended_at, key = replay.writer.local.now_ms(), self._journal.key(call.name)
                    self.errors.append([key, began_at, ended_at, error_text(error)])
                for block in open_blocks():
                    block.error = error  # it may pause the block's limit
                replay.note_halt(self._after_error(call, error))

        try:
            await replay.branches.complete(guarded())
        except asyncio.CancelledError:  # the step has cancelled the call's task before it began
            work.close()
            raise
        replay.check()

    def _after_error(self, call: PlannedCall, error: BaseException) -> BaseException | Suspension:
        """What ends the run after a call has failed: the step's error, or a pause and a rerun."""
        if not isinstance(error, Exception):
            return error
        is_calls_own = error in call.errors and not isinstance(error, ABOUT_THE_STEP)
        if isinstance(error, HeadwaterError) and not is_calls_own:
            return error
        replay = self._replay
        now_ms, note = replay.control.now_ms(), f"in a call at {call.site.where}"
        if note not in getattr(error, "__notes__", ()):  # its traceback lacks the function
            with suppress(AttributeError):
                error.add_note(note)
        if error in call.errors:
            self._count_failure(call)
        if call.is_undo or self.is_overdue(call):
            what = call.name if call.is_undo else f"{call.name}, which its saga may have to undo,"
            failed = UndoFailed(f"{what} raised {error_text(error)} ({call.site.where})")
            # An error that says when to try again is not made the cause. The node would then defer
            # the step without counting a failure, and never raise an alert.
            failed.__context__ = error
            if retry_after_s(error, now_ms) is None:
                failed.__cause__ = error
            return failed
        if replay.mode is not Mode.RUNNING and call.may_be_dropped:
            text = "agent %s: its clean-up has repeated %s, which raised %s"
            log.warning(text, replay.session.agent_id, call.name, Content(error_text(error)))
            attempts = self._attempts(call)
            self._journal.put(ATTEMPTS.of(call.name), attempts + 1)
            # A stopped turn does not pause after the last repetition. Its rerun gives the call up,
            # or in a saga begins the other undo calls.
            is_last = self._journal.stopped_at and attempts == MOST_REPETITIONS
            pause_ms = 0 if is_last else _FIRST_BACK_OFF_MS * 2**attempts
            return Suspension(call.site.where, (), now_ms + pause_ms)
        return error

    def _count_failure(self, call: PlannedCall) -> None:
        """Count a read's failure towards its ``attempts``. Without that option, its default limit
        applies to the step's attempts, unless the kind has its own.
        """
        if call.attempts:
            self.failures[str(FAILURES.of(call.name))] = [self._failures(call) + 1]
        elif call.max_attempts:
            self._replay.limit_attempts(call.max_attempts)

    def _result(self, call: PlannedCall, found: RecordedEffect) -> Any:
        """The first run reads the record too, so that it gets the same value as a replay."""
        where = f"{call.site.where}: {found.key}"
        if found.lost is not None and found.lost.startswith((CHANGED, UNDO_REFUSED)):
            self._pause_for(call, found)
        if call.is_undo:
            return None
        if found.lost is not None:
            text = f"{where} was made, but its result was not stored ({found.lost})"
            advice = "set one with `headwater effects confirm`"
            if call.idempotent:
                advice = f"correct the code to have it made again, or {advice}"
            self._replay.stop(ChangeRejected(f"{text}; {advice}"))
        if not is_refusal(result := found.result):
            try:
                return call.types.strict().load(result)
            except CodeMismatch as problem:
                advice = "annotate what the called function returns, or pass result_type="
                self._replay.stop(CodeMismatch(f"{where}: {problem}; {advice}"))
        if (error := load_refusal(call, result)) is None:
            self._replay.stop(CodeMismatch(f"{where} raised {result[REFUSAL]}; name it in raises="))
        self.refusals.append(error)
        raise error

    def _pause_for(self, call: PlannedCall, found: RecordedEffect) -> NoReturn:
        """Have the agent paused, because an undo was refused, or a call has changed its inputs."""
        replay = self._replay
        text = f"{call.site.where}: {found.key} {found.lost}. "
        confirm = suggested("effects confirm", replay.session.agent_id, found.key)
        if str(found.lost).startswith(UNDO_REFUSED):
            text += "If this error means that nothing is left to undo, catch it inside the undo"
            replay.pause(text, otherwise=f"If you undo the call yourself, run {confirm}")
        text += "A rerun would miss that change, so have the call return the new value"
        if call.idempotent:
            replay.pause(text)
        replay.pause(f"{text}, and pass that to {confirm} as --result", command="start")


def _may_repeat(call: PlannedCall, lost: str) -> bool:
    """Whether to withdraw a record that has the reason ``lost`` in place of a result, and make its
    call again.
    """
    if lost.startswith(UNDO_REFUSED):
        return True
    return call.idempotent and (lost.startswith(CHANGED) or not call.is_undo)
