"""Escalates failures to people: writes the record in ``escalations``, and calls the notifiers."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import replace

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.errors import HeadwaterError
from headwater.fleet.clients import FleetProducer
from headwater.fleet.components import agent_named
from headwater.fleet.failures.alerts import Alert, firing
from headwater.fleet.failures.audit import audit
from headwater.fleet.failures.drills import is_marked, is_of_drill
from headwater.fleet.failures.endings import ending_of
from headwater.fleet.records import Escalation, EscalationStatus, RecoveryResult, RecoveryStatus
from headwater.fleet.sizes import RECORD_BYTES

from ..fleet_view import FleetView
from ..runs.journal import RECEIVED, RESULT, RecoveryJournal, bounded_record, failure_of
from .delivery import (
    REPEAT_S,
    RETRY_FOR_S,
    DeliveryQueue,
    DeliveryReceipts,
    QueuedNotification,
    await_attempts,
)
from .notifiers import LogNotifier, Notifier

log = logging.getLogger("headwater.strategies")

_ATTEMPT_S = 12.0
"""How long to wait for the first attempts of notifications, or to read an escalation back."""
_JUST_SENT_S = 5.0
"""A missing receipt does not count for this long after a change: it may be on its way."""


class Escalator:
    """Opens and closes escalations. Thread-safe."""

    def __init__(
        self,
        sender: FleetProducer,
        fleet: FleetView,
        notifiers: Sequence[Notifier],
        node_id: str,
        config: Config | None = None,
    ) -> None:
        self._sender = sender
        self._fleet = fleet
        self._queues = [
            DeliveryQueue(notifier, self._record_delivery, config) for notifier in notifiers
        ]
        self.receipts = DeliveryReceipts()
        self._by = f"strategy:{node_id}"

    def open(
        self, journal: RecoveryJournal, message: str, *, wait: bool = True, anew: bool = False
    ) -> None:
        """Open an escalation with everything that was tried, or update the open one, and notify.

        With ``wait``, this waits for the first attempt of each notification. An acknowledgement of
        the escalation is kept, unless ``anew`` is set.
        """
        result = journal.result
        before = self._fleet.escalation(result.failure_id)
        is_unresolved = before is not None and before.status is not EscalationStatus.RESOLVED
        continued = before if is_unresolved and not anew else None
        now = wall_ms()
        escalation = Escalation(
            failure_id=result.failure_id,
            type=result.type,
            severity=result.severity,
            component=result.component,
            message=message,
            tried=attempts_of(result),
            status=EscalationStatus.OPEN if continued is None else continued.status,
            by=self._by if continued is None else continued.by,
            note="" if continued is None else continued.note,
            opened_at=now if continued is None else continued.opened_at,
            updated_at=now,
            # Labels identify an alert, so they must not change while it is open.
            drill=self._drill_of(result) if continued is None else continued.drill,
        )
        journal.audit("escalated", message, {"attempts": result.attempt})
        self._put(journal, escalation, wait=wait)

        def is_read_back() -> bool:
            stored = self._fleet.escalation(result.failure_id)
            # A later record, such as an acknowledgement, may have replaced this one already.
            return stored is not None and (stored == escalation or stored != before)

        # Otherwise a recovery that ends at once would find nothing to close.
        self._fleet.wait_for(is_read_back, _ATTEMPT_S)

    def close(self, journal: RecoveryJournal, message: str) -> None:
        """Resolve an escalation that is open, because automation has recovered from the failure."""
        known = self._fleet.escalation(journal.result.failure_id)
        if known is None or known.status is EscalationStatus.RESOLVED:
            return
        closed = Escalation(
            failure_id=known.failure_id,
            type=known.type,
            severity=known.severity,
            component=known.component,
            message=message,
            tried=attempts_of(journal.result),
            status=EscalationStatus.RESOLVED,
            by=self._by,
            note=known.note,
            opened_at=known.opened_at,
            updated_at=wall_ms(),
            drill=known.drill,
            ending=self._ending(known),
        )
        journal.audit("escalation.closed", message)
        self._put(journal, closed, wait=False)

    def publish(self, escalation: Escalation) -> None:
        """Write the escalation of a condition, or its end, and notify in the background."""
        is_over = escalation.status is EscalationStatus.RESOLVED
        if is_over:
            escalation = replace(escalation, ending=self._ending(escalation))
        else:
            escalation = replace(escalation, drill=self._drill(escalation.component))
        # The audit of an end does not repeat the message. The end may follow an erasure, which
        # leaves later records in place if the id is used again.
        message = "the condition has ended" if is_over else escalation.message
        self._audit("alert.resolved" if is_over else "alert.fired", escalation, message)
        self._sender.put("escalations", escalation.failure_id, escalation)
        self._notify(escalation)
        self._fleet.wait_for(
            lambda: self._fleet.escalation(escalation.failure_id) == escalation, _ATTEMPT_S
        )

    def end_failure(self, failure_id: str) -> None:
        """Report that an escalated failure has cleared, which closes its escalation."""
        result = self._fleet.outcome(failure_id)
        if result is not None and result.status is RecoveryStatus.ESCALATED:
            failure = replace(failure_of(result), resolved=True, resolved_at=wall_ms())
            self._sender.put("recovery", failure_id, failure, by=failure.component)

    def notify_later(self, escalation: Escalation, *, again: bool = False) -> None:
        """Call the notifiers that have not received this version of the escalation, in the
        background.

        With ``again``, call only the notifiers that an earlier instance has missed, and the
        notifiers whose alerts expire unless they are repeated.
        """
        if again:
            self._notify(escalation, lambda notifier: self._is_due_again(escalation, notifier))
        else:
            self._notify(escalation, lambda notifier: not self.receipts.has(escalation, notifier))

    @property
    def undelivered(self) -> int:
        """The number of notifications that wait for their delivery."""
        return sum(map(len, self._queues))

    def stop(self) -> None:
        """Leave undelivered notifications to the next instance."""
        for queue in self._queues:
            queue.close()

    def _drill(self, component: str) -> bool | None:
        """The field ``drill`` of a new escalation: True, or None if it is not about a drill."""
        return is_of_drill(component, self._fleet.route, self._fleet.process) or None

    def _drill_of(self, result: RecoveryResult) -> bool | None:
        """Like :meth:`_drill`, for a failure. A drill's shadow agent may be deleted before its
        failure is escalated, so the mark in the failure's context counts, too.
        """
        return is_marked(failure_of(result)) or self._drill(result.component)

    def _ending(self, escalation: Escalation) -> str | None:
        """The field ``ending`` of an escalation that closes now."""
        agent_id = agent_named(escalation.component)
        return None if agent_id is None else ending_of(escalation, self._fleet.route(agent_id))

    def _is_due_again(self, escalation: Escalation, notifier: Notifier) -> bool:
        """Whether to repeat a notification: it has no receipt and its retry period is not over, or
        the notifier's alert would expire. The log gets no receipts, and no repetitions.
        """
        age_s = (wall_ms() - escalation.updated_at) / 1000
        is_in_retry_period = _JUST_SENT_S < age_s < RETRY_FOR_S
        is_missed = is_in_retry_period and not self.receipts.has(escalation, notifier)
        if escalation.status is EscalationStatus.RESOLVED:
            # Only a notifier that received the alert needs its resolution.
            return is_missed and self.receipts.has(escalation, notifier, any_version=True)
        if isinstance(notifier, LogNotifier):
            return False
        return is_missed or (notifier.repeats and age_s > REPEAT_S / 2)

    def _notify(
        self, escalation: Escalation, wanted: Callable[[Notifier], bool] = lambda _: True
    ) -> list[QueuedNotification]:
        """Queue the escalation for the ``wanted`` notifiers. A further crash in a crash loop goes
        only to the log, because people were already alerted to the loop.
        """
        queues = [queue for queue in self._queues if wanted(queue.notifier)]
        if queues and self._is_part_of_crash_loop(escalation):
            queues = [queue for queue in queues if isinstance(queue.notifier, LogNotifier)]
        return [queue.put(escalation) for queue in queues]

    def _is_part_of_crash_loop(self, escalation: Escalation) -> bool:
        """Whether ``escalation`` is one more crash of a service whose crash loop has an alert."""
        if Alert.of(escalation).name != "ServiceDown":
            return False
        role, _, _ = escalation.component.partition(":")
        return any(
            alert.component == f"service:{role}" and alert.since < escalation.opened_at
            for alert in firing(self._fleet.escalations())
        )

    def _record_delivery(self, escalation: Escalation, notifier: Notifier, problem: str) -> None:
        """Write the receipt and the audit record of a delivery, or of its ``problem``."""
        if not problem and self.receipts.has(escalation, notifier):
            return  # a repetition
        # Nothing here waits for Kafka, whose outage must not delay further notifications.
        try:
            if not problem and not isinstance(notifier, LogNotifier):
                receipt = self.receipts.key(escalation, notifier)
                self.receipts.take(receipt)
                self._sender.send("escalations", receipt, None)
            status = escalation.status.lower()
            message = problem or f"the {notifier.name} was notified that the alert is {status}"
            action = "notify.failed" if problem else "notified"
            self._audit(action, escalation, message, notifier=notifier.name)
        except (HeadwaterError, BufferError) as error:
            log.warning("escalation %s: not in the audit: %s", escalation.failure_id, error)

    def _audit(self, action: str, escalation: Escalation, message: str, **detail: str) -> None:
        audit(
            self._sender, self._by, action, escalation.component,
            failure_id=escalation.failure_id, message=message, detail=detail,
        )  # fmt: skip

    def _put(self, journal: RecoveryJournal, escalation: Escalation, *, wait: bool) -> None:
        """Write a recovery's escalation and notify, once the journal's records are in the log."""
        journal.settle()
        self._sender.put("escalations", escalation.failure_id, escalation)
        deliveries = self._notify(escalation)
        if wait:
            await_attempts(deliveries, _ATTEMPT_S)


def attempts_of(result: RecoveryResult) -> list[dict[str, Any]]:
    """What was tried: each attempt with its steps and result."""
    attempts: dict[int, dict[str, Any]] = {}
    for step in bounded_record(result, RECORD_BYTES // 2).steps:
        number, _, name = step.name.partition(".")  # such as "2.result"
        if step.name == RECEIVED or not number.isdigit():
            continue
        attempt = attempts.setdefault(int(number), {"attempt": int(number), "steps": []})
        if name == RESULT:
            attempt |= step.detail
        else:
            attempt["steps"].append(step.to_record() | {"detail": step.detail})
    return [attempts[number] for number in sorted(attempts)]
