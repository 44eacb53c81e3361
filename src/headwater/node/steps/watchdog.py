"""The watchdog of a node: enforces the lease and the deadlines of steps, and handles a blocked
event loop.

Semaphores and HTTP sessions belong to the loop that first used them. So a supervised node keeps its
loop as long as it can, and then restarts; any other node can only start a new loop.

It never blocks. If its thread does not run for half a lease, the node's heartbeats stop: a process
that cannot enforce its lease must lose its agents.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial

from headwater.concurrency.clock import suspended_clock
from headwater.concurrency.locks import SafeEvent
from headwater.errors import SessionClosed
from headwater.fleet.components import agent_component
from headwater.node.debugger import is_debugging
from headwater.node.host import AgentHost
from headwater.node.ownership.fencing import LeaseGuard
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import AgentSlot
from headwater.node.steps.safe_interrupt import abandon_unless_in_call, barring_calls, is_in_call
from headwater.producer.limits.tickets import PermitStore, Ticket, TicketOwner
from headwater.producer.ownership.lease import Lease
from headwater.producer.steps.waits import AgentWait

log = logging.getLogger("headwater.node")

_NAMED_WAITS = 3
_TICK_S, _IDLE_TICK_S = 0.02, 0.25
_LEAST_PATIENCE_S, _PATIENCE_S = 5.0, 30.0
_SUSPENDED_S = 0.2
_CHECK_STARTS_S = _NEAR_S = 1.0
_CHECK_EACH_S = 25e-6
"""Deadlines are checked less often on a large node: every 250 ms with 10,000 agents."""


class NodeWatchdog:
    """Checks everything every 20 ms, and then calls ``tick``. ``restart`` ends the process for a
    reason; None without a supervisor.

    While no deadline is near and ``is_needed`` is false it pauses for longer, but neither past the
    end of the lease nor past the deadline of a step that begins meanwhile.
    """

    def __init__(
        self,
        host: AgentHost,
        lease: Lease,
        guard: LeaseGuard,
        tick: Callable[[], None],
        is_needed: Callable[[], bool],
        restart: Callable[[str], None] | None = None,
    ) -> None:
        self._restart = restart
        self._excused_s = 0.0
        """Until when the deadlines were extended for a blocked event loop."""
        self._host = host
        self._guard = guard
        self._tick, self._is_needed = tick, is_needed
        self._max_delay_s = lease.lease_ms / 2000
        self._wake = SafeEvent()
        self._is_deadline_near = False
        deadlines_s = (kind.deadline_s for kind in host.kinds.values())
        self._idle_tick_s = max(_TICK_S, min(_IDLE_TICK_S, lease.lease_ms / 6000, *deadlines_s))
        self.late_s = 0.0
        """How late the present check began."""
        self._rest_s = 0.0
        """By how much the present pause is longer than a tick."""
        self._ran_s = self._checked_starts_s = self._checked_steps_s = suspended_clock()
        self._shortest_deadline_s = min(
            (k.deadline_s for k in host.kinds.values() if k.is_async), default=float("inf")
        )

    @property
    def delay_s(self) -> float:
        """Time since the last check, without a longer pause."""
        return max(0.0, suspended_clock() - self._ran_s - self._rest_s)

    def wake(self) -> None:
        """Check now. Thread-safe."""
        self._wake.set()

    def watch_waits(self, permits: PermitStore) -> None:
        """Stop the deadlines of steps while they wait for these permits."""
        permits.waiting, permits.waited_s = self._waiting_for_permit, self._waited_s

    def _waited_s(self, session: TicketOwner) -> float:
        slot = self._host.slots.get(session.agent_id)
        return 0.0 if slot is None else slot.waited_s()

    @contextmanager
    def _waiting_for_permit(self, ticket: Ticket) -> Iterator[None]:
        """Surrounds a wait for a limit: if it is a step's, that step's deadline is stopped."""
        slot = None if ticket.owner is None else self._host.slots.get(ticket.owner.agent_id)
        if slot is None or (run := slot.run) is None or run.session is not ticket.owner:
            yield
            return
        try:
            ticket.notify = partial(self._host.places.proceed, slot, ticket.notify)
            slot.begin_wait(run, ticket)
            yield
        finally:
            slot.end_wait(ticket)

    def may_beat(self) -> bool:
        """Whether this thread runs in time, so that the node may send heartbeats."""
        return self.delay_s < self._max_delay_s

    def run(self, stop: threading.Event) -> None:
        """Check until the event is set."""
        self._ran_s = suspended_clock()
        while not stop.is_set():
            self._guard.check()
            self._check_suspension()
            self._check_event_loop()
            self._check_steps()
            self._tick()
            pause_s = self._pause_s()
            self._rest_s = max(0.0, pause_s - _TICK_S)
            self._wake.wait(pause_s)
            self._wake.clear()

    def _pause_s(self) -> float:
        host, remaining_s = self._host, self._guard.remaining_s
        if remaining_s <= 0:
            return _TICK_S
        is_busy = self._is_deadline_near or host.fenced or host.async_steps.loop.is_blocked
        return min(remaining_s, _TICK_S if is_busy or self._is_needed() else self._idle_tick_s)

    def _check_suspension(self) -> None:
        """Extend all deadlines if the process was suspended, got no processor time, or is
        stopped in the debugger.
        """
        now_s = suspended_clock()
        delay_s, self._ran_s = now_s - self._ran_s, now_s
        self.late_s = max(0.0, delay_s - self._rest_s - _TICK_S)
        if was_suspended := delay_s - self._rest_s > _SUSPENDED_S:
            level = logging.WARNING if delay_s > self._max_delay_s else logging.DEBUG
            log.log(level, "the process did not run for %.2f s; deadlines are extended", delay_s)
        if was_suspended or is_debugging():
            self._host.async_steps.loop.ignore_suspension(delay_s)
            for slot in list(self._host.slots.values()):
                slot.extend_deadline(delay_s)

    def _was_just_suspended(self) -> bool:
        """Whether a suspension has come since the deadlines were extended: what was measured before
        this call may include it, and is left to the next check.
        """
        return suspended_clock() - self._ran_s > _SUSPENDED_S

    def _check_steps(self) -> None:
        now_s = suspended_clock()
        if now_s < self._checked_steps_s + _CHECK_EACH_S * len(self._host.slots):
            return
        self._checked_steps_s = now_s
        # Rarely: each call wakes the event loop, which may be busy.
        check_starts = now_s >= self._checked_starts_s + _CHECK_STARTS_S
        self._checked_starts_s = now_s if check_starts else self._checked_starts_s
        awake = [each for each in list(self._host.slots.values()) if not each.waiting]
        self._is_deadline_near = any(slot.is_overdue(now_s + _NEAR_S) for slot in awake)
        for slot in awake:
            if not slot.is_overdue(now_s) or self._was_just_suspended():
                if check_starts and slot.missed_start(now_s):
                    self._host.schedule(slot)
                continue
            if slot.kind.is_async and self._host.async_steps.loop.is_blocked:
                (self._replace_event_loop if self._restart is None else self._check_event_loop)()
            if slot.is_overdue(now_s):  # else another step had blocked it
                self._host.time_out(slot, awaited_by(self._host, slot))

    def _check_event_loop(self) -> None:
        loop = self._host.async_steps.loop
        delay_s = loop.delay_s
        if not loop.is_blocked or self._was_just_suspended():
            return
        if self._restart is not None:
            self._keep_event_loop(delay_s, self._restart)
        elif delay_s > self._shortest_deadline_s:
            self._replace_event_loop()

    def _keep_event_loop(self, delay_s: float, restart: Callable[[str], None]) -> None:
        """Stop the deadlines of the steps that a blocked loop holds up; restart if it lasts."""
        host, now_s = self._host, suspended_clock()
        run = host.async_steps.loop.current_run()
        blocker = None if run is None else host.slots.get(run.session.agent_id)
        slots = list(host.slots.values())
        held_up = [s for s in slots if s.stepping and s.kind.is_async and s is not blocker]
        for slot in held_up:
            slot.extend_deadline(min(delay_s, now_s - self._excused_s))
        self._excused_s = now_s
        if blocker is not None and blocker.run is not run:  # its step was abandoned
            blocker.yield_loop(delay_s)
        if host.restarting or delay_s <= self._patience_s(blocker, bool(held_up)):
            return
        if any(delay_s <= slot.kind.deadline_s and is_in_call(slot) for slot in held_up):
            return
        if blocker is not None:
            with barring_calls(host, blocker, "the node restarts"):
                if is_in_call(blocker):
                    return  # until its step times out
                blocker.set_blocked(has_blocked=True)
                why = f"agent {blocker.agent_id!r} blocked the event loop"
                host.abandon(blocker, SessionClosed(why))
        restart(self._report_block(blocker, "node.restarting", "the node restarts"))

    def _patience_s(self, blocker: AgentSlot | None, holds_up_steps: bool) -> float:
        """A step may block until its deadline, unless other kinds would wait too long for that.
        Steps that a restart would interrupt are worth a longer wait.
        """
        longest_s = max(_PATIENCE_S, self._shortest_deadline_s)
        allowed_s = min(longest_s, longest_s if blocker is None else blocker.kind.deadline_s)
        return max(allowed_s, _PATIENCE_S if holds_up_steps else _LEAST_PATIENCE_S)

    def _report_block(self, blocker: AgentSlot | None, action: str, remedy: str) -> str:
        name = f"agent {blocker.agent_id!r}" if blocker is not None else "an unknown task"
        what = f"{name} blocked the event loop"
        log.error("%s for %.1f s; %s", what, self._host.async_steps.loop.delay_s, remedy)
        component = agent_component(blocker.agent_id) if blocker is not None else ""
        self._host.outbox.audit(action, component, message=f"{what}; {remedy}")
        return what

    def _replace_event_loop(self) -> None:
        """Move all agents to a new event loop. The step that blocks the present one stays there,
        and so do steps in a call that is not idempotent.
        """
        driver = self._host.async_steps
        slots = [slot for slot in list(self._host.slots.values()) if slot.kind.is_async]
        blocker, others = find_blocker(slots, driver.loop.current_run())
        self._report_block(blocker, "loop.replaced", "the other agents continue on a new one")
        driver.replace(*(run for slot in slots if (run := slot.run)))
        for slot in others:
            if slot.stepping:
                abandon_unless_in_call(self._host, slot, "another agent blocked the event loop")
            else:
                self._host.schedule(slot)


def awaited_by(host: AgentHost, slot: AgentSlot) -> str:
    """What a step is waiting for, and whether it keeps that agent queued; empty if it is not."""
    if (run := slot.run) is None or (step := run.waits) is None:
        return ""
    waits = sorted({_described(host, slot, run, each) for each in list(step.open)})
    more = f", and {len(waits) - _NAMED_WAITS} more" if len(waits) > _NAMED_WAITS else ""
    return " and ".join(waits[:_NAMED_WAITS]) + more


def _described(host: AgentHost, slot: AgentSlot, run: AgentRun, wait: AgentWait) -> str:
    name = "" if (awaited := wait.awaited) is None else awaited.agent_id
    other, route = host.slots.get(name), host.routes.known(name)
    is_queued = other.awaits_limit if other else route is not None and route.pending
    shares_places = run.place and route and host.kinds_by_name.get(route.kind) is slot.kind
    hint = ", which needs one of the places in max_running that its callers keep"
    return wait.what + hint if is_queued and shares_places else wait.what


def find_blocker(
    slots: Iterable[AgentSlot], blocking: AgentRun | None
) -> tuple[AgentSlot | None, list[AgentSlot]]:
    """The slot with the run ``blocking``, and all others."""
    blocker: AgentSlot | None = None
    others = []
    for slot in slots:
        if blocking is not None and slot.run is blocking:
            blocker = slot
        else:
            others.append(slot)
    return blocker, others
