"""A broker that stops answering while its connections stay open, as on a suspended machine."""

from __future__ import annotations

import time

import pytest
from confluent_kafka import KafkaError, Message

from headwater.kafka.topics.setup import connect_topics
from headwater.producer.publish.publisher import Publisher
from tests.support.clusters import Kafka, fresh_config, ours

pytestmark = [pytest.mark.kafka, pytest.mark.fault, pytest.mark.timeout(120)]

ALONE_S = 1.5
"""The publisher writes to one broker for so long: then it sends that one its metadata requests."""


@pytest.mark.long
def test_a_change_reaches_the_successor_of_a_frozen_leader(headwater_kafka_cluster: Kafka) -> None:
    """Another broker leads after half a second; the change must not wait until it times out."""
    cluster = ours(headwater_kafka_cluster)
    config = fresh_config(cluster)
    connect_topics(config)
    publisher = Publisher(config)
    errors: list[KafkaError | None] = []

    def delivered(error: KafkaError | None, _: Message) -> None:
        errors.append(error)

    def write() -> None:
        count = len(errors)
        publisher.send(0, b"key", b"value", delivered)
        assert publisher.wait(lambda: len(errors) > count, config.send_timeout.total_seconds() + 5)

    topic = config.topic("events")
    until = time.monotonic() + ALONE_S
    while time.monotonic() < until:
        write()
    leader = publisher._producer.list_topics(topic, timeout=10).topics[topic].partitions[0].leader
    cluster.pause(leader)
    try:
        write()
    finally:
        cluster.resume(leader)
        publisher.close(1)
    assert set(errors) == {None}
