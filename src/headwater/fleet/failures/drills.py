"""The standing of each drill, which ``routes`` keeps, and the alerts that follow from it. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import msgspec

from headwater.fleet.components import agent_named, kind_component, nodes_of
from headwater.fleet.conditions import Condition
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import FailureEvent, Route, RouteStatus
from headwater.fleet.routes.derivation import route_without_node
from headwater.fleet.routes.table import DRILLS, RouteTable

SHADOW_KIND = "headwater.drill.Shadow"
"""The kind of a drill's agents. Only a drill's nodes run it, and they run no other kind."""
ABANDONED = "its process was killed, or lost its connection to Kafka"
"""The problem of a drill that has recorded no result."""
DRILL_MARK = "drill"
"""True in the context of a failure that concerns only a drill's own agents or processes."""
PASSED, FAILED, INTERRUPTED, RUNNING = "passed", "failed", "interrupted", "running"


class DrillVerdict(msgspec.Struct, frozen=True, kw_only=True):
    """One run in short; the audit has its report. ``result`` is one of the four words above.
    ``node_id`` is empty for a drill on shadows.
    """

    kind: str
    result: str
    started_at: int
    node_id: str = ""
    detected_ms: float | None = None
    recovered_ms: float | None = None
    failure_ids: tuple[str, ...] = ()


class DrillStanding(msgspec.Struct, frozen=True, kw_only=True):
    """``problem`` says why the last drill failed. With ``every_ms``, the next one must end by
    ``due_at``, in ms since 1970. ``verdicts`` has the recent runs, oldest first.
    """

    problem: str = ""
    every_ms: int = 0
    due_at: int = 0
    verdicts: tuple[DrillVerdict, ...] = ()

    def record(self, kind: str) -> Route:
        """As a record of ``routes``, whose key is its ``agent_id``."""
        text = msgspec.json.encode(self).decode()
        return route_without_node(DRILLS + kind, "", RouteStatus.STOPPED, 0, text)


class DrillRun(msgspec.Struct, frozen=True, kw_only=True):
    """A drill that has begun, and has no result yet. Its process keeps postponing ``expires_at``,
    in ms since 1970. After that time, ``report`` is its result. ``components`` are the services
    that it starts and crashes.
    """

    kind: str
    drill_id: str
    expires_at: int
    report: dict[str, Any]
    components: tuple[str, ...] = ()

    @property
    def key(self) -> str:
        """Its key in ``routes``."""
        return f"{DRILLS}{self.kind}/{self.drill_id}"

    def record(self) -> Route:
        """As a record of ``routes``."""
        text = msgspec.json.encode(self).decode()
        return route_without_node(self.key, "", RouteStatus.STOPPED, 0, text)

    def verdict(self, now_ms: int) -> DrillVerdict:
        """Running, or failed once it has expired."""
        return DrillVerdict(
            kind=self.kind,
            result=FAILED if self.expires_at < now_ms else RUNNING,
            started_at=self.report.get("started_at", 0),
            node_id="" if self.report.get("shadow") else self.report.get("node_id", ""),
        )


def standings_in(routes: RouteTable) -> dict[str, DrillStanding]:
    """The standings by the drill's name."""
    found = {}
    for key, record in routes.drills.items():
        if "/" not in (kind := key.removeprefix(DRILLS)):
            with suppress(msgspec.DecodeError):
                found[kind] = msgspec.json.decode(record.reason, type=DrillStanding)
    return found


def runs_in(routes: RouteTable) -> list[DrillRun]:
    """The drills that have begun, and have recorded no result."""
    runs = []
    for key, record in routes.drills.items():
        if "/" in key.removeprefix(DRILLS):
            with suppress(msgspec.DecodeError):
                runs.append(msgspec.json.decode(record.reason, type=DrillRun))
    return runs


def abandoned_runs(routes: RouteTable, now_ms: int) -> list[DrillRun]:
    """The drills whose process has ended without recording a result."""
    return [run for run in runs_in(routes) if run.expires_at < now_ms]


def verdicts_in(routes: RouteTable, now_ms: int) -> list[DrillVerdict]:
    """The running and the recent drills, newest first."""
    ended = [each for standing in standings_in(routes).values() for each in standing.verdicts]
    # A drill records its result before it removes the record of its run.
    known = {(each.kind, each.started_at) for each in ended}
    begun = (run.verdict(now_ms) for run in runs_in(routes))
    found = [*ended, *(each for each in begun if (each.kind, each.started_at) not in known)]
    return sorted(found, key=lambda each: each.started_at, reverse=True)


def is_marked(failure: FailureEvent) -> bool:
    """Whether a failure says that it concerns only a drill's own agents or processes."""
    return failure.context.get(DRILL_MARK) is True or failure.context.get("kind") == SHADOW_KIND


def is_of_drill(
    component: str,
    route_of: Callable[[str], Route | None],
    process_of: Callable[[str], NodeProcess | None],
) -> bool:
    """Whether a component consists only of a drill's agents or nodes. Their kind decides, because
    anything may have a name like theirs. What is unknown counts as real.
    """
    if (agent_id := agent_named(component)) is not None:
        route = route_of(agent_id)
        return route is not None and route.kind == SHADOW_KIND
    if nodes := list(map(process_of, nodes_of(component))):
        return all(each is not None and SHADOW_KIND in each.kinds for each in nodes)
    return component == kind_component(SHADOW_KIND)


def drill_conditions(routes: RouteTable, now_ms: int) -> Iterator[Condition]:
    """The drills that have failed or are overdue."""
    standings = standings_in(routes)
    problems = {kind: each.problem for kind, each in standings.items() if each.problem}
    problems |= {run.kind: ABANDONED for run in abandoned_runs(routes, now_ms)}
    for kind, problem in problems.items():
        yield Condition("DrillFailed", f"drill:{kind}", f"drill {kind} failed: {problem}")
    for kind, standing in standings.items():
        if 0 < standing.due_at < now_ms:
            due = datetime.fromtimestamp(standing.due_at / 1000, UTC)
            message = f"drill {kind} is scheduled, and should have run by {due:%Y-%m-%d %H:%M} UTC"
            yield Condition("DrillOverdue", f"drill:{kind}", message)
