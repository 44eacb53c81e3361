"""``ctx.run``: a call is made once, as an effect without a key, and then read from the ledger.

Its name is ``FUNCTION#DIGEST.COUNT`` or ``FUNCTION#KEY``, with ``~`` if it is idempotent. Names are
stored data: keep them as they are.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable, Coroutine, Iterable
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from types import CodeType
from typing import Any, TypedDict

from headwater.agent.call_errors import causes_of, dump_error, load_error
from headwater.agent.call_inputs import without_inputs
from headwater.agent.effect_blocks import running_call, stored_result
from headwater.agent.retry_after import retry_after_s
from headwater.agent.turn_effects import AsyncTurnEffect, TurnBlock, TurnEffect
from headwater.config.convert import as_switch
from headwater.errors import (
    ChangeRejected,
    ChangesDropped,
    CodeMismatch,
    ConfigError,
    EffectUnknown,
    Fenced,
    HeadwaterError,
    SessionClosed,
    Unavailable,
    describe,
)
from headwater.functions.journal import BOOKS, UNDO_DUE, VALUE
from headwater.functions.limits import lacks_permit, open_blocks
from headwater.functions.planned import MOST_REPETITIONS, PlannedCall
from headwater.functions.replay import BARRED, CANCELLED, Replay, Suspension, Unwinding
from headwater.functions.signatures import (
    check_options,
    digest_of_call,
    label_of,
    name_of,
    result_annotation,
)
from headwater.functions.sites import CallSite
from headwater.functions.stopping import TurnStop
from headwater.functions.tasks import error_of
from headwater.functions.uuids import TurnUuids
from headwater.node.hosted import HostedAgent
from headwater.state.draft import StateView
from headwater.state.ids import IdLike
from headwater.state.journal import (
    BLOCK_OF,
    HAS_LINES,
    LATER,
    LINE_OF,
    MAY_UNDO,
    REFUSAL,
    UNDONE,
    UUIDS_OF,
    is_refusal,
)
from headwater.state.ledger import LedgerEntries, RecordedEffect, unknown_effects
from headwater.state.ledger_notes import StepCall
from headwater.state.types import Types, needs_format_3
from headwater.text import Content, error_text

log = logging.getLogger("headwater.effects")

_ABOUT_THE_STEP = ChangesDropped, CodeMismatch, EffectUnknown, Fenced, SessionClosed
_YIELD_EVERY = 31
_MOST_OVERDUE = 1440
"""A day of attempts. A supplier may forget an idempotency key then, and charge a second time."""


class CallOptions(TypedDict, total=False):
    """See :meth:`FunctionContext.run`."""

    key: IdLike | int | None
    idempotent: bool
    raises: type[Exception] | tuple[type[Exception], ...]
    check: Callable[..., object] | None
    result_type: Any


class UndoFailed(Exception):
    """The error of a step whose undo call has raised. Alerts quote it."""


class TurnCalls:
    """The calls of one run."""

    def __init__(
        self, replay: Replay, body: CodeType, stop: TurnStop, on_plan: Callable[[PlannedCall], None]
    ) -> None:
        self._stop, self._on_plan = stop, on_plan
        self._replay, self._journal, self._body = replay, replay.journal, body
        self._uuids = TurnUuids(replay, body)
        self._keyed: dict[str, str] = {}
        self._in_flight: dict[str, asyncio.Lock] = {}
        self._before_undo_line: dict[object, list[str]] = {}
        self.refusals: list[BaseException] = []
        self._declared: set[type[Exception]] = set()
        self._has_unconfirmed = False
        """Whether a result may not be acknowledged yet."""
        self.errors: list[list[Any]] = []
        """For the journal's entry of that name."""
        self.unsettled: list[str] = []
        """The calls of a saga of which the clean-up could not learn whether they were made."""

    def plan(
        self, site: CallSite, function: Any, args: Any, keywords: dict[str, Any], prefix: str = ""
    ) -> PlannedCall:
        """Name a call. Raises :class:`ConfigError` for wrong options."""
        options = {n: keywords.pop(n) for n in CallOptions.__annotations__ if n in keywords}
        raises, check = options.get("raises") or (), options.get("check")
        for each in (function, check or function):
            self._check_callable(each)
        bound = partial(function, *args, **keywords)
        check_options(bound, list(options))
        classes = tuple(raises) if isinstance(raises, tuple | list | set) else (raises,)
        if not all(isinstance(each, type) and issubclass(each, Exception) for each in classes):
            raise ConfigError(f"raises must be exception classes, not {describe(raises)}")
        self._declared.update(each for each in classes if each.__module__ != "builtins")
        idempotent = as_switch(options.get("idempotent", False), "idempotent")
        stem = prefix + name_of(bound) + ("~" if idempotent else "#")
        returns = result_annotation(bound, options.get("result_type"))
        call = PlannedCall(
            name=self.name(stem, digest_of_call(bound, self._body), options.get("key")),
            site=site,
            bound=bound,
            idempotent=idempotent,
            raises=classes,
            check=check,
            returns=returns,
            types=self._replay.session._types.including(returns),
        )
        self._on_plan(call)
        return call

    def _check_callable(self, function: Any) -> None:
        if not callable(function):
            raise ConfigError(
                f"expected a function, not {describe(function)}; write ctx.run(book, offer), and "
                "not ctx.run(book(offer))"
            )
        if isinstance(function, type) and issubclass(function, HostedAgent):
            raise ConfigError(f"{function.__name__} is a kind of agent; start it with ctx.spawn()")
        if not self._replay.is_async and inspect.iscoroutinefunction(function):
            raise ConfigError(f"{name_of(partial(function))} is async, so its agent must be too")

    def name(self, stem: str, digest: str, key: object) -> str:
        """The name of a call, question or child. A key replaces digest and count."""
        if key is None:
            return self._journal.numbered(stem + digest)
        if self._keyed.setdefault(name := stem + label_of(key), digest) != digest:
            raise ConfigError(f"this turn has used {name} with other arguments; give each its key")
        return name

    def refusal_in(self, error: BaseException) -> BaseException | None:
        """The cause that a call has recorded, or that has a user's class from some ``raises``."""
        declared = tuple(self._declared)
        found = (e for e in causes_of(error) if e in self.refusals or isinstance(e, declared))
        return next(found, None)

    def is_overdue(self, call: PlannedCall) -> bool:
        """Whether a clean-up has used up its repetitions of a call, and still needs the result."""
        if not self._replay.is_cleaning or not call.site.precedes_undo:
            return False
        tries = self._journal.get(call.name) or 0
        return MOST_REPETITIONS < tries <= _MOST_OVERDUE and self._journal.call(call.name) is None

    async def run(self, call: PlannedCall, is_barred: Callable[[], bool], in_saga: bool) -> Any:
        """The result of a call. If it ``is_barred``, a sibling has failed, and no call begins."""
        replay, journal = self._replay, self._journal
        replay.records += not call.is_undo
        journal.reach(call.name)
        if (found := journal.finished_call(call.name)) is None:
            found = await self._obtain(call, is_barred, in_saga)
        elif replay.is_async and not (replay.branches.is_parallel or replay.records % _YIELD_EVERY):
            await asyncio.sleep(0)  # a long replay must not block the node's event loop
        replay.writer.attempt().use(found.key)

        def missing() -> int:  # a refusal may cancel the tasks that have yet to come to these
            starts = journal.unreached_starts() if is_refusal(found.result) else ()
            return sum(began_at < (found.ended_at or 0) for began_at in starts)

        await replay.branches.in_order((found.ended_at or 0, 0), missing)
        replay.check()
        if call.idempotent and journal.get(UNDO_DUE + call.name):
            self._expect_undo_line(call)
        return self._result(call, found)

    def _expect_undo_line(self, call: PlannedCall) -> None:
        """Its task may first await something else, such as the other calls of a ``gather``."""
        if call.task not in self._before_undo_line and call.task is not self._replay.main:
            call.task.add_done_callback(self._note_task_end)
        self._before_undo_line.setdefault(call.task, []).append(call.name)

    def _note_task_end(self, task: object) -> None:
        if self._replay.halt is None and error_of(task) is None:
            self.pass_undo_lines(task)

    def pass_undo_lines(self, task: object) -> None:
        """The task continues, so a deploy may remove its calls that have got no undo."""
        while names := self._before_undo_line.get(task):
            self._journal.put(UNDO_DUE + names.pop(), False, is_urgent=False)

    async def _obtain(
        self, call: PlannedCall, is_barred: Callable[[], bool], in_saga: bool
    ) -> RecordedEffect:
        while True:
            async with self._in_flight.setdefault(call.name, asyncio.Lock()):  # for a shared key
                if found := await self._obtain_if_permitted(call, is_barred, in_saga):
                    return found
            await self.await_permit(call)

    async def _obtain_if_permitted(
        self, call: PlannedCall, is_barred: Callable[[], bool], in_saga: bool
    ) -> RecordedEffect | None:
        replay, journal = self._replay, self._journal
        if uuids := call.idempotent and self._uuids.note_for(call.bound):
            self._uuids.check(call.name, uuids, call.site)
            self._stop.has_uuid[call.name] = self._uuids.has_key(call.bound)
        while (found := journal.call(call.name)) is None or not found.finished:
            # An idempotent call has no intent. If it may need an undo, a note says it has begun.
            tries = 0 if self._stop.drops(call) else journal.get(call.name) or 0
            if found is not None or (tries and call.check):
                if call.check and lacks_permit():
                    return None
                await self._complete(call, self._settle(call, found))
                continue
            await self._admit(call, tries, bool if tries else is_barred)
            if uuids and await self._uuids.catch_up(call.name, uuids, call.site):
                continue
            replay.give_way()
            self._stop.check()
            if lacks_permit():
                return None
            if (note := self._redraw_note(call)) and journal.get(note) is None:
                await self._complete(call, self._doubt_redrawn(call, note))
                continue
            if call.is_undo:
                journal.set_entry(UNDONE, journal.turn)
                if call.idempotent:
                    journal.put(f"begun {call.name}", True)
            else:
                replay.check_limit(call.site)
                if call.idempotent and not (tries and replay.is_cleaning):
                    self._note_start(call, in_saga)
            if uuids:
                journal.put(UUIDS_OF + call.name, list(uuids))
            self._note_code(call.name, call.site)
            await self._complete(call, self._make(call))
        return found

    def _note_code(self, name: str, site: CallSite) -> None:
        if site.code:
            cleans_up = site.in_finally or (self._replay.is_cleaning and site.in_handler)
            self._journal.note_code(name, site.code, cleans_up=cleans_up)

    async def await_permit(self, call: PlannedCall) -> None:
        """For a replayed block. The caller must hold no lock: the permit's holder may need it."""
        if lacks_permit():
            with self._replay.branches.awaiting_permit():
                await self._complete(call, open_blocks()[-1].take_permit())

    def _note_start(self, call: PlannedCall, in_saga: bool) -> None:
        if in_saga or call.check or call.site.precedes_undo or call.site.precedes_handler:
            self._journal.put(call.name, 1)
        if in_saga and call.site.precedes_undo and not self._replay.is_cleaning:
            note = BOOKS + call.name
            self._journal.put(note, self._journal.get(note) or [self._replay.stamp()])
            if call.site.precedes_undo_line:
                self._journal.put(UNDO_DUE + call.name, True)

    async def _admit(self, call: PlannedCall, tries: int, is_barred: Callable[[], bool]) -> None:
        """Returns if the call may begin."""
        replay, name = self._replay, call.name
        repeats = 0 < tries <= MOST_REPETITIONS or self.is_overdue(call)
        is_over = replay.is_cleaning and not (call.site.cleans_up or repeats)
        if not (is_over and replay.has_noted_order(name, CANCELLED)):
            if replay.has_noted_order(name, BARRED):
                await replay.in_noted_order(name, BARRED)
                if is_barred():  # a deploy may have changed that
                    raise asyncio.CancelledError
            await replay.branches.drain()
            if not (is_over or is_barred()):
                await replay.admit(name, call.site, is_call=not call.is_undo, is_barred=is_barred)
            if is_barred():
                await replay.in_noted_order(name, BARRED)
                raise asyncio.CancelledError
        if is_over:
            self.unsettled += [name] * bool(tries)
            await replay.cancel(name, is_barred)

    async def _complete(self, call: PlannedCall, work: Coroutine[Any, Any, None]) -> None:
        """No handler sees an error of this work, so none compensates for an outage."""
        replay, began_at = self._replay, self._replay.writer.local.now_ms()

        async def guarded() -> None:
            try:
                await work
            except Unwinding:
                pass
            except BaseException as error:  # noqa: BLE001 - the step raises it
                if call.name in self._stop.interrupted:
                    return
                if isinstance(error, Exception) and not isinstance(error, EffectUnknown):
                    ended_at, key = replay.writer.local.now_ms(), self._journal.key(call.name)
                    self.errors.append([key, began_at, ended_at, error_text(error)])
                for block in open_blocks():
                    block.error = error
                replay.note_halt(self._after_error(call, error))

        try:
            await replay.branches.complete(guarded())
        except asyncio.CancelledError:  # the step has cancelled the call's task before it began
            work.close()
            raise
        replay.check()

    def _after_error(self, call: PlannedCall, error: BaseException) -> BaseException | Suspension:
        if not isinstance(error, Exception):
            return error
        if isinstance(error, HeadwaterError) and (
            error not in call.errors or isinstance(error, _ABOUT_THE_STEP)
        ):
            return error
        now_ms, note = self._replay.session._now_ms(), f"in a call at {call.site.where}"
        if note not in getattr(error, "__notes__", ()):  # its traceback lacks the function
            with suppress(AttributeError):
                error.add_note(note)
        if call.is_undo or self.is_overdue(call):
            what = call.name if call.is_undo else f"{call.name}, whose undo needs its result,"
            failed = UndoFailed(f"{what} raised {error_text(error)} ({call.site.where})")
            # An error that says when to try again would never raise an alert.
            failed.__context__ = error
            if retry_after_s(error, now_ms) is None:
                failed.__cause__ = error
            return failed
        if self._replay.is_cleaning and not (call.site.cleans_up or call.check):
            text = "agent %s: its clean-up has repeated %s, which raised %s"
            log.warning(text, self._replay.session.agent_id, call.name, Content(error_text(error)))
            self._journal.put(call.name, (tries := self._journal.get(call.name)) + 1)
            is_last = self._replay.stopped_at and tries == MOST_REPETITIONS
            return Suspension(call.site.where, (), now_ms + (0 if is_last else 500 * 2**tries))
        return error

    async def _settle(self, call: PlannedCall, intent: RecordedEffect | None) -> None:
        """Find out whether an interrupted call was made."""
        replay, writer = self._replay, self._replay.writer
        if self._journal.call(call.name) != intent:
            return  # a sibling's change has brought its outcome
        if intent is not None:
            if (id_ := writer.id_of(intent)) in writer.local.running:
                raise Unavailable(f"{call.name} is still running on the thread of an earlier step")
            if writer.local.get(id_) is not None:
                writer.mine.unsent.add(id_)
                await replay.write(lambda *_: None)
                return
        if call.check is None:
            self._check_may_undo(call, intent)
            self._check_not_redrawn(call, intent)
            error = unknown_effects(replay.session.agent_id, [intent] if intent else [])
            raise EffectUnknown(
                f"{error}; check= at {call.site.where} can decide it", error.effects
            )
        check = partial(call.check, *call.bound.args, **call.bound.keywords)
        result = await self._invoke(replace(call, bound=check, raises=()), None)
        if result is False or (type(result) is list and not result):
            raise ConfigError(
                f"{call.site.where}: the check of {call.name} returned {result}; return None if "
                "the call was not made, and otherwise its result"
            )
        if result is not None:
            await replay.write(self._recording(call.name, _stored(call, result), intent))
            replay.note_progress()
        elif intent is not None:
            self._check_may_undo(call, intent)
            self._check_not_redrawn(call, intent)
            await replay.write(lambda entries, _: entries.withdraw(intent))
            replay.check_attempts()
        else:
            self._journal.put(call.name, 0)

    def may_double(self, undo: PlannedCall, inherited: Iterable[str]) -> bool:
        """Whether an undo could take effect twice if both a fork and its original make it."""
        return not undo.idempotent or self._uuids.gets_other_than(undo.bound, inherited)

    def _check_may_undo(self, call: PlannedCall, intent: RecordedEffect | None) -> None:
        """No check can tell whether the original will yet undo its call."""
        if intent and call.undoes_inherited and not self._journal.get(MAY_UNDO + call.name):
            raise EffectUnknown(
                f"agent {self._replay.session.agent_id!r} is a fork, and {intent.key!r} would undo "
                "a call of its original. Confirm it to leave that to the original, or withdraw it "
                "to let the fork undo the call; see `headwater effects`",
                [intent],
            )

    def _recording(
        self, name: str, result: Any, intent: RecordedEffect | None = None
    ) -> Callable[[LedgerEntries, StateView], None]:
        """The edit that records a result which no block of an effect has got."""
        writer = self._replay.writer

        def record(entries: LedgerEntries, _: StateView) -> None:
            begun = self._begun(name)
            made = replace(intent or begun, ended_at=begun.began_at, result=result)
            entries.put(made, None if intent else StepCall(entries.rounds.current, True))
            writer.schedule_expiry(entries, made)

        return record

    def _begun(self, name: str) -> RecordedEffect:
        (epoch, version), journal = self._replay.writer.token, self._journal
        place: dict[str, Any] = {"key": journal.key(name), "step": journal.turn, "name": name}
        return RecordedEffect(**place, epoch=epoch, version=version, began_at=self._replay.stamp())

    def _may_have_expired(self, call: PlannedCall) -> bool:
        """After a restore. The ledger does not tell a clean-up, since that has its own round."""
        if not self._replay.is_cleaning or call.idempotent:
            return False
        entries = self._replay.writer.entries()
        is_gone = entries.cancelled_step is not None and entries.lacks_cancelled_step
        return is_gone and not self._journal.get(f"doubted {call.name}")

    def _doubt(self, call: PlannedCall, entries: LedgerEntries, state: StateView) -> None:
        name = call.name
        if call.undoes_inherited:
            self._journal.put(MAY_UNDO + name, False)
        self._journal.put(f"doubted {name}", True)
        self._journal.write(entries, state)
        entries.put(intent := self._begun(name), StepCall(entries.rounds.current, False))
        if self._replay.ends_agent:
            entries.note_clean_up(intent)

    def _redraw_note(self, call: PlannedCall) -> str:
        """Names the note with the token of the call's unknown effect, if it gets a redrawn UUID."""
        bits = self._uuids.redrawn_in(call.bound)
        return "" if bits is None else f"redrawn {bits:x} for {call.name}"

    async def _doubt_redrawn(self, call: PlannedCall, note: str) -> None:
        def doubt(entries: LedgerEntries, state: StateView) -> None:
            self._journal.put(note, list(self._replay.writer.token))
            self._doubt(call, entries, state)

        await self._replay.write(doubt)

    def _check_not_redrawn(self, call: PlannedCall, intent: RecordedEffect | None) -> None:
        """A check that gets the new UUID cannot prove that no call was made with the old one."""
        if intent is not None and self._journal.get(self._redraw_note(call)) == list(intent.token):
            raise EffectUnknown(
                f"{unknown_effects(self._replay.session.agent_id, [intent])}. Before a restore, "
                f"{call.site.where} may have made this call with another ctx.uuid()",
                [intent],
            )

    def plan_earlier_child(self, site: CallSite, task: Any) -> PlannedCall | None:
        """A redrawn UUID in its task changes a child's id, so this call precedes the spawn."""
        if self._uuids.redrawn_in(partial(id_of_earlier_child, task)) is None:
            return None
        return self.plan(site, id_of_earlier_child, [task], {"idempotent": True})

    def value(self, site: CallSite, what: str, draw: Callable[[], Any]) -> Any:
        """A recorded value. It is in the ledger, since it identifies calls after a restore."""
        replay, journal = self._replay, self._journal
        replay.records += 1
        name = self._name_of_value(f"{VALUE}{what}~{site.branch}", site)
        replay.check_handler(name, site)
        journal.reach(name)
        if (found := journal.call(name)) is not None:
            return found.result
        if not (replay.branches.is_parallel or replay.is_cleaning):
            replay.check_reached(f"ctx.{what}()", site)
        replay.check_limit(site)
        journal.edit(self._recording(name, value := draw()))
        journal.add_value(value)
        self._uuids.note_draw(value)
        if site.in_finally or (site.block and replay.handles_cancelled()):
            journal.put(LINE_OF + name, site.line)
            journal.put(BLOCK_OF + name, site.block)
        return value

    def _name_of_value(self, stem: str, site: CallSite) -> str:
        """After a restore, the next numbers belong to the lines that `Cancelled` has skipped. A
        ``finally`` block may have run before, and then needs its own values again. A stopped turn
        may be restored later, so its handlers always have their own numbers.
        """
        journal = self._journal
        may_be_restored = LATER in journal.stored or self._replay.stopped_at
        is_apart = may_be_restored and self._replay.handles_cancelled()
        if not is_apart or (site.in_finally and not journal.get(HAS_LINES)):
            return journal.numbered(stem)
        drawn = (each for each in journal.spare if each.startswith((f"{stem}.", f"{stem}c.")))
        places = {n: journal.get(BLOCK_OF + n) or journal.get(LINE_OF + n) for n in drawn}
        own = [name for name, place in places.items() if place in (site.block, site.line)]
        if own:
            return min(own, key=lambda each: (len(each), each))
        while True:  # a skipped handler keeps its values
            name = journal.numbered(f"{stem}c")
            if name not in journal.reached and (name in journal.unreached or not places.get(name)):
                return name

    async def _make(self, call: PlannedCall) -> None:
        replay, journal, session = self._replay, self._journal, self._replay.session
        call.check_arguments()
        self._stop.note_call(call)
        formats = session._context.recovery.formats
        if not formats.is_open and needs_format_3(call.returns):  # or its result could be lost
            await replay.blocking(formats.require)
        needs_decision = call.undoes_inherited and journal.get(MAY_UNDO + call.name) is None
        if call.undoes_inherited and not needs_decision:
            journal.put(MAY_UNDO + call.name, True)
        if needs_decision or self._may_have_expired(call):
            await replay.write(partial(self._doubt, call))
            return
        edit = journal.write if journal.is_urgent or not call.idempotent else None
        block = session, call.name, call.idempotent, call.types, edit, replay.stamp
        effect = (AsyncTurnEffect if replay.is_async else TurnEffect)(*block)
        # A crash must not lose a result on which this call relies. An intent proves that.
        flushes = call.idempotent and (self._has_unconfirmed or replay.branches.is_parallel)
        try:
            if isinstance(effect, AsyncTurnEffect):
                async with effect:
                    if flushes and not session._flight.calm():
                        await session._flush_async()
                    await effect.run(self._invoke, call, effect)
            else:
                with effect:
                    if flushes and not session._flight.calm():
                        session.flush()
                    effect.run(_call_plain, call, effect)
        except EffectUnknown as error:
            if [each.key for each in error.effects] != [journal.key(call.name)]:
                raise
            return  # a restore has led to a turn whose records are gone, so `check` decides
        self._has_unconfirmed = True
        replay.note_progress()

    async def _invoke(self, call: PlannedCall, effect: TurnBlock | None) -> Any:
        if not self._replay.is_async:
            return _call_plain(call, effect)
        running_call.set(call.name)  # this task ends with the call
        try:
            with self._stop.cancellable(call):
                if inspect.iscoroutinefunction(call.bound):
                    return await call.bound()
                result = await asyncio.to_thread(_call_plain, call, effect, may_await=True)
                return await result if inspect.isawaitable(result) else result
        except Exception as error:  # noqa: BLE001 - it is raised again
            return _as_refusal(call, error)

    def _result(self, call: PlannedCall, found: RecordedEffect) -> Any:
        """The first run reads the record too, so that it gets the same value as a replay."""
        where = f"{call.site.where}: {found.key}"
        if call.is_undo:
            return None
        if found.lost is not None:
            text = f"{where} was made, but its result was not stored ({found.lost})"
            self._replay.stop(ChangeRejected(f"{text}; set one with `headwater effects confirm`"))
        if not is_refusal(result := found.result):
            try:
                return call.types.strict().load(result)
            except CodeMismatch as problem:
                advice = "annotate what the called function returns, or pass result_type="
                self._replay.stop(CodeMismatch(f"{where}: {problem}; {advice}"))
        if (error := _load_refusal(call, result)) is None:
            self._replay.stop(CodeMismatch(f"{where} raised {result[REFUSAL]}; name it in raises="))
        self.refusals.append(error)
        raise error


def id_of_earlier_child(_task: object) -> None:
    """A person confirms this call with the id of a child that has the task, or withdraws it."""


def _call_plain(call: PlannedCall, effect: TurnBlock | None, *, may_await: bool = False) -> Any:
    token = running_call.set(call.name)
    try:
        with effect.on_thread() if effect else nullcontext():
            try:
                result = call.bound()
            except Exception as error:  # noqa: BLE001 - it is raised again
                result = _as_refusal(call, error)
            if not inspect.isawaitable(result):
                if effect is not None:
                    effect.end_if_abandoned(result)
            elif not may_await:
                raise ConfigError(f"{call.name} returned an awaitable, so its agent must be async")
            return result
    finally:
        running_call.reset(token)


def _stored(call: PlannedCall, result: Any) -> Any:
    with suppress(TypeError):
        return stored_result(call.types, call.name, result)[0]
    return stored_result(Types.any(), call.name, result)[0]


def _as_refusal(call: PlannedCall, error: Exception) -> dict[str, Any]:
    """The result that stands for a declared error. Raises any other."""
    if not isinstance(error, call.raises):
        call.errors.append(error)
        raise error
    if any(isinstance(each, EffectUnknown | SessionClosed) for each in causes_of(error)):
        raise error  # even under `raises=Exception`: it is about the step
    if call.is_undo:
        log.warning(
            "%s was refused at %s: %s",
            without_inputs(call.name),
            call.site.where,
            Content(error_text(error)),
        )
    declared = next(each for each in call.raises if isinstance(error, each))
    return {REFUSAL: declared.__name__, "text": error_text(error), "error": dump_error(error)}


def _load_refusal(call: PlannedCall, result: dict[str, Any]) -> Exception | None:
    text = result["error"] or dump_error(Exception()) or ""
    # By name, since its class may have moved to another module, or be defined anew in each run.
    named = [each for each in call.raises if each.__name__ == result[REFUSAL]]
    error = load_error(text, base=named[0] if len(named) == 1 else None)
    return error if isinstance(error, call.raises) else None
