"""Headwater's LangGraph saver beside the PostgreSQL saver.

Each side has two worker processes, and the sides alternate call by call.
"""

from __future__ import annotations

import json
import random
import subprocess
from collections import defaultdict
from contextlib import ExitStack
from statistics import median

from benchmarks.child import ROOT, SideFailed, checkout_environment, run_side
from benchmarks.cluster import cluster, delete_topics, fresh_config, settings_of
from benchmarks.compaction import compacting
from benchmarks.peers.environment import peer_python
from benchmarks.report import Report, Target, say
from headwater.kafka.topics.setup import DEFAULT_PARTITIONS, connect_topics
from tests.support.postgres import postgres

_BARS = {
    "turn_known_ratio": 1.0,
    "turn_elsewhere_ratio": 1.5,
    "turn_new_ratio": 1.4,
    "turn_concurrent_ratio": 1.1,
    "turn_long_ratio": 0.9,
    "put_1mb_ratio": 0.5,
    "get_1mb_ratio": 0.5,
    "graph_written_mb": 3.5,
}
# As the broker: a commit waits for the write to the operating system, but not for the disk.
_POSTGRES = {"shared_buffers": "256MB", "max_wal_size": "4GB", "fsync": "off"}
_PACKAGES = ("langgraph", "langgraph-checkpoint", "langgraph-checkpoint-postgres", "psycopg")


class WorkerProcess:
    """Calls :mod:`benchmarks.langgraph_worker` in a process that ends with ``stack``."""

    def __init__(self, stack, python, settings):
        self._process = subprocess.Popen(
            [python, "-m", "benchmarks.langgraph_worker"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
            env={
                k: v
                for k, v in checkout_environment().items()
                if not k.startswith(("LANGSMITH_", "LANGCHAIN_"))
            },
        )
        stack.enter_context(self._process)
        stack.callback(self._process.kill)
        print(json.dumps(settings), file=self._process.stdin, flush=True)

    def call(self, *call):
        """The result of a method."""
        print(json.dumps(call), file=self._process.stdin, flush=True)
        if not (line := self._process.stdout.readline()):
            raise SideFailed(f"a worker ended in {call}; see above")
        return json.loads(line)


def run(*, quick: bool) -> Report:
    """One round, or three."""
    report = Report(
        name="langgraph",
        question="our time over the PostgreSQL saver's, and bytes for 200 turns",
        quick=quick,
        targets={name: Target(at_most=bar) for name, bar in _BARS.items()},
        setup={"partitions": DEFAULT_PARTITIONS, "postgres": _POSTGRES},
    )
    python = peer_python("langgraph")
    report.peer_versions = run_side("benchmarks.child:installed", python=python, packages=_PACKAGES)
    with cluster() as kafka, postgres(**_POSTGRES) as url, ExitStack() as stack:
        config = fresh_config(kafka, DEFAULT_PARTITIONS, "langgraph")
        connect_topics(config)
        stack.callback(delete_topics, config, config.prefix)
        positions = stack.enter_context(compacting(config))
        sides = {
            side: [WorkerProcess(stack, python, settings) for _ in range(2)]
            for side, settings in {
                "headwater": settings_of(config),
                "postgres": {"url": url},
            }.items()
        }

        def written():
            positions.wait()
            return kafka.disk_bytes(f"{config.prefix}*"), sides["postgres"][0].call("table_bytes")

        for workers in sides.values():
            workers[0].call("setup")
            for n in range(32):
                workers[n % 2].call("turn", f"warm-{n}", 1)
            workers[0].call("crowd", 1)
        for number in range(1 if quick else 3):
            say(f"round {number + 1}")
            _round(report, sides, number, written)
        if kafka.data_dir is None:
            del report.rounds["graph_written_mb"]
    return report


def _round(report, sides, number, written):
    samples = {side: defaultdict(list) for side in sides}

    def both(figure, *call, worker=0):
        for side in random.sample(list(sides), 2):
            times = sides[side][worker].call(*call)
            if figure:
                samples[side][figure].append(times)

    before = written()
    for n in range(200):
        both("turn_long", "turn", f"long-{number}", n + 1)
    ours, theirs = ((now - then) / 1e6 for now, then in zip(written(), before, strict=True))
    report.add(graph_written_mb=ours, postgres_tables_mb=theirs)
    both("turn_long_uncached", "turn", f"long-{number}", 201, worker=1)
    for n in range(39):
        thread, done = f"chat-{number}-{n // 13}", n % 13 * 3
        both(None, "turn", thread, done + 1, worker=1)
        both("turn_elsewhere", "turn", thread, done + 2)
        both("turn_known", "turn", thread, done + 3)
        both("turn_new", "turn", f"new-{number}-{n}", 1)
    for n in range(5):
        both("turn_concurrent", "crowd", 2 + 5 * number + n)
    for thread in (f"large-{number}-{n}" for n in range(5)):
        both(None, "put", thread)
        for _ in range(10):
            both("put_1mb", "put", thread)
            both("get_1mb", "get", thread)
        written()
        both("get_1mb_uncached", "get", thread, worker=1)
    for side, figures in samples.items():
        wall = {f"{name}_ms": median(t[0] for t in times) for name, times in figures.items()}
        cpu = {f"{name}_cpu_ms": median(t[1] for t in times) for name, times in figures.items()}
        report.add_side(side, wall | cpu)
    ours, theirs = report.sides["headwater"][-1], report.sides["postgres"][-1]
    report.add(**{f"{n}_ratio": ours[f"{n}_ms"] / theirs[f"{n}_ms"] for n in samples["postgres"]})
