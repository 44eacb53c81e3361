"""How the cost of a function's turn grows with its children and calls."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any

from benchmarks.child import run_side
from benchmarks.engines import Engine, HeadwaterEngine, running
from benchmarks.lives import by_role
from benchmarks.report import Report, Target, say

SHAPES = ("children", "sequential_calls", "parallel_calls")
_GROWTHS = {"growth": "cpu_ms", "node_growth": "cpu_ms_worker"}
TARGETS = {f"{shape}_{field}": Target(at_most=1.25) for shape in SHAPES for field in _GROWTHS}
_APP = "benchmarks.turns_agents"
_SETTLE_S, _START_S = 2, 10


def run(*, quick: bool) -> Report:
    """Rounds on new installations, in which the sizes take turns to go first."""
    if sys.platform != "linux":
        raise SystemExit("bench: turns needs Linux, where it reads /proc")
    small, large = sizes = (50, 200) if quick else (250, 1000)
    report = Report(
        name="turns",
        question="does the cost of a function's turn grow faster than its size?",
        quick=quick,
        targets=TARGETS,
        setup={"sizes": sizes},
        notes=[f"growth is the CPU time per item at {large} over that at {small}; 1 is linear"],
    )
    HeadwaterEngine.install(_APP)
    for number in range(1 if quick else 3):
        say(f"round {number + 1}")
        found = run_side("benchmarks.turns:measure", sizes=sizes[:: -1 if number % 2 else 1])
        for side, result in found.items():
            report.add_side(f"headwater_{side}", result)
        for shape in SHAPES:
            few, many = found[f"{shape}_{small}"], found[f"{shape}_{large}"]
            report.add(
                **{f"{shape}_{name}": many[cpu] / few[cpu] for name, cpu in _GROWTHS.items()}
            )
    return report


def measure(params: dict[str, Any]) -> dict[str, Any]:
    """The side: one round. Each size has the same number of items, so idle costs weigh the same."""
    sizes = params["sizes"]
    with running("headwater", _APP, sys.executable, Path(params["scratch"])) as engine:
        engine.start_server()
        engine.start_worker()
        engine.start_client()
        for shape in SHAPES:
            engine.ask("turns", shape, min(sizes), 2)
        time.sleep(_START_S)  # some services start late
        return {
            f"{shape}_{size}": _per_item(engine, shape, size, max(sizes))
            for shape in SHAPES
            for size in sizes
        }


def _per_item(engine: Engine, shape: str, size: int, items: int) -> dict[str, float]:
    before, turns = engine.cpu_s(), items // size
    seconds = engine.ask("turns", shape, size, turns)
    time.sleep(_SETTLE_S)  # work that is left to the background counts, too
    return by_role("cpu_ms", engine.cpu_s() - before, 1000 / items) | {"turn_s": seconds / turns}
