"""Which results fail a drill, and how reports are stored."""

from __future__ import annotations

from dataclasses import replace

import pytest

from headwater.cli.fleet.drill import DRILLS, ON_REAL_NODES
from headwater.config import PROFILES
from headwater.drill.faults import FAULTS
from headwater.drill.model import TYPES, DrillReport, DrillTargets, default_targets, judge
from headwater.drill.records import summary

GOOD = DrillReport(
    drill_id="d", kind="node-failure", shadow=True, node_id="n", agents=3, started_at=1,
    targets=DrillTargets(detect_ms=1000, recover_ms=2000), detected_ms=900.0, recovered_ms=1900.0,
    changes=40, failure_ids=("f",),
)  # fmt: skip


def test_a_drill_that_meets_every_target_passes() -> None:
    assert judge(GOOD) == ()
    assert GOOD.passed
    assert "detected after 900 ms, recovered after 1900 ms, of 40 changes none" in summary(GOOD)


@pytest.mark.parametrize(
    ("missed", "said"),
    [
        ({"detected_ms": None}, "no NODE_FAILURE was detected"),
        ({"detected_ms": 1001.0}, "detection took 1001 ms, more than 1000"),
        ({"recovered_ms": None}, "not every agent was at work again"),
        ({"recovered_ms": 2500.0}, "recovery took 2500 ms"),
        ({"lost": 2}, "2 acknowledged changes were lost"),
        ({"doubled": 1}, "1 changes were applied twice"),
    ],
)
def test_each_missed_target_is_a_problem(missed: dict[str, object], said: str) -> None:
    problems = judge(replace(GOOD, **missed))  # type: ignore[arg-type]
    assert len(problems) == 1
    assert said in problems[0]
    report = replace(GOOD, problems=problems)
    assert not report.passed
    assert said in summary(report)


def test_repeated_steps_do_not_fail_a_drill() -> None:
    """They are expected after a crash."""
    assert judge(replace(GOOD, repeated=5)) == ()


def test_reports_survive_json() -> None:
    """Other objects are not reports."""
    assert DrillReport.from_json(GOOD.to_json()) == GOOD
    assert DrillReport.from_json(GOOD.to_json() | {"of a newer release": 1}) == GOOD
    assert DrillReport.from_json({"kind": "node-failure"}) is None
    assert DrillReport.from_json(GOOD.to_json() | {"targets": None}) is None


@pytest.mark.parametrize("profile", PROFILES)
def test_every_drill_has_its_parts(profile: str) -> None:
    """A failure type, a fault, a command and targets, detection before recovery."""
    assert TYPES.keys() == FAULTS.keys() == DRILLS.keys()
    assert set(ON_REAL_NODES) <= set(TYPES)
    for kind in TYPES:
        targets = default_targets(kind, PROFILES[profile].lease_ms)
        assert 0 < targets.detect_ms < targets.recover_ms
