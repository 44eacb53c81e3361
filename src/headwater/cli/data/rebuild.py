"""The command ``rebuild``."""

from __future__ import annotations

import os

import click

from headwater.cli import apps
from headwater.cli.connection import load_config, record_in_audit, silence_client_logs
from headwater.cli.data.losses import print_losses
from headwater.cli.errors import Exit
from headwater.cli.options import dry_run_option, json_option, reason_option, yes_option
from headwater.cli.output import confirm, counted, emit_json, progress, record_json, say

_PROGRESS_S = 10.0
_USUAL_WORKERS = 4


@click.command()
@click.option(
    "--from",
    "url",
    metavar="URL",
    help="Location of the backup. By default the setting backup, or where the last one was made.",
)
@click.option("--no-backup", is_flag=True, help="Use no backup, because it is gone for good.")
@click.option(
    "--partial", is_flag=True, help="Replace the tables even if some agents cannot be verified."
)
@click.option(
    "--workers",
    type=click.IntRange(min=1),
    metavar="N",
    help=f"Processes that replay partitions. By default one for each core, up to {_USUAL_WORKERS}.",
)
@dry_run_option
@reason_option
@yes_option
@json_option
def rebuild(
    url: str | None,
    no_backup: bool,
    partial: bool,
    workers: int | None,
    dry_run: bool,
    reason: str,
    yes: bool,
    as_json: bool,
) -> Exit:
    """Recover by replay: derive snapshots and index from events.

    Use it after either topic was deleted, truncated or damaged. Stop all processes first. Where
    retention has deleted events, the replay starts from the backup. Every state is verified before
    the two topics are replaced. After an interruption, run it again.

    Missing events may have recorded effects. So after --partial, an effect that could be made twice
    stops its agent, until you run `headwater effects allow`.
    """
    if url and no_backup:
        raise click.UsageError("pass either --from or --no-backup")
    silence_client_logs()
    config = load_config()
    tables = f"{config.topic('snapshots')} and {config.topic('index')}"
    what = f"replay {config.topic('events')}, and replace {tables} at {config.bootstrap_servers}"
    confirm(what, yes=yes, dry_run=dry_run, final=True)
    with progress(lines_every_s=_PROGRESS_S) as advance:
        done = apps.rebuild.rebuild(
            config.with_(backup=url) if url else config,
            dry_run=dry_run,
            partial=partial,
            with_backup=not no_backup,
            doubts_effects=True,
            workers=workers or min(os.process_cpu_count() or 1, _USUAL_WORKERS),
            advance=advance,
        )
    summary = _report(done)
    if done.replaced:
        record_in_audit(config, "tables.rebuilt", "fleet", f"rebuilt {tables}: {summary}", reason)
        say(f"{tables} are rebuilt")
        if done.unprovable:
            say("first, for each unprovable agent: `headwater repair AGENT --dry-run`")
            say("a repair undoes later changes: check the agent before you resend any message")
        say("next: start the services and nodes, with a new location if HEADWATER_BACKUP is set")
        if done.gaps:
            say("new effects stop their agents until you run `headwater effects allow`")
        if not no_backup:
            say("keep the old backup until `headwater backup verify --compare` passes the new one")
    else:
        say(f"nothing was changed: {done.refused or 'this was a dry run'}")
    if as_json:
        emit_json({"dry_run": dry_run, **record_json(done)})
    return Exit.OK if done.is_whole else Exit.FAILED


def _report(done: apps.rebuild.RebuiltTables) -> str:
    """Print the findings, and return their summary."""
    for each in done.warnings:
        say(f"warning: {each}")
    for each in done.gaps:
        say(f"missing: {each}")
    if done.gaps:
        say("missing: any agent, message, label or cancellation that only those events had")
    for name in done.uncertain:
        say(f"uncertain: agent {name}: it may have changed in the missing events")
    for name in done.uncertain_inboxes:
        say(f"uncertain: agent {name}: it may have been sent messages in the missing events")
    print_losses(
        done.losses, lost="its state; it counts as deleted, and a source may start it anew"
    )
    for name, problem in done.unprovable.items():
        say(f"unprovable: agent {name}: {problem}")
    source = counted(done.events, "event")
    if done.from_backup:
        source = f"the backup and {source}"
    summary = f"proved {counted(done.agents, 'agent')} from {source}"
    say(f"{summary} in {done.seconds:.1f} s")
    return summary
