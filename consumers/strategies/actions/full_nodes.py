"""Keeps offering the agents of a failed process to nodes that are full.

Heartbeats do not say how many agents a node accepts, so only a further START can find room. All
offers share one step. Otherwise the record of the recovery would grow for as long as it waits.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from headwater.concurrency.clock import back_offs

from ..context import RecoveryContext
from ..runs.journal import MUST_FINISH
from .agent_mover import AgentMover

_STEP = "await-room"
_FIRST_PAUSE_S = 1.0
_LONGEST_PAUSE_S = 15.0


def lacks_room(context: RecoveryContext, mover: AgentMover) -> bool:
    """Whether agents wait for room, or another instance has begun that wait. If so, call
    :func:`await_room`.
    """
    return bool(mover.without_room) or context.begun(_STEP)


def await_room(
    context: RecoveryContext,
    mover: AgentMover,
    agents: Sequence[str],
    suspects: Sequence[str],
    patience_s: float,
) -> None:
    """Offer agents to the nodes until none lacks room, or the failure clears, in one recorded step.

    The ``suspects`` of a crash start one at a time. After ``patience_s`` the failure is escalated,
    and the offers continue.
    """
    # If the failure clears during the wait, the wait ends: the process then has its agents again,
    # or the next attempt can use its node. If it has cleared already, the wait takes place only in
    # a recovery that must finish.
    must_finish = context.cleared and context.journal.step(MUST_FINISH) is not None
    owner = context.failure.component.replace(":", " ", 1)

    def act(_: dict[str, Any]) -> dict[str, Any]:
        strikes: dict[str, int] = {}
        waited_s = 0.0
        for pause_s in back_offs(_FIRST_PAUSE_S, _LONGEST_PAUSE_S):
            if context.wait_for_person(lambda: context.cleared and not must_finish, pause_s):
                break
            mover.offer_again(mover.not_moved(agents))
            strikes |= mover.offer_again(mover.not_moved(suspects), one_by_one=True)
            if not mover.without_room:
                break
            patience_just_ended = waited_s <= patience_s < waited_s + pause_s
            if patience_just_ended:
                context.escalate(
                    f"{len(mover.without_room)} agents of {owner} wait, because all nodes are "
                    "full; they resume by themselves once there is room, or you start a node"
                )
            waited_s += pause_s
        # The fleet view reads the resets of strikes from the step's record.
        return {"strikes": strikes}

    context.step(_STEP, act)
