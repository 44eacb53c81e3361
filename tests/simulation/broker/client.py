"""What all clients have: connections to brokers, and what they know of leaders."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any

from confluent_kafka import KafkaError, KafkaException

from tests.simulation import kernel
from tests.simulation.broker import cluster as brokers
from tests.simulation.broker.partition import NO_LEADER, Partition

_PENDING, _LOST = object(), object()
_LOOK_AGAIN_S = 0.002
_RETRANSMISSION_S = 0.2
_LOOK_UP_S = 1.0
_SEND_AGAIN_S = 0.5
_SETUP_S = 10.0
"""A new connection on which a broker does not answer is given up after this time."""


def failure(code: int, text: str | None = None, **flags: bool) -> KafkaException:
    """What librdkafka's calls raise."""
    return KafkaException(KafkaError(code, text, **flags))


def deadline(timeout: float | None) -> float:
    """When a call with this timeout ends, None and -1 being for ever."""
    forever = timeout is None or timeout < 0
    return kernel.sim.now + (kernel.FOREVER_S if forever else timeout or 0.0)


class Connection:
    """To one broker. Requests arrive in the order in which they were sent, and so do responses."""

    __slots__ = ("answered_at", "established", "number", "sent_at")

    def __init__(self) -> None:
        self.sent_at = self.answered_at = 0.0
        self.established: bool | None = None
        """None until the first request, True from the first response on."""
        self.number = 0
        """Counts connections: a response belongs to the one that its request came by."""


class Client:
    """A client of the process that makes it."""

    def __init__(self, conf: Mapping[str, Any], **more: Any) -> None:
        self.conf = dict(conf)
        self.cluster = brokers.cluster
        self.proc = kernel.sim.running().proc
        self.proc.clients.append(self)
        self.cluster.clients.append(self)
        self.closed = False
        self.leaders: dict[Partition, int] = {}
        """What it knows; a partition that it has not asked for is missing."""
        self.leaderless: dict[Partition, None] = {}
        self._connections = {node: Connection() for node in self.cluster.brokers}
        self._unknown: dict[Partition, None] = {}
        self._searching = False
        self._asking: list[kernel.Thread] = []

    def uses(self, operation: str, resource: str, name: str) -> None:
        """Note what the process needs a right for."""
        self.cluster.used.add((self.proc.name, operation, resource, name))

    def die(self) -> None:
        """The process was killed. What it sent still arrives."""
        if not self.closed:
            self.closed = True
            self.cluster.clients.remove(self)

    def back_at(self) -> float:
        """When to look again whether its process runs and is connected: that may end early."""
        until = max(self.proc.paused_until, self.proc.cut_until)
        return min(until, kernel.sim.now + _LOOK_UP_S)

    # Requests and responses.

    def send(self, node: int, handle: Callable[..., object], *args: Any) -> int:
        """Have a broker call ``handle``; the number of the connection, for :meth:`respond`."""
        connection = self._connections[node]
        sim = kernel.sim
        connection.sent_at = at = max(connection.sent_at, sim.now + self.cluster.latency())
        sim.at(at, self._arrive, node, connection.number, handle, args)
        if connection.established is None:
            connection.established = False
            sim.after(_SETUP_S, self._set_up, node, connection.number)
        return connection.number

    def send_until_received(self, handle: Callable[..., object], *args: Any) -> None:
        """Have some broker call ``handle`` once. It is sent again while no broker has got it."""
        received = False

        def receive() -> None:
            nonlocal received
            if not received:
                received = True
                handle(*args)

        def send() -> None:
            if received or self.closed:
                return
            if self.proc.paused_until <= kernel.sim.now:
                self.send(self.any_node(), receive)
            kernel.sim.after(_SEND_AGAIN_S, send)

        send()

    def _set_up(self, node: int, number: int) -> None:
        connection = self._connections[node]
        if not self.closed and number == connection.number and not connection.established:
            self.reset(node)

    def _arrive(
        self, node: int, number: int, handle: Callable[..., object], args: tuple[Any, ...]
    ) -> None:
        if number != self._connections[node].number:
            return
        sim = kernel.sim
        if self.proc.cut_until > sim.now:  # TCP sends it again
            at = self.back_at() + _RETRANSMISSION_S * sim.rnd()
            self._connections[node].sent_at = at = max(self._connections[node].sent_at, at)
            sim.at(at, self._arrive, node, number, handle, args)
            return
        if self.cluster.brokers[node].up:
            self.cluster.brokers[node].receive(handle, *args)
        else:  # refused
            self.connection_lost(node)

    def respond(self, node: int, number: int, call: Callable[..., object], *args: Any) -> None:
        """Called by a broker: have the client call something."""
        sim, connection = kernel.sim, self._connections[node]
        if self.cluster.lost and sim.rnd() < self.cluster.lost:
            self.connection_lost(node)
            return
        at = max(connection.answered_at, sim.now + self.cluster.latency())
        connection.answered_at = at
        sim.at(at, self.deliver, node, number, call, args)

    def deliver(
        self, node: int, number: int, call: Callable[..., object], args: tuple[Any, ...]
    ) -> None:
        """Act on a response, once the process runs and is connected."""
        if self.closed or number != self._connections[node].number:
            return
        sim = kernel.sim
        if max(self.proc.paused_until, self.proc.cut_until) > sim.now:
            connection = self._connections[node]
            at = self.back_at() + 0.01 * sim.rnd()
            connection.answered_at = max(connection.answered_at, at)
            sim.at(connection.answered_at, self.deliver, node, number, call, args)
            return
        self._connections[node].established = True
        call(*args)

    def connection_lost(self, node: int) -> None:
        """The client notices soon."""
        number = self._connections[node].number
        kernel.sim.after(self.cluster.latency(), self.deliver, node, number, self.reset, (node,))

    def reset(self, node: int) -> None:
        """Connect anew. What was in flight may have arrived or not."""
        self._connections[node].number += 1
        self._connections[node].established = None
        for thread in self._asking:
            kernel.sim.wake(thread)
        self.disconnected(node)

    def disconnected(self, node: int) -> None:
        """Overridden by those who have requests in flight."""

    def ask(
        self, choose: Callable[[], int | None], handle: Callable[[int], Any], timeout: float | None
    ) -> Any:
        """What ``handle`` returns at the broker that ``choose`` names; another one is asked if the
        connection breaks. Raises once that takes too long.

        As librdkafka's calls it is deaf to signals until it returns.
        """
        sim, end_s = kernel.sim, deadline(timeout)
        answer = _LOST
        while answer is _LOST:
            node = choose()
            if node is not None:
                answer = self._ask_once(node, handle, end_s)
            elif sim.now < end_s:
                sim.block(min(_LOOK_AGAIN_S, end_s - sim.now), uninterruptible=True)
            if answer is _LOST and sim.now >= end_s:
                answer = _PENDING
        sim.raise_pending()
        if answer is _PENDING:
            raise failure(KafkaError._TIMED_OUT, "Local: Timed out")
        return answer

    def _ask_once(self, node: int, handle: Callable[[int], Any], end_s: float) -> Any:
        sim = kernel.sim
        thread = sim.running()
        answer = [_PENDING]

        def receive(found: Any) -> None:
            answer[0] = found
            sim.wake(thread)

        number = self.send(node, lambda: self.respond(node, number, receive, handle(node)))
        self._expect_answer(node, number)
        self._asking.append(thread)
        while answer[0] is _PENDING and sim.now < end_s:
            sim.block(end_s - sim.now, uninterruptible=True)
            if number != self._connections[node].number:
                answer[0] = _LOST
        self._asking.remove(thread)
        return answer[0]

    # Leaders.

    def any_node(self) -> int:
        """Of the brokers to which it is connected, one that it wrote to last: even if that is the
        one that does not answer.
        """
        brokers, now = self.cluster.brokers, kernel.sim.now
        idle_s = {
            node: max(0, int(now - connection.sent_at))
            for node, connection in self._connections.items()
            if connection.established and brokers[node].up
        }
        least_s = min(idle_s.values(), default=0)
        nodes = [node for node, seconds in idle_s.items() if seconds == least_s]
        nodes = nodes or [n for n in brokers if brokers[n].responsive] or list(brokers)
        return nodes[int(kernel.sim.rnd() * len(nodes))]

    def list_topics(self, topic: str | None = None, timeout: float = -1) -> SimpleNamespace:
        """Ask any broker, and remember the leaders that it names."""
        self.check_open()
        origin, (known, registered) = self.ask(
            self.any_node, lambda node: (node, self._metadata(node, topic)), timeout
        )
        self._take_note(registered)
        topics = {}
        for name, leaders in known.items():
            for partition, leader in leaders.items():
                self._learn(partition, leader)
            unknown = None if leaders else KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART)
            partitions = {p.number: _described(p, leader) for p, leader in leaders.items()}
            topics[name] = SimpleNamespace(topic=name, error=unknown, partitions=partitions)
        return SimpleNamespace(
            topics=topics,
            brokers=dict.fromkeys(registered),
            cluster_id="simulated",
            orig_broker_id=origin,
        )

    def _metadata(
        self, node: int, topic: str | None
    ) -> tuple[dict[str, dict[Partition, int]], list[int]]:
        """What a broker knows of one topic, or of all; and the brokers that have a session."""
        found: dict[str, dict[Partition, int]] = {}
        for name in self.cluster.topics if topic is None else [topic]:
            partitions = self.cluster.topics.get(name, ())
            leaders = {p: p.leader_known_to(node) for p in partitions}
            known = {p: leader for p, leader in leaders.items() if leader is not None}
            if len(known) < len(leaders):  # a broker learns of a new topic as a whole
                known = {}
            if known or topic is not None:
                found[name] = known
        return found, self.cluster.registered()

    def _take_note(self, registered: list[int]) -> None:
        """Close connections to brokers that the others do not name any more."""
        for node, connection in self._connections.items():
            if node not in registered and connection.established is not None:
                self.reset(node)

    def check_open(self) -> None:
        if self.closed:
            raise RuntimeError("Handle has been closed")

    def _learn(self, partition: Partition, leader: int) -> None:
        if leader == NO_LEADER:
            self.leaders.pop(partition, None)
            self.leaderless[partition] = None
            if not self.waits_for_leader(partition):
                self._unknown.pop(partition, None)
        else:
            self.leaderless.pop(partition, None)
            self._unknown.pop(partition, None)
            if self.leaders.get(partition) != leader:
                self.leaders[partition] = leader
                self.leader_found(partition)

    def leader_found(self, partition: Partition) -> None:
        """Overridden by those who wait for leaders."""

    def waits_for_leader(self, partition: Partition) -> bool:
        """Whether to ask again while there is none."""
        return False

    def leader(self, partition: Partition) -> int | None:
        """The leader that the client knows; None while it looks for one."""
        found = self.leaders.get(partition)
        if found is None and partition not in self._unknown:
            self.find_leader(partition)
        return found

    def find_leader(self, partition: Partition) -> None:
        """Ask until a broker names one."""
        self.leaders.pop(partition, None)
        self._unknown[partition] = None
        if not self._searching:
            self._searching = True
            self._search()

    def _search(self) -> None:
        sim = kernel.sim
        if self.closed or not self._unknown:
            self._searching = False
            return
        node = self.any_node()
        self._ask_for_leaders(node)
        again_s = self.conf.get("topic.metadata.refresh.fast.interval.ms", 100) / 1000
        sim.after(again_s + self.cluster.latency(), self._search)

    def _ask_for_leaders(self, node: int) -> None:
        def answer() -> None:
            known = [(p, p.leader_known_to(node)) for p in self._unknown]
            self.respond(node, number, learn, known, self.cluster.registered())

        def learn(known: list[tuple[Partition, int | None]], registered: list[int]) -> None:
            self._take_note(registered)
            for partition, leader in known:
                if leader is not None:
                    self._learn(partition, leader)

        number = self.send(node, answer)
        self._expect_answer(node, number)

    def _expect_answer(self, node: int, number: int) -> None:
        """Close the connection if nothing comes back for ``socket.timeout.ms``."""
        if not self.cluster.calm:
            timeout_s = self.conf.get("socket.timeout.ms", 60_000) / 1000
            kernel.sim.after(timeout_s, self._check_answer, node, number, kernel.sim.now)

    def _check_answer(self, node: int, number: int, asked_at: float) -> None:
        connection = self._connections[node]
        if not self.closed and connection.number == number and connection.answered_at < asked_at:
            self.reset(node)

    def partition(self, topic: str, number: int) -> Partition:
        """Raises what librdkafka does for one that does not exist."""
        partitions = self.cluster.topics.get(topic) or self.cluster.deleted.get(topic, ())
        if number >= len(partitions):
            raise failure(KafkaError._UNKNOWN_PARTITION)
        return partitions[number]


def _described(partition: Partition, leader: int) -> SimpleNamespace:
    error = KafkaError(KafkaError.LEADER_NOT_AVAILABLE) if leader == NO_LEADER else None
    return SimpleNamespace(
        id=partition.number, leader=leader, error=error, replicas=partition.replicas,
        isrs=partition.in_sync,
    )  # fmt: skip
