"""A broker refuses a producer's first batch for a partition, and would accept the second."""

import random
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial

import pytest
from confluent_kafka import Consumer, TopicPartition

import headwater
from headwater.kafka import clients
from headwater.kafka.errors import UnprovenDelivery
from headwater.kafka.writer import Writer, take_over_id
from headwater.local import LocalKafka
from tests.support.refusing_relay import RefusingRelay

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def relay():
    relay = RefusingRelay()
    with LocalKafka(port=relay.broker, advertised=[relay.address]):
        yield relay


@pytest.fixture
def config(relay):
    config = headwater.Config(
        bootstrap_servers=relay.address,
        prefix=f"test-{secrets.token_hex(4)}.",
        partitions=1,
        lease="30s",
    )
    with headwater.connect(config) as hw:
        for each in ("order-1", "order-2"):
            with hw.agent(each) as agent:
                change(agent, "open")
    yield config
    assert relay.marker is None, "no batch was refused"


def change(agent, status):
    with agent.change() as state:
        state.status = status


def overlap(relay, marker, first, second):
    """Begin the second call while the refusal of the first is on its way."""
    relay.marker = marker
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(first)
        while relay.marker and not running.done():
            time.sleep(0.005)
        second()
        running.result()


def records_of(config, topic, partitions=1):
    settings = {"bootstrap.servers": config.bootstrap_servers, "group.id": "check"}
    with closing(Consumer(settings | {"enable.partition.eof": True})) as consumer:
        consumer.assign([TopicPartition(config.topic(topic), n, 0) for n in range(partitions)])
        found = []
        while partitions:
            message = consumer.poll(60)
            if message.error():
                partitions -= 1
            else:
                found.append(message)
        return found


@pytest.mark.parametrize("options", [{}, {"claim": None}], ids=["claimed", "unclaimed"])
def test_an_acknowledged_change_is_stored(relay, config, options):
    with headwater.connect(config) as hw:
        agents = hw.open("order-1", **options), hw.open("order-2", **options)
        overlap(relay, b"order-1", *(partial(change, each, "paid") for each in agents))
    with headwater.connect(config) as hw:
        assert [hw.get(f"order-{n}").state.status for n in (1, 2)] == ["paid", "paid"]


def test_an_acknowledged_large_change_is_readable(relay, config):
    text = random.Random(1).randbytes(1_500_000).hex()

    def store(agent):
        with agent.change() as state:
            state.data["text"] = text

    with headwater.connect(config) as hw:
        one, other = hw.open("order-1"), hw.open("order-2")
        overlap(relay, b"order-1", partial(store, one), partial(change, other, "paid"))
    with headwater.connect(config) as hw:
        assert hw.get("order-1").state.data["text"] == text


def test_a_started_agent_has_its_route(relay, config):
    with headwater.connect(config) as hw:
        overlap(relay, b"derived", *(partial(hw.start, f"job-{n}", kind="Job") for n in (1, 3)))
    assert {each.key() for each in records_of(config, "routes", 4)} >= {b"job-1", b"job-3"}


def put_two(relay, config, writer):
    relay.marker, topic = b"first", config.topic("dead-letters")
    writer.put(topic, 0, None, b"first")
    while relay.marker:
        writer.check()
        time.sleep(0.005)
    writer.put(topic, 0, None, b"second")


def test_a_writer_stores_its_records_in_order(relay, config):
    with closing(Writer(clients.producer(config), 60)) as writer:
        put_two(relay, config, writer)
        writer.settle()
    assert [each.value() for each in records_of(config, "dead-letters")] == [b"first", b"second"]


def test_a_transaction_commits_all_records_or_none(relay, config):
    with closing(take_over_id(config, config.prefix + "id", "events", "a test")) as writer:
        try:
            with writer.transaction():
                put_two(relay, config, writer)
        except UnprovenDelivery:
            expected = []
        else:  # the refusal came before the second batch was sent
            expected = [b"first", b"second"]
    assert [each.value() for each in records_of(config, "dead-letters")] == expected


def test_a_transaction_delivers_all_its_outputs(relay, config):
    outputs = [b"first", b"second"]
    unbatched = {"batch.num.messages": 1}
    with headwater.connect(config, kafka=unbatched) as hw:
        relay.marker = b"first"
        with hw.transaction() as tx:
            tx.change("order-1").status = "paid"
            for each in outputs:
                tx.send(config.topic("dead-letters"), each, partition=0)
        assert hw.get("order-1").state.status == "paid"
    assert [each.value() for each in records_of(config, "dead-letters")] == outputs


def test_a_delayed_commit_does_not_end_the_next_transaction(relay, config):
    topic = config.topic("dead-letters")
    with closing(take_over_id(config, config.prefix + "id", "events", "a test")) as writer:
        relay.delays_end = True
        with writer.transaction():
            writer.put(topic, 0, None, b"whole")
        with suppress(UnprovenDelivery):
            writer.begin()
            writer.put(topic, 0, None, b"half")
            writer.settle()
        relay.deliver_delayed()
    take_over_id(config, config.prefix + "id", "events", "a test").close()
    assert [each.value() for each in records_of(config, "dead-letters")] == [b"whole"]


def test_transactions_continue_after_a_resent_commit(relay, config):
    with headwater.connect(config) as hw:
        relay.delays_end = True
        for status in ("paid", "shipped"):
            with hw.transaction() as tx:
                tx.change("order-1").status = status
        assert (relay.delays_end, hw.get("order-1").state.status) == (False, "shipped")
