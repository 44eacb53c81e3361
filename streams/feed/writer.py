"""Writes one partition of a feed's topic, in transactions."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.kafka.produce.writer import TransactionalWriter, take_over_id
from headwater.kafka.topics.acls import feed_group

from .topic import FeedTopic

FILLER_KEY = b"!erasure"
"""The key of a tombstone that means nothing. No agent has such an id."""
_IDLE_S = 20.0
"""A producer that is unused for so long is closed, since its threads cost most of an idle feed."""


class PartitionWriter:
    """Takes over the partition's transactional id at once, which fences the former writer and
    aborts its open transaction.

    Versions never fall, even for consumers of uncommitted records, if each row was read after
    :meth:`take_over`: a former writer has read its rows earlier, and can add none now. So after any
    error, close the writer and drop the rows.
    """

    def __init__(self, config: Config, topic: FeedTopic, partition: int) -> None:
        self._topic, self._partition = topic, partition
        self._name = f"{feed_group(config, topic.name)}-{partition}"
        self._interval_s = config.erase_step_ms / 2000
        self._filler_s = math.inf
        # An empty partition needs no filler. The time of the last record survives restarts.
        if (written_ms := topic.last_written_ms(partition)) is not None:
            age_s = max(0, wall_ms() - written_ms) / 1000
            self._filler_s = time.monotonic() + self._interval_s - age_s
        self._writer: TransactionalWriter | None = None
        self._used_s = time.monotonic()
        self.take_over()

    def take_over(self) -> None:
        """Call this before the rows for :meth:`write` are read."""
        if self._writer is None:
            topic = self._topic
            doing = f"writing to {topic.name}"
            self._writer = take_over_id(topic.config, self._name, topic.name, doing)
            self._used_s = time.monotonic()

    def write(self, records: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Commit keys and values."""
        assert self._writer is not None, "take_over() comes first"
        headers = list(self._topic.headers.items())
        with self._writer.transaction():
            for key, value in records:
                self._writer.put(self._topic.name, self._partition, key, value, headers=headers)
        self._used_s = time.monotonic()
        self._filler_s = self._used_s + self._interval_s

    def tend(self) -> None:
        """Call this regularly, while no rows wait for :meth:`write`."""
        # Brokers compact only closed segments, and close one only when a record arrives. Without
        # the filler, an idle partition would keep an erased agent's rows.
        if time.monotonic() >= self._filler_s:
            self.take_over()
            self.write([(FILLER_KEY, None)])
        elif time.monotonic() - self._used_s >= _IDLE_S:
            self.close()

    def close(self) -> None:
        """Abort what is open, and disconnect."""
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.close()
