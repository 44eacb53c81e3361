"""The hosted agent of ``headwater demo`` and of the containers' demo.

``headwater demo`` gives its nodes a directory with the plan, in which they log their steps.
Containers share no directory, but have the same image: each makes the same plan.
"""

from __future__ import annotations

import functools
import os
import time
import warnings
from datetime import timedelta
from pathlib import Path

import msgspec

from headwater.demo import audit
from headwater.demo.plan import AgentPlan, Plan, installed_packages, make_plan
from headwater.drill.step_log import BEGUN, DONE, StepLog
from headwater.node import hosted
from headwater.producer.sessions.session import Session

DIRECTORY = "HEADWATER_DEMO_DIRECTORY"
PLAN_FILE = "plan.json"
HOLD_FILE = "hold"
"""While this file exists, no agent takes its last step: work is left for each kill."""

_HOLD = timedelta(milliseconds=200)
_CALLS_S = 3.0
"""The time that all steps of an agent together wait, as they would for a model."""


@functools.cache
def the_plan() -> Plan:
    """The demo's plan, or else that of ``DEMO_AGENTS`` agents with about ``DEMO_STEPS`` steps."""
    if directory := os.environ.get(DIRECTORY):
        return Plan.read(Path(directory, PLAN_FILE))
    agents, steps = (int(os.environ.get(f"DEMO_{n}", d)) for n, d in (("AGENTS", 6), ("STEPS", 60)))
    return make_plan(installed_packages(), agents, steps)


def plan_of(agent_id: str) -> AgentPlan:
    """What an agent does; its id may begin with a round, as ``first.auditor-1`` does."""
    name = agent_id.rpartition(".")[2]
    (plan,) = (each for each in the_plan().agents if each.agent_id == name)
    return msgspec.structs.replace(plan, agent_id=agent_id)


@functools.cache
def _step_log(directory: str) -> StepLog:
    return StepLog(Path(directory), os.environ["HEADWATER_NODE_ID"])


class Auditor(hosted.HostedAgent):
    """Does the next step of its plan, from wherever its state says that it was left."""

    deadline = timedelta(seconds=30)
    pause = timedelta(milliseconds=int(os.environ.get("DEMO_PAUSE_MS", "100")))

    def __init__(self) -> None:
        warnings.simplefilter("ignore", SyntaxWarning)  # in the code that is audited
        self._directory = os.environ.get(DIRECTORY)

    def step(self, agent: Session) -> object:
        """Look at a part of a distribution, and note what was found."""
        plan, number = plan_of(agent.agent_id), agent.state.step
        left = len(plan.steps) - number
        if left <= 0:
            return hosted.DONE
        if self._directory is None:
            self._audit(agent, plan, number)
        elif left == 1 and Path(self._directory, HOLD_FILE).exists():
            return _HOLD
        else:
            log = _step_log(self._directory)
            log.note(BEGUN, agent.agent_id, number)
            time.sleep(_CALLS_S / len(plan.steps))
            self._audit(agent, plan, number)
            log.note(DONE, agent.agent_id, number)
        return hosted.DONE if left == 1 else None

    def _audit(self, agent: Session, plan: AgentPlan, number: int) -> None:
        finding = audit.perform(plan.steps[number], the_plan().installed)
        with agent.change() as state:
            state.session_id = audit.SESSION
            audit.apply(state, plan, number, finding)
