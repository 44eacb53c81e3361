"""Commands for failures: ``failures``, ``incident``, ``audit``, ``acknowledge``, ``resolve``."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.connection import (
    check_topics,
    fleet_config,
    load_config,
    record_in_audit,
    user,
)
from headwater.cli.errors import NoTopics
from headwater.cli.options import (
    SINCE,
    change_options,
    complete_agent_ids,
    json_option,
    long_option,
)
from headwater.cli.output import (
    age,
    confirm,
    echo,
    emit_columns,
    emit_fields,
    emit_json,
    emit_table,
    local_time,
    record_json,
    say,
)
from headwater.concurrency.clock import wall_ms
from headwater.diagnostics.text import suggested
from headwater.errors import PointNotFound, TopicsReplaced
from headwater.fleet.failures.endings import RESOLVED
from headwater.fleet.failures.incidents import FINISHED, Incident, find, read_incidents, timeline
from headwater.fleet.failures.reports import REPORTED, cleared, shown_type
from headwater.fleet.records import EscalationStatus, FailureType, RecoveryStatus

if TYPE_CHECKING:
    from headwater.config import Config
    from headwater.fleet.records import Escalation, FailureEvent, RecoveryResult

_AGENTS_NAMED = 5
"""How many recovered agents an incident lists; ``--json`` has more."""


def _incident_config() -> Config:
    """Incidents refer to no offsets, so they can be read after a topic with states was lost."""
    try:
        return fleet_config()
    except TopicsReplaced as error:
        say(str(error))
        return load_config()


def incident_json(found: Incident) -> dict[str, Any]:
    """Every field, as `headwater incident --json` prints it."""
    names = "failure_id type severity component description first_symptom_at detected_at"
    recovery = "strategy attempt message error steps items metrics started_at finished_at"
    outcome = record_json(found.outcome, f"{recovery} handled_by") if found.outcome else None
    return {
        **record_json(found, f"{names} cleared status open"),
        "drill": found.is_of_drill,
        "detected_by": found.failure.detected_by if found.failure else "",
        "context": found.failure.context if found.failure else {},
        "recovery": outcome,
        "escalation": found.escalation and escalation_json(found.escalation),
    }


def escalation_json(escalation: Escalation) -> dict[str, Any]:
    """An escalation as JSON."""
    return record_json(escalation, "status message by note opened_at updated_at tried")


@click.command()
@click.option("--all", "all_", is_flag=True, help="List past failures too.")
@click.option(
    "--type",
    "types",
    type=click.Choice([*(each.value for each in FailureType), REPORTED], case_sensitive=False),
    multiple=True,
    help="Only this type; repeat for more.",
)
@click.option("--component", metavar="NAME", help="Only this component, such as node:a.")
@long_option
@json_option
def failures(
    all_: bool, types: tuple[str, ...], component: str | None, long: bool, as_json: bool
) -> None:
    """List the open failures.

    STATUS is WAITING (no strategy has handled it yet), RUNNING (recovery is in progress), ESCALATED
    (a person must repair or review it) or ACKNOWLEDGED (a person is working on it).
    """
    try:
        found = read_incidents(_incident_config())
    except NoTopics as error:
        say(str(error))
        found = []
    wanted = [
        each
        for each in found
        if (all_ or each.open)
        and (not types or each.type in types)
        and component in (None, each.component)
    ]
    if as_json:
        emit_json([incident_json(each) for each in wanted])
    elif wanted:
        emit_columns(_LONG if long else _SHORT, map(_cells, wanted), "ATTEMPTS")
        for advice in dict.fromkeys(each.advice for each in wanted if each.needs_person):
            say(f"ESCALATED: {advice}")
    else:
        say("no failures" if all_ else "no open failures; --all lists past ones too")


_SHORT = "ID AGE SEVERITY STATUS WHAT"
_LONG = "ID DETECTED TYPE SEVERITY COMPONENT STATUS ATTEMPTS STRATEGY WHAT"


def _cells(each: Incident) -> dict[str, object]:
    outcome = each.outcome
    return {
        "ID": each.failure_id[:8],
        "AGE": age(wall_ms() - each.detected_at),
        "DETECTED": local_time(each.detected_at),
        "TYPE": each.type,
        "SEVERITY": each.severity,
        "COMPONENT": each.component,
        "STATUS": each.stage,
        "ATTEMPTS": 0 if outcome is None else outcome.attempt,
        "STRATEGY": (outcome.strategy if outcome is not None else "") or "-",
        "WHAT": _what(each),
    }


def _what(found: Incident) -> str:
    return f"{found.description} (provoked by a drill)" if found.is_of_drill else found.description


@click.command()
@click.argument("failure_id", metavar="ID")
@json_option
def incident(failure_id: str, as_json: bool) -> None:
    """Show one failure: what happened and what was tried.

    ID is the failure's id or its first characters. The timeline comes from the audit log; SECONDS
    count from the first symptom.
    """
    from headwater.fleet.failures.audit import read_audit

    config = _incident_config()
    found = find(read_incidents(config), failure_id)
    entries = timeline(found, read_audit(config))
    if as_json:
        emit_json({**incident_json(found), "timeline": [record_json(each) for each in entries]})
        return
    emit_fields(_incident_fields(found))
    if found.failure is not None and "counterexample" in found.failure.context:
        echo(f"\n{found.failure.context['counterexample']}")
    echo()
    rows = [
        [
            f"{each.after_ms / 1000:.3f}",
            each.actor or "-",
            each.action,
            f"{each.message} ({each.reason})" if each.reason else each.message,
        ]
        for each in entries
    ]
    emit_table(["SECONDS", "BY", "ACTION", "MESSAGE"], rows, "SECONDS")
    items = found.outcome.items if found.outcome else []
    if failed := [[item.agent_id, item.error] for item in items if not item.ok]:
        echo()
        emit_table(["AGENT", "NOT RECOVERED"], failed)


def _recovered(outcome: RecoveryResult) -> Iterator[str]:
    """The first agents that were recovered, and where they run now."""
    recovered = [item for item in outcome.items if item.ok]
    for item in recovered[:_AGENTS_NAMED]:
        yield f"{item.agent_id} on {item.node_id}" if item.node_id else item.agent_id
    if len(recovered) > _AGENTS_NAMED:
        yield "..."


def _name(found: Incident) -> str:
    """The name of its alert, if it is that of a condition; else the failure's type."""
    from headwater.fleet.failures.alerts import condition_name

    return (condition_name(found.escalation) if found.escalation else "") or found.type


def _incident_fields(found: Incident) -> Iterator[tuple[str, object]]:
    yield "failure", found.failure_id
    yield "type", f"{_name(found)}, {found.severity}"
    yield "component", found.component
    yield "what", _what(found)
    yield "began", local_time(found.first_symptom_at)
    yield "status", found.stage + (", no longer detected" if found.cleared else "")
    if (outcome := found.outcome) is not None:
        yield "recovery", outcome.message or "-"
        if outcome.error:
            yield "error", outcome.error
        if outcome.items:  # of a large node, those that fit into the record; its metrics count all
            counts = outcome.metrics
            done = f"{counts['agents_recovered']:,.0f} of {counts['agents']:,.0f} recovered"
            yield "agents", ", ".join([done, *_recovered(outcome)])
    if (escalation := found.escalation) is not None:
        yield "escalation", f"{escalation.status.value}: {escalation.message}"
        if found.needs_person and found.status in FINISHED:
            yield "next", f"review it, then {suggested('acknowledge', found.failure_id[:8])}"
        elif found.needs_person and _name(found) != found.type:
            yield "next", found.advice
        if escalation.by:
            yield "changed by", escalation.by
        if escalation.note:
            yield "note", escalation.note


@click.command()
@click.option("--component", metavar="NAME", help="Only about this component, such as node:a.")
@click.option(
    "--agent",
    "agent_id",
    metavar="ID",
    shell_complete=complete_agent_ids,
    help="Only records that name this agent.",
)
@click.option("--failure", metavar="ID", help="Only this failure; the start of its id is enough.")
@click.option("--since", type=SINCE, help="Only from this time on: 1h, or 2026-03-01T09:00.")
@click.option("--follow", is_flag=True, help="Continue with new records, until Ctrl-C.")
@json_option
def audit(
    component: str | None,
    agent_id: str | None,
    failure: str | None,
    since: datetime | None,
    follow: bool,
    as_json: bool,
) -> None:
    """Show what was detected, decided and done, in order.

    The audit log holds each failure, each step of its recovery and the result, fenced sessions and
    nodes, drains, commands, deletions and other actions of people, with their reasons. With
    --follow, --json prints one record a line.
    """
    from headwater.fleet.failures.audit import is_about_agent, read_audit

    config = load_config()
    check_topics(config)
    since_ms = None if since is None else round(since.timestamp() * 1000)
    found = (
        each
        for each in read_audit(config, since_ms, follow=follow)
        if component in (None, each.component)
        and (failure is None or each.failure_id.startswith(failure))
        and (agent_id is None or is_about_agent(each, agent_id))
    )
    if as_json and not follow:
        emit_json([record_json(each) for each in found])
        return
    for each in found:
        if as_json:
            emit_json(record_json(each), in_line=True)
        else:
            reason = f" (reason: {each.reason})" if each.reason else ""
            lead = f"{local_time(each.at)}  {each.action:<18}  {each.component}"
            what = f"{each.message}{reason}".strip()
            echo(f"  {what}, by {each.actor}" if what else f"  by {each.actor}", lead=lead)


@click.command()
@click.argument("failure_id", metavar="ID")
@change_options
def acknowledge(failure_id: str, **options: Any) -> None:
    """Mark an escalated failure as being worked on.

    Everyone then sees who took it over. ID is the failure's id or its first characters.
    """
    _update(failure_id, EscalationStatus.ACKNOWLEDGED, "acknowledge", **options)


@click.command()
@click.argument("failure_id", metavar="ID")
@change_options
def resolve(failure_id: str, **options: Any) -> None:
    """Mark an escalated failure as repaired.

    Automatic recovery takes over again: it retries what failed, and escalates the failure again if
    that still fails. A report of your own detector is cleared instead, as by `hw.clear_failure`. ID
    is the failure's id or its first characters.
    """
    _update(failure_id, EscalationStatus.RESOLVED, "resolve", **options)


def _update(
    failure_id: str,
    status: EscalationStatus,
    verb: str,
    *,
    dry_run: bool,
    yes: bool,
    reason: str,
    as_json: bool,
) -> None:
    config = fleet_config()
    incidents = read_incidents(config)
    found = find(incidents, failure_id)
    escalation = found.escalation
    if escalation is None:
        raise PointNotFound(f"failure {found.failure_id} is not escalated: it is {found.status}")
    if found.status in FINISHED:  # it only waited for a person to take notice
        status = EscalationStatus.RESOLVED
    what = f"{verb} {_name(found)} of {found.component}: {escalation.message}"
    if escalation.status is status:
        say(f"already {status.value}, by {escalation.by}")
    elif confirm(what, yes=yes, dry_run=dry_run):
        ended = _reports_like(found, incidents) if verb == "resolve" else []
        escalation = _write(config, escalation, status, reason, ended)
    if as_json:
        emit_json({"failure_id": found.failure_id, **escalation_json(escalation)})


def _reports_like(found: Incident, incidents: list[Incident]) -> list[FailureEvent]:
    """If ``found`` is an escalated report: the open reports with its agent and subject."""
    if found.type != REPORTED or found.status != RecoveryStatus.ESCALATED or found.failure is None:
        return []
    about = found.component, found.failure.subject
    reports = (each.failure for each in incidents if each.failure and not each.cleared)
    return [each for each in reports if (each.component, each.subject) == about]


def _write(
    config: Config,
    escalation: Escalation,
    status: EscalationStatus,
    reason: str,
    ended_reports: list[FailureEvent],
) -> Escalation:
    import msgspec

    from headwater.fleet.clients import FleetProducer
    from headwater.fleet.failures.audit import report_audit

    # The audit record comes first: an update without one must not exist.
    done = status.value.lower()
    message = f"{shown_type(escalation)} of {escalation.component} {done}"
    record_in_audit(
        config, done, escalation.component, message, reason, failure_id=escalation.failure_id
    )
    updated = msgspec.structs.replace(
        escalation,
        status=status,
        by=user(config),
        note=reason or escalation.note,
        updated_at=wall_ms(),
        ending=RESOLVED if status is EscalationStatus.RESOLVED else None,
    )
    sender = FleetProducer(config)
    try:
        for report in (cleared(each, wall_ms()) for each in ended_reports):
            sender.put("audit", report.failure_id, report_audit(updated.by, report))
            sender.put("recovery", report.failure_id, report, by=report.component)
        sender.put("escalations", escalation.failure_id, updated)
    finally:
        sender.close()
    return updated
