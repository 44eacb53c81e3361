"""``python -m tests.rules MODULE NAME...`` runs that module's scripts on simulated nodes, and
prints a line of JSON for each.
"""

import importlib
import json
import os
import sys

from tests.simulation import runner

runner.make_repeatable()
runner.prepare()
stage_of = importlib.import_module("tests.rules.nodes").NodeStage
importlib.import_module("tests.simulation.world").LONGEST_S = 3600.0
scripts = importlib.import_module(f"tests.rules.{sys.argv[1]}")
for name in sys.argv[2:]:
    if not (pid := os.fork()):
        result = (stage := stage_of(scripts.script(name))).run()
        problem = result.problem and f"{result.problem}\n{result.details}"
        line = json.dumps({"name": name, "problem": problem, "answer": stage.answer})
        print(line, file=sys.__stdout__, flush=True)
        os._exit(0)
    os.waitpid(pid, 0)
os._exit(0)
