"""The ``upgrade`` command."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from headwater.cli.connection import load_config, record_in_audit, silence_client_logs
from headwater.cli.errors import Exit
from headwater.cli.options import dry_run_option, yes_option
from headwater.cli.output import confirm, counted, say

if TYPE_CHECKING:
    from headwater.config import Config
    from headwater.upgrade.translate import Translated


@click.command()
@click.option(
    "--partial",
    is_flag=True,
    help="From format 1: continue although some states cannot be verified.",
)
@dry_run_option
@yes_option
def upgrade(partial: bool, dry_run: bool, yes: bool) -> Exit:
    """Raise the cluster's format to the newest one.

    From format 2, 3 or 4, this needs no downtime and rewrites nothing. Changes to sets and objects
    then cost only what they modify, and older releases can no longer connect. It refuses while it
    sees a process of an older release.

    From format 1, it migrates a stopped installation, and compares the state hash of every agent
    before it removes anything. After an interruption, run it again. Exits with 1 if the state of an
    agent cannot be verified.
    """
    from headwater.upgrade import cluster
    from headwater.wire import FORMAT

    silence_client_logs()
    config = load_config()
    where, found = f"{config.prefix}* at {config.bootstrap_servers}", cluster.cluster_format(config)
    if found == cluster.OLD_FORMAT:
        return _migrate(config, where, partial=partial, dry_run=dry_run, yes=yes)
    if not dry_run:
        cluster.clean_up(config)
    if found is None or found == FORMAT:
        state = "do not exist" if found is None else f"are in format {found}"
        say(f"topics {where} {state}: nothing to upgrade")
    else:
        _raise_format(config, where, found, dry_run=dry_run, yes=yes)
    return Exit.OK


def _raise_format(config: Config, where: str, found: int, *, dry_run: bool, yes: bool) -> None:
    from headwater.fleet.processes import check_no_outdated
    from headwater.kafka.topics.layout import mark_upgraded
    from headwater.kafka.topics.setup import connect_topics
    from headwater.wire import FORMAT

    connect_topics(config.with_(create_topics=False))
    check_no_outdated(config)
    what = f"raise {where} from format {found} to format {FORMAT}, which older releases cannot read"
    if not confirm(what, yes=yes, dry_run=dry_run, final=True):
        return
    if not yes:  # one may have started while the question was open
        check_no_outdated(config)
    mark_upgraded(config)
    message = f"raised the format from {found} to {FORMAT}"
    record_in_audit(config, "format.raised", "fleet", message, "", is_connected=True)
    say(f"topics {where} are in format {FORMAT}; running processes use it within a minute")


def _migrate(config: Config, where: str, *, partial: bool, dry_run: bool, yes: bool) -> Exit:
    from headwater.upgrade import cluster
    from headwater.wire import FORMAT

    config = config.with_(encryption_key=None)  # format 1 is plain; the next connect turns it on
    what = f"migrate {where} from format {cluster.OLD_FORMAT} to format {FORMAT}"
    if not confirm(what, yes=yes, dry_run=dry_run, final=True):
        return _report(cluster.rehearse_upgrade(config, say))
    result = _report(cluster.upgrade_cluster(config, partial=partial, advance=say))
    say(f"topics {where} are in format {FORMAT}")
    say("next: start the services and nodes of this release, and a backup to a new location")
    return result


def _report(translated: Translated | None) -> Exit:
    if translated is None:
        say("an earlier run has translated the records, and compared the state hashes")
        return Exit.OK
    for text in translated.damaged:
        say(f"damaged: {text}")
    for agent_id in sorted(translated.unprovable):
        say(f"agent {agent_id!r}: nothing proves its state; see `headwater repair`")
    records = (counted(translated.records[f"{n}s"], n) for n in ("event", "snapshot", "checkpoint"))
    say(f"{counted(len(translated.states), 'agent')}: {', '.join(records)}")
    return Exit.FAILED if translated.unprovable else Exit.OK
