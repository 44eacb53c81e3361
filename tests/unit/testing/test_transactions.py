"""Transactions on a Harness."""

import pytest

import headwater
from headwater.testing import Harness, crash_at_every_point


def pay(state, stock, tx):
    state.then(headwater.Done("paid"))
    stock.step += 1
    tx.send("invoices", b"17", key="order", headers=[("by", "test")])


class Order(headwater.HostedAgent):
    def step(self, agent):
        with self.hw.transaction() as tx:
            pay(tx.change(agent), tx.change("stock"), tx)


class AsyncOrder(headwater.HostedAgent):
    async def step(self, agent):
        async with headwater.AsyncClient(self.hw).transaction() as tx:
            pay(await tx.change(agent), await tx.change("stock"), tx)


@pytest.mark.parametrize("kind", [Order, AsyncOrder])
def test_a_record_is_sent_once_with_its_changes_wherever_the_node_dies(kind):
    def scenario(harness):
        harness.start("order", kind=kind)
        (record,) = harness.sent("invoices")
        assert (record.key, record.value, record.headers) == (b"order", b"17", [("by", b"test")])
        assert (harness.result("order"), harness.state("stock").step) == ("paid", 1)

    assert crash_at_every_point(scenario, kind) >= 2


def test_a_transaction_that_fails_sends_nothing():
    with Harness() as harness:
        hw = harness.hw
        with pytest.raises(headwater.Conflict), hw.transaction() as tx:
            tx.change("stock").step += 1
            tx.send("invoices", b"lost")
            with hw.transaction() as rival:
                rival.change("stock").step = 7
        with pytest.raises(TypeError, match="takes bytes"), hw.transaction() as tx:
            tx.change("stock").step += 1
            tx.send("invoices", {"not": "bytes"})
        with hw.transaction() as tx:
            tx.send("invoices", None)
        assert [each.value for each in harness.sent("invoices")] == [None]
        assert (harness.agents(), harness.state("stock").step) == (["stock"], 7)


@pytest.mark.parametrize(
    ("record", "error", "problem"),
    [
        ({"value": b"x" * 1_000_000}, headwater.TerminalError, "MSG_SIZE_TOO_LARGE"),
        ({"key": b"x" * 1_000_000}, headwater.TerminalError, "MSG_SIZE_TOO_LARGE"),
        ({"headers": {"a": "é" * 500_000}}, headwater.TerminalError, "MSG_SIZE_TOO_LARGE"),
        ({"topic": "my invoices"}, headwater.ConfigError, "topic's name"),
        ({"topic": "x" * 250}, headwater.ConfigError, "topic's name"),
        ({"partition": "1"}, headwater.ConfigError, "partition"),
        ({"partition": -2}, headwater.ConfigError, "partition"),
        ({"key": 17}, headwater.UnsupportedValue, "key"),
        ({"headers": {"a": 1}}, headwater.UnsupportedValue, "header 'a'"),
        ({"headers": 1}, headwater.UnsupportedValue, "headers"),
    ],
)
def test_a_record_that_kafka_would_refuse_fails_its_transaction(record, error, problem):
    with Harness() as harness:
        with pytest.raises(error, match=problem), harness.hw.transaction() as tx:
            tx.change("stock").step += 1
            tx.send("invoices", b"before")
            tx.send(**{"topic": "invoices", "value": b"17", **record})
        assert (harness.sent("invoices"), harness.agents()) == ([], [])


def test_the_limit_of_a_record_is_the_producers_setting():
    with Harness(kafka={"message.max.bytes": "2000000"}) as harness:
        with harness.hw.transaction() as tx:
            tx.send("invoices", b"x" * 1_500_000)
        assert len(harness.sent("invoices")) == 1
