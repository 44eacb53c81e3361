"""The console on a real broker, by HTTP and in Chromium."""

import json
import re
import shlex
import threading
from contextlib import ExitStack, closing, suppress
from html import unescape
from urllib.parse import quote

import pytest
from click.testing import CliRunner

import headwater
from headwater.cli import cli
from headwater.concurrency.clock import wall_ms
from headwater.fleet.clients import FleetProducer
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.alerts import escalation_of
from headwater.fleet.failures.audit import read_audit
from headwater.fleet.records import CommandKind
from headwater.kafka.topics.setup import connect_fleet
from headwater.local import LocalKafka
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from tests.support.clusters import fresh_config
from tests.support.console import LOGIN, chromium, fetch, serving
from tests.support.fleet import await_compacted
from tests.support.nodes import nodes_on
from tests.support.processes import environment, eventually
from tests.support.sessions import append
from tests.support.stage import compacting

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(300)]

PATIENCE_S = 90
TOKEN = "a token of the test, with ü"
MARKUP = "\"'><img src=x onerror=alert(1)><script>alert(2)</script>{{7*7}} ../%2F?#"


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, lease=30)


@pytest.fixture(scope="module")
def url(config, hw):
    connect_fleet(config)
    with serving(config) as address:
        shows(address, "Overview</h1>")
        yield address


@pytest.fixture(scope="module")
def browser():
    with chromium() as started:
        yield started


@pytest.fixture
def page(browser):
    """Fails the test after a script's error, a dialog, or a request to another site."""
    wrong = []
    with closing(browser.new_context(permissions=["clipboard-read", "clipboard-write"])) as context:
        context.set_default_timeout(PATIENCE_S * 1000)
        context.set_extra_http_headers(LOGIN)
        opened = context.new_page()
        opened.on("pageerror", lambda error: wrong.append(error))  # noqa: PLW0108
        opened.on("dialog", lambda dialog: (wrong.append(dialog), dialog.dismiss()))
        opened.on("console", lambda m: "Security Policy" in m.text and wrong.append(m.text))
        opened.on("request", lambda r: r.url.startswith("http://127.0.0.1:") or wrong.append(r))
        yield opened
    assert not wrong


def shows(url, text, status=200):
    """Wait for a page with this text and status; its HTML."""
    got = []

    def is_there():
        got[:] = [fetch(url)]
        return got[0].status == status and text in got[0].text

    try:
        eventually(is_there, PATIENCE_S, f"{url} shows {text!r}", step_s=0.2)
    except AssertionError as error:
        error.add_note(got[0].text[-3000:])
        raise
    return got[0].text


def sees(page, selector, text):
    page.locator(selector).filter(has_text=text).first.wait_for()


def say(hw, agent_id, *texts):
    with hw.agent(agent_id, claim=None) as agent:
        for text in texts:
            append(agent, {"role": "user", "content": text})


def test_live_update_time_travel_and_diff(hw, url, page):
    say(hw, "chat", "one", "two")
    page.goto(f"{url}/agents/chat")
    sees(page, ".text", "two")
    page.focus("#version")
    say(hw, "chat", "three")
    sees(page, ".text", "three")
    page.keyboard.press("ArrowLeft")  # the update has kept the focus
    page.keyboard.press("[")
    page.wait_for_url(re.compile("at=1$"))
    assert page.locator(".text").all_inner_texts() == ["one"]
    page.get_by_role("link", name="Diff").click()
    page.get_by_label("From", exact=True).fill("3")
    page.keyboard.press("Enter")
    sees(page, ".diff", "from version 3 to 1")
    removed = page.locator("del").all_inner_texts()
    assert ['"two"' in removed[-2], '"three"' in removed[-1]] == [True, True]
    page.locator(".command", has_text="restore").get_by_text("Copy").click()
    restore = "headwater restore chat 1"
    eventually(lambda: page.evaluate("navigator.clipboard.readText()") == restore, 60, "copied")


def test_markup_stays_text(hw, config, url, page):
    say(hw, MARKUP, MARKUP + "\u202e\ud83d")
    hw.set_labels(MARKUP, {MARKUP: MARKUP})
    hw.send(MARKUP, MARKUP, topic=MARKUP)
    hw.checkpoint(MARKUP, label=MARKUP)
    alert = escalation_of(Condition("AgentPaused", f"agent:{MARKUP}", MARKUP), "", wall_ms())
    page.set_viewport_size({"width": 360, "height": 700})
    page.goto(url)
    with closing(FleetProducer(config)) as sender:
        sender.put("escalations", alert.failure_id, alert)
    sees(page, "#health", "Needs attention")
    assert shlex.split(page.text_content("#open code")) == ["headwater", "resume", MARKUP]
    for link, place in [(".incidents a", "#title"), ("h1 a", ".text")]:
        page.click(link)
        sees(page, place, MARKUP)
        assert page.locator("main img, main script").count() == 0
        assert page.evaluate("document.documentElement.scrollWidth") == 360
    assert page.text_content(".text") == MARKUP + r"\u202e\ud83d"
    tabs = [f"{page.url}?tab={tab}" for tab in ("state", "diff", "checkpoints", "inbox")]
    for each in [*tabs, f"{url}/agents?q={quote(MARKUP)}", f"{url}/incidents"]:
        assert "<img src=x" not in shows(each, "&lt;img src=x")
    assert "<img src=x" not in shows(f"{page.url}?at={quote(MARKUP)}", "does not exist", 404)


def test_without_the_token_nothing_is_shown(hw, config, page):
    say(hw, "private", "a secret")
    page.context.set_extra_http_headers({})
    with serving(config, TOKEN) as address:
        for path in ("", "/agents/private", "/incidents", "/metrics"):
            got = fetch(address + path, Authorization="Bearer wrong")
            assert got.status == 401 and config.prefix not in got.text
        assert fetch(f"{address}/healthz").status == 200
        bearer = f"Bearer {TOKEN}".encode()
        assert "headwater_ready" in fetch(f"{address}/metrics", Authorization=bearer).text
        signed_in = fetch(f"{address}//other.invalid", "POST", f"token={quote(TOKEN)}")
        assert signed_in.headers["Location"] == "/other.invalid"
        assert page.goto(f"{address}/agents/private").status == 401
        for token, text in [("wrong", "That token is wrong"), (TOKEN, "a secret")]:
            page.get_by_label("Token").fill(token)
            page.keyboard.press("Enter")
            sees(page, "main", text)
        assert page.evaluate("document.cookie") == ""
        page.get_by_role("button", name="Sign out").click()
        page.get_by_label("Token").fill(TOKEN)
        page.keyboard.press("Enter")
        page.locator("#live").wait_for()
        page.context.clear_cookies()
        page.goto(f"{address}/agents/private?token={quote(TOKEN)}&tab=state")
        assert page.url == f"{address}/agents/private?tab=state"
        sees(page, "main", "messages")
    page.locator("#offline").wait_for()


def test_wrong_requests_are_refused(hw, url):
    got = fetch(url)
    assert got.status == 200 and "default-src 'none'" in got.headers["Content-Security-Policy"]
    assert fetch(url, "PUT").status == 405
    say(hw, "..", "dots")
    shows(f"{url}/agents?q=..", 'href="/agents/!.."')
    for path, text, status in [
        ("agents/!..", "dots", 200),
        ("agents/!..?at=9", "newest version is 1", 404),
        ("agents/!..?tab=state&path=[[]]", "has nothing at", 404),
        ("agents/!..?tab=state&path=x", "JSON list", 400),
        ("agents?page=x", "whole number", 400),
        ("agents/none", "not in the log", 404),
        ("incidents/none", "no failure", 404),
        ("static/../server.py", "no such page", 404),
    ]:
        shows(f"{url}/{path}", text, status)


def test_agents_are_searched_filtered_and_paged(hw, config, url):
    def listed(query, count):
        html = shows(f"{url}/agents?sort=id&q=MANY&{query}", f'"count">{count}<')
        return re.findall(r'href="/agents/many-(\d+)"', html)

    for number in range(52):
        say(hw, f"many-{number:02}", "hello")
    hw.start("many-52", kind="Chat", labels={"user": "u1"})
    assert listed("page=2", 53) == ["50", "51", "52"]
    for query in ("kind=Chat", "status=pending", "label=user=u1", "label=user"):
        assert listed(query, 1) == ["52"]
    hw.delete("many-51", erase=True)
    assert listed("page=2", 52) == ["50", "52"]
    assert "hello" not in shows(f"{url}/agents/many-51?at=1", "deleted", 404)


def test_an_agent_shows_its_wait_children_inbox_effects_and_result(hw, config, url):
    def charge():
        raise TimeoutError

    with hw.agent("-order") as agent:
        with agent.change() as state:
            state.spawn("helper", kind="Search")
            state.then(headwater.Wait(topics=["approval"], until="3h"))
        with suppress(TimeoutError), agent.effect("charge", key="card 1") as effect:
            effect.run(charge)
    hw.send("-order", {"hurry": True}, topic="user")
    html = shows(f"{url}/agents/-order?tab=inbox", "hurry")
    assert "<b>approval</b>" in html and "in 2h" in html and 'href="/agents/helper"' in html
    html = shows(f"{url}/agents/-order?tab=effects", "Unknown")
    words = shlex.split(unescape(re.search("headwater (effects confirm[^<]*)", html)[1]))
    assert CliRunner().invoke(cli, words, env=environment(config)).exit_code == 0
    shows(f"{url}/agents/-order?tab=effects", "Finished")
    with hw.agent("-order") as agent, agent.change() as state:
        state.then(headwater.Done("shipped"))
    assert "shipped" in shows(f"{url}/agents/-order?tab=inbox", "<h2>Result")


def charge(euros):
    return euros


@headwater.function
def clerk(ctx):
    ctx.messages.append({"role": "user", "content": ctx.receive("user").payload})
    ctx.run(charge, 5, idempotent=True)
    if len(ctx.messages) > 1:
        call = {"id": "c1", "function": {"name": "refund", "arguments": '{"euros": 5}'}}
        ctx.messages += [object(), {"role": "assistant", "tool_calls": [call]}]
        ctx.ask("approval", "Refund 5 euros?")
    return headwater.AGAIN


def test_a_turn_that_waits_shows_its_messages_and_calls(hw, config, url, page):
    def show(*words):
        return CliRunner().invoke(cli, ["show", "desk", *words], env=environment(config)).stdout

    node = Node(config.with_(node_id="n1"), {"clerk": kind_of(clerk)}, NodeSettings(replicas=0))
    with compacting(config), ExitStack() as stack:
        node.start()
        stack.callback(node.drain, "the test has ended")
        for text in ("hello", MARKUP + "\x1b[2J"):
            hw.send("desk", text, topic="user", start=clerk)
        shows(f"{url}/agents/desk", "Refund 5 euros?")
    page.goto(f"{url}/agents/desk")
    assert page.locator(".text").all_inner_texts() == [
        "hello",
        MARKUP + r"\x1b[2J",
        "This message is too large, or cannot be stored.",
    ]
    assert page.inner_text(".tool .gist").startswith("refund")
    notice = "The unfinished turn has added 3 messages. 1 of them cannot be shown."
    assert page.inner_text("#unfinished") == notice
    assert page.locator(".chat a").all_inner_texts() == ["#0"]
    assert page.locator("main img, main script").count() == 0
    page.get_by_role("link", name="Timeline").click()
    sees(page, ".activities", "charge")
    calls = page.locator(".activities li", has_text="charge")
    assert calls.locator("summary bdi").all_inner_texts() == ["charge"] * 2
    assert re.search(r"charge~[0-9a-f]{8}\.1", calls.first.text_content())

    shown = json.loads(show("--json"))
    assert shown["state"]["messages"] == [{"role": "user", "content": "hello"}]
    assert shown["turn_messages"][:2] == [{"role": "user", "content": MARKUP + "\x1b[2J"}, None]
    assert show("--field", "turn_messages[-1].tool_calls[0].function.name") == "refund\n"
    _, _, turn = show().partition("The unfinished turn has added 3 messages.\nNone stands for")
    assert "'refund'" in turn and "\x1b" not in turn


def test_the_timeline_keeps_the_names_that_a_class_has_chosen(hw, url):
    with hw.agent("shop") as agent, agent.effect("order#0bdde56c.1") as effect:
        effect.run(int)
    shows(f"{url}/agents/shop?tab=timeline", ">order#0bdde56c.1</bdi>")


def test_a_hosted_agent_is_stopped_for_a_restore(hw, url):
    say(hw, "hosted", "one", "two")
    hw.start("hosted", kind="Restorable")
    html = shows(f"{url}/agents/hosted?at=1", "headwater stop hosted")
    assert re.findall(r"headwater (\w+) hosted", html) == ["stop", "restore", "start", "show"]


@pytest.mark.long
def test_it_connects_on_demand_and_follows_a_cluster_that_was_empty(headwater_kafka, monkeypatch):
    def watching():
        return {each for each in threading.enumerate() if each.name == "headwater-console"}

    config, before = fresh_config(headwater_kafka), watching()
    with serving(config) as address:
        assert fetch(f"{address}/healthz").status == 200 and watching() <= before
        shows(address, "No agent has run here yet")
        assert fetch(f"{address}/readyz").status == 503
        with headwater.connect(config) as hw:
            say(hw, "first", "hello")
            shows(address, '"agent-count">1<')
            hw.start("second", kind="Chat")  # creates the topics of nodes
            shows(address, "1 waiting for a node")
            shows(f"{address}/agents/second", "No node runs the kind <bdi>Chat")
        with monkeypatch.context() as patch:
            patch.setattr("headwater.console.cluster._IDLE_S", 0)
            eventually(lambda: watching() <= before, PATIENCE_S, "it disconnects")
        shows(f"{address}/readyz", "ok")


@pytest.mark.long
def test_an_incident_from_sigkill_to_resolved(headwater_kafka, tmp_path, page):
    config = fresh_config(headwater_kafka, profile="default")
    with nodes_on(config, tmp_path) as fleet, serving(config) as address:
        fleet.detector()
        fleet.healer()
        first = fleet.running_node("first")
        resting = ["resting", *(f"asleep-{number}" for number in range(5))]
        fleet.start("first", *resting, "busy")
        pause = fleet.control.command(
            "first", CommandKind.PAUSE, [(each, "") for each in resting], {}, reason="over budget"
        )
        fleet.control.send(pause)
        for each in resting:
            fleet.await_route(each, "first", "PAUSED")
        fleet.await_steps("first", "busy", 2)
        page.goto(address)
        sees(page, "#nodes", "Running")
        first.kill()
        sees(page, "#nodes", "Silent")
        page.get_by_role("link", name="Node failure · node:first").click()
        sees(page, ".timeline", "Failure detected")
        fleet.running_node("second")
        sees(page, "h1", "Resolved")
        sees(page, ".timeline", "agent busy changed its state on second")
        sees(page, ".timeline li:first-child", "Last heartbeat")
        seconds = page.locator(".phases div", has_text="next step").locator("b").inner_text()
        assert float(seconds.removesuffix(" s")) >= config.timing.lease.total_seconds()
        shows(f"{address}/agents/resting", "over budget")
        kept = [(r.actor, r.reason) for r in read_audit(config) if r.action == "agent.still_paused"]
        assert ("node:second", "over budget") in kept


@pytest.mark.long
def test_an_outage_of_kafka_is_shown_and_ends():
    with LocalKafka(1) as kafka:
        config = fresh_config(kafka, read_timeout=5)
        with headwater.connect(config) as hw:
            say(hw, "a", "hello")
        with serving(config) as early, serving(config) as late:
            shows(early, '"agent-count">1<')
            kafka.kill(1)
            assert '"agent-count">1' in shows(early, "Kafka does not answer")
            shows(f"{early}/agents/a", "headwater doctor", 503)
            shows(late, "Kafka does not answer", 503)
            kafka.start_node(1)
            for address in (early, late):
                shows(f"{address}/agents/a", "hello")


@pytest.mark.long
def test_a_state_of_60_mb_has_small_pages(headwater_kafka):
    config = fresh_config(headwater_kafka, profile="default")
    with headwater.connect(config) as hw, hw.agent("large", claim=None) as agent:
        with agent.change() as state:
            state.data["text"] = "x" * 30_000_000 + "the end"
            state.messages = [{"role": "user", "content": f"{n:01000}"} for n in range(30_000)]
        with compacting(config):
            await_compacted(config, hw.partitions)
    with serving(config) as address:
        shows(address, '"agent-count">1<')
        for query, text in [
            ("", "029999<"),
            ("tab=state", "30,000,007 characters"),
            ('tab=state&path=["data","text"]&page=9999', "the end"),
            ("tab=diff", "from version 0 to 1"),
        ]:
            assert len(shows(f"{address}/agents/large?{query}", text)) < 300_000


@pytest.mark.long
def test_a_langgraph_thread_reads_as_a_chat(hw, url):
    from langgraph.graph import MessagesState, StateGraph

    from headwater.ext.langgraph import HeadwaterSaver

    graph = StateGraph(MessagesState).add_node("answer", lambda _: {"messages": [("ai", "Yes.")]})
    compiled = graph.set_entry_point("answer").compile(checkpointer=HeadwaterSaver(hw))
    compiled.invoke({"messages": [("user", "Rain?")]}, {"configurable": {"thread_id": "t"}})
    html = shows(f"{url}/agents/langgraph%2Ft", "Yes.")
    assert re.findall(r'class="turn (\w+)', html) == ["user", "assistant"]


def test_a_message_that_is_set_aside_shows_with_its_command(hw, url):
    say(hw, "stranded", "hello")
    hw.send("stranded", "yes", topic="approval")
    with hw.agent("stranded", claim=None) as agent:
        for _ in range(3):
            with suppress(KeyError), agent.change() as state:
                raise KeyError(state.inbox.take())
    for path in ("/", "/agents/stranded"):
        assert "redeliver stranded" in shows(url + path, "Message set aside")
    shows(f"{url}/agents/stranded?tab=inbox", "Deliver the messages again")
    hw.delete("stranded")
    eventually(lambda: "Message set aside" not in fetch(url).text, PATIENCE_S, "the alert ends")
