"""How fast ``headwater rebuild`` derives the changelog tables, beside plain consumption."""

from __future__ import annotations

import resource
import sys
from contextlib import closing
from typing import Any

from benchmarks.child import run_side
from benchmarks.cluster import (
    cluster,
    config_of,
    delete_topics,
    fresh_config,
    raw_consumer,
    settings_of,
)
from benchmarks.load import BEGIN, Feeder, Texts, make_chains, set_data
from benchmarks.measure import Meter, per_event
from benchmarks.report import Report, say
from headwater.config import Config
from headwater.kafka.topics.setup import DEFAULT_PARTITIONS, connect_topics
from headwater.state.patch import encode_patch
from headwater.upgrade.topic_set import TopicSet
from streams.rebuild import rebuild

ROUNDS = 3
AGENTS, QUICK_AGENTS = 20_000, 1_000
CHANGES, CHANGE_BYTES, KEYS = 48, 1024, 8


def run(*, quick: bool) -> Report:
    """Write one log, then alternate between rebuilding from it and consuming it."""
    agents = QUICK_AGENTS if quick else AGENTS
    report = Report(
        name="tables",
        question="how fast are snapshots and index derived again from the events?",
        quick=quick,
        targets={},
        setup={"agents": agents, "partitions": DEFAULT_PARTITIONS, "changes": CHANGES},
        notes=["the whole call: lock, replay, proof of every state, and writing both topics"],
    )
    with cluster() as kafka:
        config = fresh_config(kafka, DEFAULT_PARTITIONS, "tables")
        params = {**settings_of(config), "agents": agents, "events": fill(config, agents, CHANGES)}
        for number in range(1, 2 if quick else ROUNDS + 1):
            say(f"round {number}")
            TopicSet(config).delete(["snapshots", "index"])
            plain = run_side("benchmarks.tables:consume", **params)
            ours = run_side("benchmarks.tables:replay", **params)
            report.add_side("headwater", ours)
            report.add_side("plain consumer", plain)
            report.add(rate_ratio=plain["wall_s"] / ours["wall_s"], seconds=ours["wall_s"])
        delete_topics(config, config.prefix)
    return report


def fill(config: Config, agents: int, changes: int) -> int:
    """Write the agents' events in turns, and return their number."""
    chains = make_chains((f"agent-{n}" for n in range(agents)), connect_topics(config), agents)
    texts, feeder = Texts(agents), Feeder(config, config.topic("events"))
    feeder.send([(each.partition, each.key, each.claim()) for each in chains])
    feeder.send([(each.partition, each.key, each.change(encode_patch(BEGIN))) for each in chains])
    for turn in range(changes):
        patches = (set_data(f"key-{turn % KEYS}", texts.take(CHANGE_BYTES)) for _ in chains)
        feeder.send([(each.partition, each.key, each.change(next(patches))) for each in chains])
    return agents * (changes + 2)


def replay(params: dict[str, Any]) -> dict[str, Any]:
    """Side: rebuild both tables."""
    meter = Meter()
    meter.start()
    done = rebuild(config_of(params))
    if (done.replaced, done.agents, done.events) != (True, params["agents"], params["events"]):
        raise RuntimeError(f"the rebuild is incomplete: {done}")
    unit = 1 if sys.platform == "darwin" else 1024
    peak_mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit / 1e6
    return per_event(meter.stop(), done.events) | {"peak_mb": peak_mb}


def consume(params: dict[str, Any]) -> dict[str, Any]:
    """Side: read the same events, and only count them."""
    config, meter, count = config_of(params), Meter(), 0
    meter.start()
    with closing(raw_consumer(config, {config.topic("events"): range(params["partitions"])})) as c:
        while count < params["events"]:
            count += sum(each.error() is None for each in c.consume(2000, 0.05))
    return per_event(meter.stop(), count)
