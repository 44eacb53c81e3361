"""The command ``encryption status``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from headwater.cli.connection import NO_SERVER, load_config, silence_client_logs
from headwater.cli.errors import Exit, exit_code
from headwater.cli.options import json_option
from headwater.cli.output import (
    counted,
    emit_json,
    emit_table,
    local_time,
    progress,
    record_json,
    say,
)
from headwater.diagnostics.text import suggested

if TYPE_CHECKING:
    from headwater.cli.setup.key_usage import KeyUsage, LocationUsage

_FINDINGS = {
    "plain": "plain text",
    "master-key": "data that needs a former master key",
    "data-key": "records from before the last rotation",
    "wrapping": "data keys that a former master key can still unwrap",
}
_UNTIL = {
    "topic": f"until {suggested('encryption rotate')} has run with the current key",
    "backup": "until a backup with the current key has saved its objects again",
    "tier": "until these objects are deleted or saved again",
}


@click.command()
@click.option(
    "--tier",
    "tiers",
    multiple=True,
    metavar="URL",
    help="Also read this location: a former backup, or a store of states. May be repeated.",
)
@click.option("--no-cluster", is_flag=True, help="Read only tiers, without Kafka.")
@click.option(
    "--fail-on",
    type=click.Choice(list(_FINDINGS)),
    multiple=True,
    default=("plain", "master-key"),
    help="What makes the exit code 1: plain text, a former master key that is needed, records "
    "under a former data key, or a data key's wrapping under a former master key. May be repeated.",
)
@json_option
def status(
    tiers: tuple[str, ...], no_cluster: bool, fail_on: tuple[str, ...], as_json: bool
) -> Exit:
    """Show where plain text is left, and which former keys are needed.

    Reads all topics, the backup and the replica, and changes nothing. Exits with 1 for a finding of
    --fail-on, and with an error's code if a location cannot be read. It does not see exports and
    nodes' emergency files.
    """
    from headwater.cli.setup.key_usage import key_usage

    silence_client_logs()
    config = load_config(bootstrap_servers=NO_SERVER if no_cluster else None)
    with progress() as advance:
        usage = key_usage(config, tiers, has_cluster=not no_cluster, advance=advance)
    if not usage.locations:
        raise click.UsageError("nothing to read: pass --tier, or set HEADWATER_BACKUP")
    findings = _findings(usage)
    errors = [each.error for each in usage.locations if each.error is not None]
    if as_json:
        emit_json(_usage_json(usage) | {"findings": findings, "complete": not errors})
    else:
        _print(usage, findings, is_complete=not errors)
    if errors:
        return exit_code(errors[0])
    return Exit.FAILED if set(findings) & set(fail_on) else Exit.OK


def _findings(usage: KeyUsage) -> list[str]:
    found = {
        "plain": any(each.plain for each in usage.locations),
        "master-key": bool(usage.former_masters()),
        "data-key": any(each.former_data_keys for each in usage.locations),
        "wrapping": bool(usage.former_wrappings()),
    }
    return [name for name, is_found in found.items() if is_found]


def _usage_json(usage: KeyUsage) -> dict[str, Any]:
    return {
        "master_key": usage.master,
        "data_keys": [
            {"id": each.key.id.hex(), "master_key": each.key.master}
            | record_json(each, "generation created_at")
            for each in usage.data_keys or ()
            if not each.is_discarded
        ],
        "former_master_keys": {
            name: [{"location": each.name, "needed": _UNTIL[each.kind]} for each in locations]
            for name, locations in usage.former_masters().items()
        },
        "former_wrappings": dict(usage.former_wrappings()),
        "locations": [
            record_json(each, "kind name plain newest_plain_at former_data_keys unreadable")
            | {"master_keys": dict(each.masters), "error": each.error and str(each.error)}
            for each in usage.locations
        ],
    }


def _print(usage: KeyUsage, findings: list[str], *, is_complete: bool) -> None:
    numbers = ["ENCRYPTED", "FORMER-MASTER", "FORMER-DATA-KEY", "UNREADABLE", "PLAIN"]
    rows = (_row(each, usage.master) for each in usage.locations)
    emit_table(["LOCATION", *numbers, "NEWEST-PLAIN"], rows, " ".join(numbers))
    say(f"the current master key is {usage.master}" if usage.master else "no master key is set")
    for name, locations in usage.former_masters().items():
        for until in dict.fromkeys(_UNTIL[each.kind] for each in locations):
            names = ", ".join(each.name for each in locations if _UNTIL[each.kind] == until)
            say(f"master key {name} is needed for {names}, {until}")
    for name, count in sorted(usage.former_wrappings().items()):
        say(
            f"former master key {name} still opens {counted(count, 'record')} in the topic `keys`, "
            "until the brokers compact it; if that takes more than a day, run "
            f"{suggested('encryption rotate')} again"
        )
    for each in usage.locations:
        if each.error is not None:
            say(f"{each.name} is unknown: {each.error}")
    if findings:
        say(f"found: {'; '.join(_FINDINGS[name] for name in findings)}")
    if is_complete and usage.master and "master-key" not in findings:
        say("no other master key is needed here; exports and emergency files may need one")


def _row(location: LocationUsage, master: str | None) -> list[object]:
    encrypted, at_ms = location.masters.total(), location.newest_plain_at
    counts = [
        encrypted,
        encrypted - location.masters[master or ""],
        location.former_data_keys,
        location.unreadable,
        location.plain,
    ]
    shown = counts if location.error is None else ["?"] * len(counts)
    return [location.name, *shown, "-" if at_ms is None else local_time(at_ms)]
