"""Consumer groups, as the coordinator and the members see them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from confluent_kafka import KafkaError, TopicPartition

from tests.simulation import kernel
from tests.simulation.broker.connection import OTHER

if TYPE_CHECKING:
    from tests.simulation.broker.cluster import Cluster

Callback = Callable[[Any, list[TopicPartition]], object]
Place = tuple[str, int]


class Member:
    """A subscribed consumer. Its callbacks run in the thread that polls."""

    def __init__(
        self, consumer: Any, group: Group, topics: list[str],
        on_assign: Callback | None, on_revoke: Callback | None, on_lost: Callback | None,
    ) -> None:  # fmt: skip
        self.consumer, self.group, self.topics = consumer, group, topics
        self.known = False
        """Whether the coordinator counts it as a member."""
        self.heard_at = self.polled_at = kernel.sim.now
        self.epoch = 0
        """Rises when it joins, or returns partitions."""
        self.revoking = False
        self.outdated = False
        """Whether it could not be told of a change of its assignment."""
        self.was_late = False
        """Whether the application has not polled in time: a poll returns that first."""
        self.lost: list[Place] = []
        """What it owned when the coordinator removed it."""
        self._callbacks = {
            "assign": on_assign, "revoke": on_revoke, "lose": on_lost or on_revoke,
        }  # fmt: skip
        self._changes: deque[tuple[str, list[Place]]] = deque()
        self._max_poll_s = consumer.conf.get("max.poll.interval.ms", 300_000) / 1000
        self._join()

    def _join(self) -> None:
        self.consumer.send_until_received(self.group.join, self)

    @property
    def reachable(self) -> bool:
        """Whether heartbeats of its own threads arrive."""
        proc = self.consumer.proc
        return not self.consumer.closed and max(proc.paused_until, proc.cut_until) <= kernel.sim.now

    @property
    def polls(self) -> bool:
        """Whether the application has polled lately."""
        return bool(kernel.sim.now - self.polled_at <= self._max_poll_s)

    def change(self, what: str, places: Iterable[Place]) -> None:
        """Have the application's thread take note."""
        self._changes.append((what, list(places)))
        self.consumer.wake()

    def serve(self) -> None:
        """Called by poll()."""
        self.polled_at = kernel.sim.now
        if self.was_late:
            self.was_late = False
            self.consumer.report(KafkaError._MAX_POLL_EXCEEDED)
            return
        while self._changes:
            what, places = self._changes.popleft()
            self._apply(what, [TopicPartition(*place) for place in places])
            if what == "revoke":
                self.consumer.send_until_received(self.group.take_back, self, places)
            elif what == "lose":
                self._join()

    def _apply(self, what: str, places: list[TopicPartition]) -> None:
        before = {(p.topic, p.partition) for p in self.consumer.assignment()}
        callback = self._callbacks[what]
        if callback is not None:
            callback(self.consumer, places)
        after = {(p.topic, p.partition) for p in self.consumer.assignment()}
        if before == after and places:  # the callback has left it to the client
            if what == "assign":
                self.consumer.incremental_assign(places)
            else:
                self.consumer.incremental_unassign(places)

    def leave(self) -> None:
        """Called by close(): what it has is revoked first."""
        if owned := self.group.owned(self):
            self._apply("revoke", [TopicPartition(*place) for place in owned])
        self.consumer.send(self.consumer.any_node(), OTHER, self.group.remove, self)


class Group:
    """Shares partitions evenly. One moves after its owner has returned it, or was silent for a
    session's length.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._members: list[Member] = []
        self._silent: list[Member] = []
        self._owners: dict[Place, Member | None] = {}
        self._targets: dict[Place, Member] = {}
        self._watching = False
        self.offsets: dict[Place, int] = {}
        self.metadata: dict[Place, str | None] = {}
        self.undecided: dict[int, list[TopicPartition]] = {}
        """The offsets in open transactions, by producer id."""

    def stable(self) -> dict[Place, int] | None:
        """The committed offsets; None while a transaction may change them."""
        return None if self.undecided else dict(self.offsets)

    def owned(self, member: Member) -> list[Place]:
        return [place for place, owner in self._owners.items() if owner is member]

    def commit(self, member: Member | None, places: list[TopicPartition]) -> int:
        """Note where successors begin; 0 or an error code. Who owns a partition does not matter."""
        if member is not None and not member.known:
            return int(KafkaError.UNKNOWN_MEMBER_ID)
        self.offsets.update({(place.topic, place.partition): place.offset for place in places})
        self.metadata.update({(place.topic, place.partition): place.metadata for place in places})
        return 0

    def join(self, member: Member) -> None:
        member.known, member.revoking = True, False
        member.epoch += 1
        member.heard_at = kernel.sim.now
        self._members.append(member)
        for topic in member.topics:
            for partition in self._cluster.topics.get(topic, ()):
                self._owners.setdefault((topic, partition.number), None)
        self._rebalance()
        if not self._watching:
            self._watching = True
            kernel.sim.after(self._cluster.member_heartbeat_s, self._watch)

    def remove(self, member: Member) -> None:
        """Forget a member, and give its partitions to the others."""
        if member.known:
            member.known = False
            self._members.remove(member)
            for place in self.owned(member):
                self._owners[place] = None
            self._rebalance()

    def take_back(self, member: Member, places: list[Place]) -> None:
        """A member has returned partitions."""
        if member.known:
            member.revoking = False
            member.epoch += 1
            for place in places:
                if self._owners[place] is member:
                    self._owners[place] = None
            self._assign(member, even_none=True)
            self._notify()

    def _rebalance(self) -> None:
        """Change as little as an even assignment allows."""
        if not self._members:
            return
        places = sorted(self._owners)
        least, more = divmod(len(places), len(self._members))
        quotas = {m: least + (i < more) for i, m in enumerate(self._members)}
        kept: dict[Place, Member] = {}
        for place in places:
            former = self._targets.get(place)
            if former is not None and quotas.get(former):
                quotas[former] -= 1
                kept[place] = former
        free = [member for member, quota in quotas.items() for _ in range(quota)]
        left = [place for place in places if place not in kept]
        self._targets = kept | dict(zip(left, free, strict=True))
        self._notify()

    def _notify(self) -> None:
        """Each member learns of changes from the response to its next heartbeat."""
        for member in self._members:
            delay = self._cluster.member_heartbeat_s * kernel.sim.rnd()
            kernel.sim.after(delay, self._reconcile, member)

    def _reconcile(self, member: Member) -> None:
        member.outdated = not member.reachable
        if not member.known or member.revoking or member.outdated:
            return
        surplus = [place for place in self.owned(member) if self._targets[place] is not member]
        if surplus:
            member.revoking = True
            member.change("revoke", surplus)
        else:
            self._assign(member)

    def _assign(self, member: Member, *, even_none: bool = False) -> None:
        free = [
            place
            for place, owner in self._owners.items()
            if owner is None and self._targets[place] is member
        ]
        self._owners.update(dict.fromkeys(free, member))
        if free or even_none:
            member.change("assign", free)

    def _watch(self) -> None:
        """Look for members that send no heartbeats, or do not poll."""
        now = kernel.sim.now
        for member in tuple(self._silent):
            if member.reachable:  # it hears that it was removed
                self._silent.remove(member)
                member.change("lose", member.lost)
        for member in tuple(self._members):
            if member.reachable:
                member.heard_at = now
                if member.outdated:
                    self._reconcile(member)
            silent = now - member.heard_at > self._cluster.member_session_s
            if silent or not member.polls:
                member.was_late = not silent
                member.lost = self.owned(member)
                self._silent.append(member)
                self.remove(member)
        self._watching = bool(self._members or self._silent)
        if self._watching:
            kernel.sim.after(self._cluster.member_heartbeat_s, self._watch)
