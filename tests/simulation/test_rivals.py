"""Writers that collide take turns; the cases are in `rival_cases`."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.timeout(300)
@pytest.mark.simulated_fleet
@pytest.mark.parametrize("case", ["send", "new", "call", "shared", "update", "limit"])
def test_no_writer_is_refused_or_starves_at_100_ms_a_request(case):
    command = [sys.executable, "-m", "tests.simulation.rival_cases", case, "20", "0.05"]
    root = Path(__file__).parents[2]
    run = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
