"""What `headwater feed` costs beside the compactor that it follows."""

from __future__ import annotations

import json
import random
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import NamedTuple

import psutil

from benchmarks.child import checkout_environment
from benchmarks.cluster import Cluster, cluster, delete_topics, fresh_config, raw_consumer
from benchmarks.load import BEGIN, Chain, Feeder, Texts, make_chains
from benchmarks.measure import percentile
from benchmarks.report import Report, Target, say
from headwater.config import Config
from headwater.kafka.topics.feeds import feed_spec, unprefixed
from headwater.kafka.topics.setup import connect_topics, create
from headwater.log.snapshots.full_and_incremental import decode_entry
from headwater.process.supervise import ChildProcesses, child_environment
from headwater.state.patch import SET, encode_patch

PARTITIONS = 12
MESSAGE_BYTES = 250
TARGETS = {
    "cpu_vs_compactor": Target(at_most=2),
    "wide_cpu_vs_compactor": Target(at_most=2),
    "row_delay_ms": Target(at_most=1000),
    "memory_growth": Target(at_most=1.1),
    "peak_memory_growth": Target(at_most=1.1),
    "idle_cpu_share": Target(at_most=0.01),
    "fields_bytes_growth": Target(at_most=1.1),
}
_EARLIER_CHANGES = 15
"""The feed applies each agent's increments, so agents with only a full snapshot would be cheap."""
_TICK_S = 0.05
_PATIENCE_S = 600
_NOTES = (
    f"{PARTITIONS} partitions and default settings; a state is a list of messages of "
    f"{MESSAGE_BYTES} bytes, and a change replaces one and raises the step",
    f"before a load, an agent has {_EARLIER_CHANGES} changes in increments on average",
    "CPU: each service's whole process, from a warm start until the last row of the load",
    "cpu_vs_compactor and row_delay_ms are those of the worst load with states of 10 kB that fit "
    "the feed's cache; those of the load `wide` do not",
    "delay: from when a consumer receives an agent's index entry until it receives that row",
    "memory: the feed's resident size after it has written the first row of each agent of 1 kB, "
    "and its peak meanwhile; idle CPU is that of the time right after those rows",
)


class FeedLoad(NamedTuple):
    """So many agents of one size, with their changes a second together."""

    agents: int
    state_bytes: int
    changes_per_s: float


LOADS = {
    "busy": FeedLoad(100, 10_000, 1000),
    "slow": FeedLoad(100, 10_000, 33),
    "fleet": FeedLoad(2000, 10_000, 300),
    "wide": FeedLoad(10_000, 10_000, 500),
    "large": FeedLoad(20, 400_000, 7),
}


def run(*, quick: bool) -> Report:
    """Each load once in each round, and then the fleets."""
    rounds, load_s, fleets = (1, 4, (1000, 10_000)) if quick else (3, 30, (10_000, 100_000))
    loads = {name: LOADS[name] for name in ("slow", "large")} if quick else LOADS
    report = Report(
        name="feed",
        question="what does a JSON topic of states cost?",
        quick=quick,
        targets=TARGETS,
        setup={"loads": {n: e._asdict() for n, e in loads.items()}, "s": load_s, "fleets": fleets},
        left_out={"wide_cpu_vs_compactor"} if quick else set(),
        notes=list(_NOTES),
    )
    with cluster() as kafka:
        for number in range(1, rounds + 1):
            results = {}
            for name, load in loads.items():
                say(f"round {number}: {name}")
                results[name] = measure_load(kafka, load, load_s)
                report.add_side(f"headwater {name}", results[name])
            if wide := results.pop("wide", None):
                report.add(wide_cpu_vs_compactor=wide["cpu_vs_compactor"])
            small = [each for name, each in results.items() if loads[name].state_bytes == 10_000]
            narrow = {name: each["fields_row_bytes"] for name, each in results.items()}
            report.add(
                cpu_vs_compactor=max(each["cpu_vs_compactor"] for each in small),
                row_delay_ms=max(each["row_delay_ms"] for each in small),
                fields_bytes_growth=narrow["large"] / narrow["slow"],
            )
        peaks, settled = [], []
        for agents in fleets:
            say(f"a fleet of {agents:,}")
            result = measure_fleet(kafka, agents, idle_s=5 if quick else 60)
            report.add_side(f"headwater {agents} agents", result)
            peaks.append(result["peak_mb"])
            settled.append(result["idle_mb"])
        report.add(
            memory_growth=settled[1] / settled[0],
            peak_memory_growth=peaks[1] / peaks[0],
            idle_cpu_share=result["idle_cpu_share"],
        )
    return report


class Installation:
    """Agents of one size, and the services that a measurement starts for them."""

    def __init__(self, config: Config, children: ChildProcesses, load: FeedLoad) -> None:
        self.config, self._children = config, children
        self._texts, self._random = Texts(1), random.Random(2)
        self._messages = load.state_bytes // MESSAGE_BYTES
        self._feeder = Feeder(config, config.topic("events"))
        self.chains = make_chains((f"agent-{n:06d}" for n in range(load.agents)), PARTITIONS, 3)
        events = []
        for chain in self.chains:
            messages = [self._message() for _ in range(self._messages)]
            patch = encode_patch([*BEGIN, (SET, ("messages",), messages)])
            events += [
                (chain.partition, chain.key, e) for e in (chain.claim(), chain.change(patch))
            ]
        self._feeder.send(events)

    def _message(self) -> dict[str, str]:
        return {"role": "assistant", "content": self._texts.take(MESSAGE_BYTES - 30)}

    def change(self, count: int) -> None:
        """Change so many agents, chosen at random."""
        events = []
        for chain in self._random.choices(self.chains, k=count):
            place = "messages", self._random.randrange(self._messages)
            patch = encode_patch([(SET, place, self._message()), (SET, ("step",), chain.version)])
            events.append((chain.partition, chain.key, chain.change(patch)))
        self._feeder.send(events)

    def start(self, name: str, *arguments: str) -> psutil.Process:
        """Run a command of ``headwater``."""
        environment = child_environment(self.config, name, checkout_environment())
        command = [sys.executable, "-m", "headwater", *arguments]
        return psutil.Process(self._children.spawn(name, command, environment).popen.pid)

    def watch(self, *topics: str) -> closing[RowWatch]:
        """Read these topics from their start."""
        feeds = [feed_spec(self.config, self.config.topic(e)) for e in topics if e != "index"]
        create(unprefixed(self.config), feeds)
        return closing(RowWatch(self.config, topics))


@contextmanager
def installation(kafka: Cluster, load: FeedLoad) -> Iterator[Installation]:
    """New topics with the agents of a load."""
    config = fresh_config(kafka, PARTITIONS, "feed")
    connect_topics(config)
    with ChildProcesses(None) as children:
        yield Installation(config, children, load)
    delete_topics(config, config.prefix)


class RowWatch:
    """Notes when each version of an agent arrives in the index or a feed, and each row's size."""

    def __init__(self, config: Config, topics: tuple[str, ...]) -> None:
        self._prefix = config.prefix
        self._consumer = raw_consumer(config, {config.topic(e): range(PARTITIONS) for e in topics})
        self.arrived_s: dict[str, dict[tuple[bytes, int], float]] = {name: {} for name in topics}
        self.sizes: dict[str, list[int]] = {name: [] for name in topics}

    def read(self, timeout_s: float) -> None:
        """Take in what arrives within a time."""
        for message in self._consumer.consume(5000, timeout_s):
            key, value = message.key(), message.value()
            if message.error() or not key or not value or key.startswith(b"!"):
                continue
            topic = (message.topic() or "").removeprefix(self._prefix)
            is_entry = topic == "index"
            version = decode_entry(value).head.version if is_entry else json.loads(value)["version"]
            self.arrived_s[topic].setdefault((key, version), time.monotonic())
            self.sizes[topic].append(len(value))

    def await_newest(self, chains: list[Chain]) -> None:
        """Wait until every topic has the last version of each agent."""
        deadline_s = time.monotonic() + _PATIENCE_S
        for topic, arrived in self.arrived_s.items():
            for chain in chains:
                while (chain.key, chain.version) not in arrived:
                    if time.monotonic() > deadline_s:
                        raise RuntimeError(f"{topic} lacks the last version of {chain.key!r}")
                    self.read(_TICK_S)

    def forget(self) -> None:
        """Drop what was noted so far."""
        for table in (*self.arrived_s.values(), *self.sizes.values()):
            table.clear()

    def close(self) -> None:
        """Disconnect."""
        self._consumer.close()


def _cpu_s(process: psutil.Process) -> float:
    return sum(process.cpu_times()[:2])


def measure_load(kafka: Cluster, load: FeedLoad, load_s: float) -> dict[str, float]:
    """A compactor and a feed under a load. A second feed then writes only the step."""
    with installation(kafka, load) as ours:
        compactor = ours.start("compactor", "compact")
        with ours.watch("index", "states") as watch:
            feed = ours.start("feed", "feed")
            watch.await_newest(ours.chains)
            ours.change(_EARLIER_CHANGES * load.agents)
            watch.await_newest(ours.chains)
            watch.forget()
            versions = [chain.version for chain in ours.chains]
            before_s, began_s, changes = (_cpu_s(compactor), _cpu_s(feed)), time.monotonic(), 0
            while (elapsed_s := time.monotonic() - began_s) < load_s:
                due = int(elapsed_s * load.changes_per_s) - changes
                ours.change(due)
                changes += due
                watch.read(_TICK_S)
            pairs = zip(ours.chains, versions, strict=True)
            watch.await_newest([chain for chain, first in pairs if chain.version > first])
            compactor_s, feed_s = _cpu_s(compactor) - before_s[0], _cpu_s(feed) - before_s[1]
        with ours.watch("steps") as narrow:
            ours.start("narrow", "feed", "--to", ours.config.topic("steps"), "--fields", "step")
            narrow.await_newest(ours.chains)
    entries_s = watch.arrived_s["index"]
    delays_s = [max(0, at_s - entries_s[row]) for row, at_s in watch.arrived_s["states"].items()]
    return {
        "rows_per_change": len(watch.sizes["states"]) / changes,
        "bytes_per_change": sum(watch.sizes["states"]) / changes,
        "fields_row_bytes": statistics.mean(narrow.sizes["steps"]),
        "feed_cpu_ms": feed_s / changes * 1000,
        "compactor_cpu_ms": compactor_s / changes * 1000,
        "cpu_vs_compactor": feed_s / compactor_s,
        "row_delay_ms": percentile(delays_s, 0.5) * 1000,
        "row_delay_p99_ms": percentile(delays_s, 0.99) * 1000,
    }


def measure_fleet(kafka: Cluster, agents: int, idle_s: float) -> dict[str, float]:
    """A new feed among agents that are compacted already, and then without any change."""
    with installation(kafka, FeedLoad(agents, 1000, 0)) as ours:
        ours.start("compactor", "compact")
        with ours.watch("index") as watch:
            watch.await_newest(ours.chains)
        with ours.watch("states") as watch:
            feed, began_s = ours.start("feed", "feed"), time.monotonic()
            watch.await_newest(ours.chains)
            took_s, cpu_s = time.monotonic() - began_s, _cpu_s(feed)
        time.sleep(idle_s)
        with open(f"/proc/{feed.pid}/status", encoding="ascii") as status:  # noqa: PTH123
            peak_kb = next(int(line.split()[1]) for line in status if line.startswith("VmHWM"))
        return {
            "rows_per_agent": len(watch.sizes["states"]) / agents,
            "first_pass_s": took_s,
            "first_pass_cpu_s": cpu_s,
            "peak_mb": peak_kb / 1024,
            "idle_mb": feed.memory_info().rss / 2**20,
            "idle_cpu_share": (_cpu_s(feed) - cpu_s) / idle_s,
        }
