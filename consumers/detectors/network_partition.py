"""NETWORK_PARTITION: live nodes that cannot connect to each other.

Every node probes the others and reports the results in its heartbeats. Two nodes are linked unless
one of them cannot reach the other. The largest connected component of this graph is the majority,
and each other component is a minority. In a tie, the component with the smallest node id wins. A
silent node is a node failure, not a partition.

A link that has never worked does not cut off a minority: a firewall may forbid it, or a node may
advertise an address that is useless elsewhere, such as 127.0.0.1. Isolating all nodes but one would
then stop a fleet that works. So each group of nodes that was once connected has its own majority.

Pure; times are in seconds.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import dataclass

from headwater.fleet.components import partition_component
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import FailureEvent, FailureType, NodeMode, PeerReport
from headwater.fleet.sizes import fitting

from .detector import Finding, Silence, since_read

# Only complete heartbeats report links. The longest time between two is the larger of these.
_COMPLETE_BEAT_S = 1.5
_COMPLETE_BEAT_LEASES = 0.5

LinkReports = Mapping[str, Mapping[str, bool | None]]
"""By node and peer: True if the node reaches the peer, False if it has lost the link, and None if
the link has never worked.
"""


class UnionFind:
    """Disjoint sets, for the connected components of a graph.

    Source: Tarjan and van Leeuwen, "Worst-case analysis of set union algorithms", 1984: union by
    size, path halving.
    """

    def __init__(self, names: Iterable[str]) -> None:
        self._parent = {name: name for name in names}
        self._size = dict.fromkeys(self._parent, 1)

    def find(self, name: str) -> str:
        """The representative of a name's set."""
        parent = self._parent
        while parent[name] != name:
            parent[name] = parent[parent[name]]
            name = parent[name]
        return name

    def union(self, one: str, other: str) -> None:
        """Join the sets of two names."""
        one, other = self.find(one), self.find(other)
        if one == other:
            return
        if self._size[one] < self._size[other]:
            one, other = other, one
        self._parent[other] = one
        self._size[one] += self._size[other]

    def sets(self) -> list[frozenset[str]]:
        """The sets, the largest first. Sets of equal size are ordered by their smallest names."""
        members: dict[str, set[str]] = {}
        for name in self._parent:
            members.setdefault(self.find(name), set()).add(name)
        return sorted(map(frozenset, members.values()), key=lambda names: (-len(names), min(names)))


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokenLink:
    """A node cannot reach a peer that it has reached before."""

    node_id: str
    peer_id: str
    mark: str
    """Identifies the first heartbeat that reported the link as broken."""
    since_ms: int

    def connects(self, side: Set[str], other_side: Set[str]) -> bool:
        """Whether the link leads from one of the sides to the other, in either direction."""
        leads_out = self.node_id in side and self.peer_id in other_side
        leads_in = self.node_id in other_side and self.peer_id in side
        return leads_out or leads_in


@dataclass(frozen=True, slots=True)
class PartitionSides:
    """The nodes that belong to a majority, and the minorities, the largest first."""

    majority: frozenset[str]
    minorities: tuple[frozenset[str], ...]


def split(nodes: LinkReports) -> PartitionSides:
    """The sides of a network. Links without a report count as working."""
    broken = _peers_with_report(nodes, report=False)
    never_worked = _peers_with_report(nodes, report=None)
    sides = _components({name: broken[name] | never_worked[name] for name in nodes})
    if len(sides) < 2:
        return PartitionSides(majority=sides[0] if sides else frozenset(), minorities=())

    # The groups that were once connected. A link has worked if either of its nodes says so: the
    # other one may have been restarted since.
    groups = _components({name: never_worked[name] - broken[name] for name in nodes})
    group_of = {name: number for number, group in enumerate(groups) for name in group}
    majority_of: dict[int, frozenset[str]] = {}
    minorities = []
    for side in sides:  # the largest first
        group = group_of[min(side)]
        if group in majority_of:
            minorities.append(side)
        else:
            majority_of[group] = side
    return PartitionSides(
        majority=frozenset[str]().union(*majority_of.values()), minorities=tuple(minorities)
    )


def _peers_with_report(nodes: LinkReports, *, report: bool | None) -> dict[str, set[str]]:
    """For each node, the peers whose link to it has this report in at least one direction."""
    peers_of: dict[str, set[str]] = {name: set() for name in nodes}
    for name, peers in nodes.items():
        for peer, reachable in peers.items():
            if reachable is report and peer in peers_of:
                peers_of[name].add(peer)
                peers_of[peer].add(name)
    return peers_of


def _components(unlinked: Mapping[str, set[str]]) -> list[frozenset[str]]:
    """The connected components, the largest first. Each node is linked to all nodes except those
    that ``unlinked`` lists for it.
    """
    sets = UnionFind(unlinked)
    unvisited = set(unlinked)
    while unvisited:
        # Most nodes reach each other, so the first one usually empties `unvisited`.
        frontier = [unvisited.pop()]
        while frontier and unvisited:
            name = frontier.pop()
            linked = unvisited - unlinked[name]
            for peer in linked:
                sets.union(name, peer)
            unvisited -= linked
            frontier += linked
    return sets.sets()


class NetworkPartitionDetector:
    """Finds partitions among the live nodes."""

    type = FailureType.NETWORK_PARTITION

    def __init__(
        self, processes: Mapping[str, NodeProcess], silent_s: Silence = since_read
    ) -> None:
        self._processes = processes
        self._silent_s = silent_s
        self._confirm_s = 0.0
        """How long the sides must stay the same to count. It is the longest lease of the live
        nodes, since a node with a long lease probes the others rarely.
        """
        self._broken_links: dict[tuple[str, str], BrokenLink] = {}
        """By the ids of the node and its peer."""
        self._isolated_since_s: dict[frozenset[str], float] = {}
        """For each present minority."""
        self._sides = PartitionSides(majority=frozenset(), minorities=())
        self._sides_changed_s = float("inf")
        self._new_nodes: frozenset[str] = frozenset()
        """Nodes that started so recently that the others may not have probed them again."""

    def take(self, process: NodeProcess) -> None:
        """Handle a complete heartbeat."""
        node_id = process.node_id
        for peer_id, peer in process.peers.items():
            if peer.reachable or not peer.answered_at:  # the link works, or never has
                self._broken_links.pop((node_id, peer_id), None)
            elif (node_id, peer_id) not in self._broken_links:
                self._broken_links[node_id, peer_id] = BrokenLink(
                    node_id=node_id,
                    peer_id=peer_id,
                    mark=f"{process.incarnation.hex()}:{process.beat.sequence}",
                    since_ms=process.beat.sent_at,
                )

    def _is_live(self, process: NodeProcess, now_s: float) -> bool:
        if process.mode is NodeMode.STOPPED:
            return False
        return self._silent_s(process, now_s) < process.lease_s

    def _find_new_nodes(self, live: Mapping[str, NodeProcess], now_s: float) -> frozenset[str]:
        """The nodes whose links cannot be judged yet. Their peers need time to probe a restarted
        node again, and then to report the result in a complete heartbeat.
        """
        report_delay_s = max(_COMPLETE_BEAT_S, _COMPLETE_BEAT_LEASES * self._confirm_s)
        new_for_s = self._confirm_s + report_delay_s
        return frozenset(name for name, node in live.items() if now_s - node.first_s < new_for_s)

    def _link_reports(self, live: Mapping[str, NodeProcess]) -> LinkReports:
        """The links between the live nodes. Those of a new node count as working."""
        new_nodes = self._new_nodes

        def link(node_id: str, peer_id: str, peer: PeerReport) -> bool | None:
            if peer.reachable or node_id in new_nodes or peer_id in new_nodes:
                return True
            return False if peer.answered_at else None

        return {
            node_id: {peer_id: link(node_id, peer_id, peer) for peer_id, peer in node.peers.items()}
            for node_id, node in live.items()
        }

    def findings(self, now_s: float) -> Iterator[Finding]:
        """The minorities that have been isolated for the longest lease of the live nodes. This also
        updates the sides that :meth:`cleared` uses.
        """
        live = {name: node for name, node in self._processes.items() if self._is_live(node, now_s)}
        self._confirm_s = max((node.lease_s for node in live.values()), default=0.0)
        self._new_nodes = self._find_new_nodes(live, now_s)
        sides = split(self._link_reports(live))
        if sides != self._sides:
            self._sides = sides
            self._sides_changed_s = now_s
        for node_id, peer_id in list(self._broken_links):
            if node_id not in live or peer_id not in live:
                del self._broken_links[node_id, peer_id]
        self._isolated_since_s = {
            minority: self._isolated_since_s.get(minority, now_s) for minority in sides.minorities
        }
        for minority, since_s in self._isolated_since_s.items():
            # While Kafka is slow, a dead node counts as live, and could even be the majority.
            heard = {name for name in live if live[name].read_s >= since_s + self._confirm_s / 2}
            are_both_alive = bool(heard & minority and heard & sides.majority)
            if now_s - since_s >= self._confirm_s and are_both_alive:
                finding = self._finding(minority, sides.majority, others=live.keys() - minority)
                if finding is not None:
                    yield finding

    def _finding(
        self, minority: frozenset[str], majority: frozenset[str], others: set[str]
    ) -> Finding | None:
        """None if no broken link is known between the minority and the ``others``."""
        cut = [
            link
            for _, link in sorted(self._broken_links.items())
            if link.connects(minority, others)
        ]
        if not cut:
            return None
        names = ", ".join(sorted(minority))
        return Finding(
            type=self.type,
            component=partition_component(minority),
            mark=(min(link.mark for link in cut),),
            description=f"{names} cannot be reached by the other {len(others)} nodes",
            first_symptom_at=min(link.since_ms for link in cut),
            context={
                "minority": sorted(minority),
                "majority": fitting(sorted(majority)),
                # There may be thousands of links.
                "cut": fitting([link.node_id, link.peer_id] for link in cut),
            },
        )

    def is_own(self, event: FailureEvent) -> bool:
        """Whether the failure is about a minority of the nodes."""
        return not event.subject and "minority" in event.context

    def cleared(self, event: FailureEvent, now_s: float) -> str:
        """Why a partition has ended: its links work again, or the sides have changed."""
        _, _, node_ids = event.component.partition(":")
        minority = frozenset(node_ids.split(","))
        if minority in self._sides.minorities:
            return ""
        if now_s - self._sides_changed_s < self._confirm_s:
            return ""  # the new sides are not confirmed yet
        if minority & self._new_nodes:
            return ""  # one of its nodes was restarted, and has not been probed yet
        live = self._sides.majority.union(*self._sides.minorities)
        live_members = minority & live
        if not live_members:
            return "none of its nodes sends heartbeats"
        if live_members <= self._sides.majority:
            return "its nodes belong to the majority"
        return "the partition has changed"
