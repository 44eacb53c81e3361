"""The ``upgrade`` command."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from headwater.cli.connection import load_config, silence_client_logs
from headwater.cli.errors import Exit
from headwater.cli.options import dry_run_option, yes_option
from headwater.cli.output import confirm, counted, say

if TYPE_CHECKING:
    from headwater.upgrade.translate import Translated


@click.command()
@click.option(
    "--partial", is_flag=True, help="Continue although the state of some agents cannot be verified."
)
@dry_run_option
@yes_option
def upgrade(partial: bool, dry_run: bool, yes: bool) -> Exit:
    """Migrate a stopped installation from format 1.

    Keeps states, past versions, checkpoints, routes and the audit under the same prefix. Compares
    the state hash of every agent before it removes anything. After an interruption, run it again.
    Later formats need no migration. Exits with 1 if the state of an agent cannot be verified.
    """
    from headwater.upgrade import cluster
    from headwater.wire import FORMAT

    silence_client_logs()
    config = load_config()
    where, found = f"{config.prefix}* at {config.bootstrap_servers}", cluster.cluster_format(config)
    if found != cluster.OLD_FORMAT:
        if not dry_run:
            cluster.clean_up(config)
        state = "do not exist" if found is None else f"are in format {found}"
        say(f"topics {where} {state}: nothing to migrate")
        return Exit.OK
    config = config.with_(encryption_key=None)  # format 1 is plain; the next connect turns it on
    what = f"migrate {where} from format {found} to format {FORMAT}"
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
