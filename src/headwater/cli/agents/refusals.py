"""Why a command for nodes would have no effect on an agent."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from headwater.cli.connection import reading
from headwater.config import Config
from headwater.diagnostics.text import suggested
from headwater.fleet.records import Route, RouteStatus
from headwater.lifecycle.queries.finder import route_of_life
from headwater.lifecycle.queries.program_owners import program_refusal
from headwater.lifecycle.queries.status import StatusReader
from headwater.log.fold import Head
from headwater.log.lifecycle.entry import FAILED, LifeEntry
from headwater.recovery import Recovery
from headwater.recovery.bulk import agent_lives

AgentLives = Mapping[str, tuple[Head, LifeEntry]]


def read_lives(recovery: Recovery, agent_ids: Iterable[str]) -> AgentLives:
    """The head and the life for each id, also for those without an agent."""
    return {
        entry.head.agent_id: (entry.head, life)
        for partition, keys in recovery.by_partition(agent_ids)
        for entry, life in agent_lives(recovery, partition, keys, missing_ok=True)
    }


def start_refusals(
    lives: AgentLives, routes: Mapping[str, Route], *, force: bool, is_kept: bool
) -> dict[str, str]:
    """For each agent that would not run after a start, the reason. A start that ``is_kept`` goes
    to the log instead of a node. The log stands in for any route that ``routes`` lacks.
    """
    found = {}
    for head, life in lives.values():
        if not head.exists:
            continue
        route = routes.get(head.agent_id)
        if route is None or (life.has_start and not route.is_of_life(life.born_epoch, life.kind)):
            route = route_of_life(head, life)
        if route is not None and (why := _why_not(life, route, force=force, is_kept=is_kept)):
            found[head.agent_id] = why
    return found


def _why_not(life: LifeEntry, route: Route, *, force: bool, is_kept: bool) -> str:
    # A cancelled agent that was stopped needs a start for its clean-up.
    if life.is_cancelled and (life.outcome or route.status is RouteStatus.RUNNING):
        return "it was cancelled; use another id, or delete it first"
    # A node runs the step of a finished agent again if that has stored no outcome.
    if life.outcome or (is_kept and life.is_finished):
        ended = "failed" if life.outcome == FAILED else "finished"
        reopen = "`headwater send ID MESSAGE --start KIND`"
        return f"it has {ended}; use another id, or reopen it with {reopen}"
    if route.status is RouteStatus.PAUSED:
        return f"it is paused; {suggested('resume', route.agent_id)} lets it continue"
    if route.status is RouteStatus.QUARANTINED and not force:
        return f"it is quarantined: {route.reason}; `headwater start --force` starts it"
    return ""


def read_program_refusals(config: Config, agent_ids: Sequence[str]) -> dict[str, str]:
    """:func:`program_refusals` for agents that were not read yet."""
    if not agent_ids:
        return {}
    with reading(config) as recovery:
        return program_refusals(config, read_lives(recovery, agent_ids), {})


def program_refusals(
    config: Config, lives: AgentLives, routes: Mapping[str, Route]
) -> dict[str, str]:
    """For each agent that a live program owns, the message. Heartbeats are read only for an owner
    that the agent's route does not name.
    """
    heads = [
        head
        for name, (head, _) in lives.items()
        if head.owned and not (name in routes and routes[name].incarnation == head.incarnation)
    ]
    if not heads:
        return {}
    with reading(config) as recovery:
        statuses = StatusReader(recovery)
        return {head.agent_id: why for head in heads if (why := program_refusal(statuses, head))}
