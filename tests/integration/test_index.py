"""Looking for one agent in the index of a real Kafka."""

from __future__ import annotations

import random
from contextlib import closing

import pytest
from confluent_kafka import TopicPartition

import headwater
from consumers.detectors.audit.new_snapshots import NewSnapshotChecker
from headwater import Config
from headwater.kafka import clients
from headwater.kafka.consume.assigned import AssignedConsumer
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.topics.setup import connect_topics
from headwater.log.skips import Skip, encode_skip
from headwater.log.snapshots.full_and_incremental import POSITION_KEY
from headwater.recovery import Failed, Recovered, Recovery, index
from headwater.recovery.index import IndexFollower
from headwater.recovery.verify import Verified, verify
from streams.snapshots.store import encode_position
from streams.snapshots.tracked import Position
from tests.support.clusters import Kafka, fresh_config
from tests.support.processes import eventually
from tests.support.stage import Stage, compacting

pytestmark = pytest.mark.kafka

AGENTS = [b"a", b"b", b"c", b"rare"]
RECORDS = 60


def write(config: Config, chance: random.Random) -> None:
    """Entries, deletions, positions and a few decisions to skip an event, as commits leave them."""
    producer = clients.producer(config)
    skips = 0
    for number in range(RECORDS):
        key = chance.choice(AGENTS[:3])
        value: bytes | None = b"%d" % number
        if number == 5:
            key = AGENTS[3]
        elif number % 4 == 0:
            position = Position(next_offset=number)
            key, value = POSITION_KEY, encode_position(0, position, "n", skips)
        elif chance.random() < 0.03:
            skips += 1
            skip = Skip(
                offset=number, digest=b"%032d" % number, reason="r", decided_by="d", decided_at=1
            )
            key, value = skip.key, encode_skip(skip)
        elif chance.random() < 0.1:
            value = None
        producer.produce(config.topic("index"), value, key, 0)
    assert producer.flush(10) == 0


@pytest.mark.parametrize("seed", range(6))
def test_one_agent_is_found_as_in_the_whole_index(
    headwater_kafka: Kafka, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """However far back its entry is, with the newest position and all decisions to skip."""
    config = fresh_config(headwater_kafka, partitions=1)
    connect_topics(config)
    write(config, random.Random(seed))
    pool = ReaderPool(config, clients.SCANS_TO_THE_END)
    whole = index.read_index(pool, 0)
    for first_look in (1, 7, 1000):
        monkeypatch.setattr(index, "_FIRST_LOOK", first_look)
        for key in (*AGENTS, b"missing"):
            found = index.read_entry(pool, 0, key)
            assert found.entries.get(key) == whole.entries.get(key)
            assert (found.next_offset, found.skips) == (whole.next_offset, whole.skips)
    pool.close()


def test_an_unreadable_entry_affects_no_other_agent(headwater_kafka: Kafka) -> None:
    """Its agent fails, with the reason, however many are read."""
    stage = Stage(fresh_config(headwater_kafka, partitions=1))
    with compacting(stage.config), closing(Recovery(stage.config, 1)) as recovery:
        stage.say("a", "1")
        stage.say("b", "1")
        stage.await_end()
        # Until then, a listing decodes the entries, and leaves out the unreadable one.
        eventually(lambda: recovery.lists(0) is not None, 60, "the lists are complete", 0.1)
    producer = clients.producer(stage.config)
    producer.produce(stage.config.topic("index"), b"rubbish", b"a", 0)
    assert producer.flush(10) == 0
    with headwater.connect(stage.config) as hw:
        failed, found = sorted(hw.recover_many(), key=lambda each: each.agent_id)
        assert isinstance(failed, Failed) and "headwater repair a" in str(failed.error)
        assert isinstance(found, Recovered) and found.version == 1
        assert list(hw.agents()) == ["a", "b"]
        verified = {each.agent_id: each for each in verify(hw._recovery)}
    whole, broken = verified["b"], verified["a"]
    assert isinstance(whole, Verified) and whole.ok
    assert isinstance(broken, Verified) and "recovery failed" in broken.problems[0]
    stage.close()


def test_a_follower_becomes_ready_while_the_index_keeps_growing(headwater_kafka):
    config = fresh_config(headwater_kafka, partitions=1)
    connect_topics(config)
    producer = clients.producer(config)

    def grow():
        producer.produce(config.topic("index"), None, b"a", 0)
        return producer.flush(30) == 0

    grow()
    with closing(
        IndexFollower(config, 1, set(), ReaderPool(config, clients.POINT_READS))
    ) as follower:
        eventually(lambda: grow() and follower._ready.is_set(), 30, "it has caught up")


def beyond_the_end(monkeypatch, topic):
    """The next read of a topic asks for an offset that the leader lacks, as a former one does."""
    read, waiting = AssignedConsumer.read, [topic]

    def read_far(consumer, *arguments):
        if waiting:
            consumer.assign([TopicPartition(waiting.pop(), 0, 1_000_000)])
        return read(consumer, *arguments)

    monkeypatch.setattr(AssignedConsumer, "read", read_far)
    return lambda: not waiting


def test_a_follower_continues_after_its_offset_was_out_of_range(headwater_kafka, monkeypatch):
    config = fresh_config(headwater_kafka, partitions=1)
    connect_topics(config)
    producer = clients.producer(config)

    def put(key):
        producer.produce(config.topic("index"), b"entry", key, 0)
        assert producer.flush(30) == 0

    put(b"a")
    with closing(
        IndexFollower(config, 1, set(), ReaderPool(config, clients.POINT_READS))
    ) as follower:
        assert b"a" in follower.partition(0).entries
        eventually(beyond_the_end(monkeypatch, config.topic("index")), 30, "it has asked")
        put(b"b")

        def has_both():
            entries = follower.partition(0).entries
            assert b"a" in entries
            return b"b" in entries

        eventually(has_both, 30, "it follows again")


def test_new_snapshots_are_checked_after_an_offset_was_out_of_range(headwater_kafka, monkeypatch):
    config = fresh_config(headwater_kafka, partitions=1)
    connect_topics(config)
    producer = clients.producer(config)
    with closing(Recovery(config, 1)) as recovery, closing(NewSnapshotChecker(recovery)) as checker:

        def finds_damage():
            checker.follow([0])
            producer.produce(config.topic("snapshots"), b"damaged", b"a\x001-1", 0)
            assert producer.flush(30) == 0
            return checker.read(0.1)

        beyond_the_end(monkeypatch, config.topic("snapshots"))
        eventually(finds_damage, 30, "it checks again")
