"""The blocks of a ``Limit`` in a function. A replay takes no permit for a block that has ended."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from datetime import timedelta

from headwater.agent.call_inputs import digest_of
from headwater.agent.current import current_agent
from headwater.agent.effect_blocks import running_call
from headwater.functions.replay import GRANTED, PARALLEL, Replay
from headwater.threads import current_caller

_without_permit: ContextVar[tuple[LimitBlock, ...]] = ContextVar("headwater_blocks", default=())
"""The replayed blocks in which this task runs, or was started."""


class LimitBlock:
    """Its note is True once it has ended, and False if it needs a permit after all."""

    def __init__(self, replay: Replay, name: str) -> None:
        self._replay, self._records = replay, replay.records
        self.name, self.is_open = name, True
        awaits_cancelled = replay.is_cleaning and not replay.was_cancelled
        self.is_replayed = awaits_cancelled if (note := replay.journal.get(name)) is None else note
        if self.is_replayed:
            _without_permit.set((*_open_blocks(), self))
        elif replay.has_noted_order(name, GRANTED):
            replay.branches.queued.add(self)

    def end_wait(self) -> None:
        """The task has its permit, or was interrupted."""
        self._replay.branches.queued.discard(self)

    async def begin(self) -> None:
        """Parallel tasks enter their blocks in the order in which they first got their permits."""
        await self._replay.in_noted_order(self.name, GRANTED)

    def end(self) -> None:
        """The task has left the block."""
        replay, self.is_open = self._replay, False
        if replay.halt is None and replay.records > self._records:
            replay.journal.put(self.name, True)


def limit_block(replay: Replay, *limit: str) -> LimitBlock | None:
    """The next block of a limit; None within a call, in other code, or while the run unwinds."""
    caller = current_caller()
    if replay.halt is not None or running_call.get() or current_agent() is not replay.session:
        return None
    if not (caller is replay.main or (replay.is_async and isinstance(caller, asyncio.Task))):
        return None
    replay.note_caller()
    if replay.journal.get(PARALLEL) is True:
        return None
    return LimitBlock(replay, replay.journal.numbered(f"limit {digest_of(*limit)}"))


async def require_permits(replay: Replay) -> None:
    """Before a new call in a block without a permit, as after a deploy or in a clean-up."""
    if blocks := _open_blocks():
        for each in blocks:
            replay.journal.put(each.name, False)
        await replay.write(replay.journal.write)
        replay.stop(timedelta(0))


def _open_blocks() -> list[LimitBlock]:
    return [each for each in _without_permit.get() if each.is_open]
