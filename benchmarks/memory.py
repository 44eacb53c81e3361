"""Whether a compactor's memory levels off as new agents come, and what it takes after a restart."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil

from benchmarks.child import ROOT
from benchmarks.cluster import Cluster, cluster, delete_topics, fresh_config
from benchmarks.compaction import Positions
from benchmarks.failover_fleet import BenchmarkProcesses, tree_of
from benchmarks.report import Report, Target, say
from benchmarks.year_fill import labels_of, name_of
from benchmarks.year_installation import cpu_s
from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.kafka import clients
from headwater.kafka.produce.writer import Writer
from headwater.kafka.topics.setup import DEFAULT_PARTITIONS, connect_fleet
from headwater.log.chain import partition_of
from headwater.state.patch import SET
from headwater.state.runtime.entries import NEXT, RUNTIME
from headwater.state.runtime.lifecycle import START, StartRecord
from tests.support.compaction import Author

AGENTS, QUICK_AGENTS = 60_000, 16_000
SMALL_CACHES = "8MiB"
TARGETS = {"finished_growth": Target(at_most=1.1), "idle_growth": Target(at_most=1.1)}
_BATCH = 2000
_TEXT = "Where is my order? " * 50
_QUARTERS = (1, 2, 3, 4)
_LOOKS, _LOOK_S, _RESTING_SHARE = 30, 0.1, 0.05
"""A compactor rests if it uses less than this share of a core during so many looks."""
_PATIENCE_S = 240.0
_COMPACT = ("compact", "--commit-interval-ms", "250")
"""By default, the commit of a batch could wait 18 s for other commits."""

_Records = Callable[[Author, int], list[bytes]]


@dataclass(frozen=True, slots=True)
class _Side:
    kafka: Cluster
    scratch: Path
    tree: Path
    arguments: tuple[str, ...]


def run(*, quick: bool, against: str = "", cache_bytes: str = SMALL_CACHES) -> Report:
    """One round. ``against``: a commit or checkout that runs instead, with its default caches."""
    agents = QUICK_AGENTS if quick else AGENTS
    arguments = () if against else ("--cache-bytes", cache_bytes)
    report = Report(
        name="memory",
        question="does a compactor's memory grow with the number of agents?",
        quick=quick,
        targets=TARGETS,
        setup={"agents": agents, "arguments": arguments, "against": against or None},
    )
    with cluster() as kafka, tempfile.TemporaryDirectory(prefix="headwater-bench-") as scratch:
        tree = tree_of(against, Path(scratch)) if against else ROOT
        side = _Side(kafka, Path(scratch), tree, arguments)
        for kind, records in (("finished", _finished), ("idle", _idle)):
            say(f"{agents:,} {kind} agents")
            found = _plateau(side, records, agents)
            report.add(**{f"{kind}_{field}": value for field, value in found.items()})
        if not quick:
            say(f"{agents // 3:,} agents without their checkpoints")
            report.add(**_takeover(side, agents // 3))
    return report


def _idle(author: Author, _: int) -> list[bytes]:
    """An agent that a program has changed and released."""
    return [author.claim(), author.say(_TEXT), author.raw("RELEASE")]


def _finished(author: Author, number: int) -> list[bytes]:
    """A hosted agent, from its start to its result."""
    path = ["tool_contexts", RUNTIME]
    start = {START: StartRecord("Chat", labels_of(number))._asdict()}
    result = {"at": author.now_ms, "number": 1, "value": "ok"}
    return [
        author.claim(),
        author.say(_TEXT),
        author.change((SET, path, start)),
        author.change((SET, [*path, NEXT], result)),
        author.raw("RELEASE"),
    ]


def _plateau(side: _Side, records: _Records, agents: int) -> dict[str, float]:
    """The interval of checkpoints is short, so that they keep up as in a run of hours."""
    quarter, figures = agents // len(_QUARTERS), dict[str, float]()
    with _topics(side) as config:
        with _compactor(config, side, interval="2s") as process:
            for number in _QUARTERS:
                _write(config, records, range((number - 1) * quarter, number * quarter))
                figures[f"mb_{number}"] = _resident_mb(process)
            _peak_until_rest(process)
            figures["cpu_us"] = cpu_s(process) * 1e6 / agents
        with _compactor(config, side, interval="2s") as process:
            figures["restart_mb"] = _peak_until_rest(process)
    return figures | {"growth": figures["mb_4"] / figures["mb_2"]}


def _takeover(side: _Side, agents: int) -> dict[str, float]:
    """New compactors find idle agents whose checkpoints are due later, and then now."""
    figures = {}
    with _topics(side) as config:
        with _compactor(config, side, interval="1h"):
            _write(config, _idle, range(agents))
        for field, interval in (("waiting_mb", "1h"), ("due_mb", "2s")):
            with _compactor(config, side, interval) as process:
                figures[field] = _peak_until_rest(process)
    return figures


@contextmanager
def _topics(side: _Side) -> Iterator[Config]:
    config = fresh_config(side.kafka, DEFAULT_PARTITIONS, "memory")
    connect_fleet(config)
    yield config
    delete_topics(config, config.prefix)


@contextmanager
def _compactor(config: Config, side: _Side, interval: str) -> Iterator[psutil.Process]:
    with BenchmarkProcesses(config, side.scratch, side.tree) as processes:
        processes.start(
            "compactor", *_COMPACT, *side.arguments, HEADWATER_CHECKPOINTS_INTERVAL=interval
        )
        try:
            yield psutil.Process(processes["compactor"].pid)
        except Exception as error:
            error.add_note(processes.tails(20))
            raise
        processes.stop(_PATIENCE_S)


def _write(config: Config, records: _Records, numbers: range) -> None:
    """Each batch waits for its commit, so that the compactor has no backlog in memory."""
    topic = config.topic("events")
    with (
        closing(Positions(config)) as positions,
        closing(Writer(clients.producer(config), _PATIENCE_S)) as writer,
    ):
        for start in range(0, len(numbers), _BATCH):
            for number in numbers[start : start + _BATCH]:
                author = Author(name_of(number))
                author.now_ms = wall_ms()
                partition = partition_of(author.key, DEFAULT_PARTITIONS)
                for value in records(author, number):
                    writer.put(topic, partition, author.key, value)
            writer.settle()
            positions.wait()


def _resident_mb(process: psutil.Process) -> float:
    return float(process.memory_info().rss / 1e6)


def _peak_until_rest(process: psutil.Process) -> float:
    """The most resident memory from now until the process rests."""
    peak_mb, deadline_s = 0.0, time.monotonic() + _PATIENCE_S
    while time.monotonic() < deadline_s:
        before_s = cpu_s(process)
        for _ in range(_LOOKS):
            time.sleep(_LOOK_S)
            peak_mb = max(peak_mb, _resident_mb(process))
        if cpu_s(process) - before_s < _RESTING_SHARE * _LOOKS * _LOOK_S:
            return peak_mb
    raise TimeoutError(f"the compactor did not rest within {_PATIENCE_S:g} s")
