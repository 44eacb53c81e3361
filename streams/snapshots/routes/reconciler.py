"""Completes the acts that their callers have left unfinished, and keeps ``routes`` as the log says.

One thread compares life entries with ``routes``, which needs no state. Only for an agent that
differs or owes something does a worker read the state, and run the code that callers run.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from itertools import groupby, islice, takewhile
from operator import itemgetter

from confluent_kafka import Message

from headwater.client import Client
from headwater.client.internals import lifecycle_of
from headwater.concurrency.clock import back_off, jittered
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.concurrency.waves import WAVE_SIZE
from headwater.config import Config
from headwater.diagnostics.text import Throttle
from headwater.errors import HeadwaterError
from headwater.fleet.clients import decoded, partitions_of
from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes.derivation import DERIVED, RecordedRoutes, agent_of, route_without_node
from headwater.fleet.routes.directory import AgentDirectory, RoutesCursor, RoutesTopic
from headwater.kafka import clients
from headwater.kafka.consume.reader import ReaderPool
from headwater.kafka.consume.transaction_outcomes import raw_headers
from headwater.kafka.health.round_trips import round_trips_of
from headwater.lifecycle.cancel import CallerProgress
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.lifecycle.reconcile import settle_life
from headwater.log.chain import partition_of
from headwater.log.lifecycle.entry import Duty, LifeEntry
from headwater.log.snapshots.index_lists import OWING, LifeStage, stage_prefix

from ..accumulator import ChangeAccumulator
from ..index.wait_review import WaitReview
from .spare_routes import SpareRoutes

log = logging.getLogger("headwater.reconciler")

GRACE_S = 1.0
"""For so long after its last change, an agent is left to the caller; longer if brokers are slow."""
_GRACE_TRIPS = 8
"""The most requests in a row that a caller makes between two records of an act."""
_GRACE_OF_CALL_S = 0.015
"""Added to the grace for each changed agent: a caller may be serving all of them in one wave."""
_MOST_GRACES = 10
_TICK_S = 0.25
_ROUTES_S = 3.0
"""How often ``routes`` is read while no entry changes."""
_SAME_ENDS_S = 30.0
"""How long unchanged ends of ``routes`` count as no news. A replaced topic may have the same."""
_READ_TIMEOUT = timedelta(seconds=5)
"""Short, because a read of ``routes`` takes the whole timeout if the topic was just deleted."""
_LONGEST_BACK_OFF_S = 60.0
_WORKERS, _IN_FLIGHT = 4, 256
_IDLE_CLIENT_S = 60.0
_REPORT_S = 30.0
_FAILING_S = 60.0
_AT_ONCE = 2000
_IMPORT_ATTEMPTS = 3
"""After this many failed attempts, a partition's lists count as complete without the agent."""


@dataclass(slots=True)
class _Suspect:
    """An agent that may differ. ``until`` is an end of events that was read after ``routes``."""

    partition: int
    since_s: float
    due_s: float
    until: int | None = None
    attempts: int = 0
    error: str = ""
    spawns: int = 0
    progress: CallerProgress = field(default_factory=CallerProgress)

    def is_left_to_owner(self, now_s: float, owner_s: float, spawns: int) -> bool:
        """Whether its outbox, which has so many ``spawns``, is new or has shrunk lately."""
        self.since_s, self.spawns = now_s if spawns < self.spawns else self.since_s, spawns
        return now_s < self.since_s + owner_s


class Reconciler:
    """Works on the partitions whose ``ledgers`` this compactor has at the moment. ``ends_of``
    returns the ends of a topic's partitions, as far as their leaders answer.
    """

    def __init__(
        self,
        config: Config,
        partitions: int,
        ledgers: Callable[[], Mapping[int, ChangeAccumulator]],
        ends_of: Callable[[str, range], Mapping[int, int]],
    ) -> None:
        self._config = config
        self._partitions = partitions
        self._get_ledgers = ledgers
        self._ends_of = ends_of
        self._idle_ends: tuple[Mapping[int, int], float] = {}, 0.0
        """The ends of ``routes`` before its last read, if no agent was a suspect; and when."""
        self._ledgers: Mapping[int, ChangeAccumulator] = {}
        patience = min(config.read_timeout, _READ_TIMEOUT)
        self._readers = ReaderPool(config.with_(read_timeout=patience), clients.SCANS)
        self._readers.kept = 1
        self._topic = RoutesTopic(self._readers)
        self._cursors: list[RoutesCursor] = []
        self._recorded = RecordedRoutes()
        self._directory = AgentDirectory(config, self._readers, partitions)
        self._spare = SpareRoutes(self._directory)
        self._unlisted: dict[int, int] = {}
        """By partition: the position from which on its lists name all agents that need a route."""
        self._unchecked: dict[int, set[str]] | None = None
        """By partition: the agents that ``routes`` had at first, and whose lives may lack acts."""
        self._suspects: dict[str, _Suspect] = {}
        self._working: dict[str, Future[None]] = {}
        self._reviewing: Future[None] | None = None
        self._pool = ThreadPoolExecutor(_WORKERS, "reconciler")
        self._client: Client | None = None
        self._read_s = self._used_s = 0.0
        self._grace_s = GRACE_S
        self._errors = Throttle(_REPORT_S)
        self._loops = LoopThreads(prefix="")
        self._stop, self._nudged = self._loops.stopping, threading.Event()
        self._round_due_s = 0.0
        self.settled = 0
        """How often a worker has completed something, or found nothing to complete."""
        self._failing_since_s: float | None = None
        self._error = ""

    def start(self) -> None:
        """Begin to work."""
        self._loops.every("reconciler", self._tick, Restart(), _TICK_S, self._nudged, self._release)

    def close(self) -> None:
        """Stop. The next owner of a partition finds what is left."""
        self._loops.stop(_REPORT_S)

    @property
    def unsettled(self) -> int:
        """The number of agents that were found to differ, and still may."""
        return sum(each.attempts > 0 for each in list(self._suspects.values()))

    def problem(self) -> str:
        """The error that has failed every round, or an agent's every attempt, for a minute."""
        now_s, suspects = time.monotonic(), list(self._suspects.values())
        if self._failing_since_s is not None and now_s - self._failing_since_s > _FAILING_S:
            return self._error
        errors = (each.error for each in suspects if now_s - each.since_s > _FAILING_S)
        return next(filter(None, errors), "")

    def _tick(self) -> float:
        """Route woken agents at once, and run a round if one is due; the seconds until the next."""
        try:
            self._route_woken()
        except Exception as error:  # noqa: BLE001 - they are suspects, too
            self._report("woken agents get their routes later", error)
        if time.monotonic() >= self._round_due_s:
            try:
                self._round(time.monotonic())
            except Exception as error:  # noqa: BLE001 - the next round starts from the same facts
                self._error = self._report("lives are not reconciled", error)
                self._failing_since_s = self._failing_since_s or time.monotonic()
                self._stop.wait(_ROUTES_S)
            else:
                self._failing_since_s = None
            self._round_due_s = time.monotonic() + _TICK_S
        return max(0.0, self._round_due_s - time.monotonic())

    def _release(self) -> None:
        """Close all connections. The loop's thread does it, since :meth:`close` may not wait."""
        self._pool.shutdown(wait=False, cancel_futures=True)
        self._disconnect()
        self._directory.close()
        self._readers.close()

    def _route_woken(self) -> None:
        routes = {}
        for lives in (ledger.lives for ledger in self._ledgers.values() if ledger.lives.woken):
            epochs = dict(lives.woken.popleft() for _ in range(len(lives.woken)))
            for (key, epoch), life in zip(epochs.items(), lives.peek(epochs), strict=True):
                if life.needs_route and life.status == RouteStatus.RUNNING:
                    name = key.decode()
                    routes[name] = route_without_node(
                        name, life.kind, RouteStatus.RUNNING, epoch, ""
                    )
        self._directory.derive(routes)

    def _report(self, what: str, error: BaseException) -> str:
        if (skipped := self._errors.allow()) is not None:
            unexpected = None if isinstance(error, HeadwaterError) else error
            log.warning("%s: %s (and %d more before it)", what, error, skipped, exc_info=unexpected)
        return f"{what}: {error}"

    def _round(self, now_s: float) -> None:
        self._grace_s = round_trips_of(self._config).patience_s(GRACE_S, _GRACE_TRIPS)
        changed = len(self._suspects) + sum(len(e.lives.changed) for e in self._ledgers.values())
        self._grace_s += _GRACE_OF_CALL_S * min(changed, WAVE_SIZE)
        self._follow_ledgers(now_s)
        self._collect(now_s)
        if not self._ledgers:
            return
        if now_s - self._read_s >= _ROUTES_S or not self._clear_due(now_s):
            if self._may_have_news(now_s):
                self._read_routes(now_s)
            self._read_s = now_s
            self._check_due(now_s)
            self._spare.remove(self._ledgers, now_s)
        self._complete_lists()
        self._review_waits(now_s)
        if not self._working and now_s - self._used_s > _IDLE_CLIENT_S:
            self._disconnect()

    def _follow_ledgers(self, now_s: float) -> None:
        before, self._ledgers = self._ledgers, dict(self._get_ledgers())
        for number, ledger in self._ledgers.items():
            lives = ledger.lives
            if before.get(number) is not ledger:
                self._cursors, self._unchecked, lives.on_woken = [], None, self._nudged.set
                self._nudged.set()
            for key in [lives.changed.popleft() for _ in range(len(lives.changed))]:
                self._suspect(key.decode(errors="replace"), number, now_s)

    def _suspect(self, agent_id: str, partition: int, now_s: float) -> None:
        self._spare.discard(agent_id)
        suspect = self._suspects.setdefault(agent_id, _Suspect(partition, now_s, now_s))
        if now_s < suspect.since_s + _MOST_GRACES * self._grace_s:
            suspect.due_s, suspect.until = now_s + self._grace_s, None
        else:
            suspect.due_s = min(suspect.due_s, now_s + self._grace_s)

    def _may_have_news(self, now_s: float) -> bool:
        """Whether to read ``routes``. Asking for its ends is cheaper."""
        (known, since_s), self._idle_ends = self._idle_ends, ({}, now_s)
        if self._suspects or not self._is_read or self._failing_since_s is not None:
            return True
        numbers = range(partitions_of("routes"))
        ends = self._ends_of("routes", numbers)
        is_same = len(ends) == len(numbers) and ends == known and now_s < since_s + _SAME_ENDS_S
        self._idle_ends = ends, since_s if is_same else now_s
        return not is_same

    @property
    def _is_read(self) -> bool:
        """Whether all of ``routes``, and of the lists, was read for the present ledgers."""
        is_doubted = any(each.is_doubted for each in self._cursors)
        return self._unchecked is not None and not (self._unlisted or is_doubted)

    def _read_routes(self, now_s: float) -> None:
        if not self._cursors or any(each.is_void() for each in self._cursors):
            numbers = range(partitions_of("routes"))
            self._cursors = [RoutesCursor(self._topic, self._readers, each) for each in numbers]
            self._recorded, self._unchecked = RecordedRoutes(), None
            self._unlisted = {n: ledger.next_offset for n, ledger in self._ledgers.items()}
            self._spare.clear()
        for cursor in self._cursors:
            self._route_woken()  # a wake does not wait for all of these round trips
            for message in cursor.read():
                self._take(message, now_s)
        if self._unchecked is None and not any(each.is_doubted for each in self._cursors):
            self._unchecked = {number: set() for number in self._ledgers}
            for agent_id in self._recorded.agents():
                number = self._partition_of(agent_id)
                self._suspect(agent_id, number, now_s - self._grace_s)
                self._unchecked.setdefault(number, set()).add(agent_id)
        for number, position in list(self._unlisted.items()):
            if (ledger := self._ledgers.get(number)) and ledger.committed_offset >= position:
                for prefix in (stage_prefix(LifeStage.ROUTED), OWING):
                    for key in ledger.listed(prefix):
                        self._suspect(key.decode(errors="replace"), number, now_s)
                del self._unlisted[number]
            elif ledger:
                ledger.awaited_offset = position

    def _partition_of(self, agent_id: str) -> int:
        return partition_of(agent_id.encode(), self._partitions)

    def _take(self, message: Message, now_s: float) -> None:
        key = (message.key() or b"").decode(errors="replace")
        partition = self._partition_of(agent_id := agent_of(key))
        if partition not in self._ledgers or not agent_id or agent_id.startswith("!"):
            return
        route = decoded(Route, message)
        if route is not None or message.value() is None:
            is_derived = DERIVED in dict(raw_headers(message) or ())
            self._recorded.take(key, route, is_derived=is_derived, at=message.timestamp()[1])
            if self._unchecked is not None:  # of those before, most have no record any more
                self._suspect(agent_id, partition, now_s)

    def _complete_lists(self) -> None:
        for number, agents in (self._unchecked or {}).items():
            if not agents and (ledger := self._ledgers.get(number)) is not None:
                ledger.is_complete = True

    def _review_waits(self, now_s: float) -> None:
        """One worker at most, so that lives are reconciled meanwhile."""
        if self._reviewing is not None and not self._reviewing.done():
            self._used_s = now_s
        elif reviews := [each.waits for each in self._ledgers.values() if each.waits.unread]:
            self._reviewing = self._pool.submit(self._review, reviews, self._connected(now_s))

    def _review(self, reviews: list[WaitReview], lifecycle: Lifecycle) -> None:
        for review in takewhile(lambda _: not self._stop.is_set(), reviews):
            try:
                review.read(lifecycle.recovery)
            except Exception as error:  # noqa: BLE001 - listings read the states meanwhile
                self._report("waiting agents are indexed later", error)
                self._stop.wait(_ROUTES_S)

    def _checked(self, agent_id: str, partition: int) -> None:
        (self._unchecked or {}).get(partition, set()).discard(agent_id)

    def _due(self, now_s: float) -> Iterator[tuple[int, list[str]]]:
        """The suspects to compare, in portions of one partition."""
        due = [
            (suspect.partition, agent_id)
            for agent_id, suspect in self._suspects.items()
            if suspect.due_s <= now_s and agent_id not in self._working
        ]
        for number, found in groupby(sorted(due, key=itemgetter(0)), itemgetter(0)):
            while agent_ids := [agent_id for _, agent_id in islice(found, _AT_ONCE)]:
                yield number, agent_ids

    def _clear_due(self, now_s: float) -> bool:
        """Whether all due suspects agree with ``routes`` as it was last read. That suffices to
        clear them, because any later record makes its agent a suspect again.
        """
        for number, agent_ids in self._due(now_s):
            ledger = self._ledgers.get(number)
            if not self._is_read or ledger is None or len(agent_ids) == _AT_ONCE:
                return False
            if self._differing(ledger, agent_ids, now_s):
                return False
        return True

    def _check_due(self, now_s: float) -> None:
        if any(each.is_doubted for each in self._cursors):
            return
        for number, agent_ids in self._due(now_s):
            if self._stop.is_set() or len(self._working) >= _IN_FLIGHT:
                return
            self._check(number, agent_ids, now_s)
            self._route_woken()

    def _differing(
        self, ledger: ChangeAccumulator, agent_ids: list[str], now_s: float
    ) -> dict[str, LifeEntry]:
        """Clear the suspects that owe nothing and agree with ``routes``; returns the others."""
        lives = ledger.lives.peek([agent_id.encode() for agent_id in agent_ids])
        differing = {}
        for agent_id, life in zip(agent_ids, lives, strict=True):
            if life.owed or not self._recorded.settle(agent_id, life):
                differing[agent_id] = life
                continue
            del self._suspects[agent_id]
            self._checked(agent_id, ledger.partition)
            self._spare.add(agent_id, self._recorded.spare(agent_id, life), ledger, now_s)
        return differing

    def _check(self, number: int, agent_ids: list[str], now_s: float) -> None:
        if (ledger := self._ledgers.get(number)) is None:
            for agent_id in agent_ids:
                del self._suspects[agent_id]
            return
        position, end = ledger.next_offset, None
        for agent_id, life in self._differing(ledger, agent_ids, now_s).items():
            suspect = self._suspects[agent_id]
            if suspect.until is None:
                suspect.until = end = end or self._end_of(number)
            if position >= suspect.until and len(self._working) < _IN_FLIGHT:
                self._submit(agent_id, ledger, life, now_s)

    def _end_of(self, partition: int) -> int:
        return self._readers.topic("events").end(partition)

    def _connected(self, now_s: float) -> Lifecycle:
        if self._client is None:
            # Its heartbeats are a client's, and must not pass for the service's.
            own = self._config.with_(node_id=f"{self._config.node_id}-reconciler")
            self._client = Client(own, follow_index=True)
        self._used_s = now_s
        return lifecycle_of(self._client)

    def _submit(
        self, agent_id: str, ledger: ChangeAccumulator, life: LifeEntry, now_s: float
    ) -> None:
        # An owner with many children takes a while; a dead one's lease has ended by then.
        owner_s = self._config.timing.lease_ms / 1000 + self._grace_s - GRACE_S
        owner_s = owner_s if life.owed == (Duty.SPAWN,) else 0.0
        patient = partial(self._suspects[agent_id].is_left_to_owner, now_s, owner_s)
        job = (
            self._connected(now_s),
            agent_id,
            ledger,
            life,
            self._recorded.of(agent_id),
            patient,
            self._suspects[agent_id].progress,
        )
        self._working[agent_id] = self._pool.submit(self._settle, *job)

    def _settle(
        self,
        lifecycle: Lifecycle,
        agent_id: str,
        ledger: ChangeAccumulator,
        life: LifeEntry,
        recorded: RecordedRoutes,
        patient: Callable[[int], bool],
        progress: CallerProgress,
    ) -> None:
        def propose(after: LifeEntry, offset: int) -> None:
            ledger.lives.propose(agent_id.encode(), life, after, offset)

        settle_life(
            lifecycle, agent_id, life, recorded, propose, leave_to_owner=patient, progress=progress
        )

    def _collect(self, now_s: float) -> None:
        """An agent stays a suspect until a comparison clears it."""
        for agent_id in [name for name, work in self._working.items() if work.done()]:
            if (error := self._working.pop(agent_id).exception()) is not None:
                text = self._report(f"the life of agent {agent_id!r} is not reconciled", error)
            else:
                text, self.settled = "", self.settled + 1
            if (suspect := self._suspects.get(agent_id)) is not None:
                suspect.error, suspect.until = text, None
                if not text and suspect.progress.due_s > now_s:
                    suspect.due_s = suspect.progress.due_s
                    continue
                suspect.attempts += 1
                if suspect.attempts >= _IMPORT_ATTEMPTS:
                    self._checked(agent_id, suspect.partition)
                pause_s = back_off(suspect.attempts, self._grace_s, _LONGEST_BACK_OFF_S)
                suspect.due_s = now_s + (jittered(pause_s) if text else pause_s)

    def _disconnect(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            client.close()
