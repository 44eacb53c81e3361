"""Whether an operation costs more as its agent grows, and what contention costs transactions.

Each operation runs on a small agent and on one of ten times the size, in alternating blocks. CPU
time is that of this process, with both of its connections and all their threads.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import headwater
from benchmarks.cluster import cluster, delete_topics, fresh_config
from benchmarks.measure import Meter
from benchmarks.report import Report, Target, say
from headwater import Client

TARGETS = {"worst_ratio": Target(at_most=1.5), "contended_ratio": Target(at_most=3)}
PARTITIONS = 4
TIMES = 10
TRANSACTIONS = 10
_WARM_UP = 20
_BLOCK = 10

Operation = Callable[[], object]


@contextmanager
def _effect(one: Client, two: Client, size: int) -> Iterator[Operation]:
    numbers = itertools.count()

    def call() -> None:
        number = next(numbers)
        with agent.effect("search", key=f"query-{number}", idempotent=True) as effect:
            effect.run(str, number)

    with one.agent(f"effects-{size}") as agent:
        for _ in range(size):
            call()
        yield call


@contextmanager
def _change_and_read(one: Client, two: Client, size: int) -> Iterator[Operation]:
    def call() -> object:
        with agent.change() as state:
            state.messages.append({"role": "user", "content": "one more"})
        found = two.get(agent.agent_id, level=headwater.STRONG, timeout="30s")
        return found.state.messages[-1]["content"]

    with one.agent(f"messages-{size}") as agent:
        with agent.change() as state:
            state.messages = [{"role": "user", "content": str(n)} for n in range(size)]
        yield call


@contextmanager
def _shared_write(one: Client, two: Client, size: int) -> Iterator[Operation]:
    boards = one.shared(f"board-{size}"), two.shared(f"board-{size}")
    boards[0].write({f"field-{n}": n for n in range(size)})
    boards[1].read()
    writers, numbers = itertools.cycle(boards), itertools.count()
    yield lambda: next(writers).write(x=next(numbers))


CASES = {
    "effect": (_effect, 1000),
    "change_and_read": (_change_and_read, 2000),
    "shared_write": (_shared_write, 300),
}
"""Each operation with its smaller size."""


def run(*, quick: bool) -> Report:
    """``quick`` has the same sizes, and fewer operations."""
    rounds, blocks = (3, 3) if quick else (5, 5)
    report = Report(
        name="growth",
        question="does an operation cost more at ten times the size?",
        quick=quick,
        targets=TARGETS,
        setup={"operations": blocks * _BLOCK} | {n: size for n, (_, size) in CASES.items()},
    )
    with cluster() as kafka:
        config = fresh_config(kafka, PARTITIONS, "growth")
        with headwater.connect(config) as one, headwater.connect(config) as two:
            say("transactions")
            _count(one)
            for _ in range(rounds):
                _contend(report, one)
            for name, (prepare, size) in CASES.items():
                say(name)
                with prepare(one, two, size) as small, prepare(one, two, TIMES * size) as large:
                    _cpu_us(small, large, _WARM_UP // _BLOCK)
                    for _ in range(rounds):
                        cost = _cpu_us(small, large, blocks)
                        report.add_side(f"headwater_{name}", cost)
                        report.add(**{f"{name}_ratio": cost["large_us"] / cost["small_us"]})
        delete_topics(config, config.prefix)
    for ratios in zip(*(report.rounds[f"{name}_ratio"] for name in CASES), strict=True):
        report.add(worst_ratio=max(ratios))
    return report


def _cpu_us(small: Operation, large: Operation, blocks: int) -> dict[str, float]:
    meter, cost = Meter(), {"small_us": 0.0, "large_us": 0.0}
    for name, call in [("small_us", small), ("large_us", large)] * blocks:
        meter.start()
        for _ in range(_BLOCK):
            call()
        cost[name] += meter.stop()["cpu_s"] / (blocks * _BLOCK) * 1e6
    return cost


def _contend(report: Report, hw: Client) -> None:
    took = {}
    for name, threads in (("in_turn_s", 1), ("at_once_s", TRANSACTIONS)):
        with ThreadPoolExecutor(threads) as pool:
            began_s = time.perf_counter()
            list(pool.map(_count, [hw] * TRANSACTIONS))
            took[name] = time.perf_counter() - began_s
    report.add_side("headwater_transactions", took)
    report.add(contended_ratio=took["at_once_s"] / took["in_turn_s"])


def _count(hw: Client) -> None:
    """Change the same four agents, until that commits."""
    while True:
        with suppress(headwater.Conflict):
            with hw.transaction() as tx:
                for agent_id in "pqrs":
                    tx.change(agent_id).step += 1
            return
