"""Watches that resume, and what watches and connections cost, on a real broker."""

import asyncio
import random
import subprocess
import sys
import threading
from contextlib import closing
from datetime import date, timedelta
from itertools import islice

import pytest

import headwater
from headwater import WEAK, AgentNotFound, ConfigError, Conflict, SessionClosed
from headwater.client.aio import AsyncClient
from headwater.state.tagged import to_tagged
from tests.support.clusters import fresh_config
from tests.support.pages import applied
from tests.support.sessions import append
from tests.support.stage import Stage, compacting

pytestmark = pytest.mark.kafka


def first(hw, agent_id, after, count=1):
    return list(islice(hw.watch(agent_id, after=after, timeout=60), count))


def test_a_page_that_reconnects_anywhere_gets_each_version_once(hw, other):
    rng, states = random.Random(1), {}
    with hw.agent("chat", claim=None) as agent:
        for number in range(20):
            with agent.change() as state:
                state.data["answer"] = state.data.get("answer", "x" * 70) + "é\n"
                state.data[rng.choice(["a/b", "~", "$c", ""])] = date(2030, 1, number + 1)
                state.data.pop("~", None)
                state.messages.append({"n": number})
                state.messages[rng.randrange(3) : 2] = [b"x", (1, 2)]
                state.messages[0] = number
            states[agent.version] = to_tagged(agent._copy_document())
    page, version = None, 0
    while version < 20:
        for update in first(other, "chat", str(version), min(rng.randint(1, 5), 20 - version)):
            page, version = applied(page, update), version + 1
            assert (update.version, update.reset) == (version, version == 1)
            assert page == states[version]
    assert {"op": "text", "path": "/data/answer", "value": "é\n"} in update.patch


def test_values_and_keys_that_json_lacks(hw):
    with hw.agent("typed", claim=None) as agent:
        for key in (1, 2):
            with agent.change() as state:
                state.data.setdefault("waits", {})[key] = timedelta(days=key)
    one, two = first(hw, "typed", 0, 2)
    waits = applied(applied(None, one), two)["data"]["waits"]
    assert waits == {f"$int:{n}": {"$timedelta": [n, 0, 0]} for n in (1, 2)}


def test_claims_transactions_large_changes_restores_and_deletion(hw, other):
    async def watching():
        with hw.agent("life") as agent:
            append(agent, 1)
            updates = AsyncClient(other).watch("life", after=0, timeout=60)
            await anext(updates)
            append(agent, 2)
        with hw.agent("life") as agent:
            append(agent, 3)
            with hw.transaction() as tx:
                tx.change(agent).messages.append(4)
            append(agent, large)
            agent.restore(1)
        resumed = first(other, "life", 1, 5)
        hw.delete("life")
        return [each async for each in updates], resumed

    large = random.Random(1).randbytes(700_000).hex()
    live, resumed = asyncio.run(watching())
    assert live[:5] == resumed
    values = [op["value"] for u in live for op in u.patch if op["path"] == "/messages/-"]
    assert values == [2, 3, 4, large]
    assert [each.version for each in live if each.reset] == [6]
    assert live[1].restarted and live[-1].deleted


def test_a_missed_change_that_is_too_large_is_not_joined(hw, other, monkeypatch):
    with hw.agent("missed") as agent:
        append(agent, 1)
        append(agent, "x" * 2_000_000)
    monkeypatch.setattr("headwater.client.watches._MISSED_BYTES", 1_000_000)
    monkeypatch.setattr("headwater.client.watches.json_patch", pytest.fail)
    assert [(each.version, each.reset) for each in first(other, "missed", 1)] == [(2, True)]


def test_a_new_agent_shows_nothing_of_a_deleted_one(hw):
    with hw.agent("again", claim=None) as agent:
        append(agent, "secret")
    hw.delete("again")
    with pytest.raises(AgentNotFound):
        first(hw, "again", 0)
    with hw.agent("again", claim=None) as agent:
        append(agent, "new")
    for after in (0, 1, 99):
        (update,) = first(hw, "again", after)
        assert applied(None, update)["messages"] == ["new"]
    for wrong in (-1, "soon", 1.5):
        with pytest.raises(ConfigError, match="after"):
            hw.watch("again", after=wrong)


def test_resuming_from_snapshots_and_without_events(headwater_kafka):
    config = fresh_config(headwater_kafka, partitions=1)
    with headwater.connect(config) as hw, compacting(config), closing(Stage(config)) as stage:
        with hw.agent("old", claim=None) as agent:
            for number in range(9):
                append(agent, number)
                if number % 3 == 2:
                    stage.await_end(0)
        for after in range(1, 9):
            (update,) = first(hw, "old", after)
            assert update.patch == [{"op": "add", "path": "/messages/-", "value": after}]
        stage.delete_events(0)
        (update,) = first(hw, "old", 4)
        assert (update.version, update.reset) == (9, True)
        assert list(hw.watch("old", after=9, timeout=0.05)) == []


def test_waiting_watches_take_no_threads_and_end_with_their_connection(hw, config):
    async def watching(agent):
        async with headwater.connect(config) as web:
            before = threading.active_count()
            watches = [web.watch("crowd") for _ in range(200)]
            await asyncio.gather(*map(anext, watches))
            waiting = asyncio.gather(*map(anext, watches))
            await asyncio.sleep(0)
            assert threading.active_count() < before + 50
            append(agent, 2)
            assert {each.version for each in await waiting} == {2}
            last = asyncio.ensure_future(anext(watches[0]))
        with pytest.raises(SessionClosed):
            await last

    with hw.agent("crowd", claim=None) as agent:
        append(agent, 1)
        asyncio.run(watching(agent))


def test_sessions_from_memory_are_current_and_apart(hw, other):
    for number in range(10):
        with (hw, other)[number % 2].agent("turns", claim=None) as agent:
            assert agent.state.messages == list(range(number))
            append(agent, number)
    with hw.agent("turns", claim=None) as one, hw.agent("turns", claim=None) as two:
        append(one, "one")
        assert len(two.state.messages) == len(agent.state.messages) == 10
        with pytest.raises(Conflict):
            append(two, "two")


def test_a_long_tail_is_reported_once(config, caplog, monkeypatch):
    monkeypatch.setattr("headwater.recovery.recover._LONG_TAIL", 100)
    with headwater.connect(config) as hw:
        with hw.agent("uncompacted") as agent:
            for number in range(100):
                append(agent, number, level=WEAK)
        assert hw.recover("uncompacted").version == hw.recover("uncompacted").version
    assert caplog.text.count("no compactor runs") == 1


CLOSES = """
import gc, sys, time, psutil, headwater
gc.disable()
me = psutil.Process()
before = me.num_threads() + me.num_fds()
with headwater.connect(bootstrap_servers=sys.argv[1], prefix=sys.argv[2], lease=30) as hw:
    for claim in ("wait", None):
        with hw.agent("closing", claim=claim) as agent, agent.change(level="strong") as state:
            state.step += 1
    hw.shared("board").write(n=1)
    hw.get("closing", level="strong", timeout=60)
    next(watch := hw.watch("closing"))
deadline = time.monotonic() + 40
while (left := me.num_threads() + me.num_fds() - before) and time.monotonic() < deadline:
    time.sleep(0.05)
print(left)
"""


def test_a_closed_connection_has_no_threads_or_sockets(hw, config):
    command = [sys.executable, "-c", CLOSES, config.bootstrap_servers, config.prefix]
    assert subprocess.check_output(command, text=True, timeout=120).strip() == "0"
