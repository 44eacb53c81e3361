"""Transactions on a real broker: rivals, crashes, lost answers, and open transactions of others."""

from __future__ import annotations

import asyncio
import itertools
import secrets
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

import headwater
from headwater import AgentNotFound, AgentOwned, Client, Config, Conflict
from headwater.errors import ChangeRejected, InDoubt, InputRevoked, Unavailable
from headwater.kafka import clients
from headwater.kafka.consume.transaction_outcomes import HEADER
from headwater.kafka.produce.writer import TransactionalWriter
from headwater.kafka.topics.acls import CLIENT
from headwater.log.chain import partition_of
from tests.support.at_once import at_once
from tests.support.clusters import fresh_config
from tests.support.processes import programs
from tests.support.scheduling import first_by_default
from tests.support.sessions import append
from tests.support.transactor import NEVER_MS

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def config(headwater_kafka):
    """A transaction is refused if the lease expires, as a short one does on a busy machine."""
    return fresh_config(headwater_kafka, lease="30s")


def messages(hw: Client, *names: str) -> list[list[Any]]:
    """The messages of some agents; none for one that does not exist."""
    found = []
    for name in names:
        try:
            found.append(list(hw.get(name).state.messages))
        except AgentNotFound:
            found.append([])
    return found


def neighbours(prefix: str, count: int = 2) -> list[str]:
    """Names of agents whose events are in one partition."""
    names = (f"{prefix}-{number}" for number in itertools.count())
    return list(itertools.islice((n for n in names if partition_of(n.encode(), 4) == 0), count))


def test_owned_and_free_agents_change_together(hw: Client, other: Client) -> None:
    """Each has one new version, its session continues, and so does a later transaction."""
    with hw.agent("paying") as agent:
        append(agent, "before", level=headwater.WEAK)
        for number in range(3):
            with hw.transaction() as tx:
                tx.change(agent).messages.append(number)
                tx.change("paid").data["count"] = number
            assert tx.committed
        append(agent, "after")
        assert (agent.version, agent.state.messages[-1]) == (5, "after")
    assert messages(other, "paying") == [["before", 0, 1, 2, "after"]]
    found = other.recover("paid")
    assert (found.version, found.state.data) == (3, {"count": 2})


def test_an_exception_changes_nothing(hw: Client) -> None:
    """Also one that comes from an invalid state at the end of the block."""
    with hw.agent("intact") as agent:
        append(agent, "kept")
        with pytest.raises(ZeroDivisionError), hw.transaction() as tx:
            tx.change(agent).messages.append("lost")
            tx.change("never").messages.append(1 // 0)
        with pytest.raises(headwater.TerminalError, match="max_steps"), hw.transaction() as tx:
            tx.change(agent).messages.append("lost")
            draft = tx.change("never")
            draft.step, draft.max_steps = 5, 4
        assert not tx.committed
        append(agent, "also kept")
    assert messages(hw, "intact", "never") == [["kept", "also kept"], []]
    with pytest.raises(ChangeRejected, match="ended"):
        tx.change("intact")


def test_what_another_process_owns_is_refused(hw: Client, other: Client) -> None:
    """By name of its owner, and nothing else changes."""
    with other.agent("theirs"), pytest.raises(AgentOwned, match="'there'"), hw.transaction() as tx:
        tx.change("free").messages.append("lost")
        tx.change("theirs").messages.append("lost")
    assert messages(hw, "free") == [[]]


async def change_both(config: Config, *, fail: bool) -> None:
    """A transaction of an owned agent and a free one."""
    async with headwater.connect(config) as hw, hw.agent("task") as agent:
        async with hw.transaction() as tx:
            for each in (agent, "result"):
                draft = await tx.change(each)
                draft.messages.append("done")
            if fail:
                raise ZeroDivisionError
        assert tx.committed and await tx.settle()
        async with agent.change() as state:
            state.messages.append("after")


def test_the_same_for_asyncio(hw: Client, config: Config) -> None:
    """Also where the block raises."""
    config = config.with_(node_id="async")
    with pytest.raises(ZeroDivisionError):
        asyncio.run(change_both(config, fail=True))
    asyncio.run(change_both(config, fail=False))
    assert messages(hw, "task", "result") == [["done", "after"], ["done"]]


def test_a_change_that_came_first_wins(hw: Client, other: Client) -> None:
    """The block has to run again, on the newer state. A claim in between is no change."""
    rival = other.open("contested", claim=None)
    with pytest.raises(Conflict, match="run the block again") as caught, hw.transaction() as tx:
        tx.change("contested").messages.append("second")
        tx.change("beside").messages.append("second")
        append(rival, "first")
    rival.release()
    assert caught.value.newer.messages == ["first"]
    assert messages(hw, "contested", "beside") == [["first"], []]
    with hw.transaction() as tx:
        tx.change("contested").messages.append("second")
        other.open("contested").release()
    assert messages(hw, "contested") == [["first", "second"]]


def test_rival_transactions_lose_no_update(hw: Client, other: Client) -> None:
    """Two clients change the same agents, each in its own order, and run their blocks again."""
    names, rounds = ["left", "right"], 5

    def run(client: Client, order: list[str]) -> None:
        for _ in range(rounds):
            while True:
                try:
                    with client.transaction() as tx:
                        for name in order:
                            data = tx.change(name).data
                            data["count"] = data.get("count", 0) + 1
                except Conflict:
                    continue
                break

    thread = threading.Thread(target=run, args=(other, names[::-1]))
    thread.start()
    run(hw, names)
    thread.join()
    assert [hw.get(name).state.data["count"] for name in names] == [2 * rounds] * 2


def test_threads_that_wait_for_each_others_agents_both_commit(hw):
    """One gets a Conflict in place of the deadlock."""
    both = threading.Barrier(2)

    def run(first, second):
        for attempt in itertools.count():
            with suppress(Conflict), hw.transaction() as tx:
                tx.change(first).step += 1
                if not attempt:
                    both.wait(30)
                tx.change(second).step += 1
            if tx.committed:
                return

    with hw.agent("east") as east, hw.agent("west") as west:
        at_once([lambda: run(east, west), lambda: run(west, east)])
        assert (east.state.step, west.state.step) == (2, 2)


def test_threads_consume_a_message_once(hw, config, deposits):
    """Though their transactions have no agent in common."""

    def consume():
        with suppress(InputRevoked), hw.transaction() as tx:
            tx.consume(reader, message)
        return tx.committed

    with closing(consumer(config, deposits, deposits)) as reader:
        message = receive(reader)
        assert sum(at_once([consume] * 4)) == 1


@contextmanager
def topics(config: Config, *names: str) -> Iterator[list[str]]:
    """New topics with one partition."""
    full = [f"{config.prefix}{name}-{secrets.token_hex(3)}" for name in names]
    admin: AdminClient = clients.admin(config)
    for future in admin.create_topics([NewTopic(name, 1, 1) for name in full]).values():
        future.result()
    yield full


def consumer(config: Config, group: str, topic: str, name: str = "worker") -> Consumer:
    """A member of a group, as any application makes it."""
    made = Consumer(
        {
            "bootstrap.servers": config.bootstrap_servers,
            "group.id": group,
            "client.id": name,
            "heartbeat.interval.ms": 100,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
        }
    )
    made.subscribe([topic])
    return made


def test_input_is_consumed_exactly_once(hw: Client, config: Config) -> None:
    """The offset of an order, the state that it changed and the answer are committed as one."""
    with topics(config, "orders", "answers") as (orders, answers):
        producer: Producer = clients.producer(config)
        for number in range(3):
            producer.produce(orders, str(number).encode())
        producer.flush(20)
        seen: list[bytes | None] = []
        for crashes in (True, False):
            reader = consumer(config, orders, orders)
            while len(seen) < 4:
                message = reader.poll(20)
                assert message is not None and message.error() is None
                seen.append(message.value())
                try:
                    with hw.transaction() as tx:
                        tx.change("clerk").messages.append(int(message.value() or b""))
                        tx.send(answers, b"done " + (message.value() or b""), b"key")
                        tx.consume(reader, message)
                        if crashes and len(seen) == 2:
                            raise ZeroDivisionError
                except ZeroDivisionError:
                    break
            reader.close()
        assert seen == [b"0", b"1", b"1", b"2"]
        reader = consumer(config, answers, answers)
        assert [m.value() for m in reader.consume(3, 20)] == [b"done 0", b"done 1", b"done 2"]
        reader.close()
        assert messages(hw, "clerk") == [[0, 1, 2]]


@pytest.fixture
def deposits(config):
    """A topic with four messages; also the name of their group and of their agent."""
    with topics(config, "deposits") as (topic,):
        producer = clients.producer(config)
        for _ in range(4):
            producer.produce(topic, b"")
        producer.flush(20)
        return topic


def receive(reader, *others):
    while (message := reader.poll(0.05)) is None:
        for each in others:
            each.poll(0.05)
    assert message.error() is None
    return message


def deposit(hw, reader, *given):
    with hw.transaction() as tx:
        tx.change(given[0].topic()).messages.extend(each.offset() for each in given)
        tx.consume(reader, *given)


def test_input_of_a_revoked_partition_is_refused(hw, other, config, deposits):
    """Also once the partition has come back, if another member has consumed it meanwhile."""
    with closing(consumer(config, deposits, deposits, "worker-b")) as first:
        held, _, ahead = (receive(first) for _ in range(3))
        # The partition goes to the member whose name comes first.
        with closing(consumer(config, deposits, deposits, "worker-a")) as second:
            again = receive(second, first)
            first.poll(0.2)
            with pytest.raises(InputRevoked) as caught:
                deposit(hw, first, held)
            assert caught.value.inputs == ((deposits, 0, 0),)
            deposit(other, second, again)
        following = receive(first)
        with pytest.raises(InputRevoked) as caught:
            deposit(hw, first, held, following, ahead)
        assert [offset for *_, offset in caught.value.inputs] == [0, 2]
        deposit(hw, first, following)
    assert messages(hw, deposits) == [[0, 1]]


def test_retrying_every_conflict_ends_for_a_consumed_message(hw, config, deposits, monkeypatch):
    monkeypatch.setattr("headwater.producer.transactions.inputs._MOST_REFUSALS", 2)
    with closing(consumer(config, deposits, deposits)) as reader:
        held = receive(reader)
        deposit(hw, reader, held)
        for expected in (InputRevoked, InputRevoked, ChangeRejected):
            with pytest.raises(expected):
                deposit(hw, reader, held)
        again = TopicPartition(deposits, 0, 0)
        reader.commit(offsets=[again], asynchronous=False)
        reader.seek(again)
        deposit(hw, reader, receive(reader))
    assert messages(hw, deposits) == [[0, 0]]


def test_messages_that_finish_out_of_order_count_once_each(hw, config, deposits):
    with closing(consumer(config, deposits, deposits)) as reader:
        held = reader.consume(4, 30)
        reader.pause(reader.assignment())  # as workers do while they are busy
        reader.poll(0.1)
        for number in (3, 1, 2, 0):
            deposit(hw, reader, held[number])
            with pytest.raises(InputRevoked):
                deposit(hw, reader, held[number])
        assert reader.committed([TopicPartition(deposits, 0)], 20)[0].offset == 4
    assert messages(hw, deposits) == [[3, 1, 2, 0]]


@contextmanager
def hanging(config: Config, agent_id: str):
    """A transaction that stays open, with an event of an agent."""
    name = f"{CLIENT.transactional_id(config)}-{secrets.token_hex(4)}"
    producer: Producer = clients.producer(
        config, transactional_id=name, transaction_timeout_ms=NEVER_MS
    )
    producer.init_transactions(20)
    producer.begin_transaction()
    partition = partition_of(agent_id.encode(), 4)
    producer.produce(
        config.topic("events"), b"\0\0", agent_id.encode(), partition, headers={HEADER: name}
    )
    producer.flush(20)
    yield producer


def test_open_transactions_of_others_delay_nobody(hw: Client, config: Config) -> None:
    """Whatever is done with an agent whose events are behind those of the transaction."""
    mine, theirs = neighbours("delayed")
    with hw.agent(mine) as agent:
        append(agent, 0)
        with hanging(config, theirs) as producer:
            append(agent, 1)
            with agent.change(level=headwater.STRONG) as state:
                state.messages.append(2)
            agent.release()
            with hw.agent(mine, claim=None) as free:
                append(free, 3)
            with hw.agent(mine) as agent:
                append(agent, 4)
            assert messages(hw, mine) == [[0, 1, 2, 3, 4]]
            assert hw.at(mine, 5).version == 5
            producer.commit_transaction(20)  # raises if a read has ended it, or outwaited it


def test_who_needs_the_agent_ends_an_open_transaction(hw: Client, config: Config) -> None:
    """Its process may have died. Kafka's timeout is not waited for."""
    (name,) = neighbours("abandoned", 1)
    append(hw.open(name, claim=None), "before")
    with hanging(config, name), hw.agent(name) as agent:
        append(agent, "after")
    assert messages(hw, name) == [["before", "after"]]


@pytest.mark.parametrize(
    "place", first_by_default(["event_sent:2", "all_sent", "before_commit", "after_commit"])
)
def test_a_process_dies_in_a_transaction(
    hw: Client, config: Config, tmp_path: Path, place: str
) -> None:
    """The next owner of its agents finds all changes or none, before Kafka's timeout."""
    names = [f"{place}-{number}" for number in range(3)]
    with programs(config.with_(lease="2s"), tmp_path) as started:
        crash = {"HEADWATER_CRASH_AT": f"transaction.{place}"}
        started.start("dies", "tests.support.transactor", names, **crash).await_crash()
    with hw.agent(names[0]) as agent:
        found = [list(agent.state.messages), *messages(hw, *names[1:])]
    assert found == [["transaction"] if place == "after_commit" else []] * 3


@pytest.mark.parametrize("committed", [True, False])
def test_the_outcome_of_a_lost_answer_is_found(
    hw: Client, monkeypatch: pytest.MonkeyPatch, committed: bool
) -> None:
    """The commit's answer is lost: the client looks into the log, now or when it is asked."""
    commit, end = TransactionalWriter.commit, hw._writers.end
    lost = threading.Event()

    def fail(writer: TransactionalWriter) -> None:
        if lost.is_set():
            return commit(writer)
        lost.set()
        if committed:
            commit(writer)
        raise Unavailable("no answer")

    def unreachable(name: str) -> None:
        raise Unavailable("still no answer")

    monkeypatch.setattr(TransactionalWriter, "commit", fail)
    names = [f"lost-{committed}-{number}" for number in range(2)]
    with hw.agent(names[0]) as agent:
        with hw.transaction() as tx:
            for each in (agent, names[1]):
                tx.change(each).messages.append("once")
        lost.clear()
        monkeypatch.setattr(hw._writers, "end", unreachable)
        with pytest.raises(InDoubt, match="settle"), hw.transaction() as tx:
            for each in (agent, names[1]):
                tx.change(each).messages.append("perhaps")
        assert tx.committed is None
        monkeypatch.setattr(hw._writers, "end", end)
        assert tx.settle() is committed
        append(agent, "last")
    perhaps = ["perhaps"] if committed else []
    assert messages(hw, *names) == [["once", *perhaps, "last"], ["once", *perhaps]]
