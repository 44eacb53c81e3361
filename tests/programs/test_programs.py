"""Generated programs keep their accounts right on a Harness, and the search finds known defects."""

import sys
from dataclasses import replace

import pytest

from tests.programs import language
from tests.programs.__main__ import report
from tests.programs.drawing import draw, shrink
from tests.programs.functions.drawing import OUTAGE, draw_correct, draw_function
from tests.programs.language import Call, Case, Error, Function, Parallel, Pay, Program, Saga, Try
from tests.programs.mutations import OF_FUNCTIONS, OF_PROGRAMS
from tests.programs.on_harness import run
from tests.support.processes import run_while_it_prints

BATCH = 50
FUNCTIONS = 800_000
"""The first seed of functions."""


@pytest.mark.parametrize("first", range(1, 301, BATCH))
def test_the_accounts_stay_right(first):
    for seed in range(first, first + BATCH):
        assert run(draw(seed))[0] is None, f"Seed {seed}, shrunk: {report(draw(seed))}"


@pytest.mark.parametrize("first", [FUNCTIONS, FUNCTIONS + BATCH])
def test_a_function_keeps_its_accounts(first):
    for seed in range(first, first + BATCH):
        case = draw_function(seed, "inline")
        assert run(case)[0] is None, f"Seed {seed}, shrunk: {report(case)}"


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(1_017_069, id="a deploy changes which task draws its UUID first"),
        pytest.param(1_018_250, id="a restore to a call in flight is undone"),
        pytest.param(1_101_648, id="a saga fails directly after another has completed"),
        pytest.param(1_106_792, id="a deploy inserts a call while an idempotent undo fails"),
        pytest.param(1_119_510, id="a finally block precedes recorded undo calls"),
        pytest.param(1_200_379, id="a child is cancelled after its last attempt"),
        pytest.param(1_202_408, id="one task gets Cancelled before another raises its refusal"),
        pytest.param(1_312_495, id="a handler comes to the number of a skipped wait"),
        pytest.param(1_402_433, id="a parent cancels its child during the child's back-off"),
        pytest.param(1_714_291, id="a handler draws a value after a restore"),
        pytest.param(2_100_890, id="a completed saga has a raise that did not run"),
        pytest.param(2_200_645, id="a deploy inserts a saga before a restored turn's later call"),
        pytest.param(2_423_263, id="a crash takes a turn back to the wait before a new call"),
    ],
)
def test_a_function_that_was_once_wrong_keeps_its_accounts(seed):
    case = draw_correct(seed, "inline")
    errors = tuple(each for each in case.errors if each.times < OUTAGE)
    case = replace(case, program=replace(case.program, permits=0), errors=errors)
    assert run(case)[0] is None, report(case)


def test_a_restore_into_an_ended_turn_tells_the_methods_of_two_objects_apart():
    read = Try((Call("model", how="query"),), handler=(Call("pay3"),), catches="finally")
    tasks = (Call("pay1", refusals=1),), (Call("pay2"), read)
    function = Function((Parallel(tasks, by="group"),), is_async=True, spelling="methods")
    case = Case(function, script=(language.Act("restore", amount=0.85),))
    assert run(case)[0] is None, report(case)


@pytest.mark.slow
@pytest.mark.timeout(60)
def test_a_leftover_task_that_waits_for_skipped_records_lets_its_agent_pause():
    case = draw_function(14004146, spelling=None)
    error, story = run(case)
    assert error is None, report(case)
    assert "trip is paused, so its deploy is rolled back" in story


def test_a_line_after_a_swallowed_cancellation_takes_no_value_of_a_skipped_line():
    case = draw_function(14201366, spelling=None)
    assert run(case)[0] is None, report(case)


def test_a_start_without_a_result_pauses_a_payment_with_a_redrawn_uuid():
    restores = language.Act("restore", amount=1.0), language.Act("restore", amount=0.86)
    error, story = run(Case(Function((Call("pay1", how="idempotent"),), turns=2), script=restores))
    assert error is None
    assert "trip is paused after its restore, and is abandoned" in story
    assert sum("0/pay1 -> " in line for line in story) == 1


def test_a_renamed_payment_without_a_result_pauses_until_its_deploy_is_rolled_back():
    function = Function((Call("pay1", how="idempotent", change="rename"), Call("pay3")))
    error, story = run(Case(function, kills=(2,), strikes=(language.Act("deploy", amount=3),)))
    assert error is None
    assert "trip is paused, so its deploy is rolled back" in story
    assert "pay3 -> " in story[-1]


def test_other_arguments_pause_a_keyed_call_beside_a_task_with_a_uuid():
    tasks = (Call("pay1", has_key=True, change="arguments"),), (Call("pay2", how="idempotent"),)
    deploy = language.Act("deploy", amount=5)
    function = Function((Parallel(tasks),), is_async=True)
    error, story = run(Case(function, (Error("pay1"),), strikes=(deploy,)))
    assert error is None
    assert "trip is paused, so its deploy is rolled back" in story


def test_a_task_group_does_not_interrupt_an_overdue_booking():
    tasks = (Call("pay1", how="idempotent"),), (Call("pay2", refusals=1),)
    function = Function((Saga((Parallel(tasks, by="group"),)),), is_async=True)
    case = Case(function, (Error("pay1", True, OUTAGE),), script=(language.Act("cancel"),))
    assert run(case)[0] is None, report(case)


@pytest.mark.parametrize("permits", [1, 2])
def test_a_task_that_gets_its_permit_sooner_in_a_replay_does_not_diverge(permits):
    a, b, c, d, e, f = (Call(f"pay{number}") for number in range(6))
    tasks = (Saga((Call("refused", refusals=9),)),), (b, c), (d, e, f)
    function = Function((Saga((a, Parallel(tasks))),), is_async=True, permits=permits)
    assert run(case := Case(function, (Error("refund_pay2"),)))[0] is None, report(case)


def test_a_case_shrinks_to_what_its_failure_needs_and_prints_as_python():
    def fails(case):
        return case.errors and any(getattr(s, "name", "") == "pay3" for s in case.program.body)

    case = next(filter(fails, map(draw, range(100))))
    assert eval(repr(case), vars(language)) == case
    small = shrink(case, fails)
    assert small == Case(Program((Pay("pay3"),)), (Error(small.errors[0].name),))


@pytest.mark.parametrize(
    "mutation",
    [
        pytest.param(each, id=each.name, marks=[pytest.mark.long] * (number > 0))
        for number, each in enumerate(OF_PROGRAMS)
    ],
)
def test_a_defect_that_is_put_back_is_found(mutation):
    command = [sys.executable, "-m", "tests.support.mutated", mutation.name, "tests.programs"]
    command += ["--functions", "--spelling=inline"] * (is_function := mutation in OF_FUNCTIONS)
    for seed, count in ((mutation.found_by, 1), (FUNCTIONS if is_function else 1, mutation.seeds)):
        if (search := run_while_it_prints([*command, str(seed), "--count", str(count)])).returncode:
            break
    assert "WrongAccounts" in search.stdout, search.stdout + search.stderr
