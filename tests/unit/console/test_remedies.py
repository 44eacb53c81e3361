"""The commands that the console shows for alerts, and how it names drills and endings."""

from functools import partial
from types import SimpleNamespace

import click
import pytest

from consumers.detectors.detector import Finding
from consumers.detectors.service import DetectionService
from headwater.console.remedies import alert_remedies
from headwater.diagnostics.text import shell_line
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.alerts import RULES, Alert, escalation_of
from headwater.fleet.failures.drills import SHADOW_KIND, DrillRun
from headwater.fleet.failures.incidents import Incident
from headwater.fleet.records import FailureType, Route, RouteStatus
from headwater.fleet.routes.table import RouteTable
from streams.insights.sources import components
from tests.support.shown_commands import check_command

OF_AGENTS = ["agent:it's a", "agent:-a", "kind:Chat"]
COMPONENTS = {
    **dict.fromkeys(("AgentFailing", "AgentPaused", "MessageSetAside"), OF_AGENTS),
    **dict.fromkeys(("StateTooNew", "QueueStalled"), OF_AGENTS),
    **{name: ["drill:node-failure"] for name in ("DrillFailed", "DrillOverdue")},
    "EffectUnknown": ["effects:a", "effects:-a"],
    "FeedLag": ["feed:agent-states"],
    "ServiceDown": ["backup:b"],
    "ServiceStalled": ["compactor:c", "node:n"],
    "ServiceCrashLooping": ["service:detector"],
}


@pytest.mark.slow
def test_every_command_of_every_alert_is_valid():
    for wrong in ("audit --agents=a", "resolve", "drill", "schedules wake a"):
        with pytest.raises(click.ClickException):
            check_command(f"headwater {wrong}")
    for name in RULES:
        for component in COMPONENTS.get(name, ["fleet"]):
            alert = Alert.of(escalation_of(Condition(name, component, ""), "", 1))
            for remedy in alert_remedies(alert):
                check_command(shell_line(["headwater", *remedy.words]))


def detector_with(*routes):
    table = RouteTable()
    for route in routes:
        table.take(route.agent_id, route)
    nodes = {"of-drill": SHADOW_KIND, "drill-0a1b2c3d-b": "Real"}
    latest = {name: SimpleNamespace(kinds={kind: None}) for name, kind in nodes.items()}
    return SimpleNamespace(_routes=table, _heartbeats=SimpleNamespace(latest=latest))


finding = partial(Finding, mark=(), description="", first_symptom_at=1)


@pytest.mark.parametrize(
    ("component", "is_of_drill"),
    [
        ("node:of-drill", True),
        ("strategies:its-handler", True),
        ("node:drill-0a1b2c3d-b", False),
        ("strategies:drill-0a1b2c3d-handler", False),
    ],
)
def test_a_detector_marks_a_drills_failure_whatever_its_name(component, is_of_drill):
    run = DrillRun(
        kind="k",
        drill_id="0a1b2c3d",
        expires_at=0,
        report={},
        components=("strategies:its-handler",),
    )
    found = finding(type=FailureType.NODE_FAILURE, component=component)
    event = DetectionService._with_drill_mark(detector_with(run.record()), found).event(1, "d")
    assert Incident(failure_id="f", failure=event).is_of_drill == is_of_drill


@pytest.mark.parametrize(
    ("status", "ending"),
    [("RUNNING", "resolved"), ("QUARANTINED", "quarantined"), ("STOPPED", "ended")],
)
def test_a_detector_records_how_a_timeout_has_ended(status, ending):
    route = Route(agent_id="a", kind="Chat", node_id="n", status=RouteStatus(status))
    event = finding(type=FailureType.TIMEOUT, component="agent:a").event(1, "d")
    cleared = DetectionService._with_ending(detector_with(route), event)
    assert Incident(failure_id="f", failure=cleared).ending == ending


def test_the_fleets_metrics_leave_shadows_out():
    assert "fleet" in components("node:n", "kind:Chat")
    assert "fleet" not in components("node:n", f"kind:{SHADOW_KIND}")
