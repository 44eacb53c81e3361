"""The console's incidents and drills in Chromium, with a node in this process."""

import json
import shlex
import threading
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

import headwater
from headwater import Failed, HostedAgent
from headwater.cli import cli
from headwater.concurrency.clock import wall_ms
from headwater.drill.alert_state import StandingWriter, forget_drill
from headwater.drill.model import DrillReport, DrillTargets
from headwater.drill.recording import DrillRecorder
from headwater.fleet.clients import FleetProducer
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.alerts import escalation_of
from headwater.fleet.failures.drills import DRILL_MARK, SHADOW_KIND
from headwater.fleet.records import (
    DEFAULT_SEVERITY,
    Escalation,
    FailureEvent,
    FailureType,
    RecoveryItem,
    RecoveryResult,
    RecoveryStatus,
    Route,
)
from headwater.node.hosted import kind_of
from headwater.node.node import Node, NodeSettings
from tests.integration import test_console
from tests.integration.test_console import PATIENCE_S, say, sees, shows
from tests.support.clusters import fresh_config
from tests.support.console import serving
from tests.support.processes import environment, eventually
from tests.support.shown_commands import check_commands

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(300)]

browser, page = test_console.browser, test_console.page

gives_up = threading.Event()


class Lookup(HostedAgent):
    def step(self, agent):
        return Failed("another reason") if gives_up.is_set() else {}["title"]


@pytest.fixture(scope="module")
def fleet(headwater_kafka):
    config = fresh_config(headwater_kafka, profile="default", partitions=2, lease=30)
    with ExitStack() as stack:
        hw = stack.enter_context(headwater.connect(config))
        kinds = {"Lookup": kind_of(Lookup)}
        node = Node(config.with_(node_id="n1"), kinds, NodeSettings(replicas=0))
        node.start()
        stack.callback(node.drain, "the test has ended")
        sender = stack.enter_context(closing(FleetProducer(config)))
        url = stack.enter_context(serving(config))
        shows(url, "Overview</h1>")
        yield SimpleNamespace(config=config, hw=hw, url=url, sender=sender)


def run(fleet, line, *more):
    words = [*shlex.split(line)[1:], *more]
    result = CliRunner().invoke(cli, words, env=environment(fleet.config))
    assert result.exit_code == 0, result.output
    return result.stdout


def fail(fleet, failure_id, type_, component, **context):
    failure = FailureEvent(
        failure_id=failure_id, type=type_, severity=DEFAULT_SEVERITY[type_], component=component,
        description="it has failed", context=context, first_symptom_at=wall_ms(),
        detected_at=wall_ms(), detected_by="d",
    )  # fmt: skip
    fleet.sender.put("recovery", failure_id, failure, by=component)
    return failure


def recover(fleet, failure, status, **fields):
    """Write what a strategy writes."""
    names = "failure_id", "type", "severity", "component"
    same = {name: getattr(failure, name) for name in names}
    outcome = RecoveryResult(**same, status=status, started_at=wall_ms(), **fields)
    fleet.sender.put("outcomes", failure.failure_id, outcome)
    if status is RecoveryStatus.ESCALATED:
        now = wall_ms()
        escalation = Escalation(**same, message="not repaired", opened_at=now, updated_at=now)
        fleet.sender.put("escalations", failure.failure_id, escalation)


def test_a_failing_agent_shows_its_traceback_and_its_incident_stays_resolved(fleet, page):
    fleet.hw.start("lookup", kind=Lookup)
    alert = escalation_of(Condition("AgentFailing", "agent:lookup", "it fails"), "", wall_ms())
    fleet.sender.put("escalations", alert.failure_id, alert)
    page.goto(f"{fleet.url}/incidents?q=agent+failing")
    page.get_by_role("link", name="Agent failing").click()
    sees(page, "#cause pre", '{}["title"]')
    read, stop, *_ = check_commands(page)
    assert stop == "headwater stop lookup" and '{}["title"]' in run(fleet, read)
    run(fleet, "headwater resolve --yes", alert.failure_id)
    sees(page, "h1 .badge", "Resolved")
    gives_up.set()
    eventually(lambda: fleet.hw.status("lookup") == "failed", PATIENCE_S, "it fails", step_s=0.2)
    shows(fleet.url, 'id="status-failed"')
    page.reload()
    assert page.inner_text("h1 .badge") == "Resolved"
    sees(page, "#cause pre", '{}["title"]')


def test_every_type_is_found_by_its_heading_and_has_its_cause_and_command(fleet, page):
    say(fleet.hw, "typed", "hello")
    components = ["node:n9", "partition:n8,n9", "agent:typed", "kind:Lookup", "node:n7"]
    components += ["agent:typed", "events:0"]
    for number, (type_, component) in enumerate(zip(FailureType, components, strict=True)):
        failure = fail(fleet, f"type{number}", type_, component, problem=f"the cause {number}")
        recover(fleet, failure, RecoveryStatus.ESCALATED)
        heading = type_.replace("_", " ").capitalize()
        page.goto(f"{fleet.url}/incidents?status=open&q={heading}")
        sees(page, f"#incident-type{number} code", f"headwater resolve type{number}")
        page.get_by_role("link", name=f"{heading} · {component}").click()
        sees(page, "#cause", f"the cause {number}")
        assert f"headwater resolve type{number}" in check_commands(page)
        assert page.request.get(fleet.url + page.get_attribute("#cause a", "href")).ok


def test_a_users_report_looks_like_any_failure(fleet, page):
    say(fleet.hw, "it's", "hello")
    failure_id = fleet.hw.report_failure(
        "it's", "repeats <itself>", "the same reply 5 times", strategy="Nudge"
    )
    page.goto(f"{fleet.url}/incidents?q=Repeats+<itself>")
    sees(page, f"#incident-{failure_id}", "Medium")
    page.get_by_role("link", name="repeats <itself> · ").click()
    sees(page, "#title", "the same reply 5 times")
    start, call, _ = check_commands(page)
    assert start == "headwater heal FILE"
    report = SimpleNamespace(
        failure_id=failure_id, type="DATA_INCONSISTENCY", severity="MEDIUM", component="report:it's"
    )
    recover(fleet, report, RecoveryStatus.ESCALATED, strategy="Nudge", error="ValueError: no")
    sees(page, "aside", "ValueError: no")
    sees(page, "#action code", f"headwater resolve {failure_id}")
    assert eval(call, {"hw": fleet.hw}) is True
    page.locator("#action code", has_text="clear_failure").wait_for(state="detached")


@pytest.mark.parametrize(
    ("verdict", "problems"),
    [("Passed", ()), ("Failed", ("detection took too long",)), ("Interrupted", ("by SIGINT",))],
)
def test_a_drill_has_a_verdict_and_is_no_outage(fleet, page, verdict, problems):
    def tiles():
        return page.locator("#tiles b").all_inner_texts()

    page.goto(fleet.url)
    before = tiles()
    report = DrillReport(
        drill_id=verdict, kind="node-failure", shadow=True, node_id="victim", agents=1,
        started_at=wall_ms(), targets=DrillTargets(detect_ms=1, recover_ms=1),
    )  # fmt: skip
    standing = StandingWriter(
        config=fleet.config, kind=report.kind, recover_ms=1, every=timedelta(hours=1)
    )
    recorder = DrillRecorder(standing, report, "user:test", "")
    for name, node in (("copy", "victim"), ("unplaced", "")):
        fleet.sender.put("routes", name, Route(agent_id=name, kind=SHADOW_KIND, node_id=node))
    recorder.begin(report)
    try:
        mark = {DRILL_MARK: True}
        failure = fail(fleet, verdict, FailureType.NODE_FAILURE, "node:victim", **mark)
        page.goto(f"{fleet.url}/incidents?status=drill")
        sees(page, f"#incident-{verdict}", "Drill running")
        assert "High" not in page.inner_text("#incidents")
        page.goto(fleet.url)
        sees(page, "#drills", "Running")
        assert tiles() == before and page.locator("#stranded, #unhosted-1").count() == 0
        assert "victim" not in page.inner_text("main")
        items = [RecoveryItem(agent_id="copy", ok=True)]
        recover(fleet, failure, RecoveryStatus.SUCCEEDED, items=items)
    finally:
        times = {"detected_ms": 900.0, "recovered_ms": 1200.0, "failure_ids": (verdict,)}
        recorder.finish(
            replace(report, **times, problems=problems, interrupted=verdict == "Interrupted")
        )
    page.locator("#drills tr", has_text=verdict).get_by_role("link").click()
    sees(page, "#drill", problems[0] if problems else "met every target")
    assert page.inner_text("h1 .badge") == f"Drill {verdict.lower()}"
    assert page.locator("main a[href^='/agents']").count() == 0 and check_commands(page)
    shows(f"{fleet.url}/incidents?q=drill+{verdict}", f">Drill {verdict.lower()}<")
    assert json.loads(run(fleet, f"headwater incident {verdict} --json"))["drill"] is True
    forget_drill(fleet.config, report.kind)
    shows(f"{fleet.url}/incidents?q={verdict}", ">Drill ended<")
    page.reload()
    assert page.inner_text("h1 .badge") == f"Drill {verdict.lower()}"
