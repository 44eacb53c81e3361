"""Appends messages to an inbox by compare-and-set, and reads each record back.

A record extends one particular head. So it is admitted at most once, and never after a later record
of the same sender.

A *life* is an id's versions between two deletions. An agent's *life entry* tells, without its
state, whether it has finished, is cancelled or is being deleted. The *follower* reads the log's new
records for the whole connection. A *glance* reads from those records, so it usually needs no
request, but may lack the newest ones.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.staged import Staged, in_batch
from headwater.concurrency.threads import together
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import (
    AgentCancelled,
    AgentNotFound,
    AgentOwned,
    AuthenticationFailed,
    HeadwaterError,
    InDoubt,
    KeyReused,
    Unavailable,
    UndecodableRecord,
    Unprovable,
)
from headwater.kafka.consume.reader import LogEndsEarlier
from headwater.log.fold import Head
from headwater.log.lifecycle.deletions import ERASES, KEEPS
from headwater.log.lifecycle.entry import ExpirySeal, LifeNote
from headwater.log.lifecycle.rules import RULES, LifeEvent, Reaction, situation_in
from headwater.log.messages.answers import may_answer
from headwater.log.messages.deleted_inboxes import deletion_entries, has_returned, returning_ops
from headwater.log.messages.inboxes import (
    MAX_BATCH,
    AgentNeeds,
    InboxChange,
    InboxLimits,
    InboxReceipt,
    InboxRequest,
    Letter,
    inbox_id,
    kept_by_deletion,
    least_inbox_version,
    may_be_reused,
    messages_of,
    predates,
    seal_of,
)
from headwater.producer.consistency.barriers import Barriers
from headwater.producer.ownership.claim import Claimant, may_be_undone
from headwater.producer.publish.appender import Appender, AttemptEncoder
from headwater.producer.publish.group_commit import (
    Contest,
    GroupCommit,
    Lead,
    QueuedWrite,
    TryAgain,
    repeat,
)
from headwater.producer.publish.staged_calls import (
    awaiting_report,
    reading_agent_after_barrier,
    reading_life,
    reading_recent_agent,
    reading_version,
    seeing_admitted,
)
from headwater.producer.sessions.context import Context
from headwater.recovery import Recovered
from headwater.recovery.bulk import read_head_and_life
from headwater.recovery.followers.followed_life import FollowedLife, KnownLife
from headwater.recovery.history.checkpoints import head_of
from headwater.state.model import Document
from headwater.state.patch import encode_patch
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.inbox import InboxCursor, StoredMessage
from headwater.state.runtime.kept_calls import HeldKeys
from headwater.state.runtime.lifecycle import cancel_reason

log = logging.getLogger("headwater.inbox")

_TRIM_MESSAGES, _TRIM_BYTES = 32, 256 << 10
"""Each time an inbox has grown by this much, its sender reads which messages were taken."""
_HELD_KEYS_CHECK_MS = 60_000
"""While an agent holds old keys, a sender reads the agent at this interval."""
_HELD_KEY_BYTES = 100
"""The memory that a writer is taken to need for each held key."""
_BATCH_BYTES = 512 << 10
"""The payloads in one record, unless its first parcel alone is larger."""
_SKIPPED_AT_ONCE = 2000
"""The most records that one attempt sends to raise the version of an inbox."""


class _Parcel(NamedTuple):
    """One caller's letters. They go into one record, so none is stored without the earlier ones."""

    letters: Sequence[Letter]
    limits: InboxLimits | None
    """None if the letters are stored even in a full inbox."""
    life: int | None
    """A version of the agent. The parcel is refused if the agent was deleted after it."""
    asks_run: bool = False
    """Whether the letters reopen a finished agent."""
    released: Collection[int] = ()
    """The ids of messages whose keys count as unused."""
    needs_reader: bool = False
    """Whether the parcel is refused if the agent can never read it."""
    screens_name: bool = False
    """Whether `MayBeAnswer` applies. The parcel then has one letter, and ``needs_reader``."""


_Outgoing = QueuedWrite[_Parcel]
_Outcomes = dict[_Outgoing, InboxReceipt | HeadwaterError]


class _InboxPlan(NamedTuple):
    """What a batch would do to the inbox, as far as the inbox was read."""

    change: InboxChange
    outcomes: _Outcomes
    """They hold only if the change is admitted."""
    should_trim: bool
    """Whether the agent should be read first, so that the change removes more messages and keys."""


class _LifeStart(NamedTuple):
    """Where the life began to which an inbox belongs."""

    inbox_step: int
    """The inbox's ``step``: the agent's version when the inbox was created. -1 without an inbox."""
    deleted_version: int
    """The version of the agent's last deletion; 0 if there was none."""


def portions(letters: Sequence[Letter]) -> Iterator[Sequence[Letter]]:
    """The letters in order, as many at a time as one record takes."""
    while letters:
        count = _count_fitting([[letter] for letter in letters[:MAX_BATCH]])
        yield letters[:count]
        letters = letters[count:]


def _count_fitting(parcels: Sequence[Sequence[Letter]]) -> int:
    """How many parcels, counted from the first, fit into one record. The first always does."""
    messages = size_bytes = 0
    for count, letters in enumerate(parcels):
        messages += len(letters)
        size_bytes += sum(len(message.payload) for message, _ in letters)
        is_too_much = messages > MAX_BATCH or size_bytes > _BATCH_BYTES
        if count > 0 and is_too_much:
            return count
    return len(parcels)


def _has_ended(known: KnownLife | None) -> bool:
    """Whether an agent's deletion has begun, or it is cancelled and has cleaned up.

    Any other agent may still read a message: a send with ``start``, or a restore, lets even a
    finished agent run again.
    """
    if known is None:
        return False
    is_cancelled = known.life.is_cancelled and bool(known.life.outcome)
    return is_cancelled or known.head.deleted or known.life.is_being_deleted


class _Refusal(NamedTuple):
    """Why an agent can read no more messages. ``cursor`` tells which ones it has taken."""

    error: AgentCancelled | AgentNotFound
    cursor: InboxCursor

    def applies_to(self, message_id: int | None) -> bool:
        """Whether a message is new, and so has no id, or is stored and unread."""
        return message_id is None or self.cursor.is_unread(message_id)


def _refusal_of(agent: Recovered, known: KnownLife | None) -> _Refusal | None:
    """Why this agent can read no more messages; None if it may still read one."""
    agent_id, document = agent.agent_id, agent.agent.document
    cursor = InboxCursor.of(runtime_of(document))
    if agent.head.deleted:
        return _Refusal(AgentNotFound(f"agent {agent_id!r} was deleted"), cursor)
    # The life entry was read separately, so it counts only if it is of the same version.
    if known and known.life.is_being_deleted and known.head.version == agent.version:
        return _Refusal(AgentBeingDeleted(f"agent {agent_id!r} is being deleted"), cursor)
    if RULES[situation_in(document), LifeEvent.MESSAGE] is Reaction.REFUSE:
        return _Refusal(AgentCancelled(agent_id, cancel_reason(document) or ""), cursor)
    return None


def _certain_version(head: Head) -> int:
    """The agent's version; 0 if it does not exist, or if a claim that revived it may be undone."""
    return head.version if head.exists and not may_be_undone(head) else 0


def _needs_reader(batch: Iterable[_Outgoing]) -> bool:
    return any(queued.write.needs_reader for queued in batch)


def _trim_level(change: InboxChange) -> tuple[int, int]:
    """A value that changes each time the inbox has grown by `_TRIM_MESSAGES` or `_TRIM_BYTES`."""
    return change.count // _TRIM_MESSAGES, change.size_bytes // _TRIM_BYTES


class AgentBeingDeleted(AgentNotFound):
    """The agent's deletion or expiry has begun, and its id is not free yet."""


class MayBeAnswer(HeadwaterError):
    """Nothing was sent. According to the agent's life entry, the message may be an answer that is
    addressed by a name. Only the agent's state shows whether it would be refused.
    """


def call_off_expiry(context: Context, seal: ExpirySeal) -> bool:
    """Call off an expiry, without waiting for its process. Returns True if the expiry will erase
    nothing, and False if it is already final.
    """

    def attempt() -> bool:
        head, life = read_head_and_life(context.recovery, seal.root)
        if not seal.is_decided(head, life):
            context.directory.write(seal.root, {}, LifeNote(at=wall_ms(), spared_epoch=seal.epoch))
            head, life = read_head_and_life(context.recovery, seal.root)
        if not seal.is_decided(head, life):  # an isolated broker has an older log
            raise TryAgain(Unavailable(f"agent {seal.root!r} may be expiring; try again"))
        return not seal.is_final(head, life)

    return repeat(attempt, context.config.send_timeout.total_seconds())


class _InboxAppender(Appender):
    def keep_offsets(self, more: dict[str, list[int]]) -> None:
        """Make the next record, which must be a DELETE, keep the inbox's source offsets and the
        entries in ``more``. They are stored in the record's request id.
        """
        kept = kept_by_deletion(self.agent, more=more)
        who = Claimant(agent_id=self._agent_id, session_id="inbox", request_id=kept)
        self._encoder = AttemptEncoder(self._context.lease, who)


class InboxWriter(GroupCommit[_Parcel]):
    """Writes to one inbox. Thread-safe.

    One caller at a time is the *leader*, and writes the messages of all waiting callers in one
    record. If the leader is interrupted, the next leader reads that record back.
    """

    def __init__(self, context: Context, barriers: Barriers, agent_id: str) -> None:
        super().__init__(context.config.send_timeout.total_seconds())
        self._context = context
        self._barriers = barriers
        self._agent_id = agent_id
        name = inbox_id(agent_id, context.recovery.partitions)
        who = Claimant(agent_id=name, session_id="inbox", request_id=None)
        self._inbox = _InboxAppender(context, who, self._timeout_s)
        # The cursor and the held keys are from one state of the agent. Old ones only remove less.
        self._cursor = InboxCursor.of(None)
        self._held = HeldKeys()
        self._agent_read_ms = 0
        """When the last read of the agent's state began."""
        self._least_version = 0
        """The inbox has lost records if it is below this version, which its agent has seen."""
        self._warned_version = 0
        """The `_least_version` for which that loss was last logged."""
        self._needs_agent = context.recovery.guard.was_rebuilt
        """Whether the agent must be read before a write, to learn `_least_version`. Only a rebuild
        loses such records.
        """
        self._outcomes: _Outcomes = {}
        """The outcomes that hold if the record that was sent is admitted."""
        self._life = FollowedLife(context.recovery, agent_id)
        self._refusal: _Refusal | None = None
        """Why the agent can never read a message of the present batch."""
        self._life_start = _LifeStart(inbox_step=-1, deleted_version=0)
        """The cache of :meth:`_life_start_version`."""
        self.used_s = time.monotonic()
        self.next_offset = 0
        """The offset after the last message that this writer has acknowledged."""
        self.messages: Sequence[StoredMessage] = ()
        """The inbox as of that offset, or later. Any thread may read both."""

    @property
    def size_bytes(self) -> int:
        """The size of the payloads and held keys that the writer keeps in memory."""
        held_bytes = _HELD_KEY_BYTES * len(self._held.ids)
        return held_bytes + sum(len(message.payload) for message in self.messages)

    def note_agent(self, agent: Document) -> None:
        """See ``InboxStore.note_agent``."""
        self._least_version = max(self._least_version, least_inbox_version(runtime_of(agent)))
        self._needs_agent = False

    def sending(
        self,
        message: StoredMessage,
        limits: InboxLimits | None,
        life: int | None = None,
        *,
        needs_reader: bool = False,
        screens_name: bool = False,
    ) -> Staged[int]:
        """Store a message, and return its id; see ``InboxStore.send`` and ``sending_checked``."""
        parcel = _Parcel(
            [(message, None)], limits, life, needs_reader=needs_reader, screens_name=screens_name
        )
        receipt = yield from self._storing(parcel)
        # Programs see each stored id plus the agent's shift.
        return receipt.only_id() + receipt.shift

    def calling(
        self,
        message: StoredMessage,
        limits: InboxLimits | None,
        life: int | None,
        released: Collection[int],
        *,
        needs_reader: bool,
    ) -> Staged[int]:
        """See ``InboxStore.calling``."""
        parcel = _Parcel(
            [(message, None)], limits, life, released=released, needs_reader=needs_reader
        )
        receipt = yield from self._storing(parcel)
        return receipt.only_id()

    def delivering(
        self,
        letters: Sequence[Letter],
        limits: InboxLimits,
        life: int | None,
        *,
        is_new: bool,
        needs_reader: bool,
    ) -> Staged[InboxReceipt]:
        """See ``InboxStore.delivering``."""
        parcel = _Parcel(letters, limits, life, asks_run=True, needs_reader=needs_reader)
        return self._storing(parcel, agent_version=1 if is_new else 0)

    def _storing(self, parcel: _Parcel, agent_version: int = 0) -> Staged[InboxReceipt]:
        """Store a parcel. ``agent_version`` is 0 if the caller does not know it.

        In a batch of staged calls, the reads come first, so that the calls share requests. Each
        `in_batch` lets the other calls catch up, and shows whether a read has moved this call out
        of the batch.
        """
        recovery, inbox = self._context.recovery, self._inbox
        glanced = None
        # Reports of children have no limits, and come many at once. Only their leader reads the
        # inbox.
        if (yield from in_batch()) and parcel.limits is not None and not inbox.is_loaded:
            glanced = yield from reading_recent_agent(
                recovery, inbox.head.agent_id, inbox.next_offset
            )
            if self._needs_agent:
                with suppress(Unprovable):
                    agent = yield from reading_recent_agent(recovery, self._agent_id)
                    self.note_agent(agent.agent.document)
        newest = glanced or inbox
        if (yield from in_batch()) and parcel.needs_reader:
            agent_version = yield from self._reading_life(newest.next_offset)
        if not (yield from in_batch()):
            receipt: InboxReceipt = self._write_all([parcel])[0]
            return receipt
        # The first record of an inbox stores its agent's version.
        if not agent_version and newest.head.sequence == 0:
            agent_version = yield from reading_version(recovery, self._agent_id)

        def sending_ahead(lead: Lead) -> Staged[None]:
            lead(partial(self._send_ahead, glanced, agent_version, parcel.needs_reader))
            sent = inbox.sent
            if sent is None:
                return

            def read_back() -> None:
                if inbox.sent is sent:  # else another leader has done so meanwhile
                    self._lead_once()

            yield from awaiting_report(self._context, sent)
            lead(read_back)

        written: InboxReceipt = yield from self._writing(parcel, sending_ahead)
        return written

    def _reading_life(self, next_offset: int) -> Staged[int]:
        """:meth:`_read_life` as a staged call, after the inbox was read to ``next_offset``."""
        with suppress(UndecodableRecord, Unprovable):
            if self._life.glance() is None:
                head, life = yield from reading_life(self._context.recovery, self._agent_id)
                self._life.known = KnownLife(head, life, next_offset)
                return _certain_version(head)
        return 0

    def _send_ahead(self, glanced: Recovered | None, agent_version: int, knows_life: bool) -> None:
        """Do what :meth:`_propose` does, but only if that needs no request. The next leader reads
        the record back.

        ``glanced`` is the inbox, if the caller has read it. ``knows_life`` says that the caller has
        just brought the agent's life up to date.
        """
        inbox = self._inbox
        if inbox.sent is not None:
            return
        if glanced is not None and not inbox.is_loaded and glanced.next_offset >= inbox.next_offset:
            inbox.adopt(glanced)
        if not inbox.read_arrived() or inbox.rivals.is_contended or self._needs_further_reads():
            return
        if not inbox.head.exists and not agent_version:  # a new inbox needs that version
            return
        with self._changed:
            self._batch = self._choose([queued for queued in self._waiting if not queued.done])
        may_be_refused = not knows_life or _has_ended(self._life.known)
        if may_be_refused and _needs_reader(self._batch):
            self._batch = ()
            return
        self._refusal = None
        plan = self._plan(self._batch)
        ops = plan.change.ops(agent_version)
        must_read_agent = plan.should_trim and inbox.head.exists
        if ops and not must_read_agent:
            self._outcomes = plan.outcomes
            self._append("CHANGE", encode_patch(ops))
        else:
            self._batch = ()

    def _needs_further_reads(self) -> bool:
        """Whether the inbox alone is not enough to plan a write: it may have lost records, is
        sealed by an expiry, or may belong to a later life of the id.
        """
        inbox = self._inbox
        return (
            self._needs_agent
            or inbox.head.version < self._least_version
            or seal_of(inbox.agent.document) is not None
            or may_be_reused(inbox.agent)
        )

    def _choose(self, waiting: list[_Outgoing]) -> Sequence[_Outgoing]:
        if self._inbox.sent is not None:  # that record must be read back before the next is sent
            return list(self._outcomes)
        count = _count_fitting([queued.write.letters for queued in waiting[:MAX_BATCH]])
        return waiting[:count]

    def _contest(self) -> Contest:
        inbox = self._inbox
        return Contest(inbox.rivals, inbox.read_arrived if inbox.sent is None else None)

    def _give_up(self, write: _Outgoing, error: HeadwaterError | None) -> Exception:
        """The error after a timeout. A write of the present batch may have been sent."""
        return self._in_doubt() if write in self._batch else self._timed_out()

    def _commit(self, batch: Sequence[_Outgoing]) -> None:
        """Send a record unless one is in flight, read it back, and end the writes it decides."""
        inbox = self._inbox
        outcomes: _Outcomes = {}
        if inbox.sent is None:
            outcomes = self._propose(batch)
        if inbox.sent is not None:  # sent just now, or by an earlier leader
            try:
                outcomes = self._outcomes if self._is_admitted() else {}
            except HeadwaterError as error:
                outcomes = dict.fromkeys(batch, self._failure_after_sending(error))
        if inbox.next_offset > self.next_offset:
            # The messages are set first: other threads expect them to be as new as the offset.
            self.messages = messages_of(inbox.agent.document)
            self.next_offset = inbox.next_offset
        until = self.next_offset if inbox.sent is None else inbox.sent.offset + 1
        refusals = self._refusals_after_write(outcomes, until)
        for queued, outcome in (outcomes | refusals).items():
            if isinstance(outcome, HeadwaterError):
                queued.end(error=outcome)
            else:
                queued.end(outcome._replace(until=until))
        inbox.sent, self._outcomes = None, {}
        # The record was not admitted, or none could be sent yet.
        if not outcomes:
            raise TryAgain(self._timed_out())

    def _refusals_after_write(self, outcomes: _Outcomes, until: int) -> _Outcomes:
        """The errors for stored messages that the agent can never read, judging by its records
        below ``until``. The follower may have lacked some of these records before the write.
        """
        stored: dict[_Outgoing, list[int]] = {}
        for queued, outcome in outcomes.items():
            if queued.write.needs_reader and isinstance(outcome, InboxReceipt) and outcome.ids:
                stored[queued] = outcome.ids
        if not stored:
            return {}
        # The messages are stored. An error of this check would tell their senders otherwise.
        with suppress(HeadwaterError):
            return self._refuse_unread(stored, until)
        return {}

    def _refuse_unread(self, stored: dict[_Outgoing, list[int]], until: int) -> _Outcomes:
        """If the agent ended below ``until``: an error for each write of which it took nothing.
        ``stored`` has the ids of each write's messages.
        """
        known = self._life.catch_up(until - 1)
        if not _has_ended(known):
            return {}
        agent = self._context.recovery.recover_or_empty(self._agent_id, until=until - 1)
        if agent.head.deleted:
            if agent.next_offset >= until:
                return {}  # it may have taken the messages before its deletion
            # A delivery follows its agent: its sender sends it again to the id's next life.
            stored = {queued: ids for queued, ids in stored.items() if not queued.write.asks_run}
        refusal = _refusal_of(agent, known)
        if refusal is None:
            return {}
        unread = [queued for queued, ids in stored.items() if all(map(refusal.applies_to, ids))]
        return dict.fromkeys(unread, refusal.error)

    def _confirmed_refusal(self) -> _Refusal | None:
        """Check in the agent's state, after a barrier, that it can read no more messages."""
        self._sync()  # an isolated broker may not know that the id was reused
        # A damaged agent is not refused: it gets its messages after its repair.
        with suppress(UndecodableRecord, Unprovable):
            return _refusal_of(self._recover_agent_with_inbox(), self._life.known)
        return None

    def _recover_agent_with_inbox(self) -> Recovered:
        """The agent, read at least as far as its inbox, which is in the same partition."""
        until = self._inbox.next_offset
        return self._context.recovery.recover_or_empty(self._agent_id, until=until)

    def _propose(self, batch: Sequence[_Outgoing]) -> _Outcomes:
        """Send the record for a batch. Returns outcomes only if there is nothing to write.

        If it neither sends a record nor returns outcomes, the batch needs another attempt.
        """
        if self._needs_agent:
            with suppress(AgentNotFound):
                self._read_agent()
        self._refusal = None
        needs_reader = _needs_reader(batch)
        known_version = self._load(with_life=needs_reader)
        if needs_reader and _has_ended(self._life.known):
            self._refusal = self._confirmed_refusal()
        if self._inbox.rivals.wait_s():  # loading the inbox has revealed a queue of other senders
            return {}

        inbox_exists = self._inbox.head.exists
        agent_version = 0  # only the record that creates an inbox stores it
        if not inbox_exists:
            agent_version = known_version or self._agent_version()
        plan = self._plan(batch)
        if plan.should_trim and inbox_exists:
            agent = self._read_agent()
            self._inbox.read_arrived(block=True)
            if not self._inbox.head.exists:  # deleted meanwhile
                return {}
            needs = None if agent is None else AgentNeeds.of(agent, self._inbox.agent.document)
            plan = self._plan(batch, needs)
        if self._inbox.head.version < self._least_version:
            self._skip_lost_versions(agent_version)
            return {}

        if ops := plan.change.ops(agent_version):
            if not self._may_unseal():
                return {}
            self._outcomes = plan.outcomes
            self._append("CHANGE", encode_patch(ops))
            return {}
        # Without a record to read back, only a barrier shows that the inbox was the newest.
        self._sync()
        plan = self._plan(batch)
        return {} if plan.change.ops() else plan.outcomes

    def _load(self, *, with_life: bool) -> int:
        """Read the inbox and, if ``with_life``, the agent's life.

        Returns the agent's version if the inbox has no records yet and that version was read along
        the way; else 0.
        """

        def read_inbox() -> None:
            self._inbox.glance()
            self._inbox.read_arrived(block=True)

        def read_version() -> int:
            if with_life and (version := self._read_life()):
                return version
            with suppress(HeadwaterError):  # raised later if the inbox needs the version
                return self._version_at(None)
            return 0

        if self._inbox.is_loaded or not self._context.recovery.is_distant:
            read_inbox()
            agent_version = self._read_life() if with_life else 0
        else:
            # Round trips are slow, so the version is read at the same time, in case it is needed.
            _, agent_version = together(read_inbox, read_version)
        return agent_version if self._inbox.head.sequence == 0 else 0

    def _read_life(self) -> int:
        """Bring the agent's life up to date, which needs no request while the follower has its
        records. Returns the agent's version if a request was needed; else 0.
        """
        # A damaged agent gets its messages after its repair.
        with suppress(UndecodableRecord, Unprovable):
            if self._life.glance() is None:
                return _certain_version(self._life.read().head)
        return 0

    def _skip_lost_versions(self, agent_version: int) -> None:
        """Raise the inbox's version to `_least_version`, since senders of all releases compute
        their ids from it. Otherwise a new message could get an id that the agent has seen. It would
        count as taken, and a call would get the reply to the earlier message.
        """
        inbox, head = self._inbox, self._inbox.head
        self._sync()  # perhaps nothing is lost, and this copy of the inbox is only behind
        if inbox.head != head or not self._may_unseal():
            return
        self._check_unowned()
        least = self._least_version
        if self._warned_version != least:
            self._warned_version = least
            log.warning(
                "agent %s: its cursor is above its inbox, which has lost versions %d to %d and any "
                "unread messages in them; new messages continue above the cursor",
                self._agent_id, head.version + 1, least,
            )  # fmt: skip
            self._read_agent()  # updates the cursor, whose shift is stored below
        change = InboxChange(self._agent_id, inbox.agent, self._cursor, held=self._held)
        change.add(InboxRequest.to_continue(self._cursor.shift, {}), None)
        count = min(least - head.version, _SKIPPED_AT_ONCE)
        inbox.raise_version(encode_patch(change.ops(agent_version)), count)
        self._sync()

    def _agent_version(self) -> int:
        """The agent's version, for a new inbox.

        Raises :class:`AgentNotFound` only after a barrier has confirmed it. An isolated broker has
        an older log, and a child drops its report if it gets that error.
        """
        recovery = self._context.recovery
        with suppress(AgentNotFound):
            return self._version_at(None)
        barrier = self._barriers.append(self._inbox.partition, time.monotonic() + self._timeout_s)
        try:
            return self._version_at(barrier.offset + 1)
        except LogEndsEarlier as error:
            recovery.doubt_leaders()
            raise TryAgain(error) from None

    def _version_at(self, until: int | None) -> int:
        """The agent's version below the offset ``until``. Raises :class:`AgentNotFound`, also if
        the agent only exists because a claim has arrived after its deletion.
        """
        recovery = self._context.recovery
        head = head_of(recovery, self._agent_id, until)
        if may_be_undone(head):
            deletion = recovery.deletions.last(self._agent_id)
            if deletion is not None and deletion.version == head.version:
                raise AgentNotFound(f"agent {self._agent_id!r} was deleted")
        return head.version

    def _may_unseal(self) -> bool:
        """Call off the expiry that has sealed the inbox, if any, and return whether to write.

        Returns False if the inbox has changed meanwhile. Raises :class:`AgentNotFound` if it is too
        late to call the expiry off.
        """
        seal = seal_of(self._inbox.agent.document)
        if seal is None:
            return True
        sealed_head = self._inbox.head
        is_spared = call_off_expiry(self._context, seal)
        self._sync()
        if self._inbox.head != sealed_head:
            return False
        deletion = self._context.recovery.deletions.last(self._agent_id)
        if deletion is not None and predates(self._inbox.agent, deletion.version):
            # The agent is deleted, and its inbox was left over.
            self._context.inboxes.delete(self._agent_id, deletion.version, erase=deletion.erases)
            return False
        with suppress(Unprovable):  # `deletion` may be from an isolated broker, so check the agent
            agent = self._recover_agent_with_inbox()
            is_spared = is_spared and agent.head.exists
        if not is_spared:
            raise AgentBeingDeleted(f"agent {self._agent_id!r} has expired, and is being erased")
        return True

    def _plan(self, batch: Sequence[_Outgoing], needs: AgentNeeds | None = None) -> _InboxPlan:
        """Work out the change for a batch, without writing it."""
        change = InboxChange(self._agent_id, self._inbox.agent, self._cursor, needs, self._held)
        level_before = _trim_level(change)
        outcomes: _Outcomes = {queued: self._add(change, queued.write) for queued in batch}
        has_grown = _trim_level(change) != level_before
        is_full = any(
            isinstance(outcome, InboxReceipt) and outcome.full for outcome in outcomes.values()
        )
        is_check_due = self._context.now_ms() >= self._agent_read_ms + _HELD_KEYS_CHECK_MS
        holds_old_keys = is_check_due and any(change.old_keys().values())
        return _InboxPlan(change, outcomes, should_trim=is_full or holds_old_keys or has_grown)

    def _add(self, change: InboxChange, parcel: _Parcel) -> InboxReceipt | HeadwaterError:
        """Add a parcel to a change. Returns its receipt, or the error that refuses it."""
        if parcel.life is not None and parcel.life < self._life_start_version():
            return AgentNotFound(f"agent {self._agent_id!r} was deleted")
        if parcel.needs_reader and self._refusal is not None:
            # The repetition of a message that the agent has taken still succeeds.
            earlier_ids = [
                change.sent_before(message, parcel.released) for message, _ in parcel.letters
            ]
            if any(map(self._refusal.applies_to, earlier_ids)):
                return self._refusal.error
        if parcel.screens_name and (known := self._life.known):
            message, _ = parcel.letters[0]
            if may_answer(message.topic, known.life.waits_for):
                return MayBeAnswer()
        try:
            return change.add_all(
                parcel.letters, parcel.limits, asks_run=parcel.asks_run, released=parcel.released
            )
        except KeyReused as error:
            return error

    def _life_start_version(self) -> int:
        """The version of the deletion after which the agent's present life began; 0 in its first.

        This must be read after the inbox. A later life moves the inbox's head before it begins, so
        a write that is based on an outdated answer is not admitted.
        """
        inbox = self._inbox.agent
        if not may_be_reused(inbox):
            return 0
        step = inbox.document["step"] if inbox.head.exists else -1
        is_cached = step >= 0 and step == self._life_start.inbox_step
        if not is_cached:
            deletion = self._context.recovery.deletions.last(self._agent_id)
            self._life_start = _LifeStart(step, 0 if deletion is None else deletion.version)
        return self._life_start.deleted_version

    def _read_agent(self) -> Document | None:
        """Read the agent's state, and use its cursor and held keys from here on. Returns None if
        the state cannot be verified.
        """
        self._agent_read_ms = self._context.now_ms()
        replica = self._context.replica  # has the agents that are called, with all their replies
        try:
            recovered = replica.newest(self._agent_id) if self._agent_id in replica else None
            if recovered is None or not recovered.head.exists:
                recovered = self._context.recovery.recover(self._agent_id)
        except Unprovable:  # the agent gets its messages after its repair
            return None
        document = recovered.agent.document
        self.note_agent(document)
        runtime = runtime_of(document)
        # One statement, since both must be from the same state.
        self._held, self._cursor = (
            HeldKeys.of(runtime, self._agent_read_ms),
            InboxCursor.of(runtime),
        )
        return document

    def _check_unowned(self) -> None:
        """Raise if the inbox has an owner, since senders write without a claim."""
        if (head := self._inbox.head).owned:
            raise AgentOwned(
                f"agent {self._agent_id!r}: process {head.node_id!r} has claimed its inbox "
                f"{head.agent_id!r}; if that process has ended, open and release this id"
            )

    def _append(self, record_type: str, patch: bytes) -> None:
        self._check_unowned()
        self._inbox.append(record_type, patch)
        crash_point("inbox.after_send")

    def _append_deletion(
        self, version: int, *, erase: bool, cursor: InboxCursor | None = None
    ) -> None:
        """Send the DELETE for the inbox of an agent that was deleted at ``version``. Without the
        agent's ``cursor``, all stored messages count as unread.
        """
        cursor = cursor or InboxCursor.of(None)
        entries = {} if erase else deletion_entries(self._inbox.agent, version, cursor)
        self._inbox.keep_offsets(entries)
        self._append("DELETE", ERASES if erase else KEEPS)

    def _is_admitted(self) -> bool:
        """Read the sent record back: whether it is admitted. Raises if that is unknown."""
        try:
            is_admitted = self._inbox.outcome()
        except InDoubt as error:
            raise error.__cause__ or Unavailable("the brokers did not acknowledge it") from None
        crash_point("inbox.after_ack")
        self._inbox.read_arrived()  # the records that lost after this one join the queue
        if is_admitted is None:
            raise Unavailable("the log no longer tells which record came first")
        return is_admitted

    def _failure_after_sending(self, error: HeadwaterError) -> HeadwaterError:
        """The error for the callers of a record whose outcome could not be read. It is `InDoubt`,
        unless the brokers have refused the record for lack of rights.
        """
        sent = self._inbox.sent
        was_refused = sent is not None and sent.error is not None
        is_certain = was_refused and isinstance(error, AuthenticationFailed)
        return error if is_certain else self._in_doubt(error)

    def _sync(self) -> None:
        """Append a barrier and read the inbox up to it, which includes every acknowledged write."""
        deadline_s = time.monotonic() + self._timeout_s
        barrier = self._barriers.append(self._inbox.partition, deadline_s)
        self._inbox.read_through(barrier.offset, barrier.message)

    def deleting(self, version: int, cursor: InboxCursor | None, *, erase: bool) -> Staged[None]:
        """Delete the inbox if it was created before the agent's ``version``. With ``erase``, also
        erase an inbox that is deleted already. Not thread-safe.
        """
        deadline_s = time.monotonic() + self._timeout_s
        context, name = self._context, self._inbox.head.agent_id
        if (yield from in_batch()):
            recovered = yield from reading_agent_after_barrier(context, name)
            self._inbox.load(recovered)
        else:
            self._sync()
        while predates(self._inbox.agent, version) or (erase and self._inbox.head.deleted):
            if time.monotonic() >= deadline_s:
                raise self._timed_out()
            self._append_deletion(version, erase=erase, cursor=cursor)
            was_seen = yield from seeing_admitted(context, name, self._inbox.sent)
            if was_seen or self._is_admitted():
                return

    def renew(self, version: int) -> None:
        """Append a DELETE, unless a life after the agent's deletion at ``version`` has an inbox
        already. Not thread-safe.

        Even where no inbox exists, the DELETE moves the head, so the record of a sender that has
        stalled since the earlier life is not admitted.
        """
        deadline_s = time.monotonic() + self._timeout_s
        self._sync()
        erase = False
        if self._inbox.head.sequence > 0:  # an inbox without records has nothing to erase
            deletion = self._context.recovery.deletions.last(self._agent_id)
            erase = deletion is not None and deletion.erases
        while not self._inbox.head.exists or predates(self._inbox.agent, version):
            if time.monotonic() >= deadline_s:
                raise self._timed_out()
            self._append_deletion(version, erase=erase)
            if self._is_admitted():
                return

    def bring_back(self, returning: Document, version: int, check: Callable[[], object]) -> None:
        """See ``InboxStore.bring_back``. Not thread-safe.

        It always writes, and calls ``check`` after it has read the inbox. So if it races with
        :meth:`take_back`, one of the two sees the other.
        """
        deadline_s = time.monotonic() + self._timeout_s
        self._sync()
        while time.monotonic() < deadline_s:
            check()
            ops = returning_ops(self._agent_id, self._inbox.agent, returning, version)
            self._append("CHANGE", encode_patch(ops))
            if self._is_admitted():
                return
        raise self._timed_out()

    def take_back(self, blank: Head) -> None:
        """See ``InboxStore.take_back``. Not thread-safe."""
        deadline_s = time.monotonic() + self._timeout_s
        self._sync()
        while has_returned(self._inbox.agent, blank.version):
            if time.monotonic() >= deadline_s:
                raise self._timed_out()
            head = self._recover_agent_with_inbox().head
            if (head.version, head.epoch) != (blank.version, blank.epoch):
                return  # another process has claimed the agent, perhaps to complete the undoing
            self._append_deletion(blank.version, erase=False)
            if self._is_admitted():
                return

    def _in_doubt(self, cause: HeadwaterError | None = None) -> InDoubt:
        error = InDoubt(
            f"agent {self._agent_id!r}: a message was sent and may or may not arrive; "
            "if it has a key, send it again with the same key"
        )
        error.__cause__ = cause
        return error

    def _timed_out(self) -> Unavailable:
        return Unavailable(
            f"agent {self._agent_id!r}: its inbox could not be written in {self._timeout_s:g} s, "
            "because of slow brokers or too many senders; nothing was stored: try again"
        )
