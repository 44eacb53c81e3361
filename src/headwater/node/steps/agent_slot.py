"""An agent's slot on a node: its current run, the step in progress, and when the next one is due.

All decisions are made under the slot's lock and without I/O, so that any thread may call it: one
that executes steps, the watchdog, or one that executes commands.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from headwater.concurrency.clock import Clock, back_off, suspended_clock, wall_ms
from headwater.concurrency.locks import SafeCondition
from headwater.concurrency.staged import Staged, apart
from headwater.diagnostics.text import clean_text
from headwater.errors import SessionClosed
from headwater.fleet.records import AgentMode, Route, RouteStatus
from headwater.lifecycle.start_stop import why_done
from headwater.lifecycle.step_failures import (
    BLOCKED,
    FailureAction,
    FailureStreak,
    FailureVerdict,
    StepFault,
    after_failure,
)
from headwater.log.lifecycle.causes import ERROR, OTHER_CODE, PERSON, QUEUED, Cause, is_cause
from headwater.node.hosted import AgentKind
from headwater.node.limits.permit_waits import PermitWaits, needs_place
from headwater.node.steps.agent_run import AgentRun
from headwater.producer.limits.tickets import Ticket
from headwater.producer.sessions.session import Session
from headwater.producer.steps.session_control import SessionControl
from headwater.state.ids import is_built_in
from headwater.state.runtime.lifecycle import cancel_reason, is_cleaning, outcome_of, parent_of

NEVER = math.inf

_FIRST_BACK_OFF_S = 0.5
_LONGEST_BACK_OFF_S = 60.0
_LONGEST_YIELD_S = 5.0
_LONGEST_ERROR = 200
_MISSED_START_S = 1.0
_FENCING_S = 0.05
_LONGEST_TIMER_S = 600.0
"""Due times are of the wall clock, which may be set; timers are not."""


def back_off_s(restarts: int) -> float:
    """How long an agent waits after a number of failed steps in a row."""
    return back_off(restarts, _FIRST_BACK_OFF_S, _LONGEST_BACK_OFF_S)


@dataclass(frozen=True, slots=True, kw_only=True)
class StepChecks:
    """What a slot asks its node about a step. These run under the slot's lock, without I/O."""

    lease_holds: Callable[[], bool]
    """Whether the lease holds under which the node runs its agents."""
    admit: Callable[[AgentSlot], bool]
    """Whether the node has capacity for the step. If not, it is scheduled later."""
    bars_step: Callable[[AgentSlot, AgentRun], bool]
    """Whether a hold forbids the step. If so, it is scheduled when the hold ends."""
    keep_place: Callable[[AgentRun, float], bool]
    """Takes over the place of an abandoned run whose call continues, until a deadline."""


@dataclass(slots=True)
class _IdleLoop:
    """A loop's wait within its step. ``wake`` makes it check whether it is to end."""

    since_s: float
    wake: Callable[[], object]


class AgentSlot:
    """The state of one agent on this node. Only its own methods set its fields."""

    __slots__ = (
        "__weakref__", "_checks", "_clock", "_earlier_s", "_idle", "_is_admitted", "_is_reported",
        "_is_suspect", "_lock", "_most_attempts", "_newest_stop", "_position", "_releasing",
        "_retry_s", "_seen_stop", "_waits", "abandoned", "active_s", "agent_id", "backing_off",
        "claiming", "counted_version", "deferred_steps", "done", "end_cause", "end_reason",
        "ending", "error_cause", "failed_in_step", "failure", "gone", "has_blocked", "held", "kind",
        "last_error", "next_claim_s", "next_step_s", "noted", "pause_cause", "pause_reason",
        "paused", "read_only", "restarts", "run", "step_interval_s", "step_started_at",
        "step_started_s", "stepping", "steps", "streak", "waiting",
    )  # fmt: skip

    def __init__(  # noqa: PLR0915 - a statement for each field
        self, agent_id: str, kind: AgentKind, checks: StepChecks, clock: Clock = suspended_clock
    ) -> None:
        self.agent_id = agent_id
        self.kind = kind
        self._checks = checks
        self._clock = clock
        self._lock = SafeCondition()
        self._releasing = threading.Lock()
        self._position = (0, 0, 0)
        self._newest_stop: Callable[[], int] | None = None
        """From a failed step to the next one, if the agent has read its inbox."""
        self._seen_stop = 0
        self._retry_s = 0.0
        self._most_attempts: int | None = None
        """The step's own limit, for a kind without ``max_attempts``."""
        self._earlier_s = 0.0
        """For how long the step ran before its last recorded call."""
        self._waits: PermitWaits | None = None
        self._idle: _IdleLoop | None = None
        self.run: AgentRun | None = None
        self.abandoned: Session | None = None
        """The session of the last run, if there is no newer one."""
        self.ending: RouteStatus | None = None
        """Its route's next status, if the agent is to be released as soon as that is possible."""
        self.noted: RouteStatus | None = None
        """The status that the agent's log has for its kind, as far as this node knows."""
        self._is_admitted = False
        """Whether its next step was admitted, after ``admit`` refused it."""
        self._is_suspect = False
        """Whether it was taken over, and so may have crashed its last node."""
        self._is_reported = False
        """Whether a heartbeat has counted its wait for a limit as its first step."""
        self.claiming = True
        self.paused = self.read_only = self.backing_off = self.done = self.gone = False
        self.waiting = False
        """Whether the agent has asked for a wait that has not ended."""
        self.failure = ""
        """Why a child has no attempts left; its next run makes this its outcome."""
        self.stepping = self.failed_in_step = False
        """Whether its last failure is known not to be one of a clean-up."""
        self.has_blocked = False
        """Whether its step has cost the node its event loop, and its state does not say so yet."""
        self.held = 0
        self.active_s = clock()
        """When it came to this node, or its last step ended."""
        self.step_started_s = self.next_step_s = self.next_claim_s = self.step_interval_s = 0.0
        self.step_started_at = self.steps = self.restarts = 0
        self.streak = FailureStreak()
        """Its failed steps in a row, since it was resumed."""
        self.deferred_steps = 0
        """Steps that said when to try again, since the last one that completed."""
        self.last_error = self.pause_reason = self.end_reason = ""
        self.error_cause = ERROR
        self.pause_cause: Cause | None = None
        self.end_cause: Cause | None = None
        self.counted_version: int | None = None

    @property
    def mode(self) -> AgentMode:
        """The agent's state, as heartbeats report it."""
        if not (self.gone or self.done or self.read_only or self.paused or self.backing_off):
            is_waiting = self.waiting or self.is_idle or self.awaits_limit
            return AgentMode.WAITING if is_waiting else AgentMode.RUNNING
        if self.gone:
            return AgentMode.GONE
        if self.done:
            return AgentMode.DONE
        if self.read_only:
            return AgentMode.READ_ONLY
        return AgentMode.PAUSED if self.paused else AgentMode.BACKING_OFF

    @property
    def is_idle(self) -> bool:
        """Whether it is a loop that waits within its step, so that its deadline does not count."""
        return self._idle is not None

    @property
    def awaits_limit(self) -> bool:
        """Whether it waits for a permit, or for a place within ``max_running``."""
        tickets = tuple(waits.waiting) if self.stepping and (waits := self._waits) else ()
        return any(each.is_waiting for each in tickets) or self._is_queued

    @property
    def _awaits_permit(self) -> bool:
        return self.stepping and (waits := self._waits) is not None and bool(waits.waiting)

    @property
    def _is_queued(self) -> bool:
        return (run := self.run) is not None and run.place is not None and run.place.is_queued

    @property
    def was_claimed(self) -> bool:
        """Whether its first claim has succeeded; until then another node may have the agent."""
        return self.counted_version is not None

    @property
    def is_releasing(self) -> bool:
        """Whether a thread is releasing the agent."""
        return self._releasing.locked()

    @property
    def is_owned(self) -> bool:
        """Whether the node's lease shows that no other process has claimed the agent."""
        with self._lock:
            session = self.abandoned if self.run is None else self.run.session
        return session is not None and SessionControl(session).has_lease

    def position(self) -> tuple[int, int, int]:
        """Epoch, version and size in bytes of the agent's state; without a run, the last known."""
        run = self.run
        if run is not None:
            session = run.session
            self._position = session.epoch, session.version, session.size_bytes
        return self._position

    @property
    def epoch(self) -> int:
        """The last known epoch in which this node owned the agent."""
        return self.position()[0]

    @property
    def version(self) -> int:
        """The last known version of the agent's state."""
        return self.position()[1]

    def count_changes(self) -> None:
        """Add the changes since the last call to the statistics of its kind."""
        version, counted = self.version, self.counted_version
        if counted is not None and version > counted:
            self.kind.statistics.changes += version - counted
            self.counted_version = version

    def note_status(self, route: Route) -> None:
        """The agent's log has this route's status. One of a former kind has to be noted again."""
        self.noted = route.status if route.kind == self.kind.name else None

    def note_reported_wait(self, *, is_reported: bool) -> None:
        """Remember whether the last heartbeat has counted a wait for a limit as its first step."""
        self._is_reported = is_reported

    def end_reported_wait(self) -> bool:
        """A wait for a limit ends. Returns whether a heartbeat must report that before the step."""
        was_reported, self._is_reported = self._is_reported, False
        return was_reported and self._is_suspect

    # Claims.

    def arrive_by(self, route: Route) -> None:
        """Before the first run: take over what the route says of the agent's earlier nodes."""
        is_queued = is_cause(cause := route.cause, QUEUED)
        self._is_suspect = bool(route.node_id) or is_queued
        if cause is not None and is_queued and route.status is RouteStatus.RUNNING:
            self.streak = FailureStreak(cause.attempts, cause.terminal)
            self.restarts = max(self.restarts, cause.attempts)

    def start_run(self, run: AgentRun) -> bool:
        """Start a run after a successful claim; False if the agent was removed meanwhile."""
        with self._lock:
            self.claiming = False
            self._lock.notify_all()
            if run.place is not None and (self.gone or self.paused or self.read_only):
                run.place.leave()
            if self.gone:
                return False
            run.is_built_in = is_built_in(self.kind.name)
            self.run, self.abandoned = run, None
            self._newest_stop = self._newest_stop and run.control.follow_stops()
            self.waiting = run.cycle.due_in_s() > 0
            self.backing_off = self._clock() < self._retry_s
            if self.counted_version is None:
                self.counted_version = run.session.version
            return True

    def begin_claim(self) -> bool:
        """Whether the caller, and no other thread, is to claim the agent again."""
        with self._lock:
            if self.gone or self.claiming or self.run is not None:
                return False
            self.claiming = True
            return True

    def claim_failed(self, error: str = "") -> None:
        """End a claim that did not succeed; with ``error``, back off before the next one."""
        with self._lock:
            if error:
                self.last_error, self.error_cause = clean_text(error, _LONGEST_ERROR), ERROR
                self.backing_off = True
                self.next_claim_s = self._clock() + _FIRST_BACK_OFF_S
            self.claiming = False
            self._lock.notify_all()

    def await_claim(self, timeout_s: float) -> bool:
        """Wait until the claim in progress has ended; whether this node still has the agent."""
        with self._lock:
            ended = self._lock.wait_for(lambda: not self.claiming, timeout_s)
            return ended and not self.gone

    def one_release_at_a_time(self, release: Staged[None]) -> Staged[None]:
        """Wait for another release first. Two at once would each claim the agent again after the
        other's record, and could leave it owned by a node that has forgotten it.
        """
        if not self._releasing.acquire(blocking=False):
            yield from apart()
            self._releasing.acquire()
        try:
            if not self.gone:
                yield from release
        finally:
            self._releasing.release()

    def claim_in_s(self, now_s: float) -> float:
        """The time until the agent is to be claimed again; :data:`NEVER` if it needs no claim."""
        idle = self.run is None and not self.claiming and not self.gone
        if idle:
            self._end_back_off_for_stop(now_s)
        return self.next_claim_s - now_s if idle else NEVER

    def _end_back_off_for_stop(self, now_s: float) -> None:
        """Each request to stop the turn does so once."""
        with self._lock:
            if self._newest_stop and (stop_id := self._newest_stop()) > self._seen_stop:
                self._seen_stop = stop_id
                self.next_step_s = self.next_claim_s = self._retry_s = now_s

    # Steps.

    def give_turn(self) -> None:
        """Let the next step begin without asking ``admit``, which has refused it before."""
        self._is_admitted = True
        self._wake_loop()

    def begin_step(self, run: AgentRun, *, has_thread: bool = True) -> float:
        """Begin a step if one is due, and return 0; else the seconds until one is due, or
        :data:`NEVER` if the agent first has to change, for example to be resumed.
        """
        with self._lock:
            idle = self.held or self.paused or self.read_only or self.done or self.gone
            if run is not self.run or self.stepping or idle:
                return NEVER
            wait_s = run.cycle.due_in_s()
            self.waiting = wait_s > 0
            if self.waiting:
                self._leave_place()
                return wait_s if wait_s == NEVER else min(wait_s, _LONGEST_TIMER_S)
            now_s = self._clock()
            self._end_back_off_for_stop(now_s)
            if run.cycle.ends_slowdown():
                self.next_step_s = min(self.next_step_s, now_s)
            if (wait_s := self._due_s() - now_s) > 0:
                return min(wait_s, _LONGEST_TIMER_S)
            if not self._checks.lease_holds():  # the watchdog may lag after a suspension
                return _FENCING_S
            self.backing_off, self._waits, self._newest_stop = False, None, None
            if self._checks.bars_step(self, run):
                self._leave_place()
                return NEVER
            if run.place is not None and needs_place(run.cycle) and not run.place.take():
                return NEVER
            if not has_thread or not (self._is_admitted or self._checks.admit(self)):
                return NEVER
            self._is_admitted, run.check = False, self._check_step
            self.step_started_s, self._earlier_s, self._most_attempts = now_s, 0.0, None
            self.step_started_at = wall_ms()
            self.stepping = True  # last: other threads read it without the lock
            return 0.0

    def _check_step(self, run: AgentRun) -> None:
        """A stall, the agent's constructor or ``decide_effects`` may have taken any time since
        :meth:`begin_step`, and a cancellation may have come meanwhile.
        """
        run.check = None  # or the slot and the state would be a reference cycle
        if (
            self._checks.bars_step(self, run)
            or not self._checks.lease_holds()
            or run is not self.run
        ):
            error = SessionClosed(f"agent {self.agent_id!r} was stopped before its step")
            with self._lock:
                if self.abandon(run):
                    run.invalidate(error)
            raise error

    def end_step(self, run: AgentRun, pause_s: float | None) -> float | None:
        """End a successful step; the next is due after ``pause_s``, or never if that is None.

        Returns the duration in seconds, or None if the run was abandoned during the step.
        """
        with self._lock:
            if run is not self.run or not self.stepping:
                return None
            now_s = self._clock()
            took_s, self.active_s = now_s - self.step_started_s + self._earlier_s, now_s
            self.stepping, self.step_started_at = False, 0
            self.steps += 1
            # A diverged turn reverts its upgrade, so each of its attempts begins with a new one.
            if not (self.error_cause == OTHER_CODE and run.cycle.only_upgrades):
                self.restarts = self.deferred_steps = 0
                self.last_error, self.streak = "", FailureStreak()
            if pause_s is not None:
                self.failure, self.failed_in_step = "", False
            if pause_s is None:
                self.done = True
            else:
                self.next_step_s = now_s + pause_s
                self.waiting = run.cycle.due_in_s() > 0
            if self.done or self.waiting or self.paused or self.read_only:
                self._leave_place()
            self._lock.notify_all()
            return took_s

    def note_progress(self, session: Session, *, ends_streak: bool) -> None:
        """A function has recorded a call, or a loop a change, so the deadline begins anew."""
        with self._lock:
            if self.run is not None and self.run.session is session and self.stepping:
                now_s = self._clock()
                self._earlier_s += now_s - self.step_started_s
                self.step_started_s, self.step_started_at = now_s, wall_ms()
                if self._waits is not None:
                    self._waits.restart(now_s)
                if self._idle is not None:
                    self._idle.since_s = now_s
                if ends_streak:
                    self.restarts = self.deferred_steps = 0
                    self.last_error, self.streak = "", FailureStreak()

    def limit_attempts(self, session: Session, most: int) -> None:
        """If the step in progress fails, it has ``most`` in place of a missing ``max_attempts``."""
        with self._lock:
            if self.run is not None and self.run.session is session:
                self._most_attempts = most

    def awaits_step_end(self, session: Session) -> bool:
        """Whether a function or a loop should end its step at the next point that allows it."""
        with self._lock:
            if (run := self.run) is None or run.session is not session:
                return False
            is_idle = self.held or self.paused or self.read_only
            return bool(is_idle or self._checks.bars_step(self, run))

    def bars_effects(self, run: AgentRun) -> bool:
        """Whether a loop may begin no further effect, since it or its family is being cancelled."""
        with self._lock:
            return run.is_cancelled or self._checks.bars_step(self, run)

    def count_step(self, run: AgentRun) -> float | None:
        """After :meth:`note_progress`: a loop has raised ``state.step``. Returns as
        :meth:`end_step` does.
        """
        with self._lock:
            if run is not self.run:
                return None
            took_s, self._earlier_s, self.active_s = self._earlier_s, 0.0, self._clock()
            self.steps += 1
            return took_s

    def clear_of_suspicion(self) -> None:
        """Report a completed step, so that a crash of the node is not attributed to the agent."""
        with self._lock:
            self.steps = self.steps or 1

    def pace_s(self, run: AgentRun, began_s: float) -> float:
        """0 if a loop whose last step began then may begin the next; else how long it is to wait,
        unless it is woken.
        """
        with self._lock:
            if run is not self.run:
                return 0.0
            if (wait_s := began_s + self.step_interval_s - self._clock()) > 0:
                return wait_s
            is_admitted, self._is_admitted = self._is_admitted, False
            return 0.0 if is_admitted or self._checks.admit(self) else _LONGEST_YIELD_S

    @contextmanager
    def idling(self, run: AgentRun, wake: Callable[[], object]) -> Iterator[None]:
        """Surrounds a loop's wait. ``wake`` is called whenever it may have to end."""
        with self._lock:
            idle = _IdleLoop(self._clock(), wake)
            if run is self.run:
                self._idle = idle
        try:
            yield
        finally:
            with self._lock:
                if self._idle is idle:
                    self.extend_deadline(self._clock() - idle.since_s)
                    self._idle = None

    def _wake_loop(self) -> None:
        if (idle := self._idle) is not None:
            idle.wake()

    def is_overdue(self, now_s: float) -> bool:
        """Whether the step in progress has exceeded its deadline."""
        if not self.stepping or now_s - self.step_started_s <= self.kind.deadline_s:
            return False
        with self._lock:
            if self.is_idle:
                return False
            if self._waits is not None and self._awaits_permit:
                return self._waits.stuck_s(now_s) > self.kind.deadline_s
            return now_s - self.step_started_s > self.kind.deadline_s  # a wait may have just ended

    def extend_deadline(self, seconds: float) -> None:
        """Extend the deadline of the step in progress, since it could not run for so long."""
        with self._lock:
            if self.stepping:
                self.step_started_s += seconds
                self.step_started_at += round(seconds * 1000)
                if self._waits is not None:
                    self._waits.ignore(seconds)
                if self._idle is not None:
                    self._idle.since_s += seconds

    def begin_wait(self, run: AgentRun, ticket: Ticket) -> None:
        """Stop the deadline of the step in progress, which waits for a permit."""
        with self._lock:
            if run is self.run and self.stepping:
                self._waits = self._waits or PermitWaits()
                self._waits.begin(ticket, self._clock())

    def end_wait(self, ticket: Ticket) -> None:
        """Undo :meth:`begin_wait`."""
        with self._lock:
            if self._waits is not None and ticket in self._waits.waiting:
                self.extend_deadline(self._waits.end(ticket, self._clock()))

    def waited_s(self) -> float:
        """For how long the step in progress has waited for permits."""
        with self._lock:
            return 0.0 if self._waits is None else self._waits.waited_s(self._clock())

    @property
    def deadline_from(self) -> int:
        """The time from which the deadline counts, in ms since 1970; 0 while none does.

        It follows a jump of the wall clock, or detectors would take the jump for a late step. It
        does so in whole seconds, since they recognise a step by this time.
        """
        if self.is_idle or self._awaits_permit or not (started_at := self.step_started_at):
            return 0
        jump_s = (wall_ms() - started_at) / 1000 - (self._clock() - self.step_started_s)
        return started_at + 1000 * round(jump_s)

    def _leave_place(self) -> None:
        if self.run is not None and self.run.place is not None:
            self.run.place.leave()

    def missed_start(self, now_s: float) -> bool:
        """Whether a step has been due for a while and has not started."""
        idle = self.held or self.paused or self.read_only or self.done or self.stepping
        is_late = not idle and self.run is not None and now_s > self._due_s() + _MISSED_START_S
        return is_late and not self._is_queued

    @property
    def lacks_thread(self) -> bool:
        """:meth:`missed_start` at present."""
        return self.missed_start(self._clock())

    def _due_s(self) -> float:
        return max(self.next_step_s, self.step_started_s + self.step_interval_s)

    def abandon(
        self, run: AgentRun | None = None, error: str | None = None, *, if_overdue: bool = False
    ) -> AgentRun | None:
        """End the current run, or only ``run`` if given, and return it; None if there is none.

        With ``error`` it counts as a failed step, and the agent backs off. Otherwise the agent may
        be claimed again at once, and a step in progress is repeated then. With ``if_overdue`` it is
        ended only if its step still exceeds the deadline.
        """
        with self._lock:
            ended = self.run
            if ended is None or (run is not None and run is not ended):
                return None
            if if_overdue and not self.is_overdue(self._clock()):
                return None
            self.position()
            if not self._checks.keep_place(ended, self.step_started_s + self.kind.deadline_s):
                self._leave_place()
            self.run, self.abandoned = None, ended.session
            ended.interrupted = self.stepping
            self._wake_loop()
            self._idle = None
            self.stepping, self.step_started_at = False, 0
            if error is not None:
                self.restarts += 1
                self.last_error = clean_text(error, _LONGEST_ERROR)
                self.backing_off = True
                self.next_step_s = self.next_claim_s = self._clock() + back_off_s(self.restarts)
            else:
                self.next_claim_s = 0.0
                if ended.interrupted:
                    self.next_step_s = 0.0
            self._lock.notify_all()
            return ended

    def defer(self, run: AgentRun, error: str, seconds: float, *, counts: bool = True) -> bool:
        """End a run whose step has said when to try again; False if it had ended before."""
        with self._lock:
            if self.abandon(run) is None:
                return False
            # Within the lock: the agent is claimed again at once.
            run.invalidate(SessionClosed(f"agent {self.agent_id!r}: its step failed"))
            self.last_error, self.backing_off = clean_text(error, _LONGEST_ERROR), True
            self.next_step_s = self._retry_s = self._clock() + seconds
            if counts:
                self.deferred_steps += 1
            return True

    def set_error(self, text: str, cause: Cause) -> None:
        """Have heartbeats report an error that no step has raised."""
        self.last_error, self.error_cause = text, cause

    def set_blocked(self, *, has_blocked: bool) -> None:
        """See ``has_blocked``."""
        self.has_blocked = has_blocked

    def count_blocks(self, stored: int) -> int:
        """How many steps in a row have blocked an event loop, of which the state has ``stored``.
        They count as failed steps.
        """
        blocks = stored + 1 if self.has_blocked else stored
        if blocks:
            self.restarts = max(self.restarts, blocks)
            if not self.last_error:
                self.set_error(BLOCKED.text, BLOCKED.cause)
        return blocks

    def give_up(self, reason: str) -> None:
        """See ``failure``. The first reason stays."""
        self.failure = self.failure or reason

    def yield_loop(self, blocked_s: float = _LONGEST_YIELD_S) -> None:
        """Begin the back-off anew, and let it last as long as the agent has blocked the event loop,
        within a limit: the steps that it held up come first.
        """
        with self._lock:
            wait_s = max(back_off_s(self.restarts), min(blocked_s, _LONGEST_YIELD_S))
            self.next_step_s = self._clock() + wait_s

    def fail(self, run: AgentRun, fault: StepFault) -> FailureVerdict | None:
        """End a run whose step has failed, and decide what follows. None if the run had ended
        before, or if a step that raised nothing no longer exceeds its deadline.
        """
        with self._lock:
            verdict = self.judge(run.session, fault, self.streak)
            stops = run.control.follow_stops() if run.control.uses_inbox else None
            if verdict.action is FailureAction.DEFER:
                has_ended = self.defer(run, fault.text, fault.retry_s)
            else:
                has_ended = bool(self.abandon(run, fault.text, if_overdue=fault.error is None))
            if not has_ended:
                return None
            self.streak, self.error_cause = verdict.streak, fault.cause
            self._newest_stop = stops
            if not self.failure:
                is_cancelled = cancel_reason(SessionControl(run.session).document) is not None
                self.failed_in_step = not (is_cancelled or run.cycle.calls_on_failure)
            return verdict

    def failure_in(self, session: Session) -> str:
        """The failure that a new run makes the outcome. A clean-up has attempts of its own."""
        with self._lock:
            if not is_cleaning(SessionControl(session).document):
                self.failed_in_step = True
            elif self.failed_in_step:
                self.failure, self.failed_in_step, self.streak = "", False, FailureStreak()
            return self.failure

    def judge(self, session: Session, fault: StepFault, before: FailureStreak) -> FailureVerdict:
        """What follows a fault of this agent. It changes nothing."""
        document = SessionControl(session).document
        is_child = parent_of(document) is not None
        most = self.kind.max_attempts or self._most_attempts
        if self.kind.is_replayed and is_cleaning(document):  # no undo call may be dropped
            is_child, most = False, None
        elif self.kind.is_replayed and is_child and SessionControl(session).has_open_call:
            most = None  # its parent must not get a failure if that call was made
        elif self.run is not None and self.run.is_deciding:
            is_child = False  # it cannot end before the decision, so it is paused
        return after_failure(
            fault, before, max_attempts=most, is_child=is_child, is_paused=self.paused
        )

    # Control.

    def hold(self, timeout_s: float) -> bool:
        """Let no further step begin, and wait for the step or the claim in progress; whether that
        ended in time. In either case, call :meth:`unhold` later.
        """
        with self._lock:
            self.held += 1
        self._wake_loop()
        with self._lock:
            return self._lock.wait_for(lambda: not (self.stepping or self.claiming), timeout_s)

    def unhold(self) -> None:
        """Undo one :meth:`hold`."""
        with self._lock:
            self.held -= 1

    def set_mode(
        self,
        *,
        paused: bool | None = None,
        read_only: bool | None = None,
        reason: str = "",
        cause: Cause | None = PERSON,
    ) -> None:
        """Pause or resume the agent, or make it read-only or writable. ``reason`` and ``cause``
        are those of a pause.
        """
        with self._lock:
            if paused is not None:
                self.pause_cause, self.pause_reason, self.paused = cause, reason, paused
                self.streak = FailureStreak()
            self.read_only = self.read_only if read_only is None else read_only
            if (self.paused or self.read_only) and not self.stepping:
                self._leave_place()
        self._wake_loop()

    def throttle(self, steps_per_s: float) -> None:
        """Limit the rate of steps; 0 removes the limit."""
        with self._lock:
            self.step_interval_s = 1 / steps_per_s if steps_per_s > 0 else 0.0
        self._wake_loop()

    def end_as(self, status: RouteStatus) -> None:
        """The agent takes no more steps here, and is to be released with this status."""
        self.ending, self.end_reason, self.end_cause = status, self.pause_reason, self.pause_cause
        session = self.abandoned if (run := self.run) is None else run.session
        document = None if session is None else SessionControl(session).document
        if status is RouteStatus.DONE and document is not None and outcome_of(document):
            # The outcome is in the log, so no note has to precede the release.
            self.noted, (self.end_reason, self.end_cause) = status, why_done(document)

    def remove(self) -> None:
        """Mark the agent as removed from this node."""
        with self._lock:
            self.gone = True
            self._leave_place()
            self._lock.notify_all()
