"""What `year` measures in new processes. Each imports only what it measures, since its memory
counts.
"""

from __future__ import annotations

import os
import statistics
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from datetime import timedelta
from functools import partial
from typing import Any

import psutil
from confluent_kafka import Consumer, Message

import headwater
from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.kafka import clients
from headwater.kafka.topics.setup import DEFAULT_PARTITIONS

_PASSES = 21
_AUDITED_PARTITIONS = 3
_read: Counter[str | None] = Counter()
"""Records by topic."""


class _CountingConsumer(Consumer):
    def poll(self, *arguments: Any, **options: Any) -> Message | None:
        message = super().poll(*arguments, **options)
        _count([] if message is None else [message])
        return message

    def consume(self, *arguments: Any, **options: Any) -> list[Message]:
        _count(messages := super().consume(*arguments, **options))
        return messages


def _count(messages: list[Message]) -> None:
    _read.update(each.topic() for each in messages if each.error() is None)


def _configured(params: dict[str, Any], *, counting: bool = False) -> Config:
    os.environ.update(params["environment"])
    if counting:
        vars(clients)["Consumer"] = _CountingConsumer
    return Config.load()


def _cpu_ms(call: Callable[[], object]) -> float:
    began_s = time.process_time()
    call()
    return (time.process_time() - began_s) * 1000


def _process() -> dict[str, float]:
    return {"ready_cpu_s": time.process_time(), "rss_mb": psutil.Process().memory_info().rss / 1e6}


def _begin(hw: headwater.Client, name: str) -> None:
    with hw.agent(name) as agent, agent.change() as state:
        state.messages.append("Hello.")


def lookup_records(params: dict[str, Any]) -> dict[str, Any]:
    """The records of all topics that a new connection reads to begin each of the new ``ids``."""
    config, counts = _configured(params, counting=True), []
    for name in params["ids"]:
        _read.clear()
        with headwater.connect(config) as hw:
            _begin(hw, name)
        counts.append(_read.total())
    return {"median": statistics.median(counts), "most": max(counts)}


def lookup_cpu(params: dict[str, Any]) -> dict[str, Any]:
    """One connection begins each of the new ``ids``."""
    first, *others = params["ids"]
    with headwater.connect(_configured(params)) as hw:
        _begin(hw, first)
        ready = _process()
        times = [_cpu_ms(partial(_begin, hw, name)) for name in others]
        return ready | {"cpu_ms": statistics.median(times)}


def first_listing(params: dict[str, Any]) -> dict[str, Any]:
    """The first call of a connection lists the ``expected`` agents by their ``labels``."""
    found: list[str] = []
    with headwater.connect(_configured(params)) as hw:
        cpu_ms = _cpu_ms(lambda: found.extend(hw.agents(labels=params["labels"])))
        if sorted(found) != sorted(params["expected"]):
            raise RuntimeError(f"{params['labels']} lists {found}, not {params['expected']}")
        return _process() | {"cpu_ms": cpu_ms}


def first_saver_call(params: dict[str, Any]) -> dict[str, Any]:
    """LangGraph's saver, with its default connection, reads a new thread."""
    from headwater.ext.langgraph import HeadwaterSaver

    _configured(params)
    cpu_ms = _cpu_ms(lambda: HeadwaterSaver().get_tuple({"configurable": {"thread_id": "new"}}))
    return _process() | {"cpu_ms": cpu_ms}


def retention_pass(params: dict[str, Any]) -> dict[str, Any]:
    """Passes with the cache of a service that has stopped."""
    from consumers.retention.cache import cache_path
    from consumers.retention.job import Retention

    config = _configured(params)
    with closing(Retention(config, DEFAULT_PARTITIONS, cache=cache_path(config))) as retention:
        times = [_cpu_ms(lambda: retention.run(wall_ms())) for _ in range(1 + _PASSES)]
        return {"rss_mb": _process()["rss_mb"], "cpu_ms": statistics.median(times[1:])}


def audit_round(params: dict[str, Any]) -> dict[str, Any]:
    """The index records that rounds of the audit's sweep read to choose and verify agents."""
    from consumers.detectors.audit.index_cursors import AGENTS_A_ROUND, IndexCursors, SweepPosition
    from headwater.recovery import Recovery
    from headwater.recovery.verify import verify

    config, agents = _configured(params, counting=True), 0
    with closing(Recovery(config, DEFAULT_PARTITIONS)) as recovery:
        cursors = IndexCursors(recovery)
        cursors.resume((), dict.fromkeys(range(DEFAULT_PARTITIONS), SweepPosition()))
        for _ in range(_AUDITED_PARTITIONS):
            _, ids = cursors.next_of_all(range(DEFAULT_PARTITIONS))
            agents += len(list(verify(recovery, ids)))
    return {"records": _read[config.topic("index")] / agents * AGENTS_A_ROUND}


def audit_sweep(params: dict[str, Any]) -> dict[str, Any]:
    """A detector whose audit does not pause, until it has swept all agents or ``seconds`` pass."""
    from consumers.detectors import service
    from consumers.detectors.audit import auditor
    from headwater.fleet.records import FailureType

    auditor._LEAST_REST_S, auditor._POLL_S, auditor._SWEEP_REST_TIMES = 0.01, 0.001, 0
    detector = service.DetectionService(_configured(params), audit_after=timedelta(0))
    audit, stop, rss_mb = detector._auditor, threading.Event(), 0.0
    swept, done, sweep = Counter[str](), set[int](), audit._sweep

    def counting(verifier: Any) -> None:
        began_s, wall_s = time.thread_time(), time.monotonic()
        sweep(verifier)
        if (portion := audit._cursors.portion).end and portion.partition not in done:
            swept.update(agents=len(portion.ids), us=round((time.thread_time() - began_s) * 1e6))
            swept.update(wall_us=round((time.monotonic() - wall_s) * 1e6))
            done.update([portion.partition] * audit._cursors.sweeps[portion.partition].is_over)

    vars(audit)["_sweep"] = counting
    (thread := threading.Thread(target=detector.run, args=[stop])).start()
    until_s = time.monotonic() + params["seconds"]
    while len(done) < DEFAULT_PARTITIONS and time.monotonic() < until_s:
        time.sleep(0.2)
        rss_mb = max(rss_mb, _process()["rss_mb"])
    stop.set()
    thread.join()
    return {
        "swept": swept["agents"],
        "cpu_us_an_agent": swept["us"] / swept["agents"],
        "wall_us_an_agent": swept["wall_us"] / swept["agents"],
        "peak_rss_mb": rss_mb,
        "failures": sum(len(audit.findings(of)) for of in FailureType),
    }
