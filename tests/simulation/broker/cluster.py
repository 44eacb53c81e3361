"""The brokers: what can happen to them, and how long requests take."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from tests.simulation import kernel
from tests.simulation.broker.partition import NO_LEADER, Partition
from tests.simulation.broker.transactions import Transaction

if TYPE_CHECKING:
    from tests.simulation.broker.client import Client
    from tests.simulation.broker.group import Group

TRANSACTIONS = "__transaction_state"
_QUORUM = 2
"""So many controllers must agree on leaders."""
_CATCH_UP_S = 0.05


class Broker:
    """One broker. While it is frozen, requests wait in its sockets.

    With ``threads`` it has a capacity: each request occupies one of them for about ``service_s``.
    """

    def __init__(self, threads: int = 0) -> None:
        self.threads = threads
        self.service_s = 0.0
        self._free_at = [0.0] * threads
        self._deaths = 0
        self.up = True
        self.frozen = False
        self.isolated = False
        """Clients reach it, but the other brokers do not."""
        self.registered = True
        """Whether the controller counts it in."""
        self.incident = 0
        """Counts what happened to it, so that an earlier session's end is recognised."""
        self._received: list[tuple[Callable[..., object], tuple[Any, ...]]] = []

    @property
    def responsive(self) -> bool:
        """Whether it answers the other brokers."""
        return self.up and not self.frozen and not self.isolated

    def receive(self, handle: Callable[..., object], *args: Any) -> None:
        """A client's request."""
        if self.frozen:
            self._received.append((handle, args))
        elif self.up:
            handle(*args)

    def serve(self, handle: Callable[..., object], *args: Any) -> None:
        """A request whose turn has come waits for a thread, and takes its time."""
        sim = kernel.sim
        at = max(sim.now, self._free_at[0]) + self.service_s * (0.8 + 0.4 * sim.rnd())
        heapq.heapreplace(self._free_at, at)
        sim.at(at, self._served, self._deaths, handle, args)

    def _served(self, deaths: int, handle: Callable[..., object], args: tuple[Any, ...]) -> None:
        if deaths == self._deaths:
            self.receive(handle, *args)

    def thaw(self) -> None:
        """Handle what came meanwhile."""
        self.frozen = False
        received, self._received = self._received, []
        for handle, args in received:
            handle(*args)

    def die(self) -> None:
        """Lose what was received."""
        self.up = self.frozen = self.isolated = False
        self._received.clear()
        self._deaths += 1
        self._free_at = [0.0] * self.threads


class Cluster:
    """Three brokers.

    ``latency_s`` is a mean; a share ``slow_p`` of requests takes up to ``slow_s`` longer, and with
    a share ``lost`` of responses the connection breaks. Partitions move away from a broker that is
    silent for ``session_s``, and from a member of a group after ``member_session_s``. Transactions
    that last too long are looked for every ``sweep_s``. ``risks`` are the probabilities for
    :meth:`strikes`. Without ``threads``, brokers serve all requests at once and side by side.
    """

    def __init__(
        self,
        latency_s: float = 0.0005,
        slow_p: float = 0.002,
        slow_s: float = 0.2,
        lost: float = 0.0,
        *,
        risks: Mapping[str, float] | None = None,
        threads: int = 0,
        session_s: float = 0.4,
        member_session_s: float = 1.5,
        member_heartbeat_s: float = 0.3,
        sweep_s: float = 10.0,
    ) -> None:
        self.latency_s, self.slow_p, self.slow_s, self.lost = latency_s, slow_p, slow_s, lost
        self.risks = dict(risks or {})
        self.session_s, self.sweep_s = session_s, sweep_s
        self.member_session_s, self.member_heartbeat_s = member_session_s, member_heartbeat_s
        self.brokers = {node: Broker(threads) for node in (1, 2, 3)}
        self.calm = True
        """Whether all brokers answer each other."""
        self.topics: dict[str, list[Partition]] = {}
        self.deleted: dict[str, list[Partition]] = {}
        self.topic_ids: dict[str, int] = {}
        self.transactions: dict[str, Transaction] = {}
        self.groups: dict[str, Group] = {}
        self.clients: list[Client] = []
        self.used: set[tuple[str, str, str, str]] = set()
        """Every process, operation, kind of resource and name, for the check of access rights."""
        self.requests: Counter[str] = Counter()
        """How many were sent, by kind."""
        self.repeats: list[str] = []
        """Requests that a client sent while an equal one, which it had abandoned, was under way."""
        self.on_fatal_error: Callable[[Client], None] = lambda _: None
        """Called when a fault ends a producer."""
        self._producer_ids = 0
        self.create(TRANSACTIONS, 1, {})

    def latency(self) -> float:
        """How long a request or a response is on its way."""
        rnd = kernel.sim.rnd
        took = self.latency_s * (0.5 + rnd())
        return took + self.slow_s * rnd() if rnd() < self.slow_p else took

    def registered(self) -> list[int]:
        """The brokers that metadata name."""
        return [node for node, broker in self.brokers.items() if broker.registered]

    # Topics.

    def create(
        self, name: str, partitions: int, settings: Mapping[str, str], replication: int = 3
    ) -> None:
        """Make a topic."""
        nodes = [*self.brokers, *self.brokers]
        known_at = {node: kernel.sim.now + self.latency() for node in self.brokers}
        self.topic_ids[name] = max(self.topic_ids.values(), default=0) + 1
        self.topics[name] = [
            Partition(self, name, n, nodes[n % 3 : n % 3 + replication], settings, known_at)
            for n in range(partitions)
        ]
        # Clients know a partition by its name, and continue with the new one.
        for number, old in enumerate(self.deleted.pop(name, [])[:partitions]):
            self.topics[name][number] = old.become(self.topics[name][number])
        if not self.calm:
            for node in [n for n, broker in self.brokers.items() if not broker.responsive]:
                self._end_session(node, self.brokers[node].incident)

    def delete(self, name: str) -> bool:
        """Delete a topic; whether it existed."""
        if name not in self.topics:
            return False
        self.deleted[name] = self.topics.pop(name)
        for partition in self.deleted[name]:
            partition.delete()
        return True

    def partitions(self) -> Iterator[Partition]:
        """Those of all topics."""
        for partitions in self.topics.values():
            yield from partitions

    def maintain(self, interval_s: float) -> None:
        """From now on, compact and delete what the topics' settings allow."""
        now_ms = int(kernel.wall() * 1000)
        for partition in self.partitions():
            partition.expire(now_ms)
            if "compact" in partition.settings["cleanup.policy"]:
                partition.compact(now_ms)
        kernel.sim.after(interval_s, self.maintain, interval_s)

    # Producers.

    def new_producer_id(self) -> int:
        self._producer_ids += 1
        return self._producer_ids

    def transaction_coordinator(self) -> int | None:
        """The broker that decides on transactions."""
        leader = self.topics[TRANSACTIONS][0].leader
        return None if leader == NO_LEADER else leader

    def transaction(self, name: str) -> Transaction:
        """What the coordinator knows of a transactional id."""
        if name not in self.transactions:
            self.transactions[name] = Transaction(self, self.new_producer_id())
        return self.transactions[name]

    # Faults, as headwater.local.LocalKafka has them.

    def pause(self, node: int) -> None:
        """Freeze a broker."""
        self.brokers[node].frozen = True
        self._lose(node)

    def resume(self, node: int) -> None:
        """Let a frozen broker continue. Until it has caught up, it answers as before."""
        self.brokers[node].thaw()
        self._regain(node)

    def kill(self, node: int) -> None:
        """End a broker's process; clients notice that their connections are gone."""
        self.brokers[node].die()
        for client in self.clients:
            client.connection_lost(node)
        self._lose(node)

    def start_node(self, node: int) -> None:
        """Start a broker that was killed."""
        self.brokers[node].up = True
        self._regain(node)

    def isolate(self, node: int) -> None:
        """Cut a broker off from the others, but not from clients."""
        self.brokers[node].isolated = True
        self._lose(node)

    def reconnect(self, node: int) -> None:
        """End its isolation."""
        self.brokers[node].isolated = False
        self._regain(node)

    def strikes(self, fault: str) -> bool:
        """Whether a fault of single requests strikes this one."""
        return fault in self.risks and kernel.sim.rnd() < self.risks[fault]

    def restore(self) -> None:
        """End all faults."""
        self.lost = self.slow_p = 0.0
        self.risks.clear()
        for node, broker in self.brokers.items():
            broker.service_s = 0.0
            if not broker.responsive:
                broker.up, broker.isolated = True, False
                self.resume(node)
        for partition in self.partitions():
            partition.regain_leader()

    def _lose(self, node: int) -> None:
        self.calm = False
        self.brokers[node].incident += 1
        kernel.sim.after(self.session_s, self._end_session, node, self.brokers[node].incident)

    def _end_session(self, node: int, incident: int) -> None:
        if incident != self.brokers[node].incident:
            return
        if sum(broker.responsive for broker in self.brokers.values()) < _QUORUM:
            kernel.sim.after(self.session_s, self._end_session, node, incident)
        else:
            self.brokers[node].registered = False
            for partition in self.partitions():
                partition.lose_replica(node)

    def _regain(self, node: int) -> None:
        self.brokers[node].incident += 1
        kernel.sim.after(_CATCH_UP_S, self._caught_up, node, self.brokers[node].incident)

    def _caught_up(self, node: int, incident: int) -> None:
        if incident != self.brokers[node].incident:
            return
        self.brokers[node].registered = True
        self.calm = all(broker.responsive for broker in self.brokers.values())
        for partition in self.partitions():
            partition.regain_replica(node)
            partition.replicas_changed()
            partition.answer_fetches()


cluster = Cluster()
"""The one that clients reach, whatever their bootstrap.servers are."""


def start(new: Cluster) -> Cluster:
    """Replace the cluster."""
    global cluster
    cluster = new
    return new
