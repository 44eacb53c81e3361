"""The console and the command line read only a part of a fleet that is larger than their bounds."""

import re
from contextlib import ExitStack
from html import unescape
from random import Random
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

import headwater
from headwater.cli import cli, options
from headwater.cli.fleet.metrics import _stored_states
from headwater.console import agent_list
from headwater.console.partition_copy import PartitionCopy
from headwater.drill import sandbox
from headwater.drill.sampling import sample_agents
from headwater.fleet.records import ProcessRole, RouteStatus
from headwater.fleet.routes.derivation import labels_record, route_without_node
from headwater.fleet.routes.table import LABELS
from headwater.lifecycle.queries import status
from headwater.log.snapshots.index_lists import LifeStage
from headwater.node.ownership import sleepers
from headwater.process.program import heartbeats_of
from headwater.recovery import bulk
from headwater.recovery.log_reader import LogReader
from streams.snapshots.index import page_writer
from streams.snapshots.routes import reconciler, spare_routes
from tests.support.clusters import fresh_config
from tests.support.console import fetch, serving
from tests.support.living import Echo, Search, node_in_process
from tests.support.processes import environment, eventually
from tests.support.restoring import command
from tests.support.sessions import append
from tests.support.stage import compacting

pytestmark = pytest.mark.kafka

PLAIN = [f"a-{number:02}" for number in range(60)]
ALL = [*PLAIN, "drill.1.a", "found", "held", "sleeper"]


def forbidden(reader, partition, config, read=LogReader.index):
    assert reader.config.prefix != config.prefix, "it reads a whole partition of the index"
    return read(reader, partition)


@pytest.fixture(scope="module")
def fleet(headwater_kafka):
    """`routes` has nothing of the agents that have finished or sleep, and reading a whole partition
    of the index fails.
    """
    config = fresh_config(headwater_kafka, partitions=2, lease=30)
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(page_writer, "TAIL", 20)
        patch.setattr(spare_routes, "MOST_KEPT", 0)
        patch.setattr(spare_routes, "_LOOK_S", 0)
        patch.setattr(reconciler, "GRACE_S", 0.2)
        patch.setattr(reconciler, "_ROUTES_S", 0.2)
        patch.setattr(sleepers, "_NO_WAKER_S", 0.1)
        patch.setattr(sleepers, "_LOOK_S", 0.2)
        patch.setattr(sleepers, "_SHORTEST_S", 0.1)
        patch.setattr(agent_list, "EXAMINED", 55)
        patch.setattr(agent_list, "REST_FACTOR", 0)
        stack.enter_context(heartbeats_of(config.with_(node_id="c"), ProcessRole.COMPACTOR))
        stack.enter_context(compacting(config))
        stack.enter_context(node_in_process(config, "n1", sleep_after_s=0.1))
        hw = stack.enter_context(headwater.connect(config.with_(node_id="web")))
        hw.start("found", kind=Search, task="x", labels={"user": "u1"})
        hw.start("sleeper", kind=Echo, labels={"user": "u2"})
        for name in [*PLAIN, "drill.1.a"]:
            with hw.agent(name, claim=None) as agent:
                append(agent, "hello")
        append(stack.enter_context(hw.agent("held")), "hello")
        counts = {LifeStage.IDLE: 61, LifeStage.DONE: 1, LifeStage.ASLEEP: 1, LifeStage.OWNED: 1}

        def is_settled():
            is_counted = hw._life.statuses.finder.counts(listed_only=True) == counts
            return is_counted and hw._directory.recorded() == ({}, {})

        eventually(is_settled, 60, "the routes are retired", step_s=0.1)
        patch.setattr(LogReader, "index", lambda self, p: forbidden(self, p, config))
        url = stack.enter_context(serving(config))
        eventually(lambda: "<strong>61<" in fetch(url).text, 60, "counted", step_s=0.1)
        yield SimpleNamespace(config=config, hw=hw, url=url)


def pages(fleet, query):
    """The ids on a page of the list, and on those that its links continue to."""
    found, path = [], f"/agents?{query}"
    while path:
        got = fetch(fleet.url + path)
        assert got.status == 200, got.text
        found.append(re.findall(r'id="row/agents/(.*?)"', got.text))
        path = (link := re.search(r'rel="next" href="(.*?)"', got.text)) and unescape(link[1])
    return found


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", [ALL[:50], ALL[50:]]),
        ("page=2", [ALL[50:55], ALL[55:]]),
        ("sort=updated&q=A-5", [PLAIN[54:49:-1], PLAIN[:54:-1]]),
        ("label=user", [[], ["found", "sleeper"]]),
        ("label=user=u1", [["found"]]),
        ("kind=Echo", [["sleeper"]]),
        ("status=waiting", [["sleeper"]]),
        ("status=done", [["found"]]),
        ("owner=web", [["held"]]),
        ("prefix=sle", [["sleeper"]]),
    ],
)
def test_the_list_continues_until_it_has_shown_every_match(fleet, query, expected):
    assert pages(fleet, query) == expected


@pytest.fixture
def read(monkeypatch):
    """The keys of the agents whose statuses are read."""
    keys, real, copied = [], status.agent_lives, PartitionCopy.agents
    monkeypatch.setattr(PartitionCopy, "agents", lambda *a: keys.extend(a[1]) or copied(*a))
    monkeypatch.setattr(status, "agent_lives", lambda *args: keys.extend(args[2]) or real(*args))
    return keys


def test_a_page_reads_its_rows_and_a_search_no_more_than_the_bound(fleet, read):
    assert '"count">64<' in fetch(f"{fleet.url}/agents").text
    assert len(read) == 50
    html = fetch(f"{fleet.url}/agents?q=<b>").text
    assert len(read) == 50 + 55
    assert "covers 55 agents" in html and "prefix=%3Cb%3E" in html and "<b>" not in html


def test_a_page_that_polls_rests_after_a_read(fleet, read, monkeypatch):
    monkeypatch.setattr(agent_list, "REST_FACTOR", 1e9)
    assert pages(fleet, "prefix=found") == pages(fleet, "prefix=found") == [["found"]]
    assert read == [b"found"]


def test_agents_without_a_route_show_their_kind_labels_node_and_status(fleet):
    assert "1 asleep" in fetch(fleet.url).text
    options = re.findall('<option value="(Echo|Search)"', fetch(f"{fleet.url}/agents").text)
    assert options == ["Echo", "Search"]
    for name, texts in {
        "found": [">Done<", "kind=Search", "user=u1", "Last node</dt><dd>n1<"],
        "sleeper": [">Waiting<", "kind=Echo", "user=u2", "the agent sleeps"],
    }.items():
        html = fetch(f"{fleet.url}/agents/{name}").text
        assert [text for text in texts if text not in html] == []


def run(fleet, *words, **variables):
    return CliRunner().invoke(
        cli, words, env=environment(fleet.config) | variables, prog_name="headwater"
    )


def test_the_command_line_lists_pages_and_counts(fleet):
    first = run(fleet, "agents", "--status=idle", "--after=a-57", "--limit=2")
    assert [line.split()[0] for line in first.stdout.splitlines()] == ["ID", "a-58", "a-59"]
    assert "--after a-59" in first.stderr
    (row,) = command(fleet.config, "agents", "--kind=Search")
    assert (row["agent_id"], row["labels"], row["status"]) == ("found", {"user": "u1"}, "done")
    assert "1 agent asleep" in run(fleet, "nodes").stdout
    assert _stored_states(fleet.config) == 64


def test_completion_is_bounded_and_keeps_what_the_ids_have_in_common(fleet, monkeypatch):
    monkeypatch.setattr(options, "_COMPLETED", 2)
    words = {"COMP_WORDS": "headwater show a", "COMP_CWORD": "2"}
    found = run(fleet, _HEADWATER_COMPLETE="bash_complete", **words).stdout.split()
    assert found == ["plain,a-00", "plain,a-01", "plain,a-10"]


def test_a_drill_samples_each_stage_and_in_time_every_agent(fleet):
    samples = [sample_agents(fleet.hw._recovery, 8, Random(seed)) for seed in range(30)]
    for each in samples:
        assert each[:3] == ["sleeper", "found", "held"] and len(set(each)) == 8
    assert len(set().union(*samples)) > 40
    assert {*sample_agents(fleet.hw._recovery, 100, Random(0))} == {*ALL} - {"drill.1.a"}


def test_a_drill_finds_abandoned_shadows_by_their_prefix(fleet, read, monkeypatch):
    monkeypatch.setattr(sandbox, "_COPYING_MS", 0)
    observer = SimpleNamespace(routes=SimpleNamespace(all=list))
    assert sandbox.abandoned_shadows(fleet.hw, observer) == ["drill.1.a"]
    assert read == [b"drill.1.a"]


@pytest.mark.long
def test_what_only_routes_has_is_listed(headwater_kafka):
    """As after format 3, until a compactor has imported it. The agent was restored when done."""
    with headwater.connect(fresh_config(headwater_kafka, partitions=1)) as hw:
        hw.start("old", kind=Search)
        done = route_without_node("old", "Search", RouteStatus.DONE, 9, "")
        hw._directory.derive({"old": done, LABELS + "old": labels_record("old", {"user": "u1"})})
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(bulk, "after_record", lambda life, *_: life)
            (row,) = command(hw.config, "agents", "--label=user=u1", "--status=stopped")
    assert (row["agent_id"], row["labels"]) == ("old", {"user": "u1"})
