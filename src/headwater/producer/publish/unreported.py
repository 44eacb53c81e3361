"""Decides which caller learns the outcome of each record that was in doubt.

The first caller that needs a doubt settled settles it for all. The outcomes then wait here:

- The outcome of a change that a caller waited for goes to that caller. After ``InDoubt`` or an
  interruption, its ``flush()`` reports on that change alone. Without a flush, its next call reports
  a loss.
- A dropped WEAK change is reported by the session's next call, and by its own caller's ``flush()``.
- Any other ``flush()``, and the release, report every outcome that no caller waits for and that no
  caller has learned.

``InDoubt`` is only ever about the record of the call that raises it. A program relies on that: if
its next ``flush()`` returns, it assumes that the call's change is stored.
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
    """The harm that a caller's next call could do if its record turns out to be in the log."""

    NONE = 0
    REPETITION = auto()
    """The caller got a retryable error for it, and so may be making the same change again."""
    OVERWRITE = auto()
    """The session's state lacked the change, so a copy passed to ``replace`` may lack it, too."""


class OutcomeReport:
    """Outcomes on their way to one caller. They count as reported only after :meth:`deliver`."""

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
            # If a signal's exception replaces the error, the next call must report it again.
            if error is None or sys.exc_info()[1] is error:
                self.receipt.delivered = True


class UnreportedOutcomes:
    """The records of a session whose callers do not know their outcome.

    A caller may add and forget its own records at any time. All else needs the session's mutex.
    """

    def __init__(self) -> None:
        self.by_caller: dict[Caller | None, dict[PendingRecord, Hazard]] = {}
        """Empty while there is nothing to report, which is all that most changes check."""
        self._may_have_weak_loss = False
        """Whether a dropped WEAK change may be unreported. That concerns every caller."""
        self._unsent: set[Caller | None] = set()
        """The callers whose last block was ended by another call's ``InDoubt``. Each is also in
        ``by_caller``, so that its next change removes it."""
        self._last_receipt: Receipt | None = None
        """The receipt of the last report that :meth:`for_change` made."""

    def add(self, pending: PendingRecord, hazard: Hazard) -> None:
        """Note that ``pending`` is in doubt. Its hazards add up."""
        own = self.by_caller.setdefault(pending.caller, {})
        own[pending] = own.get(pending, Hazard.NONE) | hazard
        if not pending.awaited:
            self._may_have_weak_loss = True

    def abandon(self, pending: PendingRecord, hazard: Hazard) -> None:
        """Note that the caller has stopped waiting for ``pending`` without learning its outcome."""
        pending.abandoned = True
        self.add(pending, hazard)

    def allow_repetition(self, caller: Caller) -> None:
        """Note that the caller's records in doubt are Headwater's own, and harmless to repeat."""
        own = self.by_caller.get(caller, {})
        for pending in tuple(own):
            own[pending] &= ~Hazard.REPETITION

    def note_unsent(self, caller: Caller) -> None:
        """Note that ``caller`` gets ``InDoubt`` from a block whose own change was never sent."""
        self.by_caller.setdefault(caller, {})
        self._unsent.add(caller)

    def take_unsent(self, caller: Caller) -> bool:
        """Whether :meth:`note_unsent` describes the last block of ``caller``; True only once."""
        is_unsent = caller in self._unsent
        self._unsent.discard(caller)
        return is_unsent

    def discard(self, pending: PendingRecord) -> None:
        """Forget a record whose caller has learned that it counts."""
        own = self.by_caller.get(pending.caller, {})
        own.pop(pending, None)
        if not own:
            self.forget(pending.caller)

    def forget(self, caller: Caller | None) -> None:
        """Forget all records of a caller that knows their outcomes."""
        self._unsent.discard(caller)
        self.by_caller.pop(caller, None)

    def concerns(self, caller: Caller) -> bool:
        """Whether there may be something to report before ``caller`` makes a change."""
        return self._may_have_weak_loss or caller in self.by_caller

    def undecided(self, caller: Caller) -> list[PendingRecord]:
        """The records that ``caller`` waited for, and whose outcome no caller has learned."""
        return [
            record for record in self._records_of(caller) if record.awaited and not record.reported
        ]

    def at_risk(self, caller: Caller, hazard: Hazard) -> list[PendingRecord]:
        """The caller's records with this hazard that are in the log, and not reported yet."""
        hazards = self.by_caller.get(caller, {}).copy()
        with_hazard = (record for record in hazards if hazard in hazards[record])
        return [record for record in with_hazard if record.settled and not record.reported]

    def for_change(self, caller: Caller, *own: PendingRecord) -> OutcomeReport:
        """The report to a change: the records ``own``, and all WEAK changes that were dropped."""
        weak = [
            record for record in self._collect_unreported() if record.dropped and not record.awaited
        ]
        self._may_have_weak_loss = bool(weak)
        report = OutcomeReport(caller, [*weak, *own])
        self._last_receipt = report.receipt
        return report

    @contextmanager
    def kept_if_cancelled(self) -> Iterator[None]:
        """With the mutex: a block in which a task waits for a thread.

        A cancellation of the task replaces that thread's error. The outcomes that the error has
        reported must then be reported again.
        """
        before = self._last_receipt
        try:
            yield
        except asyncio.CancelledError:
            receipt = self._last_receipt
            if receipt is not None and receipt is not before:
                receipt.delivered = False
                self._may_have_weak_loss = True
            raise

    def for_flush(self, caller: Caller, *, last: bool = False) -> OutcomeReport:
        """The report to a flush. ``last`` is for the flush of a release, which reports for all."""
        own = [record for record in self._records_of(caller) if not record.reported_to(caller)]
        if any(record.awaited for record in own) and not last:
            return OutcomeReport(caller, own)
        others = [
            record
            for record in self._collect_unreported()
            if record.abandoned or not record.awaited
        ]
        return OutcomeReport(caller, [*own, *others])

    def _records_of(self, caller: Caller | None) -> tuple[PendingRecord, ...]:
        return tuple(self.by_caller.get(caller, ()))

    def _collect_unreported(self) -> list[PendingRecord]:
        """The records whose outcome no caller has learned.

        This also forgets the callers that have ended, unless they leave a loss to report.
        """
        records: list[PendingRecord] = []
        for caller in tuple(self.by_caller):
            unreported = [record for record in self._records_of(caller) if not record.reported]
            if _has_ended(caller) and all(record.settled for record in unreported):
                self.forget(caller)
            records += unreported
        return records


def _has_ended(caller: Caller | None) -> bool:
    if isinstance(caller, threading.Thread):
        return not caller.is_alive()
    return caller is None or caller.done()
