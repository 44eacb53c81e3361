"""The part of `year` with sleeping agents.

Three installations run side by side, each with its own broker: without agents, with a tenth, and
with all. So they share the state of the machine, and their brokers are equally old.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial

import psutil

import headwater
from benchmarks.measure import percentile
from benchmarks.report import say
from benchmarks.year_fill import name_of
from benchmarks.year_installation import (
    BUILD_S,
    NODE,
    PATIENCE_S,
    Installation,
    cpu_s,
    has_copied,
    has_passed,
    installation,
    is_ready,
)
from consumers.detectors.audit.auditor import AUDIT_AFTER
from headwater.log.snapshots.index_lists import LifeStage

WAKES = 40
_SETTLE_S = AUDIT_AFTER.total_seconds() + 5
_PAUSE_S = 0.25
"""The compactor's interval: sends are spread over it."""
_COMMANDS = {
    **{name: (name,) for name in ("compact", "detect", "heal", "insights", "retain")},
    "backup": ("backup", "run"),
    "console": ("console", "--listen=127.0.0.1:0"),
    "node": (*NODE, "--no-supervise"),
}
"""A process for each, so that each has its own CPU time."""
_STARTS = ("node", "compact", "detect", "heal", "insights")
_BUILDS = {"retain": has_passed, "backup": has_copied}

_Processes = dict[str, psutil.Process]


def measure(agents: int, window_s: float) -> list[dict[str, float]]:
    """The figures without agents, with a tenth, and with all; only the last have wakes."""
    with ExitStack() as largest, ExitStack() as others:
        say(f"{agents:,} sleeping: starting three brokers")
        fleets = [stack.enter_context(installation()) for stack in (others, others, largest)]
        say(f"{agents:,} sleeping: writing")
        sizes = zip(fleets, (0, agents // 10, agents), strict=True)
        figures = [fleet.grow(size, asleep=True) if size else {} for fleet, size in sizes]
        say(f"{agents:,} sleeping: services, retention's cache and the backup's copy")
        roots = [_start(fleet) for fleet in reversed(fleets)][::-1]  # the longest builds first
        for fleet, each in zip(fleets, roots, strict=True):
            for name, check in _BUILDS.items():
                fleet.wait_until(name, partial(check, each[name]), BUILD_S)
        say(f"{agents:,} sleeping: idle for {_SETTLE_S:g} + {window_s:g} s")
        time.sleep(_SETTLE_S)
        for found, shares in zip(figures, _cpu_shares(roots, window_s), strict=True):
            found |= shares
        others.close()
        say(f"{agents:,} sleeping: waking")
        figures[-1] |= _wake(fleets[-1])
    return figures


def _start(fleet: Installation) -> _Processes:
    roots = {name: fleet.start(name, *command) for name, command in _COMMANDS.items()}
    for name in _STARTS:
        fleet.wait_until(name, partial(is_ready, roots[name]))
    return roots | {"broker": fleet.broker}


def _family(roots: _Processes) -> list[tuple[str, psutil.Process]]:
    """With their children, each under the name of its root."""
    return [
        (name, each)
        for name, root in roots.items()
        for each in (root, *root.children(recursive=True))
    ]


def _cpu_shares(roots: list[_Processes], window_s: float) -> list[dict[str, float]]:
    """For each installation, the shares of a core by command. Raises if a process has ended."""
    families = [_family(each) for each in roots]

    def used() -> list[Counter[str]]:
        found = [Counter[str]() for _ in families]
        for totals, family in zip(found, families, strict=True):
            for name, process in family:
                for key in (name, "all"):
                    totals[f"{key}.cpu_share"] += round(cpu_s(process) * 1000)
        return found

    began_s, before = time.monotonic(), used()
    time.sleep(window_s)
    took_ms, after = (time.monotonic() - began_s) * 1000, used()
    return [
        {name: (new[name] - old[name]) / took_ms for name in new}
        for old, new in zip(before, after, strict=True)
    ]


def _wake(fleet: Installation) -> dict[str, float]:
    """From the call of ``send`` to the step, one agent after the other. Each has to finish."""
    if (asleep := fleet.count(LifeStage.ASLEEP)) != fleet.size:
        raise RuntimeError(f"{asleep:,} of {fleet.size:,} agents sleep")
    rng, times = random.Random(1), []
    with headwater.connect(fleet.config) as hw:
        for name in map(name_of, rng.sample(range(fleet.size), WAKES)):
            time.sleep(rng.uniform(0, _PAUSE_S))
            sent_s = time.time()
            hw.send(name, "yes", topic="answer")
            times.append((hw.result(name, timeout=PATIENCE_S) - sent_s) * 1000)
    return {"wake_ms": percentile(times, 0.5), "wake_p95_ms": percentile(times, 0.95)}
