"""A session without a claim, for web workers and framework adapters.

Each change is a compare-and-set: readers admit it only if it extends the agent's head while the
agent has no owner. The session therefore reads every change back from the log. ``_end_change`` is
the path of one change, and :class:`Appender` sends and reads its record.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NoReturn
from weakref import proxy

from headwater.concurrency.staged import Staged, in_batch
from headwater.concurrency.threads import Caller, current_caller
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
from headwater.producer.publish.appender import Appender
from headwater.producer.publish.group_commit import Contest
from headwater.producer.publish.markers import Metadata, new_note
from headwater.producer.publish.pending import PendingRecord
from headwater.producer.publish.staged_calls import awaiting_report
from headwater.producer.publish.unreported import Hazard, OutcomeReport
from headwater.producer.sessions.abstract_session import AbstractSession
from headwater.producer.sessions.context import Context
from headwater.recovery import Recovered
from headwater.recovery.history.time_travel import Moment
from headwater.state.drafts.draft import StateView
from headwater.state.model import AgentState, state_hash


class _SessionAppender(Appender):
    """An appender that leaves folding to its session, whose drafts change the same document."""

    def __init__(self, session: UnclaimedSession) -> None:
        super().__init__(session._context, session._who, session._patience_s)
        # A weak reference, so that a session that is dropped stops following the log.
        self._session: UnclaimedSession = proxy(session)
        super().adopt(session.recovered)  # not `self.adopt`: the session has this state already

    def adopt(self, found: Recovered) -> None:
        self._session._begin_at(found)
        super().adopt(found)

    def _take(self, change: StateChange, offset: int) -> None:
        self._session._take(change, offset)

    def _check_open(self) -> None:
        self._session._check_blocked()


class UnclaimedSession(AbstractSession):
    """One agent that no one owns; of several changes the first in the log wins. Made by
    ``connection.agent(..., claim=None)``.

    As in an owner's session, an exception may end any method at any instruction. Each call keeps
    the mutex until it has read the log up to its event.
    """

    def __init__(self, context: Context, who: Claimant, recovered: Recovered) -> None:
        super().__init__(context, who, recovered)
        self._barriers = Barriers(context)
        self._appender = _SessionAppender(self)
        self._inbox.is_void = recovered.head.deleted
        self._shows_newer = True
        """Whether a conflict has a copy of the state; a caller that only retries needs none."""
        self._may_follow_undoing = False
        """Whether a failed undoing of a deletion may have filled the inbox since the session was
        opened. An undoing claims the id, and brings its messages back before it writes the RESTORE.
        """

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

    @property
    def _agent(self) -> FoldedAgent:
        return self._appender.agent

    @property
    def _sent(self) -> PendingRecord | None:
        """The event whose outcome is not known yet. Its draft can still be rolled back."""
        return self._appender.sent

    @property
    def _is_in_doubt(self) -> bool:
        """Whether a change was sent, and only :meth:`flush` can tell if it counts."""
        return self._sent is not None

    def _level_of(self, level: LevelLike | None) -> Level:
        """As for an owner, but never WEAK. Raises :class:`ChangeRejected` if a call asks for it."""
        if level is None:
            return EVENTUAL if self._level is WEAK else self._level
        level = super()._level_of(level)
        if level is WEAK:
            raise ChangeRejected(
                "level=WEAK requires a claim: without one every change is read back"
            )
        return level

    # The path of one change, in order.

    def _begin(self, change: object, caller: Caller | None, is_internal: bool) -> StateView:
        """Open the draft of ``change``, which has the mutex."""
        self._prepare()
        return self._open_internal_draft(caller) if is_internal else self._open_draft(caller)

    def _end_change(
        self, change: object, error: BaseException | None, level: Level, block: bool
    ) -> PendingRecord | None:
        """Send the draft, and read the log through it.

        A block that is empty, is refused or raises may have decided from a stale state. It gets
        :class:`Conflict` then, so that the caller runs it again.
        """
        has_mutex = self._mutex.is_held_by(change)
        if error is not None:
            self._note_failed_block(error)
            is_interruption = not isinstance(error, Exception)
            if self.ended or not has_mutex or is_interruption:
                return None
        if not has_mutex:  # a flush or a release has evicted it
            raise self._rolled_back_error()
        if not block:  # every path below waits for the log
            raise BufferError
        if error is not None:
            self._check_not_stale(error)
            self._count_failed_attempt(change, error, block)
            return None
        try:
            pending = self._publish(block=True)
        except (InvalidState, TooLarge) as refusal:
            self._check_not_stale(refusal)
            self._count_failed_attempt(change, refusal, block)
            raise
        if pending is None:
            self._check_not_stale()
        else:
            self._settle(pending, level)
        return pending

    def _publish(self, *, block: bool) -> PendingRecord | None:
        """Send the draft. It stays open, and can be rolled back, until its outcome is known."""
        patch = self._seal()
        if patch is not None:
            return self._append_change(patch)
        self._close_draft()
        return None

    def _append_change(self, patch: bytes) -> PendingRecord:
        """Send a CHANGE. First delete any messages that a failed undoing of a deletion has left."""
        head = self._agent.head
        if self._may_follow_undoing and head.version and not head.owned:
            self._context.inboxes.take_back(head)
        self._may_follow_undoing = False
        return self._appender.append("CHANGE", patch)

    def _settle(self, pending: PendingRecord, level: Level) -> None:
        """Wait for the event's acknowledgement, and read the log through it."""
        try:
            self._appender.outcome()  # also marks `pending`, from which `_deliver` raises below
        except (InDoubt, Unavailable) as error:
            # To the caller, Unavailable would mean that nothing was sent.
            self._unreported.abandon(pending, Hazard.REPETITION)
            raise self._in_doubt_error() from error
        self._end_doubt()
        self._deliver(OutcomeReport(current_caller(), [pending]))

    def _end_doubt(self) -> None:
        """Forget the sent record. If it was admitted, :meth:`_take` has closed its draft, so a
        draft that is still open is rolled back.
        """
        self._roll_back_draft()
        self._appender.sent = None

    def _check_not_stale(self, cause: BaseException | None = None) -> None:
        """Raise :class:`Conflict` if the log has a newer state than the caller has seen.

        This is for a block that sends nothing: no compare-and-set checks what it decided from.
        """
        reader = self._reader  # replaced with each new version, but not by a checkpoint
        if self._refresh() and (self._reader is not reader or self._agent.head.owned):
            raise self._conflict_error() from cause

    def _confirm(self, pending: PendingRecord) -> None:
        """Does nothing: :meth:`_end_change` has settled the event."""

    async def _confirm_async(self, pending: PendingRecord) -> None:
        """Does nothing: :meth:`_end_change` has settled the event."""

    # Before a call sends anything.

    @property
    def _needs_settling(self) -> bool:
        """Whether the session has ended, or :meth:`_begin` would read the log first."""
        must_read_log = self._sent is not None or not self._appender.is_loaded
        return self._blocked is not None or must_read_log or self._agent.head.owned

    def _draft_was_sent(self) -> bool:
        return self._sent is not None

    def _prepare(self, *, replaces: bool = False) -> None:
        """After taking the mutex: settle any doubt, and raise what the caller must know first."""
        self._make_ready()
        if self._unreported.by_caller:
            self._report_earlier(replaces=replaces)

    def _make_ready(self) -> None:
        self._settle_all()
        # The owner may have released the agent since it was read.
        if not self._appender.is_loaded or self._agent.head.owned:
            self._appender.recover()
        if self._agent.head.owned:
            raise self._owned_error()

    def _settle_all(self) -> None:
        """Learn the outcome of a record that an earlier call has left in doubt."""
        self._check_blocked()
        if (sent := self._sent) is not None:
            self._unreported.abandon(sent, Hazard.OVERWRITE)
            try:
                self._appender.resolve()  # marks `sent`; a later report passes its outcome on
            except InDoubt as error:
                raise Unavailable(
                    f"agent {self.agent_id!r}: the brokers do not answer, and an earlier change is "
                    "undecided; this call did nothing: try again"
                ) from error
        self._end_doubt()

    def _check_version(self, expected: int) -> None:
        """Raise :class:`Conflict` unless the newest state is at this version. The log is read only
        if the session's own version differs.
        """
        self._prepare()
        if self.version != expected:
            self._refresh()
        if self.version != expected:
            raise self._version_conflict(self.version, expected)

    # Other writes.

    def _replace(self, state: AgentState, level: Level) -> None:
        self._prepare(replaces=True)
        _, patch = self._diff_to(state)
        if patch is None:
            self._check_not_stale()
        else:
            self._settle(self._append_change(patch), level)

    def _changing(self, draft: Callable[[StateView], None], alone: Headers) -> Staged[None]:
        """:meth:`_internal_change` as a staged call. ``draft`` must change something.

        The session's records get the headers ``alone`` unless the call is in a batch.
        """
        if not (yield from in_batch()):
            self._appender.headers = alone
            with self._internal_change() as state:
                return draft(state)
        level = self._level_of(None)
        with span("change", agent_id=self.agent_id, level=level.name), self._mutex():
            draft(self._begin(change=None, caller=None, is_internal=True))
            sample = self._begin_operation()
            pending = self._publish(block=True)
            assert pending is not None
            yield from awaiting_report(self._context, pending)
            self._settle(pending, level)
        if sample is not None:
            sample.changed(level, pending.version)
        return None

    def _send_checkpoint(
        self, type_: str, label: str, metadata: Metadata | None, self_contained: bool = False
    ) -> tuple[Checkpoint, PendingRecord]:
        """With the mutex: send the event of :meth:`checkpoint`, and do not wait for it."""
        self._prepare()
        head = self._agent.head
        now_ms = self._context.event_time_ms()
        digest = state_hash(self.agent_id, self._document)
        note = new_note(type_, label, metadata, head.version, digest, self_contained)
        pending = self._appender.append("CHECKPOINT", encode_note(note), now_ms)
        sequence = head.sequence + 1
        return self._checkpoint_at(note, head.version, sequence, pending.hash, now_ms), pending

    def _contest(self) -> Contest:
        """What a writer needs to queue behind its rivals before it repeats a change."""
        appender = self._appender
        may_send = appender.is_loaded and not self._is_in_doubt and not appender.head.owned
        return Contest(appender.rivals, self._catch_up if may_send else None)

    # Following the log.

    def _refresh(self) -> bool:
        """With the mutex: read the log through a new barrier; whether the head has moved."""
        before = self._agent.head.hash
        self._settle_all()
        deadline_s = time.monotonic() + self._context.config.read_timeout.total_seconds()
        barrier = self._barriers.append(self._partition, deadline_s)
        self._appender.read_through(barrier.offset, barrier.message)
        return self._agent.head.hash != before

    def _catch_up(self) -> None:
        """Apply the records that have arrived. Unlike :meth:`refresh`, this appends no barrier, and
        so usually costs no round trip. Raises what the beginning of a change would raise.
        """
        with self._mutex():
            self._prepare()
            self._appender.read_arrived(block=True)

    def _take(self, change: StateChange, offset: int) -> None:
        """Apply the admitted record at ``offset``, which may be this session's own."""
        is_deletion = change.kind == "DELETE"
        # The inbox is void while the agent is deleted, and is read anew once the id is used again.
        if is_deletion or self._inbox.is_void:
            self._inbox.begin_at(offset + 1, is_void=is_deletion)
        if self._is_draft_open and self._sent is not None and change.digest == self._sent.hash:
            # This is the record of the open draft, which has changed the document already.
            self._agent.head = advance(self._agent.head, change)
            self._close_draft()
            return
        self._roll_back_draft()
        self._causality.recovered(self._partition, offset + 1)
        # The record of a large change only names its parts, which are read here.
        change = self._context.recovery.joined(self._agent.head, change, offset)
        try:
            self._is_folding, self._edition = True, self._edition + 1
            fold(self._agent, change)
        finally:
            self._is_folding = False
        if self._agent.document is not self._document:  # as after a RESTORE or a DELETE
            self._install(self._agent.document)
        elif change.kind in VERSIONED:
            # The fold has edited the document in place, so what is cached of it is outdated.
            self._install(self._document, self._size_bytes + len(change.patch))
        self._note_if_revived(self._agent)

    def _begin_at(self, recovered: Recovered) -> None:
        """Continue from a new recovery of the agent."""
        self._causality.recovered(self._partition, recovered.next_offset)
        self._inbox.begin_at(recovered.next_offset, is_void=recovered.head.deleted)
        self._install(recovered.agent.document)
        self._note_if_revived(recovered.agent)
        self._is_folding = False  # a signal's exception in `_take` may have left it set

    def _note_if_revived(self, agent: FoldedAgent) -> None:
        """Note an agent that exists but has no change yet, as after a claim has revived it. The
        state's session id shows that, since the first change sets it.
        """
        self._may_follow_undoing = agent.head.exists and not agent.document["session_id"]

    # Errors.

    def _error_of(self, report: OutcomeReport) -> HeadwaterError | None:
        if all(pending.settled for pending in report.records):
            return None
        if all(pending.settled or pending.dropped for pending in report.records):
            return self._conflict_error()
        return OutcomeUnknown(
            f"agent {self.agent_id!r}: others changed it since, and its log no longer tells if "
            f"this change came first; look at the state, now at version {self.version}",
            self.copy(),
        )

    def _conflict_error(self) -> HeadwaterError:
        if self._agent.head.owned:
            return self._owned_error()
        return Conflict(
            f"agent {self.agent_id!r}: another change came first; the state is now at version "
            f"{self.version}: look at it and change it again",
            self.copy() if self._shows_newer else AgentState(self.agent_id),
        )

    def _owned_error(self) -> AgentOwned:
        head = self._agent.head
        return AgentOwned(
            f"agent {self.agent_id!r} is owned by process {head.node_id!r} (epoch {head.epoch}); "
            "without a claim it can be changed only while it has no owner"
        )

    def _in_doubt_error(self) -> InDoubt:
        return InDoubt(
            f"agent {self.agent_id!r}: a change was sent and may or may not be in the log; "
            "call flush() to learn which"
        )

    # The end of the session.

    def _release(self) -> None:
        self.release_soon()

    def release_soon(self) -> None:
        """End the session; there is no claim to release."""
        if self._blocked is None:
            self._blocked = SessionClosed(f"agent {self.agent_id!r}: this session has ended")
            self._inbox.close()
            self._appender.close()
