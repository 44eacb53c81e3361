"""Agents that stop for unknown effects, and nodes that drain, on a simulated fleet.

``python -m tests.simulation.stop_cases CASE...``
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import os
import sys
from contextlib import suppress
from statistics import mode

from tests.simulation import runner
from tests.simulation.scenario import draw_programs

runner.make_repeatable()
runner.prepare()

import headwater
from headwater.node import SHUTDOWN_S
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.node.ownership import handover
from tests.programs.language import Case, Program
from tests.simulation.broker import cluster as brokers
from tests.simulation.programs import NodeStage, ProgramWorld


class Payer(headwater.HostedAgent):
    def step(self, agent):
        for key in ("first", "second"):
            with agent.effect("pay", key=key) as effect:
                effect.run(time_out)


class RetryingPayer(headwater.HostedAgent):
    def step(self, agent):
        for key in ("first", "second", "first"):
            with suppress(TimeoutError), agent.effect("pay", key=key) as effect:
                effect.run(time_out)


class Idler(headwater.HostedAgent):
    def step(self, agent):
        return headwater.Wait()


def time_out():
    raise TimeoutError


class StopWorld(ProgramWorld):
    def _start_services(self):
        if not self.case.startswith("drain"):  # they would move the agents that a drain leaves
            super()._start_services()

    def _judge(self):
        stage = NodeStage(self, Case(Program(())))
        stage.open([Payer, RetryingPayer, Idler])
        globals()[self.case](self, stage)
        self.sim.done = True


def decide(stage, key, *others):
    while stage.hw.status("payer") != "stopped":
        stage.let_run()
    with stage.hw.agent("payer") as agent:
        stage.check_alert("payer", [key, *others])
        agent.effect.confirm(key, "paid")


def second_stop(world, stage):
    """It stops again before a step has succeeded, so the first alert is still open."""
    for key in ("first", "second"):
        stage.hw.start("payer", kind=Payer)
        decide(stage, key)


def two_effects(world, stage):
    """The step's error names only the first."""
    stage.hw.start("payer", kind=RetryingPayer)
    decide(stage, "first", "second")


def lost_report(world, stage, outage_s=5, kills=True):
    """Its node dies before the brokers have the report."""
    for partition in brokers.cluster.topics[world.topic("recovery")]:
        partition.lose_leader(outage_s)
    stage.hw.start("payer", kind=Payer)
    world.sim.sleep(outage_s - 2.5)  # the step has raised, and its repetition has found the effect
    if kills:
        world.kill(world.node(stage.hw.locate("payer").node_id))
    decide(stage, "first")


def lost_after_timeout(world, stage):
    """The same, when the node has waited for longer than ``send_timeout``."""
    lost_report(world, stage, outage_s=25)


def late_report(world, stage):
    """The node outlasts that outage."""
    lost_report(world, stage, outage_s=25, kills=False)


def drain_without_replies(world, stage, topic="replies"):
    """The other nodes take all agents, in several batches, while the topic is unavailable."""
    handover._BATCH, names = 1, [f"idler-{number}" for number in range(8)]
    for name in names:
        stage.hw.start(name, kind=Idler)
    world.sim.sleep(2)
    node_id = mode(stage.hw.locate(name).node_id for name in names)
    for partition in brokers.cluster.topics[world.topic(topic)]:
        partition.lose_leader(100)
    world.restart = lambda _: None
    world.drain(world.node(node_id))
    world.sim.sleep(SHUTDOWN_S)
    heads = [stage.hw.recover(name).head for name in names]
    assert not [each.agent_id for each in heads if each.node_id == node_id or not each.owned]


def drain_without_commands(world, stage):
    drain_without_replies(world, stage, "commands")


def slow_disconnect(world, stage):
    """A drain has succeeded once its last records are stored."""
    node = started_node(world)
    node.fleet.consumer.close = lambda: world.sim.sleep(2 * SHUTDOWN_S)
    assert node.drain("a deploy")


def lost_last_record(world, stage):
    node = started_node(world)
    for partition in brokers.cluster.topics[world.topic("audit")]:
        partition.lose_leader(100)
    assert not node.drain("a deploy")


def started_node(world):
    node = Node(world.config("node-9"), {"Idler": kind_of(Idler)}, NodeSettings())
    node.start()
    world.sim.sleep(2)
    return node


def has_failed(case):
    if child := os.fork():
        return bool(os.waitpid(child, 0)[1])
    world = StopWorld(draw_programs(1, only=()))
    world.case = case
    result = world.run()
    print(*result.story, f"{case}: {result.problem or 'ok'}", result.details, sep="\n", flush=True)
    os._exit(bool(result.problem))


os._exit(sum(map(has_failed, sys.argv[1:])))
