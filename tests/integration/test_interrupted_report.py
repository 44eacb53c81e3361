"""A signal's exception in place of a delivery report, with the real client."""

import base64
from contextlib import nullcontext

import pytest

from headwater.kafka import clients
from headwater.kafka.produce.checked_producer import CheckedProducer
from headwater.kafka.topics.setup import connect_topics
from tests.support.clusters import fresh_config

pytestmark = pytest.mark.kafka


@pytest.mark.parametrize("key", [None, base64.b64encode(bytes(range(32))).decode()])
def test_a_partition_takes_records_while_the_traceback_is_kept(headwater_kafka, monkeypatch, key):
    def interrupted(*_):
        with nullcontext():  # as the lock there, it attaches the frames to the exception
            raise KeyboardInterrupt

    connect_topics(config := fresh_config(headwater_kafka, partitions=1, encryption_key=key))
    producer, offsets = clients.producer(config), []
    record = (
        config.topic("events"),
        b"value",
        b"a",
        0,
        lambda _, sent: offsets.append(sent.offset()),
    )
    with monkeypatch.context() as patch:
        patch.setattr(CheckedProducer, "_probed", interrupted)
        producer.produce(*record)
    with pytest.raises(KeyboardInterrupt) as kept:
        producer.poll(30)
    producer.produce(*record)
    assert (producer.flush(20), offsets, kept.type) == (0, [1], KeyboardInterrupt)
