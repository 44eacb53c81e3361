"""`./dev check` fails when a crowded function or a hand-made mechanism is added."""

import ast

import pytest

from tools.check_counts import allowed, counted, decisions, problems

PATH = "src/headwater/new.py"


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("threading.Thread(target=print).start()", "threads"),
        ("Timer(1, print)", "threads"),
        ("while not done():\n    time.sleep(1)", "polling loops"),
        ("woken = asyncio.Event()", "bridges"),
        ("self.on_end: Callable[[], None] | None = None", "callbacks"),
        ("self.holds = lambda: True", "callbacks"),
    ],
)
def test_a_new_one_is_refused_until_it_is_listed(source, name):
    found = counted({PATH: source})
    (problem,) = problems(found, allowed(""))
    assert problem.startswith(f"{PATH}: has 1 {name}, and tools/counts.txt allows 0")
    assert not list(problems(found, allowed(f"[{name}]\n1 {PATH}  for this reason")))


def test_a_single_pause_and_a_constructors_argument_are_not_counted():
    assert not counted({PATH: "time.sleep(1)\nself._on_end: Callable[[], None] = on_end"}).total()


def test_an_entry_that_is_no_longer_needed_is_refused():
    (problem,) = problems(counted({PATH: ""}), allowed(f"[threads]\n1 {PATH}"))
    assert "has only 0 threads now" in problem


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ("if a: ...\nelif b: ...\nelse: ...", 2),
        ("a if b else c", 1),
        ("while a:\n    for b in c: ...", 2),
        ("async def f():\n    async for a in b: ...", 1),
        ("try: ...\nexcept A: ...\nexcept B: ...\nfinally: ...", 2),
        ("match a:\n    case 1: ...\n    case _: ...", 2),
        ("[a for b in c if d if e for a in b]", 4),
        ("a and b and c or d", 3),
        ("with a:\n    assert not b  # if c", 0),
    ],
)
def test_what_counts_as_a_decision(source, count):
    assert decisions(ast.parse(source)) == count


@pytest.mark.parametrize(
    ("count", "listed", "problem"),
    [
        (19, None, None),
        (20, None, "has 20 decisions in one function, and tools/counts.txt allows 19"),
        (20, 20, None),
        (21, 20, "has 21 decisions in one function, and tools/counts.txt allows 20"),
        (20, 21, "has only 20 decisions in one function now"),
        (19, 20, "no longer has 20 decisions"),
    ],
)
def test_a_function_with_20_decisions_is_listed_with_its_count(count, listed, problem):
    source = "class A:\n    async def f(self):\n" + "        if a: ...\n" * count
    text = "[decisions in one function]\n"
    if listed:
        text += f"{listed} {PATH}::A.f"
    found = [each.split(": ")[:2] for each in problems(counted({PATH: source}), allowed(text))]
    assert found == ([[f"{PATH}::A.f", problem]] if problem else [])
