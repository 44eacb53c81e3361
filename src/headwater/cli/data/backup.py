"""Commands for backups: ``backup`` and ``restore-cluster``."""

from __future__ import annotations

from contextlib import ExitStack
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import click

from headwater.cli import apps
from headwater.cli.connection import (
    NO_SERVER,
    check_topics,
    config_without_kafka,
    load_config,
    silence_client_logs,
)
from headwater.cli.data.losses import print_losses
from headwater.cli.errors import Exit
from headwater.cli.options import (
    dry_run_option,
    json_option,
    yes_option,
)
from headwater.cli.output import (
    confirm,
    counted,
    emit_fields,
    emit_json,
    emit_table,
    progress,
    record_json,
    say,
    size,
)
from headwater.cli.run import service_options
from headwater.cli.run.service_options import with_options
from headwater.cli.run.services import bind
from headwater.errors import ConfigError, CorruptData, HeadwaterError, Unavailable
from headwater.process.services import NO_BACKUP

if TYPE_CHECKING:
    from headwater.backup.archive import Archive
    from headwater.backup.bucket import BucketCheck
    from headwater.backup.verify import AgentVerification
    from headwater.config import Config

_PROBE_TIMEOUT = timedelta(seconds=1.5)
_VERIFY_CACHE_BYTES = 128 << 20
_RESTORE_CACHE_BYTES = 256 << 20
_FORMER = (
    "this backup is from before `headwater rebuild`, and gets no further changes. Keep it until a "
    "backup at a new location has passed `headwater backup verify --compare`"
)
_UNCOMPARED = "it may be outdated; pass --compare to fail unless the cluster confirms it"
_LOST = "the backup does not have all of its snapshots; it is restored as deleted"
_MAX_LISTED = 10
_EMPTY = "the backup is EMPTY: it has no agents; run `headwater backup once`"

_to_option = click.option("--to", "url", metavar="URL", help=service_options.BACKUP_LOCATION_HELP)


@click.group()
def backup() -> None:
    """Back up all agents to a storage tier."""


@backup.command()
@with_options(service_options.BACKUP)
def run(**options: Any) -> None:
    """Back up continuously.

    Any number of instances share the partitions. SIGTERM and Ctrl-C stop it after a last copy.
    """
    bind("backup", options)()


@backup.command()
@with_options(service_options.BACKUP_ONCE)
@json_option
def once(
    to: str | None, replica: str | None, hold: timedelta, segment_bytes: int, as_json: bool
) -> Exit:
    """Copy what the backup does not have yet, then exit.

    Exits with 1 if a rule of its bucket expires or archives the backup.
    """
    from headwater.tiers.urls import check_writable, open_tier

    silence_client_logs()
    config = load_config()
    app = apps.backup
    to, replica = _location(config, to), replica or config.replica
    check_writable(to, replica)
    bucket = _checked_bucket(to)
    with ExitStack() as stack:
        copied = app.run_once(
            config,
            stack.enter_context(open_tier(to, config)),
            segment_bytes=segment_bytes,
            hold=hold,
            bucket_problem=bucket.problem or "",
            replica=stack.enter_context(open_tier(replica, config)) if replica else None,
            advance=stack.enter_context(progress()),
        )
    total = app.Copies()
    for each in copied.values():
        total.add(each)
    if as_json:
        emit_json({**record_json(total), "partitions": len(copied)})
    else:
        say(
            f"{counted(total.records, 'record')} copied from {counted(len(copied), 'partition')}: "
            f"{size(total.stored_bytes)} in {counted(total.segments, 'segment')}"
            + (f"; {counted(total.events, 'event')} not compacted yet" if total.events else "")
        )
    return Exit.FAILED if bucket.problem else Exit.OK


@backup.command()
@_to_option
@json_option
def status(url: str | None, as_json: bool) -> Exit:
    """Show how far each partition is backed up.

    Exits with 1 if a rule of its bucket expires or archives the backup, and with 5 if the cluster
    does not answer: the lag is then unknown.
    """
    from headwater.tiers import open_tier

    silence_client_logs()
    config = load_config()
    url = _existing(config, url)
    bucket = _checked_bucket(url)
    with open_tier(url, config) as tier:
        found = apps.backup.status(config, tier)
    partitions = found.partitions
    segments, size_bytes = (
        sum(getattr(part, name) for part in partitions) for name in ("segments", "size_bytes")
    )
    if as_json:
        known = all(part.lag_seconds is not None for part in partitions)
        emit_json(
            {
                "partitions": [
                    record_json(part) | {"reach": part.reach._asdict()} for part in partitions
                ],
                **record_json(found.manifest, "prefix cluster_id"),
                "segments": segments,
                "size_bytes": size_bytes,
                "lag_records": sum(part.lag_records for part in partitions) if known else None,
                "lag_seconds": (
                    max((part.lag_seconds or 0.0 for part in partitions), default=0.0)
                    if known
                    else None
                ),
                "unreachable": found.unreachable,
                "bucket": bucket._asdict(),
            }
        )
    else:
        headings = ["PARTITION", "SEGMENTS", "SIZE", "SNAPSHOTS", "BEHIND", "SECONDS"]
        emit_table(headings, map(_partition_row, partitions), " ".join(headings))
        if found.unreachable:
            say(found.unreachable)
        emit_fields(
            [
                ("source", f"{found.manifest.prefix}* in cluster {found.manifest.cluster_id}"),
                ("size", f"{size(size_bytes)} in {counted(segments, 'segment')}"),
            ]
        )
    if bucket.problem:
        return Exit.FAILED
    return Exit.TIMEOUT if found.unreachable else Exit.OK


def _checked_bucket(url: str) -> BucketCheck:
    """Report the bucket's rules before the backup is read, because they explain a missing one."""
    from headwater.backup.bucket import REMEDY, check_bucket

    found = check_bucket(url)
    if found.problem:
        say(f"PROBLEM: {found.problem}; {REMEDY}")
    if found.unchecked:
        say(f"warning: {found.unchecked}")
    return found


def _partition_row(part: Any) -> list[object]:
    return [
        part.partition,
        part.segments,
        size(part.size_bytes),
        part.reach.snapshots,
        "?" if part.lag_records is None else part.lag_records,
        "?" if part.lag_seconds is None else f"{part.lag_seconds:.1f}",
    ]


@backup.command()
@_to_option
@click.option(
    "--compare",
    is_flag=True,
    help="Fail unless the cluster confirms that this is its backup, and a whole pass is in it.",
)
@json_option
def verify(url: str | None, compare: bool, as_json: bool) -> Exit:
    """Read the whole backup, and verify every agent in it.

    Needs no Kafka. If the cluster answers, also reports how many versions each agent in the backup
    is behind. Exits with 1 if a segment is damaged or missing, an agent cannot be verified, the
    backup is from before a rebuild, it is empty and the cluster is not known to be, or a rule of
    its bucket expires or archives it.
    """
    from headwater.backup.archive import Archive
    from headwater.backup.hosted_routes import load_hosted
    from headwater.backup.verify import verify_states
    from headwater.backup.view import BackupView
    from headwater.log.messages.inboxes import is_inbox
    from headwater.upgrade.backups import open_backup

    silence_client_logs()
    config = config_without_kafka()
    url = _existing(config, url)
    bucket = _checked_bucket(url)
    agents: list[AgentVerification] = []
    with (
        progress() as advance,
        open_backup(url, config, partial=True, advance=advance) as opened,
    ):
        tier, damaged = opened
        archive = Archive(tier, _VERIFY_CACHE_BYTES)
        archive.manifest()
        # Read first: what agents write during the verification is not missing.
        versions, obstacle = _cluster_versions(config, archive, is_required=compare)
        view = BackupView(archive, partial=True)
        for found in verify_states(view, advance):
            if isinstance(found, str):
                damaged.append(found)
            else:
                agents.append(found)
        try:
            load_hosted(archive)
        except CorruptData as error:
            damaged.append(str(error))
    failed = [each for each in agents if each.problem is not None]
    not_compared = None if obstacle is None else str(obstacle)
    if as_json:
        findings = {"damaged": damaged, "warnings": view.warnings, "not_compared": not_compared}
        emit_json(_agents_json(agents, versions) | findings | {"bucket": bucket._asdict()})
    _print_findings(damaged, view.warnings, failed)
    result = f"{len(failed)} FAILED" if failed else "all ok"
    count = sum(not is_inbox(each.agent_id) for each in agents)
    say(f"{counted(count, 'agent')} verified: {result}" if agents else _EMPTY)
    if not_compared is None:
        _print_lag({each.agent_id: each.version for each in agents}, versions)
    else:
        say(f"cannot compare with the cluster: {not_compared}")
    lacks_agents = not agents and (bool(versions) or not_compared is not None)
    if bucket.problem:
        say("FAILED: a rule of the bucket expires or archives the backup")
        return Exit.FAILED
    if failed or damaged or lacks_agents or not_compared == _FORMER:
        return Exit.FAILED
    if compare and (obstacle or view.warnings):
        say("FAILED: --compare needs a comparison with the cluster, and a backup without warnings")
        return Exit.TIMEOUT if isinstance(obstacle, Unavailable) else Exit.FAILED
    if obstacle:
        say(_UNCOMPARED)
    return Exit.OK


def _print_findings(
    damaged: list[str], warnings: list[str], failed: list[AgentVerification]
) -> None:
    for text in damaged:
        say(f"damaged: {text}")
    for text in warnings:
        say(f"warning: {text}")
    for each in failed:
        say(f"{each.agent_id} FAILED: {each.problem}")


def _cluster_versions(
    config: Config, archive: Archive, *, is_required: bool
) -> tuple[dict[str, int], HeadwaterError | None]:
    """Each agent's version in the cluster; or none, and why they are unknown."""
    from headwater.backup.discover import precedes_rebuild
    from headwater.kafka.clients import is_absent

    if archive.is_outdated():
        return {}, ConfigError(_FORMER)
    if config.bootstrap_servers == NO_SERVER:
        return {}, ConfigError("no Kafka is configured")
    brief = min(config.read_timeout, _PROBE_TIMEOUT)
    try:
        if not is_required and is_absent(config, brief.total_seconds()):
            config = config.with_(read_timeout=brief)  # the attempt names the cause
        return apps.backup.cluster_versions(config, archive), None
    except apps.backup.OtherTopics as error:
        return {}, ConfigError(_FORMER) if precedes_rebuild(config, archive) else error
    except HeadwaterError as error:
        return {}, error


def _agents_json(agents: list[AgentVerification], versions: dict[str, int]) -> dict[str, Any]:
    return {
        "agents": [_verified_json(each, versions.get(each.agent_id)) for each in agents],
        "missing": sorted(versions.keys() - {each.agent_id for each in agents}),
    }


def _verified_json(found: AgentVerification, cluster_version: int | None) -> dict[str, Any]:
    return {
        **record_json(found, "agent_id version state_hash problem", head_hash="hash"),
        "cluster_version": cluster_version,
        "ok": found.problem is None,
    }


def _print_lag(in_backup: dict[str, int], in_cluster: dict[str, int]) -> None:
    """Print the agents with newer versions in the cluster, the largest difference first."""
    lag = {name: version - in_backup.get(name, 0) for name, version in in_cluster.items()}
    behind = sorted((name for name in lag if lag[name] > 0), key=lambda name: -lag[name])
    for name in behind[:_MAX_LISTED]:
        stored = f"version {in_backup[name]}" if name in in_backup else "nothing"
        say(f"{name}: the backup has {stored}, the cluster version {in_cluster[name]}")
    if len(behind) > _MAX_LISTED:
        say(f"and {counted(len(behind) - _MAX_LISTED, 'more agent')}")
    if behind:
        most = counted(lag[behind[0]], "version")
        say(f"{counted(len(behind), 'agent')} behind the cluster, by up to {most}")
    else:
        say("no agent is behind the cluster")


@backup.command()
@yes_option
def release(yes: bool) -> None:
    """Stop keeping records for a backup that no longer runs.

    Retention keeps every record until the backup has copied it, or has been stopped for longer than
    its --hold. Use this when a backup will not run again; if one does, retention waits for it
    again.
    """
    silence_client_logs()
    config = load_config()
    if confirm(
        f"let retention delete records of {config.prefix}* that no backup has", yes=yes, final=True
    ):
        partitions = apps.backup.release(config)
        say(f"done, for {counted(partitions, 'partition')}")


def _location(config: Config, url: str | None) -> str:
    found = url or config.backup
    if found is None:
        raise click.UsageError(NO_BACKUP)
    return found


def _existing(config: Config, url: str | None) -> str:
    """Like :func:`_location`, but also asks the cluster where its backup is."""
    from headwater.backup.discover import why_unreadable
    from headwater.backup.pin import read_pins

    if not (url or config.backup) and config.bootstrap_servers != NO_SERVER:
        url = next((pin.address for pin in read_pins(config, range(check_topics(config)))), None)
        if url and why_unreadable(config, url):
            say(f"the backup at {url} may be on another machine, or in a container")
    return _location(config, url)


@click.command("restore-cluster")
@click.option("--from", "url", required=True, metavar="URL", help="Location of the backup.")
@click.option(
    "--partial",
    is_flag=True,
    help="Leave out damaged segments, and list what is lost with them.",
)
@dry_run_option
@yes_option
@json_option
def restore_cluster(url: str, partial: bool, dry_run: bool, yes: bool, as_json: bool) -> Exit:
    """Fill an empty cluster from a backup.

    The cluster, or the topic prefix, must have no agents and events. Creates the topics, and writes
    every agent's snapshots, checkpoints and route, so that agents resume at their last backed-up
    version. After an interruption, run it again. Start the compactor and nodes only afterwards.

    The backup may lack the newest effects. So an effect that could be made twice stops its agent,
    until you run `headwater effects allow`.
    """
    from headwater.backup.archive import Archive
    from headwater.backup.restore.cluster import check_target, plan_restore, restore
    from headwater.upgrade.backups import open_backup

    silence_client_logs()
    config = load_config()
    with (
        progress() as advance,
        open_backup(url, config, partial=partial, advance=advance) as (tier, damaged),
    ):
        archive = Archive(tier, _RESTORE_CACHE_BYTES)
        plan = plan_restore(archive, partial=partial, advance=advance)
        plan.damaged += damaged
        found = plan.contents()
        result: dict[str, Any] = record_json(found)
        for each in found.damaged:
            say(f"damaged: {each}")
        print_losses(found, lost=_LOST)
        for number in found.uncertain:
            say(f"partition {number} may have lost more: a damaged part has unknown contents")
        warnings = list(found.warnings)
        if archive.is_outdated():
            warnings.append(_FORMER)
        for each in warnings:
            say(f"warning: {each}")
        what = (
            f"write {counted(found.agents, 'agent')} ({size(found.size_bytes)}, "
            f"{counted(found.partitions, 'partition')}) into {config.prefix}* "
            f"at {config.bootstrap_servers}"
        )
        if dry_run:
            check_target(config, plan)
        if confirm(what, yes=yes, dry_run=dry_run, final=True):
            done = restore(
                archive, config, plan, partial=partial, doubts_effects=True, advance=advance
            )
            result = record_json(done)
            for lost in done.lost[len(found.lost) :]:
                say(f"lost: agent {lost}: {_LOST}")
            say(f"{counted(done.records, 'record')} written in {done.seconds:.1f} s")
    if as_json:
        emit_json({"dry_run": dry_run, **result})
    elif not dry_run:
        say("next: start the compactor, and a backup of this cluster to another location")
        if found.hosted:
            say("then start nodes, under any names, and the unfinished agents continue")
        say("new effects stop their agents until you run `headwater effects allow`")
    return Exit.FAILED if result.get("lost") or found.damaged else Exit.OK
