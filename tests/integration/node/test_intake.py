"""Sources on real nodes and a real broker."""

import json
import threading
import time
from contextlib import closing, contextmanager
from datetime import UTC, datetime

import pytest
from click.testing import CliRunner
from confluent_kafka import TopicPartition
from confluent_kafka.admin import NewTopic

import headwater
from headwater import AgentNotFound, HostedAgent, Source, Wait
from headwater.cli import cli
from headwater.fleet.processes import read_processes
from headwater.kafka import clients
from headwater.kafka.offsets import delete_before
from headwater.kafka.topics.acls import source_group
from headwater.kafka.topics.identity import id_by_full_name
from headwater.kafka.topics.setup import connect_fleet
from headwater.node.hosted import kind_of
from headwater.node.monitoring.metrics import NodeMetrics
from headwater.node.node import Node, NodeSettings
from headwater.node.sources import intake
from headwater.process.supervise import child_environment
from headwater.recovery.history.replaced import read_letters
from tests.support.clusters import fresh_config
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def hw(headwater_kafka):
    config = fresh_config(
        headwater_kafka, profile="default", partitions=1, lease="30s", max_inbox_messages=20
    )
    connect_fleet(config)
    with headwater.connect(config) as client:
        yield client


class Tickets:
    """A topic of its own, and a kind that reads it. Agents' ids begin with the kind's name."""

    def __init__(self, hw, name):
        self.hw, self.name, self.topic = hw, name, f"app.{hw.config.prefix}{name}"
        self.admin, self.producer = clients.admin(hw.config), clients.producer(hw.config)
        self.is_taking = threading.Event()
        self.is_taking.set()

    def create(self, partitions=1, config=None):
        topic = NewTopic(self.topic, partitions, config=config or {})
        self.admin.create_topics([topic])[self.topic].result()
        until(lambda: id_by_full_name(self.admin, self.hw.config, self.topic), "it exists")
        self.producer = clients.producer(self.hw.config)

    def write(self, agent, *values, partition=0, producer=None, **options):
        producer = self.producer if producer is None else producer
        for value in values:
            encoded = value if isinstance(value, bytes) else json.dumps(value).encode()
            producer.produce(self.topic, encoded, f"{self.name}-{agent}", partition, **options)
        assert producer.flush(60) == 0

    def kind(self, name=None, former=(), **options):
        def step(_, agent):
            if not self.is_taking.is_set():
                return Wait("never")
            with agent.change() as state:
                state.messages.extend(each.payload for each in state.inbox.take())
            return Wait("*")

        fields = {"sources": [Source(self.topic, **options)], "step": step, "former_kinds": former}
        return type(name or self.name, (HostedAgent,), fields)

    def taken(self, agent):
        try:
            return list(self.hw.recover(f"{self.name}-{agent}").state.messages)
        except AgentNotFound:
            return []

    def await_taken(self, agent, values):
        until(lambda: len(self.taken(agent)) >= len(values), f"{agent} takes {values}")
        assert self.taken(agent) == list(values)

    def group(self):
        name = source_group(self.hw.config, self.name, self.topic)
        return closing(clients.consumer(self.hw.config, {}, group_id=name))

    def committed(self):
        with self.group() as consumer:
            return consumer.committed([TopicPartition(self.topic, 0)], 60)[0].offset

    def letters(self):
        return [each for each in read_letters(self.hw._recovery) if each.topic == self.topic]

    def alerts(self):
        processes = (e.process for e in read_processes(self.hw.config) if e.node_id == self.name)
        found = [each for process in processes for each in process.conditions or ()]
        return {each.name: each.message for each in found if self.topic in each.component}


@pytest.fixture
def tickets(hw, request):
    return Tickets(hw, f"Desk{request.node.location[1]}")


@contextmanager
def node(hw, cls, name="", **settings):
    kind = kind_of(cls)
    config = hw.config.with_(node_id=name or kind.name)
    running = Node(config, {kind.name: kind}, NodeSettings(replicas=0, **settings))
    running.start()
    try:
        yield running
    finally:
        running.drain("the test has ended")
    assert running.fault is None


def until(condition, what):
    eventually(condition, 90, what, step_s=0.1)


def metric(running, name):
    families = NodeMetrics("n", running.host, running.fleet, running.intakes).metrics()
    return [value for each in families if each.name == name for _, _, value in each.samples]


def test_committed_records_arrive_once_and_bad_ones_are_dead_letters(hw, tickets):
    tickets.create()
    writer = clients.producer(hw.config, transactional_id=tickets.topic)
    writer.init_transactions(60)
    tickets.write("a", 1, b"{", 2)
    for value, end in (("aborted", writer.abort_transaction), (3, writer.commit_transaction)):
        writer.begin_transaction()
        tickets.write("a", value, producer=writer)
        end(60)
    with node(hw, tickets.kind()) as running:
        tickets.await_taken("a", [1, 2, 3])
        until(lambda: metric(running, "source_lag_records") == [0], "no lag is left")
        until(lambda: metric(running, "source_records") == [3], "the records are counted")
        until(lambda: metric(running, "source_dead_letters") == [1], "the letter is counted")
        until(lambda: "SourceDeadLetters" in tickets.alerts(), "the alert fires")
        until(lambda: tickets.committed() == 7, "all is committed")
    place, env = f"{tickets.topic}[0]@1", child_environment(hw.config, "cli") | {"COLUMNS": "300"}
    assert place in CliRunner().invoke(cli, ["dead-letters"], env=env).output
    shown = CliRunner().invoke(cli, ["dead-letters", "show", place], env=env)
    assert "it cannot be decoded" in shown.output
    assert CliRunner().invoke(cli, ["dead-letters", "show", "0@1"], env=env).exit_code == 3

    with tickets.group() as consumer:  # a replay
        consumer.commit(offsets=[TopicPartition(tickets.topic, 0, 0)], asynchronous=False)
    tickets.write("a", 4)
    with node(hw, tickets.kind()):
        tickets.await_taken("a", [1, 2, 3, 4])


@pytest.mark.long
def test_a_full_inbox_pauses_its_partition_and_no_other(hw, tickets, monkeypatch):
    monkeypatch.setattr(intake, "BLOCKED_S", 0.0)
    tickets.create(2)
    tickets.is_taking.clear()
    tickets.write("a", *range(900))
    with node(hw, tickets.kind()) as running:
        until(lambda: tickets.committed() == 20, "the inbox is full")
        tickets.write("b", "other", partition=1)
        until(lambda: sorted(metric(running, "source_lag_records")) == [0, 880], "b is served")
        (reader,) = running.intakes
        assert sum(len(each.letters) for each in list(reader._by_agent.values())) < 700
        until(lambda: "[0]@20 waits for room" in tickets.alerts().get("SourceBlocked", ""), "alert")
        tickets.is_taking.set()
        hw.wake(f"{tickets.name}-a")
        tickets.await_taken("a", range(900))


@pytest.mark.long
def test_no_more_agents_are_started_than_the_nodes_take(hw, tickets, monkeypatch):
    monkeypatch.setattr(intake, "MOST_PENDING", 3)
    tickets.create()
    tickets.write(0, "first")
    with node(hw, tickets.kind(), max_agents=1, sleep_after_s=None) as running:
        tickets.await_taken(0, ["first"])
        for number in range(1, 40):
            tickets.write(number, "first")
        tickets.write(0, "second")
        tickets.await_taken(0, ["first", "second"])
        assert len(list(hw.agents(kind=tickets.name))) < 40
        running.host.max_agents = 0
        tickets.await_taken(39, ["first"])


@pytest.mark.long
def test_no_more_agents_are_started_while_many_wait_for_a_limit(hw, tickets, monkeypatch):
    monkeypatch.setattr(intake, "MOST_QUEUED", 2)
    kind, model = tickets.kind(), headwater.Limit(tickets.name, concurrency=1)

    def step(self, agent, take=kind.step):
        with model:
            return take(self, agent)

    kind.step = step
    tickets.create()
    with node(hw, kind) as running:
        with model.using(hw):
            for name in "ab":
                tickets.write(name, 1)
            slots = running.host.slots
            until(lambda: sum(s.awaits_limit for s in list(slots.values())) == 2, "both wait")
            tickets.write("c", 1)
            tickets.write("a", 2)
            until(lambda: len(hw.inbox(f"{tickets.name}-a")) == 2, "a known agent is served")
            assert sorted(hw.agents(kind=tickets.name)) == [f"{tickets.name}-{n}" for n in "ab"]
        tickets.await_taken("c", [1])


def test_a_decoder_that_cannot_reach_its_service_loses_nothing(hw, tickets):
    refusals = []

    def decode(value):
        if value == b"2" and len(refusals) < 3:
            refusals.append(value)
            raise ValueError from ConnectionRefusedError()
        return int(value)

    tickets.create()
    tickets.write("a", 1, 2, 3)
    with node(hw, tickets.kind(decode=decode)):
        tickets.await_taken("a", [1, 2, 3])
    assert (len(refusals), tickets.letters()) == (3, [])


@pytest.mark.long
def test_a_missing_topic_is_awaited_and_a_new_one_is_read_from_its_start(hw, tickets, monkeypatch):
    monkeypatch.setattr(intake, "BLOCKED_S", 0.0)
    with node(hw, tickets.kind()):
        until(lambda: "does not exist" in tickets.alerts().get("SourceBlocked", ""), "the alert")
        tickets.create()
        tickets.write("a", 1, 2)
        tickets.await_taken("a", [1, 2])
        tickets.admin.delete_topics([tickets.topic])[tickets.topic].result()
        tickets.create()
        tickets.write("a", 3, 4, 5)
        tickets.await_taken("a", [1, 2, 3, 4, 5])
        until(lambda: list(tickets.alerts()) == ["SourceRewound"], "the alert changes")


def test_a_source_takes_the_kept_records_if_its_time_is_in_a_deleted_segment(hw, tickets):
    tickets.create(config={"segment.ms": "1000"})
    since = datetime.fromtimestamp(time.time() - 60, UTC)
    tickets.write("a", "deleted", timestamp=round(since.timestamp() * 1000) + 1000)
    tickets.write("a", 1)
    delete_before(tickets.admin, tickets.topic, {0: 1}, 30)
    with node(hw, tickets.kind(since=since)):
        tickets.await_taken("a", [1])


@pytest.mark.long
def test_a_source_begins_at_its_time_and_a_renamed_kind_where_the_former_ended(hw, tickets):
    tickets.create()
    since = datetime.fromtimestamp(time.time() - 60, UTC)
    tickets.write("a", "old", timestamp=round(since.timestamp() * 1000) - 1000)
    tickets.write("a", 1)
    with node(hw, tickets.kind(since=since)) as running:
        tickets.await_taken("a", [1])
        until(lambda: tickets.committed() == 2, "it is committed")
        assert metric(running, "source_skipped") == [0]  # it was not even read
    tickets.write("a", 2)
    with node(hw, tickets.kind("Renamed", former=[tickets.name]), tickets.name):
        tickets.await_taken("a", [1, 2])


def test_records_that_kafka_deleted_unread_are_reported(hw, tickets):
    tickets.create()
    tickets.write("a", 0, 1, 2, 3)
    with tickets.group() as consumer:
        consumer.commit(offsets=[TopicPartition(tickets.topic, 0, 1)], asynchronous=False)
    delete_before(tickets.admin, tickets.topic, {0: 3}, 60)
    with node(hw, tickets.kind()):
        tickets.await_taken("a", [3])
    assert {(each.offset, each.reason) for each in tickets.letters()} == {
        (1, "Kafka deleted the records of 2 offsets before they were read")
    }


@pytest.mark.long
def test_a_node_that_is_read_only_or_drains_leaves_its_partitions_to_the_others(hw, tickets):
    tickets.create(2)
    kind = tickets.kind()
    with node(hw, kind, "one") as one, node(hw, kind, "two") as two:
        readers = [*one.intakes, *two.intakes]
        until(lambda: [len(each.lags) for each in readers] == [1, 1], "they share the partitions")
        two.host.frozen_for.add("")
        until(lambda: [len(each.lags) for each in readers] == [2, 0], "one has both")
        tickets.write("a", 1)
        two.host.frozen_for.clear()
        tickets.await_taken("a", [1])
        one.host.draining = True
        until(lambda: [len(each.lags) for each in readers] == [0, 2], "two has both")
        one.host.draining = False
        tickets.write("a", 2)
        tickets.await_taken("a", [1, 2])
