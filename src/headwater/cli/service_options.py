"""The options of each service. ``headwater services`` reads their variables and defaults too."""

from __future__ import annotations

from functools import partial

import click
from click import Option

from headwater.cli.options import DURATION, Duration
from headwater.config.convert import as_size
from headwater.config.services import COMPACTOR_CACHE, PUBLISHING_STRATEGIES
from headwater.errors import ConfigError


def _share(text: str) -> float:
    """Unlike `click.FloatRange`, this refuses ``nan``."""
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


_duration = partial(Option, type=DURATION, metavar="DURATION")

_JSON_STATS = Option(["--json-stats"], is_flag=True, help="Print statistics as JSON at the end.")

COMPACTOR = (
    Option(
        ["--commit-interval-ms"],
        type=click.IntRange(1, 60_000),
        metavar="N",
        help="Longest time between commits of a partition that has new events. By default it "
        "adapts to the load.",
    ),
    Option(
        ["--cache-bytes"],
        type=_size_bytes,
        metavar="SIZE",
        default=COMPACTOR_CACHE,
        envvar="HEADWATER_COMPACTOR_CACHE_BYTES",
        help="Memory for all caches of this instance together.",
    ),
    Option(
        ["--strategy"],
        metavar="NAME",
        default="outweigh",
        envvar="HEADWATER_SNAPSHOT_STRATEGY",
        help="How to choose between full snapshots, increments and merging them: outweigh, "
        "chain-length, budget, or the name of an installed one.",
    ),
    Option(
        ["--rto-ms"],
        type=click.FloatRange(0, min_open=True),
        metavar="N",
        envvar="HEADWATER_RTO_MS",
        help="For --strategy budget: the longest recovery time.",
    ),
    Option(
        ["--chain-longest"],
        type=click.IntRange(0),
        metavar="N",
        envvar="HEADWATER_CHAIN_LONGEST",
        help="For --strategy chain-length: the most increments per full snapshot, 10 by default.",
    ),
    Option(
        ["--chain-share"],
        type=_share,
        metavar="SHARE",
        envvar="HEADWATER_CHAIN_SHARE",
        help="For chain-length: the largest share of fields changed on average, 0.5 by default.",
    ),
    Option(
        ["--chain-counted"],
        type=click.IntRange(1),
        metavar="N",
        envvar="HEADWATER_CHAIN_COUNTED",
        help="For chain-length: how many increments to average over, 5 by default.",
    ),
    _JSON_STATS,
)

RETENTION = (
    _duration(["--interval"], default="5m", help="Time between two passes."),
    Option(
        ["--grace"],
        type=Duration(allows_zero=True),
        metavar="DURATION",
        default="10m",
        help="How long replaced records are kept for readers that still refer to them.",
    ),
)

_NOTIFIERS = (
    Option(
        ["--webhook", "webhooks"],
        multiple=True,
        metavar="URL",
        envvar="HEADWATER_WEBHOOK",
        help="Post alerts to this URL, in Alertmanager's format; repeat for more.",
    ),
    Option(
        ["--notify-command", "commands"],
        multiple=True,
        metavar="COMMAND",
        help="Run this command for each alert, with its JSON on stdin; repeat for more.",
    ),
    Option(
        ["--slack-webhook", "slack_webhooks"],
        multiple=True,
        metavar="URL",
        envvar="HEADWATER_SLACK_WEBHOOK",
        help="Post alerts to this URL, in Slack's format; repeat for more.",
    ),
)

DETECTORS = (
    _duration(
        ["--audit-after"],
        default="10s",
        help="When to check the agents' states for the first time.",
    ),
    *_NOTIFIERS,
)

STRATEGIES = (
    *_NOTIFIERS,
    Option(
        ["--attempts"],
        type=click.IntRange(1),
        metavar="N",
        default=3,
        help="Attempts before a failure is escalated.",
    ),
    Option(
        ["--quarantine-after"],
        type=click.IntRange(0),
        metavar="N",
        default=3,
        help="Quarantine an agent that crashed N nodes in a row; 0: never.",
    ),
    _duration(
        ["--partition-patience"],
        default="30s",
        envvar="HEADWATER_PARTITION_PATIENCE",
        help="Move agents from nodes that the others cannot reach for this long.",
    ),
)

INSIGHTS = (
    _duration(["--window"], default="5s", help="Length of the tumbling windows."),
    _duration(
        ["--sliding"],
        default="1m",
        help="Length of the sliding windows; one starts with each window.",
    ),
    Option(
        ["--strategy"],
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
    Option(["--to"], metavar="URL", help=BACKUP_LOCATION_HELP),
    Option(
        ["--replica"],
        metavar="URL",
        help="Also keep each agent's newest full snapshot here. Default: HEADWATER_REPLICA.",
    ),
    _duration(
        ["--hold"],
        default="3d",
        help="How long retention keeps records for the backup after it has stopped.",
    ),
    Option(
        ["--segment-bytes"],
        type=click.IntRange(1 << 10, 32 << 20),
        metavar="N",
        default=16 << 20,
        help="Largest segment, before compression.",
    ),
)
BACKUP = (
    *BACKUP_ONCE,
    _duration(["--interval"], default="10s", help="Time between two copies."),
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
"""By the names in `headwater.process.services.SERVICES`."""
