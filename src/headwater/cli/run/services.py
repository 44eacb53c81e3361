"""Services of a cluster: ``compact``, ``retain`` with ``prune``, ``detect``, ``heal`` and
``insights``.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import click

from headwater.cli import apps
from headwater.cli.connection import check_topics, environment, load_config, user
from headwater.cli.errors import Exit
from headwater.cli.options import (
    change_options,
    duration_option,
)
from headwater.cli.output import confirm, counted, emit_json, emit_table, record_json, say, size
from headwater.cli.run import service_options
from headwater.cli.run.service_options import with_options
from headwater.concurrency.clock import wall_ms
from headwater.process.services import SERVICES, WrongOptions, take_strategy


@click.command()
@with_options(service_options.COMPACTOR)
def compact(**options: Any) -> None:
    """Run the compactor, which writes snapshots.

    With snapshots, recovering an agent reads a few records instead of all of its events. Any number
    of instances share the partitions. SIGTERM and Ctrl-C stop an instance after a last commit, and
    the others take over its partitions.
    """
    bind("compactor", options)()


def bind(name: str, options: dict[str, Any], **variables: str) -> Callable[..., None]:
    """What runs a service with these options; ``variables`` are added to the environment."""
    try:
        return SERVICES[name].bind(environment() | variables, options)
    except WrongOptions as error:
        raise click.UsageError(str(error)) from None


def default_options(name: str) -> dict[str, Any]:
    """The options of a service that is given no flags: its variables, else the defaults."""
    command = service_options.options_only(name)
    return dict(command.make_context(name, [], parent=click.get_current_context()).params)


def check_strategy() -> None:
    """Raise an error if the environment has a snapshot strategy that `compact` would refuse."""
    # The defaults need no check, which imports the compactor.
    options = service_options.options_only("compactor").params
    if any(each.envvar in os.environ for each in options if each.envvar):
        chosen = take_strategy(default_options("compactor"))
        apps.snapshots_strategy.make_strategy(chosen.pop("strategy"), **chosen)


def check_webhooks() -> None:
    """Raise an error if the environment has options that `heal` would refuse."""
    options = default_options("strategies")
    for url in (*options["webhooks"], *options["slack_webhooks"]):
        apps.strategies_notifiers.WebhookNotifier(url)


@click.command()
@with_options(service_options.RETENTION)
def retain(**options: Any) -> None:
    """Run retention, which prunes regularly.

    The settings `snapshots_keep` and `checkpoints` say what is kept. One instance is enough for a
    cluster; of several, one is active at a time. It can be stopped at any moment: the next pass
    completes an interrupted one.
    """
    bind("retention", options)()


@click.command()
@duration_option(
    "--snapshots-keep",
    None,
    "How long every version of an agent can be recovered; by default as configured, else 24h.",
)
@change_options
def prune(
    snapshots_keep: timedelta | None, dry_run: bool, yes: bool, reason: str, as_json: bool
) -> Exit:
    """Delete expired snapshots, checkpoints and events.

    First shows what it would delete, and how many versions of each agent can then no longer be
    recovered. Always keeps every version younger than --snapshots-keep, every checkpoint that the
    configuration keeps, and the newest state of every agent. Exits with 1 if something has to wait
    for another pass.
    """
    from headwater.kafka.health.broker_clock import deletion_time_ms

    config = load_config(snapshots_keep=snapshots_keep)
    retention = apps.retention.Retention(config, check_topics(config))
    try:
        # A dry run needs no right to write, which a measurement does.
        now_ms = wall_ms() if dry_run else deletion_time_ms(config)
        plan = _plan_json(retention.plan(now_ms))
        if not as_json:
            _print_plan(plan)
        work = summarize_pass(plan)
        if not (work and confirm(work, yes=yes, dry_run=dry_run, final=_deletes(plan))):
            if as_json:
                emit_json({**plan, "dry_run": dry_run, "done": False})
            elif not work:
                say("nothing to delete")
            return Exit.OK
        done = retention.run(now_ms, measure=True)
        apps.retention_app.record_pass(config, done, user(config), reason)
    finally:
        retention.close()
    result = {
        **_plan_json(done.plan),
        "dry_run": False,
        "done": True,
        "reason": reason,
        "held": done.held,
        "held_bytes": done.held_bytes,
        "left": [{"agent_id": a, "checkpoint_id": c, "why": why} for a, c, why in done.failed],
        "partitions_left": done.overtaken,
    }
    if as_json:
        emit_json(result)
    else:
        _print_result(result)
    return Exit.FAILED if done.failed or done.overtaken else Exit.OK


def _deletes(plan: dict[str, Any]) -> bool:
    total = plan["total"]
    return bool(total["records"] or total["events"]) or any(
        part["low_water"] > part["events_start"] for part in plan["partitions"]
    )


def _plan_json(plan: Any) -> dict[str, Any]:
    return {
        "total": plan.total.to_json(),
        "agents": [{"agent_id": id_, **a.to_json()} for id_, a in sorted(plan.agents.items())],
        "partitions": [
            record_json(part, "partition events_start low_water because")
            for part in plan.partitions
        ],
        "checkpoints_to_hold": sum(len(part.holds) for part in plan.partitions),
        "kept_for": dict(sorted(plan.reasons.items())),
        "overdue": plan.overdue,
    }


def _print_plan(plan: dict[str, Any]) -> None:
    if plan["agents"]:
        rows = [
            [
                row["agent_id"],
                size(row["bytes"]),
                row["records"],
                row["events"],
                row["points_lost"],
                len(row["checkpoints_lost"]),
            ]
            for row in plan["agents"]
        ]
        headings = ["ID", "BYTES", "RECORDS", "EVENTS", "VERSIONS LOST", "CHECKPOINTS LOST"]
        emit_table(headings, rows)
    if plan["checkpoints_to_hold"]:
        count = counted(plan["checkpoints_to_hold"], "checkpoint")
        say(f"the state of {count} will be copied first, so that older records can go")
    for agent_id in plan["overdue"]:
        say(f"{agent_id}: its events are kept, because one of its checkpoints needs them")


def summarize_pass(plan: dict[str, Any]) -> str:
    """What a pass of retention will do; empty if there is nothing to do."""
    if not _deletes(plan):
        if not (held := plan["checkpoints_to_hold"]):
            return ""
        return f"write copies of the states of {counted(held, 'checkpoint')}, and delete nothing"
    total = plan["total"]
    records, events = counted(total["records"], "record"), counted(total["events"], "event")
    versions = counted(total["points_lost"], "version")
    checkpoints = counted(len(total["checkpoints_lost"]), "checkpoint")
    return (
        f"delete {records} and {events}, {size(total['bytes'])}; {versions} and {checkpoints} can "
        "then no longer be recovered"
    )


def _print_result(result: dict[str, Any]) -> None:
    if result["held"]:
        copied = size(result["held_bytes"])
        say(f"copied the states of {counted(result['held'], 'checkpoint')}: {copied}")
    if _deletes(result):
        say(f"done: {size(result['total']['bytes'])} deleted; Kafka frees the disk within minutes")
    for each in result["left"]:
        checkpoint = f"checkpoint {each['checkpoint_id']} of {each['agent_id']}"
        say(f"the records of {checkpoint} were kept: {each['why']}")
    if result["partitions_left"]:
        left = ", ".join(map(str, result["partitions_left"]))
        say(f"partitions {left} were skipped, because a new checkpoint needs them; prune again")


@click.command()
@with_options(service_options.DETECTORS)
def detect(**options: Any) -> None:
    """Run a detector, which reports failures.

    It detects failures of nodes, agents and states. Any number of detectors share the work: each
    failure is reported once, and if a detector stops, the others take over. It sends one alert
    itself: that `headwater heal`, which sends all others, has died.
    """
    bind("detector", options)()


@click.command()
@with_options(service_options.STRATEGIES)
def heal(**options: Any) -> None:
    """Run the recovery strategies, which repair failures.

    They handle the failures that detectors report, and escalate to a person what they cannot
    repair. Any number of instances share the work; if one stops during a recovery, another one
    completes it.

    Each FILE, or name of a module, defines strategies of your own: public classes with `name`,
    `priority`, `can_handle` and `recover`. Give every instance the same files. The default is
    HEADWATER_STRATEGIES, which `headwater up` and `headwater services` read too.
    """
    bind("strategies", options)()


@click.command()
@with_options(service_options.INSIGHTS)
def insights(**options: Any) -> None:
    """Publish metrics of nodes and agents.

    Counts agents, steps and errors, and measures how long steps take: for each node, each class of
    agents, and all together. The topic `metrics` has the results; detectors use them to find what
    is slower than usual. One instance is active; if it stops, another one with the same windows
    takes over.
    """
    bind("insights", options)()
