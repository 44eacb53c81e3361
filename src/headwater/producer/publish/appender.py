"""Writing without a claim: a record extends one head, and counts if no other record does first."""

from __future__ import annotations

import secrets
import time
from contextlib import closing

from headwater.concurrency.threads import current_caller
from headwater.errors import AuthenticationFailed, InDoubt
from headwater.kafka.consume.follower import Notify
from headwater.kafka.errors import NO_OFFSET, to_headwater
from headwater.log.chain import record_digest
from headwater.log.fold import PATCHING, Admission, Head, advance
from headwater.log.lost_races import CONNECTION_BYTES, NO_OPS, racer_of, still_waiting
from headwater.log.records import Encoder, StateChange, parse
from headwater.producer.consistency.causality import Headers
from headwater.producer.ownership.claim import Claimant
from headwater.producer.ownership.lease import INCARNATION_BYTES, Lease
from headwater.producer.publish.head_follower import HeadFollower
from headwater.producer.publish.large_patches import in_one_record
from headwater.producer.publish.pending import Delivery, InFlightRecords, PendingRecord
from headwater.producer.publish.publisher import NOT_SENT
from headwater.producer.publish.rival_queue import RivalQueue
from headwater.producer.sessions.context import Context
from headwater.recovery import Recovered
from headwater.recovery.followers.followed_agent import FollowedAgent

_NO_GENERATION = -1
"""No lease has this generation, so an acknowledgement alone never settles a record."""


class AttemptEncoder:
    """Encodes one writer's records without a claim, for one thread at a time.

    Each record has random bytes, so that no two attempts of any writers are equal, and a writer can
    recognise its own by the hash. The random bytes stay the same while each record extends the one
    before. Such records differ in ``prev`` anyway, and readers can then admit them by
    :mod:`~headwater.log.fastpath`.
    """

    def __init__(self, lease: Lease, who: Claimant) -> None:
        self._lease = lease
        self._who = who
        self._last: tuple[bytes, Encoder] | None = None
        """The hash of the last record, and its encoder."""

    def extend(
        self, head: Head, record_type: str, patch: bytes, now_ms: int
    ) -> tuple[PendingRecord, bytes]:
        """Encode a record that extends ``head``. Returns its delivery callback and its bytes."""
        last_hash, encoder = self._last or (None, None)
        if encoder is None or last_hash != head.hash:
            encoder = self._new_encoder(head.epoch)
        value = encoder.record(record_type, head.hash, head.sequence + 1, patch, now_ms)
        digest = record_digest(value)
        self._last = digest, encoder
        return InFlightRecords(self._lease, _NO_GENERATION).add(digest, head.version + 1), value

    def _new_encoder(self, epoch: int) -> Encoder:
        # The incarnation's first bytes stay, so that rivals can tell which connection has written.
        unique = secrets.token_bytes(INCARNATION_BYTES - CONNECTION_BYTES)
        return Encoder(
            agent_id=self._who.agent_id,
            epoch=epoch,
            nonce=None,
            session_id=self._who.session_id,
            request_id=self._who.request_id,
            node_id=self._lease.node_id,
            incarnation=self._lease.incarnation[:CONNECTION_BYTES] + unique,
            lease_ms=0,
        )


class Appender(FollowedAgent):
    """Appends to an agent without an owner, one record at a time.

    Call :meth:`append`, and then :meth:`outcome`. ``patience_s`` is how long an acknowledgement may
    take.
    """

    def __init__(
        self, context: Context, who: Claimant, patience_s: float, notify: Notify | None = None
    ) -> None:
        super().__init__(context.recovery, who.agent_id, notify)
        self._context = context
        self._patience_s = patience_s
        self._encoder = AttemptEncoder(context.lease, who)
        self.sent: PendingRecord | None = None
        """The last record. It is noted before it is sent, and stays until the caller clears it. So
        after an exception at any instruction, any caller can ask for its outcome."""
        self.headers: Headers = []
        """Added to each record."""
        self._value = b""
        """The bytes of ``sent``, in case it must be sent again."""
        self._base_head = self.head
        """The head that ``sent`` extends."""
        self._base_offset = 0
        """Where the records after that head begin."""
        self._has_skipped_records = False
        """Whether a recovery has skipped some of those records, and perhaps ``sent``."""
        self.rivals = RivalQueue(context.lease.incarnation[:CONNECTION_BYTES], context.config)
        self._sent_s = 0.0

    def append(self, record_type: str, patch: bytes, now_ms: int | None = None) -> PendingRecord:
        """Send a record that extends the head. After one of Headwater's errors it was not sent."""
        context = self._context
        if self.head.deleted and record_type in PATCHING:
            # The id is used again, so a stalled sender must not add to the deleted agent's inbox.
            context.inboxes.renew(self.head)
        patch = in_one_record(context, self._agent_id, patch, block=True)
        self._check_open()
        head = self.head
        now_ms = now_ms or context.event_time_ms()
        pending, value = self._encoder.extend(head, record_type, patch, now_ms)
        pending.caller, pending.awaited = current_caller(), True
        self._base_head, self._base_offset = self.head, self.next_offset
        self._has_skipped_records = False
        self._sent_s, self._value, self.sent = time.monotonic(), value, pending
        try:
            self._send(pending)
        except NOT_SENT:
            self.sent = None
            raise
        return pending

    def raise_version(self, patch: bytes, count: int) -> None:
        """Send a change and then empty ones, ``count`` in all, each extending the one before.

        This moves an inbox that has lost records past the ids that its agent has seen. The records
        are not noted in ``sent``: only a later read shows how many were admitted.
        """
        head = self.head
        key = self._agent_id.encode()
        empty_patches = [NO_OPS] * (count - 1)
        for next_patch in (patch, *empty_patches):
            now_ms = self._context.event_time_ms()
            pending, value = self._encoder.extend(head, "CHANGE", next_patch, now_ms)
            self._context.publisher.send(self.partition, key, value, pending)
            head = advance(head, parse(key, value))

    def _send(self, pending: PendingRecord) -> None:
        headers, report = self._context.causality.stamp(self.partition, pending)
        headers = (headers or []) + self.headers
        key = self._agent_id.encode()
        self._context.publisher.send(self.partition, key, self._value, report, True, headers)

    def outcome(self) -> bool | None:
        """Read the log through the sent record.

        Returns True if it is admitted, False if it is refused, and None if the log can no longer
        show which. Raises :class:`InDoubt` if the record is not acknowledged.
        """
        assert self.sent is not None
        try:
            admitted = self._read_back(self.sent, self.sent)
        except InDoubt:
            if self.sent.error is not NO_OFFSET:
                raise
            admitted = self._send_again(self.sent)
        self.rivals.writes.note(time.monotonic() - self._sent_s)
        return admitted

    def _send_again(self, sent: PendingRecord) -> bool | None:
        """Send a copy of a record whose report has no offset, and read the log through the copy.

        Both extend the same head, so at most one of them counts.
        """
        copy = InFlightRecords(self._context.lease, _NO_GENERATION).add(sent.hash, sent.version)
        try:
            self._send(copy)
        except NOT_SENT as error:
            raise InDoubt(f"agent {self._agent_id!r}: a record was not acknowledged") from error
        admitted = self._read_back(sent, copy)
        sent.offset = copy.offset
        return admitted

    def resolve(self) -> bool | None:
        """:meth:`outcome` for a record that may be lost, or still on its way.

        This sends a rival record, which changes nothing but extends the same head. Only one of the
        two can be admitted, so the log up to the rival gives a final answer.
        """
        assert self.sent is not None
        now_ms = self._context.event_time_ms()
        rival, value = self._encoder.extend(self._base_head, "CHECKPOINT", b"", now_ms)
        self._context.publisher.send(self.partition, self._agent_id.encode(), value, rival)
        return self._read_back(self.sent, rival)

    def _read_back(self, sent: PendingRecord, last: PendingRecord) -> bool | None:
        """Wait for the report of ``last``, read the log through it, and return the outcome of
        ``sent``. ``last`` is ``sent`` itself, its copy or its rival.
        """
        self._context.publisher.wait(lambda: last.delivery is not Delivery.SENT, self._patience_s)
        if last.report is None:
            cause = None if last.error is None else to_headwater(last.error, "sending a record")
            self._context.publisher.check_rights()
            if isinstance(cause, AuthenticationFailed):  # to settle a doubt needs the same right
                raise cause
            raise InDoubt(f"agent {self._agent_id!r}: a record was not acknowledged") from cause
        if 0 <= last.offset < self._base_offset:  # the partition has lost records
            guard = self._context.recovery.guard
            guard.note_rewound(self.partition, last.offset, self._base_offset)
            guard.check()
        self.read_through(last.offset, last.report)  # `_note` marks an admitted record as settled
        self._context.causality.saw(self.partition, last.offset + 1)
        if not self._has_skipped_records:
            sent.dropped = not sent.settled
        if sent.settled:
            return True
        return False if sent.dropped else None

    def recover(self, until: int | None = None) -> None:
        """Recover the agent, after looking for the sent record among the skipped ones."""
        self.is_loaded, self._has_skipped_records = False, True
        sent = self.sent
        if sent is not None and until is not None and not (sent.settled or sent.dropped):
            follower = HeadFollower(
                self._context, self._base_head, self.partition, self._base_offset
            )
            with closing(follower):
                is_in_chain = follower.passes(sent, until - 1)
            # None leaves the outcome unknown: neither settled nor dropped.
            sent.settled, sent.dropped = is_in_chain is True, is_in_chain is False
        super().recover(until)

    def load(self, found: Recovered) -> None:
        """Continue from a recovery, and queue behind the connections whose refused records it has
        read.
        """
        self.rivals.load(still_waiting(found._losers, found.head))
        super().load(found)

    def _note(self, change: StateChange, admission: Admission) -> None:
        """For each record that is read: recognise the sent one, and update the queue of rivals."""
        is_admitted = admission is Admission.ADMITTED
        if is_admitted and self.sent is not None and change.digest == self.sent.hash:
            self.sent.settled = True
        if (who := racer_of(change, admission)) is not None:
            self.rivals.note(who, is_admitted=is_admitted)

    def _check_open(self) -> None:
        """A subclass raises here if its session has ended while large parts were written."""
