"""A wrong clock destroys nothing. Only the clock that Headwater reads here is put off."""

import asyncio
import threading
import time
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import headwater
from consumers.backup import Backup
from consumers.retention import Retention, app
from headwater import WrongClock
from headwater.cli.setup import doctor
from headwater.concurrency import clock
from headwater.ext.langgraph import HeadwaterSaver
from headwater.fleet.processes import read_processes
from headwater.kafka.health import broker_clock
from headwater.kafka.produce.writer import open_writer
from headwater.kafka.topics.acls import BACKUP, CALLER, OPERATOR
from headwater.kafka.topics.setup import connect_fleet
from headwater.log.records import RecordType
from headwater.producer.publish.markers import outside_record
from headwater.tiers import open_tier
from streams.snapshots import Compactor
from tests.integration.test_no_harm import compact, write
from tests.support.clusters import SENDERS_TIMES, fresh_config
from tests.support.graphs import on, put
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka

MINUTE_S, DAY_S = 60, 86_400


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, profile="default", partitions=1, lease="30s")


@pytest.fixture
def off(monkeypatch):
    """A context in which the wall clock is ahead by so many seconds."""
    ahead = SimpleNamespace(s=0)
    fake = SimpleNamespace(**vars(time))
    fake.time = lambda: time.time() + ahead.s
    fake.time_ns = lambda: time.time_ns() + ahead.s * 10**9
    monkeypatch.setattr(clock, "time", fake)

    @contextmanager
    def shifted(seconds):
        ahead.s = seconds
        try:
            yield
        finally:
            ahead.s = 0

    return shifted


def count(agent):
    with agent.change() as state:
        state.step += 1


def transact(hw, name):
    with hw.transaction() as tx:
        tx.change(name).step += 1


def own(hw, name, **options):
    with hw.agent(name, **options) as agent:
        count(agent)


WRITES = {
    "owner": own,
    "unclaimed": lambda hw, name: own(hw, name, claim=None),
    "transaction": transact,
    "start": lambda hw, name: hw.start(f"{name}-new", kind="Any"),
    "message": lambda hw, name: hw.send(name, "text"),
    "shared": lambda hw, name: hw.shared(name).write(model="m"),
    "labels": lambda hw, name: hw.set_labels(name, {"user": "u"}),
    "policy": lambda hw, name: hw.set_checkpoint_policy(name, keep="1h"),
    "graph": lambda hw, name: put(HeadwaterSaver(hw), on(name), value="v"),
    "delete": lambda hw, name: hw.delete(name),
}


@pytest.mark.parametrize(("seconds", "said"), [(-2 * DAY_S, "2 days behind"), (1200, "20 minutes")])
def test_every_writer_refuses_until_the_clock_is_corrected(hw, off, seconds, said):
    write(hw, name := f"any{seconds}")
    end = hw._recovery.events_end(0)
    with off(seconds):
        for each in WRITES.values():
            with pytest.raises(WrongClock, match=f"clock is {said}"):
                each(hw, name)
        assert hw.get(name, level="strong").version == 1
    assert hw._recovery.events_end(0) == end + 1  # the reader's barrier
    for each in WRITES.values():
        each(hw, name)


def test_an_owner_loses_no_change_and_keeps_no_wrong_time(hw, off):
    with hw.agent("kept") as agent:
        count(agent)
        with off(-2 * DAY_S), pytest.raises(WrongClock):
            count(agent)
        assert agent.state.step == 1
        count(agent)
    found = hw.recover("kept")
    assert found.state.step == 2 and found.head.updated_at <= clock.wall_ms()


@pytest.mark.parametrize("claim", ["wait", None])
def test_async_writers_refuse_too(config, off, claim):
    async def run():
        async with headwater.connect(config) as hw, hw.agent(f"aio-{claim}", claim=claim) as agent:
            with off(DAY_S), pytest.raises(WrongClock):
                async with agent.change() as state:
                    state.step += 1
            async with agent.change() as state:
                state.step += 1
            return agent.state.step

    assert asyncio.run(run()) == 1


def test_a_sleep_refuses_nothing_and_further_changes_send_no_probe(config, monkeypatch):
    with headwater.connect(config.with_(node_id="sleeper")) as hw:
        own(hw, "sleeper", claim=None)
        measured = broker_clock.broker_clock(config)
        # The steady clock has stood still for a day, and the wall clock is right.
        measured.last = measured.last._replace(origin_s=measured.last.origin_s - DAY_S)
        own(hw, "sleeper", claim=None)
        monkeypatch.setattr(broker_clock.ClockGuard, "_probe", Mock(side_effect=AssertionError))
        own(hw, "sleeper", claim=None)
        assert hw.get("sleeper").state.step == 3


def test_a_topic_that_does_not_stamp_refuses_nothing(headwater_kafka, off):
    config = fresh_config(headwater_kafka, partitions=1, topics=SENDERS_TIMES)
    with headwater.connect(config) as hw, off(-DAY_S):
        own(hw, "a", claim=None)


def expire(config):
    """One round of the service."""
    with closing(Retention(config.with_(idle_keep="5m"), 1)) as retention:
        app._expire_for(0, retention, threading.Event())


def test_a_tolerated_skew_expires_nothing_early(headwater_kafka, off):
    config = fresh_config(headwater_kafka, profile="default", partitions=1, lease="30s")
    with off(-10 * MINUTE_S), headwater.connect(config) as hw:
        own(hw, "unclaimed", claim=None)
        own(hw, "owned")
    compact(config)
    for seconds in (0, 10 * MINUTE_S, 365 * DAY_S):
        with off(seconds):
            expire(config)
    with headwater.connect(config) as hw:
        assert set(hw.agents()) == {"unclaimed", "owned"}


def test_services_refuse(config, hw, off):
    with closing(Retention(config.with_(idle_keep="1h"), 1)) as retention, off(DAY_S):
        for each in (retention.run, retention.expire):
            with pytest.raises(WrongClock, match="24 hours ahead"):
                each(clock.wall_ms())
        with pytest.raises(WrongClock):
            Compactor(config).run(threading.Event())
        backup = Backup(config, open_tier("memory:wrong-clock"))
        backup._source, backup._pins = Mock(config=config), Mock()
        with pytest.raises(WrongClock):
            backup._copier(0).erase()


def test_doctor_names_a_clock_that_is_over_a_minute_off(config, off):
    def findings():
        return [(each.level, each.message) for each in doctor._clocks(config, OPERATOR)]

    with headwater.connect(config.with_(node_id="late", heartbeat="100ms")) as hw:
        with off(-2 * MINUTE_S), hw.agent("late"):
            assert ("warning", "this machine: its clock is 2 minutes behind Kafka's") in findings()
            eventually(
                lambda: any("late: its clock" in text for _, text in findings()), 30, "a warning"
            )
        with off(30):
            eventually(lambda: [level for level, _ in findings()] == ["ok"], 30, "its end")


@pytest.mark.parametrize("role", [CALLER, BACKUP], ids=lambda role: role.name)
def test_doctor_checks_the_clock_of_each_role(config, off, role):
    connect_fleet(config)
    with off(DAY_S):
        found = [each for each in doctor.diagnose(config, role) if each.check == "clocks"]
    assert [(each.level, each.details["process"]) for each in found] == [
        ("problem", "this machine")
    ]


def test_processes_are_seen_although_the_brokers_clock_is_behind(config, off, monkeypatch):
    with (
        off(10 * MINUTE_S),
        headwater.connect(config.with_(node_id="seen")) as hw,
        hw.agent("seen"),
    ):
        for _ in range(2):
            assert "seen" in [each.node_id for each in read_processes(config) if each.is_live]
            with headwater.connect(config) as reader:
                assert reader.status("seen") == hw.status("seen") != "owner gone"
            monkeypatch.setattr(broker_clock, "_clocks", {})  # as a reader that has not measured


@pytest.mark.parametrize("is_compacted", [False, pytest.param(True, marks=pytest.mark.long)])
def test_the_past_is_right_whatever_other_clocks_said(config, hw, is_compacted):
    name, moments = f"diary-{is_compacted}", []
    with closing(open_writer(config, "testing")) as fast:
        for _ in range(3):
            own(hw, name)
            for key in ("other", name):
                note = outside_record(hw.lease, key, RecordType.BARRIER)
                later_ms = clock.wall_ms() + 600_000
                fast.put(config.topic("events"), 0, key.encode(), note, timestamp_ms=later_ms)
            fast.settle()
            moments.append(datetime.now(UTC))
            eventually(lambda: time.time() > moments[-1].timestamp() + 0.002, 30, "a later time")
    if is_compacted:
        compact(config)
    assert [hw.at(name, each).state.step for each in moments] == [1, 2, 3]


class Waiter(headwater.HostedAgent):
    def step(self, agent):
        with agent.change() as state:
            state.step += 1
            return headwater.Done(state.step) if state.inbox.take() else headwater.Wait()


@pytest.mark.long
def test_a_node_is_fenced_until_its_clock_is_corrected(headwater_kafka, off):
    config = fresh_config(headwater_kafka, profile="default", partitions=1, lease="5s")
    with headwater.host(Waiter, config=config) as hw:
        hw.start("waiter", kind=Waiter)
        eventually(lambda: hw.status("waiter") == "waiting", 60, "its first step")
        generation = hw.lease.clock.term.generation
        with off(-2 * DAY_S):
            eventually(lambda: not hw.lease.holds(generation), 60, "the end of the lease")
            with pytest.raises(WrongClock):
                hw.lease.start()
        hw.send("waiter", "continue")
        assert hw.result("waiter", timeout=60) >= 2
