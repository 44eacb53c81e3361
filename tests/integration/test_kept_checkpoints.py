"""Requested checkpoints and policies, with the compactor and retention on a real broker."""

from contextlib import closing
from datetime import timedelta

import pytest

import headwater
from consumers.retention import Retention
from headwater.backup import Archive
from headwater.backup.merge import merge
from headwater.concurrency.clock import wall_ms
from headwater.config.checkpoint_policy import CheckpointPolicy
from headwater.diagnostics import crash_points
from headwater.producer.publish import markers
from headwater.tiers import open_tier
from tests.support.clusters import fresh_config
from tests.support.fleet import await_compacted
from tests.support.restoring import once, restored
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka

MONTH_MS = 30 * 24 * 3_600_000


def write(hw, agent_id, text):
    with hw.agent(agent_id) as agent, agent.change() as state:
        state.data["text"] = text


def compact(config):
    with compacting(config):
        await_compacted(config, 1)


def retain(config, later_ms):
    with closing(Retention(config, 1)) as retention:
        assert not retention.run(wall_ms() + later_ms).failed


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


@pytest.mark.parametrize("tier", ["{}/backup", "sqlite:///{}/backup.db"])
def test_requested_checkpoints_outlast_the_merges_of_a_backup(headwater_kafka, tmp_path, tier):
    config, url, kept = fresh_config(headwater_kafka, partitions=1), tier.format(tmp_path), {}
    with headwater.connect(config) as hw:
        for number in range(CheckpointPolicy().max_kept + 2):
            write(hw, "a", number)
            type_ = "milestone" if number % 2 else "manual"
            kept[hw.checkpoint("a", type=type_).checkpoint_id] = number
        hw.checkpoint("a", type="emergency")
        hw.delete("a")
        hw.restore("a", len(kept))
        hw.delete_checkpoint("a", kept.popitem()[0])
    compact(config)
    for _ in range(3):  # retention waits for the backup, before and after it writes own snapshots
        once(config, url)
        retain(config, MONTH_MS)
    once(config, url)
    with open_tier(url) as opened:
        archive = Archive(opened)
        merge(archive, archive.chain(0), 1 << 20, whole=True)
    restored(new := fresh_config(headwater_kafka, partitions=None), url)
    compact(new)
    retain(new, 2 * MONTH_MS)
    with headwater.connect(new) as hw:
        listed = [each.checkpoint_id for each in hw.checkpoints("a") if each.type != "automatic"]
        assert {name: hw.at("a", name).state.data["text"] for name in listed} == kept


def test_a_policy_and_late_labels_return_with_their_agent(headwater_kafka, tmp_path, monkeypatch):
    config = fresh_config(headwater_kafka, partitions=1, checkpoints={"max_kept": 1})
    with headwater.connect(config) as hw:
        write(hw, "a", "text")
        hw.set_checkpoint_policy("a", max_kept=3)
        kept = {hw.checkpoint("a").checkpoint_id for _ in range(3)}

        def relabel(place):
            if place == "delete.before_record":
                hw.set_labels("a", {"set": "late"})

        monkeypatch.setattr(crash_points, "hook", relabel)
        hw.delete("a")
    compact(config)
    retain(config, 0)

    def check(config):
        with headwater.connect(config) as hw:
            assert (hw.checkpoint_policy("a").max_kept, hw.labels("a")) == (3, {"set": "late"})
            assert kept <= {each.checkpoint_id for each in hw.checkpoints("a")}

    with headwater.connect(config) as hw:
        hw.restore("a", 1)
    check(config)
    once(config, str(tmp_path))  # the restore is among the events that the compactor has not read
    restored(new := fresh_config(headwater_kafka, partitions=None), str(tmp_path))
    check(new)
    compact(config)
    check(config)


def test_the_compactor_merges_concurrent_policies(headwater_kafka, monkeypatch):
    config = fresh_config(headwater_kafka, partitions=1)
    with headwater.connect(config) as hw:
        write(hw, "a", "text")
        monkeypatch.setattr(markers, "own_policy_of", lambda *_, **__: b"")  # both read first
        hw.set_checkpoint_policy("a", keep="90d")
        hw.set_checkpoint_policy("a", enabled=False)
        with compacting(config):
            await_compacted(config, hw.partitions)
    with headwater.connect(config) as hw:
        assert hw.checkpoint_policy("a") == CheckpointPolicy(keep=timedelta(90), enabled=False)
