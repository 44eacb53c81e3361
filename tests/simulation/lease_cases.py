"""Each operation that claims, after the death of an owner with the longest lease. All other
processes have the default lease, and start after that death.

``python -m tests.simulation.lease_cases CASE...``
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import os
import sys
from functools import partial

import pytest

from tests.simulation import runner
from tests.simulation.scenario import draw

runner.make_repeatable()
runner.prepare()

import headwater
from headwater.config.settings import LONGEST_LEASE
from headwater.node.hosted import kind_of
from tests.simulation import family, fleet, kernel, services
from tests.simulation.world import World

LEASE_S = LONGEST_LEASE.total_seconds()
OWNER = "owner"


class Job(headwater.HostedAgent):
    deadline = "1h"

    def step(self, agent):
        with agent.change() as state:
            state.messages.append(self.hw.config.node_id)
        kernel.sim.sleep(3000)


class Parent(headwater.HostedAgent):
    def step(self, agent):
        with agent.change() as state:
            state.spawn("job", kind="Job")
            state.then(headwater.Done())


run_node = partial(family.run_home, kinds={each.__name__: kind_of(each) for each in (Job, Parent)})


class LeaseWorld(World):
    def config(self, name):
        config = super().config(name)
        is_owner = name == OWNER
        return (
            config.with_(lease=LONGEST_LEASE, heartbeat=LONGEST_LEASE / 3) if is_owner else config
        )

    def _populate(self):
        self._launch(OWNER, run_node)
        self.sim.process("judge", self._judge)

    def _judge(self):
        with headwater.connect(self.config("judge")) as hw:
            hw.start("parent", kind=Parent)
            until(lambda: "job" in hw.agents() and owners(hw), 30)
            self.sim.sleep(1)
            globals()[self.case](self, hw)
        self.sim.done = True

    def kill_owner(self):
        (owner,) = (each for each in self.sim.processes if each.name == OWNER)
        self.sim.kill(owner)
        self.sim.sleep(LEASE_S + 10)


def owners(hw):
    return hw.recover("job").state.messages


def until(is_true, seconds=LEASE_S + 20):
    deadline_s = kernel.sim.now + seconds
    while not is_true():
        assert kernel.sim.now < deadline_s
        kernel.sim.sleep(1)


def opens(world, hw):
    world.kill_owner()
    hw.open("job").release()


def steals(world, hw):
    world.kill_owner()
    hw.open("job", claim="steal").release()


def opens_many(world, hw):
    world.kill_owner()
    assert [each.error for each in hw.open_many(["job", "parent"])] == [None, None]


def stops(world, hw):
    world.kill_owner()
    hw.stop("job", timeout=10)
    assert hw.status("job") == "stopped"


def cancels(world, hw):
    world.kill_owner()
    assert hw.cancel("job", clean_up=False, timeout=10) == ["job"]


def deletes(world, hw):
    world.kill_owner()
    hw.delete("parent")
    assert not list(hw.agents())


def restores(world, hw):
    world.kill_owner()
    hw.restore("job", 1)


def rewrites(world, hw):
    """As a repair does, also one of the strategies."""
    world.kill_owner()
    hw._rewrite(hw.recover("job"), timeout=10)


def compactor_cancels(world, hw):
    world.kill_owner()
    with pytest.raises(headwater.AgentOwned):
        hw.cancel("parent", clean_up=False, timeout=1)
    world.start("compactor", services.run_compactor)
    until(lambda: hw.status("job") == "cancelled")


def compactor_deletes(world, hw):
    """The parent has no owner, so its own lease says nothing."""
    world.kill_owner()
    with pytest.raises(headwater.AgentOwned):
        hw.delete("parent", timeout=1)
    world.start("compactor", services.run_compactor)
    until(lambda: not list(hw.agents()))


def strategies_move(world, hw):
    world.kill_owner()
    world.start("detector", fleet.run_detector)
    world.start("strategies", fleet.run_strategies)
    world.start("node", run_node)
    until(lambda: len(owners(hw)) == 2, 4 * LEASE_S)


def node_restarts(world, hw):
    world.kill_owner()
    world.config = partial(World.config, world)
    world._launch(OWNER, run_node)
    until(lambda: len(owners(hw)) == 2)


def short_timeout_is_exact(world, hw):
    world.kill_owner()
    assert 9 <= refused_after_s(hw, timeout=9) < 10


def live_owner_is_awaited_for_the_timeout(world, hw):
    assert 30 <= refused_after_s(hw) < 31


def refused_after_s(hw, **options):
    began_s = kernel.sim.now
    with pytest.raises(headwater.AgentOwned):
        hw.open("job", **options)
    return kernel.sim.now - began_s


def has_failed(case):
    if child := os.fork():
        return bool(os.waitpid(child, 0)[1])
    world = LeaseWorld(draw(1, only=[]))
    world.case = case
    result = world.run()
    print(f"{case}: {result.problem or 'ok'}", result.details, flush=True)
    os._exit(bool(result.problem))


os._exit(sum(map(has_failed, sys.argv[1:])))
