"""Waits for an agent's result."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import timedelta
from functools import partial
from typing import Any

from msgspec.structs import replace

from headwater.concurrency.staged import Staged, apart
from headwater.concurrency.threads import in_thread, pause
from headwater.diagnostics.text import Content, utc
from headwater.errors import (
    AgentFailed,
    AgentNotFound,
    AuthenticationFailed,
    HeadwaterError,
    ResultTimeout,
    Unavailable,
    Unprovable,
)
from headwater.fleet.records import AgentReport, Route, RouteStatus
from headwater.fleet.routes.status import STATUSES, life_of
from headwater.kafka.consume.overlap import overlap
from headwater.kafka.consume.reader import LogEndsEarlier
from headwater.kafka.health.round_trips import round_trips_of
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.lifecycle.queries.confirmation import ask_again
from headwater.lifecycle.queries.finder import glanced_life, route_of_life
from headwater.lifecycle.queries.outcomes import (
    STATUS_KINDS,
    WatchOutcome,
    may_have_ended,
    outcome_by_status,
    read_status,
    stored_outcome,
)
from headwater.log.fold import PATCHING, Admission, FoldedAgent, advance
from headwater.log.lifecycle.causes import TIMEOUT, is_cause
from headwater.log.lifecycle.entry import NO_LIFE
from headwater.log.lifecycle.rules import Situation
from headwater.log.lifecycle.waits import shown_topics
from headwater.log.messages.inboxes import inbox_id
from headwater.log.records import StateChange
from headwater.producer.publish.staged_calls import asking_end, reading_recent_agent
from headwater.producer.steps.waits import AgentWait, AwaitedAgent
from headwater.recovery import Recovered
from headwater.recovery.bulk import read_head_and_life
from headwater.recovery.followers.followed_agent import FollowedAgent
from headwater.state.model import Document, new_document
from headwater.state.runtime.lifecycle import (
    Done,
    StoredWait,
    failure_of,
    outcome_of,
    start_of,
    wait_of,
)
from headwater.state.values.codec import pack

log = logging.getLogger("headwater.client")

_DOING = {
    Situation.QUEUED: "it waits for a place within max_running or max_running_per_label",
    Situation.LIMITED: "it waits for a limit, or for a place within max_running",
    Situation.READ_ONLY: "its node has made it read-only",
    Situation.IDLE: "it is not started; `headwater start ID --kind KIND` has a node run it",
    Situation.ABANDONED: (
        "its program has ended without releasing it. If that was killed and had passed kind=, "
        "`headwater services` moves it to a node; otherwise use `headwater start ID --kind KIND`"
    ),
    Situation.DOWN: "its node is down; see `headwater nodes`",
}
"""What a route does not tell."""
_SHORT_S, _SHORT_TRIPS = 1.0, 12
"""A wait that ends so soon needs no check of the agent's status, and folds its state."""
_CHECK_S = 1.0
_JUST_STARTED = 4
_SMALL_BYTES = 4096
"""A longer wait keeps only a state of this size, so that its result needs no request."""
_PACE_S, _UNPACED = 0.01, 16
"""The changes of a busy agent, one that has made so many, are read together."""


class ResultWatch(FollowedAgent):
    """One wait for a result, which after a moment keeps only the head of a large agent. ``check``
    raises once the client is closed.

    A quarantine is not in the agent's chain, but a note under the same key. So the status is read
    from the log once, and again after each note: a long wait sends no request of its own.
    """

    def __init__(
        self, life: Lifecycle, check: Callable[[], None], agent_id: str, timeout: timedelta | None
    ) -> None:
        super().__init__(life.recovery, agent_id)
        self._life, self._context = life, life.context
        self._check = check
        self.timeout_s = math.inf if timeout is None else timeout.total_seconds()
        self._round_trips = round_trips_of(life.context.config)
        self._deadline_s = self._due_s = time.monotonic() + self.timeout_s
        self._long_s = math.inf
        self._records = 0
        self._has_state = self._is_long = False
        self._done: Done | None = None
        self._route: Route | None = None
        """As the log has it."""
        self._knows_status = False
        self._wait: StoredWait | None = None
        self._entry = NO_LIFE
        self._has_changed = self._is_released = False
        self._was_restarted = self._has_warned = False
        self._is_current = False
        """Whether it has read a record from after its beginning, which no isolated broker has."""

    def wait(self) -> Any:
        """See ``Client.result``."""
        wake = self._new_wait()
        with closing(self), wake.lasting():
            while (done := self._look()) is None:
                if self._records > _UNPACED:
                    pause(_PACE_S)
                wake.wait(self._pause_s())
            return done.value

    async def wait_async(self) -> Any:
        """:meth:`wait`, which holds no thread while nothing happens."""
        wake = self._new_wait()
        with closing(self), wake.lasting():
            done = await self._context.batcher.of_reads.join(self._beginning(), "result")
            while done is None:
                if self._records > _UNPACED:
                    await asyncio.sleep(_PACE_S)
                await wake.wait_async(self._pause_s())
                done = None if self._is_quiet() else await in_thread(self._look)
            return done.value

    def _new_wait(self) -> AgentWait:
        name, is_endless = self._agent_id, self.timeout_s == math.inf
        awaited = AwaitedAgent(
            self._context.config, name, lambda d: is_endless and not outcome_of(d)
        )
        wake = AgentWait(f"the result of agent {name!r}", awaited)
        self._notify = wake.set
        return wake

    def _beginning(self) -> Staged[Done | None]:
        """The first :meth:`_look`, for which concurrent calls share their request."""
        self._check()
        recovery, found = self._recovery, None
        if (end := (yield from asking_end(recovery, self._agent_id))) is not None:
            self.next_offset = end
            with suppress(Unavailable):
                found = yield from reading_recent_agent(recovery, self._agent_id, end)
        if found and start_of(document := found.agent.document) and not outcome_of(document):
            self._begin()
            self._continue_from(found)
            if found.head.sequence <= _JUST_STARTED:
                self._take_running(found)
            return None
        yield from apart()
        return self._look(found)

    def _take_running(self, found: Recovered) -> None:
        """Note the status while the follower has it, which saves the requests of a later check."""
        with suppress(Unavailable):
            glanced = glanced_life(self._recovery, self._agent_id, found.next_offset)
            if glanced and glanced[1].kind and glanced[1].status == RouteStatus.RUNNING:
                self._route, self._knows_status = route_of_life(*glanced), True

    def _is_quiet(self) -> bool:
        """Take in what has arrived, without blocking; whether :meth:`_look` can be skipped."""
        with suppress(HeadwaterError):
            self._check()
            is_read = self.read_arrived() and not self._is_released
            return is_read and time.monotonic() < self._due_s
        return False

    def _pause_s(self) -> float:
        return min(max(0.0, self._due_s - time.monotonic()), _CHECK_S)

    def poll(self) -> Done | None:
        """The result, if the agent has one now. Raises as :meth:`wait` does."""
        self._check()
        self.recover()
        return self._done

    def timed_out(self) -> ResultTimeout:
        """The error at the end of the timeout."""
        return ResultTimeout(self.unfinished(f" in {self.timeout_s:g} s"))

    def unfinished(self, when: str = "") -> str:
        """Says what the agent is doing."""
        situation, doing = self._describe()
        status = "" if situation is None else f" (status: {STATUSES[situation]})"
        return f"agent {self._agent_id!r} has not finished{when}: {doing}{status}"

    def _describe(self) -> tuple[Situation | None, str]:
        if self._entry.outcome:
            return None, "a message has asked for another run, which has not begun"
        route, wait = self._route, None if self._has_changed else self._wait
        if route is not None and route.is_asleep and self.head.owned:
            route = replace(route, cause=None, reason="")
        if route is not None and self.head.owned:
            route = replace(route, node_id=self.head.node_id)
        doing = _whereabouts(route, wait)
        try:
            if route is not None and route.pending and self.head.epoch > self._entry.born_epoch:
                # Only the route says why a node has given it back.
                recent = self._context.directory.recent_route(self._agent_id)
                route = recent.route if recent.route and recent.holds_for(self.head) else route
                doing = _whereabouts(route, wait)
            situation, report = self._life.statuses.describe(self.head, self._entry, route)
        except HeadwaterError:  # the caller expects a ResultTimeout
            return None, doing
        if situation is Situation.FAILING and report is not None:
            return situation, _last_failure(report)
        if situation in (Situation.OPEN, Situation.BORROWED):
            return situation, f"the program {self.head.node_id!r} has opened it"
        return situation, _DOING.get(situation, doing)

    def _begin(self) -> None:
        if self._long_s == math.inf:  # from now: the call may have waited for a thread
            self._long_s = time.monotonic() + self._round_trips.patience_s(_SHORT_S, _SHORT_TRIPS)
            self._look_at(self._long_s)

    def _look_at(self, time_s: float) -> None:
        self._due_s = min(self._due_s, time_s)

    def _look(self, glanced: Recovered | None = None) -> Done | None:
        self._check()
        self._begin()
        now_s = time.monotonic()
        is_late, is_due = now_s >= self._deadline_s, now_s >= self._due_s
        if is_due:
            self._due_s = self._deadline_s
        try:
            self._read_confirmed(glanced, is_due=is_due, is_late=is_late)
        except Unavailable:
            self.close()
            self._look_at(now_s + _CHECK_S)
            if time.monotonic() >= self._deadline_s:
                raise
        if self._done is None and is_late:
            raise self.timed_out()
        if self._done is None and is_due:
            self._is_long = True
            self._forget_large_state()
            if self._was_restarted:
                self._warn_if_failing()
        return self._done

    def _read_confirmed(self, glanced: Recovered | None, *, is_due: bool, is_late: bool) -> None:
        try:
            self._read(glanced)
            if self._done is None and self._may_have_ended(is_due=is_due, is_late=is_late):
                self.recover()
            if self._done is None or self._is_current:
                return
        except AgentNotFound:
            pass
        except AgentFailed:
            if self._is_current:
                raise
        self._done = None
        ask_again(self._context, [self._agent_id], self._read_anew)

    def _read_anew(self) -> None:
        self.close()
        self._is_released, self.next_offset = False, 0
        self._glance()
        if self._done is None:
            self.recover()

    def _read(self, glanced: Recovered | None) -> None:
        if not self.is_loaded:
            # Near the brokers, a second glance costs less than a read up to the barrier.
            self._glance(glanced, confirms=self._recovery.is_distant)
        if not self.is_loaded and self._done is None:
            self.recover(confirms=True)
        self.read_arrived(block=True)
        document, until = self.agent.document, self.next_offset
        is_known = self._is_released and self._has_state
        if is_known and (outcome := stored_outcome(self._life, self._agent_id, document, until)):
            self._context.causality.recovered(self.partition, until)
            self._done = self._result(outcome, document)
        elif self._is_released:
            self._glance()

    def _warn_if_failing(self) -> None:
        """A wait without a timeout would never name the error."""
        self._was_restarted = False
        if not self._has_warned and (found := self._describe())[0] is Situation.FAILING:
            self._has_warned = True
            log.warning("waiting for the result of agent %s: %s", self._agent_id, Content(found[1]))

    def _wants_more(self) -> bool:
        return self._done is None

    def _note(self, change: StateChange, admission: Admission) -> None:
        self._is_current = True
        if change.kind in STATUS_KINDS:
            self._knows_status = False
            self._look_at(self._long_s)

    def _take(self, change: StateChange, offset: int) -> None:
        self._records += 1
        if change.kind == "CLAIM" and self.head.owned and not self._has_warned:
            self._was_restarted = True
            self._look_at(time.monotonic() + _CHECK_S)  # for the heartbeat with its error
        if self._has_state and self._records <= _UNPACED:
            super()._take(change, offset)
            self._forget_large_state()
        else:
            self._forget_state()
            self.agent.head = advance(self.head, change)
        self._has_changed |= change.kind in PATCHING
        self._is_released |= change.kind in ("RELEASE", "DELETE")

    def _forget_large_state(self) -> None:
        if self._is_long and self._has_state and len(pack(self.agent.document)) > _SMALL_BYTES:
            self._forget_state()

    def _forget_state(self) -> None:
        if self._has_state:
            self.agent, self._has_state = FoldedAgent(self.head, new_document()), False

    def _may_have_ended(self, *, is_due: bool, is_late: bool) -> bool:
        if self._is_released or (self._has_changed and is_late):
            return True  # in the second case, the error names its present wait
        if self._knows_status or not is_due:
            return False
        self._read_status(self.next_offset)
        return may_have_ended(self._route)

    def _read_status(self, until: int | None = None) -> None:
        _, self._route = read_status(self._life, self._agent_id, until)
        self._knows_status = True

    def _glance(self, found: Recovered | None = None, *, confirms: bool = False) -> None:
        """Take the agent from the follower, if its log alone says whether it has finished. The
        first time, that is read to the end: an earlier life of the id may have had a result.
        """
        found = found or self._recovery.recover_recent(self._agent_id, self.next_offset or None)
        if found is not None and found.head.exists and not (confirms and self._ends_with(found)):
            document = found.agent.document
            if outcome_of(document) or (start_of(document) and not self._is_released):
                self._continue_from(found)

    def recover(self, until: int | None = None, *, confirms: bool = False) -> None:
        """Read the state and the status, and follow the agent unless they have its result."""
        self.close()
        found = self._recovery.recover_or_empty(self._agent_id)
        if not found.head.exists:
            raise AgentNotFound(f"agent {self._agent_id!r} does not exist, or was deleted")
        if confirms and self._ends_with(found):
            return
        self._continue_from(found)
        if self._done is None:
            self._read_status()
            self._done = None if self._entry.outcome else self._result_by_status(found)

    def _ends_with(self, found: Recovered) -> bool:
        """Take the result of an agent whose outcome is confirmed."""
        if self._is_current or (outcome := self._confirmed_outcome(found)) is None:
            return False
        self._context.causality.recovered(found.partition, found.next_offset)
        self._is_current, self._is_released = True, False
        self._done = self._result(outcome, found.agent.document)
        return True

    def _confirmed_outcome(self, found: Recovered) -> WatchOutcome | None:
        """Its stored outcome, if neither it nor its inbox has a further record before a barrier.
        Then neither has to be read again.
        """
        recovery, name, start = self._recovery, self._agent_id, found.next_offset
        if outcome_of(document := found.agent.document) is None:
            return None
        keys = {name.encode(), inbox_id(name, recovery.partitions).encode()}
        partition = found.partition

        def has_later_record() -> bool:
            deadline_s = time.monotonic() + recovery.config.read_timeout.total_seconds()
            end = self._context.inboxes.true_ends([partition], deadline_s)[partition]
            return end <= start or bool(recovery.read_tail(partition, keys, start, end)[0])

        with (
            suppress(Unprovable, LogEndsEarlier, AuthenticationFailed),  # left to `ask_again`
            recovery.reaching({partition: start}),
        ):
            read = partial(stored_outcome, self._life, name, document, start)
            has_changed, outcome = overlap(recovery.is_distant, has_later_record, read)
            return None if has_changed else outcome
        return None

    def _continue_from(self, found: Recovered) -> None:
        context = self._context
        context.causality.recovered(found.partition, found.next_offset)
        self._wait, self._entry = wait_of(found.agent.document), life_of(found.agent.document)
        self._has_changed = self._is_released = False
        document = found.agent.document
        outcome = stored_outcome(self._life, self._agent_id, document, found.next_offset)
        self._done = self._result(outcome, document)
        if self._done is None:
            self.adopt(found)
            self._has_state, self._knows_status = True, False
            self._look_at(self._long_s)

    def _result(self, outcome: WatchOutcome | None, document: Document) -> Done | None:
        if outcome is not None and outcome.error is not None:
            raise failure_of(self._agent_id, document, outcome.error)
        return None if outcome is None else Done(outcome.value)

    def _result_by_status(self, found: Recovered) -> Done | None:
        document = found.agent.document
        outcome = outcome_by_status(self._life, found, self._route)
        if outcome is not None and outcome.error is None:  # it may have finished since `found`
            document = self._recovery.recover_or_empty(self._agent_id).agent.document
            outcome = stored_outcome(self._life, self._agent_id, document, None) or outcome
        return self._result(outcome, document)


def describe_wait(wait: StoredWait) -> str:
    """What an agent waits for, as a clause of an error message."""
    words = ["it waits"]
    if wait.topics is None:
        words.append("for any message")
    elif topics := shown_topics(wait.topics):
        words.append(f"for a message of topic {' or '.join(map(repr, topics))}")
    if wait.due_at is not None:
        words.append(f"until {utc(wait.due_at) or 'the far future'}")
    return " ".join(words)


def trouble_of(life: Lifecycle, agent_id: str) -> str:
    """Says why an agent is failing or paused; empty for any other."""
    head, entry = read_head_and_life(life.recovery, agent_id)
    route = route_of_life(head, entry)
    situation, report = life.statuses.describe(head, entry, route)
    if situation is Situation.FAILING and report is not None:
        return f"it is failing: {_last_failure(report)}"
    return _whereabouts(route, None) if STATUSES[situation] == "paused" else ""


def _last_failure(report: AgentReport) -> str:
    verb = "failed:" if is_cause(report.cause, TIMEOUT) else "raised"
    return f"its last step {verb} {report.last_error}"


def _whereabouts(route: Route | None, wait: StoredWait | None) -> str:
    if (route is None or route.is_asleep) and wait is not None:
        return f"{describe_wait(wait)}; it has no node, and only a running compactor wakes it"
    if route is None or route.status is RouteStatus.DONE:
        return "it is not started"
    if route.needed_version:
        return f"it waits for a newer node: {route.reason}"
    if route.pending:
        return f"it waits for a node that runs kind {route.kind!r}; see `headwater nodes`"
    if route.status is RouteStatus.RUNNING:
        if wait is not None:
            return describe_wait(wait)
        return "it is running; `headwater nodes --agents` shows whether its steps fail"
    return f"it is {route.status.lower()}" + (f": {route.reason}" if route.reason else "")
