"""The saved positions of the audit's sweeps.

They are the committed offsets of the detectors' group in the topic ``index``. The metadata of each
offset has the whole position, as JSON.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from contextlib import closing, suppress

import msgspec
from confluent_kafka import Consumer, KafkaException, TopicPartition

from headwater.config import Config
from headwater.kafka import clients
from headwater.kafka.errors import mapped
from headwater.kafka.topics.acls import DETECTOR

from .index_cursors import SweepPosition

log = logging.getLogger("headwater.detectors")

SAVE_S = 5.0
"""The time between two saves."""


def load_sweeps(config: Config, partitions: Collection[int]) -> dict[int, SweepPosition]:
    """The saved positions of these partitions, as far as they have one. This call blocks, so it
    uses a consumer of its own.
    """
    sweeps: dict[int, SweepPosition] = {}
    wanted = [TopicPartition(config.topic("index"), partition) for partition in sorted(partitions)]
    if not wanted:
        return sweeps
    consumer = clients.consumer(config, {}, group_id=DETECTOR.group_id(config))
    with closing(consumer), mapped("reading the position of the audit"):
        for committed in consumer.committed(wanted, config.read_timeout.total_seconds()):
            if committed.error is not None:
                raise KafkaException(committed.error)
            metadata = committed.metadata or ""
            with suppress(msgspec.DecodeError):  # a partition without a commit has no metadata
                sweeps[committed.partition] = msgspec.json.decode(metadata, type=SweepPosition)
    return sweeps


class SweepSaver:
    """Commits positions without waiting: a lost commit only makes a successor repeat rounds."""

    def __init__(self, config: Config) -> None:
        self._topic = config.topic("index")
        self._saved: Mapping[int, SweepPosition] = {}

    def save(self, member: Consumer, sweeps: Mapping[int, SweepPosition]) -> None:
        """Commit the positions that have changed. ``member`` must have joined the group, or the
        brokers refuse the commit.
        """
        offsets = []
        for partition, sweep in sweeps.items():
            has_begun = bool(sweep.end)
            if has_begun and sweep != self._saved.get(partition):
                metadata = msgspec.json.encode(sweep).decode()
                offsets.append(TopicPartition(self._topic, partition, sweep.offset, metadata))
        try:
            if offsets:
                member.commit(offsets=offsets, asynchronous=True)
            self._saved = sweeps
        except KafkaException as error:
            log.info("the position of the audit is saved later: %s", error)
