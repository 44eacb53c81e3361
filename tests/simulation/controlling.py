"""A run of controls: an operator stops, pauses, cancels or deletes agents whose steps fail, hang or
last long, while nodes fail and drain, and strategies recover them. No agent is started again.

After an acknowledged command no step begins. Unless it was a pause, the step in progress also makes
no further change, and begins no effect.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import closing, contextmanager, suppress
from datetime import timedelta
from functools import partial

import headwater
from headwater.errors import AgentNotFound, HeadwaterError, RetryableError
from headwater.fleet.commands import CommandClient
from headwater.fleet.records import CommandKind
from tests.simulation.ledger import BrokenPromise
from tests.simulation.programs import ProgramWorld

AGENTS = 5
LONG_S = 12
"""Longer than a stop waits for a step."""
LASTING_S = 15.0
"""Long enough for a node to claim an orphan, and for an abandoned step to return."""
PATIENCE_S = 120.0
STATUSES = {"stop": "stopped", "pause": "paused", "cancel": "cancelled", "delete": "absent"}


class Busy(headwater.HostedAgent):
    deadline, pause = timedelta(minutes=5), timedelta(seconds=1)
    world: ControllingWorld

    def step(self, agent):
        self.world.begin_step(agent.agent_id)
        self.work(agent)

    def work(self, agent):
        self.act(agent)

    def act(self, agent):
        """It ignores that its run has ended."""
        with self.world.attempt(agent.agent_id, "a change") as succeed:
            with agent.change() as state:
                state.step += 1
            succeed()
        with (
            self.world.attempt(agent.agent_id, "an effect") as succeed,
            agent.effect("send", key=f"send-{self.world.count()}", idempotent=True) as effect,
        ):
            effect.run(succeed)


class Failing(Busy):
    def work(self, agent):
        raise ConnectionError("the shop is closed")


class Long(Busy):
    def work(self, agent):
        for _ in range(LONG_S // 2):
            time.sleep(2)
            self.act(agent)


class Hung(Busy):
    deadline = timedelta(seconds=6)

    def work(self, agent):
        time.sleep(LONG_S)
        self.act(agent)


class LongAsync(Busy):
    async def step(self, agent):
        self.world.begin_step(agent.agent_id)
        for _ in range(LONG_S // 2):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(2)
                with self.world.attempt(agent.agent_id, "a change") as succeed:
                    async with agent.change() as state:
                        state.step += 1
                    succeed()


KINDS = Busy, Failing, Long, Hung, LongAsync


class ControllingWorld(ProgramWorld):
    def __init__(self, scenario):
        super().__init__(scenario)
        Busy.world = self
        self.acknowledged: dict[str, str] = {}
        """The command, by agent."""
        self._late_steps: Counter[str] = Counter()
        self._problems: list[str] = []

    def begin_step(self, agent_id):
        if (command := self.acknowledged.get(agent_id)) is None:
            return
        self._late_steps[agent_id] += 1
        # A thread may stall between the node's last check and the step's first line.
        may_stall = self.scenario.has("stalls") or self.scenario.has("pauses")
        if self._late_steps[agent_id] > may_stall:
            self._report(f"{agent_id} has begun a step after its {command}")

    @contextmanager
    def attempt(self, agent_id, what):
        """Yields the function to call if it succeeds."""
        command = self.acknowledged.get(agent_id)

        def succeed():
            if command not in (None, "pause"):
                self._report(f"{agent_id} has made {what} after its {command}")

        with suppress(HeadwaterError):
            yield succeed

    def _report(self, problem):
        self.say(self.sim.running().proc.name, problem)
        self._problems.append(problem)

    def _judge(self):
        self.start_nodes(KINDS)
        self.faults.start()
        if self.scenario.has("deploys"):
            self.sim.process("deployer", self._deploy)
        for number in range(AGENTS):
            kind = self.sim.rng.choice(KINDS)
            operate = partial(self._operate, f"{kind.__name__}-{number}", kind)
            self.sim.process(f"operator-{number}", operate)
        self.sim.sleep(self.scenario.length_s)
        self.end_faults()
        deadline_s = self.sim.now + PATIENCE_S
        while len(self.acknowledged) < AGENTS and not self._problems:
            if self.sim.now > deadline_s:
                raise BrokenPromise(f"only these commands have succeeded: {self.acknowledged}")
            self.sim.sleep(1)
        self.sim.sleep(LASTING_S)
        for problem in self._problems:
            raise BrokenPromise(problem)
        with headwater.connect(self.config("judge")) as hw:
            for name, command in self.acknowledged.items():
                if (status := _status(hw, name)) != STATUSES[command]:
                    raise BrokenPromise(f"{name} is {status} after its {command}")
        self.sim.done = True

    def _operate(self, name, kind):
        rng, config = self.sim.rng, self.config(self.sim.running().proc.name)
        command = rng.choice(["stop"] * 3 + ["pause"] * 2 + ["cancel", "delete"])
        hw = persist(self, partial(headwater.Client, config))
        persist(self, partial(hw.start, name, kind=kind))
        self.sim.sleep(rng.uniform(0.1, 0.9) * self.scenario.length_s)
        self.say("operator", f"asks for the {command} of {name}")
        persist(self, partial(self._command, hw, command, name))
        self.acknowledged[name] = command
        self.say("operator", f"the {command} of {name} is acknowledged")
        hw.close()

    def _command(self, hw, command, name):
        if command == "cancel":
            hw.cancel(name, timeout=10)
        elif command == "delete":
            with suppress(AgentNotFound):  # an earlier attempt has taken effect
                hw.delete(name, timeout=10)
        elif command == "stop" and (self.sim.rnd() < 0.25 or _status(hw, name) == "stopped"):
            hw.stop(name, timeout=10)
        else:
            ask_node(hw, CommandKind[command.upper()], name)


def persist(world, call):
    while True:
        try:
            return call()
        except RetryableError as error:
            world.say("operator", f"tries again: {str(error)[:120]}")
            world.sim.sleep(0.5)


def ask_node(hw, kind, name, arguments=None):
    try:
        node_id = hw.locate(name).node_id
    except AgentNotFound as error:
        raise RetryableError(str(error)) from error
    if not node_id:
        raise RetryableError(f"no node has {name}")
    with closing(CommandClient(hw.config, "operator")) as control:
        sent = control.command(node_id, kind, [(name, "")], arguments, expires_in_s=8)
        if name not in (replies := control.ask([sent], 8)).ok:
            raise RetryableError(f"node {node_id}: {replies.errors.get(name)}")


def _status(hw, name):
    try:
        return str(hw.status(name))
    except AgentNotFound:
        return "absent"
