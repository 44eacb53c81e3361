"""A process's requests for permits, and how a limit's queue is made to agree with them.

A *ticket* is a request in this process's memory, and an *entry* is that request in the log's queue.
A *start* is the beginning of a block, which counts against a rate. A *generation* is a period
during which the process's lease has held without a break.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from headwater.errors import HeadwaterError
from headwater.fleet.usage import LimitReport
from headwater.log.messages.limits import (
    BY_TIME,
    Allowance,
    PermitHolder,
    PermitQueue,
    PermitStage,
    QueueAddress,
    QueueEntry,
    Shares,
)

_LATEST_START_MS = 1000
"""A start within a rate is written with its release, but at the latest after this time, or after
half of the rate's period.
"""


class TicketOwner(Protocol):
    """The session for which a permit is used."""

    _blocked: HeadwaterError | None
    """The error that has ended the session, if any."""

    @property
    def agent_id(self) -> str:
        """The id of its agent."""


@dataclass(slots=True, eq=False)
class Ticket:
    """A request for one permit."""

    address: QueueAddress
    allowance: Allowance
    notify: Callable[[], object]
    """Runs on any thread once the ticket is granted or has an ``error``. It must not block."""
    owner: TicketOwner | None = None
    is_patient: bool = False
    """Whether the ticket keeps waiting while the limit cannot be written."""
    shares: Shares = ()
    """Further limits on this ticket, such as those of a kind's ``max_running_per_label``."""
    due_ms: int | None = None
    """For a kind's ``max_running``: the time that orders the ticket, instead of its arrival."""
    entry_id: str = ""
    """The id of its `QueueEntry`. `PermitStore.ask` sets this and ``arrival``."""
    arrival: tuple[int, int] = (0, 0)
    is_listed: bool = False
    """Whether the log may have its entry."""
    is_granted: bool = False
    is_ended: bool = False
    """Whether the ticket was withdrawn, or its permit released."""
    started_at: int | None = None
    """When the caller began to use the permit, in ms since 1970."""
    pause_until: int = 0
    """The release pauses the limit until this time, in ms since 1970."""
    error: HeadwaterError | None = None
    abandoned_s: float = math.inf
    """When its owner was first seen to have ended."""

    @property
    def is_waiting(self) -> bool:
        """Whether it still needs a permit."""
        return not (self.is_granted or self.is_ended)


class PermitStore(ABC):
    """A connection's access to limits. Thread-safe; no method blocks."""

    def __init__(self) -> None:
        self.waiting: Callable[[Ticket], AbstractContextManager[object]] = lambda _: nullcontext()
        """Surrounds a caller's wait for a ticket."""
        self.waited_s: Callable[[TicketOwner], float] = lambda _: 0.0
        """For how long such waits have stopped the deadline of a session's step."""

    @abstractmethod
    def ask(self, ticket: Ticket) -> None:
        """Put a ticket into its queue."""

    @abstractmethod
    def follow(
        self, address: QueueAddress, notify: Callable[[], object]
    ) -> Mapping[str, QueueEntry] | None:
        """The entries of a queue without a key; None until they are read. For some seconds,
        ``notify`` is called when they change. A node follows the queue of a kind's ``max_running``.
        """

    def usage(self) -> list[LimitReport]:
        """The named limits that were used last, with this process's holders and waiters."""
        return []

    def begin(self, ticket: Ticket) -> None:
        """Record that the caller starts to use its permit."""
        ticket.started_at = self.now_ms()

    @abstractmethod
    def end(self, ticket: Ticket) -> None:
        """Withdraw a ticket, or release its permit. May be repeated."""

    def interrupt(self, ticket: Ticket) -> None:
        """:meth:`end` for a block that was cancelled, so that its call may continue elsewhere."""
        self.end(ticket)

    @abstractmethod
    def now_ms(self) -> int:
        """The time from which a pause, or a start within a rate, is measured."""

    @abstractmethod
    def check_may_block(self) -> None:
        """Raise if the calling thread must not wait for a ticket."""


def is_granted(queue: PermitQueue, me: PermitHolder, ticket: Ticket) -> bool:
    """Whether a queue has granted a ticket's permit, under the present generation of the lease. A
    permit of an earlier generation may be evicted at any moment.
    """
    entry = queue.entries.get(ticket.entry_id)
    return entry is not None and entry.stage is not PermitStage.WAITING and entry.holder == me


def is_settled(queue: PermitQueue, ticket: Ticket) -> bool:
    """Whether a ticket has ended, and the queue has both its removal and its pause.

    Nothing is left to write for it then, so the process can forget it.
    """
    is_gone = ticket.is_ended and ticket.entry_id not in queue.entries
    return is_gone and ticket.pause_until <= max(queue.paused_until, queue.now_ms)


class QueueUpdate(NamedTuple):
    """The result of :func:`reconcile`."""

    must_write: bool
    """Whether this process has to write the queue. If only other processes' waiters were granted,
    it leaves that to them.
    """
    again_ms: float
    """The latest time at which to reconcile again; infinite if nothing is due."""


def reconcile(queue: PermitQueue, me: PermitHolder, tickets: Sequence[Ticket]) -> QueueUpdate:
    """Make this process's entries agree with its tickets, and grant the free permits."""
    entries = queue.entries
    own_ids = {ticket.entry_id for ticket in tickets}
    for entry_id, entry in list(entries.items()):
        if entry.holder.incarnation == me.incarnation and entry_id not in own_ids:
            queue.evict(entry_id)  # the state was repaired from an earlier version
    again_ms = math.inf
    for ticket in tickets:
        again_ms = min(again_ms, _reconcile_entry(queue, me, ticket))

    # Both are read before the grant, which may also change the entries of other processes.
    has_own_changes = queue.is_changed
    waiting_ids = [
        entry_id
        for entry_id in own_ids
        if entry_id in entries and entries[entry_id].stage is PermitStage.WAITING
    ]
    next_grant_ms = queue.grant()
    has_own_grant = any(entries[name].stage is not PermitStage.WAITING for name in waiting_ids)
    if waiting_ids:
        again_ms = min(again_ms, next_grant_ms)
    return QueueUpdate(has_own_changes or has_own_grant, again_ms)


def _reconcile_entry(queue: PermitQueue, me: PermitHolder, ticket: Ticket) -> float:
    """Make one entry agree with its ticket. Returns the time in ms at which to write its start, or
    to check whether it has started; infinity if no start is pending.
    """
    # Each is read once, since the caller's thread may change the ticket.
    is_ended, started_at = ticket.is_ended, ticket.started_at
    allowance = ticket.allowance
    entry = queue.entries.pop(ticket.entry_id, None)
    if entry is not None:
        stage = entry.stage
    elif ticket.is_granted:
        stage = PermitStage.STARTED  # a permit that was evicted while it is in use counts again
    else:
        stage = PermitStage.WAITING

    again_ms = math.inf
    if stage is PermitStage.GRANTED:
        delay_ms = min(_LATEST_START_MS, allowance.period_ms // 2 + 1)
        if started_at is None:
            again_ms = queue.now_ms + delay_ms
        elif is_ended or started_at + delay_ms <= queue.now_ms:
            queue.count_start(allowance, started_at)
            stage = PermitStage.STARTED
        else:
            again_ms = started_at + delay_ms

    # Under a rate alone, an entry is not needed once its start is counted.
    needs_entry = allowance.concurrency or stage is not PermitStage.STARTED
    if is_ended:
        queue.paused_until = max(queue.paused_until, ticket.pause_until)
    elif needs_entry:
        arrival = ticket.arrival if ticket.due_ms is None else (BY_TIME, 1000 * ticket.due_ms)
        queue.entries[ticket.entry_id] = QueueEntry(arrival, stage, allowance, me, ticket.shares)
    return again_ms
