"""Runs a case on a Harness."""

import logging
from contextlib import ExitStack

from headwater.testing import Harness
from tests.programs.judging import Judge

LONGEST_BACK_OFF_S = 8


class HarnessStage(ExitStack):
    day_s, call_s = 86_400, 0.001

    def __init__(self, case):
        super().__init__()
        self.faults = [f"crash at {each}" for each in case.kills]

    def open(self, kinds):
        self.harness = self.enter_context(Harness(*kinds, retry=True, faults=self.faults))
        self.hw, self.kill = self.harness.hw, self.harness.crash
        self.resume, self.pass_time = self.harness.resume, self.harness.advance

    def now_s(self):
        return self.harness.now().timestamp()

    def let_run(self):
        self.harness.advance(LONGEST_BACK_OFF_S)

    def drain(self, agent_id):
        """Its node releases it, and the next one claims it."""
        if self.hw.status(agent_id) in ("waiting", "failing"):
            with self.hw.agent(agent_id, claim="steal"):
                pass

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
    with HarnessStage(case) as stage:
        judge = Judge(case, stage)
        stage.callback(logging.disable, logging.root.manager.disable)
        logging.disable(logging.CRITICAL)
        try:
            judge.run()
            unexpected = [e for e in stage.harness.errors if not _is_expected(e)]
        except Exception as error:  # noqa: BLE001 - each is a finding
            unexpected = [error]
            judge.story += [f"a step raised {e!r}" for e in stage.harness.errors[-3:]]
    return next(iter(unexpected), None), judge.story


def _is_expected(error):
    return isinstance(error, OSError) or type(error).__name__ == "EffectUnknown"
