"""The table of a life holds on a Harness and on nodes, and the two behave alike."""

import json
import os
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

from headwater.fleet.routes.status import STATUSES, LifeStatus
from headwater.log.lifecycle.rules import RULES, LifeEvent, Reaction, Situation
from tests.rules import cases, cells, sequences
from tests.rules.stages import on_harness

ROOT = Path(__file__).parents[2]
FIRST, _, LAST = os.environ.get("HEADWATER_RULES_SEEDS", "3-20").partition("-")

pytestmark = pytest.mark.timeout(800)


def on_nodes(module, *names):
    """The answers of scripts, by name. The simulator needs a process of its own."""
    command = [sys.executable, "-m", "tests.rules", module, *map(str, names)]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    ends = [json.loads(line) for line in run.stdout.splitlines()]
    assert len(ends) == len(names), run.stderr
    problems = [f"{each['name']}: {each['problem']}" for each in ends if each["problem"]]
    assert not problems, "\n".join(problems)
    return {each["name"]: each["answer"] for each in ends}


def test_every_cell_is_decided():
    assert RULES.keys() == set(product(Situation, LifeEvent))
    assert set(RULES.values()) == set(Reaction)
    assert STATUSES.keys() == set(Situation) - {Situation.ABSENT}
    assert set(STATUSES.values()) == set(LifeStatus)


def test_the_manual_has_the_table():
    found, events = {}, []
    for line in (ROOT / "docs/statuses.md").read_text().splitlines():
        first, *others = (each.strip(" `").replace(" ", "_") for each in line.strip("|").split("|"))
        if first == "situation" or not others:
            events = others
        elif events and first != "---":
            row = dict(zip(events, others, strict=True))
            for situation, event in product(map(Situation, first.split(",_")), row):
                assert (situation, event) not in found
                found[situation, event] = row[event]
    assert {cell: found.get(cell) for cell in RULES} == RULES
    assert {each: found[each, "status"].replace("_", " ") for each in STATUSES} == STATUSES


def test_the_manuals_diagram_has_every_status():
    diagram = (ROOT / "docs/statuses.svg").read_text()
    assert [each for each in LifeStatus if f">{each}</text>" not in diagram] == []


@pytest.mark.parametrize("event", LifeEvent)
def test_each_cell_holds_on_a_harness(event):
    assert len(on_harness(cells.script(event))) == len(Situation) - len(cells.ONLY_ON_NODES)


@pytest.mark.simulated_fleet
def test_each_cell_holds_on_nodes():
    together = ",".join(each for each in LifeEvent if each is not LifeEvent.NODE_DEATH)
    visited = on_nodes("cells", together, LifeEvent.NODE_DEATH).values()
    assert sum(map(len, visited)) == len(RULES)


@pytest.mark.parametrize("name", cases.CASES)
def test_a_case_of_the_manual_on_a_harness(name):
    on_harness(cases.script(name))


@pytest.mark.simulated_fleet
def test_the_cases_of_the_manual_on_nodes():
    assert on_nodes("cases", *cases.CASES).keys() == cases.CASES.keys()


def batches():
    yield pytest.param([1, 2], id="1")
    seeds = range(int(FIRST), int(LAST or FIRST) + 1)
    for at in range(0, len(seeds), 10):
        yield pytest.param(seeds[at : at + 10], id=f"from-{seeds[at]}", marks=pytest.mark.long)


@pytest.mark.parametrize("seeds", list(batches()))
@pytest.mark.simulated_fleet
def test_random_events_have_the_same_consequences_on_a_harness_and_on_nodes(seeds):
    differences = []
    for seed, real in on_nodes("sequences", *seeds).items():
        differences += first_difference(seed, on_harness(sequences.script(seed)), real)
    assert not differences, "\n".join(differences)


def first_difference(seed, tested, real):
    for number, rounds in enumerate(zip(tested, real, strict=True), 1):
        for part in ("events", "agents", "effects"):
            ours, theirs = (each[part] for each in rounds)
            for key in sorted(k for k in ours | theirs if ours.get(k) != theirs.get(k)):
                story = [
                    [f"{e} -> {answer}" for e, answer in each["events"].items() if e[0] == key[0]]
                    for each in real[:number]
                ]
                found = f"  Harness: {ours.get(key)}\n  nodes:   {theirs.get(key)}"
                return [f"seed {seed}, {part}, {key}, after {story}\n{found}"]
    return []
