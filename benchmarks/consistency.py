"""What each consistency level costs, beside raw confluent-kafka doing the least for that guarantee:
a strong write is produced until one's own consumer sees it, and so is the barrier of a strong read.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import headwater
from benchmarks.child import run_side
from benchmarks.cluster import Cluster, config_of, fresh_config, make_topic, settings_of
from benchmarks.load import Texts
from benchmarks.measure import latencies_ms
from benchmarks.peers.raw_producer import seen
from benchmarks.report import Report, Target, say
from headwater import BOUNDED, CAUSAL, EVENTUAL, STRONG, WEAK
from headwater.kafka import clients
from headwater.local import LocalKafka

ROUNDS = 3
PARTITIONS = 4
CHANGE_BYTES = 1024
BARRIER_BYTES = 100
TARGETS = {
    "strong_write_ratio": Target(at_most=1.5),
    "strong_read_ratio": Target(at_most=1.5),
    "satisfied_read_us": Target(at_most=50),
}
_WARM_UP = 20
_REPLICA_S = 10.0


def run(*, quick: bool) -> Report:
    """Alternating rounds, with one broker and with three. Targets hold for the worse of them."""
    times = 200 if quick else 1000
    report = Report(
        name="consistency",
        question="what do reads and writes cost at each level?",
        quick=quick,
        targets=TARGETS,
        setup={"change_bytes": CHANGE_BYTES, "times": times, "replication": [1, 3]},
    )
    with LocalKafka(1) as one, LocalKafka(3) as three:
        _warm_up(one.bootstrap_servers)
        for number in range(1, ROUNDS + 1):
            figures = [
                _round(report, kafka.bootstrap_servers, replication, number, times)
                for replication, kafka in ((1, one), (3, three))
            ]
            report.add(**{name: max(each[name] for each in figures) for name in TARGETS})
    return report


def _warm_up(servers: str) -> None:
    """A broker gets three times as fast over its first thousands of requests, which would favour
    the side that runs second.
    """
    config = fresh_config(Cluster(bootstrap_servers=servers, data_dir=None), 1, "warm-up")
    make_topic(config, topic := f"{config.prefix}raw", 1)
    raw_side({**settings_of(config), "topic": topic, "times": 2500, "seed": 0})


def _round(
    report: Report, servers: str, replication: int, number: int, times: int
) -> dict[str, float]:
    config = fresh_config(
        Cluster(bootstrap_servers=servers, data_dir=None), PARTITIONS, "consistency"
    )
    params = {**settings_of(config), "times": times, "seed": number}
    say(f"round {number}, replication {replication}: headwater")
    ours = run_side("benchmarks.consistency:headwater_side", **params)
    topic = f"{config.prefix}raw"
    make_topic(config, topic, 1, replication)
    say(f"round {number}, replication {replication}: raw")
    raw = run_side("benchmarks.consistency:raw_side", topic=topic, **params)
    report.add_side(f"headwater_{replication}", ours)
    report.add_side(f"raw_{replication}", raw)
    found = {
        "strong_write_ratio": ours["write_strong"]["p50_ms"] / raw["write"]["p50_ms"],
        "strong_read_ratio": ours["read_strong"]["p50_ms"] / raw["barrier"]["p50_ms"],
        "satisfied_read_us": 1000 * max(ours[f"read_{x}"]["p50_ms"] for x in ("causal", "bounded")),
    }
    report.add(**{f"{name}_{replication}": value for name, value in found.items()})
    return found


def headwater_side(params: dict[str, Any]) -> dict[str, Any]:
    """Side: reads and writes of one agent at each level, one at a time."""
    texts, times = Texts(params["seed"]), params["times"]
    with headwater.connect(config_of(params)) as hw, hw.agent("agent", session="bench") as agent:

        def write(level: headwater.Level) -> Callable[[], object]:
            def change() -> None:
                with agent.change(level=level) as state:
                    state.data["key"] = next(payloads)

            return change

        def read(level: headwater.Level) -> Callable[[], object]:
            staleness = timedelta(seconds=5) if level is BOUNDED else None
            return lambda: hw.get("agent", level=level, max_staleness=staleness)

        payloads = itertools.cycle([texts.take(CHANGE_BYTES) for _ in range(100)])
        write(EVENTUAL)()
        _await_replica(hw)
        result = {f"write_{x.lower()}": _timed(write(x), times) for x in (EVENTUAL, STRONG)}
        reads = (STRONG, BOUNDED, CAUSAL, WEAK, EVENTUAL)
        return result | {f"read_{level.lower()}": _timed(read(level), times) for level in reads}


def _await_replica(hw: headwater.Client) -> None:
    """Read until that needs no recovery any more."""
    deadline = time.monotonic() + _REPLICA_S
    while not len(hw._reads.replica):
        hw.get("agent", level=WEAK)
        if time.monotonic() > deadline:
            raise RuntimeError("the connection does not follow the agent")
        time.sleep(0.01)


def _timed(call: Callable[[], object], times: int) -> dict[str, float]:
    taken = []
    for _ in range(_WARM_UP + times):
        started = time.perf_counter()
        call()
        taken.append(time.perf_counter() - started)
    return latencies_ms(taken[_WARM_UP:])


def raw_side(params: dict[str, Any]) -> dict[str, Any]:
    """Side: a change's bytes, and a barrier's, produced until the own consumer sees them."""
    config, topic, times = config_of(params), params["topic"], params["times"]
    producer = clients.producer(config)
    value = Texts(params["seed"]).take(CHANGE_BYTES).encode()
    return {
        "write": latencies_ms(seen(config, producer, topic, 0, b"agent", value, times)),
        "barrier": latencies_ms(
            seen(config, producer, topic, 0, b"agent", value[:BARRIER_BYTES], times)
        ),
    }
