"""The topics of a Harness. Records are encoded, admitted and folded as on a cluster."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Any
from weakref import WeakSet

from headwater.concurrency.locks import SafeLock
from headwater.config import Config
from headwater.fleet.records import HOLDS, FailureEvent, Route
from headwater.fleet.routes.derivation import RecordedRoutes, agent_of
from headwater.fleet.routes.table import LABELS, RouteTable
from headwater.kafka.consume.follower import Notify
from headwater.log.fold import PATCHING, Admission, FoldedAgent, Head, fold, genesis, new_agent
from headwater.log.large_patches import joined
from headwater.log.lifecycle.entry import LIFE_HEADER, LIFE_KEY, LifeEntry, encode_life
from headwater.log.records import READERS, StateChange, parse
from headwater.log.snapshots.life_table import LifeTable
from headwater.recovery.state_stream.cursor import IndexCursor
from headwater.testing.limits import MemoryPermits


@dataclass(frozen=True, slots=True)
class MemoryRecord:
    """Stands in for Kafka's ``Message``. ``named`` has its headers."""

    at: int
    key_bytes: bytes
    value_bytes: bytes
    named: dict[str, bytes]
    time_ms: int

    def offset(self) -> int:
        """Its place in the log."""
        return self.at

    def timestamp(self) -> tuple[int, int]:
        """Kafka's number for a sender's time, and the cluster's time at the write."""
        return 1, self.time_ms

    def key(self) -> bytes:
        """Its agent's id."""
        return self.key_bytes

    def value(self) -> bytes:
        """An encoded StateChange."""
        return self.value_bytes

    def headers(self) -> list[tuple[str, bytes]]:
        """Names and values."""
        return list(self.named.items())


class MemoryCluster:
    """What survives a crash: one partition of ``events``, the routes, and the time. Thread-safe."""

    def __init__(self, config: Config, now_ms: int) -> None:
        self.config = config
        self.now_ms = self.began_ms = now_ms
        self.lock = SafeLock()
        self.records: list[MemoryRecord] = []
        self.times: list[int] = []
        """For each record, the value of ``now_ms`` when it was written."""
        self.agents: dict[str, FoldedAgent] = {}
        self._index = _LifeValues()
        self.lives = LifeTable(1, self._index, lambda key: self.head(key.decode()))
        self.routes, self.recorded = RouteTable(with_labels=True), RecordedRoutes()
        self.sent: dict[str, list[Any]] = {}
        """By topic, the records of committed transactions."""
        self.report_records: list[MemoryRecord] = []
        """The topic ``recovery``, which has only users' reports."""
        self.reports: dict[str, FailureEvent] = {}
        """The last of those records for each id."""
        self.state_groups: dict[str, IndexCursor] = {}
        """The progress of each group of ``hw.states``."""
        self.next_turn = count(1).__next__
        """Orders queued agents in place of the time, which stands still between steps."""
        self.turns: dict[tuple[str, int], int] = {}
        """Those of pending routes, by agent and epoch."""
        self.on_labels: Callable[[str], None] = lambda _: None
        self.permits = MemoryPermits(self)
        self.by_key: defaultdict[bytes, list[MemoryRecord]] = defaultdict(list)
        self._subscriptions: defaultdict[bytes, WeakSet[_MemorySubscription]] = defaultdict(WeakSet)

    def head(self, agent_id: str) -> Head:
        """The end of an agent's chain."""
        return self.agents[agent_id].head if agent_id in self.agents else genesis(agent_id)

    def first_offset(self, agent_id: str) -> int:
        """Orders agents by age."""
        return self.by_key[agent_id.encode()][0].at

    def append(self, key: bytes, value: bytes, headers: Any = None) -> int:
        """Add a record to ``events``, and return its offset."""
        with self.lock:
            record = MemoryRecord(len(self.records), key, value, dict(headers or ()), self.now_ms)
            if key != READERS.encode():
                self._fold(record)
            self.by_key[key].append(record)
            self.times.append(self.now_ms)
            self.records.append(record)
            notified = [each.notify for each in self._subscriptions.get(key, ())]
        for notify in filter(None, notified):
            notify()
        return record.at

    def _fold(self, record: MemoryRecord) -> None:
        change = parse(record.key(), record.value())
        agent = self.agents.setdefault(change.agent_id, new_agent(change.agent_id))
        before, change = agent.head, joined(agent.head, change, record.at, self.values)
        if fold(agent, change) is Admission.ADMITTED:
            patch = change.patch if change.kind in PATCHING else b""
            self.lives.take(before, agent.head, change, patch)
            if before.owned and not agent.head.owned:
                self.lives.changed.append(record.key())
        elif note := record.named.get(LIFE_HEADER):
            self.lives.take_note(before, change, note)

    def put_route(self, key: str, route: Route | None, *, is_derived: bool, at: int) -> None:
        """Add a record to ``routes``."""
        with self.lock:
            self.routes.take(key, route)
            if key.startswith(HOLDS):
                return
            self.recorded.take(key, route, is_derived=is_derived, at=at)
            self.lives.changed.append(agent_of(key).encode())
        if key.startswith(LABELS) and not is_derived:
            self.on_labels(agent_of(key))

    def put_report(self, report: FailureEvent) -> None:
        """Add a record to ``recovery``."""
        key, value, records = report.failure_id.encode(), report.encode(), self.report_records
        with self.lock:
            records.append(MemoryRecord(len(records), key, value, {}, self.now_ms))
            self.reports[report.failure_id] = FailureEvent.decode(value)

    def adopt(self, key: bytes, before: LifeEntry, after: LifeEntry, offset: int) -> None:
        """Take the reconciler's new life entry, unless a record has changed the old one."""
        with self.lock:
            if self.lives.get(key) == before:
                self._index.put(LIFE_KEY, key, encode_life(after))

    def changed(self) -> Iterator[str]:
        """The agents that got a route, were released or changed their lives since the last call."""
        while self.lives.changed:
            yield self.lives.changed.popleft().decode()

    def values(self, agent_id: str, offsets: Sequence[int]) -> dict[int, bytes]:
        """The values of records by offset."""
        return {offset: self.records[offset].value() for offset in offsets}

    def between(self, key: bytes, start: int, until: int) -> list[MemoryRecord]:
        """The records of a key, from one offset to before another."""
        own = self.by_key.get(key, [])
        first, end = (bisect_left(own, at, key=MemoryRecord.offset) for at in (start, until))
        return own[first:end]

    def subscribe(
        self, partition: int, key: bytes, start: int, notify: Notify | None = None, **_: object
    ) -> _MemorySubscription:
        """As ``EventFollower.subscribe``."""
        with self.lock:
            self._subscriptions[key].add(made := _MemorySubscription(self, key, start, notify))
        return made

    def position(self, partition: int) -> int:
        """As ``EventFollower.position``."""
        return len(self.records)

    def check(self) -> None:
        """As ``EventFollower.check``; this one never fails."""


class _LifeValues:
    """Implements `LifeIndex`."""

    older = None

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}

    def get(self, prefix: bytes, agent: bytes) -> bytes:
        return self._values.get(prefix + agent, b"")

    def peek(self, prefix: bytes, agents: Collection[bytes]) -> list[bytes]:
        return [self.get(prefix, agent) for agent in agents]

    def put(self, prefix: bytes, agent: bytes, value: bytes) -> None:
        self._values[prefix + agent] = value

    def load(self, agents: Collection[bytes]) -> None:
        """All of them are in memory."""


@dataclass(eq=False)
class _MemorySubscription:
    """Stands in for ``Subscription``. Every record is buffered."""

    cluster: MemoryCluster
    key: bytes
    next_offset: int
    notify: Notify | None
    buffered_since: int = 0

    @property
    def position(self) -> int:
        return len(self.cluster.records)

    def peek(self) -> MemoryRecord | None:
        later = self.cluster.between(self.key, self.next_offset, end := self.position)
        self.next_offset = later[0].at if later else end
        return later[0] if later else None

    def parse(self, record: MemoryRecord, skips: Collection[bytes]) -> StateChange:
        return parse(record.key(), record.value(), skips)

    def close(self) -> None:
        self.notify = None
