"""Which alerts have the label of a drill."""

from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from consumers.strategies.alerts.conditions import alerts_metric
from consumers.strategies.alerts.escalation import Escalator
from consumers.strategies.alerts.notifiers import alert, escalation_json, slack_message
from consumers.strategies.runs.journal import RECEIVED
from headwater.fleet.conditions import Condition
from headwater.fleet.failures.alerts import escalation_of, firing, resolved
from headwater.fleet.failures.drills import SHADOW_KIND
from headwater.fleet.records import (
    Escalation,
    FailureType,
    RecoveryResult,
    RecoveryStep,
    Severity,
    StepState,
)

AGENTS = {"shadow": SHADOW_KIND, "drill.0a1b2c3d.real": "Real"}
NODES = {"a": SHADOW_KIND, "b": SHADOW_KIND, "drill-0a1b2c3d-a": "Real"}


def published(escalation, agents=AGENTS):
    """As a reader of the topic gets it."""
    routes = {name: SimpleNamespace(kind=kind) for name, kind in agents.items()}
    nodes = {name: SimpleNamespace(kinds={kind: None}) for name, kind in NODES.items()}
    sender = Mock()
    Escalator(sender, Mock(route=routes.get, process=nodes.get), [], "h").publish(escalation)
    value, headers = sender.put.call_args.args[2].to_message()
    return Escalation.decode(value, dict(headers).get("headwater.fields"))


def opened(component):
    return published(escalation_of(Condition("AgentFailing", component, ""), "", 1))


def label(escalation):
    return alert(escalation, datetime.now(UTC))["labels"].get("drill")


@pytest.mark.parametrize(
    "component",
    ["agent:shadow", "effects:shadow", "node:a", "partition:a,b", f"kind:{SHADOW_KIND}"],
)
def test_an_alert_about_a_drills_own_agents_or_nodes_has_the_label(component):
    found = opened(component)
    assert label(found) == "true" and escalation_json(found)["drill"] is True
    assert "provoked by a drill" in slack_message(found)["text"]


@pytest.mark.parametrize(
    "component",
    [
        "agent:drill.0a1b2c3d.real",
        "agent:unknown",
        "node:drill-0a1b2c3d-a",
        "node:unknown",
        "partition:a,drill-0a1b2c3d-a",
        "kind:Real",
        "drill:node-failure",
        "fleet",
    ],
)
def test_no_other_alert_has_it_whatever_its_name(component):
    assert label(opened(component)) is None


def test_the_end_of_an_alert_has_the_label_although_its_shadow_is_deleted():
    assert label(published(resolved(opened("agent:shadow"), 2, ""), agents={})) == "true"


@pytest.mark.parametrize(("kind", "expected"), [(SHADOW_KIND, True), ("Real", None)])
def test_a_failure_that_is_escalated_after_its_shadows_deletion_has_the_label(kind, expected):
    received = RecoveryStep(
        name=RECEIVED, state=StepState.DONE, began_at=1, detail={"context": {"kind": kind}}
    )
    result = RecoveryResult(
        failure_id="f", type=FailureType.STATE_CORRUPTION, severity=Severity.CRITICAL,
        component="agent:deleted", started_at=1, steps=[received],
    )  # fmt: skip
    escalator = Escalator(Mock(), Mock(route={}.get, escalation={}.get), [], "h")
    escalator._put = put = Mock()
    escalator.open(Mock(result=result), "corrupt")
    assert put.call_args.args[1].drill is expected


def test_the_metric_counts_them_apart():
    def samples(*components):
        found = alerts_metric(firing(map(opened, components))).samples
        return [(labels, n) for _, labels, n in found if labels["alert"] == "AgentFailing"]

    real = {"alert": "AgentFailing"}
    assert samples("agent:unknown") == [(real, 1)]
    assert samples("agent:shadow") == [(real, 0), (real | {"drill": "true"}, 1)]
    assert samples("agent:shadow", "node:a", "fleet") == [(real, 1), (real | {"drill": "true"}, 2)]
