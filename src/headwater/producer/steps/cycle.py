"""What surrounds a hosted agent's step: when it is due, and what its return value means.

No threads and no timers: the caller schedules, and the session's clock tells the time.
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
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.session import Session
from headwater.producer.sessions.writable import WritingSession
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
"""A pause up to this is not worth a change: a takeover takes about as long."""
_WRONG_CLOCK_MS = 300_000
"""A schedule computes its wait again if that was stored so far in the future."""
_TIMESTAMP_S = 1e9
"""A number from this on, 31 years, was meant as a time since 1970."""
_FREE_EMPTY_STEPS, _FIRST_SLOWDOWN_S, _LONGEST_SLOWDOWN_S = 4, 0.1, 30.0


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
        several = isinstance(topics, Iterable) and not isinstance(topics, str)  # type: ignore[redundant-expr]
        names = as_topics(topics if several else [topics])
        if not names and until is None:
            raise ConfigError("this wait would never end: pass topics, until, or neither")
        if isinstance(until, int | float) and until >= _TIMESTAMP_S:
            raise ConfigError(
                f"until={until!r} looks like a timestamp, but a number is a duration in seconds; "
                "pass a datetime, such as agent.now() + timedelta(hours=1)"
            )
        if not (until is None or isinstance(until, datetime)):
            until = _time_left(until)
        object.__setattr__(self, "topics", None if "*" in names else tuple(sorted(names)))
        object.__setattr__(self, "until", until)

    def _entry(self) -> dict[str, Any]:
        entry: dict[str, Any] = {"topics": None if self.topics is None else list(self.topics)}
        if isinstance(until := self.until, datetime):
            entry["until"] = _ceil_ms((until if until.tzinfo else until.astimezone()) - _EPOCH)
        elif until is not None:
            entry["after_ms"] = _ceil_ms(until)
        return entry


def _time_left(until: object) -> timedelta:
    if isinstance(until, Real) and until < 0:
        return timedelta(0)
    if isinstance(until, str) and until.lstrip().startswith("-"):
        with suppress(ConfigError):
            return -as_duration(until.lstrip()[1:], "until")
    return as_duration(until, "until")


def _ceil_ms(duration: timedelta) -> int:
    return -(-max(timedelta(0), min(duration, _LONGEST)) // _MILLISECOND)


class _StepEnd(NamedTuple):
    """What follows from a step's result."""

    to_store: NextStep | None = None
    """The wait or outcome to write. None leaves the state as it is."""
    for_caller: timedelta | DoneType = timedelta(0)
    """A pause that is too short to store, or DONE if the caller is to release the agent."""


class StepCycle:
    """The steps of one session. Once :meth:`due_in_s` is 0: call the agent's step if :meth:`begin`
    says so, and then :meth:`end` in either case. After an error, use a new session and cycle.

    With ``failure``, the agent takes no step, and fails for this reason. ``upgrade`` brings a state
    to the code's version and marks it `STRICT`, in place of the first step that is due. The state
    gets the runtime entries ``marks``, which say what clean-ups its kind has. Unless the kind
    ``continues`` after an ``on_failure`` that made effects, its next step waits for a decision.
    If it ``takes_stops``, a request to stop the turn ends any wait outside a clean-up.
    """

    __slots__ = (
        "_called", "_continues", "_empty_steps", "_failure", "_idle", "_marks", "_pause", "_seen",
        "_session", "_takes_stops", "_upgrade", "_version", "_wait", "_woken_by",
        "calls_on_failure", "only_ends", "only_upgrades",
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
    ) -> None:
        self._upgrade = upgrade
        self._marks, self._continues, self._takes_stops = marks, continues, takes_stops
        self._session = session
        self._pause = timedelta(seconds=pause_s)
        self._failure = "" if is_ending(session._document) else failure
        self._called = False
        """Whether :meth:`begin` has asked for the agent's step to be called."""
        self.calls_on_failure = False
        """Whether that step is the class's ``on_failure``."""
        self.only_upgrades = False
        """Whether the state is upgraded in place of a step."""
        self.only_ends = False
        """Whether the step that has begun only decides effects, since the outcome is held back."""
        self._version = 0
        """The agent's version when the step began."""
        self._empty_steps = 0
        """Steps in a row that returned None and recorded nothing, of a kind without a pause."""
        self._seen: object = None
        """The messages when the step began, while steps are empty. Only compared."""
        self._woken_by: object = None
        """The awaited messages that were unread when the step began. Only compared."""
        self._wait = None if failure else wait_of(session._document)
        self._idle = not self._has_duties()
        """Whether :meth:`end` has nothing to catch up on."""

    @property
    def is_deleted(self) -> bool:
        """Whether a step has deleted the agent. That step is the last, whatever it returns."""
        return isinstance(self._session._blocked, DeletedBySession)

    @property
    def is_cleaning(self) -> bool:
        """Whether its steps are those of a clean-up."""
        return is_cleaning(self._session._document)

    @property
    def _ledger(self) -> LedgerEntries:
        return self._session._peek_ledger()[0]

    def undecided_clean_up(self) -> RecordedEffect | None:
        """The unknown effect that forbids a step after ``on_failure``."""
        return None if self.is_cleaning or self.only_ends else self._ledger.get(CLEAN_UP)

    def due_in_s(self) -> float:
        """Seconds until the next step, unless a message arrives; may be infinite. No I/O."""
        left_s = self._left_s()
        if left_s and is_woken(self._session._document, self._session._wake_request()):
            return 0.0
        return left_s

    def _left_s(self) -> float:
        """:meth:`due_in_s` without wakes."""
        wait = self._wait
        if wait is None or not self._idle:
            return 0.0
        try:
            unread = self._unread()
        except HeadwaterError:
            return 0.0  # begin() raises it
        # A step that left the very messages unread for which it was called would do so forever.
        if unread and unread != self._woken_by:
            return 0.0
        if wait.due_at is None:
            return math.inf
        session, now_ms = self._session, self._session._now_ms()
        if session.agent_id.startswith(f"{SCHEDULE_KIND}:"):
            stored_ms = runtime_of(session._document).get(NEXT, {}).get("at", 0)
            if stored_ms > now_ms + _WRONG_CLOCK_MS:
                return 0.0
        return max(0.0, (wait.due_at - now_ms) / 1000)

    def _unread(self) -> object:
        if self._wait is None:
            return None
        session, topics = self._session, self._wait.topics
        ids = [] if topics == () else session._unread_ids(topics or ())
        if self._takes_stops and not self.is_cleaning:
            stops = unread_stops(session._inbox.feed.arrived(), session._document)
            ids += [(each.id, 0) for each in stops]
        return (topics, ids) if ids else None

    def sleep_note(self, shortest_s: float) -> SleepNote | None:
        """The note that lets the agent sleep after its release; None if a step may be due within
        ``shortest_s``. No I/O.
        """
        session = self._session
        # First: what arrives while the wait is checked then wakes the agent.
        inbox_version = None if session.ended else session._inbox.feed.version()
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
        session._inbox.is_expected = False
        return session.ended or session._inbox.feed.is_ready()

    def begin(self) -> bool:
        """Whether to call the agent's step; else an earlier one has only to be completed."""
        session = self._session
        self.only_upgrades = self._needs_upgrade()
        self._called = self._idle and self.may_step() and not self.only_upgrades
        self.calls_on_failure = self._called and is_failing(session._document)
        self.only_ends = self._called and is_ending(session._document)
        session._effects.cleans_up = self.calls_on_failure
        if self._called:
            session._watch.forget_edits()
            wake = WakeRequest() if self._wait is None else session._wake_request()
            session._origin = StepOrigin(session.version, wake.id, self._left_s() > 0)
            self._woken_by, self._version = self._unread(), session.version
            self._seen = self._messages() if self._empty_steps else None
            wait = runtime_of(session._document).get(NEXT)
            session._ended_wait = None if self.only_ends else wait  # which a change would remove
            # Last: after a stall or a release in doubt, the agent may be cancelled by now.
            session._check_blocked()
        return self._called

    def slow_down(self) -> float:
        """After a step: the seconds to add before the next, if the agent seems to spin."""
        excess = self._empty_steps - _FREE_EMPTY_STEPS
        if excess == 1:
            log.warning(
                "agent %s is slowed down: %d steps in a row returned None and recorded nothing. "
                "Is a `return` missing before Done() or Wait()? To poll, set `pause` in its class",
                self._session.agent_id, self._empty_steps,
            )  # fmt: skip
        return back_off(excess, _FIRST_SLOWDOWN_S, _LONGEST_SLOWDOWN_S) if excess > 0 else 0.0

    def ends_slowdown(self) -> bool:
        """Whether a slowed agent that polls its inbox has a new message. No I/O."""
        return self._empty_steps > _FREE_EMPTY_STEPS and self._messages() != self._seen

    def _messages(self) -> object:
        inbox = self._session._inbox
        return inbox.is_used and [each.id for each in inbox.feed.arrived() or ()]

    def may_step(self) -> bool:
        """Whether the agent has neither finished nor used up its attempts."""
        return not self._failure and outcome_of(self._session._document) is None

    def _is_outdated(self) -> bool:
        session = self._session
        if self._upgrade is None:
            return False
        is_marked = session._code_version == 1 or STRICT in runtime_of(session._document)
        return session._state_version != session._code_version or not is_marked

    def end(self, result: Any) -> timedelta | DoneType:
        """Store what the step returned; :data:`DONE`, or a pause that the caller keeps."""
        following, pause = self._interpret(result)
        if following is not None or self._has_leftovers():
            with self._session.change(level=EVENTUAL) as state:
                self._store(state, following)
        if self._review_state():
            self._catch_up()
        return DONE if outcome_of(self._session._document) else pause

    async def end_async(self, result: Any) -> timedelta | DoneType:
        """:meth:`end` without blocking the event loop."""
        following, pause = self._interpret(result)
        if following is not None or self._has_leftovers():
            async with self._session.change(level=EVENTUAL) as state:
                self._store(state, following)
        if self._review_state() and not self._has_only_to_leave():
            await in_thread(self._catch_up)
        return DONE if outcome_of(self._session._document) else pause

    def _has_only_to_leave(self) -> bool:
        """Whether it has finished, and :meth:`_catch_up` is known to have nothing to do. No I/O."""
        session, document = self._session, self._session._document
        if not outcome_of(document) or parent_of(document) or runtime_of(document).get(OUTBOX):
            return False
        if session._turn.first() or session._needs_settling or not session._flight.calm():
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
        if not self._called:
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
        is_empty = result is None and not self._pause and self._session.version == self._version
        self._empty_steps = self._empty_steps + 1 if is_empty else 0
        if result is None:
            if wait_of(document) is not None and not self._has_ended_wait():
                return _StepEnd()  # the step has stored its wait with state.then()
            # None ends a clean-up. After any other step, it means the class's pause.
            result = Done() if self.is_cleaning else self._pause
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
        return START in runtime_of(self._session._document) or bool(self._ledger.unanswered())

    def _has_leftovers(self) -> bool:
        """Whether the state has entries that a completed step removes."""
        if not self._called or self._session.ended:
            return False
        return BLOCKS in runtime_of(self._session._document) or self._has_ended_wait()

    def _store(self, state: Any, following: NextStep | None) -> None:
        if following is not None and self.only_ends:
            release_outcome(state._recorder)
        elif following is not None:
            state.then(following)
        elif self._has_ended_wait():
            set_runtime(state._recorder, NEXT, None)
        set_runtime(state._recorder, BLOCKS, None)

    def _has_ended_wait(self) -> bool:
        """Whether the state still has the wait that this step has ended."""
        session = self._session
        entry = runtime_of(session._document).get(NEXT)
        return entry is not None and entry == session._ended_wait and not session.ended

    def _has_duties(self) -> bool:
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
        is_closing = self.is_cleaning or is_ending(self._session._document)
        is_due = is_closing and not self._session._effects.is_replayed and self.may_step()
        return late_outcomes(self._session._ledger_writer()) if is_due else []

    def _lacks_mark(self) -> bool:
        runtime = runtime_of(self._session._document)
        return any(each not in runtime for each in self._marks) and self.may_step()

    def _follows_clean_up(self) -> bool:
        """Whether it is about to run again after ``on_failure``, and nothing says yet if it may."""
        if (note := self._ledger.clean_up) is None or not note.is_open:
            return False
        return self.may_step() and not (self.is_cleaning or self.undecided_clean_up())

    def _review_state(self) -> bool:
        """After a step: read the stored wait. Returns whether :meth:`_catch_up` has work."""
        session = self._session
        self._wait = wait_of(session._document)
        if is_ending(session._document):
            self._failure = ""  # the outcome that is held back has it
        if awaits_on_failure(session._document):
            self._failure = ""  # the clean-up has its own attempts
        elif self.calls_on_failure and not is_failing(session._document):
            session._effects.attempt.reset()  # the ledger has the notes of the failed step again
        # A wait from state.then() in a WEAK change may be lost, and no later change would tell.
        unsettled = self._wait is not None and not session._flight.calm()
        self._idle = not (unsettled or self._has_duties() or self._needs_upgrade())
        return not (self._idle or session.ended)

    def _needs_upgrade(self) -> bool:
        return self._is_outdated() and self.may_step()

    def _catch_up(self) -> None:
        complete_step(self._session)
        # A failure would end the next run, too: then the compactor reopens the agent.
        if not self._failure and reopen_if_asked(self._session):
            self._session._sync_inbox()  # its one run for the message must not miss it
        if self._upgrade is not None and self._needs_upgrade():
            self._upgrade(self._session)
        if self._lacks_mark():  # after the upgrade, which knows a new state by its version
            with self._session.change(level=EVENTUAL) as state:
                for each in self._marks:
                    set_runtime(state._recorder, each, True)
        if late := self._late_outcomes():
            self._session._effects.unsent.update(late)
            self._session._ledger_writer().write(level=EVENTUAL)
        if awaits_on_failure(self._session._document):
            self._begin_clean_up()
        elif self._follows_clean_up():
            self._session._ledger_writer().write(self._continue_or_stop, EVENTUAL, expires=False)
        self._idle = True

    def _begin_clean_up(self) -> None:
        """End the failed step. The effects of ``on_failure`` have a round of their own."""
        session = self._session
        session.effect._end_step(session.effect._returned_in_step())
        with session.change(level=EVENTUAL) as state:
            LedgerEntries(state.tool_contexts).cancel(state.step, cleans_up=True)
        session._effects.returned.clear()

    def _continue_or_stop(self, entries: LedgerEntries, _: object) -> None:
        note, writer = entries.clean_up, self._session._ledger_writer()
        if self._continues and note and note.is_complete and not note.is_rewound:
            entries.decide_clean_up(has_undone=False)
        else:
            entries.stop_for_clean_up(writer.token, writer.local.now_ms())


def complete_step(session: WritingSession) -> None:
    """Start the children that the agent spawned, and send its outcome to its parent."""
    session.flush()
    session._start_children()
    document = session._document
    if outcome_of(document) and parent_of(document) and REPORTED not in runtime_of(document):
        session._context.lives.report(session.agent_id, document)
        with session.change(level=EVENTUAL) as state:
            set_runtime(state._recorder, REPORTED, True)


def is_asked_again(context: Context, agent_id: str, document: Document, until: int) -> int:
    """The id of the message for which a finished agent is to be reopened; 0 if there is none below
    the offset ``until``.
    """
    if RULES[situation_in(document), LifeEvent.RECORD] is not Reaction.REOPEN:
        return 0
    return reopening_message(document, context.inboxes.run_requests(agent_id, until))


def reopen_if_asked(session: Session) -> bool:
    """After `complete_step`: remove the outcome if a message asks for a run; whether it did. It
    sees all messages that precede the session's last record.
    """
    if outcome_of(session._document) is None:
        return False
    context, until = session._context, _last_offset(session)
    if message_id := is_asked_again(context, session.agent_id, session._document, until):
        crash_point("reopen.before_change")
        with session.change(level=EVENTUAL) as state:
            reopen(state._recorder, message_id)
    return bool(message_id)


def _last_offset(session: Session) -> int:
    """That of the session's last record, or a later one."""
    seen = session._context.causality.past.offsets.get(session._partition, 0)
    return max(1, seen, session._flight.next_offset) - 1
