"""A hosted agent that waits for orders and spawns a child for each; children sleep, then finish.

The parent's wait has no deadline, so a lost wake-up leaves an order without its result.
"""

from __future__ import annotations

import threading
import time
from datetime import UTC, datetime, timedelta
from functools import partial

import headwater
from headwater.errors import HeadwaterError, RetryableError
from headwater.fleet.records import RouteStatus
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.node.node import run as run_node
from tests.simulation import kernel
from tests.simulation.ledger import BrokenPromise

NODE = "node-home"
"""The only node of a run without a fleet. It keeps its name, so it claims its agents again."""
PARENT, SLEEPER = "parent", "sleeper"
ORDERS = 3
PATIENCE_S = 90.0


class Parent(headwater.HostedAgent):
    kind = "parent"

    async def step(self, agent):
        async with agent.change() as state:
            for message in state.inbox.take("orders", limit=1):
                state.spawn(f"child-{message.payload['number']}", kind=Child, task=message.payload)
            for message in state.inbox.take("children"):
                state.messages.append(message.payload)
        return headwater.Wait(topics=["orders", "children"])


class Child(headwater.HostedAgent):
    kind = "child"

    def step(self, agent):
        number, now_s = agent.state.task["number"], time.time()
        with agent.change() as state:
            state.step += 1
            if state.step == 1:
                due_s = state.data["due_s"] = now_s + state.task["sleep_s"]
                if state.task["sleep_s"]:
                    state.then(headwater.Wait(until=datetime.fromtimestamp(due_s, UTC)))
            else:
                state.data["woke_s"] = now_s
                state.then(headwater.Failed("odd") if number % 2 else headwater.Done(number))


KINDS = {each.kind: kind_of(each) for each in (Parent, Child)}


def node_settings(world, replicas):
    return NodeSettings(
        replicas=replicas, sleep_after_s=0.2 if world.scenario.has("sleep") else None
    )


def run_home(world, name, kinds=KINDS):
    """A node with a supervisor."""
    while True:
        try:
            node = Node(world.config(name), kinds, node_settings(world, replicas=0))
            run_node(node, threading.Event())
        except HeadwaterError as error:
            world.check_error(name, error)
        else:
            if node.fault is not None:
                raise BrokenPromise(f"a thread of {name} died") from node.fault
        kernel.sim.sleep(1)


def _persist(call):
    while True:
        try:
            return call()
        except RetryableError:
            kernel.sim.sleep(0.5)


def run_customer(world):
    """Starts the agents, and spreads the orders over the time of the faults."""
    rng, month_s = kernel.sim.rng, timedelta(days=30).total_seconds()
    hw = _persist(partial(headwater.Client, world.config("customer")))
    _persist(partial(hw.start, SLEEPER, kind=Child, task={"number": 0, "sleep_s": month_s}))
    for number in range(ORDERS):
        _persist(partial(hw.start, PARENT, kind=Parent))
        kernel.sim.sleep(rng.uniform(0.5, 1) * world.scenario.length_s / ORDERS)
        # A wall clock that is hours off makes a short sleep outlast the run.
        sleep_s = 0 if world.scenario.has("clocks") else rng.uniform(0.1, 8)
        order = {"number": number, "sleep_s": sleep_s}
        _persist(partial(hw.send, PARENT, order, topic="orders", key=number))
        world.say("customer", f"order {number} is stored")
    kernel.sim.sleep(max(0, kernel.START_S + world.scenario.length_s - kernel.sim.now) + 3)
    _persist(partial(check, hw))
    hw.close()
    world.timetable.wait()
    world.limited.wait()
    for proc in list(kernel.sim.processes):
        if proc.name == NODE and proc.alive:  # an idle node only costs processor time
            kernel.sim.kill(proc)


def check(hw):
    """Each order had one child, which woke once and not early, and whose outcome arrived once."""
    deadline_s = kernel.sim.now + PATIENCE_S
    while not _has_ended(hw):
        if kernel.sim.now > deadline_s:
            raise BrokenPromise(
                f"{PARENT} lacks results; unread: {hw.inbox(PARENT)}; {_routes(hw)}"
            )
        kernel.sim.sleep(2)
    results = hw.recover(PARENT).state.messages
    expected = [(f"child-{n}", *((None, "odd") if n % 2 else (n, None))) for n in range(ORDERS)]
    if sorted((each["agent_id"], each["value"], each["error"]) for each in results) != expected:
        raise BrokenPromise(f"{PARENT} has the results {results}")
    for name, *_ in expected:
        state = hw.recover(name).state
        early = state.task["sleep_s"] and state.data["woke_s"] < state.data["due_s"] - 0.001
        if early or state.step != 2:
            raise BrokenPromise(f"{name} took {state.step} steps: {state.data}")
    if (steps := hw.recover(SLEEPER).state.step) != 1:
        raise BrokenPromise(f"{SLEEPER} took {steps} steps, not 1; {_routes(hw)}")


def _has_ended(hw):
    done = [r for r in hw.routes() if r.kind == Child.kind and r.status is RouteStatus.DONE]
    return len(done) >= ORDERS and hw.recover(SLEEPER).state.step and not hw.inbox(PARENT)


def _routes(hw):
    return ", ".join(f"{r.agent_id} {r.status} on {r.node_id!r} {r.reason}" for r in hw.routes())
