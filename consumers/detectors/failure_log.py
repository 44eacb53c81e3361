"""The reported failures: reads them from the recovery topic, and writes new ones."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import NamedTuple

import msgspec

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.config import Config
from headwater.diagnostics.crash_points import crash_point
from headwater.diagnostics.text import Content
from headwater.errors import HeadwaterError
from headwater.fleet.clients import FleetProducer, partition_for
from headwater.fleet.failures.audit import failure_record
from headwater.fleet.failures.reports import is_report
from headwater.fleet.records import FailureEvent, FailureType, Severity
from headwater.fleet.tables import TableUpdate, TopicTables
from headwater.kafka.consume.shared_consumer import SharedConsumer
from headwater.kafka.produce.delivery import DeliveryReport

from .detector import DedupKey, Finding, dedup_key

log = logging.getLogger("headwater.detectors")

_RANK = {severity: number for number, severity in enumerate(Severity)}
_AUDIT_WAIT_S = 0.5
"""The longest wait for an audit record: a recovery must not depend on that topic's leader."""


class FailureTable:
    """The last failure with each `DedupKey`. Pure.

    A *foreign* failure is one that ``is_own`` rejects, such as one that a node has reported. It is
    kept apart, so that it never hides or replaces a detector's failure with the same key. Users'
    reports are left out, since only users end them.
    """

    def __init__(self, is_own: Callable[[FailureEvent], bool] = lambda _: True) -> None:
        self._is_own = is_own
        self._foreign: dict[str, FailureEvent] = {}
        """The open foreign failures, by id."""
        self._last: dict[DedupKey, FailureEvent] = {}
        self._key_by_id: dict[str, DedupKey] = {}
        """Has exactly the failures in ``_last``. A tombstone names only the id."""

    def take(self, event: FailureEvent) -> None:
        """Apply a record; records of a component arrive in order."""
        if is_report(event):
            return
        self._foreign.pop(event.failure_id, None)
        if event.failure_id not in self._key_by_id and not self._is_own(event):
            if not event.resolved:
                self._foreign[event.failure_id] = event
            return
        key = dedup_key(event)
        last = self._last.get(key)
        if last is not None:
            if event.resolved and event.failure_id != last.failure_id:
                return  # the end of an earlier failure must not replace the later one
            self._key_by_id.pop(last.failure_id, None)
        self._last[key] = event
        self._key_by_id[event.failure_id] = key

    def forget(self, failure_id: str) -> None:
        """Apply a tombstone."""
        self._foreign.pop(failure_id, None)
        if (key := self._key_by_id.pop(failure_id, None)) is not None:
            del self._last[key]

    def last(self, key: DedupKey) -> FailureEvent | None:
        """The last failure with this key, which may have ended."""
        return self._last.get(key)

    def open(self, failure_type: FailureType) -> list[FailureEvent]:
        """The open failures of a type, including foreign ones."""
        events = *self._last.values(), *self._foreign.values()
        return [event for event in events if event.type is failure_type and not event.resolved]

    def includes(self, finding: Finding) -> bool:
        """Whether a finding needs no report: the same failure has already ended, or a failure with
        its key is open and at least as severe.
        """
        last = self._last.get(dedup_key(finding))
        if last is None:
            return False
        if last.resolved:
            return last.failure_id == finding.failure_id
        is_worse = finding.severity is not None and _RANK[finding.severity] > _RANK[last.severity]
        return not is_worse


class _HeldReport(NamedTuple):
    """A report that waits for the delivery of its audit record, at most until ``until_s``."""

    event: FailureEvent
    audit_delivery: DeliveryReport
    until_s: float


class _SentReport(NamedTuple):
    """A report that was sent to the recovery topic, and has not been read back yet."""

    event: FailureEvent
    delivery: DeliveryReport


class FailureLog:
    """Follows the recovery topic, and writes to it and to the audit log. For one thread.

    The caller must not report anything before the log is :attr:`ready`. Each report is held until
    its audit record is delivered, because a successor does not repeat a report that it finds in the
    recovery topic. ``is_own`` is as in :class:`FailureTable`.
    """

    def __init__(
        self,
        config: Config,
        via: SharedConsumer | None = None,
        is_own: Callable[[FailureEvent], bool] = lambda _: True,
    ) -> None:
        self._node_id = config.node_id
        self._actor = f"detector:{config.node_id}"
        self._tables = TopicTables({"recovery": self._take}, keep_records=False)
        self._tables.follow(config, {"recovery": "beginning"}, via)
        self.sender = FleetProducer(config)
        with suppress(HeadwaterError):  # then the first report looks the topics up
            self.sender.warm("recovery", "audit")
        self._table = FailureTable(is_own)
        # A report moves from `_held` to `_sent`, and reaches `_table` when it is read back. Until
        # then, the table is out of date for its key.
        self._held: dict[DedupKey, _HeldReport] = {}
        self._sent: dict[DedupKey, _SentReport] = {}

    @property
    def has_held(self) -> bool:
        """Whether a report waits for its audit record. If so, call :meth:`send_audited` soon."""
        return bool(self._held)

    @property
    def ready(self) -> bool:
        """Whether all records that the topic held at the start have been read."""
        return self._tables.caught_up

    def wait(self) -> None:
        """Apply all records that the topic held at the start. Raises :class:`Unavailable`."""
        self._tables.catch_up()

    def _take(self, update: TableUpdate) -> None:
        if update.record is None:
            self._table.forget(update.key)
        else:
            self._table.take(update.record)

    def read(self) -> None:
        """Send the reports that are due, apply new records, and check the reports in flight."""
        self.send_audited()
        self._tables.read(0)
        for key, (event, delivery) in tuple(self._sent.items()):
            if delivery.done and delivery.error is None:
                crash_point("detector.after_emit")
            if delivery.error is not None:
                # The table is unchanged, so the detector's next check reports it again.
                log.warning(
                    "report failed, will be retried: %s: %s",
                    Content(event.description),
                    delivery.error,
                )
                del self._sent[key]
            elif delivery.done and self._has_read(event, delivery.offset):
                del self._sent[key]

    def _has_read(self, event: FailureEvent, offset: int) -> bool:
        """Whether the report at ``offset`` was read back, so that the table reflects it."""
        partition = partition_for("recovery", event.component)
        return self._tables.position("recovery", partition) > offset

    def open(self, failure_type: FailureType) -> Iterator[FailureEvent]:
        """The open failures of a type, except those that have an update in flight."""
        events = self._table.open(failure_type)
        return (event for event in events if not self._is_in_flight(dedup_key(event)))

    def _is_in_flight(self, key: DedupKey) -> bool:
        return key in self._held or key in self._sent

    def last(self, key: DedupKey) -> FailureEvent | None:
        """The last failure with this key, which may have ended."""
        return self._table.last(key)

    def report(self, finding: Finding) -> bool:
        """Report a finding, unless it is reported already; returns whether it is new."""
        key = dedup_key(finding)
        if self._is_in_flight(key) or self._table.includes(finding):
            return False
        event = finding.event(wall_ms(), self._node_id)
        last = self._table.last(key)
        if last is not None and not last.resolved:  # the same failure, but more severe
            event = msgspec.structs.replace(
                event, failure_id=last.failure_id, first_symptom_at=last.first_symptom_at
            )
        self._audit_and_hold(event, event.description)
        return True

    def resolve(self, event: FailureEvent, why: str) -> None:
        """Report the end of a failure."""
        resolved = msgspec.structs.replace(event, resolved=True, resolved_at=wall_ms())
        self._audit_and_hold(resolved, why)

    def _audit_and_hold(self, event: FailureEvent, message: str) -> None:
        crash_point("detector.before_emit")
        record = failure_record(self._actor, event, message)
        audit_delivery = self.sender.send("audit", event.failure_id, record)
        until_s = suspended_clock() + _AUDIT_WAIT_S
        self._held[dedup_key(event)] = _HeldReport(event, audit_delivery, until_s)
        log.warning(
            "%s %s %s: %s", record.action, event.type.value, event.failure_id, Content(message)
        )

    def send_audited(self) -> None:
        """Send the reports whose audit records are delivered, or that have waited long enough."""
        self.sender.poll()
        self._send_held(suspended_clock())

    def _send_held(self, now_s: float) -> None:
        for key, (event, audit_delivery, until_s) in tuple(self._held.items()):
            if audit_delivery.done or now_s >= until_s:
                crash_point("detector.audited")
                del self._held[key]
                delivery = self.sender.send("recovery", event.failure_id, event, by=event.component)
                self._sent[key] = _SentReport(event, delivery)

    def _send_all(self) -> None:
        """Wait briefly for the audit records, and then send all held reports in any case."""
        audit_deliveries = [report.audit_delivery for report in self._held.values()]
        with suppress(HeadwaterError):
            self.sender.settle(*audit_deliveries, timeout_s=_AUDIT_WAIT_S)
        self._send_held(now_s=math.inf)

    def settle(self) -> None:
        """Wait until everything that was reported is acknowledged. Raises Headwater's errors."""
        self._send_all()
        self.sender.settle(*(report.delivery for report in self._sent.values()))

    def close(self) -> None:
        """Flush for a few seconds at most, and close the connections."""
        with suppress(HeadwaterError):  # a successor finds these failures again
            self._send_all()
        self._tables.close()
        self.sender.close()
