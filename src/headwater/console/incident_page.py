"""What an incident's page shows: its cause, its durations and its timeline."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from itertools import pairwise

from headwater.console.cluster import ClusterWatch
from headwater.console.markup import PageAddress, PageData
from headwater.console.reads import NEXT_STEP, PageReads
from headwater.drill.model import DrillReport
from headwater.drill.records import FINISHED
from headwater.errors import HeadwaterError
from headwater.fleet.components import agent_named
from headwater.fleet.failures.alerts import condition_name
from headwater.fleet.failures.drills import DRILL_MARK
from headwater.fleet.failures.endings import ENDING
from headwater.fleet.failures.incidents import Incident, TimelineEntry, find, timeline
from headwater.fleet.failures.reports import MARK
from headwater.log.lifecycle.timeline import Activity

_TIMELINE_ROWS = 200
_BOOKKEEPING = (DRILL_MARK, ENDING, MARK)


def incident(watch: ClusterWatch, here: PageAddress, failure_id: str) -> PageData:
    """An incident and its timeline; without Kafka, what is in memory."""
    cluster = watch.cluster()
    found = find(cluster.tables.incidents(), failure_id)
    entries = timeline(found, ()) if watch.problem else cluster.reads.timeline(found)
    paging = here.paging(len(entries), _TIMELINE_ROWS)
    context = found.failure.context if found.failure else {}
    phases = _phases(found, entries, cluster.tables.as_of)
    reports = (DrillReport.from_json(each.detail) for each in entries if each.action == FINISHED)
    report = next(reports, None)
    return {
        # The audit has the reports of drills that the tables no longer list.
        "incident": replace(found, verdict=report.verdict.result) if report else found,
        "drill": report,
        "alert": cluster.tables.alerts().get(found.failure_id),
        "failed_step": None if watch.problem else _failed_step(found, cluster.reads),
        "evidence": {k: v for k, v in context.items() if k not in _BOOKKEEPING and v != ""},
        "beginning": "Last heartbeat" if context.get("last_beat_at") else "First symptom",
        "rows": paging.of(list(pairwise([entries[0], *entries]))),
        "paging": paging,
        "phases": phases,
        "scale_ms": max([1, *(end for _, _, end in phases)]),
    }


def _failed_step(found: Incident, reads: PageReads) -> Activity | None:
    """For an alert about an agent's steps, the last one that failed before the alert ended."""
    agent_id, escalation = agent_named(found.component), found.escalation
    if agent_id is None or escalation is None or found.is_of_drill:
        return None
    if condition_name(escalation) not in ("AgentFailing", "AgentPaused", "MessageSetAside"):
        return None
    with suppress(HeadwaterError):  # the page is worth showing without it
        for each in reversed(reads.activities(agent_id)):
            if each.error and (found.open or each.at <= escalation.updated_at):
                return each
    return None


def _phases(found: Incident, entries: list[TimelineEntry], now: int) -> list[tuple[str, int, int]]:
    """The name of each phase, and its start and end in milliseconds after the first symptom."""
    start, outcome, escalation = found.first_symptom_at, found.outcome, found.escalation
    spans = [("Detection", start, found.detected_at)] if found.failure else []
    if outcome is not None:
        spans.append(("Recovery", outcome.started_at, outcome.finished_at or now))
    if escalation is not None:
        ended = now if found.open else escalation.updated_at
        spans.append(("Alert", escalation.opened_at, ended))
    if steps := [each.at for each in entries if each.action == NEXT_STEP]:
        spans.append(("Until the next step", start, min(steps)))
    return [(name, max(0, a - start), max(0, a - start, b - start)) for name, a, b in spans]
