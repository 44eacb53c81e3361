"""The copies of an agent's state in the memory of nodes: its owner's, and warm replicas."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.config import Config
from headwater.fleet.command_redirects import own_directory
from headwater.fleet.commands import CommandClient, epochs_of
from headwater.fleet.nodes import FleetNode
from headwater.fleet.records import CommandKind, NodeMode, Route
from headwater.fleet.tables import TopicTables
from headwater.kafka import clients
from headwater.kafka.topics.setup import partition_counts
from headwater.recovery.fallbacks import SourceUnanswered

_HISTORY_MS = 120_000


class NodeCopies:
    """Asks nodes for one agent's state, and waits ``timeout_s`` for each reply. A node that no
    longer sends heartbeats counts as having none.
    """

    def __init__(
        self, route: Route, tables: TopicTables, commands: CommandClient, timeout_s: float
    ) -> None:
        self._route = route
        self._tables = tables
        self._commands = commands
        self._timeout_s = timeout_s

    def holders(self) -> list[str]:
        """The nodes that have a copy or did not say, the owner first."""
        present = [
            node_id for node_id in list(self._tables.nodes.latest) if self._is_present(node_id)
        ]
        found = self._ask(CommandKind.VERIFY, present)
        return sorted(found, key=lambda node_id: (node_id != self._route.node_id, node_id))

    def write(self) -> str | None:
        """Have a node write its copy in full, and return its id; None if all have answered that
        they have none that is right. Raises :class:`SourceUnanswered`.
        """
        unanswered = []
        for holder in self.holders():
            for error in self._ask(CommandKind.REPAIR, [holder]).values():
                if error is None:
                    return holder
                agent_id = self._route.agent_id
                unanswered.append(f"node {holder} may have the state of {agent_id}: {error}")
        if unanswered:
            raise SourceUnanswered(f"{'; '.join(unanswered)}; try again, or stop the node")
        return None

    def _ask(self, kind: CommandKind, nodes: Iterable[str]) -> dict[str, str | None]:
        """The error of each node that may have a copy; None for a success."""
        agents, timeout_s = [(self._route.agent_id, self._route.kind)], self._timeout_s
        more: dict[str, Any] = {"epochs": epochs_of([self._route]), "expires_in_s": timeout_s}
        sent = [self._commands.command(node_id, kind, agents, **more) for node_id in nodes]
        return {
            each.node_id: each.error
            for each in self._commands.ask(sent, timeout_s, answers=self._is_present).outcomes
            if not each.detail.get("absent") and (each.reported or self._is_present(each.node_id))
        }

    def _is_present(self, node_id: str) -> bool:
        self._tables.read(0)
        node = FleetNode.of(self._tables.nodes.latest[node_id], suspended_clock())
        return node.present and node.mode is not NodeMode.STOPPED


@contextmanager
def node_copies(config: Config, agent_id: str, timeout_s: float) -> Iterator[NodeCopies | None]:
    """The copies of an agent; None if no node has ever run it."""
    route = _route_of(config, agent_id)
    if route is None:
        yield None
        return
    with ExitStack() as stack:
        starts = {"heartbeats": wall_ms() - _HISTORY_MS}
        tables = stack.enter_context(closing(TopicTables().follow(config, starts)))
        tables.catch_up()
        commands = stack.enter_context(closing(CommandClient(config, f"repair:{config.node_id}")))
        yield NodeCopies(route, tables, commands, timeout_s)


def _route_of(config: Config, agent_id: str) -> Route | None:
    if config.topic("routes") not in partition_counts(clients.admin(config), config):
        return None
    with own_directory(config) as directory:
        return directory.route(agent_id)
