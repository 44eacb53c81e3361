"""A generated function of `tests/programs/functions`, in the world of `programs.py`."""

import threading

from headwater.recovery.history.timeline import TimelineReader
from tests.programs.functions.drawing import draw_function
from tests.programs.functions.judging import FunctionJudge
from tests.simulation.programs import TRANSIENT, NodeJudge, NodeStage, ProgramWorld


class FunctionWorld(ProgramWorld):
    def config(self, name):
        return super().config(name).with_(effects_wait="1s")

    def _new_judge(self):
        case = draw_function(self.scenario.seed)
        return FunctionNodeJudge(case, FunctionStage(self, case))

    def drain_all(self):
        for proc in list(self._stops):
            self.drain(proc)


class FunctionNodeJudge(FunctionJudge, NodeJudge):
    def _cancel(self, name, _=0):
        """A partial rebuild may have lost the agent, which it reports."""
        disaster = self.stage.world.disaster
        if not (disaster and name in disaster.rewound and name not in self.hw.agents()):
            super()._cancel(name)


class FunctionStage(NodeStage):
    sees_clock = False

    def __init__(self, world, case):
        super().__init__(world, case)
        self.restart, self._acts, self._has_acts = world.drain_all, [], threading.Event()

    def interrupt(self, act):
        """The operator acts in its own process, while the call continues."""
        self._acts.append(act)
        self._has_acts.set()

    def pass_time(self, seconds):
        self._has_acts.wait(seconds)
        self._has_acts.clear()
        while self._acts:
            self._acts.pop(0)()

    def reconnect(self):
        super().reconnect()
        if self.world.disaster.is_partial:  # it ends the script
            self._acts.clear()

    def cancel(self, agent_id):
        self.hw.cancel(agent_id)

    def timeline(self, agent_id):
        return self.hw.persist(TimelineReader(self.hw.client._recovery, agent_id).read)

    def _observed(self, kind):
        kind.step = kind.on_cancel = kind.on_failure = self._observed_hook(kind.step)
        return kind

    def _expects(self, agent_id, error):
        if is_transient := isinstance(error, (*TRANSIENT, ConnectionError)):
            self.world.judge.bank.accounts[agent_id].errors += 1  # it uses up an attempt
        return is_transient or self.world.judge.expects(error)
