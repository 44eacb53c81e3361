"""A broker refuses a producer's first batch for a partition, and would accept the second. Also
other answers that librdkafka misreports.
"""

import random
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from functools import partial

import pytest
from confluent_kafka import Consumer, Message, TopicPartition

import headwater
from consumers.retention import Retention
from headwater.concurrency.clock import wall_ms
from headwater.fleet.clients import FleetProducer, partition_for
from headwater.fleet.records import RouteStatus
from headwater.fleet.routes.derivation import route_without_node
from headwater.kafka import clients
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.errors import NO_OFFSET, ResentEnd, UnprovenDelivery
from headwater.kafka.produce.delivery import DeliveryReport
from headwater.kafka.produce.writer import Writer, take_over_id
from headwater.local import LocalKafka
from headwater.log.checkpoints import state_key
from headwater.log.lifecycle.entry import LIFE_HEADER
from headwater.log.records import READERS
from streams.snapshots.store import take_over_and_write
from tests.support.fleet import await_compacted
from tests.support.refusing_relay import RefusingRelay
from tests.support.stage import compacting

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
    assert relay.hides_offset is None, "no offset was hidden"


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
        with suppress(ResentEnd):
            writer.begin()
            writer.put(topic, 0, None, b"half")
            writer.settle()
        relay.deliver_delayed()
    take_over_id(config, config.prefix + "id", "events", "a test").close()
    assert [each.value() for each in records_of(config, "dead-letters")] == [b"whole"]


@pytest.mark.long
def test_transactions_continue_after_a_resent_commit(relay, config):
    with headwater.connect(config) as hw:
        relay.delays_end = True
        for status in ("paid", "shipped"):
            with hw.transaction() as tx:
                tx.change("order-1").status = status
        assert (relay.delays_end, hw.get("order-1").state.status) == (False, "shipped")


@pytest.mark.parametrize(
    ("fault", "value"), [("fails_end", True), ("delays_end", True), ("hides_offset", b"decision")]
)
def test_an_operators_transaction_is_repeated_with_a_new_producer(relay, config, fault, value):
    setattr(relay, fault, value)
    take_over_and_write(config, 0, lambda store, _: store.put_dead_letter(b"decision"))
    assert not getattr(relay, fault)
    assert [each.value() for each in records_of(config, "dead-letters")] == [b"decision"]


def test_a_transaction_counts_once_after_a_failed_commit(relay, config):
    with headwater.connect(config) as hw:
        relay.fails_end = True
        with hw.transaction() as tx:
            tx.change("order-1").status = "paid"
        assert (relay.fails_end, hw.get("order-1").version) == (False, 2)


def test_the_compactor_commits_no_pointer_to_a_refused_snapshot(relay, config):
    relay.marker = b"order-1\0"
    with compacting(config.with_(kafka={"batch.num.messages": 1})):
        await_compacted(config, 1)
    stored = {each.offset(): each.key() for each in records_of(config, "snapshots")}
    with headwater.connect(config) as hw:
        for key in (b"order-1", b"order-2"):
            entry, _ = hw._recovery.lookup(0, key)
            assert [stored[each.offset][:7] for each in entry.snapshots] == [key]


@pytest.mark.long
def test_the_compactor_replaces_its_producer_after_a_resent_commit(relay, config):
    relay.delays_end = True
    with compacting(config):
        await_compacted(config, 1)
    assert (relay.delays_end, relay.begun_after_end) == (False, 0)


@pytest.mark.long
def test_retention_replaces_its_producer_after_a_resent_commit(relay, config):
    with headwater.connect(config) as hw:
        made = [hw.checkpoint(f"order-{n}", self_contained=True) for n in (1, 2)]
        with compacting(config):
            await_compacted(config, 1)
        with closing(Retention(config, 1)) as retention:
            relay.delays_end = True
            with suppress(ResentEnd):
                retention.run(wall_ms())
            retention.run(wall_ms())
    assert (relay.delays_end, relay.begun_after_end) == (False, 0)
    held = {each.key() for each in records_of(config, "checkpoints")}
    assert held >= {state_key(each.agent_id, each.checkpoint_id) for each in made}


def test_a_full_partition_does_not_look_empty(relay, config):
    end = len(records_of(config, "events"))
    with closing(ReaderPool(config, clients.SCANS)) as readers:
        relay.refuses_start = config.topic("events").encode()
        assert readers.topic("events").range(0) == (0, end)
    assert relay.refuses_start is None


@pytest.mark.parametrize("options", [{}, {"claim": None}], ids=["claimed", "unclaimed"])
@pytest.mark.long
def test_a_change_without_an_offset_counts_once(relay, config, options):
    with headwater.connect(config) as hw, hw.agent("order-1", **options) as agent:
        relay.hides_offset = b"paid"
        change(agent, "paid")
        assert agent.version == hw.get("order-1").version == 2


@pytest.mark.long
def test_a_part_without_an_offset_is_written_again(relay, config):
    text = random.Random(1).randbytes(1_500_000).hex()
    with headwater.connect(config) as hw, hw.agent("order-1") as agent:
        relay.hides_offset = b"order-1"
        with agent.change() as state:
            state.data["text"] = text
    with headwater.connect(config) as hw:
        assert hw.get("order-1").state.data["text"] == text


def test_a_read_sends_another_barrier_after_one_without_an_offset(relay, config):
    with headwater.connect(config) as hw, hw.agent("order-1", claim=None) as agent:
        relay.hides_offset = READERS.encode()
        assert not agent.refresh()


@pytest.mark.parametrize("marker", [b"job-1", b"derived"], ids=["change", "route"])
@pytest.mark.long
def test_a_start_settles_a_record_without_an_offset(relay, config, marker):
    with headwater.connect(config) as hw:
        relay.hides_offset = marker
        assert hw.start("job-1", kind="Job")
        assert hw.get("job-1").version == 1
    assert [each.key() for each in records_of(config, "routes", 4)] == [b"job-1"]


@pytest.mark.long
def test_a_life_note_without_an_offset_is_not_repeated(relay, config):
    with headwater.connect(config) as hw:
        relay.hides_offset = LIFE_HEADER.encode()
        hw._directory.set_labels("order-1", {"user": "ann"})
    notes = [m for m in records_of(config, "events") if LIFE_HEADER in dict(m.headers() or ())]
    assert len(notes) == 1


@pytest.mark.parametrize("is_overtaken", [False, True])
@pytest.mark.long
def test_a_lost_route_is_sent_again_unless_its_key_was_written(config, monkeypatch, is_overtaken):
    ours, newer = (route_without_node("job-1", "Job", RouteStatus.RUNNING, n, "") for n in (1, 2))

    send, lost = FleetProducer.send, []

    def lose(sender, topic, key, record, **options):
        if record is not ours or lost:
            return send(sender, topic, key, record, **options)
        lost.append(record)
        place = {"partition": partition_for(topic, key), "timestamp": (1, wall_ms())}
        sent = DeliveryReport("a test")
        sent(NO_OFFSET, Message(key=key.encode(), value=record.encode(), **place))
        if is_overtaken:
            sender.put(topic, key, newer)
        return sent

    with headwater.connect(config) as hw:
        monkeypatch.setattr(FleetProducer, "send", lose)
        with pytest.raises(UnprovenDelivery) if is_overtaken else nullcontext():
            hw._directory.derive({"job-1": ours})
    stored = [each.value() for each in records_of(config, "routes", 4)]
    assert stored == [(newer if is_overtaken else ours).encode()]


@pytest.mark.long
def test_a_resent_note_moves_no_checkpoint_after_a_takeover(config):
    with headwater.connect(config) as hw:
        made = hw.checkpoint("order-1")
        note = records_of(config, "events")[-1]
        with hw.agent("order-1") as agent:
            change(agent, "paid")
        with compacting(config):
            await_compacted(config, 1)
        with closing(Writer(clients.producer(config), 60)) as writer:
            writer.put(config.topic("events"), 0, note.key(), note.value())
            writer.settle()
        with compacting(config):
            await_compacted(config, 1)
        assert hw.checkpoints("order-1") == [made]
