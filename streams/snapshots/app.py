"""Runs one instance of the compactor until a signal stops it."""

from __future__ import annotations

import gc
import json
import logging
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from types import MappingProxyType

from headwater.config import Config
from headwater.errors import RetryableError
from headwater.fleet.records import ProcessRole
from headwater.kafka.topics.setup import connect_topics
from headwater.process.endpoint import Monitor
from headwater.process.program import serve
from headwater.recovery import Recovery
from headwater.recovery.calibrate import Predictor
from headwater.recovery.predict import TYPICAL, Rates

from .caches import CACHE_BYTES
from .compactor import Compactor, to_json
from .monitoring import CompactorMetrics
from .partition import Timing
from .strategy import make_strategy

log = logging.getLogger("headwater.compactor")

_YOUNG_OBJECTS = 100_000
"""More than concurrent commits usually hold."""


def run(
    config: Config,
    *,
    commit_interval_ms: int | None = None,
    cache_bytes: int = CACHE_BYTES,
    strategy: str = "outweigh",
    rto_ms: float | None = None,
    chain: Mapping[str, float | None] = MappingProxyType({}),
    json_stats: bool = False,
    stop: threading.Event | None = None,
) -> None:
    """Run a compactor until SIGTERM or SIGINT; then commit pending changes and return.

    ``rto_ms`` is the recovery time that the strategy "budget" aims for, with rates measured at the
    start; ``chain`` has figures for "chain-length". With ``json_stats`` the last line on stdout is
    a JSON object with statistics. Raises Headwater's errors that no retry can resolve.
    """
    # This validates the arguments before any rates are measured.
    chosen = make_strategy(strategy, rto_ms=rto_ms, chain=chain)
    if rto_ms is not None:
        chosen = make_strategy(strategy, rto_ms=rto_ms, rates=measured_rates(config))
    timing = Timing(commit_s=None if commit_interval_ms is None else commit_interval_ms / 1000)
    compactor = Compactor(config, strategy=chosen, timing=timing, cache_bytes=cache_bytes)

    def work(stopping: threading.Event) -> None:
        with rare_collections() if stop is None else nullcontext():  # if the process is its own
            compactor.run(stopping)

    try:
        serve(config, ProcessRole.COMPACTOR, work, monitor_of(compactor, config), stop)
    finally:
        if json_stats:
            sys.stdout.write(json.dumps(to_json(compactor.stats())) + "\n")


@contextmanager
def rare_collections() -> Iterator[None]:
    """Within the block, the objects of commits do not start the garbage collector. During a backlog
    they would count as old ones, and cause a pass over all cached agents every second or two.
    """
    before = gc.get_threshold()
    gc.set_threshold(_YOUNG_OBJECTS, *before[1:])
    try:
        yield
    finally:
        gc.set_threshold(*before)


def monitor_of(compactor: Compactor, config: Config) -> Monitor:
    """What the process reports about a compactor."""
    monitor = Monitor(config, ProcessRole.COMPACTOR)
    metrics = CompactorMetrics(compactor, config.max_compactor_lag)
    monitor.watch(metrics)
    monitor.conditions = metrics.conditions
    return monitor


def measured_rates(config: Config) -> Rates:
    """Measure this process's recovery rates, for about a second. Returns typical rates if there are
    no agents, or if Kafka is unavailable.
    """
    try:
        recovery = Recovery(config, connect_topics(config), follow_index=True)
        try:
            return Predictor(recovery).calibrate()
        finally:
            recovery.close()
    except RetryableError as error:
        log.warning("recovery rates not measured, using typical ones: %s", error)
        return TYPICAL
