"""A partition: its leader, its replicas, and the requests that wait at the leader."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from confluent_kafka import KafkaError

from tests.simulation import kernel
from tests.simulation.broker.log import Log, NewRecord, Writer

if TYPE_CHECKING:
    from tests.simulation.broker.cluster import Cluster

NO_LEADER = -1
NOT_LEADER = -int(KafkaError.NOT_LEADER_FOR_PARTITION)
OUT_OF_ORDER = -int(KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER)
NOT_ENOUGH_REPLICAS = -int(KafkaError.NOT_ENOUGH_REPLICAS)

Reply = Callable[[int], object]
"""Called with the offset of a batch, or a negative error code."""


class View(NamedTuple):
    """The ends of the log, as a leader tells them."""

    start: int
    high: int
    last_stable_offset: int


class Waiting(NamedTuple):
    """A produce request whose records the replicas do not have yet."""

    node: int
    offset: int
    reply: Reply


class FetchRequest(Protocol):
    """A consumer's request, held by the leader until there is something to read."""

    def answer(self) -> None: ...


class Partition(Log):
    """A log with replicas. A record is written once all in-sync replicas have it."""

    def __init__(
        self, cluster: Cluster, topic: str, number: int, replicas: list[int],
        settings: Mapping[str, str], known_at: Mapping[int, float],
    ) -> None:  # fmt: skip
        super().__init__(topic, number, settings)
        self.replicas = replicas
        self.in_sync = list(replicas)
        self.leader = replicas[0]
        self.leader_epoch = 0
        self.fetches: dict[FetchRequest, None] = {}
        self._cluster = cluster
        self.stale_answers = 0
        """How often a former leader has answered."""
        self._deposed: dict[int, View] = {}
        """What former leaders still answer, as they do not know that they were replaced."""
        self._former_leader: int | None = None
        self._learned_at = dict(known_at)
        """When each broker heard of the leader."""
        self._min_in_sync = min(int(self.settings["min.insync.replicas"]), len(replicas))
        self._waiting: list[Waiting] = []
        self._replicated_at = 0.0
        self._offered = 0
        """What replicas fetched, or are about to: a new leader may have it."""

    def view(self, node: int) -> View | None:
        """What a broker answers; None if it knows that it does not lead."""
        if node == self.leader:
            return View(self.start, self.high, self.last_stable_offset)
        self.stale_answers += node in self._deposed
        return self._deposed.get(node)

    def _oldest_served(self) -> int:
        """A former leader has its own copy of the log, from which the new one deletes nothing."""
        return min([self.start, *(view.start for view in self._deposed.values())])

    def leader_known_to(self, node: int) -> int | None:
        """The leader that a broker names; None while it has not heard of the topic."""
        return self.leader if kernel.sim.now >= self._learned_at[node] else self._former_leader

    # Writing.

    def produce(
        self, node: int, batch: Sequence[NewRecord], writer: Writer | None, acks_all: bool,
        reply: Reply,
    ) -> None:  # fmt: skip
        """A produce request at a broker."""
        if node != self.leader:
            self._produce_at_former_leader(node, acks_all, reply)
        elif acks_all and len(self.in_sync) < self._min_in_sync:
            reply(NOT_ENOUGH_REPLICAS)
        else:
            offset = self.append(batch, writer, int(kernel.wall() * 1000))
            if offset < 0 or not acks_all:
                reply(offset)
            if offset >= 0:
                self.replicate(offset, reply if acks_all else _ignore)

    def _produce_at_former_leader(self, node: int, acks_all: bool, reply: Reply) -> None:
        view = self._deposed.get(node)
        if view is None:
            reply(NOT_LEADER)
        elif acks_all:  # no replica fetches from it
            self._waiting.append(Waiting(node, -1, reply))
        else:  # acknowledged, and lost
            reply(view.high)

    def replicate(self, offset: int, reply: Reply) -> None:
        """Have the replicas fetch what was appended last, then reply with the offset."""
        if not self._cluster.calm and not self.replicas_answer():
            self._waiting.append(Waiting(self.leader, offset, reply))
        elif len(self.in_sync) == 1:
            self._advance(self.leader_epoch, self.end, offset, reply)
        else:
            sim, self._offered = kernel.sim, self.end
            self._replicated_at = max(self._replicated_at, sim.now + self._cluster.latency())
            sim.at(self._replicated_at, self._advance, self.leader_epoch, self.end, offset, reply)

    def replicas_answer(self) -> bool:
        """Whether there is a leader, and all replicas that are in sync fetch from it."""
        if self._cluster.calm:
            return self.leader != NO_LEADER
        brokers = self._cluster.brokers
        return self.leader != NO_LEADER and all(brokers[n].responsive for n in self.in_sync)

    def end_transaction(self, pid: int, epoch: int, state: int, now_ms: int) -> None:
        """Append the marker, on all replicas at once: one that could be lost is not modelled."""
        super().end_transaction(pid, epoch, state, now_ms)
        self.high = self.end
        self.answer_fetches()

    def _advance(self, epoch: int, end: int, offset: int, reply: Reply) -> None:
        """Replicas have everything up to an offset."""
        if epoch != self.leader_epoch:
            reply(NOT_LEADER)
            return
        self.high = max(self.high, end)
        reply(offset)
        if self.fetches:
            self.answer_fetches()

    def answer_fetches(self) -> None:
        """Something can be read."""
        for request in tuple(self.fetches):
            request.answer()

    # Replicas and leaders.

    def replicas_changed(self) -> None:
        """Continue what waited for a replica, if all that are in sync answer now."""
        if self.replicas_answer():
            waiting, self._waiting = self._waiting, []
            for each in waiting:
                if each.node == self.leader and each.offset >= 0:
                    self.replicate(each.offset, each.reply)
                else:
                    self._waiting.append(each)

    def lose_replica(self, node: int) -> None:
        """A broker does not answer any more."""
        if node == self.leader:
            self._elect()
        if node in self.in_sync and len(self.in_sync) > 1:
            self.in_sync.remove(node)
            self.replicas_changed()

    def regain_replica(self, node: int) -> None:
        """A broker has caught up, and knows who leads now."""
        if node not in self.replicas:
            return
        self._deposed.pop(node, None)
        self._learned_at[node] = min(self._learned_at[node], kernel.sim.now)
        if self.leader == NO_LEADER and node in self.in_sync:
            self.change_leader(node)
        elif node not in self.in_sync:
            self.in_sync.append(node)
        self._refuse_waiting()

    def _elect(self) -> None:
        """Replace a leader that does not answer by an in-sync replica that does."""
        brokers = self._cluster.brokers
        if self.leader != NO_LEADER and brokers[self.leader].up:
            self._deposed[self.leader] = View(self.start, self.high, self.last_stable_offset)
        candidates = [node for node in self.in_sync if brokers[node].responsive]
        chosen = int(kernel.sim.rnd() * len(candidates))
        self.change_leader(candidates[chosen] if candidates else NO_LEADER)

    def lose_leader(self, seconds: float) -> None:
        """Have no leader for a while, then another one."""
        self.change_leader(NO_LEADER)
        kernel.sim.after(seconds, self.regain_leader)

    def regain_leader(self) -> None:
        """End that."""
        if self.leader == NO_LEADER:
            self._elect()

    def change_leader(self, node: int) -> None:
        """Make a replica the leader, or none.

        It may lack any part of what the replicas did not have in common.
        """
        sim = kernel.sim
        if self.leader != NO_LEADER and self.end > self.high:
            offered = max(0, self._offered - self.high)
            self.truncate(self.high + int(sim.rnd() * (offered + 1)))
        if self.leader != NO_LEADER:
            self._former_leader = self.leader
        self.leader = node
        self.leader_epoch += 1
        for each, broker in self._cluster.brokers.items():
            delay = self._cluster.latency() if broker.responsive else kernel.FOREVER_S
            self._learned_at[each] = sim.now + delay
        if node != NO_LEADER:
            self._deposed.pop(node, None)
            self.high = self.end
        self._refuse_waiting()
        self.answer_fetches()

    def lose_tail(self, end: int) -> None:
        """All replicas lose acknowledged records, as when disks are restored from an image."""
        self.truncate(end)
        self.high = self._offered = self.end
        self._deposed.clear()
        self.answer_fetches()

    def delete(self) -> None:
        """Its topic is deleted: no broker leads it any more."""
        self._deposed.clear()
        self.in_sync = []
        self.change_leader(NO_LEADER)

    def become(self, new: Partition) -> Partition:
        """Its topic is created again."""
        kept = {"leader_epoch": self.leader_epoch + 1, "fetches": self.fetches}
        vars(self).update(vars(new), **kept)
        return self

    def _refuse_waiting(self) -> None:
        """Send the producers away that wait at a broker which knows that it does not lead."""
        waiting, self._waiting = self._waiting, []
        for each in waiting:
            if each.node == self.leader or each.node in self._deposed:
                self._waiting.append(each)
            else:
                each.reply(NOT_LEADER)


def _ignore(_: int) -> None:
    pass
