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
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes.derivation import route_without_node
from headwater.fleet.routes.table import DRILLS, RouteTable

SHADOW_KIND = "headwater.drill.Shadow"
"""The kind of a drill's agents. Only a drill's nodes run it, and they run no other kind."""
ABANDONED = "its process was killed, or lost its connection to Kafka"
"""The problem of a drill that has recorded no result."""


class DrillStanding(msgspec.Struct, frozen=True, kw_only=True):
    """``problem`` says why the last drill failed. With ``every_ms``, the next one must end by
    ``due_at``, in ms since 1970.
    """

    problem: str = ""
    every_ms: int = 0
    due_at: int = 0

    def record(self, kind: str) -> Route:
        """As a record of ``routes``, whose key is its ``agent_id``."""
        text = msgspec.json.encode(self).decode()
        return route_without_node(DRILLS + kind, "", RouteStatus.STOPPED, 0, text)


class DrillRun(msgspec.Struct, frozen=True, kw_only=True):
    """A drill that has begun, and has no result yet. Its process keeps postponing ``expires_at``,
    in ms since 1970. After that time, ``report`` is its result.
    """

    kind: str
    drill_id: str
    expires_at: int
    report: dict[str, Any]

    @property
    def key(self) -> str:
        """Its key in ``routes``."""
        return f"{DRILLS}{self.kind}/{self.drill_id}"

    def record(self) -> Route:
        """As a record of ``routes``."""
        text = msgspec.json.encode(self).decode()
        return route_without_node(self.key, "", RouteStatus.STOPPED, 0, text)


def standings_in(routes: RouteTable) -> dict[str, DrillStanding]:
    """The standings by the drill's name."""
    found = {}
    for key, record in routes.drills.items():
        if "/" not in (kind := key.removeprefix(DRILLS)):
            with suppress(msgspec.DecodeError):
                found[kind] = msgspec.json.decode(record.reason, type=DrillStanding)
    return found


def abandoned_runs(routes: RouteTable, now_ms: int) -> list[DrillRun]:
    """The drills whose process has ended without recording a result."""
    runs = []
    for record in routes.drills.values():
        with suppress(msgspec.DecodeError):  # a standing
            runs.append(msgspec.json.decode(record.reason, type=DrillRun))
    return [run for run in runs if run.expires_at < now_ms]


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
