"""Generated programs keep their accounts on simulated nodes, and a stop raises an alert."""

import os
import sys

import pytest

from tests.support.processes import run_while_it_prints

SEEDS = 60 if os.environ.get("HEADWATER_TEST_ALL") else 3

pytestmark = [pytest.mark.simulated_fleet, pytest.mark.timeout(900)]


def run(*arguments):
    done = run_while_it_prints([sys.executable, "-m", *arguments])
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def test_the_accounts_stay_right_whatever_fails():
    done = run("tests.simulation", "2", "--count", str(SEEDS), "--keep-going", "--programs")
    assert done.stderr.splitlines()[-1].startswith(f"{SEEDS} seeds")


def test_a_function_keeps_its_accounts_whatever_fails():
    seeds = min(SEEDS, 30)
    done = run("tests.simulation", "800000", "--count", str(seeds), "--keep-going", "--functions")
    assert done.stderr.splitlines()[-1].startswith(f"{seeds} seeds")


def test_an_alert_names_the_effect_after_a_second_stop_and_after_the_nodes_death():
    cases = "second_stop", "lost_report", "lost_after_timeout", "late_report", "two_effects"
    run("tests.simulation.stop_cases", *cases)


def test_a_drain_moves_its_agents_without_the_topics_of_commands():
    run("tests.simulation.stop_cases", "drain_without_replies", "drain_without_commands")


def test_a_drain_succeeds_if_its_last_records_are_stored():
    run("tests.simulation.stop_cases", "slow_disconnect", "lost_last_record")
