"""An owner's session: it alone may change the agent, until it releases it or is fenced."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import ref

from headwater.concurrency.threads import Caller, current_caller, in_session_thread
from headwater.config.convert import as_switch
from headwater.config.levels import EVENTUAL, STRONG, WEAK, Level
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import (
    ChangeRejected,
    ChangesDropped,
    Conflict,
    Fenced,
    HeadwaterError,
    InDoubt,
    InvalidState,
    SessionClosed,
    TooLarge,
    Unavailable,
    UnsupportedValue,
)
from headwater.fleet.components import agent_component, node_component
from headwater.fleet.failures.audit import audit_record
from headwater.log.chain import record_digest
from headwater.log.checkpoint_markers import encode_note
from headwater.log.checkpoints import Checkpoint
from headwater.log.fold import VERSIONED, Head
from headwater.producer.effects.ledger import EffectLedger
from headwater.producer.effects.ledger_writer import LedgerWriter, SessionEffects
from headwater.producer.ownership.claim import Claim, Claimant, ClaimAttempt
from headwater.producer.publish import in_doubt
from headwater.producer.publish.appender import event_time_ms
from headwater.producer.publish.head_follower import HeadFollower
from headwater.producer.publish.large_patches import in_one_record
from headwater.producer.publish.markers import Metadata, new_note
from headwater.producer.publish.pending import InFlightRecords, PendingRecord
from headwater.producer.publish.publisher import NOT_SENT
from headwater.producer.publish.unreported import Hazard, OutcomeReport
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.restored import Restored as Restored
from headwater.producer.sessions.writable import WritingSession
from headwater.recovery.history.time_travel import Moment, PastState, travel
from headwater.state.conversations import attach_copies
from headwater.state.drafts.draft import StateView
from headwater.state.model import AgentState, Document, state_hash
from headwater.state.patch import whole_patch
from headwater.state.runtime.entries import restore_runtime
from headwater.state.runtime.ledger import restore_ledger


class Session(WritingSession):
    """One agent, owned by this process. Made by ``connection.agent(...)``; any number of
    threads and tasks may use it at once.

    A signal or a cancellation may interrupt any method at any point. The session still knows what
    it has sent, because it notes each record first. After an interruption, or while a change is in
    doubt, it reads the log before it sends anything else.
    """

    def __init__(self, context: Context, who: Claimant, claim: Claim) -> None:
        self._ended = True  # until all of this is there: see __del__
        super().__init__(context, who, claim.recovered)
        self._send = context.publisher.send
        self._heads: HeadFollower | None = None
        self._invalidated: HeadwaterError | None = None
        self._admitted_offset, self._is_deleting = -1, False
        self._tried: list[ClaimAttempt] = []
        self._transaction: ref[Any] = ref(type(self))
        """The transaction that joined last."""
        self._effects: SessionEffects = SessionEffects(who.agent_id)
        self._adopt(claim)
        self._flight = self._new_flight(claim)
        self._ended = False

    def __del__(self) -> None:
        if not self._ended:  # no caller can release it any more
            self._give_up()

    def _adopt(self, claim: Claim) -> None:
        """Continue from an admitted claim."""
        head = claim.recovered.head
        self._claim = claim
        self._effects.attempt.doubt_written()
        self._hash, self._sequence, self._version = head.hash, head.sequence, head.version
        self._encoder = self._context.claimer.encoder(self._who, claim.epoch, claim.nonce)
        if self._heads is not None:
            self._heads.close()
            self._heads = None

    @property
    def epoch(self) -> int:
        """The epoch in which this session owns the agent."""
        return self._claim.epoch

    @property
    def version(self) -> int:
        """Version of the state, with the changes that are in flight."""
        return self._version

    @property
    def effect(self) -> EffectLedger:
        """``with agent.effect("send_invoice", key=...) as effect``: a call that is made once."""
        return EffectLedger(self._ledger_writer(), self._types)

    def _ledger_writer(self) -> LedgerWriter:
        return LedgerWriter(self, self._effects, self._context.outcomes, self._context.config)

    def _send_outcomes(self) -> None:
        """With the turn: send the outcomes of effects that this process knows and the log lacks."""
        if self._context.outcomes.of_agent(self.agent_id) or self._ledger_writer().lacks_notes():
            self._settle_all()
            writer = self._ledger_writer()
            try:
                sent = writer.draft(self._open_draft())
                writer.note_sent(sent, self._publish(block=True))
            finally:
                if not self._draft_was_sent():
                    self._abandon()

    async def _send_outcomes_async(self) -> None:
        await self._in_turn_async(self._send_outcomes)

    def _pauses_before_release(self) -> Iterator[float]:
        return self._effects.pauses_before_release()

    def check_ownership(self) -> None:
        """Raise unless this session certainly owns the agent at this moment."""
        self._check_blocked()
        if not self._context.lease.holds(self._claim.generation):
            raise Unavailable(f"agent {self.agent_id!r}: this process's lease expired; try again")

    def ensure_ownership(self) -> None:
        """:meth:`check_ownership`, but claim the agent again if the lease has lapsed."""
        self._check_not_fenced()
        self.check_ownership()

    def _check_not_fenced(self) -> None:
        """Raise if another claim came before this call. The lease shows that none did, and so does
        a new claim, even if the lease lapses again meanwhile.
        """
        if not self._context.lease.holds(self._claim.generation):
            self._in_turn(self._renew_claim)
        self._check_blocked()

    async def _ensure_ownership_async(self) -> None:
        if not self._context.lease.holds(self._claim.generation):
            await self._in_turn_async(self._renew_claim)
        self.check_ownership()

    def _renew_claim(self) -> None:
        self._settle_all()
        for _ in range(in_doubt.CLAIMS_IN_A_ROW):
            if not self._context.lease.holds(self._claim.generation):
                self._resolve()

    def _replace(self, state: AgentState, level: Level) -> None:
        self._prepare(replaces=True)
        document, patch = self._difference(state)
        if patch is not None:
            pending = self._dispatch("CHANGE", patch, block=True, document=document)
            if level is not WEAK:
                self._settle(pending, level)

    def _send_checkpoint(
        self, type_: str, label: str, metadata: Metadata | None, self_contained: bool = False
    ) -> tuple[Checkpoint, PendingRecord]:
        """With the turn: send the event of :meth:`checkpoint`, and do not wait for it."""
        self._prepare()
        digest, now_ms = state_hash(self.agent_id, self._document), event_time_ms(self._context)
        note = new_note(type_, label, metadata, self._version, digest, self_contained)
        pending = self._dispatch(
            "CHECKPOINT", encode_note(note), block=True, now_ms=now_ms, checkpoint_id=note.id
        )
        return self._made(note, self._version, self._sequence, self._hash, now_ms), pending

    def restore(self, moment: Moment, *, reason: str = "") -> Restored:
        """Restore the state at ``moment``: a version, an aware time, or the id of a checkpoint or
        snapshot.

        It waits for pending changes, saves the present state in a checkpoint with ``reason``, and
        writes one RESTORE event. To undo it, restore the previous version. The session and request
        ids are restored too. Migrations run only when the agent is next opened. If the state breaks
        a rule, ``target.invalid`` names the check, and the next change must correct it. Recorded
        effects stay recorded, and children report again. Raises :class:`PointNotFound`,
        :class:`InvalidState` if the agent had no state at that moment, and the errors of
        :meth:`change`.
        """
        return self._in_turn(self._restore, moment, reason)

    def _restore(self, moment: Moment, reason: str) -> Restored:
        self._drain()
        return self._restore_to_in_turn(
            travel(self._context.recovery, self.agent_id, moment), reason
        )

    def _restore_to(self, past: PastState, *, reason: str = "") -> Restored:
        """:meth:`restore` to a moment that was looked up already."""
        return self._in_turn(self._restore_to_in_turn, past, reason)

    def _restore_to_in_turn(self, past: PastState, reason: str) -> Restored:
        self._prepare()
        past.check_usable()
        assert self._context.restore is not None
        before = self._version
        try:
            return self._context.restore(self, past.recovered, reason)
        except InDoubt as error:
            if self._version != before or self._unreported.undecided(current_caller()):
                raise
            # It is about a write to the inbox, which precedes the RESTORE.
            raise Unavailable(
                f"agent {self.agent_id!r} was not restored, because the brokers did not answer; "
                "try again"
            ) from error

    def _put(self, document: Document, *, attached: Mapping[str, bool] | None = None) -> int:
        """Replace the whole state, but for the ledger of effects, by ``document``: one RESTORE,
        which depends on nothing before it. It also attaches the agents in ``attached``, each with
        its ``keep``. Returns the bytes of its patch.
        """
        return int(self._in_turn(self._replacing, self._put_in_turn, document, False, attached))

    def _put_repaired(self, document: Document) -> int:
        """:meth:`_put` for a session without a proved state: runtime entries are the document's."""
        return self._in_turn(self._put_in_turn, document, True)

    def _put_in_turn(
        self, document: Document, repaired: bool = False, attached: Mapping[str, bool] | None = None
    ) -> int:
        self._prepare()
        restore_ledger(document, self._document)
        if not repaired:
            self._take_runtime(document, restore_runtime)
        attach_copies(document, attached or {})
        return self._write_restore(document)

    def _write_restore(self, document: Document) -> int:
        patch = whole_patch(document)
        pending = self._dispatch("RESTORE", patch, block=True, document=document)
        self._settle(pending, EVENTUAL)
        self._effects.restart()  # the program repeats these steps, as after a restart
        return len(patch)

    # The protocol of Change.

    def _check_version(self, expected: int) -> None:
        """Raise :class:`Conflict` unless the state, with what is in flight, is at this version."""
        self._prepare()
        if self._version != expected:
            raise self._unexpected_version(self._version, expected)

    @property
    def _needs_settling(self) -> bool:
        """Whether :meth:`_begin` would have to read the log, or refuse."""
        return self._is_stopped() or self._unreported.concerns(current_caller())

    def _is_stopped(self) -> bool:
        flight = self._flight
        return self._blocked is not None or flight.doubt is not None or flight.interrupted

    def _begin(self, change: object, caller: Caller | None, is_internal: bool) -> StateView:
        """Open the draft of ``change``, which has the turn."""
        flight = self._flight
        if self._unreported.by_caller or self._blocked or flight.doubt or flight.interrupted:
            self._prepare()
        return self._open_internal_draft(caller) if is_internal else self._open_draft(caller)

    def _prepare(self, *, replaces: bool = False) -> None:
        """At the start of a turn: settle any doubt, and raise what the caller has to know first."""
        self._check_blocked()
        if self._needs_settling:
            self._make_ready()
            self._report_earlier(replaces=replaces)
        self._abandon()

    def _make_ready(self) -> None:
        if self._is_stopped() or self._unreported.undecided(current_caller()):
            self._settle_all()

    def _drain(self) -> None:
        """:meth:`_prepare`, with nothing left in flight."""
        self._settle_all()
        self._report_earlier()

    def _draft_was_sent(self) -> bool:
        return self._flight.interrupted

    def _end_change(
        self, change: object, error: BaseException | None, level: Level, block: bool
    ) -> PendingRecord | None:
        if error is not None:
            self._note_failed_block(error)
            self._count_attempt(change, error, block)
            return None
        if not self._turn.is_held_by(change):
            raise self._taken_back()
        if level is STRONG and not block:
            raise BufferError
        try:
            pending = self._publish(block)
        except (InvalidState, TooLarge, UnsupportedValue) as refusal:
            self._count_attempt(change, refusal, block)
            raise
        if level is not WEAK and pending is not None:
            pending.awaited = True
            if level is STRONG:  # it keeps the turn, since the log is read back in order
                self._settle(pending, level)
        return pending

    def _publish(self, block: bool) -> PendingRecord | None:
        """Send the draft as one event; None if it is empty."""
        patch = self._seal()
        if patch is not None:
            return self._dispatch("CHANGE", patch, block)
        self._close_draft()
        return None

    def _dispatch(
        self,
        kind: str,
        patch: bytes,
        block: bool,
        now_ms: int | None = None,
        document: Document | None = None,
        checkpoint_id: str | None = None,
    ) -> PendingRecord:
        """Send one event, and take its effect into the session: ``document`` is the state then, or
        else what the draft has made of it.

        An exception that comes before the event is sent leaves the session as it was. Nothing that
        can fail may follow the sending.
        """
        patch = in_one_record(self._context, self._who.agent_id, patch, block)
        if self._blocked is not None:  # by another thread, since the turn began
            raise self._blocked
        sequence = self._sequence + 1
        version = self._version + (kind in VERSIONED)
        now_ms = now_ms or event_time_ms(self._context, block)
        value = self._encoder.record(kind, self._hash, sequence, patch, now_ms)
        chain_hash = record_digest(value)
        flight = self._flight
        caller = self._drafter if self._open else current_caller()
        pending = flight.add(chain_hash, version, checkpoint_id, caller)
        try:
            crash_point("session.before_send")
            headers, report = self._causality.stamp(self._partition, pending)
            if is_marked := self._step_marks.is_due:
                headers = [*(headers or ()), *self._step_marks.headers()]
            self._send(self._partition, self._key, value, report, block, headers)
        except NOT_SENT:
            flight.withdraw()
            raise
        crash_point("session.after_send")
        self._hash, self._sequence, self._version = chain_hash, sequence, version
        if document is None:
            self._close_draft()
        else:
            self._install(document)
        flight.interrupted, flight.sending = False, None
        if is_marked:
            self._step_marks.sent()
        return pending

    def _settle(self, pending: PendingRecord, level: Level) -> None:
        """With the turn: wait until the event counts at ``level``, or raise."""
        pending.awaited = True
        try:
            self._await_report(pending)
            self._conclude(pending, level)
        except BaseException as error:
            self._stop_waiting(pending, error)
            raise
        self._confirmed(pending)

    def _confirm(self, pending: PendingRecord) -> None:
        """:meth:`_settle` after the turn, so that the next changes are sent meanwhile."""
        try:
            if not pending.settled:
                self._await_report(pending)
            if not pending.settled:
                with self._turn():
                    self._conclude(pending, EVENTUAL)
        except BaseException as error:
            self._stop_waiting(pending, error)
            raise
        self._confirmed(pending)

    async def _confirm_async(self, pending: PendingRecord) -> None:
        try:
            await self._context.publisher.wait_async(pending, self._patience_s)
            if not pending.settled:
                async with self._turn():
                    await in_session_thread(self._conclude, pending, EVENTUAL)
        except BaseException as error:
            self._stop_waiting(pending, error)
            raise
        self._confirmed(pending)

    def _await_report(self, pending: PendingRecord) -> None:
        self._context.publisher.wait(pending.wait_is_over, self._patience_s)
        crash_point("session.after_ack")

    def _stop_waiting(self, pending: PendingRecord, error: BaseException) -> None:
        """Unless it was dropped, the record may still arrive: the caller's flush will tell."""
        means_not_sent = isinstance(error, Unavailable | ChangeRejected | Conflict)
        if not isinstance(error, ChangesDropped):
            is_retryable = means_not_sent or isinstance(error, InDoubt)
            self._unreported.abandon(pending, Hazard.REPETITION if is_retryable else Hazard.NONE)
            pending.flight.suspect(pending)
        if means_not_sent:
            raise in_doubt.in_doubt_error(self.agent_id, pending) from error

    def _confirmed(self, pending: PendingRecord) -> None:
        if self._invalidated is not None:
            raise self._invalidated
        if self._unreported.by_caller:
            self._unreported.discard(pending)
        self._causality.saw(self._partition, pending.offset + 1)

    def _conclude(self, pending: PendingRecord, level: Level) -> None:
        """With the turn: raise unless the record counts. Another caller may have found that out."""
        if not (pending.settled or pending.dropped):
            self._check_blocked()
            if pending.has_failed or not pending.wait_is_over():
                raise in_doubt.in_doubt_error(self.agent_id, pending)
            if self._is_deleting and in_doubt.has_deleted(self._context, self._claim, pending):
                return
            # Its report has no offset, the lease lapsed before it (a broker's failover can do
            # that), or the doubt is about another record: the log knows whether this one counts.
            self._settle_all()
        if level is STRONG and pending.flight is self._flight:
            self._check_blocked()
            self._see_admitted(pending)
        if pending.dropped:
            self._deliver(self._unreported.for_change(current_caller(), pending))

    def _settle_all(self) -> None:
        crash_point("session.before_flush")
        self._check_blocked()
        flight = self._flight
        if not flight.interrupted:
            self._abandon()
        self._context.publisher.wait(lambda: flight.reported, self._patience_s)
        self._check_blocked()
        if flight.calm():
            self._causality.saw(self._partition, flight.next_offset)
            crash_point("session.after_flush")
        else:
            self._resolve()

    def _error_of(self, report: OutcomeReport) -> HeadwaterError | None:
        lost = report.settled.dropped or report.settled.dropped_checkpoints
        return (
            in_doubt.dropped_error(self.agent_id, self._version, report.settled) if lost else None
        )

    def _resolve(self) -> None:
        """Claim the agent again, at the next epoch, and read which records stand before that.

        The new claim is what makes the answer final: every reader refuses records of the old epoch
        that arrive behind it. Where an exception ends this early, it can be done again: the
        last statement replaces all that it needs.
        """
        claims = self._context.claims
        self._flight.interrupted = True
        left = self._flight.freeze()
        try:
            claim = in_doubt.claim_again(
                self._context.claimer, self._who, self._claim.epoch, self._tried
            )
            if not claim.admitted:
                raise self._fence(claim.recovered.head)
            applied = in_doubt.count_applied(left, self._tried, claim.recovered.head.hash)
            claims.discard(*(nonce for nonce in self._nonces() if nonce != claim.nonce))
            self._adopt(claim)
            self.recovered = claim.recovered
            self._causality.recovered(self._partition, claim.recovered.next_offset)
            self._install(claim.recovered.agent.document)
            for pending in self._flight.unknown_to_callers():
                was_in_state = pending is not self._flight.sending
                self._unreported.add(pending, Hazard.NONE if was_in_state else Hazard.OVERWRITE)
            in_doubt.settled(left, applied)
            self._tried, self._flight = [], self._new_flight(claim)
        finally:
            if self._invalidated is not None:  # by another thread, which did not know these claims
                claims.discard(*self._nonces())
            elif self._ended:
                self._give_up()
        self._check_blocked()

    def _new_flight(self, claim: Claim) -> InFlightRecords:
        context, start = self._context, claim.recovered.next_offset
        on_rewound = partial(context.recovery.guard.note_rewound, self._partition)
        return InFlightRecords(context.lease, claim.generation, start=start, on_rewound=on_rewound)

    def _fence(self, head: Head) -> Fenced:
        what = "is owned" if head.owned else "was claimed and released"
        taken = f"{what} by process {head.node_id!r} (epoch {head.epoch})"
        self._blocked = Fenced(
            f"agent {self.agent_id!r} {taken}; this session's epoch was {self._claim.epoch}. Open "
            "the agent again to continue; its state shows which unacknowledged changes count"
        )
        self._context.claims.discard(*self._nonces())
        self._end()
        lease = self._context.lease
        self._context.publisher.audit(
            audit_record(
                node_component(lease.node_id),
                "session.fenced",
                agent_component(self.agent_id),
                message=f"the agent {taken}",
                detail={"epoch": self._claim.epoch, "version": self.version},
            )
        )
        return self._blocked

    def _see_admitted(self, pending: PendingRecord) -> None:
        """Read the agent's log through the pending record's offset, and check that its chain passes
        through this very record.
        """
        if pending.offset <= self._admitted_offset:  # a later one extends it
            return
        if self._heads is None:
            known = self._claim.recovered
            place = self._partition, known.next_offset
            self._heads = HeadFollower(self._context, known.head, *place)
        if self._heads.passes(pending, pending.offset):
            self._admitted_offset = pending.offset
        elif self._heads.head.nonce != self._claim.nonce:
            raise self._fence(self._heads.head)
        else:
            self._flight.reopen(pending)
            self._resolve()

    # The protocol of Transaction.

    def _join(self, transaction: object) -> StateView:
        """Open a draft that ``transaction`` publishes, once all that came before is in the log.
        The transaction has the turn until :meth:`_leave`.
        """
        self._check_blocked()
        turn = self._turn
        try:
            if not (turn.is_held_by(transaction) or turn.ask(transaction, current_caller())):
                turn.wait(transaction)
            self._renew_claim()
            self._drain()
            self._transaction = ref(transaction)
            return self._open_draft()
        except BaseException:
            self._leave(transaction)
            raise

    async def _reserve(self, transaction: object) -> None:
        """Before :meth:`_join`: wait for the turn without a thread."""
        turn = self._turn
        try:
            if not (turn.is_held_by(transaction) or turn.ask(transaction, current_caller())):
                await turn.wait_async(transaction)
        except BaseException:
            self._leave(transaction)
            raise

    def _check_joined(self, transaction: object) -> None:
        """Raise if a flush has taken the draft of ``transaction`` back."""
        if not self._turn.is_held_by(transaction):
            raise self._taken_back()

    def _extend(self, patch: bytes) -> tuple[PendingRecord, bytes]:
        """The record for ``patch``, which is noted as in flight."""
        self._prepare_retry()
        now_ms = event_time_ms(self._context)
        value = self._encoder.record("CHANGE", self._hash, self._sequence + 1, patch, now_ms)
        pending = self._flight.add(record_digest(value), self._version + 1, None, current_caller())
        pending.awaited = pending.abandoned = True
        return pending, value

    def _comes_first(self, pending: PendingRecord) -> bool:
        """True: a record that is acknowledged while the lease holds stands before any other claim.
        Raises where that is not certain.
        """
        self.check_ownership()
        return True

    def _prepare_retry(self) -> None:
        """After an abort: the draft can be sent again, as long as the session may send at all."""
        self._check_blocked()

    def _end_transaction(self, pending: PendingRecord, committed: bool) -> None:
        """Take in the outcome of a record, unless that was done, by :meth:`flush` perhaps."""
        if pending in self._flight.queue:
            joined = self._turn.is_held_by(self._transaction() or self)
            with contextlib.nullcontext() if joined else self._turn():
                self._take_outcome(pending, committed)
        OutcomeReport(current_caller(), [pending]).deliver(None)

    def _leave_in_doubt(self, pending: PendingRecord) -> None:
        """The transaction of ``pending`` raises :class:`InDoubt`."""
        self._unreported.add(pending, Hazard.REPETITION)

    def _take_outcome(self, pending: PendingRecord, committed: bool) -> None:
        if self._flight.frozen or pending not in self._flight.queue:  # a new claim settles it
            return
        if committed and self._hash != pending.hash:
            self._sequence += 1
            self._version, self._hash = pending.version, pending.hash
        if committed:
            self._close_draft()
        self._flight.withdraw()

    def _release(self) -> None:
        if self._ended:
            return
        try:
            self._send_outcomes()
            report = self._flush(last=True)
        finally:
            self._finish("RELEASE")
        self._deliver(report)

    def release_soon(self) -> None:
        """Release the agent in the background, if it is not released, without waiting."""
        if not self._ended:
            self._end()

    def _release_claims(self) -> None:
        """Release the agent in the background, if an invalidated session still owns it: without
        its state, which may not be provable.
        """
        self._context.claims.give_up(self.agent_id, self._nonces(), late=bool(self._tried))

    def delete(self, *, erase: bool = False) -> None:
        """Delete the agent, as :meth:`Client.delete` does; the next claim begins a new one.

        Notes:
        - If a step deletes its own agent, no further step runs, whatever the step returns.
        """
        self._in_turn(self._delete, erase)

    def _delete(self, erase: bool = False) -> None:
        self._prepare()
        self._drain()
        self._context.delete(self, as_switch(erase, "erase"))

    def _finish(self, kind: str, patch: bytes = b"", sent: PendingRecord | None = None) -> bool:
        """Write the session's last record, again after a new claim; whether it was written."""
        self._is_deleting = kind == "DELETE"
        was_owner = sent is not None or self._context.lease.holds(self._claim.generation)
        try:
            for _ in in_doubt.attempts_within_lease(self.agent_id, f"its {kind}", self._patience_s):
                if sent is None and self._is_stopped():
                    break
                claim, pending, sent = self._claim, sent, None
                with contextlib.suppress(ChangesDropped):  # the record itself
                    self._settle(pending or self._dispatch(kind, patch, block=True), EVENTUAL)
                if self._claim is claim:
                    self._context.claims.discard(claim.nonce)
                    return True
        except Fenced:
            # All changes count, and the other claim may merely have followed a late RELEASE.
            if self._is_deleting or not was_owner:
                raise
        finally:
            self._end()
        return False

    def _invalidate(self, error: HeadwaterError) -> None:
        """From another thread: nothing that this session does counts as done any more, every call
        raises ``error``, and its process may claim the agent anew at once.

        What was acknowledged before this call stands before that claim in the log. What is still
        in flight may stand there or not: the new claim's recovery says.
        """
        self._invalidated = self._blocked = error
        self._ended = True
        self._inbox.close()
        # After the lines above: a claim that is made meanwhile looks at them once it is taken.
        self._context.claims.discard(*self._nonces())

    def _nonces(self) -> list[bytes]:
        """Those of all claims by which this session may own the agent."""
        return [self._claim.nonce, *(attempt.nonce for attempt in self._tried)]

    def _end(self) -> None:
        """Raise from now on. What the session still owns by then is released in the background."""
        self._ended = True
        if self._blocked is None:
            self._blocked = SessionClosed(f"agent {self.agent_id!r}: this session has ended")
        self._flight.stop()  # what is acknowledged from now on may stand behind the release
        self._give_up()
        self._inbox.close()
        if self._heads is not None and not self._is_in_use():
            with contextlib.suppress(HeadwaterError):
                self._heads.close()
            self._heads = None

    def _give_up(self) -> None:
        owned = [nonce for nonce in self._nonces() if nonce in self._context.claims]
        if owned:
            self._context.claims.give_up(self.agent_id, owned, late=bool(self._tried))


@dataclass(frozen=True, slots=True, kw_only=True)
class Opened:
    """One agent of many: its session, or its error."""

    agent_id: str
    session: Session | None = None
    error: HeadwaterError | None = None
