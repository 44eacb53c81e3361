"""Records for a user's topics: their partitions, and what a broker and a Harness refuse."""

import secrets
import zlib
from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import NewTopic

import headwater
from headwater.kafka import clients
from headwater.log.chain import partition_of
from headwater.testing import Harness
from tests.support.clusters import fresh_config
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka

PARTITIONS = 7
KEYS = [b"", *(f"customer-{number}".encode() for number in range(12))]


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, lease="30s")


@pytest.fixture
def topic(config):
    name = f"{config.prefix}out-{secrets.token_hex(3)}"
    admin = clients.admin(config)
    admin.create_topics([NewTopic(name, PARTITIONS, 1)])[name].result()
    return name


def partitions_of_keys(hw, topic, keys):
    """Send a record for each key, and read where they are."""
    with hw.transaction() as tx:
        for key in keys:
            tx.send(topic, b"value", key)
    found = {}
    settings = {"bootstrap.servers": hw.config.bootstrap_servers, "group.id": topic}
    with closing(Consumer(settings | {"enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition(topic, number, 0) for number in range(PARTITIONS)])

        def has_all():
            records = consumer.consume(len(keys), 0.1)
            found.update((each.key(), each.partition()) for each in records if not each.error())
            return len(found) == len(keys)

        eventually(has_all, 60, "all records are read")
    return found


def test_a_key_goes_to_the_partition_that_java_chooses(hw, topic):
    found = partitions_of_keys(hw, topic, [None, *KEYS])
    del found[None]
    assert found == {key: partition_of(key, PARTITIONS) for key in KEYS}


def test_a_partitioner_that_the_user_sets_wins(config, topic):
    with headwater.connect(config.with_(kafka={"partitioner": "consistent"})) as hw:
        found = partitions_of_keys(hw, topic, KEYS)
    assert found == {key: zlib.crc32(key) % PARTITIONS for key in KEYS}


def outcome(hw, topic, value, **options):
    """Class and text of the error of a transaction that sends a record; None if it commits."""
    try:
        with hw.transaction() as tx:
            tx.send(topic, value, **options)
    except headwater.HeadwaterError as error:
        return type(error), str(error)
    return None


@pytest.mark.parametrize(
    ("largest", "options"),
    [
        (999_964, {}),
        (999_961, {"key": "éa"}),
        (999_830, {"headers": [("a" * 63, b"c" * 64), ("ab", None)]}),
        (989_891, {"headers": {"a" * 64: b"c" * 10_000, "é": ""}}),
    ],
)
def test_a_harness_refuses_a_large_record_where_kafka_does(hw, topic, largest, options):
    with Harness() as harness:
        for size in (largest, largest + 1):
            value = secrets.token_bytes(size)
            real = outcome(hw, topic, value, **options)
            assert (real is None) == (size == largest)
            assert outcome(harness.hw, topic, value, **options) == real
