"""Each spelling of a function leaves the same books."""

from dataclasses import replace
from functools import cache

import pytest

from tests.programs.functions.drawing import draw_correct
from tests.programs.functions.examples import EXAMPLES
from tests.programs.functions.spellings import SPELLINGS, spelled
from tests.programs.language import Call, Parallel, parts_of
from tests.programs.on_harness import play

SEEDS = range(800_000, 800_016)


def books_of(case):
    """Each agent's postings in their order. The case must satisfy the judge."""
    error, bank = play(case)
    assert error is None, "\n  ".join([repr(case), *bank.story[-40:], repr(error)])
    return {
        name: [each.request.site for each in account.postings()]
        for name, account in bank.accounts.items()
    }


def comparable(case):
    """The case without the faults whose place depends on its spelling. Crash points and versions
    count writes, and any act may find parallel tasks at other calls.
    """
    if any(parts_of(case, Parallel)):
        return replace(case, kills=(), script=(), strikes=())
    script = (each for each in case.script if not each.goes_back)
    return replace(case, kills=(), script=tuple(script))


@cache
def defined_books(case):
    """Parallel tasks have no order, and a refusal may stop the others at any call."""
    books, tasks = books_of(case), tuple(parts_of(case, Parallel))
    if any(each.refusals for each in parts_of(tasks, Call)):
        return None
    return {name: sorted(sites) for name, sites in books.items()} if tasks else books


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_drawn_cases_leave_the_books_of_their_inline_spelling(spelling):
    for seed in SEEDS:
        case = draw_correct(seed, spelling)
        if (calm := comparable(case)) != case:
            books_of(case)
        assert defined_books(calm) == defined_books(spelled(calm, "inline")), f"Seed {seed}: {calm}"


@pytest.mark.parametrize("spelling", SPELLINGS)
@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_leaves_its_books(name, spelling):
    example = EXAMPLES[name]
    books = books_of(spelled(example.case, spelling))
    assert books == {"trip": [f"0/{each}" for each in example.postings]}


def test_a_seed_has_the_same_program_in_each_spelling():
    cases = [draw_correct(seed) for seed in SEEDS]
    assert {each.program.spelling for each in cases} == set(SPELLINGS)
    assert [spelled(each, "inline") for each in cases] == [
        draw_correct(seed, "inline") for seed in SEEDS
    ]
