"""The lifecycle objects of one connection."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property

from headwater.fleet.routes.directory import AgentDirectory
from headwater.lifecycle.delete import AgentDeleter
from headwater.lifecycle.messages.start_on_message import Deliveries
from headwater.lifecycle.queries.status import StatusReader
from headwater.lifecycle.repair import Repairer
from headwater.lifecycle.start_stop import AgentLives
from headwater.producer.sessions.context import Context
from headwater.recovery import Recovery


class Lifecycle:
    """What clients, nodes and services use to act on agents. ``context`` is a function, since the
    context refers to these objects in turn. Thread-safe.
    """

    def __init__(self, context: Callable[[], Context], statuses: StatusReader) -> None:
        self._context = context
        self.statuses = statuses
        self.lives = AgentLives(context, statuses)
        self.deliveries = Deliveries(context, self.lives)
        self.deleter = AgentDeleter(context, self.lives)

    @property
    def context(self) -> Context:
        """The connection's resources."""
        return self._context()

    @property
    def recovery(self) -> Recovery:
        """Reads agents from the log."""
        return self._context().recovery

    @property
    def directory(self) -> AgentDirectory:
        """Reads and writes routes and life notes."""
        return self._context().directory

    @cached_property
    def repairer(self) -> Repairer:
        """Repairs and reconstructs states."""
        return Repairer(self._context())
