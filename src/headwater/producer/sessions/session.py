"""An owner's session: it alone may change the agent, until it releases the agent or is fenced.

``Session`` has two bases, because other classes share them. ``WorkingCopy`` holds the state and its
draft. ``AbstractSession`` adds the public calls that also work without a claim.

The path of one ``with agent.change() as state``, whose methods come first in this class::

    AbstractSession.change            makes a Change (change.py)
    Change.__enter__                  takes the mutex
      _begin                          settles any earlier doubt
        WorkingCopy._open_draft       the block then edits the document in place
    Change.__exit__
      _end_change, _publish
        WorkingCopy._seal             checks the draft, and packs it into a patch
        _dispatch                     encodes the record, notes it as in flight, and sends it
          Publisher.send              hands it to librdkafka (publish/publisher.py)
      WorkingCopy._leave              releases the mutex, so that the next change can be sent
      _confirm                        waits for the delivery report (publish/pending.py)
        _conclude, _resolve           only if the report leaves doubt: claims the agent again
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any
from weakref import ref

import msgspec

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
from headwater.log.fold import VERSIONED, FoldedAgent, Head
from headwater.log.records import FOLD_VERSION, NEWEST_FOLD, Encoder
from headwater.producer.effects.ledger import EffectLedger
from headwater.producer.effects.ledger_writer import LedgerWriter, SessionEffects
from headwater.producer.ownership.claim import Claim, Claimant, ClaimAttempt
from headwater.producer.publish import in_doubt
from headwater.producer.publish.head_follower import HeadFollower
from headwater.producer.publish.large_patches import in_one_record
from headwater.producer.publish.markers import Metadata, new_note
from headwater.producer.publish.pending import InFlightRecords, PendingRecord
from headwater.producer.publish.publisher import NOT_SENT
from headwater.producer.publish.unreported import Hazard, OutcomeReport
from headwater.producer.sessions.abstract_session import AbstractSession
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.restored import Restored as Restored
from headwater.recovery import Recovered
from headwater.recovery.history.time_travel import Moment, PastState, travel
from headwater.state.conversations import attach_copies
from headwater.state.drafts.draft import StateView
from headwater.state.model import AgentState, Document, state_hash
from headwater.state.patch import whole_patch
from headwater.state.runtime.entries import restore_runtime
from headwater.state.runtime.ledger import restore_ledger


class Session(AbstractSession):
    """One agent, owned by this process. Made by ``connection.agent(...)``; any number of
    threads and tasks may use it at once.

    A signal or a cancellation may interrupt any method at any point. The session still knows what
    it has sent, because it notes each record first. After an interruption, or while a change is in
    doubt, it reads the log before it sends anything else.
    """

    # Set for each new claim, by `_adopt`.
    _claim: Claim
    _encoder: Encoder
    # The head that the next record extends. It includes the records in flight.
    _hash: bytes
    _sequence: int
    _version: int

    def __init__(self, context: Context, who: Claimant, claim: Claim) -> None:
        self._ended = True  # so that __del__ ignores a session whose construction has failed
        super().__init__(context, who, claim.recovered)
        self._send = context.publisher.send
        self._head_follower: HeadFollower | None = None
        """Reads STRONG changes back. The first such change after each claim creates it."""
        self._invalidated: HeadwaterError | None = None
        """The error of :meth:`_invalidate`. Once it is set, no change is reported as stored."""
        self._admitted_offset = -1
        """The offset of the newest record that was read back and found to be admitted."""
        self._is_deleting = False
        """Whether the session's last record is a DELETE."""
        self._claim_attempts: list[ClaimAttempt] = []
        """The claims sent since ``_claim`` to settle a doubt. Any of them may be in the log."""
        self._transaction: ref[Any] | None = None
        """The transaction that joined last."""
        self._effects: SessionEffects = SessionEffects(who.agent_id)
        self._adopt(claim)
        self._in_flight = self._new_in_flight(claim)
        """The unsettled records of ``_claim``. Each new claim replaces this object."""
        self._ended = False

    def __del__(self) -> None:
        if not self._ended:  # no caller can release it any more
            self._release_in_background()

    @property
    def epoch(self) -> int:
        """The epoch in which this session owns the agent."""
        return self._claim.epoch

    @property
    def version(self) -> int:
        """Version of the state, with the changes that are in flight."""
        return self._version

    # The path of one change, in order.

    def _begin(self, change: object, caller: Caller | None, is_internal: bool) -> StateView:
        """Open the draft of ``change``, which has the mutex."""
        in_flight = self._in_flight
        # Inlined for speed: unless one of these holds, there is nothing to settle or report.
        if self._unreported.by_caller or self._blocked or in_flight.doubt or in_flight.interrupted:
            self._prepare()
        return self._open_internal_draft(caller) if is_internal else self._open_draft(caller)

    def _end_change(
        self, change: object, error: BaseException | None, level: Level, block: bool
    ) -> PendingRecord | None:
        """Send the draft, unless it is empty or its block raised ``error``.

        Without ``block``, this runs on an event loop. It then raises BufferError instead of
        waiting, and is called again on a thread.
        """
        if error is not None:
            self._note_failed_block(error)
            self._count_failed_attempt(change, error, block)
            return None
        if not self._mutex.is_held_by(change):  # a flush or a release has evicted it
            raise self._rolled_back_error()
        if level is STRONG and not block:
            raise BufferError
        try:
            pending = self._publish(block)
        except (InvalidState, TooLarge, UnsupportedValue) as refusal:
            self._count_failed_attempt(change, refusal, block)
            raise
        if level is not WEAK and pending is not None:
            pending.awaited = True
            if level is STRONG:  # it keeps the mutex, since the log is read back in order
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
        record_type: str,
        patch: bytes,
        block: bool,
        now_ms: int | None = None,
        document: Document | None = None,
        checkpoint_id: str | None = None,
        fold: int | None = None,
        size_bytes: int | None = None,
    ) -> PendingRecord:
        """Send one event, and advance the session past it.

        The new state is ``document`` if one is given, and otherwise what the draft has made.
        ``size_bytes`` is an upper bound on that document's size. An exception that comes before the
        event is sent leaves the session as it was. Nothing that can fail may follow the sending.
        """
        patch = in_one_record(self._context, self._who.agent_id, patch, block)
        if self._blocked is not None:  # by another thread, since this caller took the mutex
            raise self._blocked
        sequence = self._sequence + 1
        version = self._version + 1 if record_type in VERSIONED else self._version
        now_ms = now_ms or self._context.event_time_ms(block)
        value = self._encoder.record(record_type, self._hash, sequence, patch, now_ms, fold)
        chain_hash = record_digest(value)
        in_flight = self._in_flight
        caller = self._drafter if self._is_draft_open else current_caller()

        # The record is noted before it is sent, and `in_flight.interrupted` stays set until the
        # session has advanced. After a signal's exception in between, the next call reads the log.
        pending = in_flight.add(chain_hash, version, checkpoint_id, caller)
        try:
            crash_point("session.before_send")
            headers, report = self._causality.stamp(self._partition, pending)
            # A step mark is a header that says when a step began, or how long the last one took.
            has_step_mark = self._step_marks.is_due
            if has_step_mark:
                headers = [*(headers or ()), *self._step_marks.headers()]
            self._send(self._partition, self._key, value, report, block, headers)
        except NOT_SENT:
            in_flight.withdraw()
            raise
        crash_point("session.after_send")
        self._hash, self._sequence, self._version = chain_hash, sequence, version
        if document is None:
            self._close_draft()
        else:
            self._install(document, size_bytes)
        in_flight.interrupted, in_flight.sending = False, None

        if has_step_mark:
            self._step_marks.sent()
        return pending

    def _confirm(self, pending: PendingRecord) -> None:
        """Wait until the event counts, or raise.

        Unlike :meth:`_settle`, this runs without the mutex, so that other changes are sent
        meanwhile. It takes the mutex only if the delivery report leaves doubt.
        """
        try:
            if not pending.settled:
                self._await_report(pending)
            if not pending.settled:
                with self._mutex():
                    self._conclude(pending, EVENTUAL)
        except BaseException as error:
            self._stop_waiting(pending, error)
            raise
        self._note_confirmed(pending)

    async def _confirm_async(self, pending: PendingRecord) -> None:
        try:
            await self._context.publisher.wait_async(pending, self._patience_s)
            if not pending.settled:
                async with self._mutex():
                    await in_session_thread(self._conclude, pending, EVENTUAL)
        except BaseException as error:
            self._stop_waiting(pending, error)
            raise
        self._note_confirmed(pending)

    def _await_report(self, pending: PendingRecord) -> None:
        self._context.publisher.wait(pending.wait_is_over, self._patience_s, pending)
        crash_point("session.after_ack")

    def _note_confirmed(self, pending: PendingRecord) -> None:
        """Note that the caller learns that its record counts, unless the session is invalidated."""
        if self._invalidated is not None:
            raise self._invalidated
        if self._unreported.by_caller:
            self._unreported.discard(pending)
        self._causality.saw(self._partition, pending.offset + 1)

    # Before a call sends anything.

    @property
    def _needs_settling(self) -> bool:
        """Whether :meth:`_begin` would have to read the log, or refuse."""
        return self._cannot_send() or self._unreported.concerns(current_caller())

    def _cannot_send(self) -> bool:
        """Whether the session has ended, or must settle a doubt or an interruption first."""
        in_flight = self._in_flight
        return self._blocked is not None or in_flight.doubt is not None or in_flight.interrupted

    def _draft_was_sent(self) -> bool:
        return self._in_flight.interrupted

    def _prepare(self, *, replaces: bool = False) -> None:
        """After taking the mutex: settle any doubt, and raise what the caller must know first."""
        self._check_blocked()
        if self._needs_settling:
            self._make_ready()
            self._report_earlier(replaces=replaces)
        self._roll_back_draft()

    def _make_ready(self) -> None:
        if self._cannot_send() or self._unreported.undecided(current_caller()):
            self._settle_all()

    def _drain(self) -> None:
        """Like :meth:`_prepare`, but also wait for all records in flight."""
        self._settle_all()
        self._report_earlier()

    def _check_version(self, expected: int) -> None:
        """Raise :class:`Conflict` unless the state, with what is in flight, is at this version."""
        self._prepare()
        if self._version != expected:
            raise self._version_conflict(self._version, expected)

    # Settling: whether the records that were sent count.

    def _settle(self, pending: PendingRecord, level: Level) -> None:
        """With the mutex: wait until the event counts at ``level``, or raise."""
        pending.awaited = True
        try:
            self._await_report(pending)
            self._conclude(pending, level)
        except BaseException as error:
            self._stop_waiting(pending, error)
            raise
        self._note_confirmed(pending)

    def _conclude(self, pending: PendingRecord, level: Level) -> None:
        """With the mutex, after the wait for a delivery report: raise unless the record counts.

        Another caller may have settled the record already.
        """
        if not (pending.settled or pending.dropped):
            self._check_blocked()
            if pending.has_failed or not pending.wait_is_over():
                raise in_doubt.in_doubt_error(self.agent_id, pending)
            if self._is_deleting and in_doubt.has_deleted(self._context, self._claim, pending):
                return
            # Only the log can decide: the report has no offset, or the lease lapsed before it (a
            # broker's failover can cause that), or the doubt is about another record.
            self._settle_all()
        # If a new claim has replaced the flight, its read of the log has decided the record.
        if level is STRONG and pending.flight is self._in_flight:
            self._check_blocked()
            self._verify_admitted(pending)
        # This raises ChangesDropped, which also names any dropped WEAK changes.
        if pending.dropped:
            self._deliver(self._unreported.for_change(current_caller(), pending))

    def _verify_admitted(self, pending: PendingRecord) -> None:
        """For a STRONG change: read the agent's log through the record's offset, and check that
        the chain passes through this very record.
        """
        if pending.offset <= self._admitted_offset:  # a later admitted record extends it
            return
        if self._head_follower is None:
            claimed = self._claim.recovered
            self._head_follower = HeadFollower(
                self._context, claimed.head, self._partition, claimed.next_offset
            )
        if self._head_follower.passes(pending, pending.offset):
            self._admitted_offset = pending.offset
        elif self._head_follower.head.nonce != self._claim.nonce:
            raise self._fence(self._head_follower.head)
        else:  # acknowledged, but not seen in the chain: a new claim decides
            self._in_flight.reopen(pending)
            self._resolve()

    def _stop_waiting(self, pending: PendingRecord, error: BaseException) -> None:
        """Note that ``error`` has ended the wait for a record.

        Unless it was dropped, the record may still arrive, and the caller's flush reports its
        outcome. An error that tells callers that nothing was sent is replaced by ``InDoubt``.
        """
        means_not_sent = isinstance(error, Unavailable | ChangeRejected | Conflict)
        if not isinstance(error, ChangesDropped):
            is_retryable = means_not_sent or isinstance(error, InDoubt)
            self._unreported.abandon(pending, Hazard.REPETITION if is_retryable else Hazard.NONE)
            pending.flight.suspect(pending)
        if means_not_sent:
            raise in_doubt.in_doubt_error(self.agent_id, pending) from error

    def _settle_all(self) -> None:
        """With the mutex: wait for all delivery reports, and resolve any doubt that remains."""
        crash_point("session.before_flush")
        self._check_blocked()
        in_flight = self._in_flight
        if not in_flight.interrupted:  # otherwise the open draft may have been sent
            self._roll_back_draft()
        self._context.publisher.wait(lambda: in_flight.reported, self._patience_s)
        self._check_blocked()
        if in_flight.calm():
            self._causality.saw(self._partition, in_flight.next_offset)
            crash_point("session.after_flush")
        else:
            self._resolve()

    def _resolve(self) -> None:
        """Claim the agent again, at the next epoch, and read which records precede that claim.

        The new claim makes the answer final: every reader refuses records of the old epoch that
        arrive behind it. If an exception interrupts this method, it can be called again, because
        the attempts and the records in flight are replaced last, in one statement.
        """
        claims = self._context.claims
        self._in_flight.interrupted = True
        unsettled = self._in_flight.freeze()
        try:
            claim = in_doubt.claim_again(
                self._context.claimer, self._who, self._claim.epoch, self._claim_attempts
            )
            head = claim.recovered.head
            if not claim.admitted:
                raise self._fence(head)
            applied = in_doubt.count_applied(unsettled, self._claim_attempts, head.hash)
            claims.discard(*(nonce for nonce in self._nonces() if nonce != claim.nonce))
            self._adopt(claim)
            self.recovered = replace(claim.recovered, _is_in_session=True)
            self._causality.recovered(self._partition, claim.recovered.next_offset)
            self._install(claim.recovered.agent.document)
            for pending in self._in_flight.unknown_to_callers():
                was_in_state = pending is not self._in_flight.sending
                self._unreported.add(pending, Hazard.NONE if was_in_state else Hazard.OVERWRITE)
            in_doubt.mark_outcomes(unsettled, applied)
            self._claim_attempts, self._in_flight = [], self._new_in_flight(claim)
        finally:
            if self._invalidated is not None:  # by another thread, which did not know these claims
                claims.discard(*self._nonces())
            elif self._ended:
                self._release_in_background()
        self._check_blocked()

    def _error_of(self, report: OutcomeReport) -> HeadwaterError | None:
        if report.settled.dropped or report.settled.dropped_checkpoints:
            return in_doubt.dropped_error(self.agent_id, self._version, report.settled)
        return None

    # Ownership.

    def check_ownership(self) -> None:
        """Raise unless this session certainly owns the agent at this moment."""
        self._check_blocked()
        if not self._context.lease.holds(self._claim.generation):
            raise Unavailable(f"agent {self.agent_id!r}: this process's lease expired; try again")

    def ensure_ownership(self) -> None:
        """:meth:`check_ownership`, but claim the agent again if the lease has lapsed."""
        self._check_not_fenced()
        self.check_ownership()

    async def _ensure_ownership_async(self) -> None:
        if not self._context.lease.holds(self._claim.generation):
            await self._call_locked_async(self._renew_claim)
        self.check_ownership()

    def _check_not_fenced(self) -> None:
        """Raise if another process claimed the agent before this call.

        A valid lease shows that none did. So does a new claim, even if the lease lapses again
        meanwhile.
        """
        if not self._context.lease.holds(self._claim.generation):
            self._call_locked(self._renew_claim)
        self._check_blocked()

    def _renew_claim(self) -> None:
        """With the mutex: settle all records, and claim the agent again if the lease has lapsed."""
        self._settle_all()
        for _ in range(in_doubt.CLAIMS_IN_A_ROW):
            if not self._context.lease.holds(self._claim.generation):
                self._resolve()

    def _adopt(self, claim: Claim) -> None:
        """Continue from an admitted claim."""
        head = claim.recovered.head
        self._claim = claim
        # The new claim may have dropped changes that wrote to the ledger of effects.
        self._effects.attempt.doubt_written()
        self._hash, self._sequence, self._version = head.hash, head.sequence, head.version
        self._encoder = self._context.claimer.encoder(self._who, claim.epoch, claim.nonce)
        if self._head_follower is not None:
            self._head_follower.close()
            self._head_follower = None

    def _new_in_flight(self, claim: Claim) -> InFlightRecords:
        return InFlightRecords(
            self._context.lease,
            claim.generation,
            start=claim.recovered.next_offset,
            on_rewound=partial(self._context.recovery.guard.note_rewound, self._partition),
        )

    def _nonces(self) -> list[bytes]:
        """The nonces of all claims by which this session may own the agent."""
        return [self._claim.nonce, *(attempt.nonce for attempt in self._claim_attempts)]

    def _fence(self, head: Head) -> Fenced:
        """End the session, because ``head`` shows another owner's claim. Returns the error."""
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

    # Effects.

    @property
    def effect(self) -> EffectLedger:
        """``with agent.effect("send_invoice", key=...) as effect``: a call that is made once."""
        self._check_loop()
        return EffectLedger(self._ledger_writer(), self._types)

    def _ledger_writer(self) -> LedgerWriter:
        return LedgerWriter(self, self._effects, self._context.outcomes, self._context.config)

    def _send_outcomes(self) -> None:
        """With the mutex: send the outcomes of effects that the log lacks and the process knows,
        and the ledger's missing notes: what the next attempt at this step needs to know.
        """
        has_outcomes = self._context.outcomes.of_agent(self.agent_id)
        if not has_outcomes and not self._ledger_writer().lacks_notes():
            return
        self._settle_all()
        writer = self._ledger_writer()
        try:
            sent = writer.draft(self._open_draft())
            writer.note_sent(sent, self._publish(block=True))
        finally:
            if not self._draft_was_sent():
                self._roll_back_draft()

    async def _send_outcomes_async(self) -> None:
        await self._call_locked_async(self._send_outcomes)

    def _pauses_before_release(self) -> Iterator[float]:
        return self._effects.pauses_before_release()

    # Whole states, checkpoints and restores.

    def _replace(self, state: AgentState, level: Level) -> None:
        self._prepare(replaces=True)
        document, patch = self._diff_to(state)
        if patch is not None:
            pending = self._dispatch("CHANGE", patch, block=True, document=document)
            if level is not WEAK:
                self._settle(pending, level)

    def _send_checkpoint(
        self, type_: str, label: str, metadata: Metadata | None, self_contained: bool = False
    ) -> tuple[Checkpoint, PendingRecord]:
        """With the mutex: send the event of :meth:`checkpoint`, and do not wait for it."""
        self._prepare()
        digest = state_hash(self.agent_id, self._document)
        now_ms = self._context.event_time_ms()
        note = new_note(type_, label, metadata, self._version, digest, self_contained)
        pending = self._dispatch(
            "CHECKPOINT", encode_note(note), block=True, now_ms=now_ms, checkpoint_id=note.id
        )
        return self._checkpoint_at(note, self._version, self._sequence, self._hash, now_ms), pending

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
        return self._call_locked(self._restore, moment, reason)

    def _restore(self, moment: Moment, reason: str) -> Restored:
        self._drain()
        past = travel(self._context.recovery, self.agent_id, moment)
        return self._restore_to_locked(past, reason)

    def _restore_to(self, past: PastState, *, reason: str = "") -> Restored:
        """:meth:`restore` to a moment that was looked up already."""
        return self._call_locked(self._restore_to_locked, past, reason)

    def _restore_to_locked(self, past: PastState, reason: str) -> Restored:
        self._prepare()
        past.check_usable()
        assert self._context.restore is not None
        version_before = self._version
        try:
            return self._context.restore(self, past.recovered, reason)
        except InDoubt as error:
            if self._version != version_before or self._unreported.undecided(current_caller()):
                raise
            # The doubt is about a write to the inbox, which precedes the RESTORE.
            raise Unavailable(
                f"agent {self.agent_id!r} was not restored, because the brokers did not answer; "
                "try again"
            ) from error

    def _put(self, document: Document, *, attached: Mapping[str, bool] | None = None) -> int:
        """Replace the whole state by ``document``, except for the ledger of effects.

        This writes one RESTORE, which depends on no earlier record, and returns the size of its
        patch in bytes. The agent's runtime entries stay too, except for those that a restore
        rewinds. The agents in ``attached`` are attached as by ``state.attach(id, keep=value)``.
        """
        put = partial(self._put_locked, document, attached=attached)
        size_bytes: int = self._call_locked(self._replacing, put)
        return size_bytes

    def _put_repaired(self, document: Document) -> int:
        """:meth:`_put` for a session without a verified state: the document keeps its own runtime
        entries.
        """
        return self._call_locked(partial(self._put_locked, document, repaired=True))

    def _put_locked(
        self, document: Document, repaired: bool = False, attached: Mapping[str, bool] | None = None
    ) -> int:
        self._prepare()
        restore_ledger(document, self._document)
        if not repaired:
            self._take_runtime(document, restore_runtime)
        attach_copies(document, attached or {})
        return self._write_restore(document)

    def _write_restore(self, document: Document, difference: bytes | None = None) -> int:
        """With the mutex: write ``document`` as a RESTORE, and return the size of its patch.

        That has the whole state, unless ``difference`` leads there from the session's document.
        """
        if difference is None:
            patch, fold, kept_bytes = whole_patch(document), FOLD_VERSION, 0
        else:
            patch, fold, kept_bytes = difference, NEWEST_FOLD, self._size_bytes
        pending = self._dispatch(
            "RESTORE",
            patch,
            block=True,
            document=document,
            fold=fold,
            size_bytes=kept_bytes + len(patch),
        )
        self._settle(pending, EVENTUAL)
        self._effects.restart()  # the program repeats these steps, as after a restart
        return len(patch)

    def _as_recovered(self) -> Recovered:
        """The agent after the session's last record, which must be settled. It shares the document.

        The head admits the records that follow. Its other fields are right only after one of them.
        """
        claimed = self._claim.recovered
        head = msgspec.structs.replace(
            claimed.head, sequence=self._sequence, version=self._version, hash=self._hash
        )
        agent = FoldedAgent(head, self._document)
        return dataclasses.replace(claimed, agent=agent, next_offset=self._in_flight.next_offset)

    # What a Transaction calls on its members.

    async def _reserve(self, transaction: object) -> None:
        """Before :meth:`_join`: wait for the mutex on the event loop."""
        mutex = self._mutex
        try:
            if not (mutex.is_held_by(transaction) or mutex.ask(transaction, current_caller())):
                await mutex.wait_async(transaction)
        except BaseException:
            self._leave(transaction)
            raise

    def _join(self, transaction: object) -> StateView:
        """Open a draft that ``transaction`` publishes, once all earlier records are in the log.

        The transaction holds the mutex until :meth:`_leave`.
        """
        self._check_loop()
        self._check_blocked()
        mutex = self._mutex
        try:
            if not (mutex.is_held_by(transaction) or mutex.ask(transaction, current_caller())):
                mutex.wait(transaction)
            self._renew_claim()
            self._drain()
            self._transaction = ref(transaction)
            return self._open_draft()
        except BaseException:
            self._leave(transaction)
            raise

    def _check_joined(self, transaction: object) -> None:
        """Raise if a flush has rolled back the draft of ``transaction``."""
        if not self._mutex.is_held_by(transaction):
            raise self._rolled_back_error()

    def _extend(self, patch: bytes) -> tuple[PendingRecord, bytes]:
        """Encode the record for ``patch``, and note it as in flight. The transaction sends the
        returned bytes, and passes the pending record to :meth:`_end_transaction`.
        """
        self._prepare_retry()
        now_ms = self._context.event_time_ms()
        value = self._encoder.record("CHANGE", self._hash, self._sequence + 1, patch, now_ms)
        pending = self._in_flight.add(
            record_digest(value), self._version + 1, caller=current_caller()
        )
        # It is no WEAK change, but no caller waits for it in this session either. So any flush may
        # report it, if a new claim settles it before the transaction does.
        pending.awaited = pending.abandoned = True
        return pending, value

    def _comes_first(self, pending: PendingRecord) -> bool:
        """Whether no rival's record precedes ``pending``. Always True, or else this raises.

        A record that is acknowledged while the lease holds precedes any other claim.
        """
        self.check_ownership()
        return True

    def _prepare_retry(self) -> None:
        """After an abort: the draft can be sent again, as long as the session may send at all."""
        self._check_blocked()

    def _end_transaction(self, pending: PendingRecord, committed: bool) -> None:
        """Apply the outcome of a transaction's record, unless a flush, say, has settled it."""
        if pending in self._in_flight.queue:
            with contextlib.nullcontext() if self._is_held_by_transaction() else self._mutex():
                self._take_outcome(pending, committed)
        # The caller learns the outcome from the transaction, so no flush has to report it.
        OutcomeReport(current_caller(), [pending]).deliver(None)

    def _is_held_by_transaction(self) -> bool:
        """Whether the transaction that joined last still has the mutex."""
        transaction = None if self._transaction is None else self._transaction()
        return transaction is not None and self._mutex.is_held_by(transaction)

    def _take_outcome(self, pending: PendingRecord, committed: bool) -> None:
        """With the mutex: advance past a committed record, or forget an aborted one."""
        if self._in_flight.frozen or pending not in self._in_flight.queue:
            return  # a new claim settles it
        if committed:
            if self._hash != pending.hash:  # unless an interrupted call has advanced it already
                self._sequence += 1
                self._version, self._hash = pending.version, pending.hash
            self._close_draft()
        self._in_flight.withdraw()

    def _leave_in_doubt(self, pending: PendingRecord) -> None:
        """Note that the transaction of ``pending`` raises :class:`InDoubt`."""
        self._unreported.add(pending, Hazard.REPETITION)

    # The end of the session.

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

    def delete(self, *, erase: bool = False) -> None:
        """Delete the agent, as :meth:`Client.delete` does; the next claim begins a new one.

        Notes:
        - If a step deletes its own agent, no further step runs, whatever the step returns.
        """
        self._call_locked(self._delete, erase)

    def _delete(self, erase: bool = False) -> None:
        self._prepare()
        self._drain()
        self._context.delete(self, as_switch(erase, "erase"))

    def _finish(
        self, record_type: str, patch: bytes = b"", sent: PendingRecord | None = None
    ) -> bool:
        """Write the session's last record, a RELEASE or a DELETE, and end the session.

        ``sent`` is that record if the caller has sent it already. Returns whether it was written.
        """
        self._is_deleting = record_type == "DELETE"
        was_owner = sent is not None or self._context.lease.holds(self._claim.generation)
        what = f"its {record_type}"
        try:
            for _ in in_doubt.attempts_within_lease(self.agent_id, what, self._patience_s):
                if sent is None and self._cannot_send():
                    break  # `_end` then releases the agent in the background
                claim = self._claim
                pending, sent = sent, None  # a further attempt sends a new record
                with contextlib.suppress(ChangesDropped):  # about this very record
                    if pending is None:
                        pending = self._dispatch(record_type, patch, block=True)
                    self._settle(pending, EVENTUAL)
                # If settling took a new claim, the session owns the agent again, and must repeat.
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

    def _end(self) -> None:
        """Make every later call raise, and release the agent in the background if it is owned."""
        self._ended = True
        if self._blocked is None:
            self._blocked = SessionClosed(f"agent {self.agent_id!r}: this session has ended")
        self._in_flight.stop()  # what is acknowledged from now on may stand behind the release
        self._release_in_background()
        self._inbox.close()
        if self._head_follower is not None and not self._is_held_by_another_caller():
            with contextlib.suppress(HeadwaterError):
                self._head_follower.close()
            self._head_follower = None

    def _release_in_background(self) -> None:
        owned = [nonce for nonce in self._nonces() if nonce in self._context.claims]
        if owned:
            # `late`: a claim that was sent to settle a doubt may not have reached the log yet.
            self._context.claims.give_up(self.agent_id, owned, late=bool(self._claim_attempts))

    def _invalidate(self, error: HeadwaterError) -> None:
        """End the session from another thread. Its process may claim the agent anew at once.

        Every call then raises ``error``, and no change is reported as stored any more. What was
        acknowledged before this call precedes the new claim in the log. What is still in flight may
        precede it or not: the new claim's recovery decides.
        """
        self._invalidated = self._blocked = error
        self._ended = True
        self._inbox.close()
        # This comes last. If `_resolve` makes a claim meanwhile, it then sees `_invalidated`, and
        # discards that claim itself.
        self._context.claims.discard(*self._nonces())

    def _release_claims(self) -> None:
        """Release the agent in the background, if an invalidated session still owns it.

        This does not need the agent's state, which may be impossible to verify.
        """
        self._context.claims.give_up(self.agent_id, self._nonces(), late=bool(self._claim_attempts))


@dataclass(frozen=True, slots=True, kw_only=True)
class Opened:
    """One agent of many: its session, or its error."""

    agent_id: str
    session: Session | None = None
    error: HeadwaterError | None = None
