"""The console's connection to Kafka: made for the first page, and closed when none is asked for.

Notes:
- It closes ten minutes after the last request for a page or ``/readyz``. Until then it holds the
  routes, recent heartbeats, recent index entries and the active agents.
- For ten minutes after the overview or a list was opened, it also reads the events that the
  compactor has yet to commit.
- While Kafka is unavailable, the overview, the incidents and the 16 most recent lists show their
  last content with a warning. Other pages need Kafka.
"""

from __future__ import annotations

import math
import operator
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from datetime import timedelta

from confluent_kafka.admin import AdminClient

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.locks import SafeEvent, SafeLock
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.config import Config
from headwater.console.agent_list import REST_FACTOR, AgentListing
from headwater.console.census import AgentCensus, FollowedStatuses
from headwater.console.plots import PLOTTED_MS
from headwater.console.reads import PageReads
from headwater.console.sources import SourceReads
from headwater.console.tables import FleetTables
from headwater.errors import HeadwaterError, TopicMismatch, Unavailable
from headwater.fleet.clients import FeedStart
from headwater.fleet.failures.incidents import INCIDENT_TOPICS
from headwater.fleet.processes import HISTORY_S
from headwater.kafka import clients
from headwater.kafka.errors import mapped
from headwater.kafka.topics.layout import read_layout
from headwater.kafka.topics.setup import connect_topics
from headwater.log.snapshots.index_lists import LifeStage
from headwater.recovery import Recovery

_TOPICS = ("heartbeats", "metrics", "routes", *INCIDENT_TOPICS)
_HISTORY_MS = {"heartbeats": round(HISTORY_S * 1000), "metrics": PLOTTED_MS}
_READ_TIMEOUT = timedelta(seconds=10)
_IDLE_S = 600.0
_FIRST_PAGE_S = 4.0
_PROBE_S = 3.0
_ROUND_S = 0.4
_AGAIN_S = 1.0
_LONGEST_REST_S = 10.0
_OUTAGE_MS = 15_000
"""After a longer outage everything is read again: the cluster may have been restored."""


class EmptyCluster(TopicMismatch):
    """Kafka has none of Headwater's topics, or no process has used them."""


class StillConnecting(Unavailable):
    """The first connection is neither made nor known to fail."""


class SerialRecovery(Recovery):
    """Reads snapshots with one consumer, where a node uses up to six for speed."""

    def fetch(self, partition: int, offsets: Sequence[int]) -> dict[int, bytes]:
        """The values of snapshots records by offset, without those that do not exist."""
        return self.near.topic("snapshots").get_many(partition, offsets)


class FollowedCluster:
    """One connection, and what it has read. ``stack`` closes it."""

    def __init__(self, config: Config, topics: list[str], stack: ExitStack) -> None:
        recovery = SerialRecovery(config, connect_topics(config), follow_index=True)
        stack.callback(recovery.close)
        self.tables = FleetTables()
        self.reads = PageReads(recovery)
        self.statuses = FollowedStatuses(recovery, self.tables)
        self.listing = AgentListing(self.statuses)
        self.sources = SourceReads(recovery, self.statuses)
        stack.callback(self.sources.close)
        self.counts: Counter[LifeStage] = Counter()
        self.uncounted = "they are still being counted"
        """Why the counts may be out of date."""
        self.resting_kinds: set[str] | None = None
        """The kinds of agents without a route. Read once: any later kind appears in the routes."""
        self.counted = SafeEvent()
        self._census: AgentCensus | None = None
        self._census_asked_s = -math.inf
        self._has_census = SafeEvent()
        stack.callback(self.tables.close)
        self.tables.follow(config, {name: _start(name) for name in topics})
        # In a thread of its own, so that one partition without a leader delays no incident.
        self._counter = LoopThreads(on_failure=lambda *_: None)  # read() then connects again
        self._counter.start("agents", self._count)
        stack.callback(self._counter.stop, None)

    def read(self, seconds: float) -> None:
        """Update the tables for so long."""
        if not self._counter.running:
            raise Unavailable("the topics have changed; reading them again")
        self.tables.wait_for(lambda: False, seconds)

    def census(self) -> AgentCensus | None:
        """None until the first count by status is complete. Only pages that call this keep it up to
        date: a console that answers nothing but probes reads no events.
        """
        is_new, self._census_asked_s = not self._needs_census(), time.monotonic()
        wait_s = 2 * _AGAIN_S if is_new else 0
        return self._census if self._has_census.wait(wait_s) else None

    def _needs_census(self) -> bool:
        return time.monotonic() - self._census_asked_s < _IDLE_S

    def _update_census(self, stop: threading.Event) -> None:
        if not self._needs_census():
            self._has_census.clear()
            self._census = None
            return
        self._census = self._census or AgentCensus(self.reads.recovery, self.tables)
        self._census.update(stop)
        if not stop.is_set():
            self._has_census.set()
            unread = self._census.unread_events
            self.uncounted = f"the compactor is over {unread:,} events behind" if unread else ""

    def _count(self, stop: threading.Event) -> None:
        """Count agents until it is closed, or the log has become shorter, as after a restore."""
        recovery, finder = self.reads.recovery, self.statuses.finder
        ends = [0] * recovery.partitions
        while not stop.is_set():
            began_s = time.thread_time()
            try:
                before, ends = ends, list(map(recovery.events_end, range(recovery.partitions)))
                if any(map(operator.lt, ends, before, strict=False)):
                    return
                if not self._has_census.is_set():
                    self.counts, self.uncounted = finder.counts(), ""
                if self.resting_kinds is None:
                    self.resting_kinds = finder.resting_kinds()
                self._update_census(stop)
            except TopicMismatch:
                return
            except HeadwaterError as error:
                self.uncounted = str(error)
            self.counted.set()
            rest_s = REST_FACTOR * (time.thread_time() - began_s)
            stop.wait(min(max(_ROUND_S, rest_s), _LONGEST_REST_S))


def _start(topic: str) -> FeedStart:
    return wall_ms() - _HISTORY_MS[topic] if topic in _HISTORY_MS else "beginning"


class ClusterWatch:
    """Keeps a :class:`FollowedCluster` while pages are requested. Thread-safe.

    While there is a ``problem``, the last one stays, with what it had read.
    """

    def __init__(self, config: Config) -> None:
        timeout = min(config.read_timeout, _READ_TIMEOUT)
        # A cache of snapshots could outlive an erasure.
        self._config = config.with_(
            create_topics=False, read_timeout=timeout, snapshot_cache_bytes=0
        )
        self.problem: HeadwaterError | None = None
        self._cluster: FollowedCluster | None = None
        self._asked_s = 0.0
        self._known = SafeEvent()
        self._loops = LoopThreads()
        self._stop = self._loops.stopping
        self._lock = SafeLock()

    def cluster(self, *, reachable: bool = False) -> FollowedCluster:
        """The cluster as last read. Raises the problem if there is none yet, or if it has to be
        ``reachable``.
        """
        with self._lock:
            self._asked_s = time.monotonic()
            self._loops.on_demand("console", self._run, Restart(self._report, _AGAIN_S), self._lock)
        self._known.wait(_FIRST_PAGE_S)
        problem, cluster = self.problem, self._cluster
        if problem is not None and (reachable or cluster is None):
            raise problem.with_traceback(None)
        if cluster is None:
            raise StillConnecting(f"waiting for Kafka at {self._config.bootstrap_servers}")
        return cluster

    def close(self) -> None:
        """Disconnect."""
        self._loops.stop(None)

    def _is_wanted(self) -> bool:
        return not self._stop.is_set() and time.monotonic() - self._asked_s < _IDLE_S

    def _run(self, stop: threading.Event) -> None:
        while self._is_wanted():
            with ExitStack() as stack:
                try:
                    self._follow(stack)
                    self._known.clear()
                    self._cluster = None
                except HeadwaterError as error:
                    self._report(error)
            stop.wait(_AGAIN_S if self.problem else 0)
        self._known.clear()
        self._cluster = self.problem = None

    def _report(self, problem: HeadwaterError | None) -> None:
        # The frames of a traceback would keep their clients connected.
        self.problem = problem and problem.with_traceback(None)
        self._known.set()

    def _follow(self, stack: ExitStack) -> None:
        """Read until the console is idle, or a missing topic appears, as when a node starts."""
        config, admin = self._config, clients.admin(self._config)
        existing = clients.metadata(admin, config).topics
        # Without a layout, connecting would write one.
        if config.topic("layout") not in existing or not read_layout(config):
            self._cluster = None
            raise EmptyCluster(f"{config.bootstrap_servers} has no data in topics {config.prefix}*")
        missing = [name for name in _TOPICS if config.topic(name) not in existing]
        cluster = FollowedCluster(config, [t for t in _TOPICS if t not in missing], stack)
        cluster.counted.wait(_AGAIN_S)
        while self._is_wanted():
            asked_at = wall_ms()
            try:
                if self._has_topic(admin, [*missing, "events"][0]) == bool(missing):
                    return
            except Unavailable as error:
                if asked_at - cluster.tables.as_of > _OUTAGE_MS:
                    raise
                self._report(error)
                self._stop.wait(_ROUND_S)
                continue
            cluster.read(_ROUND_S)
            cluster.tables.as_of = asked_at
            if cluster.tables.caught_up:
                self._cluster = cluster
                self._report(None)

    def _has_topic(self, admin: AdminClient, name: str) -> bool:
        topic = self._config.topic(name)
        with mapped(f"asking {self._config.bootstrap_servers} for its topics"):
            return bool(admin.list_topics(topic, timeout=_PROBE_S).topics[topic].partitions)
