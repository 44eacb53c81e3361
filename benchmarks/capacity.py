"""One node full of loops with slow calls: false failures, memory, and a drain."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import headwater
from benchmarks.capacity_agents import CALLS, ENTRIES, LoopNote, read_notes
from benchmarks.child import run_side
from benchmarks.engines import HeadwaterEngine, running
from benchmarks.lives import by_role, cpu_shares
from benchmarks.lives_load import SLOW_MODEL_S
from benchmarks.report import Report, Target, say
from headwater.config import Config
from headwater.fleet.failures.incidents import Incident, read_incidents

_APP = "benchmarks.capacity_agents"
_LOOPS, _QUICK_LOOPS = {"plain": 500, "async": 2000}, {"plain": 50, "async": 200}
_FAULTS = (
    *("failures", "alerts", "repeated_calls", "reentries"),
    *("drain_failures", "drain_alerts", "drain_repeated_calls"),
)
_REPORTED = ("step_share", "rss_mb", "cpu_share_worker", "drain_s", "resumed_s")
_NODE, _NEXT_NODE = "worker", "worker-next"
_STARTS_AT_ONCE = 16
_INCIDENTS_SHOWN = 5


def run(*, quick: bool, rounds: int = 0, window: float = 0) -> Report:
    """Each form on a new installation in each round. A figure with a target is that of the worst
    round, since a median would hide a single false failure.
    """
    if sys.platform != "linux":
        raise SystemExit("bench: capacity needs Linux, where it reads /proc")
    loops = _QUICK_LOOPS if quick else _LOOPS
    times = {"window_s": window or (4 if quick else 60), "settle_s": 3 if quick else 15}
    report = Report(
        name="capacity",
        question="does one node hold this many loops, and what does that take?",
        quick=quick,
        targets={f"{form}_loops": Target(at_least=count) for form, count in loops.items()}
        | {f"{form}_{fault}": Target(at_most=0) for form in loops for fault in _FAULTS},
        setup={"loops": loops, "call_s": SLOW_MODEL_S, **times},
        notes=["figures with a target are those of the worst round"],
    )
    HeadwaterEngine.install(_APP)
    for number in range(1, 1 + (rounds or (1 if quick else 3))):
        for form, count in loops.items():
            say(f"round {number}: {count} {form} loops")
            found = run_side("benchmarks.capacity:measure", form=form, count=count, **times)
            report.notes += [f"round {number}, {form}: {each}" for each in found.pop("incidents")]
            report.add_side(f"headwater_{form}", found)
            report.add(**{f"{form}_{field}": found[field] for field in _REPORTED})
    for form in loops:
        results = report.sides[f"headwater_{form}"]
        report.add(**{f"{form}_loops": min(each["loops"] for each in results)})
        report.add(**{f"{form}_{name}": max(each[name] for each in results) for name in _FAULTS})
    return report


def measure(params: dict[str, Any]) -> dict[str, Any]:
    """The side: one round of one form."""
    folder, count, settle_s = Path(params["scratch"]), params["count"], params["settle_s"]
    with running("headwater", _APP, sys.executable, folder) as engine:
        assert isinstance(engine, HeadwaterEngine)

        def wait_for_loops(node: str) -> None:
            def have_entered() -> bool:
                entries = read_notes(folder / ENTRIES)
                return len({each.agent_id for each in entries if each.node == node}) == count

            engine.wait_for(f"{count} loops on {node}", have_entered)

        engine.settings["notes"] = str(folder)
        engine.start_server()
        engine.start_worker(_NODE)
        config = Config(bootstrap_servers=engine.settings["kafka"], disk_sync=False)
        engine.wait_for_nodes(config, _NODE)
        time.sleep(settle_s)  # some services start late
        found = {"empty_rss_mb": engine.rss_mb(_NODE)}
        _start_loops(config, f"{params['form']}_loop", count)
        wait_for_loops(_NODE)

        began_s = time.monotonic()
        found |= by_role("cpu_share", cpu_shares(engine, params["window_s"]), 1)
        ended_s = time.monotonic()
        found["rss_mb"] = engine.rss_mb(_NODE)

        engine.start_worker(_NEXT_NODE)
        engine.wait_for_nodes(config, _NEXT_NODE)
        time.sleep(settle_s)
        before = {each.failure_id for each in read_incidents(config)}
        drain_at_s = time.monotonic()
        engine.stop_node(_NODE)
        found["drain_s"] = time.monotonic() - drain_at_s
        wait_for_loops(_NEXT_NODE)
        time.sleep(settle_s)  # a failure is reported some time after its cause
        incidents = read_incidents(config)

    entries, calls = read_notes(folder / ENTRIES), read_notes(folder / CALLS)
    return {
        **found,
        **throughput(calls, count, began_s, ended_s),
        **repeats(entries, calls, drain_at_s),
        **_counted("", [each for each in incidents if each.failure_id in before]),
        **_counted("drain_", [each for each in incidents if each.failure_id not in before]),
        "incidents": [
            f"{each.type} of {each.component}: {each.description}"
            for each in incidents[-_INCIDENTS_SHOWN:]
        ],
    }


def _start_loops(config: Config, kind: str, count: int) -> None:
    with headwater.connect(config) as hw, ThreadPoolExecutor(_STARTS_AT_ONCE) as threads:
        list(threads.map(lambda number: hw.start(f"loop-{number}", kind=kind), range(count)))


def throughput(
    calls: Sequence[LoopNote], count: int, began_s: float, ended_s: float
) -> dict[str, float]:
    """The loops that made calls in the window, and their rate against that of free changes."""
    counted = [each for each in calls if began_s <= each.at_s < ended_s]
    steps_per_s = len(counted) / (ended_s - began_s)
    return {
        "loops": len({each.agent_id for each in counted}),
        "steps_per_s": steps_per_s,
        "step_share": steps_per_s / (count / SLOW_MODEL_S),
    }


def repeats(
    entries: Sequence[LoopNote], calls: Sequence[LoopNote], drain_at_s: float
) -> dict[str, float]:
    """The work that was done again, before the drain and from then on."""

    def repeated(notes: Sequence[LoopNote]) -> int:
        return len(notes) - len({(each.agent_id, each.step) for each in notes})

    entered = [each.agent_id for each in entries if each.at_s < drain_at_s]
    before = repeated([each for each in calls if each.at_s < drain_at_s])
    # Reversed, so that each loop's first entry is kept.
    resumed = {each.agent_id: each.at_s for each in reversed(entries) if each.node == _NEXT_NODE}
    return {
        "reentries": len(entered) - len(set(entered)),
        "repeated_calls": before,
        "drain_repeated_calls": repeated(calls) - before,
        "resumed_s": max(resumed.values()) - drain_at_s,
    }


def _counted(prefix: str, incidents: Sequence[Incident]) -> dict[str, int]:
    return {
        f"{prefix}failures": sum(each.failure is not None for each in incidents),
        f"{prefix}alerts": sum(each.escalation is not None for each in incidents),
    }
