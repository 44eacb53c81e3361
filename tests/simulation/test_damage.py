"""Damage is found and repaired although its agent is on no node; see `damage_cases`."""

import subprocess
import sys
from pathlib import Path

import pytest

USUAL = (
    "lives cut",
    "lives ended",
    "index due",
    "states DATA_INCONSISTENCY",
    "sweep_across_restarts",
)
FURTHER = (
    *(f"lives {how}" for how in ("lost", "wrong")),
    *(f"index {what}" for what in ("sleeper", "page", "pages", "lists", "root")),
    "life_without_a_detector asleep cut",
    "life_without_a_detector timed lost",
    "life_without_a_compactor",
    "life_whose_events_are_deleted",
    "overwritten_while_all_run",
    "message_that_has_woken_no_agent",
    "lives_of_deleted_and_reused_ids",
    "route",
    "states STATE_CORRUPTION",
    "states STATE_CORRUPTION none",
    "states_that_nothing_proves",
    "samples",
)


@pytest.mark.parametrize(
    "case", [*USUAL, *(pytest.param(each, marks=pytest.mark.long) for each in FURTHER)]
)
@pytest.mark.simulated_fleet
def test_the_audit_finds_it_and_every_agent_continues(case):
    command = [sys.executable, "-m", "tests.simulation.damage_cases", *case.split()]
    root = Path(__file__).parents[2]
    run = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
