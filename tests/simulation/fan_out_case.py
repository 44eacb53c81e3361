"""A step spawns more children than a slow node starts within its deadline, and the node is killed.

``python -m tests.simulation.fan_out_case CHILDREN``
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import os
import sys

from tests.simulation import runner
from tests.simulation.scenario import draw

runner.make_repeatable()
runner.prepare()

import threading
from collections import Counter

import headwater
from headwater.concurrency.staged import CALLS_PER_BATCH
from headwater.lifecycle.family.children import Children
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from tests.simulation import family, services
from tests.simulation.world import World

COUNT = int(sys.argv[1])
attempts, steps = Counter(), []


class Parent(headwater.HostedAgent):
    deadline, max_attempts = "1s", 1

    def step(self, agent):
        steps.append(agent.version)
        with agent.change() as state:
            for number in range(COUNT):
                state.spawn(f"parent/{number}", kind="Child")
        return headwater.Wait("children")


def slowly(self, parent, version, agent_id, *more, starting=Children._starting):
    attempts[agent_id] += 1
    sim.sleep(0.01)
    return (yield from starting(self, parent, version, agent_id, *more))


def run_node():
    node = Node(world.config("node"), {"Parent": kind_of(Parent)}, NodeSettings(replicas=0))
    family.run_node(node, threading.Event())


def until(condition):
    deadline_s = sim.now + 60 + COUNT / 20
    while not condition():
        assert sim.now < deadline_s, len(attempts)
        sim.sleep(0.25)


class FanOutWorld(World):
    def config(self, *arguments, **options):
        """The compactor leaves an outbox to its owner for a lease, which must outlast a batch."""
        return super().config(*arguments, **options).with_(lease="6s")

    def _populate(self):
        self.start("compactor", services.run_compactor)
        self.sim.process("judge", self._judge)

    def _judge(self):
        with headwater.connect(self.config("judge")) as hw:
            node = sim.process("node", run_node)
            hw.start("parent", kind=Parent)
            until(lambda: len(attempts) > COUNT - 100)
            assert (len(steps), max(attempts.values())) == (1, 1), "the owner was not left to it"
            sim.kill(node)
            sim.process("node-again", run_node)
            until(lambda: hw.status("parent") == "waiting")
            assert len(list(hw.agents(kind="Child"))) == COUNT
            assert sum(count > 1 for count in attempts.values()) <= CALLS_PER_BATCH + 100
        self.sim.done = True


Children._starting = slowly
world = FanOutWorld(draw(1, only=[]))
sim = world.sim
result = world.run()
print(result.problem, result.details, flush=True)
os._exit(bool(result.problem))
