"""Reading and writing the fleet's topics.

A feed reads all partitions of its topic, without a consumer group. Which process acts on a record
is decided elsewhere, by partition ownership and by deterministic ids.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from functools import partial
from typing import Any, Protocol

from confluent_kafka import KafkaError, Message, TopicPartition

from headwater.config import Config
from headwater.errors import TopicMismatch, Unavailable, UndecodableRecord, UnsupportedFormat
from headwater.fleet.records import FleetRecord, Heartbeat
from headwater.kafka import clients
from headwater.kafka.consume.assigned import AssignedConsumer
from headwater.kafka.consume.reader import Reader, ReaderPool
from headwater.kafka.consume.scanner import SpanStart
from headwater.kafka.consume.shared_consumer import SharedConsumer, TopicQueue
from headwater.kafka.consume.transaction_outcomes import headers_of
from headwater.kafka.errors import is_retryable, mapped, to_headwater
from headwater.kafka.health.broker_clock import ClockGuard, broker_clock
from headwater.kafka.health.clock_skew import NOTICEABLE_MS
from headwater.kafka.offsets import offset_of
from headwater.kafka.produce.delivery import DeliveryReport
from headwater.kafka.produce.writer import Headers
from headwater.kafka.topics.identity import TopicWatch
from headwater.kafka.topics.setup import AUDIT, FLEET, HEARTBEATS, OPERATIONS
from headwater.log.chain import partition_of
from headwater.wire.added_fields import FIELDS_HEADER

log = logging.getLogger("headwater.fleet")

_PARTITIONS = {spec.name: spec.partitions or 1 for spec in (*FLEET, HEARTBEATS, AUDIT, OPERATIONS)}
# The broker holds an idle fetch; it answers at once when a record arrives.
_TUNING = clients.FOLLOWING | {
    "fetch.wait.max.ms": 500,
    "queued.min.messages": 10_000,
    "queued.max.messages.kbytes": 16 * 1024,
    "auto.offset.reset": "earliest",
}
_STEP_S = 0.01
_DERIVED = "routes"
"""May be deleted and created again while it is read: the compactor fills it again."""
_LOOK_UP_S, _LOOK_UP_EVERY_S = 0.1, 1.0

_PRUNED = ("audit",)
"""Retention copies its records without erased content, and deletes the originals."""

FeedStart = SpanStart


def partitions_of(topic: str) -> int:
    """The number of partitions of one of the fleet's topics."""
    return _PARTITIONS[topic]


def partition_for(topic: str, key: str) -> int:
    """The partition of one of the fleet's topics that holds a key."""
    return partition_of(key.encode(), partitions_of(topic))


def ends_of(readers: ReaderPool, topic: str) -> dict[int, int]:
    """The end of each partition of one of the fleet's topics."""
    return {number: end for number, (_, end) in spans_of(readers, topic, "end").items()}


def spans_of(readers: ReaderPool, topic: str, start: FeedStart) -> dict[int, tuple[int, int]]:
    """For each partition the offset of ``start``, and the end. Two requests to each leader."""
    records = readers.topic(topic)
    search = partial(records.spans, range(partitions_of(topic)))
    if topic == HEARTBEATS.name and isinstance(start, int):
        return heartbeat_spans(readers.config, start, search, records.get)
    return search(start)


def heartbeat_spans(
    config: Config,
    since_ms: int,
    search: Callable[[int], dict[int, tuple[int, int]]],
    get: Callable[[int, int], Message | None],
) -> dict[int, tuple[int, int]]:
    """The offsets of the heartbeats since a time on this machine's clock, by partition.

    They have the broker's time, which ``search`` takes. If that is behind, all processes would seem
    silent. A reader that has not measured the difference finds it in the last records.
    """
    clock = broker_clock(config)
    spans = search(since_ms - clock.skew.proven_ms)
    if clock.age_s < math.inf or any(first < end for first, end in spans.values()):
        return spans
    last = (get(number, end - 1) for number, (_, end) in spans.items() if end)
    behind_ms = max(map(_sent_after_stamp_ms, filter(None, last)), default=0)
    return search(since_ms - behind_ms) if behind_ms > NOTICEABLE_MS else spans


def _sent_after_stamp_ms(message: Message) -> int:
    beat: Heartbeat | None = decoded(Heartbeat, message)
    return 0 if beat is None else beat.sent_at - message.timestamp()[1]


class Encodable(Protocol):
    """A record that can be written."""

    def encode(self) -> bytes:
        """Its bytes."""
        ...


def shared_consumer(config: Config) -> SharedConsumer:
    """A consumer for several feeds; the caller starts and closes it."""
    return SharedConsumer(config, _TUNING)


class FleetConsumer:
    """Reads all partitions of one topic. For one thread.

    ``start`` is "beginning", "end" (only records written after the constructor returned), a time in
    milliseconds since 1970, or the result of `ends_of`. Without ``via`` it has a consumer of its
    own, whose records may be up to ``delay_s`` late, so that they come in batches.

    It waits for ``routes`` if that is deleted, and reads the new topic from its beginning;
    ``generation`` counts how often.
    """

    def __init__(
        self,
        config: Config,
        topic: str,
        start: FeedStart | Mapping[int, int] = "beginning",
        via: SharedConsumer | None = None,
        *,
        delay_s: float = 0.0,
        long_fetches: bool = False,
    ) -> None:
        self._topic = config.topic(topic)
        self._timeout_s = config.read_timeout.total_seconds()
        self._where = f"following {self._topic}"
        self.generation = 0
        self._watch = TopicWatch(config, topic) if topic == _DERIVED else None
        self._via = via
        self._next: TopicQueue | None = None
        self._repeated: dict[int | None, int] = {}
        """By partition: the offset below which ``via`` repeats what its own consumer has read."""
        if isinstance(start, Mapping):
            spans = {p: (end, end) for p, end in start.items()}
        else:
            with closing(Reader(config, clients.POINT_READS)) as reader:
                numbers = range(partitions_of(topic))
                search = partial(reader.spans, self._topic, numbers, is_pruned=topic in _PRUNED)
                if topic == HEARTBEATS.name and isinstance(start, int):
                    spans = heartbeat_spans(config, start, search, partial(reader.get, self._topic))
                else:
                    spans = search(start)
        self.positions = {p: first for p, (first, _) in spans.items()}
        self._ends: dict[int, float] = {p: end for p, (_, end) in spans.items()}
        self._consumer: AssignedConsumer | None = None
        self._fetch: Callable[[float], list[Message]]
        if via is not None:
            self._fetch = via.follow(self._topic, self.positions).read
            return
        tuning = _TUNING | clients.in_batches(delay_s) if delay_s else _TUNING
        tuning = tuning | clients.LONG_FETCHES if long_fetches else tuning
        self._consumer = AssignedConsumer(config, tuning, self._where)
        self._fetch = self._consumer.read
        self._consumer.assign(
            [TopicPartition(self._topic, p, at) for p, at in self.positions.items()]
        )

    @property
    def caught_up(self) -> bool:
        """Whether everything was read that the topic held when this was created."""
        return all(self.positions[p] >= end for p, end in self._ends.items())

    def read(self, timeout_s: float) -> list[Message]:
        """New messages, in order for each partition; waits up to ``timeout_s`` for the first."""
        if self._watch is not None and self._watch.is_replaced():
            self._begin_again()
        if self._via is not None and self._consumer is not None and self.caught_up:
            self._move(self._consumer, self._via)
        good: list[Message] = []
        for message in self._fetch(timeout_s):
            error = message.error()
            partition, offset = message.partition(), message.offset()
            if self._repeated and self._is_repeated(message):
                continue
            if error is None:
                good.append(message)
                self.positions[partition or 0] = (offset or 0) + 1
            elif error.code() == KafkaError._PARTITION_EOF:
                self.positions[partition or 0] = max(self.positions[partition or 0], offset or 0)
                if self._ends[partition or 0] == math.inf:
                    self._ends[partition or 0] = offset or 0
            elif not is_retryable(error):
                problem = to_headwater(error, self._where)
                if self._watch is None or not isinstance(problem, TopicMismatch):
                    raise problem
        return good

    def share(self, via: SharedConsumer) -> None:
        """Replace its own consumer with ``via``, once it has caught up and that one fetches all
        partitions. So no record waits for the change, and its backlog delays no other topic.
        """
        self._via = via

    def _move(self, own: AssignedConsumer, via: SharedConsumer) -> None:
        if self._next is None:
            self._next = via.follow(self._topic, self.positions)
        elif not self._next.unfetched:
            starts = {place.partition: place.offset for place in self._next.places}
            self._repeated = {p: at for p, at in self.positions.items() if at > starts[p]}
            self._fetch, self._consumer, self._next = self._next.read, None, None
            own.close()

    def _is_repeated(self, message: Message) -> bool:
        if message.error() is not None or (end := self._repeated.get(message.partition())) is None:
            return False
        if offset_of(message) + 1 >= end:
            del self._repeated[message.partition()]
        return offset_of(message) < end

    def _begin_again(self) -> None:
        log.warning("%s was created again; reading it from its beginning", self._topic)
        self.generation += 1
        self.positions.update(dict.fromkeys(self.positions, 0))
        self._ends = dict.fromkeys(self._ends, math.inf)
        self._next, self._repeated = None, {}
        if self._consumer is not None:
            self._consumer.replace([TopicPartition(self._topic, p, 0) for p in self.positions])
        elif self._via is not None:
            self._fetch = self._via.follow(self._topic, self.positions).read

    def read_all(self) -> Iterator[Message]:
        """Everything that the topic held when this was created. Raises :class:`Unavailable` if the
        brokers stop answering.
        """
        deadline = time.monotonic() + self._timeout_s
        while not self.caught_up:
            batch = self.read(0.05)
            if batch:
                deadline = time.monotonic() + self._timeout_s
                yield from batch
            elif time.monotonic() > deadline:
                raise Unavailable(f"{self._where}: no answer in {self._timeout_s:g} s; try again")

    def close(self) -> None:
        """Close its own clients."""
        if self._watch is not None:
            self._watch.close()
        if self._consumer is not None:
            self._consumer.close()


class FleetProducer:
    """Writes the fleet's records. Thread-safe. ``linger_ms`` is how long a record may wait to be
    sent in a batch.
    """

    def __init__(self, config: Config, *, linger_ms: int = 0) -> None:
        self._config = config
        self._timeout_s = config.send_timeout.total_seconds()
        self._producer = clients.LastingProducer(config, linger_ms=linger_ms)
        self.clock = ClockGuard(config, self._producer)
        self._looked_up_s = -math.inf

    def send(
        self,
        topic: str,
        key: str,
        record: Encodable | None,
        *,
        by: str = "",
        headers: Headers = None,
        partition: int | None = None,
        at: int = 0,
    ) -> DeliveryReport:
        """Send a record, or a tombstone for None, without waiting. ``by`` selects the partition if
        the key does not; a topic that is not the fleet's needs ``partition``. ``at`` is its time in
        ms since 1970, if that is not now.
        """
        sent = DeliveryReport(f"writing to {topic}")
        value = None
        if isinstance(record, FleetRecord):
            value, added = record.to_message()
            headers = [*dict(headers or ()).items(), *added]
        elif record is not None:
            value = record.encode()
        partition = partition_for(topic, by or key) if partition is None else partition
        name = self._config.topic(topic)
        options = {k: v for k, v in (("headers", headers), ("timestamp", at)) if v}
        produce = partial(self._producer.produce, name, value, key.encode(), partition, sent)
        try:
            with mapped(sent.doing):
                produce(**options)
        except TopicMismatch:
            # The client remembers for minutes that a topic was missing.
            if time.monotonic() < self._looked_up_s + _LOOK_UP_EVERY_S:
                raise
            self._looked_up_s = time.monotonic()
            with mapped(sent.doing):
                self._producer.list_topics(name, timeout=_LOOK_UP_S)
                produce(**options)
        return sent

    def settle(self, *sents: DeliveryReport, timeout_s: float = math.inf) -> None:
        """Wait until these are acknowledged. Raises their error, or :class:`Unavailable`."""
        timeout_s = min(timeout_s, self._timeout_s)
        deadline = time.monotonic() + timeout_s
        while not all(sent.done for sent in sents):
            self._producer.flush(_STEP_S)  # no record lingers while a caller waits
            if time.monotonic() > deadline:
                raise Unavailable(f"no acknowledgement in {timeout_s:.3g} s; try again")
        for sent in sents:
            if sent.error is not None:
                self._producer.check_rights()
                raise sent.error

    def put(self, topic: str, key: str, record: Encodable | None, *, by: str = "") -> int:
        """Send a record, wait until it is acknowledged, and return its offset."""
        sent = self.send(topic, key, record, by=by)
        self.settle(sent)
        return sent.offset

    def warm(self, *topics: str) -> None:
        """Look up the leaders of topics in advance, for a fast first record."""
        for topic in topics:
            with mapped(f"asking for the leaders of {topic}"):
                self._producer.list_topics(self._config.topic(topic), timeout=self._timeout_s)

    def poll(self) -> None:
        """Handle delivery reports."""
        self._producer.poll(0)

    def close(self, timeout_s: float = math.inf) -> None:
        """Flush for a few seconds at most, and disconnect."""
        with closing(self._producer):
            self._producer.flush(min(self._timeout_s, timeout_s, 5.0))

    def disconnect(self) -> None:
        """End the producer's threads and connections."""
        self._producer.close()


def decoded(cls: Any, message: Message) -> Any | None:
    """The record in a message; None for a tombstone or, with a warning, for a record that this
    release cannot decode: one bad record must not stop every reader.
    """
    value = message.value()
    if value is None:
        return None
    try:
        return cls.decode(value, headers_of(message).get(FIELDS_HEADER))
    except (UndecodableRecord, UnsupportedFormat) as error:
        log.warning("%s[%s] offset %s: %s", message.topic(), message.partition(),
                    message.offset(), error)  # fmt: skip
        return None
