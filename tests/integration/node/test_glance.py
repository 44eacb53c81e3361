"""A life is served by the connection's follower, and is right even if that lags."""

import threading
from contextlib import contextmanager
from datetime import timedelta

import pytest

import headwater
from headwater import AgentNotFound, ResultTimeout
from tests.support.clusters import fresh_config
from tests.support.fleet import await_compacted
from tests.support.living import Echo, Search, node_in_process
from tests.support.processes import eventually
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka

PATIENCE = 60


@pytest.fixture(scope="module")
def config(headwater_kafka):
    lease = timedelta(seconds=30)
    config = fresh_config(headwater_kafka, profile="default", partitions=1, lease=lease)
    with node_in_process(config, "n1"), compacting(config):
        yield config


@pytest.fixture(scope="module")
def other(config):
    with headwater.connect(config) as client:
        yield client


@pytest.fixture
def hw(config, request):
    """A connection whose follower has the whole tail."""
    with headwater.connect(config) as client:
        client.start(request.node.name, kind=Search)
        client.result(request.node.name, timeout=PATIENCE)
        eventually(
            lambda: client._recovery.recover_recent("none"), PATIENCE, "it follows", step_s=0.05
        )
        yield client


@contextmanager
def stalled(hw):
    follower, is_held, go = hw._recovery.follower, threading.Event(), threading.Event()
    follower._step = lambda *_: is_held.set() or go.wait()
    try:
        assert is_held.wait(PATIENCE)
        yield
    finally:
        del follower._step
        go.set()


def test_a_life_needs_no_recovery(hw, monkeypatch):
    monkeypatch.setattr("headwater.kafka.consume.follower._LATE_S", PATIENCE)
    monkeypatch.setattr("headwater.lifecycle.queries.results._SHORT_S", PATIENCE)
    eventually(lambda: hw._recovery.recover_recent("none"), PATIENCE, "it follows", step_s=0.05)
    monkeypatch.setattr(hw._recovery, "from_index", None)
    assert hw.start("served", kind=Echo, labels={"user": "u1"})
    hw.send("served", "bye")
    assert hw.result("served", timeout=PATIENCE) == ["bye"]


@pytest.mark.parametrize("changes", [2, 80])
def test_a_glance_has_the_state_of_a_recovery(hw, config, changes):
    name = f"changed-{changes}"
    with hw.agent(name) as agent:
        for number in range(changes):
            with agent.change(level="weak") as state:
                state.messages.append(number)
    await_compacted(config, 1)
    hw._recovery._polled[0].lookup([])
    glances = []
    eventually(
        lambda: glances.append(hw._recovery.recover_recent(name, None)) or glances[-1],
        PATIENCE,
        "it follows",
    )
    found = glances[-1]
    assert found.agent == hw.recover(name).agent
    assert bool(found.snapshots) == (changes == 80)


def test_a_start_that_the_follower_has_missed_still_counts(hw, other):
    with stalled(hw):
        assert other.start("missed", kind=Search, task="first")
        assert other.result("missed", timeout=PATIENCE) == {"found": "first"}
        assert not hw._recovery.recover_recent("missed").head.exists
        with pytest.raises(headwater.AgentExists, match="another task"):
            hw.start("missed", kind=Search, task="second", labels={"late": "yes"})
    assert (hw.result("missed"), hw.labels("missed")) == ({"found": "first"}, {})


def test_a_cancellation_that_the_follower_has_missed_still_counts(hw, other):
    hw.start("called-off", kind="Undeployed")
    hw.send("called-off", "in time")
    with stalled(hw):
        other.cancel("called-off")
        with pytest.raises(headwater.AgentCancelled):
            hw.send("called-off", "too late")


@pytest.mark.parametrize("call", ["send", "result"])
@pytest.mark.long
def test_a_deletion_that_the_follower_has_missed_still_counts(hw, other, call):
    name = f"deleted-{call}"
    hw.start(name, kind=Search, task="old")
    hw.result(name, timeout=PATIENCE)
    eventually(lambda: hw._recovery.recover_recent(name, None), PATIENCE, "it follows", step_s=0.05)
    with stalled(hw):
        other.delete(name, erase=True)
        if call == "send":
            with pytest.raises(AgentNotFound):
                hw.send(name, "late")
        else:
            other.start(name, kind=Echo)
            with pytest.raises(ResultTimeout):
                hw.result(name, timeout=0.3)


def unread_after_prefetch(hw, names, between=lambda: None):
    inboxes = hw._inboxes.prefetch(names)
    eventually(lambda: all(each.is_ready() for each in inboxes.values()), PATIENCE, "all are read")
    between()
    found = []
    for opened in hw._open_many(names):
        found.append([message.payload for message in opened.session.state.inbox.peek()])
        opened.session.release()
    return found


def with_messages(client, prefix):
    names = [f"{prefix}-{number}" for number in range(8)]
    for name in names:
        with client.agent(name) as agent, agent.change() as state:
            state.status = "open"
        client.send(name, "early")
    return names


def test_the_inboxes_of_a_takeover_come_from_the_follower(hw, other, monkeypatch):
    monkeypatch.setattr("headwater.kafka.consume.follower._LATE_S", PATIENCE)
    names = with_messages(other, "taken")
    with hw.agent("follows"):
        eventually(
            lambda: hw._recovery.recover_recent("none", None), PATIENCE, "it follows", step_s=0.05
        )
        monkeypatch.setattr(hw._recovery, "read_tail", None)
        assert unread_after_prefetch(hw, names, monkeypatch.undo) == [["early"]] * 8


@pytest.mark.long
def test_a_takeover_has_the_messages_that_the_follower_has_missed(hw, other):
    names = with_messages(other, "missing")
    with stalled(hw):
        for name in names:
            other.send(name, "late")
        assert unread_after_prefetch(hw, names) == [["early", "late"]] * 8
