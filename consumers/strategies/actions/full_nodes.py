"""Keeps offering the agents of a failed process to nodes that are full.

Heartbeats do not say how many agents a node accepts, so only a further START can find room. All
offers are one step, or the record of the recovery would grow for as long as it waits.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from headwater.concurrency.clock import back_offs

from ..context import RecoveryContext
from ..runs.journal import MUST_FINISH
from .agent_mover import AgentMover

_STEP = "await-room"
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 1.0, 15.0


def lacks_room(context: RecoveryContext, mover: AgentMover) -> bool:
    """Whether agents wait for room, or did so when another instance had the recovery."""
    return bool(mover.without_room) or context.begun(_STEP)


def await_room(
    context: RecoveryContext,
    mover: AgentMover,
    agents: Sequence[str],
    suspects: Sequence[str],
    patience_s: float,
) -> None:
    """A step: offer agents until none lacks room, or the failure clears. The ``suspects`` of a
    crash start one at a time. After ``patience_s``, a person is told.
    """
    # Otherwise the process has its agents again, or the next attempt can use its node.
    must_finish = context.cleared and context.journal.step(MUST_FINISH) is not None
    owner = context.failure.component.replace(":", " ", 1)

    def act(_: dict[str, Any]) -> dict[str, Any]:
        strikes, waited_s = dict[str, int](), 0.0
        for pause_s in back_offs(_FIRST_PAUSE_S, _LONGEST_PAUSE_S):
            if context.wait_for_person(lambda: context.cleared and not must_finish, pause_s):
                break
            mover.offer_again([each for each in agents if not mover.has_moved(each)])
            left = [each for each in suspects if not mover.has_moved(each)]
            strikes |= mover.offer_again(left, one_by_one=True)
            if not mover.without_room:
                break
            if waited_s <= patience_s < waited_s + pause_s:
                context.escalate(
                    f"{len(mover.without_room)} agents of {owner} wait, because all nodes are "
                    "full; they resume by themselves once there is room, or you start a node"
                )
            waited_s += pause_s
        return {"strikes": strikes}

    context.step(_STEP, act)
