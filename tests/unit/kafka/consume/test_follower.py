"""The follower and its subscribers, over a log in memory."""

import random
import threading
import time

import pytest

from headwater import Conflict, SessionClosed
from headwater.kafka.consume import follower
from headwater.kafka.consume.transaction_outcomes import HEADER
from headwater.recovery.followers.agent_log import AgentLog
from headwater.recovery.followers.replicas import StateReplicas
from tests.support.memory_log import AGENT, Record, memory_process
from tests.support.processes import eventually
from tests.support.sessions import append


@pytest.fixture
def process(monkeypatch):
    with memory_process(monkeypatch) as made:
        yield made


def followed(log):
    eventually(lambda: log.follower.position(0) == len(log.records), 30, "all is read", 0.002)


@pytest.mark.parametrize("seed", range(5))
def test_subscribers_of_any_speed_get_each_record_once(process, monkeypatch, seed):
    monkeypatch.setattr(follower, "_BUFFER_BYTES", 3000)
    monkeypatch.setattr(follower, "_RECENT_BYTES", 3000)
    monkeypatch.setattr("headwater.recovery.followers.agent_log._AHEAD_BYTES", 500)
    rng, log, session, readers = random.Random(seed), process.log, process.open(), []
    for number in range(100):
        append(session, number)
        for _ in range(rng.randrange(3)):
            log.append(b"another", b"")
        if number % 10 == 0:
            start = rng.randrange(len(log.records))
            readers.append((AgentLog(log, AGENT, 0, start), start, rng.random() ** 3, []))
            followed(log)
        for records, _, speed, seen in readers:
            if rng.random() < speed:
                seen += [at for at, _ in records.read(block=rng.random() < 0.5)]
    for records, start, _, seen in readers:
        seen += [at for at, _ in records.read_through(len(log.records) - 1)]
        assert seen == [r.offset() for r in log.records[start:] if r.key() == AGENT.encode()]
    with log.follower.lock:
        assert sum(map(len, records.subscription._buffer.records)) <= 3000


def test_old_records_stay_in_memory_only_until_all_subscribers_have_read_them(process, monkeypatch):
    monkeypatch.setattr(follower, "_RECENT_S", 0)
    monkeypatch.setattr(follower, "_LINGER_S", 0.01)
    log, session = process.log, process.open()
    fast, slow = AgentLog(log, AGENT, 0, 0), AgentLog(log, AGENT, 0, 0)
    append(session, 1)
    followed(log)
    read = list(fast.read(block=False))
    eventually(lambda: not log.follower._partitions[0].recent, 30, "the records are old", 0.002)
    assert list(slow.read(block=False)) == read != []
    eventually(lambda: not log.follower._size_bytes, 10, "they are dropped", 0.002)


def test_only_subscribers_of_the_key_are_notified_and_all_at_close(process):
    log, mine, idle = process.log, threading.Event(), threading.Event()
    calls = (AGENT, lambda: 1 / 0), (AGENT, mine.set), ("idle", idle.set)
    kept = [AgentLog(log, name, 0, 0, notify) for name, notify in calls]
    process.open()
    assert mine.wait(30)
    assert not idle.is_set()
    log.follower.close()
    assert idle.is_set()
    with pytest.raises(SessionClosed):
        kept[2].read()


def test_the_follower_ends_with_its_last_subscription_and_begins_again(process, monkeypatch):
    monkeypatch.setattr(follower, "_LINGER_S", 0.01)
    log = process.log
    for _ in range(2):
        closed, dropped = AgentLog(log, AGENT, 0, 0), AgentLog(log, "b", 0, 0)
        process.open()
        followed(log)
        closed.close()
        del dropped
        eventually(lambda: not log.follower._loops._serving, 30, "it has ended")


def test_a_change_that_follows_what_was_read_reads_nothing(process):
    session, rival = process.open_unclaimed(), process.open_unclaimed()
    process.log.visible = 0
    append(session, 1)
    assert not session.refresh()
    append(session, 2)
    process.log.visible = 1000
    with pytest.raises(Conflict):
        append(rival, 3)
    append(rival, 3)
    assert session.refresh()
    assert session.state.messages == [1, 2, 3]


def test_an_agent_in_memory_is_the_newest_though_the_follower_is_stuck(process, monkeypatch):
    session, replica = process.open(), process.context.replica
    append(session, 1)
    before = replica.newest(AGENT)
    process.log.following = False
    monkeypatch.delattr(type(process.log), "recover_or_empty")
    append(session, 2)
    assert replica.newest(AGENT).state.messages == [1, 2]
    assert before.state.messages == [1]


def test_an_open_transaction_delays_only_its_own_agent(process, monkeypatch):
    log, session, replica = process.log, process.open(), process.context.replica
    replica.follow([log.recover_or_empty(AGENT), log.recover_or_empty("stock")])
    asked, decided = threading.Event(), threading.Event()

    def counted(_, records):
        if records[0].key() == b"stock":
            asked.set()
            decided.wait(60)
        return records

    monkeypatch.setattr(log, "counted", counted)
    log.append(b"stock", b"", [(HEADER, b"dead")])
    try:
        assert asked.wait(30)
        append(session, 1)
        assert replica.read(AGENT, len(log.records), time.monotonic() + 20).agent.head.version == 1
    finally:
        decided.set()


def test_a_full_replica_drops_what_was_not_read_for_longest(process):
    replica = StateReplicas(process.log, 1000)
    for number in range(30):
        replica.newest("favourite")
        replica.newest(f"agent-{number}")
        assert "favourite" in replica
    assert "agent-29" in replica and "agent-0" not in replica
    replica.close()


@pytest.mark.parametrize(
    ("keys", "size_bytes", "is_awaited", "pauses"),
    [(4, 10, False, 1), (3, 10, False, 0), (4, 10, True, 0), (4, 200_000, False, 0)],
)
def test_only_a_crowd_of_small_records_without_a_waiter_is_paced(
    process, monkeypatch, keys, size_bytes, is_awaited, pauses
):
    monkeypatch.setattr(follower, "_CROWDED_S", 3600)
    made, waits = follower.EventFollower(process.log.config), []
    made._awaited.wait = waits.append
    made._partitions[0] = follower._FollowedPartition(0, 0, 0.0, waiting=[(1, None)] * is_awaited)
    made._gauge([Record(b"%d" % (n % keys), bytes(size_bytes), n) for n in range(10)])
    made._pause()
    assert len(waits) == pauses


def test_a_quiet_follower_has_its_fetches_held_until_a_partition_is_added(process, monkeypatch):
    log = process.log
    records = AgentLog(log, AGENT, 0, 0)
    monkeypatch.setattr(follower, "_QUIET_S", 0.01)
    eventually(lambda: log.follower._tuning is follower._QUIET, 30, "it is quiet")
    monkeypatch.setattr(follower, "_QUIET_S", 3600)
    process.open()
    followed(log)
    assert [change.kind for _, change in records.read(block=False)] == ["CLAIM"]
    log.follower.subscribe(0, b"same partition", 0)
    assert log.follower._tuning is follower._QUIET
    log.follower.subscribe(1, b"another partition", 0)
    assert log.follower._tuning is follower._PROMPT
