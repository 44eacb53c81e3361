"""Programs that were written for earlier releases."""

import asyncio
import json
import random
from datetime import timedelta

import pytest

import headwater
from headwater.recovery.travel import travel
from headwater.tiers import open_tier
from headwater.tiers.kafka import KafkaStore

pytestmark = pytest.mark.kafka


def test_wait_false_is_settled_by_flush(hw, other):
    with hw.agent("waits") as agent, pytest.deprecated_call() as caught:
        with agent.change(wait=True, level=headwater.ACKNOWLEDGED) as state:
            state.step = 1
        agent.replace(headwater.AgentState("waits", step=2), wait=False)
        kept = agent.checkpoint(wait=False)
        with agent.change(wait=False) as state:
            state.step = 3
        agent.flush()
        assert other.get("waits", level=headwater.STRONG).state.step == 3
        assert other.at("waits", kept.checkpoint_id).state.step == 2
    assert [each.filename for each in caught if each.category is DeprecationWarning] == [
        __file__
    ] * 5


def test_the_result_of_get_serves_both_releases(hw):
    with hw.agent("read") as agent:
        with agent.change(level=headwater.STRONG) as state:
            state.data["plan"] = ["search"]
        found, recovered = hw.get("read"), hw.recover("read")
        assert found.state == agent.copy() == found.copy()
        assert json.dumps(found.state.data) == '{"plan": ["search"]}'
        mine = found.state
        mine.data["plan"].append("read")
        agent.replace(mine)
    assert headwater.plain(found.state)["data"] == {"plan": ["search"]}
    assert hw.get("read", after=hw.token).state.data["plan"] == ["search", "read"]
    assert found.level is headwater.EVENTUAL
    with pytest.deprecated_call(match="recover"):
        assert (found.state_hash, found.head) == (recovered.state_hash, recovered.head)


def test_asyncio_has_wait_and_upgrade(hw, config):
    migrations = headwater.Migrations()
    migrations.upgrade(from_version=1)(lambda state: state.data.update(new=True))

    async def main():
        async with (
            headwater.AsyncClient(hw).agent("old") as agent,
            agent.change(wait=False) as state,
        ):
            state.step = 1
        async with headwater.connect(config, migrations=migrations) as newer:
            assert (await newer.get("old")).upgraded_from == 1
            assert (await newer.get("old", upgrade=False)).state.data == {}

    with pytest.deprecated_call():
        asyncio.run(main())


def test_max_change_bytes_limits_a_change(config):
    with pytest.deprecated_call(match="max_change_bytes"):
        connection = headwater.connect(config, max_change_bytes=2000)
    with connection as hw, hw.agent("limited") as agent:
        with pytest.raises(headwater.TooLarge, match="2,000"), agent.change() as state:
            state.task = "x" * 3000
        assert agent.version == 0


def test_the_former_members_of_a_session(hw):
    with pytest.deprecated_call():
        (opened,) = hw.open_many(["members"], hearing=None)
        agent = opened.session
        for step in (1, 2):
            agent.replace(headwater.AgentState("members", step=step), level=headwater.STRONG)
        first, second = (travel(hw._recovery, "members", version) for version in (1, 2))
        assert not agent.restore_to(trip=first).by_reference
        assert agent.state.step == 1
        agent.put(agent.refer(second), second.recovered.agent.document)
        assert hw.get("members", level=headwater.STRONG).state.step == 2
        assert not agent.troubled
        agent.disown(headwater.Fenced("given up"))
        assert agent.troubled


def test_the_kafka_tier_saves_replaces_and_sweeps(config, monkeypatch):
    large = random.Random(1).randbytes(2_000_000)
    with pytest.deprecated_call(match="Kafka tier"):
        ours = open_tier("kafka:tier?partitions=2", config)
        theirs = open_tier(f"kafka://{config.bootstrap_servers}/{config.prefix}tier")
    with ours, theirs:
        assert not list(theirs.list())
        for value in (large, b"", b"last"):
            ours.save("a", value)
            assert theirs.load("a") == value
        theirs.save("b", b"other")
        ours.delete("b")
        assert [(each.key, each.size_bytes) for each in theirs.list()] == [("a", 4)]
        assert ours.sweep(timedelta(0)) == 0
        monkeypatch.setattr(KafkaStore, "_publish", lambda *_: None)  # a crash before the manifest
        ours.save("a", large)
        assert theirs.sweep() == 0
        assert len(large) <= theirs.sweep(timedelta(0)) < len(large) + 100
        assert theirs.load("a") == b"last"
