"""The tasks that still run when their function has ended, as after a failed ``asyncio.gather``."""

from __future__ import annotations

import asyncio

from headwater.functions.limits import TurnLimits
from headwater.functions.replay import Replay
from headwater.functions.sites import OWES_FINALLY, awaits_in

_SAMPLE_S = 0.05
_CANCELLED = "leftovers cancelled"
"""The note of a turn whose later records may come from the clean-ups of these tasks."""


async def await_leftovers(replay: Replay, limits: TurnLimits, *, after_refusal: bool) -> bool:
    """Wait until one of them ends or comes to a record. Returns False if the turn needs none.

    After ``effects_wait`` without that, all are cancelled at once, so that a replay does the same.
    The time of their calls, and of their waits for other agents' permits, does not count.
    """
    tasks = [each for each in replay.tasks if not each.done()]
    if not (after_refusal or limits.queued()):  # a progress ticker must not delay each turn
        tasks = [each for each in tasks if awaits_in(each, OWES_FINALLY, if_unknown=False)]
    if not tasks:
        return False

    def is_idle() -> bool:
        return not (replay.branches.running or limits.waits_for_others())

    idle_s, unreached = 0.0, len(replay.journal.unreached)
    while idle_s <= replay.writer.wait_s:
        replay.branches.expects_cancellation = is_idle() and bool(replay.journal.get(_CANCELLED))
        try:
            ended, _ = await asyncio.wait(tasks, timeout=_SAMPLE_S)
        finally:
            replay.branches.expects_cancellation = False
        if ended or replay.halt is not None or len(replay.journal.unreached) < unreached:
            return True
        if is_idle():
            idle_s += _SAMPLE_S
    replay.journal.put(_CANCELLED, True)
    for task in tasks:
        if not awaits_in(task, "finally", if_unknown=False):
            task.cancel()
    return True
