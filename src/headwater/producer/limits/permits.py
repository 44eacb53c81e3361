"""A connection's permits: for each state of a limit, a thread makes the log agree with the tickets.

The thread writes any difference by compare-and-set, until none is left. So a release, a withdrawal
and a record in doubt need no handling of their own. One more thread watches the leases of other
holders.

A *holder* is a process in one *generation* of its lease: a period during which that lease has held
without a break. A ticket is *listed* once the log may have its entry.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from functools import cached_property
from itertools import takewhile
from operator import attrgetter

from headwater.concurrency.clock import back_off, wall_ms
from headwater.concurrency.locks import SafeEvent, SafeLock
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.diagnostics.text import Throttle, error_text
from headwater.errors import ConfigError, HeadwaterError, SessionClosed, TerminalError, Unavailable
from headwater.fleet.usage import LimitReport
from headwater.log.messages.limits import (
    Allowance,
    PermitHolder,
    PermitQueue,
    QueueAddress,
    QueueEntry,
    limit_name,
)
from headwater.producer.limits.tickets import PermitStore, Ticket, is_granted, is_settled, reconcile
from headwater.producer.ownership.claim import Claimant, ExpiryProbes, owned_by
from headwater.producer.ownership.heartbeats import HeartbeatReader, HeartbeatTracker
from headwater.producer.publish.appender import Appender
from headwater.producer.sessions.context import Context
from headwater.state.patch import SET, Op, encode_patch

log = logging.getLogger("headwater.limits")

_MOST_LISTED = 32
"""The log lists only a process's first waiters for a key: one for each permit, up to this many."""
_WATCH_S = 0.1
"""The interval at which the leases of other holders are checked."""
_SWEEP_S = 2.0
"""The interval at which the queues of further keys are visited."""
_LINGER_S = 10.0
"""How long a writer's thread continues after the last use of its limit."""
_SWEPT_KEYS = 100
"""How many keys without a ticket in this process one sweep visits."""
_FIRST_RETRY_S, _LONGEST_RETRY_S = 0.05, 1.0
_LONGEST_TIMER_S = 60.0
"""Bounds a wait, since due times are by the wall clock, which may be set meanwhile."""
_WARN_EVERY_S = 30.0
_MOST_REPORTED = 50
"""How many recently used limits `Permits.usage` reports."""
_SLOW_PROBE = 0.25
"""A probe that takes more than this share of the holder's lease is inconclusive."""
_RESTART = Restart(longest_s=_LONGEST_RETRY_S)


class Permits(PermitStore):
    """Implements :class:`PermitStore` on the log. Its threads run only while limits are in use.

    ``heartbeats`` is a tracker that a node feeds; without one, they are read when needed.
    """

    def __init__(self, context: Callable[[], Context]) -> None:
        super().__init__()
        self._get_context = context
        self.heartbeats: HeartbeatTracker | None = None
        self.lock = SafeLock()
        """Guards all tickets and writers. Reentrant, since a destructor may end a block."""
        self.writers: dict[str, LimitWriter] = {}
        """By the id of a limit's state."""
        self.expired: frozenset[PermitHolder] = frozenset()
        """The other holders whose leases have expired. The writers evict their entries."""
        self.is_closing = False
        self._writing = LoopThreads()
        self._watching = LoopThreads()
        self.closed = self._writing.stopping
        self._asked_us = 0
        """The time of the last request. It rises strictly, so it gives an order and unique ids."""
        self._used: dict[tuple[str, bool], Allowance] = {}
        """The named limits, by name and by whether they have keys. The last used one comes last."""

    @cached_property
    def context(self) -> Context:
        """The connection's resources. They include this object, so they are looked up lazily."""
        return self._get_context()

    def now_ms(self) -> int:
        """The wall clock, rounded up so that no pause or period of a rate ends early."""
        return wall_ms() + 1

    def check_may_block(self) -> None:
        """See :class:`PermitStore`."""
        if asyncio._get_running_loop() is not None:
            raise ConfigError("`with limit` would block the event loop; write `async with`")

    def ask(self, ticket: Ticket) -> None:
        """See :class:`PermitStore`."""
        with self.lock:
            if self.is_closing:
                ticket.error, ticket.is_ended = _closed_error(), True
                return
            writer = self._writer(ticket.address.state_id)
            self._asked_us = max(self._asked_us + 1, 1000 * wall_ms())
            ticket.entry_id = f"{self.context.lease.incarnation[:8].hex()}{self._asked_us:x}"
            ticket.arrival = writer.version, self._asked_us
            writer.tickets.setdefault(ticket.address.key, {})[ticket] = None
            writer.wake.set()
            self._note_use(ticket)

    def _note_use(self, ticket: Ticket) -> None:
        """Make a ticket's limit the last used one, for :meth:`usage`."""
        limit = limit_name(ticket.address.state_id)
        if limit is None:  # a kind's `max_running`
            return
        self._used.pop(limit, None)
        self._used[limit] = ticket.allowance
        if len(self._used) > _MOST_REPORTED:
            del self._used[next(iter(self._used))]

    def usage(self) -> list[LimitReport]:
        """See :class:`PermitStore`."""
        with self.lock:
            used, writers = dict(self._used), dict(self.writers)
        held: Counter[tuple[str, bool]] = Counter()
        waiting: Counter[tuple[str, bool]] = Counter()
        for state_id, writer in writers.items():  # a limit with keys has several states
            limit = limit_name(state_id)
            if limit is None or limit not in used:
                continue
            for ticket in writer.all_tickets():
                if not ticket.is_ended:
                    counter = held if ticket.is_granted else waiting
                    counter[limit] += 1
        return [
            LimitReport(
                name=name,
                has_keys=has_keys,
                held=held[name, has_keys],
                waiting=waiting[name, has_keys],
                **allowance._asdict(),
            )
            for (name, has_keys), allowance in used.items()
        ]

    def follow(
        self, address: QueueAddress, notify: Callable[[], object]
    ) -> Mapping[str, QueueEntry] | None:
        """See :class:`PermitStore`."""
        with self.lock:
            return None if self.is_closing else self._writer(address.state_id).follow(notify)

    def _writer(self, state_id: str) -> LimitWriter:
        """The writer of a state. This starts its thread and the watch, unless they run. The caller
        must hold the lock.
        """
        writer = self.writers.get(state_id)
        if writer is None:
            writer = LimitWriter(self, state_id)
            writer.start(self._writing)
            self.writers[state_id] = writer
        self._watching.on_demand("holders", self._watch, _RESTART, self.lock)
        return writer

    def end(self, ticket: Ticket) -> None:
        """See :class:`PermitStore`."""
        with self.lock:
            ticket.is_ended = True
            writer = self.writers.get(ticket.address.state_id)
            if writer is None:
                return
            if ticket.is_listed:
                writer.wake.set()
            else:
                writer.forget(ticket)

    def interrupt(self, ticket: Ticket) -> None:
        """End a ticket, unless its step was abandoned. The call of such a step may still be
        running, so `_end_abandoned` ends its ticket a lease later.
        """
        if ticket.owner is None or ticket.owner._blocked is None:
            self.end(ticket)

    def fail(self, tickets: Iterable[Ticket], error: HeadwaterError) -> None:
        """End the tickets with an error, unless they were granted or have ended."""
        for ticket in tickets:
            with self.lock:
                if not ticket.is_waiting:
                    continue
                ticket.error = error
                self.end(ticket)
            ticket.notify()

    def close(self, timeout_s: float) -> None:
        """Withdraw all waiters, and wait up to ``timeout_s`` until the log has all withdrawals and
        releases. Permits that are in use return when the lease expires.
        """
        with self.lock:
            self.is_closing = True
            writers = list(self.writers.values())
        until_s = time.monotonic() + timeout_s
        try:
            for writer in writers:
                self.fail(writer.all_tickets(), _closed_error())
                writer.wake.set()
            for writer in writers:
                writer.thread.join(max(0.0, until_s - time.monotonic()))
        finally:
            self.closed.set()
            self._watching.stop(max(0.0, until_s - time.monotonic()))

    def _watch(self, stop: threading.Event) -> None:
        """Look for abandoned tickets and expired holders, as long as any writer runs."""
        generation = 0
        with closing(HolderWatch(self.context, self.heartbeats)) as watch:
            while not stop.wait(_WATCH_S):
                writers = list(self.writers.values())
                if not writers:
                    return
                self._end_abandoned(ticket for writer in writers for ticket in writer.all_tickets())
                before = generation, self.expired
                others = {holder for writer in writers for holder in writer.others}
                self.expired = watch.expired(others)
                generation = self.context.lease.clock.term.generation
                # Expired entries must be evicted, and own entries must name a new generation.
                if (generation, self.expired) != before:
                    for writer in writers:
                        writer.sweep_soon()

    def _end_abandoned(self, tickets: Iterable[Ticket]) -> None:
        """End the tickets of sessions that have ended.

        A waiting ticket fails at once. A granted one may still be in its call, so it gets one more
        lease.
        """
        now_s = time.monotonic()
        for ticket in tickets:
            if ticket.is_ended or ticket.owner is None or ticket.owner._blocked is None:
                continue
            self.fail([ticket], ticket.owner._blocked)
            ticket.abandoned_s = min(ticket.abandoned_s, now_s)
            if now_s - ticket.abandoned_s >= self.context.lease.lease_ms / 1000:
                self.end(ticket)


def _closed_error() -> SessionClosed:
    return SessionClosed("this connection was closed")


class HolderWatch:
    """Finds the holders whose leases have expired. For one thread.

    Silence counts only while the brokers answer this process promptly: after a stall, the holder
    has a whole lease to send a heartbeat.
    """

    def __init__(self, context: Context, tracker: HeartbeatTracker | None) -> None:
        self._context = context
        self._lease = context.lease
        self._tracker = tracker
        self._reader: HeartbeatReader | None = None
        self._probes = ExpiryProbes(context.lease)
        self._seen_s: dict[PermitHolder, float] = {}
        """When each holder was first seen in a queue."""
        self._expired: frozenset[PermitHolder] = frozenset()
        self._prompt_since_s = self._lease.clock.now()
        """Since when the brokers have answered this process promptly."""
        self._generation = self._lease.clock.term.generation
        self._warnings = Throttle(_WARN_EVERY_S)

    def expired(self, holders: set[PermitHolder]) -> frozenset[PermitHolder]:
        """The holders whose leases are known to have expired. That is final for a generation."""
        now_s = self._lease.clock.now()
        self._seen_s = {holder: self._seen_s.get(holder, now_s) for holder in sorted(holders)}
        self._expired &= holders
        try:
            if holders or self._reader is not None:
                tracker = self._current_tracker()
                self._expired |= {
                    holder for holder in self._seen_s if self._has_expired(holder, tracker)
                }
        except Exception as error:  # noqa: BLE001 - no permit would return without this thread
            self.close()
            if self._warnings.allow() is not None:
                log.warning("the holders of permits are not checked now: %s", error_text(error))
        return self._expired

    def _current_tracker(self) -> HeartbeatTracker:
        """The node's tracker, or else an own one that has read the heartbeats that have arrived."""
        if self._tracker is not None:
            return self._tracker
        self._reader = self._reader or HeartbeatReader(
            self._context.config, self._lease.clock.now, self._context.recovery.scans
        )
        self._reader.read(0)
        return self._reader.tracker

    def _has_expired(self, holder: PermitHolder, tracker: HeartbeatTracker) -> bool:
        lease = self._lease
        began_s = lease.clock.now()
        if lease.strained or not lease.holds(self._generation):
            self._prompt_since_s, self._generation = began_s, lease.clock.term.generation
        # Only a probe that follows the entry also follows the first heartbeat of its generation.
        not_before_s = max(self._seen_s[holder], self._prompt_since_s + holder.lease_ms / 1000)
        has_expired = self._probes.has_expired(holder, tracker, not_before_s)
        if lease.clock.now() - began_s > _SLOW_PROBE * holder.lease_ms / 1000:
            self._prompt_since_s = lease.clock.now()
            return False
        return has_expired

    def close(self) -> None:
        """Stop reading heartbeats."""
        reader, self._reader = self._reader, None
        if reader is not None:
            reader.close()


class LimitWriter:
    """Follows one state of a limit, and writes to it, on a thread of its own."""

    def __init__(self, permits: Permits, state_id: str) -> None:
        self._permits = permits
        self._state_id = state_id
        self._timeout_s = permits.context.config.send_timeout.total_seconds()
        self.wake = SafeEvent()
        who = Claimant(agent_id=state_id, session_id="limit", request_id=None)
        self._state = Appender(permits.context, who, self._timeout_s, self.wake.set)
        self.tickets: dict[str, dict[Ticket, None]] = {}
        """By key, an ordered set of the tickets, in the order of their arrival."""
        self.version = -1
        """The last version of the state that was read; -1 before the first read."""
        self.others: frozenset[PermitHolder] = frozenset()
        """The other processes that have entries."""
        self._holders: dict[str, set[PermitHolder]] = {}
        """The other processes by key, as of the last visit of that key's queue."""
        self._unswept: list[str] = []
        """The keys that the sweeps have yet to visit. The next one is last."""
        self._entries: Mapping[str, QueueEntry] | None = None
        """For :meth:`follow`: the entries as they were last read."""
        self._on_change: Callable[[], object] | None = None
        """The follower's callback; None if the queue is not followed."""
        self._next_sweep_s = -math.inf
        self._used_s = time.monotonic()
        self._warnings = Throttle(_WARN_EVERY_S)

    def start(self, loops: LoopThreads) -> None:
        """Start the thread, which ends once the limit is no longer in use."""
        self.thread = loops.start("limit", self._run, _RESTART, self._state.close)

    def all_tickets(self) -> list[Ticket]:
        """The tickets of all keys."""
        with self._permits.lock:
            return [ticket for of_key in list(self.tickets.values()) for ticket in list(of_key)]

    def follow(self, notify: Callable[[], object]) -> Mapping[str, QueueEntry] | None:
        """See :meth:`PermitStore.follow`."""
        was_followed = self._on_change is not None
        self._on_change = notify
        self._used_s = time.monotonic()
        if not was_followed:
            self.wake.set()
        return self._entries

    def forget(self, ticket: Ticket) -> None:
        """Drop a ticket that has no entry in the log."""
        with self._permits.lock:
            tickets = self.tickets.get(ticket.address.key, {})
            tickets.pop(ticket, None)
            if not tickets:
                self.tickets.pop(ticket.address.key, None)
            self._used_s = time.monotonic()

    def sweep_soon(self) -> None:
        """Have the thread visit the queues with tickets at once, and the next keys of the sweep."""
        self._next_sweep_s = -math.inf
        self.wake.set()

    def _run(self, stop: threading.Event) -> None:
        failures = 0
        failing_since_s = math.inf
        while not stop.is_set() and not self._retire():
            began_s = time.monotonic()
            try:
                self.wake.clear()  # before the tickets are read, so that no change is missed
                pause_s = self._write_once()
            except Exception as error:  # noqa: BLE001 - waiters get it after the send timeout
                failures += 1
                failing_since_s = min(failing_since_s, began_s)
                self._report(error, time.monotonic() - failing_since_s)
                stop.wait(back_off(failures, _FIRST_RETRY_S, _LONGEST_RETRY_S))
            else:
                failures = 0
                failing_since_s = math.inf
                if not self._is_finished():
                    longest_s = _LONGEST_TIMER_S if self.tickets else _SWEEP_S
                    self.wake.wait(min(pause_s, longest_s))

    def _is_finished(self) -> bool:
        """Whether the thread has nothing left to do."""
        if self._permits.is_closing:
            # Permits that are in use are not awaited. They return when the lease expires.
            return all(ticket.is_granted and not ticket.is_ended for ticket in self.all_tickets())
        return not self.tickets and time.monotonic() - self._used_s > _LINGER_S

    def _retire(self) -> bool:
        """Unregister this writer if it is finished. Returns whether it was."""
        with self._permits.lock:  # so that no new ticket is given to a writer that ends
            if not self._is_finished():
                return False
            self._permits.writers.pop(self._state_id, None)
            return True

    def _report(self, error: Exception, failing_s: float) -> None:
        """Log a failed write. The waiters fail too, after a terminal error or the send timeout."""
        if self._warnings.allow() is not None and not self._permits.is_closing:
            log.warning("%s is not written, trying again: %s", self._state_id, error_text(error))
        failure: HeadwaterError
        if isinstance(error, TerminalError):
            failure = error
        elif isinstance(error.__cause__, TerminalError):
            failure = error.__cause__
        elif failing_s >= self._timeout_s:
            failure = Unavailable(
                f"{self._state_id} could not be written for {failing_s:.0f} s, so no permit was "
                f"granted; try again: {error_text(error)}"
            )
        else:
            return
        impatient = (ticket for ticket in self.all_tickets() if not ticket.is_patient)
        self._permits.fail(impatient, failure)

    def _write_once(self) -> float:
        """Write one record, if there is anything to write. Returns the seconds until the next."""
        state = self._state
        if state.sent is not None:
            # The last record is in doubt. It could still arrive, with an entry whose ticket is
            # gone.
            state.resolve()
            state.sent = None
        ops, again_ms = self._plan()
        if not ops:
            return max(0.0, again_ms - wall_ms()) / 1000
        if wait_s := state.rivals.wait_s():
            # Other writers go first. Each of their records wakes this thread early.
            return max(wait_s, _FIRST_RETRY_S)
        if state.head.owned:
            raise owned_by(state.head, "it is a limit; open and release this id")
        if not state.agent.document["session_id"]:  # only a valid state gets a full snapshot
            ops += [(SET, (name,), "limit") for name in ("session_id", "status")]
        state.append("CHANGE", encode_patch(ops))
        state.outcome()  # if the record was refused, the next plan has its operations again
        state.sent = None
        return 0.0

    def _plan(self) -> tuple[list[Op], float]:
        """Read the log, and hand out the permits that it grants.

        Returns the operations that the log lacks, and the time in ms at which to look again.
        """
        lease = self._permits.context.lease
        state = self._state
        me = PermitHolder(lease.incarnation, lease.start(), lease.node_id, lease.lease_ms)
        state.glance()  # loads the state from events in memory if it can, which saves a recovery
        state.read_arrived(block=True)
        active_keys = self._update_version()
        data = state.agent.document["data"]
        now_ms = wall_ms()
        swept_keys = self._keys_to_sweep(data)
        ops: list[Op] = []
        again_ms = math.inf
        for key in dict.fromkeys([*active_keys, *swept_keys]):
            queue = PermitQueue(data.get(key), now_ms)
            if self._on_change is not None and queue.entries != self._entries:
                self._entries = dict(queue.entries)
                self._on_change()
            self._hand_out(queue, me, key)
            self._holders.pop(key, None)
            if others := self._evict_expired(queue, me):
                self._holders[key] = others
            with self._permits.lock:  # or a waiter could leave without the next one being listed
                listed = _list_front(list(self.tickets.get(key, ())))
                update = reconcile(queue, me, listed)
            if update.must_write:
                ops.extend(queue.ops(key))
            again_ms = min(again_ms, update.again_ms)
        self.others = frozenset().union(*self._holders.values())
        if swept_keys and ops:
            # Sweep again at once: this record may be refused, or more keys may be unused.
            self._next_sweep_s = -math.inf
        return ops, again_ms

    def _keys_to_sweep(self, data: Iterable[str]) -> list[str]:
        """The next keys to visit, if a sweep is due. Sweeps cycle through all keys, so that unused
        queues and dead holders are removed.
        """
        if time.monotonic() < self._next_sweep_s:
            return []
        self._next_sweep_s = time.monotonic() + _SWEEP_S
        if not self._unswept:
            all_keys = dict.fromkeys([*data, *self._holders])
            self._unswept = list(reversed(all_keys))
        count = min(_SWEPT_KEYS, len(self._unswept))
        return [self._unswept.pop() for _ in range(count)]

    def _update_version(self) -> list[str]:
        """Record how far the state was read. Returns the keys that have tickets or are followed."""
        with self._permits.lock:
            if self.version < 0:
                # These tickets arrived before the first read, and would precede all other waiters.
                for ticket in self.all_tickets():
                    _version, asked_us = ticket.arrival
                    ticket.arrival = self._state.head.version, asked_us
            self.version = self._state.head.version
            keys = list(self.tickets)
            if self._on_change is not None:
                keys.append("")  # only a queue without a key can be followed
            return keys

    def _hand_out(self, queue: PermitQueue, me: PermitHolder, key: str) -> None:
        """Notify the tickets that a queue grants, and forget the settled ones."""
        permits = self._permits
        with permits.lock:
            tickets = list(self.tickets.get(key, ()))
            listed = list(takewhile(attrgetter("is_listed"), tickets))  # they come first
        for ticket in listed:
            if is_settled(queue, ticket):
                self.forget(ticket)
            elif ticket.is_waiting and is_granted(queue, me, ticket):
                with permits.lock:
                    # Once the lease has expired, another process may evict the entry.
                    holds_lease = permits.context.lease.holds(me.generation)
                    ticket.is_granted = holds_lease and not ticket.is_ended
                if ticket.is_granted:
                    ticket.notify()

    def _evict_expired(self, queue: PermitQueue, me: PermitHolder) -> set[PermitHolder]:
        """Evict the entries of expired holders. Returns all other processes that the queue had
        before, including the expired ones.

        `HolderWatch` checks their leases. It forgets a holder that is not returned, so an expired
        one has to stay until the log has its eviction.
        """
        holders = {entry.holder for entry in queue.entries.values()}
        others = {holder for holder in holders if holder.incarnation != me.incarnation}
        if expired := others & self._permits.expired:
            for entry_id, entry in list(queue.entries.items()):
                if entry.holder in expired:
                    queue.evict(entry_id)
        return others


def _list_front(tickets: list[Ticket]) -> list[Ticket]:
    """Mark the front of a key's tickets as listed, and return it; see `_MOST_LISTED`.

    The front ends with the last waiter that the log needs to keep the order.
    """
    waiters = 0
    for index, ticket in enumerate(tickets):
        most_waiters = min(ticket.allowance.concurrency or _MOST_LISTED, _MOST_LISTED)
        if waiters >= most_waiters and not ticket.is_listed:
            return tickets[:index]
        ticket.is_listed = True
        # Tickets with a due time are not counted: a node asks only for the front of its queue.
        if ticket.is_waiting and ticket.due_ms is None:
            waiters += 1
    return tickets
