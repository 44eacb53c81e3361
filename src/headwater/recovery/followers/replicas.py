"""Replicas: agents that a process keeps in memory and up to date, by following their records."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.concurrency.threads import ElasticThreads, check_cancelled
from headwater.errors import HeadwaterError, RetryableError, TooStale
from headwater.log.causal_past import CausalPast
from headwater.log.fold import Admission, FoldedAgent, fold
from headwater.log.lost_races import note_race
from headwater.log.messages.inboxes import inbox_id, is_inbox
from headwater.recovery import Failed, Recovered, Recovery
from headwater.recovery.bulk import look_many, not_found
from headwater.recovery.followers.agent_log import AgentLog
from headwater.state.values.codec import copy_stored, pack

log = logging.getLogger("headwater.replica")

_WAIT_S = 0.05
_FOLD_S = 0.25
"""How often the background thread folds the records that have arrived."""
_SWEEP_S = 5.0
"""How often it drops the agents that were not read for ``_IDLE_S``."""
_IDLE_S = 60.0
_MOST_AGENTS = 10_000


class ReplicaState(NamedTuple):
    """An agent as a replica had it at one moment."""

    found: Recovered
    """The recovery from which the replica began. Use ``agent`` instead of its state."""
    agent: FoldedAgent
    next_offset: int
    """The offset after the agent's own last record, or the end of ``found`` if that is later."""
    end: int
    """``agent`` includes every record of its partition below this offset."""
    past: CausalPast
    """The records that the agent's state may depend on."""
    size_bytes: int

    @property
    def recovered(self) -> Recovered:
        """The same as a recovery returns it."""
        return replace(self.found, agent=self.agent, next_offset=self.end)


@dataclass(slots=True, eq=False)
class _HeldAgent:
    """An agent that a replica holds.

    ``agent`` and ``log`` belong to ``job`` while it runs, and otherwise to the holder of ``lock``.
    """

    state: ReplicaState
    """What readers get. It is replaced as a whole, and never changed."""
    agent: FoldedAgent
    """The working copy, into which records are folded."""
    log: AgentLog
    size_bytes: int
    """An estimate of the packed size; see ``StateReplicas._grow``."""
    read_s: float
    """When the agent was last read, or added."""
    is_shared: bool
    """Whether a reader or an earlier owner may hold parts of the document."""
    is_torn: bool = False
    """Set while records are folded, so it stays set if an exception ends that early."""
    job: Future[None] | None = None
    """A fold that waits for the brokers, on another thread."""
    lock: SafeLock = field(default_factory=SafeLock)


class StateReplicas:
    """Keeps the agents that it was given up to date, each independently of the others.

    A reader folds the records that have arrived for its agent, and a background thread does so for
    agents that are not read. Work that needs the brokers, such as finding the outcome of a
    transaction, runs as a job of that one agent.

    An agent is dropped if it was deleted, cannot be followed, or does not fit into ``limit_bytes``.
    The caller then recovers it again when it is needed. A ``standby`` may be a second behind, and
    keeps agents that are not read. Any other replica drops those after a minute, or to make room.
    """

    def __init__(
        self, recovery: Recovery, limit_bytes: int = 64 << 20, *, standby: bool = False
    ) -> None:
        self._recovery = recovery
        self._limit_bytes = limit_bytes
        self._standby = standby
        self._lock = SafeLock()
        self._held: dict[str, _HeldAgent] = {}
        self._due: dict[str, None] = {}
        """An ordered set of the agents that may have new records, for the background thread."""
        self._size_bytes = 0
        """The sum of ``size_bytes`` over ``_held``. Both change only under ``_lock``."""
        self._jobs = ElasticThreads(32, "headwater-replica")
        self._loops = LoopThreads()
        self._closed = self._loops.stopping

    def __len__(self) -> int:
        return len(self._held)

    def __contains__(self, agent_id: str) -> bool:
        return agent_id in self._held

    def agent_ids(self) -> list[str]:
        """The ids of the agents that are held."""
        return list(self._held)

    def follow(self, found: Iterable[Recovered]) -> None:
        """Follow these agents from now on, except those that are deleted or do not fit. The caller
        must not use their states any more.
        """
        for recovered in found:
            size_bytes = len(pack(recovered.agent.document))
            with self._lock:
                if recovered.head.deleted or self._closed.is_set():
                    continue
                if recovered.agent_id not in self and self._make_room(size_bytes):
                    self._keep(recovered, size_bytes)

    def read(self, agent_id: str, offset: int, deadline_s: float) -> ReplicaState | None:
        """An agent with every record of its partition below ``offset``; waits for them.

        None if the replica does not have the agent. Raises :class:`TooStale` at ``deadline_s``, on
        the monotonic clock.
        """
        until = 0
        while (held := self._held.get(agent_id)) is not None:
            held.is_shared, held.read_s = True, suspended_clock()
            job = self._advance(held, until)
            if self._held.get(agent_id) is not held:  # it was dropped
                break
            if held.state.end >= offset:
                return held.state
            left_s = deadline_s - time.monotonic()
            if left_s <= 0:
                raise TooStale(
                    f"agent {agent_id!r}: its partition was read up to offset {held.state.end} in "
                    f"time, and the read has to include everything below {offset}; try again, or "
                    "read at a weaker level"
                )
            check_cancelled()
            if job is not None:
                with suppress(TimeoutError):
                    job.exception(min(left_s, _WAIT_S))
            elif not held.log.subscription.wait(offset, left_s):
                until = offset  # the follower will not get there soon, so ask the brokers
        return None

    def newest(self, agent_id: str) -> Recovered:
        """An agent at the end of its log, whether it exists or not. It is passed to :meth:`follow`.

        If the agent is already followed, or is new in a followed partition, the only request is for
        the end of the log. The caller may fold records into the result. For any other change, it
        must use :func:`copied`.
        """
        recovery = self._recovery
        if agent_id in self:
            end = recovery.events_end(recovery.partition_of(agent_id))
            deadline_s = time.monotonic() + recovery.config.read_timeout.total_seconds()
            if (state := self.read(agent_id, end, deadline_s)) is not None:
                return replace(
                    state.found,
                    agent=state.agent.share(),
                    next_offset=state.end,
                    _state_bytes=state.size_bytes,
                )
        if (found := recovery.recover_recent(agent_id, None)) is None:
            found = recovery.recover_or_empty(agent_id)
        recovery.check_position(found.partition)  # which `recover_recent` may not have done
        self.follow([replace(found, agent=found.agent.share())])
        return found

    def copy(self, agent_id: str) -> Recovered | None:
        """A copy of an agent that the caller may change; None if the agent is not held."""
        state = self.read(agent_id, offset=0, deadline_s=0.0)
        return None if state is None else copied(state.recovered)

    def take(self, agent_ids: Iterable[str]) -> Mapping[str, Recovered]:
        """Remove these agents, and return the ones that were held. The caller may change them."""
        taken = {}
        for agent_id in agent_ids:
            held = self._held.get(agent_id)
            if held is None:
                continue
            self._advance(held)
            with held.lock:
                if self._drop(held):
                    # A reader, or a job that is still folding, may share parts of the document.
                    needs_copy = held.is_shared or held.is_torn
                    recovered = held.state.recovered
                    taken[agent_id] = copied(recovered) if needs_copy else recovered
        return taken

    def close(self) -> None:
        """Stop following."""
        with self._lock:
            self._closed.set()
            for held in list(self._held.values()):
                self._drop(held)
        self._loops.stop(None)
        self._jobs.retire()

    def _keep(self, found: Recovered, size_bytes: int) -> None:
        """Begin to follow an agent. The caller holds the lock, and has made room."""
        agent_id, end = found.agent_id, found.next_offset
        is_shared = found.agent.is_shared  # read first, since `share` below sets it
        mark_due = partial(self._due.__setitem__, agent_id, None)
        agent_log = AgentLog(
            self._recovery, agent_id, found.partition, end, mark_due, relaxed=self._standby
        )
        agent_log.subscription.add_past(_unknown_past(found.partition, end))
        past = agent_log.subscription.past
        state = ReplicaState(
            found=found,
            agent=found.agent.share(),
            next_offset=end,
            end=end,
            past=past,
            size_bytes=size_bytes,
        )
        self._held[agent_id] = _HeldAgent(
            state=state,
            agent=found.agent,
            log=agent_log,
            size_bytes=size_bytes,
            read_s=suspended_clock(),
            is_shared=is_shared,
        )
        self._size_bytes += size_bytes
        mark_due()
        # A restart is safe: a failed fold leaves its agent torn, which drops it. Readers fold for
        # themselves meanwhile.
        self._loops.on_demand("replica", self._run, Restart(), self._lock)

    def _make_room(self, size_bytes: int) -> bool:
        """Drop the least recently read agents if needed, and return whether ``size_bytes`` more
        fit. A standby drops none, and is not limited by ``_MOST_AGENTS``. The caller has the lock.
        """
        room_bytes = self._limit_bytes - size_bytes
        is_full = self._size_bytes > room_bytes or len(self) >= _MOST_AGENTS
        can_ever_fit = room_bytes >= 0
        if is_full and can_ever_fit and not self._standby:
            by_age = sorted(self._held.values(), key=lambda held: held.read_s)
            for number, held in enumerate(by_age):
                # An eighth at least, so that sorting is rare.
                if number < len(by_age) // 8 or self._size_bytes > room_bytes:
                    self._drop(held)
        return self._size_bytes <= room_bytes

    def _is_held(self, held: _HeldAgent) -> bool:
        return self._held.get(held.agent.head.agent_id) is held

    def _drop(self, held: _HeldAgent) -> bool:
        """Stop following an agent. Returns False if it was already dropped."""
        with self._lock:
            if not self._is_held(held):
                return False
            del self._held[held.agent.head.agent_id]
            self._size_bytes -= held.size_bytes
        held.log.close()
        return True

    def _run(self, stop: threading.Event) -> None:
        """The background thread, which ends when no agent is held."""
        next_sweep_s = 0.0
        while self._held and not stop.wait(_FOLD_S):
            self._fold_due()
            with self._lock:
                if self._standby:
                    continue
                now_s = suspended_clock()
                if now_s > next_sweep_s:
                    next_sweep_s = now_s + _SWEEP_S
                    idle = [held for held in self._held.values() if now_s - held.read_s > _IDLE_S]
                    for held in idle:
                        self._drop(held)

    def _fold_due(self) -> None:
        for agent_id in list(self._due):
            self._due.pop(agent_id, None)
            held = self._held.get(agent_id)
            if held is None:
                continue
            job = self._advance(held)
            if job is not None:  # look again after the job, for the records that came meanwhile
                self._due[agent_id] = None

    def _advance(self, held: _HeldAgent, until: int = 0) -> Future[None] | None:
        """Fold the records that have arrived, without waiting.

        If the brokers are needed for them, or to reach ``until``, this returns the job that reads
        on.
        """
        with held.lock:
            if held.job is not None and not held.job.done():
                return held.job
            held.job = None
            subscription = held.log.subscription
            if held.is_torn or subscription.is_broken or not self._is_held(held):
                self._drop(held)
            elif held.state.end < max(until, subscription.position):
                held.is_torn = True
                self._fold(held, until, block=False)
                if held.log.is_behind and not held.is_torn:
                    held.is_torn = True
                    held.job = self._jobs.submit(self._fold, held, until, block=True)
            return held.job

    def _fold(self, held: _HeldAgent, until: int, *, block: bool) -> None:
        """Fold records into the working copy, and publish a new ``held.state``.

        The caller sets ``held.is_torn``. It is cleared here once the state is published.
        """
        state = held.state
        found, shared, next_offset = state.found, state.agent, state.next_offset
        agent, records = held.agent, held.log
        added_bytes = 0
        # The follower knows the causal past only of the records that it has seen itself.
        may_bypass_follower = block or records.has_read_ahead
        losers = found._losers.copy()
        try:
            for offset, change in records.read(agent, until, block=block):
                head_before = agent.head
                admission = fold(agent, change)
                note_race(losers, head_before, change, admission)
                if admission is not Admission.ADMITTED:
                    continue
                next_offset = offset + 1
                added_bytes += len(change.patch)
                if agent.head.deleted:
                    self._drop(held)
                    return
        except RetryableError as error:
            # The log raises this between two records, so what was folded can still be published.
            log.debug("agent %s is not up to date: %s", found.agent_id, error)
            self._closed.wait(_WAIT_S)
        except HeadwaterError as error:
            log.debug("agent %s is not followed any more: %s", found.agent_id, error)
            self._drop(held)
            return
        if agent.head is not shared.head:  # a record was admitted
            shared = agent.share()
            if may_bypass_follower:
                records.subscription.add_past(_unknown_past(found.partition, next_offset))
            self._grow(held, added_bytes)
        if losers != found._losers:
            found = replace(found, _losers=losers)
        held.state = ReplicaState(
            found=found,
            agent=shared,
            next_offset=next_offset,
            end=records.next_offset,
            past=records.subscription.past,
            size_bytes=held.size_bytes,
        )
        held.is_torn = False

    def _grow(self, held: _HeldAgent, added_bytes: int) -> None:
        """Add the size of new patches to an agent's size, and drop agents that do not fit any more.

        The sum overestimates, since a patch may replace values. So once it exceeds the limit, the
        state itself is measured.
        """
        if self._size_bytes + added_bytes > self._limit_bytes:
            added_bytes = len(pack(held.agent.document)) - held.size_bytes
        with self._lock:
            held.size_bytes += added_bytes
            if self._is_held(held):
                self._size_bytes += added_bytes
                if not self._make_room(0):
                    self._drop(held)


class StandbyAgents(StateReplicas):
    """Agents that this process may have to take over, each with its inbox while there is room."""

    def __init__(self, recovery: Recovery, limit_bytes: int) -> None:
        super().__init__(recovery, limit_bytes, standby=True)
        self._inbox_ids: dict[str, str] = {}
        """The id of each held agent's inbox, by agent, whether or not the inbox is held."""

    def __len__(self) -> int:
        return len(self._inbox_ids)

    def agent_ids(self) -> list[str]:
        """The ids of the agents that are held, without their inboxes."""
        return list(self._inbox_ids)

    def load(self, agent_ids: Iterable[str]) -> Iterator[Recovered | Failed]:
        """Read agents and inboxes in one pass, and follow them. Yields the result for each agent,
        whose state the caller must not use.
        """
        recovery = self._recovery
        for _, keys in recovery.by_partition(agent_ids):
            names = sorted(map(bytes.decode, keys or ()))
            owners = {inbox_id(name, recovery.partitions): name for name in names}
            inboxes = []  # followed after the agents, which get the room first
            for found in look_many(recovery, [*names, *owners]):
                if found.agent_id in owners:
                    inboxes.append(found)
                elif isinstance(found, Failed):
                    yield found
                elif found.head.exists:
                    self.follow([found])
                    yield found
                else:
                    yield not_found(found.agent_id)
            for inbox in inboxes:
                with self._lock:
                    if isinstance(inbox, Recovered) and owners[inbox.agent_id] in self:
                        self.follow([inbox])

    def take(self, agent_ids: Iterable[str]) -> Mapping[str, Recovered]:
        """Remove these agents, and return them and their inboxes, each under its own id."""
        names = list(agent_ids)
        inboxes = [inbox for inbox in map(self._inbox_ids.get, names) if inbox is not None]
        # Inboxes come first, because removing an agent drops its inbox.
        return super().take([*inboxes, *names])

    def _keep(self, found: Recovered, size_bytes: int) -> None:
        if not is_inbox(found.agent_id):
            self._inbox_ids[found.agent_id] = inbox_id(found.agent_id, self._recovery.partitions)
        super()._keep(found, size_bytes)

    def _drop(self, held: _HeldAgent) -> bool:
        with self._lock:
            if not super()._drop(held):
                return False
            inbox_name = self._inbox_ids.pop(held.agent.head.agent_id, None)
            if inbox_name is not None and (inbox := self._held.get(inbox_name)) is not None:
                super()._drop(inbox)
        return True


def copied(found: Recovered) -> Recovered:
    """The same agent, with a state of its own."""
    agent = found.agent
    return replace(
        found, agent=FoldedAgent(agent.head, copy_stored(agent.document), agent.inapplicable)
    )


def _unknown_past(partition: int, next_offset: int) -> CausalPast:
    """The causal past of snapshots, transactions, and records that the follower has not seen. All
    that is known about it is that it was acknowledged before this call.
    """
    return CausalPast({partition: next_offset}, suspended_clock(), frozenset({partition}))
