"""The command ``metrics``: the metrics of states, by kind, node and fleet."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.connection import fleet_config, load_config, reading
from headwater.cli.errors import NoTopics
from headwater.cli.options import json_option
from headwater.cli.output import (
    counted,
    echo,
    emit_json,
    emit_table,
    local_time,
    record_json,
    say,
    utc,
)
from headwater.concurrency.clock import wall_ms
from headwater.diagnostics.text import install_hint
from headwater.process.services import is_installed

if TYPE_CHECKING:
    from headwater.config import Config
    from headwater.fleet.metrics import MetricSummary

_HISTORY_MS = (30_000, 660_000)
"""How far back to look: first for the default windows, then for the longest."""
_GATHER_S = 0.25
_RECOUNT_S = 60.0
_NUMBERS = "STATES FAILING TRANSITIONS ERRORS STEPS/S P50 P95 P99"
_NONE = "no recent metrics: they need `headwater insights`, and a node or agents that change"


@click.command()
@click.option("--follow", is_flag=True, help="Print them again when they change, until Ctrl-C.")
@click.option(
    "--targets", is_flag=True, help="Print where to scrape instead, for Prometheus' file_sd."
)
@json_option
def metrics(follow: bool, targets: bool, as_json: bool) -> None:
    """Show states, transitions, errors, latency and throughput.

    For the agents on nodes: all together, by kind and by node, over the sliding window of
    `headwater insights`. ERRORS are steps that raised or timed out, P50 to P99 the durations of
    steps. With --follow, --json prints one list a line.
    """
    if targets:
        if follow:
            raise click.UsageError("--targets cannot be combined with --follow")
        emit_json(_targets(load_config()))
        return
    try:
        config = fleet_config()
    except NoTopics:
        if follow:
            raise
        _print([], 0, as_json=as_json, follow=False)
        return
    stored, recount_s = 0, 0.0
    for summaries in _updates(config, follow=follow):
        if summaries and time.monotonic() >= recount_s:
            stored, recount_s = _stored_states(config), time.monotonic() + _RECOUNT_S
        _print(summaries, stored, as_json=as_json, follow=follow)


def _updates(config: Config, *, follow: bool) -> Iterator[list[MetricSummary]]:
    from headwater.fleet.clients import FleetConsumer
    from headwater.fleet.metrics import MetricTable

    table = MetricTable()
    for history_ms in _HISTORY_MS:
        with closing(FleetConsumer(config, "metrics", wall_ms() - history_ms)) as feed:
            table.take_messages(feed.read_all())
            shown = table.latest(wall_ms())
            if not shown and history_ms != _HISTORY_MS[-1]:
                continue
            yield shown
            while follow:
                messages = feed.read(1.0)
                until_s = time.monotonic() + _GATHER_S  # a window comes as many records
                while (left_s := until_s - time.monotonic()) > 0:
                    messages += feed.read(left_s)
                table.take_messages(messages)
                if (latest := table.latest(wall_ms())) != shown and (messages or not latest):
                    yield (shown := latest)
            return


def _stored_states(config: Config) -> int:
    from headwater.lifecycle.queries.finder import AgentFinder

    with reading(config) as recovery:
        return AgentFinder.of(recovery).counts().total()


def _print(summaries: list[MetricSummary], stored: int, *, as_json: bool, follow: bool) -> None:
    if not summaries:
        say(_NONE if is_installed("faust") else f"{_NONE}; {install_hint('streams')}")
    if as_json:
        emit_json([_json(each, stored) for each in summaries], in_line=follow)
    elif summaries:
        fleet = summaries[0]
        until = local_time(fleet.window_start + fleet.window_ms)
        echo(
            f"{fleet.window_ms / 1000:.0f} s until {until}: "
            f"{counted(stored, 'state')} stored, {fleet.events_per_s:,.1f} events/s. On nodes:"
        )
        emit_table(["OF", *_NUMBERS.split()], map(_row, summaries), _NUMBERS)
        if follow:
            echo()


def _json(each: MetricSummary, stored: int) -> dict[str, Any]:
    return record_json(each) | {
        "window_start": utc(each.window_start),
        "stored_states": stored if each.component == "fleet" else None,
    }


def _row(each: MetricSummary) -> list[object]:
    counts = each.states, each.failing, each.transitions, each.errors + each.timeouts
    durations = map(_duration, (each.p50_ms, each.p95_ms, each.p99_ms))
    return [each.component, *counts, f"{each.steps_per_s:,.1f}", *durations]


def _duration(milliseconds: float | None) -> str:
    if milliseconds is None:
        return "-"
    return f"{milliseconds:.3g} ms" if milliseconds < 999 else f"{milliseconds / 1000:.1f} s"


def _targets(config: Config) -> list[dict[str, Any]]:
    from headwater.fleet.processes import read_processes

    beats = [each.process.beat for each in read_processes(config) if each.is_live and each.process]
    return [
        {"targets": [beat.address], "labels": {"service": beat.role.lower()}}
        for beat in beats
        if beat.address
    ]
