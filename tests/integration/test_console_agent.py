"""An agent's page in Chromium: its snapshots, and the commands that end its waits and problems."""

import re
import shlex
import subprocess
import sys
import threading
from contextlib import ExitStack
from dataclasses import dataclass

import pytest
from click.testing import CliRunner

import headwater
from consumers.strategies.app import built_in
from headwater.cli import cli
from headwater.fleet.failures.drills import SHADOW_KIND
from headwater.fleet.records import RouteStatus
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from headwater.recovery.history import snapshots
from tests.integration.test_console import MARKUP, PATIENCE_S, browser, page, say, sees, shows
from tests.support.clusters import fresh_config
from tests.support.console import fetch, serving
from tests.support.fleet import await_compacted
from tests.support.healing import healing
from tests.support.processes import environment, eventually
from tests.support.sessions import append
from tests.support.stage import compacting

__all__ = ["browser", "page"]
pytestmark = [pytest.mark.kafka, pytest.mark.timeout(300)]

PHONE = {"width": 360, "height": 700}
mended = {name: threading.Event() for name in ("failing", "exhausted")}


def charge(cents):
    return cents


@headwater.function
def order(ctx):
    ctx.run(charge, 4900, idempotent=True)
    return ctx.ask("approval", "Ship it?", timeout="3d", default=False, answer_type=bool)


@dataclass
class Address:
    town: str


@headwater.function
def delivery(ctx):
    return ctx.ask(MARKUP, "Where to?", answer_type=Address).town


def take(agent, topic):
    with agent.change() as state:
        return [message.payload for message in state.inbox.take(topic)]


@headwater.loop
def returning(agent):
    return take(agent, "go") or headwater.Wait("go")


@headwater.loop
def blocking(agent):
    agent.wait_for_message("go")
    return take(agent, "go")


class Listener(headwater.HostedAgent):
    def step(self, agent):
        taken = take(agent, "*")
        return headwater.Done(taken) if taken else headwater.Wait("*")


class Napper(headwater.HostedAgent):
    def step(self, agent):
        if agent.state.step:
            return headwater.Done("awake")
        with agent.change() as state:
            state.step += 1
        return headwater.Wait(until="1h")


def look_up(agent_id):
    if not mended[agent_id].is_set():
        raise KeyError(MARKUP)
    return "mended"


@headwater.loop
def retrying(agent):
    return look_up(agent.agent_id)


@headwater.loop(max_attempts=1)
def giving_up(agent):
    return look_up(agent.agent_id)


def time_out():
    raise TimeoutError


@headwater.loop
def paying(agent):
    with agent.effect("pay", key="card 1") as effect:
        effect.run(time_out)
    return "paid"


@headwater.loop
def reading(agent):
    while (number := len(agent.state.messages) + 1) <= 40:
        with agent.effect("read", idempotent=True) as effect:
            text = effect.run(str, f"page {number}")
        with agent.change() as state:
            state.messages.append(text)
            state.step += 1
    return "read"


KINDS = order, delivery, returning, blocking, Listener, Napper, retrying, giving_up, paying, reading


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, partitions=1, lease=30)


def hosting(stack, config, node_id, *classes):
    kinds = {kind.name: kind for kind in map(kind_of, classes)}
    node = Node(config.with_(node_id=node_id), kinds, NodeSettings(replicas=0))
    node.start()
    stack.callback(node.drain, "the test has ended")


@pytest.fixture(scope="module")
def url(config, hw):
    with ExitStack() as stack:
        stack.enter_context(compacting(config))
        hosting(stack, config, "n1", *KINDS)
        address = stack.enter_context(serving(config))
        shows(address, "Overview</h1>")
        yield address


def commands(page, box):
    return page.locator(f"{box} .command code").all_text_contents()


def run(config, line, **filled):
    """Run a command of a page, with values for its placeholders."""
    program, *words = shlex.split(line)
    for name, value in filled.items():
        words = [re.sub(f"(^|=){name}$", rf"\g<1>{value}", word) for word in words]
    # Without a terminal, these do not ask.
    confirms = words[0] in ("restore", "stop", "start", "resume", "wake", "effects", "resolve")
    words += ["--yes"] if confirms else []
    result = CliRunner().invoke(cli, words, env=environment(config))
    assert (program, result.exit_code) == ("headwater", 0), result.output


def visit(page, url, agent_id, box, text):
    page.goto(f"{url}/agents/{agent_id}")
    sees(page, box, text)


def test_a_question_shows_its_answers_and_why_others_did_not_count(hw, config, url, page):
    hw.send("order", True, topic="approval", start=order)
    page.set_viewport_size(PHONE)
    visit(page, url, "order", "#wait", "Ship it?")
    assert page.locator("#wait dd").all_inner_texts() == ["bool", "false"]
    assert "Due in 2d 23h" in page.inner_text("#wait")
    assert page.locator("#wait").bounding_box()["y"] < page.locator(".tabs").bounding_box()["y"]
    assert page.evaluate("document.documentElement.scrollWidth") == PHONE["width"]
    assert "an answer on approval" in shows(f"{url}/agents?waiting_for=approval+", "/agents/order")

    hw.send("order", True)
    sees(page, "#passed-over", "did not end this wait, because it has no topic")
    sees(page, "#refusal", "sent before the question")
    page.get_by_role("link", name="Timeline").click()
    sees(page, ".activities li.warn", re.compile("Refused message.*before the question", re.DOTALL))
    page.get_by_role("link", name="Effects").click()
    sees(page, "#tab-effects", "4900")
    assert page.locator("#tab-effects .name").all_inner_texts() == ["charge"]

    sees(page, "#wait", "Ship it?")
    approve, decline = commands(page, "#wait")
    assert re.fullmatch(r"headwater send order false --topic=headwater\.question-\w+", decline)
    run(config, approve)
    sees(page, "#result", "true")


@pytest.mark.parametrize(
    ("kind", "text", "filled", "result"),
    [
        (delivery, "Address", {"ANSWER": '{"town": "Bern"}'}, "Bern"),
        (returning, "For a message on go", {"PAYLOAD": "7"}, [7]),
        (blocking, "in wait_for_message", {"PAYLOAD": "7", "TOPIC": "go"}, [7]),
        (Listener, "For any message", {"PAYLOAD": "7"}, [7]),
        (Napper, "For its due time", {}, "awake"),
    ],
)
def test_the_command_of_a_wait_ends_it(hw, config, url, page, *, kind, text, filled, result):
    name = kind_of(kind).name
    hw.start(name, kind=kind)
    visit(page, url, name, "#wait", text)
    (line,) = commands(page, "#wait")
    run(config, line, **filled)
    assert hw.result(name, timeout=PATIENCE_S) == result


@pytest.mark.long
def test_a_graph_shows_its_question_with_its_type(hw, config, url, page):
    from langgraph.graph import MessagesState, StateGraph
    from langgraph.types import interrupt

    from headwater.ext.langgraph import HostedGraph

    def ask(_):
        return {"messages": [str(interrupt("How old?", response_schema=int))]}

    class Form(HostedGraph):
        graph = StateGraph(MessagesState).add_node(ask).set_entry_point("ask").compile()

    with ExitStack() as stack:
        hosting(stack, config, "graphs", Form)
        hw.start("form", kind=Form, task={"messages": []})
        visit(page, url, "form", "#wait", "How old?")
        assert "a number" in page.inner_text("#wait dd")
        hw.send("form", 7.5)  # `send` itself refuses what is no number
        sees(page, "#refusal", "integer")
        sees(page, "#wait", "How old?")
        run(config, *commands(page, "#wait"), ANSWER="7")
        assert hw.result("form", timeout=PATIENCE_S)["messages"][-1]["content"] == "7"


def test_a_failing_agent_shows_its_traceback(hw, config, url, page):
    hw.start("failing", kind=retrying)
    page.set_viewport_size(PHONE)
    visit(page, url, "failing", "#halt.bad .traceback", "in look_up")
    assert page.inner_text("#halt h2") == "Failing" and page.locator("#wait").count() == 0
    assert page.locator("main img, main script").count() == 0
    stop, link = commands(page, "#halt"), page.locator("#halt").get_by_role("link")
    link.click()
    page.locator(".activities .bad summary").first.click()
    assert page.locator(".activities .traceback").first.bounding_box()["width"] > 250
    assert page.evaluate("document.documentElement.scrollWidth") == PHONE["width"]
    run(config, *stop)
    sees(page, "#halt h2", "Stopped")
    mended["failing"].set()
    run(config, *commands(page, "#halt"))
    sees(page, "#result", "mended")


@pytest.mark.long
def test_an_agent_without_attempts_shows_its_traceback_and_is_resumed(hw, config, url, page):
    hw.start("exhausted", kind=giving_up)
    visit(page, url, "exhausted", "#halt", re.compile("Out of attempts.*in look_up", re.DOTALL))
    mended["exhausted"].set()
    run(config, *commands(page, "#halt"))
    sees(page, "#result", "mended")


def test_an_unknown_effect_is_decided_before_the_agent_is_started(hw, config, url, page):
    hw.start("payer", kind=paying)
    visit(page, url, "payer", "#halt h2", "Effect unknown")
    confirm, withdraw, start = commands(page, "#halt")
    assert withdraw == "headwater effects withdraw payer 'card 1'"
    run(config, confirm)
    run(config, start)
    sees(page, "#result", "paid")


@pytest.mark.long
def test_a_paused_or_quarantined_agent_shows_why_and_continues(hw, config, url, page):
    hw.start("held", kind=returning)
    visit(page, url, "held", "#wait", "on go")
    run(config, "headwater pause held --reason 'over budget' --yes")
    sees(page, "#halt", "over budget")
    run(config, *commands(page, "#halt"))
    sees(page, "#wait", "on go")

    say(hw, "doubted", "one")
    hw._directory.set_status("doubted", "returning", RouteStatus.QUARANTINED, 1)
    visit(page, url, "doubted", "#halt h2", "Quarantined")
    run(config, *commands(page, "#halt"))
    sees(page, "#wait", "on go")


@pytest.mark.long
def test_a_node_takes_over_the_agent_of_a_dead_program(hw, config, url, page):
    code = (
        "import headwater, os\nwith headwater.connect(lease=3) as hw, hw.agent('left'): os._exit(0)"
    )
    say(hw, "left", "one")
    subprocess.run([sys.executable, "-c", code], env=environment(config), check=True)
    visit(page, url, "left", "#halt", "The program test has ended")
    run(config, *commands(page, "#halt"), KIND="returning")
    sees(page, "#wait", "on go")


@pytest.mark.long
def test_a_reported_failure_shows_like_any_other(hw, config, url, page):
    say(hw, "repeating", "again")
    with healing(config, *built_in()):
        failure_id = hw.report_failure("repeating", "repeats", "it has said that before")
        visit(page, url, "repeating", "#open", re.compile("Escalated.*said that", re.DOTALL))
        (line,) = commands(page, "#open")
        assert failure_id in line
        run(config, line)


def test_the_steps_of_a_restore_run_in_their_order(hw, config, url, page):
    with hw.agent("restored") as agent:
        append(agent, "one")
        checkpoint_id = agent.checkpoint(label="good").checkpoint_id
        append(agent, "two")
        page.goto(f"{url}/agents/restored?tab=checkpoints")
        sees(page, "#restore li:first-child", "End the program")
    hw.start("restored", kind=returning)
    sees(page, "#wait", "on go")
    page.locator("tr", has_text="good").get_by_role("link", name="Restore").click()
    sees(page, "#restore", checkpoint_id)
    lines = commands(page, "aside")
    assert [line.split()[1] for line in lines] == ["stop", "restore", "start", "show"]
    for line in lines:
        run(config, line)
    assert hw.get("restored").state.messages == ["one"]
    eventually(lambda: hw.status("restored") == "waiting", PATIENCE_S, "it runs again")


def test_snapshots_are_paged_and_each_opens_its_version(hw, config, url, page, monkeypatch):
    with hw.agent("chain") as agent:
        for number, length in enumerate([10, 1, 3000, 1, 30_000, 1]):
            with agent.effect("read", idempotent=True) as effect:
                effect.run(int)
            with agent.change() as state:
                state.messages.append(str(number) * length)
                state.step += 1
            await_compacted(config, 1)
        agent.checkpoint(label="the end")
    await_compacted(config, 1)
    listed = [(each.kind.title(), f"Version {each.version}") for each in hw.snapshots("chain")]
    assert [kind for kind, _ in listed].count("Full") > 1

    monkeypatch.setattr(snapshots, "_PAGE_BYTES", 1)
    page.goto(f"{url}/agents/chain?tab=snapshots")
    newest = page.locator(".chain tr").nth(1)
    assert "the end" in newest.inner_text() and re.search(r"\d+ B", newest.inner_text())
    shown, older = [], page.get_by_role("link", name="Older")
    while True:
        cells = [page.locator(f".chain {cell}").all_inner_texts() for cell in (".badge", ".name")]
        assert cells[0].count("Full") == 1
        shown += zip(*cells, strict=True)
        if not older.count():
            break
        page.goto(url + older.get_attribute("href"))
    assert shown == listed
    page.get_by_role("link", name=shown[-1][1]).click()
    sees(page, "#versions", f"{shown[-1][1]} of")

    page.goto(f"{url}/agents/chain?tab=snapshots")
    page.get_by_role("link", name="changed messages, step; 1 new message").first.click()
    sees(page, ".diff", "2 differences")
    assert page.locator(".place code").all_inner_texts() == ["step", "messages[5]"]
    page.get_by_role("link", name="in Headwater's own records").click()
    sees(page, ".place code", "headwater.effects")
    for cursor, status in [("x", 400), ("0-0-0", 200), ("999999-1-2", 200)]:
        assert fetch(f"{url}/agents/chain?tab=snapshots&before={cursor}").status == status


def test_a_loop_reads_well_and_stepping_forward_makes_its_page_live(hw, url, page):
    hw.start("reader", kind=reading)
    visit(page, url, "reader", "#result", "read")
    page.get_by_role("link", name="Conversation").click()
    sees(page, ".turn", "page 40")
    assert page.locator(".turn .caption a").all_inner_texts() == [f"#{n}" for n in range(40)]
    page.keyboard.press("[")
    page.wait_for_url(re.compile("at="))
    sees(page, "#live", "Not live")
    page.keyboard.press("]")
    page.locator("#live.on").wait_for()
    assert "at=" not in page.url
    page.goto(f"{url}/agents/reader?at=99999")
    assert "99999" not in page.inner_text("#versions")

    say(hw, " ", *"abc")
    page.goto(f"{url}/agents")
    page.get_by_role("link", name="“ ”").click()
    page.get_by_role("link", name="Timeline").click()
    sees(page, ".activities", "3 changes")


@pytest.mark.long
def test_a_drills_shadows_are_neither_listed_nor_counted(hw, config, url, page):
    def total():
        return sum(map(int, re.findall(r"<strong>(\d+)<", fetch(f"{url}/agents").text)))

    def rows():
        return re.findall('id="row/agents/(.*?)"', fetch(f"{url}/agents").text)

    class Shadow(Listener):
        kind = SHADOW_KIND

    with ExitStack() as stack:
        hosting(stack, config, "drill", Shadow)
        for name in ("drill.1.waits", "drill.1.done"):
            hw.start(name, kind=Shadow)
        hw.send("drill.1.done", 1)
        hw.result("drill.1.done", timeout=PATIENCE_S)
        say(hw, "drill.1.real", "one")
        await_compacted(config, 1)
        with serving(config) as url:  # which has not seen them at work
            eventually(lambda: "drill.1.real" in rows(), PATIENCE_S, "it is listed")
            eventually(lambda: total() == len(rows()), PATIENCE_S, "only those are counted")
            assert [name for name in rows() if name.startswith("drill.")] == ["drill.1.real"]
            visit(page, url, "drill.1.waits", "#shadow", "A drill's shadow")
