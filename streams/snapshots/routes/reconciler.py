"""Completes the acts that callers have left unfinished, and keeps ``routes`` consistent with the
log.

One thread compares life entries with ``routes``, which requires no agent's state. Only if an agent
differs or owes a duty does a worker read its state, and run the same code as a caller would.

An *act* is a record in the log that starts, stops, cancels, labels, finishes, restores or deletes
an agent. The compactor folds an agent's acts into its *life entry* in the index. A *duty* is work
that remains after an act, such as starting children. The *caller* is the process that wrote the
act; it normally writes the route and does the duties itself.
"""

from __future__ import annotations

import gc
import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from itertools import groupby, islice
from operator import itemgetter
from typing import NamedTuple

from confluent_kafka import Message

from headwater.client import Client
from headwater.client.internals import lifecycle_of
from headwater.concurrency.clock import back_off, jittered
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.concurrency.staged import CALLS_PER_BATCH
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
"""How long after its last change an agent is left to the caller. Slow brokers extend this."""
_GRACE_TRIPS = 8
"""The most requests in a row that a caller makes between two records of an act."""
_GRACE_OF_CALL_S = 0.015
"""Added to the grace for each changed agent: a caller may be serving all of them in one batch."""
_MOST_GRACES = 10
"""After this many grace periods, further changes of an agent do not postpone its comparison."""
_TICK_S = 0.25
_ROUTES_S = 3.0
"""How often ``routes`` is read while no entry changes."""
_SAME_ENDS_S = 30.0
"""How long unchanged ends of ``routes`` count as no news. A replaced topic may have the same."""
_READ_TIMEOUT = timedelta(seconds=5)
"""Short, because a read of ``routes`` takes the whole timeout if the topic was just deleted."""
_LONGEST_BACK_OFF_S = 60.0
_WORKERS = 4
_IN_FLIGHT = 256
"""The most agents that are submitted to the workers at a time."""
_IDLE_CLIENT_S = 60.0
_REPORT_S = 30.0
_FAILING_S = 60.0
_AT_ONCE = 2000
_IMPORT_ATTEMPTS = 3
"""After this many failed attempts, a partition's lists count as complete without the agent."""


@dataclass(slots=True)
class _Suspect:
    """An agent whose life entry may differ from ``routes``, or may owe a duty."""

    partition: int
    since_s: float
    """When the agent became a suspect, or its outbox last shrank."""
    due_s: float
    """When to compare the agent next."""
    until: int | None = None
    """An end of events that was read after ``routes``. A difference counts only once the compactor
    has read this far, since the life entry may be outdated before.
    """
    attempts: int = 0
    error: str = ""
    """The error of the last attempt; empty if it succeeded."""
    spawns: int = 0
    """How many children were in the agent's outbox at the last attempt."""
    progress: CallerProgress = field(default_factory=CallerProgress)

    def is_left_to_owner(self, now_s: float, owner_s: float, spawns: int) -> bool:
        """Whether the agent's owner may still start the ``spawns`` children in its outbox. The
        owner gets ``owner_s`` for that, and again each time that the outbox shrinks.
        """
        if spawns < self.spawns:
            self.since_s = now_s
        self.spawns = spawns
        return now_s < self.since_s + owner_s


class _RoutesEnds(NamedTuple):
    """The end offsets of ``routes`` by partition, and when the topic was last read with them."""

    ends: Mapping[int, int]
    since_s: float


class Reconciler:
    """Reconciles the partitions that this compactor has taken over, which ``accumulators`` returns.

    ``ends_of`` returns the end offsets of a topic's partitions, as far as their leaders answer.
    """

    def __init__(
        self,
        config: Config,
        partitions: int,
        accumulators: Callable[[], Mapping[int, ChangeAccumulator]],
        ends_of: Callable[[str, range], Mapping[int, int]],
    ) -> None:
        self._config = config
        self._partitions = partitions
        self._get_accumulators = accumulators
        self._ends_of = ends_of
        self._idle_ends = _RoutesEnds({}, 0.0)
        """The ends of ``routes`` before its last read. Empty if any agent was a suspect."""
        self._accumulators: Mapping[int, ChangeAccumulator] = {}
        read_timeout = min(config.read_timeout, _READ_TIMEOUT)
        self._readers = ReaderPool(config.with_(read_timeout=read_timeout), clients.SCANS)
        self._readers.kept = 1  # one reader stays connected while idle
        self._topic = RoutesTopic(self._readers)
        self._cursors: list[RoutesCursor] = []
        self._recorded = RecordedRoutes()
        self._directory = AgentDirectory(config, self._readers, partitions)
        self._spare = SpareRoutes(self._directory)
        self._unlisted: dict[int, int] = {}
        """The partitions whose lists are yet to be searched for suspects. Each has the offset that
        must be committed before the lists name all agents that need a route.
        """
        self._unchecked: dict[int, set[str]] | None = None
        """By partition: the agents that ``routes`` had at its first read, and that are not checked
        yet. Their life entries may lack acts. None until that read is complete.
        """
        self._suspects: dict[str, _Suspect] = {}
        self._working: dict[str, Future[None]] = {}
        """The agents that are submitted to the workers."""
        self._reviewing: Future[None] | None = None
        self._pool = ThreadPoolExecutor(_WORKERS, "reconciler")
        self._client: Client | None = None
        self._routes_read_s = 0.0
        self._client_used_s = 0.0
        self._grace_s = GRACE_S
        self._errors = Throttle(_REPORT_S)
        self._loops = LoopThreads(prefix="")
        self._stop = self._loops.stopping
        self._wake_up = threading.Event()
        self._round_due_s = 0.0
        self.settled = 0
        """How often a worker has completed something, or found nothing to complete."""
        self._failing_since_s: float | None = None
        self._error = ""

    def start(self) -> None:
        """Begin to work."""
        self._loops.every(
            "reconciler", self._tick, Restart(), _TICK_S, wake=self._wake_up, on_end=self._release
        )

    def close(self) -> None:
        """Stop. The next owner of a partition finds what is left."""
        self._loops.stop(_REPORT_S)

    @property
    def unsettled(self) -> int:
        """The number of agents that were found to differ, and still may."""
        return sum(1 for suspect in list(self._suspects.values()) if suspect.attempts)

    def problem(self) -> str:
        """The error of the rounds, if they have been failing for a minute. Or else the error of the
        last attempt for an agent that has been a suspect for that long. Otherwise empty.
        """
        now_s = time.monotonic()
        suspects = list(self._suspects.values())
        if self._failing_since_s is not None and now_s - self._failing_since_s > _FAILING_S:
            return self._error
        for suspect in suspects:
            if suspect.error and now_s - suspect.since_s > _FAILING_S:
                return suspect.error
        return ""

    def _tick(self) -> float:
        """Route woken agents, and run a round if one is due. Returns the time to the next one."""
        try:
            self._route_woken()
        except Exception as error:  # noqa: BLE001 - woken agents are suspects, too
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
        """Write the routes of agents that were woken, without waiting for a round."""
        routes = {}
        for accumulator in self._accumulators.values():
            lives = accumulator.lives
            if not lives.woken:
                continue
            # The polling thread appends meanwhile, so take only what is there now.
            epochs = dict(lives.woken.popleft() for _ in range(len(lives.woken)))
            for (key, epoch), life in zip(epochs.items(), lives.peek(epochs), strict=True):
                if life.needs_route and life.status == RouteStatus.RUNNING:
                    agent_id = key.decode()
                    routes[agent_id] = route_without_node(
                        agent_id, life.kind, RouteStatus.RUNNING, epoch, reason=""
                    )
        self._directory.derive(routes)

    def _report(self, what: str, error: BaseException) -> str:
        """Log an error, unless another was logged recently. Returns its text."""
        if (suppressed := self._errors.allow()) is not None:
            unexpected = None if isinstance(error, HeadwaterError) else error
            log.warning(
                "%s: %s (and %d more before it)", what, error, suppressed, exc_info=unexpected
            )
        return f"{what}: {error}"

    def _round(self, now_s: float) -> None:
        self._update_grace()
        self._follow_accumulators(now_s)
        self._collect_results(now_s)
        if not self._accumulators:
            return
        if now_s - self._routes_read_s >= _ROUTES_S or not self._clear_due(now_s):
            if self._may_have_news(now_s):
                self._read_routes(now_s)
            self._routes_read_s = now_s
            self._check_due(now_s)
            self._spare.remove(self._accumulators, now_s)
        self._complete_lists()
        self._review_waits(now_s)
        self._free_idle_client(now_s)

    def _free_idle_client(self, now_s: float) -> None:
        is_idle = not self._working and now_s - self._client_used_s > _IDLE_CLIENT_S
        if is_idle and self._client is not None:
            self._disconnect()
            # Reference cycles keep its caches, and a compactor's collector runs rarely by itself.
            gc.collect()

    def _update_grace(self) -> None:
        self._grace_s = round_trips_of(self._config).patience_s(GRACE_S, _GRACE_TRIPS)
        changed = len(self._suspects)
        for accumulator in self._accumulators.values():
            changed += len(accumulator.lives.changed)
        self._grace_s += _GRACE_OF_CALL_S * min(changed, CALLS_PER_BATCH)

    def _follow_accumulators(self, now_s: float) -> None:
        """Notice takeovers, and make a suspect of each agent whose life entry has changed."""
        before = self._accumulators
        self._accumulators = dict(self._get_accumulators())
        for number, accumulator in self._accumulators.items():
            lives = accumulator.lives
            if before.get(number) is not accumulator:
                # The partition was just taken over, so `routes` must be read from its beginning.
                self._cursors = []
                self._unchecked = None
                lives.on_woken = self._wake_up.set
                self._wake_up.set()
            for key in [lives.changed.popleft() for _ in range(len(lives.changed))]:
                self._add_suspect(key.decode(errors="replace"), number, now_s)

    def _add_suspect(self, agent_id: str, partition: int, now_s: float) -> None:
        self._spare.discard(agent_id)
        suspect = self._suspects.setdefault(
            agent_id, _Suspect(partition, since_s=now_s, due_s=now_s)
        )
        if now_s < suspect.since_s + _MOST_GRACES * self._grace_s:
            suspect.due_s = now_s + self._grace_s
            suspect.until = None
        else:
            suspect.due_s = min(suspect.due_s, now_s + self._grace_s)

    def _may_have_news(self, now_s: float) -> bool:
        """Whether ``routes`` must be read. Without suspects, its end offsets decide, because asking
        for them is cheaper than a read.
        """
        known = self._idle_ends
        self._idle_ends = _RoutesEnds({}, now_s)
        if self._suspects or not self._has_read_all or self._failing_since_s is not None:
            return True
        numbers = range(partitions_of("routes"))
        ends = self._ends_of("routes", numbers)
        is_unchanged = len(ends) == len(numbers) and ends == known.ends
        if is_unchanged and now_s < known.since_s + _SAME_ENDS_S:
            self._idle_ends = known
            return False
        self._idle_ends = _RoutesEnds(ends, now_s)
        return True

    @property
    def _is_doubted(self) -> bool:
        """Whether a read has shown that what was read of ``routes`` no longer holds, as when the
        topic was replaced. Nothing is compared until it has been read again.
        """
        return any(cursor.is_doubted for cursor in self._cursors)

    @property
    def _has_read_all(self) -> bool:
        """Whether all of ``routes``, and of the lists, was read since the last takeover."""
        return self._unchecked is not None and not self._unlisted and not self._is_doubted

    def _read_routes(self, now_s: float) -> None:
        if not self._cursors or any(cursor.is_void() for cursor in self._cursors):
            self._restart_reading()
        for cursor in self._cursors:
            self._route_woken()  # a wake does not wait for all of these round trips
            for message in cursor.read():
                self._take_route(message, now_s)
        if self._unchecked is None and not self._is_doubted:
            self._suspect_all_recorded(now_s)
        self._suspect_listed(now_s)

    def _restart_reading(self) -> None:
        """Forget what was read of ``routes``, and begin again at its first records."""
        numbers = range(partitions_of("routes"))
        self._cursors = [RoutesCursor(self._topic, self._readers, number) for number in numbers]
        self._recorded = RecordedRoutes()
        self._unchecked = None
        self._unlisted = {
            number: accumulator.next_offset for number, accumulator in self._accumulators.items()
        }
        self._spare.clear()

    def _suspect_all_recorded(self, now_s: float) -> None:
        """After the first read of ``routes``, make each of its agents a suspect, due at once."""
        self._unchecked = {number: set() for number in self._accumulators}
        for agent_id in self._recorded.agents():
            number = self._partition_of(agent_id)
            self._add_suspect(agent_id, number, now_s - self._grace_s)
            self._unchecked.setdefault(number, set()).add(agent_id)

    def _suspect_listed(self, now_s: float) -> None:
        """Make a suspect of each agent that is listed as routed or owing a duty. This finds the
        agents whose routes are missing.
        """
        for number, position in list(self._unlisted.items()):
            accumulator = self._accumulators.get(number)
            if accumulator is None:
                continue
            if accumulator.committed_offset < position:
                accumulator.awaited_offset = position  # so that the commit comes soon
                continue
            for prefix in (stage_prefix(LifeStage.ROUTED), OWING):
                for key in accumulator.listed(prefix):
                    self._add_suspect(key.decode(errors="replace"), number, now_s)
            del self._unlisted[number]

    def _partition_of(self, agent_id: str) -> int:
        return partition_of(agent_id.encode(), self._partitions)

    def _take_route(self, message: Message, now_s: float) -> None:
        key = (message.key() or b"").decode(errors="replace")
        agent_id = agent_of(key)
        partition = self._partition_of(agent_id)
        if partition not in self._accumulators or not agent_id or agent_id.startswith("!"):
            return
        route = decoded(Route, message)
        if route is None and message.value() is not None:
            return  # undecodable, and not a tombstone
        # A derived record only repeats the log. Any other may hold an act that the log lacks.
        is_derived = DERIVED in dict(raw_headers(message) or ())
        self._recorded.take(key, route, is_derived=is_derived, at=message.timestamp()[1])
        # During the first read, most records are of agents that a later tombstone removes.
        # `_suspect_all_recorded` adds the remaining agents afterwards.
        if self._unchecked is not None:
            self._add_suspect(agent_id, partition, now_s)

    def _complete_lists(self) -> None:
        """Declare a partition's lists complete once none of its agents is unchecked. Its life
        entries then have all acts that only ``routes`` had, so readers may rely on the lists.
        """
        for number, agents in (self._unchecked or {}).items():
            if not agents and (accumulator := self._accumulators.get(number)) is not None:
                accumulator.is_complete = True

    def _review_waits(self, now_s: float) -> None:
        """Continue the reviews of waits, on one worker only, so that the others reconcile lives."""
        if self._reviewing is not None and not self._reviewing.done():
            self._client_used_s = now_s
            return
        reviews = [accumulator.waits for accumulator in self._accumulators.values()]
        if unread := [review for review in reviews if review.unread]:
            self._reviewing = self._pool.submit(self._review, unread, self._lifecycle(now_s))

    def _review(self, reviews: list[WaitReview], lifecycle: Lifecycle) -> None:
        for review in reviews:
            if self._stop.is_set():
                return
            try:
                review.read(lifecycle.recovery)
            except Exception as error:  # noqa: BLE001 - listings read the states meanwhile
                self._report("waiting agents are indexed later", error)
                self._stop.wait(_ROUTES_S)

    def _mark_checked(self, agent_id: str, partition: int) -> None:
        if self._unchecked is not None and partition in self._unchecked:
            self._unchecked[partition].discard(agent_id)

    def _due(self, now_s: float) -> Iterator[tuple[int, list[str]]]:
        """The suspects to compare, in portions of one partition."""
        due = [
            (suspect.partition, agent_id)
            for agent_id, suspect in self._suspects.items()
            if suspect.due_s <= now_s and agent_id not in self._working
        ]
        by_partition = itemgetter(0)
        for number, group in groupby(sorted(due, key=by_partition), by_partition):
            while agent_ids := [agent_id for _, agent_id in islice(group, _AT_ONCE)]:
                yield number, agent_ids

    def _clear_due(self, now_s: float) -> bool:
        """Clear the due suspects that agree with ``routes`` as it was last read. Returns whether
        all of them were cleared.

        The last read is recent enough for that, because any later record makes its agent a suspect
        again.
        """
        for number, agent_ids in self._due(now_s):
            accumulator = self._accumulators.get(number)
            if not self._has_read_all or accumulator is None or len(agent_ids) == _AT_ONCE:
                return False
            if self._clear_agreeing(accumulator, agent_ids, now_s):
                return False
        return True

    def _check_due(self, now_s: float) -> None:
        if self._is_doubted:
            return
        for number, agent_ids in self._due(now_s):
            if self._stop.is_set() or len(self._working) >= _IN_FLIGHT:
                return
            self._check(number, agent_ids, now_s)
            self._route_woken()

    def _clear_agreeing(
        self, accumulator: ChangeAccumulator, agent_ids: list[str], now_s: float
    ) -> dict[str, LifeEntry]:
        """Clear the suspects that owe nothing and agree with ``routes``. Returns the life entries
        of the others.
        """
        lives = accumulator.lives.peek([agent_id.encode() for agent_id in agent_ids])
        differing = {}
        for agent_id, life in zip(agent_ids, lives, strict=True):
            if life.owed or not self._recorded.settle(agent_id, life):
                differing[agent_id] = life
                continue
            del self._suspects[agent_id]
            self._mark_checked(agent_id, accumulator.partition)
            self._spare.add(agent_id, self._recorded.spare(agent_id, life), accumulator, now_s)
        return differing

    def _check(self, number: int, agent_ids: list[str], now_s: float) -> None:
        """Compare suspects of one partition with ``routes``, and submit the differing ones."""
        if (accumulator := self._accumulators.get(number)) is None:
            for agent_id in agent_ids:
                del self._suspects[agent_id]
            return
        position = accumulator.next_offset
        end = None  # requested once, and only if a suspect needs it
        for agent_id, life in self._clear_agreeing(accumulator, agent_ids, now_s).items():
            suspect = self._suspects[agent_id]
            if suspect.until is None:
                end = end or self._end_of(number)
                suspect.until = end
            if position >= suspect.until and len(self._working) < _IN_FLIGHT:
                self._submit(agent_id, accumulator, life, now_s)

    def _end_of(self, partition: int) -> int:
        return self._readers.topic("events").end(partition)

    def _lifecycle(self, now_s: float) -> Lifecycle:
        """The workers' access to agents. Connects on demand; `_round` disconnects when idle."""
        if self._client is None:
            # This client's heartbeats must not be mistaken for the compactor's.
            config = self._config.with_(node_id=f"{self._config.node_id}-reconciler")
            self._client = Client(config, follow_index=True)
        self._client_used_s = now_s
        return lifecycle_of(self._client)

    def _submit(
        self, agent_id: str, accumulator: ChangeAccumulator, life: LifeEntry, now_s: float
    ) -> None:
        suspect = self._suspects[agent_id]
        owner_s = 0.0
        if life.owed == (Duty.SPAWN,):
            # An owner takes a while to start many children. By then, a dead one's lease has ended.
            owner_s = self._config.timing.lease_ms / 1000 + self._grace_s - GRACE_S

        def propose(after: LifeEntry, offset: int) -> None:
            accumulator.lives.propose(agent_id.encode(), life, after, offset)

        self._working[agent_id] = self._pool.submit(
            settle_life,
            self._lifecycle(now_s),
            agent_id,
            life,
            self._recorded.of(agent_id),
            propose,
            leave_to_owner=partial(suspect.is_left_to_owner, now_s, owner_s),
            progress=suspect.progress,
        )

    def _collect_results(self, now_s: float) -> None:
        """Collect the workers' results. An agent stays a suspect until a comparison clears it."""
        finished = [agent_id for agent_id, work in self._working.items() if work.done()]
        for agent_id in finished:
            error = self._working.pop(agent_id).exception()
            if error is None:
                problem = ""
                self.settled += 1
            else:
                problem = self._report(f"the life of agent {agent_id!r} is not reconciled", error)
            if (suspect := self._suspects.get(agent_id)) is not None:
                self._reschedule(agent_id, suspect, problem, now_s)

    def _reschedule(self, agent_id: str, suspect: _Suspect, problem: str, now_s: float) -> None:
        """Set the time of a suspect's next comparison, after a worker's attempt."""
        suspect.error = problem
        suspect.until = None
        if not problem and suspect.progress.due_s > now_s:
            # The worker has left the act to its caller for now, which does not count as an attempt.
            suspect.due_s = suspect.progress.due_s
            return
        suspect.attempts += 1
        if suspect.attempts >= _IMPORT_ATTEMPTS:
            self._mark_checked(agent_id, suspect.partition)
        pause_s = back_off(suspect.attempts, self._grace_s, _LONGEST_BACK_OFF_S)
        suspect.due_s = now_s + (jittered(pause_s) if problem else pause_s)

    def _disconnect(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            client.close()
