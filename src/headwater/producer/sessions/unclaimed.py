"""A session without a claim: each change by compare-and-set, admitted only while no one owns the
agent, and always checked against the log. For web workers and framework adapters.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NoReturn
from weakref import proxy

from headwater.concurrency.threads import Caller, current_caller
from headwater.concurrency.waves import Staged, in_wave
from headwater.config.convert import LevelLike
from headwater.config.levels import EVENTUAL, WEAK, Level
from headwater.diagnostics.tracing import span
from headwater.errors import (
    AgentOwned,
    ChangeRejected,
    Conflict,
    HeadwaterError,
    InDoubt,
    InvalidState,
    OutcomeUnknown,
    SessionClosed,
    TooLarge,
    Unavailable,
)
from headwater.log.checkpoint_markers import encode_note
from headwater.log.checkpoints import Checkpoint
from headwater.log.fold import VERSIONED, FoldedAgent, advance, fold
from headwater.log.records import StateChange
from headwater.producer.consistency.barriers import Barriers
from headwater.producer.consistency.causality import Headers
from headwater.producer.ownership.claim import Claimant
from headwater.producer.publish.appender import Appender, event_time_ms
from headwater.producer.publish.group_commit import Contest
from headwater.producer.publish.markers import Metadata, new_note
from headwater.producer.publish.pending import PendingRecord
from headwater.producer.publish.staged_calls import awaiting_report
from headwater.producer.publish.unreported import Hazard, OutcomeReport
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.writable import WritingSession
from headwater.recovery import Recovered
from headwater.recovery.history.time_travel import Moment
from headwater.state.drafts.draft import StateView
from headwater.state.model import AgentState, state_hash


class _SessionAppender(Appender):
    """Leaves folding to its session, whose drafts change the same document."""

    def __init__(self, session: UnclaimedSession) -> None:
        super().__init__(session._context, session._who, session._patience_s)
        self._session: UnclaimedSession = proxy(session)  # one that is dropped stops following
        super().adopt(session.recovered)

    def adopt(self, found: Recovered) -> None:
        self._session._begin_at(found)
        super().adopt(found)

    def _take(self, change: StateChange, offset: int) -> None:
        self._session._take(change, offset)

    def _check_open(self) -> None:
        self._session._check_blocked()


class UnclaimedSession(WritingSession):
    """One agent that no one owns; of several changes the first in the log wins. Made by
    ``connection.agent(..., claim=None)``.

    As in an owner's session, an exception may end any method at any instruction. Each call keeps
    the turn until it has read the log up to its event.
    """

    def __init__(self, context: Context, who: Claimant, recovered: Recovered) -> None:
        super().__init__(context, who, recovered)
        self._barriers = Barriers(context)
        self._appender = _SessionAppender(self)
        self._inbox.is_void = recovered.head.deleted
        self._shows_newer = True
        """Whether a conflict has a copy of the state; a caller that only retries needs none."""
        self._may_follow_undoing = False
        """Whether a failed undoing of a deletion may have filled the inbox since it was opened."""

    @property
    def _agent(self) -> FoldedAgent:
        return self._appender.agent

    @property
    def _sent(self) -> PendingRecord | None:
        """The event whose outcome is not known yet; its draft can still be taken back."""
        return self._appender.sent

    @property
    def exists(self) -> bool:
        """Whether the log knows the agent, as far as this session has read it."""
        return self._agent.head.exists

    @property
    def version(self) -> int:
        """Version of the state."""
        return self._agent.head.version

    @property
    def epoch(self) -> int:
        """0: this session does not own the agent."""
        return 0

    @property
    def effect(self) -> NoReturn:
        """Raises :class:`ChangeRejected`: only an owner can promise that a call is made once."""
        raise self._needs_claim("effect()")

    def restore(self, moment: Moment, *, reason: str = "") -> NoReturn:
        """Raises :class:`ChangeRejected`; ``hw.restore`` claims the agent for it."""
        raise self._needs_claim("restore()")

    def _needs_claim(self, call: str) -> ChangeRejected:
        return ChangeRejected(
            f"agent {self.agent_id!r}: {call} needs a claim; open the agent without claim=None"
        )

    def _refresh(self) -> bool:
        before = self._agent.head.hash
        self._settle_all()
        deadline_s = time.monotonic() + self._context.config.read_timeout.total_seconds()
        barrier = self._barriers.append(self._partition, deadline_s)
        self._appender.read_through(barrier.offset, barrier.message)
        return self._agent.head.hash != before

    def _catch_up(self) -> None:
        """Take in what has arrived. Unlike :meth:`refresh`, it costs no round trip."""
        with self._turn():
            self._prepare()
            self._appender.read_arrived(block=True)

    def _contest(self) -> Contest:
        """For a writer that makes its change again after a conflict."""
        appender = self._appender
        may_send = appender.is_loaded and not (self._is_in_doubt or appender.head.owned)
        return Contest(appender.rivals, self._catch_up if may_send else None)

    def _validate(self, cause: BaseException | None = None) -> None:
        """Raise :class:`Conflict` if a caller that sends nothing has decided from a stale copy."""
        known = self._reader  # replaced with each new version, but not by a checkpoint
        if self._refresh() and (self._reader is not known or self._agent.head.owned):
            raise self._conflict() from cause

    def _replace(self, state: AgentState, level: Level) -> None:
        self._prepare(replaces=True)
        _, patch = self._difference(state)
        if patch is None:
            self._validate()
        else:
            self._settle(self._append_change(patch), level)

    def _changing(self, draft: Callable[[StateView], None], alone: Headers) -> Staged[None]:
        """:meth:`_internal_change` as a staged call, for a draft that is never empty. The session's
        records get the headers ``alone`` unless the call is in a wave.
        """
        if not (yield from in_wave()):
            self._appender.headers = alone
            with self._internal_change() as state:
                return draft(state)
        level = self._level_of(None)
        with span("change", agent_id=self.agent_id, level=level.name), self._turn():
            draft(self._begin(change=None, caller=None, is_internal=True))
            begun, pending = self._begin_operation(), self._publish(block=True)
            assert pending is not None
            yield from awaiting_report(self._context, pending)
            self._settle(pending, level)
        if begun is not None:
            begun.changed(level, pending.version)
        return None

    def _send_checkpoint(
        self, type_: str, label: str, metadata: Metadata | None, self_contained: bool = False
    ) -> tuple[Checkpoint, PendingRecord]:
        """With the turn: send the event of :meth:`checkpoint`, and do not wait for it."""
        self._prepare()
        head, now_ms = self._agent.head, event_time_ms(self._context)
        digest = state_hash(self.agent_id, self._document)
        note = new_note(type_, label, metadata, head.version, digest, self_contained)
        pending = self._appender.append("CHECKPOINT", encode_note(note), now_ms)
        return self._made(note, head.version, head.sequence + 1, pending.hash, now_ms), pending

    def _level_of(self, level: LevelLike | None) -> Level:
        """As for an owner, but never WEAK: :class:`ChangeRejected` if a call names that."""
        if level is None:
            return EVENTUAL if self._level is WEAK else self._level
        level = super()._level_of(level)
        if level is WEAK:
            raise ChangeRejected(
                "level=WEAK requires a claim: without one every change is read back"
            )
        return level

    @property
    def _needs_settling(self) -> bool:
        """Whether :meth:`_begin` would refuse, or read the log first."""
        undecided = self._sent is not None or not self._appender.is_loaded
        return self._blocked is not None or undecided or self._agent.head.owned

    @property
    def _is_in_doubt(self) -> bool:
        """Whether a change was sent, and only :meth:`flush` can tell if it counts."""
        return self._sent is not None

    def _check_version(self, expected: int) -> None:
        """Raise :class:`Conflict` unless the newest state is at this version. Reads the log if the
        known one is not.
        """
        self._prepare()
        if self.version != expected:
            self._refresh()
        if self.version != expected:
            raise self._unexpected_version(self.version, expected)

    def _begin(self, change: object, caller: Caller | None, is_internal: bool) -> StateView:
        """Open the draft of ``change``, which has the turn."""
        self._prepare()
        return self._open_internal_draft(caller) if is_internal else self._open_draft(caller)

    def _draft_was_sent(self) -> bool:
        return self._sent is not None

    def _prepare(self, *, replaces: bool = False) -> None:
        """At the start of a turn: settle any doubt, and raise what the caller has to know first."""
        self._make_ready()
        if self._unreported.by_caller:
            self._report_earlier(replaces=replaces)

    def _make_ready(self) -> None:
        self._settle_all()
        if not self._appender.is_loaded or self._agent.head.owned:
            self._appender.recover()
        if self._agent.head.owned:
            raise self._owned()

    def _end_change(
        self, change: object, error: BaseException | None, level: Level, block: bool
    ) -> PendingRecord | None:
        held = self._turn.is_held_by(change)
        if error is not None:
            self._note_failed_block(error)
        if error is not None and (self.ended or not held or not isinstance(error, Exception)):
            return None
        if not held:
            raise self._taken_back()
        if not block:
            raise BufferError
        try:
            pending = self._publish(block=True) if error is None else None
        except (InvalidState, TooLarge) as refusal:
            self._validate(refusal)
            self._count_attempt(change, refusal, block)
            raise
        if pending is None:
            self._validate(error)
            if error is not None:
                self._count_attempt(change, error, block)
        else:
            self._settle(pending, level)
        return pending

    def _confirm(self, pending: PendingRecord) -> None:
        """Nothing is left to wait for."""

    async def _confirm_async(self, pending: PendingRecord) -> None:
        """Nothing is left to wait for."""

    def _publish(self, *, block: bool) -> PendingRecord | None:
        """Send the draft; it can be taken back until its outcome is known."""
        patch = self._seal()
        if patch is not None:
            return self._append_change(patch)
        self._close_draft()
        return None

    def _append_change(self, patch: bytes) -> PendingRecord:
        head = self._agent.head
        if self._may_follow_undoing and head.version and not head.owned:
            self._context.inboxes.take_back(head)
        self._may_follow_undoing = False
        return self._appender.append("CHANGE", patch)

    def _settle(self, pending: PendingRecord, level: Level) -> None:
        """Wait for the event's acknowledgement, and read the log through it."""
        try:
            self._appender.outcome()
        except (InDoubt, Unavailable) as error:  # the latter would mean that nothing was sent
            self._unreported.abandon(pending, Hazard.REPETITION)
            raise self._in_doubt() from error
        self._conclude()
        self._deliver(OutcomeReport(current_caller(), [pending]))

    def _settle_all(self) -> None:
        self._check_blocked()
        if (sent := self._sent) is not None:
            self._unreported.abandon(sent, Hazard.OVERWRITE)
            try:
                self._appender.resolve()
            except InDoubt as error:
                raise Unavailable(
                    f"agent {self.agent_id!r}: the brokers do not answer, and an earlier change is "
                    "undecided; this call did nothing: try again"
                ) from error
        self._conclude()

    def _conclude(self) -> None:
        """Nothing is in doubt. A draft that is still open does not count."""
        self._abandon()
        self._appender.sent = None

    def _error_of(self, report: OutcomeReport) -> HeadwaterError | None:
        if all(pending.settled for pending in report.records):
            return None
        if all(pending.settled or pending.dropped for pending in report.records):
            return self._conflict()
        return OutcomeUnknown(
            f"agent {self.agent_id!r}: others changed it since, and its log no longer tells if "
            f"this change came first; look at the state, now at version {self.version}",
            self.copy(),
        )

    def _take(self, change: StateChange, offset: int) -> None:
        """Take in the admitted record at ``offset``."""
        if (is_deleted := change.kind == "DELETE") or self._inbox.is_void:
            self._inbox.begin_at(offset + 1, is_void=is_deleted)
        if self._open and self._sent is not None and change.digest == self._sent.hash:
            self._agent.head = advance(self._agent.head, change)
            self._close_draft()  # its draft stays
            return
        self._abandon()
        self._causality.recovered(self._partition, offset + 1)
        change = self._context.recovery.joined(self._agent.head, change, offset)
        try:
            self._folding, self._edition = True, self._edition + 1
            fold(self._agent, change)
        finally:
            self._folding = False
        if self._agent.document is not self._document:
            self._install(self._agent.document)
        elif change.kind in VERSIONED:
            self._install(self._document, self._size_bytes + len(change.patch))
        self._note_if_revived(self._agent)

    def _note_if_revived(self, agent: FoldedAgent) -> None:
        self._may_follow_undoing = agent.head.exists and not agent.document["session_id"]

    def _begin_at(self, recovered: Recovered) -> None:
        """The agent was recovered anew."""
        self._causality.recovered(self._partition, recovered.next_offset)
        self._inbox.begin_at(recovered.next_offset, is_void=recovered.head.deleted)
        self._install(recovered.agent.document)
        self._note_if_revived(recovered.agent)
        self._folding = False

    def _conflict(self) -> HeadwaterError:
        if self._agent.head.owned:
            return self._owned()
        return Conflict(
            f"agent {self.agent_id!r}: another change came first; the state is now at version "
            f"{self.version}: look at it and change it again",
            self.copy() if self._shows_newer else AgentState(self.agent_id),
        )

    def _owned(self) -> AgentOwned:
        head = self._agent.head
        return AgentOwned(
            f"agent {self.agent_id!r} is owned by process {head.node_id!r} (epoch {head.epoch}); "
            "without a claim it can be changed only while it has no owner"
        )

    def _in_doubt(self) -> InDoubt:
        return InDoubt(
            f"agent {self.agent_id!r}: a change was sent and may or may not be in the log; "
            "call flush() to learn which"
        )

    def _release(self) -> None:
        self.release_soon()

    def release_soon(self) -> None:
        """End the session; there is no claim to release."""
        if self._blocked is None:
            self._blocked = SessionClosed(f"agent {self.agent_id!r}: this session has ended")
            self._inbox.close()
            self._appender.close()
