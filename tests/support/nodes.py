"""Nodes and their services as processes, commands to them, and checks of every guarantee."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import MappingProxyType
from typing import Any

import headwater
from headwater import Client, Config
from headwater.fleet.commands import CommandClient
from headwater.fleet.failures.audit import read_audit
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import (
    AgentReport,
    AgentResult,
    Command,
    CommandKind,
    FailureEvent,
    FailureType,
    NodeMode,
    RouteStatus,
)
from headwater.kafka.topics.setup import connect_fleet
from tests.support import faulty_agents
from tests.support.fleet import PATIENCE_S, Fleet
from tests.support.history import Record, all_violations
from tests.support.network import LOOPBACK, Network
from tests.support.processes import Program, Programs, count_down, eventually, programs
from tests.support.sight import Sight, sight_of

COMMAND_TIMEOUT_S = 30.0


class NodeFleet(Fleet):
    """Nodes that run :mod:`tests.support.faulty_agents`, and the services around them.

    In ``net`` every process has a place of its own; without one, all use the loopback interface.
    Agents are named by id, as ``id:Kind`` where a command needs their kind and that is not
    AsyncAgent.
    """

    def __init__(
        self,
        config: Config,
        started: Programs,
        partitions: int,
        sight: Sight,
        net: Network | None = None,
        node_environment: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        super().__init__(config, started, partitions)
        self.record.session = None
        self.net = net
        self.sight = sight
        self.nodes: dict[str, Program] = {}
        self.control = CommandClient(config, "test")
        directory = str(started.directory)
        self._node_environment = {faulty_agents.DIRECTORY: directory, **node_environment}

    # Processes.

    def _start_in_place(
        self, name: str, words: list[str], prefix: Iterable[str] = (), **env: str
    ) -> Program:
        place = self.net.join(name) if self.net else LOOPBACK
        program = self.programs.start(
            name, "headwater", words, prefix=[*prefix, *place.prefix], **env
        )
        if self.net:
            self.net.settle(name, program.pid)
        return program

    def detector(self, name: str = "detector", **env: str) -> Program:
        """Start an instance of the detectors."""
        return self._start_in_place(name, ["-v", "detect"], **env)

    def healer(self, name: str = "healer", **env: str) -> Program:
        """Start an instance of the strategies."""
        return self._start_in_place(name, ["-v", "heal"], **env)

    def node(self, name: str, *options: str, prefix: Iterable[str] = (), **env: str) -> Program:
        """Start a node, which writes to ``NAME.log``. The program is the node itself, unless
        ``--supervise`` is among the options.
        """
        place = self.net.join(name) if self.net else LOOPBACK
        data = self.programs.directory / f"{name}.data"
        data.mkdir(exist_ok=True)
        words = ["-v", "node", "run", *faulty_agents.KINDS, "--node-id", name, "--no-supervise"]
        words += ["--listen", place.listen, "--data-dir", str(data)]
        words += ["--advertise", place.advertise] if place.advertise else []
        self.nodes[name] = self._start_in_place(
            name, [*words, *options], prefix, **self._node_environment, **env
        )
        return self.nodes[name]

    def running_node(self, name: str, *options: str, **env: str) -> Program:
        """Start a node, and wait until it accepts agents."""
        before = self.sight.lives.get(name)
        program = self.node(name, *options, **env)

        def accepts() -> bool:
            assert program.running, program.tail()
            life = self.sight.lives.get(name)
            return life is not None and life is not before and life.mode is NodeMode.RUNNING

        self._eventually(accepts, f"{name} runs")
        return program

    def await_nodes(self, *names: str) -> None:
        """Wait until these nodes send heartbeats."""
        wanted = set(names)
        self._count_down(lambda: len(wanted - self.sight.living().keys()), f"{sorted(wanted)} live")

    def kill_all_but(self, *names: str) -> None:
        """Kill all other nodes."""
        for program in self.nodes.values():
            if program.name not in names and program.running:
                program.kill()

    # Commands.

    def send(self, node: str, kind: str, *agents: str, **arguments: Any) -> Command:
        """Send a command to a node."""
        pairs = [each.partition(":") for each in agents]
        about = [(agent, agent_kind or "AsyncAgent") for agent, _, agent_kind in pairs]
        command = self.control.command(node, CommandKind(kind), about, arguments)
        self.control.send(command)
        return command

    def results(self, command: Command) -> list[AgentResult]:
        """Wait until a command is done: its result for each agent."""
        replies = self.control.wait([command], COMMAND_TIMEOUT_S)[command.command_id]
        assert replies and replies[-1].final, f"no reply to {command}\n{self.tails()}"
        assert not replies[-1].error, replies[-1].error
        return [result for reply in replies for result in reply.results]

    def execute(self, node: str, kind: str, *agents: str, **arguments: Any) -> list[AgentResult]:
        """Send a command and wait for its results."""
        return self.results(self.send(node, kind, *agents, **arguments))

    def execute_on_owner(self, kind: str, agent: str, **arguments: Any) -> None:
        """Have the node that runs an agent execute a command, which must succeed."""
        route = self.sight.routes.get(agent)
        assert route is not None, f"{agent} has no route"
        (result,) = self.execute(route.node_id, kind, f"{agent}:{route.kind}", **arguments)
        assert result.ok, result

    def start(self, node: str, *agents: str) -> None:
        """Have a node start agents. A node whose lease expired, on a busy machine, refuses them for
        a moment.
        """
        left = set(agents)
        self.agents.update(each.partition(":")[0] for each in agents)

        def not_started() -> int:
            nonlocal left
            command = self.send(node, "START", *left)
            replies = self.control.wait([command], COMMAND_TIMEOUT_S)[command.command_id]
            done = {r.agent_id for reply in replies for r in reply.results if r.ok}
            left = {each for each in left if each.partition(":")[0] not in done}
            return len(left)

        self._count_down(not_started, f"{node} starts {sorted(agents)}")

    def start_everywhere(self, agents: Iterable[str], nodes: Iterable[str]) -> None:
        """Start agents, spread over nodes and over both kinds of steps."""
        names, where = list(agents), list(nodes)
        for number, node in enumerate(where):
            own = names[number :: len(where)]
            self.start(node, *own[::2], *(f"{agent}:ThreadAgent" for agent in own[1::2]))

    def move(self, agents: Iterable[str], node: str) -> None:
        """Have agents migrated to a node, and wait until they run there. A strategy may move some
        at the same time, as from a slow node: then that command fails, and is sent again.
        """
        names = list(agents)

        def elsewhere() -> int:
            for agent in set(names) - set(self.on(node)):
                route = self.sight.routes.get(agent)
                assert route is not None, f"{agent} has no route"
                if route.node_id != node:
                    about = f"{agent}:{route.kind}"
                    command = self.send(route.node_id, "MIGRATE", about, target=node)
                    self.control.wait([command], COMMAND_TIMEOUT_S)
            return len(set(names) - set(self.on(node)))

        self._count_down(elsewhere, f"{names} are on {node}")
        self.await_acks(names, 1)

    # Faults of agents.

    def inject(self, agent: str, fault: str, *, always: bool = False) -> None:
        """Make an agent's next step misbehave; see :data:`faulty_agents.FAULTS`."""
        faulty_agents.inject(self.programs.directory, agent, fault, always=always)

    def await_injected(self, *agents: str) -> None:
        """Wait until those steps have begun."""
        directory = self.programs.directory
        for agent in agents:
            self._eventually(
                lambda agent=agent: faulty_agents.injected(directory, agent),  # type: ignore[misc]
                f"{agent} misbehaves",
            )

    def quarantined(self, agent: str) -> bool:
        """Whether no node may start an agent any more."""
        route = self.sight.routes.get(agent)
        return route is not None and route.status is RouteStatus.QUARANTINED

    def await_quarantined(self, agent: str) -> None:
        """Wait until no node may start an agent any more."""
        self._eventually(lambda: self.quarantined(agent), f"{agent} is quarantined")

    # What nodes and routes report.

    def life(self, node: str) -> NodeProcess:
        """What a node reports in its heartbeats."""
        return self.sight.lives[node]

    def has(self, node: str, agent: str) -> bool:
        """Whether a node reports an agent."""
        return agent in self.life(node).agents

    def report(self, node: str, agent: str) -> AgentReport:
        """What a node reports of an agent that it has."""
        return self.life(node).agents[agent]

    def on(self, node: str) -> list[str]:
        """The agents that a living node reports."""
        life = self.sight.living().get(node)
        return sorted(life.agents) if life is not None else []

    def await_steps(self, node: str, agent: str, steps: int) -> None:
        """Wait until a node reports so many steps more of an agent."""
        target = steps + (self.report(node, agent).version if self.has(node, agent) else 0)

        def missing() -> int:
            version = self.report(node, agent).version if self.has(node, agent) else -1
            return max(0, target - version)

        self._count_down(missing, f"{agent} makes {steps} steps on {node}")

    def await_route(self, agent: str, node: str, status: str = "RUNNING") -> None:
        """Wait until an agent's route leads to a node, with this status."""

        def there() -> bool:
            route = self.sight.routes.get(agent)
            return route is not None and (route.node_id, route.status) == (node, status)

        self._eventually(there, f"the route of {agent} is {node}, {status}")

    def audited(self, action: str, component: str) -> list[dict[str, Any]]:
        """The details of all audit records of an action on a component."""
        return [
            record.detail
            for record in read_audit(self.config)
            if (record.action, record.component) == (action, component)
        ]

    # Guarantees.

    def await_failure(
        self, type_: FailureType, component: str, since_s: float, timeout_s: float = PATIENCE_S
    ) -> FailureEvent:
        """Wait until this failure has been detected, after ``since_s`` (monotonic)."""

        def seen() -> bool:
            return bool(self.sight.seen(type_, component, since_s))

        self._eventually(seen, f"{type_} of {component} is detected", timeout_s)
        return self.sight.seen(type_, component, since_s)[-1]

    def await_settled(
        self, timeout_s: float = PATIENCE_S, apart_from: str = "", *, slow: bool = False
    ) -> None:
        """Wait until every agent is owned once, and every failure has its detection, actions and
        outcome in the audit; but for those of a component where what is wrong still is, and, unless
        ``slow``, for degradations, which may take minutes.

        A further step in the recovery of a known failure is progress. After a partition, one such
        step for each node reads all of that node's states from the log.
        """
        wrong: list[str] = []
        counts: set[int] = set()
        known = [failure.failure_id for failure in self.sight.seen()]

        def is_settled() -> bool:
            wrong[:] = [*self._misplaced(), *self.sight.unfinished(apart_from, slow=slow)]
            counts.add(len(wrong))
            return not wrong

        def progress() -> str:
            return f"{min(counts)} missing after {len(self.sight.steps_begun(known))} steps"

        what = "every agent has one owner, all failures are dealt with"
        eventually(
            is_settled, timeout_s, lambda: self._explained(what, wrong), 0.1, progress=progress
        )

    def _explained(self, what: str, wrong: list[str]) -> str:
        return "\n".join([what, *wrong[:8], self.tails()])

    def _misplaced(self) -> list[str]:
        """What is wrong with who has which agent, by routes and by the nodes' own word."""
        wrong = []
        for agent in sorted(self.agents):
            holders = self.sight.holders(agent)
            route = self.sight.routes.get(agent)
            if len(holders) != 1:
                wrong.append(f"{agent}: the nodes that have it: {holders}, its route: {route}")
            elif route is None or route.node_id != holders[0][0]:
                wrong.append(f"{agent}: {holders[0][0]} has it, its route is {route}")
        return wrong

    def check_all(self, *, more: int = 2, apart_from: str = "") -> None:
        """Every agent is owned once and goes on, nothing acknowledged is lost, nothing is applied
        twice, epochs only grew, and the audit is complete, ``apart_from`` a component's failures.
        """
        self.await_settled(apart_from=apart_from)
        self.await_acks(self.agents, more)
        with headwater.connect(self.config) as client:
            wrong = self.violations(client)
            self._await_owners(client)
        assert not wrong, "\n".join([*wrong[:10], self.tails()])

    def _await_owners(self, client: Client) -> None:
        """Wait until the one node that says that it has an agent is the one of the log's epoch; a
        move may be under way.
        """
        wrong: list[str] = []

        def disputed() -> int:
            wrong.clear()
            for found in client.recover_many(sorted(self.agents)):
                assert isinstance(found, headwater.Recovered), found
                holders = self.sight.holders(found.agent_id)
                owner = (found.head.node_id, found.head.epoch)
                if holders != [owner]:
                    wrong.append(f"{found.agent_id}: {owner} by the log, held by {holders}")
            return len(wrong)

        what = "log and nodes agree on who owns what"
        count_down(disputed, PATIENCE_S, lambda: self._explained(what, wrong), step_s=0.3)

    def violations(self, client: Client | None = None) -> list[str]:
        """As for any fleet; while the agents work on, what they were told before counts, and what
        they have tried after.
        """
        assert client is not None
        told = dict(self.record.acked)
        found = list(client.recover_many(sorted(self.agents)))
        now = self.record
        rewritten = self.sight.rewritten()
        record = Record(session=None, tried=dict(now.tried), acked=told, rewritten=rewritten)
        wrong = all_violations(record, found, self.agents)
        recovered = (each for each in found if isinstance(each, headwater.Recovered))
        return wrong + [each for one in recovered for each in _wrong_epochs(one)]

    def _eventually(
        self, true: Callable[[], bool], what: str, timeout_s: float = PATIENCE_S
    ) -> None:
        eventually(true, timeout_s, lambda: f"{what}\n{self.tails()}", step_s=0.05)

    def _count_down(self, missing: Callable[[], int], what: str) -> None:
        count_down(missing, PATIENCE_S, lambda: f"{what}\n{self.tails()}", step_s=0.05)

    def close(self) -> None:
        """Stop asking."""
        self.control.close()


def _wrong_epochs(found: headwater.Recovered) -> list[str]:
    """Every writer's name has its epoch, and writers must follow each other in that order."""
    writers = list(dict.fromkeys(entry[0] for entry in found.state.messages))
    epochs = [int(writer.rpartition("/")[2]) for writer in writers]
    if epochs == sorted(set(epochs)) and (not epochs or epochs[-1] <= found.head.epoch):
        return []
    return [f"{found.agent_id}: epochs went back: {writers}, now {found.head.epoch}"]


@contextmanager
def nodes_on(
    config: Config,
    directory: Path,
    net: Network | None = None,
    node_environment: Mapping[str, str] = MappingProxyType({}),
) -> Iterator[NodeFleet]:
    """A fleet of nodes with topics of its own; its processes end with the block."""
    partitions = connect_fleet(config)
    with sight_of(config) as sight, programs(config, directory) as started:
        fleet = NodeFleet(config, started, partitions, sight, net, node_environment)
        try:
            yield fleet
        finally:
            fleet.close()
            if net:
                net.mend_all()
