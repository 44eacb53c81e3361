"""Runs seeds, each in a fork of a process that has imported everything, several at a time."""

from __future__ import annotations

import ctypes
import faulthandler
import gc
import json
import os
import resource
import selectors
import signal
import sys
import time
import traceback
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, replace
from typing import Any

from tests.simulation import broker, eventloop, kernel, machine, stdlib, steps
from tests.simulation.mutations import Mutation
from tests.simulation.scenario import Scenario, draw

PACKAGES = ("headwater",)
PURE = (
    *("headwater.state.", "headwater.log.", "headwater.wire", "headwater.checking."),
    "headwater._checkout",  # runs under the import lock, where no thread may be preempted
)
"""Functions of their arguments alone: where they are interrupted makes no difference."""
CPU_LIMIT_S = 200
"""Ends a run that spins, before pytest's timeout. The costliest seeds that end take up to 140 s."""
WARM_UP = replace(
    draw(0, only=["async"]), clients=2, length_s=5.0, quantum=0, slow_s=0.0, latency_s=0.001
)

_NO_ADDRESS_RANDOMISATION = 0x0040000
real_clock = time.perf_counter
"""The one that the simulation does not replace."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Finished:
    """A seed's run, as its process reported it."""

    seed: int
    problem: str
    details: str
    story: list[str]
    hash: int
    simulated_s: float
    switches: int
    changes: int
    faults: int
    cpu_s: float


def make_repeatable() -> None:
    """Start this program again so that hashes and addresses are the same each time."""
    if os.environ.get("PYTHONHASHSEED") == "0":
        return
    if sys.platform == "linux":  # where it is not allowed, addresses differ, and few runs with them
        ctypes.CDLL(None).personality(_NO_ADDRESS_RANDOMISATION)
    environment = {**os.environ, "PYTHONHASHSEED": "0", "PYTHONDONTWRITEBYTECODE": "1"}
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)


def prepare(mutation: Mutation | None = None) -> None:
    """Replace the world around the project, import the project, and use all of it once."""
    gc.disable()  # passes over the syntax trees would take longer than instrumenting them
    for layer in (stdlib, machine, eventloop, broker):
        layer.install()
    steps.install(PACKAGES, PURE, {mutation.runs_as: mutation.apply} if mutation else {})
    result = _simulate(WARM_UP)
    if result["problem"] and mutation is None:
        raise RuntimeError(f"the warm-up failed: {result['problem']}\n{result['details']}")
    for proc in kernel.sim.processes:  # or a finaliser could wake an idle thread in a later run
        proc.alive = False
    kernel.start(kernel.Simulation(0, active=False))
    gc.collect()
    gc.freeze()  # the end of the warm-up's threads would need their simulation


def _simulate(scenario: Scenario) -> dict[str, Any]:
    from tests.simulation.backlog import BacklogWorld
    from tests.simulation.cancelling import CancellingWorld
    from tests.simulation.controlling import ControllingWorld
    from tests.simulation.expiring import ExpiringWorld
    from tests.simulation.functions import FunctionWorld
    from tests.simulation.lives import LivesWorld
    from tests.simulation.looping import LoopWorld
    from tests.simulation.programs import ProgramWorld
    from tests.simulation.reopening import ReopeningWorld
    from tests.simulation.silence import SilenceWorld
    from tests.simulation.sources import SourcesWorld
    from tests.simulation.steady import SteadyWorld
    from tests.simulation.world import World

    worlds = {
        "backlog": BacklogWorld,
        "silence": SilenceWorld,
        "controls": ControllingWorld,
        "loops": LoopWorld,
        "functions": FunctionWorld,
        "programs": ProgramWorld,
        "steady": SteadyWorld,
        "expiries": ExpiringWorld,
        "reopening": ReopeningWorld,
        "cancellations": CancellingWorld,
        "sources": SourcesWorld,
        "lives": LivesWorld,
    }
    world = next((each for name, each in worlds.items() if scenario.has(name)), World)
    return asdict(world(scenario).run())


def run_all(scenarios: Iterable[Scenario], jobs: int) -> Iterator[Finished]:
    """Run them in that order, ``jobs`` at a time; results come as they are ready."""
    waiting = iter(scenarios)
    running: dict[int, tuple[int, int, bytes]] = {}
    with selectors.DefaultSelector() as selector:
        try:
            while True:
                while len(running) < jobs and (scenario := next(waiting, None)) is not None:
                    pid, pipe = _fork(scenario)
                    running[pipe] = (pid, scenario.seed, b"")
                    selector.register(pipe, selectors.EVENT_READ)
                if not running:
                    return
                for key, _ in selector.select():
                    pid, seed, data = running[key.fd]
                    if more := os.read(key.fd, 1 << 20):
                        running[key.fd] = (pid, seed, data + more)
                        continue
                    selector.unregister(key.fd)
                    os.close(key.fd)
                    del running[key.fd]
                    yield _finished(pid, seed, data)
        finally:
            for pid, _, _ in running.values():
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)


def _finished(pid: int, seed: int, data: bytes) -> Finished:
    _, status, usage = os.wait4(pid, 0)
    cpu_s = usage.ru_utime + usage.ru_stime
    if data:
        return Finished(seed=seed, cpu_s=cpu_s, **json.loads(data))
    ended = os.waitstatus_to_exitcode(status)
    problem = f"the simulation itself ended with {ended} after {cpu_s:.0f} s of processor time"
    return Finished(
        seed=seed, problem=problem, details="", story=[], hash=0, simulated_s=0, switches=0,
        changes=0, faults=0, cpu_s=cpu_s,
    )  # fmt: skip


def _fork(scenario: Scenario) -> tuple[int, int]:
    """Simulate in a child; its id, and a pipe with the result."""
    read, write = os.pipe()
    sys.stdout.flush()
    sys.stderr.flush()
    if pid := os.fork():
        os.close(write)
        return pid, read
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    faulthandler.register(signal.SIGXCPU, chain=True)
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_LIMIT_S, CPU_LIMIT_S + 1))
    try:
        result = json.dumps(_simulate(scenario)).encode()
        with os.fdopen(write, "wb") as pipe:
            pipe.write(result)
    except Exception:  # noqa: BLE001 - the exit below would hide it
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(0)
