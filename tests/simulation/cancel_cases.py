"""Cancellations of queued work in chosen orders, on two simulated nodes without random faults.

``python -m tests.simulation.cancel_cases NAME...`` runs the functions with these names.
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import os
import sys

import pytest

from tests.simulation import runner
from tests.simulation.scenario import draw

runner.make_repeatable()
runner.prepare()

import asyncio
from functools import partial
from itertools import chain
from unittest.mock import patch

import headwater
from headwater.errors import AgentOwned, Unavailable
from headwater.fleet.routes.table import Routes, read_routes
from headwater.fleet.sizes import pieces
from headwater.lifecycle import cancel
from headwater.node import host
from headwater.node.commands import CommandExecutor
from headwater.node.hosted import kind_of
from tests.simulation import family, kernel, services
from tests.simulation.world import World

begun: list[str] = []
answered: set[str] = set()


def call(name):
    begun.append(name)
    while name not in answered:
        kernel.sim.sleep(0.2)


class Unlimited(headwater.HostedAgent):
    deadline = "10m"

    async def step(self, agent):
        begun.append(agent.agent_id)
        await asyncio.sleep(500)


class Placed(Unlimited):
    max_running = 2


class Shared(Unlimited):
    max_running_per_label = {"batch": 2}  # noqa: RUF012


class Permitted(Unlimited):
    limit = headwater.Limit("calls", concurrency=2)

    async def step(self, agent):
        async with self.limit:
            await asyncio.to_thread(call, agent.agent_id)
        return headwater.Wait()


class Plain(headwater.HostedAgent):
    max_running, deadline = 1, "8s"

    def step(self, agent):
        call(agent.agent_id)
        return headwater.Done()


class Threaded(Plain):
    async def step(self, agent):
        await asyncio.to_thread(call, agent.agent_id)
        return headwater.Done()


class SlowToMake(Plain):
    def __init__(self):
        call("constructor")


class Parent(headwater.HostedAgent):
    def step(self, agent):
        if (name := agent.agent_id).startswith("late"):
            call(name)
        with agent.change() as state:
            for number in range(6):
                state.spawn(f"{name}/{number}", kind=state.task, labels={"batch": name})
        return headwater.Wait("never")


class Closer(headwater.HostedAgent):
    def step(self, agent):
        self.hw.cancel(labels={"batch": agent.state.task})


class AsyncCloser(headwater.HostedAgent):
    async def step(self, agent):
        await headwater.AsyncClient(self.hw).cancel(labels={"batch": agent.state.task})


KINDS = Unlimited, Placed, Shared, Permitted, Plain, Threaded, Parent, Closer, AsyncCloser
KINDS += (SlowToMake,)
run_node = partial(family.run_home, kinds={each.__name__: kind_of(each) for each in KINDS})


class CancelCasesWorld(World):
    def _populate(self):
        for name in ("node-a", "node-b"):
            self._launch(name, run_node)
        self.sim.process("judge", self._judge)

    def _judge(self):
        with headwater.connect(self.config("judge")) as hw:
            for name in sys.argv[1:]:
                globals()[name](hw)
                until(lambda: not read_routes(hw.config).holds)
        self.sim.done = True


def until(is_true, seconds=40):
    deadline_s = kernel.sim.now + seconds
    while not is_true():
        assert kernel.sim.now < deadline_s, begun
        kernel.sim.sleep(0.25)


def backlog(hw, name, kind):
    """Two of its six children are in their calls."""
    begun.clear()
    hw.start(name, kind=Parent, task=kind.__name__)
    until(lambda: len(begun) == 2 and len(list(hw.agents(labels={"batch": name}))) == 6)
    kernel.sim.sleep(1)
    return [f"{name}/{number}" for number in range(6)]


def are_cancelled(hw, names):
    return set(names) <= set(hw.agents(status="cancelled"))


def at(point, *acts):
    world.faults.at_points[point] = lambda: [act() for act in acts]


def pause():
    kernel.sim.sleep(1.5)


def cancel_and_die(point, names):
    def run():
        with headwater.connect(world.config("caller")) as hw:
            at(point, kernel.sim.die)
            hw.cancel(*names)

    caller = kernel.sim.process(f"caller-{world.count()}", run)
    until(lambda: not caller.alive)


def no_member_gets_what_another_frees(hw):
    for kind in (Placed, Shared, Permitted):
        names = backlog(hw, root := kind.__name__, kind)
        at("life.after_cancel", lambda: answered.update(begun), pause)
        with patch("headwater.lifecycle.family.hold._BATCH", 2):
            hw.cancel(*names) if kind is Shared else hw.cancel(root)
        assert len(begun) == 2, begun
        assert are_cancelled(hw, names)


def nodes_that_read_routes_late_are_awaited(hw):
    names, take = backlog(hw, "lagging", Permitted), Routes._take
    nodes = [each for each in kernel.sim.processes if each.name.startswith("node-")]
    for node in nodes:
        node.wall_error_s = -10.0
    pause()
    with patch.object(Routes, "_take", lambda *arguments: pause() or take(*arguments)):
        at("life.after_cancel", lambda: answered.update(begun), pause)
        hw.cancel("lagging")
    for node in nodes:
        node.wall_error_s = 0.0
    assert len(begun) == 2, begun
    assert are_cancelled(hw, names)


def a_live_node_that_does_not_confirm_is_not_passed_over(hw):
    names, verify = backlog(hw, "unconfirmed", Placed), CommandExecutor._verify
    recovers_s = kernel.sim.now + 10

    def verify_later(*arguments):
        if kernel.sim.now < recovers_s:
            raise Unavailable("the node has not read the newest routes yet")
        verify(*arguments)

    with patch.object(CommandExecutor, "_verify", verify_later):
        with pytest.raises(AgentOwned, match="node 'node-a' may still run"):
            hw.cancel("unconfirmed", timeout=1)
        assert not are_cancelled(hw, names)
        hw.cancel("unconfirmed")
    assert len(begun) == 2, begun
    assert are_cancelled(hw, names)


def a_step_is_not_called_if_its_constructor_outlasts_the_cancellation(hw):
    begun.clear()
    hw.start("unmade", kind=SlowToMake)
    until(lambda: begun)
    hw.cancel("unmade")
    answered.add("constructor")
    pause()
    assert begun == ["constructor"]


def a_release_waits_for_the_claim_of_the_reclaimer(hw):
    names, claim_many = backlog(hw, "reclaimed", Placed), host.claim_many
    with (
        patch.object(host, "apart", lambda: kernel.sim.sleep(0.5) or ()),
        patch.object(host, "claim_many", lambda *a, **k: pause() or claim_many(*a, **k)),
    ):
        hw.cancel(names[0], timeout=3)
    assert are_cancelled(hw, names[:1])
    hw.cancel("reclaimed")


def children_that_are_spawned_meanwhile_never_begin(hw):
    begun.clear()
    hw.start("late", kind=Parent, task="Unlimited")
    until(lambda: begun)
    at("cancel.after_hold", partial(answered.add, "late"), pause)
    hw.cancel("late")
    assert begun == ["late"]
    assert are_cancelled(hw, [f"late/{number}" for number in range(6)])


def a_step_that_cancels_itself_needs_no_compactor(hw):
    for kind in (Closer, AsyncCloser):
        names = backlog(hw, root := f"of-{kind.__name__}", Placed)
        with patch("headwater.lifecycle.family.hold._BATCH", 2):
            hw.start(kind.__name__, kind=kind, task=root, labels={"batch": root})
            until(partial(are_cancelled, hw, [kind.__name__, *names]))
        assert len(begun) == 2, begun


def a_place_is_kept_until_its_call_returns_or_is_overdue(hw):
    for kind in (Plain, Threaded):
        begun.clear()
        first, second = (f"{kind.__name__}-{number}" for number in range(2))
        hw.start(first, kind=kind)
        until(lambda: begun)
        hw.start(second, kind=kind)
        hw.cancel(first)
        pause()
        assert begun == [first]
        answered.update([second, first] if kind is Plain else [second])
        hw.result(second, timeout=3 if kind is Plain else 10)


def a_deletion_holds_its_family(hw):
    backlog(hw, "erased", Placed)
    hw.delete("erased", erase=True, timeout=60)
    assert len(begun) == 2, begun


def a_later_life_is_neither_held_nor_cancelled(hw):
    names = backlog(hw, "reused", Placed)
    hw.start("kept", kind="NoNodeRunsIt")
    with headwater.connect(world.config("owner")) as other, other.agent("kept"):
        with pytest.raises(AgentOwned, match="2 agents has begun"):
            hw.cancel("kept", "reused", timeout=1)
        assert are_cancelled(hw, names)
        hw.delete("reused")
        backlog(hw, "reused", Shared)
    world.start("compactor", services.run_compactor)
    until(lambda: not read_routes(hw.config).holds)
    assert (hw.status("kept"), hw.status("reused")) == ("cancelled", "waiting")


def a_hold_outlasts_its_caller_and_the_nodes(hw):
    names = backlog(hw, "orphaned", Placed)
    with patch.object(cancel, "pieces", partial(pieces, limit_bytes=40)):
        cancel_and_die("cancel.after_hold", names)
    for name in ("node-a", "node-b"):
        kernel.sim.kill(next(each for each in kernel.sim.processes if each.name == name))
        world._launch(name, run_node)
    hw.start("bystander", kind=Placed)
    until(lambda: "bystander" in begun)
    world.start("compactor", services.run_compactor)
    until(partial(are_cancelled, hw, names))
    assert begun[2:] == hw.cancel("bystander")


def the_compactor_completes_a_list(hw):
    for point in ("life.after_note", "life.after_cancel", "life.before_cancel_ends"):
        cancel_and_die(point, names := backlog(hw, point, Placed))
        until(partial(are_cancelled, hw, names))
        assert len(begun) == 2, begun


def the_compactor_takes_a_large_list_from_a_stalled_caller(hw):
    with patch.object(cancel, "_MANY", 3):
        cancel_and_die("life.after_note", names := backlog(hw, "large", Placed))
        kernel.sim.sleep(5)
        assert read_routes(hw.config).holds
        assert not are_cancelled(hw, names)
        until(partial(are_cancelled, hw, names))


def no_worker_of_the_compactor_waits_for_a_caller(hw):
    lists = [[f"list-{number}/{each}" for each in range(4)] for number in range(4)]
    for name in ("single", *chain(*lists)):
        hw.start(name, kind="Unhosted")
    with patch.object(cancel, "_MANY", 3), patch.object(cancel, "_STALLED_S", 30):
        for names in lists:
            cancel_and_die("life.after_note", names)
        kernel.sim.sleep(4)
        cancel_and_die("life.after_note", ["single"])
        until(partial(are_cancelled, hw, ["single"]), 10)
        until(partial(are_cancelled, hw, list(chain(*lists))))


def a_list_without_its_first_part_is_void(hw):
    names = backlog(hw, "void", Placed)
    with patch.object(cancel, "pieces", partial(pieces, limit_bytes=40)):
        cancel_and_die("life.after_note", names)
    kernel.sim.sleep(5)
    assert not list(hw.agents(labels={"batch": "void"}, status="cancelled"))


if __name__ == "__main__":
    world = CancelCasesWorld(draw(1, only=[]))
    if (result := world.run()).problem:
        print(result.problem, result.details, flush=True)
    os._exit(bool(result.problem))
