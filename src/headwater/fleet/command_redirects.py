"""Commands that follow agents to their new nodes."""

from __future__ import annotations

import logging
import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager

from msgspec.structs import replace

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.threads import pause
from headwater.config import Config
from headwater.errors import RetryableError
from headwater.fleet.commands import CommandClient, CommandResult, command_results
from headwater.fleet.records import Command, CommandAgent, CommandReply, Route
from headwater.fleet.routes.derivation import route_without_node
from headwater.fleet.routes.directory import AgentDirectory
from headwater.fleet.routes.table import RouteTable
from headwater.kafka import clients
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.health.round_trips import round_trips_of
from headwater.log.lifecycle.causes import COMMANDED, QUEUED, is_cause

log = logging.getLogger("headwater.fleet")

_POLL_S = 0.05
_REPLY_S, _REPLY_TRIPS = 0.25, 4
"""A node usually replies so soon, and no route has to be read."""


@contextmanager
def own_directory(config: Config) -> Iterator[AgentDirectory]:
    """For a process without a client. It connects at its first use."""
    with (
        closing(ReaderPool(config, clients.SCANS_TO_THE_END)) as readers,
        closing(AgentDirectory(config, readers)) as directory,
    ):
        yield directory


def follow(
    config: Config,
    control: CommandClient,
    sent: Sequence[Command],
    routes: Mapping[str, Route],
    timeout_s: float,
    wake: Callable[[list[str]], bool] = lambda _: False,
    do_programs_own: Callable[[tuple[str, ...]], bool] = lambda _: False,
) -> list[CommandResult]:
    """Wait for the replies to commands that were ``sent`` by the agents' ``routes``, and send them
    again for agents that move meanwhile. Returns one result for each agent.

    ``wake`` is given the agents that left their nodes first and have no route, as when they fell
    asleep. It returns whether a node will claim any of them. ``do_programs_own`` says
    whether programs own all the agents that the nodes lack; if so, the wait ends.
    """
    pursuit, deadline = CommandPursuit(sent, routes), time.monotonic() + timeout_s
    late_s = time.monotonic() + round_trips_of(config).patience_s(_REPLY_S, _REPLY_TRIPS)
    table = RouteTable()
    with own_directory(config) as directory:
        while True:
            for reply in control.read(_POLL_S):
                pursuit.take(reply)
            if not (missed := pursuit.missed()) or time.monotonic() > deadline:
                return pursuit.outcome()
            if time.monotonic() < late_s and not any(each.answered for each in missed):
                continue
            names = [each.agent_id for each in missed if each.agent_id]
            if all(each.answered for each in missed) and do_programs_own(tuple(names)):
                return pursuit.outcome()
            try:
                for name, route in zip(names, directory.routes(names), strict=True):
                    table.take(name, route)
            except RetryableError as error:
                log.info("the routes are not read now: %s", error)
                continue
            if pursuit.is_over(table) and not ((left := pursuit.unrouted(table)) and wake(left)):
                return pursuit.outcome()
            control.send(*pursuit.redirect(table))


def place_sleepers(config: Config, asleep: Sequence[Route], timeout_s: float) -> dict[str, Route]:
    """Have nodes claim sleeping or queued agents, which take no step for that. Returns the new
    routes of those that were claimed in time.
    """
    deadline, placed = time.monotonic() + timeout_s, dict[str, Route]()
    with own_directory(config) as directory:
        for route in asleep:
            call_to_node(directory, route)
        while len(placed) < len(asleep) and time.monotonic() < deadline:
            pause(_POLL_S)
            found = (directory.route(route.agent_id, _POLL_S) for route in asleep)
            placed = {route.agent_id: route for route in found if route and route.node_id}
    return placed


def call_to_node(directory: AgentDirectory, route: Route) -> None:
    """Ask for a node for a sleeping or queued agent. A queued one keeps its position."""
    name = route.agent_id
    if route.is_asleep:
        directory.set_route(
            route_without_node(name, route.kind, route.status, route.epoch, "", COMMANDED)
        )
    else:
        directory.derive({name: replace(route, cause=COMMANDED)})


def _is_missed(result: CommandResult) -> bool:
    return not result.answered or bool(result.detail.get("absent"))


def _has_left_nodes(route: Route | None) -> bool:
    return route is None or is_cause(route.cause, QUEUED)


class CommandPursuit:
    """The last command for each agent, and the replies."""

    def __init__(self, sent: Sequence[Command], routes: Mapping[str, Route]) -> None:
        self._commands = list(sent)
        self._routes = dict(routes)
        self._last = {agent.agent_id: each.command_id for each in sent for agent in each.agents}
        self._replies: dict[str, list[CommandReply]] = {each.command_id: [] for each in sent}

    def take(self, reply: CommandReply) -> None:
        """Apply a reply to any command."""
        if reply.command_id in self._replies:
            self._replies[reply.command_id].append(reply)

    def missed(self) -> list[CommandResult]:
        """The results that are not final: the node has not replied, or lacks the agent."""
        return list(filter(_is_missed, self.outcome()))

    def is_over(self, table: RouteTable) -> bool:
        """Whether all nodes have replied, and no agent is on its way to another one."""
        return all(
            self._is_answered(command) and not any(self._open(command, table))
            for command in self._commands
            if self._agents(command)
        )

    def unrouted(self, table: RouteTable) -> list[str]:
        """The agents that were not on their nodes, and have no route or are queued."""
        absent = (each.agent_id for each in self.outcome() if each.detail.get("absent"))
        return [name for name in absent if name and _has_left_nodes(table.get(name))]

    def redirect(self, table: RouteTable) -> list[Command]:
        """New commands for the agents that were claimed again before theirs was executed."""
        new = []
        for command in self._commands:
            moved: defaultdict[str, list[Route]] = defaultdict(list)
            for route in self._open(command, table):
                if self._has_moved(command, route):
                    moved[route.node_id].append(route)
            new += [self._copy(command, node_id, routes) for node_id, routes in moved.items()]
        self._commands += new
        return new

    def outcome(self) -> list[CommandResult]:
        """The results of the last command for each agent."""
        return [result for each in self._commands for result in self._results(each)]

    def _agents(self, command: Command) -> list[CommandAgent]:
        return [each for each in command.agents if self._last[each.agent_id] == command.command_id]

    def _results(self, command: Command) -> list[CommandResult]:
        name, agents = command.command_id, self._agents(command)
        found = command_results(replace(command, agents=agents), self._replies[name])
        return [r for r in found if agents and self._last.get(r.agent_id or "", name) == name]

    def _is_answered(self, command: Command) -> bool:
        return any(reply.final for reply in self._replies[command.command_id])

    def _open(self, command: Command, table: RouteTable) -> Iterator[Route]:
        """The routes of the agents that should run, and for which the command was not executed."""
        for result in self._results(command):
            route = table.get(result.agent_id or "")
            if _is_missed(result) and route and route.needs_node and not _has_left_nodes(route):
                yield route

    def _has_moved(self, command: Command, route: Route) -> bool:
        if route.epoch <= self._routes[route.agent_id].epoch:
            return False
        # Without a reply, the command itself may be about to run, or have moved the agent.
        expected = command.node_id, command.arguments.get("target")
        return self._is_answered(command) or route.node_id not in expected

    def _copy(self, command: Command, node_id: str, routes: Sequence[Route]) -> Command:
        name = secrets.token_hex(16)
        self._replies[name] = []
        for route in routes:
            self._last[route.agent_id], self._routes[route.agent_id] = name, route
        agents = [CommandAgent(agent_id=route.agent_id, kind=route.kind) for route in routes]
        return replace(
            command, command_id=name, node_id=node_id, agents=agents, issued_at=wall_ms()
        )
