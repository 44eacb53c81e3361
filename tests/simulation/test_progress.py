"""A source repeats no record and loses none; the cases are in `progress_cases`."""

import subprocess
import sys
from pathlib import Path

import pytest

USUAL = "deploy_with_a_waiting_record_and_a_forgotten_group kill_before_the_progress_is_stored"
FURTHER = (
    "queue_is_filled_in_the_order_of_the_records",
    "stalled_member member_that_stalls_after_the_start",
    "resets offsets_of_an_earlier_release renamed_kind_whose_group_is_forgotten",
    "lost_tails_with_equal_timestamps tail_that_is_lost_before_the_progress_is_stored",
    "tail_that_regrows_to_its_old_end backlog_is_checked_by_its_last_record",
    "member_that_is_expelled_during_each_assignment",
    "restore_while_the_group_is_ahead",
)


@pytest.mark.parametrize(
    "cases",
    [f"{USUAL} lost_tails", *(pytest.param(each, marks=pytest.mark.long) for each in FURTHER)],
)
@pytest.mark.simulated_fleet
def test_each_record_is_taken_once(cases):
    command = [sys.executable, "-m", "tests.simulation.progress_cases", *cases.split()]
    root = Path(__file__).parents[2]
    run = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
