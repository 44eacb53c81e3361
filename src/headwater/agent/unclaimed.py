"""A session without a claim: each change by compare-and-set, admitted only while no one owns the
agent, and always checked against the log. For web workers and framework adapters.
"""

from __future__ import annotations

import time
from typing import NoReturn

from confluent_kafka import Message

from headwater._compat import former_members
from headwater.agent.append import AttemptEncoder
from headwater.agent.barriers import Barriers
from headwater.agent.claim import Claimant
from headwater.agent.context import Context
from headwater.agent.large import in_one_record
from headwater.agent.notes import Metadata, new_note
from headwater.agent.ownlog import HeadFollower
from headwater.agent.pending import Delivery, Pending
from headwater.agent.publisher import NOT_SENT
from headwater.agent.unreported import OutcomeReport
from headwater.agent.writing import WritingSession
from headwater.clock import wall_ms
from headwater.config.convert import LevelLike
from headwater.config.levels import EVENTUAL, WEAK, Level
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
    Unprovable,
)
from headwater.log.checkpoints import Checkpoint
from headwater.log.fold import VERSIONED, Admission, Agent, Head, admit, advance, fold
from headwater.log.notes import encode_note
from headwater.log.records import StateChange
from headwater.recovery import Recovered
from headwater.recovery.agent_log import AgentLog
from headwater.recovery.travel import Moment
from headwater.state.draft import StateView
from headwater.state.model import AgentState, state_hash
from headwater.threads import Caller, current_caller


@former_members
class UnclaimedSession(WritingSession):
    """One agent that no one owns; of several changes the first in the log wins. Made by
    ``connection.agent(..., claim=None)``.

    As in an owner's session, an exception may end any method at any instruction. A change is noted
    before it is sent, and ``_behind`` is set while the log is taken in. Each call keeps the turn
    until it has read the log up to its event.
    """

    def __init__(self, context: Context, who: Claimant, recovered: Recovered) -> None:
        super().__init__(context, who, recovered)
        self._barriers = Barriers(context)
        self._encoder = AttemptEncoder(context.lease, who)
        self._sent: Pending | None = None
        """The event whose outcome is not known yet; its draft can still be taken back."""
        self._base: tuple[Head, int] = recovered.head, recovered.next_offset
        """The head that it extends, and where the records after that begin."""
        self._agent: Agent = recovered.agent
        self._log = self._log_behind(recovered)
        self._behind = False
        self._shows_newer = True
        """Whether a conflict has a copy of the state; a caller that only retries needs none."""

    def _log_behind(self, recovered: Recovered) -> AgentLog:
        return AgentLog(
            self._context.recovery, self.agent_id, self._partition, recovered.next_offset
        )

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
        self._read_through(barrier.offset, barrier.message)
        return self._agent.head.hash != before

    def _validate(self, cause: BaseException | None = None) -> None:
        """Raise :class:`Conflict` if a caller that sends nothing has decided from a stale copy."""
        known = self._reader  # replaced with each new version, but not by a checkpoint
        if self._refresh() and (self._reader is not known or self._agent.head.owned):
            raise self._conflict() from cause

    def _replace(self, state: AgentState, level: Level) -> None:
        self._prepare()
        _, patch = self._difference(state)
        if patch is None:
            self._validate()
        else:
            self._settle(self._send("CHANGE", patch, True), level)

    def _send_checkpoint(
        self, type_: str, label: str, metadata: Metadata | None, self_contained: bool = False
    ) -> tuple[Checkpoint, Pending]:
        """With the turn: send the event of :meth:`checkpoint`, and do not wait for it."""
        self._prepare()
        head, now_ms = self._agent.head, wall_ms()
        digest = state_hash(self.agent_id, self._document)
        note = new_note(type_, label, metadata, head.version, digest, self_contained)
        pending = self._send("CHECKPOINT", encode_note(note), True, now_ms)
        return self._made(note, head.version, head.sequence + 1, pending.hash, now_ms), pending

    def _level_of(self, level: LevelLike | None, wait: bool | None = None) -> Level:
        """As for an owner, but never WEAK: :class:`ChangeRejected` if a call names that."""
        if level is None and wait is None:
            return EVENTUAL if self._level is WEAK else self._level
        level = super()._level_of(level, wait)
        if level is WEAK:
            raise ChangeRejected(
                "level=WEAK requires a claim: without one every change is read back"
            )
        return level

    @property
    def _needs_settling(self) -> bool:
        """Whether :meth:`_begin` would refuse, or read the log first."""
        undecided = self._sent is not None or self._behind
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

    def _begin(self, change: object = None, caller: Caller | None = None) -> StateView:
        """Open the draft of ``change``, which has the turn."""
        self._prepare()
        return self._open_draft(caller)

    def _draft_was_sent(self) -> bool:
        return self._sent is not None

    def _prepare(self) -> None:
        """At the start of a turn: settle another caller's doubt; raise unless this one may send."""
        self._check_blocked()
        caller, sent = current_caller(), self._sent
        if self._unreported.undecided(caller) or (sent is not None and sent.caller is caller):
            raise self._in_doubt()
        self._unreported.forget(caller)
        self._settle_all()
        if self._behind or self._agent.head.owned:
            self._recover()
        if self._agent.head.owned:
            raise self._owned()

    def _end_change(
        self, change: object, error: BaseException | None, level: Level, block: bool
    ) -> Pending | None:
        held = self._turn.is_held_by(change)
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

    def _confirm(self, pending: Pending) -> None:
        """Nothing is left to wait for."""

    async def _confirm_async(self, pending: Pending) -> None:
        """Nothing is left to wait for."""

    def _publish(self, *, block: bool) -> Pending | None:
        """Send the draft; it can be taken back until its outcome is known."""
        patch = self._seal()
        if patch is not None:
            return self._send("CHANGE", patch, block)
        self._close_draft()
        return None

    def _send(self, kind: str, patch: bytes, block: bool, now_ms: int | None = None) -> Pending:
        """Send an event that extends the newest head."""
        patch = in_one_record(self._context, self.agent_id, patch, block=block)
        self._check_blocked()
        head = self._agent.head
        pending, value = self._encoder.extend(head, kind, patch, now_ms or wall_ms())
        pending.caller, pending.awaited = current_caller(), True
        self._base = head, self._log.next_offset
        self._sent = pending
        try:
            headers, report = self._causality.stamp(self._partition, pending)
            self._context.publisher.send(self._partition, self._key, value, report, block, headers)
        except NOT_SENT:
            self._sent = None
            raise
        return pending

    def _settle(self, pending: Pending, level: Level) -> None:
        """Wait for the event's acknowledgement, and read the log through it."""
        self._await_acknowledged(pending)
        try:
            self._read_through(pending.offset, pending.report)
        except Unavailable as error:  # which would mean that nothing was sent
            raise self._in_doubt() from error
        self._deliver(OutcomeReport(current_caller(), [pending]))
        self._causality.saw(self._partition, pending.offset + 1)

    def _await_acknowledged(self, pending: Pending) -> None:
        wait = self._context.publisher.wait
        wait(lambda: pending.delivery is not Delivery.SENT, self._patience_s)
        if pending.delivery is not Delivery.UNPROVEN:  # without a lease nothing better comes
            raise self._in_doubt()

    def _settle_all(self) -> None:
        """Where a change is in doubt: send a record that changes nothing but extends the same head,
        and see in the log which of the two came first.
        """
        self._check_blocked()
        if self._sent is None:
            self._abandon()  # which an exception may have left open
            return
        self._unreported.abandon(self._sent)
        rival, value = self._encoder.extend(self._base[0], "CHECKPOINT", b"", wall_ms())
        self._context.publisher.send(self._partition, self._key, value, rival)
        try:
            self._await_acknowledged(rival)
        except InDoubt as error:
            if self._sent.caller is current_caller():
                raise
            raise Unavailable(
                f"agent {self.agent_id!r}: the brokers do not answer, and an earlier change is "
                "undecided; this call did nothing: try again"
            ) from error
        self._read_through(rival.offset, rival.report)
        self._causality.saw(self._partition, rival.offset + 1)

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

    def _read_through(self, offset: int, own: Message | None) -> None:
        """Take in the log up to ``offset``, and note the outcome of the event that was sent."""
        if self._behind:
            self._renew(offset)
            return
        self._behind = True
        try:
            for at, change in self._log.read_through(offset, own):
                if admit(self._agent.head, change) is Admission.ADMITTED:
                    self._take(change, at)
        except Unprovable:
            self._renew(offset)
            return
        self._abandon()
        if self._sent is not None:
            self._sent.dropped = not self._sent.settled
        self._sent, self._behind = None, False

    def _take(self, change: StateChange, offset: int) -> None:
        """Take in the admitted record at ``offset``."""
        following = advance(self._agent.head, change)
        if self._sent is not None and following.hash == self._sent.hash:
            self._sent.settled = True
            if self._open:
                self._agent.head = following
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

    def _renew(self, offset: int) -> None:
        """:meth:`_read_through` from anew: an exception ended it early, or events that this session
        has not read yet were deleted.
        """
        if self._sent is not None and not self._sent.settled:
            heads = HeadFollower(self._context, self._base[0], self._partition, self._base[1])
            try:
                passes = heads.passes(self._sent, offset)
            finally:
                heads.close()
            self._sent.settled, self._sent.dropped = passes is True, passes is False
        self._recover(offset + 1)

    def _recover(self, until: int | None = None) -> None:
        """Recover the agent anew, as of the end of the log or of the record before ``until``."""
        self._behind = True
        recovered = self._context.recovery.look(self.agent_id, until=until)
        self._causality.recovered(self._partition, recovered.next_offset)
        before, self._log = self._log, self._log_behind(recovered)
        before.close()
        self._agent = recovered.agent
        self._install(recovered.agent.document)
        self._sent, self._behind, self._folding = None, False, False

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
            self._log.close()
