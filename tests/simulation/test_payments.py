"""No automatic action interrupts a payment; the cases are in `payment_cases`."""

import subprocess
import sys
from pathlib import Path

import pytest

LONG = (
    "timeout:Parallel timeout:Declined timeouts:Plain",
    "exhaustion:Parallel slow_node:Plain",
    "partition:Plain short_partition:Parallel",
    "corruption:Parallel inconsistency:Plain deadline:Plain",
    "commanded:Plain drain:Parallel steal:Plain",
    "blocked:Parallel restart:Parallel restart:Blocking restart:Long failed_thread:Plain",
    " ".join(f"race:Hasty:{seed}" for seed in range(2, 10)),
)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "cases",
    [
        "timeout:Plain slow_provider:Plain person:Plain race:Hasty",
        *(pytest.param(each, marks=pytest.mark.long) for each in LONG),
    ],
)
@pytest.mark.simulated_fleet
def test_a_call_that_is_not_idempotent_finishes(cases):
    command = [sys.executable, "-m", "tests.simulation.payment_cases", *cases.split()]
    root = Path(__file__).parents[2]
    run = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
