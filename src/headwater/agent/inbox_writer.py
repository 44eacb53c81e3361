"""Appends messages to an inbox by compare-and-set, and reads each record back.

A record extends one head, so it counts once at most, and never after a later one of its sender.
"""

from __future__ import annotations

import logging
import secrets
import threading
import time
from dataclasses import dataclass

from confluent_kafka import KafkaError, Message

from headwater.agent.append import AttemptEncoder
from headwater.agent.barriers import Barriers
from headwater.agent.claim import Claimant
from headwater.agent.context import Context
from headwater.agent.large import in_one_record
from headwater.agent.publisher import NOT_SENT
from headwater.clock import wall_ms
from headwater.crash import crash_point
from headwater.errors import (
    AgentNotFound,
    AgentOwned,
    AuthenticationFailed,
    HeadwaterError,
    InboxFull,
    InDoubt,
    Unavailable,
    Unprovable,
)
from headwater.kafka.errors import to_headwater
from headwater.log.deletions import ERASES, KEEPS
from headwater.log.fold import Head
from headwater.log.inboxes import MAX_BATCH, InboxChange, InboxLimits, predates
from headwater.recovery.checkpoints import head_of
from headwater.recovery.inboxes import InboxCopy
from headwater.state.inbox import InboxCursor, StoredMessage
from headwater.state.patch import encode_patch
from headwater.state.runtime import runtime_of
from headwater.threads import check_cancelled

log = logging.getLogger("headwater.inbox")

_TRIM_MESSAGES, _TRIM_BYTES = 32, 256 << 10
"""Each time an inbox has grown by so much, its sender reads which messages were taken."""
_BATCH_BYTES = 512 << 10
_LONGEST_PAUSE_S = 4.0
_STEP_S = 0.05

SendOutcome = int | HeadwaterError


@dataclass(slots=True, eq=False)
class _Outgoing:
    message: StoredMessage
    limits: InboxLimits | None
    outcome: SendOutcome | None = None


@dataclass(slots=True, eq=False)
class _InboxRecord:
    """A record that was sent, with the outcomes that hold if it is admitted."""

    base: Head
    hash: bytes
    outcomes: dict[_Outgoing, SendOutcome]
    sent_s: float
    report: Message | None = None
    error: HeadwaterError | None = None

    def __call__(self, error: KafkaError | None, message: Message) -> None:
        if error is None:
            self.report = message
        else:
            self.error = to_headwater(error, "sending a message")

    def is_reported(self) -> bool:
        return self.report is not None or self.error is not None


class InboxWriter:
    """Writes to one inbox. Thread-safe: one caller at a time writes the messages of all that wait,
    in one record. If that caller is interrupted, the next one reads the record back.
    """

    def __init__(self, context: Context, barriers: Barriers, agent_id: str) -> None:
        self._context = context
        self._barriers = barriers
        self._agent_id = agent_id
        self._copy = InboxCopy(context.recovery, agent_id)
        who = Claimant(agent_id=self._copy.inbox_id, session_id="inbox", request_id=None)
        self._encoder = AttemptEncoder(context.lease, who)
        self._cursor = InboxCursor.of(None)
        self._timeout_s = context.config.send_timeout.total_seconds()
        self._changed = threading.Condition()
        self._queue: list[_Outgoing] = []
        self._leader: _Outgoing | None = None
        self._batch: list[_Outgoing] = []
        """The messages that may be in a record whose outcome is not known."""
        self._sent: _InboxRecord | None = None
        self._round_trip_s, self._pause_s, self._losses = 0.05, 0.0, 0
        self.used_s = time.monotonic()
        self.next_offset = 0
        """After the last message that this writer has acknowledged."""

    @property
    def size_bytes(self) -> int:
        """The size of the payloads that it keeps in memory."""
        return sum(len(each.payload) for each in self._copy.messages)

    def send(self, message: StoredMessage, limits: InboxLimits | None) -> int:
        """Store a message, and return its id."""
        own, deadline_s = _Outgoing(message, limits), time.monotonic() + self._timeout_s
        try:
            with self._changed:
                self._queue.append(own)
            while self._lead(own, deadline_s):
                self._write_batch()
        finally:
            with self._changed:
                self._queue = [each for each in self._queue if each is not own]
                if self._leader is own:
                    self._leader = None
                    self._changed.notify_all()
        if isinstance(own.outcome, HeadwaterError):
            raise own.outcome
        assert own.outcome is not None
        return own.outcome

    def _lead(self, own: _Outgoing, deadline_s: float) -> bool:
        """Wait until the message has an outcome (False), or it is this caller's turn to write."""
        with self._changed:
            while own.outcome is None:
                check_cancelled()
                if time.monotonic() >= deadline_s:
                    own.outcome = self._in_doubt() if own in self._batch else self._timed_out()
                elif self._leader in (None, own):
                    self._leader = own
                    return True
                else:
                    self._changed.wait(_STEP_S)
        return False

    def _write_batch(self) -> None:
        """One attempt. Messages that another sender's record displaced stay without an outcome."""
        try:
            outcomes = self._propose() if self._sent is None else {}
            if self._sent is not None:
                outcomes = self._sent.outcomes if self._is_admitted(self._sent) else {}
                self._losses = 0 if outcomes else self._losses + 1
                if outcomes and not self._sent.base.exists:
                    self._delete_if_orphaned()
        except HeadwaterError as error:
            refused = self._sent is None or isinstance(self._sent.error, AuthenticationFailed)
            failure = error if refused else self._in_doubt(error)
            outcomes = dict.fromkeys(self._batch or list(self._queue), failure)
        with self._changed:
            self.next_offset = self._copy.next_offset
            for each, outcome in outcomes.items():
                each.outcome = outcome
            self._sent, self._batch = None, []
            self._changed.notify_all()

    def _propose(self) -> dict[_Outgoing, SendOutcome]:
        """Send a record; or, if there is nothing to add, return the outcomes."""
        self._give_way()
        self._choose_batch()
        self._copy.read()
        head, agent_version = self._copy.agent.head, 0
        if not head.exists:
            agent_version = head_of(self._context.recovery, self._agent_id).version
            self._context.recovery.formats.require()  # an older release would restore the cursor
        change, outcomes, has_grown = self._plan()
        if has_grown and head.exists:
            self._read_cursor()
            self._copy.read()
            if not (head := self._copy.agent.head).exists:
                return {}
            change, outcomes, _ = self._plan()
        if ops := change.ops(agent_version):
            self._produce("CHANGE", encode_patch(ops), outcomes)
            return {}
        self._sync()  # no record proves that these outcomes are from the newest inbox
        change, outcomes, _ = self._plan()
        return {} if change.ops() else outcomes

    def _give_way(self) -> None:
        """While records collide, all pause, and winners longest, so that no sender starves."""
        rivals = self._copy.count_rivals(wall_ms(), 1000 * (1 + 2 * self._pause_s))
        self._pause_s = min(_LONGEST_PAUSE_S, 3 * rivals * self._round_trip_s)
        if rivals:
            share = secrets.randbelow(1000) / 1000 / min(1 + self._losses / 2, 3)
            until_s = time.monotonic() + self._pause_s * share
            while (left_s := until_s - time.monotonic()) > 0:
                check_cancelled()
                time.sleep(min(left_s, 5 * _STEP_S))

    def _choose_batch(self) -> None:
        with self._changed:
            self._batch, size_bytes = [], 0
            for each in [each for each in self._queue if each.outcome is None][:MAX_BATCH]:
                size_bytes += len(each.message.payload)
                if self._batch and size_bytes > _BATCH_BYTES:
                    break
                self._batch.append(each)

    def _plan(self) -> tuple[InboxChange, dict[_Outgoing, SendOutcome], bool]:
        """The change, its outcomes, and whether taken messages should be removed first."""
        change = InboxChange(self._agent_id, self._copy.agent, self._cursor)
        before = change.count // _TRIM_MESSAGES, change.size_bytes // _TRIM_BYTES
        outcomes: dict[_Outgoing, SendOutcome] = {
            each: change.add(each.message, each.limits) for each in self._batch
        }
        after = change.count // _TRIM_MESSAGES, change.size_bytes // _TRIM_BYTES
        is_full = any(isinstance(outcome, InboxFull) for outcome in outcomes.values())
        return change, outcomes, is_full or after != before

    def _read_cursor(self) -> None:
        try:
            found = self._context.recovery.recover(self._agent_id)
        except Unprovable:  # the agent gets its messages after its repair
            return
        self._cursor = InboxCursor.of(runtime_of(found.agent.document))

    def _produce(self, kind: str, patch: bytes, outcomes: dict[_Outgoing, SendOutcome]) -> None:
        context, copy, head = self._context, self._copy, self._copy.agent.head
        if head.owned:
            raise AgentOwned(
                f"agent {self._agent_id!r}: process {head.node_id!r} has claimed its inbox "
                f"{copy.inbox_id!r}; if that process has ended, open and release this id"
            )
        patch = in_one_record(context, copy.inbox_id, patch, block=True)
        pending, value = self._encoder.extend(head, kind, patch, wall_ms())
        sent = self._sent = _InboxRecord(head, pending.hash, outcomes, time.monotonic())
        copy.await_successor()
        try:
            headers, report = context.causality.stamp(copy.partition, sent)
            key = copy.inbox_id.encode()
            context.publisher.send(copy.partition, key, value, report, True, headers)
        except NOT_SENT:
            self._sent = None
            raise
        crash_point("inbox.after_send")

    def _is_admitted(self, sent: _InboxRecord) -> bool:
        """Whether the record counts; raises if that cannot be determined."""
        self._context.publisher.wait(sent.is_reported, self._timeout_s)
        if sent.report is None:
            raise sent.error or Unavailable("the brokers did not acknowledge it in time")
        until = (sent.report.offset() or 0) + 1
        crash_point("inbox.after_ack")
        self._copy.read(until, sent.report)
        self._context.causality.saw(self._copy.partition, until)
        self._round_trip_s = min(time.monotonic() - sent.sent_s, 2 * self._round_trip_s + 0.001)
        if self._copy.successor is None and self._copy.agent.head.hash != sent.base.hash:
            raise Unavailable("the log no longer tells which record came first")
        return self._copy.successor == sent.hash

    def _sync(self) -> None:
        deadline_s = time.monotonic() + self._timeout_s
        self._copy.read(self._barriers.append(self._copy.partition, deadline_s).offset + 1)

    def _delete_if_orphaned(self) -> None:
        """After creating the inbox: the agent's deletion may have looked for it just before."""
        recovery = self._context.recovery
        try:
            try:
                head_of(recovery, self._agent_id)
            except AgentNotFound:
                if last := recovery.deletions.last(self._agent_id):
                    self._context.inboxes.delete(self._agent_id, last.version, erase=last.erases)
        except HeadwaterError as error:  # the next agent of this id deletes it
            log.debug("agent %s: its new inbox was not checked: %s", self._agent_id, error)

    def delete(self, version: int, *, erase: bool) -> None:
        """Delete the inbox if it was created before the agent's ``version``. Not thread-safe."""
        deadline_s = time.monotonic() + self._timeout_s
        self._sync()
        while predates(self._copy.agent, version) or (erase and self._copy.agent.head.deleted):
            if time.monotonic() >= deadline_s:
                raise self._timed_out()
            self._produce("DELETE", ERASES if erase else KEEPS, {})
            assert self._sent is not None
            if self._is_admitted(self._sent):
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
