"""An agent that kills its nodes is found soon, and alone; the case is in `crasher_case`."""

import json
import statistics
import subprocess
import sys
from pathlib import Path

import pytest

SEEDS = range(1, 13)
FEWEST_DEATHS = 4
"""One where it had completed steps, and three strikes."""


@pytest.mark.long
@pytest.mark.simulated_fleet
@pytest.mark.timeout(900)
def test_nodes_that_restart_at_once_die_a_few_times_and_no_bystander_is_quarantined():
    command = [sys.executable, "-m", "tests.simulation.crasher_case", *map(str, SEEDS)]
    root = Path(__file__).parents[2]
    run = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    costs = [json.loads(line) for line in run.stdout.splitlines()]
    assert [each["bystanders"] for each in costs] == [[]] * len(SEEDS), costs
    deaths = [each["deaths"] for each in costs]
    assert min(deaths) >= FEWEST_DEATHS, costs
    assert statistics.mean(deaths) < FEWEST_DEATHS + 2, costs
