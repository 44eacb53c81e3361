"""One consumer for several topics, whose readers may be in different threads.

A consumer costs a connection to each broker and one to its group's coordinator, a thread for each
of them, and fetches even while nothing is written.
"""

from __future__ import annotations

import logging
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Any

from confluent_kafka import KafkaError, Message, TopicPartition

from headwater.concurrency.locks import SafeCondition, SafeEvent
from headwater.concurrency.loops import End, LoopThreads
from headwater.config import Config
from headwater.errors import HeadwaterError, RetryableError
from headwater.kafka.consume.assigned import AssignedConsumer
from headwater.kafka.errors import mapped

log = logging.getLogger("headwater.kafka")

_POLL_S = 0.2
_QUEUED_BYTES = 16 << 20
_MESSAGE_BYTES = 300
"""About the memory of a message besides its value."""
_DOING = "following topics"


class TopicQueue:
    """The messages of one topic that were fetched and not read yet, ends and errors included."""

    def __init__(self, places: list[TopicPartition]) -> None:
        self.places = places
        self.unfetched: set[int | None] = {place.partition for place in places}
        """The partitions of which neither a record nor the end has come."""
        self.size_bytes = 0
        self._batches: deque[tuple[list[Message], int]] = deque()
        self._changed = SafeCondition()
        self._error: HeadwaterError | None = None

    def put(self, batch: list[Message]) -> None:
        """Add messages."""
        size_bytes = sum(map(len, batch)) + _MESSAGE_BYTES * len(batch)
        if self.unfetched:
            self.unfetched -= {each.partition() for each in batch if _was_fetched(each)}
        with self._changed:
            self._batches.append((batch, size_bytes))
            self.size_bytes += size_bytes
            self._changed.notify()

    def fail(self, error: HeadwaterError) -> None:
        """Let every read raise ``error``."""
        with self._changed:
            self._error = error
            self._changed.notify()

    def read(self, timeout_s: float, enough: int = 2000) -> list[Message]:
        """The oldest messages; waits up to ``timeout_s`` for the first."""
        found: list[Message] = []
        with self._changed:
            if timeout_s > 0 and not self._batches and self._error is None:
                self._changed.wait(timeout_s)
            if self._error is not None:
                raise self._error.with_traceback(None)
            while self._batches and len(found) < enough:
                batch, size_bytes = self._batches.popleft()
                self.size_bytes -= size_bytes
                found += batch
        return found


def _was_fetched(message: Message) -> bool:
    error = message.error()
    return error is None or error.code() == KafkaError._PARTITION_EOF


class SharedConsumer:
    """Fills a queue for each topic, from :meth:`start` until :meth:`close`. A topic is paused while
    its queue is full, so a slow reader delays no other. Only its own thread calls the consumer.
    """

    def __init__(
        self, config: Config, tuning: dict[str, Any], queued_bytes: int = _QUEUED_BYTES
    ) -> None:
        self.arrived = SafeEvent()
        """Set whenever a queue gets messages or an error."""
        self.overrides: Callable[[], dict[str, Any]] = lambda: {}  # noqa: PIE807
        """Returns what is added to the tuning for now. Each change costs a new client."""
        self._config = config
        self._tuning = tuning
        self._queued_bytes = queued_bytes
        self._queues: dict[str, TopicQueue] = {}
        self._assigned: dict[str, TopicQueue] = {}
        self._paused: set[str] = set()
        self._error: HeadwaterError | None = None
        self._loops = LoopThreads()

    def follow(self, topic: str, starts: Mapping[int, int]) -> TopicQueue:
        """Read a topic from these offsets of its partitions on. Each topic has one reader: an
        earlier queue of the topic gets no more messages.
        """
        places = [TopicPartition(topic, partition, at) for partition, at in starts.items()]
        queue = self._queues[topic] = TopicQueue(places)
        if self._error is not None:
            queue.fail(self._error)
        return queue

    def start(self) -> None:
        """Connect. A topic that is added later waits for the fetch before it."""
        # No restart: only the consumer knows the positions, so a new one would repeat records.
        self._loops.start("topics", self._run, End(self._fail))

    def close(self) -> None:
        """Disconnect."""
        self._loops.stop(None)

    def _run(self, stop: threading.Event) -> None:
        with closing(AssignedConsumer(self._config, self._tuning, _DOING)) as consumer:
            while not stop.is_set():
                self._poll(consumer)

    def _fail(self, error: HeadwaterError) -> None:
        self._error = error
        for queue in self._queues.copy().values():
            queue.fail(error)
        self.arrived.set()

    def _poll(self, consumer: AssignedConsumer) -> None:
        queues = self._queues.copy()
        try:
            with mapped(_DOING):
                self._adjust(consumer, queues)
            client = consumer.client
            consumer.retune(self._tuning | self.overrides())
            messages = consumer.read(_POLL_S)
        except RetryableError as error:
            log.warning("%s; retrying", error)
            self._loops.stopping.wait(_POLL_S)
            return
        if consumer.client is not client:
            self._paused.clear()
        batches: defaultdict[str | None, list[Message]] = defaultdict(list)
        for message in messages:
            batches[message.topic()].append(message)
        for topic, batch in batches.items():
            # Without a topic, these are errors of the consumer itself.
            for queue in [queues[topic]] if topic else queues.values():
                queue.put(batch)
        if messages:
            self.arrived.set()

    def _adjust(self, consumer: AssignedConsumer, queues: Mapping[str, TopicQueue]) -> None:
        if new := {t: queue for t, queue in queues.items() if self._assigned.get(t) is not queue}:
            places = [place for queue in new.values() for place in queue.places]
            if new.keys().isdisjoint(self._assigned):
                consumer.add(places)
            else:
                consumer.replace(places)
                self._paused.clear()
            self._assigned |= new
        for topic, queue in queues.items():
            if topic not in self._paused and queue.size_bytes > self._queued_bytes:
                consumer.client.pause(queue.places)
                self._paused.add(topic)
            elif topic in self._paused and queue.size_bytes <= self._queued_bytes // 2:
                consumer.client.resume(queue.places)
                self._paused.remove(topic)
