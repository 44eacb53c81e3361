"""Records for a user's topics: what ``tx.send`` and ``ctx.produce`` accept, and how large."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from confluent_kafka import KafkaError

from headwater.config import Config
from headwater.errors import ConfigError, HeadwaterError, describe
from headwater.kafka.clients import MAX_RECORD_BYTES
from headwater.kafka.errors import to_headwater
from headwater.kafka.properties import user_properties
from headwater.state.input_limits import as_list

RecordData = bytes | str | None
RecordHeaders = Mapping[str, RecordData] | Iterable[tuple[str, RecordData]] | None

ANY_PARTITION = -1
_MAX_PARTITION = 2**31 - 1
_OVERHEAD_BYTES = 36
"""What librdkafka adds to key, value and headers when it checks a record's size."""

_is_topic = re.compile(r"(?!\.\.?$)[a-zA-Z0-9._-]{1,249}").fullmatch


class RecordParts(NamedTuple):
    """The content of a record, with text as UTF-8."""

    value: bytes | None
    key: bytes | None
    headers: list[tuple[str, bytes | None]]


def as_topic(topic: object) -> str:
    """Raises :class:`ConfigError` for a name that no Kafka topic can have."""
    if not (isinstance(topic, str) and _is_topic(topic)):
        raise ConfigError(
            f"a topic's name has letters, digits and ._-, and at most 249, not {describe(topic)}"
        )
    return str.__str__(topic)


def as_partition(partition: object) -> int:
    """Raises :class:`ConfigError` for a number that no partition can have."""
    if not (isinstance(partition, int) and ANY_PARTITION <= partition <= _MAX_PARTITION):
        raise ConfigError(
            f"partition must be a number from 0 on, or -1 to choose by the key, not "
            f"{describe(partition)}"
        )
    return partition


def as_parts(
    value: object, key: object, headers: object, refusal: type[HeadwaterError]
) -> RecordParts:
    """Raises ``refusal`` for a part whose type Kafka does not take."""
    pairs = headers.items() if isinstance(headers, Mapping) else headers or ()
    if not isinstance(pairs, Iterable):
        pairs = [pairs]  # refused below
    return RecordParts(
        _as_bytes(value, "value", refusal),
        _as_bytes(key, "key", refusal),
        as_list(pairs, "headers", lambda pair: _as_header(pair, refusal)),
    )


def _as_header(pair: object, refusal: type[HeadwaterError]) -> tuple[str, bytes | None]:
    match pair:
        case (str(name), value):
            return name, _as_bytes(value, f"header {name!r}", refusal)
    raise refusal("headers must be a dict, or pairs of a name and a value")


def _as_bytes(data: object, what: str, refusal: type[HeadwaterError]) -> bytes | None:
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    if isinstance(data, str):
        return data.encode()
    if data is not None:
        raise refusal(
            f"a record's {what} must be bytes or text, not {type(data).__name__}; Kafka takes "
            "bytes, so serialize it first, for example with json.dumps() or str()"
        )
    return None


def check_record_size(config: Config, topic: str, parts: RecordParts) -> None:
    """For a writer without librdkafka: raise the error with which that refuses a large record."""
    size_bytes = _OVERHEAD_BYTES + len(parts.value or b"") + len(parts.key or b"")
    for name, value in parts.headers:
        size_bytes += _with_length(name.encode()) + _with_length(value or b"")
    if size_bytes > int(user_properties(config).get("message.max.bytes", MAX_RECORD_BYTES)):
        text = "Unable to produce message: Broker: Message size too large"
        raise to_headwater(KafkaError(KafkaError.MSG_SIZE_TOO_LARGE, text), f"writing to {topic}")


def _with_length(data: bytes) -> int:
    """The bytes of ``data`` after its length, a varint with a sign bit and seven bits a byte."""
    return len(data).bit_length() // 7 + 1 + len(data)
