"""What encryption costs: the benchmarks `lives` and `compact`, each with it and without."""

from __future__ import annotations

import sys
from typing import Any

from benchmarks import compact
from benchmarks.child import run_side
from benchmarks.cluster import cluster
from benchmarks.engines import HeadwaterEngine
from benchmarks.report import Report, Target, say
from headwater.encryption import new_key

TARGETS = {"lives_ratio": Target(at_most=1.15), "compact_ratio": Target(at_most=1.3)}
_SIZES = {
    False: {"rounds": 3, "lives": 300, "events": 80_000},
    True: {"rounds": 1, "lives": 100, "events": 30_000},
}
_LIVES = {"warm": 50, "idle_s": 0.1, "single": 1, "at_once": 50, "limit_s": 10}
_APP = "benchmarks.lives_agents"
_PLAIN, _ENCRYPTED = "headwater plain", "headwater encrypted"


def run(*, quick: bool) -> Report:
    """Rounds in alternating order, each on new topics."""
    if sys.platform != "linux":
        raise SystemExit("bench: encryption needs Linux, where it reads /proc")
    sizes = _SIZES[quick]
    report = Report(
        name="encryption",
        question="how much more CPU time does an encrypted installation take?",
        quick=quick,
        targets=TARGETS,
        setup=sizes | _LIVES,
        notes=["ratios are CPU time with encryption over CPU time without, in the same round"],
    )
    keys = [(_PLAIN, None), (_ENCRYPTED, new_key())]
    rounds = [dict(keys[:: -1 if number % 2 else 1]) for number in range(sizes["rounds"])]
    _lives(report, rounds, sizes["lives"])
    _compact(report, rounds, sizes["events"])
    return report


def _lives(report: Report, rounds: list[dict[str, str | None]], lives: int) -> None:
    python, _ = HeadwaterEngine.install(_APP)
    params = {"name": "headwater", "app_python": python, "lives": lives, **_LIVES}
    for number, keys in enumerate(rounds, start=1):
        results = {}
        for side, key in keys.items():
            say(f"round {number}: lives, {side}")
            results[side] = run_side("benchmarks.lives:measure", encryption_key=key, **params)
        _add(report, "lives", "cpu_ms", results)


def _compact(report: Report, rounds: list[dict[str, str | None]], count: int) -> None:
    events, heads = compact.make_events(count)
    with cluster() as kafka:
        for number, keys in enumerate(rounds, start=1):
            results = {}
            for side, key in keys.items():
                say(f"round {number}: compact, {side}")
                results[side] = compact.measure(kafka, events, heads, number, key)
            _add(report, "compact", "cpu_us", results)


def _add(report: Report, name: str, figure: str, results: dict[str, dict[str, Any]]) -> None:
    for side, result in results.items():
        report.add_side(f"{side} {name}", result)
    report.add(**{f"{name}_ratio": results[_ENCRYPTED][figure] / results[_PLAIN][figure]})
