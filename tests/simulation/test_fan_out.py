"""A parent with many children, or with the same one again."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

import headwater
from headwater.lifecycle.family.children import Children
from headwater.testing import Harness


@pytest.mark.parametrize("count", [700, pytest.param(3000, marks=pytest.mark.long)])
@pytest.mark.simulated_fleet
def test_children_start_outside_of_the_deadline_and_a_successor_continues(count):
    command = [sys.executable, "-m", "tests.simulation.fan_out_case", str(count)]
    root = Path(__file__).parents[2]
    run = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr


class Child(headwater.HostedAgent):
    def step(self, agent):
        return headwater.Done("found")


class Parent(headwater.HostedAgent):
    deadline = "1m"

    async def step(self, agent):
        async with agent.change() as state:
            for order in state.inbox.take("orders"):
                state.spawn(f"parent/{order.payload}", kind=Child)
            reports = state.inbox.take("children")
        return headwater.Done(reports[0].sender) if reports else headwater.Wait("children")


def order(harness, child):
    harness.hw.send("parent", child, topic="orders", start=Parent)
    return harness.hw.result("parent")


@pytest.mark.long
def test_a_harness_starts_children_outside_of_the_deadline(monkeypatch):
    start, slept = Children.start, []

    def slowly(self, parent, version, spawns):
        slept.extend(time.sleep(6) for _ in spawns)
        start(self, parent, version, spawns)

    monkeypatch.setattr(Parent, "deadline", "5s")
    monkeypatch.setattr(Children, "start", slowly)
    with Harness(Parent, Child) as harness:
        assert order(harness, "a") == "parent/a"
    assert slept


def test_a_reopened_parent_does_not_wait_for_a_report_that_it_has_taken():
    with Harness(Parent, Child) as harness:
        assert [order(harness, each) for each in "ab"] == ["parent/a", "parent/b"]
        with pytest.raises(headwater.ChangeRejected, match="new ids"):
            order(harness, "a")
