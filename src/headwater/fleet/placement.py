"""Which node runs an agent, and which one keeps its warm replica. Pure.

Replicas are placed by rendezvous hashing (Thaler and Ravishankar, "Using name-based mappings to
increase hit rates", 1998): every process that knows the nodes computes the same one, and few
replicas move when a node joins or leaves.

An agent that needs a node gets the one with the lowest cost, in units of an even share of all
agents: how many agents it has, how much of its memory is in use and how often it failed lately,
less a bonus if it keeps the agent's replica, from which a recovery reads only the tail.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b

from headwater.clock import back_off
from headwater.fleet.nodes import FleetNode
from headwater.fleet.records import NodeMode

FULL_MEMORY = 0.9
"""The share of its memory from which on a node accepts no more agents."""

_CROWDED_FACTOR, _CROWDED_AGENTS = 3, 64
_LOAD_WEIGHT = 1.0
_MEMORY_WEIGHT = 0.5
_FAILURE_WEIGHT = 0.25
_REPLICA_BONUS = 0.6


def replica_node(agent_id: str, node_ids: Iterable[str]) -> str | None:
    """The node that keeps an agent's warm replica; None without nodes."""

    def weight(node_id: str) -> tuple[bytes, str]:
        key = b"\0".join((agent_id.encode(), node_id.encode()))
        return blake2b(key, digest_size=8).digest(), node_id

    return max(node_ids, key=weight, default=None)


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
    """An agent that needs a node. ``excluded`` are nodes that failed to start it."""

    agent_id: str
    kind: str
    excluded: frozenset[str] = frozenset()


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
    excluded: Collection[str] = (),
    max_silent_leases: float = 1.0,
) -> Placement:
    """Choose a node for each agent: one that runs its kind, accepts agents and is not ``excluded``.

    A node that failed repeatedly is used only if there is no other. Equal arguments give equal
    results.
    """
    hold_off = HoldOff()
    waiting = sorted(agents, key=lambda agent: agent.agent_id)
    usable = [
        node
        for node in nodes
        if node.node_id not in excluded and not _refusal(node, max_silent_leases)
    ]
    names = [node.node_id for node in usable]
    held = {n.node_id for n in usable if hold_off.remaining_s(n.failures, now_ms) > 0}
    loads = {node.node_id: node.agents for node in usable}
    even_share = max(1.0, (sum(loads.values()) + len(waiting)) / max(1, len(usable)))
    fixed_costs = {node.node_id: _fixed_cost(node) for node in usable}
    with_replicas = {n.node_id for n in usable if n.resources is not None and n.resources.replicas}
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
        warm = replica_node(agent.agent_id, names) if with_replicas else None
        bonus = {warm: _REPLICA_BONUS} if warm in with_replicas else {}
        best = min(
            candidates,
            key=lambda name: (
                _LOAD_WEIGHT * loads[name] / even_share + fixed_costs[name] - bonus.get(name, 0.0),
                name,
            ),
        )
        loads[best] += 1
        placement.targets[agent.agent_id] = best
    return placement


def placements(
    kinds: Mapping[str, str],
    nodes: Callable[[], Sequence[FleetNode]],
    now_ms: int,
    *,
    max_silent_leases: float = 1.0,
) -> Iterator[Placement]:
    """Placements of the agents in ``kinds``, each on a node that it has not had yet: heartbeats do
    not say that a node is full. The caller removes the agents that need no further one. In the last
    placement no agent has a node.
    """
    tried: dict[str, frozenset[str]] = dict.fromkeys(kinds, frozenset())
    while kinds:
        agents = [UnplacedAgent(agent_id=a, kind=k, excluded=tried[a]) for a, k in kinds.items()]
        placement = place_agents(agents, nodes(), now_ms, max_silent_leases=max_silent_leases)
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
