"""Agents that a process keeps as the log has them, by following their records."""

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
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.concurrency.threads import ElasticThreads, check_cancelled
from headwater.errors import HeadwaterError, RetryableError, TooStale
from headwater.log.causal_past import CausalPast
from headwater.log.fold import Admission, FoldedAgent, fold
from headwater.log.messages.inboxes import inbox_id, is_inbox
from headwater.log.races import note_race
from headwater.recovery import Failed, Recovered, Recovery
from headwater.recovery.bulk import look_many, not_found
from headwater.recovery.followers.agent_log import AgentLog
from headwater.state.values.codec import copy_stored, pack

log = logging.getLogger("headwater.replica")

_WAIT_S = 0.05
_FOLD_S = 0.25
_SWEEP_S = 5.0
_IDLE_S = 60.0
_MOST_AGENTS = 10_000


class ReplicaState(NamedTuple):
    """An agent as a replica had it at one moment: it includes every record below ``end``.

    ``next_offset`` is after the agent's own last record, ``past`` what that may depend on.
    """

    found: Recovered
    agent: FoldedAgent
    next_offset: int
    end: int
    past: CausalPast
    size_bytes: int

    @property
    def recovered(self) -> Recovered:
        """The same as a recovery returns it."""
        return replace(self.found, agent=self.agent, next_offset=self.end)


@dataclass(slots=True, eq=False)
class _Held:
    """An agent of a replica. Readers get ``state``, which never changes. ``agent`` and ``log``
    belong to ``job`` while that runs, and otherwise to the holder of ``lock``.
    """

    state: ReplicaState
    agent: FoldedAgent
    log: AgentLog
    size_bytes: int
    read_s: float
    was_read: bool
    is_torn: bool = False
    """Set while records are folded, so it stays set if an exception ends that early."""
    job: Future[None] | None = None
    lock: threading.Lock = field(default_factory=threading.Lock)


class StateReplicas:
    """Keeps the agents that it was given up to date, each apart from the others.

    A reader folds what has arrived for its agent, and a thread does so for agents that are not
    read. What needs the brokers, as the outcome of a transaction does, is a job of that one agent.

    It drops an agent that was deleted, that cannot be followed, or for which there is no room in
    ``limit_bytes``: recover it again where it is needed. A ``standby`` may be a second behind, and
    keeps agents that are not read; any other drops these after a minute, or to make room.
    """

    def __init__(
        self, recovery: Recovery, limit_bytes: int = 64 << 20, *, standby: bool = False
    ) -> None:
        self._recovery = recovery
        self._limit_bytes = limit_bytes
        self._standby = standby
        self._lock = threading.RLock()
        self._held: dict[str, _Held] = {}
        self._due: dict[str, None] = {}
        self._size_bytes = 0
        self._jobs = ElasticThreads(32, "headwater-replica")
        self._loops = LoopThreads()
        self._closed = self._loops.stopping

    def __len__(self) -> int:
        return len(self._held)

    def __contains__(self, agent_id: str) -> bool:
        return agent_id in self._held

    def agent_ids(self) -> list[str]:
        """The agents that it has."""
        return list(self._held)

    def follow(self, found: Iterable[Recovered]) -> None:
        """Follow these agents from now on. The caller must not use their states any more."""
        for each in found:
            size_bytes = len(pack(each.agent.document))
            with self._lock:
                is_wanted = not (each.head.deleted or self._closed.is_set())
                if is_wanted and each.agent_id not in self and self._make_room(size_bytes):
                    self._keep(each, size_bytes)

    def read(self, agent_id: str, offset: int, deadline_s: float) -> ReplicaState | None:
        """An agent with every record of its partition below ``offset``; waits for them.

        None if the replica does not have the agent. Raises :class:`TooStale` at ``deadline_s``, on
        the monotonic clock.
        """
        until = 0
        while (held := self._held.get(agent_id)) is not None:
            held.was_read, held.read_s = True, suspended_clock()
            job = self._advance(held, until)
            if self._held.get(agent_id) is not held:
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
                until = offset
        return None

    def newest(self, agent_id: str) -> Recovered:
        """An agent at the end of its log, whether it exists or not; it is followed from now on.
        For one that is followed already, or new in a followed partition, this only asks
        where the log ends.

        The caller may fold the agent. Any other change needs :func:`copied`.
        """
        recovery = self._recovery
        if agent_id in self:
            end = recovery.events_end(recovery.partition_of(agent_id))
            deadline_s = time.monotonic() + recovery.config.read_timeout.total_seconds()
            if (state := self.read(agent_id, end, deadline_s)) is not None:
                agent, size = state.agent.share(), state.size_bytes
                return replace(state.found, agent=agent, next_offset=state.end, _state_bytes=size)
        if (found := recovery.recover_recent(agent_id, None)) is None:
            found = recovery.recover_or_empty(agent_id)
        recovery.check_position(found.partition)
        self.follow([replace(found, agent=found.agent.share())])
        return found

    def copy(self, agent_id: str) -> Recovered | None:
        """A copy of an agent, the caller's own."""
        state = self.read(agent_id, 0, 0.0)
        return None if state is None else copied(state.recovered)

    def take(self, agent_ids: Iterable[str]) -> Mapping[str, Recovered]:
        """Remove these agents, and return those that it had."""
        taken = {}
        for agent_id in agent_ids:
            if (held := self._held.get(agent_id)) is not None:
                self._advance(held)
                with held.lock:
                    if self._drop(held):
                        is_used, found = held.was_read or held.is_torn, held.state.recovered
                        taken[agent_id] = copied(found) if is_used else found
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
        agent_id, end, is_shared = found.agent_id, found.next_offset, found.agent.is_shared
        notify = partial(self._due.__setitem__, agent_id, None)
        place = agent_id, found.partition, end
        records = AgentLog(self._recovery, *place, notify, relaxed=self._standby)
        records.subscription.add_past(_unknown_past(found.partition, end))
        past = records.subscription.past
        state = ReplicaState(found, found.agent.share(), end, end, past, size_bytes)
        now_s = suspended_clock()
        self._held[agent_id] = _Held(state, found.agent, records, size_bytes, now_s, is_shared)
        self._size_bytes += size_bytes
        notify()
        # A restart is safe: a failed fold leaves its agent torn, which drops it. Readers fold for
        # themselves meanwhile.
        self._loops.on_demand("replica", self._run, Restart(), self._lock)

    def _make_room(self, size_bytes: int) -> bool:
        """Drop the least recently read agents if needed; whether the bytes fit. Needs the lock."""
        room_bytes = self._limit_bytes - size_bytes
        is_full = self._size_bytes > room_bytes or len(self) >= _MOST_AGENTS
        if is_full and room_bytes >= 0 and not self._standby:
            by_age = sorted(self._held.values(), key=lambda held: held.read_s)
            for number, held in enumerate(by_age):
                # An eighth at least, so that sorting is rare.
                if number < len(by_age) // 8 or self._size_bytes > room_bytes:
                    self._drop(held)
        return self._size_bytes <= room_bytes

    def _is_held(self, held: _Held) -> bool:
        return self._held.get(held.agent.head.agent_id) is held

    def _drop(self, held: _Held) -> bool:
        with self._lock:
            if not self._is_held(held):
                return False
            del self._held[held.agent.head.agent_id]
            self._size_bytes -= held.size_bytes
        held.log.close()
        return True

    def _run(self, stop: threading.Event) -> None:
        sweep_s = 0.0
        while self._held and not stop.wait(_FOLD_S):
            for agent_id in list(self._due):
                self._due.pop(agent_id, None)
                if (held := self._held.get(agent_id)) is not None and self._advance(held):
                    self._due[agent_id] = None
            with self._lock:
                if not self._standby and (now_s := suspended_clock()) > sweep_s:
                    sweep_s = now_s + _SWEEP_S
                    for held in [h for h in self._held.values() if now_s - h.read_s > _IDLE_S]:
                        self._drop(held)

    def _advance(self, held: _Held, until: int = 0) -> Future[None] | None:
        """Fold what has arrived, without waiting. Returns the job that reads further, if one is
        needed for that or to reach ``until``.
        """
        with held.lock:
            if held.job is not None and not held.job.done():
                return held.job
            held.job, subscription = None, held.log.subscription
            if held.is_torn or subscription.is_broken or not self._is_held(held):
                self._drop(held)
            elif held.state.end < max(until, subscription.position):
                held.is_torn = True
                self._fold(held, until, block=False)
                if held.log.is_behind and not held.is_torn:
                    held.is_torn = True
                    held.job = self._jobs.submit(self._fold, held, until, block=True)
            return held.job

    def _fold(self, held: _Held, until: int, *, block: bool) -> None:
        found, shared, next_offset, *_ = held.state
        agent, records, added_bytes = held.agent, held.log, 0
        is_fetched = block or records.has_read_ahead
        losers = found._losers.copy()
        try:
            for offset, change in records.read(agent, until, block=block):
                note_race(losers, agent.head, change, admission := fold(agent, change))
                if admission is not Admission.ADMITTED:
                    continue
                next_offset, added_bytes = offset + 1, added_bytes + len(change.patch)
                if agent.head.deleted:
                    self._drop(held)
                    return
        except RetryableError as error:
            log.debug("agent %s is not up to date: %s", found.agent_id, error)
            self._closed.wait(_WAIT_S)
        except HeadwaterError as error:
            log.debug("agent %s is not followed any more: %s", found.agent_id, error)
            self._drop(held)
            return
        if agent.head is not shared.head:
            shared = agent.share()
            if is_fetched:
                records.subscription.add_past(_unknown_past(found.partition, next_offset))
            self._grow(held, added_bytes)
        if losers != found._losers:
            found = replace(found, _losers=losers)
        end, past = records.next_offset, records.subscription.past
        held.state = ReplicaState(found, shared, next_offset, end, past, held.size_bytes)
        held.is_torn = False

    def _grow(self, held: _Held, added_bytes: int) -> None:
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

    def __len__(self) -> int:
        return len(self._inbox_ids)

    def agent_ids(self) -> list[str]:
        """The agents that it has, without their inboxes."""
        return list(self._inbox_ids)

    def load(self, agent_ids: Iterable[str]) -> Iterator[Recovered | Failed]:
        """Read agents and inboxes in one pass, and follow them. Yields the result for each agent,
        whose state the caller must not use.
        """
        recovery = self._recovery
        for _, keys in recovery.by_partition(agent_ids):
            names = sorted(map(bytes.decode, keys or ()))
            owners, inboxes = {inbox_id(name, recovery.partitions): name for name in names}, []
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
        return super().take([*filter(None, map(self._inbox_ids.get, names)), *names])

    def _keep(self, found: Recovered, size_bytes: int) -> None:
        if not is_inbox(found.agent_id):
            self._inbox_ids[found.agent_id] = inbox_id(found.agent_id, self._recovery.partitions)
        super()._keep(found, size_bytes)

    def _drop(self, held: _Held) -> bool:
        with self._lock:
            if not super()._drop(held):
                return False
            if inbox := self._held.get(self._inbox_ids.pop(held.agent.head.agent_id, "")):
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
    that is known of it is that it was acknowledged by now.
    """
    return CausalPast({partition: next_offset}, suspended_clock(), frozenset({partition}))
