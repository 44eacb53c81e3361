"""Runs a case on a Harness."""

import asyncio
import logging
from contextlib import ExitStack
from unittest.mock import patch

from headwater.testing import Harness
from tests.programs.functions.agents import Rejected
from tests.programs.functions.judging import FunctionJudge
from tests.programs.judging import KEEP_DAYS, Judge
from tests.programs.language import Function

LONGEST_BACK_OFF_S = 8


class HarnessStage(ExitStack):
    day_s, call_s = 86_400, 0.001
    sees_clock = True

    def __init__(self, case):
        super().__init__()
        self.options = {"faults": [f"crash at {each}" for each in case.kills]}
        if isinstance(case.program, Function):
            # A fork polls the original's children, and diverged tasks wait in real time.
            self.day_s = 20
            self.options |= {"effects_keep": KEEP_DAYS * self.day_s, "effects_wait": "50ms"}
            self.options["sleep_after"] = 10 * self.day_s

    def open(self, kinds):
        self.harness = self.enter_context(Harness(*kinds, retry=True, **self.options))
        self.hw, self.kill = self.harness.hw, self.harness.crash
        self.resume, self.pass_time = self.harness.resume, self.harness.advance

    def timeline(self, agent_id):
        return self.harness.timeline(agent_id)

    def now_s(self):
        return self.harness.now().timestamp()

    def let_run(self):
        self.harness.advance(LONGEST_BACK_OFF_S)

    def drain(self, agent_id):
        """Its node releases it, and the next one claims it."""
        if self.hw.status(agent_id) in ("waiting", "failing"):
            with self.hw.agent(agent_id, claim="steal"):
                pass

    def restart(self):
        self.harness.crash()

    def interrupt(self, act):
        act()

    def cancel(self, agent_id):
        """The node's crash must not strike the operator, who shares its thread."""
        with patch.object(self.harness._fleet.faults, "names", []):
            self.harness.cancel(agent_id, run=False)

    def check_alert(self, agent_id, keys):
        """A Harness has none."""

    def travel(self):
        """A call takes no time."""

    async def travel_async(self):
        pass

    async def consult(self, attempt, hw, statement):
        """A Harness takes no step while another one waits."""


def run(case):
    """What went wrong, or None; and the story."""
    error, bank = play(case)
    return error, bank.story


def play(case):
    """What went wrong, or None; and the bank."""
    with HarnessStage(case) as stage:
        judge = (FunctionJudge if isinstance(case.program, Function) else Judge)(case, stage)
        stage.callback(logging.disable, logging.root.manager.disable)
        logging.disable(logging.CRITICAL)
        try:
            judge.run()
            unexpected = [e for e in stage.harness.errors if not judge.expects(e)]
        except (Exception, asyncio.CancelledError, BaseExceptionGroup) as error:  # noqa: BLE001 - each is a finding
            # Shrinking may remove the handler of a rejection, which makes another failure.
            unexpected = [*(e for e in stage.harness.errors if isinstance(e, Rejected)), error]
            judge.story += [f"a step raised {e!r}" for e in stage.harness.errors[-3:]]
    return next(iter(unexpected), None), judge.bank
