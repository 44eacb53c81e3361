"""Reading partitions of a real Kafka: one, and several side by side."""

from __future__ import annotations

import os
import re
import threading
import time
from collections import defaultdict
from contextlib import closing
from datetime import timedelta

import pytest
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from headwater import Config, Unavailable
from headwater.errors import Unprovable
from headwater.kafka import clients
from headwater.kafka.consume.reader import LogEndsEarlier, Reader
from headwater.kafka.offsets import delete_before
from headwater.local import LocalKafka
from tests.support.clusters import fresh_config
from tests.support.proxy import Proxies

pytestmark = pytest.mark.kafka

PARTITIONS = 3


@pytest.fixture
def topic(config: Config, request: pytest.FixtureRequest) -> str:
    """A topic with ten records in each of three partitions."""
    name = config.prefix + re.sub(r"\W", "_", request.node.name)
    admin: AdminClient = clients.admin(config)
    admin.create_topics([NewTopic(name, PARTITIONS, 1)])[name].result(10)
    write(config, name, range(10))
    return name


def write(
    config: Config, topic: str, numbers: range, partitions: range = range(PARTITIONS)
) -> None:
    """The same records to each partition."""
    producer = clients.producer(config)
    for number in numbers:
        for partition in partitions:
            producer.produce(topic, str(number).encode(), None, partition)
    assert producer.flush(10) == 0


def read(
    reader: Reader, topic: str, spans: dict[int, tuple[int, int | None]]
) -> dict[int, list[int]]:
    """The numbers that were read of each partition; each must be told as complete, once."""
    found: defaultdict[int, list[int]] = defaultdict(list)
    complete: list[int] = []
    for partition, batch, done in reader.scan_many(topic, spans):
        assert partition not in complete
        found[partition] += [int(m.value() or b"") for m in batch]
        if done:
            complete.append(partition)
    assert sorted(complete) == sorted(spans)
    return {partition: found[partition] for partition in spans}


def test_several_partitions_are_read_side_by_side(config: Config, topic: str) -> None:
    """Each from where it is to begin, up to its end or to before an offset, and nothing twice."""
    reader = Reader(config, clients.SCANS_TO_THE_END)
    whole = list(range(10))
    assert read(reader, topic, {0: (0, None), 1: (4, None), 2: (2, 7)}) == {
        0: whole,
        1: whole[4:],
        2: whole[2:7],
    }
    assert read(reader, topic, {0: (10, None), 1: (3, 3), 2: (9, 10)}) == {0: [], 1: [], 2: [9]}
    assert read(reader, topic, {}) == {}
    # The reader is as good as new after one that was not read to its end.
    for _ in reader.scan_many(topic, {0: (0, None), 1: (0, None)}):
        break
    assert read(reader, topic, {2: (8, None)}) == {2: [8, 9]}
    assert [m.value() for batch in reader.scan(topic, 1, 8) for m in batch] == [b"8", b"9"]
    reader.close()


def test_what_is_not_there_yet_is_waited_for(config: Config, topic: str) -> None:
    """One partition grows to where it is to be read to while the others are complete."""
    reader = Reader(config, clients.SCANS_TO_THE_END)
    later = threading.Timer(0.5, write, (config, topic, range(10, 12), range(1, 2)))
    later.start()
    assert read(reader, topic, {0: (9, 10), 1: (9, 12), 2: (9, None)}) == {
        0: [9],
        1: [9, 10, 11],
        2: [9],
    }
    later.join()
    reader.close()


def test_what_was_deleted_is_not_passed_over(config: Config, topic: str) -> None:
    """An offset below the first that is left is an error, not a shorter answer."""
    delete_before(clients.admin(config), topic, {1: 5}, 10)
    reader = Reader(config, clients.SCANS_TO_THE_END)
    with pytest.raises(Unprovable):
        read(reader, topic, {0: (0, None), 1: (4, None)})
    assert read(reader, topic, {0: (8, None), 1: (5, None)}) == {0: [8, 9], 1: [5, 6, 7, 8, 9]}
    reader.close()


@pytest.mark.parametrize("offset", [4, 100], ids=["deleted", "past the end"])
@pytest.mark.parametrize("partition", [0, 1], ids=["another partition", "the same"])
def test_a_read_that_was_given_up_does_not_fail_the_next(config, topic, offset, partition):
    """The client keeps the error of an offset out of range when the assignment changes."""
    delete_before(clients.admin(config), topic, {1: 5}, 10)
    with closing(Reader(config, clients.SCANS_TO_THE_END)) as reader:
        reader.range(topic, 1)
        for _ in range(2):
            with closing(reader.scan(topic, 1, offset, offset + 1)) as given_up:
                next(given_up)
                time.sleep(0.3)
            assert read(reader, topic, {partition: (6, None)}) == {partition: [6, 7, 8, 9]}
        with pytest.raises(Unprovable if offset == 4 else LogEndsEarlier):
            reader.get_strict(topic, 1, offset)


def test_a_slow_consumer_is_not_a_silent_broker(config: Config, topic: str) -> None:
    """What is done with the records takes longer than a broker may take."""
    reader = Reader(config.with_(read_timeout=timedelta(seconds=0.5)), clients.SCANS_TO_THE_END)
    complete = 0
    for _, _, done in reader.scan_many(topic, dict.fromkeys(range(PARTITIONS), (0, None))):
        complete += done
        time.sleep(0.7)
    assert complete == PARTITIONS
    with pytest.raises(Unavailable, match="no answer"):
        read(reader, topic, {0: (9, 11)})
    reader.close()


def test_a_partition_that_grows_all_the_time_has_an_end(
    config: Config, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a while its end is asked for, and that is where reading stops."""
    monkeypatch.setattr("headwater.kafka.consume.scanner._BUSY_S", -1.0)
    reader = Reader(config, clients.SCANS_TO_THE_END)
    asked: list[int] = []

    def range_(topic: str, partition: int) -> tuple[int, int]:
        asked.append(partition)
        return 0, 6

    monkeypatch.setattr(reader, "range", range_)
    assert read(reader, topic, {0: (0, None), 1: (2, None)}) == {
        0: [0, 1, 2, 3, 4, 5],
        1: [2, 3, 4, 5],
    }
    assert sorted(asked) == [0, 1]
    reader.close()


@pytest.mark.long
def test_many_partitions_are_read_over_a_slow_line() -> None:
    """A fetch has a time limit, so none may bring as much as all partitions hold."""
    count, value = 12, os.urandom(250_000)
    with closing(Proxies()) as net, LocalKafka(**net.kafka(1)) as kafka:
        config = fresh_config(kafka, read_timeout=timedelta(seconds=5))
        slow = config.with_(kafka={"socket.timeout.ms": 1000})
        topic = config.topic("large")
        admin = clients.admin(config)
        admin.create_topics([NewTopic(topic, count, 1)])[topic].result(10)
        producer = clients.producer(config)
        for number in range(4 * count):
            producer.produce(topic, value, None, number % count)
        assert producer.flush(10) == 0
        net.bytes_per_s = 6e6
        reader = Reader(slow, clients.SCANS)
        found = [
            m
            for _, batch, _ in reader.scan_many(topic, dict.fromkeys(range(count), (0, 4)))
            for m in batch
        ]
        reader.close()
        assert len(found) == 4 * count


@pytest.mark.parametrize(
    ("wanted", "seeks"),
    [(range(510, 4010, 50), 1), (range(510, 4010, 300), 1), ([520, 800, 3700, 3900], 2)],
)
def test_a_pick_seeks_only_beyond_what_has_arrived(config, topic, monkeypatch, wanted, seeks):
    producer = clients.producer(config, linger_ms=5000, compression_type="none")
    for start in range(10, 4010, 500):  # a batch each, but the first is split
        for number in range(start, start + 500):
            producer.produce(topic, b"%d" % number, None, 0)
        assert producer.flush(10) == 0
    with closing(Reader(config, clients.POINT_READS)) as reader:
        scan, starts = reader.scan, []
        monkeypatch.setattr(reader, "scan", lambda *span: starts.append(span[2]) or scan(*span))
        found = [int(m.value()) for batch in reader.pick(topic, 0, wanted) for m in batch]
    assert found == list(wanted)
    assert len(starts) == seeks


def test_a_pick_leaves_out_deleted_records_and_those_beyond_the_end(config, topic):
    delete_before(clients.admin(config), topic, {0: 5}, 10)
    with closing(Reader(config, clients.POINT_READS)) as reader:
        batches = reader.pick(topic, 0, [1, 3, 5, 8, 1000])
        assert [int(m.value()) for batch in batches for m in batch] == [5, 8]
