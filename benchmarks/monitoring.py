"""What metrics and spans add to `publish` and `compact`.

The added work is timed by itself, because it is smaller than the noise between two runs.
"""

from __future__ import annotations

import importlib
import threading
import time
import timeit
from typing import Any

from benchmarks import compact, publish
from benchmarks.child import run_side
from benchmarks.cluster import cluster, config_of, delete_topics, fresh_config, settings_of
from benchmarks.report import Report, Target, say
from headwater.diagnostics.tracing import is_tracing
from headwater.kafka.topics.setup import connect_topics
from headwater.process.program import settled
from streams.snapshots import Compactor
from streams.snapshots.app import monitor_of

ROUNDS = 3
TARGETS = {"publish_percent": Target(at_most=5), "compact_percent": Target(at_most=5)}
_CHECKS = 1_000_000
_SCRAPE_S = 0.5
_TIMEOUT_S = 300.0


def run(*, quick: bool) -> Report:
    """The loads of both benchmarks, in turn."""
    count = 30_000 if quick else 200_000
    report = Report(
        name="monitoring",
        question="which share of the CPU time goes to metrics and spans?",
        quick=quick,
        targets=TARGETS,
        setup={"events": count, "scrape_s": _SCRAPE_S},
    )
    events, _ = compact.make_events(count)
    with cluster() as kafka:
        for number in range(1, ROUNDS + 1):
            say(f"round {number}")
            config = fresh_config(kafka, compact.PARTITIONS, f"monitoring-{number}")
            connect_topics(config)
            compact.Feeder(config, config.topic("events")).send(events)
            load = {"agent": "a", "events": count, "warm_up": count // 10, "acks": 10, "seed": 1}
            params = {**settings_of(config), **load, "total": len(events)}
            report.add(
                **run_side("benchmarks.monitoring:compact_side", **params),
                **run_side("benchmarks.monitoring:publish_side", **params),
            )
            delete_topics(config, config.prefix)
    return report


def publish_side(params: dict[str, Any]) -> dict[str, Any]:
    """Side: a change checks once for a tracer, which costs most if the API is imported."""
    importlib.import_module("opentelemetry.trace")
    change_us = publish.headwater_side(params)["cpu_us"]
    check_us = timeit.timeit(is_tracing, timer=time.thread_time, number=_CHECKS) * 1e6 / _CHECKS
    return {"publish_percent": 100 * check_us / change_us}


def compact_side(params: dict[str, Any]) -> dict[str, Any]:
    """Side: this thread renders the metrics and conditions of a compactor with a backlog."""
    config, stop = config_of(params), threading.Event()
    compactor = Compactor(config)
    monitor = monitor_of(compactor, config)
    monitor.answer("/metrics")  # imports prometheus-client
    work = threading.Thread(target=compactor.run, args=(stop,), daemon=True)
    with settled():
        own_s, all_s = time.thread_time(), time.process_time()
        deadline_s = time.monotonic() + _TIMEOUT_S
        work.start()
        while compactor.stats().counts.events < params["total"]:
            if time.monotonic() > deadline_s:
                raise RuntimeError("the events were not compacted in time")
            time.sleep(_SCRAPE_S)
            monitor.reported_conditions()
            monitor.answer("/metrics")
        own_s, all_s = time.thread_time() - own_s, time.process_time() - all_s
        stop.set()
        work.join()
    return {"compact_percent": 100 * own_s / (all_s - own_s)}
