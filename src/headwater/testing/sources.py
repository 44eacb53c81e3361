"""The records of sources, for a Harness."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from headwater.errors import ConfigError, InboxFull, UnsupportedValue
from headwater.kafka.groups.source_consumer import RawRecord
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.log.messages.dead_letters import DeadLetter
from headwater.log.messages.inboxes import SourcePosition
from headwater.node.hosted import AgentKind
from headwater.node.sources.source import REFUSALS, SourceLetter, map_record, refused
from headwater.state.values.conversion import NO_TYPES


class MemoryTopics:
    """Topics of one partition each, which keep only their ends."""

    def __init__(self) -> None:
        self._ends: Counter[str] = Counter()

    def append(
        self,
        topic: str,
        key: str | bytes | None,
        value: Any,
        headers: Mapping[str, str | bytes | None],
        now_ms: int,
    ) -> RawRecord:
        """The next record of a topic."""
        encoded = value if isinstance(value, bytes | None) else _as_json(value)
        pairs = tuple((name, _as_bytes(each)) for name, each in headers.items())
        self._ends[topic] += 1
        return RawRecord(topic, 0, self._ends[topic] - 1, _as_bytes(key), encoded, pairs, now_ms)


def _as_json(value: Any) -> bytes:
    with suppress(UnsupportedValue):  # a record that is nested too deeply becomes a dead letter
        NO_TYPES.check_size(value)
    try:
        return msgspec.json.encode(value)
    except UnicodeEncodeError:  # half of an emoji, which needs an escape
        return json.dumps(msgspec.to_builtins(value)).encode()


def _as_bytes(text: str | bytes | None) -> bytes | None:
    return text.encode() if isinstance(text, str) else text


def deliver_record(
    life: Lifecycle, kinds: Mapping[str, AgentKind], record: RawRecord
) -> Iterator[DeadLetter]:
    """Deliver a record for each kind that reads its topic; yields the dead letters."""
    now_ms, position = life.context.now_ms(), SourcePosition(record.topic, record.offset)
    readers = [(k, s) for k in kinds.values() for s in k.sources if s.topic == record.topic]
    if not readers:
        raise ConfigError(f"no kind has a source with the topic {record.topic!r}")
    for kind, source in readers:
        found = map_record(source, record, life.context.config, life.recovery.types, now_ms)
        if isinstance(found, DeadLetter):
            yield found
        elif isinstance(found, SourceLetter):
            letters = [(found.message, position)]
            try:
                if not life.deliveries.deliver(found.agent_id, kind.cls, letters, found.labels):
                    raise InboxFull(f"the inbox of agent {found.agent_id!r} is full")
            except REFUSALS as error:
                yield refused(found, error, now_ms)
