"""A recovery strategy and a snapshot strategy, which pyproject.toml registers as entry points."""

import os
from collections.abc import Sequence
from pathlib import Path

from headwater.consumers.strategies import (
    FailureEvent,
    FailureType,
    NodeFailureStrategy,
    RecoveryContext,
    StrategyResult,
)
from headwater.streams.snapshots import Decision, Pointer


class TicketAndMove:
    """Opens a ticket for a failed node, and lets the built-in strategy move its agents."""

    name = "ticket-and-move"
    priority = 1  # any value below 100 replaces the built-in strategy

    def __init__(self) -> None:
        self._built_in = NodeFailureStrategy()

    def can_handle(self, failure_type: FailureType) -> bool:
        """Other types of failure keep their strategies."""
        return failure_type is FailureType.NODE_FAILURE

    def recover(self, failure: FailureEvent, context: RecoveryContext) -> StrategyResult:
        """An instance that takes over after a crash skips the steps that are done."""
        try:
            context.step("ticket", lambda _: {"ticket": open_ticket(failure)})
        except OSError as error:  # the agents must move even without a ticket
            context.note("ticket.failed", str(error))
        return self._built_in.recover(failure, context)


def open_ticket(failure: FailureEvent) -> str:
    """Write a file, in place of a call to a ticket system. The failure's id makes it idempotent."""
    ticket = Path(os.environ.get("TICKETS", "tickets"), f"{failure.failure_id}.txt")
    ticket.parent.mkdir(parents=True, exist_ok=True)
    ticket.write_text(f"{failure.severity} {failure.component}: {failure.description}\n")
    return ticket.name


class FullEveryHundred:
    """Writes a full snapshot after 100 increments."""

    counted = 0  # how many of the last increments `changed_fields` is needed for

    def decide(
        self, chain: Sequence[Pointer], new_bytes: int, changed_fields: Sequence[int]
    ) -> Decision:
        """``chain`` has a full snapshot and its increments."""
        return Decision(full=len(chain) > 100)
