"""Drills for real: on shadows and on a node, against detectors and strategies that run."""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest
from click.testing import CliRunner, Result
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

import headwater
from headwater import Client, Config
from headwater.cli import cli
from headwater.cli.errors import Exit
from headwater.concurrency.clock import wall_ms
from headwater.drill import alert_state, shadow_drill, wake
from headwater.drill.shadow_agent import FIELD, is_shadow
from headwater.drill.step_log import read_step_log
from headwater.ext.langgraph import HostedGraph
from headwater.fleet.failures.alerts import firing
from headwater.fleet.failures.drills import DrillVerdict, drill_conditions
from headwater.fleet.failures.incidents import read_incidents
from headwater.fleet.routes.table import Routes, read_routes
from headwater.fleet.tables import read_tables
from headwater.kafka.topics.setup import connect_fleet
from tests.support.clusters import Kafka, fresh_config
from tests.support.console import LOGIN, chromium, fetch, serving
from tests.support.living import Echo, Search, node_in_process
from tests.support.nodes import nodes_on
from tests.support.processes import Programs, eventually, programs
from tests.support.receiver import receiving
from tests.support.restoring import backing_up

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(180)]

AGENTS = ("alpha", "beta", "gamma")


@pytest.fixture(scope="module")
def config(headwater_kafka: Kafka) -> Config:
    """Settings of this module's own topics."""
    made = fresh_config(headwater_kafka, profile="default")
    connect_fleet(made)
    return made


@pytest.fixture(scope="module")
def webhook():
    with receiving() as receiver:
        yield receiver


@pytest.fixture(scope="module")
def started(config: Config, tmp_path_factory, webhook) -> Iterator[Programs]:
    """A compactor, a detector and two handlers."""
    with programs(config, tmp_path_factory.mktemp("drills")) as started:
        started.compactor()
        started.start("detector", "headwater", ["-v", "detect"])
        for name in ("healer-1", "healer-2"):
            options = ["--partition-patience", "3s", "--webhook", webhook.url]
            started.start(name, "headwater", ["-v", "heal", *options])
        yield started


@pytest.fixture(scope="module")
def hw(config: Config, started: Programs) -> Iterator[Client]:
    """A connection, and some agents with a past."""
    with headwater.connect(config) as client:
        for name in AGENTS:
            with client.agent(name) as agent:
                for number in range(5):
                    with agent.change() as state:
                        state.data["number"] = number
                        state.status = "working"
        yield client


def drill(config: Config, *words: str, command: str = "drill") -> Result:
    """Run the command."""
    address = ["--bootstrap-servers", config.bootstrap_servers, "--prefix", config.prefix]
    return CliRunner().invoke(cli, [*address, "--profile", config.profile, command, *words])


def shown(result: Result) -> Any:
    """What it printed as JSON."""
    assert result.stdout, result.stderr
    return json.loads(result.stdout)


def check_untouched(hw: Client) -> None:
    """The agents are as they were, and of the shadows nothing is left."""
    for name in AGENTS:
        found = hw.recover(name)
        assert found.version == 5
        assert FIELD not in found.state.data
    routes = Routes(hw.config)
    routes.wait()
    assert not [r for r in routes.all() if is_shadow(r.agent_id)]
    routes.close()
    assert not [name for name in hw.agents() if is_shadow(name)]


def check_passed(report: Any, kind: str) -> None:
    """Everything was measured, and nothing lost."""
    assert report["passed"], json.dumps(report, indent=2)
    assert report["kind"] == kind
    assert report["agents"] == len(AGENTS)
    assert report["lost"] == report["doubled"] == 0
    assert report["changes"] >= 3 * len(AGENTS)
    assert report["detected_ms"] > 0
    assert report["recovered_ms"] > 0
    assert report["woken_ms"] > 0


@pytest.mark.long
def test_a_node_failure_on_shadows(hw: Client, config: Config) -> None:
    """Shadows go on elsewhere, the agents themselves are left alone, and the result is kept."""
    result = drill(config, "node-failure", "--shadow", "--reason", "every Monday", "--json")
    assert result.exit_code == Exit.OK, result.output
    report = shown(result)
    check_passed(report, "node-failure")
    assert report["detected_ms"] < report["recovered_ms"]
    check_untouched(hw)
    assert shown(drill(config, "history", "--json"))[-1] == report
    assert "passed" in drill(config, "history").stdout


@pytest.mark.long
def test_each_recovery_layer_on_shadows(hw: Client, config: Config, tmp_path: Path) -> None:
    """Log, warm replica and backup each restore what was acknowledged."""
    with backing_up(config, str(tmp_path / "backup")):
        result = drill(config, "layers", "--shadow", "--json")
    report = shown(result)
    check_passed(report, "layers")
    assert list(report["layers_ms"]) == ["log", "replica", "backup"]
    check_untouched(hw)


@pytest.mark.long
def test_a_missed_target_is_an_exit_code_and_an_alert(hw: Client, config: Config, webhook) -> None:
    """A drill that was slower than it may be exits with 1, says so, and is kept as missed."""
    result = drill(config, "node-failure", "--shadow", "--agents", "1", "--detect-within", "1ms")
    assert result.exit_code == Exit.FAILED
    assert "missed: detection took" in result.stderr
    assert shown(drill(config, "history", "--json"))[-1]["passed"] is False
    check_alert(config, webhook, "DrillFailed", "drill node-failure failed: detection took")
    failed = [e for (e,) in webhook.accepted if e["annotations"]["alert"] == "DrillFailed"]
    assert not any("drill" in each["labels"] for each in failed)
    assert drill(config, "node-failure", "--shadow", "--agents", "1").exit_code == Exit.OK
    eventually(lambda: webhook.statuses("DrillFailed")[-1] == "RESOLVED", 30, "its end")
    assert alerts_after(config, hours=10_000) == []  # it was never scheduled


@pytest.mark.long
def test_the_console_shows_a_drill_and_no_outage(hw, config, started, tmp_path):
    seen = set()

    def tiles():
        health, _, nodes, failures = page.locator("#tiles b").all_inner_texts()
        return health, nodes, failures

    def has_ended():
        seen.add(tiles())
        return not program.running

    with serving(config) as url, chromium() as browser:
        page = browser.new_page(extra_http_headers=LOGIN)
        page.goto(url)
        page.locator("#health").wait_for()
        before = tiles()
        program = begin_drill(started, tmp_path, "node-failure", "--detect-within", "1ms")
        page.locator("#drills .badge", has_text="Running").wait_for()
        eventually(lambda: has_ended() or page.locator("#drills .bad").count(), 120, "its end")
        # An alert may be DrillFailed, or BrokersSlow on a busy machine.
        assert {each for each in seen if each[0] != "Needs attention"} <= {before}
        page.locator("#drills tr", has_text="Failed").first.get_by_role("link").click()
        page.locator("#drill", has_text="Missed: detection took").wait_for()
        assert page.inner_text("h1 .badge") == "Drill failed"
        assert "on agents and nodes of its own" in page.inner_text("#drill")
        assert page.locator("main a[href^='/agents']").count() == 0
    program.await_status(Exit.FAILED)
    assert drill(config, "forget", "node-failure", "--yes").exit_code == Exit.OK


def begin_drill(started, directory, *words, hangup="SIG_DFL"):
    """A drill in a process of its own, whose shadows are at work."""
    code = f"import os, sys, signal as s; s.signal(s.SIGHUP, s.{hangup}); "
    prefix = [sys.executable, "-c", code + "os.execv(sys.argv[1], sys.argv[1:])"]
    name, arguments = f"drill-{directory.name}", ["drill", *words, "--shadow"]
    program = started.start(name, "headwater", arguments, prefix=prefix, TMPDIR=str(directory))
    eventually(lambda: any(map(read_step_log, directory.iterdir())), 120, program.tail)
    return program


def open_alerts(config):
    return firing(read_tables(config, {"escalations": "beginning"}).escalations.values())


@pytest.mark.parametrize(
    ("number", "options", "status"),
    [
        (signal.SIGTERM, [], Exit.FAILED),
        pytest.param(signal.SIGHUP, [], Exit.FAILED, marks=pytest.mark.long),
        pytest.param(signal.SIGINT, [], Exit.INTERRUPTED, marks=pytest.mark.long),
        pytest.param(signal.SIGHUP, ["--schedule", "1h"], Exit.OK, marks=pytest.mark.long),
    ],
)
def test_a_drill_cleans_up_after_any_number_of_signals(
    hw, started, tmp_path, number, options, status
):
    program = begin_drill(started, tmp_path, "slow-node", *options)  # which warms up for 45 s
    program.send_signal(number)
    while program.running and psutil.Process(program.pid).children():
        program.send_signal(number)
        time.sleep(0.02)
    assert program.wait() in (status, -number)  # the last signal may follow the clean-up
    check_untouched(hw)
    assert not list(tmp_path.iterdir())
    has_failed = any("slow-node failed" in each.message for each in conditions(hw.config))
    assert has_failed == (status == Exit.FAILED)
    report = shown(drill(hw.config, "history", "--json"))[-1]
    assert report["problems"] == [f"it was ended by {number.name}"]
    assert report["interrupted"] == (not has_failed)
    assert drill(hw.config, "forget", "slow-node", "--yes").exit_code == Exit.OK


@pytest.mark.long
def test_a_drill_under_nohup_continues(hw, started, tmp_path):
    program = begin_drill(started, tmp_path, "node-failure", hangup="SIG_IGN")
    program.send_signal(signal.SIGHUP)
    program.await_status(Exit.OK)


@pytest.mark.long
def test_a_drill_that_is_stopped_after_its_kill_leaves_no_recovery_waiting(hw, started, tmp_path):
    def recoveries():
        outcomes = read_tables(hw.config, {"outcomes": "beginning"}).outcomes.values()
        return [each.status for each in outcomes if each.component == f"node:{name}"]

    program = begin_drill(started, tmp_path, "node-failure")
    (name,) = (each.stem for each in tmp_path.glob("*/*-b.data"))
    (victim,) = (c for c in psutil.Process(program.pid).children() if name in c.cmdline())
    ended = (psutil.STATUS_ZOMBIE, None)
    eventually(lambda: status_of(victim) in ended, 60, "the drill kills its node")
    program.send_signal(signal.SIGTERM)
    program.await_status(Exit.FAILED)
    eventually(lambda: recoveries() == ["SUCCEEDED"], 60, "the recovery ends", step_s=0.5)
    check_untouched(hw)
    assert not [each for each in open_alerts(hw.config) if name in each.component]
    assert drill(hw.config, "forget", "node-failure", "--yes").exit_code == Exit.OK


def status_of(process):
    with suppress(psutil.NoSuchProcess):
        return process.status()


@pytest.mark.long
def test_a_provoked_alert_has_a_label_and_ends_with_a_stopped_drill(hw, started, tmp_path, webhook):
    def posted():
        alerts = (each for (each,) in webhook.accepted[before:])
        return [each for each in alerts if each["labels"]["type"] == "STATE_CORRUPTION"]

    before = len(webhook.accepted)
    program = begin_drill(started, tmp_path, "corruption")
    eventually(posted, 90, "the alert")
    program.send_signal(signal.SIGTERM)
    program.wait()
    eventually(lambda: posted()[-1]["annotations"]["status"] == "RESOLVED", 60, "its end")
    assert {each["labels"].get("drill") for each in posted()} == {"true"}
    assert drill(hw.config, "forget", "corruption", "--yes").exit_code == Exit.OK


def check_alert(config, webhook, name, text):
    eventually(lambda: webhook.statuses(name)[-1:] == ["OPEN"], 60, "a notification")
    assert text in drill(config, "--json", command="doctor").stdout
    with serving(config) as url:
        eventually(lambda: text in fetch(url).text, 30, "the console shows it", step_s=0.2)


def conditions(config, hours=0):
    return list(drill_conditions(read_routes(config), wall_ms() + round(hours * 3_600_000)))


def alerts_after(config, hours):
    return [each.name for each in conditions(config, hours)]


def test_a_drill_that_raises_is_recorded_as_failed(headwater_kafka, monkeypatch):
    own = fresh_config(headwater_kafka)
    connect_fleet(own)
    with headwater.connect(own) as client, client.agent("a"):
        pass
    monkeypatch.setattr(shadow_drill, "DrillSandbox", Mock(side_effect=OSError("disk is full")))
    assert drill(own, "node-failure", "--shadow").exit_code != Exit.OK
    (report,) = shown(drill(own, "history", "--json"))
    assert not report["passed"] and "OSError" in report["problems"][0]
    assert alerts_after(own, hours=0) == ["DrillFailed"]
    assert drill(own, "forget", "node-failure", "--yes").exit_code == Exit.OK
    assert alerts_after(own, hours=1) == []


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_killed_drill_is_recorded_as_failed(hw, config, started, tmp_path, webhook):
    before = len(webhook.accepted)
    program = begin_drill(started, tmp_path, "slow-node")

    def has_failed(hours=0):
        return any("slow-node failed" in each.message for each in conditions(config, hours))

    assert not has_failed()
    program.send_signal(signal.SIGKILL)
    program.wait()
    eventually(has_failed, 120, "expiry", step_s=1)
    check_alert(config, webhook, "DrillFailed", "drill slow-node failed: its process was killed")
    real = [each for (each,) in webhook.accepted[before:] if "drill" not in each["labels"]]
    assert {each["annotations"]["alert"] for each in real} == {"DrillFailed"}, real
    report = shown(drill(config, "history", "--json"))[-1]
    assert (report["kind"], report["passed"]) == ("slow-node", False)
    assert drill(config, "forget", "slow-node", "--yes").exit_code == Exit.OK
    assert not has_failed(hours=1)
    assert shown(drill(config, "history", "--json"))[-1] == report
    assert drill(config, "node-failure", "--shadow", "--agents", "1").exit_code == Exit.OK
    check_untouched(hw)


@pytest.mark.long
def test_a_shadow_starts_empty_if_its_original_is_gone_or_nearly_full(hw, config, monkeypatch):
    monkeypatch.setenv("HEADWATER_MAX_STATE_BYTES", str(2 << 20))
    monkeypatch.setattr(shadow_drill, "sample_agents", lambda *_: ["gone", "full", "large"])
    for name, size in (("full", 2 << 20), ("large", 3 << 19)):
        with hw.agent(name) as agent, agent.change() as state:
            state.data = {"text": "x" * (size - 200), 7: timedelta(1), FIELD: "its own"}
    try:
        report = shown(drill(config, "node-failure", "--shadow", "--json"))
    finally:
        hw.delete("full")
        hw.delete("large")
    assert (report["agents"], report["lost"]) == (3, 0) and report["recovered_ms"]


@pytest.mark.long
def test_an_overdue_drill_alerts_until_it_is_forgotten(started, config, webhook, monkeypatch):
    monkeypatch.setattr(alert_state, "wall_ms", lambda: wall_ms() - 7_200_000)
    every = timedelta(hours=1)
    alert_state.StandingWriter(config=config, kind="layers", recover_ms=1, every=every).begin()
    check_alert(config, webhook, "DrillOverdue", "drill layers is scheduled")
    assert drill(config, "forget", "layers", "--yes").exit_code == Exit.OK
    eventually(lambda: webhook.statuses("DrillOverdue")[-1] == "RESOLVED", 30, "its end")


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", ["handler-crash", "corruption", "disk-full", "slow-node"])
def test_other_drills_on_shadows(hw: Client, config: Config, kind: str) -> None:
    """Each is detected as what it is, and put right."""
    result = drill(config, kind, "--shadow", "--json")
    check_passed(shown(result), kind)
    assert result.exit_code == Exit.OK
    own = [each for each in read_incidents(config) if shown(result)["drill_id"] in each.component]
    assert own and all(each.is_of_drill for each in own), own
    check_untouched(hw)


@pytest.mark.long
def test_a_partition_on_shadows(hw: Client, config: Config) -> None:
    """The whole course: the agents continue on the other side, and the node resumes."""
    result = drill(config, "partition", "--shadow", "--json")
    report = shown(result)
    check_passed(report, "partition")
    events = [what for _, what in report["course"]]
    assert [event.partition(" ")[0] for event in events] == [
        "NETWORK_PARTITION",
        "the",
        "its",
        "the",
    ]
    assert "read-only" in events[1] and "continue on the other node" in events[2]
    assert events[3].endswith(f"3 agents of {report['node_id']} moved to other nodes")
    check_untouched(hw)


@pytest.mark.long
def test_a_real_node(hw: Client, config: Config, tmp_path: Path) -> None:
    """A node of this machine is killed after confirmation, and its agents resume on another one."""
    with nodes_on(config, tmp_path) as fleet:
        for name in ("one", "two"):
            fleet.running_node(name)
        fleet.start("one", "real-1", "real-2:ThreadAgent")
        fleet.await_acks(["real-1", "real-2"], 3)
        asked = drill(config, "node-failure", "--node", "one")
        assert asked.exit_code == Exit.USAGE
        assert "pass --yes" in asked.output
        report = shown(drill(config, "node-failure", "--node", "one", "--yes", "--json"))
        assert report["passed"], report
        assert (report["shadow"], report["node_id"], report["agents"]) == (False, "one", 2)
        assert report["lost"] == 0


@pytest.mark.long
def test_a_real_node_resumes_when_its_drill_is_stopped(hw, config, started, tmp_path):
    with nodes_on(config, tmp_path) as fleet:
        node = psutil.Process(fleet.running_node("three").pid)
        fleet.start("three", "real-3")
        fleet.await_acks(["real-3"], 3)
        program = started.start(
            "slowing", "headwater", ["drill", "slow-node", "--node", "three", "--yes"]
        )
        eventually(lambda: node.status() == psutil.STATUS_STOPPED, 60, program.tail)
        program.send_signal(signal.SIGTERM)
        program.send_signal(signal.SIGINT)
        program.wait()
        assert node.status() != psutil.STATUS_STOPPED
    assert drill(config, "forget", "slow-node", "--yes").exit_code == Exit.OK


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["partition"], "where to run the drill: --shadow"),
        (["node-failure"], "--shadow, or --node NODE"),
        (["node-failure", "--shadow", "--node", "x"], "--shadow, or --node NODE"),
        (["node-failure", "--node", "x", "--schedule", "1h"], "--schedule requires --shadow"),
        (["layers", "--shadow", "--schedule", "1h", "--expect-every", "1h"], "excludes --schedule"),
    ],
)
def test_what_makes_no_sense_is_said(config: Config, words: list[str], said: str) -> None:
    """Nothing is done where it is not clear to what."""
    result = drill(config, *words)
    assert result.exit_code == Exit.USAGE
    assert said in result.stderr


@pytest.mark.long
def test_a_node_that_is_not_there(hw: Client, config: Config) -> None:
    """A drill that cannot be held says so, and is no missed drill."""
    before = shown(drill(config, "history", "--json"))
    result = drill(config, "node-failure", "--node", "nobody", "--yes")
    assert result.exit_code == Exit.FAILED
    assert "node nobody sends no heartbeats" in result.stderr
    assert shown(drill(config, "history", "--json")) == before


def test_no_agent_to_copy(headwater_kafka: Kafka) -> None:
    """An empty cluster has nothing to rehearse on."""
    empty = fresh_config(headwater_kafka)
    connect_fleet(empty)
    result = drill(empty, "node-failure", "--shadow")
    assert result.exit_code == Exit.FAILED
    assert "there is no agent to make a shadow of" in result.stderr
    assert alerts_after(empty, hours=10_000) == []


def test_only_the_end_of_a_drill_postpones_its_alert(headwater_kafka, monkeypatch):
    empty = fresh_config(headwater_kafka)
    connect_fleet(empty)
    assert drill(empty, "layers", "--shadow", "--expect-every", "1h").exit_code == Exit.FAILED
    assert alerts_after(empty, hours=1) == ["DrillFailed"]
    monkeypatch.setattr(alert_state, "wall_ms", lambda: wall_ms() + 7_200_000)
    writer = partial(alert_state.StandingWriter, config=empty, kind="layers", recover_ms=1)
    writer(every=timedelta(hours=1)).begin()
    assert drill(empty, "forget", "layers", "--dry-run").exit_code == Exit.OK
    assert alerts_after(empty, hours=2) == ["DrillFailed", "DrillOverdue"]
    verdict = partial(DrillVerdict, kind="layers", started_at=alert_state.wall_ms())
    writer(every=None).end(verdict(result="interrupted"), "it was ended by SIGINT")
    assert alerts_after(empty, hours=2) == ["DrillFailed", "DrillOverdue"]
    writer(every=None).end(verdict(result="passed"), "")  # a drill by hand keeps the schedule
    assert (alerts_after(empty, hours=3), alerts_after(empty, hours=4)) == ([], ["DrillOverdue"])
    assert drill(empty, "forget", "layers", "--yes").exit_code == Exit.OK
    assert alerts_after(empty, hours=10_000) == []


@pytest.mark.long
def test_a_schedule_outlasts_its_process(headwater_kafka, tmp_path):
    empty = fresh_config(headwater_kafka)
    connect_fleet(empty)
    with programs(empty, tmp_path) as own:
        own.start("drills", "headwater", ["drill", "layers", "--shadow", "--schedule", "1h"])
        eventually(lambda: alerts_after(empty, hours=0) == ["DrillFailed"], 60, "a try", step_s=0.5)
    assert alerts_after(empty, hours=2) == ["DrillFailed", "DrillOverdue"]


@pytest.mark.long
def test_an_agent_without_a_change_gets_a_shadow(hw, config):
    with hw.agent("unchanged"):
        pass
    agents = list(hw.agents())  # other tests add some
    try:
        report = shown(drill(config, "node-failure", "--shadow", "--json"))
    finally:
        hw.delete("unchanged")
    assert (report["agents"], report["lost"]) == (len(agents), 0) and "unchanged" in agents


@pytest.mark.long
def test_agents_of_any_stage_get_shadows_and_stay_as_they_are(hw, config):
    names = ["sleeper", "cancelled", "finished", "x" * 500, "undecided"]
    with node_in_process(config, "home", sleep_after_s=0.1):
        hw.start("sleeper", kind=Echo)
        hw.start("cancelled", kind=Echo)
        hw.cancel("cancelled")
        hw.start("finished", kind=Search, task="x")
        hw.result("finished", timeout=30)
        eventually(lambda: hw.locate("sleeper").is_asleep, 30, "it sleeps", step_s=0.2)
        eventually(lambda: hw.status("cancelled") == "cancelled", 30, "it ends", step_s=0.2)
    with hw.agent(names[3]) as agent, agent.change() as state:
        state.step = 1
    with (
        pytest.raises(KeyboardInterrupt),
        hw.agent("undecided") as agent,
        agent.effect("pay", key="pay") as effect,
    ):
        effect.run(signal.default_int_handler, signal.SIGINT, None)
    before = [hw.recover(name).head for name in names]
    report = shown(drill(config, "node-failure", "--shadow", "--agents", "20", "--json"))
    assert report["passed"] and report["sleeping"] == 1 and report["woken_ms"] > 0, report
    assert report["agents"] == len(list(hw.agents()))
    assert [hw.recover(name).head for name in names] == before
    assert hw.locate("sleeper").is_asleep


@headwater.function
def order(ctx, cents):
    with ctx.saga() as saga:
        ctx.run(max, cents, 1, idempotent=True)
        saga.undo(min, cents, 1, idempotent=True)
        if not ctx.ask("approval", cents, timeout="3d", default=False, answer_type=bool):
            return headwater.Failed("not approved")
    return "ordered"


def close(state):
    return {"messages": [("assistant", str(interrupt("close?")))]}


class Support(HostedGraph):
    keep_thread = True
    graph = StateGraph(MessagesState).add_node(close).add_edge(START, "close").compile()


@pytest.mark.long
def test_functions_and_graphs_get_shadows_that_raise_no_alert(hw, config):
    orders = ["order-cancelled", "order-failed", "order-done", "order-stopped", "order-waiting"]
    with headwater.host(order, Support, config=config) as host:
        for name in orders:
            host.start(name, kind=order, task=4900)
        host.start("graph", kind=Support, task={"messages": ["ticket 17"]})
        for name in [*orders, "graph"]:
            eventually(lambda name=name: host.status(name) == "waiting", 30, "it waits", step_s=0.2)
        host.cancel("order-cancelled")
        host.send("order-failed", False, topic="approval")
        host.send("order-done", True, topic="approval")
        for name in orders[:4]:
            status = name.removeprefix("order-")
            if status == "stopped":
                host.stop(name)
            eventually(lambda n=name, s=status: host.status(n) == s, 30, status, step_s=0.2)
    migrations = headwater.Migrations()
    migrations.upgrade(from_version=1)(lambda state: None)
    newer = headwater.connect(config, migrations=migrations)
    with newer as client, client.agent("versioned") as agent, agent.change() as state:
        state.step = 1
    before = set(read_tables(config, {"escalations": "beginning"}).escalations)
    try:
        with hw.agent("owned") as agent:
            with agent.change() as state:
                state.step = 1
            report = shown(drill(config, "node-failure", "--shadow", "--agents", "30", "--json"))
        assert report["passed"], report
        escalations = read_tables(config, {"escalations": "beginning"}).escalations
        raised = [each for key, each in escalations.items() if key not in before]
        assert not [each for each in raised if "drill" in each.component.lower()]
        assert not [name for name in hw.agents() if "drill." in name]
    finally:
        for name in [*orders, "graph", "langgraph/graph", "versioned", "owned"]:
            hw.delete(name)


@pytest.mark.long
def test_a_drill_fails_if_its_shadows_do_not_wake(hw, config, started, monkeypatch):
    compactor, send = started["compactor"].identity, Client.send

    def send_without_compactor(*arguments):
        compactor.signal(signal.SIGSTOP)
        monkeypatch.setattr(wake, "PATIENCE_S", 3)
        return send(*arguments)

    monkeypatch.setattr(Client, "send", send_without_compactor)
    try:
        report = shown(drill(config, "node-failure", "--shadow", "--agents", "1", "--json"))
    finally:
        compactor.signal(signal.SIGCONT)
    assert "1 of 1 agents did not wake" in report["problems"][-1] and report["woken_ms"] is None
