"""Sources as users declare them, and the message or dead letter that a record becomes."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from datetime import UTC, datetime
from typing import Any, NamedTuple

import msgspec
from confluent_kafka.serialization import Deserializer, MessageField, SerializationContext

from headwater.agent.inboxes import limits_for, new_message
from headwater.config import Config
from headwater.errors import AgentCancelled, AgentExists, ConfigError, RetryableError, describe
from headwater.kafka.source_consumer import RawRecord
from headwater.log.deadletters import DeadLetter, dead_letter
from headwater.log.records import IdLike, check_agent_id
from headwater.state.inbox import StoredMessage
from headwater.state.life import LabelsLike, as_labels
from headwater.state.types import Types
from headwater.text import error_text
from headwater.tracing import traceparent_in

REFUSALS = (AgentExists, AgentCancelled)
"""A delivery raises these for an agent that will never take the record."""

_KEY_HEADER = "headwater.key"
# By name, since each HTTP library has its own classes.
_OUTAGES = frozenset(
    {
        *("ConnectionError", "TimeoutError", "Timeout", "TransportError", "URLError", "gaierror"),
        *("OAuthTokenError", "OAuthError", "ImportError", "MemoryError"),
    }
)
_ABOUT_THE_RECORD = (400, 404, 422)
_MOST_CAUSES = 10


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

    ``agent_id`` names a record's agent, by default its key. ``payload`` makes the message's
    payload, by default the value, and ``labels`` those of an agent that the record starts. The
    message's topic is ``message_topic``, or else the Kafka topic's name.

    ``decode`` and ``decode_key`` are functions of bytes, or deserializers of confluent-kafka. By
    default values are JSON, and keys stay bytes. A record is skipped if ``where`` is false for it,
    if it is older than ``since``, or if it has no value, unless ``tombstones`` is set.
    """

    topic: str
    _: KW_ONLY
    agent_id: Callable[[SourceRecord], IdLike] | None = None
    decode: Callable[..., Any] | None = None
    decode_key: Callable[..., Any] | None = None
    where: Callable[[SourceRecord], object] | None = None
    payload: Callable[[SourceRecord], Any] | None = None
    labels: Callable[[SourceRecord], LabelsLike] | None = None
    message_topic: str | None = None
    since: datetime | None = None
    tombstones: bool = False

    def __post_init__(self) -> None:
        topic, renamed, since = map(self.__getattribute__, ("topic", "message_topic", "since"))
        if not (isinstance(topic, str) and re.fullmatch(r"[\w.-]{1,249}", topic, re.ASCII)):
            raise ConfigError(f"a source needs the name of a Kafka topic, not {describe(topic)}")
        for name in ("agent_id", "decode", "decode_key", "where", "payload", "labels"):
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
        agent_id = check_agent_id((source.agent_id or _key_as_id)(record))
        problem = "it cannot be made a message"
        labels = as_labels(source.labels(record) if source.labels else None)
        payload = source.payload(record) if source.payload else record.value
        topic = raw.topic if source.message_topic is None else source.message_topic
        message = new_message(types, payload, topic, None, raw.place, now_ms)
        message = message._replace(trace=traceparent_in(raw.headers))
        limits_for(config, agent_id, message)
    except Exception as error:
        if _is_outage(error):
            raise
        return dead_letter_of(raw, agent_id, f"{problem}: {error_text(error)}", now_ms)
    return SourceLetter(raw, agent_id, message, labels)


def refused(letter: SourceLetter, error: BaseException, now_ms: int) -> DeadLetter:
    """The dead letter of a record whose delivery raised one of `REFUSALS`."""
    reason = f"its agent takes no messages: {error_text(error)}"
    return dead_letter_of(letter.record, letter.agent_id, reason, now_ms)


def dead_letter_of(raw: RawRecord, agent_id: str, reason: str, now_ms: int) -> DeadLetter:
    """A known agent is the letter's key, by which an erasure finds it."""
    if agent_id:
        raw = raw._replace(key=agent_id.encode(), headers=(*raw.headers, (_KEY_HEADER, raw.key)))
    return dead_letter(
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


def _decoded(source: Source, raw: RawRecord) -> SourceRecord:
    def decode(decoder: Callable[..., Any] | None, data: bytes | None, field: str) -> Any:
        if data is None or decoder is None:
            return data
        if isinstance(decoder, Deserializer):
            headers: Any = list(raw.headers)
            return decoder(data, SerializationContext(raw.topic, MessageField(field), headers))
        return decoder(data)

    return SourceRecord(
        topic=raw.topic,
        partition=raw.partition,
        offset=raw.offset,
        key=decode(source.decode_key, raw.key, "key"),
        value=decode(source.decode or msgspec.json.decode, raw.value, "value"),
        headers=dict(raw.headers),
        timestamp=datetime.fromtimestamp(max(0, raw.timestamp_ms) / 1000, UTC),
    )


def _key_as_id(record: SourceRecord) -> Any:
    if record.key is None:
        raise ConfigError("it has no key, and the source has no agent_id function")
    return record.key.decode() if isinstance(record.key, bytes) else record.key


def _is_outage(error: BaseException | None) -> bool:
    """Whether an error, or one that caused it, is about a service or this process."""
    for _ in range(_MOST_CAUSES):
        if error is None:
            break
        names = {cls.__name__ for cls in type(error).__mro__}
        if isinstance(error, RetryableError) or names & _OUTAGES:
            return True
        if "SchemaRegistryError" in names:
            # Without a code of its own, the answer is a proxy's.
            status, code = getattr(error, "http_status_code", 0), getattr(error, "error_code", None)
            return status not in _ABOUT_THE_RECORD or code in (None, -1)
        error = error.__cause__ or error.__context__
    return False
