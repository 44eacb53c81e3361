"""Each strategy meets a sleeping, a queued and a finished agent, on a simulated fleet.

``python -m tests.simulation.resting_cases CASE:MOMENT...``. The agents leave their node `before`
the failure, once it is `reported`, or when the strategy has `planned` a step about them. The judge
reports the failures in a detector's place, so that none clears before the strategy has acted.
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
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from functools import partial

from msgspec import structs

import headwater
from consumers.strategies import node_failure, performance_degradation, resource_exhaustion
from consumers.strategies.app import built_in
from consumers.strategies.context import RecoveryContext
from consumers.strategies.fleet_view import FleetView
from consumers.strategies.runs.recovery_run import RecoveryRun
from consumers.strategies.service import RecoveryService
from headwater.concurrency.clock import wall_ms
from headwater.fleet.clients import FleetProducer
from headwater.fleet.commands import CommandClient
from headwater.fleet.records import CommandKind, FailureEvent, FailureType, Severity
from headwater.fleet.tables import read_tables
from headwater.node.command_queue import ReplyStream
from headwater.node.hosted import kind_of
from headwater.node.ownership.sleepers import Sleepers
from tests.simulation import family, kernel, services
from tests.simulation.world import World

RESTING = ("sleeping", "queued", "done")
"""Each agent is named after what becomes its situation."""
steps, allowed = Counter(), set()


def until(condition, timeout_s=60):
    deadline_s = kernel.sim.now + timeout_s
    while not condition():
        assert kernel.sim.now < deadline_s, "it waited in vain"
        kernel.sim.sleep(0.2)


class Chat(headwater.HostedAgent):
    deadline = timedelta(hours=1)

    def step(self, agent):
        steps[agent.agent_id] += 1
        if agent.agent_id == "blocker":
            until(lambda: "unblock" in allowed, 500)
            return headwater.DONE
        with agent.change() as state:
            state.data["weight"] = "x" * 1000 * (agent.agent_id in RESTING)
            taken = [each.payload for each in state.inbox.take()]
        return headwater.Done(taken) if taken else headwater.Wait()


class Limited(Chat):
    max_running = 1


class RestingWorld(World):
    def _populate(self):
        check = Sleepers.check
        Sleepers.check = lambda sleepers, slots, needed: check(
            sleepers, [s for s in slots if s.agent_id in allowed], needed
        )
        self.start("compactor", services.run_compactor)
        self.sim.process("judge", self._judge)

    def _judge(self):
        self.hw = hw = headwater.connect(self.config("judge")).open()
        self.nodes, self.failures, self.held = {}, [], 0
        self.add_node("a")
        for name in (*RESTING, "awake"):
            hw.start(name, kind=Limited if name == "queued" else Chat)
        self.add_strategies()
        until(lambda: len(steps) == 4)
        self.add_node("b")
        self.sim.sleep(2)
        with closing(CommandClient(hw.config, "operator")) as control:
            start = control.command("b", CommandKind.START, [("blocker", "Limited")])
            assert control.ask([start], 30).ok
        until(lambda: steps["blocker"])
        self.routes = {name: hw.locate(name) for name in RESTING}
        if self.moment == "before":
            self.rest()
        globals()[self.case](self)
        self._check_agents()
        self.sim.done = True

    def add_node(self, name):
        kinds = {each.__name__: kind_of(each) for each in (Chat, Limited)}
        self.nodes[name] = self.sim.process(name, partial(family.run_home, self, name, kinds))

    def add_strategies(self):
        def run():
            strategies = built_in(partition_patience=timedelta(seconds=5))
            self.service = RecoveryService(self.config("strategies"), strategies)
            self.service.run(threading.Event())

        self.strategies = self.sim.process("strategies", run)

    def rest(self):
        allowed.add("sleeping")
        self.hw.send("queued", "end")
        self.hw.send("done", "end")
        until(self.is_resting, 30)
        self.sim.sleep(1.5)
        self.steps, self.epochs = steps.copy(), self._epochs()

    def is_resting(self):
        sleeping, queued, done = map(self.hw.locate, RESTING)
        return sleeping.is_asleep and queued.pending and done.status == "DONE"

    def _epochs(self):
        return [self.hw.recover(name).head.epoch for name in RESTING]

    def report(self, type_, component, **context):
        failure = FailureEvent(
            failure_id=f"{len(self.failures):032x}", type=FailureType[type_], component=component,
            severity=Severity.MEDIUM, description="", context=context, detected_by="judge",
            first_symptom_at=wall_ms(), detected_at=wall_ms(),
        )  # fmt: skip
        self.failures.append(failure)
        self._put(failure)

    def clear(self):
        self._put(structs.replace(self.failures[0], resolved=True, resolved_at=wall_ms()))

    def _put(self, failure):
        with closing(FleetProducer(self.hw.config)) as sender:
            sender.put("recovery", failure.failure_id, failure, by=failure.component)

    def hold_at(self, planned):
        """Stop the recoveries at this run's moment, until `rest_meanwhile`."""

        def held(call, *arguments):
            self.held += 1
            until(lambda: "recover" in allowed, 500)
            return call(*arguments)

        guarded, step = RecoveryRun._call_strategy, RecoveryContext.step
        if self.moment == "reported":
            RecoveryRun._call_strategy = lambda run: held(guarded, run)
        elif self.moment == "planned":
            RecoveryContext.step = lambda context, name, act, *detail: step(
                context, name, partial(held, act) if name.startswith(planned) else act, *detail
            )

    def rest_meanwhile(self, *, restart=False):
        if self.moment != "before":
            until(lambda: self.held == len(self.failures))
            if restart:
                self.sim.kill(self.nodes["a"])
                self.add_node("a")
            self.rest()
            allowed.add("recover")

    def fail_node(self):
        self.sim.kill(self.nodes["a"])
        self.sim.sleep(3)
        self.report("NODE_FAILURE", "node:a", incarnation=self.routes["done"].incarnation.hex())

    def has_moved(self):
        return self.hw.locate("awake").node_id == "b"

    def results(self):
        """The recoveries succeed soon, at the first attempt, and without a person."""
        self.sim.sleep(5)
        tables = read_tables(self.hw.config, {"outcomes": "beginning", "escalations": "beginning"})
        found = [tables.outcomes[each.failure_id] for each in self.failures]
        for result in found:
            said = result.status, result.message, result.items, [s.name for s in result.steps]
            assert (result.status, result.attempt) == ("SUCCEEDED", 1), said
            assert all(item.ok for item in result.items), said
            # A partition that lasts is escalated whatever its agents do.
            assert self.case == "partition" or result.failure_id not in tables.escalations, said
        return found

    def _check_agents(self):
        """They were not even claimed, and they still do their work."""
        assert self.is_resting(), list(map(self.hw.locate, RESTING))
        assert self._epochs() == self.epochs, (self._epochs(), self.epochs)
        assert all(steps[name] == self.steps[name] for name in RESTING), (steps, self.steps)
        allowed.add("unblock")
        self.hw.send("sleeping", "end")
        for name in RESTING:
            assert self.hw.result(name, timeout=30) == ["end"]


def node(world):
    world.hold_at("move")
    world.fail_node()
    world.rest_meanwhile(restart=True)
    world.results()
    assert world.hw.status("awake") == "waiting"


def deleted(world):
    world.hold_at("move")
    world.fail_node()
    until(lambda: world.held)
    world.hw.delete("awake")
    world.rest_meanwhile(restart=True)
    world.results()


def confirmed(world):
    """A node dies as it confirms a start. Without its route, no recovery would find the agent."""
    ReplyStream.finish, finish = lambda *_: world.sim.kill(world.nodes["a"]), ReplyStream.finish
    with closing(CommandClient(world.hw.config, "operator")) as control:
        control.send(control.command("a", CommandKind.START, [("new", "Chat")]))
    until(lambda: not world.nodes["a"].alive)
    ReplyStream.finish = finish
    world.fail_node()
    assert "new" in [item.agent_id for item in world.results()[0].items]


def suspects(world, strikes, step):
    FleetView.strikes = lambda *_: dict.fromkeys(RESTING, strikes)
    node_failure.steps_of = lambda _: {"awake": 1}
    world.hold_at(step)
    world.fail_node()
    world.rest_meanwhile(restart=True)
    assert "quarantined" not in world.results()[0].message


quarantine = partial(suspects, strikes=5, step="quarantine")
trial = partial(suspects, strikes=1, step="trial")


def strikes(world):
    """Each wake begins without a completed step, so unrelated crashes must not add up."""
    node_failure.steps_of = lambda _: {"awake": 1}
    world.fail_node()
    world.results()
    assert world.service._fleet.strikes() == dict.fromkeys(RESTING, 1)
    world.rest()
    assert world.service._fleet.strikes() == {"queued": 1}, world.service._fleet.strikes()
    world.sim.kill(world.strategies)
    world.add_strategies()
    world.sim.sleep(5)
    assert world.service._fleet.strikes() == {"queued": 1}, world.service._fleet.strikes()


def partition(world):
    world.hold_at("move")
    world.report("NETWORK_PARTITION", "partition:a")
    world.rest_meanwhile(restart=world.moment == "planned")  # a new process is writable
    until(world.has_moved)
    world.clear()
    assert "1 agents of a moved" in (message := world.results()[0].message), message


def timeout(world, subject="step"):
    world.hold_at(("restart", "stop"))
    for name, route in world.routes.items():
        known = {"epoch": route.epoch, "step": 9, "version": 99, "subject": subject}
        world.report("TIMEOUT", f"agent:{name}", agent_id=name, **known)
    world.rest_meanwhile()
    world.results()


timeouts = partial(timeout, subject="restarts")


def exhaustion(world):
    """The resting agents are the heaviest; only the move of the other one helps."""
    resource_exhaustion.share_of = lambda context, *_: (
        0.99 * (context.fleet.route("awake").node_id == "a")
    )
    world.hold_at("shed")
    world.report("RESOURCE_EXHAUSTION", "node:a", resource="memory")
    world.rest_meanwhile()
    until(world.has_moved, 30)
    assert "1 agents were moved" in (message := world.results()[0].message), message


def degradation(world):
    performance_degradation.step_times = lambda *_: {"a": 90.0, "b": 10.0}
    world.hold_at("move_all")
    world.report("PERFORMANCE_DEGRADATION", "node:a", figure="step_ms")
    world.rest_meanwhile()
    until(world.has_moved)
    world.clear()
    assert [item.agent_id for item in world.results()[0].items] == ["awake"]


def has_failed(name):
    """Runs a case in a process of its own, since cases patch the product."""
    if child := os.fork():
        return bool(os.waitpid(child, 0)[1])
    world = RestingWorld(replace(draw(1, only=["sleep"]), profile="default"))
    world.case, _, world.moment = name.partition(":")
    result = world.run()
    print(name, result.problem, result.details, flush=True)
    os._exit(bool(result.problem))


os._exit(sum(map(has_failed, sys.argv[1:])))
