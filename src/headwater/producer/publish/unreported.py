"""Which caller learns the outcome of which record that was in doubt.

Doubt is settled once, by the first caller that needs it settled. The outcomes wait here:

- A change that was waited for is its caller's. After ``InDoubt`` or an interruption, that caller's
  ``flush()`` reports on it alone. Without a flush, that caller's next call reports its loss.
- A dropped WEAK change is reported by the session's next call, and by its caller's ``flush()``.
- Any other ``flush()``, and the release, report all that no caller waits for or has learned.

``InDoubt`` is only ever about the record of the call that raises it. A program takes a ``flush()``
that returns after it as proof that this call's change is stored.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from enum import Flag, auto

from headwater.concurrency.threads import Caller
from headwater.errors import HeadwaterError
from headwater.producer.publish.pending import PendingRecord, Receipt, Settled


class Hazard(Flag):
    """What its caller's next call could do to a record that turns out to be in the log."""

    NONE = 0
    REPETITION = auto()
    """The caller got a retryable error for it, and so may be making the same change again."""
    OVERWRITE = auto()
    """The session's state lacked it, and so may a copy that the caller passes to ``replace``."""


class OutcomeReport:
    """Outcomes on their way to one caller. They count as reported only once it gets them."""

    def __init__(self, caller: Caller, records: Iterable[PendingRecord]) -> None:
        self.records = sorted(dict.fromkeys(records), key=lambda pending: pending.version)
        self.settled = Settled.of(self.records)
        self.receipt = Receipt(caller)
        for pending in self.records:
            pending.receipts = (*pending.receipts, self.receipt)

    def deliver(self, error: HeadwaterError | None) -> Settled:
        """Return the outcomes, or raise ``error``, which describes them."""
        try:
            if error is not None:
                raise error
            return self.settled
        finally:
            # Where a signal's exception takes the place of this error, the next call reports it.
            if error is None or sys.exc_info()[1] is error:
                self.receipt.delivered = True


class UnreportedOutcomes:
    """The records of a session whose callers do not know their outcome. A caller may add and
    forget its own at any time; the rest needs the session's turn.
    """

    def __init__(self) -> None:
        self.by_caller: dict[Caller | None, dict[PendingRecord, Hazard]] = {}
        self._any_weak = False
        self._unsent: set[Caller | None] = set()
        """The callers whose last block was ended by another call's ``InDoubt``. Each is also in
        ``by_caller``, so that its next change removes it."""
        self._last_receipt: Receipt | None = None
        """That of the last report to a change."""

    def add(self, pending: PendingRecord, hazard: Hazard) -> None:
        """``pending`` is in doubt."""
        own = self.by_caller.setdefault(pending.caller, {})
        own[pending] = own.get(pending, Hazard.NONE) | hazard
        if not pending.awaited:
            self._any_weak = True

    def abandon(self, pending: PendingRecord, hazard: Hazard) -> None:
        """The caller stops waiting for ``pending``, without its outcome."""
        pending.abandoned = True
        self.add(pending, hazard)

    def allow_repetition(self, caller: Caller) -> None:
        """The record in doubt was Headwater's own, which is harmless to write again."""
        own = self.by_caller.get(caller, {})
        for pending in tuple(own):
            own[pending] &= ~Hazard.REPETITION

    def note_unsent(self, caller: Caller) -> None:
        """``caller`` gets an ``InDoubt`` from a block whose own change was never sent."""
        self.by_caller.setdefault(caller, {})
        self._unsent.add(caller)

    def take_unsent(self, caller: Caller) -> bool:
        """Whether :meth:`note_unsent` describes the last block of ``caller``; True only once."""
        is_unsent = caller in self._unsent
        self._unsent.discard(caller)
        return is_unsent

    def discard(self, pending: PendingRecord) -> None:
        """The caller of ``pending`` has learned that it counts."""
        own = self.by_caller.get(pending.caller, {})
        own.pop(pending, None)
        if not own:
            self.forget(pending.caller)

    def forget(self, caller: Caller | None) -> None:
        """``caller`` knows the outcome of all its records."""
        self._unsent.discard(caller)
        self.by_caller.pop(caller, None)

    def concerns(self, caller: Caller) -> bool:
        """Whether there may be something to report before ``caller`` makes a change."""
        return self._any_weak or caller in self.by_caller

    def undecided(self, caller: Caller) -> list[PendingRecord]:
        """The records that ``caller`` waited for, and whose outcome no caller has learned."""
        return [p for p in self._own(caller) if p.awaited and not p.reported]

    def at_risk(self, caller: Caller, hazard: Hazard) -> list[PendingRecord]:
        """The records of ``caller`` with that hazard that are in the log, unknown to any caller."""
        own = self.by_caller.get(caller, {}).copy()
        return [p for p in own if hazard in own[p] and p.settled and not p.reported]

    def for_change(self, caller: Caller, *own: PendingRecord) -> OutcomeReport:
        """What a change reports: its own record, and WEAK ones that were dropped."""
        weak = [p for p in self._unreported() if p.dropped and not p.awaited]
        self._any_weak = bool(weak)
        report = OutcomeReport(caller, [*weak, *own])
        self._last_receipt = report.receipt
        return report

    @contextmanager
    def kept_if_cancelled(self) -> Iterator[None]:
        """With the turn: surrounds a task's wait for a thread. A cancellation takes the place of
        that thread's error, so what the error has reported must be reported again.
        """
        before = self._last_receipt
        try:
            yield
        except asyncio.CancelledError:
            if (receipt := self._last_receipt) is not None and receipt is not before:
                receipt.delivered = False
                self._any_weak = True
            raise

    def for_flush(self, caller: Caller, *, last: bool = False) -> OutcomeReport:
        """What a flush reports; ``last``: that of the release."""
        own = [p for p in self._own(caller) if not p.reported_to(caller)]
        if any(p.awaited for p in own) and not last:
            return OutcomeReport(caller, own)
        others = [p for p in self._unreported() if p.abandoned or not p.awaited]
        return OutcomeReport(caller, [*own, *others])

    def _own(self, caller: Caller | None) -> tuple[PendingRecord, ...]:
        return tuple(self.by_caller.get(caller, ()))

    def _unreported(self) -> list[PendingRecord]:
        """Also forgets callers that have ended, unless they leave a loss to report."""
        found: list[PendingRecord] = []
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
