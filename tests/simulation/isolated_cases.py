"""A client asks about an agent while it reads from a leader that was isolated and replaced.

``python -m tests.simulation.isolated_cases BEFORE:CALL...``. The isolated broker has the agent as
`missing`, `done` or `failed`, and the new leader has it started. For `started`, the new leader has
it cancelled. No node runs it.
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import asyncio
import os
import sys

from tests.simulation import runner
from tests.simulation.scenario import draw

runner.make_repeatable()
runner.prepare()

from dataclasses import replace

import headwater
from headwater.errors import ResultTimeout, RetryableError
from headwater.lifecycle.queries.confirmation import ask_again
from headwater.recovery.bulk import read_life
from headwater.state.runtime.entries import NEXT, set_runtime
from tests.simulation.broker import cluster as brokers
from tests.simulation.world import World

NAME, KIND = "account", "Account"


def waits(call):
    try:
        return call() and False
    except ResultTimeout:
        return True


def is_stopped(hw):
    hw.stop(NAME)
    return ask_again(hw._context, [NAME], lambda: read_life(hw._recovery, NAME)).status == "STOPPED"


def keeps_watching(hw):
    seen = list(hw.watch(NAME, until_finished=True, timeout=1))
    return seen and not seen[-1].outcome


CALLS = {
    "call": lambda hw: waits(lambda: hw.call(NAME, 30, key="order-17", timeout=1)),
    "result": lambda hw: waits(lambda: hw.result(NAME, timeout=1)),
    "async": lambda hw: waits(
        lambda: asyncio.run(headwater.AsyncClient(hw).result(NAME, timeout=1))
    ),
    "status": lambda hw: hw.status(NAME) == "pending",
    "ended": lambda hw: hw.status(NAME) in ("pending", "cancelled"),
    "watch": keeps_watching,
    "send": lambda hw: hw.send(NAME, 30),
    "wake": lambda hw: hw.wake(NAME) == [NAME],
    "cancel": lambda hw: hw.cancel(NAME, clean_up=False) == [NAME],
    "stop": is_stopped,
    "get": lambda hw: hw.get(NAME),
    "recover": lambda hw: hw.recover(NAME),
    "many": lambda hw: all(hasattr(each, "state") for each in hw.recover_many([NAME])),
    "inbox": lambda hw: hw.inbox(NAME) == [],
    "at": lambda hw: hw.at(NAME, 1),
    "fork": lambda hw: hw.fork(NAME, 1, "copy"),
    "checkpoint": lambda hw: hw.checkpoint(NAME),
    "checkpoints": lambda hw: hw.checkpoints(NAME) == [],
    "policy": lambda hw: hw.checkpoint_policy(NAME),
    "snapshots": lambda hw: hw.snapshots(NAME) == [],
    "repair": lambda hw: not hw.repair(NAME).broken,
    "start": lambda hw: hw.start(NAME, kind=KIND),
}
"""Each returns whether it got the right answer. For `start`, the agent was deleted instead."""


class IsolatedFleet(World):
    before = call = ""
    is_changed = False
    found = None

    def _populate(self):
        self.sim.process("worker", self._work)

    def _change(self):
        while not self.is_changed:
            try:
                with headwater.connect(self.config("operator")) as hw:
                    if self.call == "start":
                        hw.delete(NAME)
                    elif self.before == "started":
                        hw.cancel(NAME, clean_up=False)
                    elif self.before != "missing":
                        hw.restore(NAME, 1)
                    if self.call not in ("start", "ended"):
                        hw.start(NAME, kind=KIND)
                    self.is_changed = True
            except RetryableError:
                self.sim.sleep(0.5)

    def _finish(self):
        with headwater.connect(self.config("node")) as hw:
            hw.start(NAME, kind=KIND)
            ending = headwater.Done(1) if self.before == "done" else headwater.Failed("no")
            with hw.agent(NAME) as agent, agent.change() as state:
                set_runtime(state._recorder, NEXT, {**ending._entry(), "at": 1})

    def _work(self):
        hw, cluster = headwater.Client(self.config("worker")), brokers.cluster
        if self.before == "started":
            hw.start(NAME, kind=KIND)
        elif self.before != "missing":
            self._finish()
        hw.start("other", kind=KIND)
        hw.get("other")
        (events,) = (each for each in cluster.partitions() if each.topic == "headwater.events")
        cluster.isolate(events.leader)
        self.sim.sleep(cluster.session_s + 1)
        self.sim.process("operator", self._change)
        while not self.is_changed:
            self.sim.sleep(0.1)
        for _ in range(5):
            try:
                self.found = bool(CALLS[self.call](hw))
                break
            except headwater.HeadwaterError as error:
                self.found = error
                if not isinstance(error, RetryableError):
                    break
        self.sim.done = True


def run(case):
    fleet = IsolatedFleet(replace(draw(int(os.environ.get("SEED", "1")), only=[]), partitions=1))
    fleet.before, fleet.call = case.split(":")
    result = fleet.run()
    print(f"{case}: {fleet.found!r} {result.problem or ''} {result.details or ''}", flush=True)
    return fleet.found is True and not result.problem


if __name__ == "__main__":
    failures = 0
    for each in sys.argv[1:]:
        if not (pid := os.fork()):
            os._exit(int(not run(each)))
        failures += bool(os.waitpid(pid, 0)[1])
    os._exit(min(failures, 1))
