"""Senders continue above the cursor of an agent whose inbox has lost records."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import headwater
from headwater.log.messages.inboxes import least_inbox_version
from headwater.producer.messages import inbox_writer
from headwater.recovery.bulk import read_life
from headwater.state.runtime.entries import set_runtime
from headwater.state.runtime.inbox import CURSOR
from streams.rebuild import job, rebuild
from tests.integration.test_overdue import compactor
from tests.support.clusters import fresh_config
from tests.support.processes import eventually
from tests.support.rebuilding import lose, say

pytestmark = pytest.mark.kafka

LAST = 2507


@pytest.fixture(scope="module")
def rebuilt(headwater_kafka):
    rebuilt = fresh_config(headwater_kafka, partitions=1, profile="default", lease="30s")
    with headwater.connect(rebuilt) as hw:
        say(hw, "any", "one")
    lose(rebuilt)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(job, "LEASE_S", 0.5)
        patch.setattr(inbox_writer, "_SKIPPED_AT_ONCE", 10, raising=False)
        rebuild(rebuilt)
        yield rebuilt


def damage(rebuilt, name, kept=0):
    """As a partial rebuild of an earlier release leaves it: only ``kept`` messages remain."""
    with headwater.connect(rebuilt) as hw:
        hw.start(name, kind="Desk")
        for _ in range(kept):
            hw.send(name, "old")
        with hw.agent(name) as agent, agent.change() as state:
            set_runtime(state._recorder, CURSOR, [LAST, [], [], []])


def call(hw, name):
    with pytest.raises(headwater.ResultTimeout):
        hw.call(name, "new", key="new", timeout=0)


async def in_batch(hw, name):
    client = headwater.AsyncClient(hw)
    await asyncio.gather(*(client.send(name, "new", key="new") for _ in range(8)))


def as_rivals(hw, name):
    def send(_):
        with headwater.connect(hw.config) as own:
            own.send(name, "new", key="new")

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(send, range(4)))


WAYS = {
    "send": lambda hw, name: hw.send(name, "new"),
    "start": lambda hw, name: hw.send(name, "new", start="Desk"),
    "report": lambda hw, name: hw._inboxes.send(name, "new", unlimited=True, life=1),
    "batch": lambda hw, name: asyncio.run(in_batch(hw, name)),
    "call": call,
    "rivals": as_rivals,
}


@pytest.mark.parametrize("kept", [0, 2])
@pytest.mark.parametrize("way", WAYS)
def test_a_new_message_arrives(rebuilt, caplog, way, kept):
    damage(rebuilt, name := f"{way}-{kept}", kept)
    with headwater.connect(rebuilt) as hw:
        WAYS[way](hw, name)
        assert [(each.payload, each.id > LAST) for each in hw.inbox(name)] == [("new", True)]
    assert f"agent {name}: its cursor is above its inbox" in caplog.text


def test_a_new_message_wakes_a_sleeping_agent(rebuilt):
    class Desk(headwater.HostedAgent):
        def step(self, agent):
            with agent.change() as state:
                taken = state.inbox.take()
            return headwater.Done(taken[0].payload) if taken else headwater.Wait("*")

    damage(rebuilt, "sleeper", 2)
    with compactor(rebuilt), headwater.host(Desk, config=rebuilt, sleep_after="100ms") as hw:
        eventually(lambda: read_life(hw._recovery, "sleeper").sleep, 30, "it sleeps")
        hw.send("sleeper", "new")
        assert hw.result("sleeper", timeout=30) == "new"
        assert all(hasattr(each, "state") for each in hw.recover_many())


def test_without_a_rebuild_a_send_does_not_read_its_agent(hw, monkeypatch):
    say(hw, "intact", "one")
    monkeypatch.setattr(inbox_writer.InboxWriter, "_read_agent", None)
    assert hw.send("intact", "new") == 100


def test_all_ids_that_an_agent_has_seen_count():
    seen = {CURSOR: [100, [], [[700, 1]], []]}, {"reopened": 700}, {"next": {"woken": 7}}
    assert list(map(least_inbox_version, seen)) == [7, 7, 7]
