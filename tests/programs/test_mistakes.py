"""Each mistake of the generator ends in right books, a stop, or an error that names a kept call."""

import pytest

from tests.programs.functions.drawing import draw_correct, draw_function
from tests.programs.functions.spellings import SPELLINGS, spelled
from tests.programs.language import (
    IDEMPOTENT,
    TARGETS,
    TIMER,
    VARYING,
    Act,
    Await,
    Belated,
    Call,
    Case,
    Error,
    Function,
    Look,
    Parallel,
    Saga,
    Try,
)
from tests.programs.on_harness import play

PAY, REFUSED, WAIT = Call("pay"), Call("refused", refusals=9), Await("sleep", days=2)
FIRST, SECOND = (Await(name, "ask", days=0, topic="approval") for name in ("first", "second"))


def case(*body, **faults):
    return Case(Function(body, is_async=True), **faults)


def with_lost_reply(**options):
    return case(Call("pay", IDEMPOTENT, **options), errors=(Error("pay", is_after=True),))


def late(*body, **faults):
    return case(Saga((Belated(body),)), **faults)


STOPPED = {
    "a key is a uuid4": with_lost_reply(varies="uuid4"),
    "a key varies": with_lost_reply(varies="counter"),
    "the key of a call with key= varies": with_lost_reply(varies="counter", has_key=True),
    "a published value varies": case(Look("look", "counter", publishes=True), WAIT, PAY),
    **{
        f"it reads {each}": case(Look("look", each), WAIT, PAY)
        for each in (*VARYING, TIMER)
        if each != "counter"
    },
    **{
        f"a call changes its {each}": case(Call("edit", alters=each), WAIT, PAY) for each in TARGETS
    },
}
FINISHED = {
    "undo lines follow a gather": late(Parallel(((PAY,), (REFUSED,)))),
    "undo lines follow a further call": late(PAY, REFUSED),
    "a saga in a handler has late undo lines": case(
        Try((Call("first", refusals=9),), handler=(Saga((Belated((PAY, REFUSED)),)),))
    ),
    "an undo line follows a wait": late(PAY, Await("sleep", days=30), script=(Act("cancel"),)),
    "an answer is repeated": case(FIRST, SECOND, PAY),
    "an answer comes late": case(Await("first", "ask", days=2, topic="approval"), SECOND, PAY),
}


@pytest.mark.parametrize(
    ("name", "spelling"),
    [
        pytest.param(name, each, marks=[pytest.mark.long] * (each != "inline"))
        for name in STOPPED | FINISHED
        for each in SPELLINGS
    ],
)
def test_a_mistake_does_no_silent_harm(name, spelling):
    error, bank = play(spelled((STOPPED | FINISHED)[name], spelling))
    assert error is None, "\n".join([*bank.story, repr(error)])
    assert bank.accounts["trip"].is_abandoned == (name in STOPPED)


def test_most_seeds_have_no_mistake():
    assert 10 < sum(draw_function(seed) != draw_correct(seed) for seed in range(100)) < 30
