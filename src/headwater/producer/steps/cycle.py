"""What surrounds a hosted agent's step: when it is due, and what its return value means.

This module has no threads and no timers. The caller schedules the steps, and the time comes from
the session's clock.

A *clean-up* is the steps that follow a cancellation or a failure, such as ``on_failure``. An
outcome is *held back* until the agent's unknown effects are decided. A finished agent is *reopened*
for a message that asks for a run: its outcome is removed, and it takes steps again.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from numbers import Real
from typing import Any, Final, NamedTuple

from headwater.concurrency.clock import back_off
from headwater.concurrency.threads import in_thread
from headwater.config.convert import DurationLike, as_duration
from headwater.config.levels import EVENTUAL
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import ConfigError, HeadwaterError, SessionClosed, describe
from headwater.log.lifecycle.entry import SleepNote
from headwater.log.lifecycle.rules import RULES, LifeEvent, Reaction, situation_in
from headwater.producer.effects.interrupted_calls import late_outcomes
from headwater.producer.effects.ledger_writer import OutcomeId
from headwater.producer.sessions.abstract_session import AbstractSession
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.session import Session
from headwater.state.ids import SCHEDULE_KIND
from headwater.state.model import Document
from headwater.state.runtime.entries import NEXT, runtime_of, set_runtime
from headwater.state.runtime.inbox import WakeRequest, as_topics, unread_stops
from headwater.state.runtime.ledger import CLEAN_UP, LedgerEntries, RecordedEffect
from headwater.state.runtime.lifecycle import (
    BLOCKS,
    REPORTED,
    START,
    STRICT,
    Done,
    Failed,
    NextStep,
    StepOrigin,
    awaits_on_failure,
    is_cleaning,
    is_ending,
    is_failing,
    is_woken,
    outcome_of,
    parent_of,
    release_outcome,
    reopen,
    reopening_message,
    wait_of,
)
from headwater.state.runtime.spawns import OUTBOX

log = logging.getLogger("headwater.node")

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_LONGEST = timedelta(days=365_000)
_UNSTORED = timedelta(seconds=1)
"""A pause up to this length is not worth a change: a takeover takes about as long."""
_WRONG_CLOCK_MS = 300_000
"""If a schedule's wait was stored at a time this far in the future, one of the clocks was wrong,
and the schedule computes its wait again.
"""
_TIMESTAMP_S = 1e9
"""31 years. A number of seconds that is this large was meant as a time since 1970."""
_FREE_EMPTY_STEPS = 4
"""An agent is slowed down after more empty steps in a row than this."""
_FIRST_SLOWDOWN_S, _LONGEST_SLOWDOWN_S = 0.1, 30.0

_AwaitedUnread = tuple[tuple[str, ...] | None, list[tuple[int, int]]]
"""The topics of a wait, and the id and failed attempts of each unread message that ends it."""


class DeletedBySession(SessionClosed):
    """A session was used after it had deleted its agent."""

    def __init__(self, agent_id: str) -> None:
        super().__init__(f"agent {agent_id!r}: this session has ended, since it deleted the agent")


class DoneType:
    """The type of :data:`DONE`."""

    def __repr__(self) -> str:
        return "headwater.DONE"

    def _entry(self) -> dict[str, Any]:
        return Done()._entry()


DONE: Final = DoneType()
"""A step returns this when the agent's work is finished: the node releases it and calls no further
step.
"""


@dataclass(frozen=True, slots=True, init=False)
class Wait:
    """A step returns this to wait for a message of one of the ``topics``, at most ``until`` a time
    or for a duration. The wait is in the log, so it outlasts the node.

    ``Wait()`` waits for any message. With ``until`` alone, no message ends the wait;
    ``topics="*"`` means any. A time without a zone is local. A time in the past, or a negative
    duration, ends the wait at once.

    Notes:
    - The node stores each wait as a change, including a class's ``pause``. It does not store a
      ``pause`` or ``timedelta`` of a second or less, so such a delay may end early if the agent
      moves.
    - A message that arrived before or during the step ends the wait at once.
    - If a step takes none of the messages that woke it, they do not wake it again. It runs again
      when another message arrives, or when the agent is claimed again.
    - If ``until`` is a number, it means seconds from now. A timestamp such as ``time.time() + 60``
      is refused.
    - A duration starts over each time a step returns it. However, if a step that ``wake`` has
      caused returns the same duration as before, the original timer keeps running.
    """

    topics: tuple[str, ...] | None
    until: datetime | timedelta | None

    def __init__(
        self,
        topics: Iterable[str] | str | None = None,
        until: datetime | DurationLike | None = None,
    ) -> None:
        if topics is None:
            topics = "*" if until is None else ()
        is_collection = isinstance(topics, Iterable) and not isinstance(topics, str)  # type: ignore[redundant-expr]
        names = as_topics(topics if is_collection else [topics])
        if not names and until is None:
            raise ConfigError("this wait would never end: pass topics, until, or neither")
        if isinstance(until, int | float) and until >= _TIMESTAMP_S:
            raise ConfigError(
                f"until={until!r} looks like a timestamp, but a number is a duration in seconds; "
                "pass a datetime, such as agent.now() + timedelta(hours=1)"
            )
        if until is not None and not isinstance(until, datetime):
            until = _time_left(until)
        object.__setattr__(self, "topics", None if "*" in names else tuple(sorted(names)))
        object.__setattr__(self, "until", until)

    def _entry(self) -> dict[str, Any]:
        entry: dict[str, Any] = {"topics": None if self.topics is None else list(self.topics)}
        until = self.until
        if isinstance(until, datetime):
            with_zone = until if until.tzinfo else until.astimezone()
            entry["until"] = _ceil_ms(with_zone - _EPOCH)
        elif until is not None:
            entry["after_ms"] = _ceil_ms(until)
        return entry


def _time_left(until: object) -> timedelta:
    """``until`` as a duration. Unlike `as_duration`, this accepts a negative number or text."""
    if isinstance(until, Real) and until < 0:
        return timedelta(0)
    if isinstance(until, str) and until.lstrip().startswith("-"):
        with suppress(ConfigError):
            return -as_duration(until.lstrip()[1:], "until")
    return as_duration(until, "until")


def _ceil_ms(duration: timedelta) -> int:
    """Whole milliseconds between 0 and `_LONGEST`, rounded up so that no wait ends early."""
    bounded = max(timedelta(0), min(duration, _LONGEST))
    return -(-bounded // _MILLISECOND)


class _StepEnd(NamedTuple):
    """What follows from a step's result."""

    to_store: NextStep | None = None
    """The wait or outcome to write. None leaves the state as it is."""
    for_caller: timedelta | DoneType = timedelta(0)
    """A pause that is too short to store, or DONE if the caller is to release the agent."""


class StepCycle:
    """The steps of one session.

    When :meth:`due_in_s` returns 0, call :meth:`begin`, and call the agent's step if that returns
    True. Then call :meth:`end` in either case. After an error, use a new session and a new cycle.
    """

    __slots__ = (
        "_calls_step", "_continues", "_empty_steps", "_ends_with_none", "_failure",
        "_ids_at_begin", "_is_caught_up", "_marks", "_pause", "_session", "_takes_stops",
        "_upgrade", "_version_at_begin", "_wait", "_woken_by", "calls_on_failure", "only_ends",
        "only_upgrades",
    )  # fmt: skip

    def __init__(
        self,
        session: Session,
        pause_s: float = 0.0,
        failure: str = "",
        upgrade: Callable[[Session], None] | None = None,
        *,
        marks: Collection[str] = (),
        continues: bool = False,
        takes_stops: bool = False,
        ends_with_none: bool = False,
    ) -> None:
        self._upgrade = upgrade
        """Brings the state to the code's version and marks it `STRICT`. It is called in place of
        the first step that is due.
        """
        self._marks = marks
        """The runtime entries that the state must have. They say which clean-ups its kind has."""
        self._continues = continues
        """Whether the agent may continue after an ``on_failure`` that made effects. Otherwise its
        next step waits for a decision.
        """
        self._takes_stops = takes_stops
        """Whether a request to stop the turn ends any wait outside a clean-up."""
        self._ends_with_none = ends_with_none
        """Whether a step that returns None and has stored no wait finishes the agent."""
        self._session = session
        self._pause = timedelta(seconds=pause_s)
        self._failure = "" if is_ending(session._document) else failure
        """Unless this is empty, the agent takes no step, and fails with this reason."""
        self._calls_step = False
        """Whether :meth:`begin` has asked for the agent's step to be called."""
        self.calls_on_failure = False
        """Whether that step is the class's ``on_failure``."""
        self.only_upgrades = False
        """Whether the state is upgraded in place of a step."""
        self.only_ends = False
        """Whether the step that has begun only decides effects, since the outcome is held back."""
        self._version_at_begin = 0
        """The agent's version when the step began."""
        self._empty_steps = 0
        """How many steps in a row returned None and recorded nothing, in a kind without a pause."""
        self._ids_at_begin: list[int] | None = None
        """:meth:`_arrived_ids` when the step began. It is only kept while steps are empty."""
        self._woken_by: _AwaitedUnread | None = None
        """:meth:`_awaited_unread` when the step began."""
        self._wait = None if failure else wait_of(session._document)
        """The stored wait, as of the end of the last step."""
        self._is_caught_up = not self._has_pending_work()
        """False while :meth:`_catch_up` has work. No step is called until that is done."""

    @property
    def is_deleted(self) -> bool:
        """Whether a step has deleted the agent. That step is the last, whatever it returns."""
        return isinstance(self._session._blocked, DeletedBySession)

    @property
    def is_cleaning(self) -> bool:
        """Whether the agent's steps belong to a clean-up."""
        return is_cleaning(self._session._document)

    @property
    def _ledger(self) -> LedgerEntries:
        entries, _ = self._session._peek_ledger()
        return entries

    def undecided_clean_up(self) -> RecordedEffect | None:
        """The unknown effect that forbids a step after ``on_failure``. The caller raises
        `EffectUnknown` for it in place of the step.
        """
        if self.is_cleaning or self.only_ends:
            return None
        return self._ledger.get(CLEAN_UP)

    def due_in_s(self) -> float:
        """Seconds until the next step, unless a message arrives; may be infinite. No I/O."""
        left_s = self._left_s()
        if left_s and is_woken(self._session._document, self._session._wake_request()):
            return 0.0
        return left_s

    def _left_s(self) -> float:
        """:meth:`due_in_s`, ignoring requests to wake the agent."""
        wait = self._wait
        if wait is None or not self._is_caught_up:
            return 0.0
        try:
            unread = self._awaited_unread()
        except HeadwaterError:
            return 0.0  # so that begin() raises the error
        # Messages that have woken a step and are still unread do not wake it again, or the agent
        # would spin forever.
        if unread and unread != self._woken_by:
            return 0.0
        if wait.due_at is None:
            return math.inf
        session = self._session
        now_ms = session._now_ms()
        if session.agent_id.startswith(f"{SCHEDULE_KIND}:"):
            stored_ms = runtime_of(session._document).get(NEXT, {}).get("at", 0)
            if stored_ms > now_ms + _WRONG_CLOCK_MS:
                return 0.0
        return max(0.0, (wait.due_at - now_ms) / 1000)

    def _awaited_unread(self) -> _AwaitedUnread | None:
        """The unread messages that end the stored wait; None if there are none."""
        if self._wait is None:
            return None
        session = self._session
        topics = self._wait.topics
        # For a wait, () means no topic and None means any. For `_unread_ids`, () means any.
        unread = [] if topics == () else session._unread_ids(topics or ())
        if self._takes_stops and not self.is_cleaning:
            stops = unread_stops(session._inbox.feed.arrived(), session._document)
            unread += [(stop.id, 0) for stop in stops]
        return (topics, unread) if unread else None

    def sleep_note(self, shortest_s: float) -> SleepNote | None:
        """The note that lets the agent sleep after its release; None if a step may be due within
        ``shortest_s``. No I/O.

        The caller writes it to the log. The compactor then wakes the agent at its due time, or
        after a later record of the agent or its inbox.
        """
        session = self._session
        if session.ended:
            return None
        # The version is read before the wait is checked. A message that arrives in between is then
        # above the version in the note, and wakes the agent.
        inbox_version = session._inbox.feed.version()
        if inbox_version is None or self._wait is None or self.due_in_s() <= shortest_s:
            return None
        return SleepNote(
            version=session.version,
            epoch=session.epoch,
            inbox_version=inbox_version,
            due_at=self._wait.due_at,
        )

    def has_inbox(self) -> bool:
        """Whether a step can use its inbox without I/O. If not, a notification follows, as for a
        message.
        """
        session = self._session
        session._inbox.is_expected = False  # `is_ready` has it loaded, so no change needs to
        return session.ended or session._inbox.feed.is_ready()

    def begin(self) -> bool:
        """Begin a step, and return whether to call the agent's code. If not, :meth:`end` only has
        to complete an earlier step.
        """
        session = self._session
        self.only_upgrades = self._needs_upgrade()
        self._calls_step = self._is_caught_up and self.may_step() and not self.only_upgrades
        self.calls_on_failure = self._calls_step and is_failing(session._document)
        self.only_ends = self._calls_step and is_ending(session._document)
        session._effects.cleans_up = self.calls_on_failure
        if not self._calls_step:
            return False
        session._watch.forget_edits()
        wake = WakeRequest() if self._wait is None else session._wake_request()
        session._origin = StepOrigin(session.version, woken=wake.id, is_early=self._left_s() > 0)
        self._woken_by = self._awaited_unread()
        self._version_at_begin = session.version
        self._ids_at_begin = self._arrived_ids() if self._empty_steps else None
        # A change removes the wait that its step has ended. A held-back outcome is stored inside
        # the wait, and has to stay.
        stored_wait = runtime_of(session._document).get(NEXT)
        session._ended_wait = None if self.only_ends else stored_wait
        # This comes last: after a stall or a release in doubt, the agent may be cancelled by now.
        session._check_blocked()
        return True

    def slow_down(self) -> float:
        """After a step: the seconds to add before the next, if the agent seems to spin."""
        excess = self._empty_steps - _FREE_EMPTY_STEPS
        if excess == 1:
            log.warning(
                "agent %s is slowed down: %d steps in a row returned None and recorded nothing. "
                "Is a `return` missing before Done() or Wait()? To poll, set `pause` in its class",
                self._session.agent_id, self._empty_steps,
            )  # fmt: skip
        if excess <= 0:
            return 0.0
        return back_off(excess, _FIRST_SLOWDOWN_S, _LONGEST_SLOWDOWN_S)

    def ends_slowdown(self) -> bool:
        """Whether a slowed agent that polls its inbox has a new message. No I/O."""
        return self._empty_steps > _FREE_EMPTY_STEPS and self._arrived_ids() != self._ids_at_begin

    def _arrived_ids(self) -> list[int] | None:
        """The ids of all messages in the inbox; None if the agent has not used its inbox."""
        inbox = self._session._inbox
        if not inbox.is_used:
            return None
        return [message.id for message in inbox.feed.arrived() or ()]

    def may_step(self) -> bool:
        """Whether the agent has neither finished nor used up its attempts."""
        return not self._failure and outcome_of(self._session._document) is None

    def _is_outdated(self) -> bool:
        """Whether the state has another version than the code, or lacks its `STRICT` mark. Code of
        version 1 has no upgrades, and needs no mark.
        """
        session = self._session
        if self._upgrade is None:
            return False
        is_marked = session._code_version == 1 or STRICT in runtime_of(session._document)
        return session._state_version != session._code_version or not is_marked

    def end(self, result: Any) -> timedelta | DoneType:
        """Store what the step returned. Returns :data:`DONE` if the agent is to be released, and
        otherwise a pause that the caller has to make before the next step.
        """
        next_step, pause = self._interpret(result)
        if next_step is not None or self._has_leftovers():
            with self._session.change(level=EVENTUAL) as state:
                self._store(state, next_step)
        if self._review_state():
            self._catch_up()
        return DONE if outcome_of(self._session._document) else pause

    async def end_async(self, result: Any) -> timedelta | DoneType:
        """:meth:`end` without blocking the event loop."""
        next_step, pause = self._interpret(result)
        if next_step is not None or self._has_leftovers():
            async with self._session.change(level=EVENTUAL) as state:
                self._store(state, next_step)
        if self._review_state() and not self._needs_only_release():
            await in_thread(self._catch_up)
        return DONE if outcome_of(self._session._document) else pause

    def _needs_only_release(self) -> bool:
        """Whether the agent has finished, and :meth:`_catch_up` certainly has no work. No I/O.

        :meth:`end_async` then needs no other thread.
        """
        session = self._session
        document = session._document
        if not outcome_of(document):
            return False
        has_family_work = parent_of(document) or runtime_of(document).get(OUTBOX)
        if has_family_work:
            return False
        needs_flush = (
            session._mutex.first() or session._needs_settling or not session._in_flight.calm()
        )
        if needs_flush:
            return False
        requests = session._inbox.feed.run_requests(_last_offset(session))
        return requests is not None and not reopening_message(document, requests)

    def _interpret(self, result: Any) -> _StepEnd:
        """What follows a step. The state may overrule the step's result."""
        document = self._session._document
        if self.is_deleted:
            return _StepEnd(for_caller=DONE)
        if outcome_of(document) is not None:
            return _StepEnd()  # without a pause, in case a message reopens the agent
        if not self._calls_step:
            return _StepEnd(Failed(self._failure)) if self._failure else _StepEnd()
        self._session._watch.check_all()
        self._session._effects.attempt.failures.end_step()
        if self.only_ends:
            # A pause means that effects are still undecided. Else the held outcome is released.
            return _StepEnd(for_caller=result) if isinstance(result, timedelta) else _StepEnd(DONE)
        has_failed_itself = is_failing(document) and not self.calls_on_failure
        if is_ending(document) or has_failed_itself:
            return _StepEnd()  # the step has stored its outcome with state.then()
        return self._interpret_own(result, document)

    def _interpret_own(self, result: Any, document: Document) -> _StepEnd:
        """What follows from a result that the state does not overrule."""
        is_empty = (
            result is None and not self._pause and self._session.version == self._version_at_begin
        )
        self._empty_steps = self._empty_steps + 1 if is_empty else 0
        if result is None:
            if wait_of(document) is not None and not self._has_ended_wait():
                return _StepEnd()  # the step has stored its wait with state.then()
            # None ends a clean-up or a loop. After any other step, it means the class's pause.
            result = Done() if self.is_cleaning or self._ends_with_none else self._pause
        if isinstance(result, timedelta):
            if result > _UNSTORED:
                return _StepEnd(Wait(until=result))
            return _StepEnd(for_caller=result)
        if result is DONE and self.is_cleaning:
            result = Done()
        if result is DONE and (self._session.ended or not self._stores_done()):
            # Only its route says that it is done, and a command may start it again.
            return _StepEnd(for_caller=DONE)
        if isinstance(result, Wait | Done | DoneType | Failed):
            return _StepEnd(result)
        raise TypeError(
            "a step must return None, a timedelta, Wait(), Done() or Failed(), "
            f"not {describe(result)}"
        )

    def _stores_done(self) -> bool:
        """Whether `DONE` is written to the state: if the agent has a start record, or effects
        without an outcome.
        """
        return START in runtime_of(self._session._document) or bool(self._ledger.unanswered())

    def _has_leftovers(self) -> bool:
        """Whether the state has entries that a completed step removes: the wait that it has ended,
        or the count of steps in a row that have blocked an event loop.
        """
        if not self._calls_step or self._session.ended:
            return False
        return BLOCKS in runtime_of(self._session._document) or self._has_ended_wait()

    def _store(self, state: Any, next_step: NextStep | None) -> None:
        """Write what follows the step, and remove the entries that the step has made obsolete."""
        if next_step is not None and self.only_ends:
            release_outcome(state._recorder)
        elif next_step is not None:
            state.then(next_step)
        elif self._has_ended_wait():
            set_runtime(state._recorder, NEXT, None)
        set_runtime(state._recorder, BLOCKS, None)

    def _has_ended_wait(self) -> bool:
        """Whether the state still has the wait that this step has ended."""
        session = self._session
        entry = runtime_of(session._document).get(NEXT)
        return entry is not None and entry == session._ended_wait and not session.ended

    def _has_pending_work(self) -> bool:
        """Whether the state leaves work for :meth:`_catch_up`, before any further step."""
        document = self._session._document
        return (
            bool(runtime_of(document).get(OUTBOX))
            or outcome_of(document) is not None
            or bool(self._late_outcomes())
            or awaits_on_failure(document)
            or self._lacks_mark()
            or self._follows_clean_up()
        )

    def _late_outcomes(self) -> list[OutcomeId]:
        """The calls of an interrupted step whose outcomes only this process knows. They are
        collected only for a class's agent that cleans up or holds its outcome back.
        """
        is_closing = self.is_cleaning or is_ending(self._session._document)
        if not is_closing or self._session._effects.is_replayed or not self.may_step():
            return []
        return late_outcomes(self._session._ledger_writer())

    def _lacks_mark(self) -> bool:
        runtime = runtime_of(self._session._document)
        return any(mark not in runtime for mark in self._marks) and self.may_step()

    def _follows_clean_up(self) -> bool:
        """Whether the agent is about to run again after ``on_failure``, while the ledger neither
        allows nor forbids that yet.
        """
        note = self._ledger.clean_up
        if note is None or not note.is_open:
            return False
        return self.may_step() and not self.is_cleaning and not self.undecided_clean_up()

    def _review_state(self) -> bool:
        """After a step: read the stored wait. Returns whether :meth:`_catch_up` has work."""
        session = self._session
        self._wait = wait_of(session._document)
        if is_ending(session._document):
            self._failure = ""  # the reason is stored in the outcome that is held back
        if awaits_on_failure(session._document):
            self._failure = ""  # the clean-up has its own attempts
        elif self.calls_on_failure and not is_failing(session._document):
            session._effects.attempt.reset()  # the ledger has the notes of the failed step again
        # A wait from state.then() in a WEAK change may be lost, and no later change would show it.
        is_wait_unconfirmed = self._wait is not None and not session._in_flight.calm()
        has_work = is_wait_unconfirmed or self._has_pending_work() or self._needs_upgrade()
        self._is_caught_up = not has_work
        return has_work and not session.ended

    def _needs_upgrade(self) -> bool:
        return self._is_outdated() and self.may_step()

    def _catch_up(self) -> None:
        """Do the work that has to come between two steps. This may block."""
        session = self._session
        complete_step(session)
        # With a failure, the next run of this cycle would fail too. The compactor reopens the agent
        # in that case.
        if not self._failure and reopen_if_asked(session):
            session._sync_inbox()  # the message causes only one run, which must not miss it
        if self._upgrade is not None and self._needs_upgrade():
            self._upgrade(session)
        # The marks follow the upgrade, which recognises a new state by its version.
        if self._lacks_mark():
            with session.change(level=EVENTUAL) as state:
                for mark in self._marks:
                    set_runtime(state._recorder, mark, True)
        if late := self._late_outcomes():
            session._effects.unsent.update(late)
            session._ledger_writer().write(level=EVENTUAL)
        if awaits_on_failure(session._document):
            self._begin_clean_up()
        elif self._follows_clean_up():
            session._ledger_writer().write(self._continue_or_stop, EVENTUAL, expires=False)
        self._is_caught_up = True

    def _begin_clean_up(self) -> None:
        """End the failed step. The effects of ``on_failure`` have a round of their own."""
        session = self._session
        session.effect._end_step(session.effect._returned_in_step())
        with session.change(level=EVENTUAL) as state:
            LedgerEntries(state.tool_contexts).cancel(state.step, cleans_up=True)
        session._effects.returned.clear()

    def _continue_or_stop(self, entries: LedgerEntries, _: object) -> None:
        """After ``on_failure``: let the agent take steps again, or have it wait for a decision."""
        note = entries.clean_up
        writer = self._session._ledger_writer()
        has_cleaned_up = note is not None and note.is_complete and not note.is_rewound
        if self._continues and has_cleaned_up:
            entries.decide_clean_up(has_undone=False)
        else:
            entries.stop_for_clean_up(writer.token, writer.local.now_ms())


def complete_step(session: AbstractSession) -> None:
    """Start the children that the agent spawned, and send its outcome to its parent."""
    session.flush()
    session._start_children()
    document = session._document
    if outcome_of(document) and parent_of(document) and REPORTED not in runtime_of(document):
        session._context.lives.report(session.agent_id, document)
        with session.change(level=EVENTUAL) as state:
            set_runtime(state._recorder, REPORTED, True)


def reopening_message_id(context: Context, agent_id: str, document: Document, until: int) -> int:
    """The id of the message for which a finished agent is to be reopened; 0 if there is none below
    the offset ``until``.
    """
    if RULES[situation_in(document), LifeEvent.RECORD] is not Reaction.REOPEN:
        return 0
    return reopening_message(document, context.inboxes.run_requests(agent_id, until))


def reopen_if_asked(session: Session) -> bool:
    """After `complete_step`: remove the outcome if a message asks for a run, and return whether it
    was removed. All messages that precede the session's last record are considered.
    """
    if outcome_of(session._document) is None:
        return False
    until = _last_offset(session)
    message_id = reopening_message_id(session._context, session.agent_id, session._document, until)
    if not message_id:
        return False
    crash_point("reopen.before_change")
    with session.change(level=EVENTUAL) as state:
        reopen(state._recorder, message_id)
    return True


def _last_offset(session: Session) -> int:
    """The offset of the session's last record, or a later one."""
    seen = session._context.causality.past.offsets.get(session._partition, 0)
    return max(1, seen, session._in_flight.next_offset) - 1
