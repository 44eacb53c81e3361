"""A state that a repair replaced comes back with its source, and nodes' copies prevent the loss."""

import random
from contextlib import closing

import pytest

import headwater
from consumers.backup.source_cluster import Pins
from headwater.errors import PointNotFound
from headwater.recovery.fallbacks import SourceUnanswered
from tests.integration.test_no_harm import compact, write
from tests.support.clusters import fresh_config
from tests.support.damage import erase_partition
from tests.support.nodes import nodes_on
from tests.support.processes import eventually
from tests.support.pruned import now_ms, retention
from tests.support.restoring import command, once
from tests.support.scripted import scripted
from tests.support.sessions import append
from tests.support.stage import Stage

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(180)]

YEAR_MS = 365 * 86_400_000


@pytest.fixture
def config(headwater_kafka):
    return fresh_config(headwater_kafka, partitions=1, profile="default")


@pytest.mark.long
def test_a_backup_that_appears_after_repair_and_retention_restores_the_state(
    config, tmp_path, monkeypatch
):
    late = config.with_(backup=str(tmp_path))
    in_parts = random.Random(0).randbytes(1_200_000).hex()
    with headwater.connect(config) as hw:
        write(hw, "idle", "busy")
        compact(config)
        once(config, late.backup)
        with closing(Pins(config)) as pins:
            pins.write(0, None)
        with hw.agent("busy") as agent:
            compact(config)
            erase_partition(config, 0)
            append(agent, in_parts)
            append(agent, "sent")
    with headwater.connect(config) as hw:
        assert [hw.repair(name).version for name in ("idle", "busy")] == [0, 0]
        assert hw.recover("busy").state.messages == []
        compact(config)
        with closing(Stage(config)) as stage, retention(stage) as job:
            job.run(now_ms() + YEAR_MS)
            assert not stage.read("events")
        with headwater.connect(late) as found:
            assert found.at("idle", 1).state.messages == ["paid"]
        with pytest.raises(PointNotFound, match=r"a repair replaced it.*has no backup"):
            hw.at("busy", 3)
        monkeypatch.setenv("HEADWATER_BACKUP", late.backup)
        command(late, "restore", "busy", "3", "--yes")
        assert hw.recover("busy").state.messages == ["paid", in_parts, "sent"]


def test_the_effects_of_a_replaced_state_come_back_with_it(config, tmp_path):
    late, paid = config.with_(backup=str(tmp_path)), []

    def pay(hw, *keys):
        with hw.agent("order") as agent:
            for key in keys:
                with agent.effect("pay", key=key) as effect:
                    effect.run(paid.append, key)
            return agent.version

    with headwater.connect(config) as hw:
        version = pay(hw, "before")
    compact(config)
    once(config, late.backup)
    with closing(Pins(config)) as pins:
        pins.write(0, None)
    erase_partition(config, 0)
    with headwater.connect(config) as hw:
        assert hw.repair("order").version == 0
        pay(hw, "after")
    with headwater.connect(late) as hw:
        hw.restore("order", version)
        pay(hw, "before", "after")
    assert paid == ["before", "after"]


@pytest.mark.long
def test_a_repair_needs_the_answer_of_each_node(config):
    with headwater.connect(config) as hw:
        write(hw, "warm")
        compact(config)
        erase_partition(config, 0)
        list(hw.routes())  # creates the topics of nodes
        with scripted(config, "a") as (node,):
            node.has_many(["warm"])
            node.script = lambda *_: "the brokers did not answer"
            with pytest.raises(SourceUnanswered, match="node a may have the state"):
                hw.repair("warm")
            assert hw.repair("warm", dry_run=True).copies == ("a",)


@pytest.mark.long
def test_a_repair_uses_the_warm_replica_of_a_dead_owner(config, tmp_path):
    with nodes_on(config, tmp_path) as fleet, headwater.connect(config) as hw:
        owner = fleet.running_node("owner")
        fleet.running_node("warm")
        fleet.start("owner", "agent-1")
        fleet.await_acks(["agent-1"])
        fleet.execute("owner", "PAUSE", "agent-1")
        before = hw.recover("agent-1")
        eventually(
            lambda: [r.version for r in fleet.execute("warm", "VERIFY")] == [before.version],
            60, "the replica is current", 0.5,
        )  # fmt: skip
        owner.kill()
        compact(config)
        erase_partition(config, 0)
        done = command(config, "repair", "agent-1", "--yes")
        assert hw.recover("agent-1").state_hash == before.state_hash
        assert (done["copies"], done["version"]) == (["warm"], before.version)
