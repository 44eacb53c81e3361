"""Runs the cases of ``cancel_cases.py``. In each group, the compactor starts late or never."""

import subprocess
import sys
from pathlib import Path

import pytest

QUEUED_WORK = (
    "no_member_gets_what_another_frees",
    "nodes_that_read_routes_late_are_awaited",
    "a_live_node_that_does_not_confirm_is_not_passed_over",
    "a_step_is_not_called_if_its_constructor_outlasts_the_cancellation",
    "a_release_waits_for_the_claim_of_the_reclaimer",
    "children_that_are_spawned_meanwhile_never_begin",
    "a_step_that_cancels_itself_needs_no_compactor",
    "a_place_is_kept_until_its_call_returns_or_is_overdue",
    "a_deletion_holds_its_family",
    "a_later_life_is_neither_held_nor_cancelled",
)
DEAD_CALLERS = (
    "a_hold_outlasts_its_caller_and_the_nodes",
    "the_compactor_completes_a_list",
    "the_compactor_takes_a_large_list_from_a_stalled_caller",
    "no_worker_of_the_compactor_waits_for_a_caller",
    "a_list_without_its_first_part_is_void",
)


@pytest.mark.parametrize(
    "cases",
    [QUEUED_WORK, pytest.param(DEAD_CALLERS, marks=pytest.mark.long)],
    ids=["queued work", "dead callers"],
)
@pytest.mark.simulated_fleet
def test_a_cancellation_holds_all_members_first(cases):
    command, root = (
        [sys.executable, "-m", "tests.simulation.cancel_cases"],
        Path(__file__).parents[2],
    )
    run = subprocess.run([*command, *cases], cwd=root, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
