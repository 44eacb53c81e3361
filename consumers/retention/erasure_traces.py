"""Removes what erased agents have left outside of their snapshots and checkpoints, and the text of
closed dead letters.

Dead letters hold their events; failures and the audit hold the text of their exceptions. Also,
brokers delete and compact closed segments only, and close one only when a record arrives that is
``segment.ms`` newer than its first. So idle partitions get a record that means nothing.

docs/backup.md#what-an-erasure-leaves lists what stays. The *margin* is ``erase_within`` minus
``snapshots_keep``, which is 48 hours by default. Records are redacted if they are written within
``snapshots_keep`` + 1/4 margin (36 hours) of the erasure.

All other content is removed within these times. The rest of ``erase_within`` is left for the
brokers, which by default delete a file within six minutes.

- Events, with inboxes and tracebacks, take ``snapshots_keep`` + 1/2 margin (48 hours).
- Snapshots, checkpoints, labels, routes, failures, dead letters, and the texts in audit records,
  heartbeats and commands take 5/8 margin (30 hours). Those texts stay readable until then, and a
  plain deletion does not remove them.
- A closed dead letter loses its key, value, headers and reason within 5/8 margin of its closing,
  with or without an erasure.
- The backup and the replica take 3/8 margin (18 hours).
- A node's emergency files take 10 minutes, or 1/8 margin if that is less.
- Retention's cache, which has no content, takes ``snapshots_keep`` + 5/8 margin (54 hours).

A broker that is offline for longer than ``delete.retention.ms`` can miss tombstones for good.
Labels that return so are not read again, but they stay on that broker until their key is written.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from functools import partial
from typing import Protocol

from confluent_kafka import Message
from msgspec.structs import replace

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.errors import HeadwaterError, UndecodableRecord, UnsupportedFormat
from headwater.fleet.clients import decoded, partitions_of
from headwater.fleet.components import agent_named
from headwater.fleet.records import AuditRecord, Escalation, FailureEvent, RecoveryResult
from headwater.kafka import clients
from headwater.kafka.offsets import delete_before
from headwater.kafka.produce.writer import Writer, open_writer
from headwater.kafka.topics.rewritten import copy_headers, in_first_order, origin_of
from headwater.kafka.topics.setup import find_problems
from headwater.log.messages.dead_letters import MESSAGE_BYTES, decode_letter, encode_letter
from headwater.log.messages.redeliveries import NOTE_TOPIC, LetterStage, LetterTable
from headwater.log.records import READERS, RecordType, encode_outside

from .kafka import RetentionClient

log = logging.getLogger("headwater.retention")


class Erased(Protocol):
    """By agent id, the time (ms since 1970) up to which records about it are the erased agent's."""

    def get(self, agent_id: str, default: int, /) -> int:
        """That time, or ``default`` for an agent that was not erased."""


_FILLER_KEY = b"!erasure"
_FAILURES = (
    ("recovery", FailureEvent, "first_symptom_at"),
    ("outcomes", RecoveryResult, "started_at"),
    ("escalations", Escalation, "opened_at"),
)
_SETTINGS = ("segment.ms", "max.compaction.lag.ms", "retention.ms")
_OF_THE_DELETION = ("agent.deleted", "agent.erased")
_OF_COMMANDS = ("command.done", "command.failed")
# Ages in units of segment.ms. A record is redacted once its copy is certain to be in a later
# segment. A rewrite begins later than that, so that it includes all copies of the one before.
_REDACT_AT, _REWRITE_AT = 1.5, 2.0


def redact_audit(erased: Erased, value: bytes) -> bytes:
    """An audit record; of one about an erased agent only who did what, and when."""
    record = AuditRecord.decode(value)
    if record.action in _OF_COMMANDS:
        return _redact_command(erased, record) or value
    name = agent_named(record.component) or ""
    if record.action in _OF_THE_DELETION or record.at > erased.get(name, -1):
        return value
    return replace(record, message="(erased)", detail={}, reason="").encode()


def _redact_command(erased: Erased, record: AuditRecord) -> bytes | None:
    """A node's record of a command without its texts, if it names an erased agent."""
    failed = record.detail.get("failed", {})
    named = (*record.detail.get("agent_ids", ()), *failed)
    if not any(record.at <= erased.get(agent_id, -1) for agent_id in named):
        return None
    detail = {**record.detail, "failed": dict.fromkeys(failed, "(erased)")}
    return replace(record, detail=detail, reason="").encode()


def redact_letter(erased: Erased, table: LetterTable, number: int, value: bytes) -> bytes:
    """A dead letter; without its content if it is closed, or an erased agent's. A redelivery can
    name that agent.
    """
    letter = stored = decode_letter(value)
    if any(at <= erased.get(name, -1) for name, at in table.agents_of(number, letter)):
        letter = letter.erased()
    if table.stage(number) is LetterStage.CLOSED:
        letter = letter.redacted()
    return value if letter == stored else encode_letter(letter)


class TraceRemover:
    """Every call does all that is due, so an interrupted one needs no recovery. Not thread-safe."""

    def __init__(self, config: Config, broker: RetentionClient) -> None:
        self._config = config
        self._broker = broker
        self._due_ms = 0

    def run(self, erased: Erased | None, partitions: Iterable[int], now_ms: int) -> bool:
        """Redact closed letters, and remove the traces of agents, which are in ``partitions``,
        unless that was done lately; whether it was done now. Without ``erased``, those partitions
        only have their segments closed. A topic that fails is logged, and does not hold up the
        others.
        """
        if now_ms < self._due_ms:
            return False
        config, failed = self._config, False
        with closing(open_writer(config, "erasing", message_max_bytes=MESSAGE_BYTES)) as writer:
            for step in self._steps(writer, erased, list(partitions)):
                try:
                    step()
                    writer.settle()
                except HeadwaterError as error:
                    log.error("erased content may stay for longer than erase_within: %s", error)
                    failed = True
        self._due_ms = 0 if failed else now_ms + config.erase_step_ms // 2
        return not failed

    def _steps(
        self, writer: Writer, erased: Erased | None, partitions: list[int]
    ) -> Iterator[Callable[[], None]]:
        yield partial(self._rewrite_letters, writer, erased or {})
        if erased is None and not partitions:
            return
        if erased is not None:
            yield partial(self._rewrite, writer, "audit", lambda _, v: redact_audit(erased, v))
        for topic in ("events", "snapshots", "checkpoints", "index"):
            yield partial(self._fill, writer, topic, partitions)
        cluster = clients.metadata(clients.admin(self._config), self._config)
        if self._config.topic("routes") in cluster.topics:
            if erased is not None:
                yield partial(self._delete_failures, writer, erased)
            for topic in ("routes", "recovery", "outcomes", "escalations"):
                yield partial(self._fill, writer, topic, range(partitions_of(topic)))
        yield self._check_settings

    def _rewrite_letters(self, writer: Writer, erased: Erased) -> None:
        topic, notes = "dead-letters", []
        messages = self._broker.read(topic, 0, None, self._broker.offsets.upper_ends(topic, [0])[0])
        for each in in_first_order(
            m for m in messages if NOTE_TOPIC.encode() in (m.value() or b"")
        ):
            with suppress(UndecodableRecord, UnsupportedFormat):
                notes.append((origin_of(each), decode_letter(each.value() or b"")))
        self._rewrite(writer, topic, partial(redact_letter, erased, LetterTable(notes)))

    def _rewrite(self, writer: Writer, topic: str, redact: Callable[[int, bytes], bytes]) -> None:
        """Copy a topic to its own end without the erased content, and delete the originals."""
        now_ms = wall_ms()
        end = self._broker.offsets.upper_ends(topic, [0])[0]

        def value_of(message: Message, age: float) -> bytes | None:
            value = message.value()
            if value and now_ms - message.timestamp()[1] > age * self._config.erase_step_ms:
                with suppress(UndecodableRecord, UnsupportedFormat):
                    return redact(origin_of(message), value)
            return value

        read = partial(self._broker.read, topic, 0, None, end)
        if not sum(value_of(message, _REWRITE_AT) != message.value() for message in read()):
            return
        self._delete(topic, self._broker.offsets.firsts(topic, [0]))  # fails without the right
        for message in in_first_order(read()):
            value, headers = value_of(message, _REDACT_AT), copy_headers(message)
            writer.put(self._config.topic(topic), 0, message.key(), value, headers=headers)
        writer.settle()
        self._delete(topic, {0: end})

    def _delete(self, topic: str, below: Mapping[int, int]) -> None:
        config, timeout_s = self._config, self._config.read_timeout.total_seconds()
        delete_before(clients.admin(config), config.topic(topic), below, timeout_s)

    def _delete_failures(self, writer: Writer, erased: Erased) -> None:
        gone: set[bytes | None] = set()
        for topic, cls, began in _FAILURES:
            ends = self._broker.offsets.upper_ends(topic, range(partitions_of(topic)))
            for partition, end in ends.items():
                newest = {m.key(): m for m in self._broker.read(topic, partition, None, end)}
                for key, message in newest.items():
                    if (record := decoded(cls, message)) is None:
                        continue
                    until_ms = erased.get(agent_named(record.component) or "", -1)
                    if key in gone or getattr(record, began) <= until_ms:
                        gone.add(key)
                        writer.put(self._config.topic(topic), partition, key, None)

    def _fill(self, writer: Writer, topic: str, partitions: Iterable[int]) -> None:
        record = (READERS.encode(), self._barrier()) if topic == "events" else (_FILLER_KEY, None)
        for partition in partitions:
            writer.put(self._config.topic(topic), partition, *record)

    def _barrier(self) -> bytes:
        return encode_outside(
            READERS, RecordType.BARRIER, b"", prev=bytes(32),
            node_id=self._config.node_id, incarnation=bytes(16), created_at=wall_ms(),
        )  # fmt: skip

    def _check_settings(self) -> None:
        if wrong := [each for each in find_problems(self._config) if each.setting in _SETTINGS]:
            log.error(
                "erased content may stay for longer than erase_within: %s; run `headwater doctor "
                "--fix`", wrong[0],
            )  # fmt: skip
