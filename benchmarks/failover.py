"""How long things stand still when something is killed: a node, a compactor, a partition's leader.

The phase `defaults` changes none of Headwater's settings. All others run in the fast profile, with
the settings under which `tests/fault/test_false_alarms.py` raises no alarm.

Times are those at which this process reads what was committed. Against another commit, its
fleets and this checkout's take turns on the same brokers, with the same observer.
"""

from __future__ import annotations

import tempfile
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import headwater
from benchmarks.child import ROOT
from benchmarks.failover_brokers import forget_topics, leader_rounds, settle_brokers
from benchmarks.failover_compactor import compactor_rounds
from benchmarks.failover_fleet import (
    PATIENCE_S,
    BenchmarkProcesses,
    Watcher,
    move,
    place,
    residents,
    tree_of,
)
from benchmarks.measure import percentile
from benchmarks.report import Report, Target, say
from headwater.config import Config
from headwater.kafka.topics.setup import DEFAULT_PARTITIONS, connect_fleet
from headwater.local import LocalKafka
from headwater.recovery import Failed

ROUNDS, QUICK_ROUNDS = 10, 1
LARGE_ROUNDS = 3
AGENTS, LARGE_AGENTS = 300, 1000
NODES = 3
SETTLE_S = 3.0
_PREFIX = "bench-failover-"
STEADY_BROKERS = {
    "broker.heartbeat.interval.ms": "2000",
    "broker.session.timeout.ms": "9000",
    "controller.quorum.election.timeout.ms": "1000",
    "controller.quorum.fetch.timeout.ms": "2000",
    "controller.quorum.request.timeout.ms": "2000",
    "metadata.max.idle.interval.ms": "500",
    "replica.fetch.wait.max.ms": "500",
    "replica.lag.time.max.ms": "30000",
    "group.consumer.session.timeout.ms": "45000",
    "group.consumer.heartbeat.interval.ms": "5000",
    "log.cleaner.backoff.ms": "15000",
}
"""Kafka's defaults, for the phases that kill only nodes. With timeouts of 400 ms on busy cores, the
brokers fence each other and expel the services from their groups, and nodes lose their leases."""
SHORT_SESSIONS = STEADY_BROKERS | {
    "group.consumer.session.timeout.ms": "500",
    "group.consumer.heartbeat.interval.ms": "100",
}
"""The group decides when a compactor is dead."""
_AT_ONCE = 100
TARGETS = {
    "takeover_p50_ms": Target(at_most=1000),
    "takeover_p99_ms": Target(at_most=2000),
    "lost": Target(at_most=0),
    "doubled": Target(at_most=0),
    "takeover_1000_p99_ms": Target(at_most=4000),
    "compactor_p50_ms": Target(at_most=1500),
    "leader_p50_ms": Target(at_most=1000),
}
RATIOS = {"takeover_ratio": Target(at_most=0.7), "takeover_1000_ratio": Target(at_most=0.4)}
"""Set for the baseline, ``--against e3c765c``."""
PHASES = {
    "nodes": ("takeover_p50_ms", "takeover_p99_ms", "lost", "doubled", "takeover_ratio"),
    "defaults": (),
    "thousand": ("takeover_1000_p99_ms", "takeover_1000_ratio"),
    "compactor": ("compactor_p50_ms",),
    "leader": ("leader_p50_ms",),
}
"""The targets that each phase measures."""


class MeasuredTree(NamedTuple):
    """The code of a fleet, and the prefix of its figures."""

    path: Path
    name: str = "headwater"
    prefix: str = ""

    def add(self, report: Report, **figures: float) -> None:
        """Add its figures to a report."""
        report.add(**{self.prefix + name: value for name, value in figures.items()})


def run(
    *, quick: bool, phase: Sequence[str] = (), against: str = "", rounds: int = 0, brokers: int = 3
) -> Report:
    """The chosen phases, one after the other, with ``brokers``; a leader is one of three."""
    phases = phase or [name for name in PHASES if not (quick and name in ("defaults", "thousand"))]
    rounds = rounds or (QUICK_ROUNDS if quick else ROUNDS)
    report = Report(
        name="failover",
        question="how long does an agent stand still when what carries it is killed?",
        quick=quick,
        targets=TARGETS | RATIOS if against else TARGETS,
        left_out={target for name in PHASES.keys() - phases for target in PHASES[name]},
        setup={
            "brokers": brokers,
            "nodes": NODES,
            "agents": AGENTS,
            "rounds": rounds,
            "profile": "fast, except in the phase defaults",
        },
    )
    report.setup |= {"phases": list(phases), "against": against or None}
    with tempfile.TemporaryDirectory(prefix="headwater-bench-") as scratch:
        trees = [MeasuredTree(ROOT)]
        if against:  # last, so that it has the warmer brokers
            trees.append(MeasuredTree(tree_of(against, Path(scratch)), "against", "against_"))
        # Brokers of their own: what the fleets did to theirs must not count for the others.
        for count, properties, group in (
            (
                brokers,
                STEADY_BROKERS,
                {"nodes": _third, "defaults": _defaults, "thousand": _thousand},
            ),
            (brokers, SHORT_SESSIONS, {"compactor": _compactors}),
            (3, {}, {"leader": _leaders}),
        ):
            if chosen := [measure for name, measure in group.items() if name in phases]:
                say(f"starting brokers: {count}")
                with LocalKafka(count, properties=properties) as kafka:
                    for measure in chosen:
                        with _noting_failure(report):
                            measure(report, kafka, trees, rounds)
    report.add(**ratios(report.figures()))
    return report


def ratios(figures: dict[str, float]) -> dict[str, float]:
    """This checkout's times over those of the other commit, where both were measured."""
    compared = {
        "takeover_ratio": "after_detection_ms",
        "takeover_1000_ratio": "takeover_1000_p99_ms",
        "compactor_ratio": "compactor_p50_ms",
    }
    return {
        ratio: figures[name] / figures[f"against_{name}"]
        for ratio, name in compared.items()
        if name in figures and f"against_{name}" in figures
    }


@contextmanager
def _noting_failure(report: Report) -> Iterator[None]:
    """What goes wrong in one part costs the others nothing: its figures are missing."""
    try:
        yield
    except RuntimeError as error:
        report.notes.append(f"not measured: {error}")
        say(str(error))


def _third(report: Report, kafka: LocalKafka, trees: list[MeasuredTree], rounds: int) -> None:
    """Kill a node with a third of the agents, again and again."""
    for tree in trees:
        found = _kills(report, kafka, tree, rounds, "Counter", AGENTS)
        takeover_ms = percentile(found.takeovers_ms, 0.5)
        detect_ms = percentile(found.detections_ms, 0.5)
        tree.add(
            report,
            takeover_p50_ms=takeover_ms,
            takeover_p99_ms=percentile(found.takeovers_ms, 0.99),
            detect_p50_ms=detect_ms,
            after_detection_ms=takeover_ms - detect_ms,
            lost=found.lost,
            doubled=found.doubled,
            expired_leases=found.expired_leases,
        )


def _defaults(report: Report, kafka: LocalKafka, trees: list[MeasuredTree], rounds: int) -> None:
    """The same with the default lease, and the default number of warm replicas."""
    for tree in trees:
        found = _kills(report, kafka, tree, rounds, "Counter", AGENTS, profile="default")
        tree.add(
            report,
            default_takeover_p50_ms=percentile(found.takeovers_ms, 0.5),
            default_takeover_p99_ms=percentile(found.takeovers_ms, 0.99),
            default_lost=found.lost,
            default_doubled=found.doubled,
        )


def _thousand(report: Report, kafka: LocalKafka, trees: list[MeasuredTree], rounds: int) -> None:
    """Kill a node with all agents, large ones; a fleet of its own each time."""
    fleets: dict[MeasuredTree, list[Found]] = {}
    for tree in trees * min(rounds, LARGE_ROUNDS):
        with _noting_failure(report):
            found = _kills(report, kafka, tree, 0, "LargeCounter", LARGE_AGENTS)
            fleets.setdefault(tree, []).append(found)
    for tree, all_found in fleets.items():
        takeovers = [ms for each in all_found for ms in each.takeovers_ms]
        tree.add(
            report,
            takeover_1000_p50_ms=percentile(takeovers, 0.5),
            takeover_1000_p99_ms=percentile(takeovers, 0.99),
            lost_or_doubled_1000=sum(each.lost + each.doubled for each in all_found),
            expired_leases_1000=sum(each.expired_leases for each in all_found),
        )


def _compactors(report: Report, kafka: LocalKafka, trees: list[MeasuredTree], rounds: int) -> None:
    for tree in trees:
        with _installation(kafka) as (config, scratch):
            _figures(
                report, tree, "compactor", compactor_rounds(config, scratch, rounds, tree.path)
            )


def _leaders(report: Report, kafka: LocalKafka, trees: list[MeasuredTree], rounds: int) -> None:
    """Only for this checkout, since the writer is this process."""
    with _installation(kafka) as (config, _):
        _figures(report, trees[0], "leader", leader_rounds(config, kafka, rounds))


@contextmanager
def _installation(kafka: LocalKafka, profile: str = "fast") -> Iterator[tuple[Config, Path]]:
    """New topics in place of those of the last fleet, and a folder."""
    config = _config(kafka, profile)
    forget_topics(config, _PREFIX)
    connect_fleet(config)
    settle_brokers(config, kafka)
    with tempfile.TemporaryDirectory(prefix="headwater-bench-") as scratch:
        yield config, Path(scratch)


def _config(kafka: LocalKafka, profile: str) -> Config:
    return Config(
        bootstrap_servers=kafka.bootstrap_servers,
        prefix=f"{_PREFIX}{uuid.uuid4().hex[:8]}.",
        partitions=DEFAULT_PARTITIONS,
        disk_sync=False,
        profile=profile,
        node_id="bench-failover",
    )


def _figures(report: Report, tree: MeasuredTree, name: str, seconds: list[float]) -> None:
    ms = [s * 1000 for s in seconds]
    tree.add(report, **{f"{name}_p50_ms": percentile(ms, 0.5), f"{name}_max_ms": max(ms)})
    report.add_side(f"{tree.name} {name}", {"ms": [round(m, 1) for m in ms]})


@contextmanager
def _fleet(config: Config, scratch: Path, tree: Path) -> Iterator[BenchmarkProcesses]:
    with BenchmarkProcesses(config, scratch, tree) as processes:
        processes.start("compactor-1", "compact")
        processes.start("detector-1", "detect")
        processes.start("strategies-1", "heal")
        try:
            yield processes
        except BaseException:
            say(processes.tails(15))
            raise


@dataclass(slots=True)
class Found:
    """What came of killing nodes."""

    takeovers_ms: list[float] = field(default_factory=list)
    detections_ms: list[float] = field(default_factory=list)
    lost: int = 0
    doubled: int = 0
    expired_leases: int = 0


def _kills(
    report: Report,
    kafka: LocalKafka,
    tree: MeasuredTree,
    rounds: int,
    kind: str,
    agents: int,
    *,
    profile: str = "fast",
) -> Found:
    """Kill one node of three: a round to warm up, and then ``rounds`` with a third of the agents;
    or, where that is 0, one with all of them.
    """
    names = [f"{kind.lower()}-{n}" for n in range(agents)]
    found = Found()
    with (
        _installation(kafka, profile) as (config, scratch),
        _fleet(config, scratch, tree.path) as processes,
        Watcher(config, DEFAULT_PARTITIONS) as watcher,
    ):
        ids = [f"node-{n}" for n in range(NODES)]
        for node in ids:
            _start_node(processes, node, kind)
        _until(lambda: _heard(config) >= set(ids), "all nodes beat")
        _populate(config, watcher, ids if rounds else ids[:1], names, kind)
        for number in range(rounds + 1):
            say(f"{tree.name}, {kind}: round {number or 1 - bool(rounds)}")
            settle_brokers(config, kafka)
            time.sleep(SETTLE_S)
            victim = ids.pop(0)
            killed = _kill(processes, watcher, victim, residents(config)[victim])
            takeovers = killed.pop("takeovers_ms")
            if number or not rounds:  # brokers that have just started are compiled as they go
                found.detections_ms.append(killed["detected_ms"])
                found.takeovers_ms += takeovers
                report.add_side(f"{tree.name} {kind}", killed)
            if number < rounds:
                ids.append(f"node-{NODES + number}")
                _start_node(processes, ids[-1], kind)
                _until(lambda: ids[-1] in _heard(config), "the new node beats")
                _rebalance(config, ids[-1], agents)
        found.lost, found.doubled = _account(config, processes, names)
        logs = (path.read_text() for path in scratch.glob("node-*.log"))
        found.expired_leases = sum(log.count("the lease expired") for log in logs)
    return found


def _populate(
    config: Config, watcher: Watcher, nodes: list[str], names: list[str], kind: str
) -> None:
    """Start agents in portions, so that their first states do not overload the machine."""
    for start in range(0, len(names), _AT_ONCE):
        some = range(start, min(start + _AT_ONCE, len(names)))
        shares = {
            node: [names[n] for n in some if n % len(nodes) == i] for i, node in enumerate(nodes)
        }
        place(config, shares, kind)
        _until(lambda: len(watcher.epochs) >= some.stop, "each agent has made a change")  # noqa: B023


def _start_node(processes: BenchmarkProcesses, node: str, kind: str) -> None:
    replicas = ("--replicas", str(LARGE_AGENTS), "--replica-memory", "512")
    options = replicas if processes.config.profile == "fast" else ()
    kinds = f"benchmarks.failover_agents:{kind}"
    processes.start(node, "node", "run", kinds, "--no-supervise", *options)


def _heard(config: Config) -> set[str]:
    from headwater.fleet.nodes import HeartbeatFeed

    pulse = HeartbeatFeed(config, history_s=2.0)
    try:
        while not pulse.caught_up:
            pulse.read(0.05)
        return {process.node_id for process in pulse.latest.values() if process.mode == "RUNNING"}
    finally:
        pulse.close()


def _kill(
    processes: BenchmarkProcesses, watcher: Watcher, victim: str, moved: list[str]
) -> dict[str, Any]:
    """Kill a node; how long until each of its agents made a change elsewhere."""
    before = {agent: watcher.epoch(agent) for agent in moved}
    died = processes[victim].kill()
    _until(
        lambda: all(watcher.epoch(agent) > before[agent] for agent in moved),
        f"each of the {len(moved)} agents of {victim} continues on another node",
    )
    firsts = [
        min(seen.first_s for epoch, seen in watcher.epochs[agent].items() if epoch > before[agent])
        for agent in moved
    ]
    takeovers = [(first - died) * 1000 for first in firsts]
    return {
        "agents": len(moved),
        "detected_ms": (min(at for at in watcher.detected[victim] if at > died) - died) * 1000,
        "p50_ms": percentile(takeovers, 0.5),
        "p99_ms": percentile(takeovers, 0.99),
        "takeovers_ms": takeovers,
    }


def _rebalance(config: Config, target: str, agents: int) -> None:
    """Move as many agents to the new node as make the nodes even."""
    others = {node: names for node, names in residents(config).items() if node != target and names}
    spare = {node: len(names) - agents // NODES for node, names in others.items()}
    moved = {n: others[n][: max(0, count)] for n, count in spare.items() if count > 0}
    move(config, moved, target)


def _account(config: Config, processes: BenchmarkProcesses, names: list[str]) -> tuple[int, int]:
    """Acknowledged steps that the states do not have, and steps that they have twice."""
    noted: dict[str, set[int]] = {name: set() for name in names}
    for line in processes.notes.read_text().splitlines():
        agent, number = line.split()
        noted[agent].add(int(number))
    lost = doubled = 0
    with headwater.connect(config) as client:
        for found in client.recover_many(names):
            if isinstance(found, Failed):
                raise found.error
            counted = Counter(found.state.messages)
            lost += len(noted[found.agent_id] - counted.keys())
            doubled += sum(times - 1 for times in counted.values())
    return lost, doubled


def _until(true: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not true():
        if time.monotonic() > deadline:
            raise RuntimeError(f"not in {PATIENCE_S:g} s: {what}")
        time.sleep(0.02)
