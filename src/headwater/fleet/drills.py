"""The standing of each drill, which ``routes`` keeps, and the alerts that follow from it. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime

import msgspec

from headwater.fleet.components import agent_named, kind_component, nodes_of
from headwater.fleet.conditions import Condition
from headwater.fleet.deriving import route_without_node
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes import DRILLS, RouteTable

SHADOW_KIND = "headwater.drill.Shadow"
"""The kind of a drill's agents. Only a drill's nodes run it, and they run no other kind."""


class DrillStanding(msgspec.Struct, frozen=True, kw_only=True):
    """``problem`` says why the last drill failed. With ``every_ms``, the next one must end by
    ``due_at``, in ms since 1970.
    """

    problem: str = ""
    # Always encoded: older releases would take an object of texts alone for labels.
    every_ms: int = 0
    due_at: int = 0

    def record(self, kind: str) -> Route:
        """As a record of ``routes``, whose key is its ``agent_id``."""
        text = msgspec.json.encode(self).decode()
        return route_without_node(DRILLS + kind, "", RouteStatus.STOPPED, 0, text)


def standings_in(routes: RouteTable) -> dict[str, DrillStanding]:
    """The standings by the drill's name."""
    found = {}
    for key, record in routes.drills.items():
        with suppress(msgspec.DecodeError):
            found[key.removeprefix(DRILLS)] = msgspec.json.decode(record.reason, type=DrillStanding)
    return found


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
    for kind, standing in standings_in(routes).items():
        component = f"drill:{kind}"
        if standing.problem:
            yield Condition("DrillFailed", component, f"drill {kind} failed: {standing.problem}")
        if 0 < standing.due_at < now_ms:
            due = datetime.fromtimestamp(standing.due_at / 1000, UTC)
            message = f"drill {kind} is scheduled, and should have run by {due:%Y-%m-%d %H:%M} UTC"
            yield Condition("DrillOverdue", component, message)
