"""Random faults in virtual time: promises hold, seeds can be replayed, and defects are found."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

from tests.simulation.mutations import MUTATIONS, Mutation
from tests.support.processes import run_while_it_prints

ROOT = Path(__file__).parents[2]
ALL_SEEDS = 100 if os.environ.get("HEADWATER_TEST_ALL") else None
QUICK = frozenset({"end-taken-for-start"})
"""Mutations that each run of the tests puts back; the others take longer."""

pytestmark = pytest.mark.timeout(900)


def simulate(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run ``./dev simulate``: it replaces clocks and threads, which tests need themselves."""
    command = [sys.executable, "-m", "tests.simulation", *arguments]
    return run_while_it_prints(command)


@pytest.mark.parametrize(
    ("mode", "quick_seeds"),
    [
        pytest.param((), 3, id="mixed"),
        pytest.param(("--backlog",), 3, id="backlog", marks=pytest.mark.simulated_fleet),
        pytest.param(("--silence",), 3, id="silence", marks=pytest.mark.simulated_fleet),
        pytest.param(("--loops",), 2, id="loops", marks=pytest.mark.simulated_fleet),
        pytest.param(("--controls",), 3, id="controls", marks=pytest.mark.long),
    ],
)
def test_all_promises_hold_whatever_fails(mode: tuple[str, ...], quick_seeds: int) -> None:
    seeds = ALL_SEEDS or quick_seeds
    run = simulate("1", "--count", str(seeds), "--keep-going", *mode)
    assert run.returncode == 0, run.stdout + run.stderr
    assert run.stderr.splitlines()[-1].startswith(f"{seeds} seeds")


@pytest.mark.parametrize(
    "cases",
    [
        pytest.param(
            "redeliveries redelivery_of_an_old_plain_message_by_a_caller_that_dies "
            "redelivery_that_takes_the_run_of_a_later_message alerts_that_a_person_ends "
            "expiries unread_message_restarts_the_keep_time idle_agents "
            "stalled_deletion_spares_a_successors_child batch_leaves_only_those_that_have_to_stay "
            "deletion_that_is_reported_late_spares_a_successor",
            id="each kind",
        ),
        pytest.param("expiries_at_every_point", marks=pytest.mark.long),
        pytest.param("killed_batch_is_completed_within_the_keep_time", marks=pytest.mark.long),
        pytest.param("child_that_has_used_up_its_attempts", marks=pytest.mark.long),
        pytest.param("agent_that_is_done_by_its_status_alone", marks=pytest.mark.long),
    ],
)
@pytest.mark.simulated_fleet
def test_a_finished_agent_loses_no_message(cases: str) -> None:
    command = [sys.executable, "-m", "tests.simulation.finished_cases", *cases.split()]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.long
def test_a_seed_always_gives_the_same_execution() -> None:
    def executions(*arguments: str) -> list[str]:
        return re.findall(r"Execution (\w+)", simulate(*arguments).stdout)

    alone = executions("7")
    assert len(alone) == 1
    # Whatever ran before it and beside it.
    assert alone[0] in executions("5", "--count", "3", "--verbose")


@pytest.mark.parametrize(
    "mutation",
    [
        pytest.param(each, id=name, marks=[] if name in QUICK else [pytest.mark.long])
        for name, each in MUTATIONS.items()
    ],
)
def test_a_defect_that_is_put_back_is_found(mutation: Mutation) -> None:
    options = ("--mutation", mutation.name, "--jobs", "1")
    run = simulate(str(mutation.found_by), *options)
    if run.returncode == 0:
        run = simulate("1", "--count", str(mutation.seeds), *options)
        for seed in re.findall(r"Replay it with: ./dev simulate (\d+)", run.stdout):
            advice = f"set found_by={seed} for the mutation {mutation.name!r}, to save the search"
            warnings.warn_explicit(advice, UserWarning, "tests/simulation", 0, module="mutations")
    assert run.returncode == 1, run.stdout + run.stderr
    assert "Replay it with: ./dev simulate" in run.stdout


def test_a_mutation_that_no_longer_applies_is_an_error() -> None:
    mutation = Mutation(name="gone", module="any", replace={"old": "new"}, seeds=1, only=())
    assert mutation.apply("the old text") == "the new text"
    for source in ("another text", "old and old"):
        with pytest.raises(ValueError, match="write the mutation anew"):
            mutation.apply(source)
