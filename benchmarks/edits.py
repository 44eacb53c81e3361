"""Whether an edit costs as much as what it modifies, and appends beside PostgreSQL's."""

from __future__ import annotations

import statistics
import sys
import uuid
from collections.abc import Mapping
from typing import Any, NamedTuple

from rich.table import Table

from benchmarks import edits_appends
from benchmarks.child import run_side
from benchmarks.cluster import Cluster, cluster, delete_topics, fresh_config, settings_of
from benchmarks.compaction import Positions, compacting
from benchmarks.edits_sizes import MODEL_ITEMS, EditCase, measure_edits
from benchmarks.engines import POSTGRES
from benchmarks.peers.environment import peer_python
from benchmarks.report import Report, Target, say
from headwater.config import Config
from headwater.kafka.topics.setup import DEFAULT_PARTITIONS, connect_topics
from tests.support.postgres import postgres, postgres_version

TARGETS = {
    "worst_bytes_growth": Target(at_most=1.5),
    "model_vs_pydantic": Target(at_most=5),
    "change_vs_eventsourcing": Target(at_most=0.25),
    "threads_vs_eventsourcing": Target(at_least=2),
    "load_vs_eventsourcing": Target(at_most=1),
}
ROUNDS = 3
SNAPSHOT_INTERVAL = 100
_POSTGRES = POSTGRES | {"fsync": "on", "full_page_writes": "on", "default_toast_compression": "lz4"}
_COMPARED = {"change": "change_ms", "threads": "threads_per_s", "load": "load_ms"}
_BYTES = ("event_bytes", "increment_bytes")
_MODEL_SIDE = "benchmarks.edits_sizes:model_side"
_COMMIT_S = 2.0
"""The shortest time between the commits of a compactor with default settings."""


class AppendStore(NamedTuple):
    """A store of :mod:`benchmarks.edits_appends`, and how many changes each thread makes in it."""

    python: str
    module: str
    settings: dict[str, Any]
    changes: int
    thread_changes: int


def run(*, quick: bool) -> Report:
    """Bytes do not vary, so they have one round."""
    sizes, edits = ((50, 500), 2) if quick else ((200, 2000), 5)
    report = Report(
        name="edits",
        question="does an edit cost as much as what it modifies?",
        quick=quick,
        targets=TARGETS,
        setup={
            "sizes": sizes,
            "edits": edits,
            "model_items": MODEL_ITEMS,
            "snapshot_interval": SNAPSHOT_INTERVAL,
            "postgres": _POSTGRES,
        },
        durability="every side waits until its write is synced to the disk",
    )
    python = peer_python("eventsourcing")
    packages = ("eventsourcing", "psycopg")
    report.peer_versions = run_side("benchmarks.child:installed", python=python, packages=packages)
    report.peer_versions |= run_side("benchmarks.child:installed", packages=["pydantic"])
    report.peer_versions["postgresql"] = postgres_version()
    with cluster() as kafka:
        say("the kinds of edit")
        config = _synced_config(kafka, 1)
        add_growth(report, measure_edits(config, sizes, edits))
        for number in range(ROUNDS):
            found = run_side(_MODEL_SIDE, **settings_of(config), agent_id=f"model-{number}")
            report.add(**found, model_vs_pydantic=found["model_cpu_ms"] / found["pydantic_cpu_ms"])
        delete_topics(config, config.prefix)
        config = _synced_config(kafka, DEFAULT_PARTITIONS)
        with compacting(config, _COMMIT_S) as positions, postgres(**_POSTGRES) as url:
            _compare_appends(report, _stores(config, url, python, quick=quick), positions)
        delete_topics(config, config.prefix)
    return report


def _synced_config(kafka: Cluster, partitions: int) -> Config:
    config = fresh_config(kafka, partitions, "edits").with_(disk_sync=True)
    connect_topics(config)
    return config


def add_growth(report: Report, found: Mapping[EditCase, Mapping[str, float]]) -> None:
    """Compare each case of the larger size with that of the smaller one."""
    small, large = report.setup["sizes"]
    rows: dict[str, dict[str, Any]] = {}
    table = Table(title=f"an edit at {small} / {large} items", title_justify="left")
    for column in ("edit", "through", "event bytes", "increment bytes", "growth", "CPU ms"):
        table.add_column(column, justify="left" if column in ("edit", "through") else "right")
    for case in (case for case in found if case.size == small):
        few, many = found[case], found[case._replace(size=large)]
        growth = max(many[name] / few[name] for name in _BYTES)
        rows[f"{case.kind}_{case.interface}"] = {"small": few, "large": many, "growth": growth}
        written = [f"{few[name]:,.0f} / {many[name]:,.0f}" for name in _BYTES]
        cpu = f"{few['cpu_ms']:.1f} / {many['cpu_ms']:.1f}"
        table.add_row(case.kind, case.interface, *written, f"{growth:.2f}", cpu)
    worst = max(rows, key=lambda name: rows[name]["growth"])
    report.add(worst_bytes_growth=rows[worst]["growth"])
    report.details |= {"worst_edit": worst, "edits": rows}
    report.tables.append(table)


def _stores(config: Config, url: str, python: str, *, quick: bool) -> dict[str, AppendStore]:
    # Whole intervals, so that each thread's changes have their share of the snapshots.
    counts = (SNAPSHOT_INTERVAL * (2 if quick else 10), SNAPSHOT_INTERVAL * (1 if quick else 2))
    module = "benchmarks.peers.eventsourcing_app"
    peer = {"url": url, "snapshot_interval": SNAPSHOT_INTERVAL}
    ours = settings_of(config)
    return {
        "headwater": AppendStore(sys.executable, "benchmarks.edits_store", ours, *counts),
        "eventsourcing": AppendStore(python, module, peer | {"tuned": True}, *counts),
        "eventsourcing_defaults": AppendStore(python, module, peer | {"tuned": False}, *counts),
        # Each of its changes rewrites the row, so few are enough.
        "jsonb": AppendStore(
            python, "benchmarks.peers.jsonb_row", peer, *(n // 10 for n in counts)
        ),
    }


def _compare_appends(report: Report, stores: dict[str, AppendStore], positions: Positions) -> None:
    say("warming up the broker")  # its JVM compiles the code that a produce request runs
    for _ in range(1 if report.quick else 3):
        _append(stores["headwater"], uuid.uuid4().hex)
    positions.wait()
    for number in range(1 if report.quick else ROUNDS):
        found = {}
        for side in list(stores)[:: -1 if number % 2 else 1]:
            say(f"round {number + 1}: {side}")
            name = uuid.uuid4().hex
            found[side] = _append(stores[side], name)
            positions.wait()
            found[side] |= _load(stores[side], name, 2 if report.quick else 5)
            report.add_side(side, found[side])
        ours = found.pop("headwater")
        for peer, theirs in found.items():
            report.add(**{f"{n}_vs_{peer}": ours[f] / theirs[f] for n, f in _COMPARED.items()})


def _append(store: AppendStore, name: str) -> dict[str, Any]:
    return run_side(
        "benchmarks.edits_appends:side",
        python=store.python,
        store=store.module,
        settings=store.settings,
        name=name,
        changes=store.changes,
        thread_changes=store.thread_changes,
    )


def _load(store: AppendStore, name: str, processes: int) -> dict[str, float]:
    """The medians of several new processes."""
    count = edits_appends.MESSAGES + edits_appends.WARM_UP + store.changes
    found = [
        edits_appends.time_load(store.python, store.module, store.settings, name, count)
        for _ in range(processes)
    ]
    return {field: statistics.median(each[field] for each in found) for field in found[0]}
