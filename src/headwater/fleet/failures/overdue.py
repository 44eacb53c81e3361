"""Finds the agents that should run and do not, and the cause for each kind. Pure.

Agents of a kind that wait for the same thing form a *line*. A line moves when an agent leaves it
that has waited for a while: new agents that pass a stuck one are no movement
(docs/decisions/nodes.md).

The agent must have waited for half of ``max_overdue``. Give ``heal``, the nodes and ``doctor`` the
same limits.

- There is one alert for each kind and cause. It counts the agents when it fires, and names the
  three that have waited longest.
- An alert can take 30 s longer than its limit. If a compactor is stuck, the time counts from the
  compactor's own alert.
- ScheduleBlocked can take a minute longer. The schedule continues within a minute of its run's end.
- NodesFull fires after ``max_queue_stall``, or after ``max_overdue`` if no agent on those nodes
  works.
- Without ``heal``, ``doctor`` reports only a missing kind or compactor, because one check cannot
  tell whether a line moves.
- While the compactor is down, ``heal`` tracks up to 50,000 changed or due agents. Beyond that, only
  CompactorLag fires.
- The metrics of pending and queued agents are updated every 5 s. Above 25,000 such agents the
  interval is a second per 5,000, which also delays alerts. Queued agents count as pending if no
  node hosts their kind.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from headwater.diagnostics.text import clean_text, counted
from headwater.fleet.components import kind_component
from headwater.fleet.conditions import Condition
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import AgentMode, NodeMode, ProcessRole, RouteStatus
from headwater.fleet.routes.status import is_queued
from headwater.fleet.routes.table import RouteTable
from headwater.log.lifecycle.causes import DEFERRED, NO_THREAD
from headwater.log.lifecycle.rules import AWAITED, Awaited, Situation

_NAMED, _NAME_LENGTH = 3, 200
_LISTED_S = 60.0
"""Within this time, heartbeats have listed all agents to a new observer."""
_DELAYS = {NO_THREAD.name: Situation.RUNNING, DEFERRED.name: Situation.FAILING}
_AT_WORK = (AgentMode.RUNNING, AgentMode.BACKING_OFF)


class DueAgent(NamedTuple):
    """An agent that should run, and waits. Another ``mark`` means another wait. ``since_ms`` is
    its beginning by the clock of some process, or 0. One that ``is_held`` by an unfinished
    cancellation waits for the compactor even on a node.
    """

    agent_id: str
    kind: str
    situation: Situation
    mark: Hashable
    since_ms: int = 0
    is_held: bool = False


class Obstacle(NamedTuple):
    """Why agents wait. It ``is_busy`` if they wait for others that work, which may take long."""

    alert: str
    text: str
    is_busy: bool = False


_NO_NODE = Obstacle("NoNodeForKind", "no running node has this kind")
_FULL = Obstacle("NodesFull", "all nodes with this kind are full or overloaded")
_NO_PLACE = Obstacle("QueueStalled", "others keep the places of the kind or of a label", True)
_NO_PERMIT = Obstacle("QueueStalled", "a limit has granted no permit", True)
_ON_NODE = {
    Situation.LIMITED: _NO_PERMIT,
    Situation.RUNNING: Obstacle("NodesFull", "other steps keep all threads of a node", True),
    Situation.FAILING: Obstacle("QueueStalled", "a provider keeps asking for a later retry", True),
}
_UNCLAIMED = Obstacle("AgentsNotClaimed", "nodes with this kind have room, but no claim succeeds")
_UNMOVED = Obstacle("AgentsNotClaimed", "no node has taken over from the last one")
_NO_COMPACTOR = Obstacle("AgentsNotWoken", "no compactor runs")
_UNWOKEN = Obstacle("AgentsNotWoken", "a compactor runs, but is parked, stalled or failing")
_ABSENT = (_NO_NODE, _NO_COMPACTOR)

NOT_WOKEN = _UNWOKEN.alert
OVERDUE_ALERTS = frozenset(e.alert for e in (_NO_NODE, _FULL, _NO_PLACE, _UNCLAIMED, _UNWOKEN))

_Line = tuple[str, Awaited]
_Group = tuple[str, Obstacle]


def due_agents(
    routes: RouteTable, live: Collection[NodeProcess], unwoken: Iterable[DueAgent] = ()
) -> list[DueAgent]:
    """The agents that wait for a node, a place, a permit, a thread or a provider. Of the
    ``unwoken`` ones, which the log has shown, it leaves out any with a route or a live owner.
    """
    found: dict[str, tuple[DueAgent, float]] = {
        each[0].agent_id: each for each in _without_node(routes, live)
    }
    for agent in unwoken:
        if agent.is_held or not routes.needs_node(agent.agent_id):
            found[agent.agent_id] = agent, math.inf if agent.is_held else 1
    for process in live:
        agents = process.agents
        for name in agents.keys() & found.keys():
            if agents[name].epoch >= found[name][1]:  # else its claim is only an attempt
                del found[name]
    return [*(agent for agent, _ in found.values()), *(a for each in live for a in _on_node(each))]


def _on_node(node: NodeProcess) -> Iterator[DueAgent]:
    for each in node.limited.values():
        mark = each.epoch, each.version, each.step
        yield DueAgent(each.agent_id, each.kind, Situation.LIMITED, mark)
    for each in node.busy.values():
        if each.cause is not None and each.cause.name in _DELAYS and each.state in _AT_WORK:
            yield DueAgent(each.agent_id, each.kind, _DELAYS[each.cause.name], each.step)


def _without_node(
    routes: RouteTable, live: Collection[NodeProcess]
) -> Iterator[tuple[DueAgent, int]]:
    """Each with the lowest epoch that its owner would have."""
    situations: dict[Hashable, Situation] = {}
    for route in routes.pending():
        if route.pending and not route.needed_version:
            if (alike := (route.kind, route.cause)) not in situations:
                has_queue = _nodes_of(route.kind, live) and is_queued(route, live)
                situations[alike] = Situation.QUEUED if has_queue else Situation.PENDING
            name, kind, epoch = route.agent_id, route.kind, route.epoch
            yield DueAgent(name, kind, situations[alike], epoch, route.updated_at), epoch + 1
    nodes = {each.node_id: each for each in live if each.beat.role is ProcessRole.NODE}
    for node_id in sorted(routes.nodes()):
        if (node := nodes.get(node_id)) is None or node.all_listed:
            for route in routes.missing_from(node_id, node.agents if node else {}):
                if route.status is RouteStatus.RUNNING:
                    agent = DueAgent(route.agent_id, route.kind, Situation.DOWN, route.epoch)
                    yield agent, route.epoch


def _nodes_of(kind: str, live: Iterable[NodeProcess]) -> list[NodeProcess]:
    return [each for each in live if kind in each.kinds and each.mode is NodeMode.RUNNING]


def _obstacle(kind: str, situation: Situation, live: Collection[NodeProcess]) -> Obstacle:
    awaited, nodes = AWAITED[situation], _nodes_of(kind, live)
    if awaited is Awaited.WAKE:
        has_compactor = any(each.beat.role is ProcessRole.COMPACTOR for each in live)
        return _UNWOKEN if has_compactor else _NO_COMPACTOR
    if awaited in (Awaited.PERMIT, Awaited.OWNER):
        return _ON_NODE[situation]
    if not nodes:
        return _NO_NODE
    limited = {each.kind for node in nodes for each in node.limited.values()}
    working = {e.kind for node in nodes for e in node.busy.values() if e.state in _AT_WORK}
    if situation is Situation.QUEUED and kind in working:
        return _NO_PLACE
    if awaited is Awaited.CLAIM and kind in limited:
        return _NO_PERMIT  # nodes keep their last places from such a kind
    if all(each.beat.saturated for each in nodes):
        return _FULL._replace(is_busy=bool(working or limited))
    return _UNMOVED if awaited is Awaited.TAKEOVER else _UNCLAIMED


def _grouped(
    agents: Iterable[DueAgent], live: Collection[NodeProcess]
) -> dict[_Group, list[DueAgent]]:
    alike: defaultdict[tuple[str, Situation], list[DueAgent]] = defaultdict(list)
    for each in agents:
        alike[each.kind, each.situation].append(each)
    groups: defaultdict[_Group, list[DueAgent]] = defaultdict(list)
    for (kind, situation), found in alike.items():
        groups[kind, _obstacle(kind, situation, live)] += found
    return groups


def _condition(kind: str, obstacle: Obstacle, oldest_first: Sequence[DueAgent]) -> Condition:
    names = ", ".join(clean_text(each.agent_id, _NAME_LENGTH) for each in oldest_first[:_NAMED])
    more = f" and {len(oldest_first) - _NAMED} more" if len(oldest_first) > _NAMED else ""
    who = f"{counted(len(oldest_first), 'agent')} of kind {kind}"
    message = f"{who} cannot run, because {obstacle.text}: {names}{more}"
    return Condition(obstacle.alert, kind_component(kind), message)


def evident_conditions(
    agents: Iterable[DueAgent], live: Collection[NodeProcess], before_ms: int
) -> Iterator[Condition]:
    """What one look proves: work has been due since ``before_ms``, and no process could do it."""
    for (kind, obstacle), found in _grouped(agents, live).items():
        found.sort(key=lambda each: each.since_ms or math.inf)
        if obstacle in _ABSENT and 0 < found[0].since_ms <= before_ms:
            yield _condition(kind, obstacle, found)


@dataclass(slots=True)
class _WaitingLine:
    """``waits`` has when each wait was first seen. At ``front_moved_s``, one of the oldest left."""

    waits: dict[Hashable, float] = field(default_factory=dict)
    moved_s: float = -math.inf
    front_moved_s: float = -math.inf

    def follow(self, waits: Iterable[Hashable], now_s: float, while_s: float) -> None:
        left, front_s = self.waits, min(self.waits.values(), default=now_s)
        self.waits = {each: left.pop(each, now_s) for each in waits}
        if (seen_s := min(left.values(), default=math.inf)) <= now_s - while_s:
            self.moved_s = now_s
            self.front_moved_s = now_s if seen_s <= front_s + while_s else self.front_moved_s


class OverdueCheck:
    """Compares looks at the due agents. A line may stand still for ``overdue_s``, and for
    ``stall_s`` behind agents that work. Only the observer's own clock counts.
    """

    def __init__(self, overdue_s: float, stall_s: float) -> None:
        self._overdue_s, self._stall_s = overdue_s, max(stall_s, overdue_s)
        self._lines: dict[_Line, _WaitingLine] = {}
        self._met_s: dict[_Group, float] = {}
        """Since when each kind has had each obstacle."""
        self._began_s = math.inf

    def seen_s(self, agent: DueAgent) -> float:
        """When an agent of the last look was first seen waiting."""
        return self._lines[_line_of(agent)].waits[agent.agent_id, agent.mark]

    def look(
        self,
        agents: Collection[DueAgent],
        live: Collection[NodeProcess],
        open_: Collection[tuple[str, str]],
        now_s: float,
    ) -> list[Condition]:
        """One condition for each kind and cause. ``open_`` has the names and components of the
        alerts that fire: a new observer keeps them until it sees their lines move.
        """
        self._follow(agents, now_s)
        groups, found = _grouped(agents, live), dict[tuple[str, str], Condition]()
        self._began_s = min(self._began_s, now_s)
        self._met_s = {key: self._met_s.get(key, now_s) for key in groups}
        for (kind, obstacle), waiting in groups.items():
            key = obstacle.alert, kind_component(kind)
            waiting.sort(key=lambda each: (self.seen_s(each), each.since_ms))
            oldest = {each.situation: each for each in reversed(waiting)}.values()
            if any(self._is_overdue(e, obstacle, now_s, is_open=key in open_) for e in oldest):
                found.setdefault(key, _condition(kind, obstacle, self._stuck(waiting, obstacle)))
        return list(found.values())

    def _stuck(self, oldest_first: list[DueAgent], obstacle: Obstacle) -> list[DueAgent]:
        """Only the front, if the rest of the line moves."""
        line, front_s = self._lines[_line_of(oldest_first[0])], self.seen_s(oldest_first[0])
        if obstacle in _ABSENT or line.moved_s == line.front_moved_s:
            return oldest_first
        return [each for each in oldest_first if self.seen_s(each) <= front_s + self._overdue_s / 2]

    def _is_overdue(
        self, agent: DueAgent, obstacle: Obstacle, now_s: float, *, is_open: bool
    ) -> bool:
        seen_s, met_s = self.seen_s(agent), self._met_s[agent.kind, obstacle]
        line = self._lines[_line_of(agent)]
        patience_s = self._stall_s if obstacle.is_busy else self._overdue_s
        front_s = max(seen_s, line.front_moved_s)
        # Younger agents keep passing it, or its obstacle keeps changing, as with a crashing node.
        if now_s - front_s >= self._stall_s + self._overdue_s:
            return True
        if obstacle in _ABSENT:  # the line loses agents only by stops and deletions
            return is_open or now_s - max(seen_s, met_s) >= patience_s
        if is_open:
            is_new = met_s <= self._began_s + _LISTED_S or obstacle is _UNWOKEN
            return now_s - front_s >= patience_s / 2 or (is_new and front_s <= met_s)
        return now_s - max(seen_s, line.moved_s, met_s) >= patience_s

    def _follow(self, agents: Iterable[DueAgent], now_s: float) -> None:
        waits: defaultdict[_Line, set[Hashable]] = defaultdict(set)
        for each in agents:
            waits[_line_of(each)].add((each.agent_id, each.mark))
        self._lines = {key: self._lines.get(key) or _WaitingLine() for key in waits}
        for key, line in self._lines.items():
            line.follow(waits[key], now_s, self._overdue_s / 2)


def _line_of(agent: DueAgent) -> _Line:
    return agent.kind, AWAITED[agent.situation]
