"""The public calls that ``Session`` (with a claim) and ``UnclaimedSession`` (without) share.

The two differ in how they send a record and learn whether it counts: those are the abstract methods
at the end. :mod:`headwater.producer.sessions.session` has a map of the path of one change.

A call that writes takes the session's mutex, and leaves the work to a private method of the same
name. A task can therefore wait for the mutex on its event loop, and only then take a thread.
"""

from __future__ import annotations

import asyncio
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import islice
from typing import Any, TypeVar

from headwater.concurrency.threads import Caller, current_caller, in_session_thread, pause
from headwater.config.convert import DurationLike, LevelLike, as_count, as_duration
from headwater.config.levels import EVENTUAL, WEAK, Level
from headwater.diagnostics.crash_points import crash_point
from headwater.diagnostics.tracing import is_tracing, span
from headwater.errors import (
    ChangeRejected,
    ChangesDropped,
    Conflict,
    HeadwaterError,
    InDoubt,
    RetryableError,
    UnsupportedValue,
)
from headwater.kafka.topics.data_format import data_format
from headwater.log.checkpoints import Checkpoint
from headwater.log.messages.inboxes import InboxRequest
from headwater.log.messages.limits import Allowance, QueueAddress
from headwater.producer.limits.retry_after import retry_after_s
from headwater.producer.limits.tickets import Ticket
from headwater.producer.ownership.claim import Claimant
from headwater.producer.publish.markers import Metadata
from headwater.producer.publish.pending import PendingRecord, Settled
from headwater.producer.publish.unreported import Hazard, OutcomeReport, UnreportedOutcomes
from headwater.producer.sessions.change import Change, TracedChange
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.working_copy import WorkingCopy
from headwater.producer.steps.loop_hooks import current_loop
from headwater.recovery import Recovered
from headwater.state.diff import diff
from headwater.state.drafts.draft import StateView
from headwater.state.drafts.dropped_fields import check_replacement
from headwater.state.migration_version import STATE_VERSION
from headwater.state.model import FIELDS, AgentState, Document, document_of
from headwater.state.patch import encode_patch
from headwater.state.runtime.asked_questions import inherit_asked
from headwater.state.runtime.entries import keep_runtime, runtime_of
from headwater.state.runtime.inbox import WakeRequest, as_topics, has_set_aside, note_failure
from headwater.state.runtime.kept_calls import keep_calls
from headwater.state.runtime.ledger import LedgerEntries, keep_ledger
from headwater.state.runtime.replies import SHIFT
from headwater.state.runtime.spawns import Spawn, cross_off, spawns_of, unchanged
from headwater.state.values.codec import pack
from headwater.state.values.conversion import Types
from headwater.state.values.unknown_fields import OUTDATED_CLASSES, Origins

log = logging.getLogger("headwater.session")

T = TypeVar("T")


class AbstractSession(WorkingCopy, ABC):
    """The base of both sessions. Any number of threads and tasks may call a session at once."""

    def __init__(self, context: Context, who: Claimant, recovered: Recovered) -> None:
        super().__init__(context, who, recovered)
        self._key = who.agent_id.encode()
        """The Kafka key of the agent's records."""
        self._unreported = UnreportedOutcomes()

    # Changes by a draft.

    def change(
        self,
        *,
        level: LevelLike | None = None,
        expected_version: int | str | None = None,
    ) -> Change:
        """A block whose draft becomes one event. Blocks of all threads and tasks run one by one.

        It returns once the change is acknowledged; at :data:`STRONG`, once it was seen to be
        admitted; at :data:`WEAK` at once, and :meth:`flush` settles what is in flight. Without a
        ``level`` that of the configuration applies. Raises :class:`Fenced` once the agent belongs
        to another process, :class:`InDoubt` if this change was sent and its outcome is unknown,
        :class:`Conflict` if the state is not at ``expected_version``, and :class:`InvalidState` for
        a state without a status or with a step beyond ``max_steps``: the session then has the state
        from before the block.

        Without a claim it raises :class:`Conflict`, with the newer state, if another change came
        first, even if the block changes nothing or raises; and :class:`AgentOwned` if the agent has
        an owner.
        """
        if isinstance(expected_version, str):
            expected_version = as_count(expected_version, "expected_version")
        if (loop := current_loop.get() or self._loop) is not None:  # `_check_loop`, for speed
            loop.check(self)
        return self._new_change(level, expected_version)

    def _check_loop(self) -> None:
        """Raise `LoopInterrupted` if the caller belongs to a loop that has to end."""
        if (loop := current_loop.get() or self._loop) is not None:
            loop.check(self)

    def _new_change(self, level: LevelLike | None, expected_version: int | None) -> Change:
        if is_tracing():
            return TracedChange(self, self._level_of(level), expected_version, self.agent_id)
        return Change(self, self._level_of(level), expected_version)

    def _internal_change(
        self, *, level: Level | None = None, expected_version: int | None = None
    ) -> Change:
        """:meth:`change` for Headwater's own writes; see `Recorder.is_internal`."""
        change = self._new_change(level, expected_version)
        change._is_internal = True
        return change

    def _open_internal_draft(self, caller: Caller | None = None) -> StateView:
        """With the mutex: open the draft of one of Headwater's own writes."""
        state = self._open_draft(caller)
        state._recorder.is_internal = True
        return state

    # The mutex, for all other calls.

    def _call_locked(self, call: Callable[..., T], *args: Any) -> T:
        """Make a call with the mutex, unless the session has ended."""
        self._check_blocked()
        with self._mutex():
            return call(*args)

    async def _call_locked_async(self, call: Callable[..., T], *args: Any) -> T:
        """Wait for the mutex on the event loop, and then make the call on a thread."""
        self._check_blocked()
        async with self._mutex():
            return await self._on_thread(call, *args)

    async def _on_thread(self, call: Callable[..., T], *args: Any) -> T:
        """With the mutex: make a call that may report losses, without blocking the event loop."""
        with self._unreported.kept_if_cancelled():
            return await in_session_thread(call, *args)

    def _is_held_by_another_caller(self) -> bool:
        """Whether another caller has the mutex. It may be reading the log, so its reader must not
        be closed.
        """
        holder = self._mutex.first()
        return holder is not None and holder.caller is not current_caller()

    # Changes by a whole state.

    def replace(self, state: AgentState, *, level: LevelLike | None = None) -> None:
        """Make the state equal to ``state`` in one change: for callers who have whole states."""
        self._check_loop()
        level, version = self._level_of(level), self.version
        with span("change", agent_id=self.agent_id):
            self._call_locked(self._replacing, self._replace, state, level)
        if (loop := self._loop) is not None:
            loop.after_change(level, is_empty=self.version == version)

    async def _replace_async(self, state: AgentState, *, level: LevelLike | None = None) -> None:
        """:meth:`replace` without blocking the event loop."""
        self._check_loop()
        level, version = self._level_of(level), self.version
        with span("change", agent_id=self.agent_id):
            await self._call_locked_async(self._replacing, self._replace, state, level)
        if (loop := self._loop) is not None:
            await loop.after_change_async(level, is_empty=self.version == version)

    def _replacing(self, write: Callable[..., T], *args: Any) -> T:
        """With the mutex: call ``write``, which replaces the whole state. If that shifts the ids of
        messages, store the new shift in the inbox, where senders read it.

        The *shift* is added to the stored ids that a program sees. It rises if the new state is
        from another agent or life, so that the ids in that state match no message of this one.
        """
        old_shift = runtime_of(self._document).get(SHIFT)
        result = write(*args)
        try:
            shift = runtime_of(self._document).get(SHIFT)
            if shift and shift != old_shift:
                self._context.inboxes.request(self.agent_id, InboxRequest.to_continue(shift, {}))
        except HeadwaterError as error:  # not raised, because the state is written
            log.warning("agent %s: its inbox lacks its new ids: %s", self.agent_id, error)
        return result

    def _diff_to(self, state: AgentState) -> tuple[Document, bytes | None]:
        """The document that this session would store for ``state``, and the patch that leads to
        it. The patch is None if nothing differs.

        This does for a whole state what :meth:`_seal` does for a draft.
        """
        document = document_of(state, self._types)
        document["session_id"] = self.session_id
        document["request_id"] = self._who.request_id
        self._stamp_version(document["metadata"])
        # Edits of objects within `state` are stored now, and so must not be reported as lost.
        self._watch.accept([getattr(state, name) for name in FIELDS])
        self._check_unknown_fields(state, document)
        keep_ledger(document, self._document)
        self._note_calls_followed(document["tool_contexts"])
        if document["step"] < self._document["step"]:  # the effects of repeated steps are new ones
            LedgerEntries(document["tool_contexts"]).begin_round()
        self._take_runtime(document, keep_runtime, is_foreign=state.agent_id != self.agent_id)
        self._check_rules(document)
        ops = diff(self._document, document, data_format=data_format(self._context.config))
        if not ops:
            return document, None
        self._check_size(document, len(pack(document)))
        return document, encode_patch(ops)

    def _take_runtime(
        self,
        document: Document,
        keep: Callable[[Document, Document], None],
        is_foreign: bool = False,
    ) -> None:
        """Carry this agent's runtime entries over to the new state ``document``.

        ``keep`` copies the entries. ``is_foreign`` says that the new state is another agent's.
        """
        given = runtime_of(document)
        keep(document, self._document)
        keep_calls(document, given, self._now_ms(), is_foreign=is_foreign)
        inherit_asked(document, given)

    def _check_unknown_fields(self, state: AgentState, document: Document) -> None:
        """Refuse a new state that may drop unknown fields: stored fields of an object that its
        class in this process does not declare. Only a migration may drop them.
        """
        new_version = document["metadata"].get(STATE_VERSION, 1)
        old_version = self._document["metadata"].get(STATE_VERSION, 1)
        is_migration = new_version != old_version
        if not OUTDATED_CLASSES or is_migration:  # without an outdated class, no field is unknown
            return
        origins: Origins = {}
        with suppress(UnsupportedValue):  # a subclass of the state may convert its own values
            Types.any().store({name: getattr(state, name) for name in FIELDS}, (), origins)
        check_replacement(self._document, document, origins, self._types)

    # Checkpoints.

    def checkpoint(
        self,
        type: str = "manual",  # noqa: A002 - the name that the log has for it
        label: str = "",
        metadata: Metadata | None = None,
        *,
        level: LevelLike | None = None,
        self_contained: bool = False,
    ) -> Checkpoint:
        """Make a checkpoint of all changes so far, by writing one small event.

        ``type`` is "manual", "milestone" (kept longest), "emergency" or "automatic". Changes that
        are in flight are waited for together with it. ``self_contained``: the retention job
        stores its whole state at the next pass, not after an hour. ``level`` and errors as in
        :meth:`change`; :class:`TooLarge` for more than 64 KiB of label and metadata.
        """
        return self._call_locked(
            self._checkpoint, self._level_of(level), type, label, metadata, self_contained
        )

    def _checkpoint(
        self, level: Level, type_: str, label: str, metadata: Metadata | None, self_contained: bool
    ) -> Checkpoint:
        checkpoint, pending = self._send_checkpoint(type_, label, metadata, self_contained)
        if level is not WEAK:
            self._settle(pending, level)
        return checkpoint

    # Outcomes of earlier changes; unreported.py says which caller gets which.

    def flush(self) -> Settled:
        """Wait for everything in flight. Where something failed, or an exception interrupted the
        session, the log is read to learn which changes count: returns if they all do, raises
        :class:`ChangesDropped` (without a claim, :class:`Conflict`) if some do not, and
        :class:`Unavailable` while the brokers do not answer. The state is then as the log has it.

        After :class:`InDoubt` it answers for the caller's own change alone. A draft that this
        caller left open is taken back.
        """
        self._mutex.evict(current_caller())
        return self._deliver_flush(self._call_locked(self._flush))

    async def _flush_async(self) -> Settled:
        """:meth:`flush` without blocking the event loop."""
        self._mutex.evict(current_caller())
        return self._deliver_flush(await self._call_locked_async(self._flush))

    def _flush(self, *, last: bool = False) -> OutcomeReport:
        """With the mutex: settle all records. ``last`` is for the flush of a release."""
        self._settle_all()
        return self._unreported.for_flush(current_caller(), last=last)

    def _deliver_flush(self, report: OutcomeReport) -> Settled:
        """Return or raise the outcome of a flush, in the thread or task that called it."""
        is_unsent = self._unreported.take_unsent(current_caller())
        settled = self._deliver(report)
        if is_unsent:
            raise ChangesDropped(
                f"agent {self.agent_id!r}: the last change is not in the log, because another call "
                "raised InDoubt inside its block; settle that call, and make the change again",
                (),
            )
        return settled

    def _deliver(self, report: OutcomeReport) -> Settled:
        """Return the outcomes in ``report``, or raise if one of its records does not count."""
        return report.deliver(self._error_of(report))

    def _report_earlier(self, *, replaces: bool = False) -> None:
        """With the mutex: raise what the caller must know about earlier changes.

        Call this once all doubt is settled, and before the caller's new call does anything.
        ``replaces`` says that the new call writes a whole state.
        """
        caller = current_caller()
        unreported = self._unreported
        may_repeat = unreported.at_risk(caller, Hazard.REPETITION)
        may_overwrite = unreported.at_risk(caller, Hazard.OVERWRITE) if replaces else []
        report = unreported.for_change(caller, *unreported.undecided(caller), *may_overwrite)
        error = self._error_of(report)
        if error is not None:
            error.args = (f"{error}. That concerns an earlier call, and this one did nothing",)
        elif may_repeat:
            error = ChangeRejected(
                f"agent {self.agent_id!r}: the earlier change that raised InDoubt is in the log. "
                "This call did nothing, since it might repeat that change; if it does not, make it "
                "again. After InDoubt, call flush() until it tells the outcome"
            )
        elif may_overwrite:
            error = Conflict(
                f"agent {self.agent_id!r}: an interrupted change is in the log, and replace() did "
                "nothing, since the given state may lack it; copy the state and replace it again",
                self.copy(),
            )
        report.deliver(error)
        unreported.forget(caller)

    def _note_failed_block(self, error: BaseException) -> None:
        """Note a block that ended with the ``InDoubt`` of a call inside it. The block's own change
        was never sent, so the caller's next flush must not report it as stored.
        """
        if isinstance(error, InDoubt):
            self._unreported.note_unsent(current_caller())

    def _allow_repetition(self) -> None:
        """Call after one of Headwater's own writes has failed. The caller's next change cannot be a
        repetition of that write, and so need not be refused.
        """
        self._unreported.allow_repetition(current_caller())

    # Messages.

    def refresh(self) -> bool:
        """Read what others have written since this session last read the log, and return whether
        there was anything. An owner's state is always the newest. Afterwards, ``state.inbox`` has
        every message that was acknowledged before this call.
        """
        if self._inbox.is_used:
            self._sync_inbox()
        return self._call_locked(self._refresh)

    def _refresh(self) -> bool:
        """With the mutex: read the log. An owner need not, since it is the only writer."""
        return False

    def wait_for_message(self, *topics: str, timeout: DurationLike | None = None) -> bool:
        """Wait until the agent has an unread message of these topics (none: of any), and take
        nothing. False after ``timeout``, once the brokers have confirmed that there is none.
        """
        wait = self._inbox.wait if (loop := self._loop) is None else loop.wait_for_message
        return wait(*self._message_wait(topics, timeout))

    def _message_wait(
        self, topics: Collection[str], timeout: DurationLike | None
    ) -> tuple[Callable[[], bool], float]:
        """The condition and the timeout in seconds of :meth:`wait_for_message`."""
        self._check_loop()
        timeout_s = math.inf if timeout is None else as_duration(timeout, "timeout").total_seconds()
        return partial(self._has_message, as_topics(topics)), timeout_s

    def _has_message(self, topics: Collection[str]) -> bool:
        self._check_blocked()
        return bool(self._unread_ids(topics))

    def _unread_ids(self, topics: Collection[str]) -> list[tuple[int, int]]:
        """The stored id and the failed attempts of each message that can be taken. Empty
        ``topics`` mean any.

        This does not wait for the brokers. When more has been read, the listeners of
        :meth:`_on_message` are called.
        """
        # An inbox is void while its agent is deleted: what is left in it is not for a successor.
        stored = () if self._inbox.is_void else self._inbox.feed.arrived()
        if stored is None:  # the inbox has a terminal error, which `messages` raises
            stored = self._inbox.messages()
        cursor = self._reader.inbox._cursor()
        unread = cursor.select(stored, topics)
        return [(message.id, cursor.attempts.get(message.id, 0)) for message in unread]

    def _wake_request(self) -> WakeRequest:
        """The newest request to run a step before the agent's wait is over, among those that have
        arrived. This does not wait for the brokers.
        """
        return self._inbox.feed.wake_request()

    def _on_message(self, notify: Callable[[], None]) -> Callable[[], object]:
        """See :meth:`SessionInbox.listen`."""
        return self._inbox.listen(notify)

    def _sync_inbox(self) -> None:
        """Wait for every message that was acknowledged before this call."""
        self._check_blocked()
        self._inbox.feed.sync()

    def _count_failed_attempt(self, change: object, error: BaseException, block: bool) -> None:
        """If a change failed after it took messages, publish only their failed attempt.

        A message with too many failed attempts is *set aside*: it is not delivered again until an
        operator asks for that. Without ``block``, raises BufferError instead of publishing.
        """
        taken = self._recorder.taken
        if not taken or not self._may_be_caused_by_message(error):
            return
        if self.ended or not self._mutex.is_held_by(change) or self._draft_was_sent():
            return
        if not block:
            raise BufferError
        try:
            self._open_internal_draft()  # also rolls the failed draft back
            set_aside = note_failure(self._recorder, taken, self._inbox.max_attempts)
            if (pending := self._publish(block=True)) is not None:
                self._settle(pending, EVENTUAL)
        except HeadwaterError as failure:
            self._allow_repetition()
            log.warning("agent %s: a message's attempt was not counted: %s", self.agent_id, failure)
            return
        shift = runtime_of(self._document).get(SHIFT, 0)
        for message_id in set_aside:
            log.error(
                "agent %s: message %d is set aside after %s; `headwater redeliver` delivers it",
                self.agent_id, message_id + shift, type(error).__name__,
            )  # fmt: skip
        if set_aside:
            self._update_set_aside_mark()

    def _may_be_caused_by_message(self, error: BaseException) -> bool:
        """Whether ``error`` counts as a failed attempt of the messages that the block took.

        False for cancellations, Headwater's retryable errors and errors with a retry time.
        """
        if not isinstance(error, Exception) or isinstance(error, RetryableError):
            return False
        return retry_after_s(error, self._now_ms()) is None

    # The work that follows a change.

    def _follow_up(self) -> None:
        """After a change, without the mutex: update the set-aside mark, and start new children.

        A failure is only logged, since the caller's change counts. The compactor does the rest.
        """
        try:
            if self._has_set_aside_mark:
                self._call_locked(self._update_set_aside_mark)
            self._start_children()
        except HeadwaterError as error:
            self._allow_repetition()
            log.warning("agent %s: its children may not be started yet: %s", self.agent_id, error)

    def _update_set_aside_mark(self) -> None:
        """With the mutex: record in the directory whether a message is set aside."""
        self._has_set_aside_mark = has_set_aside(self._document)
        try:
            self._context.lives.mark_set_aside(self.agent_id, self._document)
        except HeadwaterError as error:
            self._has_set_aside_mark = True  # unknown: a later change removes the mark
            log.warning("agent %s: its alert MessageSetAside is outdated: %s", self.agent_id, error)

    def _start_children(self) -> None:
        """Start the children of the changes that count.

        The state's *outbox* lists the children that are spawned, and may not be started yet. Each
        started batch is removed from it, so that the next owner continues after that batch.
        """
        version, outbox = self._call_locked(self._settled_outbox)
        lives = self._context.lives
        remaining = iter(outbox.items())
        while batch := dict(islice(remaining, self._context.batcher.size)):
            with self._outside_deadline():
                self._check_blocked()
                crash_point("spawn.before_start")
                lives.start_children(self.agent_id, version, batch)
                crash_point("spawn.after_start")
                self._call_locked(self._remove_from_outbox, batch)

    def _settled_outbox(self) -> tuple[int, dict[str, Spawn]]:
        """With the mutex: the version and the children to be started, once nothing is in flight."""
        self._settle_all()
        return self.version, spawns_of(self._document)

    def _outside_deadline(self) -> AbstractContextManager[object]:
        """A block whose time does not count towards the step's deadline.

        A node pauses the deadline while a step waits for a permit. This block poses as such a
        wait, with a ticket that is in no queue.
        """
        ticket = Ticket(QueueAddress("", ""), Allowance(), lambda: None, self, is_ended=True)
        return self._context.permits.waiting(ticket)

    def _remove_from_outbox(self, spawns: Mapping[str, Spawn]) -> None:
        """With the mutex: publish that these children are started.

        This avoids :meth:`change`. Its end would start the other children, and its beginning would
        report lost changes to :meth:`_follow_up`, which only logs errors.
        """
        try:
            self._make_ready()
            # An entry that a retry of the child has replaced meanwhile stays in the outbox.
            cross_off(self._open_internal_draft()._recorder, unchanged(self._document, spawns))
            if (pending := self._publish(block=True)) is not None:
                self._settle(pending, EVENTUAL)
        finally:
            if not self._draft_was_sent():
                self._roll_back_draft()

    # The end of the session.

    def release(self) -> None:
        """Wait for the changes of other callers, settle what is in flight, and release the agent,
        so that others can claim it at once.

        Where that fails, because the brokers do not answer, it is released in the background.
        """
        try:
            self._mutex.evict(current_caller())
            if self._blocked is None:
                for pause_s in self._pauses_before_release():
                    pause(pause_s)
                if self._has_follow_up:
                    self._follow_up()
                with self._mutex():
                    self._release()
            else:  # no caller can write any more
                self._release()
        finally:
            self.release_soon()
        self._watch.check_all()  # raises if a value from the state has an edit that is not stored

    async def _release_async(self) -> None:
        """:meth:`release` without blocking the event loop."""
        try:
            self._mutex.evict(current_caller())
            if self._blocked is None:
                for pause_s in self._pauses_before_release():
                    await asyncio.sleep(pause_s)
                if self._has_follow_up:
                    await in_session_thread(self._follow_up)
                async with self._mutex():
                    await in_session_thread(self._release)
            else:
                await in_session_thread(self._release)
        finally:
            self.release_soon()
        self._watch.check_all()

    def _pauses_before_release(self) -> Iterator[float]:
        """The pauses of a release, in seconds, while other callers have effects in progress."""
        return iter(())

    # What differs with and without a claim.

    @property
    @abstractmethod
    def version(self) -> int:
        """Version of the state."""

    @property
    @abstractmethod
    def _needs_settling(self) -> bool:
        """Whether :meth:`_begin` may have to read the log. A task then calls it on a thread."""

    @abstractmethod
    def _check_version(self, expected: int) -> None:
        """Raise :class:`Conflict` unless the state is at this version."""

    @abstractmethod
    def _begin(self, change: object, caller: Caller | None, is_internal: bool) -> StateView:
        """Open the draft of ``change``, which has the mutex."""

    @abstractmethod
    def _end_change(
        self, change: object, error: BaseException | None, level: Level, block: bool
    ) -> PendingRecord | None:
        """See :meth:`Changeable._end_change`."""

    @abstractmethod
    def _publish(self, *, block: bool) -> PendingRecord | None:
        """With the mutex: send the draft as one event; None if the draft is empty."""

    @abstractmethod
    def _confirm(self, pending: PendingRecord) -> None:
        """Without the mutex: wait until the event of a change counts, or raise."""

    @abstractmethod
    async def _confirm_async(self, pending: PendingRecord) -> None:
        """:meth:`_confirm` without blocking the event loop."""

    @abstractmethod
    def _settle(self, pending: PendingRecord, level: Level) -> None:
        """With the mutex: wait until the event counts at ``level``, or raise."""

    @abstractmethod
    def _settle_all(self) -> None:
        """Learn the outcome of every record that was sent, without reporting it."""

    @abstractmethod
    def _make_ready(self) -> None:
        """With the mutex: settle any doubt without reporting it. Raises if nothing may be sent."""

    @abstractmethod
    def _error_of(self, report: OutcomeReport) -> HeadwaterError | None:
        """The error for the report's records that are not in the log; None if all of them are."""

    @abstractmethod
    def _replace(self, state: AgentState, level: Level) -> None:
        """With the mutex: the work of :meth:`replace`."""

    @abstractmethod
    def _send_checkpoint(
        self, type_: str, label: str, metadata: Metadata | None, self_contained: bool = False
    ) -> tuple[Checkpoint, PendingRecord]:
        """With the mutex: send the event of :meth:`checkpoint`, and do not wait for it."""

    @abstractmethod
    def _release(self) -> None:
        """The work of :meth:`release`, once other callers have finished."""

    @abstractmethod
    def release_soon(self) -> None:
        """End the session without waiting."""
