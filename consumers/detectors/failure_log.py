"""The reported failures: reads them from the recovery topic, and writes new ones."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import suppress

import msgspec

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.config import Config
from headwater.diagnostics.crash_points import crash_point
from headwater.diagnostics.text import Content
from headwater.errors import HeadwaterError
from headwater.fleet.clients import FleetProducer, partition_for
from headwater.fleet.failures.audit import audit
from headwater.fleet.records import FailureEvent, FailureType, Severity
from headwater.fleet.tables import TableUpdate, TopicTables
from headwater.kafka.consume.shared_consumer import SharedConsumer
from headwater.kafka.produce.delivery import DeliveryReport

from .detector import Finding, Topic, topic_of

log = logging.getLogger("headwater.detectors")

_RANK = {severity: number for number, severity in enumerate(Severity)}
_AUDIT_S = 0.5
"""The longest wait for an audit record: a recovery must not depend on that topic's leader."""


class FailureTable:
    """The last failure of each topic. Pure.

    A failure that is not ``is_own`` has no topic here, so it never hides or replaces one that is.
    """

    def __init__(self, is_own: Callable[[FailureEvent], bool] = lambda _: True) -> None:
        self._is_own = is_own
        self._foreign: dict[str, FailureEvent] = {}
        self._last: dict[Topic, FailureEvent] = {}
        self._topics: dict[str, Topic] = {}

    def take(self, event: FailureEvent) -> None:
        """Apply a record; records of a component arrive in order."""
        self._foreign.pop(event.failure_id, None)
        if event.failure_id not in self._topics and not self._is_own(event):
            if not event.resolved:
                self._foreign[event.failure_id] = event
            return
        topic = topic_of(event)
        last = self._last.get(topic)
        if last is not None and last.failure_id != event.failure_id and event.resolved:
            return  # it ends an earlier failure
        if last is not None:
            self._topics.pop(last.failure_id, None)
        self._last[topic], self._topics[event.failure_id] = event, topic

    def forget(self, failure_id: str) -> None:
        """Apply a tombstone."""
        self._foreign.pop(failure_id, None)
        if (topic := self._topics.pop(failure_id, None)) is not None:
            del self._last[topic]

    def last(self, topic: Topic) -> FailureEvent | None:
        """The last failure of a topic, which may have ended."""
        return self._last.get(topic)

    def open(self, of: FailureType) -> list[FailureEvent]:
        """The open failures of a type."""
        known = *self._last.values(), *self._foreign.values()
        return [e for e in known if e.type is of and not e.resolved]

    def includes(self, finding: Finding) -> bool:
        """Whether a finding is already reported: its failure is known, or another one of its topic
        is open, and it is not more severe.
        """
        last = self._last.get(finding.topic)
        if last is None:
            return False
        if last.resolved:
            return last.failure_id == finding.failure_id
        worse = finding.severity is not None and _RANK[finding.severity] > _RANK[last.severity]
        return not worse


class FailureLog:
    """Follows the recovery topic, and writes to it and to the audit. For one thread.

    Nothing may be reported before everything was read that the topic held at the start. A report is
    held until the audit has it, since no successor repeats a report that it finds in the topic.
    ``is_own`` is as in :class:`FailureTable`.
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
        with suppress(HeadwaterError):  # then the first report looks them up
            self.sender.warm("recovery", "audit")
        self._table = FailureTable(is_own)
        self._sent: dict[Topic, tuple[FailureEvent, DeliveryReport]] = {}
        self._held: dict[Topic, tuple[FailureEvent, DeliveryReport, float]] = {}
        """Each report with its audit record's delivery, and the end of its wait."""

    @property
    def has_held(self) -> bool:
        """Whether :meth:`send_audited` should be called soon."""
        return bool(self._held)

    @property
    def ready(self) -> bool:
        """Whether everything was read that the topic held at the start."""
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
        """Apply new records."""
        self.send_audited()
        self._tables.read(0)
        for topic, (event, sent) in tuple(self._sent.items()):
            if sent.done and sent.error is None:
                crash_point("detector.after_emit")
            if sent.error is not None:
                log.warning(
                    "report failed, will be retried: %s: %s", Content(event.description), sent.error
                )
            if sent.error is not None or (sent.done and self._has_read(event, sent.offset)):
                del self._sent[topic]

    def _has_read(self, event: FailureEvent, offset: int) -> bool:
        return (
            self._tables.position("recovery", partition_for("recovery", event.component)) > offset
        )

    def open(self, of: FailureType) -> Iterator[FailureEvent]:
        """The open failures of a type, without those that are being updated."""
        return (e for e in self._table.open(of) if not self._is_under_way(topic_of(e)))

    def _is_under_way(self, topic: Topic) -> bool:
        return topic in self._held or topic in self._sent

    def last(self, topic: Topic) -> FailureEvent | None:
        """The last failure of a topic, which may have ended."""
        return self._table.last(topic)

    def report(self, finding: Finding) -> bool:
        """Report a finding, unless it is reported already; returns whether it is new."""
        if self._is_under_way(finding.topic) or self._table.includes(finding):
            return False
        event = finding.event(wall_ms(), self._node_id)
        last = self._table.last(finding.topic)
        if last is not None and not last.resolved:  # the same failure, but more severe
            event = msgspec.structs.replace(
                event, failure_id=last.failure_id, first_symptom_at=last.first_symptom_at
            )
        self._write("failure.detected", event, event.description)
        return True

    def resolve(self, event: FailureEvent, why: str) -> None:
        """Report the end of a failure."""
        over = msgspec.structs.replace(event, resolved=True, resolved_at=wall_ms())
        self._write("failure.resolved", over, why)

    def _write(self, action: str, event: FailureEvent, message: str) -> None:
        crash_point("detector.before_emit")
        detail = event.context | {"type": event.type.value, "severity": event.severity.value}
        audited = audit(
            self.sender,
            self._actor,
            action,
            event.component,
            failure_id=event.failure_id,
            message=message,
            detail=detail,
        )
        self._held[topic_of(event)] = event, audited, suspended_clock() + _AUDIT_S
        log.warning("%s %s %s: %s", action, event.type.value, event.failure_id, Content(message))

    def send_audited(self) -> None:
        """Send the reports that the audit has, or that have waited long enough."""
        self.sender.poll()
        self._send_held(suspended_clock())

    def _send_held(self, now_s: float) -> None:
        for topic, (event, audited, until_s) in tuple(self._held.items()):
            if audited.done or now_s >= until_s:
                crash_point("detector.audited")
                del self._held[topic]
                sent = self.sender.send("recovery", event.failure_id, event, by=event.component)
                self._sent[topic] = event, sent

    def _send_all(self) -> None:
        with suppress(HeadwaterError):
            self.sender.settle(*(each for _, each, _ in self._held.values()), timeout_s=_AUDIT_S)
        self._send_held(math.inf)

    def settle(self) -> None:
        """Wait until everything that was reported is acknowledged. Raises Headwater's errors."""
        self._send_all()
        self.sender.settle(*(sent for _, sent in self._sent.values()))

    def close(self) -> None:
        """Flush for a few seconds at most, and close the connections."""
        with suppress(HeadwaterError):  # a successor finds these failures again
            self._send_all()
        self._tables.close()
        self.sender.close()
