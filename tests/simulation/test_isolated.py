"""No terminal answer rests on a read from an isolated broker; the cases are in `isolated_cases`."""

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
    named = [f"{before}:{call}" for call in calls.split()]
    command = [sys.executable, "-m", "tests.simulation.isolated_cases", *named]
    root = Path(__file__).parents[2]
    run = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
