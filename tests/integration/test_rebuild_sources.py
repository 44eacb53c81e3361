"""After a partial rebuild, a source delivers the records that agents lack, and no others."""

from contextlib import closing, suppress

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import NewTopic

import headwater
from headwater import AgentNotFound, HostedAgent, Source, Wait
from headwater.kafka import clients
from headwater.kafka.groups.source_lag import source_lags
from headwater.kafka.topics.acls import source_group
from headwater.log.chain import partition_of
from headwater.log.messages.source_progress import progress_id
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from streams.rebuild import job, rebuild
from tests.integration.test_rebuild_losses import (
    assert_repeatable,
    ids_in,
    lose_events,
    rebuilt,
    take,
)
from tests.support.clusters import fresh_config
from tests.support.processes import eventually
from tests.support.rebuilding import back_up, lose, produce

pytestmark = [pytest.mark.kafka, pytest.mark.long]


class Orders:
    """A source, and an agent in the partition that will lose events."""

    def __init__(self, config, is_progress_lost):
        self.config, self.topic, self.admin = config, config.topic("orders"), clients.admin(config)
        self.progress = progress_id("Reader", self.topic, 0)
        self.damaged = partition_of(self.progress.encode(), 2) ^ (not is_progress_lost)
        self.name = ids_in(self.damaged)[0]
        self.admin.create_topics([NewTopic(self.topic, 1, 1)])[self.topic].result(60)

    def read(self, text, name=None, *, is_taken=True):
        """Add a record, and run a node until its agent has it."""
        name, config = name or self.name, self.config

        class Reader(HostedAgent):
            sources = (Source(self.topic, decode=bytes.decode),)

            def step(self, agent):
                with agent.change() as state:
                    state.messages.extend(each.payload for each in state.inbox.take())
                return Wait()

        def has_arrived():
            lags = source_lags(self.admin, config, 30).lags
            return [*lags.values()] == [{0: 0}] and (not is_taken or text in self.texts(name))

        produce(config, "orders", name.encode(), text.encode())
        kinds = {"Reader": kind_of(Reader)}
        (node := Node(config.with_(node_id="n"), kinds, NodeSettings(replicas=0))).start()
        try:
            eventually(has_arrived, 60, text)
        finally:
            node.drain("the test has read them")

    def texts(self, name=None):
        with headwater.connect(self.config) as hw, suppress(AgentNotFound):
            return list(hw.get(name or self.name).state.messages)
        return []

    def do(self, method, **options):
        with headwater.connect(self.config) as hw:
            return getattr(hw, method)(self.name, **options)

    def lose_events(self):
        lose_events(self.config, self.damaged)


@pytest.fixture(params=["with its progress", "elsewhere"])
def orders(request, headwater_kafka, monkeypatch):
    monkeypatch.setattr(job, "LEASE_S", 0.5)
    config = fresh_config(headwater_kafka, partitions=2, profile="default", lease="30s")
    (orders := Orders(config, request.param != "elsewhere")).read("kept")
    return orders


def test_the_records_of_the_gap_are_delivered_again(orders, tmp_path):
    back_up(orders.config, tmp_path)
    orders.read("lost")
    orders.lose_events()
    assert rebuilt(orders.config).losses.lost_progress == {orders.progress: 1}
    orders.read("new")
    assert orders.texts() == ["kept", "lost", "new"]
    assert_repeatable(orders.config)


@pytest.mark.parametrize("successors", [[], ["in the gap"], ["in the gap", "after it"]], ids=len)
def test_an_erased_agent_does_not_return_with_its_records(orders, tmp_path, successors):
    back_up(orders.config, tmp_path)
    orders.read("a secret")
    orders.do("delete", erase=True)
    for text in successors[:1]:
        orders.read(text)
    orders.lose_events()
    for text in successors[1:]:
        orders.read(text)
    rebuilt(orders.config)
    orders.read("new")
    assert orders.texts() == [*successors, "new"]
    assert_repeatable(orders.config)


def test_an_erasure_holds_without_a_backup(orders):
    orders.do("delete", erase=True)
    orders.lose_events()
    lose(orders.config)
    assert rebuild(orders.config, partial=True, with_backup=False).replaced
    orders.read("new")
    assert orders.texts() == ["new"]


@pytest.mark.parametrize("texts", [["before"], ["after"], ["before", "after"]], ids=" and ".join)
def test_skipped_records_stay_skipped(orders, tmp_path, texts):
    config, unharmed = orders.config, ids_in(1 - orders.damaged)[0]
    back_up(config, tmp_path)
    orders.read("lost")
    orders.do("stop")
    orders.lose_events()
    if "before" in texts:
        orders.read("before", unharmed)
    produce(config, "orders", orders.name.encode(), b"skipped")
    group, end = source_group(config, "Reader", orders.topic), 3 + ("before" in texts)
    with closing(clients.consumer(config, {}, group_id=group)) as tool:
        tool.commit(offsets=[TopicPartition(orders.topic, 0, end)], asynchronous=False)
    if "after" in texts:
        orders.read("after", unharmed)
    rebuilt(config)
    orders.do("start", kind="Reader")
    orders.read("new")
    assert (orders.texts(), orders.texts(unharmed)) == (["kept", "lost", "new"], texts)


def test_a_dead_letter_is_not_read_again(orders, tmp_path):
    back_up(orders.config, tmp_path)
    orders.do("cancel", clean_up=False)
    orders.read("refused", is_taken=False)
    orders.lose_events()
    orders.do("delete", erase=True)
    rebuilt(orders.config)
    orders.read("new")
    assert orders.texts() == ["new"]


@pytest.mark.parametrize("is_expired", [False, True])
def test_unread_records_arrive_in_order_if_the_source_has_them(orders, tmp_path, is_expired):
    orders.do("stop")
    back_up(orders.config, tmp_path)
    orders.read("lost", is_taken=False)
    orders.lose_events()
    orders.read("later", is_taken=False)
    if is_expired:
        for each in orders.admin.delete_records([TopicPartition(orders.topic, 0, 3)]).values():
            each.result(60)
    assert orders.name in rebuilt(orders.config).losses.lost_inboxes
    assert_repeatable(orders.config)
    orders.do("start", kind="Reader")
    orders.read("new")
    assert orders.texts() == ["kept", *["lost"] * (not is_expired), "later", "new"]


def test_a_lost_record_that_the_agent_has_taken_is_not_repeated(orders, tmp_path):
    orders.do("stop")
    back_up(orders.config, tmp_path)
    orders.read("lost", is_taken=False)
    orders.lose_events()
    with headwater.connect(orders.config) as hw:
        assert take(hw, orders.name) == ["lost"]
    assert not rebuilt(orders.config).unprovable
    orders.do("start", kind="Reader")
    orders.read("new")
    assert orders.texts() == ["kept", "new"]
