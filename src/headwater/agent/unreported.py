"""Which caller learns the outcome of which record that was in doubt.

Doubt is settled once, by the first caller that needs it settled. The outcomes wait here:

- A change that was waited for is its caller's. After ``InDoubt`` or an interruption, that caller's
  ``flush()`` reports on it alone.
- A dropped WEAK change is reported by the session's next call, and by its caller's ``flush()``.
- Any other ``flush()``, and the release, report all that no caller waits for or has learned.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterable

from headwater.agent.pending import Pending, Receipt, Settled
from headwater.errors import HeadwaterError
from headwater.threads import Caller


class OutcomeReport:
    """Outcomes on their way to one caller. They count as reported only once it gets them."""

    def __init__(self, caller: Caller, records: Iterable[Pending]) -> None:
        self.records = sorted(dict.fromkeys(records), key=lambda pending: pending.version)
        self.settled = Settled.of(self.records)
        self._receipt = Receipt(caller)
        for pending in self.records:
            pending.receipts = (*pending.receipts, self._receipt)

    def deliver(self, error: HeadwaterError | None) -> Settled:
        """Return the outcomes, or raise ``error``, which describes them."""
        try:
            if error is not None:
                raise error
            return self.settled
        finally:
            # Where a signal's exception takes the place of this error, the next call reports it.
            if error is None or sys.exc_info()[1] is error:
                self._receipt.delivered = True


class UnreportedOutcomes:
    """The records of a session whose callers do not know their outcome. A caller may add and
    forget its own at any time; the rest needs the session's turn.
    """

    def __init__(self) -> None:
        self.by_caller: dict[Caller | None, dict[Pending, None]] = {}
        self._any_weak = False

    def add(self, *records: Pending) -> None:
        """These are in doubt."""
        for pending in records:
            self.by_caller.setdefault(pending.caller, {})[pending] = None
            if not pending.awaited:
                self._any_weak = True

    def abandon(self, pending: Pending) -> None:
        """The caller stops waiting for ``pending``, without its outcome."""
        pending.abandoned = True
        self.add(pending)

    def forget(self, caller: Caller | None) -> None:
        """``caller`` knows the outcome of all its records."""
        self.by_caller.pop(caller, None)

    def concerns(self, caller: Caller) -> bool:
        """Whether there may be something to report before ``caller`` makes a change."""
        return self._any_weak or caller in self.by_caller

    def undecided(self, caller: Caller) -> Pending | None:
        """The record that ``caller`` has to ask about, before it could make it a second time."""
        return next((p for p in self._own(caller) if p.awaited and not p.reported), None)

    def for_change(self, caller: Caller, *own: Pending) -> OutcomeReport:
        """What a change reports: its own record, and WEAK ones that were dropped."""
        weak = [p for p in self._unreported() if p.dropped and not p.awaited]
        self._any_weak = bool(weak)
        return OutcomeReport(caller, [*weak, *own])

    def for_flush(self, caller: Caller, *, last: bool = False) -> OutcomeReport:
        """What a flush reports; ``last``: that of the release."""
        own = [p for p in self._own(caller) if not p.reported_to(caller)]
        if any(p.awaited for p in own) and not last:
            return OutcomeReport(caller, own)
        others = [p for p in self._unreported() if p.abandoned or not p.awaited]
        return OutcomeReport(caller, [*own, *others])

    def _own(self, caller: Caller | None) -> tuple[Pending, ...]:
        return tuple(self.by_caller.get(caller, ()))

    def _unreported(self) -> list[Pending]:
        """Also forgets callers that have ended, unless they leave a loss to report."""
        found: list[Pending] = []
        for caller in tuple(self.by_caller):
            left = [p for p in self._own(caller) if not p.reported]
            if _has_ended(caller) and all(p.settled for p in left):
                self.forget(caller)
            found += left
        return found


def _has_ended(caller: Caller | None) -> bool:
    if isinstance(caller, threading.Thread):
        return not caller.is_alive()
    return caller is None or caller.done()
