"""Searches by time while deleted records are still in a partition's segments.

The broker may find nothing for the times of those records, and before, until it removes the file.
"""

import time
from contextlib import closing
from datetime import UTC, datetime

import pytest
from confluent_kafka.admin import NewTopic

import headwater
from consumers.retention import Retention
from consumers.retention.kafka import RetentionClient
from headwater.concurrency.clock import wall_ms
from headwater.fleet.clients import FleetProducer
from headwater.fleet.failures.audit import audit, read_audit
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader
from headwater.kafka.offsets import delete_before
from headwater.kafka.topics.setup import connect_fleet
from tests.integration.test_no_harm import compact, write
from tests.support.clusters import fresh_config
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka

SEGMENT_MS = 100


@pytest.fixture
def config(headwater_kafka):
    topics = {f"{name}.segment.ms": str(SEGMENT_MS) for name in ("events", "audit")}
    return fresh_config(headwater_kafka, profile="default", partitions=1, topics=topics)


@pytest.fixture
def hw(config):
    with headwater.connect(config) as client:
        yield client


@pytest.fixture
def broker(hw):
    with closing(RetentionClient(hw.config)) as broker:
        yield broker


def write_and_delete(broker, config, topic, write_one):
    """Write "old" and "new" into separate segments, and delete "old". Returns the next offset."""
    write_one("old")
    first = broker.offsets.upper_ends(topic, [0])[0]
    time.sleep(2 * SEGMENT_MS / 1000)
    write_one("new")
    if topic == "events":
        compact(config)
    delete_before(clients.admin(config), config.topic(topic), {0: first}, 30)
    return first


@pytest.fixture
def began_ms():
    return wall_ms() - 1


@pytest.fixture
def first(hw, broker, began_ms):
    return write_and_delete(broker, hw.config, "events", lambda text: write(hw, "a", text=text))


def test_an_old_time_does_not_give_the_newest_state(hw, began_ms, first):
    with pytest.raises(headwater.PointNotFound):
        hw.at("a", datetime.fromtimestamp(began_ms / 1000, UTC))
    assert hw.at("a", datetime.now(UTC)).state.messages == ["old", "new"]


def test_retention_keeps_the_history_after_an_earlier_prune(config, broker, first):
    with closing(Retention(config, 1)) as retention:
        retention.run(wall_ms())
    assert broker.offsets.firsts("events", [0]) == {0: first}


def test_events_since_a_time_begin_at_the_first_that_is_kept(broker, began_ms, first):
    assert broker.events_since([0], began_ms) == {0: first}
    assert broker.events_since([0], wall_ms() + 1) == broker.offsets.upper_ends("events", [0])


def test_the_audit_is_read_from_an_old_time(config, broker, began_ms):
    def write_one(text):
        sender.settle(audit(sender, "test", "agent.restarted", "agent:a", message=text))

    connect_fleet(config)
    with closing(FleetProducer(config)) as sender:
        write_and_delete(broker, config, "audit", write_one)
    assert [each.message for each in read_audit(config, began_ms)] == ["new"]
    assert list(read_audit(config, wall_ms())) == []


@pytest.mark.parametrize("aborted", [0, 10])
def test_the_first_kept_record_is_found_if_timestamps_are_out_of_order(config, aborted):
    """A segment ends before a record that is more than SEGMENT_MS later than its first."""
    segments = [0, 90, 10, 20], [200, 30, 290, 15], [400, 60, 15, 5, 15, 15, 15]
    base_ms = wall_ms() + 600_000  # later than the markers of transactions
    times = [base_ms + each for segment in segments for each in segment]
    topic, admin = config.topic("tickets"), clients.admin(config)
    new = NewTopic(topic, 1, config={"segment.ms": str(SEGMENT_MS)})
    admin.create_topics([new])[topic].result()
    producer = clients.producer(config, transactional_id=topic)
    producer.init_transactions(60)
    for written, finish in (
        (times, producer.commit_transaction),
        ([base_ms - 1] * aborted, producer.abort_transaction),
    ):
        producer.begin_transaction()
        for time_ms in written:
            producer.produce(topic, b"", timestamp=time_ms)
            assert producer.flush(60) == 0
        finish(60)
    with closing(Reader(config, clients.POINT_READS)) as reader:
        last = len(times) + aborted
        eventually(lambda: reader.end(topic, 0) > last, 60, "the transactions have ended")
        for first in range(len(times) + 1):
            delete_before(admin, topic, {0: first}, 30)
            for time_ms in sorted(set(times)):
                later = (at for at in range(first, len(times)) if times[at] > time_ms)
                assert reader.first_kept_after(topic, 0, time_ms) == next(later, None), first
