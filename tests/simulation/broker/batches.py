"""What a producer keeps of its messages until it reports them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from confluent_kafka import KafkaError, Message

from tests.simulation import kernel
from tests.simulation.broker.partition import Partition

OnDelivery = Callable[[KafkaError | None, Message], object]


class Sent:
    """A message between produce() and its delivery report."""

    __slots__ = ("at", "headers", "key", "on_delivery", "size", "timestamp_ms", "value")

    def __init__(
        self, value: bytes | None, key: bytes | None, on_delivery: OnDelivery | None,
        timestamp_ms: int, headers: Any,
    ) -> None:  # fmt: skip
        self.value, self.key, self.on_delivery = value, key, on_delivery
        self.timestamp_ms, self.headers = timestamp_ms, headers
        self.at = kernel.sim.now
        self.size = len(value or b"") + len(key or b"")


class Batch:
    """Messages that are sent together, and sent again together."""

    __slots__ = ("messages", "node", "reported_at", "sequence")

    def __init__(self, messages: list[Sent]) -> None:
        self.messages = messages
        self.sequence = -1
        self.node = 0
        self.reported_at = 0.0


class Line:
    """The messages of one partition, in their order: in flight, to be sent again, and queued."""

    __slots__ = (
        "gap", "in_flight", "partition", "queue", "registered", "registering", "retries",
        "sequence", "stored", "wake_at",
    )  # fmt: skip

    def __init__(self, partition: Partition) -> None:
        self.partition = partition
        self.queue: deque[Sent] = deque()
        self.retries: list[Batch] = []
        self.in_flight: list[Batch] = []
        self.sequence = 0
        self.stored = -1
        """The highest sequence number of an acknowledged batch."""
        self.gap = False
        """Whether messages were purged that had their sequence numbers."""
        self.registering = self.registered = False
        """Whether the coordinator knows that the transaction writes here."""
        self.wake_at = kernel.FOREVER_S
