"""The research example with the real `openai` SDK, against the mock model."""

import runpy

import pytest

import headwater
from examples.mock_server import mock_server, search_names
from headwater.testing import crash_at_every_point
from tests.support.processes import programs

QUESTION = "Where do the Danube, the Nile and the Rhine rise?"
DANUBE, RHINE = "The Danube rises in the Black Forest.", "The Rhine rises in the Swiss Alps."
CALLS = ["model 1", "call_Danube", "call_Nile", "call_Rhine", "model 5"]


def test_a_crash_at_any_point_repeats_at_most_the_call_in_progress(monkeypatch):
    calls, repeated = [], set()

    def model(messages):
        calls.append(f"model {len(messages)}")
        return search_names(messages)

    def use_tool(call):
        calls.append(call["id"])
        return real_tool(call)

    def scenario(harness):
        calls.clear()
        harness.start("rivers", kind="research", task=QUESTION)
        assert harness.result("rivers") == f"{DANUBE} Nothing found. {RHINE}"
        messages = harness.state("rivers").messages
        assert [each.get("tool_call_id") for each in messages] == [None, None, *CALLS[1:4], None]
        assert list(dict.fromkeys(calls)) == CALLS
        assert len(calls) <= len(CALLS) + 1
        repeated.update(call for call in calls if calls.count(call) > 1)

    with mock_server(model) as environment:
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        example = runpy.run_module("examples.research.agents")
        real_tool, example["use_tool"] = example["use_tool"], use_tool
        with example["llm"]:
            crash_at_every_point(scenario, example["research"])
    assert repeated == set(CALLS), "each call was interrupted in some run"


@pytest.mark.kafka
@pytest.mark.long
@pytest.mark.timeout(600)
def test_one_command_starts_everything_and_prints_the_answer(tmp_path):
    unset = "HEADWATER_BOOTSTRAP_SERVERS", "HEADWATER_NODE_ID", "OPENAI_API_KEY", "OPENAI_BASE_URL"
    with programs(headwater.Config(bootstrap_servers="unused", partitions=1), tmp_path) as run:
        example = run.start("all", "examples.research", [], **dict.fromkeys(unset, ""))
        example.await_status(0, 300)
        assert f"{DANUBE} {RHINE}" in example.log.read_text()
