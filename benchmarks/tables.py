"""How fast ``headwater rebuild`` derives the changelog tables, beside the compactor."""

from __future__ import annotations

import resource
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

from benchmarks.child import run_side
from benchmarks.cluster import (
    Cluster,
    cluster,
    config_of,
    delete_topics,
    fresh_config,
    raw_consumer,
    settings_of,
)
from benchmarks.load import BEGIN, Feeder, Texts, make_chains, set_data
from benchmarks.measure import Meter, per_event
from benchmarks.report import Report, Target, say
from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.kafka.topics.setup import DEFAULT_PARTITIONS, connect_topics
from headwater.process.program import settled
from headwater.state.patch import encode_patch
from headwater.upgrade.topic_set import TopicSet
from streams.rebuild import rebuild
from streams.snapshots import Compactor
from streams.snapshots.app import rare_collections

ROUNDS = 3
AGENTS, QUICK_AGENTS = 20_000, 1_500
CHANGES, CHANGE_BYTES, KEYS = 48, 1024, 8
WORKERS = 2
PAUSES_MS = {"dense": 1000, "spread": 60_000}
"""The time between two changes of an agent, by log."""
TARGETS = {
    "spread_cpu_vs_compactor": Target(at_most=2),
    "dense_cpu_vs_compactor": Target(at_most=1),
    "two_workers_speedup": Target(at_least=1.3),
    "fixed_s": Target(at_most=3.6),
}
_NOTES = (
    "a rebuild is the whole call: lock, replay, proof of every state, and writing both topics",
    "its CPU time includes that of its workers, from their start",
    "the compactor begins with empty tables, and ends when it has committed the whole log",
    "two_workers_speedup is that of the log on which it is lower; fixed_s is for an empty log",
)
_QUICK = (
    "quick: the CPU times are those of one process, and the speed-up is not measured, because on "
    "so short a log the start of the workers outweighs their work"
)
_POLL_S = 0.1


def run(*, quick: bool) -> Report:
    """Write each log, then alternate between compacting it, rebuilding from it and consuming it."""
    agents, rounds = (QUICK_AGENTS, 1) if quick else (AGENTS, ROUNDS)
    report = Report(
        name="tables",
        question="how fast are snapshots and index derived again from the events?",
        quick=quick,
        targets=TARGETS,
        setup={"agents": agents, "partitions": DEFAULT_PARTITIONS, "changes": CHANGES},
        notes=[*_NOTES, _QUICK] if quick else list(_NOTES),
        left_out={"two_workers_speedup"} if quick else set(),
    )
    with cluster() as kafka:
        for number in range(1, rounds + 1):
            say(f"round {number}")
            speedups = [_measure(report, kafka, name, agents) for name in PAUSES_MS]
            if not quick:
                report.add(two_workers_speedup=min(speedups))
            with _log(kafka, 0, 0) as empty:
                report.add(fixed_s=_rebuilt(empty, workers=1)["wall_s"])
    return report


def _measure(report: Report, kafka: Cluster, name: str, agents: int) -> float:
    """One round on one log. Returns the speed-up by workers."""
    with _log(kafka, agents, PAUSES_MS[name]) as log:
        compactor = run_side("benchmarks.tables:compact", **log)
        report.add_side(f"compactor, {name}", compactor)
        ours = alone = _rebuilt(log, workers=1)
        report.add_side(f"headwater, {name}, one process", alone)
        if not report.quick:
            ours = _rebuilt(log, workers=WORKERS)
            report.add_side(f"headwater, {name}, two workers", ours)
        report.add(**{f"{name}_cpu_vs_compactor": ours["cpu_s"] / compactor["cpu_s"]})
        if name == "dense":
            plain = run_side("benchmarks.tables:consume", **log)
            report.add_side("plain consumer", plain)
            report.add(rate_ratio=plain["wall_s"] / ours["wall_s"], seconds=ours["wall_s"])
    return float(alone["wall_s"] / ours["wall_s"])


@contextmanager
def _log(kafka: Cluster, agents: int, pause_ms: int) -> Iterator[dict[str, Any]]:
    """New topics with events, as the parameters of a side."""
    config = fresh_config(kafka, DEFAULT_PARTITIONS, "tables")
    events = fill(config, agents, CHANGES, pause_ms)
    yield {**settings_of(config), "agents": agents, "events": events}
    delete_topics(config, config.prefix)


def _rebuilt(log: dict[str, Any], *, workers: int) -> dict[str, Any]:
    TopicSet(config_of(log)).delete(["snapshots", "index"])
    return run_side("benchmarks.tables:replay", **log, workers=workers)


def fill(config: Config, agents: int, changes: int, pause_ms: int) -> int:
    """Write the agents' events in turns, the last of which is dated now. Returns their number."""
    chains = make_chains((f"agent-{n}" for n in range(agents)), connect_topics(config), agents)
    texts, feeder = Texts(agents), Feeder(config, config.topic("events"))
    at_ms, begin = wall_ms() - changes * pause_ms, encode_patch(BEGIN)
    feeder.send([(each.partition, each.key, each.claim(at_ms)) for each in chains], at_ms)
    feeder.send([(each.partition, each.key, each.change(begin, at_ms)) for each in chains], at_ms)
    for turn in range(changes):
        at_ms += pause_ms
        patches = (set_data(f"key-{turn % KEYS}", texts.take(CHANGE_BYTES)) for _ in chains)
        feeder.send([(c.partition, c.key, c.change(next(patches), at_ms)) for c in chains], at_ms)
    return agents * (changes + 2)


def replay(params: dict[str, Any]) -> dict[str, Any]:
    """Side: rebuild both tables. ``peak_mb`` is that of the largest process."""
    meter = Meter()
    meter.start()
    done = rebuild(config_of(params), workers=params["workers"])
    measured, workers = meter.stop(), resource.getrusage(resource.RUSAGE_CHILDREN)
    if (done.replaced, done.agents, done.events) != (True, params["agents"], params["events"]):
        raise RuntimeError(f"the rebuild is incomplete: {done}")
    measured["cpu_s"] += workers.ru_utime + workers.ru_stime
    peak = max(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, workers.ru_maxrss)
    measured["peak_mb"] = peak * (1 if sys.platform == "darwin" else 1024) / 1e6
    return per_event(measured, done.events) if done.events else measured


def compact(params: dict[str, Any]) -> dict[str, Any]:
    """Side: a compactor with its defaults, until it has committed all events."""
    compactor, stop, meter = Compactor(config_of(params)), threading.Event(), Meter()
    with settled(), rare_collections(), ThreadPoolExecutor(1) as thread:  # as in its own process
        meter.start()
        running = thread.submit(compactor.run, stop)
        while compactor.stats().counts.events < params["events"] and not running.done():
            time.sleep(_POLL_S)
        measured = meter.stop()
        stop.set()
        running.result()
    return per_event(measured, params["events"])


def consume(params: dict[str, Any]) -> dict[str, Any]:
    """Side: read the same events, and only count them."""
    config, meter, count = config_of(params), Meter(), 0
    meter.start()
    with closing(raw_consumer(config, {config.topic("events"): range(params["partitions"])})) as c:
        while count < params["events"]:
            count += sum(each.error() is None for each in c.consume(2000, 0.05))
    return per_event(meter.stop(), count)
