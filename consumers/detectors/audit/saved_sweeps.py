"""The positions of the audit's sweeps, as the offsets of the detectors' group in ``index``."""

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


def load_sweeps(config: Config, partitions: Collection[int]) -> dict[int, SweepPosition]:
    """Those of these partitions that have one. Waits, and so has a consumer of its own."""
    found: dict[int, SweepPosition] = {}
    places = [TopicPartition(config.topic("index"), number) for number in sorted(partitions)]
    if not places:
        return found
    consumer = clients.consumer(config, {}, group_id=DETECTOR.group_id(config))
    with closing(consumer), mapped("reading the position of the audit"):
        for each in consumer.committed(places, config.read_timeout.total_seconds()):
            if each.error is not None:
                raise KafkaException(each.error)
            with suppress(msgspec.DecodeError):
                found[each.partition] = msgspec.json.decode(each.metadata or "", type=SweepPosition)
    return found


class SweepSaver:
    """Commits without waiting: a lost commit only makes a successor repeat some rounds."""

    def __init__(self, config: Config) -> None:
        self._topic = config.topic("index")
        self._saved: Mapping[int, SweepPosition] = {}

    def save(self, member: Consumer, sweeps: Mapping[int, SweepPosition]) -> None:
        """Commit the positions that have changed. Brokers accept that only from a ``member``."""
        places = [
            TopicPartition(self._topic, number, each.offset, msgspec.json.encode(each).decode())
            for number, each in sweeps.items()
            if each != self._saved.get(number) and each.end
        ]
        try:
            if places:
                member.commit(offsets=places, asynchronous=True)
            self._saved = sweeps
        except KafkaException as error:
            log.info("the position of the audit is saved later: %s", error)
