"""Whether costs follow the agents at work, or all that have ever existed."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence

from rich.table import Table

from benchmarks import year_finished, year_sleeping
from benchmarks.child import run_side
from benchmarks.peers.environment import peer_python
from benchmarks.report import Report, Target, say
from benchmarks.year_installation import installation
from tests.support.postgres import postgres

SIZES, QUICK_SIZES = (300_000, 3_000_000), (10_000, 100_000)
SLEEPING, QUICK_SLEEPING = 1_000_000, 100_000
WINDOW_S, QUICK_WINDOW_S = 90.0, 60.0
TARGETS = {
    "worst_ratio": Target(at_most=1.5),
    "lookup_records": Target(at_most=1100),
    "ready_cpu_s": Target(at_most=5),
    "rss_mb": Target(at_most=500),
    "backup_kb": Target(at_most=100),
    "sleeping_cpu_share": Target(at_most=0.03),
    "wake_ms": Target(at_most=500),
}
_TARGETS_OF_PARTS = {
    "finished": ("lookup_records", "ready_cpu_s", "rss_mb", "backup_kb"),
    "backup": ("backup_kb",),
    "sleeping": ("sleeping_cpu_share", "wake_ms"),
}
_FINISHED_ROWS = {
    "look-up of a new id: records": "lookup_records.median",
    "look-up of a new id: CPU ms": "client.cpu_ms",
    "first listing by label: CPU ms": "listing.cpu_ms",
    "first listing by label: MB": "listing.rss_mb",
    "first call of the saver: CPU ms": "saver.cpu_ms",
    "first call of the saver: MB": "saver.rss_mb",
    "backup after a new label: kB": "backup_pass.label_kb",
    "start of heal: CPU s": "heal.ready_cpu_s",
    "empty node: start, CPU s": "node.ready_cpu_s",
    "empty node: MB": "node.rss_mb",
    "empty node: share of a core": "node.cpu_share",
    "retention's pass: CPU ms": "retention_pass.cpu_ms",
    "retention's pass: MB": "retention_pass.rss_mb",
    "compactor after a restart: MB": "compactor.rss_mb",
    "audit of 500 agents: index records": "audit.records",
}
_SLEEPING_ROWS = {
    "sleeping: detector, share of a core": "detect.cpu_share",
    "sleeping: node, share of a core": "node.cpu_share",
}
_POSTGRES = {"shared_buffers": "256MB"}

_Rows = dict[str, list[float]]


def run(
    *,
    quick: bool,
    sizes: Sequence[int] = (),
    sleeping: int = 0,
    window: float = 0,
    without: Collection[str] = (),
) -> Report:
    """The arguments are the options of the command; the full run leaves DBOS out."""
    sizes = sizes or (QUICK_SIZES if quick else SIZES)
    sleeping = sleeping or (QUICK_SLEEPING if quick else SLEEPING)
    window = window or (QUICK_WINDOW_S if quick else WINDOW_S)
    report = Report(
        name="year",
        question="what do finished and sleeping agents cost?",
        quick=quick,
        targets=TARGETS,
        left_out={name for part in without for name in _TARGETS_OF_PARTS.get(part, ())},
        setup={"sizes": sizes, "sleeping": sleeping, "window_s": window, "without": list(without)},
    )
    logging.getLogger("headwater").setLevel(logging.ERROR)  # each old snapshot gets a warning
    rows: _Rows = {}
    if "finished" not in without:
        rows |= _finished(report, sizes, window / 4, without)
    if "sleeping" not in without:
        rows |= _sleeping(report, sleeping, window)
    if quick and "dbos" not in without:
        _dbos(report, sizes)
    _compare(report, rows)
    return report


def _finished(
    report: Report, sizes: Sequence[int], window_s: float, without: Collection[str]
) -> _Rows:
    with installation() as fleet:
        found = [year_finished.measure(fleet, size, window_s, without) for size in sizes]
    for size, figures in zip(sizes, found, strict=True):
        report.add_side(f"headwater, {size:,} finished", figures)
    large = found[-1]
    report.add(lookup_records=large["lookup_records.most"])
    for name in ("ready_cpu_s", "rss_mb"):
        worst = max((key for key in large if key.endswith(f".{name}")), key=large.__getitem__)
        report.add(**{name: large[worst]})
        report.details[f"{name}_of"] = process = worst.partition(".")[0]
        report.notes.append(f"{name} is that of: {process}")
    if "backup" not in without:
        report.add(backup_kb=large["backup_pass.start_kb"])
    for name in (each for each in ("retention", "backup") if each in without):
        report.notes.append(f"not in ready_cpu_s and rss_mb: {name}")
    return _rows(_FINISHED_ROWS, found)


def _sleeping(report: Report, agents: int, window_s: float) -> _Rows:
    idle, small, large = found = year_sleeping.measure(agents, window_s)
    for size, figures in zip((0, agents // 10, agents), found, strict=True):
        report.add_side(f"headwater, {size:,} sleeping", figures)
    report.add(
        sleeping_cpu_share=large["all.cpu_share"] - idle["all.cpu_share"],
        wake_ms=large["wake_ms"],
        wake_p95_ms=large["wake_p95_ms"],
    )
    return _rows(_SLEEPING_ROWS, [small, large])


def _rows(names: Mapping[str, str], found: Sequence[Mapping[str, float]]) -> _Rows:
    return {row: [each[key] for each in found] for row, key in names.items() if key in found[0]}


def _dbos(report: Report, sizes: Sequence[int]) -> None:
    python, side = peer_python("dbos"), "benchmarks.peers.dbos_year"
    report.peer_versions |= run_side("benchmarks.child:installed", python=python, packages=["dbos"])
    with postgres(**_POSTGRES) as url:
        for start, size in zip((0, *sizes), sizes, strict=False):
            say(f"DBOS with {size:,} finished workflows")
            grown = run_side(f"{side}:grow", python=python, url=url, start=start, size=size)
            for _ in range(year_finished.ROUNDS):
                found = run_side(f"{side}:work", python=python, url=url, size=size)
                report.add_side(f"dbos, {size:,} finished", found | grown)


def _compare(report: Report, rows: _Rows) -> None:
    ratios = {row: large / small for row, (small, large) in rows.items()}
    missing = [row for row in (*_FINISHED_ROWS, *_SLEEPING_ROWS) if row not in rows]
    table = Table("row", "smaller", "larger", "ratio")
    for row, ratio in ratios.items():
        table.add_row(row, *(f"{figure:,.4g}" for figure in (*rows[row], ratio)))
    report.tables.append(table)
    report.details["not_measured"] = missing
    report.details["rows"] = {
        row: {"smaller": small, "larger": large, "ratio": ratios[row]}
        for row, (small, large) in rows.items()
    }
    if ratios:
        report.details["worst_row"] = worst = max(ratios, key=ratios.__getitem__)
        report.add(worst_ratio=ratios[worst])
        report.notes.append(f"worst_ratio is that of: {worst}")
    if missing:
        report.notes.append(f"not measured, and so not in worst_ratio: {'; '.join(missing)}")
