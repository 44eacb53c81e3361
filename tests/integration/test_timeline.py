"""An agent's timeline from real nodes, on the command line and in the console."""

import json
import re
import threading
from contextlib import closing, contextmanager

import pytest
from click.testing import CliRunner

from headwater import Done, HostedAgent, Wait, function
from headwater.cli import cli
from headwater.fleet.failures.audit import read_audit
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from tests.support.console import LOGIN, chromium, fetch, serving
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka

MARKUP = "<script>alert(1)</script>\x1b[2J"
failures, unstuck = [MARKUP], threading.Event()


class Refund(HostedAgent):
    def step(self, agent):
        if not agent.state.step:
            with agent.effect("look_up", key="order-17") as effect:
                effect.run(str, 1)
            with self.hw.transaction() as tx:
                tx.change(agent).step = 1
            return Wait("approval")
        if failures:
            raise ValueError(failures.pop())
        with agent.change() as state:
            state.data["approved"] = bool(state.inbox.take("approval"))
        return Done()


class Stuck(HostedAgent):
    deadline, max_attempts = 0.3, 1

    def step(self, agent):
        unstuck.wait(120)


def book():
    raise LookupError(MARKUP)


@function
def trip(ctx):
    ctx.uuid()
    try:
        ctx.run(book, raises=LookupError)
    except LookupError:
        ctx.ask("approval", MARKUP)


@contextmanager
def node(config, name):
    kinds = {cls.__name__: kind_of(cls) for cls in (Refund, Stuck, trip)}
    with closing(Node(config.with_(node_id=name, lease="30s"), kinds, NodeSettings())) as made:
        made.start()
        yield made


def command(config, *arguments):
    env = {
        "HEADWATER_BOOTSTRAP_SERVERS": config.bootstrap_servers,
        "HEADWATER_PREFIX": config.prefix,
    }
    return CliRunner().invoke(cli, arguments, env=env)


def history(config, *arguments):
    return command(config, "history", *arguments, "--timeline")


def activities(config, agent_id):
    return json.loads(history(config, agent_id, "--json").stdout)


@pytest.fixture(scope="module")
def lived(config, hw):
    with node(config, "n1"):
        hw.start("refund", kind=Refund)
        hw.start("stuck", kind=Stuck)
        hw.start("trip", kind=trip)
        eventually(lambda: "for an answer" in history(config, "trip").stdout, 90, "it asks")
        eventually(lambda: "for 'approval'" in history(config, "refund").stdout, 90, "it waits")
        eventually(lambda: "paused" in history(config, "stuck").stdout, 90, "it is paused")
        unstuck.set()
        hw.stop("refund")
        hw.stop("trip")
    with node(config, "n2"):
        hw.start("refund", kind=Refund)
        hw.send("refund", "yes", topic="approval", sender="ann")
        hw.result("refund", timeout=90)
        # The result can be read before the release, and a closed node releases nothing.
        eventually(lambda: not hw.recover("refund").head.owned, 90, "it is released")


def test_the_command_line_tells_a_life(config, lived):
    found = activities(config, "refund")
    kinds = [each["kind"] for each in found]
    assert kinds[:5] == ["started", "claimed", "step", "effect", "wait"]
    assert "stopped" in kinds and "done" in kinds
    assert [each for each in found if each["kind"] == "moved"][-1]["text"] == "to n2 from n1"
    assert [each["sender"] for each in found if each["kind"] == "message"] == ["ann"]
    assert not [each for each in found if each["is_open"]]
    steps = [each for each in found if each["kind"] == "step"]
    assert sorted(each["text"] for each in steps) == [
        "", "changed step", "took 1 message; changed data.approved"
    ]  # fmt: skip
    assert all(each["duration_ms"] >= 0 for each in steps)
    shown = history(config, "refund").stdout
    assert "failed step" in shown and "raise ValueError(failures.pop())" in shown
    assert "\x1b" not in shown and "step_drivers" not in shown
    assert len(history(config, "refund", "--limit", "1").stdout.splitlines()) == 2
    assert history(config, "nobody").exit_code == 3
    assert not [each for each in read_audit(config, 0) if "Traceback" in str(each)]


def test_a_step_that_times_out_has_its_stack(config, lived):
    (step,) = (each for each in activities(config, "stuck") if each["error"])
    assert step["error"] == "a step took longer than 0.3 s" and step["duration_ms"] >= 299
    assert "Stack at the deadline" in step["traceback"]


@pytest.fixture(scope="module")
def address(config, lived):
    with serving(config) as url:
        address = f"{url}/agents/refund?tab=timeline"
        eventually(lambda: fetch(address).status == 200, 90, "the console has connected")
        yield address


def test_all_views_show_a_refusal_a_question_and_a_cancellation(config, hw, address):
    shown = history(config, "trip").stdout
    assert "refused effect" in shown and "-> LookupError" in shown and "(test_timeline.py:" in shown
    effects = "effects", "--agent", "trip", "--all"
    assert "REFUSED" in command(config, *effects).stdout
    (effect,) = json.loads(command(config, *effects, "--json").stdout)
    assert (effect["status"], effect["refusal"]) == ("FINISHED", f"LookupError: {MARKUP}")

    url, asking = address.replace("refund", "trip"), hw.get("trip").version
    for tab, part in ("timeline", '<svg class="bar"'), ("effects", 'warn">Refused'):
        text = fetch(f"{url.replace('timeline', tab)}&at={asking}").text
        assert part in text and "LookupError: &lt;script" in text and 'class="good"' not in text
        assert "For an answer on <b>approval</b>" in text and "At <code" in text
        assert not re.findall(r".{,80}(?:<script>al|\x1b|ctx\.uuid).{,80}", text)
        assert ".question-" not in text  # a past version's question may be closed

    hw.cancel("trip", clean_up=False)
    text = fetch(url).text
    assert "<h2>Cancelled</h2>" in text and "At <code" not in text
    assert 'id="result" class="notice "' in text and 'bad">Cancelled' not in text


@pytest.mark.long
def test_a_browser_shows_a_traceback_as_text(address):
    with chromium() as browser:
        page = browser.new_page(extra_http_headers=LOGIN)
        page.goto(address)
        page.get_by_text("Failed step").click()
        assert "ValueError: <script>alert(1)" in page.locator(".activities [open] pre").inner_text()


def test_the_console_shows_a_traceback_until_the_erasure(config, hw, address):
    text = fetch(address).text
    assert "raise ValueError(" in text and "<script>alert" not in text
    hw.delete("refund", erase=True)
    with hw.agent("refund") as agent, agent.change() as state:
        state.status = "another"
    text = fetch(address).text
    assert "changed status" in text and "ValueError" not in text and "approval" not in text
    assert [each["kind"] for each in activities(config, "refund")][:2] == ["erased", "claimed"]
