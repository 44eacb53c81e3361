"""What a cancellation means on a node: held agents begin no step and use no permit, and an
interrupted step keeps its place while its call runs.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from headwater.concurrency.locks import SafeLock
from headwater.concurrency.threads import wait_until
from headwater.errors import HeadwaterError, SessionClosed, Unavailable
from headwater.fleet.clients import partitions_of
from headwater.fleet.records import Route
from headwater.fleet.routes.holds import StepHold, hold_in, needs_hold
from headwater.lifecycle.family.hold import lives_of
from headwater.node.background import TaskPool
from headwater.node.host import AgentHost
from headwater.node.limits.permit_waits import needs_place
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import AgentSlot
from headwater.producer.limits.tickets import PermitStore, Ticket
from headwater.state.runtime.lifecycle import start_of

log = logging.getLogger("headwater.node")

_REVIEW_S, _BEHIND_S, _POLL_S = 2.0, 1.0, 0.005


class _InterruptedCall(NamedTuple):
    run: AgentRun
    deadline_s: float


class NodeHolds:
    """``records`` returns the holds that the node has read, as a new object after each change.
    ``has_read`` is that of `Routes`. Thread-safe.
    """

    def __init__(
        self,
        host: AgentHost,
        tasks: TaskPool,
        records: Callable[[], Mapping[str, Route]],
        has_read: Callable[[int, int], bool],
    ) -> None:
        self._host, self._tasks = host, tasks
        self._records, self._has_read = records, has_read
        self._lock = SafeLock()
        self._decoded: Mapping[str, Route] = {}
        self._holds: dict[str, StepHold] = {}
        self._epochs: dict[str, int] = {}
        self._refused: dict[AgentSlot, str] = {}
        """The slots whose steps are due, each with the held id: its own, or its parent's."""
        self._is_changed = self._was_fenced = False
        self._review_s = self._behind_until_s = -math.inf
        self._calls: deque[_InterruptedCall] = deque()

    def _held(self) -> dict[str, int]:
        if self._records() is self._decoded:
            return self._epochs
        with self._lock:
            if (records := self._records()) is not self._decoded:
                holds = {key: self._holds.get(key) or hold_in(r) for key, r in records.items()}
                self._holds = {key: each for key, each in holds.items() if each is not None}
                epochs: dict[str, int] = {}
                for hold in self._holds.values():
                    epochs |= {name: max(e, epochs.get(name, 0)) for name, e in hold.agents.items()}
                self._epochs, self._decoded, self._is_changed = epochs, records, True
            return self._epochs

    def bars_claim(self, agent_id: str) -> bool:
        """Whether an agent without a node is held. If its route does not tell, its slot will."""
        if agent_id in self._host.slots or not (epoch := self._held().get(agent_id)):
            return False
        return (route := self._host.routes.known(agent_id)) is not None and route.epoch < epoch

    def bars_step(self, slot: AgentSlot, run: AgentRun) -> bool:
        """See `StepChecks`."""
        if not needs_place(run.cycle):
            return False
        if not ((name := self._held_as(run)) or self._host.clock() < self._behind_until_s):
            return False
        with self._lock:
            self._refused[slot], self._is_changed = name, True
        return True

    def _held_as(self, run: AgentRun) -> str:
        if not (held := self._held()) or run.cycle.is_cleaning:
            return ""
        name, start = run.session.agent_id, start_of(run.control.document)
        if (0 if start is None else start.epoch) < held.get(name, 0):
            return name
        return start.parent if start and start.parent and start.parent in held else ""

    def watch_waits(self, permits: PermitStore) -> None:
        """Abandon a held step that gets one of these permits, before it enters its block."""
        waiting = permits.waiting

        @contextmanager
        def checking(ticket: Ticket) -> Iterator[None]:
            with waiting(ticket):
                yield
            slot = None if ticket.owner is None else self._host.slots.get(ticket.owner.agent_id)
            if slot and (run := slot.run) and run.session is ticket.owner and self._held_as(run):
                why = f"agent {slot.agent_id!r} is being cancelled or deleted"
                ticket.error = SessionClosed(why)
                self._host.abandon(slot, ticket.error)

        permits.waiting = checking

    def keep_place(self, run: AgentRun, deadline_s: float) -> bool:
        """See `StepChecks`."""
        call = _InterruptedCall(run, deadline_s)
        if run.place is None or run.task is None or not self._is_running(call):
            return False
        self._calls.append(call)
        return True

    def _is_running(self, call: _InterruptedCall) -> bool:
        """A call that hangs must not keep its place for longer than its step could have."""
        host, task = self._host, call.run.task
        is_in_step = not task.done() if isinstance(task, asyncio.Task) else task is not None
        has_calls = is_in_step or host.async_steps.threads.has_calls(call.run)
        return has_calls and host.clock() < call.deadline_s

    def catch_up(self, ends: Mapping[int, int]) -> None:
        """Return when the node has read all holds, and at least to ``ends``, since a deposed leader
        reports an old end. Raises :class:`Unavailable`.
        """
        recovery = self._host.life.recovery
        timeout_s = recovery.config.read_timeout.total_seconds()
        for partition in range(partitions_of("routes")):
            end = max(recovery.scans.topic("routes").end(partition), ends.get(partition, 0))
            if not wait_until(partial(self._has_read, partition, end), _POLL_S, timeout_s):
                raise Unavailable("the node has not read the newest routes yet")

    def tick(self) -> None:
        """Do what is due, without I/O. For one thread."""
        host, now_s = self._host, self._host.clock()
        for call in [self._calls.popleft() for _ in range(len(self._calls))]:
            if self._is_running(call):
                self._calls.append(call)
            elif call.run.place is not None:
                call.run.place.leave()
        if host.fenced:  # no caller waits for a silent node, so it may have missed a hold
            self._behind_until_s = now_s + _BEHIND_S
        elif self._was_fenced:
            self._tasks.submit(self._return)
        self._was_fenced = host.fenced
        self._wake()
        if not self._holds:
            self._review_s = now_s + _REVIEW_S
        elif now_s >= self._review_s:
            self._review_s = math.inf
            self._tasks.submit(self.review)

    def _return(self) -> None:
        self.catch_up({})
        self._behind_until_s = -math.inf
        self._wake()

    def _wake(self) -> None:
        """Schedule the refused steps that are no longer held."""
        self._held()
        with self._lock:
            if not self._is_changed or self._host.clock() < self._behind_until_s:
                return
            refused, self._refused, self._is_changed = self._refused, {}, False
        for slot in (each for each in refused if not each.gone):
            if (run := slot.run) is not None and (name := self._held_as(run)):
                with self._lock:
                    self._refused[slot] = name
            else:
                self._host.schedule(slot)

    def review(self) -> None:
        """Remove the holds whose acts are complete, and let later lives of held ids run."""
        life, held = self._host.life, self._held()
        with self._lock:
            holds, refused = self._holds, sorted(held.keys() & self._refused.values())
        names = [*(each.root for each in holds.values()), *refused]
        try:
            lives = dict(zip(names, lives_of(life.recovery, names), strict=True))
            for name in (each for each in refused if lives[each].born_epoch >= held.get(each, 0)):
                held.pop(name, None)
                self._is_changed = True
            over = (key for key, each in holds.items() if not needs_hold(lives[each.root]))
            life.directory.derive(dict.fromkeys(over))
        except HeadwaterError as error:
            log.warning("the holds of cancellations are checked later: %s", error)
        finally:
            self._review_s = self._host.clock() + _REVIEW_S
        self._wake()
