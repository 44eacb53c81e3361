"""No lease is too long for a claim; the cases are in `lease_cases`."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.simulated_fleet

CALLS = ("opens", "steals", "opens_many", "stops", "cancels", "deletes", "restores", "rewrites")
SERVICES = ("compactor_cancels", "compactor_deletes", "strategies_move", "node_restarts")


@pytest.mark.parametrize("cases", [CALLS, SERVICES], ids=["calls", "services"])
def test_the_agent_of_a_dead_owner_with_the_longest_lease_is_claimed(cases):
    check(*cases)


def test_other_waits_end_at_their_timeout():
    check("short_timeout_is_exact", "live_owner_is_awaited_for_the_timeout")


def check(*cases):
    command = [sys.executable, "-m", "tests.simulation.lease_cases", *cases]
    root = Path(__file__).parents[2]
    run = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
