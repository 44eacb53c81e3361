"""Users' own detectors on a real broker: from a report to its recovery, or to a person."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner

import headwater
from consumers.retention.erasure_traces import redact_audit
from consumers.strategies.alerts.notifiers import alert, escalation_json, slack_message
from consumers.strategies.app import built_in
from headwater.cli import cli
from headwater.concurrency.clock import wall_ms
from headwater.encryption.keys import new_key
from headwater.fleet.clients import FleetProducer
from headwater.fleet.failures.audit import read_audit
from headwater.fleet.failures.incidents import read_incidents
from headwater.fleet.failures.reports import report_mark
from headwater.kafka.encryption.data_keys import rotate_keys
from tests.support.clusters import fresh_config
from tests.support.console import fetch, serving
from tests.support.healing import healing
from tests.support.processes import environment, eventually, programs
from tests.support.sessions import append

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(240)]

EXAMPLE = Path(__file__).parents[2] / "examples/plugin"
MARKUP = "<b>[red]\x1b[2J{0}%s"


@pytest.fixture
def config(headwater_kafka):
    return fresh_config(headwater_kafka, partitions=1, profile="default")


def create(hw, agent_id="a"):
    with hw.agent(agent_id) as agent:
        append(agent, "one")


def run(config, *words):
    result = CliRunner().invoke(cli, words, env=environment(config))
    assert result.exit_code == 0, result.output
    return result.stdout


def await_incident(config, failure_id, status):
    def found():
        matching = (each for each in read_incidents(config) if each.failure_id == failure_id)
        return [each for each in matching if each.status == status]

    eventually(lambda: bool(found()), 60, f"the failure is {status}")
    return found()[0]


def test_the_example_goes_from_a_stuck_agent_to_its_recovery(config, tmp_path):
    with programs(config, tmp_path) as started, headwater.connect(config) as hw:
        started.start("healer", "headwater", ["heal", str(EXAMPLE / "repeats.py")])
        started.start("detector", "headwater", ["detect"])
        node = ["node", "run", str(EXAMPLE / "searcher.py"), "--no-supervise"]
        started.start("node", "headwater", [*node, "--data-dir", str(tmp_path)])
        hw.start("s-1", kind="Searcher")
        detector = [sys.executable, EXAMPLE / "repeats.py", "s-1"]
        subprocess.run(detector, env=environment(config), check=True, timeout=120)
        assert hw.result("s-1", timeout=10) == "found it"
        (reported,) = (each for each in read_incidents(config) if each.type == "REPORTED")
        incident = await_incident(config, reported.failure_id, "SUCCEEDED")
    assert (incident.outcome.strategy, incident.cleared, incident.escalation) == (
        "nudge",
        True,
        None,
    )
    shown = json.loads(run(config, "incident", incident.failure_id, "--json"))
    actions = [each["action"] for each in shown["timeline"]]
    assert actions[:4] == ["first.symptom", "failure.detected", "recovery.begun", "step.begun"]
    assert sorted(actions[4:]) == ["failure.resolved", "recovery.finished", "step.done"]


def test_a_report_reaches_a_person_as_text_and_ends_when_it_is_cleared(config):
    with headwater.connect(config) as hw, healing(config, *built_in()):
        create(hw)
        failure_id = hw.report_failure("a", "repeats", MARKUP, strategy="nudge")
        escalation = await_incident(config, failure_id, "ESCALATED").escalation
        assert "no strategy of yours called 'nudge'" in escalation.message
        shown = [
            run(config, "failures", "--long", "--type", "reported"),
            run(config, "incident", failure_id),
            run(config, "audit", "--agent", "a"),
            slack_message(escalation)["text"],
        ]
        with serving(config) as console:
            for path in "incidents", f"incidents/{failure_id}", "agents/a":
                shown.append(page := fetch(f"{console}/{path}").text)
                assert "<b>[red]" not in page
        for text in shown:
            assert "agent a, repeats: " in text and "[red]" in text and "\x1b" not in text
            assert "inconsisten" not in text.lower()
        assert alert(escalation, datetime.now(UTC))["labels"]["type"] == "REPORTED"
        assert escalation_json(escalation)["type"] == "REPORTED"

        with headwater.connect(config) as other:
            assert other.clear_failure("a", "repeats")
        assert not await_incident(config, failure_id, "SKIPPED").open
        assert hw.report_failure("a", "repeats", "again") != failure_id
    erased = (redact_audit({"a": wall_ms()}, each.encode()) for each in read_audit(config))
    assert not any(b"repeats" in each for each in erased)


def test_a_person_ends_all_reports_of_a_subject(config):
    with headwater.connect(config) as hw, healing(config):
        create(hw)
        first, waiting = (hw.report_failure("a", "repeats", "", key=key) for key in (1, 2))
        other = hw.report_failure("a", "cost", "")
        await_incident(config, other, "ESCALATED")
        run(config, "resolve", first, "--yes")
        assert not await_incident(config, first, "SKIPPED").open
        await_incident(config, waiting, "CLEARED")
        assert [each.failure_id for each in read_incidents(config) if each.open] == [other]
        await_incident(config, hw.report_failure("a", "repeats", "", key=1), "ESCALATED")


def test_processes_that_report_at_once_agree_and_repetitions_write_nothing(config):
    with headwater.connect(config) as one, headwater.connect(config) as two:
        create(one)
        assert not two.clear_failure("a", "s")  # before the fleet's topics exist
        with ThreadPoolExecutor(4) as pool:
            (failure_id,) = set(
                pool.map(lambda hw: hw.report_failure("a", "s", ""), [one, two] * 2)
            )
        audited = len(list(read_audit(config)))
        assert {hw.report_failure("a", "s", "") for hw in [one, two] * 20} == {failure_id}
        assert len(list(read_audit(config))) == audited

        sender = FleetProducer(config)
        sender.put("recovery", failure_id, None, by="report:a")  # as an erasure does
        sender.close()
        assert not one.clear_failure("a", "s")


def test_under_encryption_an_id_confirms_no_guess_and_survives_a_rotation(headwater_kafka):
    config = fresh_config(headwater_kafka, partitions=1, encryption_key=new_key())
    with headwater.connect(config) as hw:
        create(hw)
        failure_id = hw.report_failure("a", "s", "", key="secret")
    rotate_keys(config)
    with headwater.connect(config) as hw:
        assert hw.report_failure("a", "s", "", key="secret") == failure_id
    (incident,) = read_incidents(config)
    assert incident.failure.context["mark"] != report_mark(b"", "a", 0, "s", "secret")
