"""Strategies leave sleeping, queued and finished agents alone; the cases are in `resting_cases`."""

import subprocess
import sys
from pathlib import Path

import pytest

CASES = "node quarantine trial partition timeout timeouts exhaustion degradation"


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("moment", "cases"),
    [
        ("planned", "node quarantine timeout exhaustion"),
        pytest.param(
            "planned",
            "trial deleted strikes partition timeouts degradation",
            marks=pytest.mark.long,
        ),
        pytest.param("before", f"{CASES} confirmed", marks=pytest.mark.long),
        pytest.param("reported", CASES, marks=pytest.mark.long),
    ],
)
@pytest.mark.simulated_fleet
def test_a_recovery_succeeds_without_touching_agents_that_need_no_node(moment, cases):
    named = [f"{case}:{moment}" for case in cases.split()]
    command = [sys.executable, "-m", "tests.simulation.resting_cases", *named]
    root = Path(__file__).parents[2]
    run = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
