"""Each agent's result: its recovered state against the nodes' step log and an uninterrupted run.

Nothing here trusts the fold: ``lost`` and ``repeated`` compare what was acknowledged to the nodes
with what the state lists, and the hash to compare with comes from doing the steps without Kafka.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from headwater.demo.plan import AgentPlan
from headwater.drill.step_log import BEGUN, StepRecord, losses, resumed_s
from headwater.recovery import Recovered
from headwater.state.model import AgentState, state_hash


@dataclass(frozen=True, slots=True, kw_only=True)
class Kill:
    """A SIGKILL: of which process, at which time.monotonic(), and in the middle of what.

    ``agents`` are those that it owned and had not finished, ``open_steps`` the steps ("agent step")
    that were begun and not acknowledged.
    """

    who: str
    pid: int
    at_s: float
    agents: tuple[str, ...] = ()
    open_steps: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """One agent's result.

    ``steps`` are those that its state lists, each counted once, of ``planned``; ``restarted`` were
    begun on the killed node and again on another one, ``repeated`` committed more than once,
    ``lost`` acknowledged to a node and are not in the state. ``recovery_ms`` is the time from the
    SIGKILL to the first step that was committed elsewhere, None for agents of other nodes.
    """

    id: str
    steps: int
    planned: int
    restarted: int
    repeated: int
    lost: int
    recovery_ms: float | None
    hash_equal: bool

    @property
    def good(self) -> bool:
        """Whether all is as it would have been without any kill."""
        whole = self.steps == self.planned and self.hash_equal
        return whole and not self.repeated and not self.lost


def judge(
    plan: AgentPlan,
    notes: Sequence[StepRecord],
    kill: Kill,
    recovered: Recovered | None,
    calm: AgentState,
) -> Verdict:
    """Compare an agent's recovered state (None: there is none) with the step log and a calm run."""
    own = [note for note in notes if note.agent_id == plan.agent_id]
    numbers = {step.id: number for number, step in enumerate(plan.steps)}
    history = recovered.state.execution_history if recovered else []
    committed = [numbers[entry["step"]] for entry in history]
    counted = losses(own, {plan.agent_id: committed})
    moved = plan.agent_id in kill.agents
    at_s = resumed_s(own, [plan.agent_id], kill.at_s, not_on=kill.who) if moved else None
    return Verdict(
        id=plan.agent_id,
        steps=len(set(committed)),
        planned=len(plan.steps),
        restarted=len(_begun_again(own, kill)),
        repeated=counted.doubled,
        lost=counted.lost,
        recovery_ms=None if at_s is None else round((at_s - kill.at_s) * 1000, 1),
        hash_equal=recovered is not None and recovered.state_hash == hash_of(calm),
    )


def hash_of(state: AgentState) -> bytes:
    """SHA-256 of a state, 32 bytes."""
    return state_hash(state.agent_id, state.to_document())


def _begun_again(own: Sequence[StepRecord], kill: Kill) -> set[int]:
    begun = [note for note in own if note.what == BEGUN]
    by_victim = {note.number for note in begun if note.node_id == kill.who}
    return by_victim & {n.number for n in begun if n.node_id != kill.who and n.at_s > kill.at_s}
