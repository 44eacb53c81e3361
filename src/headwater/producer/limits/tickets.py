"""A process's requests for permits, and how a limit's queue is made to agree with them."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Protocol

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
"""A start is written with its release, or so long after it; at least within half of its period."""


class TicketOwner(Protocol):
    """The session for which a permit is used."""

    _blocked: HeadwaterError | None

    @property
    def agent_id(self) -> str:
        """The id of its agent."""


@dataclass(slots=True, eq=False)
class Ticket:
    """A request for one permit. ``notify`` is called, on any thread, once it is granted or has an
    ``error``; it must not block. A ticket that ``is_patient`` outlasts errors.
    """

    address: QueueAddress
    allowance: Allowance
    notify: Callable[[], object]
    owner: TicketOwner | None = None
    is_patient: bool = False
    shares: Shares = ()
    due_ms: int | None = None
    """Orders the ticket for a place of a kind, instead of its arrival."""
    entry_id: str = ""
    arrival: tuple[int, int] = (0, 0)
    is_listed: bool = False
    """Whether the log may have its entry."""
    is_granted: bool = False
    is_ended: bool = False
    started_at: int | None = None
    pause_until: int = 0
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
        ``notify`` is called when they change.
        """

    def usage(self) -> list[LimitReport]:
        """The named limits that were used last."""
        return []

    def begin(self, ticket: Ticket) -> None:
        """The caller starts to use its permit."""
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
    """Whether a queue has a ticket's permit, under the present generation of the lease. One of an
    earlier generation may be evicted at any moment.
    """
    entry = queue.entries.get(ticket.entry_id)
    return entry is not None and entry.stage is not PermitStage.WAITING and entry.holder == me


def is_settled(queue: PermitQueue, ticket: Ticket) -> bool:
    """Whether a ticket has ended, and a queue has all that follows from that."""
    is_gone = ticket.is_ended and ticket.entry_id not in queue.entries
    return is_gone and ticket.pause_until <= max(queue.paused_until, queue.now_ms)


def reconcile(
    queue: PermitQueue, me: PermitHolder, tickets: Sequence[Ticket]
) -> tuple[bool, float]:
    """Make this process's entries agree with its tickets, and grant what is free. Returns whether
    it is for this process to write the result, and when to do this again at the latest.
    """
    known = {each.entry_id for each in tickets}
    for name, entry in list(queue.entries.items()):
        if entry.holder.incarnation == me.incarnation and name not in known:
            queue.evict(name)  # the state was repaired from an earlier version
    again_ms = min((_reconcile_entry(queue, me, each) for each in tickets), default=math.inf)
    is_changed = queue.is_changed
    entries = queue.entries
    waiting = [n for n in known if n in entries and entries[n].stage is PermitStage.WAITING]
    due_ms = queue.grant()
    is_served = any(entries[name].stage is not PermitStage.WAITING for name in waiting)
    return is_changed or is_served, min(again_ms, due_ms if waiting else math.inf)


def _reconcile_entry(queue: PermitQueue, me: PermitHolder, ticket: Ticket) -> float:
    """Returns when the ticket's start has to be written."""
    is_ended, started_at, allowance = ticket.is_ended, ticket.started_at, ticket.allowance
    entry = queue.entries.pop(ticket.entry_id, None)
    # A permit that was evicted while it is in use counts again.
    stage = PermitStage.STARTED if ticket.is_granted else PermitStage.WAITING
    stage, again_ms = stage if entry is None else entry.stage, math.inf
    if stage is PermitStage.GRANTED:
        delay_ms = min(_LATEST_START_MS, allowance.period_ms // 2 + 1)
        again_ms = (queue.now_ms if started_at is None else started_at) + delay_ms
        if started_at is not None and (is_ended or again_ms <= queue.now_ms):
            queue.count_start(allowance, started_at)
            stage, again_ms = PermitStage.STARTED, math.inf
    if is_ended:
        queue.paused_until = max(queue.paused_until, ticket.pause_until)
    elif allowance.concurrency or stage is not PermitStage.STARTED:
        arrival = ticket.arrival if ticket.due_ms is None else (BY_TIME, 1000 * ticket.due_ms)
        queue.entries[ticket.entry_id] = QueueEntry(arrival, stage, allowance, me, ticket.shares)
    return again_ms
