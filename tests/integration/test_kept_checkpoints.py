"""Requested checkpoints and policies, with the compactor and retention on a real broker."""

from contextlib import closing
from datetime import timedelta

import pytest

import headwater
from consumers.retention import Retention
from headwater.agent import notes
from headwater.clock import wall_ms
from headwater.config.checkpoint_policy import CheckpointPolicy
from tests.support.clusters import fresh_config
from tests.support.fleet import await_compacted
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka

MONTH_MS = 30 * 24 * 3_600_000


def write(hw, agent_id, text):
    with hw.agent(agent_id) as agent, agent.change() as state:
        state.data["text"] = text


def test_manual_checkpoints_last_as_long_as_their_agent(headwater_kafka):
    config, kept = fresh_config(headwater_kafka, partitions=1), {}
    with headwater.connect(config) as hw:
        for name in ("lives", "deleted", "reused", "undone", "tidied"):
            write(hw, name, "approved")
            kept[name] = hw.checkpoint(name).checkpoint_id
            write(hw, name, "later")
        for name in ("deleted", "reused", "undone", "tidied"):
            hw.delete(name)
        with pytest.raises(headwater.AgentNotFound, match="stays until it expires"):
            hw.delete_checkpoint("deleted", kept["deleted"])
        write(hw, "reused", "another agent")
        hw.restore("undone", 2)
        hw.delete_checkpoint("tidied", hw.restore("tidied", 2).checkpoint_id)
        with compacting(config):
            await_compacted(config, hw.partitions)
        with closing(Retention(config, hw.partitions)) as retention:
            done = retention.run(wall_ms() + MONTH_MS, measure=True)
        assert not done.failed
        assert sorted(done.plan.total.checkpoints) == sorted([kept["deleted"], kept["reused"]])
        assert "checkpoint" not in done.plan.partitions[0].because
    with headwater.connect(config) as hw:
        for name in ("lives", "undone", "tidied"):
            assert kept[name] in [each.checkpoint_id for each in hw.checkpoints(name)]
            assert hw.at(name, kept[name]).state.data["text"] == "approved"


def test_the_compactor_merges_concurrent_policies(headwater_kafka, monkeypatch):
    config = fresh_config(headwater_kafka, partitions=1)
    with headwater.connect(config) as hw:
        write(hw, "a", "text")
        monkeypatch.setattr(notes, "own_policy_of", lambda *_, **__: b"")  # both read first
        hw.set_checkpoint_policy("a", keep="90d")
        hw.set_checkpoint_policy("a", enabled=False)
        with compacting(config):
            await_compacted(config, hw.partitions)
    with headwater.connect(config) as hw:
        assert hw.checkpoint_policy("a") == CheckpointPolicy(keep=timedelta(90), enabled=False)
