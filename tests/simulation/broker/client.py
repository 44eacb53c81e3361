"""What all clients have: connections to brokers, and what they know of leaders."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any

from confluent_kafka import KafkaError, KafkaException

from tests.simulation import kernel
from tests.simulation.broker import cluster as brokers
from tests.simulation.broker.connection import (
    METADATA,
    OTHER,
    VERSIONS,
    Connection,
    Request,
    RequestQueue,
)
from tests.simulation.broker.partition import NO_LEADER, Partition

_PENDING, _LOST = object(), object()
_LOOK_AGAIN_S = 0.002
_RETRANSMISSION_S = 0.2
_LOOK_UP_S = 1.0
_SEND_AGAIN_S = 0.5
SCAN_S = 1.0
"""Messages and requests that are too old are looked for so often."""
_SETUP_S = 10.0
"""A new connection on which a broker does not answer is given up after this time."""


def failure(code: int, text: str | None = None, **flags: bool) -> KafkaException:
    """What librdkafka's calls raise."""
    return KafkaException(KafkaError(code, text, **flags))


def deadline(timeout: float | None) -> float:
    """When a call with this timeout ends, None and -1 being for ever."""
    forever = timeout is None or timeout < 0
    return kernel.sim.now + (kernel.FOREVER_S if forever else timeout or 0.0)


class Client:
    """A client of the process that makes it."""

    def __init__(self, conf: Mapping[str, Any], **more: Any) -> None:
        self.conf = dict(conf)
        self.cluster = brokers.cluster
        self.proc = kernel.sim.running().proc
        self.proc.clients.append(self)
        self.cluster.clients.append(self)
        self.closed = False
        self._leaders: dict[Partition, int] = {}
        """What it knows; a partition that it has not asked for is missing."""
        self.leaderless: dict[Partition, None] = {}
        self._connections = {node: Connection() for node in self.cluster.brokers}
        self._unknown: dict[Partition, None] = {}
        self._searching = False
        self._search_request: Request | None = None

    def uses(self, operation: str, resource: str, name: str) -> None:
        """Note what the process needs a right for."""
        self.cluster.used.add((self.proc.name, operation, resource, name))

    def die(self) -> None:
        """The process was killed. What it sent still arrives."""
        if not self.closed:
            self.closed = True
            self.cluster.clients.remove(self)
            for connection in self._connections.values():
                if connection.queue is not None:
                    connection.queue.close()

    def back_at(self) -> float:
        """When to look again whether its process runs and is connected: that may end early."""
        until = max(self.proc.paused_until, self.proc.cut_until)
        return min(until, kernel.sim.now + _LOOK_UP_S)

    # Requests and responses.

    def latency(self) -> float:
        """How long a request or a response of this client is on its way."""
        return self.cluster.latency()

    def send(self, node: int, kind: str, handle: Callable[..., object], *args: Any) -> int:
        """Have a broker call ``handle``; the number of the connection, for :meth:`respond`."""
        connection, sim = self._connections[node], kernel.sim
        if connection.established is None:
            self._open(node)
        self.cluster.requests[kind] += 1
        connection.sent_at = at = max(connection.sent_at, sim.now + self.latency())
        sim.at(at, self._arrive, node, connection.number, kind, handle, args)
        return connection.number

    def _open(self, node: int) -> None:
        connection = self._connections[node]
        connection.established = False
        kernel.sim.after(_SETUP_S, self._set_up, node, connection.number)
        if self.cluster.brokers[node].threads:
            connection.queue = RequestQueue(self.cluster.brokers[node])
            number = self.send(node, VERSIONS, lambda: self.respond(node, number, lambda: None))

    def request(
        self, node: int, request: Request, handle: Callable[[], Any],
        learn: Callable[[Any], object], timeout_s: float | None = None,
    ) -> None:  # fmt: skip
        """Have the client ``learn`` what ``handle`` returns at a broker. Without an answer in
        ``timeout_s``, by default ``socket.timeout.ms``, it disconnects.
        """
        connection, sim = self._connections[node], kernel.sim

        def answered(found: Any) -> None:
            del connection.unanswered[request]
            learn(found)

        def check() -> None:
            if not self.closed and request in connection.unanswered:
                self.reset(node)

        number = self.send(
            node, request.kind, lambda: self.respond(node, number, answered, handle())
        )
        connection.unanswered[request] = None
        if timeout_s is None:
            timeout_s = self.conf.get("socket.timeout.ms", 60_000) / 1000
        sim.after(timeout_s + SCAN_S * sim.rnd(), check)

    def _unanswered(self) -> list[Request]:
        return [each for to in self._connections.values() for each in to.unanswered]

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
                self.send(self.any_node(), OTHER, receive)
            kernel.sim.after(_SEND_AGAIN_S, send)

        send()

    def _set_up(self, node: int, number: int) -> None:
        connection = self._connections[node]
        if not self.closed and number == connection.number and not connection.established:
            self.reset(node)

    def _arrive(
        self, node: int, number: int, kind: str, handle: Callable[..., object],
        args: tuple[Any, ...],
    ) -> None:  # fmt: skip
        connection, sim = self._connections[node], kernel.sim
        if number != connection.number:
            return
        if self.proc.cut_until > sim.now:  # TCP sends it again
            at = self.back_at() + _RETRANSMISSION_S * sim.rnd()
            connection.sent_at = at = max(connection.sent_at, at)
            sim.at(at, self._arrive, node, number, kind, handle, args)
        elif not self.cluster.brokers[node].up:  # refused
            self.connection_lost(node)
        elif connection.queue is None:
            self.cluster.brokers[node].receive(handle, *args)
        else:
            connection.queue.receive(kind, handle, args)
            if connection.queue.waiting:
                self.request_waits(node)

    def request_waits(self, node: int) -> None:
        """A request is behind another one. Overridden by those whose requests a broker holds."""

    def respond(self, node: int, number: int, call: Callable[..., object], *args: Any) -> None:
        """Called by a broker: have the client call something."""
        sim, connection = kernel.sim, self._connections[node]
        if connection.queue is not None and number == connection.number:
            connection.queue.answered()
        if self.cluster.lost and sim.rnd() < self.cluster.lost:
            self.connection_lost(node)
            return
        at = max(connection.answered_at, sim.now + self.latency())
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
        kernel.sim.after(self.latency(), self.deliver, node, number, self.reset, (node,))

    def reset(self, node: int) -> None:
        """Connect anew. What was in flight may have arrived or not."""
        for request in self._connections[node].end():
            if request.lost is not None:
                request.lost()
        self.disconnected(node)

    def disconnected(self, node: int) -> None:
        """Overridden by those who have requests in flight."""

    def ask(
        self, choose: Callable[[], int | None], handle: Callable[[int], Any], timeout: float | None,
        kind: str = OTHER, subject: object = None, *, expires: bool = False,
    ) -> Any:  # fmt: skip
        """What ``handle`` returns at the broker that ``choose`` names; another one is asked if the
        connection breaks. Raises once that takes too long; the request stays on its connection. If
        it ``expires``, the call's timeout is also that of the request.

        As librdkafka's calls it is deaf to signals until it returns.
        """
        sim, end_s = kernel.sim, deadline(timeout)
        if subject is not None and any(
            each.is_abandoned and (each.kind, each.subject) == (kind, subject)
            for each in self._unanswered()
        ):
            self.cluster.repeats.append(f"{self.proc.name}: {kind} for {subject}")
        answer = _LOST
        while answer is _LOST:
            node = choose()
            if node is not None:
                answer = self._ask_once(node, Request(kind, subject), handle, end_s, expires)
            elif sim.now < end_s:
                sim.block(min(_LOOK_AGAIN_S, end_s - sim.now), uninterruptible=True)
            if answer is _LOST and sim.now >= end_s:
                answer = _PENDING
        sim.raise_pending()
        if answer is _PENDING:
            raise failure(KafkaError._TIMED_OUT, "Local: Timed out")
        return answer

    def _ask_once(
        self, node: int, request: Request, handle: Callable[[int], Any], end_s: float, expires: bool
    ) -> Any:
        sim = kernel.sim
        thread = sim.running()
        answer = [_PENDING]

        def receive(found: Any) -> None:
            if not request.is_abandoned:
                answer[0] = found
                sim.wake(thread)

        request.lost = lambda: receive(_LOST)
        timeout_s = end_s - sim.now if expires else None
        self.request(node, request, lambda: handle(node), receive, timeout_s)
        while answer[0] is _PENDING and sim.now < end_s:
            sim.block(end_s - sim.now, uninterruptible=True)
        request.is_abandoned = True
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
            self.any_node, lambda node: (node, self._metadata(node, topic)), timeout,
            METADATA, topic or "all topics",
        )  # fmt: skip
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
            self._leaders.pop(partition, None)
            self.leaderless[partition] = None
            if not self.waits_for_leader(partition):
                self._unknown.pop(partition, None)
        else:
            self.leaderless.pop(partition, None)
            self._unknown.pop(partition, None)
            if self._leaders.get(partition) != leader:
                self._leaders[partition] = leader
                self.leader_found(partition)

    def leader_found(self, partition: Partition) -> None:
        """Overridden by those who wait for leaders."""

    def waits_for_leader(self, partition: Partition) -> bool:
        """Whether to ask again while there is none."""
        return False

    def leader(self, partition: Partition) -> int | None:
        """The leader that the client knows; None while it looks for one."""
        found = self._leaders.get(partition)
        if found is None and partition not in self._unknown:
            self.find_leader(partition)
        return found

    def find_leader(self, partition: Partition) -> None:
        """Ask until a broker names one."""
        self._leaders.pop(partition, None)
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
        if self._search_request not in self._connections[node].unanswered:
            self._ask_for_leaders(node)
        again_s = self.conf.get("topic.metadata.refresh.fast.interval.ms", 100) / 1000
        sim.after(again_s + self.latency(), self._search)

    def _ask_for_leaders(self, node: int) -> None:
        def answer() -> tuple[list[tuple[Partition, int | None]], list[int]]:
            return [(p, p.leader_known_to(node)) for p in self._unknown], self.cluster.registered()

        def learn(found: tuple[list[tuple[Partition, int | None]], list[int]]) -> None:
            known, registered = found
            self._take_note(registered)
            for partition, leader in known:
                if leader is not None:
                    self._learn(partition, leader)

        self._search_request = Request(METADATA)
        self.request(node, self._search_request, answer, learn)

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
