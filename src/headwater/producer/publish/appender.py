"""Writing without a claim: a record extends one head, and counts if it is the first that does."""

from __future__ import annotations

import secrets
import time
from contextlib import closing

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.threads import current_caller
from headwater.errors import AuthenticationFailed, InDoubt
from headwater.kafka.consume.follower import Notify
from headwater.kafka.errors import NO_OFFSET, to_headwater
from headwater.log.chain import record_digest
from headwater.log.fold import PATCHING, Admission, Head, advance
from headwater.log.races import CONNECTION_BYTES, NO_OPS, racer_of, still_waiting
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


def event_time_ms(context: Context, block: bool = True) -> int:
    """The time for an event: by the broker's clock if ours is behind. Raises :class:`WrongClock`,
    and without ``block`` BufferError where it would wait for a measurement.
    """
    behind_ms = context.check_clock(block)
    return wall_ms() + behind_ms


class AttemptEncoder:
    """Encodes one writer's records without a claim, for one thread at a time. No two attempts of
    any writers have the same bytes, so a writer knows its own by its hash.

    The random bytes stay while each record extends the one before: those differ in ``prev``, and
    readers admit them by :mod:`~headwater.log.fastpath`.
    """

    def __init__(self, lease: Lease, who: Claimant) -> None:
        self._lease = lease
        self._who = who
        self._last: tuple[bytes, Encoder] | None = None
        """The hash of the last record, and what encoded it."""

    def extend(
        self, head: Head, kind: str, patch: bytes, now_ms: int
    ) -> tuple[PendingRecord, bytes]:
        """What takes the delivery report of a record that extends ``head``, and that record."""
        last = self._last
        encoder = last[1] if last and last[0] == head.hash else self._new_encoder(head.epoch)
        value = encoder.record(kind, head.hash, head.sequence + 1, patch, now_ms)
        self._last = (digest := record_digest(value)), encoder
        return InFlightRecords(self._lease, -1).add(digest, head.version + 1), value

    def _new_encoder(self, epoch: int) -> Encoder:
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
    """Appends to an agent without an owner, one record at a time: :meth:`append`, then
    :meth:`outcome`. ``patience_s`` is how long an acknowledgement may take.

    ``sent`` is noted before it is sent, and stays until the caller clears it. So after an exception
    at any instruction, the same caller or another one can ask for its outcome.
    """

    def __init__(
        self, context: Context, who: Claimant, patience_s: float, notify: Notify | None = None
    ) -> None:
        super().__init__(context.recovery, who.agent_id, notify)
        self._context = context
        self._patience_s = patience_s
        self._encoder = AttemptEncoder(context.lease, who)
        self.sent: PendingRecord | None = None
        self.headers: Headers = []
        """Added to each record."""
        self._value = b""
        self._base = self.head, 0
        """The head that it extends, and where the records after that begin."""
        self._has_gap = False
        """Whether a recovery has taken the place of some of these records."""
        self.rivals = RivalQueue(context.lease.incarnation[:CONNECTION_BYTES], context.config)
        self._sent_s = 0.0

    def append(self, kind: str, patch: bytes, now_ms: int | None = None) -> PendingRecord:
        """Send a record that extends the head. After one of Headwater's errors it was not sent."""
        context = self._context
        if self.head.deleted and kind in PATCHING:
            context.inboxes.renew(self.head)
        patch = in_one_record(context, self._agent_id, patch, block=True)
        self._check_open()
        pending, value = self._encoder.extend(
            self.head, kind, patch, now_ms or event_time_ms(context)
        )
        pending.caller, pending.awaited = current_caller(), True
        self._base, self._has_gap = (self.head, self.next_offset), False
        self._sent_s, self._value, self.sent = time.monotonic(), value, pending
        try:
            self._send(pending)
        except NOT_SENT:
            self.sent = None
            raise
        return pending

    def raise_version(self, patch: bytes, count: int) -> None:
        """Send a change and then empty ones, ``count`` in all, each extending the one before.
        They are not noted in ``sent``: only a later read shows how many were admitted.
        """
        head, key = self.head, self._agent_id.encode()
        for each in (patch, *[NO_OPS] * (count - 1)):
            pending, value = self._encoder.extend(
                head, "CHANGE", each, event_time_ms(self._context)
            )
            self._context.publisher.send(self.partition, key, value, pending)
            head = advance(head, parse(key, value))

    def _send(self, pending: PendingRecord) -> None:
        headers, report = self._context.causality.stamp(self.partition, pending)
        key, headers = self._agent_id.encode(), (headers or []) + self.headers
        self._context.publisher.send(self.partition, key, self._value, report, True, headers)

    def outcome(self) -> bool | None:
        """Read the log through the record: True if it is admitted, False if it is refused, None if
        the log no longer tells. Raises :class:`InDoubt` if it is not acknowledged.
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
        """Both copies extend the same head, so at most one of them counts."""
        copy = InFlightRecords(self._context.lease, -1).add(sent.hash, sent.version)
        try:
            self._send(copy)
        except NOT_SENT as error:
            raise InDoubt(f"agent {self._agent_id!r}: a record was not acknowledged") from error
        admitted = self._read_back(sent, copy)
        sent.offset = copy.offset
        return admitted

    def resolve(self) -> bool | None:
        """:meth:`outcome` of a record that may still be on its way, or lost: send one that changes
        nothing but extends the same head, and see in the log which of the two came first.
        """
        assert self.sent is not None
        now_ms = event_time_ms(self._context)
        rival, value = self._encoder.extend(self._base[0], "CHECKPOINT", b"", now_ms)
        self._context.publisher.send(self.partition, self._agent_id.encode(), value, rival)
        return self._read_back(self.sent, rival)

    def _read_back(self, sent: PendingRecord, last: PendingRecord) -> bool | None:
        self._context.publisher.wait(lambda: last.delivery is not Delivery.SENT, self._patience_s)
        if last.report is None:
            cause = None if last.error is None else to_headwater(last.error, "sending a record")
            self._context.publisher.check_rights()
            if isinstance(cause, AuthenticationFailed):  # to settle a doubt needs the same right
                raise cause
            raise InDoubt(f"agent {self._agent_id!r}: a record was not acknowledged") from cause
        if 0 <= last.offset < self._base[1]:
            guard = self._context.recovery.guard
            guard.note_rewound(self.partition, last.offset, self._base[1])
            guard.check()
        self.read_through(last.offset, last.report)
        self._context.causality.saw(self.partition, last.offset + 1)
        if not self._has_gap:
            sent.dropped = not sent.settled
        return sent.settled or (False if sent.dropped else None)

    def recover(self, until: int | None = None) -> None:
        """Recover the agent, after looking for the sent record among the skipped ones."""
        self.is_loaded, self._has_gap, sent = False, True, self.sent
        if sent is not None and until is not None and not (sent.settled or sent.dropped):
            head, start = self._base
            with closing(HeadFollower(self._context, head, self.partition, start)) as heads:
                passes = heads.passes(sent, until - 1)
            sent.settled, sent.dropped = passes is True, passes is False
        super().recover(until)

    def load(self, found: Recovered) -> None:
        """Continue from a recovery, and queue behind the losers that it has read."""
        self.rivals.load(still_waiting(found._losers, found.head))
        super().load(found)

    def _note(self, change: StateChange, admission: Admission) -> None:
        is_admitted = admission is Admission.ADMITTED
        if is_admitted and self.sent is not None and change.digest == self.sent.hash:
            self.sent.settled = True
        if (who := racer_of(change, admission)) is not None:
            self.rivals.note(who, is_admitted=is_admitted)

    def _check_open(self) -> None:
        """Raise if nothing may be sent any more: writing parts can take long."""
