"""Which node gets an agent that has to move. Pure.

An agent goes to the standby with its warm replica, or else to the node that its partition is
assigned to (:mod:`headwater.fleet.routes.assignment`). If that node has no room to spare, the agent
gets the one with the lowest cost, in units of an even share of all agents: how many agents it has,
how much of its memory is in use, and how often it failed lately.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from headwater.concurrency.clock import back_off
from headwater.fleet.nodes import FleetNode
from headwater.fleet.records import NodeMode
from headwater.fleet.routes.assignment import Assignment

FULL_MEMORY = 0.9
"""The share of its memory from which on a node accepts no more agents."""

_CROWDED_FACTOR, _CROWDED_AGENTS = 3, 64
_LOAD_WEIGHT = 1.0
_MEMORY_WEIGHT = 0.5
_FAILURE_WEIGHT = 0.25
_SPARE_MEMORY = 0.7


def is_crowded(agents: int, of_others: float) -> bool:
    """Whether a node has far more agents than others have on average, as with skewed ids. The
    differences during a rolling restart are smaller.
    """
    return agents > _CROWDED_FACTOR * of_others + _CROWDED_AGENTS


@dataclass(frozen=True, slots=True, kw_only=True)
class HoldOff:
    """How long a node that fails repeatedly gets no agents: ``first_s`` after its second failure
    within ``window_s``, and twice as long after each further one.
    """

    first_s: float = 10.0
    longest_s: float = 900.0
    window_s: float = 3600.0

    def remaining_s(self, failures_ms: Iterable[int], now_ms: int) -> float:
        """Time until a node that failed at these times (milliseconds since 1970) gets agents
        again.
        """
        since = now_ms - self.window_s * 1000
        recent = sorted(at for at in failures_ms if since < at <= now_ms)
        if len(recent) < 2:
            return 0.0
        held_s = back_off(len(recent) - 1, self.first_s, self.longest_s)
        return max(0.0, held_s - (now_ms - recent[-1]) / 1000)


@dataclass(frozen=True, slots=True, kw_only=True)
class UnplacedAgent:
    """An agent that needs a node. ``excluded`` are nodes that failed to start it. ``owner`` is the
    node that had it, if its replica should be used.
    """

    agent_id: str
    kind: str
    excluded: frozenset[str] = frozenset()
    owner: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Placement:
    """The node for each agent, and for each agent without one the reason."""

    targets: dict[str, str] = field(default_factory=dict)
    refused: dict[str, str] = field(default_factory=dict)

    def by_node(self) -> dict[str, list[str]]:
        """The agents for each node."""
        found: dict[str, list[str]] = {}
        for agent_id, node_id in self.targets.items():
            found.setdefault(node_id, []).append(agent_id)
        return found


def place_agents(
    agents: Iterable[UnplacedAgent],
    nodes: Sequence[FleetNode],
    now_ms: int,
    *,
    partitions: int = 0,
    excluded: Collection[str] = (),
    max_silent_leases: float = 1.0,
) -> Placement:
    """Choose a node for each agent: one that runs its kind, accepts agents and is not ``excluded``.

    A node that failed repeatedly is used only if there is no other. Without the number of
    ``partitions``, only the costs decide. Equal arguments give equal results.
    """
    hold_off = HoldOff()
    waiting = sorted(agents, key=lambda agent: agent.agent_id)
    usable = [
        node
        for node in nodes
        if node.node_id not in excluded and not _refusal(node, max_silent_leases)
    ]
    held = {n.node_id for n in usable if hold_off.remaining_s(n.failures, now_ms) > 0}
    loads = {node.node_id: node.agents for node in usable}
    even_share = max(1.0, (sum(loads.values()) + len(waiting)) / max(1, len(usable)))
    fixed_costs = {node.node_id: _fixed_cost(node) for node in usable}
    preferred = _PreferredNodes(nodes, usable, held, waiting, partitions)
    nodes_for = _by_kind(usable)
    placement = Placement()
    for agent in waiting:
        able = nodes_for(agent.kind)
        free = [name for name in able if name not in agent.excluded]
        candidates = [name for name in free if name not in held] or free
        if not candidates:
            reason = _reason(agent, able, nodes, max_silent_leases)
            placement.refused[agent.agent_id] = reason
            continue
        best = preferred.choose(agent, loads) or min(
            candidates,
            key=lambda name: (_LOAD_WEIGHT * loads[name] / even_share + fixed_costs[name], name),
        )
        loads[best] += 1
        placement.targets[agent.agent_id] = best
    return placement


class _PreferredNodes:
    """The standbys and assigned nodes for one placement, while they have room to spare."""

    def __init__(
        self,
        nodes: Sequence[FleetNode],
        usable: Sequence[FleetNode],
        held: set[str],
        waiting: Sequence[UnplacedAgent],
        partitions: int,
    ) -> None:
        self._partitions = partitions
        self._assigned = assigned = Assignment(usable, partitions)
        self._standbys = Assignment.of_standbys(nodes, partitions)
        self._avoided = held | {n.node_id for n in usable if _memory_share(n) > _SPARE_MEMORY}
        self._warm = {
            n.node_id for n in usable if n.resources and n.resources.replicas and not n.saturated
        }
        self._totals = {
            kind: len(waiting)
            + sum(n.agents for n in usable if n.node_id in assigned.members(kind))
            for kind in {agent.kind for agent in waiting}
        }

    def choose(self, agent: UnplacedAgent, loads: Mapping[str, int]) -> str | None:
        if not self._partitions:
            return None
        chosen, avoided = None, agent.excluded | self._avoided
        if agent.owner and agent.owner not in loads:
            chosen = self._standbys.standby(agent.agent_id, agent.kind, agent.owner)
        if chosen not in self._warm or chosen in avoided:
            chosen = self._assigned.node(agent.agent_id, agent.kind, avoided)
        if chosen is None:
            return None
        load, others = loads[chosen], max(1, len(self._assigned.members(agent.kind)) - 1)
        return None if is_crowded(load, (self._totals[agent.kind] - load) / others) else chosen


def placements(
    kinds: Mapping[str, str],
    nodes: Callable[[], Sequence[FleetNode]],
    now_ms: int,
    *,
    partitions: int = 0,
    max_silent_leases: float = 1.0,
) -> Iterator[Placement]:
    """Placements of the agents in ``kinds``, each on a node that it has not had yet: a node may
    fill up meanwhile. The caller removes the agents that need no further one. In the last
    placement no agent has a node.
    """
    tried: dict[str, frozenset[str]] = dict.fromkeys(kinds, frozenset())
    while kinds:
        agents = [UnplacedAgent(agent_id=a, kind=k, excluded=tried[a]) for a, k in kinds.items()]
        placement = place_agents(
            agents, nodes(), now_ms, partitions=partitions, max_silent_leases=max_silent_leases
        )
        yield placement
        if not placement.targets:
            return
        for agent_id, node_id in placement.targets.items():
            tried[agent_id] |= {node_id}


def _fixed_cost(node: FleetNode) -> float:
    return _MEMORY_WEIGHT * _memory_share(node) + _FAILURE_WEIGHT * min(4, len(node.failures))


def _memory_share(node: FleetNode) -> float:
    return 0.0 if node.resources is None else node.resources.shares().get("memory", 0.0)


def _refusal(node: FleetNode, max_silent_leases: float) -> str:
    """Why a node accepts no agents; empty if it does."""
    if node.failed or node.silent_s > max_silent_leases * node.lease_s:
        return "silent"
    if node.mode is not NodeMode.RUNNING:
        return node.mode.lower()
    return "out of memory" if _memory_share(node) >= FULL_MEMORY else ""


def _by_kind(nodes: Sequence[FleetNode]) -> Callable[[str], list[str]]:
    found: dict[str, list[str]] = {}

    def able(kind: str) -> list[str]:
        if kind not in found:
            found[kind] = [node.node_id for node in nodes if kind in node.kinds]
        return found[kind]

    return able


def _reason(
    agent: UnplacedAgent,
    able: Sequence[str],
    nodes: Sequence[FleetNode],
    max_silent_leases: float,
) -> str:
    if able:
        return f"no other node is left: already tried on {', '.join(sorted(agent.excluded))}"
    others = sorted((n for n in nodes if agent.kind in n.kinds), key=lambda n: n.node_id)
    if not others:
        return f"no live node runs agents of kind {agent.kind!r}"
    states = [f"{n.node_id} ({_refusal(n, max_silent_leases) or 'excluded'})" for n in others]
    return f"no node that runs kind {agent.kind!r} accepts agents: {', '.join(states)}"
