"""Reports of drills in the audit."""

from __future__ import annotations

from contextlib import closing

from headwater.concurrency.clock import wall_ms
from headwater.config import Config
from headwater.drill.model import DrillReport
from headwater.fleet.clients import FleetProducer
from headwater.fleet.failures.audit import audit, read_audit
from headwater.fleet.failures.drills import abandoned_runs
from headwater.fleet.routes.table import read_routes

FINISHED = "drill.finished"


def save_report(config: Config, report: DrillReport, actor: str, reason: str = "") -> None:
    """Write a report to the audit, and wait until it is there."""
    sender = FleetProducer(config)
    try:
        sender.settle(
            audit(
                sender,
                actor,
                FINISHED,
                f"node:{report.node_id}" if report.node_id else "fleet",
                failure_id=report.failure_ids[0] if report.failure_ids else "",
                message=summary(report),
                detail=report.to_json(),
                reason=reason,
            )
        )
    finally:
        sender.close()


def save_abandoned(config: Config, kind: str, actor: str, *, but: str = "") -> None:
    """Move the reports of abandoned drills from ``routes`` to the audit, which ends their alert.
    ``but`` is the id of the caller's own drill.
    """
    for run in abandoned_runs(read_routes(config), wall_ms()):
        if run.kind == kind and run.drill_id != but:
            if (report := DrillReport.from_json(run.report)) is not None:
                save_report(config, report, actor)
            with closing(FleetProducer(config)) as sender:
                sender.put("routes", run.key, None)


def read_reports(config: Config) -> list[DrillReport]:
    """The reports of finished and of abandoned drills, oldest first."""
    # Routes first, since a report moves from there to the audit.
    abandoned = [run.report for run in abandoned_runs(read_routes(config), wall_ms())]
    audited = [record.detail for record in read_audit(config) if record.action == FINISHED]
    reports = filter(None, map(DrillReport.from_json, [*abandoned, *audited]))
    last = {report.drill_id: report for report in reports}
    return sorted(last.values(), key=lambda report: report.started_at)


def summary(report: DrillReport) -> str:
    """A report in one sentence."""
    if report.interrupted:
        return f"drill {report.kind}: interrupted"
    if report.problems:
        return f"drill {report.kind}: missed: {'; '.join(report.problems)}"
    return (
        f"drill {report.kind}: detected after {report.detected_ms:.0f} ms, recovered after "
        f"{report.recovered_ms:.0f} ms, of {report.changes} changes none lost"
    )
