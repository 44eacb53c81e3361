"""Transactions while brokers die: each is committed or aborted as a whole, or refused in time."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from datetime import timedelta

import pytest

import headwater
from headwater import Client, InDoubt, RetryableError, Session, Unavailable
from headwater.diagnostics import crash_points
from headwater.local import LocalKafka
from headwater.producer.transactions.transaction import Transaction
from tests.support.clusters import fresh_config
from tests.support.fleet import coordinator
from tests.support.processes import eventually

pytestmark = [pytest.mark.kafka, pytest.mark.fault, pytest.mark.timeout(240)]

NAMES = ["owned", "free-1", "free-2", "free-3"]
PATIENCE_S = 60.0


@pytest.fixture
def hw(cluster: LocalKafka, whole_again: None) -> Iterator[Client]:
    """A connection that soon gives up."""
    config, limit = fresh_config(cluster, profile="default"), timedelta(seconds=5)
    headwater.connect(config).open().close()  # makes the topics
    with headwater.connect(config, send_timeout=limit, read_timeout=limit) as client:
        yield client


def transact(hw: Client, agent: Session, value: object) -> bool:
    """Append a message to every agent at once; whether that is so in the end."""
    tx = hw.transaction()
    agents: list[str | Session] = [agent, *NAMES[1:]]
    try:
        with tx:
            for each in agents:
                tx.change(each).messages.append(value)
    except InDoubt:
        eventually(lambda: settles(tx), PATIENCE_S, "the outcome is known")
    return tx.settle()


def settles(tx: Transaction) -> bool:
    """Whether the outcome is known."""
    try:
        tx.settle()
    except Unavailable:
        return False
    return True


def attempt(hw: Client, agent: Session, value: object) -> bool:
    """The same. An error says that nothing was changed."""
    try:
        return transact(hw, agent, value)
    except RetryableError:
        return False


def transact_soon(hw: Client, agent: Session, value: object) -> None:
    """Repeat a transaction until it is committed."""
    eventually(lambda: attempt(hw, agent, value), PATIENCE_S, f"transaction {value} is committed")


@pytest.mark.long
@pytest.mark.parametrize("delays_s", [(0.004,), (0.0, 0.002, 0.008, 0.016)])
def test_the_coordinator_is_killed_during_a_commit(
    hw: Client, cluster: LocalKafka, monkeypatch: pytest.MonkeyPatch, delays_s: tuple[float, ...]
) -> None:
    """Before, while and after it decides: its successor ends the transaction as a whole."""
    expected: list[object] = ["first"]
    with hw.agent(NAMES[0]) as agent:
        transact_soon(hw, agent, "first")
        for delay_s in delays_s:
            victim = coordinator(hw.config)
            killer = threading.Timer(delay_s, cluster.kill, [victim])

            def strike(place: str, killer: threading.Timer = killer) -> None:
                if place == "transaction.before_commit" and killer.ident is None:
                    killer.start()

            monkeypatch.setattr(crash_points, "hook", strike)
            committed = False
            while killer.ident is None:  # refused before its commit
                committed = attempt(hw, agent, delay_s)
            expected += [delay_s] * committed
            monkeypatch.setattr(crash_points, "hook", None)
            killer.join()
            transact_soon(hw, agent, f"after {delay_s}")
            expected.append(f"after {delay_s}")
            cluster.start_node(victim)
        assert agent.state.messages == expected
    assert [hw.get(name).state.messages for name in NAMES] == [expected] * len(NAMES)


@pytest.mark.long
def test_brokers_are_lost_and_come_back(hw: Client, cluster: LocalKafka) -> None:
    """Transactions succeed without one of three, and are refused in time without two. Once both are
    back, the next one succeeds, and nothing was lost.
    """
    with hw.agent(NAMES[0]) as agent:
        transact_soon(hw, agent, 0)
        cluster.kill(1)
        transact_soon(hw, agent, 1)
        cluster.kill(2)
        started = time.monotonic()
        with pytest.raises(Unavailable):
            transact(hw, agent, "refused")
        assert time.monotonic() - started < 25  # up to 5 s for each agent's read and claim
        cluster.start_node(1)
        cluster.start_node(2)
        transact_soon(hw, agent, 2)
    assert [hw.get(name).state.messages for name in NAMES] == [[0, 1, 2]] * len(NAMES)
