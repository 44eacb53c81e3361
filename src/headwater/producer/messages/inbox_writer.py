"""Appends messages to an inbox by compare-and-set, and reads each record back.

A record extends one head, so it counts once at most, and never after a later one of its sender.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.threads import together
from headwater.concurrency.waves import Staged, in_wave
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
from headwater.log.messages.answers import may_need_id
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
    may_be_successors,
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
    glancing,
    looking_after_barrier,
    reading_life,
    reading_version,
    seeing_admitted,
)
from headwater.producer.sessions.context import Context
from headwater.recovery import Recovered
from headwater.recovery.bulk import noted_agent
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
"""Each time an inbox has grown by so much, its sender reads which messages were taken."""
_HELD_MS, _HELD_BYTES = 60_000, 100
"""While old keys are held, a sender reads the agent so often; and its memory for each held key."""
_BATCH_BYTES = 512 << 10
_SKIPPED_AT_ONCE = 2000


class _Parcel(NamedTuple):
    """Letters that go into one record, so that none is stored without those before it."""

    letters: Sequence[Letter]
    limits: InboxLimits | None
    life: int | None
    asks_run: bool = False
    released: Collection[int] = ()
    needs_reader: bool = False
    """Whether it is refused if the agent can never read it."""
    screens_name: bool = False
    """Whether `MayNeedId` applies. The parcel then has one letter, and ``needs_reader``."""


_Outgoing = QueuedWrite[_Parcel]
_Outcomes = dict[_Outgoing, InboxReceipt | HeadwaterError]


def portions(letters: Sequence[Letter]) -> Iterator[Sequence[Letter]]:
    """The letters in order, as many at a time as one record takes."""
    while letters:
        count = _fitting([[each] for each in letters[:MAX_BATCH]])
        yield letters[:count]
        letters = letters[count:]


def _fitting(parcels: Sequence[Sequence[Letter]]) -> int:
    """How many of the first fit into one record; at least one."""
    messages = size_bytes = 0
    for count, letters in enumerate(parcels):
        messages += len(letters)
        size_bytes += sum(len(message.payload) for message, _ in letters)
        if count and (messages > MAX_BATCH or size_bytes > _BATCH_BYTES):
            return count
    return len(parcels)


def _has_ended(known: KnownLife | None) -> bool:
    """Whether an agent's deletion has begun, or it is cancelled and has cleaned up. Any other one
    may read a message: a send with ``start`` or a restore lets even a finished one run again.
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


def _refusal_by(found: Recovered, known: KnownLife | None) -> _Refusal | None:
    """None if the agent may still read a message."""
    agent_id, document = found.agent_id, found.agent.document
    cursor = InboxCursor.of(runtime_of(document))
    if found.head.deleted:
        return _Refusal(AgentNotFound(f"agent {agent_id!r} was deleted"), cursor)
    if known and known.life.is_being_deleted and known.head.version == found.version:
        return _Refusal(AgentBeingDeleted(f"agent {agent_id!r} is being deleted"), cursor)
    if RULES[situation_in(document), LifeEvent.MESSAGE] is Reaction.REFUSE:
        return _Refusal(AgentCancelled(agent_id, cancel_reason(document) or ""), cursor)
    return None


def _certain_version(head: Head) -> int:
    """0 if the agent does not exist, or perhaps not."""
    return head.version if head.exists and not may_be_undone(head) else 0


def _needs_reader(batch: Iterable[_Outgoing]) -> bool:
    return any(each.write.needs_reader for each in batch)


class AgentBeingDeleted(AgentNotFound):
    """The agent's deletion or expiry has begun, and its id is not free yet."""


class MayNeedId(HeadwaterError):
    """Nothing was sent: by the agent's life entry, the message may be an answer by a name that
    no longer answers. Only the agent's state tells.
    """


def call_off_expiry(context: Context, seal: ExpirySeal) -> bool:
    """Whether an expiry erases nothing from now on. Does not wait for its process."""

    def attempt() -> bool:
        root = noted_agent(context.recovery, seal.root)
        if not seal.is_decided(*root):
            context.directory.write(seal.root, {}, LifeNote(at=wall_ms(), spared_epoch=seal.epoch))
            root = noted_agent(context.recovery, seal.root)
        if not seal.is_decided(*root):  # an isolated broker has an older log
            raise TryAgain(Unavailable(f"agent {seal.root!r} may be expiring; try again"))
        return not seal.is_final(*root)

    return repeat(attempt, context.config.send_timeout.total_seconds())


class _InboxAppender(Appender):
    def keep_offsets(self, more: dict[str, list[int]]) -> None:
        """Before a DELETE: have it keep the offsets of the inbox that it extends, and ``more``."""
        kept = kept_by_deletion(self.agent, more=more)
        who = Claimant(agent_id=self._agent_id, session_id="inbox", request_id=kept)
        self._encoder = AttemptEncoder(self._context.lease, who)


class InboxWriter(GroupCommit[_Parcel]):
    """Writes to one inbox. Thread-safe: one caller at a time writes the messages of all that wait,
    in one record. If that caller is interrupted, the next one reads the record back.
    """

    def __init__(self, context: Context, barriers: Barriers, agent_id: str) -> None:
        super().__init__(context.config.send_timeout.total_seconds())
        self._context = context
        self._barriers = barriers
        self._agent_id = agent_id
        name = inbox_id(agent_id, context.recovery.partitions)
        who = Claimant(agent_id=name, session_id="inbox", request_id=None)
        self._inbox = _InboxAppender(context, who, self._timeout_s)
        self._cursor, self._held, self._read_ms = InboxCursor.of(None), HeldKeys(), 0
        """Of the agent's last state that was read, and when that was."""
        self._least_version = self._warned_version = 0
        """The inbox has lost records if it is below this version, which its agent has seen."""
        self._needs_agent = context.recovery.guard.was_rebuilt
        """Only a rebuild loses such records, so only then is the agent read to find that out."""
        self._outcomes: _Outcomes = {}
        """Those that hold if the record that was sent is admitted."""
        self._life = FollowedLife(context.recovery, agent_id)
        self._refusal: _Refusal | None = None
        """Why the agent can never read a message of the present batch."""
        self._born: tuple[int, int] = -1, 0
        """The ``step`` of an inbox, and the version of the deletion that came before its life."""
        self.used_s = time.monotonic()
        self.next_offset = 0
        """After the last message that this writer has acknowledged."""
        self.messages: Sequence[StoredMessage] = ()
        """The inbox as of that offset, or later. Any thread may read both."""

    @property
    def size_bytes(self) -> int:
        """The size of the payloads and held keys that it keeps in memory."""
        held_bytes = _HELD_BYTES * len(self._held.ids)
        return held_bytes + sum(len(each.payload) for each in self.messages)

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
        return (yield from self._storing(parcel)).only_id()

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
        return self._storing(parcel, int(is_new))

    def _storing(self, parcel: _Parcel, agent_version: int = 0) -> Staged[InboxReceipt]:
        recovery, inbox = self._context.recovery, self._inbox
        found = None
        # Reports have no limits, and come in crowds: only their leader reads the inbox.
        if (yield from in_wave()) and parcel.limits is not None and not inbox.is_loaded:
            found = yield from glancing(recovery, inbox.head.agent_id, inbox.next_offset)
            if self._needs_agent:
                with suppress(Unprovable):
                    self.note_agent((yield from glancing(recovery, self._agent_id)).agent.document)
        if (yield from in_wave()) and parcel.needs_reader:
            agent_version = yield from self._reading_life((found or inbox).next_offset)
        if not (yield from in_wave()):
            receipt: InboxReceipt = self._write_all([parcel])[0]
            return receipt
        if not (agent_version or (found or inbox).head.sequence):
            agent_version = yield from reading_version(recovery, self._agent_id)

        def ahead(lead: Lead) -> Staged[None]:
            lead(partial(self._send_ahead, found, agent_version, parcel.needs_reader))
            if (sent := inbox.sent) is not None:
                yield from awaiting_report(self._context, sent)
                lead(lambda: self._lead_once() if inbox.sent is sent else None)

        written: InboxReceipt = yield from self._writing(parcel, ahead)
        return written

    def _reading_life(self, next_offset: int) -> Staged[int]:
        """:meth:`_read_life` in a wave, after the inbox was read to ``next_offset``."""
        with suppress(UndecodableRecord, Unprovable):
            if self._life.glance() is None:
                head, life = yield from reading_life(self._context.recovery, self._agent_id)
                self._life.known = KnownLife(head, life, next_offset)
                return _certain_version(head)
        return 0

    def _send_ahead(self, found: Recovered | None, agent_version: int, knows_life: bool) -> None:
        """:meth:`_propose`, if that needs no request. The next leader reads the record back.
        ``knows_life``: the caller has just brought the agent's life up to date.
        """
        inbox = self._inbox
        if inbox.sent is not None:
            return
        if found is not None and not inbox.is_loaded and found.next_offset >= inbox.next_offset:
            inbox.adopt(found)
        if not inbox.read_arrived() or inbox.rivals.is_contended or self._needs_further_reads():
            return
        if not (inbox.head.exists or agent_version):
            return
        with self._changed:
            self._batch = self._choose([each for each in self._waiting if not each.done])
        if _needs_reader(self._batch) and (not knows_life or _has_ended(self._life.known)):
            self._batch = ()
            return
        self._refusal = None
        change, outcomes, has_grown = self._plan(self._batch)
        if (ops := change.ops(agent_version)) and not (has_grown and inbox.head.exists):
            self._outcomes = outcomes
            self._append("CHANGE", encode_patch(ops))
        else:
            self._batch = ()

    def _needs_further_reads(self) -> bool:
        inbox = self._inbox
        return (
            self._needs_agent
            or inbox.head.version < self._least_version
            or seal_of(inbox.agent.document) is not None
            or may_be_successors(inbox.agent)
        )

    def _choose(self, waiting: list[_Outgoing]) -> Sequence[_Outgoing]:
        if self._inbox.sent is not None:
            return list(self._outcomes)
        return waiting[: _fitting([each.write.letters for each in waiting[:MAX_BATCH]])]

    def _contest(self) -> Contest:
        inbox = self._inbox
        return Contest(inbox.rivals, inbox.read_arrived if inbox.sent is None else None)

    def _give_up(self, write: _Outgoing, error: HeadwaterError | None) -> Exception:
        return self._in_doubt() if write in self._batch else self._timed_out()

    def _commit(self, batch: Sequence[_Outgoing]) -> None:
        outcomes = self._propose(batch) if self._inbox.sent is None else {}
        if self._inbox.sent is not None:
            try:
                outcomes = self._outcomes if self._is_admitted() else {}
            except HeadwaterError as error:
                outcomes = dict.fromkeys(batch, self._failure_after_sending(error))
        if self._inbox.next_offset > self.next_offset:
            self.messages = messages_of(self._inbox.agent.document)
            self.next_offset = self._inbox.next_offset
        until = self.next_offset if self._inbox.sent is None else self._inbox.sent.offset + 1
        for each, outcome in (outcomes | self._refusals_after_write(outcomes, until)).items():
            if isinstance(outcome, HeadwaterError):
                each.end(error=outcome)
            else:
                each.end(outcome._replace(until=until))
        self._inbox.sent, self._outcomes = None, {}
        if not outcomes:
            raise TryAgain(self._timed_out())

    def _refusals_after_write(self, outcomes: _Outcomes, until: int) -> _Outcomes:
        """The errors for stored messages that the agent can never read, by its records below
        ``until``. The follower may have lacked some of these records before the write.
        """
        stored = {
            each: outcome.ids
            for each, outcome in outcomes.items()
            if each.write.needs_reader and isinstance(outcome, InboxReceipt) and outcome.ids
        }
        with suppress(HeadwaterError):  # the message is stored, which another error would deny
            if stored and _has_ended(known := self._life.catch_up(until - 1)):
                found = self._context.recovery.recover_or_empty(self._agent_id, until=until - 1)
                if found.head.deleted and found.next_offset >= until:
                    return {}  # it may have taken the messages before its deletion
                if found.head.deleted:  # a delivery follows its agent, and is sent to the next one
                    stored = {each: ids for each, ids in stored.items() if not each.write.asks_run}
                if refusal := _refusal_by(found, known):
                    unread = (e for e, ids in stored.items() if all(map(refusal.applies_to, ids)))
                    return dict.fromkeys(unread, refusal.error)
        return {}

    def _confirmed_refusal(self) -> _Refusal | None:
        self._sync()  # an isolated broker may not know that the id was reused
        with suppress(UndecodableRecord, Unprovable):  # it gets its messages after its repair
            found = self._context.recovery.recover_or_empty(
                self._agent_id, until=self._inbox.next_offset
            )
            return _refusal_by(found, self._life.known)
        return None

    def _propose(self, batch: Sequence[_Outgoing]) -> _Outcomes:
        """Send a record; or, if there is nothing to add, return the outcomes."""
        if self._needs_agent:
            with suppress(AgentNotFound):
                self._read_agent()
        self._refusal, needs_reader = None, _needs_reader(batch)
        known_version = self._load(with_life=needs_reader)
        if needs_reader and _has_ended(self._life.known):
            self._refusal = self._confirmed_refusal()
        if self._inbox.rivals.wait_s():  # loading the inbox has revealed a queue
            return {}
        head, agent_version = self._inbox.head, 0
        if not head.exists:
            agent_version = known_version or self._agent_version()
        change, outcomes, has_grown = self._plan(batch)
        if has_grown and head.exists:
            agent = self._read_agent()
            self._inbox.read_arrived(block=True)
            if not self._inbox.head.exists:
                return {}
            needs = None if agent is None else AgentNeeds.of(agent, self._inbox.agent.document)
            change, outcomes, _ = self._plan(batch, needs)
        if self._inbox.head.version < self._least_version:
            self._skip_lost_versions(agent_version)
            return {}
        if ops := change.ops(agent_version):
            if not self._may_unseal():
                return {}
            self._outcomes = outcomes
            self._append("CHANGE", encode_patch(ops))
            return {}
        self._sync()  # no record proves that these outcomes are from the newest inbox
        change, outcomes, _ = self._plan(batch)
        return {} if change.ops() else outcomes

    def _load(self, *, with_life: bool) -> int:
        """Read the inbox. Returns its agent's version if the inbox is new, and that was read
        meanwhile; else 0. ``with_life``, it also reads the agent's life.
        """

        def load() -> None:
            self._inbox.glance()
            self._inbox.read_arrived(block=True)

        def version() -> int:
            if with_life and (known := self._read_life()):
                return known
            with suppress(HeadwaterError):  # reported if the inbox needs it
                return self._version_at(None)
            return 0

        if self._inbox.is_loaded or not self._context.recovery.is_distant:
            load()
            found = self._read_life() if with_life else 0
        else:
            found = together(load, version)[1]
        return 0 if self._inbox.head.sequence else found

    def _read_life(self) -> int:
        """Bring the agent's life up to date, which needs no request while the follower has its
        records. Returns the agent's version if it did need one; else 0.
        """
        with suppress(UndecodableRecord, Unprovable):  # it gets its messages after its repair
            if self._life.glance() is None:
                return _certain_version(self._life.read().head)
        return 0

    def _skip_lost_versions(self, agent_version: int) -> None:
        """Raise the inbox's version, from which senders of all releases compute their ids. An id
        that the agent has seen would count as taken, and a call would get its former reply.
        """
        inbox, head = self._inbox, self._inbox.head
        self._sync()  # the copy may only be older than that of the agent
        if inbox.head != head or not self._may_unseal():
            return
        self._check_unowned()
        if self._warned_version != (least := self._least_version):
            self._warned_version = least
            log.warning(
                "agent %s: its cursor is above its inbox, which has lost versions %d to %d and any "
                "unread messages in them; new messages continue above the cursor",
                self._agent_id, head.version + 1, least,
            )  # fmt: skip
            self._read_agent()
        change = InboxChange(self._agent_id, inbox.agent, self._cursor, held=self._held)
        change.add(InboxRequest.to_continue(self._cursor.shift, {}), None)
        count = min(least - head.version, _SKIPPED_AT_ONCE)
        inbox.raise_version(encode_patch(change.ops(agent_version)), count)
        self._sync()

    def _agent_version(self) -> int:
        """Raises :class:`AgentNotFound` only after a barrier: an isolated broker has an older log,
        and a child drops its report for that error.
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
        recovery = self._context.recovery
        head = head_of(recovery, self._agent_id, until)
        last = recovery.deletions.last(self._agent_id) if may_be_undone(head) else None
        if last is not None and last.version == head.version:
            raise AgentNotFound(f"agent {self._agent_id!r} was deleted")
        return head.version

    def _may_unseal(self) -> bool:
        """Call off the expiry that has sealed the inbox, if any. Raises :class:`AgentNotFound` if
        it is too late for that; False if the inbox has changed meanwhile.
        """
        if (seal := seal_of(self._inbox.agent.document)) is None:
            return True
        head, is_over = self._inbox.head, call_off_expiry(self._context, seal)
        self._sync()
        if self._inbox.head != head:
            return False
        last = self._context.recovery.deletions.last(self._agent_id)
        if last is not None and predates(self._inbox.agent, last.version):
            self._context.inboxes.delete(self._agent_id, last.version, erase=last.erases)
            return False
        with suppress(Unprovable):  # `last` may be from an isolated broker
            found = self._context.recovery.recover_or_empty(
                self._agent_id, until=self._inbox.next_offset
            )
            is_over = is_over and found.head.exists
        if not is_over:
            raise AgentBeingDeleted(f"agent {self._agent_id!r} has expired, and is being erased")
        return True

    def _plan(
        self, batch: Sequence[_Outgoing], needs: AgentNeeds | None = None
    ) -> tuple[InboxChange, _Outcomes, bool]:
        """The change, its outcomes, and whether the agent should be read first, to remove more."""
        change = InboxChange(self._agent_id, self._inbox.agent, self._cursor, needs, self._held)
        before = change.count // _TRIM_MESSAGES, change.size_bytes // _TRIM_BYTES
        outcomes: _Outcomes = {each: self._add(change, each.write) for each in batch}
        after = change.count // _TRIM_MESSAGES, change.size_bytes // _TRIM_BYTES
        is_full = any(isinstance(each, InboxReceipt) and each.full for each in outcomes.values())
        is_due = self._context.now_ms() >= self._read_ms + _HELD_MS
        is_held = is_due and any(change.old_keys().values())
        return change, outcomes, is_full or is_held or after != before

    def _add(self, change: InboxChange, parcel: _Parcel) -> InboxReceipt | HeadwaterError:
        if parcel.life is not None and parcel.life < self._born_version():
            return AgentNotFound(f"agent {self._agent_id!r} was deleted")
        if parcel.needs_reader and self._refusal is not None:
            first_ids = [change.sent_before(each, parcel.released) for each, _ in parcel.letters]
            if any(map(self._refusal.applies_to, first_ids)):
                return self._refusal.error
        known = self._life.known if parcel.screens_name else None
        if known and may_need_id(parcel.letters[0][0].topic, known.life.waits_for):
            return MayNeedId()
        try:
            return change.add_all(
                parcel.letters, parcel.limits, asks_run=parcel.asks_run, released=parcel.released
            )
        except KeyReused as error:
            return error

    def _born_version(self) -> int:
        """Read after the inbox, whose head a later life moves before it begins."""
        inbox = self._inbox.agent
        if not may_be_successors(inbox):
            return 0
        step = inbox.document["step"] if inbox.head.exists else -1
        if step < 0 or step != self._born[0]:
            last = self._context.recovery.deletions.last(self._agent_id)
            self._born = step, 0 if last is None else last.version
        return self._born[1]

    def _read_agent(self) -> Document | None:
        """The agent's state, whose cursor and held keys are used from now on."""
        self._read_ms = self._context.now_ms()
        replica = self._context.replica  # has the agents that are called, with all their replies
        try:
            found = replica.newest(self._agent_id) if self._agent_id in replica else None
            if found is None or not found.head.exists:
                found = self._context.recovery.recover(self._agent_id)
        except Unprovable:  # the agent gets its messages after its repair
            return None
        self.note_agent(found.agent.document)
        runtime = runtime_of(found.agent.document)
        self._held, self._cursor = HeldKeys.of(runtime, self._read_ms), InboxCursor.of(runtime)
        return found.agent.document

    def _check_unowned(self) -> None:
        if (head := self._inbox.head).owned:
            raise AgentOwned(
                f"agent {self._agent_id!r}: process {head.node_id!r} has claimed its inbox "
                f"{head.agent_id!r}; if that process has ended, open and release this id"
            )

    def _append(self, kind: str, patch: bytes) -> None:
        self._check_unowned()
        self._inbox.append(kind, patch)
        crash_point("inbox.after_send")

    def _append_deletion(
        self, version: int, *, erase: bool, cursor: InboxCursor | None = None
    ) -> None:
        """For an agent that was deleted at ``version``. Without its ``cursor``, all stored messages
        count as unread.
        """
        cursor = cursor or InboxCursor.of(None)
        self._inbox.keep_offsets(
            {} if erase else deletion_entries(self._inbox.agent, version, cursor)
        )
        self._append("DELETE", ERASES if erase else KEEPS)

    def _is_admitted(self) -> bool:
        """Whether the record counts; raises if that cannot be determined."""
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
        sent = self._inbox.sent
        was_refused = sent is not None and sent.error is not None
        is_certain = was_refused and isinstance(error, AuthenticationFailed)
        return error if is_certain else self._in_doubt(error)

    def _sync(self) -> None:
        deadline_s = time.monotonic() + self._timeout_s
        barrier = self._barriers.append(self._inbox.partition, deadline_s)
        self._inbox.read_through(barrier.offset, barrier.message)

    def deleting(self, version: int, cursor: InboxCursor | None, *, erase: bool) -> Staged[None]:
        """Delete the inbox if it was created before the agent's ``version``. Not thread-safe."""
        deadline_s = time.monotonic() + self._timeout_s
        context, name = self._context, self._inbox.head.agent_id
        if (yield from in_wave()):
            self._inbox.load((yield from looking_after_barrier(context, name)))
        else:
            self._sync()
        while predates(self._inbox.agent, version) or (erase and self._inbox.head.deleted):
            if time.monotonic() >= deadline_s:
                raise self._timed_out()
            self._append_deletion(version, erase=erase, cursor=cursor)
            if (yield from seeing_admitted(context, name, self._inbox.sent)) or self._is_admitted():
                return

    def renew(self, version: int) -> None:
        """Append a DELETE, unless a life after the agent's deletion at ``version`` has an inbox
        already. Not thread-safe.
        """
        deadline_s = time.monotonic() + self._timeout_s
        self._sync()
        last = self._inbox.head.sequence and self._context.recovery.deletions.last(self._agent_id)
        while not self._inbox.head.exists or predates(self._inbox.agent, version):
            if time.monotonic() >= deadline_s:
                raise self._timed_out()
            self._append_deletion(version, erase=bool(last and last.erases))
            if self._is_admitted():
                return

    def bring_back(self, returning: Document, version: int, check: Callable[[], object]) -> None:
        """See ``InboxStore.bring_back``. It always writes, and calls ``check`` after it has read
        the inbox. So of this and :meth:`take_back`, one sees the other. Not thread-safe.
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
            head = self._context.recovery.recover_or_empty(
                self._agent_id, until=self._inbox.next_offset
            ).head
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
