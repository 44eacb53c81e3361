"""Routes: which node runs each agent, as the routes topic says.

If the topic is lost, the compactor creates it again (with ``create_topics=false``, run ``headwater
doctor --fix``) and derives its records from the log. Running agents continue. Meanwhile ``pause``
and ``migrate`` can fail, and a stopped or paused agent may appear as pending. Readers notice the
new topic within seconds, and keep an agent's old route until a new one arrives, for an hour at
most.
"""

from __future__ import annotations

import heapq
import math
import time
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from datetime import timedelta
from itertools import groupby
from operator import attrgetter
from typing import Any, NamedTuple

import msgspec
from confluent_kafka import Message

from headwater.concurrency.threads import check_cancelled
from headwater.config import Config
from headwater.fleet.clients import FleetConsumer, decoded
from headwater.fleet.records import HOLDS, Route, RouteStatus
from headwater.kafka.consume.shared_consumer import SharedConsumer
from headwater.kafka.consume.transaction_outcomes import header_pairs, headers_of
from headwater.kafka.topics.setup import connect_fleet
from headwater.log.lifecycle.entry import LifeEntry
from headwater.wire import codec

DERIVED = "derived"
"""The header of a record that only repeats the log."""
LABELS = "!labels/"
"""A route with this before an agent's id is none: its ``reason`` holds the labels, in JSON."""
SET_ASIDE = f"{LABELS}!aside/"
"""A route with this before an agent's id says that a message of it is set aside."""
DRILLS = f"{LABELS}!drill/"
"""Before the name of a drill: the key of its standing."""

FINISHED_KEPT = 4096
"""How many routes of finished agents a process keeps that follows the topic for long."""

_POLL_S = 0.25
_TEXTS_BEFORE_EPOCH, _ONE_BYTE = 5, 0x7F
_DONE = 2 * list(RouteStatus).index(RouteStatus.DONE)
_LABELS_KEY, _MARK_KEYS = LABELS.encode(), (SET_ASIDE.encode(), HOLDS.encode(), DRILLS.encode())
_KEPT_S = 3600.0


def labels_in(record: Route | None) -> dict[str, str]:
    """The labels in a record with the key `LABELS`."""
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(record.reason, type=dict[str, str]) if record else {}
    return {}


class RecordedLabels(NamedTuple):
    """An agent's labels in ``routes``, from the time ``at``. They may be outdated: read them with
    :meth:`current`.
    """

    labels: dict[str, str]
    at: int = 0
    is_derived: bool = False

    def current(self, life: LifeEntry) -> dict[str, str]:
        """The agent's labels: those of its life, unless the log has yet to get these."""
        is_newer = life.lacks_labels(self.at, is_derived=self.is_derived)
        return dict(self.labels if is_newer else life.labels)


NO_LABELS = RecordedLabels({})
"""Stands for a missing record, and is older than any life."""


def _relabelled(message: Message) -> str:
    """The agent whose labels a message changes; empty for any other message."""
    key = message.key() or b""
    is_act = key.startswith(_LABELS_KEY) and DERIVED not in dict(header_pairs(message))
    return key.removeprefix(_LABELS_KEY).decode(errors="replace") if is_act else ""


def _says_done(value: bytes) -> bool:
    """Reads only the status of an encoded route with short fields; False for any other value."""
    header = codec("Route").header
    at = len(header)
    with suppress(IndexError):
        for _ in range(_TEXTS_BEFORE_EPOCH):
            if value[at] > _ONE_BYTE:
                return False
            at += 1 + (value[at] >> 1)
        return value[at] <= _ONE_BYTE and value[at + 1] == _DONE and value.startswith(header)
    return False


class RouteTable:
    """The current route of each agent. Pure.

    The route with the highest epoch counts, so a node that lost an agent cannot take its route
    back. Within an epoch, the last record counts. It keeps the last ``finished`` that say DONE.

    When the topic is replaced, its records stay until the new one has theirs, or for an hour: an
    agent is not gone because its route is yet to be derived.
    """

    def __init__(self, *, with_labels: bool = False, finished: float = math.inf) -> None:
        self._with_labels = with_labels
        self._most_finished = finished
        self._finished: OrderedDict[str, None] = OrderedDict()
        self.labels: dict[str, RecordedLabels] = {}
        """The labels by agent, if they were asked for."""
        self.set_aside: dict[str, str] = {}
        """The kinds of the agents with a message that is set aside; empty if none is known."""
        self.holds: dict[str, Route] = {}
        """By key. Each change makes a new object, since other threads read it."""
        self.drills: dict[str, Route] = {}
        """Kept as ``holds`` is."""
        self._routes: dict[str, Route] = {}
        self._by_node: defaultdict[str, set[str]] = defaultdict(set)
        self._pending: dict[str, Route] = {}
        self.pending_counts: Counter[str] = Counter()
        """By kind, the agents without a node, except for those that wait for a newer one."""
        self.on_pending: Callable[[str, Route | None], None] = lambda *_: None
        """Called with an agent's new route if that needs a node and names none; afterwards with
        None, once that is no longer so.
        """
        self._active: set[str] = set()
        self._generation = 0
        self._kept: set[str] = set()
        self._kept_until_s = 0.0

    def expire(self, generation: int, now_s: float) -> list[str]:
        """Call it before records of this ``generation`` of the topic are applied. Returns the keys
        of earlier ones that need a tombstone now.
        """
        if generation != self._generation:
            self._generation, self._kept_until_s = generation, now_s + _KEPT_S
            self._kept = {*self._routes, *self.drills, *(LABELS + name for name in self.labels)}
            self._kept.update(SET_ASIDE + name for name in self.set_aside)
        return list(self._kept) if now_s >= self._kept_until_s else []

    def take(self, agent_id: str, route: Route | None, *, is_derived: bool = False) -> Route | None:
        """Apply a record, or a tombstone for None; returns the route if it is the new one.
        ``is_derived`` matters only for labels.
        """
        is_kept = agent_id in self._kept
        self._kept.discard(agent_id)
        if agent_id.startswith(LABELS):
            self._take_other(agent_id, route, is_derived=is_derived)
            return None
        known = self._routes.get(agent_id)
        if route is not None and known is not None and route.epoch < known.epoch and not is_kept:
            return None
        if known is not None:
            self._by_node[known.node_id].discard(agent_id)
            self._active.discard(agent_id)
            self._finished.pop(agent_id, None)
        if route is None:
            self._routes.pop(agent_id, None)
        else:
            self._routes[agent_id] = route
            self._by_node[route.node_id].add(agent_id)
            if route.needs_node and route.node_id:
                self._active.add(agent_id)
            elif route.status is RouteStatus.DONE:
                self._finished[agent_id] = None
                if len(self._finished) > self._most_finished:
                    self.take(next(iter(self._finished)), None)
        is_pending = route is not None and route.needs_node and not route.node_id
        self._set_pending(agent_id, route if is_pending else None)
        return route

    def _take_other(self, key: str, route: Route | None, *, is_derived: bool) -> None:
        if key.startswith(HOLDS):
            self.holds = {k: r for k, r in {**self.holds, key: route}.items() if r is not None}
        elif key.startswith(DRILLS):
            self.drills = {k: r for k, r in {**self.drills, key: route}.items() if r is not None}
        elif key.startswith(SET_ASIDE):
            self.set_aside.pop(name := key.removeprefix(SET_ASIDE), None)
            if route is not None:
                self.set_aside[name] = route.kind
        else:
            self.labels.pop(name := key.removeprefix(LABELS), None)
            if self._with_labels and route is not None and (labels := labels_in(route)):
                self.labels[name] = RecordedLabels(labels, route.updated_at, is_derived)

    def _set_pending(self, agent_id: str, route: Route | None) -> None:
        before = self._pending.pop(agent_id, None)
        if before is not None and not before.needed_version:
            self.pending_counts[before.kind] -= 1
        if route is not None:
            self._pending[agent_id] = route
            self.pending_counts[route.kind] += 0 if route.needed_version else 1
        if before is not None or route is not None:
            self.on_pending(agent_id, route)

    def ignores(self, message: Message) -> bool:
        """Whether a message need not be decoded: labels that were not asked for, or one more
        finished agent that the table has never had.
        """
        key = message.key() or b""
        if key.startswith(_LABELS_KEY):
            return not (self._with_labels or key.startswith(_MARK_KEYS))
        is_full = len(self._finished) >= self._most_finished
        is_new = is_full and key.decode(errors="replace") not in self._routes
        return is_new and _says_done(message.value() or b"")

    def take_message(self, message: Message) -> Route | None:
        """Apply a message of the topic; returns its route, even if a newer one is known."""
        route: Route | None = decoded(Route, message)
        if route is not None or message.value() is None:
            key = (message.key() or b"").decode(errors="replace")
            self.take(key, route, is_derived=DERIVED in headers_of(message))
        return route

    def get(self, agent_id: str) -> Route | None:
        """The route of an agent."""
        return self._routes.get(agent_id)

    def has_record(self, key: str) -> bool:
        """Whether it has the route, the labels or the mark with this key."""
        if key.startswith(SET_ASIDE):
            return key.removeprefix(SET_ASIDE) in self.set_aside
        return key.removeprefix(LABELS) in (self.labels if key.startswith(LABELS) else self._routes)

    def on(self, node_id: str) -> list[Route]:
        """The routes to a node, sorted by agent."""
        return self._of(self._by_node.get(node_id, ()))

    def needs_node(self, agent_id: str) -> bool:
        """Whether an agent has a route that asks for a node, or names one."""
        return agent_id in self._active or agent_id in self._pending

    def missing_from(self, node_id: str, hosted: dict[str, Any]) -> list[Route]:
        """The routes of the agents that a node should have, and that are not ``hosted``."""
        return self._of((self._by_node.get(node_id, set()) & self._active).difference(hosted))

    def all(self) -> list[Route]:
        """All routes, sorted by agent."""
        return self._of(self._routes)

    def active(self) -> list[Route]:
        """The routes of agents that nodes run, sorted by agent. Finished ones cost nothing."""
        return self._of(self._active)

    def _of(self, agent_ids: Iterable[str]) -> list[Route]:
        # The thread that reads the topic may remove a route meanwhile.
        return list(filter(None, map(self._routes.get, sorted(agent_ids))))

    def pending(self) -> list[Route]:
        """The routes of started agents that no node has claimed yet, oldest first."""
        return list(self._pending.values())

    def nodes(self) -> set[str]:
        """The nodes with at least one route."""
        return {node for node, agents in list(self._by_node.items()) if node and agents}

    def __len__(self) -> int:
        return len(self._routes)


class Routes(RouteTable):
    """The table, kept up to date from the routes topic. For one thread."""

    def __init__(
        self,
        config: Config,
        via: SharedConsumer | None = None,
        *,
        finished: float = FINISHED_KEPT,
        delay_s: float = 0.0,
    ) -> None:
        super().__init__(finished=finished)
        self._feed = FleetConsumer(config, "routes", via=via, delay_s=delay_s)
        self._applied = dict(self._feed.positions)
        self.outdated: list[str] = []
        """Agents of which an older route was read after a newer one."""
        self.first: list[Route] = []
        """The routes of the last read that had no predecessor."""
        self.on_labels: Callable[[str], None] | None = None
        """Called with an agent that was given other labels."""

    @property
    def caught_up(self) -> bool:
        """Whether everything was read that the topic held when this was created."""
        return self._feed.caught_up

    @property
    def generation(self) -> int:
        """How often the topic was replaced."""
        return self._feed.generation

    def share(self, via: SharedConsumer) -> None:
        """See :meth:`FleetConsumer.share`."""
        self._feed.share(via)

    def has_read(self, partition: int, end: int) -> bool:
        """Whether all records of a partition below the offset ``end`` were applied. Thread-safe."""
        return self._applied.get(partition, 0) >= end

    def wait(self) -> None:
        """Read all that the topic held when this was created; raises :class:`Unavailable`."""
        for message in self._feed.read_all():
            self._take([message])
        self._applied = dict(self._feed.positions)

    def read(self, timeout_s: float) -> list[Route]:
        """The routes that changed; waits up to ``timeout_s`` for the first."""
        messages = self._feed.read(timeout_s)
        for key in self.expire(self.generation, time.monotonic()):
            self.take(key, None)
        changed, self._applied = self._take(messages), dict(self._feed.positions)
        return changed

    def _take(self, messages: Iterable[Message]) -> list[Route]:
        changed, self.first = [], []
        for message in messages:
            if self.on_labels is not None and (agent_id := _relabelled(message)):
                self.on_labels(agent_id)
            if self.ignores(message):
                continue
            known = self.get((message.key() or b"").decode(errors="replace"))
            if (route := self.take_message(message)) is None:
                continue
            if self.get(route.agent_id) is route:
                changed.append(route)
                if known is None:
                    self.first.append(route)
            elif not route.agent_id.startswith(LABELS):
                self.outdated.append(route.agent_id)
        return changed

    def close(self) -> None:
        """Close the consumer."""
        self._feed.close()


def read_routes(config: Config) -> RouteTable:
    """All that the topic holds now; raises :class:`Unavailable`."""
    with closing(Routes(config, finished=math.inf)) as table:
        table.wait()
    return table


def follow_routes(
    config: Config,
    *,
    follow: bool,
    timeout: timedelta | None,
    resting: Callable[[], Iterable[Route]] = lambda: (),
) -> Iterator[Route]:
    """See ``Client.routes``. ``resting`` returns those that the topic may lack, sorted."""
    connect_fleet(config)
    table, by_id = Routes(config, finished=math.inf), attrgetter("agent_id")
    try:
        table.wait()
        for _, same in groupby(heapq.merge(table.all(), resting(), key=by_id), by_id):
            yield next(same)
        last = time.monotonic()
        while follow and (timeout is None or time.monotonic() - last < timeout.total_seconds()):
            check_cancelled()
            for route in table.read(_POLL_S):
                last = time.monotonic()
                yield route
    finally:
        table.close()
