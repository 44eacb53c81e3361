"""The options of each service. ``headwater SERVICE`` and ``python -m`` both read these tables."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

from headwater._compat import COMPACTOR_FLAGS, RETENTION_FLAGS
from headwater.config.convert import as_size
from headwater.config.durations import parse_duration
from headwater.errors import ConfigError, describe


@dataclass(frozen=True, slots=True)
class OptionType:
    """How to read an option's text. ``expected`` describes the values that ``allows`` accepts."""

    metavar: str
    convert: Callable[[str], Any] = str
    allows: Callable[[Any], bool] = lambda _: True
    expected: str = "text"

    def parse(self, text: str) -> Any:
        """The value, allowed or not. Raises :class:`ConfigError`."""
        try:
            return self.convert(text)
        except ConfigError:
            raise
        except ValueError:
            raise ConfigError(f"{describe(text)} is not {self.expected}") from None


@dataclass(frozen=True, slots=True)
class ServiceOption:
    """An option. Without a type it is a switch; without help it is hidden.

    ``variable`` applies if the flag is not given. One that may be repeated has a ``plural``, the
    name of its list; in its variable, white space separates the values.
    """

    flag: str
    type: OptionType | None
    help: str | None = None
    default: str | None = None
    variable: str | None = None
    plural: str | None = None

    @property
    def name(self) -> str:
        """The name of the argument that receives the value."""
        return self.plural or self.flag.removeprefix("--").replace("-", "_")


@dataclass(frozen=True, slots=True)
class OptionTable:
    """A service's options, and its ``former`` flags, which settings have replaced."""

    options: tuple[ServiceOption, ...]
    former: tuple[str, ...] = ()


def _at_least(least: int) -> OptionType:
    return OptionType("N", int, lambda n: n >= least, f"a whole number, {least} or more")


def _between(least: int, most: int) -> OptionType:
    return OptionType(
        "N", int, lambda n: least <= n <= most, f"a whole number from {least} to {most}"
    )


_DURATION = OptionType("DURATION", parse_duration, lambda span: span > timedelta(0), "positive")
_SIZE = OptionType("SIZE", partial(as_size, name="size"), lambda size: size >= 0, "0 or more")
_URL = OptionType("URL")
_JSON_STATS = ServiceOption("--json-stats", None, "Print statistics as JSON at the end.")

COMPACTOR_CACHE = "320MiB"
COMPACTOR = OptionTable(
    (
        ServiceOption(
            "--commit-interval-ms",
            _between(1, 60_000),
            "Longest time between commits of a partition that has new events. By default it adapts "
            "to the load.",
        ),
        ServiceOption(
            "--cache-bytes",
            _SIZE,
            "Memory for all caches of this instance together.",
            default=COMPACTOR_CACHE,
            variable="HEADWATER_COMPACTOR_CACHE_BYTES",
        ),
        ServiceOption(
            "--strategy",
            OptionType("NAME"),
            "How to choose between full snapshots, increments and merging them: outweigh, "
            "chain-length, budget, or the name of an installed one.",
            default="outweigh",
            variable="HEADWATER_SNAPSHOT_STRATEGY",
        ),
        ServiceOption(
            "--rto-ms",
            OptionType("N", float, lambda n: n > 0, "a positive number"),
            "For --strategy budget: the longest recovery time.",
            variable="HEADWATER_RTO_MS",
        ),
        ServiceOption(
            "--chain-longest",
            _at_least(0),
            "For --strategy chain-length: the most increments per full snapshot, 10 by default.",
            variable="HEADWATER_CHAIN_LONGEST",
        ),
        ServiceOption(
            "--chain-share",
            OptionType("SHARE", float, lambda n: 0 <= n <= 1, "a number from 0 to 1"),
            "For chain-length: the largest share of fields changed on average, 0.5 by default.",
            variable="HEADWATER_CHAIN_SHARE",
        ),
        ServiceOption(
            "--chain-counted",
            _at_least(1),
            "For chain-length: how many increments to average over, 5 by default.",
            variable="HEADWATER_CHAIN_COUNTED",
        ),
        _JSON_STATS,
    ),
    former=tuple(COMPACTOR_FLAGS),
)

RETENTION = OptionTable(
    (
        ServiceOption("--interval", _DURATION, "Time between two passes.", default="5m"),
        ServiceOption(
            "--grace",
            OptionType("DURATION", parse_duration),
            "How long replaced records are kept for readers that still refer to them.",
            default="10m",
        ),
    ),
    former=(*RETENTION_FLAGS, "--snapshots-keep", "--history"),
)

_NOTIFIERS = (
    ServiceOption(
        "--webhook",
        _URL,
        "Post alerts to this URL, in Alertmanager's format; repeat for more.",
        variable="HEADWATER_WEBHOOK",
        plural="webhooks",
    ),
    ServiceOption(
        "--notify-command",
        OptionType("COMMAND"),
        "Run this command for each alert, with its JSON on stdin; repeat for more.",
        plural="commands",
    ),
    ServiceOption(
        "--slack-webhook",
        _URL,
        "Post alerts to this URL, in Slack's format; repeat for more.",
        variable="HEADWATER_SLACK_WEBHOOK",
        plural="slack_webhooks",
    ),
)

DETECTORS = OptionTable(
    (
        ServiceOption(
            "--audit-after",
            _DURATION,
            "When to check the agents' states for the first time.",
            default="10s",
        ),
        *_NOTIFIERS,
    )
)

STRATEGIES = OptionTable(
    (
        *_NOTIFIERS,
        ServiceOption(
            "--attempts", _at_least(1), "Attempts before a failure is escalated.", default="3"
        ),
        ServiceOption(
            "--quarantine-after",
            _at_least(0),
            "Quarantine an agent that crashed N nodes in a row; 0: never.",
            default="3",
        ),
        ServiceOption(
            "--partition-patience",
            _DURATION,
            "Move agents from nodes that the others cannot reach for this long.",
            default="30s",
            variable="HEADWATER_PARTITION_PATIENCE",
        ),
    )
)

PUBLISHING_STRATEGIES = ("periodic", "real-time", "event-driven", "adaptive")
INSIGHTS = OptionTable(
    (
        ServiceOption("--window", _DURATION, "Length of the tumbling windows.", default="5s"),
        ServiceOption(
            "--sliding",
            _DURATION,
            "Length of the sliding windows; one starts with each window.",
            default="1m",
        ),
        ServiceOption(
            "--strategy",
            OptionType(
                "NAME",
                str,
                PUBLISHING_STRATEGIES.__contains__,
                f"one of {', '.join(PUBLISHING_STRATEGIES)}",
            ),
            "When to publish: periodic (as each window closes), real-time (also after each "
            "sample), event-driven (also after errors and other events), or adaptive (also more "
            "often as the load rises).",
            default="periodic",
            variable="HEADWATER_INSIGHTS_STRATEGY",
        ),
        ServiceOption("--window-ms", _at_least(1)),
        ServiceOption("--sliding-ms", _at_least(1)),
    )
)

BACKUP_TO = ServiceOption("--to", _URL, "Location of the backup. Default: HEADWATER_BACKUP.")
BACKUP_ONCE = OptionTable(
    (
        BACKUP_TO,
        ServiceOption(
            "--replica",
            _URL,
            "Also keep each agent's newest full snapshot here. Default: HEADWATER_REPLICA.",
        ),
        ServiceOption(
            "--hold",
            _DURATION,
            "How long retention keeps records for the backup after it has stopped.",
            default="3d",
        ),
        ServiceOption(
            "--segment-bytes",
            _between(1 << 10, 32 << 20),
            "Largest segment, before compression.",
            default=str(16 << 20),
        ),
    )
)
BACKUP = OptionTable(
    (
        *BACKUP_ONCE.options,
        ServiceOption("--interval", _DURATION, "Time between two copies.", default="10s"),
        _JSON_STATS,
    )
)

VARIABLES = frozenset(
    option.variable
    for table in (COMPACTOR, RETENTION, DETECTORS, STRATEGIES, INSIGHTS, BACKUP)
    for option in table.options
    if option.variable
)

NO_BACKUP = "no backup location: pass --to URL, or set HEADWATER_BACKUP"


def take_strategy(options: dict[str, Any]) -> dict[str, Any]:
    """Remove the snapshot strategy from the compactor's options; returns it as ``run`` expects."""
    strategy, rto_ms = options.pop("strategy"), options.pop("rto_ms")
    if (strategy == "budget") != (rto_ms is not None):
        raise ConfigError("--strategy budget and --rto-ms require each other")
    chain = {name: options.pop(f"chain_{name}") for name in ("longest", "share", "counted")}
    return {"strategy": strategy, "rto_ms": rto_ms, "chain": chain}
