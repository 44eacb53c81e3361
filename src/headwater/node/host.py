"""Hosts a node's agents: claims and releases them, has their steps called, and handles how they
end.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import Context
from datetime import timedelta
from functools import partial
from types import MappingProxyType
from typing import Any
from weakref import ref

from headwater.client import Client
from headwater.client.aio import AsyncSession
from headwater.client.internals import claim_many, lifecycle_of
from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.staged import Staged, alone, apart
from headwater.diagnostics.text import Content
from headwater.errors import (
    AgentOwned,
    EffectUnknown,
    Fenced,
    HeadwaterError,
    SessionClosed,
    StateTooNew,
    Unavailable,
    Unprovable,
)
from headwater.fleet.records import NodeMode, Route, RouteStatus
from headwater.lifecycle import step_failures
from headwater.lifecycle.step_failures import FailureAction, FailureStreak, FailureVerdict
from headwater.log.fold import Head
from headwater.log.lifecycle.causes import NO_ROOM, PERSON, Cause
from headwater.node.background import TaskPool
from headwater.node.hosted import (
    DONE,
    AgentKind,
    HostedAgent,
    LoopAgent,
    ReplayedAgent,
    by_every_name,
)
from headwater.node.limits.permit_waits import deferral_s
from headwater.node.limits.queue_places import QueuePlaces
from headwater.node.outbox import Outbox
from headwater.node.ownership.claim_rule import ClaimResult, Pauses, is_lasting
from headwater.node.ownership.route_checks import RouteChecks
from headwater.node.schedules import BlockedSchedules, built_in_kinds
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import AgentSlot
from headwater.node.steps.drivers import AsyncStepDriver, ThreadStepDriver
from headwater.node.steps.loop_call import LoopCall
from headwater.node.steps.route_hold import RouteHold
from headwater.node.wiring import HostWiring
from headwater.producer.ownership.heartbeats import HeartbeatTracker
from headwater.producer.sessions.session import Session
from headwater.producer.steps.session_control import SessionControl
from headwater.recovery import Recovered
from headwater.recovery.fallbacks import SourceUnanswered
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.lifecycle import BLOCKS

log = logging.getLogger("headwater.node")

RECLAIM_TIMEOUT_S = 100.0
_STOP_GRACE_S = 5.0
_LONGEST_LOOP_GRACE_S = 20.0  # within the time for which a command's caller waits by default
_LOOP_ABANDONED = (
    "agent %s: its loop is abandoned, so the result of a call in progress is lost. For slow "
    "calls, raise the node's --grace"
)
_DRAINING = f"the node accepts no agents: it is {NodeMode.DRAINING.value}"


class StepTimeout(SessionClosed):
    """A step exceeded its deadline; its further changes are refused."""


class AgentHost:
    """The agents of this process. Thread-safe."""

    refuses_clock = False
    """For its functions. Only a Harness and `headwater up` set it."""

    def __init__(
        self,
        client: Client,
        kinds: Mapping[str, AgentKind],
        outbox: Outbox,
        heartbeats: HeartbeatTracker,
        tasks: TaskPool,
        wiring: HostWiring,
        *,
        threads: int = 32,
        max_agents: int = 0,
        grace_s: float = _STOP_GRACE_S,
    ) -> None:
        self.client = client
        self.life = lifecycle_of(client)
        self.kinds = kinds
        self.blocked_schedules = BlockedSchedules()
        self.kinds_by_name = by_every_name(kinds) | built_in_kinds(kinds, self.blocked_schedules)
        self.outbox = outbox
        self.fenced = self.draining = self.restarting = False
        # The failures for which the node is read-only; "" for a person's command.
        self.frozen_for: set[str] = set()
        self.max_agents = max_agents
        self.loop_grace_s = min(max(grace_s, _STOP_GRACE_S), _LONGEST_LOOP_GRACE_S)
        """How long a command waits for a loop to end by itself."""
        self.step_rates: dict[str, float] = {}  # per second, of throttled kinds
        self.slots: dict[str, AgentSlot] = {}
        # For the heartbeats: agents to report as gone, and those to report again.
        self.removed: list[AgentSlot] = []
        self.changed: set[AgentSlot] = set()
        self.stepped: set[AgentSlot] = set()
        self.on_claim: Callable[[AgentSlot, Session], None] = lambda *_: None
        self.on_step: Callable[[AgentSlot, AgentRun], None] = lambda *_: None
        """For `headwater up`, which prints progress, and resumes agents after a reload."""
        self.routes = RouteChecks(self.life, self.kinds_by_name, tasks, wiring.route)
        self._wiring = wiring
        self._heartbeats = heartbeats
        self._tasks = tasks
        self.wakes = TaskPool(1)
        self._receiving: set[str] = set()
        """The kinds of which an agent has used its inbox."""
        self._lock = SafeLock()
        self.clock, self.now_ms = self._now_s, wall_ms
        self.places = QueuePlaces(self.life, kinds, self._now_s, wiring)
        self.async_steps, self.thread_steps = self._new_drivers(threads)

    _now_s = staticmethod(suspended_clock)

    def _new_drivers(self, threads: int) -> tuple[AsyncStepDriver, ThreadStepDriver]:
        on_end = self._on_step_end
        return AsyncStepDriver(on_end), ThreadStepDriver(on_end, threads, self.kinds.values())

    @property
    def read_only(self) -> bool:
        """Whether no agent may change, nor be claimed by command."""
        return bool(self.frozen_for)

    @property
    def mode(self) -> NodeMode:
        """The node's state, as heartbeats report it."""
        if self.fenced:
            return NodeMode.FENCED
        if self.draining or self.restarting:
            return NodeMode.DRAINING
        return NodeMode.READ_ONLY if self.read_only else NodeMode.RUNNING

    def begin_drain(self, *, restarts: bool = False) -> list[AgentSlot]:
        """Claim no further agents, and return all that the node has. A node that ``restarts`` lets
        its steps end before it moves them.
        """
        with self._lock:  # that of `claim`, so each agent is either in the list or refused
            self.draining |= not restarts
            self.restarting |= restarts
            return list(self.slots.values())

    def driver(self, slot: AgentSlot) -> AsyncStepDriver | ThreadStepDriver:
        """The driver of an agent's steps."""
        return self.async_steps if slot.kind.is_async else self.thread_steps

    def schedule(self, slot: AgentSlot) -> None:
        """Begin the agent's next step when it is due. Call this after any change to the slot."""
        self.changed.add(slot)
        run = slot.run
        if run is not None and not slot.held:  # else when the hold ends
            self.driver(slot).schedule(slot, run)

    def _wake(self, slot: AgentSlot) -> None:
        """A message may have arrived. It ends only a wait, which the slot checks."""
        if (run := slot.run) is None or slot.gone or slot.held:
            return
        if slot.kind.is_async:
            self.async_steps.schedule(slot, run)
        else:  # the caller may hold a lock that a thread with the driver's lock waits for
            self.wakes.submit(partial(self.thread_steps.schedule, slot, run))

    # Claiming.

    def claim(
        self,
        agents: Mapping[str, AgentKind],
        timeout_s: float,
        *,
        paused: Pauses = MappingProxyType({}),
        reason: str = "",
        cause: Cause | None = None,
        owner: bytes = b"",
        explicit: bool = False,
        routed_first: bool = False,
        epochs: Mapping[str, int] = MappingProxyType({}),
        young: Mapping[str, Recovered] = MappingProxyType({}),
    ) -> Iterator[ClaimResult]:
        """Claim agents, and start all but the ``paused`` ones, unless they wait for other code;
        yields each result as it is known. Agents that the node already has count as claimed. With
        ``owner``, only agents that this process still owns by the log are claimed. An agent in
        ``epochs`` is claimed only in the life that had that epoch. ``young`` agents were read
        before, and had never been claimed.

        Only an ``explicit`` start claims agents that a program has stopped or deleted. With
        ``routed_first``, steps begin once the routes are written: without its route, an agent that
        crashes the node would never be quarantined.
        """
        new: dict[str, AgentSlot] = {}
        known, refused = list[AgentSlot](), list[str]()
        with self._lock:
            is_draining = self.draining or self.restarting
            for agent_id, kind in agents.items():
                if (slot := self.slots.get(agent_id)) is not None:
                    known.append(slot)
                elif is_draining:
                    refused.append(agent_id)
                else:
                    slot = self._new_slot(agent_id, kind, paused.get(agent_id), held=routed_first)
                    self.slots[agent_id] = new[agent_id] = slot
        yield from (ClaimResult(agent_id=name, error=_DRAINING, cause=NO_ROOM) for name in refused)
        held = new if routed_first else {}
        hold = RouteHold(held, timeout_s, self.outbox, self._tasks, self._unhold)
        try:
            for result in self._claim(
                new,
                timeout_s,
                again=False,
                why=(reason, cause),
                owner=owner,
                explicit=explicit,
                epochs=epochs,
                young=young,
            ):
                hold.claimed(result.agent_id)
                yield result
        finally:
            hold.close()
        for slot in known:
            if slot.await_claim(timeout_s):
                yield ClaimResult(agent_id=slot.agent_id, slot=slot)
            else:
                yield ClaimResult(agent_id=slot.agent_id, error="it could not be claimed")

    def _new_slot(
        self, agent_id: str, kind: AgentKind, pause: tuple[str, Cause | None] | None, *, held: bool
    ) -> AgentSlot:
        slot = AgentSlot(agent_id, kind, self._wiring, self.clock)
        slot.throttle(self.step_rates.get(kind.name, 0.0))
        slot.set_mode(read_only=self.read_only)
        if pause is not None and is_lasting(pause[1]):
            slot.set_mode(paused=True, reason=pause[0], cause=pause[1] or PERSON)
        if held:
            slot.hold(0.0)
        return slot

    def reclaim(self, slots: Iterable[AgentSlot]) -> Iterator[ClaimResult]:
        """Claim agents again whose run was abandoned, if this process still owns them."""
        mine = {slot.agent_id: slot for slot in slots if slot.begin_claim()}
        for slot in mine.values():
            # The thread that has abandoned it may be late, and the agent would count as lost.
            if (left := slot.abandoned) is not None and not left.ended:
                error = SessionClosed(f"agent {slot.agent_id!r}: its step was abandoned")
                SessionControl(left).invalidate(error)
        yield from self._claim(mine, RECLAIM_TIMEOUT_S, again=True)

    def _claim(
        self,
        slots: dict[str, AgentSlot],
        timeout_s: float,
        *,
        again: bool,
        why: tuple[str, Cause | None] = ("", None),
        owner: bytes = b"",
        explicit: bool = False,
        epochs: Mapping[str, int] = MappingProxyType({}),
        young: Mapping[str, Recovered] = MappingProxyType({}),
    ) -> Iterator[ClaimResult]:
        if not slots:
            return
        left, heads, checks = dict(slots), dict[str, Head](), self.routes

        def objection(head: Head) -> str:
            seen, heads[head.agent_id] = heads.get(head.agent_id, head), head
            if explicit:
                return "was deleted" if head.deleted and head.agent_id in epochs else ""
            return checks.objection(head, seen)

        try:
            opened = claim_many(
                self.client,
                list(slots),
                [name for name, slot in slots.items() if self._receives(slot)],
                young,
                timeout=timedelta(seconds=timeout_s),
                replicas={**young, **self._wiring.replicas(slots)},
                heartbeats=self._heartbeats,
                ours=again,
                objection=objection,
                owner=owner,
            )
            for each in opened:
                slot = left.pop(each.agent_id)
                if each.session is None:
                    assert each.error is not None
                    yield self._claim_failed(slot, each.error, again=again)
                elif (refusal := checks.check_epoch(each.session, epochs, explicit=explicit)) or (
                    not (again or explicit)
                    and (
                        refusal := checks.check_life(slot, each.session, heads, is_kept=bool(owner))
                    )
                ):
                    yield self._claim_failed(slot, refusal, again=False)
                else:
                    if not again:
                        self.on_claim(slot, each.session)
                    if slot.paused and not again:
                        self.outbox.agent_still_paused(slot)
                    yield self._start(slot, each.session, *why)
        except HeadwaterError as error:
            log.warning("claiming %d agents failed: %s", len(left), error)
            for slot in left.values():
                yield self._claim_failed(slot, error, again=again)
            left.clear()
        finally:
            for slot in left.values():  # the caller stopped iterating
                self._claim_failed(slot, SessionClosed("the claim was cancelled"), again=again)

    def check_route(self, agent_id: str) -> None:
        """Remove a route that this node wrote after the agent had been deleted."""
        if agent_id not in self.slots:
            self.routes.remove_if_void(agent_id)

    def _receives(self, slot: AgentSlot) -> bool:
        return slot.kind.is_async or slot.kind.name in self._receiving

    def _start(
        self, slot: AgentSlot, session: Session, reason: str, cause: Cause | None
    ) -> ClaimResult:
        handle = AsyncSession(session) if slot.kind.is_async else session
        self._count_blocks(slot, session)
        cycle = slot.kind.cycle(session, slot.failure_in(session))
        if self._is_for_newer(slot, session):
            return self._leave_to_newer(slot, session)
        run = AgentRun(session, partial(self._make, slot.kind, ref(slot)), handle, cycle)
        route = self.routes.known(slot.agent_id)
        run.place = self.places.attach(slot, route, partial(self._wake, slot))
        run.control.on_message(partial(self._wake, slot))
        if self._receives(slot):
            run.control.arrived()  # loads it together with others, and not in the step
        if not slot.start_run(run):
            self._tasks.submit(session.release)
            return ClaimResult(agent_id=slot.agent_id, error="it was released during the claim")
        if self.fenced:
            # The log says that this node owns it. It starts when the lease holds again, so the
            # claim is a success: the caller must not move the agent meanwhile.
            self.abandon(slot, SessionClosed("the node's lease expired"))
        else:
            self.schedule(slot)
        if slot.ending is not None:
            self._release_soon(slot, slot.ending)
        elif not slot.is_releasing:  # that claim would outrank the reason for the release
            self.outbox.status(slot, reason, cause)
        return ClaimResult(agent_id=slot.agent_id, slot=slot)

    def _is_for_newer(self, slot: AgentSlot, session: Session) -> bool:
        return SessionControl(session).is_too_new and not slot.paused and slot.ending is None

    def _leave_to_newer(self, slot: AgentSlot, session: Session) -> ClaimResult:
        """Release an agent whose state is too new, with a route that newer nodes pick up."""
        version = SessionControl(session).state_version
        reason = self.outbox.leave_to_newer(slot, session.epoch, version)
        log.warning("agent %s is left to newer nodes: %s", slot.agent_id, reason)
        self.remove(slot)
        slot.claim_failed()
        self._tasks.submit(session.release)
        return ClaimResult(agent_id=slot.agent_id, error=reason)

    def _count_blocks(self, slot: AgentSlot, session: Session) -> None:
        """Keep in the state how often the agent has cost a node its event loop, since the count
        in its slot ends with the process; and give up on it once that is too often.
        """
        stored = runtime_of(SessionControl(session).document).get(BLOCKS, 0)
        if not (blocks := slot.count_blocks(stored)):
            return
        if not slot.paused:
            verdict = slot.judge(session, step_failures.BLOCKED, FailureStreak(blocks - 1))
            if verdict.action is FailureAction.RETRY:
                slot.yield_loop()
            else:
                self._carry_out(slot, verdict)
        try:
            SessionControl(session).store_blocks(None if slot.paused else blocks)
            slot.set_blocked(has_blocked=False)
        except HeadwaterError as error:
            log.warning("agent %s: its blocking step was not counted: %s", slot.agent_id, error)

    def _make(self, kind: AgentKind, slot: ref[AgentSlot]) -> HostedAgent:
        agent = kind.cls()
        if isinstance(agent, ReplayedAgent):
            agent.slot, agent.refuses_clock = slot, self.refuses_clock
        if isinstance(agent, LoopAgent):
            agent.new_call = partial(self._new_loop_call, slot)
        if not hasattr(type(agent), "hw"):
            vars(agent).setdefault("hw", self.client)
        return agent

    def _new_loop_call(self, its_slot: ref[AgentSlot], session: Session) -> LoopCall:
        slot = its_slot()
        if slot is None or (run := slot.run) is None or run.session is not session:
            raise SessionClosed(f"agent {session.agent_id!r} was stopped before its step")
        return self._loop_call_of(slot, run)

    def _loop_call_of(self, slot: AgentSlot, run: AgentRun) -> LoopCall:
        return LoopCall(self, slot, run)

    def _claim_failed(self, slot: AgentSlot, error: HeadwaterError, *, again: bool) -> ClaimResult:
        # A newly elected leader may report an end of the log before this process's own claim: an
        # owner of an older epoch does not mean that the agent is lost.
        if again and not (isinstance(error, AgentOwned) and error.epoch >= slot.epoch):
            slot.claim_failed(str(error))
            self.changed.add(slot)
        else:
            if again:
                log.warning("agent %s is no longer on this node: %s", slot.agent_id, error)
            self.remove(slot)
            slot.claim_failed()
            if slot.ending is not None:  # its release had arrived
                self.outbox.route(slot, slot.ending, slot.end_reason, slot.end_cause)
            elif again and not self.draining:
                self._tasks.submit(partial(self._wiring.on_lost, slot))
        return ClaimResult(
            agent_id=slot.agent_id,
            error=str(error),
            owned=isinstance(error, AgentOwned),
            unprovable=isinstance(error, Unprovable | SourceUnanswered),
        )

    # Releasing.

    def remove(self, slot: AgentSlot) -> None:
        """Forget an agent, without releasing it."""
        slot.remove()
        if slot.run is not None:
            self.driver(slot).forget(slot.run)
        with self._lock:
            if self.slots.get(slot.agent_id) is slot:
                del self.slots[slot.agent_id]
                self.removed.append(slot)
        self.changed.discard(slot)

    def release(
        self,
        slot: AgentSlot,
        grace_s: float,
        status: RouteStatus | None,
        reason: str,
        cause: Cause | None = PERSON,
    ) -> None:
        """Release an agent when its step has ended, or after ``grace_s``. Its route changes to
        ``status``, if given. Raises the error of a release that failed; the node then keeps it.
        """
        alone(self.releasing(slot, grace_s, status, reason, cause))

    def releasing(
        self,
        slot: AgentSlot,
        grace_s: float,
        status: RouteStatus | None,
        reason: str,
        cause: Cause | None = PERSON,
    ) -> Staged[None]:
        """:meth:`release` as a call of a batch."""
        if (grace_s and (slot.stepping or slot.claiming or not slot.held)) or status not in (
            None,
            slot.noted,
        ):
            yield from apart()
        if slot.gone:
            return
        with self.hold(slot, grace_s) as ended:
            if not ended:
                if slot.kind.is_loop and slot.stepping:
                    log.warning(_LOOP_ABANDONED, slot.agent_id)
                self.abandon(slot, SessionClosed(f"agent {slot.agent_id!r} was released"))
            # A drain waits for the reclaimer: no thread would be left to release the agent.
            if slot.run is None and slot.claiming and not (self.draining and slot.was_claimed):
                if status is not None:  # with its old route it would be claimed again
                    raise Unavailable(f"agent {slot.agent_id!r} is being claimed; try again")
                self.remove(slot)  # if the claim succeeds, it is released at once
                return
            yield from slot.one_release_at_a_time(self._leave(slot, status, reason, cause))

    def _leave(self, slot: AgentSlot, status: RouteStatus | None, *why: Any) -> Staged[None]:
        publish = None if status is None else self.outbox.ending(slot, status, *why)
        yield from self._release(slot)
        if publish is not None:
            publish()
        self.remove(slot)

    def _release(self, slot: AgentSlot) -> Staged[None]:
        run = slot.run
        if run is None or run.session.ended:
            yield from apart()
            # An abandoned agent is still owned until the lease expires: claim it to release it.
            slot.abandon()
            left = slot.abandoned
            for claimed in self.reclaim([slot]):
                if claimed.unprovable and left is not None:
                    SessionControl(left).release_unread()  # so that it can be repaired
                    return
                if claimed.error:
                    raise Unavailable(f"agent {slot.agent_id!r}: {claimed.error}")
            slot.await_claim(RECLAIM_TIMEOUT_S)  # the reclaimer may have come first
            run = slot.run
        if run is None:
            raise Unavailable(f"agent {slot.agent_id!r} is being claimed; try again")
        try:
            yield from run.control.releasing()
        except Fenced:
            log.warning("agent %s was already owned by another process", slot.agent_id)
        except HeadwaterError:
            # The session has ended, so no message could wake the agent. The reclaimer finds out
            # whether the release took effect; for an ending agent, the next release does.
            if slot.ending is None:
                slot.abandon(run)
            raise

    @contextmanager
    def hold(self, slot: AgentSlot, timeout_s: float) -> Iterator[bool]:
        """Let no step begin within the block; whether the one in progress has ended in time."""
        try:
            yield slot.hold(timeout_s)
        finally:
            slot.unhold()
            if not slot.gone:
                self.schedule(slot)

    @contextmanager
    def hold_all(self, slots: Sequence[AgentSlot], timeout_s: float) -> Iterator[None]:
        """Let no step of these agents begin within the block, which starts when the steps in
        progress have ended, or after ``timeout_s``.
        """
        deadline_s = suspended_clock() + timeout_s
        for slot in slots:
            slot.hold(0.0)
        try:
            for slot in slots:
                slot.hold(max(0.0, deadline_s - suspended_clock()))
                slot.unhold()
            yield
        finally:
            self._unhold(slots)

    def _unhold(self, slots: Iterable[AgentSlot]) -> None:
        for slot in slots:
            slot.unhold()
            if not slot.gone:
                self.schedule(slot)

    # The end of steps.

    def abandon(self, slot: AgentSlot, error: HeadwaterError, run: AgentRun | None = None) -> None:
        """End the agent's run, or only ``run`` if given, and any step in progress. The agent is
        claimed again later.
        """
        if (ended := slot.abandon(run)) is not None:
            self._end_runs([(slot, ended)], error)

    def abandon_all(self, error: HeadwaterError) -> list[Session]:
        """End the runs of all agents, quickly; returns their sessions."""
        ended = [(s, run) for s in list(self.slots.values()) if (run := s.abandon()) is not None]
        self._end_runs(ended, error)
        return [run.session for _, run in ended]

    def _end_runs(
        self, ended: Collection[tuple[AgentSlot, AgentRun]], error: HeadwaterError
    ) -> None:
        """Refuse all further changes of abandoned runs, and cancel their steps."""
        for _, run in ended:
            run.control.invalidate(error)
        for driver in (self.async_steps, self.thread_steps):
            driver.forget(*(run for slot, run in ended if self.driver(slot) is driver))
            driver.cancel(*(r for s, r in ended if r.interrupted and self.driver(s) is driver))
        for slot, run in ended:
            run.end_waits(error)  # last, so that an async step gets its CancelledError instead
            self.changed.add(slot)

    def time_out(self, slot: AgentSlot, awaited: str = "") -> None:
        """Abandon a step that exceeded its deadline. ``awaited`` says what it was waiting for."""
        run, fault = slot.run, step_failures.timed_out(slot.kind.deadline_s, awaited)
        if run is None or (verdict := slot.fail(run, fault)) is None:
            return
        text = fault.text
        self.outbox.step_failed(run, text, run.task)
        self._end_runs([(slot, run)], StepTimeout(f"agent {slot.agent_id!r}: {text}"))
        slot.kind.statistics.timed_out()
        log.warning("agent %s: %s", slot.agent_id, text)
        self._carry_out(slot, verdict)

    def _on_step_end(
        self, slot: AgentSlot, run: AgentRun, result: Any, problem: BaseException | None
    ) -> bool:
        """Handle the end of a step, in its own thread; whether to schedule the next one."""
        try:
            return self._end_step(slot, run, result, problem)
        except BaseException:
            # The step stays in progress, and times out.
            log.exception("agent %s: the end of a step could not be handled", slot.agent_id)
            return False

    def _end_step(
        self, slot: AgentSlot, run: AgentRun, result: Any, problem: BaseException | None
    ) -> bool:
        if problem is not None:
            self._step_failed(slot, run, problem)
            return False
        pause_s = None if result is DONE else max(self._slow_down(run), result.total_seconds())
        took_s = slot.end_step(run, pause_s)
        if took_s is None:
            return False
        slot.kind.statistics.completed(took_s)
        self.on_step(slot, run)
        if run.cycle.is_deleted:
            self.remove(slot)
            return False
        if slot.waiting and run.control.uses_inbox:
            self._receiving.add(slot.kind.name)
        (self.changed if slot.waiting else self.stepped).add(slot)
        if pause_s is None:
            slot.kind.statistics.finished(run.control.document)
            self._release_soon(slot, RouteStatus.DONE)
            return False
        return True

    def _slow_down(self, run: AgentRun) -> float:
        return run.cycle.slow_down()

    def _step_failed(self, slot: AgentSlot, run: AgentRun, problem: BaseException) -> None:
        fault = step_failures.raised(
            problem, deferral_s(problem, self.now_ms(), slot.deferred_steps)
        )
        text, error = fault.text, fault.error
        if (verdict := slot.fail(run, fault)) is None:
            log.debug("agent %s: an abandoned step raised %s", slot.agent_id, Content(text))
            return
        self.changed.add(slot)
        run.invalidate(SessionClosed(f"agent {slot.agent_id!r}: its step failed"))
        if verdict.action is FailureAction.DEFER:
            again = "agent %s: its step is repeated in %.1f s: %s"
            log.getChild("retries").info(again, slot.agent_id, fault.retry_s, Content(text))
            self.outbox.step_failed(run, text, None)
            return
        slot.kind.statistics.failed()
        if isinstance(problem, Fenced):
            log.warning("agent %s is now owned by another process: %s", slot.agent_id, problem)
            self.remove(slot)
            return
        self.outbox.step_failed(run, text, problem)
        if isinstance(error, StateTooNew) and run.control.is_too_new:
            return  # it was paused when it was claimed; the next claim leaves it to newer nodes
        if isinstance(error, EffectUnknown):
            self.outbox.effects_unknown(slot, run, error)
        else:
            failed = "agent %s: its step failed: %s"
            log.warning(failed, slot.agent_id, Content(text), exc_info=problem)
        self._carry_out(slot, verdict)

    def _carry_out(self, slot: AgentSlot, verdict: FailureVerdict) -> None:
        action, reason, cause, _ = verdict
        if action is FailureAction.RETRY:
            self.outbox.agent_restarted(slot, reason)
        elif action is FailureAction.FAIL:
            slot.give_up(reason)
            log.warning("agent %s has failed: %s", slot.agent_id, Content(reason))
        elif action is FailureAction.STOP:
            log.warning("agent %s is stopped: %s", slot.agent_id, Content(reason))
            slot.set_mode(paused=True, reason=reason, cause=cause)
            self._release_soon(slot, RouteStatus.STOPPED)
        else:
            slot.set_mode(paused=True, reason=reason, cause=cause)
            self.changed.add(slot)
            self.outbox.status(slot)
            self.outbox.agent_paused(slot, reason)
            log.warning("agent %s is paused: %s", slot.agent_id, Content(reason))

    def publish_route(self, agent_id: str) -> None:
        """Write an agent's route again, if the node has the agent: another process has written an
        older one, which compaction would keep.
        """
        slot = self.slots.get(agent_id)
        if slot is not None and slot.run is not None and slot.ending is None:
            self.outbox.status(slot, slot.pause_reason, slot.pause_cause)

    def follow_route(self, route: Route) -> None:
        """Do as a route without a node says, if the node has the agent: an act is in its log, whose
        caller did not reach this node.
        """
        slot = self.slots.get(route.agent_id)
        if slot is None or slot.claiming or slot.ending is not None or route.epoch < slot.epoch:
            return
        if not route.needs_node:
            grace_s = self.loop_grace_s if slot.kind.is_loop else _STOP_GRACE_S
            self._tasks.submit(partial(self.release, slot, grace_s, None, route.reason))
            return
        if (paused := route.status is RouteStatus.PAUSED) != slot.paused:
            slot.set_mode(paused=paused, reason=route.reason, cause=route.cause)
            self.schedule(slot)
        slot.note_status(route)
        self.publish_route(route.agent_id)

    def _release_soon(self, slot: AgentSlot, status: RouteStatus) -> None:
        """Release an agent that takes no more steps here; again after each claim, until the log has
        it.
        """
        slot.end_as(status)
        if status is slot.noted and (batcher := self.life.context.batcher).has_threads:
            Context().run(batcher.submit, self._ending(slot, status))  # not as the step's call
        else:
            self._release_by_task(slot, status)

    def _ending(self, slot: AgentSlot, status: RouteStatus) -> Staged[None]:
        try:
            yield from self.releasing(slot, 0.0, status, slot.end_reason, slot.end_cause)
        except Exception as error:  # noqa: BLE001 - the task reports it, if it comes again
            log.info("agent %s is not released yet: %s", slot.agent_id, error)
            self._release_by_task(slot, status)

    def _release_by_task(self, slot: AgentSlot, status: RouteStatus) -> None:
        self._tasks.submit(lambda: self.release(slot, 0.0, status, slot.end_reason, slot.end_cause))
