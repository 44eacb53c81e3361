"""An operator gives each built-in message as a reason, and the agents behave as with any other."""

from contextlib import closing
from datetime import timedelta
from functools import partial

import headwater
from headwater.errors import CodeMismatch
from headwater.fleet.commands import CommandClient
from headwater.fleet.processes import read_nodes
from headwater.fleet.records import ASLEEP_REASON, CommandKind
from headwater.fleet.routes.derivation import FAILED_REASON
from headwater.lifecycle.step_failures import BLOCKED, timed_out
from headwater.log.lifecycle.causes import ERROR, NO_ROOM, PERSON, Cause
from headwater.node.hosted import kind_of
from headwater.node.ownership.route_checks import OTHER_LIFE
from tests.simulation import family, fleet, services
from tests.simulation.faults import brokers
from tests.simulation.world import World

MESSAGES = (
    *("", "maintenance", ASLEEP_REASON, FAILED_REASON, OTHER_LIFE, BLOCKED.text, timed_out(1).text),
    "a step failed: CodeMismatch: x",
    "a step failed: StateTooNew: x",
    "3 steps in a row failed: UpgradeFailed: x",
    "its state has version 9, and node 'a' knows versions up to 1",
    "the node is full: it has 2 agents",
    "the node accepts no agents: it is DRAINING",
)
REASONS = {f"agent-{number}": text for number, text in enumerate(MESSAGES)}
ERRORS = {"outdated": CodeMismatch, "namesake": type("CodeMismatch", (Exception,), {})}
steps = dict.fromkeys([*REASONS, *ERRORS], 0)


class Counting(headwater.HostedAgent):
    pause = timedelta(seconds=0.9)
    max_attempts = 1

    def step(self, agent):
        steps[agent.agent_id] += 1
        if agent.agent_id in ERRORS:
            raise ERRORS[agent.agent_id]("x")


class ReasonsWorld(World):
    def _populate(self):
        self.start("compactor", services.run_compactor)
        self.sim.process("judge", self._judge)

    def _judge(self):
        self._add_node("a")
        self.hw = headwater.connect(self.config("judge")).open()
        for name in steps:
            self.hw.start(name, kind=Counting)
        self.sim.sleep(4)
        reports = read_nodes(self.config("judge"))["node-a"].process.agents
        assert [reports[name].cause.name for name in ERRORS] == ["other_code", "error"]
        self._command_each("a", "PAUSE")
        self._check("paused", "a")
        self._move_paused_agents()
        self._stop_and_resume()
        self.sim.done = True

    def _move_paused_agents(self):
        self._add_node("b")
        self._command_each("a", "MIGRATE", target="node-b")
        self._check("paused", "b")
        self._command("a", "DRAIN", stay=True)
        assert self._command("a", "START", {"x": ""}).causes == {"x": NO_ROOM}
        assert self._command("a", "PAUSE", {"x": ""}).causes == {"x": ERROR}
        self._kill("a")
        self._add_node("c")
        assert (steps["outdated"], steps["namesake"]) == (2, 1)
        self._command("b", "DRAIN", reason=MESSAGES[7], stay=True)
        self._check("paused", "c")
        self._kill("b")
        self._kill("c")
        self._add_node("c")
        self._check("paused", "c", after_s=40)
        self._lose_routes("c", "d")
        self._check("paused", "d")
        self.start("detector", fleet.run_detector)
        self.start("strategies", fleet.run_strategies)
        self._add_node("e")
        self.sim.sleep(10)
        self._kill("d")
        self._check("paused", "e", after_s=20)
        assert steps["namesake"] == 1
        assert self.hw.locate("namesake").cause == Cause(name="error", attempts=1)

    def _stop_and_resume(self):
        for kind, status in (("RESUME", "running"), ("STOP", "stopped"), ("START", "running")):
            self._command_each("e", kind)
            self._check(status, "" if kind == "STOP" else "e")
        self._lose_routes("e", "f")
        self._check("running", "f")
        for name, reason in REASONS.items():
            self.hw.stop(name, reason=reason)
        self._check("stopped", "")

    def _check(self, status, node, after_s=1):
        self.sim.sleep(after_s)
        before = dict(steps)
        self.sim.sleep(3)
        for name in REASONS:
            route = self.hw.locate(name)
            assert (self.hw.status(name), route.node_id[5:]) == (status, node), route
            assert (steps[name] > before[name]) == (status == "running"), route
            assert not (route.given_up or route.is_asleep or route.needed_version), route
            assert status == "running" or route.cause == PERSON, route

    def _add_node(self, node):
        kinds = {"Counting": kind_of(Counting)}
        self._launch(f"node-{node}", partial(family.run_home, kinds=kinds))
        self.sim.sleep(4)

    def _kill(self, node):
        for process in list(self.sim.processes):
            if process.alive and process.name == f"node-{node}":
                self.sim.kill(process)

    def _lose_routes(self, node, successor):
        """With the node, so that only the log has the causes."""
        self._kill(node)
        assert brokers.cluster.delete(self.topic("routes"))
        self._add_node(successor)
        self.sim.sleep(30)

    def _command_each(self, node, kind, **arguments):
        assert self._command(node, kind, REASONS, **arguments).ok.keys() == REASONS.keys()

    def _command(self, node, kind, reasons=None, reason="", **arguments):
        with closing(CommandClient(self.config("judge"), "operator")) as control:
            new = partial(control.command, f"node-{node}", CommandKind[kind], arguments=arguments)
            each = [new([(name, "Counting")], reason=why) for name, why in (reasons or {}).items()]
            return control.ask(each or [new(reason=reason)], 30)
