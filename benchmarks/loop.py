"""What a long tool loop costs its worker, beside DBOS."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any

from benchmarks.child import run_side
from benchmarks.engines import ENGINES, Engine, running
from benchmarks.lives import by_role
from benchmarks.loop_load import CALLS_PER_WAIT, WAIT_S
from benchmarks.report import Report, Target, say

TARGETS = {
    "cpu_vs_dbos": Target(at_most=4),
    "longest_block_ms": Target(at_most=50),
    "rerun_growth": Target(at_most=5),
    "stream_records_per_s": Target(at_most=6),
}
_APPS = {"headwater": "benchmarks.loop_agents", "dbos": "benchmarks.peers.dbos_loop"}
_REPORTED = (*list(TARGETS)[1:], "reruns", "busy_reruns")
_SETTLE_S, _START_S = 1, 10
_TURNS, _BUSY_TURNS, _STREAM_S = 3, 48, 10


def run(*, quick: bool) -> Report:
    """Rounds on new installations, in which the engines take turns to go first."""
    if sys.platform != "linux":
        raise SystemExit("bench: loop needs Linux, where it reads /proc")
    calls = 60 if quick else 300
    report = Report(
        name="loop",
        question="what does a turn with hundreds of model calls cost its worker?",
        quick=quick,
        targets=TARGETS,
        setup={"calls": calls, "calls_per_wait": CALLS_PER_WAIT, "wait_s": WAIT_S},
        notes=[
            f"rerun_growth is a rerun of {calls} calls over one of {calls // 4}; 4 is linear",
            f"reruns: of one turn, which has {calls // CALLS_PER_WAIT} waits",
            f"busy_reruns: the most among {_BUSY_TURNS} turns at once, which have no wait",
        ],
    )
    pythons = {}
    for name, app in _APPS.items():
        pythons[name], versions = ENGINES[name].install(app)
        report.peer_versions |= versions
    for number in range(1 if quick else 3):
        found = {}
        for name in list(_APPS)[:: -1 if number % 2 else 1]:
            say(f"round {number + 1}: {name}")
            side = {"engine": name, "app_python": pythons[name], "calls": calls}
            found[name] = run_side("benchmarks.loop:measure", **side)
            report.add_side(name, found[name])
        ours = found["headwater"]
        report.add(cpu_vs_dbos=ours["cpu_ms_worker"] / found["dbos"]["cpu_ms_worker"])
        report.add(**{name: ours[name] for name in _REPORTED})
    return report


def measure(params: dict[str, Any]) -> dict[str, Any]:
    """The side: one round of one engine. CPU times are those of one turn."""
    name, calls = params["engine"], params["calls"]
    with running(name, _APPS[name], params["app_python"], Path(params["scratch"])) as engine:
        engine.start_server()
        engine.start_worker()
        engine.start_client()
        engine.ask("turns", 1, 2 * CALLS_PER_WAIT, True)
        time.sleep(_START_S)  # some services start late
        before, began_s = engine.cpu_s(), time.monotonic()
        reruns = max(engine.ask("turns", 1, calls, True) for _ in range(_TURNS))
        found = {"turn_s": (time.monotonic() - began_s) / _TURNS, "reruns": reruns}
        time.sleep(_SETTLE_S)  # work that is left to the background counts, too
        found |= by_role("cpu_ms", engine.cpu_s() - before, 1000 / _TURNS)
        return found | (_only_ours(engine, calls) if name == "headwater" else {})


def _only_ours(engine: Engine, calls: int) -> dict[str, float]:
    """The watcher costs CPU time, so it has a turn of its own."""
    engine.ask("result", "watcher", True)
    engine.ask("turns", 1, calls, True)
    blocked_s = engine.ask("result", "watcher", False)
    short_s, long_s = (engine.ask("result", "timed_reruns", each) for each in (calls // 4, calls))
    quiet, streamed = (engine.ask("stream", _STREAM_S, each) for each in (False, True))
    return {
        "longest_block_ms": 1000 * blocked_s,
        "rerun_ms": 1000 * long_s,
        "rerun_growth": long_s / short_s,
        "stream_records_per_s": (streamed - quiet) / _STREAM_S,
        "busy_reruns": engine.ask("turns", _BUSY_TURNS, 2 * calls // 3, False),
    }
