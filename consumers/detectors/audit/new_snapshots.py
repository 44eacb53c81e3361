"""Checks snapshots as they are written, so that damaged ones are found at once."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable
from functools import partial

from confluent_kafka import KafkaError, Message, TopicPartition

from headwater.kafka import clients
from headwater.kafka.consume.assigned import AssignedConsumer
from headwater.kafka.consume.reader import OUT_OF_RANGE
from headwater.kafka.errors import is_retryable, to_headwater
from headwater.log.snapshots.chunks import is_chunk_key
from headwater.recovery import Recovery

from ..state_corruption import agent_of, validate_snapshot

log = logging.getLogger("headwater.detectors")

_BATCH = 200
_SHARE = 0.1
_SAVED_S = 2.0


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
        self._budget_s = _SAVED_S
        self._paid_s = time.monotonic()
        self.grown: set[int] = set()
        """Partitions that had new records. The caller removes them."""
        self.checked = 0
        self.skipped = 0

    def follow(self, partitions: Iterable[int]) -> None:
        """Follow these partitions, new ones from their ends."""
        wanted = frozenset(partitions)
        if wanted == self._partitions:
            return
        topic = self._recovery.points.topic("snapshots")
        places = [TopicPartition(self._topic, p, topic.range(p)[1]) for p in sorted(wanted)]
        self._consumer.assign(places)
        self._partitions = wanted

    def read(self, timeout_s: float) -> list[tuple[str, str, str]]:
        """Agent, snapshot and problem of each damaged snapshot among the new ones."""
        if not self._partitions:
            time.sleep(timeout_s)
            return []
        messages = self._consumer.read(timeout_s, _BATCH)
        started = time.monotonic()
        self._budget_s = min(_SAVED_S, self._budget_s + _SHARE * (started - self._paid_s))
        broken = [found for m in messages if (found := self._check(m)) is not None]
        self._paid_s = time.monotonic()
        self._budget_s -= self._paid_s - started
        return broken

    def _check(self, message: Message) -> tuple[str, str, str] | None:
        error, key, value = message.error(), message.key(), message.value()
        if error is not None:
            if error.code() in OUT_OF_RANGE:  # the client has stopped fetching this partition
                self._partitions = frozenset()
            elif not is_retryable(error) and error.code() != KafkaError._PARTITION_EOF:
                raise to_headwater(error, "following snapshots")
            return None
        self.grown.add(message.partition() or 0)
        if key is None or value is None or key.startswith(b"!") or is_chunk_key(key):
            return None
        if self._budget_s <= 0:
            self.skipped += 1
            return None
        self.checked += 1
        partition = message.partition() or 0
        why = validate_snapshot(value, partial(self._recovery.fetch, partition))
        return (agent_of(key), key.decode(errors="replace"), why) if why else None

    def close(self) -> None:
        """Close the consumer."""
        self._consumer.close()
