"""``headwater schedules``: list, set, pause, resume and delete."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.agents.results import label_option
from headwater.cli.connection import audit_request, connected
from headwater.cli.options import change_options, json_option
from headwater.cli.output import confirm, emit_columns, emit_json, record_json, say, utc
from headwater.cli.values import parse_task, tagged_option
from headwater.concurrency.clock import wall_ms
from headwater.errors import AgentNotFound

if TYPE_CHECKING:
    from datetime import datetime

    from headwater.client import Client
    from headwater.lifecycle.schedules import Schedule

_names_argument = click.argument("names", metavar="NAME...", nargs=-1, required=True)


@click.group()
def schedules() -> None:
    """List, set, pause, resume and delete schedules."""


@schedules.command("list")
@json_option
def list_(as_json: bool) -> None:
    """List the schedules, with their next and last runs.

    Times are in each schedule's zone.
    """
    with connected() as client:
        found = client.schedules()
    if as_json:
        emit_json([_to_json(each) for each in found])
    elif found:
        emit_columns("NAME KIND CRON ZONE NEXT LAST STATUS", map(_cells, found))
    else:
        say("no schedules")


@schedules.command("set")
@click.argument("name", metavar="NAME")
@click.option("--kind", required=True, metavar="KIND", help="The kind of the agents to start.")
@click.option("--cron", required=True, metavar="EXPR", help="When, such as '0 2 * * *' or @daily.")
@click.option("--zone", default="UTC", metavar="ZONE", help="Such as Europe/Berlin. Default: UTC.")
@click.option("--task", metavar="TASK", help="The task of each run: JSON or plain text.")
@tagged_option
@label_option("A label of each run; repeat for more.")
@click.option(
    "--missed",
    type=click.Choice(["latest", "all", "skip"]),
    default="latest",
    help="Which due times run if they are a minute late. Default: latest.",
)
@click.option(
    "--overlap",
    type=click.Choice(["allow", "skip", "wait"]),
    default="allow",
    help="What a run does if the last one has not finished. Default: allow.",
)
@change_options
def set_(name: str, task: str | None, **options: Any) -> None:
    """Create a schedule, or replace its whole definition."""
    from headwater.config.cron import Cron

    now_s = wall_ms() // 1000
    times = Cron.checked(options["cron"], options["zone"], now_s)
    say(f"runs {times.in_words()}; next at {_time(times.local(times.next_after(now_s)))}")
    if options["dry_run"] and (warning := times.warning()):  # otherwise the client logs it
        say(f"warning: {warning}")
    given = {key: options[key] for key in ("kind", "cron", "zone", "labels", "missed", "overlap")}
    value = parse_task(task, options.pop("tagged"))
    _change("set", (name,), lambda hw, each: hw.schedule(each, task=value, **given), options)


@schedules.command()
@_names_argument
@change_options
def pause(names: tuple[str, ...], **options: Any) -> None:
    """Start no runs until the schedules are resumed."""
    _change("pause", names, lambda hw, name: hw.pause_schedule(name), options)


@schedules.command()
@_names_argument
@change_options
def resume(names: tuple[str, ...], **options: Any) -> None:
    """Continue paused schedules with their next due times."""
    _change("resume", names, lambda hw, name: hw.resume_schedule(name), options)


@schedules.command()
@_names_argument
@change_options
def delete(names: tuple[str, ...], **options: Any) -> None:
    """Delete schedules. Their runs stay, and continue."""
    _change("delete", names, lambda hw, name: hw.delete_schedule(name), options)


def _change(
    verb: str,
    names: tuple[str, ...],
    call: Callable[[Client, str], bool | None],
    options: dict[str, Any],
) -> None:
    """``call`` returns False if there was nothing to do. An unknown name is raised last."""
    from headwater.lifecycle.schedules import agent_of

    ids = {name: agent_of(name) for name in names}
    noun = "schedules" if len(ids) > 1 else "schedule"
    what = f"{verb} {noun} {', '.join(ids)}"
    if not confirm(what, yes=options["yes"], dry_run=options["dry_run"]):
        return
    changed: dict[str, bool] = {}
    missing: AgentNotFound | None = None
    with connected() as client:
        for name, agent_id in ids.items():
            try:
                changed[name] = call(client, name) is not False
            except AgentNotFound as error:
                missing = error
            if changed.get(name):
                audit_request(client, f"schedule_{verb}", agent_id, options["reason"])
    if options["as_json"]:
        emit_json([{"name": name, "changed": each} for name, each in changed.items()])
    else:
        for name, each in changed.items():
            say(f"{name}: {'done' if each else 'nothing to change'}")
    if missing is not None:
        raise missing


def _to_json(schedule: Schedule) -> dict[str, Any]:
    from headwater.state.tagged import to_tagged

    times = {"next_run": schedule.next_run, "last_run": schedule.last_run}
    return {
        **record_json(schedule, "name kind cron zone labels missed overlap paused last_run_id"),
        **{name: at and utc(int(at.timestamp()) * 1000) for name, at in times.items()},
        "status": schedule.status.value,
        "task": to_tagged(schedule.task),
    }


def _cells(schedule: Schedule) -> dict[str, object]:
    return {
        "NAME": schedule.name,
        "KIND": schedule.kind,
        "CRON": schedule.cron,
        "ZONE": schedule.zone,
        "NEXT": _time(schedule.next_run),
        "LAST": _time(schedule.last_run),
        "STATUS": "paused" if schedule.paused else schedule.status.value,
    }


def _time(at: datetime | None) -> str:
    return "-" if at is None else f"{at:%Y-%m-%d %H:%M:%S}"
