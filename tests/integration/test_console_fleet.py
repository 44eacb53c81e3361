"""The console's counts, waits and sources, with a node and a compactor in this process."""

import asyncio
import json
import random
import re
import threading
from collections import Counter
from contextlib import ExitStack, closing, nullcontext, suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

import headwater
from consumers.strategies.alerts.escalation import Escalator
from headwater import Done, Failed, HostedAgent, Source, Wait
from headwater.cli import cli
from headwater.concurrency.clock import wall_ms
from headwater.console import cluster, partition_copy, sources
from headwater.console.agent_list import AgentListing, AgentQuery
from headwater.console.census import AgentCensus
from headwater.console.markup import PageAddress
from headwater.console.tables import FleetTables
from headwater.errors import Unavailable
from headwater.fleet.clients import FleetProducer
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.alerts import escalation_of, resolved
from headwater.fleet.records import ProcessRole
from headwater.fleet.routes.table import read_routes
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.node.ownership import sleepers
from headwater.process.program import heartbeats_of
from streams.snapshots.index import page_writer
from streams.snapshots.routes import reconciler
from tests.integration import test_console
from tests.integration.test_console import PATIENCE_S, say, sees, shows
from tests.support.clusters import fresh_config
from tests.support.console import fetch, serving
from tests.support.fleet import await_compacted
from tests.support.living import Echo, Search
from tests.support.processes import environment, eventually
from tests.support.shown_commands import check_commands
from tests.support.stage import compacting

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(300)]

browser, page = test_console.browser, test_console.page

MODEL = headwater.Limit("<model>", concurrency=1, rate="600/m")
COUNTS = {"pending": 1, "running": 1, "waiting": 5, "paused": 1, "done": 1, "failed": 2, "idle": 1}
ended = threading.Event()


class Report(HostedAgent):
    max_running, deadline = 2, "1h"

    async def step(self, agent):
        async with MODEL:
            await asyncio.to_thread(ended.wait)
        return Done()


class Planner(HostedAgent):
    def step(self, agent):
        with agent.change() as state:
            state.spawn("helper", kind="Unhosted")
        return Wait("children", until="3h")


@pytest.fixture(scope="module")
def fleet(headwater_kafka):
    config = fresh_config(headwater_kafka, profile="default", partitions=2, lease=30)
    kafka, topic = {"bootstrap.servers": config.bootstrap_servers}, f"tickets-{config.prefix[:-1]}"
    admin, producer = AdminClient(kafka), Producer(kafka)
    admin.create_topics([NewTopic(topic, 1)])[topic].result()

    def produce(*values):
        for value in values:
            producer.produce(topic, value, "ticket")
        assert producer.flush(PATIENCE_S) == 0

    class Ticket(Echo):
        sources = (Source(topic),)

    kinds = {cls.__name__: kind_of(cls) for cls in (Echo, Planner, Report, Search, Ticket)}
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for name in ("_NO_WAKER_S", "_LOOK_S", "_SHORTEST_S"):
            patch.setattr(sleepers, name, 0.2)
        patch.setattr(reconciler, "_ROUTES_S", 0.2)
        patch.setattr(reconciler, "GRACE_S", 0.2)
        patch.setattr(sources, "_FRESH_S", 0)
        stack.enter_context(heartbeats_of(config.with_(node_id="c"), ProcessRole.COMPACTOR))
        stack.enter_context(compacting(config))
        node = Node(config.with_(node_id="n1"), kinds, NodeSettings(replicas=0, sleep_after_s=0.1))
        node.start()
        hosting = stack.enter_context(ExitStack())
        hosting.callback(node.drain, "the test has ended")
        hosting.callback(ended.set)
        hw = stack.enter_context(headwater.connect(config))
        produce('"hello"', "not JSON")
        start_agents(hw)
        url = stack.enter_context(serving(config))
        eventually(lambda: counts_in(url) == COUNTS, PATIENCE_S, "all are counted", step_s=0.2)
        yield SimpleNamespace(config=config, hw=hw, url=url, produce=produce, stop=hosting.close)


def start_agents(hw):
    for name, task in {"found": "tea", "failed": "fail", "gave-up": "raise"}.items():
        hw.start(name, kind=Search, task=task)
    for name, kind in {"sleeper": Echo, "cancelled": Echo, "planner": Planner}.items():
        hw.start(name, kind=kind)
    for number in range(3):
        hw.start(f"report-{number}", kind=Report)
    hw.cancel("cancelled")
    for name in ("leap-day", "resting"):
        hw.schedule(name, kind=Search, cron="0 3 29 2 *")
    hw.pause_schedule("resting")
    say(hw, "plain", "hello")


def counts_in(url):
    found = re.findall(r'id="status-([\w-]+)".*?<strong>(\d+)<', fetch(url).text)
    return {status: int(count) for status, count in found}


def says(url, *patterns):
    """Wait until a page's text, without its markup, has all of these."""

    def missing():
        text = " ".join(re.sub("<[^>]*>", " ", fetch(url).text).split())
        return [(each, text) for each in patterns if not re.search(each, text)]

    with suppress(AssertionError):
        return eventually(lambda: not missing(), PATIENCE_S, "it is shown", step_s=0.2)
    pytest.fail(str(missing()))


@pytest.mark.long
def test_each_count_leads_to_as_many_agents(fleet, page):
    says(fleet.url, "Agents 12 .* 3 asleep")
    for status, count in COUNTS.items():
        page.goto(fleet.url)
        page.click(f"#status-{status}")
        page.wait_for_url(f"**/agents?status={status}")
        assert page.inner_text("h1 .count") == str(count)
        assert page.locator("#agents .name a").count() == count
    says(f"{fleet.url}/agents?status=waiting&kind=Report", "Agents 2 ")


def test_an_agent_says_when_it_started_how_long_it_took_and_what_it_waits_for(fleet):
    url = f"{fleet.url}/agents"
    says(f"{url}/found", r"Started \d+[sm] ago", r"Took [\d.]+ ?(ms|s) ")
    says(f"{url}/planner", "For a message on children From helper The wait began", "Due in 2h")
    says(f"{url}/gave-up", "Out of attempts It waits for a person")
    pages = "".join(fetch(f"{url}/report-{number}").text for number in range(3))
    assert len(re.findall("For a (permit|place)", pages)) == 2
    assert "Took" not in pages and "Started" not in fetch(f"{url}/plain").text


def test_a_closed_alert_is_green_only_if_its_agent_worked_then(fleet):
    badges = {
        "gave-up": 'bad">Out of attempts<',
        "failed": 'bad">Failed or cancelled<',
        "without-a-route": ' ">Ended<',
        "found": 'good">Resolved<',
    }
    view = Mock(route=read_routes(fleet.config).get)
    with closing(FleetProducer(fleet.config)) as sender:
        for name, badge in badges.items():
            alert = escalation_of(
                Condition("AgentFailing", f"agent:{name}", "fails"), "", wall_ms()
            )
            Escalator(sender, view, [], "s").publish(resolved(alert, wall_ms(), "strategy:s"))
            for path in ("", f"incidents?q=agent:{name}", f"incidents/{alert.failure_id}"):
                shows(f"{fleet.url}/{path}", badge)


def test_the_overviews_problems_lead_to_their_agents_and_commands(fleet, page):
    page.goto(fleet.url)
    assert page.inner_text("#unhosted-1 code") == "headwater node run MODULE:CLASS"
    sees(page, "#missing", "Retention, Detector")
    page.click("#unhosted-1 a")
    sees(page, "#agents .name a", "helper")
    page.goto(f"{fleet.url}/sources")
    sees(page, "#schedules code", "headwater schedules resume resting")
    check_commands(page)
    page.click("#limits .n a")
    sees(page, "#agents .name a", "report-")


@pytest.mark.long
def test_the_alert_of_a_kind_leads_to_its_agents(fleet, page):
    condition = Condition("NoNodeForKind", "kind:Unhosted", "1 agent waits, such as helper")
    alert = escalation_of(condition, "", wall_ms())
    with closing(FleetProducer(fleet.config)) as sender:
        sender.put("escalations", alert.failure_id, alert)
    for path, link in [("", "#open .label"), (f"incidents/{alert.failure_id}", "#cause a")]:
        page.goto(f"{fleet.url}/{path}")
        page.click(link)
        page.wait_for_url("**/agents?kind=Unhosted")
        assert page.locator("#agents .name a").all_inner_texts() == ["helper"]


def test_a_page_is_live_only_while_it_is_up_to_date(fleet, page, monkeypatch):
    connects, real = threading.Event(), cluster.read_layout
    monkeypatch.setattr(cluster, "read_layout", lambda c: connects.wait(PATIENCE_S) and real(c))
    monkeypatch.setattr(cluster, "_FIRST_PAGE_S", 0)
    with serving(fleet.config) as url:
        page.goto(url)
        shown = page.inner_text("h1"), page.inner_text("#live"), ">Live<" in fetch(url).text
        connects.set()
        assert shown == ("Connecting to Kafka", "Retrying", False)
        sees(page, "#live.on", "Live")
        assert page.inner_text("h1") == "Overview"
    sees(page, "#live", "Retrying")


def test_sources_limits_schedules_and_dead_letters_need_no_consumer_group(fleet, monkeypatch):
    def refuse(_):
        raise Unavailable("no groups")

    monkeypatch.setattr(sources.SourceReads, "_group_lags", refuse)
    says(
        f"{fleet.url}/sources",
        r"no groups .* Reading tickets\S+ Ticket n1 – 0 ",
        "Kind Report 2 agents at once 2 1 &lt;model&gt; 1 call at once 600 calls in 1m 1 1 ",
        r"Waiting leap-day Search 0 3 29 2 \* UTC – in \d+\w( \d+\w)? Paused resting",
        r"Dead letters 1 .* tickets\S+\[0\]@1 Ticket .*JSON",
    )
    monkeypatch.setattr(sources, "PAGE_ROWS", 1)
    after = re.search(r'rel="next" href="(.*?)#', shows(f"{fleet.url}/sources", 'rel="next"'))[1]
    assert ">leap-day<" not in shows(fleet.url + after, ">resting<")
    listed = CliRunner().invoke(cli, ["nodes", "--json"], env=environment(fleet.config))
    assert '"lags": [[0, 0]]' in json.dumps(json.loads(listed.stdout))


def test_a_source_without_a_node_has_the_lag_of_its_group(fleet):
    """The last test of this fleet, since it stops the node."""
    says(f"{fleet.url}/sources", "Ticket n1 – 0 ")
    fleet.stop()
    fleet.produce("1", "2", "3")
    says(f"{fleet.url}/sources", r"Not read tickets\S+ Start a node .* Ticket none \[0\] 3 3 ")


def change_at_random(hw, rng, statuses):
    name = f"a-{rng.randrange(30)}"
    if statuses.pop(name, None):
        hw.delete(name)
    elif (status := rng.choice(["idle", "pending", "done", "failed"])) == "pending":
        statuses[name] = status
        hw.start(name, kind="Unhosted")
    else:
        statuses[name] = status
        with hw.agent(name, claim=None) as agent, agent.change() as state:
            state.then({"idle": Wait(), "done": Done(), "failed": Failed("no")}[status])


def test_counts_and_lists_follow_the_log_and_read_no_resting_agent(headwater_kafka, monkeypatch):
    def check():
        census.update(threading.Event())
        assert census.counts == Counter(statuses.values())
        for status in ("", *census.counts):
            query = AgentQuery.of(PageAddress("/agents", {"status": status}))
            found = AgentListing(census).find(query, None, census).agents
            expected = sorted(each for each in statuses.items() if status in ("", each[1]))
            assert sorted((each.entry.head.agent_id, each.status) for each in found) == expected

    monkeypatch.setattr(page_writer, "TAIL", 10)
    monkeypatch.setattr(partition_copy, "_RESTING_KEPT", 6)
    config, rng, statuses = (
        fresh_config(headwater_kafka, partitions=2, lease=30),
        random.Random(1),
        {},
    )
    with headwater.connect(config) as hw:
        recovery = hw._life.recovery
        census = AgentCensus(recovery, FleetTables())
        for compacts in (False, True, False, True):
            with compacting(config) if compacts else nullcontext():
                for _ in range(15):
                    change_at_random(hw, rng, statuses)
                    check()
                if compacts:
                    eventually(lambda: all(map(recovery.lists, range(2))), PATIENCE_S, "lists")
                    await_compacted(config, 2)
                    check()
        read, real = [], partition_copy._head_in
        monkeypatch.setattr(partition_copy, "_head_in", lambda *a: read.append(a[0]) or real(*a))
        census = AgentCensus(recovery, FleetTables())
        for _ in range(2):
            census.update(threading.Event())
        assert sorted(map(bytes.decode, read)) == sorted(hw.agents(status="pending")) != []
        check()
