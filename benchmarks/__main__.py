"""``python -m benchmarks NAME [--quick] [--json] [--profile FOLDER]``."""

from __future__ import annotations

import importlib
import os
import signal
import sys
from pathlib import Path
from typing import Any

import click

from benchmarks.child import NO_SYNC, PROFILE_ENV
from benchmarks.report import emit

BENCHES = (
    *("publish", "compact", "recover", "storage", "rto", "checkpoint", "backup", "rebuild"),
    *("failover", "detection", "checker", "consistency", "console", "growth"),
    *("request", "footprint", "monitoring", "langgraph", "turns", "loop"),
    *("messages", "year", "lives", "intake", "expiry", "encryption", "slow", "tables", "scale"),
    *("distance", "http", "memory", "sync", "capacity", "feed", "edits"),
)
_OWNERS = {"engine": "lives", "slow": "lives", "part": "scale"}
_OWNERS |= dict.fromkeys(("phase", "brokers"), "failover")
_OWNERS |= {"against": "failover or lives or memory", "rounds": "capacity or failover or lives"}
_OWNERS |= {"call": "distance", "trace": "distance or http", "cache_bytes": "memory"}
_OWNERS |= {"window": "capacity or year"}


def _two_sizes(text: str) -> tuple[int, int]:
    smaller, larger = map(int, text.split(","))
    if not 100 <= smaller < larger:
        raise ValueError("the first size must be at least 100, and below the second")
    return smaller, larger


@click.command(help="Measure Headwater beside its peers.")
@click.argument("name", type=click.Choice(BENCHES))
@click.option("--quick", is_flag=True, help="Smaller, within a minute once set up.")
@click.option("--json", "as_json", is_flag=True, help="One JSON object, last on stdout.")
@click.option(
    "--profile",
    type=click.Path(file_okay=False, path_type=Path),
    help="Folder for a cProfile file of each side; the figures of such a run mean nothing.",
)
@click.option("--sizes", type=_two_sizes, metavar="A,B", help="year: finished conversations.")
@click.option("--sleeping", type=click.IntRange(2000), help="year: sleeping agents.")
@click.option(
    "--window",
    type=click.FloatRange(4),
    help="year: seconds of idle time to measure; capacity: seconds at full load.",
)
@click.option(
    "--without",
    type=click.Choice(["finished", "retention", "backup", "sleeping", "dbos"]),
    multiple=True,
    help="year: leave a part out. Retention and backup are parts of finished.",
)
@click.option(
    "--engine",
    type=click.Choice(
        [
            *("headwater", "headwater_function", "headwater_loop", "headwater_no_services"),
            *("dbos", "restate", "temporal"),
        ]
    ),
    multiple=True,
    help="lives: run only this engine; may be repeated.",
)
@click.option("--slow", is_flag=True, help="lives: run only the phase with slow calls.")
@click.option(
    "--part",
    type=click.Choice(["started", "source", "bystander"]),
    multiple=True,
    help="scale: run only this part; may be repeated.",
)
@click.option(
    "--phase",
    type=click.Choice(["nodes", "defaults", "thousand", "compactor", "leader"]),
    multiple=True,
    help="failover: run only this phase; may be repeated.",
)
@click.option(
    "--against",
    metavar="COMMIT",
    help="failover, lives, memory: a commit or checkout to compare with.",
)
@click.option("--cache-bytes", metavar="SIZE", help="memory: the compactor's; 8MiB by default.")
@click.option(
    "--rounds",
    type=click.IntRange(1),
    help="failover: kills in each phase; capacity, lives: rounds.",
)
@click.option(
    "--brokers", type=click.Choice([1, 3]), help="failover: 1 for a machine that three overload."
)
@click.option("--call", multiple=True, help="distance: only rows like 'cli_*'; may be repeated.")
@click.option("--trace", is_flag=True, help="distance, http: print the requests of each sample.")
def main(name: str, quick: bool, as_json: bool, profile: Path | None, **options: Any) -> None:
    """Run one benchmark and print its report. A figure that misses its bar is no failure; one that
    could not be measured is, with exit status 1.
    """
    given = {option: value for option, value in options.items() if value}
    for option in given:
        if name not in (owner := _OWNERS.get(option, "year")).split(" or "):
            raise click.UsageError(f"only {owner} has --{option.replace('_', '-')}")
    # Brokers and compactors end with their blocks, so blocks have to end.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    os.environ.update(NO_SYNC)
    if profile:
        profile.mkdir(parents=True, exist_ok=True)
        os.environ[PROFILE_ENV] = str(profile.resolve())
    report = importlib.import_module(f"benchmarks.{name}").run(quick=quick, **given)
    emit(report, as_json=as_json)
    if unmeasured := report.unmeasured():
        raise click.ClickException(f"could not measure {', '.join(unmeasured)}")


if __name__ == "__main__":
    main()
