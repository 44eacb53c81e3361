"""A ``Limit`` in a function. A replayed block takes its permit at its first new call."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from typing import Any

from headwater.concurrency.threads import current_caller
from headwater.functions.calls.actions import Mode
from headwater.functions.replay import Replay, at_once
from headwater.functions.tasks.branches import (
    BusyTask,
    note_ticket,
    put_off_cancellation,
    uninterrupted,
)
from headwater.producer.effects.blocks import running_call
from headwater.producer.limits.limit import Limit
from headwater.producer.limits.tickets import Ticket
from headwater.producer.sessions.current import current_agent
from headwater.state.runtime.journal import GRANTED, PARALLEL

_blocks: ContextVar[tuple[LimitBlock, ...]] = ContextVar("headwater_blocks", default=())


class TurnLimits:
    """The limits of one run."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._without_permit: defaultdict[object, dict[str, LimitBlock]] = defaultdict(dict)
        self._open: dict[LimitBlock, None] = {}

    def block_of(self, limit: Limit, ticket: Ticket) -> LimitBlock | None:
        """The next block of a limit; None within a call, and in other code than the function's."""
        replay, caller = self._replay, current_caller()
        if running_call.get() or current_agent() is not replay.session:
            note_ticket(ticket)
            return None
        if not (caller is replay.main or (replay.is_async and isinstance(caller, asyncio.Task))):
            return None
        replay.note_caller()
        if caller is not replay.main:
            replay.tasks.arrival()
            replay.admit_queued = self.admit
        if replay.journal.get(PARALLEL) is True:
            return None
        # Not by the limit's key, which may be the agent's id, and so differ in a fork.
        name = replay.journal.numbered("limit" if caller is replay.main else "limit of a task")
        return LimitBlock(replay, limit, name, self._without_permit[limit._address], self._open)

    def queued(self) -> set[LimitBlock]:
        """The blocks that tasks wait to enter, and the blocks around these."""
        return {each for block in self._open if block.is_queued for each in (block, *block.outer)}

    async def admit(self, applies: Callable[[], bool] = lambda: True) -> bool:
        """Let queued tasks enter their blocks as in a replay, if that ``applies`` in their
        contexts. Returns whether there were any.
        """
        blocks = [each for each in self._open if each.is_queued and each.context.run(applies)]
        for entered in [each.stop_waiting() for each in blocks]:
            await uninterrupted(entered)
        return bool(blocks)

    def waits_for_others(self) -> bool:
        """Whether tasks wait for permits, and no other task of this run has one."""
        queued = self.queued()
        return bool(queued) and not any(each.has_permit for each in self._open.keys() - queued)


class LimitBlock:
    """``all_open`` has the open blocks of its run. ``without_permit`` has the replayed blocks of
    the same limit that lack their permits.
    """

    def __init__(
        self,
        replay: Replay,
        limit: Limit,
        name: str,
        without_permit: dict[str, LimitBlock],
        all_open: dict[LimitBlock, None],
    ) -> None:
        self._replay, self._limit, self._name = replay, limit._direct(), name
        self._without_permit, self.outer = without_permit, open_blocks()
        self.address = limit._address
        self._asking = asyncio.Lock()
        self._all_open, self.context = all_open, copy_context()
        self._queueing: Any = None
        """The task, while it waits for a permit."""
        self._entered: asyncio.Future[None] | None = None
        """Exists once it may enter without a permit."""
        self.is_open, self.is_queued, self.has_permit = True, False, False
        self.error: BaseException | None = None
        """What a call in it has raised. That may pause the limit, and never leaves the block."""

    def enter(self) -> None:
        """For ``with``."""
        if self._replay.is_async:
            self._limit.__enter__()
            self.has_permit = True
        else:
            at_once(self.enter_async())

    async def enter_async(self) -> None:
        """Parallel tasks enter their blocks in the order in which they first got their permits."""
        replay = self._replay
        _blocks.set((*self.outer, self))
        if replay.halt is not None:
            return
        self._all_open[self] = None
        self.is_queued = True
        try:
            if self._is_replayed():
                self._without_permit[self._name] = self
                in_main = current_caller() is replay.main
                if in_main and not replay.has_noted_order(self._name, GRANTED):
                    return  # it entered before the turn was parallel, or does not wait at all
            else:
                await replay.branches.drain()
                if self._entered is None:
                    await self._queue()
            await replay.in_noted_order(self._name, GRANTED)
        except BaseException:
            self.leave(None)
            raise
        finally:
            self.is_queued = False
            if self._entered is not None:
                self._entered.set_result(None)

    async def _queue(self) -> None:
        """A task that its group cancels enters too, since the call may be a clean-up's."""
        self._queueing = current_caller()
        try:
            for each in (*self._without_permit.values(), self):
                if not each._competes_with(self.outer):
                    await each.take_permit()
        except asyncio.CancelledError:
            if not self._replay.branches.is_parallel or self._replay.halt is not None:
                raise
            if self._entered is None or self._queueing.uncancel():
                put_off_cancellation(self._queueing)
        finally:
            self._queueing = None

    def _competes_with(self, held: list[LimitBlock]) -> bool:
        """Whether a block around it lacks a permit that one of the ``held`` blocks may have."""
        lacking = (each for each in self.outer if not (each.has_permit or each in held))
        return any(a.address == b.address for a in lacking for b in held)

    def stop_waiting(self) -> asyncio.Future[None]:
        """Enter without a permit. The future is done when the task has continued."""
        if self._entered is None:
            self._entered = asyncio.Future()
            if self._queueing is not None:
                self._queueing.cancel()
        return self._entered

    def _is_replayed(self) -> bool:
        replay, unused = self._replay, self._replay.unused
        if current_caller() is replay.main and (unused.required or unused.spare):
            return True
        awaits_cancelled = replay.mode is not Mode.RUNNING and not replay.was_cancelled
        is_noted = replay.has_noted_order(self._name, GRANTED)
        return awaits_cancelled or is_noted or replay.catching_up > 0

    async def take_permit(self) -> None:
        """After the permits of the blocks around it."""
        if self.outer:
            await self.outer[-1].take_permit()
        async with self._asking:
            if self.has_permit or not self.is_open:
                return
            if self._replay.is_async:
                await self._limit.__aenter__()
            else:
                self._limit.__enter__()
            self._note_permit()

    def _note_permit(self) -> None:
        self.has_permit = True
        self._without_permit.pop(self._name, None)
        if not self.is_open:  # another task has asked for it
            self.leave(None)

    def leave(self, error: BaseException | None) -> None:
        """Return the permit."""
        self.is_open = False
        self._all_open.pop(self, None)
        self._without_permit.pop(self._name, None)
        if self.has_permit:
            self._limit.__exit__(None, self.error or error, None)


def open_blocks() -> list[LimitBlock]:
    """The blocks in which this task runs, or was started; the outermost first."""
    return [each for each in _blocks.get() if each.is_open]


def lacks_permit() -> bool:
    """Whether this task is in a block that was entered without its permit."""
    return any(not each.has_permit for each in open_blocks()[-1:])


def may_wait_for(held: list[LimitBlock], task: BusyTask) -> bool:
    """Whether a task outside of these blocks waits for a permit that they may have."""
    wanted = (each.address for each in task.tickets.copy() if each.is_waiting)
    waits = task.awaits_permit or any(a == b.address for a in wanted for b in held)
    return waits and not {*held} <= {*task.context.run(open_blocks)}
