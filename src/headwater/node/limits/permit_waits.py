"""What limits mean for one agent on a node: waits that stop its deadline, ``max_running``, and
errors that say when to try again.
"""

from __future__ import annotations

from headwater.errors import TerminalError, WrongClock
from headwater.node.hosted import LONGEST_PAUSE_S
from headwater.producer.effects.call_errors import causes_of
from headwater.producer.limits.retry_after import retry_after_s
from headwater.producer.limits.tickets import Ticket
from headwater.producer.steps.cycle import StepCycle

_SHORTEST_DEFERRAL_S = 0.1
_WRONG_CLOCK_S = 1.0


def deferral_s(error: BaseException, now_ms: int, repeats: int = 0) -> float | None:
    """When to repeat a step whose error says so, after ``repeats`` such steps in a row; None if it
    counts as a failure.
    """
    if any(isinstance(each, WrongClock) for each in causes_of(error)):
        return _WRONG_CLOCK_S  # the node is at fault, and gives its agents up
    seconds = retry_after_s(error, now_ms, repeats=repeats)
    if seconds is None or any(isinstance(each, TerminalError) for each in causes_of(error)):
        return None
    return min(max(seconds, _SHORTEST_DEFERRAL_S), LONGEST_PAUSE_S)


def needs_place(cycle: StepCycle) -> bool:
    """Whether the next step counts towards ``max_running``: not one that only ends the agent."""
    return cycle.may_step() and not cycle.is_cleaning


class PermitWaits:
    """The tickets of one step. Its slot's lock protects them."""

    def __init__(self) -> None:
        self.waiting: set[Ticket] = set()
        self._held: list[Ticket] = []
        self._since_s = 0.0
        """Since when any of them has waited."""
        self._granted_s = self._earlier_s = 0.0

    def begin(self, ticket: Ticket, now_s: float) -> None:
        """A thread or task of the step begins to wait."""
        if not self.waiting:
            self._since_s = self._granted_s = now_s
        self.waiting.add(ticket)

    def end(self, ticket: Ticket, now_s: float) -> float:
        """Its wait is over. Returns by how much to extend the deadline."""
        self.waiting.discard(ticket)
        self._held = [each for each in (*self._held, ticket) if not each.is_ended]
        self._granted_s = now_s
        waited_s = 0.0 if self.waiting else now_s - self._since_s
        self._earlier_s += waited_s
        return waited_s

    def waited_s(self, now_s: float) -> float:
        """For how long the step has waited in all."""
        return self._earlier_s + (now_s - self._since_s if self.waiting else 0.0)

    def ignore(self, seconds: float) -> None:
        """The deadline was extended for another reason."""
        self._since_s += seconds
        self._granted_s += seconds

    def restart(self, now_s: float) -> None:
        """The deadline begins anew."""
        self._earlier_s, self._since_s, self._granted_s = self.waited_s(now_s), now_s, now_s

    def stuck_s(self, now_s: float) -> float:
        """For how long the step has only waited for limits of which it holds a permit itself. One
        of its calls hangs then, or it is in a deadlock.
        """
        held = {each.address for each in self._held if not each.is_ended}
        is_stuck = all(each.address in held for each in tuple(self.waiting))
        return now_s - self._granted_s if is_stuck else 0.0
