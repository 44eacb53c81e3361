"""A consumer, assigned or subscribed, which fetches ahead of what the application has read."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial, wraps
from typing import Any

from confluent_kafka import (
    OFFSET_BEGINNING,
    OFFSET_END,
    OFFSET_INVALID,
    KafkaError,
    Message,
    TopicPartition,
)

from tests.simulation import kernel
from tests.simulation.broker.client import Client, deadline, failure
from tests.simulation.broker.connection import FETCH, OFFSETS, OTHER
from tests.simulation.broker.group import Callback, Group, Member
from tests.simulation.broker.partition import Partition

_CHUNK_S = 0.2
"""A longer call is made of calls of this length, between which signals are looked for."""


class Position:
    """Where a consumer stands in a partition: what the application has got, and what is fetched."""

    __slots__ = (
        "delivered", "end_reported", "failed", "fetched", "partition", "paused", "queued_bytes",
        "queued_messages", "version",
    )  # fmt: skip

    def __init__(self, partition: Partition, at: int) -> None:
        self.partition = partition
        self.delivered = self.fetched = at
        self.version = 0
        """Counts seeks and pauses: what was fetched under an earlier one is thrown away."""
        self.paused = self.failed = False
        self.end_reported: int | None = None
        self.queued_messages = self.queued_bytes = 0

    def fetch_from(self, at: int) -> None:
        """Throw away what was fetched."""
        self.version += 1
        self.delivered = self.fetched = at
        self.end_reported = None
        self.queued_messages = self.queued_bytes = 0


class Fetched:
    """A response's part for one partition."""

    __slots__ = ("messages", "position", "taken", "version")

    def __init__(self, position: Position, messages: list[Message]) -> None:
        self.position, self.version, self.messages = position, position.version, messages
        self.taken = 0


_NOWHERE: Any = Position(Any, 0)  # type: ignore[arg-type]
"""Of messages that belong to no partition."""


class Fetcher:
    """Fetches from one broker, one request after another. The broker holds a request until there is
    something to read, or for ``fetch.wait.max.ms``; what is assigned meanwhile waits for that.
    With ``fetch.min.bytes`` it always waits so long, as if there were too little to read.

    Empty fetches are left out unless something depends on them, since they cost processor time.
    """

    __slots__ = ("_busy", "_client", "_held_s", "_more", "_node", "_request", "_serial", "_since")

    def __init__(self, client: Consumer, node: int, held_s: float) -> None:
        self._client, self._node, self._held_s = client, node, held_s
        self._busy = self._more = False
        self._request: list[tuple[Position, int, int]] = []
        self._serial = 0
        self._since = 0.0
        """When the request began to wait at the broker."""

    def fetch(self) -> None:
        """Send a request, unless one is on its way."""
        if self._busy:
            self._more = True
            self.return_soon()
            return
        wanted = self._client.wanted(self._node)
        if wanted:
            self._busy, self._more = True, False
            self._request = [(each, each.version, each.fetched) for each in wanted]
            self._since = 0.0
            self._serial += 1
            self._client.send(self._node, FETCH, self._arrive, self._serial)

    def _arrive(self, serial: int) -> None:
        """At the broker."""
        if serial != self._serial:
            return
        if self._readable() and not self._client.gathers:
            self._respond()
            return
        self._since = kernel.sim.now
        for position, _, _ in self._request:
            position.partition.fetches[self] = None
        has_ends = any(each.end_reported != at for each, _, at in self._request)
        is_awaited = self._more or has_ends or self._client.is_contended(self._node)
        if is_awaited or (self._client.gathers and self._readable()):
            kernel.sim.after(self._held_s, self._expire, serial)

    def _readable(self) -> bool:
        client = self._client
        for position, _, at in self._request:
            view = position.partition.view(self._node)
            if view is None or not view.start <= at <= view.high:
                return True
            if at < (view.last_stable_offset if client.reads_committed else view.high):
                return True
        return False

    def return_soon(self) -> None:
        """Something waits for the request that the broker holds, if there is one."""
        if not self._since:
            return
        waited = kernel.sim.now - self._since
        left = self._held_s - waited % self._held_s if self._held_s else 0.0
        kernel.sim.after(left, self._expire, self._serial)

    def _expire(self, serial: int) -> None:
        if serial == self._serial and self._since:
            self._client.cluster.brokers[self._node].receive(self._respond_to, serial)

    def _respond_to(self, serial: int) -> None:
        if serial == self._serial and self._since:
            self._respond()

    def answer(self) -> None:
        """A partition has changed."""
        broker = self._client.cluster.brokers[self._node]
        if not broker.frozen and self._readable():
            (self.return_soon if self._client.gathers else self._respond)()

    def _respond(self) -> None:
        """At the broker: answer with what is there."""
        client = self._client
        found: list[Any] = []
        for position, version, at in self._request:
            partition = position.partition
            partition.fetches.pop(self, None)
            view = partition.view(self._node)
            if view is None:
                found.append((position, version, None, [], 0))
                continue
            end = view.last_stable_offset if client.reads_committed else view.high
            messages: list[Message] = []
            behind = at
            if view.start <= at < end:
                messages, behind = partition.read(at, end, client.reads_committed, client.max_fetch)
            found.append((position, version, (view.start, view.high, end), messages, behind))
        self._since = 0.0
        number = client.connection(self._node)
        client.respond(self._node, number, self._receive, self._serial, found)

    def _receive(self, serial: int, found: list[Any]) -> None:
        """At the client."""
        if serial == self._serial:
            self._busy = False
            self._request = []
            for position, version, ends, messages, behind in found:
                if version == position.version and not position.failed:
                    self._client.fetched(position, ends, messages, behind)
            self.fetch()

    def reset(self) -> None:
        """The connection is gone."""
        for position, _, _ in self._request:
            position.partition.fetches.pop(self, None)
        self._busy, self._request, self._since = False, [], 0.0
        self._serial += 1


def serial(call: Callable[..., Any]) -> Callable[..., Any]:
    """One thread at a time calls a consumer; another one waits until a poll has returned."""

    @wraps(call)
    def locked(self: Consumer, *args: Any, **more: Any) -> Any:
        with self.lock:
            if self.closed:
                raise RuntimeError("Consumer closed")
            return call(self, *args, **more)

    return locked


class Consumer(Client):
    """In place of confluent_kafka.Consumer."""

    def __init__(self, conf: Mapping[str, Any], **more: Any) -> None:
        super().__init__(conf, **more)
        get = self.conf.get
        self.lock = threading.RLock()
        self.reads_committed = get("isolation.level") != "read_uncommitted"
        self.max_fetch = get("fetch.message.max.bytes", 1 << 20)
        self.gathers = get("fetch.min.bytes", 1) > 1
        self._min_queued = get("queued.min.messages", 100_000)
        self._max_queued = get("queued.max.messages.kbytes", 1 << 16) * 1024
        self._reports_ends = bool(get("enable.partition.eof"))
        self._reset = get("auto.offset.reset", "largest")
        held_s = get("fetch.wait.max.ms", 500) / 1000
        self._fetchers = {node: Fetcher(self, node, held_s) for node in self.cluster.brokers}
        self._positions: dict[Partition, Position] = {}
        self._queue: deque[Fetched] = deque()
        self._watermarks: dict[Partition, tuple[int, int]] = {}
        self._returned: dict[Partition, int] = {}
        self._waiting: kernel.Thread | None = None
        self._member: Member | None = None

    # What its own threads do.

    def connection(self, node: int) -> int:
        """The number of the connection to a broker."""
        return self._connections[node].number

    def is_contended(self, node: int) -> bool:
        """Whether a fetch delays other requests to a broker."""
        queue = self._connections[node].queue
        return queue is not None and bool(queue.waiting or self.cluster.brokers[node].service_s)

    def request_waits(self, node: int) -> None:
        self._fetchers[node].return_soon()

    def wanted(self, node: int) -> list[Position]:
        """The positions that are to be fetched from a broker."""
        return [
            position
            for partition, position in self._positions.items()
            if not position.paused
            and not position.failed
            and position.queued_messages < self._min_queued
            and position.queued_bytes < self._max_queued
            and self.leader(partition) == node
        ]

    def _fetch(self, partition: Partition) -> None:
        node = self.leader(partition)
        if node is not None:
            self._fetchers[node].fetch()

    def leader_found(self, partition: Partition) -> None:
        if partition in self._positions:
            self._fetch(partition)

    def waits_for_leader(self, partition: Partition) -> bool:
        return partition in self._positions

    def disconnected(self, node: int) -> None:
        self._fetchers[node].reset()
        for partition in self._positions:
            if self._leaders.get(partition) == node:
                self.find_leader(partition)

    def fetched(
        self, position: Position, ends: tuple[int, int, int] | None, messages: list[Message],
        behind: int,
    ) -> None:  # fmt: skip
        """A response for one partition; without ``ends`` the broker does not lead it."""
        partition = position.partition
        if ends is None:
            self.find_leader(partition)
            return
        first, high, end = ends
        self._watermarks[partition] = first, high
        if not first <= position.fetched <= high:
            self._out_of_range(position, first, high)
            return
        if position.fetched == end and position.end_reported != end and not messages:
            position.end_reported = end
            if self._reports_ends:
                self._enqueue(position, [self._event(position, KafkaError._PARTITION_EOF)])
        position.fetched = behind
        if messages:
            position.queued_messages += len(messages)
            position.queued_bytes += sum(len(m) for m in messages)
            self._enqueue(position, messages)

    def _out_of_range(self, position: Position, first: int, high: int) -> None:
        if self._reset in ("earliest", "smallest", "beginning"):
            position.fetch_from(first)
        elif self._reset == "error":
            position.failed = True
            self._enqueue(position, [self._event(position, KafkaError._AUTO_OFFSET_RESET)])
        else:
            position.fetch_from(high)

    @staticmethod
    def _event(position: Position, code: int) -> Message:
        partition = position.partition
        return Message(
            topic=partition.topic, partition=partition.number, offset=position.fetched,
            value=KafkaError(code).str().encode(), error=KafkaError(code),
        )  # fmt: skip

    def _enqueue(self, position: Position, messages: list[Message]) -> None:
        self._queue.append(Fetched(position, messages))
        self.wake()

    def wake(self) -> None:
        """Something waits for the thread that polls."""
        if self._waiting is not None:
            kernel.sim.wake(self._waiting)

    def report(self, code: int) -> None:
        """Have the next poll return an error of the client itself."""
        error = KafkaError(code)
        self._queue.appendleft(
            Fetched(_NOWHERE, [Message(value=error.str().encode(), error=error)])
        )

    # Reading.

    def _take(self, most: int) -> list[Message]:
        """What was fetched, in the order in which it came."""
        found: list[Message] = []
        while self._queue and len(found) < most:
            batch = self._queue[0]
            position = batch.position
            if batch.version != position.version:
                self._queue.popleft()
                continue
            taken = batch.messages[batch.taken : batch.taken + most - len(found)]
            batch.taken += len(taken)
            if batch.taken == len(batch.messages):
                self._queue.popleft()
            found += taken
            self._delivered(position, taken)
        return found

    def _delivered(self, position: Position, taken: list[Message]) -> None:
        if taken[-1].error() is None:
            self._returned[position.partition] = (taken[-1].offset() or 0) + 1
        if taken[-1].error() is not None:
            return
        full = (
            position.queued_messages >= self._min_queued
            or position.queued_bytes >= self._max_queued
        )
        position.delivered = (taken[-1].offset() or 0) + 1
        position.queued_messages -= len(taken)
        position.queued_bytes -= sum(len(m) for m in taken)
        if full:
            self._fetch(position.partition)

    def _read(self, most: int, timeout: float | None, *, all_of_them: bool) -> list[Message]:
        sim, end_s = kernel.sim, deadline(timeout)
        found: list[Message] = []
        while True:
            if self._member is not None:
                self._member.serve()
            found += self._take(most - len(found))
            if sim.now >= end_s or len(found) == most or (found and not all_of_them):
                break
            self._waiting = sim.running()
            sim.block(min(_CHUNK_S, end_s - sim.now), uninterruptible=True)
            self._waiting = None
            if not found:
                sim.raise_pending()
        sim.raise_pending()  # what was found is lost then
        return found

    @serial
    def poll(self, timeout: float | None = -1) -> Message | None:
        found = self._read(1, timeout, all_of_them=False)
        return found[0] if found else None

    @serial
    def consume(self, num_messages: int = 1, timeout: float | None = -1) -> list[Message]:
        return self._read(num_messages, timeout, all_of_them=True)

    # Assignments.

    def _place(self, place: TopicPartition) -> None:
        self.uses("Read", "topic", place.topic)
        partition = self.partition(place.topic, place.partition)
        at = place.offset
        if at == OFFSET_INVALID and self._member is not None:
            at = self._member.group.offsets.get((place.topic, place.partition), at)
        position = Position(partition, self._resolve(partition, at))
        if position.fetched < 0:
            position.failed = True
            self._queue.append(Fetched(position, [self._no_offset(partition)]))
        self._positions[partition] = position

    def _resolve(self, partition: Partition, at: int) -> int:
        """An absolute offset; -1 where there is none."""
        if at >= 0:
            return at
        earliest = self._reset in ("earliest", "smallest", "beginning")
        if at == OFFSET_BEGINNING or (at == OFFSET_INVALID and earliest):
            return partition.start
        if at == OFFSET_END or self._reset != "error":
            return partition.last_stable_offset if self.reads_committed else partition.high
        return -1

    @staticmethod
    def _no_offset(partition: Partition) -> Message:
        return Message(
            topic=partition.topic, partition=partition.number,
            error=KafkaError(KafkaError._AUTO_OFFSET_RESET),
        )  # fmt: skip

    def _remove(self, partition: Partition) -> None:
        self._returned.pop(partition, None)
        position = self._positions.pop(partition, None)
        if position is not None:
            position.version += 1

    def _fetch_all(self, places: Iterable[TopicPartition]) -> None:
        for place in places:
            self._fetch(self.partition(place.topic, place.partition))

    @serial
    def assign(self, places: list[TopicPartition]) -> None:
        for partition in tuple(self._positions):
            self._remove(partition)
        self.add(places)

    def add(self, places: list[TopicPartition]) -> None:
        """Assign more."""
        for place in places:
            self._place(place)
        self._fetch_all(places)

    @serial
    def unassign(self) -> None:
        for partition in tuple(self._positions):
            self._remove(partition)

    @serial
    def incremental_assign(self, places: list[TopicPartition]) -> None:
        self.add(places)

    @serial
    def incremental_unassign(self, places: list[TopicPartition]) -> None:
        for place in places:
            self._remove(self.partition(place.topic, place.partition))

    @serial
    def assignment(self) -> list[TopicPartition]:
        return [TopicPartition(p.topic, p.number) for p in self._positions]

    @serial
    def pause(self, places: list[TopicPartition]) -> None:
        for place in places:
            position = self._positions.get(self.partition(place.topic, place.partition))
            if position is not None and not position.paused:
                position.paused = True
                position.fetch_from(position.delivered)

    @serial
    def resume(self, places: list[TopicPartition]) -> None:
        for place in places:
            position = self._positions.get(self.partition(place.topic, place.partition))
            if position is not None and position.paused:
                position.paused = False
        self._fetch_all(places)

    @serial
    def seek(self, place: TopicPartition) -> None:
        partition = self.partition(place.topic, place.partition)
        position = self._positions.get(partition)
        if position is None:
            raise failure(KafkaError._UNKNOWN_PARTITION)
        if position.failed:
            raise failure(KafkaError._STATE, "Local: Erroneous state")
        position.fetch_from(self._resolve(partition, place.offset))
        self._fetch(partition)

    # Questions to leaders.

    def _ask_leader(self, partition: Partition, call: Callable[[int], Any], timeout: float) -> Any:
        """What the leader returns that the client knows."""
        if partition in self.leaderless:
            raise failure(KafkaError._UNKNOWN_PARTITION)
        leader, subject = partial(self.leader, partition), (partition.topic, partition.number)
        found = self.ask(leader, call, timeout, OFFSETS, subject, expires=True)
        if found is None:
            raise failure(KafkaError.NOT_LEADER_FOR_PARTITION, retriable=True)
        return found

    @serial
    def get_watermark_offsets(
        self, place: TopicPartition, timeout: float = -1, cached: bool = False
    ) -> tuple[int, int]:
        partition = self.partition(place.topic, place.partition)
        if cached:
            return self._watermarks.get(partition, (OFFSET_INVALID, OFFSET_INVALID))
        if (node := self._leaders.get(partition)) is not None:  # each end has its own request
            self.send(node, OFFSETS, lambda: None)
        view = self._ask_leader(partition, partition.view, timeout)
        end = view.last_stable_offset if self.reads_committed else view.high
        # The error of the request for the start is lost.
        return end if self.cluster.strikes("newcomers") else view.start, end

    @serial
    def offsets_for_times(
        self, places: list[TopicPartition], timeout: float = -1
    ) -> list[TopicPartition]:
        found = []
        for place in places:
            partition = self.partition(place.topic, place.partition)

            def look(node: int, at: int = place.offset, partition: Partition = partition) -> Any:
                view = partition.view(node)
                if view is not None and at == OFFSET_END:
                    return view.last_stable_offset if self.reads_committed else view.high
                if view is not None and at == OFFSET_BEGINNING:
                    return view.start
                return None if view is None else partition.offset_since(at)

            offset = self._ask_leader(partition, look, timeout)
            found.append(TopicPartition(place.topic, place.partition, offset))
        return found

    def list_topics(self, topic: str | None = None, timeout: float = -1) -> Any:
        with self.lock:
            if self.closed:
                raise RuntimeError("Consumer closed")
            return super().list_topics(topic, timeout)

    # Groups.

    @serial
    def subscribe(
        self,
        topics: list[str],
        on_assign: Callback | None = None,
        on_revoke: Callback | None = None,
        on_lost: Callback | None = None,
    ) -> None:
        groups, name = self.cluster.groups, self.conf["group.id"]
        self.uses("Read", "group", name)
        if name not in groups:
            groups[name] = Group(self.cluster)
        self._member = Member(self, groups[name], topics, on_assign, on_revoke, on_lost)

    @serial
    def unsubscribe(self) -> None:
        """The revocation runs here; librdkafka's runs in the next poll."""
        if self._member is not None:
            self._member.leave()
            self._member = None

    def memberid(self) -> Any:
        return self._member

    @serial
    def commit(
        self, message: Any = None, offsets: list[TopicPartition] | None = None,
        asynchronous: bool = True,
    ) -> list[TopicPartition] | None:  # fmt: skip
        groups, name = self.cluster.groups, self.conf["group.id"]
        if name not in groups:
            groups[name] = Group(self.cluster)
        group, member, places = groups[name], self._member, offsets or []
        if asynchronous:
            self.send(self.any_node(), OTHER, group.commit, member, places)
            return None
        if error := self.ask(self.any_node, lambda _: group.commit(member, places), -1):
            raise failure(error)
        return places

    @serial
    def consumer_group_metadata(self) -> tuple[Member, int]:
        assert self._member is not None
        return self._member, self._member.epoch

    @serial
    def position(self, places: list[TopicPartition]) -> list[TopicPartition]:
        return _at(places, {(p.topic, p.number): at for p, at in self._returned.items()})

    @serial
    def committed(self, places: list[TopicPartition], timeout: float = -1) -> list[TopicPartition]:
        group, end_s = self.cluster.groups[self.conf["group.id"]], deadline(timeout)
        while (found := self.ask(self.any_node, lambda _: group.stable(), timeout)) is None:
            if kernel.sim.now > end_s:
                raise failure(KafkaError._TIMED_OUT)
            kernel.sim.sleep(0.1)
        return [
            TopicPartition(p.topic, p.partition, p.offset, text)
            if (text := group.metadata.get((p.topic, p.partition)))
            else p
            for p in _at(places, found)
        ]

    def close(self) -> None:
        with self.lock:
            if self.closed:
                return
            if self._member is not None:
                self._member.leave()
            for partition in tuple(self._positions):
                self._remove(partition)
            for fetcher in self._fetchers.values():
                fetcher.reset()
            self.die()


def _at(places: list[TopicPartition], known: Mapping[tuple[str, int], int]) -> list[TopicPartition]:
    keys = [(place.topic, place.partition) for place in places]
    return [TopicPartition(*key, known.get(key, OFFSET_INVALID)) for key in keys]
