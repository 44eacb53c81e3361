"""The coordinator's part in transactions."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from confluent_kafka import KafkaError, TopicPartition

from tests.simulation import kernel
from tests.simulation.broker.group import Group
from tests.simulation.broker.log import ABORTED
from tests.simulation.broker.partition import Partition

if TYPE_CHECKING:
    from tests.simulation.broker.cluster import Cluster

BUSY = -int(KafkaError.CONCURRENT_TRANSACTIONS)
FENCED = -int(KafkaError.INVALID_PRODUCER_EPOCH)
NOT_BEGUN = -int(KafkaError.INVALID_TXN_STATE)
_AGAIN_S = 0.02
_LATE_P, _LATE_S = 0.05, 1.0
"""A share of the markers, and by how much they are late at most."""


class Transaction:
    """What the coordinator knows of one transactional id.

    A decision is final at once; each partition gets its marker in its own time, and until all have
    it, nothing new can begin.
    """

    def __init__(self, cluster: Cluster, pid: int) -> None:
        self._cluster = cluster
        self.pid = pid
        self.epoch = -1
        self.ongoing = False
        self.partitions: dict[Partition, None] = {}
        self._unmarked = 0
        self._begun = 0
        self._groups: dict[Group, None] = {}
        self.delayed_end: Callable[[], object] | None = None
        """A commit or abort that was sent again. The original arrives in the next transaction."""

    def initialise(self) -> int:
        """Fence earlier producers; the new one's epoch, or an error code."""
        if self._unmarked:
            return BUSY
        self.epoch += 1
        if self.ongoing:
            self._decide(ABORTED)
            return BUSY
        return self.epoch

    def add(self, epoch: int, partition: Partition, timeout_s: float) -> int:
        """Make a partition part of the transaction; 0 or an error code."""
        if not (error := self._begin(epoch, timeout_s)):
            self.partitions[partition] = None
        return error

    def add_offsets(
        self, epoch: int, group: Group, places: list[TopicPartition], timeout_s: float
    ) -> int:
        """The same for offsets of a group."""
        if not (error := self._begin(epoch, timeout_s)):
            self._groups[group], group.undecided[self.pid] = None, places
        return error

    def _begin(self, epoch: int, timeout_s: float) -> int:
        if epoch != self.epoch:
            return FENCED
        if self._unmarked:
            return BUSY
        if not self.ongoing:
            self.ongoing = True
            self._begun += 1
            kernel.sim.after(timeout_s, self._expire, self._begun)
            if self.delayed_end is not None:
                delay_s = 10 * self._cluster.latency() * kernel.sim.rnd()
                kernel.sim.after(delay_s, self.delayed_end)
                self.delayed_end = None
        return 0

    def has_ended_for(self, epoch: int, partition: Partition) -> bool:
        """Whether a leader refuses records, because they would belong to no transaction."""
        return epoch == self.epoch and partition not in self.partitions

    def end(self, epoch: int, state: int) -> int:
        """Commit or abort; 0 or an error code."""
        if epoch != self.epoch:
            return FENCED
        if self.ongoing:
            self._decide(state)
        return 0

    def _expire(self, begun: int) -> None:
        if self.ongoing and begun == self._begun:
            sweep_s = self._cluster.sweep_s * kernel.sim.rnd()
            kernel.sim.after(sweep_s, self._abort_expired, begun)

    def _abort_expired(self, begun: int) -> None:
        if self.ongoing and begun == self._begun:
            self.epoch += 1
            self._decide(ABORTED)

    def _decide(self, state: int) -> None:
        self.ongoing = False
        while self._groups:
            group, _ = self._groups.popitem()
            places = group.undecided.pop(self.pid)
            if state != ABORTED:
                group.commit(None, places)
        partitions, self.partitions = self.partitions, {}
        self._unmarked = len(partitions)
        for partition in partitions:
            rnd = kernel.sim.rnd
            late_s = _LATE_S * rnd() if rnd() < _LATE_P else 0.0
            delay_s = self._cluster.latency() + late_s
            kernel.sim.after(delay_s, self._mark, partition, self.epoch, state)

    def _mark(self, partition: Partition, epoch: int, state: int) -> None:
        if not partition.replicas_answer():
            kernel.sim.after(_AGAIN_S, self._mark, partition, epoch, state)
            return
        partition.end_transaction(self.pid, epoch, state, int(kernel.wall() * 1000))
        self._unmarked -= 1
