"""What a session needs of Kafka, in memory. Records are encoded, admitted and folded as usual."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import Any, NoReturn

from msgspec import structs

from headwater.agent.claim import Claimer, same_session
from headwater.agent.context import Context
from headwater.agent.inboxes import limits_for, new_message
from headwater.agent.operations import OperationRecorder
from headwater.agent.pending import Pending
from headwater.agent.session import Session
from headwater.agent.steps import DeletedBySession
from headwater.config import Config
from headwater.errors import AgentExists, AgentNotFound, ConfigError
from headwater.kafka.guard import TopicGuard
from headwater.life.children import ParentVersion
from headwater.life.delivering import Deliveries, FirstStart
from headwater.life.lives import AgentLives
from headwater.log.fold import Admission, Agent, Head, apply_all, fold, new_agent
from headwater.log.inboxes import (
    InboxChange,
    InboxLimits,
    InboxReceipt,
    Letter,
    has_key,
    messages_of,
    run_requests,
    wake_of,
)
from headwater.log.large import joined
from headwater.log.records import READERS, Kind, StateChange, encode_outside, parse
from headwater.log.steps import FAILURE_HEADER, StepFailure, encode_step
from headwater.log.timeline import Activity, Timeline
from headwater.recovery import Recovered
from headwater.state.belongings import belongings_of
from headwater.state.inbox import InboxCursor, StoredMessage, WakeRequest
from headwater.state.life import StartRecord, parent_of, start_of
from headwater.state.model import Document
from headwater.state.patch import Op
from headwater.state.runtime import runtime_of
from headwater.state.types import Types
from headwater.state.values import copy_value
from headwater.testing.limits import MemoryPermits


class Crash(BaseException):
    """The process has died. Not an Exception, so that an agent's handlers do not run."""


class MemoryCluster:
    """What survives a crash: the log, the inboxes and the time. Stands in for ``Recovery``."""

    is_open = True

    def __init__(self, config: Config, types: Types, now_ms: int) -> None:
        self.config = config
        self.types = types
        self.now_ms = now_ms
        self.formats = self.follower = self.transactions = self.undecided = self
        self.guard = TopicGuard(config, {})
        self.skips = ()
        self.labels: dict[str, dict[str, str]] = {}
        """Those of ``set_labels``, which replace the labels of the start."""
        self.state_versions: dict[str, int | None] = {}
        self.agents: dict[str, Agent] = {}
        self.inboxes: dict[str, Agent] = {}
        self.sent: dict[str, list[Any]] = {}
        """By topic, the records of committed transactions."""
        self.lock = threading.RLock()
        self.records: list[_Record] = []
        self.permits = MemoryPermits(self)
        self.inbox_changes: dict[tuple[str, int], list[Op]] = {}
        """The changes of inboxes, by their agent and the offset of the next record."""

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise ConfigError("a Harness keeps no past: test this with the fixture headwater_kafka")

    def require(self) -> None:
        """No process is of an older format."""

    def partition_of(self, agent_id: str) -> int:
        """There is one partition."""
        return 0

    def doubt_leaders(self) -> None:
        """There are none."""

    def append(self, key: bytes, value: bytes, headers: Any = None) -> int:
        """Add a record, and return its offset."""
        with self.lock:
            offset = len(self.records)
            self.records.append(_Record(offset, key, value, dict(headers or ())))
            if key != READERS.encode():
                change = parse(key, value)
                agent = self.agents.setdefault(change.agent_id, new_agent(change.agent_id))
                fold(agent, self.joined(agent.head, change, offset))
        return offset

    def note_failure(self, agent_id: str, failure: StepFailure, now_ms: int) -> None:
        """As a node does after a failed step."""
        writer: dict[str, Any] = {"node_id": MemoryProcess.node_id, "incarnation": bytes(16)}
        value = encode_outside(agent_id, Kind.BARRIER, b"", created_at=now_ms, **writer)
        self.append(agent_id.encode(), value, [(FAILURE_HEADER, encode_step(failure))])

    def timeline(self, agent_id: str) -> list[Activity]:
        """As ``TimelineReader.read``."""
        key, timeline = agent_id.encode(), Timeline(agent := new_agent(agent_id))
        with self.lock:
            for record in self.records:
                if record.key() == key:
                    change = self.joined(agent.head, parse(key, record.value()), record.at)
                    if fold(agent, change) is Admission.ADMITTED:
                        timeline.take_record(change, record.named, agent)
                    elif change.kind == "BARRIER":
                        timeline.take_barrier(change, record.named)
                timeline.take_messages(self.inbox_changes.get((agent_id, record.at + 1), ()))
        return timeline.activities()

    def joined(self, head: Head, change: StateChange, offset: int) -> StateChange:
        """An event with its whole patch."""
        return joined(head, change, offset, self._read)

    def _read(self, agent_id: str, offsets: Sequence[int]) -> dict[int, bytes]:
        return {offset: self.records[offset].value() for offset in offsets}

    def subscribe(
        self, partition: int, key: bytes, start: int, *_: object, **__: object
    ) -> _MemorySubscription:
        """As ``Follower.subscribe``."""
        return _MemorySubscription(self.records, key, start)

    def check(self) -> None:
        """The follower never fails."""

    def topic(self, name: str) -> MemoryCluster:
        """Stands in for the topic ``events``, too."""
        return self

    def batches(self, partition: int, start: int, until: int) -> list[list[_Record]]:
        """As ``Topic.batches``."""
        return [self.records[start:until]]

    def counted(self, partition: int, records: list[_Record]) -> list[_Record]:
        """No transaction is aborted."""
        return records

    def look(self, agent_id: str, *, until: int | None = None) -> Recovered:
        """A copy of an agent, which may not exist."""
        with self.lock:
            agent = self.agents.get(agent_id) or new_agent(agent_id)
            return Recovered(
                agent=replace(agent, document=copy_value(agent.document)), types=self.types,
                partition=0, next_offset=len(self.records), records=0, size_bytes=0, snapshots=0,
                tail_records=0, seconds=0.0,
            )  # fmt: skip

    def existing(self, agent_id: str) -> Agent:
        """An agent itself, for reading. Raises :class:`AgentNotFound`."""
        agent = self.agents.get(agent_id)
        if agent is None or not agent.head.exists:
            raise AgentNotFound(f"agent {agent_id!r} was not started, or was deleted")
        return agent

    def messages(self, agent_id: str) -> list[StoredMessage]:
        """What an inbox holds."""
        with self.lock:
            return messages_of(self.inboxes[agent_id].document) if agent_id in self.inboxes else []


class MemoryProcess:
    """What a crash loses. Stands in for lease, claims and publisher.

    ``dies_at`` is asked before and after each write, with a description of that point.
    """

    node_id, incarnation, lease_ms = "harness", bytes(16), 3000

    def __init__(
        self, cluster: MemoryCluster, dies_at: Callable[[str], bool] = lambda _: False
    ) -> None:
        self.cluster = cluster
        self.is_dead = False
        self._dies_at = dies_at
        self.lives = _MemoryLives(self)
        self.deliveries = _MemoryDeliveries(self)
        process: Any = self
        recovery: Any = cluster
        self.context = Context(
            config=cluster.config,
            recovery=recovery,
            replica=recovery,
            directory=recovery,
            lease=process,
            publisher=process,
            claims=process,
            claimer=Claimer(recovery, process, process),
            operations=OperationRecorder(cluster.config, self.incarnation, process),
            inboxes=_MemoryInboxes(self),
            permits=cluster.permits,
            lives=self.lives,
            delete=self._delete,
        )

    def reach(self, point: str) -> None:
        """Raise :class:`Crash` if the process dies here, or has died."""
        with self.cluster.lock:
            self.is_dead = self.is_dead or self._dies_at(point)
        if self.is_dead:
            raise Crash(point)

    def open(self, agent_id: str) -> Session:
        """Claim an agent, which fences its owner."""
        found = self.cluster.look(agent_id)
        who = same_session(found)
        claim = self.context.claimer.attempt(who, found.head.epoch + 1, [])
        session = _MemorySession(self.context, who, claim)
        session._now_ms = lambda: self.cluster.now_ms
        return session

    def _delete(self, session: Session, erase: bool, path: Collection[str] = ()) -> None:
        path = {*path, session.agent_id}
        for each in belongings_of(session.agent_id, session._document, kept=erase):
            found = self.cluster.look(each.agent_id)
            if (
                each.agent_id not in path
                and found.head.exists
                and each.includes(found.agent.document)
            ):
                owned = self.open(each.agent_id)
                owned._in_turn(self._delete, owned, erase, path)
        self.lives.report(session.agent_id, session._document, "it was deleted")
        session._write_deletion(erase)
        self.cluster.labels.pop(session.agent_id, None)
        session._block(DeletedBySession(session.agent_id))

    def start(self) -> int:
        """The generation of the lease."""
        if self.is_dead:
            raise Crash
        return 1

    def holds(self, generation: int) -> bool:
        """Whether the lease holds."""
        return generation == 1 and not self.is_dead

    def send_claim(self, partition: int, key: bytes, value: bytes) -> int:
        """Write a claim."""
        return self.cluster.append(key, value)

    def send(
        self,
        partition: int,
        key: bytes,
        value: bytes,
        delivered: Any,
        block: bool = True,
        headers: Any = None,
    ) -> None:
        """Write a record, and report its delivery at once."""
        cluster, agent_id = self.cluster, key.decode()
        if agent_id == READERS:  # a barrier belongs to a read
            self.start()
            offset = cluster.append(key, value)
        else:
            version = (cluster.agents.get(agent_id) or new_agent(agent_id)).head.version
            what = f"agent {agent_id!r} writes what follows its version {version}"
            self.reach(f"before {what}")
            offset = cluster.append(key, value, headers)
            self.reach(f"after {what}")
        delivered(None, cluster.records[offset])

    def wait(self, done: Callable[[], bool], timeout_s: float) -> bool:
        """Nothing is ever in flight."""
        return done()

    async def wait_async(self, pending: Pending, timeout_s: float) -> None:
        """Nothing is ever in flight."""

    def __contains__(self, nonce: object) -> bool:
        return False  # no claim has to be released: the next one does not wait

    def _ignore(self, *_: object, **__: object) -> None:
        pass

    add = discard = give_up = audit = record_operation = doubt_leaders = check_rights = _ignore


@dataclass(frozen=True, slots=True)
class _Record:
    """Stands in for Kafka's ``Message``."""

    at: int
    key_bytes: bytes
    value_bytes: bytes
    named: dict[str, bytes]
    """Its headers, for timelines only."""

    def offset(self) -> int:
        return self.at

    def key(self) -> bytes:
        return self.key_bytes

    def value(self) -> bytes:
        return self.value_bytes

    def headers(self) -> None:
        return None


@dataclass(slots=True)
class _MemorySubscription:
    """Stands in for ``Subscription``. Every record is buffered."""

    records: list[_Record]
    key: bytes
    next_offset: int
    buffered_since: int = 0

    @property
    def position(self) -> int:
        return len(self.records)

    def peek(self) -> _Record | None:
        while self.next_offset < self.position:
            if (record := self.records[self.next_offset]).key() == self.key:
                return record
            self.next_offset += 1
        return None

    def parse(self, record: _Record, skips: Collection[bytes]) -> StateChange:
        return parse(record.key(), record.value(), skips)

    def close(self) -> None:
        """It holds nothing."""


class _MemorySession(Session):
    def _see_admitted(self, pending: Pending) -> None:
        """A record is folded before it is acknowledged."""


class _MemoryLives(AgentLives):
    def __init__(self, process: MemoryProcess) -> None:
        super().__init__(lambda: process.context)
        self._process = process
        self.state_versions = process.cluster.state_versions

    def mark_set_aside(self, agent_id: str, document: Document) -> None:
        """There are no alerts."""

    def _claim(self, found: Recovered) -> Session:
        return self._process.open(found.agent_id)

    def _resume(self, session: Session) -> None:
        """The harness sees that the outcome is gone."""

    def has_version(self, agent_id: str, version: int) -> bool:
        """No process stalls."""
        return True

    def start(
        self,
        agent_id: str,
        start: StartRecord,
        task: Any,
        version: int | None = None,
        former: Collection[str] = (),
        *,
        parent_version: ParentVersion | None = None,
        send: Callable[[Document], None] | None = None,
    ) -> bool:
        process, cluster = self._process, self._process.cluster
        process.reach(f"before agent {agent_id!r} is started")
        found = cluster.look(agent_id)
        first = start_of(found.agent.document)
        if found.head.exists and start.parent not in (None, parent_of(found.agent.document)):
            raise AgentExists(f"agent {agent_id!r} exists already; give the child another id")
        if first is not None and first.kind not in (start.kind, *former):
            raise AgentExists(f"agent {agent_id!r} is of kind {first.kind!r}, not {start.kind!r}")
        if first is None:
            spawned = parent_version(found) if parent_version else None
            self._write_start(MemoryProcess(cluster).open(agent_id), start, task, version, spawned)
            if found.head.deleted:
                cluster.inboxes.pop(agent_id, None)
        process.reach(f"after agent {agent_id!r} is started")
        if send is not None:
            send(cluster.agents[agent_id].document)
        return first is None


class _MemoryDeliveries(Deliveries):
    """Leaves the reopening to the Harness, as a sender that dies leaves it to the compactor."""

    def __init__(self, process: MemoryProcess) -> None:
        super().__init__(lambda: process.context, process.lives)
        self._cluster = process.cluster

    def _now_ms(self) -> int:
        return self._cluster.now_ms

    def _deliver(self, agent_id: str, first: FirstStart, letters: Sequence[Letter]) -> InboxReceipt:
        return self._start_and_store(agent_id, first, letters)


class _MemoryInboxes:
    """Implements ``InboxStore``."""

    def __init__(self, process: MemoryProcess) -> None:
        self._process = process
        self._cluster = process.cluster

    def open(self, agent_id: str, offset: int, notify: object) -> _MemoryFeed:
        return _MemoryFeed(self._cluster, agent_id)

    def send(
        self,
        agent_id: str,
        payload: Any,
        *,
        topic: str = "",
        key: str | None = None,
        sender: str = "",
        unlimited: bool = False,
        life: int | None = None,
    ) -> int:
        cluster = self._cluster
        message = new_message(cluster.types, payload, topic, key, sender, cluster.now_ms)
        limits = None if unlimited else limits_for(cluster.config, agent_id, message)
        return self._add(agent_id, message, limits)

    def deliver(
        self, agent_id: str, letters: Sequence[Letter], limits: InboxLimits, life: int | None
    ) -> InboxReceipt:
        return self._add_all(agent_id, letters, limits, asks_run=True)

    def run_requests(self, agent_id: str, until: int) -> Sequence[StoredMessage]:
        inbox = self._cluster.inboxes.get(agent_id)
        return () if inbox is None else run_requests(inbox.document)

    def has_key(self, agent_id: str, key: str) -> bool:
        inbox = self._cluster.inboxes.get(agent_id)
        return inbox is not None and has_key(inbox.document, key)

    def renew(self, deleted: Head) -> None:
        self._cluster.inboxes.pop(deleted.agent_id, None)

    def request(self, agent_id: str, request: StoredMessage) -> None:
        self._add(agent_id, request, None)

    def _add(self, agent_id: str, message: StoredMessage, limits: InboxLimits | None) -> int:
        receipt = self._add_all(agent_id, [(message, None)], limits, asks_run=False)
        if receipt.full is not None:
            raise receipt.full
        return receipt.ids[0]

    def _add_all(
        self,
        agent_id: str,
        letters: Sequence[Letter],
        limits: InboxLimits | None,
        *,
        asks_run: bool,
    ) -> InboxReceipt:
        cluster = self._cluster
        self._process.reach(f"before a message is sent to agent {agent_id!r}")
        with cluster.lock:
            agent = cluster.existing(agent_id)
            inbox = cluster.inboxes.setdefault(agent_id, new_agent(agent_id))
            change = InboxChange(agent_id, inbox, InboxCursor.of(runtime_of(agent.document)))
            receipt = change.add_all(letters, limits, asks_run=asks_run)
            apply_all(inbox, [ops := change.ops(agent.head.version)])
            cluster.inbox_changes.setdefault((agent_id, len(cluster.records)), []).extend(ops)
            inbox.head = structs.replace(inbox.head, version=inbox.head.version + 1)
        self._process.reach(f"after a message is sent to agent {agent_id!r}")
        return receipt

    def delete(self, agent_id: str, version: int, *, erase: bool = False) -> None:
        self._cluster.inboxes.pop(agent_id, None)


@dataclass(frozen=True, slots=True)
class _MemoryFeed:
    """Implements ``InboxFeed``."""

    cluster: MemoryCluster
    agent_id: str

    def messages(self) -> Sequence[StoredMessage]:
        return self.cluster.messages(self.agent_id)

    def is_ready(self) -> bool:
        return True

    def version(self) -> int | None:
        return None  # no agent sleeps here

    def wake_request(self) -> WakeRequest:
        inbox = self.cluster.inboxes.get(self.agent_id)
        return WakeRequest() if inbox is None else wake_of(inbox.document)

    def sync(self) -> None:
        """Every message has arrived."""

    arrived, close = messages, sync
