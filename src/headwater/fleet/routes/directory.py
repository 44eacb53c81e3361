"""A client's access to the routes topic, and the notes in the log from which that is derived.

An agent's labels are a Route of their own (`LABELS`), so that every release can read the topic.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import cache, partial
from typing import NamedTuple

from confluent_kafka import Message

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.threads import together
from headwater.config import Config
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import AuthenticationFailed, HeadwaterError, Unavailable
from headwater.fleet.clients import FleetProducer, partition_for, partitions_of
from headwater.fleet.records import Command, FailureEvent, Route, RouteStatus
from headwater.fleet.routes.derivation import (
    DERIVED_HEADERS,
    labels_record,
    set_aside_record,
    status_note,
)
from headwater.fleet.routes.derivation import route_without_node as route_without_node
from headwater.fleet.routes.table import LABELS, NO_LABELS, SET_ASIDE, RecordedLabels, RouteTable
from headwater.kafka import clients
from headwater.kafka.consume.overlap import across_partitions
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.consume.transaction_outcomes import header_pairs
from headwater.kafka.errors import UnprovenDelivery
from headwater.kafka.offsets import offset_of
from headwater.kafka.produce.delivery import DeliveryReport
from headwater.kafka.topics.setup import connect_fleet, connect_topics
from headwater.log.chain import partition_of
from headwater.log.fold import Head
from headwater.log.lifecycle.causes import PERSON
from headwater.log.lifecycle.entry import LIFE_HEADER, LifeNote, encode_life
from headwater.log.records import RecordType, encode_outside

_TOPIC = "routes"
_STALE_S = 3600.0
"""A copy that is older is read from the beginning: brokers remove tombstones after a day."""
_IDENTITY_S = 5.0
_RECENT = 1000
"""A call about one agent reads so many records of a partition. The log has what older ones say."""
_LINGER_MS = 100
"""Until the caller has handed over all of its records, and waits for them."""

_Write = tuple[Callable[[], DeliveryReport], bytes | None]
"""What sends a record, and the life note in its header."""


@dataclass(frozen=True, slots=True)
class _NoteRecord:
    value: bytes

    def encode(self) -> bytes:
        return self.value


@dataclass(frozen=True, slots=True)
class NoteWriter:
    """Appends life notes to ``events``, which has so many ``partitions``, for one process."""

    partitions: int
    node_id: str
    incarnation: bytes = bytes(16)

    def send(self, sender: FleetProducer, agent_id: str, note: LifeNote) -> DeliveryReport:
        """Send a note without waiting."""
        return self.send_header(sender, agent_id, (LIFE_HEADER, encode_life(note)), note.at)

    def send_header(
        self, sender: FleetProducer, agent_id: str, header: tuple[str, bytes], at: int
    ) -> DeliveryReport:
        """Send an empty BARRIER of the time ``at`` with a header, without waiting."""
        value = encode_outside(
            agent_id, RecordType.BARRIER, b"",
            node_id=self.node_id, incarnation=self.incarnation, created_at=at,
        )  # fmt: skip
        return sender.send(
            "events", agent_id, _NoteRecord(value), headers=[header],
            partition=partition_of(agent_id.encode(), self.partitions),
        )  # fmt: skip


class RecentRoute(NamedTuple):
    """An agent's route by the newest records; ``is_certain`` if none before them is unread."""

    route: Route | None
    is_certain: bool = True

    def holds_for(self, head: Head) -> bool:
        """Whether no unread route can outrank it."""
        return self.is_certain or (self.route is not None and self.route.epoch >= head.epoch)


class RoutesTopic:
    """Which topic of this name exists, as of some seconds ago. Thread-safe."""

    def __init__(self, readers: ReaderPool) -> None:
        self._readers = readers
        self._known: tuple[str | None, float] = None, -math.inf
        self._failure: tuple[str, float] = "", -math.inf
        self._asking = SafeLock()

    def identity(self) -> str | None:
        """Its id; None if there is none now. Concurrent callers share a request, and its error."""
        called_s = suspended_clock()
        with self._asking:
            found, asked_s = self._known
            if asked_s > called_s - (0.0 if found is None else _IDENTITY_S):
                return found
            problem, failed_s = self._failure
            if failed_s > called_s:
                raise Unavailable(problem)
            now_s = suspended_clock()
            try:
                self._known = (found := self._readers.guard.topic_id(_TOPIC)), now_s
            except Unavailable as error:
                self._failure = str(error), suspended_clock()
                raise
            return found

    def doubt(self) -> None:
        """Ask again at the next call."""
        self._known = None, -math.inf


class RoutesCursor:
    """A position in one partition of ``routes``. For one thread at a time."""

    def __init__(self, topic: RoutesTopic, readers: ReaderPool, partition: int) -> None:
        self._topic = topic
        self._readers = readers
        self._partition = partition
        self._identity = topic.identity()
        self._position = 0
        self._read_s = suspended_clock()
        self.has_skipped = False
        self.is_doubted = False
        """Whether the last read has shown that it is void."""

    def is_void(self) -> bool:
        """Whether to begin again with a new cursor: what this one has read may no longer hold."""
        is_old = suspended_clock() - self._read_s > _STALE_S
        return is_old or self._identity != self._topic.identity()

    def read(self, on_skip: Callable[[], None] | None = None) -> Iterator[Message]:
        """The records up to the end. It may be void afterwards. With ``on_skip``, it reads only the
        newest ones, and first calls that if there are more.
        """
        if self._identity is None:
            return
        began_s, topic = suspended_clock(), self._readers.topic(_TOPIC)
        try:
            first, end = topic.range(self._partition)
            if end < self._position:
                raise Unavailable(f"the leader of {topic.name} lacks records; try again")
            start = max(first, self._position)
            if on_skip is not None and end - start > _RECENT:
                on_skip()
                self.has_skipped, start = True, end - _RECENT
            for message in topic.scan(self._partition, start, end):
                yield message
                self._position = offset_of(message) + 1
        except HeadwaterError:
            self._topic.doubt()
            if not self.is_void():
                raise
            self.is_doubted = True
        else:
            self._position, self._read_s = end, began_s


@dataclass(slots=True)
class _PartitionCopy:
    routes: RouteTable = field(default_factory=lambda: RouteTable(with_labels=True))
    cursor: RoutesCursor | None = None
    read_s: float = -math.inf
    lock: SafeLock = field(default_factory=SafeLock)
    has_gap: bool = False
    """Whether ``routes`` lacks older records."""
    keeps_all: bool = False
    """Once a call has needed all records, none is skipped any more."""

    def skip(self) -> None:
        self.has_gap, self.read_s, self.routes = True, -math.inf, RouteTable(with_labels=True)


class AgentDirectory:
    """Routes and labels. Each call reads what was written since the last one. An act is noted in
    the log first. Thread-safe.
    """

    def __init__(self, config: Config, readers: ReaderPool, partitions: int = 0) -> None:
        self._config = config
        self._readers = readers
        self._partitions = partitions
        self._copies = [_PartitionCopy() for _ in range(partitions_of(_TOPIC))]
        self._topic = RoutesTopic(readers)
        self._sender: FleetProducer | None = None
        self._check_clock: Callable[[], object] = lambda: None
        """That of the sender, once there is one."""
        self._warm: set[tuple[str, str | None]] = set()
        self._lock = SafeLock()

    def open(self) -> None:
        """Connect the producer, and look its topics up. Errors are left to the calls."""
        with suppress(HeadwaterError):
            connect = partial(self._sender_for, "events", None)
            sender, identity = together(connect, self._topic.identity)
            if identity is not None:
                together(partial(self._sender_for, _TOPIC, identity), sender.clock.connect)

    def recent_route(self, agent_id: str, max_age_s: float = 0.0) -> RecentRoute:
        """:meth:`route` at a cost that does not grow with the fleet."""
        copy = self._read(partition_for(_TOPIC, agent_id), max_age_s, needs_all=False)
        with copy.lock:
            return RecentRoute(copy.routes.get(agent_id), not copy.has_gap)

    def recent_labels(self, agent_id: str) -> RecordedLabels | None:
        """:meth:`labels` by the newest records; None if they do not tell."""
        copy = self._read(partition_for(_TOPIC, LABELS + agent_id), needs_all=False)
        with copy.lock:
            return copy.routes.labels.get(agent_id, None if copy.has_gap else NO_LABELS)

    def possible_keys(self, agent_id: str) -> list[str]:
        """The keys of an agent's three records, unless a record is known not to exist."""
        keys = LABELS + agent_id, SET_ASIDE + agent_id, agent_id
        numbers = sorted({partition_for(_TOPIC, key) for key in keys})
        self._has_topic()  # or the reads would wait for it in turn
        reads = (partial(self._read, each, needs_all=False) for each in numbers)
        copies = across_partitions(self._readers.is_distant, *reads)
        found = []
        for key in keys:
            with (copy := copies[numbers.index(partition_for(_TOPIC, key))]).lock:
                if copy.has_gap or copy.routes.has_record(key):
                    found.append(key)
        return found

    def route(self, agent_id: str, max_age_s: float = 0.0) -> Route | None:
        """An agent's route, as of ``max_age_s`` ago or later."""
        copy = self._read(partition_for(_TOPIC, agent_id), max_age_s)
        with copy.lock:
            return copy.routes.get(agent_id)

    def routes(self, agent_ids: Iterable[str]) -> list[Route | None]:
        """:meth:`route` for several agents, with one read of each partition."""
        read, found = cache(self._read), list[Route | None]()
        for agent_id in agent_ids:
            with (copy := read(partition_for(_TOPIC, agent_id))).lock:
                found.append(copy.routes.get(agent_id))
        return found

    def labels(self, agent_id: str, max_age_s: float = 0.0) -> RecordedLabels:
        """An agent's labels, if the topic still has them."""
        copy = self._read(partition_for(_TOPIC, LABELS + agent_id), max_age_s)
        with copy.lock:
            return copy.routes.labels.get(agent_id, NO_LABELS)

    def records_of(self, agent_ids: Iterable[str]) -> list[tuple[Route | None, bool, bool]]:
        """:meth:`routes`, each with whether the agent has labels, and a message set aside."""
        read, found = cache(self._read), []
        for name in agent_ids:
            with (copy := read(partition_for(_TOPIC, name))).lock:
                route = copy.routes.get(name)
            with (copy := read(partition_for(_TOPIC, LABELS + name))).lock:
                has_labels = name in copy.routes.labels
            with (copy := read(partition_for(_TOPIC, SET_ASIDE + name))).lock:
                found.append((route, has_labels, name in copy.routes.set_aside))
        return found

    def recorded(self) -> tuple[dict[str, Route], dict[str, RecordedLabels]]:
        """All routes and all labels that the topic has, by agent."""
        routes, labels = dict[str, Route](), dict[str, RecordedLabels]()
        for copy in map(self._read, range(len(self._copies))):
            with copy.lock:
                routes |= {route.agent_id: route for route in copy.routes.all()}
                labels |= copy.routes.labels
        return routes, labels

    def set_aside(self) -> list[str]:
        """The agents that are listed for a message that is set aside, sorted."""
        found: list[str] = []
        for copy in map(self._read, range(len(self._copies))):
            with copy.lock:
                found += copy.routes.set_aside
        return sorted(found)

    def mark_set_aside(self, agent_id: str, kind: str) -> None:
        """List an agent for a message that is set aside."""
        self.write(agent_id, {SET_ASIDE + agent_id: set_aside_record(agent_id, kind)})

    def unmark_set_aside(self, agent_id: str) -> None:
        """Undo :meth:`mark_set_aside`."""
        copy = self._read(partition_for(_TOPIC, key := SET_ASIDE + agent_id))
        with copy.lock:
            is_marked = agent_id in copy.routes.set_aside
        if is_marked:
            self.write(agent_id, {key: None})

    def set_labels(self, agent_id: str, labels: Mapping[str, str]) -> None:
        """Replace an agent's labels. It always writes a note: the topic may lack the labels that
        the log has, or have outdated ones.
        """
        record = labels_record(agent_id, labels)
        note = LifeNote(at=record.updated_at if record else wall_ms(), labels=dict(labels))
        records = {} if self._has_labels(agent_id, labels) else {LABELS + agent_id: record}
        self.write(agent_id, records, note)

    def derive_labels(self, agent_id: str, labels: Mapping[str, str]) -> None:
        """Repeat the labels that the log has."""
        if not self._has_labels(agent_id, labels):
            self.write(agent_id, {LABELS + agent_id: labels_record(agent_id, labels)})

    def _has_labels(self, agent_id: str, labels: Mapping[str, str]) -> bool:
        known = self.recent_labels(agent_id)
        return known is not None and known.labels == labels

    def set_status(
        self, agent_id: str, kind: str, status: RouteStatus, epoch: int, reason: str = ""
    ) -> None:
        """Say whether an agent should run, by a route without a node. ``reason`` is a person's."""
        cause = PERSON if reason or status is RouteStatus.STOPPED else None
        self.set_route(route_without_node(agent_id, kind, status, epoch, reason, cause))

    def set_route(self, route: Route) -> None:
        """:meth:`set_status` for any route."""
        self.write(route.agent_id, {route.agent_id: route}, status_note(route))

    def forget(self, *agent_ids: str) -> None:
        """Remove the routes of deleted agents."""
        routes = list(filter(None, self.routes(agent_ids)))
        try:
            if routes:
                self.derive(dict.fromkeys(each.agent_id for each in routes))
        except AuthenticationFailed:
            # Rights that predate start() suffice to delete: no node claims a deleted agent.
            if not all(each.node_id for each in routes):
                raise

    def write(
        self, agent_id: str, records: Mapping[str, Route | None], *notes: LifeNote
    ) -> dict[int, int]:
        """Write notes, and then the records of ``routes`` that repeat them. Without notes, the
        records are derived from what the log has already. Returns, by partition of ``routes``, the
        offset after the last record that was reported with one.
        """
        if records and not self._has_topic():
            connect_fleet(self._config)
        if notes:
            self.note_all([(agent_id, each) for each in notes])
        if records:
            sender = self._sender_for(_TOPIC, self._topic.identity())
            # A tombstone with a later time than its note would look like an act of its own.
            at = max((note.at for note in notes), default=0)
            send = partial(sender.send, _TOPIC, headers=None if notes else DERIVED_HEADERS)
            sends = [
                partial(send, key, each, at=0 if each else at) for key, each in records.items()
            ]
            try:
                return self._store(sender, _TOPIC, [(each, None) for each in sends])
            except HeadwaterError:
                self._topic.doubt()
                raise
        return {}

    def note_all(self, notes: Sequence[tuple[str, LifeNote]]) -> Sequence[object]:
        """Write notes, each for the agent with that id, and return them."""
        sender = self._sender_for("events", None)
        self._check_clock()
        self._partitions = self._partitions or connect_topics(self._config)
        send = partial(NoteWriter(self._partitions, self._config.node_id).send, sender)
        writes = [(partial(send, name, note), encode_life(note)) for name, note in notes]
        self._store(sender, "events", writes)
        crash_point("life.after_note")
        return notes

    def derive(self, records: Mapping[str, Route | None]) -> dict[int, int]:
        """:meth:`write` without notes, for any agents."""
        return self.write("", records)

    def command(self, command: Command) -> None:
        """Send a command to a node, and wait until it is stored."""
        sender = self._sender_for("commands", None)
        self._check_clock()
        send = partial(sender.send, "commands", command.node_id, command)
        self._store(sender, "commands", [(send, None)])

    def publish_failures(self, failures: Sequence[FailureEvent]) -> None:
        """Write failures, or their ends, to the recovery topic, and wait until they are stored."""
        sender = self._sender_for("recovery", None)
        send = partial(sender.send, "recovery")
        sends = (partial(send, each.failure_id, each, by=each.component) for each in failures)
        self._store(sender, "recovery", [(each, None) for each in sends])

    def close(self) -> None:
        """Close the producer."""
        if self._sender is not None:
            self._sender.disconnect()

    def _store(self, sender: FleetProducer, topic: str, writes: Sequence[_Write]) -> dict[int, int]:
        """Send records, and wait until they are stored. One that is reported without an offset is
        looked up, and sent again only if its key has had no record since: that may be newer.
        """
        reports = [send() for send, _ in writes]
        with suppress(UnprovenDelivery):
            sender.settle(*reports)
            return _ends(reports)
        for (send, note), sent in zip(writes, reports, strict=True):
            try:
                sender.settle(sent)
            except UnprovenDelivery:
                assert sent.message is not None
                if not (found := self._records_since(topic, sent.message)):
                    sender.settle(send())
                elif not any(_is_copy(each, sent.message, note) for each in found):
                    raise
        return _ends(reports)

    def _records_since(self, name: str, sent: Message) -> list[Message]:
        """The records of its key from its time on, also those behind an open transaction."""
        partition = sent.partition() or 0
        with closing(ReaderPool(self._config, clients.UNDECIDED)) as readers:
            topic = readers.topic(name)
            start = topic.first_after(partition, max(sent.timestamp()[1], 1) - 1)
            later = () if start is None else topic.scan(partition, start)
            return [each for each in later if each.key() == sent.key()]

    def _sender_for(self, topic: str, identity: str | None) -> FleetProducer:
        with self._lock:
            if self._sender is None:
                sender = FleetProducer(self._config, linger_ms=_LINGER_MS)
                self._check_clock, self._sender = sender.clock.check, sender
            if (topic, identity) not in self._warm:
                self._sender.warm(topic)
                self._warm.add((topic, identity))
            return self._sender

    def _has_topic(self) -> bool:
        return self._topic.identity() is not None

    def _read(
        self, partition: int, max_age_s: float = 0.0, *, needs_all: bool = True
    ) -> _PartitionCopy:
        copy, since_s = self._copies[partition], suspended_clock() - max_age_s
        with copy.lock:
            now_s = suspended_clock()
            if needs_all and copy.has_gap and not copy.keeps_all:
                copy.cursor, copy.read_s = None, -math.inf
            copy.keeps_all |= needs_all
            # Callers that waited for the lock share a read that began after their calls.
            while copy.read_s <= since_s:
                if copy.cursor is None or copy.cursor.is_void():
                    copy.routes = RouteTable(with_labels=True)
                    copy.cursor = RoutesCursor(self._topic, self._readers, partition)
                for message in copy.cursor.read(None if copy.keeps_all else copy.skip):
                    copy.routes.take_message(message)
                if not copy.cursor.is_doubted:
                    copy.read_s, copy.has_gap = now_s, copy.cursor.has_skipped
                    break
        return copy


def _ends(reports: Sequence[DeliveryReport]) -> dict[int, int]:
    stored = ((r.message, r.offset) for r in reports if r.message is not None and r.offset >= 0)
    return dict(sorted((message.partition() or 0, offset + 1) for message, offset in stored))


def _is_copy(found: Message, sent: Message, note: bytes | None) -> bool:
    """A delivery report has no headers, so the life ``note`` is given."""
    is_equal = (found.timestamp(), found.value()) == (sent.timestamp(), sent.value())
    return is_equal and dict(header_pairs(found)).get(LIFE_HEADER) == note
