"""Nodes with hosted agents, the detectors and strategies that look after them, and a client whose
agent nodes continue when it dies.
"""

from __future__ import annotations

import threading
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import headwater
from consumers.detectors.service import DetectionService
from consumers.strategies.app import built_in
from consumers.strategies.service import RecoveryService
from headwater.errors import HeadwaterError, Unavailable
from headwater.fleet.clients import FleetConsumer, decoded
from headwater.fleet.commands import CommandClient
from headwater.fleet.records import CommandKind, FailureEvent, ProcessRole
from headwater.node.hosted import kind_of
from headwater.node.node import Node
from headwater.node.node import run as run_node
from tests.simulation import family, kernel
from tests.simulation.ledger import BrokenPromise
from tests.simulation.services import beating

if TYPE_CHECKING:
    from tests.simulation.world import World

NODES = 3
AGENTS = 4
START_S = 30.0
PATIENCE = timedelta(seconds=5)
"""How long nodes are cut off before their agents move."""
CONTINUED = "continued"
"""The client's agent."""
TRANSITIONS = ({"a": ["b"], "b": ["c"], "c": ["a"]}, {"a": ["c"], "c": ["b"], "b": ["a"]})
"""Of even and odd releases."""


class Hosted(headwater.HostedAgent):
    """Makes one change with each step. Its name is that of its ledger."""

    kind = "hosted"
    pause = timedelta(seconds=0.5)
    deadline = timedelta(seconds=10)
    world: World

    async def step(self, agent: headwater.AsyncSession) -> Any:
        """One step."""
        ledger = self.world.ledgers[agent.agent_id]
        token = self.world.token(ledger, kernel.sim.running().proc.name)
        async with agent.change() as state:
            state.messages.append(token)
            if self.transitions:
                (state.status,) = self.transitions.get(state.status, ["a"])
        ledger.acknowledge(agent.version, token)


def run_hosting(world: World, name: str) -> None:
    """A node with a supervisor."""
    Hosted.world = world

    class Released(Hosted):
        kind = Hosted.kind
        transitions = TRANSITIONS[world.faults.release % 2] if world.scenario.has("rules") else {}

    while True:
        kinds = {Hosted.kind: kind_of(Released), **family.KINDS}
        try:
            node = Node(world.config(name), kinds, family.node_settings(world, replicas=2))
            code = run_node(node, threading.Event())
        except HeadwaterError as error:
            world.check_error(name, error)
            world.say(name, f"the node did not start: {type(error).__name__}: {str(error)[:100]}")
        else:
            world.say(name, f"the node ended with {code}")
            if node.fault is not None:
                raise BrokenPromise(f"a thread of {name} died") from node.fault
        kernel.sim.sleep(1)


def check_rules(world: World) -> None:
    """Each step kept the transitions of its release, so none was reported."""
    for message in FleetConsumer(world.config("judge"), "recovery").read_all():
        event = decoded(FailureEvent, message)
        if event is not None and event.subject == "transitions":
            raise BrokenPromise(f"judged by the rules of another release: {event.description}")


def run_detector(world: World, name: str) -> None:
    """A detector with a supervisor."""
    while True:
        try:
            with beating(world, name, ProcessRole.DETECTOR):
                DetectionService(world.config(name), audit_after=timedelta(seconds=10)).run(
                    threading.Event()
                )
        except HeadwaterError as error:
            world.check_error(name, error)
            world.say(name, f"the detector ended: {type(error).__name__}: {str(error)[:100]}")
        kernel.sim.sleep(1)


def run_strategies(world: World, name: str) -> None:
    """A handler of failures with a supervisor."""
    while True:
        try:
            # Nodes are killed all the time, and no agent is the cause.
            strategies = built_in(quarantine_after=0, partition_patience=PATIENCE)
            with beating(world, name, ProcessRole.STRATEGIES):
                RecoveryService(world.config(name), strategies).run(threading.Event())
        except HeadwaterError as error:
            world.check_error(name, error)
            world.say(name, f"the strategies ended: {type(error).__name__}: {str(error)[:100]}")
        kernel.sim.sleep(1)


def run_owner(world: World, name: str) -> None:
    """A client that changes its agent until it is killed."""
    ledger = world.ledgers[CONTINUED]
    while True:
        try:
            with (
                headwater.connect(world.config(name)) as hw,
                hw.agent(CONTINUED, kind=Hosted.kind) as session,
            ):
                while True:
                    token = world.token(ledger, name)
                    with session.change() as state:
                        state.messages.append(token)
                    ledger.acknowledge(session.version, token)
                    kernel.sim.sleep(0.5)
        except HeadwaterError as error:
            world.check_error(name, error)
            world.say(name, f"{CONTINUED}: {type(error).__name__}: {str(error)[:100]}")
        kernel.sim.sleep(1)


def start_agents(world: World, agents: list[str]) -> None:
    """An operator starts the hosted agents, each on the first node that takes it."""
    control = None
    while control is None:
        try:
            control = CommandClient(world.config("operator"), "operator")
        except Unavailable as error:
            world.say("operator", f"could not connect: {str(error)[:100]}")
            kernel.sim.sleep(0.5)
    for agent_id in agents:
        while not _start(world, control, agent_id):
            kernel.sim.sleep(0.5)


def _start(world: World, control: CommandClient, agent_id: str) -> bool:
    nodes = [name for name in world.jobs if name.startswith("node-")]
    node_id = kernel.sim.rng.choice(nodes)
    command = control.command(
        node_id, CommandKind.START, [(agent_id, Hosted.kind)], {"timeout_s": START_S}
    )
    try:
        control.send(command)
        replies = control.wait([command], START_S)[command.command_id]
    except HeadwaterError as error:
        world.say("operator", f"{agent_id} was not started: {str(error)[:100]}")
        return False
    results = [result for reply in replies for result in reply.results]
    started = any(result.ok for result in results)
    world.say("operator", f"{agent_id} {'runs' if started else 'does not run'} on {node_id}")
    return started
