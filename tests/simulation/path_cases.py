"""The path from a start to its result, on one simulated fleet without random faults.

``python -m tests.simulation.path_cases``
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import os

import pytest

from tests.simulation import runner
from tests.simulation.scenario import draw

runner.make_repeatable()
runner.prepare()

import asyncio
import threading
from functools import partial
from unittest.mock import patch

import headwater
from headwater.fleet.records import RouteStatus
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.producer.messages import inbox_writer
from tests.simulation import family, services
from tests.simulation.world import World

first_steps = {}


class Echo(headwater.HostedAgent):
    async def step(self, agent):
        async with agent.change() as state:
            taken = [each.payload for each in state.inbox.take()]
            first_steps.setdefault(agent.agent_id, taken)
        return headwater.Done(taken) if taken else headwater.Wait()


def run_node():
    world.node = Node(world.config("node"), {"Echo": kind_of(Echo)}, NodeSettings(replicas=0))
    family.run_node(world.node, threading.Event())


async def lives(hw, prefix):
    async def life(name):
        await client.start(name, kind=Echo)
        await client.send(name, name)
        assert await client.result(name) == [name]

    client = headwater.AsyncClient(hw)
    await asyncio.gather(*(life(f"{prefix}-{number}") for number in range(24)))


def a_first_step_does_not_wait_for_the_route(hw):
    had_stepped = []

    def stall():
        sim.sleep(0.5)
        had_stepped.append("early" in first_steps)

    world.faults.at_points["start.before_route"] = stall
    hw.start("early", kind=Echo)
    sim.sleep(3)
    assert had_stepped == [True]
    assert (hw.locate("early").node_id, hw.recover("early").head.epoch) == ("node", 1)


def a_first_step_waits_for_the_message_of_its_start(hw):
    world.faults.at_points["start.after_create"] = partial(sim.sleep, 0.5)
    hw.send("asked", "first", start=Echo)
    assert hw.result("asked", timeout=30) == first_steps["asked"] == ["first"]


def a_start_that_has_lost_is_not_claimed(hw):
    def rival_is_read():
        world.node._starts.take_start("other", "Echo")
        sim.sleep(0.5)

    world.faults.at_points["start.before_route"] = rival_is_read
    hw.start("other", kind="Other")
    assert hw.recover("other").head.epoch == 0
    sim.sleep(5)
    assert not world.node._starts._known


def a_result_finds_a_quarantine_without_routes(hw):
    def quarantine():
        with headwater.connect(world.config("healer")) as healer:
            sim.sleep(15)
            healer._directory.set_status("other", "Other", RouteStatus.QUARANTINED, 0, "crashes")

    sim.process("healer", quarantine)
    with patch.object(hw._directory, "_read", None):
        with pytest.raises(headwater.ResultTimeout, match="waits for any message"):
            hw.result("early", timeout=2)
        for _ in range(2):
            with pytest.raises(headwater.AgentFailed, match="quarantined: crashes"):
                hw.result("other")


def concurrent_calls_share_their_questions(hw):
    with (
        patch.object(hw._recovery, "events_end", wraps=hw._recovery.events_end) as alone,
        patch.object(hw._recovery, "followed_ends", wraps=hw._recovery.followed_ends) as shared,
        patch.object(hw._recovery, "read_tail", None),
    ):
        asyncio.run(lives(hw, "shared"))
    assert 2 <= alone.call_count + shared.call_count <= 12


def an_old_end_of_the_log_refuses_no_message(hw):
    def isolated(recovery, agent_id, until=None, head_of=inbox_writer.head_of):
        if until is None:
            raise headwater.AgentNotFound(agent_id)
        return head_of(recovery, agent_id, until)

    with patch.object(inbox_writer, "head_of", isolated):
        hw.send("early", "late")
        with pytest.raises(headwater.AgentNotFound):
            hw.send("absent", "late")
    assert hw.result("early", timeout=30) == ["late"]


async def following_routes_can_be_cancelled(hw):
    began_s = sim.now
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(3):
            async for _ in headwater.AsyncClient(hw).routes(follow=True, timeout=60):
                pass
    assert sim.now - began_s < 5


class PathWorld(World):
    def _populate(self):
        self.start("compactor", services.run_compactor)
        self.sim.process("node", run_node)
        self.sim.process("judge", self._judge)

    def _judge(self):
        with headwater.connect(self.config("judge")) as hw:
            asyncio.run(lives(hw, "warm"))
            sim.sleep(5)
            concurrent_calls_share_their_questions(hw)
            a_first_step_does_not_wait_for_the_route(hw)
            a_first_step_waits_for_the_message_of_its_start(hw)
            a_start_that_has_lost_is_not_claimed(hw)
            a_result_finds_a_quarantine_without_routes(hw)
            an_old_end_of_the_log_refuses_no_message(hw)
            asyncio.run(following_routes_can_be_cancelled(hw))
        self.sim.done = True


world = PathWorld(draw(1, only=[]))
sim = world.sim
result = world.run()
print(result.problem, result.details, flush=True)
os._exit(bool(result.problem))
