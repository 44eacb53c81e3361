"""The counters of the demo see what went wrong."""

from __future__ import annotations

from typing import Any

import pytest

from headwater.demo.plan import AgentPlan, Step
from headwater.demo.verdict import Kill, judge
from headwater.drill.step_log import BEGUN, DONE, StepRecord
from headwater.log.fold import FoldedAgent, genesis
from headwater.recovery import Recovered
from headwater.state.model import AgentState

PLAN = AgentPlan(
    agent_id="a",
    steps=tuple(Step(id=s, kind="files", distribution="d", folder="/") for s in "xyz"),
)
KILL = Kill(who="worker-2", pid=1, at_s=10.0, agents=("a",))


def state(*history: str, **changes: Any) -> AgentState:
    """A state that lists these steps."""
    past = [{"step": step} for step in history]
    return AgentState("a", session_id="s", execution_history=past, **changes)


def recovered(given: AgentState) -> Recovered:
    """The state as a recovery would return it."""
    return Recovered(
        agent=FoldedAgent(genesis("a"), given.to_document()),
        partition=0,
        next_offset=0,
        records=0,
        size_bytes=0,
        snapshots=0,
        tail_records=0,
        seconds=0.0,
    )


STORY = [
    StepRecord(BEGUN, "a", "worker-2", 0, 1.0),
    StepRecord(DONE, "a", "worker-2", 0, 2.0),
    StepRecord(BEGUN, "a", "worker-2", 1, 3.0),
    StepRecord(BEGUN, "b", "worker-1", 7, 10.5),
    StepRecord(DONE, "b", "worker-1", 7, 10.6),
    StepRecord(BEGUN, "a", "worker-1", 1, 10.7),
    StepRecord(DONE, "a", "worker-1", 1, 10.75),
    StepRecord(BEGUN, "a", "worker-1", 2, 10.8),
    StepRecord(DONE, "a", "worker-1", 2, 10.9),
]
CALM = state("x", "y", "z")


def test_a_good_story() -> None:
    """An agent that was killed and went on: one step begun again, 750 ms, nothing wrong."""
    verdict = judge(PLAN, STORY, KILL, recovered(CALM), CALM)
    assert verdict.good
    assert (verdict.steps, verdict.planned, verdict.restarted) == (3, 3, 1)
    assert verdict.recovery_ms == 750.0


def test_others_have_no_recovery() -> None:
    """An agent that was not killed has no recovery time, and nothing that was begun again."""
    verdict = judge(PLAN, STORY, Kill(who="worker-3", pid=1, at_s=10.0), recovered(CALM), CALM)
    assert (verdict.recovery_ms, verdict.restarted) == (None, 0)


@pytest.mark.parametrize(
    ("found", "lost", "repeated", "equal"),
    [
        (state("x", "z"), 1, 0, False),
        (state("x", "y", "y", "z"), 0, 1, False),
        (state("x", "y", "z", step=7), 0, 0, False),
        (state("x", "y", "z"), 0, 0, True),
        (None, 3, 0, False),
    ],
)
def test_counters(found: AgentState | None, lost: int, repeated: int, equal: bool) -> None:
    """A missing, a doubled and an altered step are each seen by the counter that is for them."""
    given = recovered(found) if found is not None else None
    verdict = judge(PLAN, STORY, KILL, given, CALM)
    assert (verdict.lost, verdict.repeated, verdict.hash_equal) == (lost, repeated, equal)
    assert verdict.good is equal


def test_unacknowledged_steps_may_be_missing() -> None:
    """A step whose change was never acknowledged is not lost, though the agent is not finished."""
    verdict = judge(PLAN, STORY[:3], KILL, recovered(state("x")), CALM)
    assert (verdict.lost, verdict.recovery_ms) == (0, None)
    assert not verdict.good


def test_a_step_that_a_fenced_node_begins_again_is_no_loss() -> None:
    """Under load a node loses its lease; a change may then count without its acknowledgement."""
    again = [StepRecord(BEGUN, "a", "worker-2", 0, 0.5), *STORY[:-1]]
    verdict = judge(PLAN, again, KILL, recovered(CALM), CALM)
    assert verdict.good
    assert verdict.restarted == 1
