"""The loop of a Harness: it moves the clock, and takes each step that is due, one at a time."""

from __future__ import annotations

import asyncio
import math
import threading
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from itertools import count
from typing import Any

from headwater.concurrency.locks import SafeLock
from headwater.concurrency.threads import (
    ElasticThreads,
    check_cancelled,
    current_caller,
    detached,
    retire_threads,
    wait_until,
)
from headwater.errors import ConfigError, HeadwaterError, SessionClosed
from headwater.fleet.command_redirects import call_to_node
from headwater.fleet.commands import new_command
from headwater.fleet.nodes import NodeProcess
from headwater.fleet.records import Command, CommandKind
from headwater.fleet.routes.status import STATUSES
from headwater.log.lifecycle.rules import RULES, LifeEvent, Reaction, Situation
from headwater.node.hosted import AgentKind
from headwater.node.limits.permit_waits import PermitWaits, deferral_s
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import AgentSlot
from headwater.node.steps.observer import ObservedStep
from headwater.producer.limits.limit import timeout_besides_waits
from headwater.state.runtime.lifecycle import as_reason, outcome_of
from headwater.testing.cluster import MemoryCluster
from headwater.testing.faults import CRASH, FaultPlan, is_injected
from headwater.testing.loops import TaskLoopStep, ThreadLoopStep
from headwater.testing.memory import Crash, MemoryProcess
from headwater.testing.node import MemoryNode
from headwater.testing.recovery import MemoryRecovery
from headwater.testing.services import MemoryServices

_THREADS_END_S = 5.0
_PATIENCE_S, _POLL_S = 2.0, 0.005
"""The real time that a wait gives the test's other threads and tasks, before it moves the clock."""

_turn_of: ContextVar[object] = ContextVar("headwater_harness", default=None)
"""The fleet whose loop has called the running code."""


class MemoryFleet:
    """A node and the services on a cluster in memory; the arguments are those of ``Harness``.
    Thread-safe: one caller at a time has the turn to take steps.
    """

    def __init__(
        self,
        cluster: MemoryCluster,
        kinds: Mapping[str, AgentKind],
        *,
        retry: bool,
        max_steps: int,
        faults: FaultPlan,
        sleep_after_s: float,
    ) -> None:
        self.cluster, self.recovery, self.kinds = cluster, MemoryRecovery(cluster), kinds
        self.live: dict[bytes, NodeProcess] = {}
        self.releases: deque[Callable[[], object]] = deque()
        self.errors: list[Exception] = []
        self.faults = faults
        self.in_step = False
        self._retry, self._max_steps = retry, max_steps
        self._sleep_after_s = sleep_after_s
        self._services = MemoryServices(self)
        self._unrouted: dict[str, None] = {}
        self._postponed: deque[Callable[[], object]] = deque()
        self._lock = SafeLock()
        self._thread, self._older_threads = threading.current_thread(), set(threading.enumerate())
        self._loop = asyncio.new_event_loop()
        self._loop.set_exception_handler(_report_unless_crash)
        self._close = weakref.finalize(self, self._loop.close)
        self.node = self._new_node()

    def _new_node(self) -> MemoryNode:
        process = MemoryProcess(self, self._dies_at)
        return MemoryNode(process, self.kinds, self._sleep_after_s, raises=not self._retry)

    def close(self) -> None:
        """Cancel the tasks that steps have left, and close their event loop."""
        with self.turn():
            if self._close.alive:
                self._abandon_loops()
                self.complete(_cancel_tasks())
                self.node.client.close()
                self._close()

    def execute(self, command: Command) -> None:
        """See `Surroundings`."""
        self.node.execute(command)

    def command(self, kind: CommandKind, agent_id: str, reason: str) -> None:
        """Send an operator's command. A sleeping agent is woken for it."""
        with self.turn():
            self.cluster.lives.wake(agent_id.encode())
            self.settle()
            situation = self.node.life.statuses.situation(agent_id)
            if RULES[situation, LifeEvent.PAUSE] is Reaction.REFUSE:
                raise HeadwaterError(f"no node has agent {agent_id!r}: it is {STATUSES[situation]}")
            if situation is Situation.QUEUED and (route := self.cluster.routes.get(agent_id)):
                call_to_node(self.node.life.directory, route)
                self.settle()
            node_id, agents = self.node.process.node_id, [(agent_id, "")]
            self.execute(new_command("", 0, node_id, kind, agents, reason=as_reason(reason)))
            self.end_waits()

    def check_kind(self, agent_id: str, kind: str) -> None:
        """See `Surroundings`."""
        if kind not in self.node.kinds_by_name:
            raise ConfigError(f"agent {agent_id!r} is of kind {kind!r}: pass it to Harness()")

    # Time.

    @contextmanager
    def turn(self) -> Iterator[None]:
        """No other thread takes a step within the block."""
        if _turn_of.get() is self:
            yield
            return
        with self._lock:
            token = _turn_of.set(self)
            try:
                yield
            finally:
                _turn_of.reset(token)

    def advance(self, duration_ms: int) -> None:
        """See `Surroundings`. During a step, the caller that has the turn takes the next ones."""
        if _turn_of.get() is self or (self.in_step and not duration_ms):
            return
        end_ms, steps = self.cluster.now_ms + duration_ms, self._countdown()
        with self.turn():
            while (due_ms := self._take_steps(steps)) <= end_ms:
                self.cluster.now_ms = int(due_ms)
            self.cluster.now_ms = max(end_ms, self.cluster.now_ms)  # a limit may have moved it

    def wait(self, is_over: Callable[[], bool], timeout_s: float, what: Callable[[], str]) -> bool:
        """See `Surroundings`. Raises AssertionError with ``what`` if it would never end."""
        if is_over():
            return True
        if _turn_of.get() is self:
            if timeout_s <= 0:
                return False
            raise AssertionError(f"{what()}; a Harness takes no step while another one waits")
        cluster, steps = self.cluster, self._countdown()
        end_ms, patience_s = cluster.now_ms + round(timeout_s * 1000, 0), _PATIENCE_S
        while True:
            check_cancelled()
            with self.turn():
                due_ms = min(self._take_steps(steps, is_over), end_ms)
                if (has_ended := is_over()) or cluster.now_ms >= end_ms:
                    return has_ended
                has_news = partial(self._differs_from, len(cluster.records), cluster.now_ms)
            pause_s = min(patience_s, (due_ms - cluster.now_ms) / 1000)
            if self._has_company() and wait_until(has_news, _POLL_S, pause_s):
                continue
            if due_ms == math.inf:
                raise AssertionError(f"{what()}; no step is due, so this call would wait for ever")
            patience_s -= pause_s
            with self.turn():
                cluster.now_ms = cluster.now_ms if has_news() else int(due_ms)

    def wait_for_owner(self, is_free: Callable[[], bool], timeout_s: float) -> bool:
        """See `Surroundings`."""

        def is_released() -> bool:
            _drain(self.releases)
            return is_free()

        if _turn_of.get() is self or self.in_step or timeout_s <= 0:
            return wait_until(is_released, _POLL_S, min(timeout_s, _PATIENCE_S))
        return self.wait(is_released, timeout_s, lambda: "an agent is not released")

    def _differs_from(self, records: int, now_ms: int) -> bool:
        has_moved = (len(self.cluster.records), self.cluster.now_ms) != (records, now_ms)
        return has_moved or bool(self.cluster.lives.changed)

    def _has_company(self) -> bool:
        """Whether another thread or task of the test may end the caller's wait."""
        caller = current_caller()
        if isinstance(caller, threading.Thread):
            has_rivals = caller is not self._thread
        else:
            has_rivals = len(asyncio.all_tasks(caller.get_loop())) > 1
        newer = set(threading.enumerate()) - self._older_threads
        return has_rivals or any(not t.name.startswith(("headwater", "asyncio")) for t in newer)

    # Steps.

    def _take_steps(
        self, steps: Iterator[int], is_over: Callable[[], bool] = lambda: False
    ) -> float:
        """With the turn: take the steps that are due, in rounds. Returns when the next one is."""
        cluster = self.cluster
        while not is_over():
            self.settle()
            self.node.forget_gone()
            node, due_ms = self.node, dict(self.node.due_ms)
            if not (due := [slot for slot, at_ms in due_ms.items() if at_ms <= cluster.now_ms]):
                return min([self._services.due_ms, *due_ms.values()])
            for slot in sorted(due, key=self._rank):
                if node is self.node and (run := node.begin(slot)) is not None:
                    detached(partial(self._step, slot, run, steps))
                    self._run_postponed()
                    _drain(self.node.tasks)
        return cluster.now_ms

    def _countdown(self) -> Iterator[int]:
        """For each step of one call of the test, how many more it may take."""
        return count(self._max_steps - 1, -1)

    def _rank(self, slot: AgentSlot) -> tuple[bool, int]:
        """The oldest first; but a finished agent is released before a step can ask for it."""
        document = self.cluster.agents[slot.agent_id].document
        return outcome_of(document) is None, self.cluster.first_offset(slot.agent_id)

    def settle(self) -> None:
        """With the turn: do all that is due, except for steps."""
        while True:
            self._run_postponed()
            self.end_waits()
            _drain(self.releases)
            _drain(self.node.tasks)
            for name in self.cluster.changed():
                self._unrouted[name] = None
                self._services.notice(name)
            for name in list(self._unrouted):
                detached(partial(self.node.follow, name))
                del self._unrouted[name]
            detached(self.node.serve_queues)
            detached(partial(self._services.work, self.node.is_due))
            detached(self.node.holds.review)
            if not (self.cluster.lives.changed or self.node.tasks):
                return

    def _step(self, slot: AgentSlot, run: AgentRun, steps_left: Iterator[int]) -> None:
        """Take a step, or continue that of a loop until it waits again."""
        node = self.node
        if next(steps_left) < 0:
            if run not in node.loops:
                slot.end_step(run, 0.0)
            node.schedule(slot)
            raise self._still_busy(slot)
        if not slot.kind.is_loop:
            self._attempt(slot, run, None)
            return
        loop = node.loop_step(slot, run)
        loop.steps_left = steps_left
        self.cluster.permits.waiting_loops.discard(run.session)
        try:
            self._attempt(slot, run, loop)
        finally:
            if loop.is_waiting:
                self.cluster.permits.waiting_loops.add(run.session)
            else:
                node.loops.pop(run, None)
        if loop.is_exhausted:
            raise self._still_busy(slot)

    def _still_busy(self, slot: AgentSlot) -> AssertionError:
        remedy = "return a Wait, a pause or Done from its step"
        if slot.kind.is_loop:
            remedy = "each change and wait of a loop counts; let it return or wait for a message"
        return AssertionError(
            f"agent {slot.agent_id!r} is still busy after {self._max_steps} steps: {remedy}, or "
            "raise max_steps"
        )

    def _attempt(
        self, slot: AgentSlot, run: AgentRun, loop: ThreadLoopStep | TaskLoopStep | None
    ) -> None:
        node, results, deadlines = self.node, [], list[asyncio.Timeout]()
        step = run.step if loop is None else loop.proceed

        async def step_async() -> Any:
            self.cluster.permits.spawning = PermitWaits()
            ends_s = self._loop.time() + slot.kind.deadline_s
            async with timeout_besides_waits(ends_s, run.session) as deadline:
                deadlines.append(deadline)
                return await step()

        def attempt() -> None:
            with ObservedStep(run.session, slot.kind.name) if loop is None else nullcontext():
                results.append(self.complete(step_async()) if slot.kind.is_async else step())

        try:
            if not self.survives(attempt) or (loop is not None and loop.is_waiting):
                return
        except BaseException as error:
            if isinstance(error, Exception) and slot.run is not run:
                return  # it was cancelled or stopped during its step
            if is_injected(error):  # no scenario expects its back-off
                node.end_uncounted(slot, run, error)
                return
            is_handled = self._retry or deferral_s(error, self.cluster.now_ms) is not None
            if not (is_handled and isinstance(error, Exception)):
                node.end_uncounted(slot, run, error)
                raise
            self.errors.append(error)
            if deadlines and deadlines[0].expired():
                node.end_overdue(slot)
            else:
                node.end(slot, run, None, error)
        else:
            node.end(slot, run, results[0], None)

    def complete(self, work: Awaitable[Any]) -> Any:
        """Run a coroutine on the steps' event loop."""
        if asyncio._get_running_loop() is None:
            return self._loop.run_until_complete(work)
        with ThreadPoolExecutor(1, "headwater-steps") as thread:  # the test is a coroutine itself
            return thread.submit(copy_context().run, self._loop.run_until_complete, work).result()

    # Loops.

    def ask_loop_to_end(self, agent_id: str, act: Callable[[Any], object]) -> bool:
        """See `EnclosingFleet`."""
        node = self.node
        slot = node.slots.get(agent_id)
        if slot is None or slot.run is None or (loop := node.loops.get(slot.run)) is None:
            return False

        def unhold() -> None:
            slot.unhold()
            node.schedule(slot)

        slot.hold(0.0)
        if _turn_of.get() is self and not loop.is_waiting:
            # After a crash, the next node's client acts.
            self._postponed += [unhold, lambda: act(self.node.client)]
            return True
        try:
            self.end_waits()
        finally:
            unhold()
        return False

    def _run_postponed(self) -> None:
        if not self.in_step:
            _drain(self._postponed)

    def end_waits(self) -> None:
        """See `EnclosingFleet`. During a step, the caller that has the turn does so afterwards."""
        if self.in_step or not self.node.loops:
            return
        with self.turn():
            node = self.node
            for run, loop in list(node.loops.items()):
                if node is not self.node or not loop.is_waiting:
                    continue
                if loop.is_abandoned:
                    self._unwind(loop)
                elif loop.slot.awaits_step_end(run.session):
                    detached(partial(self._step, loop.slot, run, self._countdown()))

    def _abandon_loops(self) -> None:
        for loop in list(self.node.loops.values()):
            if loop.is_waiting:
                self._unwind(loop)

    def _unwind(self, loop: ThreadLoopStep | TaskLoopStep) -> None:
        """Abandon a waiting loop, and let its ``finally`` blocks run."""
        error = SessionClosed(f"agent {loop.slot.agent_id!r}: its step was abandoned")
        self.node.abandon(loop.slot, error, loop.run)
        loop.run.invalidate(error)
        del self.node.loops[loop.run]
        self.cluster.permits.waiting_loops.discard(loop.run.session)
        with suppress(Exception, Crash, asyncio.CancelledError):  # ignored, as on a node
            if isinstance(loop, TaskLoopStep):
                self.complete(loop.proceed())
            else:
                detached(loop.proceed)

    # Crashes.

    def survives(self, attempt: Callable[[], None]) -> bool:
        """Run the agent's code; False if the process died, whatever the code made of that."""
        process, was_in_step, self.in_step = self.node.process, self.in_step, True
        try:
            attempt()
        except BaseException as error:
            if not process.is_dead or isinstance(error, KeyboardInterrupt):
                raise
        finally:
            self.in_step = was_in_step
        if process.is_dead and process is self.node.process:
            self.crash()
        return not process.is_dead

    def _dies_at(self, point: str) -> bool:
        return self.in_step and self.faults.strikes(CRASH, point)

    def at_call(self, agent_id: str, key: str, *, is_made: bool) -> None:
        """See `Surroundings`."""
        if self.in_step:
            self.faults.at_call(agent_id, key, is_made=is_made)

    def crash(self) -> None:
        """Kill the node's process, and start the next one."""
        with self.turn():
            self.node.process.is_dead = True
            self._abandon_loops()
            self.complete(_cancel_tasks())
            self.complete(_await_threads())
            self.node.die()
            self.node = self._new_node()
            routes = self.cluster.routes
            for route in (*routes.active(), *routes.pending()):
                self.cluster.lives.changed.append(route.agent_id.encode())


def _drain(tasks: deque[Callable[[], object]]) -> None:
    while True:
        try:
            task = tasks.popleft()
        except IndexError:
            return
        detached(task)


def _report_unless_crash(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """A background task that has died with its process is no error."""
    if not isinstance(context.get("exception"), Crash):
        loop.default_exception_handler(context)


async def _cancel_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    retire_threads()


async def _await_threads() -> None:
    """A dead process's calls in ``to_thread`` and in graph nodes must not run beside the next."""
    loop: Any = asyncio.get_running_loop()
    threads, loop._default_executor = loop._default_executor, None
    if threads is not None:
        with suppress(TimeoutError):
            ended = loop.run_in_executor(ElasticThreads(1, "headwater-crash"), threads.shutdown)
            await asyncio.wait_for(ended, _THREADS_END_S)
