"""Writes one partition of a feed's topic, in transactions."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.kafka.produce.writer import take_over_id
from headwater.kafka.topics.acls import feed_group

from .topic import FeedTopic

FILLER_KEY = b"!erasure"
"""The key of a tombstone that means nothing. No agent has such an id."""


class PartitionWriter:
    """Takes over the partition's transactional id, which fences its former writer.

    Versions never fall, even for consumers of uncommitted records, if each row was read after its
    writer was made: a former writer has read its rows earlier, and can add none now. So after any
    error, close the writer and drop the rows.
    """

    def __init__(self, config: Config, topic: FeedTopic, partition: int) -> None:
        self._topic, self._partition = topic, partition
        self._interval_s = config.erase_step_ms / 2000
        self._filler_s = math.inf
        # An empty partition needs no filler. The time of the last record survives restarts.
        if (written_ms := topic.last_written_ms(partition)) is not None:
            age_s = max(0, wall_ms() - written_ms) / 1000
            self._filler_s = time.monotonic() + self._interval_s - age_s
        name = f"{feed_group(config, topic.name)}-{partition}"
        self._writer = take_over_id(topic.config, name, topic.name, f"writing to {topic.name}")

    def write(self, records: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Commit keys and values."""
        headers = list(self._topic.headers.items())
        with self._writer.transaction():
            for key, value in records:
                self._writer.put(self._topic.name, self._partition, key, value, headers=headers)
        self._filler_s = time.monotonic() + self._interval_s

    def close_idle_segment(self) -> None:
        """Brokers compact only closed segments, and close one only when a record arrives. Without
        this, an idle partition would keep an erased agent's rows.
        """
        if time.monotonic() >= self._filler_s:
            self.write([(FILLER_KEY, None)])

    def close(self) -> None:
        """Abort what is open, and disconnect."""
        self._writer.close()
