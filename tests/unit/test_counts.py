"""`./dev check` fails when a hand-made mechanism is added."""

import pytest

from tools.check_counts import allowed, counted, problems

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
    assert not counted({PATH: "time.sleep(1)\nself._on_end: Callable[[], None] = on_end"})


def test_an_entry_that_is_no_longer_needed_is_refused():
    (problem,) = problems(counted({PATH: ""}), allowed(f"[threads]\n1 {PATH}"))
    assert "has only 0 threads now" in problem
