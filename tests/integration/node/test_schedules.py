"""Schedules on a node, in both clients and on the command line."""

import asyncio
import json
from datetime import datetime, timedelta
from itertools import pairwise

import pytest
from click.testing import CliRunner

import headwater
from headwater.cli import cli
from headwater.drill.shadow_agent import ShadowAgent
from headwater.node.hosted import kind_of
from headwater.node.schedules import built_in_kinds
from headwater.process.supervise import child_environment
from tests.support.clusters import fresh_config
from tests.support.living import Search, node_in_process
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def hw(headwater_kafka):
    lease = timedelta(seconds=30)
    config = fresh_config(headwater_kafka, profile="default", partitions=1, lease=lease)
    with headwater.connect(config) as client:
        yield client


def command(hw, *words, code=0):
    result = CliRunner().invoke(cli, words, env=child_environment(hw.config, "operator"))
    assert result.exit_code == code, result.output
    return result


def test_a_node_starts_each_run_and_listings_show_only_the_runs(hw):
    async def define():
        client = headwater.AsyncClient(hw)
        assert await client.schedule("tick", kind=Search, cron="* * * * * *", task=1, missed="all")
        assert await client.pause_schedule("tick") and await client.resume_schedule("tick")
        return await client.schedules()

    (found,) = asyncio.run(define())
    assert (found.status, found.paused, found.last_run) == ("pending", False, None)
    assert list(hw.agents()) == list(hw.recover_many()) == []
    assert json.loads(command(hw, "agents", "--json").stdout) == []
    with node_in_process(hw.config, "n1") as node:
        eventually(lambda: len(list(hw.agents(status="done"))) > 1, 60, "two runs", step_s=0.2)
        assert "headwater.schedule" not in node.describe()["kinds"]
        assert "headwater.schedule" not in command(hw, "nodes").stdout
        asyncio.run(headwater.AsyncClient(hw).delete_schedule("tick"))
        runs = sorted(hw.agents())
        assert hw.result(runs[0], timeout=60) == {"found": 1}
    times = [datetime.fromisoformat(name.rpartition("@")[2]) for name in runs]
    assert times[0] == found.next_run and hw.schedules() == []
    assert {later - earlier for earlier, later in pairwise(times)} == {timedelta(seconds=1)}


def test_the_command_line_needs_no_node(hw):
    words = ["schedules", "set", "night", "--kind", "Search", "--cron", "@yearly", "--task", "[1]"]
    assert "did you mean" in command(hw, *words, "--zone", "Tokyo", code=2).output
    for changed in (True, False):
        made = command(hw, *words, "--zone", "asia/tokyo", "--json")
        assert json.loads(made.stdout) == [{"name": "night", "changed": changed}]
    (found,) = json.loads(command(hw, "schedules", "list", "--json").stdout)
    assert (found["task"], found["next_run"][4:19]) == ([1], "-12-31T15:00:00")
    assert "'day' does not" in command(hw, "schedules", "pause", "day", "night", code=3).output
    assert command(hw, "schedules", "list").stdout.split()[-1] == "paused"
    command(hw, "schedules", "resume", "night")
    command(hw, "schedules", "delete", "night", "--dry-run")
    assert not hw.schedules()[0].paused
    command(hw, "schedules", "delete", "night")
    assert "no schedules" in command(hw, "schedules", "list").output
    command(hw, "schedules", "delete", "night", code=3)
    command(hw, *words)
    assert hw.schedules()[0].zone == "UTC"
    hw.delete_schedule("night")


def test_a_drill_breaks_no_node_that_has_schedules():
    assert built_in_kinds({"Search": kind_of(Search)})
    assert not built_in_kinds({ShadowAgent.kind: kind_of(ShadowAgent)})
