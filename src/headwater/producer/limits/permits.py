"""A connection's permits: for each state of a limit, a thread makes the log agree with the tickets.

It writes by compare-and-set whatever differs, until nothing does. So a release, a withdrawal and a
record in doubt need no handling of their own. One more thread watches the leases of other holders.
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
_WATCH_S, _SWEEP_S, _LINGER_S = 0.1, 2.0, 10.0
_SWEPT_KEYS = 100
"""How many keys without a ticket in this process one sweep visits."""
_FIRST_RETRY_S, _LONGEST_RETRY_S = 0.05, 1.0
_LONGEST_TIMER_S = 60.0
"""Due times are of the wall clock, which may be set; timers are not."""
_WARN_EVERY_S = 30.0
_MOST_REPORTED = 50
_SLOW_PROBE = 0.25
"""A probe that takes more than this share of the holder's lease proves nothing."""
_RESTART = Restart(longest_s=_LONGEST_RETRY_S)


class Permits(PermitStore):
    """Implements :class:`PermitStore` on the log. Its threads run only while limits are in use.

    ``heartbeats`` is a tracker that a node feeds; without one, they are read when needed.
    """

    def __init__(self, context: Callable[[], Context]) -> None:
        super().__init__()
        self._get_context = context
        self.heartbeats: HeartbeatTracker | None = None
        self.lock = threading.RLock()
        """For all tickets and writers. Reentrant: a generator's block may end in a destructor."""
        self.writers: dict[str, LimitWriter] = {}
        self.expired: frozenset[PermitHolder] = frozenset()
        self.is_closing = False
        self._writing, self._watching = LoopThreads(), LoopThreads()
        self.closed = self._writing.stopping
        self._asked_us = 0
        self._used: dict[tuple[str, bool], Allowance] = {}

    @cached_property
    def context(self) -> Context:
        """The connection's resources, of which this is one."""
        return self._get_context()

    def now_ms(self) -> int:
        """Rounded up, so that no pause or period of a rate ends early."""
        return wall_ms() + 1

    def check_may_block(self) -> None:
        """See :class:`PermitStore`."""
        if asyncio._get_running_loop() is not None:
            raise ConfigError("`with limit` would block the event loop; write `async with`")

    def ask(self, ticket: Ticket) -> None:
        """See :class:`PermitStore`."""
        with self.lock:
            if self.is_closing:
                ticket.error, ticket.is_ended = _closed(), True
                return
            writer = self._writer(ticket.address.state_id)
            self._asked_us = max(self._asked_us + 1, 1000 * wall_ms())
            ticket.entry_id = f"{self.context.lease.incarnation[:8].hex()}{self._asked_us:x}"
            ticket.arrival = writer.version, self._asked_us
            writer.tickets.setdefault(ticket.address.key, {})[ticket] = None
            writer.wake.set()
            if (name := limit_name(ticket.address.state_id)) is not None:
                self._used.pop(name, None)
                self._used[name] = ticket.allowance
                if len(self._used) > _MOST_REPORTED:
                    del self._used[next(iter(self._used))]

    def usage(self) -> list[LimitReport]:
        """See :class:`PermitStore`."""
        with self.lock:
            used, writers = dict(self._used), dict(self.writers)
        counts = Counter(
            (name, ticket.is_granted)
            for state_id, writer in writers.items()
            if (name := limit_name(state_id)) in used
            for ticket in writer.all_tickets()
            if not ticket.is_ended
        )
        return [
            LimitReport(
                name=name[0],
                has_keys=name[1],
                held=counts[name, True],
                waiting=counts[name, False],
                **allowance._asdict(),
            )
            for name, allowance in used.items()
        ]

    def follow(
        self, address: QueueAddress, notify: Callable[[], object]
    ) -> Mapping[str, QueueEntry] | None:
        """See :class:`PermitStore`."""
        with self.lock:
            return None if self.is_closing else self._writer(address.state_id).follow(notify)

    def _writer(self, state_id: str) -> LimitWriter:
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
            if (writer := self.writers.get(ticket.address.state_id)) is not None:
                writer.wake.set() if ticket.is_listed else writer.forget(ticket)

    def interrupt(self, ticket: Ticket) -> None:
        """End a ticket, unless its step was abandoned: that call may still run, for a lease."""
        if ticket.owner is None or ticket.owner._blocked is None:
            self.end(ticket)

    def fail(self, tickets: Iterable[Ticket], error: HeadwaterError) -> None:
        """End the tickets with an error, except for those that were granted or have ended."""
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
                self.fail(writer.all_tickets(), _closed())
                writer.wake.set()
            for writer in writers:
                writer.thread.join(max(0.0, until_s - time.monotonic()))
        finally:
            self.closed.set()
            self._watching.stop(max(0.0, until_s - time.monotonic()))

    def _watch(self, stop: threading.Event) -> None:
        generation = 0
        with closing(HolderWatch(self.context, self.heartbeats)) as holders:
            while not stop.wait(_WATCH_S) and (writers := list(self.writers.values())):
                self._end_abandoned(t for writer in writers for t in writer.all_tickets())
                before = generation, self.expired
                self.expired = holders.expired({h for writer in writers for h in writer.others})
                generation = self.context.lease.clock.term.generation
                if (generation, self.expired) != before:
                    for writer in writers:
                        writer.sweep_soon()

    def _end_abandoned(self, tickets: Iterable[Ticket]) -> None:
        """A block whose session has ended may still be in its call, and gets a lease to end it."""
        now_s = time.monotonic()
        for ticket in tickets:
            if ticket.is_ended or ticket.owner is None or ticket.owner._blocked is None:
                continue
            self.fail([ticket], ticket.owner._blocked)
            ticket.abandoned_s = min(ticket.abandoned_s, now_s)
            if now_s - ticket.abandoned_s >= self.context.lease.lease_ms / 1000:
                self.end(ticket)


def _closed() -> SessionClosed:
    return SessionClosed("this connection was closed")


class HolderWatch:
    """Finds the holders whose leases have expired. For one thread.

    Silence counts only while the brokers answer this process promptly: after a stall, the holder
    has a whole lease to show that it lives.
    """

    def __init__(self, context: Context, tracker: HeartbeatTracker | None) -> None:
        self._context, self._lease = context, context.lease
        self._tracker = tracker
        self._reader: HeartbeatReader | None = None
        self._probes = ExpiryProbes(context.lease)
        self._seen_s: dict[PermitHolder, float] = {}
        self._expired: frozenset[PermitHolder] = frozenset()
        self._prompt_since_s = self._lease.clock.now()
        self._generation = self._lease.clock.term.generation
        self._warnings = Throttle(_WARN_EVERY_S)

    def expired(self, holders: set[PermitHolder]) -> frozenset[PermitHolder]:
        """The holders whose leases are known to have expired. An expired generation stays so."""
        now_s = self._lease.clock.now()
        self._seen_s = {each: self._seen_s.get(each, now_s) for each in sorted(holders)}
        self._expired &= holders
        try:
            if holders or self._reader is not None:
                tracker = self._read()
                self._expired |= {each for each in self._seen_s if self._has_expired(each, tracker)}
        except Exception as error:  # noqa: BLE001 - no permit would return without this thread
            self.close()
            if self._warnings.allow() is not None:
                log.warning("the holders of permits are not checked now: %s", error_text(error))
        return self._expired

    def _read(self) -> HeartbeatTracker:
        if self._tracker is not None:
            return self._tracker
        self._reader = self._reader or HeartbeatReader(
            self._context.config, self._lease.clock.now, self._context.recovery.scans
        )
        self._reader.read(0)
        return self._reader.tracker

    def _has_expired(self, holder: PermitHolder, tracker: HeartbeatTracker) -> bool:
        lease, began_s = self._lease, self._lease.clock.now()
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
        self.wake = threading.Event()
        who = Claimant(agent_id=state_id, session_id="limit", request_id=None)
        self._state = Appender(permits.context, who, self._timeout_s, self.wake.set)
        self.tickets: dict[str, dict[Ticket, None]] = {}
        """By key, in the order of arrival."""
        self.version = -1
        """The last version of the state that was read."""
        self.others: frozenset[PermitHolder] = frozenset()
        """The other processes that have entries."""
        self._holders: dict[str, set[PermitHolder]] = {}
        """The same by key, as of the last visit of each."""
        self._unswept: list[str] = []
        self._entries: Mapping[str, QueueEntry] | None = None
        self._on_change: Callable[[], object] | None = None
        self._sweep_s = -math.inf
        self._used_s = time.monotonic()
        self._warnings = Throttle(_WARN_EVERY_S)

    def start(self, loops: LoopThreads) -> None:
        """Start the thread, which ends once the limit is no longer in use."""
        self.thread = loops.start("limit", self._run, _RESTART, self._state.close)

    def all_tickets(self) -> list[Ticket]:
        """The tickets of all keys."""
        with self._permits.lock:
            return [each for tickets in list(self.tickets.values()) for each in list(tickets)]

    def follow(self, notify: Callable[[], object]) -> Mapping[str, QueueEntry] | None:
        """See :meth:`PermitStore.follow`."""
        before, self._on_change, self._used_s = self._on_change, notify, time.monotonic()
        if before is None:
            self.wake.set()
        return self._entries

    def forget(self, ticket: Ticket) -> None:
        """Drop a ticket of which the log has nothing."""
        with self._permits.lock:
            tickets = self.tickets.get(ticket.address.key, {})
            tickets.pop(ticket, None)
            if not tickets:
                self.tickets.pop(ticket.address.key, None)
            self._used_s = time.monotonic()

    def sweep_soon(self) -> None:
        """Visit the queues with tickets, and the next ones of the others."""
        self._sweep_s = -math.inf
        self.wake.set()

    def _run(self, stop: threading.Event) -> None:
        failures, failing_since_s = 0, math.inf
        while not (stop.is_set() or self._retire()):
            began_s = time.monotonic()
            try:
                self.wake.clear()
                pause_s = self._attempt()
            except Exception as error:  # noqa: BLE001 - waiters get it after the send timeout
                failures, failing_since_s = failures + 1, min(failing_since_s, began_s)
                self._report(error, time.monotonic() - failing_since_s)
                stop.wait(back_off(failures, _FIRST_RETRY_S, _LONGEST_RETRY_S))
            else:
                failures, failing_since_s = 0, math.inf
                if not self._is_finished():
                    self.wake.wait(min(pause_s, _LONGEST_TIMER_S if self.tickets else _SWEEP_S))

    def _is_finished(self) -> bool:
        if self._permits.is_closing:
            return all(each.is_granted and not each.is_ended for each in self.all_tickets())
        return not self.tickets and time.monotonic() - self._used_s > _LINGER_S

    def _retire(self) -> bool:
        with self._permits.lock:
            if is_finished := self._is_finished():
                self._permits.writers.pop(self._state_id, None)
            return is_finished

    def _report(self, error: Exception, failing_s: float) -> None:
        if self._warnings.allow() is not None and not self._permits.is_closing:
            log.warning("%s is not written, trying again: %s", self._state_id, error_text(error))
        causes = (each for each in (error, error.__cause__) if isinstance(each, TerminalError))
        failure: HeadwaterError | None = next(causes, None)
        if failure is None and failing_s >= self._timeout_s:
            failure = Unavailable(
                f"{self._state_id} could not be written for {failing_s:.0f} s, so no permit was "
                f"granted; try again: {error_text(error)}"
            )
        if failure is not None:
            self._permits.fail((t for t in self.all_tickets() if not t.is_patient), failure)

    def _attempt(self) -> float:
        """Write one record, if there is anything to write. Returns the seconds until the next."""
        state = self._state
        if state.sent is not None:
            state.resolve()  # else it could still arrive, with an entry whose ticket is gone
            state.sent = None
        ops, again_ms = self._plan()
        if ops and (wait_s := state.rivals.wait_s()):
            return max(wait_s, _FIRST_RETRY_S)  # each record wakes the thread
        if not ops:
            return max(0.0, again_ms - wall_ms()) / 1000
        if state.head.owned:
            raise owned_by(state.head, "it is a limit; open and release this id")
        if not state.agent.document["session_id"]:  # only a valid state gets a full snapshot
            ops += [(SET, (name,), "limit") for name in ("session_id", "status")]
        state.append("CHANGE", encode_patch(ops))
        state.outcome()
        state.sent = None
        return 0.0

    def _plan(self) -> tuple[list[Op], float]:
        """Read the log, and hand out what it grants. Returns what the log lacks, and when to look
        again.
        """
        lease, state = self._permits.context.lease, self._state
        me = PermitHolder(lease.incarnation, lease.start(), lease.node_id, lease.lease_ms)
        state.glance()
        state.read_arrived(block=True)
        keys, data, now_ms = self._take_version(), state.agent.document["data"], wall_ms()
        swept = self._next_swept(data)
        ops: list[Op] = []
        again_ms = math.inf
        for key in dict.fromkeys([*keys, *swept]):
            queue = PermitQueue(data.get(key), now_ms)
            if self._on_change is not None and queue.entries != self._entries:
                self._entries = dict(queue.entries)
                self._on_change()
            self._hand_out(queue, me, key)
            self._holders.pop(key, None)
            if others := self._evict_expired(queue, me):
                self._holders[key] = others
            with self._permits.lock:  # or a waiter could leave without the next one being listed
                must_write, due_ms = reconcile(queue, me, _first(list(self.tickets.get(key, ()))))
            ops += queue.ops(key) if must_write else ()
            again_ms = min(again_ms, due_ms)
        self.others = frozenset().union(*self._holders.values())
        if swept and ops:
            self._sweep_s = -math.inf  # this record may be refused, or more keys may be unused
        return ops, again_ms

    def _next_swept(self, data: Iterable[str]) -> list[str]:
        """The keys to visit in turn, so that unused ones and dead holders are removed."""
        if time.monotonic() < self._sweep_s:
            return []
        self._sweep_s = time.monotonic() + _SWEEP_S
        self._unswept = self._unswept or list(dict.fromkeys([*data, *self._holders]))[::-1]
        return [self._unswept.pop() for _ in range(min(_SWEPT_KEYS, len(self._unswept)))]

    def _take_version(self) -> list[str]:
        """Note how far the state was read. Returns the keys that have tickets or are followed."""
        with self._permits.lock:
            if self.version < 0:
                for ticket in self.all_tickets():
                    ticket.arrival = self._state.head.version, ticket.arrival[1]
            self.version = self._state.head.version
            keys = list(self.tickets)
            if self._on_change is not None:
                keys.append("")
            return keys

    def _hand_out(self, queue: PermitQueue, me: PermitHolder, key: str) -> None:
        """Notify the tickets that a queue grants, and forget the settled ones."""
        permits = self._permits
        with permits.lock:
            listed = list(takewhile(attrgetter("is_listed"), list(self.tickets.get(key, ()))))
        for ticket in listed:
            if is_settled(queue, ticket):
                self.forget(ticket)
            elif ticket.is_waiting and is_granted(queue, me, ticket):
                with permits.lock:
                    holds = permits.context.lease.holds(me.generation)
                    ticket.is_granted = holds and not ticket.is_ended
                if ticket.is_granted:
                    ticket.notify()

    def _evict_expired(self, queue: PermitQueue, me: PermitHolder) -> set[PermitHolder]:
        """Returns the other holders that the stored queue has."""
        others = {e.holder for e in queue.entries.values() if e.holder[0] != me.incarnation}
        if expired := others & self._permits.expired:
            for name in [name for name, each in queue.entries.items() if each.holder in expired]:
                queue.evict(name)
        return others


def _first(tickets: list[Ticket]) -> list[Ticket]:
    """Mark and return the tickets up to the last waiter that the log needs to keep the order."""
    waiting = 0
    for number, ticket in enumerate(tickets):
        most = min(ticket.allowance.concurrency or _MOST_LISTED, _MOST_LISTED)
        if waiting >= most and not ticket.is_listed:
            return tickets[:number]
        ticket.is_listed = True
        waiting += ticket.is_waiting and ticket.due_ms is None  # a node asks only for its front
    return tickets
