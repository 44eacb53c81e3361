"""Each automatic action meets a payment in progress, on a simulated fleet.

``python -m tests.simulation.payment_cases CASE:PAYER[:SEED]...``. The payer is a kind below. The
judge reports the failures in a detector's place. In every case, each payment must run once to its
end, and the payer must finish without a person.
"""

# ruff: noqa: E402 - the project is imported after its surroundings were replaced
import os
import sys

from tests.simulation import runner
from tests.simulation.scenario import draw

runner.make_repeatable()
runner.prepare()

import asyncio
import threading
from collections import Counter
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from functools import partial

from msgspec import structs

import headwater
from consumers.strategies import performance_degradation, resource_exhaustion
from consumers.strategies.app import built_in
from consumers.strategies.service import RecoveryService
from headwater.concurrency.clock import wall_ms
from headwater.fleet.clients import FleetConsumer, FleetProducer, decoded
from headwater.fleet.commands import CommandClient
from headwater.fleet.records import Command, CommandKind, FailureEvent, FailureType, Severity
from headwater.fleet.tables import read_tables
from headwater.node import node as nodes
from headwater.node.hosted import kind_of
from tests.simulation import family, kernel, services
from tests.simulation.world import World

CALL_S = 70
"""Longer than any strategy waits for a reply."""
began, ended, steps, flags = Counter(), {}, Counter(), set()


def until(condition, timeout_s=60):
    deadline_s = kernel.sim.now + timeout_s
    while not condition():
        assert kernel.sim.now < deadline_s, "it waited in vain"
        kernel.sim.sleep(0.2)


def pay(key, seconds=CALL_S):
    began[key] += 1
    kernel.sim.sleep(seconds)
    ended[key] = kernel.sim.running().proc.name


async def pay_async(key, seconds=CALL_S):
    began[key] += 1
    await asyncio.sleep(seconds)
    ended[key] = kernel.sim.running().proc.name


class Plain(headwater.HostedAgent):
    """One payment after another."""

    deadline = timedelta(minutes=4)

    def step(self, agent):
        for key in ("first", "second"):
            with agent.effect("pay", key=key) as effect:
                effect.run(pay, key)
        return headwater.Done("paid")


class Parallel(headwater.HostedAgent):
    """Payments without keys, of which one begins while another runs; then one more."""

    deadline = timedelta(minutes=4)

    async def step(self, agent):
        async def one(key, after_s=0):
            await asyncio.sleep(after_s)
            async with agent.effect(key) as effect:
                await effect.run(pay_async, key)

        await asyncio.gather(one("first"), one("beside", 20))
        await one("second")
        return headwater.Done("paid")


class Hasty(headwater.HostedAgent):
    """Short payments with pauses, so that one begins at about the moment of any action."""

    deadline = timedelta(minutes=4)

    def step(self, agent):
        for key in ("first", *map(str, range(150)), "second"):
            with agent.effect("pay", key=key) as effect:
                was_paid = effect.finished
                effect.run(pay, key, 0.02)
            kernel.sim.sleep(0 if was_paid else kernel.sim.rng.uniform(0, 0.04))
        return headwater.Done("paid")


class Declined(headwater.HostedAgent):
    """It takes long to find out that the call which raised has paid nothing."""

    deadline = timedelta(minutes=4)

    def step(self, agent):
        def refuse():
            pay("first", 0)
            raise ConnectionError

        try:
            with agent.effect("pay", key="first") as effect:
                effect.run(refuse)
        except ConnectionError:
            kernel.sim.sleep(CALL_S)
            agent.effect.withdraw("first")
        with agent.effect("pay", key="second") as effect:
            effect.run(pay, "second", 1)
        return headwater.Done("paid")


class Blocking(headwater.HostedAgent):
    """Its payment blocks the event loop."""

    deadline = timedelta(minutes=4)

    async def step(self, agent):
        async with agent.effect("pay", key="first") as effect:
            await effect.run(pay, "first")
        return headwater.Done("paid")


class Long(headwater.HostedAgent):
    """Its payment outlasts the wait of a node that restarts."""

    deadline = timedelta(minutes=4)

    def step(self, agent):
        with agent.effect("pay", key="first") as effect:
            effect.run(pay, "first", 150)
        return headwater.Done("paid")


class Search(headwater.HostedAgent):
    deadline = timedelta(seconds=20)
    pause = timedelta(seconds=1)

    async def step(self, agent):
        if "block" in flags:
            flags.remove("block")
            kernel.sim.sleep(400 if "for good" in flags else 50)
        async with agent.change() as state:
            state.data["at"] = kernel.sim.now
        steps[kernel.sim.running().proc.name] += 1


KINDS = {k.__name__: kind_of(k) for k in (Plain, Parallel, Hasty, Declined, Blocking, Long, Search)}


class PaymentWorld(World):
    def _populate(self):
        self.start("compactor", services.run_compactor)
        self.sim.process("strategies", self._heal)
        self.sim.process("judge", self._judge)

    def _heal(self):
        strategies = built_in(partition_patience=timedelta(seconds=5))
        RecoveryService(self.config("strategies"), strategies).run(threading.Event())

    def _host(self, name):
        supervisor = (lambda: None) if self.case == "restart" else None
        settings = family.node_settings(self, replicas=0)
        node = self.nodes[name] = nodes.Node(self.config(name), KINDS, settings, supervisor)
        nodes.run(node, threading.Event())

    def _judge(self):
        self.hw = hw = headwater.connect(self.config("judge")).open()
        self.nodes, nodes.exit_after = {}, lambda _: None
        for name in "ab":
            self.sim.process(name, partial(self._host, name))
        self.sim.sleep(5)
        assert self.ask(CommandKind.START, ("search", "Search"), ("payer", self.payer)).ok
        until(lambda: began)
        self.sim.sleep(1.5)  # until heartbeats have listed the agents
        if globals()[self.case](self) != "interrupted":
            assert hw.result("payer", timeout=300) == "paid"
            assert set(began.values()) == {1} and began.keys() == ended.keys(), (began, ended)
        self.sim.done = True

    def ask(self, kind, *agents, arguments=None, node="a", **more):
        with closing(CommandClient(self.hw.config, "operator")) as control:
            return control.ask([control.command(node, kind, agents, arguments, **more)], 10)

    def report(self, type_, component, **context):
        self.failure = FailureEvent(
            failure_id="f" * 32, type=FailureType[type_], component=component,
            severity=Severity.MEDIUM, description="", context=context, detected_by="judge",
            first_symptom_at=wall_ms(), detected_at=wall_ms(),
        )  # fmt: skip
        self._put(self.failure)

    def clear(self):
        self._put(structs.replace(self.failure, resolved=True, resolved_at=wall_ms()))

    def _put(self, failure):
        with closing(FleetProducer(self.hw.config)) as sender:
            sender.put("recovery", failure.failure_id, failure, by=failure.component)

    def commands(self, agent=None):
        """The kinds of the commands that recoveries have sent to node a."""
        with closing(FleetConsumer(self.hw.config, "commands")) as feed:
            found = [decoded(Command, each) for each in feed.read_all()]
        sent = [each for each in found if each.failure_id and each.node_id == "a"]
        return [c.kind.value for c in sent if agent in (None, *(a.agent_id for a in c.agents))]

    def outcome(self):
        tables = read_tables(self.hw.config, {"outcomes": "beginning"})
        return tables.outcomes[self.failure.failure_id]

    def succeeds(self):
        """At the first attempt: a node that waits for a call has not failed to act."""
        for _ in range(50):
            self.sim.sleep(5)
            if (result := self.outcome()).status != "RUNNING":
                break
        assert (result.status, result.attempt) == ("SUCCEEDED", 1), result

    def has_moved(self, agent):
        return self.hw.locate(agent).node_id == "b"


def timeout(world, subject="version", sent=("RESTART",)):
    known = {"epoch": world.hw.locate("payer").epoch, "step": 0, "version": 999}
    world.report("TIMEOUT", "agent:payer", agent_id="payer", subject=subject, **known)
    world.succeeds()
    assert world.commands() == list(sent), world.commands()


def timeouts(world):
    timeout(world, "restarts", ["STOP"])
    assert (ended["first"], ended["second"]) == ("a", "b"), ended


def exhaustion(world):
    """The other agent moves at once, and the payer between two payments."""
    resource_exhaustion.share_of = lambda *_: 0.99 * (not steps["b"])
    resource_exhaustion.heaviest = lambda agents, *_: sorted(a.agent_id for a in agents)[:1]
    world.report("RESOURCE_EXHAUSTION", "node:a", resource="memory")
    until(lambda: steps["b"], 20)
    until(lambda: "second" in ended, 200)
    assert ended["second"] == "b", ended
    world.succeeds()
    assert world.commands("payer") == ["MIGRATE"], world.commands()


def slow_provider(world):
    """No other node has the slow kind: it is throttled, and nothing else is touched."""
    world.report("PERFORMANCE_DEGRADATION", "node:a", figure="step_ms:Search")
    slots = world.nodes["a"].host.slots
    until(lambda: slots["search"].step_interval_s)
    assert not slots["payer"].step_interval_s
    world.clear()
    world.succeeds()
    assert world.commands() == ["THROTTLE", "THROTTLE"], world.commands()
    assert not slots["search"].step_interval_s


def slow_node(world):
    """The payer's own kind is slow there, and the other kind is left alone."""
    performance_degradation.step_times = lambda *_: {"a": 90.0, "b": 10.0}
    world.report("PERFORMANCE_DEGRADATION", "node:a", figure=f"step_ms:{world.payer}")
    until(lambda: world.has_moved("payer") or "second" in ended, 250)
    world.clear()
    world.succeeds()
    assert world.commands() == world.commands("payer") == ["RESTART", "MIGRATE"], world.commands()
    assert not world.commands("search")


def partition(world):
    world.report("NETWORK_PARTITION", "partition:a")
    until(lambda: steps["b"], 15)
    until(lambda: began["second"], 100)
    until(lambda: world.has_moved("payer"), 5)
    world.clear()
    world.succeeds()
    assert world.commands("payer") == ["STOP"], world.commands("payer")


def short_partition(world):
    """It ends during the payment, and the step is not interrupted at all."""
    epoch = world.hw.locate("payer").epoch
    world.report("NETWORK_PARTITION", "partition:a")
    world.sim.sleep(2)
    world.clear()
    world.succeeds()
    until(lambda: began["second"], 100)
    assert world.hw.recover("payer").head.epoch == epoch


def corruption(world):
    world.report("STATE_CORRUPTION", "agent:payer", check="snapshots")
    world.succeeds()
    assert world.commands("payer").count("STOP") == 1, world.commands()


def inconsistency(world):
    """The check of the repaired agent meets its second payment."""
    world.report("DATA_INCONSISTENCY", "agent:payer")
    world.succeeds()
    assert world.commands("payer").count("STOP") == 1, world.commands()


def commanded(world, kind=CommandKind.RESTART):
    """A strategy of one's own; the other agent of its command does not wait."""
    assert "search" in world.ask(kind, failure_id="own").ok


drain = partial(commanded, kind=CommandKind.DRAIN)


def steal(world):
    """The owner keeps the agent if the node that asks for it gives up before the call ends."""
    arguments = {"claim": "steal", "timeout_s": 5}
    start = CommandKind.START, ("payer", world.payer)
    assert not world.ask(*start, arguments=arguments, node="b", failure_id="own").ok
    until(lambda: began["second"], 75)
    assert not world.has_moved("payer")


def race(world):
    for _ in range(6):
        world.sim.sleep(world.sim.rng.uniform(0, 0.3))
        world.ask(CommandKind.RESTART, ("payer", ""), failure_id="own")


def person(world):
    """A person's command interrupts the payment, and does not wait behind a recovery's."""
    moved = world.ask(CommandKind.MIGRATE, arguments={"target": "b"}, failure_id="own").ok
    assert list(moved) == ["search"]
    assert world.ask(CommandKind.STOP, ("payer", "")).ok
    assert not ended
    world.sim.sleep(10)
    assert world.hw.status("payer") == "stopped"
    return "interrupted"


def deadline(world):
    """A call that hangs keeps the recovery waiting only until its step's deadline."""
    slot = world.nodes["a"].host.slots["payer"]
    slot.extend_deadline(30 - slot.kind.deadline_s)
    world.report("STATE_CORRUPTION", "agent:payer", check="snapshots")
    world.sim.sleep(45)
    assert world.outcome().status == "SUCCEEDED" and not ended, world.outcome()
    return "interrupted"


def blocked(world):
    """The node has no supervisor, and replaces its event loop."""
    flags.add("block")
    until(lambda: world.nodes["a"].host.async_steps.replaced)


def restart(world):
    """It has one, and restarts only if the loop is still blocked after the payment."""
    if world.payer == "Long":
        flags.update(["block", "for good"])
        until(lambda: steps["b"], 140)
        assert not ended
    elif world.payer != "Blocking":
        flags.add("block")


def failed_thread(world):
    world.nodes["a"]._thread_failed("source", ValueError())
    until(lambda: steps["b"], 15)
    until(lambda: "second" in ended, 200)
    assert ended["second"] == "b", ended


def has_failed(name):
    """Runs a case in a process of its own, since cases patch the product."""
    if child := os.fork():
        return bool(os.waitpid(child, 0)[1])
    case, payer, seed, *_ = *name.split(":"), 1
    world = PaymentWorld(replace(draw(int(seed), only=["nodes"]), profile="default"))
    world.case, world.payer = case, payer
    result = world.run()
    print(name, result.problem or "ok", result.details, flush=True)
    os._exit(bool(result.problem))


os._exit(sum(map(has_failed, sys.argv[1:])))
