"""Limits in memory, by the same rules as in the log."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Protocol

from headwater.concurrency.locks import SafeLock
from headwater.log.messages.limits import PermitHolder, PermitQueue, QueueAddress, QueueEntry
from headwater.node.limits.permit_waits import PermitWaits
from headwater.producer.limits.tickets import (
    PermitStore,
    Ticket,
    TicketOwner,
    is_granted,
    is_settled,
    reconcile,
)

_HOLDER = PermitHolder(bytes(16), 1, "harness", 0)


class _VirtualClock(Protocol):
    now_ms: int


class MemoryPermits(PermitStore):
    """Implements ``PermitStore``. A wait for a rate or a pause moves the clock to its end."""

    def __init__(self, clock: _VirtualClock) -> None:
        super().__init__()
        self._clock = clock
        self._lock = SafeLock()
        self._queues: dict[QueueAddress, dict[str, Any]] = {}
        self._tickets: list[Ticket] = []
        self._followers: dict[QueueAddress, Callable[[], object]] = {}
        self._asked = 0
        self.spawning = PermitWaits()
        """The real time in which the present step has started children."""
        self.waiting_loops: set[TicketOwner] = set()
        """The sessions of loops that wait for a message. They release no permit during a step."""
        self.waiting = self._timing
        self.waited_s = lambda _: self.spawning.waited_s(time.monotonic())

    @contextmanager
    def _timing(self, ticket: Ticket) -> Iterator[None]:
        """A wait for a permit is not excused: no other step runs that could release one."""
        waits = self.spawning if ticket.is_ended else PermitWaits()
        waits.begin(ticket, time.monotonic())
        try:
            yield
        finally:
            waits.end(ticket, time.monotonic())

    def now_ms(self) -> int:
        """The harness's time."""
        return self._clock.now_ms

    def check_may_block(self) -> None:
        """A plain step may run on the thread of an asynchronous test."""

    def ask(self, ticket: Ticket) -> None:
        """See ``PermitStore``."""
        with self._lock:
            self._asked += 1
            ticket.entry_id, ticket.arrival = str(self._asked), (0, self._asked)
            self._tickets.append(ticket)
            self._serve(ticket.address)
            if ticket.is_waiting and ticket.owner is not None:
                self._refuse_deadlock(ticket, ticket.owner)

    def _refuse_deadlock(self, ticket: Ticket, waiter: TicketOwner) -> None:
        holders = [
            each.owner.agent_id
            for each in self._tickets
            if each.owner is not None
            and each.owner in self.waiting_loops
            and each.address == ticket.address
            and each.is_granted
            and not each.is_ended
        ]
        if 0 < ticket.allowance.concurrency <= len(holders):
            raise AssertionError(
                f"agent {waiter.agent_id!r} would wait for ever on a Harness: {holders} hold all "
                "permits of its limit in wait_for_message; wait outside of the limit's block"
            )

    def follow(
        self, address: QueueAddress, notify: Callable[[], object]
    ) -> Mapping[str, QueueEntry]:
        """See ``PermitStore``."""
        with self._lock:
            self._followers[address] = notify
            return PermitQueue(self._queues.get(address), self._clock.now_ms).entries

    def begin(self, ticket: Ticket) -> None:
        """See ``PermitStore``."""
        with self._lock:
            super().begin(ticket)
            self._serve(ticket.address)

    def end(self, ticket: Ticket) -> None:
        """See ``PermitStore``."""
        with self._lock:
            ticket.is_ended = True
            self._serve(ticket.address)

    def _serve(self, address: QueueAddress) -> None:
        for each in self._tickets:
            each.is_ended |= each.owner is not None and each.owner._blocked is not None
        while True:
            queue = PermitQueue(self._queues.get(address), self._clock.now_ms)
            tickets = [each for each in self._tickets if each.address == address]
            _, again_ms = reconcile(queue, _HOLDER, tickets)
            self._queues[address] = queue.store()
            if (notify := self._followers.get(address)) is not None:
                notify()
            for each in tickets:
                if is_settled(queue, each):
                    self._tickets.remove(each)
                if not each.is_granted and (each.is_ended or is_granted(queue, _HOLDER, each)):
                    each.is_granted = not each.is_ended
                    each.notify()
            # A block that has its permit begins before the clock moves.
            in_use = (each for each in tickets if each.is_granted and not each.is_ended)
            is_beginning = any(each.started_at is None for each in in_use)
            if is_beginning or again_ms == math.inf or not _waits_for_time(queue, tickets):
                return
            self._clock.now_ms = int(again_ms)


def _waits_for_time(queue: PermitQueue, tickets: list[Ticket]) -> bool:
    first = next((each for each in tickets if each.is_waiting), None)
    held = sum(each.is_granted and each.entry_id in queue.entries for each in tickets)
    return first is not None and not 0 < first.allowance.concurrency <= held
