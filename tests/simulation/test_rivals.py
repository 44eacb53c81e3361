"""Writers that collide take turns; the cases are in `rival_cases`."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.timeout(300), pytest.mark.simulated_fleet]


@pytest.mark.parametrize("case", ["send", "new", "once", "call", "shared", "update", "limit"])
def test_no_writer_is_refused_or_starves_at_100_ms_a_request(case):
    check(case, "20", "0.05")


def test_short_lived_senders_do_not_starve_a_distant_one():
    check("distant", "9", "0.01", "3")


def check(*arguments):
    command = [sys.executable, "-m", "tests.simulation.rival_cases", *arguments]
    root = Path(__file__).parents[2]
    run = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
