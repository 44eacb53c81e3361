"""CPU time of the worker of insights, with and without each of its changes to Faust's batching.

    ./dev run python -m benchmarks.insights NODES [VARIANT...]

Each variant runs beside an unchanged worker, on topics of its own with the same input, so that
other load on the machine affects both alike. The workers start in alternating order.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import psutil
from confluent_kafka import Producer

from benchmarks.cluster import Cluster, delete_topics, fresh_config
from headwater import Config
from headwater.concurrency.clock import wall_ms
from headwater.fleet.clients import FleetConsumer, decoded, partitions_of
from headwater.fleet.records import (
    AgentReport,
    Heartbeat,
    KindReport,
    LatencyBucket,
    Metric,
    ProcessRole,
    Resources,
)
from headwater.kafka.topics.setup import DEFAULT_PARTITIONS, connect_fleet
from headwater.local import kafka_or_existing
from headwater.local.settings import NO_SYNC
from headwater.process.supervise import ChildProcesses, child_environment
from headwater.wire import codec
from streams.insights import batches, worker

VARIANTS = ("no-fetch-wait", "no-batch-events", "no-holding", "no-direct-send")
_ROUNDS, _WARM_S, _MEASURED_S = 3, 20, 15  # one period of commits, and three panes
_AGENTS, _STEPS_PER_S = 20, 10


def _take_out(variant: str) -> None:
    """Undo the changes that ``variant`` names, in this process."""
    from streams.insights import app

    if "no-fetch-wait" in variant:
        del app.BatchConsumer._new_consumer_thread
    if "no-holding" in variant:
        batches._MOST_HELD = 1
    if "no-direct-send" in variant:
        topics: dict[str, Any] = {}

        async def send(self: Any, name: str, records: Any) -> None:
            if name not in topics:
                topics[name] = self._topic(name, None)
            put = topics[name].send
            for sent in [await put(key=k, value=v, partition=p, force=True) for k, v, p in records]:
                await sent

        app.Insights._send = send
    if "no-batch-events" in variant:
        del app.BatchConsumer._getmany, app.BatchConsumer._add_gap, app.BatchConsumer._new_offset
        app._BUFFERED_EVENTS *= app._RECORDS_AN_EVENT

        def single(value: bytes) -> list[tuple[int, int, bytes | None, bytes]]:
            message = app.faust.current_event().message
            return [(round(message.timestamp * 1000), message.partition, message.key, value)]

        app._decode_event = single


def _heartbeat(node: int, sequence: int) -> bytes:
    steps, name = _STEPS_PER_S * sequence, f"node-{node}"
    latency = [LatencyBucket(bucket=24, count=steps)]
    kind = KindReport(
        kind="W", steps=steps, errors=0, latency=latency, agents=_AGENTS, changes=steps
    )
    agents = [AgentReport(agent_id=f"{name}-{n}", kind="W", version=steps) for n in range(_AGENTS)]
    resources = Resources(
        cpu=0.5, cpu_limit=2.0, memory_bytes=100 + sequence, memory_limit_bytes=1000,
        disk_free_bytes=500, disk_total_bytes=1000, open_files=20, open_files_limit=1000,
        loop_lag_ms=1.5, broker_rtt_ms=3.0,
    )  # fmt: skip
    return Heartbeat(
        node_id=name, incarnation=node.to_bytes(16), sequence=sequence, lease_ms=3000,
        sent_at=wall_ms(), role=ProcessRole.NODE, agents_complete=True, agents=agents,
        kinds=[kind], resources=resources,
    ).encode()  # fmt: skip


def _commit(partition: int, number: int) -> bytes:
    zeros = "refused dead_letters agents event_bytes written_bytes status_changes"
    record = {"partition": partition, "start": number, "next_offset": number + 1, "events": 1}
    record |= {"took_ms": 4.0, "committed_at": wall_ms(), "node_id": "compactor"}
    return codec("CompactorCommit").encode(record | dict.fromkeys(zeros.split(), 0))


def _second(nodes: int, second: int) -> Iterator[tuple[str, int, bytes]]:
    """The input of one second, spread over it. Each partition is committed every two seconds."""
    began_s = time.monotonic()
    for node in range(nodes):
        yield "heartbeats", node % partitions_of("heartbeats"), _heartbeat(node, second + 1)
        for partition in range(second % 2, DEFAULT_PARTITIONS, 2):
            if partition * nodes // DEFAULT_PARTITIONS == node:
                yield "commits", 0, _commit(partition, second // 2)
        time.sleep(max(0.0, began_s + (node + 1) / nodes - time.monotonic()))


def _check_kept_up(config: Config, nodes: int) -> None:
    with closing(FleetConsumer(config, "metrics")) as feed:
        since_ms = wall_ms() - 20_000
        metrics = [decoded(Metric, each) for each in feed.read_all()]
    recent = {m.component for m in metrics if m and m.name == "steps" and m.window_start > since_ms}
    if len(recent) < nodes:
        raise RuntimeError("a worker has not kept up with its input")


def _round(cluster: Cluster, nodes: int, variants: list[str]) -> tuple[dict[str, float], int]:
    """The CPU seconds of each variant, and the number of input records."""
    configs = {name: fresh_config(cluster, 1, "insights") for name in variants}
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, "linger.ms": 0})

    def feed(seconds: range) -> int:
        count = 0
        for topic, partition, value in (each for s in seconds for each in _second(nodes, s)):
            count += 1
            for config in configs.values():
                producer.produce(config.topic(topic), value, partition=partition)
            producer.poll(0)
        producer.flush(10)
        return count

    with tempfile.TemporaryDirectory() as scratch, ChildProcesses(Path(scratch)) as children:
        workers = {}
        for name, config in configs.items():
            connect_fleet(config)
            command = [sys.executable, "-m", "benchmarks.insights", name, "--scratch", scratch]
            child = children.spawn(name, command, child_environment(config, "insights"))
            workers[name] = psutil.Process(child.pid)
        feed(range(_WARM_S))
        before = {name: sum(each.cpu_times()[:2]) for name, each in workers.items()}
        count = feed(range(_WARM_S, _WARM_S + _MEASURED_S))
        used = {name: sum(each.cpu_times()[:2]) - before[name] for name, each in workers.items()}
        for config in configs.values():
            _check_kept_up(config, nodes)
    for config in configs.values():
        delete_topics(config, config.prefix)
    return used, count


def main(nodes: int, variants: list[str]) -> None:
    """Print each variant's CPU time, and its ratio to that of the unchanged worker."""
    names = ["unchanged", *variants]
    with kafka_or_existing(properties=NO_SYNC) as kafka:
        cluster = Cluster(bootstrap_servers=kafka.bootstrap_servers, data_dir=None)
        rounds = [_round(cluster, nodes, names[:: (-1) ** n]) for n in range(_ROUNDS)]
    count = rounds[0][1]
    print(f"{nodes} nodes, {count / _MEASURED_S:.0f} records a second")
    for name in names:
        cpu_s = statistics.median(used[name] for used, _ in rounds)
        ratios = sorted(round(used[name] / used["unchanged"], 2) for used, _ in rounds)
        print(f"{name}: {cpu_s / count * 1e6:.0f} µs a record, {cpu_s / _MEASURED_S:.1%}, {ratios}")


if __name__ == "__main__":
    if "--scratch" in sys.argv:
        _take_out(sys.argv.pop(1))
        worker.main()
    else:
        main(int(sys.argv[1]), sys.argv[2:] or [*VARIANTS])
