"""Transactions: changes of several agents, outputs, and the offsets of an input, all or nothing.

The changes are collected in drafts. At the end of the block, their records are sent in one short
Kafka transaction. It is committed only if each record is the next one that its agent's log admits,
so either all changes count or none does. Agents that were only read are validated after these
records are in the log, which makes transactions serializable. The reasons are in
docs/decisions/ownership.md.
"""

from __future__ import annotations

import itertools
import logging
import math
import queue
import random
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cache, partial
from types import TracebackType
from typing import NamedTuple, Self
from weakref import WeakValueDictionary

from confluent_kafka import Consumer, Message

from headwater.concurrency.clock import back_offs
from headwater.concurrency.locks import SafeLock
from headwater.concurrency.threads import check_cancelled, pause
from headwater.config import Config
from headwater.config.levels import EVENTUAL
from headwater.diagnostics.crash_points import crash_point
from headwater.diagnostics.tracing import span
from headwater.errors import (
    AgentOwned,
    ChangeRejected,
    Conflict,
    HeadwaterError,
    InDoubt,
    RetryableError,
    TopicMismatch,
    Unavailable,
    UndecodableRecord,
    Unprovable,
    UnsupportedValue,
)
from headwater.kafka.consume.transaction_outcomes import ATTEMPT_HEADER, HEADER
from headwater.kafka.errors import NEEDS_NEW_WRITER
from headwater.kafka.produce.user_records import (
    RecordData,
    RecordHeaders,
    RecordParts,
    as_partition,
    as_parts,
    as_topic,
)
from headwater.kafka.produce.writer import TransactionalWriter, take_over_id
from headwater.kafka.topics.acls import CLIENT
from headwater.log.chain import genesis_hash, record_digest
from headwater.log.fold import Admission, Head, admit
from headwater.log.records import IdLike, RecordType, as_id, check_agent_id, parse
from headwater.producer.consistency.barriers import Barriers
from headwater.producer.ownership.claim import Claimant, owned_by, same_session
from headwater.producer.publish.appender import AttemptEncoder
from headwater.producer.publish.markers import outside_record
from headwater.producer.publish.pending import InFlightRecords, PendingRecord
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.lifetime import releasing
from headwater.producer.sessions.mutex import FairMutex
from headwater.producer.sessions.session import Session
from headwater.producer.sessions.unclaimed import UnclaimedSession
from headwater.producer.sessions.working_copy import WorkingCopy
from headwater.producer.transactions.inputs import InputGaps, TransactionInput
from headwater.recovery import Recovered
from headwater.recovery.followers.replicas import copied
from headwater.state.drafts.draft import StateView

log = logging.getLogger("headwater.transaction")

_LONGEST_MS = 10_000
"""Kafka aborts a transaction that is open for longer. That matters if its process has died, and no
reader aborts it first.
"""
_IDLE_S = 3600.0
"""A writer that was idle for longer is not used again. Kafka forgets a transactional id that is not
used for long, by default after 7 days.
"""
_PAUSE_S, _LONGEST_PAUSE_S = 0.01, 0.5
_RETRY_S, _RETRY_WAITS = 0.5, 4
"""How long, and how many times, the loser of a conflict waits for earlier losers."""
_MOST_LOSERS = 16
"""Further losers do not wait. Each waiting loser occupies a thread, and async tasks have only twice
as many threads for their commits.
"""
_FOLLOWED_BYTES = 100_000
"""An agent is followed if its recovery has read this much. A smaller one is cheaper to recover."""
_attempt_numbers = itertools.count(1)


class FreeAgent(WorkingCopy):
    """An agent without an owner, changed by compare-and-set."""

    def __init__(self, context: Context, who: Claimant, recovered: Recovered) -> None:
        super().__init__(context, who, recovered)
        self._take_in(recovered)

    def _take_in(self, recovered: Recovered) -> None:
        """Base the next record on this recovery. Raises :class:`AgentOwned` if it has an owner."""
        if recovered.head.owned:
            raise owned_by(
                recovered.head,
                "a transaction changes it only through its session, or while it has no owner",
            )
        self._head: Head = recovered.head
        self._is_blank = recovered.version > 0 and not recovered.agent.document["session_id"]
        """Whether the agent was deleted, and has had no change since. A claim may have followed."""
        self._next_offset = recovered.next_offset
        self._inbox.begin_at(recovered.next_offset, is_void=recovered.head.deleted)

    @property
    def version(self) -> int:
        """The agent's version before the transaction."""
        return self._head.version

    def _join(self, transaction: object) -> StateView:
        """Open a draft, which only ``transaction`` publishes."""
        return self._open_draft()

    def _leave(self, holder: object) -> None:
        self._roll_back_draft()

    def _extend(self, patch: bytes) -> tuple[PendingRecord, bytes]:
        """The pending record and the bytes to send for a patch, which extends the agent's head."""
        if self._is_blank:
            # The id is used again, so a stalled sender must not add to the deleted agent's inbox.
            self._context.inboxes.renew(self._head)
        encoder = AttemptEncoder(self._context.lease, self._who)
        return encoder.extend(self._head, "CHANGE", patch, self._context.event_time_ms())

    def _comes_first(self, pending: PendingRecord) -> bool:
        """Whether no other record extends the head before this one."""
        return self.is_current(pending.offset)

    def is_current(self, until: int) -> bool:
        """Whether no record before offset ``until`` extends the head.

        A record of a transaction counts as a rival whatever its outcome. If this waited for the
        outcome, two transactions could wait for each other.
        """
        events = self._context.recovery.undecided.topic("events")
        key = self.agent_id.encode()
        try:
            for batch in events.batches(self._partition, self._next_offset, until):
                if any(message.key() == key and self._is_rival(message) for message in batch):
                    return False
        except Unprovable:  # the records were deleted meanwhile
            return False
        return True

    def _is_rival(self, message: Message) -> bool:
        """Whether a record of this agent would be admitted at the head that was read."""
        try:
            change = parse(message.key(), message.value(), self._context.recovery.skips)
        except UndecodableRecord:
            return False
        return admit(self._head, change) is Admission.ADMITTED

    def _prepare_retry(self) -> None:
        """After an abort: read the agent again. Raises :class:`Conflict` if it has changed."""
        recovered = self._context.recovery.recover_or_empty(self.agent_id)
        self._causality.recovered(self._partition, recovered.next_offset)
        before = self._head
        self._take_in(recovered)
        if recovered.version != before.version:
            self._install(recovered.agent.document)
            raise Conflict(
                f"agent {self.agent_id!r}: another change came first, and the transaction changed "
                f"nothing; the state is now at version {recovered.version}: run the block again",
                self.copy(),
            )

    def _end_transaction(self, pending: PendingRecord, committed: bool) -> None:
        """Take in the outcome of the record."""
        if committed:
            self._close_draft()

    def _follow_up(self) -> None:
        """After the commit: start the children that the change has spawned. This raises nothing,
        and the compactor completes what it leaves undone.
        """
        try:
            recovered = self._context.recovery.recover_or_empty(self.agent_id)
        except HeadwaterError as error:
            log.warning("agent %s: its children may not be started yet: %s", self.agent_id, error)
            return
        with releasing(UnclaimedSession(self._context, self._who, recovered)) as session:
            session._follow_up()


Member = Session | FreeAgent
"""An agent of a transaction."""
Patches = Sequence[tuple[Member, bytes]]
"""The agents that a transaction changes, each with its encoded patch."""


class NamedWriter(NamedTuple):
    """A transactional producer with its id."""

    name: str
    """The transactional id."""
    writer: TransactionalWriter
    until_s: float = math.inf
    """An idle writer may be used again until this time."""


class _CommitMutex(FairMutex):
    """Orders this process's commits that use one agent, or one partition of an input. It exists
    only while a commit refers to it.
    """

    __slots__ = ("__weakref__", "_commits", "_losers", "_retry")

    def __init__(self, busy: str, timeout_s: float) -> None:
        super().__init__(busy, timeout_s)
        self._retry = threading.Lock()
        """The right to run a block again. A loser takes it, and the next commit releases it."""
        self._losers: set[object] = set()
        """The transactions that wait in :meth:`stagger`."""
        self._commits = 0

    def stagger(self, loser: object) -> None:
        """Before a conflict is raised: wait for earlier losers, as long as they keep committing.

        If all losers ran their blocks again at once, n transactions would need n * n / 2 attempts.
        """
        try:
            self._losers.add(loser)
            if len(self._losers) > _MOST_LOSERS:
                return
            for _ in range(_RETRY_WAITS):
                commits_before = self._commits
                if self._retry.acquire(timeout=_RETRY_S):
                    return
                if self._commits == commits_before:  # the earlier loser may never try again
                    return
                check_cancelled()
        finally:
            self._losers.discard(loser)

    def note_commit(self) -> None:
        """Let the next loser continue. The caller holds the mutex."""
        self._commits += 1
        if self._retry.locked():
            self._retry.release()


class TransactionWriters:
    """A process's transactional producers, each with an id that no other process has. They are kept
    for later transactions, because opening one takes 0.1 s.
    """

    def __init__(self, context: Context) -> None:
        self._config = context.config
        self._prefix = transactional_prefix(context.config, context.lease.incarnation)
        self._numbers = itertools.count(1)
        self._idle: queue.SimpleQueue[NamedWriter] = queue.SimpleQueue()
        self._closed = False
        self._existing_topics: set[str] = set()
        self.gaps = InputGaps()
        self._lock = SafeLock()
        self._mutexes: WeakValueDictionary[object, _CommitMutex] = WeakValueDictionary()
        # With this, the process's readers abort a transaction that keeps them waiting for long.
        context.recovery.transactions.end = self.end

    def mutex_of(self, subject: object) -> _CommitMutex:
        """The mutex for this process's commits that use an agent, or a partition of an input."""
        busy = f"{subject!r}: a transaction is being committed"
        timeout_s = self._config.send_timeout.total_seconds()
        with self._lock:
            return self._mutexes.setdefault(subject, _CommitMutex(busy, timeout_s))

    def take(self) -> NamedWriter:
        """A writer without a transaction, for one thread."""
        with suppress(queue.Empty):
            named = self._idle.get_nowait()
            while named.until_s < time.monotonic():
                self.discard(named)
                named = self._idle.get_nowait()
            return named
        name = f"{self._prefix}{next(self._numbers)}"
        return NamedWriter(name, _open_writer(self._config, name))

    def give_back(self, named: NamedWriter) -> None:
        """Keep a writer whose transaction has ended for the next one."""
        self._idle.put(named._replace(until_s=time.monotonic() + _IDLE_S))
        if self._closed:
            self.close()

    def discard(self, named: NamedWriter) -> None:
        """Close a writer in the background, which aborts its transaction if that is still open."""
        with suppress(RuntimeError):  # Python starts no thread at exit; Kafka aborts it then
            threading.Thread(
                target=named.writer.close, name="headwater-transaction", daemon=True
            ).start()

    def require(self, topic: str) -> None:
        """Raise if a topic is missing or hidden from this client. A transaction would wait for it
        until its timeout, and hold up the readers of `events` meanwhile.
        """
        if topic in self._existing_topics:
            return
        named = self.take()
        try:
            refusal = named.writer.refusal_of(topic)
        except BaseException:
            self.discard(named)
            raise
        self.give_back(named)
        if refusal is not None:
            raise refusal
        self._existing_topics.add(topic)

    def forget_topics(self) -> None:
        """Check each topic again: a transaction has failed, perhaps because one was deleted."""
        self._existing_topics.clear()

    def end(self, name: str) -> None:
        """See :func:`end_transaction`."""
        end_transaction(self._config, name)

    def close(self) -> None:
        """Disconnect idle writers now, and others as they come back."""
        self._closed = True
        while True:
            try:
                self._idle.get_nowait().writer.close()
            except queue.Empty:
                return


def transactional_prefix(config: Config, incarnation: bytes) -> str:
    """The prefix of all transactional ids of one process."""
    return f"{CLIENT.transactional_id(config)}-{incarnation.hex()}-"


def end_transaction(config: Config, name: str) -> None:
    """Abort the transaction of an id, unless it is decided already. Afterwards, its outcome is
    final. The id may be any client's; for an id without the clients' prefix, this does nothing.
    """
    if name.startswith(CLIENT.transactional_id(config)):
        _open_writer(config, name).close()


def _open_writer(config: Config, name: str) -> TransactionalWriter:
    """Take over a transactional id. That fences its former writer, and ends its transaction."""
    timeout_s = config.send_timeout.total_seconds()
    return take_over_id(
        config,
        name,
        "events",
        "a transaction",
        check_cancelled,
        transaction_timeout_ms=_LONGEST_MS,
        message_timeout_ms=min(_LONGEST_MS, round(timeout_s * 1000)),
        # The coordinator rejects a transaction that begins right after another: retry soon.
        retry_backoff_ms=2,
        # For a user's topics: Java's rule, where librdkafka's default is CRC-32.
        partitioner="murmur2_random",
    )


class _Output(NamedTuple):
    """A record for another topic."""

    topic: str
    partition: int
    parts: RecordParts


class _JoinedAgent(NamedTuple):
    """An agent of a transaction, and its draft."""

    member: Member
    state: StateView


class _SentEvent(NamedTuple):
    """A record that an attempt has written to the topic `events`."""

    member: Member | None
    """None for the marker of a transaction that changes no agent."""
    partition: int
    pending: PendingRecord


class Transaction:
    """``with hw.transaction() as tx``: everything done with ``tx`` happens at the end of the block,
    or nothing does. An exception inside the block publishes nothing.
    Threads may add agents at the same time; each draft is for one thread at a time.
    """

    def __init__(
        self,
        context: Context,
        writers: TransactionWriters,
        upgrade: Callable[[str], Session | UnclaimedSession] | None,
    ) -> None:
        self._context = context
        self._writers = writers
        self._upgrade = upgrade
        """Opens an agent without a claim, which migrates its state; None without migrations."""
        self._timeout_s = context.config.send_timeout.total_seconds()
        self._members: dict[str, _JoinedAgent] = {}
        """By agent id, in the order in which the agents were added."""
        self._outputs: list[_Output] = []
        self._required_topics: set[str] = set()
        """The output topics whose existence is checked before the Kafka transaction begins. Only
        ``ctx.produce`` adds to it; :meth:`send` does not."""
        self._input: TransactionInput | None = None
        self._unchanged: list[Member] = []
        """The agents that were only read, or set to the values that they had."""
        self._sent: list[_SentEvent] = []
        """The events of the present attempt."""
        self._undecided_id: str | None = None
        """The transactional id, once a commit may have been sent and its outcome is not known."""
        self._ended = False
        """Whether the commit has begun, or the transaction was abandoned. Nothing can be added."""
        self._has_left = False
        """Whether :meth:`abandon` has begun to take back the members' drafts."""
        self._end_lock = SafeLock()
        """Makes sure that no member is added once the transaction has ended."""
        self._join_lock = SafeLock()
        """Lets one thread at a time join a session, so that each is joined only once."""
        self.committed: bool | None = None
        """Whether the transaction counts; None before its end, and while that is not known."""

    def change(
        self, agent: IdLike | Session | UnclaimedSession, *, session: IdLike | None = None
    ) -> StateView:
        """The state of an agent, to be changed until the block ends.

        ``agent`` is a session of this client that owns its agent, whose other changes then wait; or
        the id of an agent without an owner, which gets the session id ``session`` or keeps its own.
        Raises :class:`AgentOwned` for an id whose agent has an owner.
        """
        self._check_open()
        agent_id = check_agent_id(agent.agent_id if isinstance(agent, WorkingCopy) else agent)
        if isinstance(agent, Session):
            with self._join_lock:
                if agent_id not in self._members:
                    self._add(agent)
        elif agent_id not in self._members:
            self._add(self._read_free_agent(agent_id, session))
        return self._members[agent_id].state

    def _add(self, member: Member) -> None:
        try:
            state = member._join(self)
            with self._end_lock:
                self._check_open()
                # If another thread has added the same id meanwhile, that thread's draft counts.
                self._members.setdefault(member.agent_id, _JoinedAgent(member, state))
        finally:
            self._leave_unless_member(member)

    def _leave_unless_member(self, member: Member) -> None:
        """After an attempt to join: take the draft back, unless the agent has become a member."""
        joined = self._members.get(member.agent_id)
        is_member = joined is not None and joined.member is member
        if not is_member or self._has_left:
            member._leave(self)

    def version_of(self, agent_id: IdLike) -> int:
        """The version that an agent, which was changed, will have."""
        return self._members[check_agent_id(agent_id)].member.version + 1

    def send(
        self,
        topic: str,
        value: RecordData,
        key: RecordData = None,
        *,
        partition: int = -1,
        headers: RecordHeaders = None,
    ) -> None:
        """Write a record to any topic, if the transaction commits. Consumers have to read committed
        records, which is librdkafka's default but not Java's.

        Notes:
        - Text becomes UTF-8. Another type raises ``UnsupportedValue``, and an illegal topic name
          raises ``ConfigError``. A record of over 1 MB fails the commit.
        - Without ``partition``, a key goes to the partition that Java's producers choose, unless
          you set ``HEADWATER_KAFKA_PARTITIONER``. A record without a key goes to any partition.
        """
        self._check_open()
        parts = as_parts(value, key, headers, UnsupportedValue)
        self._outputs.append(_Output(as_topic(topic), as_partition(partition), parts))

    def consume(self, consumer: Consumer, *messages: Message) -> None:
        """Mark ``messages`` as consumed if the transaction commits. ``consumer`` must have read
        them as a member of its group, and must not commit offsets by itself.

        Notes:
        - Pass all records of a batch. ``InputRevoked.inputs`` lists the refused ones, so that you
          can run the block again without them.
        - A rebalance raises ``Conflict``. Poll before you run the block again.
        - After 25 refusals of one record the error becomes ``ChangeRejected``, which ends a loop
          that retries every ``Conflict``.
        - Headwater does not enforce the order of a partition's records.
        - To consume records again on purpose, move the group's offset back with
          ``consumer.commit(offsets=...)``. A ``seek()`` alone is not enough.
        """
        self._check_open()
        for message in messages:
            if self._input is None:
                self._input = TransactionInput(consumer, self._writers.gaps)
            if self._input.consumer is not consumer:
                raise ChangeRejected("a transaction takes its input from one consumer")
            self._input.add(message)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error_type is None:
            self.commit()
            return
        self.abandon()
        for member, _ in self._members.values():
            if isinstance(member, Session) and error is not None:
                member._note_failed_block(error)
        if isinstance(error, Exception) and not isinstance(error, RetryableError):
            self._check_seen_together()

    def _check_seen_together(self) -> None:
        """Raise :class:`Conflict` in place of the block's exception, if that exception may be due
        to states that never existed at the same time.
        """
        # If all other agents are unchanged, they were still current when the last one was read.
        for member, _ in list(self._members.values())[:-1]:
            if isinstance(member, FreeAgent):
                with suppress(AgentOwned, Unavailable):
                    member._prepare_retry()  # only for its Conflict; nothing is retried

    def abandon(self) -> None:
        """End the transaction before its commit, and take back all drafts."""
        with self._end_lock:
            self._ended = self._has_left = True
        for member, _ in self._members.values():
            member._leave(self)

    def commit(self) -> None:
        """Make everything happen; the end of the block calls this.

        Raises :class:`Conflict` if an agent without an owner was changed meanwhile, and
        :class:`Unavailable` if the brokers do not answer; nothing has happened then, and the block
        can be run again, but after :class:`InputRevoked` only with other messages. Raises
        :class:`InDoubt` if it is not known whether the transaction was committed; :meth:`settle`
        tells.
        """
        with self._end_lock:
            self._check_open()
            self._ended, self.committed = True, False
        contended = None  # the first mutex that another commit held
        try:
            self._require_topics()
            patches = self._pack_drafts()
            mutexes = self._commit_mutexes()
            with span("transaction"), ExitStack() as held:
                for mutex in mutexes:
                    if contended is None and mutex.first() is not None:
                        contended = mutex
                    held.enter_context(mutex())
                if contended is not None:
                    self._prepare_retries()  # finds a conflict without writing records in vain
                self._attempt_until_committed(patches)
                for mutex in mutexes:
                    mutex.note_commit()
        except Conflict:
            # A transaction with an input does not wait, since its consumer has to keep polling.
            if contended is not None and self._input is None:
                self.abandon()
                contended.stagger(self)
            raise
        finally:
            self.abandon()
        self._follow_up()
        for member, _ in self._members.values():
            if (loop := member._loop) is not None:
                loop.after_change(EVENTUAL, is_empty=member in self._unchanged)

    def _follow_up(self) -> None:
        for member, _ in self._members.values():
            if self.committed and member._has_follow_up:
                member._follow_up()

    def _require_topics(self) -> None:
        try:
            for topic in self._required_topics:
                self._writers.require(topic)
        except TopicMismatch:
            raise self._refusal_error("the brokers report an unknown topic") from None

    def _refusal_error(self, cause: object) -> Unavailable:
        topics = ", ".join(sorted({output.topic for output in self._outputs}))
        advice = f". Check that its output topics exist: {topics}" if topics else ""
        return Unavailable(f"a transaction was refused, and changed nothing: {cause}{advice}")

    def _pack_drafts(self) -> Patches:
        """The patches of the changed agents. All other agents are added to `_unchanged`."""
        patches = []
        for member, _ in self._members.values():
            if isinstance(member, Session):
                member._check_joined(self)
            if (patch := member._pack_draft()) is None:
                self._unchanged.append(member)
            else:
                patches.append((member, patch))
        return patches

    def _commit_mutexes(self) -> list[_CommitMutex]:
        """The mutexes of this transaction's agents and input partitions. They keep out the commits
        of this process that would abort this one, or consume from the same partition.

        Every commit takes them in the same order, so that none can deadlock.
        """
        inputs = self._input.offsets if self._input else {}
        subjects = (*sorted(self._members), *sorted(inputs))
        return [self._writers.mutex_of(subject) for subject in subjects]

    def _prepare_retries(self) -> None:
        """Check that each draft can still be sent. Raises :class:`Conflict` if an agent changed."""
        for member, _ in self._members.values():
            member._prepare_retry()

    def settle(self) -> bool:
        """Whether the transaction was committed; this is final. Needed only after :class:`InDoubt`,
        or where an exception, as from a signal, has interrupted the end of the block.

        Raises :class:`Unavailable` while the brokers do not answer.
        """
        self.abandon()
        if self._undecided_id is not None:
            self._find_outcome(self._undecided_id)
            self._follow_up()
        return bool(self.committed)

    def _find_outcome(self, name: str) -> bool:
        """End a transaction whose commit may have been sent; return whether it was committed."""
        self._writers.end(name)
        first = self._sent[0]  # all events of a transaction have the same outcome
        outcomes = self._context.recovery.transactions
        committed = bool(outcomes.committed(first.partition, [first.pending.offset]))
        self._conclude(committed)
        return committed

    def _check_open(self) -> None:
        if self._ended:
            raise ChangeRejected("this transaction has ended; begin another with hw.transaction()")

    def _read_free_agent(self, agent_id: str, session_id: IdLike | None) -> FreeAgent:
        if self._upgrade is not None:
            self._upgrade(agent_id).release()  # opened only so that its migrations run
        recovered = self._newest(agent_id)
        who = same_session(recovered)
        if session_id is not None:
            who = replace(who, session_id=as_id(session_id, "session"))
        return FreeAgent(self._context, who, recovered)

    def _newest(self, agent_id: str) -> Recovered:
        """An agent at the end of its log, with a document of its own. A large one stays in memory,
        so that the next transaction need not recover it.
        """
        replica = self._context.replica
        if agent_id in replica:
            return copied(replica.newest(agent_id))
        recovered = self._context.recovery.recover_or_empty(agent_id)
        if recovered.size_bytes >= _FOLLOWED_BYTES and not recovered.head.owned:
            replica.follow([copied(recovered)])
        return recovered

    def _attempt_until_committed(self, patches: Patches) -> None:
        """Run Kafka transactions until one is committed, or fails for good."""
        deadline_s = time.monotonic() + self._timeout_s
        pauses = back_offs(_PAUSE_S, _LONGEST_PAUSE_S)
        while not self._attempt(patches):
            if time.monotonic() > deadline_s:
                raise Conflict(
                    "a transaction was aborted again and again, because others change the same "
                    "agents, and changed nothing; run the block again"
                )
            # A random pause, so that two transactions that aborted each other do not collide again.
            pause(random.uniform(0, next(pauses)))
            self._prepare_retries()

    def _attempt(self, patches: Patches) -> bool:
        """Run one Kafka transaction. Returns False if it was aborted, and may succeed next time."""
        is_read_only = not (patches or self._outputs or self._input)
        if is_read_only:
            self.committed = self._are_reads_current()
            return self.committed
        self._context.check_clock()
        named = self._writers.take()
        writer = named.writer
        try:
            may_commit = self._prepare(named, patches)
            is_reusable = True
            if not may_commit:
                is_reusable = writer.abort()
        except BaseException as error:
            # No commit was sent, and none will be.
            self._writers.discard(named)
            self._writers.forget_topics()
            self._conclude(committed=False)
            # The transaction took so long that a reader aborted it, or its writer is unreliable.
            if isinstance(error, NEEDS_NEW_WRITER):
                return False
            if isinstance(error, Unavailable):
                raise self._refusal_error(error) from error
            raise
        if not may_commit:
            if is_reusable:
                self._writers.give_back(named)
            else:
                self._writers.discard(named)
            self._conclude(committed=False)
            return False
        # Noted before the commit is sent, so that settle() can find the outcome after any error.
        self._undecided_id, self.committed = named.name, None
        try:
            crash_point("transaction.before_commit")
            writer.commit()
            crash_point("transaction.after_commit")
        except BaseException as error:
            self._writers.discard(named)
            if not isinstance(error, HeadwaterError):
                raise
            return self._outcome_after_error(named.name, error)
        self._writers.give_back(named)
        self._conclude(committed=True)
        return True

    def _outcome_after_error(self, name: str, error: HeadwaterError) -> bool:
        """Whether a commit that raised ``error`` took effect. Raises :class:`InDoubt`."""
        log.info("looking for the outcome of a transaction: %s", error)
        try:
            return self._find_outcome(name)
        except HeadwaterError as lookup_error:
            for member, _, pending in self._sent:
                if isinstance(member, Session):
                    member._leave_in_doubt(pending)
            raise self._in_doubt(lookup_error) from error

    def _in_doubt(self, cause: HeadwaterError) -> InDoubt:
        agents = ", ".join(map(repr, self._members)) or "no agent"
        return InDoubt(
            f"a transaction that changes {agents} may have been committed or not; call settle() on "
            f"it to learn which: {cause}"
        )

    def _prepare(self, named: NamedWriter, patches: Patches) -> bool:
        """Write everything, without committing it. Returns whether all changes would count."""
        writer = named.writer
        self._sent = []
        # By these headers, readers know to wait for the transaction's outcome, and can abort it.
        attempt_headers = [
            (HEADER, named.name.encode()),
            (ATTEMPT_HEADER, b"%d" % next(_attempt_numbers)),
        ]
        writer.begin()
        for member, patch in patches:
            self._send_event(named, member, patch, attempt_headers)
        if not patches:
            self._send_event(named, None, b"", attempt_headers)
        for topic, partition, parts in self._outputs:
            writer.put(topic, partition, parts.key, parts.value, headers=parts.headers)
        writer.settle()
        if self._input is not None:
            offsets, group = self._input.validate(self._timeout_s)
            writer.add_offsets(offsets, group)
        crash_point("transaction.all_sent")
        # The reads are checked only now that all writes are in the log. That prevents write skew.
        if not self._are_reads_current():
            return False
        return all(
            member is None or member._comes_first(pending) for member, _, pending in self._sent
        )

    def _send_event(
        self,
        named: NamedWriter,
        member: Member | None,
        patch: bytes,
        attempt_headers: list[tuple[str, bytes]],
    ) -> None:
        """Write the change of a member or, for None, a :meth:`_marker`."""
        if member is None:
            key = named.name
            pending, value = self._marker(key)
        else:
            key = member.agent_id
            pending, value = member._extend(patch)
        partition = self._context.recovery.partition_of(key)
        self._sent.append(_SentEvent(member, partition, pending))
        headers = [*attempt_headers, *self._context.causality.headers(partition)]
        if member is not None:
            # The mark of the step's timing stays due, since an abort may take this record back.
            headers += member._step_marks.headers()
        events = self._context.config.topic("events")
        store_offset = partial(setattr, pending, "offset")
        named.writer.put(events, partition, key.encode(), value, store_offset, headers=headers)
        crash_point("transaction.event_sent")

    def _are_reads_current(self) -> bool:
        """Whether the unchanged agents are still as they were read."""
        deadline_s = time.monotonic() + self._timeout_s
        # One barrier serves all agents of its partition.
        barrier_of = cache(partial(Barriers(self._context).append, deadline_s=deadline_s))
        for member in self._unchanged:
            if isinstance(member, Session):
                member.check_ownership()
            elif not member.is_current(barrier_of(member.recovered.partition).offset):
                return False
        return True

    def _marker(self, name: str) -> tuple[PendingRecord, bytes]:
        """An event for a transaction that changes no agent, so that its outcome can be read."""
        value = outside_record(
            self._context.lease, name, RecordType.BARRIER, prev=genesis_hash(name)
        )
        # The pending record only holds the offset, so it needs no generation of the lease.
        return InFlightRecords(self._context.lease, -1).add(record_digest(value), 0), value

    def _conclude(self, committed: bool) -> None:
        """Pass the outcome of an attempt on to the members and the input. This may be repeated."""
        for member, partition, pending in self._sent:
            if committed:
                self._context.causality.saw(partition, pending.offset + 1)
            if member is not None:
                member._end_transaction(pending, committed)
        if committed and self._input is not None:
            self._input.conclude()
        self.committed = committed
        # This comes last: if an exception strikes earlier, settle() does all of the above again.
        self._undecided_id = None
