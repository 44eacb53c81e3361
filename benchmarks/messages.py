"""Messages, durable steps and waiting agents, beside DBOS on PostgreSQL."""

from __future__ import annotations

from benchmarks.child import run_side
from benchmarks.cluster import cluster, delete_topics, fresh_config, settings_of
from benchmarks.compaction import compacting
from benchmarks.peers.environment import peer_python
from benchmarks.report import Report, Target, say
from headwater.kafka.topics.setup import connect_fleet
from tests.support.postgres import postgres

AGENTS = 100
WAITING = 10_000
TARGETS = {
    "wake_vs_dbos": Target(at_most=1),
    "step_vs_dbos": Target(at_most=1),
    "waiting_cpu_share": Target(at_most=0.05),
}
_PARTITIONS = 4
# As the broker: a commit waits for the write to the operating system, but not for the disk.
_POSTGRES = {"fsync": "off", "synchronous_commit": "on", "shared_buffers": "256MB"}


def run(*, quick: bool) -> Report:
    """Alternating rounds of both sides, and then the waiting agents."""
    params = {"wakes": 50, "agents": AGENTS, "steps": 10}
    report = Report(
        name="messages",
        question="how fast does an agent react, step durably, and what does waiting cost?",
        quick=quick,
        targets=TARGETS,
        setup={**params, "waiting": WAITING, "postgres": _POSTGRES},
    )
    report.notes += [
        "one broker and one PostgreSQL server; both acknowledge a write before it is on the disk",
        "on both sides the sender is a separate client in the worker's process",
        "DBOS runs with plain and with async workflows, and the better figure counts",
    ]
    python = peer_python("dbos")
    report.peer_versions |= run_side("benchmarks.child:installed", python=python, packages=["dbos"])
    with cluster() as kafka:
        config = fresh_config(kafka, _PARTITIONS, "messages")
        connect_fleet(config)
        given = settings_of(config)
        with compacting(config), postgres(**_POSTGRES) as url:
            for number in range(1, 2 if quick else 4):
                say(f"round {number}")
                ours = run_side("benchmarks.messages_sides:work", round=number, **given, **params)
                dbos = run_side("benchmarks.peers.dbos_app:work", python=python, url=url, **params)
                report.add_side("headwater", ours)
                report.add_side("dbos", dbos)
                report.add(
                    wake_vs_dbos=ours["wake_p50_ms"] / dbos["wake_p50_ms"],
                    step_vs_dbos=ours["step_ms"] / dbos["step_ms"],
                )
            say(f"{WAITING} waiting agents")
            side = "benchmarks.messages_sides:wait"
            waiting = run_side(side, agents=WAITING, seconds=3 if quick else 10, **given)
        report.add_side("headwater waiting", waiting)
        report.add(waiting_cpu_share=waiting["full_cpu_share"] - waiting["empty_cpu_share"])
        delete_topics(config, config.prefix)
    return report
