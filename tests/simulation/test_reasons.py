"""No reason that an operator gives changes what happens to an agent."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import os, sys
from tests.simulation import runner, scenario
runner.prepare()
from tests.simulation.reasons import ReasonsWorld
result = ReasonsWorld(scenario.draw(1, only=sys.argv[1:])).run()
print(result.problem, result.details, flush=True)
os._exit(bool(result.problem))
"""


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "features", [[], pytest.param(["keys"], marks=pytest.mark.long)], ids=["plain", "encrypted"]
)
@pytest.mark.simulated_fleet
def test_built_in_messages_are_ordinary_reasons(features):
    command, root = [sys.executable, "-c", PROGRAM, *features], Path(__file__).parents[2]
    run = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
