"""Parallel sagas keep their accounts, and their replays do not diverge."""

import pytest

from tests.programs.__main__ import report
from tests.programs.functions.drawing import draw_crowd
from tests.programs.language import Act, Await, Call, Case, Error, Function, Parallel, Saga, Try
from tests.programs.on_harness import run

A, B, C, D = (Call(f"pay{number}") for number in range(4))
NO, NEITHER = Call("refused", refusals=9), Call("declined", refusals=9)
WAIT, CANCEL = Await("sleep"), Act("cancel")


def saga(*body):
    return Saga(body)


def tasks(*branches, by="gather"):
    return Parallel(tuple(each if type(each) is tuple else (each,) for each in branches), by)


def function(*body, **options):
    return Function(body, is_async=True, **options)


def caught(statement, *handler):
    return Try((statement,), handler)


REMOVED, REPEATED = Call("model", how="query", change="remove"), Call("pay", how="idempotent")
CASES = {
    "a saga completes in a task that its group has cancelled": Case(
        function(caught(tasks((A, saga(REMOVED)), NO, by="group")), WAIT),
        script=(Act("deploy"), CANCEL),
    ),
    "a saga fails while an inner one waits for a permit": Case(
        function(caught(saga(tasks(saga(A, B), NO, C))), WAIT, permits=1)
    ),
    "a queued task's finally block precedes the undo calls": Case(
        function(saga(tasks(saga(NO), saga(Try((A, B), (C,), "finally")), D)), permits=1)
    ),
    "a refusal leaves its saga before a sibling gets Cancelled": Case(
        function(saga(caught(tasks(saga(saga(NO)), saga(A)), B))),
        errors=(Error(A.name, is_after=True),),
        kills=(19,),
        script=(CANCEL,),
    ),
    "a task's handler books while the outer saga fails": Case(
        function(caught(saga(tasks(caught(saga(NO), A), NEITHER))), WAIT)
    ),
    "a saga waits for a call that shares its permit": Case(
        function(
            caught(tasks(saga(tasks(NO, REPEATED)), by="group"), A), permits=1, limits="tasks"
        ),
        errors=(Error(REPEATED.name),),
    ),
    "a fork's handler needs the permit for which a task with a recorded call queues": Case(
        function(
            caught(tasks(NO, A, Call("pay", how="unchecked")), B), permits=1, limits="all calls"
        ),
        kills=(10,),
        script=(Act("fork with later effects", amount=0.2), CANCEL),
    ),
    "a fork stops for one unknown effect before the check of another": Case(
        function(
            tasks(
                (Call("first", ticks=5), Call("pay", how="unchecked", ticks=25), A, B, C, D),
                (Call("slow", ticks=25), Call("checked")),
            )
        ),
        script=(Act("fork", amount=0.68),),
    ),
    "a deploy edits a booking between its result and its undo line": Case(
        function(saga(tasks(Call("pay", how="idempotent", change="arguments"), NO))),
        kills=(8,),
        strikes=(Act("deploy", amount=5),),
    ),
    "a task enters an inner limit while a replayed one lacks the outer permit": Case(
        function(
            tasks(saga(Call("model", how="query", ticks=25), saga()), saga(saga(A))),
            permits=1,
            limits="tasks",
            limits_sagas=True,
        ),
        strikes=(Act("cancel", amount=2),),
    ),
    "a deploy changes the order in which two sagas begin": Case(
        function(tasks((REMOVED, saga(A, B)), saga(C, D))),
        errors=(Error(f"refund_{A.name}"),),
        strikes=(Act("deploy", amount=16), Act("cancel", amount=10)),
    ),
}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_a_case_that_was_once_wrong_keeps_its_accounts(case):
    assert run(case)[0] is None, report(case)


def test_drawn_cases_keep_their_accounts():
    for seed in range(30):
        case = draw_crowd(seed, "inline")
        assert run(case)[0] is None, f"Seed {seed}, shrunk: {report(case)}"
