"""Encryption in Kafka: what brokers hold, and what happens while a key is missing."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import timedelta

import pytest
from confluent_kafka import TopicPartition

import headwater
from consumers.retention import Retention, RetentionPolicy
from consumers.strategies.state_corruption import StateCorruptionStrategy
from headwater import STRONG, ConfigError, KeyUnavailable
from headwater.concurrency.clock import wall_ms
from headwater.encryption import DataKey, keyring, keyring_of, new_key
from headwater.encryption.records import RecordSealer, data_key_of, record_place
from headwater.fleet.records import FailureType, RecoveryStatus
from headwater.kafka import clients
from headwater.kafka.consume.assigned import AssignedConsumer
from headwater.kafka.consume.reader import Reader
from headwater.kafka.encryption import data_keys as module
from headwater.kafka.encryption.data_keys import (
    check_keys,
    data_keys,
    discard_key,
    read_keys,
    rotate_keys,
)
from headwater.kafka.encryption.encrypted_clients import DAMAGED
from headwater.kafka.produce.writer import Writer
from headwater.kafka.topics.setup import connect_fleet, connect_topics
from streams.snapshots import Compactor, Timing
from tests.support.clusters import fresh_config
from tests.support.healing import Detector, failure, healing
from tests.support.processes import eventually
from tests.support.stored import assert_verified, command

pytestmark = pytest.mark.kafka


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(keyring, "RETRY_S", 0)
    monkeypatch.setattr("headwater.kafka.encryption.key_cache.RETRY_S", 0)


@pytest.fixture
def plain(headwater_kafka):
    return fresh_config(headwater_kafka, partitions=1, profile="default")


@pytest.fixture
def config(plain):
    made = plain.with_(encryption_key=new_key())
    connect_topics(made)
    return made


def records(config, topic, partition=0):
    with closing(Reader(config, clients.SCANS)) as reader:
        return [m for batch in reader.scan(config.topic(topic), partition, None) for m in batch]


def put(config, topic, value, key=b"k", partition=0, **options):
    with closing(Writer(clients.producer(config), 30)) as writer:
        writer.put(config.topic(topic), partition, key, value, **options)
        writer.settle()


def say(config, text):
    with headwater.connect(config) as hw, hw.agent("ada") as agent:
        with agent.change(level=STRONG) as state:
            state.messages.append(text)
        return list(agent.state.messages)


def lagging(config, file):
    """A process with the key in a file, and others, whose first master key it lacks."""
    file.write_text(config.encryption_key)
    behind = config.with_(encryption_key=file, node_id="behind")
    ahead = config.with_(encryption_key=f"{new_key()},{config.encryption_key}")
    connect_topics(behind)
    return behind, ahead


@contextmanager
def compacting(config):
    compactor, stop = Compactor(config, timing=Timing(commit_s=0.05)), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(compactor.run, stop)
        try:
            yield compactor
        finally:
            stop.set()
            running.result()


def test_values_and_headers_with_content_are_ciphertext_bound_to_their_place(config, plain):
    headers = [("step", b"1"), ("headwater.failure", b"canary")]
    put(config, "events", b"canary" * 1000, headers=headers)
    put(config, "index", None)
    (stored,) = records(plain, "events")
    assert (b"canary" in stored.value(), stored.headers()) == (False, headers[:1])
    assert len(stored.value()) < 500
    assert records(plain, "index")[0].value() is None
    put(plain, "events", stored.value(), key=b"other")
    put(plain, "snapshots", stored.value())
    put(plain, "events", b"plain")
    own, moved, old = records(config, "events")
    assert (own.value(), own.headers(), old.value()) == (b"canary" * 1000, headers, b"plain")
    assert moved.value() == records(config, "snapshots")[0].value() == DAMAGED + stored.value()


def test_an_installation_turns_it_on_and_then_refuses_a_missing_or_wrong_key(plain):
    config = plain.with_(encryption_key=new_key())
    with headwater.connect(plain) as hw, hw.agent("ada") as agent:
        with agent.change(level=STRONG) as state:
            state.messages.append("before")
        with pytest.raises(ConfigError, match="in use by here"):
            connect_topics(config)
    assert say(config, "canary") == ["before", "canary"]
    assert not any(b"canary" in each.value() for each in records(plain, "events"))
    with pytest.raises(KeyUnavailable, match="set HEADWATER_ENCRYPTION_KEY"):
        headwater.connect(plain).open()
    with pytest.raises(KeyUnavailable, match=keyring_of(config).master_ids()[0]):
        headwater.connect(plain, encryption_key=new_key()).open()
    assert len(records(plain, "keys")) == 1


@pytest.mark.long
def test_it_is_turned_on_without_a_stop_by_processes_that_first_only_decrypt(plain):
    key = new_key()
    with headwater.connect(plain) as hw, hw.agent("bob"):
        say(plain.with_(encryption_key=f"decrypt-only:{key}", node_id="second"), "one")
        assert list(hw.get("ada").state.messages) == ["one"]
    say(plain.with_(encryption_key=key), "two")
    assert say(plain.with_(encryption_key=f"decrypt-only:{key}"), "3") == ["one", "two", "3"]


@pytest.mark.long
def test_of_two_first_processes_with_different_keys_one_is_refused(plain, monkeypatch):
    winner, loser = (plain.with_(encryption_key=new_key()) for _ in range(2))
    mark = module.mark_encrypted

    def overtaken(config, key_id):
        if config.encryption_key == loser.encryption_key:
            connect_topics(winner)
        mark(config, key_id)

    monkeypatch.setattr(module, "mark_encrypted", overtaken)
    with pytest.raises(KeyUnavailable):
        connect_topics(loser)
    assert len(records(plain, "keys")) == 2
    assert [each.generation for each in rotate_keys(winner)] == [1, 2]


@pytest.mark.long
def test_no_new_key_is_made_when_the_topic_has_lost_its_keys(plain):
    connect_topics(plain)
    module.mark_encrypted(plain, DataKey().id)
    with pytest.raises(KeyUnavailable, match="lacks the data key"):
        connect_topics(plain.with_(encryption_key=new_key()))
    assert records(plain, "keys") == []


@pytest.mark.long
def test_rotation_changes_no_record_and_frees_the_old_master_key(config, plain, monkeypatch):
    say(config, "one")
    before = [each.value() for each in records(plain, "events")]
    new = config.with_(encryption_key=new_key())
    both = config.with_(encryption_key=f"{new.encryption_key},{config.encryption_key}")
    with pytest.raises(KeyUnavailable):
        rotate_keys(new)
    rotate_keys(config)
    write = module._write
    with monkeypatch.context() as patch:  # as if killed after its first record
        patch.setattr(module, "_write", lambda config, keys: write(config, keys[:1]))
        rotate_keys(both)
    assert len({each.key.master for each in check_keys(both)}) == 2
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(rotate_keys, [both, both]))
    assert [each.value() for each in records(plain, "events")] == before
    assert say(new, "two") == ["one", "two"]
    assert data_key_of(records(plain, "events")[-1].value()) == read_keys(new)[-1].key.id
    with pytest.raises(KeyUnavailable):
        check_keys(config)


@pytest.mark.long
def test_a_running_writer_moves_to_the_new_data_key(config, plain, tmp_path):
    behind, ahead = lagging(config, tmp_path / "keys")
    (tmp_path / "keys").write_text(ahead.encryption_key)
    newest = rotate_keys(ahead)[-1].key.id
    data_keys(behind)._due_s = 0

    def has_moved():
        return data_key_of(data_keys(behind).sealer().seal(b"", b"")) == newest

    eventually(has_moved, 60, "it writes under the new key")


def test_a_consumer_waits_at_a_record_without_key_and_passes_over_none(config, tmp_path):
    behind, ahead = lagging(config, tmp_path / "keys")
    rotate_keys(ahead)
    for number, writer in enumerate([config, config, ahead, config]):
        put(writer, "heartbeats", b"%d" % number)
    place, seen = TopicPartition(config.topic("heartbeats"), 0, 0), []

    def read(until):
        def is_reached():
            seen.extend("end" if m.error() else m.value() for m in consumer.read(0.05))
            return until()

        eventually(is_reached, 60, "the consumer gets there")

    with closing(AssignedConsumer(behind, clients.FOLLOWING, "testing")) as consumer:
        consumer.assign([place])
        read(lambda: consumer.client.held)
        assert seen == [b"0", b"1"]
        consumer.replace()
        read(lambda: consumer.client.held)
        with pytest.raises(KeyUnavailable, match="offset 2"):
            records(behind, "heartbeats")
        consumer.client.pause([place])
        consumer.client.resume([place])
        (tmp_path / "keys").write_text(ahead.encryption_key)
        read(lambda: "end" in seen)
    assert seen == [b"0", b"1", b"2", b"3", "end"]


def test_a_consumer_that_unsubscribes_waits_for_no_key(config):
    with closing(clients.consumer(config, clients.FOLLOWING)) as consumer:
        consumer.held["topic", 0] = 0, "no key"
        consumer.unsubscribe()
        consumer.check_keys("topic", [0])


@pytest.mark.long
def test_a_record_under_an_unknown_data_key_is_damaged_only_once_that_is_discarded(config, plain):
    foreign = DataKey()
    put(plain, "events", RecordSealer(foreign).seal(b"x", record_place("events", 0, b"k")))
    with pytest.raises(KeyUnavailable, match=foreign.id.hex()):
        records(config, "events")
    with pytest.raises(ConfigError, match="exists"):
        discard_key(config, read_keys(config)[0].key.id)
    discard_key(config, foreign.id)
    assert records(config, "events")[0].value().startswith(DAMAGED)
    assert len(rotate_keys(config)) == 2


@pytest.mark.long
def test_a_missing_key_repairs_rewinds_and_deletes_nothing(config, plain, tmp_path, caplog):
    connect_fleet(config)
    behind, ahead = lagging(config, tmp_path / "keys")
    behind = behind.with_(read_timeout="3s")
    say(config, "one")
    policy = RetentionPolicy(history=timedelta(0), grace=timedelta(0))
    with (
        compacting(behind),
        healing(behind, StateCorruptionStrategy()),
        headwater.connect(behind) as hw,
        closing(Retention(behind, 1, policy)) as retention,
        closing(Detector(config)) as detector,
    ):
        eventually(lambda: records(config, "snapshots"), 60, "there is a snapshot")
        rotate_keys(ahead)
        say(ahead, "two")
        eventually(lambda: "events[0] offset" in caplog.text, 60, "the compactor waits")
        before = [each.offset() for each in records(plain, "events")]
        for call in (
            hw.get,
            hw.recover,
            hw.repair,
            hw.delete,
            lambda id_: hw.agent(id_).__enter__(),
        ):
            with pytest.raises(KeyUnavailable):
                call("ada")
        with pytest.raises(KeyUnavailable):
            retention.run(wall_ms() + 3_600_000)
        detector.report(corrupt := failure(FailureType.STATE_CORRUPTION, "agent:ada"))
        assert detector.ended(corrupt, 120).status is not RecoveryStatus.SUCCEEDED
        assert [each.offset() for each in records(plain, "events")] == before
        assert records(plain, "dead-letters") == []
        assert all(each.value() for each in records(plain, "snapshots"))
        (tmp_path / "keys").write_text(ahead.encryption_key)
        assert list(hw.get("ada").state.messages) == ["one", "two"]
        eventually(lambda: hw.snapshots("ada")[0].version == 2, 60, "the compactor continues")
        assert_verified(hw)


@pytest.mark.long
def test_commands_rotate_and_name_a_missing_or_wrong_key(config, monkeypatch):
    def run(key, *words):
        monkeypatch.setenv("HEADWATER_ENCRYPTION_KEY", key)
        done = command(config, *words)
        assert not any(each in done.stdout + done.stderr for each in (old, new))
        return done

    def finding(key):
        findings = json.loads(run(key, "doctor", "--json").stdout)["findings"]
        return next((f["level"], f["message"]) for f in findings if f["check"] == "encryption")

    old, new = config.encryption_key, new_key()
    say(config, "one")
    assert finding("")[0] == "problem"
    assert "add that key" in finding(new)[1]
    assert "set HEADWATER_ENCRYPTION_KEY" in run("", "show", "ada").stderr
    assert run(f"{new},{old}", "encryption", "rotate").returncode == 0
    assert finding(new)[0] == "ok"
    assert "one" in run(new, "show", "ada").stdout
    assert "keys" in run(new, "topics", "plan").stdout
