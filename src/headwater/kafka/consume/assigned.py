"""A consumer that follows partitions for long, without a group."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from confluent_kafka import Consumer, Message, TopicPartition

from headwater.config import Config
from headwater.kafka import clients
from headwater.kafka.consume.reader import BATCH, read_batch
from headwater.kafka.errors import mapped


class AssignedConsumer:
    """Reads the partitions that it is assigned. A ``client`` that is stranded is replaced by one
    that continues at its positions. ``doing`` begins its errors. For one thread.
    """

    def __init__(self, config: Config, tuning: dict[str, Any], doing: str) -> None:
        self._config, self._tuning, self._doing = config, tuning, doing
        self._starts: list[TopicPartition] = []
        self._stranded = clients.stranded_check(config)
        self.client: Consumer = clients.consumer(config, tuning)

    def assign(self, starts: Sequence[TopicPartition]) -> None:
        """Read from these offsets, and no other partitions."""
        with mapped(self._doing):
            self.client.assign(list(starts))
        self._starts = list(starts)

    def add(self, starts: Sequence[TopicPartition]) -> None:
        """Read further partitions."""
        with mapped(self._doing):
            self.client.incremental_assign(list(starts))
        self._starts += starts

    def remove(self, topic: str, partition: int) -> None:
        """Stop reading a partition."""
        with mapped(self._doing):
            self.client.incremental_unassign([TopicPartition(topic, partition)])
        self._starts = [e for e in self._starts if (e.topic, e.partition) != (topic, partition)]

    def read(self, timeout_s: float, most: int = BATCH) -> list[Message]:
        """As :func:`read_batch`."""
        messages = read_batch(self.client, timeout_s, self._doing, most)
        if messages and messages[0].error() is None:
            self._stranded.reset()
        elif not messages and self._stranded.finds(self.client):
            self.replace()
        return messages

    def missing_key(self) -> str:
        """Why a partition waits for a key; empty if none does. Any thread may call this."""
        held = getattr(self.client, "held", {})  # only with encryption
        return next((reason for _, reason in list(held.values())), "")

    def replace(self, anew: Sequence[TopicPartition] = ()) -> None:
        """Continue with a new client; in the topics of ``anew``, at these offsets."""
        old, topics = self.client, {place.topic for place in anew}
        with mapped(self._doing):
            reached = zip(self._starts, old.position(self._starts), strict=True)
            starts = [start if place.offset < 0 else place for start, place in reached]
            starts = [*(start for start in starts if start.topic not in topics), *anew]
            self.client = clients.consumer(self._config, self._tuning)
            # Or the first fetch lacks the topics that the client has yet to look up.
            search = clients.leader_search(self._config, self.client)
            for topic in sorted({start.topic for start in starts}):
                if not search.known.is_cut_off:
                    search.ask(topic)
            self.assign(starts)
            old.close()

    def retune(self, tuning: dict[str, Any]) -> None:
        """Continue with a new client, if these are other settings."""
        if tuning != self._tuning:
            self._tuning = tuning
            self.replace()

    def close(self) -> None:
        """Disconnect."""
        self._stranded.reset()
        self.client.close()
