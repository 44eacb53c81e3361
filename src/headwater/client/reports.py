"""``report_failure`` and ``clear_failure``: a connection's access to the recovery topic.

The topic is the only memory of what was reported, so every call reads what is new in the agent's
partition. That lets any process repeat or clear a report that another one has made.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.staged import alone
from headwater.diagnostics.text import clean_text
from headwater.errors import AgentNotFound, ConfigError, TerminalError, describe
from headwater.fleet.clients import decoded, partition_for, partitions_of
from headwater.fleet.components import report_component
from headwater.fleet.failures.audit import report_audit
from headwater.fleet.failures.reports import (
    AGENT_ID,
    MARK,
    STORED_TYPE,
    STRATEGY,
    ReportTable,
    cleared,
    report_mark,
)
from headwater.fleet.records import SUBJECT, FailureEvent, Severity
from headwater.kafka.topics.setup import connect_fleet
from headwater.lifecycle.queries.confirmation import confirmed
from headwater.log.records import RecordType, parse
from headwater.producer.publish.staged_calls import auditing
from headwater.producer.sessions.context import Context
from headwater.recovery.bulk import read_head_and_life
from headwater.state.ids import IdLike, as_id, check_agent_id
from headwater.state.input_limits import check_length

_TOPIC = "recovery"
_LONGEST_NAME = 200
_KEPT_LIVES = 10_000
_FEW_EVENTS = 2000
_REREAD_S = 12 * 3600.0
"""An older copy is read from the beginning: brokers remove old reports, and tombstones."""


@dataclass(slots=True)
class _ReportsCopy:
    """One partition's reports, up to the offset ``position``."""

    table: ReportTable = field(default_factory=ReportTable)
    position: int = 0
    began_s: float = -math.inf
    lock: SafeLock = field(default_factory=SafeLock)


class _KnownLife(NamedTuple):
    """An agent's life, as of the offset ``read_until`` in its partition of events."""

    born_version: int
    read_until: int


class FailureReports:
    """The reports of a connection. Thread-safe."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._copies = [_ReportsCopy() for _ in range(partitions_of(_TOPIC))]
        self._lives: dict[str, _KnownLife] = {}
        self._has_topic = not context.has_broker

    def report(
        self, agent_id: IdLike, subject: str, description: str, key: object, strategy: str | None
    ) -> str:
        """See ``Client.report_failure``."""
        agent_id, subject = check_agent_id(agent_id), _as_name(subject, "subject")
        if not isinstance(description, str):
            raise ConfigError(f"description must be a string, not {describe(description)}")
        strategy = "" if strategy is None else _as_name(strategy, "strategy")
        key = _as_key(key)
        born_version = confirmed(self._context, agent_id, partial(self._born_version, agent_id))
        mark = report_mark(self._secret(), agent_id, born_version, subject, key)
        component, now_ms = report_component(agent_id), self._context.now_ms()
        with (copy := self._read(component)).lock:
            for known in copy.table.open(component, subject):
                if known.context.get(MARK) == mark:
                    return known.failure_id
            failure_id = copy.table.new_id(mark, now_ms)
        report = FailureEvent(
            failure_id=failure_id,
            type=STORED_TYPE,
            severity=Severity.MEDIUM,
            component=component,
            description=clean_text(description),
            context={AGENT_ID: agent_id, SUBJECT: subject, STRATEGY: strategy, MARK: mark},
            first_symptom_at=now_ms,
            detected_at=now_ms,
            detected_by=self._context.config.node_id,
        )
        self._write([report])
        return failure_id

    def clear(self, agent_id: IdLike, subject: str) -> bool:
        """See ``Client.clear_failure``."""
        component = report_component(check_agent_id(agent_id))
        subject = _as_name(subject, "subject")
        with (copy := self._read(component)).lock:
            reports = copy.table.open(component, subject)
        if reports:
            # Newest first, or the end of an escalated report would start the next one that waits.
            self._write([cleared(each, self._context.now_ms()) for each in reversed(reports)])
        return bool(reports)

    def _born_version(self, agent_id: str) -> int:
        """The version after which the agent's present life began. Raises `AgentNotFound`.

        A detector repeats its report for each state, so only the newer events are read then.
        """
        recovery = self._context.recovery
        end = recovery.events_end(recovery.partition_of(agent_id))
        known = self._lives.get(agent_id)
        if known is not None and not self._may_be_deleted(agent_id, known.read_until, end):
            born_version = known.born_version
        else:
            head, life = read_head_and_life(recovery, agent_id)
            if not head.exists:
                why = "was deleted" if head.deleted else "is not in the log"
                raise AgentNotFound(f"agent {agent_id!r} {why}")
            born_version = life.born_version
        if len(self._lives) >= _KEPT_LIVES:
            self._lives = {}
        self._lives[agent_id] = _KnownLife(born_version, end)
        return born_version

    def _may_be_deleted(self, agent_id: str, start: int, end: int) -> bool:
        """False if the events from ``start`` to ``end`` are few, and none deletes the agent."""
        recovery = self._context.recovery
        if not 0 <= end - start <= _FEW_EVENTS:
            return True
        events = recovery.events(recovery.partition_of(agent_id), {agent_id.encode()}, start, end)
        try:
            return any(parse(each.key(), each.value()).kind == RecordType.DELETE for each in events)
        except TerminalError:  # the events are pruned or unreadable; the index accounts for those
            return True

    def _secret(self) -> bytes:
        config = self._context.config
        if config.encryption_key is None or not self._context.has_broker:
            return b""
        from headwater.kafka.encryption.data_keys import data_keys

        return data_keys(config).lasting_secret(b"report marks")

    def _read(self, component: str) -> _ReportsCopy:
        """The copy of a component's partition, with all that was written before this call."""
        if not self._has_topic:
            connect_fleet(self._context.config)
            self._has_topic = True
        partition = partition_for(_TOPIC, component)
        copy, topic = self._copies[partition], self._context.recovery.scans.topic(_TOPIC)
        position = copy.position  # before the request, during which another thread may read on
        end = topic.end(partition)
        with copy.lock:
            was_recreated = end < position
            if was_recreated or suspended_clock() > copy.began_s + _REREAD_S:
                copy.table, copy.position, copy.began_s = ReportTable(), 0, suspended_clock()
            if end > copy.position:
                for message in topic.scan(partition, copy.position or None, end):
                    if message.value() is None:
                        copy.table.end((message.key() or b"").decode(errors="replace"))
                    elif (event := decoded(FailureEvent, message)) is not None:
                        copy.table.take(event)
                copy.position = end
        return copy

    def _write(self, reports: Sequence[FailureEvent]) -> None:
        """The audit comes first, because no process repeats a record that it finds in the topic."""
        context = self._context
        *earlier, last = (report_audit(f"client:{context.config.node_id}", r) for r in reports)
        for record in earlier:
            context.publisher.audit(record)
        alone(auditing(context, last))
        context.directory.publish_failures(reports)


def _as_name(value: object, name: str) -> str:
    if not isinstance(value, str):
        raise ConfigError(f"{name} must be a string, not {describe(value)}")
    if not 0 < len(value) <= _LONGEST_NAME:
        raise ConfigError(f"{name} must have 1 to {_LONGEST_NAME} characters, not {len(value)}")
    return as_id(value, name)


def _as_key(key: object) -> str:
    """A long text is a key too, such as a model's reply, because only its hash is stored."""
    if isinstance(key, str):
        return check_length(key, "key")
    if key is None or type(key) is int:
        return "" if key is None else str(key)
    try:
        return as_id(key, "key")
    except ConfigError:
        raise ConfigError(
            f"key must be a string, an integer or a UUID, not a {type(key).__name__}"
        ) from None
