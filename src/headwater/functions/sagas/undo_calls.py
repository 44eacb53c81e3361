"""Sagas: which undo calls a turn owes. Each replay registers them anew, so none is stored."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import Any

from headwater.concurrency.threads import current_caller
from headwater.config.levels import EVENTUAL
from headwater.errors import ConfigError, TooLarge
from headwater.functions.call_sites import CallSite
from headwater.functions.calls.actions import CallKind, Mode
from headwater.functions.calls.loop import TurnCalls
from headwater.functions.calls.planned import PlannedCall
from headwater.functions.calls.unknown_effects import TurnDoubts
from headwater.functions.chat.turn_stop import TurnStop
from headwater.functions.limits import TurnLimits, lacks_permit, may_wait_for, open_blocks
from headwater.functions.replay import Cancelled, Replay
from headwater.functions.sagas.kept_calls import KeptCalls
from headwater.functions.sagas.names import SagaNames
from headwater.functions.sagas.scope import (
    SagaScope,
    Undos,
    WithBlock,
    current_saga,
    outermost,
    undecided,
)
from headwater.functions.tasks.branches import is_cancelled
from headwater.functions.tasks.leftovers import await_leftovers
from headwater.producer.effects.call_errors import causes_of
from headwater.state.runtime.journal import ATTEMPTS, COMPLETED, LATER, LEFT, UNDONE_AHEAD
from headwater.state.runtime.lifecycle import Failed, on_failed

_UNDO_BYTES, _SPARE_BYTES = 512, 128 << 10
"""The room that a state keeps for each undo call, and besides."""

_follows: ContextVar[SagaScope | None] = ContextVar("headwater_after_saga", default=None)
"""The last block that the function's own task had left when it started this one."""


class TurnSagas:
    """The sagas of one run."""

    def __init__(
        self,
        replay: Replay,
        calls: TurnCalls,
        limits: TurnLimits,
        doubts: TurnDoubts,
        stop: TurnStop,
    ) -> None:
        self._doubts = doubts
        self._replay, self._calls, self._limits, self._stop = replay, calls, limits, stop
        self._count, self._names = 0, SagaNames(replay.journal)
        self._just_left: SagaScope | None = None
        self._proceeding, self._ahead = asyncio.Lock(), asyncio.Lock()
        self._open: dict[str, SagaScope] = {}
        self.owed: Undos = {}
        """Of blocks that another exception has left. If no handler catches it, it is a bug, which a
        deploy can mend; so they wait until the function continues."""
        self._rewound: Undos = {}
        """Of blocks that have completed after a restore, although their undo calls had begun."""
        self.kept = KeptCalls()

    async def proceed(self, site: CallSite) -> None:
        """Before each call, wait or child: the function continues after its sagas."""
        self._replay.check()
        is_later = self._just_left is not None and _follows.get() is self._just_left
        if not site.in_finally and (site.in_main or is_later):
            finished = self._replay.journal.finished_call
            due = (each for each in self.owed.values() if finished(each.name) is None)
            if self.owed and lacks_permit() and (undo := next(due, None)):
                await self._calls.await_permit(undo)
            async with self._proceeding:
                self.kept.note_operation()
                owed, self.owed = self.owed, {}
                if owed:
                    with self._undoing():
                        await self._undo(owed, owed[min(owed)].name)
                self._just_left = None

    def _undoing(self) -> AbstractContextManager[None]:
        """The turn must not end before the undo calls of another task."""
        in_main = current_caller() is self._replay.main
        return nullcontext() if in_main else self._replay.branches.busy(undoes=True)

    async def run(self, call: PlannedCall) -> Any:
        """Make a call of the function."""
        scope, caller = current_saga.get(), current_caller()
        if self._count and self._replay.mode is Mode.RUNNING:
            self._keep_room(call)

        def is_barred() -> bool:
            is_over = is_cancelled(caller) or (scope is not None and scope.is_aborted())
            return is_over and not call.site.cleans_up

        with self._replay.branches.busy():
            if self._calls.is_overdue(call):
                self._replay.unused.reach(call.name)
                await self._calls.await_permit(call)
                await self._replay.branches.complete(self._undo_ahead(call))
            result = await self._calls.run(call, is_barred)
        is_effect = call.kind is not CallKind.READ
        if scope is not None and is_effect and (scope.site.cleans_up or not call.site.cleans_up):
            self.kept.note_effect(scope, call)
        return result

    async def _undo_ahead(self, overdue: PlannedCall) -> None:
        """One supplier's outage must not hold up the refunds of the others. They precede only every
        second attempt at the call, since one of them may fail until that call is undone.
        """
        replay, journal = self._replay, self._replay.journal
        async with self._ahead:
            await replay.branches.drain()
            replay.check()
            journal.put(UNDONE_AHEAD, True)
            tries = journal.get(note := ATTEMPTS.of(overdue.name), 0)
            journal.put(note, tries + 1)
            await replay.blocking(partial(replay.writer.write, journal.write, EVENTUAL))
            doomed = filter(self._is_late, self._open.values())
            undos = self.owed | {n: call for each in doomed for n, call in each.undos.items()}
            self._reach(undos)
            for number in () if tries % 2 else sorted(undos, reverse=True):
                replay.check()
                await self._calls.run(undos[number])

    def _keep_room(self, call: PlannedCall) -> None:
        control, limit = self._replay.control, self._replay.control.max_state_bytes
        wanted = self._count * _UNDO_BYTES + min(_SPARE_BYTES, limit // 4)
        if self._replay.journal.call(call.name) is None and not control.has_room(wanted):
            what = f"{call.name} was not made: with room for its saga's undo calls, the state"
            self._replay.stop(TooLarge(what, self._replay.session.size_bytes + wanted, limit))

    def enter(self, site: CallSite, blocks: list[WithBlock]) -> SagaScope:
        """Begin a block."""
        place = self._replay.journal.numbered("saga")
        self._open[place] = scope = SagaScope(
            place=place,
            names=self._names,
            outer=current_saga.get(),
            is_clean_up=self._replay.is_clean_up(site),
            is_inherited=self._doubts.is_in_inherited_part(),
            site=site,
            blocks=blocks,
        )
        current_saga.set(scope)
        on_failed.set(self.kept.note_failure)
        return scope

    def _is_late(self, scope: SagaScope) -> bool:
        is_spared = scope.is_clean_up or self._replay.journal.get(COMPLETED.of(scope.name))
        return self._replay.mode is not Mode.RUNNING and not is_spared

    def register(self, scope: SagaScope | None, call: PlannedCall) -> None:
        """Add an undo call. If it began before a restore or deploy, the saga must not continue."""
        replay, journal = self._replay, self._replay.journal
        was_started_inside = scope is not None and scope.contains(current_saga.get())
        scope = scope if call.site.in_main else undecided(scope) or outermost(scope)
        if scope is None or not (scope.is_open or scope.has_failed or was_started_inside):
            raise ConfigError("saga.undo() belongs inside the block of `with ctx.saga() as saga`")
        if journal.call(call.name) or journal.get(ATTEMPTS.of(call.name)):
            replay.unused.undone.add(call.name)
        if replay.mode is Mode.RUNNING:
            call.check_arguments()
        elif journal.get(UNDONE_AHEAD):
            replay.unused.reach(call.name)
        if not (scope.undos or scope.has_failed):
            self._names.identify(scope.places(), call.name, is_parallel=replay.branches.is_parallel)
        self._count += 1
        self.kept.note_undo(scope)
        is_owed = scope.has_failed and not scope.is_open
        undo = replace(call, is_inherited=scope.is_inherited)
        (self.owed if is_owed else scope.undos)[self._count] = undo

    async def leave(self, scope: SagaScope, error: BaseException | None) -> None:
        """End a block. The change that follows it commits it, so a cancellation may come first."""
        replay, journal = self._replay, self._replay.journal
        current_saga.set(scope.outer)
        if in_main := current_caller() is replay.main:
            self._just_left = scope
            _follows.set(scope)
            if error is None:
                await self._await_tasks(scope)
        if replay.halt is not None:
            return
        is_late = self._is_late(scope)
        if error is None and not is_late:
            replay.give_way()
            self._stop.check()
            journal.put(COMPLETED.of(scope.name), True)
            self._hand_over(scope)
        else:
            scope.has_failed = True
            # After a bug, the retry may yet complete a block that belongs to the clean-up.
            if error is None or (is_late and replay.was_cancelled) or self.ends_turn(error):
                with self._undoing():
                    await self._undo(scope.undos, scope.name, None if in_main else scope)
            self._reach(scope.undos)
            self.owed |= scope.undos
        scope.is_open = False
        self._open.pop(scope.place, None)
        if error is None and is_late:
            await replay.cancel(scope.name, partial(is_cancelled, current_caller()))

    def _hand_over(self, scope: SagaScope) -> None:
        if (outer := undecided(scope.outer)) is not None:
            (outer.undos if outer.is_open else self.owed).update(scope.undos)
            return
        is_restored, undone = LATER in self._replay.journal.stored, self._replay.unused.undone
        if is_restored and any(each.name in undone for each in scope.undos.values()):
            self._rewound |= scope.undos
        self.kept.note_completed(scope)

    def ends_turn(self, error: BaseException) -> bool:
        """Whether an uncaught exception is an outcome, and not a bug."""
        is_cancelled = any(isinstance(each, Cancelled) for each in causes_of(error))
        return is_cancelled or self._calls.refusal_in(error) is not None

    def is_bug(self, error: BaseException | None) -> bool:
        """Whether the step is retried if no handler catches this."""
        return isinstance(error, Exception) and not self.ends_turn(error)

    async def finish(self, outcome: object = None) -> None:
        """The function has ended: wait for its tasks, and make the undo calls that are left."""
        if self._replay.journal.stopped_at and self._replay.was_cancelled:
            self.owed |= self._rewound
            self._rewound.clear()
        for scope in self.kept.failed_by(outcome):
            scope.has_failed = True
            self.owed |= scope.undos
        await self._undo(self.owed)
        while self._replay.halt is None:
            after_refusal = bool(self._calls.refusals)
            if not await await_leftovers(self._replay, self._limits, after_refusal=after_refusal):
                if not self._open:
                    return
                self._end_open_blocks()
            await self._undo(self.owed)

    def require_decided(self, outcome: object, *, is_refusal: bool, is_reply: bool) -> None:
        """Pause a failed turn if a ``return`` may have been meant to undo a completed block. A turn
        has also failed if a `Failed` ``is_reply`` to its caller.
        """
        if self._replay.mode is not Mode.RUNNING:
            return  # a clean-up names such blocks instead
        has_failed = isinstance(outcome, Failed)
        if (has_failed or is_reply) and (found := self.kept.with_other_failure()):
            self._replay.pause(
                f"the saga at {found[0]} has made a Failed, but the turn has not returned that "
                "one. To undo the saga, return that Failed, or raise an exception in the block and "
                "catch it outside. To keep its calls, `return` only below the block"
            )
        if has_failed and not (self.kept.failed_by(outcome) or is_refusal):
            for where in self.kept.directly_before_end():
                self._replay.pause(
                    f"a `return` may have left the saga at {where} just before the turn failed. To "
                    "undo the saga, return a Failed that is made inside the block. To keep its "
                    "calls, `return` below the block"
                )

    def _end_open_blocks(self) -> None:
        """Their tasks outlive the turn, as in ``Event.wait``."""
        while self._open:
            _, scope = self._open.popitem()
            if not self._replay.journal.get(COMPLETED.of(scope.name)):  # in an earlier run
                scope.has_failed = True
                self.owed |= scope.undos
            elif scope.outer is not None:
                self._hand_over(scope)
            scope.is_open = False
            scope.undos.clear()

    def _reach(self, undos: Undos) -> None:
        """These are certain to follow, so a new call before them is no divergence."""
        for call in undos.values():
            self._replay.unused.reach(call.name)

    async def _await_tasks(self, scope: SagaScope) -> None:
        """A failed ``gather`` leaves tasks that have yet to register an undo."""
        replay, name = self._replay, f"end of {scope.name}"
        await replay.branches.let_tasks_begin()
        if not (is_noted := replay.has_noted_order(name, LEFT)):
            await self._settle()
        if is_noted or open_blocks():
            await replay.in_noted_order(name, LEFT)

    async def _undo(self, undos: Undos, name: str = "", only: SagaScope | None = None) -> None:
        """Make these undo calls and the owed ones, or ``only`` those of a task's block.

        A task, or the holder of a permit, does not wait for all other tasks. So a replay continues
        at the point that is noted under ``name``, and not after all known results.
        """
        replay, is_affected = self._replay, only.contains if only else SagaScope.is_aborted
        if is_noted := replay.has_noted_order(name, LEFT):
            self._reach(undos)
            await replay.in_noted_order(name, LEFT)
            self._take_inner(undos, is_affected)
        else:
            await self._collect_undos(undos, is_affected)
        if only is None and undos is not self.owed:
            undos |= self.owed
            self.owed.clear()
        await self._make_undos(undos)
        if name and not is_noted and (only or open_blocks()):
            await replay.in_noted_order(name, LEFT)

    async def _collect_undos(self, undos: Undos, is_affected: Callable[[SagaScope], bool]) -> None:
        """Running calls end first, and their tasks register what undoes them. The tasks within a
        failed block stop waiting for permits, since only their handlers can still make calls.
        """
        await self._replay.branches.drain()
        self._reach(undos)
        await self._settle()
        while await self._limits.admit(
            lambda: bool((own := current_saga.get()) and is_affected(own))
        ):
            await self._settle()
        self._take_inner(undos, is_affected)

    async def _settle(self) -> None:
        held, in_main = open_blocks(), current_caller() is self._replay.main
        await self._replay.branches.settle(
            undos=in_main, ignores=lambda task: task.lacks_records() or may_wait_for(held, task)
        )

    def _take_inner(self, undos: Undos, is_affected: Callable[[SagaScope], bool]) -> None:
        """Add the undo calls of the blocks in which tasks still sleep."""
        for each in self._open.values():
            if not each.has_failed and is_affected(each):
                self._reach(each.undos)
                undos |= each.undos
                each.undos.clear()

    async def _make_undos(self, undos: Undos) -> None:
        while undos:
            for number in sorted(undos, reverse=True):
                self._replay.check()
                await self._calls.run(undos.pop(number))
