"""Clients that encrypt and decrypt the values of Headwater's own topics.

To the code above, a record whose key is missing is a partition whose leader does not answer: the
consumer returns neither that record nor anything after it, and tries again.
"""

from __future__ import annotations

import logging
import math
import time
import weakref
from collections.abc import Callable, Container, Iterable, Mapping
from functools import partial
from typing import Any, cast

from confluent_kafka import KafkaError, KafkaException, Message, TopicPartition
from confluent_kafka.cimpl import Consumer, Producer

from headwater.config import Config
from headwater.diagnostics.text import Throttle
from headwater.encryption.records import HiddenHeaders, record_place
from headwater.errors import ConfigError, CorruptData, KeyUnavailable
from headwater.kafka.encryption.key_cache import DataKeys, NewScanner, cached_keys
from headwater.kafka.headers import ATTEMPT_HEADER, HEADER, headers_of
from headwater.kafka.offsets import offset_of
from headwater.kafka.topics.specs import ALL, FLEET, LAYOUT
from headwater.log.causal_past import PAST_HEADER
from headwater.log.lifecycle.step_marks import STEP_HEADER
from headwater.wire.avro import ENCRYPTED

log = logging.getLogger("headwater.encryption")

READABLE_HEADERS = frozenset({HEADER, ATTEMPT_HEADER, PAST_HEADER, STEP_HEADER, "format"})
"""They hold ids, offsets and times. All other headers move into the ciphertext."""
DAMAGED = b"damaged envelope: "
"""Readers get this and the stored bytes: an undecodable record, which a dead letter preserves."""

_PAUSE_S = 0.25
_LOG_EVERY_S = 30.0

_Place = tuple[str | None, int | None]


def _own_topics(config: Config) -> dict[str | None, str]:
    return {config.topic(spec.name): spec.name for spec in ALL + FLEET if spec is not LAYOUT}


def producer(
    config: Config, create: Callable[[type[Producer]], Any], new_scanner: NewScanner
) -> Producer:
    """The producer for a configuration with keys; ``create`` makes a client of a class."""
    keys = cached_keys(config, new_scanner)
    client: Producer = create(EncryptingProducer if keys.keyring.encrypts else Producer)
    if isinstance(client, EncryptingProducer):
        client.keys, client.topics = keys, _own_topics(config)
    return client


def consumer(
    config: Config, create: Callable[[type[Consumer]], Any], new_scanner: NewScanner
) -> Consumer:
    """As :func:`producer`."""
    keys = cached_keys(config, new_scanner)
    client: DecryptingConsumer = create(DecryptingConsumer)
    client.keys, client.topics = keys, _own_topics(config)
    client.held, client.warnings = {}, Throttle(_LOG_EVERY_S)
    return client


class EncryptingProducer(Producer):
    """Delivery reports have the value as it was given."""

    # No constructor: that of a client with a token runs on another thread.
    keys: DataKeys
    topics: Mapping[str | None, str]

    def produce(
        self,
        topic: str,
        value: Any = None,
        key: Any = None,
        partition: int = -1,
        callback: Any = None,
        on_delivery: Any = None,
        timestamp: int = 0,
        headers: Any = None,
    ) -> None:
        """As that of librdkafka's producer."""
        name, report = self.topics.get(topic), on_delivery if callback is None else callback
        if name is not None and value is not None:
            if partition < 0:
                raise ConfigError(f"an encrypted record of {topic} needs a partition")
            hidden: HiddenHeaders = ()
            if headers:
                headers, hidden = _split(headers)
            plain, place = _as_bytes(value), record_place(name, partition, _as_bytes(key))
            value = self.keys.sealer().seal(plain, place, hidden)
            if report is not None:
                report = _with_plain_value(report, plain)
        super().produce(topic, value, key, partition, report, None, timestamp, headers)


def _with_plain_value(callback: Callable[..., object], plain: bytes) -> Callable[..., object]:
    """No frame refers to ``callback``, so no traceback keeps it. By its end, the producer above
    learns that a signal's exception has taken the place of a report.
    """
    report: Any = partial(_report, weakref.proxy(callback), plain)
    report.kept = callback
    return cast("Callable[..., object]", report)


def _report(
    callback: Callable[..., object], plain: bytes, error: KafkaError | None, message: Message
) -> None:
    message.set_value(plain)
    callback(error, message)


def _as_bytes(value: Any) -> Any:
    return value.encode() if isinstance(value, str) else value


def _split(headers: Any) -> tuple[HiddenHeaders | None, HiddenHeaders]:
    """The headers that stay readable, and the others."""
    pairs = headers.items() if isinstance(headers, dict) else headers
    readable = [pair for pair in pairs if pair[0] in READABLE_HEADERS]
    if len(readable) == len(pairs):
        return readable, ()
    hidden = [(name, _as_bytes(value)) for name, value in pairs if name not in READABLE_HEADERS]
    return readable or None, hidden


class DecryptingConsumer(Consumer):
    """``held`` has, for each partition that waits for a key, the next offset and the error."""

    keys: DataKeys
    topics: Mapping[str | None, str]
    held: dict[_Place, tuple[int, str]]
    warnings: Throttle
    _again_s = -math.inf

    def poll(self, timeout: float = -1) -> Message | None:
        """As that of librdkafka's consumer."""
        message = None if self._pauses(timeout) else super().poll(timeout)
        return message if message is not None and self._decrypted([message]) else None

    def consume(self, num_messages: int = 1, timeout: float = -1) -> list[Message]:
        """As that of librdkafka's consumer."""
        if self._pauses(timeout):
            return []
        return self._decrypted(super().consume(num_messages, timeout))

    def check_keys(self, topic: str, partitions: Container[int | None]) -> None:
        """Raise :class:`KeyUnavailable` if one of these partitions waits for a key."""
        for (name, partition), (_, reason) in self.held.items():
            if name == topic and partition in partitions:
                raise KeyUnavailable(reason)

    def _pauses(self, timeout_s: float) -> bool:
        """Each attempt fetches the partition's records again, so there is a pause between two."""
        if not self.held or (left_s := self._again_s - time.monotonic()) <= 0:
            return False
        time.sleep(left_s if timeout_s < 0 else min(left_s, timeout_s))
        return True

    def _decrypted(self, messages: list[Message]) -> list[Message]:
        """The messages up to the first in each partition whose key is missing."""
        stops: dict[_Place, tuple[int, str]] = {}
        found, topics, open_envelope = [], self.topics, self.keys.opener.open
        for message in messages:
            if stops and _place_of(message) in stops and _is_record_or_end(message):
                continue
            value = message.value()
            if value and value.startswith(ENCRYPTED) and (name := topics.get(message.topic())):
                place = record_place(name, message.partition() or 0, message.key())
                try:
                    plain, hidden = open_envelope(value, place)
                except KeyUnavailable as error:
                    reason = f"{_where(message)} cannot be decrypted: {error}"
                    stops[_place_of(message)] = offset_of(message), reason
                    continue
                except CorruptData as error:
                    self._log(f"{_where(message)}: {error}")
                    plain, hidden = DAMAGED + value, ()
                message.set_value(plain)
                if hidden:
                    message.set_headers([*headers_of(message).items(), *hidden])
            found.append(message)
        if self.held or stops:
            self._hold(stops, found)
        return found

    def _hold(self, stops: Mapping[_Place, tuple[int, str]], returned: list[Message]) -> None:
        self._release(_place_of(each) for each in returned if _is_record_or_end(each))
        for place, (offset, reason) in stops.items():
            self.held[place], self._again_s = (offset, reason), time.monotonic() + _PAUSE_S
            self._rewind(place)
            self._log(f"{reason}; waiting for the key")

    def _rewind(self, place: _Place) -> None:
        try:
            super().seek(TopicPartition(place[0] or "", place[1] or 0, self.held[place][0]))
        except KafkaException:
            del self.held[place]
            if place in _places(self.assignment()):  # else it was revoked
                raise

    def _release(self, places: Iterable[_Place]) -> None:
        for place in places:
            self.held.pop(place, None)

    def _log(self, text: str) -> None:
        if self.warnings.allow() is not None:
            log.error("%s", text)

    def assign(self, partitions: list[TopicPartition]) -> None:
        """As that of librdkafka's consumer."""
        self.held.clear()
        super().assign(partitions)

    def incremental_assign(self, partitions: list[TopicPartition]) -> None:
        """As that of librdkafka's consumer."""
        self._release(_places(partitions))
        super().incremental_assign(partitions)

    def unsubscribe(self) -> None:
        """As that of librdkafka's consumer. The next poll runs the revocation without a pause."""
        self.held.clear()
        super().unsubscribe()

    def seek(self, partition: TopicPartition) -> None:
        """As that of librdkafka's consumer."""
        self._release(_places([partition]))
        super().seek(partition)

    # librdkafka's position is after the last record that it has handed out, even after a seek.

    def resume(self, partitions: list[TopicPartition]) -> None:
        """As that of librdkafka's consumer."""
        super().resume(partitions)
        for place in self.held.keys() & _places(partitions):
            self._rewind(place)

    def position(self, partitions: list[TopicPartition]) -> list[TopicPartition]:
        """As that of librdkafka's consumer."""
        return [
            TopicPartition(each.topic, each.partition, held[0])
            if (held := self.held.get((each.topic, each.partition)))
            else each
            for each in super().position(partitions)
        ]


def _places(partitions: Iterable[TopicPartition]) -> set[_Place]:
    return {(each.topic, each.partition) for each in partitions}


def _place_of(message: Message) -> _Place:
    return message.topic(), message.partition()


def _where(message: Message) -> str:
    return f"{message.topic()}[{message.partition()}] offset {message.offset()}"


def _is_record_or_end(message: Message) -> bool:
    error = message.error()
    return error is None or error.code() == KafkaError._PARTITION_EOF
