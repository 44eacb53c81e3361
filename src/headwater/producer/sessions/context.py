"""What a client shares with its sessions."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.staged import CallBatcher
from headwater.config import Config
from headwater.fleet.routes.directory import AgentDirectory
from headwater.producer.consistency.causality import Causality
from headwater.producer.consistency.operation_samples import OperationRecorder
from headwater.producer.effects.ledger_writer import LocalOutcomes
from headwater.producer.limits.tickets import PermitStore
from headwater.producer.messages.session_inbox import InboxStore
from headwater.producer.ownership.claim import Claimer
from headwater.producer.ownership.held_claims import Claims
from headwater.producer.ownership.lease import Lease
from headwater.producer.publish.publisher import Publisher
from headwater.producer.sessions.restored import Restored
from headwater.recovery import Recovered, Recovery
from headwater.recovery.followers.replicas import StateReplicas
from headwater.state.model import Document
from headwater.state.runtime.spawns import Spawn


class Lives(Protocol):
    """Operations on the lives of agents; a *life* is an id's versions between two deletions. The
    lifecycle layer implements them, and a session cannot import that layer.
    """

    def start_children(self, parent: str, version: int, spawns: Mapping[str, Spawn]) -> None:
        """Start the children that a parent's outbox had at ``version``, unless they are started."""

    def has_version(self, agent_id: str, version: int) -> bool:
        """Whether the id has not been deleted since it had this version."""

    def has_epoch(self, found: Recovered, epoch: int) -> bool:
        """Whether a claim of this epoch was made in the agent's current life."""

    def report(self, agent_id: str, document: Document, error: str = "") -> None:
        """Send a child's outcome to its parent, once. ``error`` is for an unfinished child."""

    def mark_set_aside(self, agent_id: str, document: Document) -> None:
        """Raise or end the alert for an agent's messages that are set aside."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Context:
    """The client's resources that its sessions use."""

    config: Config
    recovery: Recovery
    replica: StateReplicas
    lease: Lease
    publisher: Publisher
    claimer: Claimer
    claims: Claims
    operations: OperationRecorder
    directory: AgentDirectory
    lives: Lives
    inboxes: InboxStore
    permits: PermitStore
    delete: Callable[[Any, bool], None]
    """Deletes or erases a session's agent, with what belongs to it; called with the mutex."""
    restore: Callable[[Any, Recovered, str], Restored] | None = None
    """Restores a session's agent to a past state, for a reason; called with the mutex."""
    state_version: int | None = None
    """The version of the code's states; None where it has no migrations."""
    now_ms: Callable[[], int] = field(default_factory=lambda: wall_ms)
    """The time that agents see. A Harness replaces it."""
    monotonic: Callable[[], float] = field(default_factory=lambda: time.monotonic)
    """The clock of timeouts. A Harness replaces it, too."""
    outcomes: LocalOutcomes = field(default_factory=LocalOutcomes)
    causality: Causality = field(default_factory=Causality)
    batcher: CallBatcher = field(default_factory=CallBatcher)
    has_broker: bool = True
    """False in a Harness, which therefore has no broker's clock to compare with."""

    def check_clock(self, block: bool = True) -> int:
        """How many ms this machine's clock is behind the broker's; see :meth:`ClockGuard.check`."""
        return self.publisher.check_clock(block) if self.has_broker else 0

    def event_time_ms(self, block: bool = True) -> int:
        """The timestamp for a new event. It follows the broker's clock if the local one is behind.

        Raises :class:`WrongClock`. Without ``block``, raises BufferError instead of waiting for a
        measurement.
        """
        behind_ms = self.check_clock(block)
        return wall_ms() + behind_ms
