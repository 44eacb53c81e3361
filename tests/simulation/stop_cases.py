"""An agent that stops for an unknown effect gets an alert that names it, on a simulated fleet.

``python -m tests.simulation.stop_cases CASE...``
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import os
import sys

from tests.simulation import runner
from tests.simulation.scenario import draw_programs

runner.make_repeatable()
runner.prepare()

import headwater
from tests.programs.language import Case, Program
from tests.simulation.broker import cluster as brokers
from tests.simulation.programs import NodeStage, ProgramWorld


class Payer(headwater.HostedAgent):
    def step(self, agent):
        for key in ("first", "second"):
            with agent.effect("pay", key=key) as effect:
                effect.run(time_out)


def time_out():
    raise TimeoutError


class StopWorld(ProgramWorld):
    def _judge(self):
        stage = NodeStage(self, Case(Program(())))
        stage.open([Payer])
        globals()[self.case](self, stage)
        self.sim.done = True


def decide(stage, key):
    while stage.hw.status("payer") != "stopped":
        stage.let_run()
    with stage.hw.agent("payer") as agent:
        stage.check_alert("payer", [key])
        agent.effect.confirm(key, "paid")


def second_stop(world, stage):
    """It stops again before a step has succeeded, so the first alert is still open."""
    for key in ("first", "second"):
        stage.hw.start("payer", kind=Payer)
        decide(stage, key)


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


def has_failed(case):
    if child := os.fork():
        return bool(os.waitpid(child, 0)[1])
    world = StopWorld(draw_programs(1, only=()))
    world.case = case
    result = world.run()
    print(*result.story, f"{case}: {result.problem or 'ok'}", result.details, sep="\n", flush=True)
    os._exit(bool(result.problem))


os._exit(sum(map(has_failed, sys.argv[1:])))
