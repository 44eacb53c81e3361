"""A life takes the short path, and that changes no outcome."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.simulated_fleet
def test_starts_and_results_need_no_routes():
    command, root = [sys.executable, "-m", "tests.simulation.path_cases"], Path(__file__).parents[2]
    run = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
