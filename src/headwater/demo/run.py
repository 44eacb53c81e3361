"""The demo from its first process to its result."""

from __future__ import annotations

import platform
import secrets
import tempfile
import time
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import confluent_kafka
import msgspec

from headwater._version import __version__
from headwater.client import Client
from headwater.client.connection import connect
from headwater.config import Config
from headwater.demo.audit import uninterrupted
from headwater.demo.plan import Plan, installed_packages, make_plan
from headwater.demo.scenario import FIRST_COMPACTOR, SECOND_COMPACTOR, Scenario, scenario
from headwater.demo.timeline import Narrator
from headwater.demo.verdict import Kill, Verdict, judge
from headwater.diagnostics.text import counted
from headwater.errors import AgentNotFound
from headwater.fleet.records import FailureType
from headwater.kafka import clients
from headwater.kafka.topics.setup import ALL, FLEET, key_topics
from headwater.local import VERSION, ExistingKafka, LocalKafka, kafka_or_existing
from headwater.node.monitoring.resources import cpu_limit
from headwater.recovery import Failed, Recovered
from headwater.recovery.verify import Verified, verify
from headwater.state.model import AgentState

PARTITIONS = 4
_PROBE_ROUNDS, _PROBE_S = 2_000_000, 0.3
"""A core that computes so many squares in this time is fast enough for the profile ``fast``."""
_KAFKA_START = timedelta(seconds=60)
_BUSY = 1.4
_LONGEST_STRETCH = 20
_WRONG_STATES = (FailureType.STATE_CORRUPTION, FailureType.DATA_INCONSISTENCY)


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoSize:
    """How large the demo is: agents, nodes, and about how many steps an agent has."""

    agents: int = 8
    workers: int = 3
    steps: int = 60


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """What came of it. ``problems`` has a sentence for everything that is not as it must be."""

    verdicts: tuple[Verdict, ...]
    problems: tuple[str, ...]
    details: dict[str, Any]

    @property
    def good(self) -> bool:
        """Whether nothing is wrong."""
        return not self.problems

    def to_json(self) -> dict[str, Any]:
        """One object: each agent's figures, and those over all of them."""
        agents = [
            {name: getattr(each, name) for name in Verdict.__slots__} for each in self.verdicts
        ]
        return {
            "agents": agents,
            "steps": sum(each.steps for each in self.verdicts),
            "restarted": sum(each.restarted for each in self.verdicts),
            "repeated": sum(each.repeated for each in self.verdicts),
            "lost": sum(each.lost for each in self.verdicts),
            "hash_equal": all(each.hash_equal for each in self.verdicts),
            "recovery_ms": max(filter(None, (v.recovery_ms for v in self.verdicts)), default=None),
            "problems": list(self.problems),
            **self.details,
        }


def run(settings: DemoSize, narrator: Narrator) -> Result:
    """Play the demo on the cluster that the environment names, else on a local one of its own.

    Raises a :class:`HeadwaterError` if it cannot be played; what went wrong in it is in the result.
    """
    began = time.monotonic()
    narrator.heading("Start Kafka, the nodes and the services")
    narrator.say("Headwater", f"version {__version__}")
    plan = make_plan(installed_packages(), settings.agents, settings.steps)
    stretch = stretch_for(_slowdown(), settings.workers, cpu_limit())
    with (
        _calmly(plan) as calm,
        kafka_or_existing(
            properties=_broker_properties(stretch), timeout=_KAFKA_START * stretch
        ) as kafka,
        _folder() as folder,
        _topics(kafka, stretch) as config,
    ):
        how = "started" if isinstance(kafka, LocalKafka) else "found"
        narrator.say("Kafka", f"{how} at {kafka.bootstrap_servers}; topics {config.prefix}*")
        why = "; the machine is slow or busy" if stretch > 1 else ""
        lease_s = config.timing.lease_ms / 1000
        narrator.say("lease", f"a node loses its agents after {lease_s:g} s of silence{why}")
        with scenario(config, plan, folder, narrator) as demo:
            demo.start_processes(settings.workers)
            narrator.heading("Run agents: each step is an event, which the compactor folds")
            demo.start_agents()
            node, compactor = demo.kill_node(), demo.kill_compactor()
            demo.await_end()
            narrator.heading("Prove that nothing was lost or done twice")
            with connect(config) as client:
                recovered, compaction = _recover(client, plan, demo, compactor, narrator)
                replayed = _replay(client, plan, narrator)
        verdicts = tuple(
            judge(each, demo.timeline.notes, node, recovered.get(each.agent_id), state)
            for each, state in zip(plan.agents, calm, strict=True)
        )
    equal = f"{sum(each.hash_equal for each in verdicts)} of {len(verdicts)}"
    narrator.say("comparison", f"{equal} states equal those of a run without Kafka and kills")
    failures = demo.timeline.failures()
    problems = [*_problems(verdicts, failures), *_doubts(plan, recovered, replayed)]
    details = _details(kafka, plan, settings, demo, recovered) | {
        "compactor": compaction,
        "failures_detected": len(failures),
        "failures_resolved": sum(each["resolved"] for each in failures),
        "failures": failures,
        "seconds": round(time.monotonic() - began, 2),
    }
    return Result(verdicts=verdicts, problems=tuple(problems), details=details)


def _slowdown() -> float:
    """How many times as long a computation takes now as on a free core that is fast enough."""
    began_s, used_s = time.monotonic(), time.thread_time()
    sum(number * number for number in range(_PROBE_ROUNDS))
    return (time.monotonic() - began_s) / min(time.thread_time() - used_s, _PROBE_S)


def stretch_for(slowdown: float, nodes: int, cores: float) -> int:
    """The factor for the time limits of the profile ``fast``, which assume free cores. On a busy
    machine, all of the demo's processes may have to share the time that one computation gets.
    """
    crowding = slowdown * max(1, nodes / (2 * cores))
    return 1 if crowding < _BUSY else min(_LONGEST_STRETCH, round(3 * crowding))


def _broker_properties(stretch: int) -> dict[str, str]:
    """The demo kills no broker, so its own need not be declared dead quickly."""
    return {
        "broker.session.timeout.ms": "60000",
        "group.consumer.session.timeout.ms": str(1500 * stretch),
    }


@contextmanager
def _folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="headwater-demo-") as folder:
        yield Path(folder)


@contextmanager
def _topics(kafka: LocalKafka | ExistingKafka, stretch: int) -> Iterator[Config]:
    """A configuration with topics of the demo's own; in a cluster that stays they are deleted."""
    config = Config.load(
        bootstrap_servers=kafka.bootstrap_servers,
        prefix=f"headwater-demo-{secrets.token_hex(4)}.",
        profile="fast",
        node_id="demo",
        partitions=PARTITIONS,
        create_topics=True,
    )
    if config.heartbeat is None and config.lease is None:
        fast = config.timing
        config = config.with_(heartbeat=fast.heartbeat * stretch, lease=fast.lease * stretch)
    try:
        yield config
    finally:
        if isinstance(kafka, ExistingKafka):
            admin = clients.admin(config)
            names = [config.topic(spec.name) for spec in ALL + FLEET + key_topics(config)]
            for future in admin.delete_topics(names).values():
                future.exception()


@contextmanager
def _calmly(plan: Plan) -> Iterator[Iterator[AgentState]]:
    """The states of a run without interruptions, which a thread computes meanwhile."""
    pool = ThreadPoolExecutor(1)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", SyntaxWarning)  # in the code that is audited
        try:
            yield pool.map(lambda each: uninterrupted(each, plan.installed), plan.agents)
        finally:
            pool.shutdown(cancel_futures=True)


def _recover(
    client: Client, plan: Plan, demo: Scenario, kill: Kill, narrator: Narrator
) -> tuple[dict[str, Recovered], dict[str, Any]]:
    """The agents, once snapshots hold all of their events; and the compactors' figures."""
    found: dict[str, Recovered] = {}

    def is_compacted(agent_id: str) -> bool:
        if agent_id not in found:
            try:
                agent = client.recover(agent_id)
            except AgentNotFound:
                return True  # its steps are counted as lost
            if agent.snapshots > 0 and agent.tail_records == 0:
                found[agent_id] = agent
        return agent_id in found

    ids = [each.agent_id for each in plan.agents]
    demo.wait_for(lambda: all(map(is_compacted, ids)), "the new compactor to catch up")
    snapshots = sum(agent.snapshots for agent in found.values())
    narrator.say(
        "snapshots -> client",
        f"recovers {counted(len(found), 'agent')} from {counted(snapshots, 'snapshot')}",
    )
    first_s = demo.gauge.first_commit_s(SECOND_COMPACTOR)
    return found, {
        "resumed_ms": first_s and round((first_s - kill.at_s) * 1000, 1),
        "commits": sum(map(demo.gauge.commits, (FIRST_COMPACTOR, SECOND_COMPACTOR))),
        "caught_up": len(found) == len(ids),
    }


def _replay(client: Client, plan: Plan, narrator: Narrator) -> dict[str, Verified | Failed]:
    """What ``headwater verify`` finds, by agent."""
    found = list(verify(client._recovery, [each.agent_id for each in plan.agents]))
    verified = [each for each in found if isinstance(each, Verified)]
    narrator.say(
        "events -> verify",
        f"replays {sum(each.replayed for each in verified)} events: {sum(e.ok for e in verified)} "
        f"of {len(found)} hash chains and states match the snapshots",
    )
    return {each.agent_id: each for each in found}


def _problems(verdicts: tuple[Verdict, ...], failures: list[dict[str, Any]]) -> Iterator[str]:
    for each in verdicts:
        if each.lost:
            yield f"{each.id}: {each.lost} acknowledged steps are missing"
        if each.repeated:
            yield f"{each.id}: {each.repeated} steps were committed twice"
        if not each.hash_equal:
            yield f"{each.id}: its state is not that of an uninterrupted run"
        if each.steps != each.planned:
            yield f"{each.id}: {each.steps} of {each.planned} steps are done"
    for failure in failures:
        if failure["type"] in _WRONG_STATES:
            yield f"the detector reported {failure['type']}: {failure['description']}"


def _doubts(
    plan: Plan, recovered: dict[str, Recovered], replayed: dict[str, Verified | Failed]
) -> Iterator[str]:
    """What the log itself says against the recovered states."""
    for each in plan.agents:
        agent = recovered.get(each.agent_id)
        if agent is None:
            continue
        replay = replayed[each.agent_id]
        if isinstance(replay, Failed):
            yield f"{each.agent_id}: its events cannot be replayed: {replay.error}"
        elif replay.from_version or replay.state_hash != agent.state_hash:
            yield f"{each.agent_id}: its events, replayed, give another state than its snapshots"
        else:
            yield from (f"{each.agent_id}: {problem}" for problem in replay.problems)
        if agent.version != len(each.steps):
            yield f"{each.agent_id}: {agent.version} changes count, for {len(each.steps)} steps"
        if agent.inapplicable:
            yield f"{each.agent_id}: {agent.inapplicable} changes could not be applied"
        yield from (f"{each.agent_id}: {warning}" for warning in agent.warnings)


def _details(
    kafka: LocalKafka | ExistingKafka,
    plan: Plan,
    settings: DemoSize,
    demo: Scenario,
    recovered: dict[str, Recovered],
) -> dict[str, Any]:
    totals = [agent.state.data.get("totals", {}) for agent in recovered.values()]
    began_s = demo.timeline.notes[0].at_s
    return {
        "kills": [
            {
                "who": kill.who,
                "pid": kill.pid,
                "at_s": round(kill.at_s - began_s, 3),
                "agents": list(kill.agents),
                "open_steps": list(kill.open_steps),
            }
            for kill in demo.kills
        ],
        "audit": {
            "distributions": len(plan.installed),
            **{name: sum(t.get(name, 0) for t in totals) for name in _TOTALS},
        },
        "workers": settings.workers,
        "snapshots": sum(agent.snapshots for agent in recovered.values()),
        "versions": {
            "headwater": __version__,
            "python": platform.python_version(),
            "kafka": VERSION if isinstance(kafka, LocalKafka) else None,
            "confluent_kafka": confluent_kafka.__version__,
            "librdkafka": confluent_kafka.libversion()[0],
            "msgspec": msgspec.__version__,
        },
    }


_TOTALS = ("files", "verified", "size_bytes", "problems")
