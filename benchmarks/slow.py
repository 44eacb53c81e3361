"""Whole lives on a broker that is far away or busy: all services, a node and a client."""

from __future__ import annotations

import asyncio
import multiprocessing
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass, field
from multiprocessing.managers import BaseManager
from pathlib import Path

from rich.table import Table

import headwater
from benchmarks.failover_fleet import BenchmarkProcesses
from benchmarks.report import Report, Target, say
from benchmarks.slow_lives import USERS, LifeLoad, ThreeChanges
from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.fleet.clients import FleetConsumer, decoded
from headwater.fleet.records import FailureEvent
from headwater.local import LocalKafka
from tests.support.relay import Relay

TARGETS = {
    "busy_delays": Target(at_most=30),
    "far_delays": Target(at_most=16),
    "fewest_lives": Target(at_least=5),
    "request_ratio": Target(at_most=1.1),
    "expired_leases": Target(at_most=0),
    "false_failures": Target(at_most=0),
    "new_connections": Target(at_most=10),
    "overload_ratio": Target(at_least=0.8),
}
FAR_S, BUSY_S, BUSIEST_S = 0.2, 0.1, 0.3
NEAR, FAR, BUSY, BUSIEST, OVERLOAD = "near", "far:200", "busy:100", "busy:300", "overload"
_FULL = {"warm_s": 15, "near_s": 60, "slow_s": 20, "busiest_s": 20, "step_s": 12, "overload_s": 30}
_QUICK = {"warm_s": 8, "near_s": 6, "slow_s": 7, "busiest_s": 12, "step_s": 8, "overload_s": 8}
_RATES, _QUICK_RATES = (8, 16, 32, 64, 128, 256), (8, 24, 72, 216)
_RISE_S = 4
"""At the beginning of a rate, in which results still come at the rate before."""
_AGAIN_S = 4
_KEPT_UP = 0.8
_OVERLOAD = 3
_OVERLOADS = 7
_NOISE = 1.2
_READY_S = 120
_EXPIRED = b"the lease expired"


@dataclass(slots=True, kw_only=True)
class SlowPhase:
    """What happened in one phase. ``requests`` are by process or service, and then by kind."""

    began_ms: int
    seconds: float
    lives: int
    lives_per_s: float
    p50_s: float | None
    errors: dict[str, int]
    expired_leases: int
    requests_per_s: float
    requests_by_kind: dict[str, int]
    requests: dict[str, dict[str, int]]
    connections: dict[str, int]
    offered_per_s: float | None = None
    failures: list[str] = field(default_factory=list)


def run(*, quick: bool) -> Report:
    """All phases, one after the other, on one installation."""
    sizes, rates = (_QUICK, _QUICK_RATES) if quick else (_FULL, _RATES)
    report = Report(
        name="slow",
        question="does a slow Kafka only make lives slow?",
        quick=quick,
        targets=TARGETS,
        setup={**sizes, "users": USERS, "rates": rates},
    )
    if quick:
        report.notes.append("quick: short phases; new_connections is scaled to a minute")
    with _relay() as relay, _installation(relay) as processes:
        phases = asyncio.run(_phases(relay, processes, sizes, rates))
        _add_failures(processes.config, phases)
    report.add(**figures(phases))
    report.details["phases"] = {name: asdict(phase) for name, phase in phases.items()}
    report.tables += _tables(phases)
    for name, phase in phases.items():
        report.notes += [f"{name}: {failure}" for failure in phase.failures[:3]]
    return report


def figures(phases: Mapping[str, SlowPhase]) -> dict[str, float]:
    """The top-level fields. A phase without a finished life gives no duration and no capacity."""
    near, slow = phases[NEAR], [phases[name] for name in (FAR, BUSY, BUSIEST)]
    found = {
        "fewest_lives": min(phase.lives for phase in (near, *slow)),
        "request_ratio": max(phase.requests_per_s for phase in slow) / near.requests_per_s,
        "expired_leases": sum(phase.expired_leases for phase in phases.values()),
        "false_failures": sum(len(phase.failures) for phase in phases.values()),
        "new_connections": sum(near.connections.values()) * 60 / near.seconds,
    }
    for figure, name, delay_s in (("busy_delays", BUSY, BUSY_S), ("far_delays", FAR, FAR_S)):
        if (p50_s := phases[name].p50_s) is not None:
            found[figure] = p50_s / delay_s
    if OVERLOAD in phases:
        found["overload_ratio"] = phases[OVERLOAD].lives_per_s / capacity(phases)
    return found


def capacity(phases: Mapping[str, SlowPhase]) -> float:
    """The highest rate of lives at 100 ms a request."""
    steps = [phase for name, phase in phases.items() if name != OVERLOAD]
    rates = [step.lives_per_s for step in steps if step.offered_per_s]
    return max([phases[BUSY].lives_per_s, *rates])


class _RelayProcess(BaseManager):
    """Under load, a relay in the client's process would wait for Python's lock."""


_RelayProcess.register("Relay", Relay)


@contextmanager
def _relay() -> Iterator[Relay]:
    with _RelayProcess(ctx=multiprocessing.get_context("spawn")) as process:
        yield process.Relay()  # type: ignore[attr-defined]


@contextmanager
def _installation(relay: Relay) -> Iterator[BenchmarkProcesses]:
    address, port = relay.route()
    config = Config(bootstrap_servers=address, node_id="client", disk_sync=False)
    say("starting Kafka")
    with (
        tempfile.TemporaryDirectory(prefix="headwater-bench-") as scratch,
        LocalKafka(port=port, advertised=[address]),
        BenchmarkProcesses(config, Path(scratch)) as processes,
    ):
        folders = {"XDG_DATA_HOME": scratch, "XDG_STATE_HOME": scratch}
        processes.start("services", "services", HEADWATER_BACKUP=f"{scratch}/backup", **folders)
        processes.start("node", "node", "run", ThreeChanges.__module__, **folders)
        try:
            yield processes
            if ended := [child.name for child in processes if not child.running]:
                raise RuntimeError(f"ended during the run: {', '.join(ended)}")
        except Exception:
            say(processes.tails(15))
            raise


class _PhaseMeter:
    """Cuts a run into phases: each begins where the one before has ended."""

    def __init__(self, relay: Relay, processes: BenchmarkProcesses, load: LifeLoad) -> None:
        self.phases: dict[str, SlowPhase] = {}
        self._relay, self._processes, self._load = relay, processes, load
        self._began_ms, self._began_s, self._expired = wall_ms(), time.monotonic(), 0

    def end(self, name: str, offered_per_s: float | None = None, rise_s: float = 0) -> SlowPhase:
        """Record a phase, whose rate of lives leaves out the first ``rise_s``."""
        traffic, now_s, load = self._relay.take_traffic(), time.monotonic(), self._load
        seconds = now_s - self._began_s
        logs = [child.log for child in self._processes if child.log]
        expired = sum(log.read_bytes().count(_EXPIRED) for log in logs)
        counted = sum(at_s >= self._began_s + rise_s for at_s, _ in load.finished)
        requests: dict[str, dict[str, int]] = {}
        for (client, kind), count in traffic.requests.most_common():
            requests.setdefault(_short(client), {})[kind] = count
        phase = self.phases[name] = SlowPhase(
            began_ms=self._began_ms,
            seconds=seconds,
            lives=len(load.finished),
            lives_per_s=counted / (seconds - rise_s),
            p50_s=statistics.median(took for _, took in load.finished) if load.finished else None,
            errors=dict(load.errors),
            expired_leases=expired - self._expired,
            requests_per_s=traffic.requests.total() / seconds,
            requests_by_kind=dict(traffic.by_kind().most_common()),
            requests=requests,
            connections={_short(client): n for client, n in traffic.connections.most_common()},
            offered_per_s=offered_per_s,
        )
        self._began_ms, self._began_s, self._expired = wall_ms(), now_s, expired
        load.finished.clear()
        load.errors.clear()
        say(f"{name}: " + "; ".join(f"{key} {value}" for key, value in _summary(phase).items()))
        return phase


def _short(client_id: str) -> str:
    return client_id.removeprefix("headwater-").removeprefix("services-")


async def _phases(
    relay: Relay, processes: BenchmarkProcesses, sizes: Mapping[str, int], rates: Sequence[int]
) -> dict[str, SlowPhase]:
    async with headwater.connect(processes.config) as hw:
        load = LifeLoad(hw)
        meter = _PhaseMeter(relay, processes, load)
        await hw.start("first", kind=ThreeChanges)
        await hw.result("first", timeout=_READY_S)
        await load.users(sizes["warm_s"])
        meter.end("start")
        for name, far_s, busy_s, seconds in (
            (NEAR, 0, 0, sizes["near_s"]),
            (FAR, FAR_S, 0, sizes["slow_s"]),
            (BUSY, 0, BUSY_S, sizes["slow_s"]),
            (BUSIEST, 0, BUSIEST_S, sizes["busiest_s"]),
            ("near again", 0, 0, _AGAIN_S),
        ):
            relay.delay(far_s=far_s, busy_s=busy_s)
            await load.users(seconds)
            meter.end(name)
        relay.delay(busy_s=BUSY_S)
        await _overload(load, meter, sizes, rates)
        relay.delay()
        await load.abandon()
    return meter.phases


async def _overload(
    load: LifeLoad, meter: _PhaseMeter, sizes: Mapping[str, int], rates: Sequence[int]
) -> None:
    """Find the capacity, and offer a multiple of it."""
    for rate in rates:
        await load.offer(rate, sizes["step_s"])
        if meter.end(f"{rate}/s", rate, _RISE_S).lives_per_s < _KEPT_UP * rate:
            break
    for _ in range(_OVERLOADS):
        if not (best := capacity(meter.phases)):
            return
        offered = _OVERLOAD * best
        await load.offer(offered, sizes["overload_s"])
        name = f"{offered:.1f}/s"
        # A phase that clearly beats the capacity has found a higher one, and was no overload.
        if meter.end(name, offered).lives_per_s <= _NOISE * best:
            meter.phases[OVERLOAD] = meter.phases.pop(name)
            return


def _add_failures(config: Config, phases: Mapping[str, SlowPhase]) -> None:
    """Nothing was killed, so every failure is false. It belongs to the phase of its detection."""
    with closing(FleetConsumer(config, "recovery")) as feed:
        events = (decoded(FailureEvent, message) for message in feed.read_all())
        failures = {event.failure_id: event for event in events if event is not None}
    for failure in failures.values():
        begun = [phase for phase in phases.values() if phase.began_ms <= failure.detected_at]
        phase = begun[-1] if begun else phases["start"]
        phase.failures.append(f"{failure.type} of {failure.component}: {failure.description}")


def _summary(phase: SlowPhase) -> dict[str, str]:
    return {
        "lives": str(phase.lives),
        "lives/s": f"{phase.lives_per_s:.1f}",
        "p50, s": "-" if phase.p50_s is None else f"{phase.p50_s:.2f}",
        "errors": str(sum(phase.errors.values())),
        "expired leases": str(phase.expired_leases),
        "requests/s": f"{phase.requests_per_s:.0f}",
        "new connections": str(sum(phase.connections.values())),
    }


def _tables(phases: Mapping[str, SlowPhase]) -> list[Table]:
    summary = Table("phase", *_summary(phases[NEAR]), "failures")
    detail = Table("phase", "of", "requests", "by kind", "new connections")
    for name, phase in phases.items():
        summary.add_row(name, *_summary(phase).values(), str(len(phase.failures)))
        connections = Counter(phase.connections)
        connections["all"] = connections.total()
        for client, kinds in {"all": phase.requests_by_kind, **phase.requests}.items():
            listed = ", ".join(f"{kind} {count}" for kind, count in kinds.items())
            total = str(sum(kinds.values()))
            detail.add_row(
                name * (client == "all"), client, total, listed, str(connections[client])
            )
        detail.add_section()
    return [summary, detail]
