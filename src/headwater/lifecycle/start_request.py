"""The arguments of a start, which clients, parents, schedules and messages share."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

from headwater.concurrency.staged import Staged
from headwater.lifecycle.repeated_starts import Upgrade
from headwater.recovery import Recovered
from headwater.state.model import Document
from headwater.state.runtime.lifecycle import StartRecord

ParentVersion = Callable[[Recovered], int | None]
"""Given the child as it was read, a version of its parent's life. Raises `AgentNotFound` if the
spawn is done, or void. A schedule checks its runs this way, and returns None.
"""


@dataclass(frozen=True, slots=True)
class StartRequest:
    """What a caller asks for when it starts an agent."""

    start: StartRecord
    task: Any
    version: int | None = None
    """The state version of the kind. It is None for a class without migrations, and `NODES_VERSION`
    if the kind is given by its name.
    """
    former: Collection[str] = ()
    """The former names of the kind."""
    upgrade: Upgrade | None = None
    """Upgrades an older first task, so that it can be compared with this one."""
    parent_version: ParentVersion | None = None
    """For a start on behalf of another agent or a message. Raises if the start is late."""
    send: Callable[[Document, bool], Staged[None]] | None = None
    """Stores messages, given the state and whether this start has written the id's first record. It
    runs before the agent is routed, so that the first step finds them. A stopped agent then stays
    stopped.
    """

    @property
    def is_direct(self) -> bool:
        """Whether a program asks for the start itself. Otherwise the task and the labels are only
        for a new agent, and are not compared with those of an existing one.
        """
        return self.send is None and self.parent_version is None
