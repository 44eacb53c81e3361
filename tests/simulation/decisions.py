"""Calls that change nothing, or less than they read. None may rest on a stale copy."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Any

import headwater
from headwater import CAUSAL
from headwater.errors import AgentNotFound, Conflict, TooStale
from headwater.log.causal_past import CausalPast, parse_token
from tests.simulation import kernel
from tests.simulation.crowds import Declined
from tests.simulation.ledger import BrokenPromise
from tests.support.at_once import at_once

COUNTER, SET, VISITS = "counter", "set", "visits"
DESKS = ("desk-1", "desk-2")
"""Each gives out the next ticket number, which depends on the tickets of both."""
FOREIGN_OFFSET = 10**9


def union(_field: str, theirs: set[int], mine: set[int]) -> set[int]:
    """Resolves concurrent writes of the set."""
    return theirs | mine


class Decisions:
    """What was acknowledged to all clients, and what each of them does."""

    def __init__(self, unique: Callable[[], int]) -> None:
        self._unique = unique
        self._rng = kernel.sim.rng
        self._count = 0
        self._visits: set[int] = set()
        self._elements: set[int] = set()
        self._tickets: set[int] = set()

    def make(self, hw: headwater.Client) -> None:
        """Two threads use the connection in the same way."""
        acts = [self._update, self._change, self._add, self._transact, self._read_foreign]
        acts += [self._visit] * 2
        at_once([partial(self._rng.choice(acts), hw)] * 2)

    def _pause(self) -> None:
        time.sleep(self._rng.random() ** 2 * 0.05)

    def _update(self, hw: headwater.Client) -> None:
        for _ in range(3):
            self._use_counter(hw.shared(COUNTER).update)

    def _change(self, hw: headwater.Client) -> None:
        def update(function: Callable[[Any], int]) -> int:
            with session.change() as state:
                return function(state.data)

        with hw.agent(COUNTER, claim=None) as session:
            for _ in range(3):
                self._pause()
                with suppress(Conflict):
                    self._use_counter(update)

    def _use_counter(self, update: Callable[[Callable[[Any], int]], int]) -> None:
        """Raise the counter, write the value that it has, or decline."""
        least, choice = self._count, self._rng.choice(["raise", "keep", "decline"])

        def function(data: Any) -> int:
            count: int = data.get("count", 0)
            if choice == "decline":
                raise Declined(count)
            data["count"] = count + 1 if choice == "raise" else count
            return count

        try:
            seen = update(function)
        except Declined as declined:
            (seen,) = declined.args
        if seen < least:
            raise BrokenPromise(f"a call to {choice} saw the count {seen}, after it was {least}")
        self._count = max(self._count, seen + (choice == "raise"))

    def _visit(self, hw: headwater.Client) -> None:
        """Equal changes under one session id: each number is given to one caller."""
        with hw.agent(VISITS, claim=None, session="web") as session:
            for _ in range(3):
                time.sleep(0.05 - time.time() % 0.05)  # rivals write in the same millisecond
                with suppress(Conflict):
                    with session.change() as state:
                        number = state.data["count"] = state.data.get("count", 0) + 1
                    if number in self._visits:
                        raise BrokenPromise(f"visit {number} was acknowledged to two callers")
                    self._visits.add(number)

    def _add(self, hw: headwater.Client) -> None:
        """A writer that never reads sets the field to all of its own elements."""
        state, own = hw.shared(SET, conflicts=union), set()
        for _ in range(2):
            own.add(self._unique())
            state.write(elements=own)
            self._elements |= own

    def _transact(self, hw: headwater.Client) -> None:
        """Read both desks, and give out a ticket at one of them or at none."""
        before, writes = set(self._tickets), self._rng.random() < 0.7
        seen: list[int] = []
        with hw.transaction() as tx:
            for name in self._rng.sample(DESKS, 2):
                desk = tx.change(name)
                desk.status = desk.status
                seen += desk.messages
                self._pause()
            if writes:
                desk.messages.append(len(seen))
        _check_tickets(seen, before)
        if writes:
            self._tickets.add(len(seen))

    def _read_foreign(self, hw: headwater.Client) -> None:
        token = CausalPast({self._rng.randrange(hw.partitions): FOREIGN_OFFSET}).token
        with suppress(AgentNotFound, TooStale):
            hw.get(COUNTER, level=CAUSAL, after=token)
        if FOREIGN_OFFSET in parse_token(hw.token, 0).offsets.values():
            raise BrokenPromise("a connection passes on the offset of a foreign token")

    def check(self, hw: headwater.Client) -> None:
        """No element is lost, and no ticket was given out twice."""
        if lost := self._elements - hw.shared(SET).read().get("elements", set()):
            raise BrokenPromise(f"{sorted(lost)} were overwritten without the resolver")
        with hw.transaction() as tx:
            tickets = [each for name in DESKS for each in tx.change(name).messages]
        _check_tickets(tickets, self._tickets)


def _check_tickets(seen: Collection[int], acknowledged: set[int]) -> None:
    if sorted(seen) != list(range(len(seen))) or not acknowledged.issubset(seen):
        raise BrokenPromise(
            f"a committed transaction saw the tickets {sorted(seen)}, after {sorted(acknowledged)} "
            "had been given out"
        )
