"""One status in programs, on the command line and in the console, with a node in this process."""

import asyncio
import json
import re
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

import headwater
from headwater import AgentFailed, AgentNotFound, AsyncClient, Unprovable
from headwater.cli import cli
from headwater.fleet import recent_heartbeats
from headwater.fleet.records import RouteStatus
from headwater.lifecycle.queries import status as status_module
from headwater.node.hosted import kind_of
from headwater.node.monitoring.metrics import NodeMetrics
from headwater.node.node import Node, NodeSettings
from headwater.recovery.index import IndexPartition
from tests.support.clusters import fresh_config
from tests.support.console import fetch, serving
from tests.support.fleet import await_compacted
from tests.support.living import Chat, Echo, Search
from tests.support.processes import environment, eventually, programs
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka

PATIENCE_S = 60
EXPECTED = {
    "broken": "failing", "child": "failed", "done": "done", "failed": "failed", "gave-up": "paused",
    "idle": "idle", "open": "owned", "parent": "done", "quarantined": "quarantined",
    "restored": "stopped", "reused": "idle", "stopped": "stopped", "unhosted": "pending",
    "waits": "waiting",
}  # fmt: skip


class Broken(headwater.HostedAgent):
    def step(self, agent):
        raise ValueError("no key")


@pytest.fixture(scope="module")
def fleet(headwater_kafka):
    """An agent for each way to a status. No compactor has run."""
    config = fresh_config(headwater_kafka, profile="default", partitions=2, lease=30)
    kinds = {cls.__name__: kind_of(cls) for cls in (Broken, Chat, Echo, Search)}
    node = Node(config.with_(node_id="n1"), kinds, NodeSettings(replicas=0))
    node.start()
    try:
        with headwater.connect(config) as hw, hw.agent("open"), serving(config) as url:
            start_agents(hw)
            yield SimpleNamespace(config=config, node=node, hw=hw, url=url)
    finally:
        node.drain("the test has ended")


def start_agents(hw):
    tasks = {
        "done": "tea",
        "failed": "fail",
        "gave-up": "raise",
        "restored": "fail",
        "reused": "fail",
    }
    for name, task in tasks.items():
        hw.start(name, kind=Search, task=task, labels={"user": "u1"})
    for name, kind in {
        "broken": Broken,
        "waits": Echo,
        "stopped": Echo,
        "unhosted": "Other",
    }.items():
        hw.start(name, kind=kind)
    hw.start("parent", kind=Chat, task=1)
    hw.send("parent", {"id": "child", "text": "raise"}, topic="user")
    for name in ("restored", "reused"):
        with pytest.raises(AgentFailed):
            hw.result(name, timeout=PATIENCE_S)
        assert hw.status(name) == "failed"
        eventually(lambda n=name: hw._directory.route(n).status == "DONE", PATIENCE_S, "its route")
    hw.restore("restored", 1)
    hw.delete("reused")
    settles(lambda: hw.status("stopped"), "waiting")
    hw.stop("stopped")
    for name in ("idle", "reused", "quarantined"):
        with hw.agent(name) as agent, agent.change() as state:
            state.step = 1
    hw._directory.set_status("quarantined", "Other", RouteStatus.QUARANTINED, 1)
    settles(lambda: {name: hw.status(name) for name in hw.agents()}, EXPECTED)


def settles(read, expected):
    try:
        eventually(lambda: read() == expected, PATIENCE_S, "the statuses", step_s=0.2)
    except AssertionError:
        assert read() == expected


def run(config, *words):
    return CliRunner().invoke(cli, ["agents", *words], env=environment(config))


def in_console(url, query=""):
    rows = re.findall(
        r'id="row/agents/(.*?)">\s*<td>.*?>(.*?)<', fetch(f"{url}/agents?{query}").text
    )
    return {name: status.lower() for name, status in rows}


def listed(hw):
    return {name: each for each in set(EXPECTED.values()) for name in hw.agents(status=each)}


def test_every_view_has_the_same_statuses(fleet):
    assert listed(fleet.hw) == EXPECTED
    rows = json.loads(run(fleet.config, "--json").stdout)
    assert {row["agent_id"]: row["status"] for row in rows} == EXPECTED
    settles(lambda: in_console(fleet.url), EXPECTED)
    for name, status in EXPECTED.items():
        for query in ("", "?at=1"):
            title = re.search("<h1>.*</h1>", fetch(f"{fleet.url}/agents/{name}{query}").text)[0]
            assert f">{status.capitalize()}<" in title, (name, query)
    assert re.search(r">child<.*>Failed<", fetch(f"{fleet.url}/agents/parent").text)


def test_filters_combine_and_refuse_an_unknown_status(fleet):
    async def failed(hw):
        return [
            (name, await hw.status(name)) async for name in hw.agents(status="failed", labels=u1)
        ]

    u1 = {"user": "u1"}
    assert asyncio.run(failed(AsyncClient(fleet.hw))) == [("failed", "failed")]
    assert list(fleet.hw.agents(status=["failed", "done"], labels=u1)) == ["done", "failed"]
    lines = run(
        fleet.config, "--status=failed", "--status=paused", "--label=user"
    ).stdout.splitlines()
    assert [(each.split()[0], each.split()[-1]) for each in lines] == [
        ("ID", "STATUS"), ("failed", "failed"), ("gave-up", "paused"),
    ]  # fmt: skip
    settles(lambda: in_console(fleet.url, "status=failed&label=user"), {"failed": "failed"})
    assert run(fleet.config, "--status=finished").exit_code == 2
    assert fetch(f"{fleet.url}/agents?status=finished").status == 400
    with pytest.raises(AgentNotFound):
        fleet.hw.status("none")


def test_an_agent_is_down_once_its_nodes_lease_has_expired(fleet, monkeypatch):
    later_ms = recent_heartbeats.wall_ms() + 600_000
    with headwater.connect(fleet.config) as hw:
        monkeypatch.setattr(recent_heartbeats, "wall_ms", lambda: later_ms)
        assert (hw.status("waits"), hw.status("open")) == ("down", "owner gone")
        assert sorted(hw.agents(status="down")) == ["broken", "waits"]


def test_an_agent_whose_state_is_damaged_has_a_status(fleet, monkeypatch):
    def recover(agent_id):
        raise Unprovable("its snapshots are lost")

    monkeypatch.setattr(fleet.hw._recovery, "recover", recover)
    assert fleet.hw.status("failed") == "failed"


def test_failed_agents_and_children_are_counted_by_kind(fleet):
    metrics = NodeMetrics("n1", fleet.node.host, None).metrics()
    (family,) = (each for each in metrics if each.name.startswith("agents_failed"))
    counts = {labels["kind"]: count for _, labels, count in family.samples}
    assert counts == {"Broken": 0, "Chat": 0, "Echo": 0, "Search": 4}


def test_a_filter_recovers_only_agents_whose_outcome_the_index_lacks(fleet, monkeypatch):
    def look_many(recovery, agent_ids):
        recovered.update(agent_ids)
        return real(recovery, agent_ids)

    def listing():
        recovered.clear()
        return listed(fleet.hw), recovered

    real, recovered = status_module.look_many, set()
    with compacting(fleet.config):
        await_compacted(fleet.config, 2)
        settles(lambda: in_console(fleet.url), EXPECTED)
        monkeypatch.setattr(status_module, "look_many", look_many)
        settles(listing, (EXPECTED, {"restored"}))

    # An index of format 3 has neither lives nor lists.
    monkeypatch.setattr(IndexPartition, "life", lambda *_: status_module.LifeEntry())
    monkeypatch.setattr(fleet.hw._recovery, "lists", lambda _: None)
    fleet.hw.checkpoint("broken")  # a record after the last commit, as each of its retries is
    settles(listing, (EXPECTED, EXPECTED.keys() - {"idle", "open", "reused"}))


@pytest.mark.long
def test_a_killed_nodes_agents_are_down_in_every_view_until_it_is_back(headwater_kafka, tmp_path):
    config = fresh_config(headwater_kafka, profile="default", partitions=1)
    words = ["node", "run", "tests.support.living", "--no-supervise", "--data-dir", str(tmp_path)]

    def views():
        rows = json.loads(run(config, "--json").stdout)
        return hw.status("echo"), rows[0]["status"], in_console(url).get("echo")

    with headwater.connect(config) as hw, programs(config, tmp_path) as started:
        hw.start("echo", kind=Echo)
        with serving(config) as url:
            settles(views, ("pending",) * 3)
            node = started.start("n1", "headwater", words)
            settles(views, ("waiting",) * 3)
            node.kill()
            settles(views, ("down",) * 3)
            started.start("n1", "headwater", words)
            settles(views, ("waiting",) * 3)


def test_locate_says_how_an_agent_has_ended(headwater_kafka):
    config = fresh_config(headwater_kafka, partitions=1)
    with headwater.connect(config) as hw:
        hw.start("order", kind=Echo)
        hw.cancel("order", clean_up=False)
        eventually(lambda: hw.locate("order").status is RouteStatus.DONE, PATIENCE_S, "it ends")
    shown = CliRunner().invoke(cli, ["locate", "order"], env=environment(config)).stdout
    assert "CANCELLED" in shown and "failed" not in shown
