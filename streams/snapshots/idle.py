"""Waits for the next event while the compactor has nothing to read.

The compactor's own consumer uses short fetches, because a takeover waits for the fetch in flight.
Those would be wasted in an idle installation. So that consumer is paused, and a second consumer
waits with long fetches.
"""

from __future__ import annotations

from collections.abc import Mapping

from confluent_kafka import KafkaError, TopicPartition

from headwater.config import Config
from headwater.kafka import clients
from headwater.kafka.consume.assigned import AssignedConsumer

QUIET_S = 0.7
"""The watch begins after so long without an event."""
_TUNING = clients.FOLLOWING | {"fetch.wait.max.ms": 1000, "fetch.message.max.bytes": 2048}


class EventWatch:
    """Notices that partitions of ``events`` have grown. It passes no record on. Not thread-safe."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._topic = config.topic("events")
        self._consumer: AssignedConsumer | None = None
        self.ends: Mapping[int, int] = {}
        """The watched partitions, each with its next offset."""
        self._unconfirmed: set[int] = set()
        """The watched partitions whose end the consumer has not reported yet."""

    @property
    def is_ready(self) -> bool:
        """Whether the watch has reached each partition's end. Its first fetch may omit some."""
        return bool(self.ends) and not self._unconfirmed

    def watch(self, ends: Mapping[int, int]) -> None:
        """Watch these partitions, and no others."""
        if self._consumer is None:
            self._consumer = AssignedConsumer(self._config, _TUNING, f"watching {self._topic}")
            # A topic that is assigned before it was asked for is looked up only a second later.
            clients.leader_search(self._config, self._consumer.client).ask(self._topic)
        self._consumer.assign([TopicPartition(self._topic, n, end) for n, end in ends.items()])
        self.ends = ends
        self._unconfirmed = set(ends)

    def wait(self, timeout_s: float) -> bool:
        """Wait up to ``timeout_s``. Returns whether a partition has grown, or cannot be read."""
        if self._consumer is None:
            return False
        for message in self._consumer.read(timeout_s):
            error = message.error()
            number = message.partition() or 0
            is_end = error is not None and error.code() == KafkaError._PARTITION_EOF
            if not is_end or message.offset() != self.ends.get(number):
                return True
            self._unconfirmed.discard(number)
        return False

    def close(self) -> None:
        """Disconnect."""
        if self._consumer is not None:
            self._consumer.close()
