"""How fast the console's pages are, and how much memory it needs, with many agents."""

from __future__ import annotations

import random
import secrets
import statistics
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import psutil

from benchmarks.child import checkout_environment
from benchmarks.cluster import cluster, delete_topics, fresh_config
from benchmarks.compaction import compacting
from benchmarks.load import BEGIN, Chain, Event, Feeder, Texts, make_chains, set_data
from benchmarks.report import Report, Target, say
from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.console.access import TOKEN_VARIABLE, listen
from headwater.fleet.clients import FleetProducer
from headwater.fleet.records import Metric, Route
from headwater.fleet.routes.derivation import status_note
from headwater.fleet.routes.directory import NoteWriter
from headwater.kafka.topics.setup import DEFAULT_PARTITIONS, connect_fleet
from headwater.process.supervise import ChildProcesses, child_environment, headwater_command
from headwater.state.patch import SET, encode_patch

AGENTS, QUICK_AGENTS = 100_000, 10_000
ROUNDS = 3
_TOKEN = secrets.token_hex(16)
REQUESTS = 100
MESSAGES = 60
NODES = 20
CHANGES_PER_S = 200
TARGETS = {
    "overview_p95_ms": Target(at_most=200),
    "agent_p95_ms": Target(at_most=200),
    "list_p95_ms": Target(at_most=300),
    "rss_mb": Target(at_most=500),
}
_NOTES = (
    f"every agent has a route to one of {NODES} nodes, which have 15 minutes of metrics and send "
    f"no heartbeats; about {CHANGES_PER_S} changes a second are written and compacted meanwhile",
    f"one request at a time, to the last byte; each agent page is of another agent, with "
    f"{MESSAGES} messages; rss_mb is the largest after any request; first_list_s is from the "
    "start of the process until all agents are counted, and first_statuses_s also by status",
)


def run(*, quick: bool) -> Report:
    """Build the fleet, start `headwater console`, and request its pages."""
    agents = QUICK_AGENTS if quick else AGENTS
    report = Report(
        name="console",
        question="how fast are the console's pages?",
        quick=quick,
        targets=TARGETS,
        setup={"agents": agents, "partitions": DEFAULT_PARTITIONS, "requests": REQUESTS},
        notes=list(_NOTES),
    )
    with cluster() as kafka:
        config = fresh_config(kafka, DEFAULT_PARTITIONS, "console")
        chains = make_chains((f"agent-{n}" for n in range(agents)), connect_fleet(config), 1)
        feeder = Feeder(config, config.topic("events"))
        with compacting(config, commit_s=0.25) as positions:
            say(f"writing {agents:,} agents")
            feeder.send(list(_events(chains)))
            _write_fleet(config, chains)
            positions.wait()
            with _changing(feeder, chains), _console(config) as console:
                _measure(console, agents, report)
        delete_topics(config, config.prefix)
    return report


class MeasuredConsole:
    """Requests pages, and notes the memory of the process that serves them."""

    def __init__(self, port: int, pid: int) -> None:
        self.process = psutil.Process(pid)
        self.rss_mb = 0.0
        self._port = port

    def get(self, path: str) -> str:
        """A page."""
        with closing(HTTPConnection("127.0.0.1", self._port, timeout=60)) as connection:
            connection.request("GET", path, headers={"Authorization": f"Bearer {_TOKEN}"})
            page = connection.getresponse().read().decode()
        self.rss_mb = max(self.rss_mb, self.process.memory_info().rss / 1e6)
        return page

    def p95_ms(self, paths: Iterable[str], expected: str) -> float:
        """The 95th percentile of the time for pages, each of which must contain a text."""
        times = []
        for path in paths:
            began = time.perf_counter()
            page = self.get(path)
            times.append((time.perf_counter() - began) * 1000)
            if expected not in page:
                raise RuntimeError(f"{path} lacks {expected!r}: {page[-2000:]}")
        return statistics.quantiles(times, n=20, method="inclusive")[-1]


def _measure(console: MeasuredConsole, agents: int, report: Report) -> None:
    began = time.monotonic()
    for name, mark in (("first_list_s", ""), ("first_statuses_s", 'id="statuses"')):
        while f'"agent-count">{agents:,}<' not in (page := console.get("/")) or mark not in page:
            if time.monotonic() - began > 120:
                raise RuntimeError(f"the console does not count all agents: {page[:4000]}")
            time.sleep(0.2)
        report.add(**{name: time.monotonic() - began})
    for number in range(ROUNDS):
        say(f"round {number + 1}")
        own = range(number * REQUESTS, (number + 1) * REQUESTS)
        searches = (f"/agents?{q}" for n in own[:7] for q in (f"page={n}", f"q={n}", "status=down"))
        cpu_s = sum(console.process.cpu_times()[:2])
        report.add(
            overview_p95_ms=console.p95_ms(["/"] * REQUESTS, 'class="line"'),
            agent_p95_ms=console.p95_ms((f"/agents/agent-{n}" for n in own), f"#{MESSAGES - 1}<"),
            list_p95_ms=console.p95_ms(searches, "/agents/agent-"),
            rss_mb=console.rss_mb,
        )
        report.add_side("headwater", {"cpu_s": sum(console.process.cpu_times()[:2]) - cpu_s})


def _events(chains: list[Chain]) -> Iterator[Event]:
    texts = Texts(1)
    for number, chain in enumerate(chains):
        roles = ("user", "assistant") * (MESSAGES // 2) if number < ROUNDS * REQUESTS else ["user"]
        messages = [{"role": role, "content": texts.take(500)} for role in roles]
        patch = encode_patch([*BEGIN, (SET, ("messages",), messages)])
        yield chain.partition, chain.key, chain.claim()
        yield chain.partition, chain.key, chain.change(patch)


def _write_fleet(config: Config, chains: list[Chain]) -> None:
    rng, now = random.Random(1), wall_ms()
    with closing(FleetProducer(config, linger_ms=20)) as sender:
        sent, notes = [], NoteWriter(DEFAULT_PARTITIONS, config.node_id)
        for number, chain in enumerate(chains):
            name, node_id = chain.key.decode(), f"n{number % NODES}"
            route = Route(agent_id=name, kind="Chat", node_id=node_id, epoch=1, updated_at=now)
            sent += notes.send(sender, name, status_note(route)), sender.send("routes", name, route)
            if len(sent) >= 2000:  # one wait for all of them can exceed the send timeout
                sender.settle(*sent)
                sent.clear()
        for start in range(now - 840_000, now + 60_000, 5000):
            for component in ("fleet", "kind:Chat", *(f"node:n{n}" for n in range(NODES))):
                for name in ("states", "changes", "steps", "step_ms"):
                    values = dict.fromkeys(("count", "sum", "min", "max", "p95"), rng.randrange(99))
                    metric = Metric(
                        name=name, component=component, window_start=start, window_ms=5000, **values
                    )
                    sent.append(sender.send("metrics", f"{component}|{name}", metric))
        sender.settle(*sent)


@contextmanager
def _changing(feeder: Feeder, chains: list[Chain]) -> Iterator[None]:
    stop, rng = threading.Event(), random.Random(1)

    def change() -> None:
        while not stop.wait(0.1):
            some = rng.sample(chains, CHANGES_PER_S // 10)
            feeder.send([(c.partition, c.key, c.change(set_data("n", c.version))) for c in some])

    with ThreadPoolExecutor(1) as pool:
        changing = pool.submit(change)
        try:
            yield
        finally:
            stop.set()
        changing.result()


@contextmanager
def _console(config: Config) -> Iterator[MeasuredConsole]:
    with listen("127.0.0.1:0", "") as listening, ChildProcesses(None) as children:
        command = headwater_command("console", f"--socket-fd={listening.fileno()}")
        environ = child_environment(config, "console", checkout_environment())
        environ[TOKEN_VARIABLE] = _TOKEN
        child = children.spawn("console", command, environ, pass_fds=[listening.fileno()])
        yield MeasuredConsole(listening.getsockname()[1], child.pid)
