"""Sources as users declare them, and the message or dead letter that a record becomes."""

from __future__ import annotations

import inspect
import json
import re
from codecs import BOM_UTF8
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from datetime import UTC, datetime
from decimal import Decimal
from numbers import Integral
from typing import Any, NamedTuple

import msgspec
from confluent_kafka.serialization import Deserializer, MessageField, SerializationContext

from headwater.config import Config
from headwater.diagnostics.text import encodable, error_text
from headwater.diagnostics.tracing import traceparent_in
from headwater.errors import AgentCancelled, AgentExists, ConfigError, describe
from headwater.kafka.groups.source_consumer import RawRecord
from headwater.log.messages.dead_letters import DeadLetter, dead_letter
from headwater.node.sources.outages import is_outage
from headwater.producer.messages.inboxes import limits_for, message_types, new_message
from headwater.state.ids import IdLike, check_not_own
from headwater.state.runtime.inbox import StoredMessage
from headwater.state.runtime.lifecycle import LabelsLike, as_labels
from headwater.state.values.conversion import Types

REFUSALS = (AgentExists, AgentCancelled)
"""A delivery raises these for an agent that will never take the record."""

_KEY_HEADER = "headwater.key"
_CUT_EMOJI = re.compile(rb"(?:\xf0\x9f[\x80-\xbf]?|\xe2[\x98-\x9e])(?![\x80-\xbf])")
_EXACT_FLOATS = 2**53

_RecordName = IdLike | int | float | Decimal | bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceRecord:
    """A record of a source's topic, with its ``key`` and ``value`` decoded."""

    topic: str
    partition: int
    offset: int
    key: Any
    value: Any
    headers: Mapping[str, bytes | None]
    timestamp: datetime


@dataclass(frozen=True, slots=True)
class Source:
    """A Kafka topic whose records become messages to agents, for ``HostedAgent.sources``.

    ``agent_id`` returns the id of a record's agent, by default the record's key. ``payload``
    returns the message's payload, by default the record's value. ``labels`` returns the labels of
    an agent that the record starts. The message's topic is ``message_topic``, or else the Kafka
    topic's name. ``key`` returns an idempotency key, as in ``Client.send``, so that an agent gets
    only one record with that key.

    ``decode`` and ``decode_key`` are functions of bytes, or deserializers of confluent-kafka. By
    default values are JSON, and keys stay bytes. A record is skipped if ``where`` is false for it,
    if it is older than ``since``, or if it has no value, unless ``tombstones`` is set.

    Notes:
    - A step may run before its first message arrives. If the inbox is empty, return a ``Wait``. Do
      not block for a record, which may be behind a backlog that needs the agent's place in
      ``max_running``.
    - The message's ``sender`` names the record, as in ``tickets[3]@1234``. If the record has a
      ``traceparent`` header, the agent's steps continue that trace.
    - To write a result to a topic exactly once, send it in the transaction that records it. A later
      record reopens the agent, so set a flag in that change if you want only one result for each
      agent.
    - JSON may have a byte order mark, be in UTF-16, and contain ``NaN``, ``Infinity`` or a lone
      surrogate. A character whose UTF-8 bytes are cut off becomes U+FFFD.
    - If your function raises ``ValueError`` for bytes that begin with a UTF-8 byte order mark,
      Headwater calls it again without the mark.
    - Each Schema Registry deserializer needs its own extra: ``confluent-kafka[avro]``,
      ``confluent-kafka[json]`` or ``confluent-kafka[protobuf]``. Use the synchronous deserializers.
      Headwater is tested with Avro and JSON Schema. The payload must be a value that a state can
      hold, so convert a Protobuf message with ``payload=``.
    - ``agent_id`` and ``key`` may return text, UTF-8 bytes, a UUID or a number. ``7``, ``7.0`` and
      ``"7"`` name the same agent. A lone surrogate in an id, a key or a label is escaped. A binary
      key needs a ``decode_key``, such as ``int.from_bytes``.
    - ``key`` may return None. Its keys share a namespace with those of ``send``. A duplicate does
      not reopen its agent.
    - Ids that begin with ``headwater.inbox:``, ``headwater.schedule:`` or
      ``headwater.cancellation:`` are reserved. A record that names one becomes a dead letter, and
      ``start``, ``send``, ``spawn``, a fork or an import raises ``ConfigError``. Calls that open,
      read, repair or delete a state accept every id.
    - A record whose id begins with ``langgraph/``, ``langgraph-page/``, ``openai-agents/`` or
      ``pydantic-ai/`` becomes a dead letter, unless that agent has already been started.
    - After a node dies, a dead letter can be listed twice.
    - If the record's agent is known, the letter's Kafka key is the agent's id, and the original key
      is in the ``headwater.key`` header. Erasing the agent erases these letters, and any letters
      that were redelivered to it. Headwater never changes your own topic.
    - In a test, ``harness.dead_letters`` holds the letters, and ``feed`` raises where a node would
      wait.
    - Each kind has its own consumer group, ``PREFIXsource.KIND.TOPIC``. Several kinds can read one
      topic if they use different agent ids. Nodes read only committed records. Each agent gets the
      records of one partition in order, but there is no order across agents or partitions.
    - If a class's ``sources`` contains no ``Source``, Headwater assumes that the attribute is your
      own, and ignores it.
    - For more, pass one of these names to ``help()``: "headwater.node.sources.intake" (offsets and
      backlogs), "headwater.node.sources.outages", or "headwater.node.sources.redelivery" (dead
      letters).
    - Cancelling agents does not stop their source. Later records start new agents, unless ``where``
      rejects them.
    """

    topic: str
    _: KW_ONLY
    agent_id: Callable[[SourceRecord], _RecordName] | None = None
    decode: Callable[..., Any] | None = None
    decode_key: Callable[..., Any] | None = None
    where: Callable[[SourceRecord], object] | None = None
    payload: Callable[[SourceRecord], Any] | None = None
    labels: Callable[[SourceRecord], LabelsLike] | None = None
    key: Callable[[SourceRecord], _RecordName | None] | None = None
    message_topic: str | None = None
    since: datetime | None = None
    tombstones: bool = False

    def __post_init__(self) -> None:
        topic, renamed, since = map(self.__getattribute__, ("topic", "message_topic", "since"))
        if not (isinstance(topic, str) and re.fullmatch(r"[\w.-]{1,249}", topic, re.ASCII)):
            raise ConfigError(f"a source needs the name of a Kafka topic, not {describe(topic)}")
        for name in ("agent_id", "decode", "decode_key", "where", "payload", "labels", "key"):
            if (given := getattr(self, name)) is not None and not _is_plain_function(given):
                raise ConfigError(
                    f"source {topic}: {name} must be a function that is not async, not "
                    f"{describe(given)}"
                )
        if not isinstance(renamed, str | None):
            raise ConfigError(f"source {topic}: message_topic must be a string")
        if since is not None and not (isinstance(since, datetime) and since.tzinfo):
            raise ConfigError(f"source {topic}: since must be a datetime with a time zone")


def _is_plain_function(given: Any) -> bool:
    if not callable(given) or inspect.iscoroutinefunction(given):
        return False
    is_async = any(cls.__name__ == "AsyncBaseDeserializer" for cls in type(given).__mro__)
    return not (is_async or inspect.iscoroutinefunction(type(given).__call__))


def sources_of(cls: type) -> tuple[Source, ...]:
    """The ``sources`` of a class. Raises :class:`ConfigError`."""
    found = getattr(cls, "sources", ())
    listed = found if isinstance(found, Collection) else [found]
    if not any(isinstance(each, Source) for each in listed):
        return ()  # a class may have used this name before it had a meaning
    if not (isinstance(found, Sequence) and all(isinstance(each, Source) for each in found)):
        raise ConfigError(f"{cls.__name__}.sources must be a list of headwater.Source")
    if len({each.topic for each in found}) < len(found):
        raise ConfigError(f"{cls.__name__}.sources names a topic twice; a record has one agent")
    return tuple(found)


def since_ms(source: Source) -> int:
    """The timestamp from which a source takes records; 0 for all."""
    return 0 if source.since is None else max(0, round(source.since.timestamp() * 1000))


class SourceLetter(NamedTuple):
    """A record with its agent and its message."""

    record: RawRecord
    agent_id: str
    message: StoredMessage
    labels: dict[str, str]


def map_record(
    source: Source, raw: RawRecord, config: Config, types: Types, now_ms: int
) -> SourceLetter | DeadLetter | None:
    """What a record becomes; None if it is skipped. Raises the error of a function that could not
    reach a service, since that says nothing about the record.
    """
    if (raw.value is None and not source.tombstones) or 0 <= raw.timestamp_ms < since_ms(source):
        return None
    agent_id, problem = "", "it cannot be decoded"
    try:
        record = _decoded(source, raw)
        problem = "it cannot be mapped to an agent"
        if source.where is not None and not source.where(record):
            return None
        agent_id = check_not_own(_as_text((source.agent_id or _key_as_id)(record)))
        problem = "it cannot be made a message"
        labels = as_labels(encodable(source.labels(record)) if source.labels else None)
        key = _as_text(source.key(record)) if source.key else None
        payload = source.payload(record) if source.payload else record.value
        topic = raw.topic if source.message_topic is None else source.message_topic
        types = message_types(config, types, agent_id)
        message = new_message(types, payload, topic, key, raw.place, now_ms)
        message = message._replace(trace=traceparent_in(raw.headers))
        limits_for(config, agent_id, message)
    except Exception as error:
        if is_outage(error, raw.value):
            raise
        return dead_letter_of(raw, agent_id, f"{problem}: {error_text(error)}", now_ms)
    return SourceLetter(raw, agent_id, message, labels)


def refused(letter: SourceLetter, error: BaseException, now_ms: int) -> DeadLetter:
    """The dead letter of a record whose delivery raised one of `REFUSALS`."""
    reason = f"its agent takes no messages: {error_text(error)}"
    return dead_letter_of(letter.record, letter.agent_id, reason, now_ms)


def dead_letter_of(raw: RawRecord, agent_id: str, reason: str, now_ms: int) -> DeadLetter:
    """A known agent is the letter's key, by which an erasure finds it."""
    if agent_id or _has_key_header(raw):
        headers = (*raw.headers, (_KEY_HEADER, raw.key))
        raw = raw._replace(key=agent_id.encode() or raw.key, headers=headers)
    letter = dead_letter(
        topic=raw.topic,
        partition=raw.partition,
        offset=raw.offset,
        reason=reason,
        key=raw.key,
        value=raw.value,
        headers=raw.headers,
        found_at=now_ms,
        whole=True,
    )
    return msgspec.structs.replace(letter, timestamp_ms=raw.timestamp_ms)


def record_of(letter: DeadLetter) -> RawRecord:
    """The record that became a dead letter, as far as that has it."""
    place = letter.topic, letter.partition, letter.offset
    raw = RawRecord(*place, letter.key, letter.value, letter.headers, letter.timestamp_ms)
    if _has_key_header(raw):
        return raw._replace(key=raw.headers[-1][1], headers=raw.headers[:-1])
    return raw


def _has_key_header(raw: RawRecord) -> bool:
    return bool(raw.headers) and raw.headers[-1][0] == _KEY_HEADER


def _decoded(source: Source, raw: RawRecord) -> SourceRecord:
    def decode(decoder: Callable[..., Any] | None, data: bytes | None, field: str) -> Any:
        if data is None or decoder is None:
            return data
        if isinstance(decoder, Deserializer):
            headers: Any = list(raw.headers)
            return decoder(data, SerializationContext(raw.topic, MessageField(field), headers))
        try:
            return decoder(data)
        except ValueError:
            if not data.startswith(BOM_UTF8):
                raise
            return decoder(data.removeprefix(BOM_UTF8))

    return SourceRecord(
        topic=raw.topic,
        partition=raw.partition,
        offset=raw.offset,
        key=decode(source.decode_key, raw.key, "key"),
        value=decode(source.decode or _from_json, raw.value, "value"),
        headers=dict(raw.headers),
        timestamp=datetime.fromtimestamp(max(0, raw.timestamp_ms) / 1000, UTC),
    )


def _key_as_id(record: SourceRecord) -> Any:
    if record.key is None:
        raise ConfigError("it has no key, and the source has no agent_id function")
    return record.key


def _from_json(data: bytes) -> Any:
    """Python's parser is slower, but takes byte order marks, UTF-16, NaN and lone surrogates."""
    try:
        return msgspec.json.decode(data)
    except msgspec.DecodeError, UnicodeDecodeError:
        encoding = json.detect_encoding(data)
        if encoding.startswith("utf-8"):
            data = _CUT_EMOJI.sub("\N{REPLACEMENT CHARACTER}".encode(), data)
        # Without a mark, a binary number can look like a digit in UTF-16 or UTF-32.
        if b"{" in data or b"[" in data or not encoding.endswith(("-le", "-be")):
            with suppress(ValueError):
                return json.loads(data)
        raise


def _as_text(name: Any) -> Any:
    """An id or a key as text, if it is bytes or a number: 7, 7.0 and "7" are the same."""
    if isinstance(name, bytes):
        with suppress(UnicodeDecodeError):
            if b"\0" not in name:
                return name.decode()
        raise ConfigError(f"{describe(name)} is not text; for a binary key, set decode_key")
    if isinstance(name, float | Decimal):
        if not Decimal(name).is_finite() or (
            isinstance(name, float) and abs(name) >= _EXACT_FLOATS
        ):
            raise ConfigError(f"the number {name} is not exact, so it cannot be an id or a key")
        whole, _, fraction = f"{Decimal(str(name)):f}".partition(".")
        return f"{whole}.{fraction}".rstrip("0").removesuffix(".")
    is_whole = isinstance(name, Integral) and not isinstance(name, bool)
    return str(int(name)) if is_whole else encodable(name)
