"""Checks snapshots as they are written, so that damaged ones are found at once."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable
from functools import partial
from typing import NamedTuple

from confluent_kafka import KafkaError, Message, TopicPartition

from headwater.kafka import clients
from headwater.kafka.consume.assigned import AssignedConsumer
from headwater.kafka.consume.reader import OUT_OF_RANGE
from headwater.kafka.errors import is_retryable, to_headwater
from headwater.log.snapshots.chunks import is_chunk_key
from headwater.recovery import Recovery

from ..state_corruption import agent_of, validate_snapshot

log = logging.getLogger("headwater.detectors")

_BATCH_RECORDS = 200
_TIME_SHARE = 0.1
_MOST_BUDGET_S = 2.0
"""The most time for checks that can be saved up while there are no new snapshots."""


class DamagedSnapshot(NamedTuple):
    """A record of the snapshots topic that is invalid, and what is wrong with it."""

    agent_id: str
    key: str
    problem: str


class NewSnapshotChecker:
    """Checks new records in some partitions of snapshots. For one thread.

    It uses at most a tenth of the time. Further snapshots are counted in ``skipped``; the regular
    audit checks them later.
    """

    def __init__(self, recovery: Recovery) -> None:
        self._recovery = recovery
        self._topic = recovery.config.topic("snapshots")
        tuning = clients.FOLLOWING | clients.LONG_FETCHES
        self._consumer = AssignedConsumer(recovery.config, tuning, "following snapshots")
        self._partitions: frozenset[int] = frozenset()
        self._budget_s = _MOST_BUDGET_S
        """The time that is left for checks. It grows by `_TIME_SHARE` of the time between them."""
        self._checked_s = time.monotonic()
        self.grown: set[int] = set()
        """Partitions that had new records, so their index has changes to audit. The caller removes
        them.
        """
        self.checked = 0
        self.skipped = 0

    def follow(self, partitions: Iterable[int]) -> None:
        """Follow these partitions. After any change of the set, all begin at their ends."""
        wanted = frozenset(partitions)
        if wanted == self._partitions:
            return
        topic = self._recovery.points.topic("snapshots")
        ends = []
        for partition in sorted(wanted):
            _, end = topic.range(partition)
            ends.append(TopicPartition(self._topic, partition, end))
        self._consumer.assign(ends)
        self._partitions = wanted

    def read(self, timeout_s: float) -> list[DamagedSnapshot]:
        """Wait for new snapshots, and return the damaged ones."""
        if not self._partitions:
            time.sleep(timeout_s)
            return []
        messages = self._consumer.read(timeout_s, _BATCH_RECORDS)
        started_s = time.monotonic()
        earned_s = _TIME_SHARE * (started_s - self._checked_s)
        self._budget_s = min(_MOST_BUDGET_S, self._budget_s + earned_s)
        damaged = []
        for message in messages:
            if (error := message.error()) is not None:
                self._handle_error(error)
            elif (snapshot := self._check(message)) is not None:
                damaged.append(snapshot)
        self._checked_s = time.monotonic()
        self._budget_s -= self._checked_s - started_s
        return damaged

    def _handle_error(self, error: KafkaError) -> None:
        if error.code() in OUT_OF_RANGE:
            # The client has stopped fetching this partition. The next `follow` assigns it again.
            self._partitions = frozenset()
        elif not is_retryable(error) and error.code() != KafkaError._PARTITION_EOF:
            raise to_headwater(error, "following snapshots")

    def _check(self, message: Message) -> DamagedSnapshot | None:
        partition = message.partition() or 0
        self.grown.add(partition)
        key, value = message.key(), message.value()
        if key is None or value is None:
            return None
        if key.startswith(b"!") or is_chunk_key(key):
            return None  # no snapshot, or a chunk, which is checked with its snapshot
        if self._budget_s <= 0:
            self.skipped += 1
            return None
        self.checked += 1
        problem = validate_snapshot(value, partial(self._recovery.fetch, partition))
        if not problem:
            return None
        return DamagedSnapshot(agent_of(key), key.decode(errors="replace"), problem)

    def close(self) -> None:
        """Close the consumer."""
        self._consumer.close()
