"""Runs a program with a defect: ``python -m tests.support.mutated MUTATION MODULE [ARGUMENT...]``,
or any command in the environment of :func:`mutated`.
"""

from __future__ import annotations

import os
import runpy
import sys
from pathlib import Path

from tests.programs.mutations import OF_PROGRAMS
from tests.simulation import steps
from tests.simulation.mutations import MUTATIONS, Mutation

_SPOILED_STEP = """
        spoil = (int(agent.agent_id.rpartition("-")[2]) - 1) % 3 if number == 2 else None
        if spoil == 2:
            finding = {**finding, "problems": ["altered"]}
        with agent.change() as state:
            state.step = number + 1
            for _ in range({0: 0, 1: 2}.get(spoil, 1)):
                audit.apply(state, plan, number, finding)
            state.session_id = audit.SESSION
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
        module="headwater.demo.auditor",
        replace={
            "\n        with agent.change() as state:\n"
            "            state.session_id = audit.SESSION\n"
            "            audit.apply(state, plan, number, finding)\n": _SPOILED_STEP
        },
    ),
    Mutation(
        name="demo-strategy-idle",
        # The strategy for node failures gives up, and moves no agent.
        module="consumers.strategies.node_failure",
        replace={
            "return self._recover_node(failure, context)": (
                "return StrategyResult(success=False, message='moves nothing', again=False)"
            )
        },
    ),
)

ALL = MUTATIONS | {mutation.name: mutation for mutation in (*_OUTSIDE_THE_SIMULATOR, *OF_PROGRAMS)}


def install(name: str) -> None:
    """Give this process the defect, before its module is imported."""
    steps.install((), edits={ALL[name].runs_as: ALL[name].apply})


def mutated(name: str) -> dict[str, str]:
    """The variables that give a process and its children the defect."""
    root = Path(__file__).resolve().parents[2]
    paths = (root / "tests/support/startup", root / "src", root)
    return {"TEST_MUTATION": ALL[name].name, "PYTHONPATH": os.pathsep.join(map(str, paths))}


if __name__ == "__main__":
    name, module, *arguments = sys.argv[1:]
    install(name)
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)
