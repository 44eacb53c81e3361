"""Runs a program with a defect: ``python -m tests.support.mutated MUTATION MODULE [ARGUMENT...]``,
or any command in the environment of :func:`mutated`.
"""

from __future__ import annotations

import os
import runpy
import sys
from pathlib import Path

from tests.simulation import steps
from tests.simulation.mutations import MUTATIONS, Mutation

_SPOILED_STEP = """
                spoil = self.spoil if number == 2 else ""
                if spoil == "alter":
                    finding = {**finding, "problems": ["altered"]}
                for _ in range({"drop": 0, "double": 2}.get(spoil, 1)):
                    self._commit(agent, number, finding)
"""

_OUTSIDE_THE_SIMULATOR = (
    Mutation(
        name="prev-unchecked",
        # A record that the log holds twice counts twice.
        module="headwater.log.fold",
        replace={"elif change.prev == head.hash and ": "elif "},
    ),
    Mutation(
        name="predecessor-unfenced",
        # A compactor has a unique id, so it does not abort a predecessor's transaction.
        module="streams.snapshots.store",
        replace={
            "= COMPACTOR.transactional_id(config, partition)": (
                "= COMPACTOR.transactional_id(config, partition) + __import__('uuid').uuid4().hex"
            )
        },
    ),
    Mutation(
        name="demo-steps-spoiled",
        # One step of each agent is, in turn, only acknowledged, made twice, or made wrongly.
        module="headwater.demo.worker",
        replace={
            "\n                self._commit(agent, number, finding)\n": _SPOILED_STEP,
            "thread.start()": (
                "auditor.spoil = ('drop', 'double', 'alter')[list(plans).index(agent_id) % 3]; "
                "thread.start()"
            ),
        },
    ),
)

ALL = MUTATIONS | {mutation.name: mutation for mutation in _OUTSIDE_THE_SIMULATOR}


def install(name: str) -> None:
    """Give this process the defect, before its module is imported."""
    steps.install((), edits={ALL[name].module: ALL[name].apply})


def mutated(name: str) -> dict[str, str]:
    """The variables that give a process and its children the defect."""
    root = Path(__file__).resolve().parents[2]
    paths = (root / "tests/support/mutating", root / "src", root)
    return {"TEST_MUTATION": ALL[name].name, "PYTHONPATH": os.pathsep.join(map(str, paths))}


if __name__ == "__main__":
    name, module, *arguments = sys.argv[1:]
    install(name)
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)
