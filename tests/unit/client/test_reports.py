"""What `report_failure` and `clear_failure` write, and what they leave out."""

from unittest import mock
from uuid import uuid4

import pytest

from headwater.errors import AgentNotFound, ConfigError, SessionClosed
from headwater.fleet.failures.reports import ReportTable, cleared
from headwater.testing import Harness


def create(hw, agent_id):
    with hw.agent(agent_id) as agent, agent.change() as state:
        state.step += 1


@pytest.fixture
def harness():
    with Harness() as made:
        create(made.hw, "a")
        create(made.hw, "b")
        yield made


def test_a_repetition_writes_nothing_in_any_connection(harness):
    first = harness.hw.report_failure("a", "repeats", "first")
    assert harness.hw.report_failure("a", "repeats", "second", strategy="other") == first
    assert harness._own.report_failure("a", "repeats", "third") == first
    assert len(harness._cluster.report_records) == 1
    assert harness.failures[0].description == "first"


def test_each_agent_subject_and_key_is_a_failure_of_its_own(harness):
    keys = None, "k", 7, uuid4(), "x" * 1_000_000, "\ud83d"
    for agent_id, subject in ("a", "s"), ("b", "s"), ("a", "sk"):
        for key in keys * 2:
            harness.hw.report_failure(agent_id, subject, "", key=key)
    assert len(harness._cluster.report_records) == len(harness.failures) == 3 * len(keys)


def test_clearing_ends_all_keys_of_one_subject_and_agent(harness):
    for agent_id, subject, key in ("a", "s", 1), ("a", "s", 2), ("a", "t", 1), ("b", "s", 1):
        harness.hw.report_failure(agent_id, subject, "", key=key)
    assert harness._own.clear_failure("a", "s")
    assert [each.resolved for each in harness.failures] == [True, True, False, False]
    assert not harness.hw.clear_failure("a", "s")
    assert not harness.hw.clear_failure("unknown", "s")
    assert len(harness._cluster.report_records) == 6


def test_the_same_key_after_clearing_is_a_new_failure(harness):
    for _ in range(3):
        harness.hw.report_failure("a", "s", "", key="k")
        harness.hw.clear_failure("a", "s")
    assert len(harness.failures) == 3


def test_a_report_does_not_count_for_a_new_agent_with_the_id(harness):
    first = harness.hw.report_failure("a", "s", "")
    harness.hw.delete("a")
    with pytest.raises(AgentNotFound, match="was deleted"):
        harness.hw.report_failure("a", "s", "")
    create(harness.hw, "a")
    assert harness.hw.report_failure("a", "s", "") != first
    second = harness.failures[-1].failure_id
    harness.hw.delete("a")
    create(harness.hw, "a")  # between two reports
    assert harness.hw.report_failure("a", "s", "") not in (first, second)
    harness.hw.delete("a")
    assert harness.hw.clear_failure("a", "s")


def test_repetitions_do_not_read_the_agent_again(harness):
    harness.hw.report_failure("a", "s", "")
    create(harness.hw, "a")
    with mock.patch("headwater.client.reports.read_head_and_life", side_effect=AssertionError):
        harness.hw.report_failure("a", "s", "")


def test_a_description_is_cut_and_can_be_encoded(harness):
    harness.hw.report_failure("a", "s", "\ud83d" + "x" * 2_000_000)
    assert harness.failures[0].description == "\\ud83d" + "x" * 993 + "…"


@pytest.mark.parametrize(
    ("wrong", "error", "text"),
    [
        ({"agent_id": "unknown"}, AgentNotFound, "not in the log"),
        ({"agent_id": ""}, ConfigError, "agent id"),
        ({"subject": ""}, ConfigError, "subject must have 1 to 200 characters"),
        ({"subject": "s" * 201}, ConfigError, "not 201"),
        ({"subject": "\ud83d"}, ConfigError, "not valid Unicode"),
        ({"description": None}, ConfigError, "description must be a string"),
        ({"key": {"role": "user"}}, ConfigError, "key must be a string.*not a dict"),
        ({"key": True}, ConfigError, "not a bool"),
        ({"strategy": object}, ConfigError, "strategy must be a string"),
    ],
)
def test_wrong_arguments_write_nothing(harness, wrong, error, text):
    with pytest.raises(error, match=text):
        harness.hw.report_failure(**{"agent_id": "a", "subject": "s", "description": ""} | wrong)
    assert harness.failures == []


def test_a_closed_connection_reports_nothing(harness):
    harness.hw.close()
    with pytest.raises(SessionClosed):
        harness.hw.report_failure("a", "s", "")


def test_a_late_repetition_does_not_open_a_cleared_report(harness):
    harness.hw.report_failure("a", "s", "")
    (report,), table = harness.failures, ReportTable()
    for record in report, cleared(report, 1), report:
        table.take(record)
    assert table.open(report.component, "s") == []


def test_an_id_is_not_used_again_after_the_topic_has_dropped_its_report():
    assert ReportTable().new_id("mark", 0) != ReportTable().new_id("mark", 30 * 86_400_000)
