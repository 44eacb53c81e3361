"""The command ``drill``: causes a failure on purpose, and measures detection and recovery."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.connection import (
    connected,
    environment,
    fleet_config,
    record_in_audit,
    user,
)
from headwater.cli.errors import Exit
from headwater.cli.options import (
    change_options,
    duration_option,
    json_option,
    number_option,
    reason_option,
    yes_option,
)
from headwater.cli.output import (
    confirm,
    counted,
    emit_json,
    emit_table,
    local_time,
    progress,
    say,
)
from headwater.cli.run.local import stop_signals
from headwater.concurrency.clock import wall_ms
from headwater.errors import DrillNotHeld, HeadwaterError, RetryableError, Unprovable

if TYPE_CHECKING:
    from headwater.client import Client
    from headwater.drill.model import DrillReport, DrillTargets

DRILLS: Mapping[str, str] = {
    "node-failure": "Kill a node; its agents must resume on other nodes.",
    "partition": "Disconnect a node from the others; its agents must move, and it must resume.",
    "corruption": "Give an agent a forbidden status; it must be escalated.",
    "layers": "Recover an agent from each layer in turn: log, warm replica, backup.",
    "slow-node": "Slow a node down; the slowness must be detected and mitigated.",
    "disk-full": "Fill a node's disk; its agents must continue.",
    "handler-crash": "Kill a node, then the strategy that recovers it; another must finish.",
}
"""Each drill with its help."""
ON_REAL_NODES = ("node-failure", "slow-node")
"""The drills that can use a real node."""


@click.group()
def drill() -> None:
    """Cause a failure and measure the recovery.

    With --shadow, the drill runs copies of agents on nodes of its own, and harms nothing else.
    Detectors and strategies must be running. A drill that misses a target or cannot finish exits
    with 1, is recorded as failed, and raises the alert DrillFailed. After Ctrl-C, SIGTERM or
    SIGHUP, it removes its nodes and copies. After Ctrl-C, or at the end of a --schedule, it is
    recorded as interrupted, which raises no alert.
    """


def _drill_command(kind: str, text: str) -> click.Command:
    options: list[Callable[[Any], Any]] = [
        click.option("--shadow", is_flag=True, help="Use copies of agents, on separate nodes."),
        click.option(
            "--agents",
            "count",
            type=click.IntRange(1, 1000),
            default=10,
            metavar="N",
            help="How many copies of agents.",
        ),
        duration_option("--detect-within", None, "Target for detection. Default: by the lease."),
        duration_option("--recover-within", None, "Target for recovery. Default: by the lease."),
        duration_option("--schedule", None, "Repeat at this interval until SIGTERM or Ctrl-C."),
        duration_option("--expect-every", None, "Alert unless your own scheduler repeats it."),
        reason_option,
        json_option,
    ]
    if kind in ON_REAL_NODES:
        text_ = "Use this real node, which must run on this machine."
        options += [click.option("--node", "node_id", metavar="NODE", help=text_), yes_option]

    def run(**values: Any) -> Exit:
        return _run_drill(kind, **values)

    command: Any = run
    for option in reversed(options):
        command = option(command)
    help_ = f"{text}\n\nThe result is recorded; see `headwater drill history`."
    made: click.Command = click.command(kind, help=help_)(command)
    return made


def _run_drill(
    kind: str,
    *,
    shadow: bool,
    count: int,
    detect_within: timedelta | None,
    recover_within: timedelta | None,
    schedule: timedelta | None,
    expect_every: timedelta | None,
    reason: str,
    as_json: bool,
    node_id: str | None = None,
    yes: bool = False,
) -> Exit:
    from headwater.drill.alert_state import StandingWriter
    from headwater.drill.observer import DrillStopped
    from headwater.drill.recording import DrillRecorder

    if shadow == (node_id is not None):
        where = "--shadow, or --node NODE" if kind in ON_REAL_NODES else "--shadow"
        raise click.UsageError(f"choose where to run the drill: {where}")
    if node_id is not None and schedule is not None:
        raise click.UsageError("--schedule requires --shadow: a real node needs you each time")
    if expect_every is not None and (schedule is not None or expect_every <= timedelta(0)):
        raise click.UsageError("--expect-every takes a positive duration, and excludes --schedule")
    config = fleet_config()
    targets = partial(_targets, kind, detect_within, recover_within)
    own, every = targets(config.timing.lease_ms), expect_every or schedule
    standing = StandingWriter(config=config, kind=kind, recover_ms=own.recover_ms, every=every)
    with connected(config) as client:

        def run_once(stop: threading.Event) -> bool:
            standing.begin()
            recorder = DrillRecorder(standing, _planned(kind, node_id, own), user(config), reason)
            try:
                if node_id is not None:
                    report = _on_node(client, kind, node_id, targets, yes, stop, recorder.begin)
                else:
                    report = _on_shadows(client, kind, own, count, stop, recorder.begin)
            except DrillStopped:
                by_user = schedule is not None or signals[0] == signal.SIGINT
                name = signal.Signals(signals[0]).name
                recorder.fail(f"it was ended by {name}", interrupted=by_user)
                raise
            except Exception as error:
                if recorder.has_begun or (every and isinstance(error, HeadwaterError)):
                    # The error's text may quote an agent, and no erasure would find it here.
                    recorder.fail(f"it ended with {type(error).__name__}; read the drill's output")
                raise
            recorder.finish(report)
            _print_result(report, as_json)  # last: the terminal may be closed
            return report.passed

        with _stop_on_signals() as (stop, signals):
            passed = run_once(stop) if schedule is None else _repeat(run_once, schedule, stop)
    return Exit.OK if passed else Exit.FAILED


def _planned(kind: str, node_id: str | None, targets: DrillTargets) -> DrillReport:
    from headwater.drill.model import DrillReport
    from headwater.drill.shadow_drill import new_drill_id

    return DrillReport(
        drill_id=new_drill_id(),
        kind=kind,
        shadow=node_id is None,
        node_id=node_id or "",
        agents=0,
        started_at=wall_ms(),
        targets=targets,
    )


def _targets(
    kind: str, detect: timedelta | None, recover: timedelta | None, lease_ms: int
) -> DrillTargets:
    from headwater.drill.model import DrillTargets, default_targets

    default = default_targets(kind, lease_ms)
    return DrillTargets(
        detect_ms=default.detect_ms if detect is None else detect.total_seconds() * 1000,
        recover_ms=default.recover_ms if recover is None else recover.total_seconds() * 1000,
    )


@contextmanager
def _stop_on_signals() -> Iterator[tuple[threading.Event, list[int]]]:
    """Signals only set an event and are listed, so that none can interrupt a drill's clean-up."""
    from headwater.drill.observer import DrillStopped
    from headwater.process.signals import SignalEvent, handling, terminations

    stop, received = SignalEvent(), list[int]()

    def handle(number: int, _: object) -> None:
        received.append(number)
        stop.set()

    try:
        with handling([signal.SIGINT, *terminations()], handle):
            yield stop, received
    except DrillStopped:
        if received[0] == signal.SIGINT:
            raise click.Abort from None
        raise SystemExit(Exit.FAILED) from None


def _on_shadows(
    client: Client,
    kind: str,
    targets: DrillTargets,
    count: int,
    stop: threading.Event,
    on_begin: Callable[[DrillReport], None],
) -> DrillReport:
    from headwater.drill.shadow_drill import hold_on_shadows

    with progress() as advance:
        return hold_on_shadows(
            client,
            kind,
            targets,
            environment(),
            stop,
            count=count,
            advance=advance,
            on_begin=on_begin,
        )


def _on_node(
    client: Client,
    kind: str,
    node_id: str,
    targets: Callable[[int], DrillTargets],
    yes: bool,
    stop: threading.Event,
    on_begin: Callable[[DrillReport], None],
) -> DrillReport:
    from headwater.drill.node_drill import find_victim, hold_on_node

    with stop_signals(Exit.FAILED):  # there is nothing to clean up yet, so a signal ends the prompt
        victim = find_victim(client, node_id)
        verb = "kill" if kind == "node-failure" else "slow down"
        agents = counted(len(victim.agents), "agent")
        what = f"{verb} node {node_id!r} (process {victim.process.pid}), which runs {agents}"
        confirm(what, yes=yes, final=True)
    with progress() as advance:
        return hold_on_node(
            client, kind, victim, targets(victim.lease_ms), stop, advance=advance, on_begin=on_begin
        )


def _repeat(
    run_once: Callable[[threading.Event], bool], schedule: timedelta, stop: threading.Event
) -> bool:
    """Repeat a drill until a signal; whether it always met its targets."""
    from headwater.drill.observer import DrillStopped

    passed = True
    with suppress(DrillStopped):
        while not stop.is_set():
            started = time.monotonic()
            try:
                passed = run_once(stop) and passed
            except (DrillNotHeld, RetryableError, Unprovable) as error:
                say(f"drill failed: {error}")
                passed = False
            stop.wait(max(0.0, schedule.total_seconds() - (time.monotonic() - started)))
    return passed


def _print_result(report: DrillReport, as_json: bool) -> None:
    if as_json:
        emit_json(report.to_json())
    else:
        if len(report.course) > 1:
            emit_table(["AFTER", "EVENT"], [[_duration(at), what] for at, what in report.course])
        _print_reports([report])
        for layer, milliseconds in report.layers_ms.items():
            say(f"recovered from the {layer} in {_duration(milliseconds)}")
        if report.woken_ms is not None:
            say(f"woke the sleeping shadows in {_duration(report.woken_ms)}")
        for problem in report.problems:
            say(f"missed: {problem}")


@drill.command()
@number_option("--last", 20, "Only the newest N.")
@json_option
def history(last: int, as_json: bool) -> None:
    """List past drills, newest last."""
    from headwater.drill.records import read_reports

    found = read_reports(fleet_config())[-last:]
    if as_json:
        emit_json([report.to_json() for report in found])
    elif found:
        _print_reports(found)
        for each in (each for each in found if not each.passed):
            say(f"{local_time(each.started_at)} {each.kind}: {'; '.join(each.problems)}")
    else:
        say("no drills yet")


@drill.command()
@click.argument("kind", metavar="DRILL", type=click.Choice(list(DRILLS)))
@change_options
def forget(kind: str, dry_run: bool, yes: bool, reason: str, as_json: bool) -> None:
    """Stop expecting a drill, and end its alerts."""
    from headwater.drill.alert_state import forget_drill
    from headwater.drill.records import save_abandoned

    config = fleet_config()
    if is_done := confirm(f"forget drill {kind}, and end its alerts", yes=yes, dry_run=dry_run):
        message = f"drill {kind} is no longer expected"
        record_in_audit(config, "drill.forgotten", f"drill:{kind}", message, reason)
        save_abandoned(config, kind, user(config))
        forget_drill(config, kind)
    if as_json:
        emit_json({"drill": kind, "forgotten": is_done})


def _print_reports(reports: list[DrillReport]) -> None:
    headings = ["TIME", "DRILL", "ON", "DETECTED", "RECOVERED", "LOST", "RESULT"]
    rows = [
        [
            local_time(each.started_at),
            each.kind,
            "shadows" if each.shadow else each.node_id,
            _duration(each.detected_ms),
            _duration(each.recovered_ms),
            each.lost,
            each.verdict.result if each.passed or each.interrupted else "FAILED",
        ]
        for each in reports
    ]
    emit_table(headings, rows, "DETECTED RECOVERED LOST")


def _duration(milliseconds: float | None) -> str:
    if milliseconds is None:
        return "-"
    return f"{milliseconds:.0f} ms" if milliseconds < 10_000 else f"{milliseconds / 1000:.1f} s"


for _kind, _text in DRILLS.items():
    drill.add_command(_drill_command(_kind, _text))
