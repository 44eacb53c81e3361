"""The tasks that still run when their function has ended, as after a failed ``asyncio.gather``."""

from __future__ import annotations

import asyncio
import time

from headwater.functions.call_sites import Clause, awaits_in
from headwater.functions.limits import TurnLimits
from headwater.functions.replay import Replay

_SAMPLE_S, _GRACE_S = 0.05, 1.0


async def await_leftovers(replay: Replay, limits: TurnLimits, *, after_refusal: bool) -> bool:
    """Wait until one of them ends or comes to a record. Returns False if the turn needs none.

    After ``effects_wait`` without that, all are cancelled at once, so that a replay does the same.
    They may wait for an event that never comes, or only for a thread, as a tracing decorator does.
    The time of their calls, and of their waits for other agents' permits, does not count.
    """
    tasks = [each for each in replay.tasks if not each.done()]
    if not (after_refusal or limits.queued()):  # a queue's idle worker must not delay each turn
        tasks = [each for each in tasks if awaits_in(each, Clause.TRY_WITH_FINALLY)]
    if not tasks:
        return False
    idle_s, unreached = 0.0, len(replay.unused.required)
    # A replay comes to the records of their clean-ups only after it has cancelled them again. Once
    # it has, a task that waits for other records must give up, or this would wait for it in turn.
    may_clean_up = any(not (each.cancelling() or awaits_in(each, Clause.FINALLY)) for each in tasks)
    while idle_s <= replay.writer.wait_s:
        if may_clean_up:
            replay.branches.excused_until_s = time.monotonic() + _GRACE_S
        ended, _ = await asyncio.wait(tasks, timeout=_SAMPLE_S)
        if ended or replay.halt is not None or len(replay.unused.required) < unreached:
            return True
        if not (replay.branches.running or limits.waits_for_others()):
            idle_s += _SAMPLE_S
    for task in tasks:
        if not awaits_in(task, Clause.FINALLY):
            task.cancel()
    return True
