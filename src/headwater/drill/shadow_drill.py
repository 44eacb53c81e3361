"""Runs a drill on shadow agents."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random

from headwater.client import Client
from headwater.client.internals import lifecycle_of
from headwater.concurrency.clock import wall_ms
from headwater.drill.faults import FAULTS, WARM_UP_S, DrillFault
from headwater.drill.model import TYPES, DrillReport, DrillTargets, judge
from headwater.drill.observer import FleetObserver
from headwater.drill.sampling import sample_agents
from headwater.drill.sandbox import DrillSandbox, abandoned_shadows, delete_shadows
from headwater.drill.step_log import losses
from headwater.drill.wake import rehearse_wake
from headwater.errors import DrillNotHeld
from headwater.fleet.records import ProcessRole
from headwater.lifecycle.queries.finder import resting

# Events are awaited for longer than their targets, so that the report has their times.
_LONGER = 1.5
_LONGER_S = 10.0

Advance = Callable[[str], None]


def new_drill_id() -> str:
    """A random id."""
    return secrets.token_hex(4)


def hold_on_shadows(
    client: Client,
    kind: str,
    targets: DrillTargets,
    environment: Mapping[str, str],
    stop: threading.Event,
    *,
    agents: Sequence[str] = (),
    count: int = 10,
    advance: Advance = lambda text: None,
    on_begin: Callable[[DrillReport], None] = lambda report: None,
) -> DrillReport:
    """Run a drill on shadows of ``agents``, or of a sample of ``count`` agents.

    ``environment`` lets a child process connect like ``client``. The report includes all missed
    targets; errors are raised if the drill could not run. After ``stop`` is set, it removes its
    nodes and shadows, and raises :class:`DrillStopped`. ``on_begin`` gets the report before
    anything is started.
    """
    originals = list(agents) or _choose_agents(client, count)
    fault = FAULTS[kind]()
    report = DrillReport(
        drill_id=new_drill_id(),
        kind=kind,
        shadow=True,
        node_id="",
        agents=len(originals),
        sleeping=_count_sleeping(client, originals),
        started_at=wall_ms(),
        targets=targets,
    )
    on_begin(report)
    with DrillSandbox(client, report.drill_id, environment, stop) as sandbox:
        _delete_abandoned(client, sandbox.observer)
        advance("starting the drill's nodes")
        fault.prepare(sandbox)
        report = replace(report, node_id=sandbox.victim)
        advance(f"copying {len(originals)} agents")
        sandbox.copy(originals)
        sandbox.start_agents()
        warm_up_s = WARM_UP_S.get(kind, 0.0)
        if warm_up_s:
            advance(f"letting them work for {warm_up_s:.0f} s, to know what is usual")
            sandbox.observer.wait_for(lambda: False, warm_up_s)
        try:
            advance("bringing the failure about")
            report, problems = _measure(sandbox, fault, report)
        finally:
            fault.end(sandbox)
        # Without a compactor no agent falls asleep, so only agents that sleep already need one.
        uses_sleep = report.sleeping or sandbox.observer.serves(ProcessRole.COMPACTOR)
        if uses_sleep and report.recovered_ms is not None:
            advance("letting them sleep, and waking them")
            woken_s, missed = rehearse_wake(sandbox)
            report = replace(report, woken_ms=woken_s and milliseconds(woken_s))
            problems += missed
        advance("counting what was lost")
        sandbox.end_nodes()
        lost = losses(sandbox.notes(), sandbox.states())
    report = replace(
        report,
        changes=lost.changes,
        lost=lost.lost,
        doubled=lost.doubled,
        repeated=lost.repeated,
    )
    return replace(report, problems=(*judge(report), *problems))


def _measure(
    sandbox: DrillSandbox, fault: DrillFault, report: DrillReport
) -> tuple[DrillReport, list[str]]:
    observer, targets = sandbox.observer, report.targets
    component = fault.inject(sandbox)
    began_s = time.monotonic()
    type_ = TYPES[report.kind]
    observer.wait_for(
        lambda: observer.failure(type_, component) is not None, patience_s(targets.detect_ms)
    )
    seen = observer.failure(type_, component)
    if seen is None:
        return report, []
    at_s, failure = seen
    report = replace(
        report, detected_ms=milliseconds(at_s - began_s), failure_ids=(failure.failure_id,)
    )
    sandbox.milestones.append((at_s, f"{type_} of {component} is detected"))
    fault.detected(sandbox, failure.failure_id)
    recovered_s: float | None = None

    def recovered() -> bool:
        nonlocal recovered_s
        recovered_s = fault.recovered(sandbox, began_s, failure.failure_id)
        return recovered_s is not None

    observer.wait_for(recovered, patience_s(targets.recover_ms))
    if recovered_s is not None:
        report = replace(report, recovered_ms=milliseconds(recovered_s - began_s))
    course = tuple((milliseconds(at_s - began_s), what) for at_s, what in sandbox.milestones)
    report = replace(report, course=course)
    # A recovery ends when its outcome is recorded.
    steps = partial(observer.steps, failure.failure_id)
    observer.wait_for(lambda: observer.ended_s(failure.failure_id) is not None, _LONGER_S, steps)
    problems = fault.check(sandbox, failure.failure_id)
    if observer.ended_s(failure.failure_id) is None:
        problems.append("no outcome of the recovery was recorded")
    report = replace(report, layers_ms=fault.layers_ms)
    return report, problems


def patience_s(target_ms: float) -> float:
    """How long to wait for an event with this target."""
    return target_ms / 1000 * _LONGER + _LONGER_S


def milliseconds(seconds: float) -> float:
    """Seconds as rounded milliseconds."""
    return round(seconds * 1000, 1)


def _choose_agents(client: Client, count: int) -> list[str]:
    found = sample_agents(lifecycle_of(client).recovery, count, Random())
    if not found:
        raise DrillNotHeld("there is no agent to make a shadow of; a drill needs one at least")
    return found


def _count_sleeping(client: Client, agents: Sequence[str]) -> int:
    routes = (resting(lifecycle_of(client).recovery, agent_id) for agent_id in agents)
    return sum(route.is_asleep for route in routes if route is not None)


def _delete_abandoned(client: Client, observer: FleetObserver) -> None:
    # Every live node sends a heartbeat in this time.
    observer.wait_for(lambda: False, 2 * client.config.timing.heartbeat.total_seconds())
    delete_shadows(client, abandoned_shadows(client, observer))
