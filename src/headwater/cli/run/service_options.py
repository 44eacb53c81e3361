"""The options of each service. ``headwater services`` reads their variables and defaults too."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import click

from headwater.cli.options import Duration, duration_option, number_option
from headwater.config.convert import as_size
from headwater.config.services import COMPACTOR_CACHE, PUBLISHING_STRATEGIES
from headwater.errors import ConfigError

Decorator = Callable[[Any], Any]


def with_options(options: Sequence[Decorator]) -> Decorator:
    """A decorator that gives a command these options, in this order."""

    def decorate(command: Any) -> Any:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


def options_only(service: str) -> click.Command:
    """A command that has the options of a service, and runs nothing."""
    command: click.Command = with_options(BY_SERVICE[service])(click.Command(service))
    return command


def _share(text: str) -> float:
    """Parse a number from 0 to 1. `click.FloatRange` would accept ``nan``."""
    if not 0 <= (share := float(text)) <= 1:
        raise click.BadParameter(f"{text!r} is not a number from 0 to 1")
    return share


def _size_bytes(text: str) -> int:
    try:
        size_bytes = as_size(text, name="size")
    except ConfigError as error:
        raise click.BadParameter(str(error)) from None
    if size_bytes < 0:
        raise click.BadParameter(f"{text!r} is not 0 or more")
    return size_bytes


_JSON_STATS = click.option(
    "--json-stats", is_flag=True, help="Print statistics as JSON at the end."
)

COMPACTOR = (
    number_option(
        "--commit-interval-ms",
        None,
        "Longest time between commits of a partition that has new events. By default it "
        "adapts to the load.",
        most=60_000,
    ),
    click.option(
        "--cache-bytes",
        type=_size_bytes,
        metavar="SIZE",
        default=COMPACTOR_CACHE,
        envvar="HEADWATER_COMPACTOR_CACHE_BYTES",
        help="Memory for all caches of this instance together.",
    ),
    click.option(
        "--strategy",
        metavar="NAME",
        default="outweigh",
        envvar="HEADWATER_SNAPSHOT_STRATEGY",
        help="How to choose between full snapshots, increments and merging them: outweigh, "
        "chain-length, budget, or the name of an installed one.",
    ),
    click.option(
        "--rto-ms",
        type=click.FloatRange(0, min_open=True),
        metavar="N",
        envvar="HEADWATER_RTO_MS",
        help="For --strategy budget: the longest recovery time.",
    ),
    number_option(
        "--chain-longest",
        None,
        "For --strategy chain-length: the most increments per full snapshot, 10 by default.",
        least=0,
        envvar="HEADWATER_CHAIN_LONGEST",
    ),
    click.option(
        "--chain-share",
        type=_share,
        metavar="SHARE",
        envvar="HEADWATER_CHAIN_SHARE",
        help="For chain-length: the largest share of fields changed on average, 0.5 by default.",
    ),
    number_option(
        "--chain-counted",
        None,
        "For chain-length: how many increments to average over, 5 by default.",
        envvar="HEADWATER_CHAIN_COUNTED",
    ),
    _JSON_STATS,
)

RETENTION = (
    duration_option("--interval", "5m", "Time between two passes."),
    click.option(
        "--grace",
        type=Duration(allows_zero=True),
        metavar="DURATION",
        default="10m",
        help="How long replaced records are kept for readers that still refer to them.",
    ),
)

_NOTIFIERS = (
    click.option(
        "--webhook",
        "webhooks",
        multiple=True,
        metavar="URL",
        envvar="HEADWATER_WEBHOOK",
        help="Post alerts to this URL, in Alertmanager's format; repeat for more.",
    ),
    click.option(
        "--notify-command",
        "commands",
        multiple=True,
        metavar="COMMAND",
        help="Run this command for each alert, with its JSON on stdin; repeat for more.",
    ),
    click.option(
        "--slack-webhook",
        "slack_webhooks",
        multiple=True,
        metavar="URL",
        envvar="HEADWATER_SLACK_WEBHOOK",
        help="Post alerts to this URL, in Slack's format; repeat for more.",
    ),
)

DETECTORS = (
    duration_option("--audit-after", "10s", "When to check the agents' states for the first time."),
    *_NOTIFIERS,
)

STRATEGIES = (
    click.argument("modules", nargs=-1, metavar="[FILE]...", envvar="HEADWATER_STRATEGIES"),
    *_NOTIFIERS,
    number_option("--attempts", 3, "Attempts before a failure is escalated."),
    number_option(
        "--quarantine-after",
        3,
        "Quarantine an agent that crashed N nodes in a row; 0: never.",
        least=0,
    ),
    duration_option(
        "--partition-patience",
        "30s",
        "Move agents from nodes that the others cannot reach for this long.",
        envvar="HEADWATER_PARTITION_PATIENCE",
    ),
)

INSIGHTS = (
    duration_option("--window", "5s", "Length of the tumbling windows."),
    duration_option(
        "--sliding", "1m", "Length of the sliding windows; one starts with each window."
    ),
    click.option(
        "--strategy",
        type=click.Choice(PUBLISHING_STRATEGIES),
        metavar="NAME",
        default="periodic",
        envvar="HEADWATER_INSIGHTS_STRATEGY",
        help="When to publish: periodic (as each window closes), real-time (also after each "
        "sample), event-driven (also after errors and other events), or adaptive (also more "
        "often as the load rises).",
    ),
)

BACKUP_LOCATION_HELP = "Location of the backup. Default: HEADWATER_BACKUP."
BACKUP_ONCE = (
    click.option("--to", metavar="URL", help=BACKUP_LOCATION_HELP),
    click.option(
        "--replica",
        metavar="URL",
        help="Also keep each agent's newest full snapshot here. Default: HEADWATER_REPLICA.",
    ),
    duration_option(
        "--hold", "3d", "How long retention keeps records for the backup after it has stopped."
    ),
    number_option(
        "--segment-bytes",
        16 << 20,
        "Largest segment, before compression.",
        least=1 << 10,
        most=32 << 20,
    ),
)
BACKUP = (
    *BACKUP_ONCE,
    duration_option("--interval", "10s", "Time between two copies."),
    _JSON_STATS,
)

BY_SERVICE = {
    "compactor": COMPACTOR,
    "retention": RETENTION,
    "detector": DETECTORS,
    "strategies": STRATEGIES,
    "backup": BACKUP,
    "insights": INSIGHTS,
}
"""The options of each service in `headwater.process.services.SERVICES`."""
