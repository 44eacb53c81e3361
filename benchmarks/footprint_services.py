"""The services' part of `footprint`: what `headwater up` and two nodes cost while nothing happens.

Agents are written to every partition first, so that each service has made the connections that it
needs for work. All settings are the defaults.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import psutil

import headwater
from benchmarks.cluster import Cluster, delete_topics, fresh_config
from benchmarks.failover_fleet import BenchmarkProcesses
from benchmarks.report import Target, say
from headwater.config import Config
from headwater.fleet.clients import FleetConsumer
from headwater.kafka import clients
from headwater.kafka.topics.setup import DEFAULT_PARTITIONS, connect_fleet
from headwater.local import LocalKafka
from headwater.log.chain import partition_of

TARGETS = {
    "services_connections": Target(at_most=120),
    "idle_mb_per_day": Target(at_most=300),
}
NODES = ("node-1", "node-2")
_SETTLE_S = 12
"""For the first audit and backup, and until the readers of the start are closed."""
_PATIENCE_S = 120.0
_DAY_S = 86_400


def measure(kafka: LocalKafka, *, quick: bool) -> dict[str, float]:
    """Connections and threads of the services; bytes and shares of a core, with the nodes."""
    seconds = 15 if quick else 60  # whole periods of the commits of insights
    with _idle_fleet(kafka) as processes:
        say(f"services: idle for {seconds} s")
        services, nodes = _family(processes, "up"), _family(processes, *NODES)
        brokers = [psutil.Process(node.pid) for node in kafka.status.nodes]
        groups = {"services": services, "nodes": nodes, "brokers": brokers}
        cpu_s = {name: _cpu_s(group) for name, group in groups.items()}
        sizes, began_s, connections = _log_bytes(kafka), time.monotonic(), []
        for second in range(1, seconds + 1):
            connections.append(_connections(services))
            time.sleep(max(0.0, began_s + second - time.monotonic()))
        written, took_s = _log_bytes(kafka) - sizes, time.monotonic() - began_s
        return {
            "services_connections": statistics.median(connections),
            "services_connections_max": max(connections),
            "services_threads": sum(each.num_threads() for each in services),
            "idle_mb_per_day": written.total() / took_s * _DAY_S / 1e6,
            **{f"idle_cpu_{n}": (_cpu_s(group) - cpu_s[n]) / took_s for n, group in groups.items()},
        }


@contextmanager
def _idle_fleet(kafka: LocalKafka) -> Iterator[BenchmarkProcesses]:
    cluster = Cluster(bootstrap_servers=kafka.bootstrap_servers, data_dir=None)
    config = fresh_config(cluster, DEFAULT_PARTITIONS, "services")
    say("services: starting")
    # Topics that are made while a broker is still starting get no leaders on it.
    admin = clients.admin(config)
    _await(
        "brokers", lambda: len(clients.metadata(admin, config).brokers) == len(kafka.status.nodes)
    )
    connect_fleet(config)
    with (
        tempfile.TemporaryDirectory(prefix="headwater-bench-") as scratch,
        BenchmarkProcesses(config, Path(scratch)) as processes,
    ):
        processes.start("up", "up", "--backup", f"{scratch}/backup")
        for node in NODES:
            processes.start(node, "node", "run", "benchmarks.failover_agents:Counter")
        _use_every_partition(config)
        settled_s = time.monotonic() + _SETTLE_S
        with closing(FleetConsumer(config, "metrics")) as metrics:
            _await("metrics", lambda: metrics.read(0))
        time.sleep(max(0.0, settled_s - time.monotonic()))
        yield processes
    delete_topics(config, config.prefix)


def _use_every_partition(config: Config) -> None:
    names = (f"agent-{number}" for number in range(1000))
    agents = {partition_of(name.encode(), DEFAULT_PARTITIONS): name for name in names}.values()
    with headwater.connect(config) as hw:
        for name in agents:
            with hw.agent(name) as agent, agent.change() as state:
                state.step = 1
        _await("snapshots", lambda: all(hw.snapshots(name) for name in agents))


def _await(what: str, found: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + _PATIENCE_S
    while not found():
        if time.monotonic() > deadline_s:
            raise RuntimeError(f"{what} are missing after {_PATIENCE_S:g} s")
        time.sleep(0.25)


def _family(processes: BenchmarkProcesses, *names: str) -> list[psutil.Process]:
    parents = [psutil.Process(processes[name].pid) for name in names]
    return [each for parent in parents for each in (parent, *parent.children(recursive=True))]


def _connections(processes: Iterable[psutil.Process]) -> int:
    sockets = (each for process in processes for each in process.net_connections("tcp"))
    return sum(each.status == psutil.CONN_ESTABLISHED for each in sockets)


def _cpu_s(processes: Iterable[psutil.Process]) -> float:
    return float(sum(sum(each.cpu_times()[:2]) for each in processes))


def _log_bytes(kafka: LocalKafka) -> Counter[tuple[str, str]]:
    """The size of each segment on the first broker, which has one replica of every partition.
    Groups' offsets and transactions count, the brokers' own metadata does not.
    """
    sizes: Counter[tuple[str, str]] = Counter()
    for segment in kafka.status.data_dir.glob("node-1/*/*.log"):
        if not segment.parent.name.startswith("__cluster_metadata"):
            with suppress(FileNotFoundError):  # the cleaner has replaced it
                sizes[segment.parent.name, segment.name] = segment.stat().st_size
    return sizes
