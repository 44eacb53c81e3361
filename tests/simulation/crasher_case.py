"""An agent kills each node that runs it, and a supervisor restarts the nodes, on a simulated fleet.

``python -m tests.simulation.crasher_case SEED...`` prints what each seed has cost, as JSON.
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import json
import os
import sys

from tests.simulation import runner
from tests.simulation.scenario import draw

runner.make_repeatable()
runner.prepare()

import threading
from collections import Counter
from dataclasses import replace
from functools import partial

import headwater
from consumers.strategies.app import built_in
from consumers.strategies.service import RecoveryService
from headwater.node.hosted import kind_of
from tests.simulation import family, fleet, kernel, services
from tests.simulation.world import World

AGENTS = [f"worker-{number}" for number in range(12)]
steps, crashers = Counter(), set()


class Worker(headwater.HostedAgent):
    def step(self, agent):
        if agent.agent_id in crashers:
            kernel.sim.die()
        with agent.change() as state:
            state.step += 1
        steps[agent.agent_id] += 1
        kernel.sim.sleep(1)


class CrasherWorld(World):
    deaths, quarantined = 0, ()

    def _populate(self):
        self.start("compactor", services.run_compactor)
        self.start("detector", fleet.run_detector)
        for name in ("strategies-1", "strategies-2"):
            self.sim.process(name, partial(self._heal, name))
        for name in "abc":
            self.sim.process(f"supervisor-{name}", partial(self._supervise, name))
        self.sim.process("judge", self._judge)

    def _heal(self, name):
        RecoveryService(self.config(name), built_in()).run(threading.Event())

    def _supervise(self, name):
        run = partial(family.run_home, self, name, {"Worker": kind_of(Worker)})
        while True:
            node = self.sim.process(name, run)
            while node.alive:
                self.sim.sleep(0.2)
            self.deaths += 1
            self.sim.sleep(self.sim.rng.uniform(1, 5))  # around the lease

    def _until(self, condition):
        deadline_s = self.sim.now + 150
        while not condition():
            assert self.sim.now < deadline_s, "it waited in vain"
            self.sim.sleep(1)

    def _judge(self):
        hw = headwater.connect(self.config("judge")).open()
        self.sim.sleep(3)
        for name in AGENTS:
            hw.start(name, kind=Worker)
        self._until(lambda: min(steps[name] for name in AGENTS) > 1)
        crashers.add(crasher := self.sim.rng.choice(AGENTS))
        self._until(lambda: hw.locate(crasher).status == "QUARANTINED")
        before = steps.copy()

        def stalled():
            return [name for name in AGENTS if name != crasher and steps[name] == before[name]]

        self._until(lambda: all(hw.locate(name).status == "QUARANTINED" for name in stalled()))
        self.quarantined = stalled()
        self.sim.done = True


def has_failed(seed):
    """Runs a seed in a process of its own."""
    if child := os.fork():
        return bool(os.waitpid(child, 0)[1])
    world = CrasherWorld(replace(draw(int(seed), only=["nodes"]), profile="default"))
    result = world.run()
    cost = {"seed": int(seed), "deaths": world.deaths, "bystanders": world.quarantined}
    print(json.dumps(cost), flush=True)
    print(result.problem, result.details, file=sys.stderr, flush=True, end="")
    os._exit(bool(result.problem))


os._exit(sum(map(has_failed, sys.argv[1:])))
