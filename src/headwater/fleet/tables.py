"""The fleet's topics as tables in memory."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from typing import Any, NamedTuple, Self

from confluent_kafka import Message

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.locks import SafeCondition
from headwater.concurrency.loops import End, LoopThreads
from headwater.config import Config
from headwater.errors import HeadwaterError, Unavailable
from headwater.fleet.clients import (
    FeedStart,
    FleetConsumer,
    decoded,
    partition_for,
    shared_consumer,
)
from headwater.fleet.metrics import MetricTable
from headwater.fleet.nodes import NodeTable
from headwater.fleet.records import (
    Command,
    CommandReply,
    Escalation,
    FailureEvent,
    Metric,
    RecoveryResult,
    Route,
)
from headwater.fleet.routes.table import FINISHED_KEPT, RouteTable
from headwater.kafka import clients
from headwater.kafka.consume.shared_consumer import SharedConsumer

_RECORDS = {
    "routes": Route,
    "recovery": FailureEvent,
    "outcomes": RecoveryResult,
    "escalations": Escalation,
    "commands": Command,
    "replies": CommandReply,
    "metrics": Metric,
}
_READ_S, _SHARED_READ_S = 0.2, 0.5
_LOOK_S = 0.1


class TableUpdate(NamedTuple):
    """A record that was applied, None for a tombstone, and what the table had for its key."""

    key: str
    record: Any
    before: Any
    partition: int


class TopicTables:
    """The newest record of each key, with tombstones applied. Empty until :meth:`follow`.

    ``on`` has a callback for each topic but the heartbeats, which runs after the table has changed.
    Commands and replies have no table, and metrics have none if they have a callback. Failures,
    outcomes and escalations have tables only with ``keep_records``. One thread reads the topics;
    others hold ``lock`` while they iterate over a table.
    """

    def __init__(
        self,
        on: Mapping[str, Callable[[TableUpdate], None]] | None = None,
        *,
        keep_records: bool = True,
    ) -> None:
        self.routes = RouteTable(finished=FINISHED_KEPT)
        self.nodes = NodeTable()
        self.metric_windows = MetricTable()
        self.failures: dict[str, FailureEvent] = {}
        self.outcomes: dict[str, RecoveryResult] = {}
        self.escalations: dict[str, Escalation] = {}
        self.lock = SafeCondition()
        self.fault: HeadwaterError | None = None
        """The error that ended the thread of :meth:`start`."""
        kept: dict[str, dict[str, Any]] = {
            "recovery": self.failures,
            "outcomes": self.outcomes,
            "escalations": self.escalations,
        }
        self._kept = kept if keep_records else {}
        self._on = on or {}
        self._feeds: dict[str, FleetConsumer] = {}
        self._incomplete: set[str] = set()
        self._consumer: SharedConsumer | None = None
        self._timeout_s = 0.0
        self._changes = 0
        self._loops = LoopThreads()
        self._is_started = False

    def follow(
        self,
        config: Config,
        starts: Mapping[str, FeedStart],
        via: SharedConsumer | None = None,
        *,
        long_fetches: bool = False,
    ) -> Self:
        """Connect to these topics, with one consumer. A single topic may be read ``via`` the
        caller's.
        """
        self._timeout_s = config.read_timeout.total_seconds()
        if len(starts) != 1:
            via = self._consumer = shared_consumer(config)
        self._feeds = {
            topic: FleetConsumer(config, topic, start, via, long_fetches=long_fetches)
            for topic, start in starts.items()
        }
        self._incomplete = set(starts)
        self.nodes.live_since_s = math.inf
        for topic in starts:
            self._note_progress(topic)
        if self._consumer is not None:
            self._consumer.start()
        return self

    def read_in_batches(self, delay_s: float, may_wait: Callable[[], bool]) -> None:
        """Let the records of its several topics be up to ``delay_s`` late while ``may_wait()``."""
        if self._consumer is not None:
            batches = clients.in_batches(delay_s)
            self._consumer.overrides = lambda: batches if may_wait() else {}

    @property
    def caught_up(self) -> bool:
        """Whether the tables have all that their topics held at the start."""
        return not self._incomplete

    def is_complete(self, topic: str) -> bool:
        """As :attr:`caught_up`, for one topic."""
        return topic not in self._incomplete

    def position(self, topic: str, partition: int) -> int:
        """The next offset to apply."""
        with self.lock:
            return self._feeds[topic].positions[partition]

    def read(self, timeout_s: float) -> set[str]:
        """Apply new records, and return their topics; waits up to ``timeout_s`` for the first."""
        if self._consumer is None:
            return self._read(timeout_s)
        self._consumer.arrived.clear()
        found = self._read(0)
        return self._read(0) if not found and self._consumer.arrived.wait(timeout_s) else found

    def _read(self, timeout_s: float) -> set[str]:
        found = set()
        for topic, feed in self._feeds.items():
            with self.lock:
                messages = feed.read(timeout_s)
                if topic == "routes":
                    for key in self.routes.expire(feed.generation, time.monotonic()):
                        self._apply(topic, key, None, partition_for(topic, key))
                if messages:
                    self.take(topic, messages)
                    found.add(topic)
                self._note_progress(topic)
        if found:
            self.wake()
        return found

    def _note_progress(self, topic: str) -> None:
        if topic in self._incomplete and self._feeds[topic].caught_up:
            self._incomplete.remove(topic)
            if topic == "heartbeats":
                self.nodes.live_since_s = suspended_clock()

    def take(self, topic: str, messages: Iterable[Message]) -> None:
        """Apply messages of a topic."""
        if topic == "heartbeats":
            for message in messages:
                self.nodes.take_message(message, suspended_clock())
        elif topic == "metrics" and topic not in self._on:
            self.metric_windows.take_messages(messages)
        else:
            for message in messages:
                if topic != "routes" or not self.routes.ignores(message):
                    self._take(topic, message)

    def _take(self, topic: str, message: Message) -> None:
        record = decoded(_RECORDS[topic], message)
        if record is not None or message.value() is None:
            key = (message.key() or b"").decode(errors="replace")
            self._apply(topic, key, record, message.partition() or 0)

    def _apply(self, topic: str, key: str, record: Any, partition: int) -> None:
        table = self._kept.get(topic, {})
        before = self.routes.get(key) if topic == "routes" else table.pop(key, None)
        if topic == "routes":
            self.routes.take(key, record)
        elif record is not None:
            table[key] = record
        if topic in self._on:
            self._on[topic](TableUpdate(key, record, before, partition))

    def catch_up(self) -> None:
        """Read all that the topics held at the start. Raises :class:`Unavailable`."""
        deadline_s = time.monotonic() + self._timeout_s
        while self._incomplete:
            if self.read(_LOOK_S / 2) & self._incomplete:
                deadline_s = time.monotonic() + self._timeout_s
            elif self._incomplete and time.monotonic() > deadline_s:
                names = ", ".join(sorted(self._incomplete))
                raise Unavailable(
                    f"{names}: not read to the end, no answer in {self._timeout_s:g} s; try again"
                )

    def start(self) -> None:
        """Read on a thread from now on."""
        self._is_started = True
        # No restart: the feed has moved past a batch that may be applied only in part.
        self._loops.start("tables", self._run, End(self._fail), self.wake)

    def _run(self, stop: threading.Event) -> None:
        while not stop.is_set():
            self.read(_READ_S if self._consumer is None else _SHARED_READ_S)

    def _fail(self, error: HeadwaterError) -> None:
        self.fault = error
        self._loops.stopping.set()  # ends the waits of wait_for

    def wait_for(self, true: Callable[[], bool], timeout_s: float) -> bool:
        """Wait until ``true`` returns True; it is called again after each change. Returns its last
        result. Reads meanwhile, unless the thread does.
        """
        deadline_s, changes = time.monotonic() + timeout_s, self._changes
        while not true():  # without the lock: it may take long
            wait_s = min(deadline_s - time.monotonic(), _LOOK_S)  # it may depend on time
            if wait_s <= 0 or self._loops.stopping.is_set():
                return False
            if not self._is_started:
                self.read(wait_s)
                continue
            with self.lock:
                if self._changes == changes:
                    self.lock.wait(wait_s)
                changes = self._changes
        return True

    def wake(self) -> None:
        """Have all waiting threads check again."""
        with self.lock:
            self._changes += 1
            self.lock.notify_all()

    def close(self) -> None:
        """Stop reading; the tables stay."""
        self._loops.stopping.set()
        if self._consumer is not None:
            self._consumer.arrived.set()
        self._loops.stop(None)
        for feed in self._feeds.values():
            feed.close()
        if self._consumer is not None:
            self._consumer.close()


def read_tables(config: Config, starts: Mapping[str, FeedStart]) -> TopicTables:
    """All that these topics hold now. Raises :class:`Unavailable`."""
    with closing(TopicTables().follow(config, starts)) as tables:
        tables.catch_up()
    return tables
