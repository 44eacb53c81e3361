"""The assignment of partitions to nodes, and of a standby to each. Pure.

Every process computes it from the heartbeats. It is only a preference: claims decide ownership.

Each pair of a partition and a node has a hash, as in rendezvous hashing (Thaler and Ravishankar,
"Using name-based mappings to increase hit rates", 1998). In the order of these hashes, the node
takes as much of the partition as is left and fits its even share. So all nodes get the same share,
and fewer pairs are used than there are partitions and nodes together (docs/decisions/nodes.md).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from hashlib import blake2b

from headwater.fleet.nodes import FleetNode
from headwater.fleet.records import NodeMode
from headwater.log.chain import partition_of

_HASHES = 1 << 64
_STANDBY_LEASES = 2.0
"""Standbys stay the same for so long a silence: nodes that fail together are taken over by then."""


class Assignment:
    """Which of ``nodes`` should run an agent. Kinds that the same nodes run are assigned alike."""

    def __init__(self, nodes: Iterable[FleetNode], partitions: int) -> None:
        self._nodes, self._partitions = list(nodes), partitions
        self._saturated = frozenset(node.node_id for node in self._nodes if node.saturated)
        self._all = frozenset(node.node_id for node in self._nodes)
        self._by_kind: dict[str, frozenset[str]] = {}

    @classmethod
    def of_standbys(cls, nodes: Iterable[FleetNode], partitions: int) -> Assignment:
        """The assignment among the nodes that count for :meth:`standby`."""
        recent = (node for node in nodes if node.silent_s <= _STANDBY_LEASES * node.lease_s)
        return cls((node for node in recent if node.mode is NodeMode.RUNNING), partitions)

    @property
    def roster(self) -> dict[str, frozenset[str]]:
        """The kinds of each node. While it stays the same, so do homes and standbys."""
        return {node.node_id: node.kinds for node in self._nodes}

    def members(self, kind: str) -> frozenset[str]:
        """The nodes that run a kind."""
        if kind not in self._by_kind:
            self._by_kind[kind] = frozenset(n.node_id for n in self._nodes if kind in n.kinds)
        return self._by_kind[kind]

    def partitions_of(self, node_id: str, kinds: Iterable[str]) -> frozenset[int]:
        """The partitions of which a node has all or a part, for any of these kinds."""
        tables = (_shares(nodes, self._partitions) for nodes in set(map(self.members, kinds)))
        return frozenset(p for table in tables for p, held in enumerate(table) if node_id in held)

    def node(self, agent_id: str, kind: str, avoided: Collection[str] = ()) -> str | None:
        """The node for an agent; None if all are ``avoided``. The partitions of an avoided or
        saturated node go to others, which keep their own.
        """
        chosen = self._among(agent_id, nodes := self.members(kind))
        if chosen not in avoided and chosen not in self._saturated:
            return chosen
        allowed = nodes.difference(avoided)
        return self._among(agent_id, allowed - self._saturated or allowed)

    def home(self, agent_id: str, kind: str) -> str | None:
        """The node that an agent's partition is assigned to, unless it is saturated."""
        chosen = self._among(agent_id, self.members(kind))
        return None if chosen in self._saturated else chosen

    def _among(self, agent_id: str, nodes: frozenset[str]) -> str | None:
        partition = partition_of(agent_id.encode(), self._partitions)
        return _choose(agent_id, _shares(nodes, self._partitions)[partition])

    def standby(self, agent_id: str, kind: str, owner: str) -> str | None:
        """The node that keeps the warm replica of an agent on ``owner``, be that alive or not.
        If no other node runs its kind, any will do: a replica is also a source for repairs.
        """
        nodes = self.members(kind)
        standbys = _standbys(self._all if nodes <= {owner} else nodes, self._partitions, owner)
        return _choose(agent_id, standbys[partition_of(agent_id.encode(), self._partitions)])


def _hash(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest())


@lru_cache(maxsize=4096)
def _multiplier(node_id: str) -> int:
    return _hash(node_id) | 1


@lru_cache(maxsize=8)
def _pairs(nodes: frozenset[str], partitions: int) -> list[tuple[int, int, str]]:
    hashes = [_hash(str(partition)) for partition in range(partitions)]
    return sorted((h * _multiplier(n) % _HASHES, p, n) for p, h in enumerate(hashes) for n in nodes)


@lru_cache(maxsize=128)
def _shares(nodes: frozenset[str], partitions: int, without: str = "") -> list[dict[str, int]]:
    """For each partition its nodes, with their shares. A partition has one unit for each node."""
    room = dict.fromkeys(nodes - {without}, partitions)
    left = [len(room)] * partitions
    table: list[dict[str, int]] = [{} for _ in left]
    for _, partition, node_id in _pairs(nodes, partitions):
        if left[partition] and room.get(node_id):
            table[partition][node_id] = units = min(left[partition], room[node_id])
            left[partition] -= units
            room[node_id] -= units
    return table


@lru_cache(maxsize=1024)
def _standbys(nodes: frozenset[str], partitions: int, owner: str) -> list[dict[str, int]]:
    """For each partition, the node that gets most of it without ``owner``. Where each partition
    has several nodes, these stand by for one another: they read it anyway.
    """
    nodes |= {owner}
    if len(nodes) < 2 * partitions:
        table = _shares(nodes, partitions, owner)
        return [{max(held, key=held.__getitem__): 1} if held else {} for held in table]
    return [
        {name: units for name, units in held.items() if name != owner} if owner in held else held
        for held in _shares(nodes, partitions)
    ]


def _choose(agent_id: str, shares: Mapping[str, int]) -> str | None:
    """Weighted rendezvous hashing among the nodes of one partition."""
    if len(shares) <= 1:
        return next(iter(shares), None)
    own = _hash(agent_id) | 1
    return max(shares, key=lambda n: math.log(own * _multiplier(n) % _HASHES / _HASHES) / shares[n])
