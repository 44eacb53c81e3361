"""No terminal answer rests on a read from an isolated broker; the cases are in `isolated_cases`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

OF_A_LIFE = "call result async status watch wake cancel stop"
READS = "send get recover many inbox at fork checkpoint checkpoints policy snapshots repair"


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("before", "calls"),
    [
        ("missing", f"{OF_A_LIFE} {READS}"),
        ("done", f"{OF_A_LIFE} start"),
        ("failed", "call result status watch"),
    ],
)
@pytest.mark.simulated_fleet
def test_a_terminal_answer_is_confirmed(before, calls):
    run_cases([f"{before}:{call}" for call in calls.split()])


@pytest.mark.parametrize("seed", ["1", "4"])
@pytest.mark.simulated_fleet
def test_an_old_state_beside_a_new_route_is_not_reported_as_a_stop(seed):
    """With seed 4, the route of the ended agent is on a broker that is not isolated."""
    run_cases(["started:ended"], SEED=seed)


def run_cases(named, **variables):
    command = [sys.executable, "-m", "tests.simulation.isolated_cases", *named]
    root, env = Path(__file__).parents[2], os.environ | variables
    run = subprocess.run(command, cwd=root, env=env, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
